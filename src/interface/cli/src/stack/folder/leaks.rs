//! The check that no image gets secrets or local data.
//!
//! An image never gets a *private* path: a file whose values the deploy reads, or the local files of
//! a data folder. It gets an *undeclared* one only if the project's files name it for the image.
//! Those are the paths that Git ignores, and the [foreign](super::environments) files.
//!
//! A build's *context* is the folder that the builder receives.

use super::build_context::BuildContext;
use super::dockerignore::literal_pattern;
use super::files::{find_all, find_file, resolve};
use super::git::{Git, Selection};
use super::paths::{escape, refuse_all};
use super::project::Project;
use crate::error::CliError;
use peer_compose::{Build, Stack};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The paths in one folder that an image would get, but must not.
pub struct Leaks {
    /// The folder at which the lines of its `.dockerignore` start.
    dir: PathBuf,
    private: BTreeSet<PathBuf>,
    undeclared: BTreeSet<PathBuf>,
}

impl Leaks {
    /// Returns leaks of only `undeclared` paths.
    pub fn of_undeclared(dir: &Path, undeclared: BTreeSet<PathBuf>) -> Self {
        Self {
            dir: dir.to_owned(),
            private: BTreeSet::new(),
            undeclared,
        }
    }

    /// Returns the error for the image of `subject`, with the lines for `ignore_file` that settle it.
    pub fn error(&self, subject: &str, ignore_file: &Path) -> CliError {
        let lines = self.exclusions();
        let message = format!(
            "{subject} could get the secrets or local data in {}",
            Vec::from_iter(lines.iter().map(String::as_str)).join(", ")
        );

        let mut hint = format!("add these lines to the end of {}:", ignore_file.display());
        for line in &lines {
            hint.push_str(&format!("\n    {line}"));
        }
        if let Some(path) = self.undeclared.difference(&self.private).next() {
            let line = self.line_for(path);
            hint.push_str(&format!(
                "\nif a path belongs in the image, put ! before it, as in !{line}"
            ));
        }
        CliError::new(message).hint(hint)
    }

    /// Returns the lines of a `.dockerignore` that exclude all paths. Paths with one name, such as
    /// the caches of a compiler, share a line, unless Git tracks something of that name.
    fn exclusions(&self) -> BTreeSet<String> {
        let git = Git::open(&self.dir);
        let tracked = git.and_then(|git| git.files(&self.dir, Selection::Tracked));
        let tracked_names = BTreeSet::from_iter(tracked.iter().flatten().flatten());

        let mut by_name: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for path in self.private.union(&self.undeclared) {
            let name = path.file_name().unwrap_or_default();
            by_name.entry(name).or_default().push(path);
        }

        let mut lines = BTreeSet::new();
        for (name, paths) in by_name {
            if paths.len() > 1 && !tracked_names.contains(name) {
                lines.insert(format!("**/{}", self.line_for(Path::new(name))));
            } else {
                lines.extend(paths.iter().map(|path| self.line_for(path)));
            }
        }
        lines
    }

    fn line_for(&self, path: &Path) -> String {
        let pattern = escape(&literal_pattern(
            path.strip_prefix(&self.dir).unwrap_or(path),
        ));

        // Without the slash, these characters would start a comment or an exception.
        match pattern.strip_prefix('/') {
            Some(line) if !line.starts_with(['#', '!']) => line.to_owned(),
            _ => pattern,
        }
    }
}

/// Fails if a build would get a private or an undeclared path, with the lines for all builds. `data`
/// has the mounted data folders. The stack's files with values become private files of each build.
pub fn check_builds(
    stack: &mut Stack,
    project: &Project,
    data: &[PathBuf],
) -> Result<(), CliError> {
    let mut errors = Vec::new();

    for (image, build) in &mut stack.builds {
        let private = project.environments.private.iter().cloned();
        build.private_files.extend(private);

        let additional = BuildContext::additional(build);
        for context in project.contexts.get(image).into_iter().chain(&additional) {
            let leaks = Leaks {
                dir: context.dir.clone(),
                private: private_paths(context, build, data),
                undeclared: undeclared_paths(context, project),
            };

            if !leaks.private.is_empty() || !leaks.undeclared.is_empty() {
                let subject = format!("not building {image}, because its image");
                errors.push(leaks.error(&subject, &context.ignore_file));
            }
        }
    }

    refuse_all(errors)
}

/// Returns the private paths that `build` would get from one of its contexts.
fn private_paths(context: &BuildContext, build: &Build, data: &[PathBuf]) -> BTreeSet<PathBuf> {
    let mut paths = BTreeSet::new();

    for folder in data.iter().filter(|folder| !context.excludes_all(folder)) {
        if find_file(folder, &|file| context.copies(file)).is_some() {
            paths.insert(folder.clone());
        }
    }

    // `exposes` is stricter than `copies`: it also counts what a `RUN` mount or a base image reads.
    for file in build.private_files.iter().map(|file| resolve(file)) {
        if file.is_file() && context.exposes(&file) {
            paths.insert(file);
        }
    }
    paths
}

/// Returns the undeclared paths that the Dockerfile of `context` copies.
fn undeclared_paths(context: &BuildContext, project: &Project) -> BTreeSet<PathBuf> {
    // A context outside the project can be in another repository.
    let git = Git::open(&context.dir);

    let mut paths = BTreeSet::new();
    if let Some(git) = &git {
        for path in git.ignored_paths(&context.dir) {
            if context.copies_undeclared(&path) && !is_named_output(&path, context, git) {
                paths.insert(path);
            }
        }
    }

    // A package in an ignored folder can have dotenv files of its own.
    let is_skipped = |dir: &Path| paths.contains(dir) || context.excludes_all(dir);
    let is_leaked = |file: &Path| {
        project.environments.is_foreign(file, git.as_ref()) && context.copies_undeclared(file)
    };
    let foreign = find_all(&context.dir, &is_skipped, &is_leaked);

    paths.extend(foreign);
    paths
}

/// Returns true if the ignored `path` is a folder that the Dockerfile copies by its name, such as the
/// output of a compiler. Git lists the paths in such a folder if it tracks a placeholder there.
fn is_named_output(path: &Path, context: &BuildContext, git: &Git) -> bool {
    if path.is_dir() && context.copies_by_name(path) {
        return true;
    }

    let parent = path.parent();
    parent.is_some_and(|dir| context.copies_by_name(dir) && git.ignores_new_files(dir))
}
