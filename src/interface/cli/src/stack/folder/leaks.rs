//! The check that no build puts secrets or local data into an image.
//!
//! A build's *context* is the folder that the builder receives. *Local data* is what a service
//! writes at run time, such as a database, as opposed to its sources.

use super::build_context::BuildContext;
use super::classify::{Kind, Local};
use super::files::{find_file, is_named_like_database, is_named_like_key, resolve};
use super::git::{Git, Selection};
use super::project::Project;
use crate::error::CliError;
use peer_compose::{Build, Stack};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The mounted paths that can have private files. They have no symbolic links.
#[derive(Default)]
pub struct PrivatePaths {
    /// Folders with local data. All of their files are private.
    data: Vec<PathBuf>,
    /// Single files. One is private if it is named like a key, or if Git ignores it.
    files: Vec<PathBuf>,
    /// The other folders. Only the keys in them that Git does not track are private.
    folders: Vec<PathBuf>,
}

impl PrivatePaths {
    /// Records a mounted path.
    pub fn add(&mut self, path: &Path, local: Local, kind: &Kind) {
        // `local` is what the path holds on this machine, and `kind` is what its mount becomes.
        let list = match (kind, local) {
            (_, Local::File) => &mut self.files,
            (Kind::Data, _) | (Kind::HostPath(_), Local::Ignored) => &mut self.data,
            _ => &mut self.folders,
        };
        list.push(path.to_owned());
    }

    /// Returns the private paths that the Dockerfile of `context` copies.
    fn copied_by(&self, context: &BuildContext, project: &Project) -> Vec<PathBuf> {
        let in_git = |path: &Path, selection| {
            let files = project
                .git
                .as_ref()
                .and_then(|git| git.files(path, selection));
            files.unwrap_or_default()
        };
        let mut copied = Vec::new();

        for folder in &self.data {
            if folder.starts_with(&context.dir)
                && find_file(folder, &|file| context.copies(file)).is_some()
            {
                copied.push(folder.clone());
            }
        }

        for file in self.files.iter().filter(|file| context.copies(file)) {
            if is_named_like_key(file) || !in_git(file, Selection::Ignored).is_empty() {
                copied.push(file.clone());
            }
        }

        // A key that Git tracks in a folder belongs to the sources, such as one for tests.
        for folder in &self.folders {
            let tracked = BTreeSet::from_iter(in_git(folder, Selection::Tracked));
            copied.extend(find_file(folder, &|file| {
                is_named_like_key(file) && !tracked.contains(file) && context.copies(file)
            }));
        }

        copied
    }
}

/// Fails if a build would get a file with secrets that the deploy reads, or would copy a key or
/// local data that is `mounted` or that Git ignores. The stack's files of variables become
/// private files of each build.
pub fn check_builds(
    stack: &mut Stack,
    project: &Project,
    mounted: &PrivatePaths,
) -> Result<(), CliError> {
    for (image, build) in &mut stack.builds {
        build
            .private_files
            .extend(project.variable_files.iter().cloned());

        let additional = BuildContext::additional(build);
        for context in project.contexts.get(image).into_iter().chain(&additional) {
            let leaked = leaked_paths(context, build, project, mounted);
            if !leaked.is_empty() {
                return Err(context.leak_error(image, &Vec::from_iter(leaked)));
            }
        }
    }

    Ok(())
}

/// Returns the private paths that `build` would get from one of its contexts.
fn leaked_paths(
    context: &BuildContext,
    build: &Build,
    project: &Project,
    mounted: &PrivatePaths,
) -> BTreeSet<PathBuf> {
    let mut leaked = BTreeSet::from_iter(mounted.copied_by(context, project));

    // Git ignores the secrets and the database that are only for this machine. A context outside the
    // project can be in another repository.
    let git = Git::open(&context.dir);
    let ignored = git.and_then(|git| git.files(&context.dir, Selection::Ignored));
    for file in ignored.unwrap_or_default() {
        let is_private = is_named_like_key(&file) || is_named_like_database(&file);
        if is_private && file.is_file() && context.copies(&file) {
            leaked.insert(file);
        }
    }

    // `exposes` is stricter than `copies`: it also counts what a `RUN` mount or a base image reads.
    for file in build.private_files.iter().map(|file| resolve(file)) {
        if file.is_file() && context.exposes(&file) {
            leaked.insert(file);
        }
    }

    leaked
}
