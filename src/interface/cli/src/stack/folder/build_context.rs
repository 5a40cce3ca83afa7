//! The files that a build receives.
//!
//! No image may get a [private](super::leaks) file. A context *includes* a file unless its
//! `.dockerignore` excludes it.

use super::dockerfile::Dockerfile;
use super::dockerignore::{DockerIgnore, literal_pattern};
use super::files::{find_file, resolve};
use peer_compose::{AdditionalContext, Build, DockerfileSource};
use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};

/// The most that is read of a Dockerfile or a `.dockerignore` file.
const MAX_TEXT_BYTES: u64 = 4 * 1024 * 1024;

/// The part that a context has in its build.
enum Role {
    /// The main context of the classic builder.
    Classic,
    /// The main context of BuildKit, which reads the `.dockerignore` next to a Dockerfile first.
    BuildKit,
    /// The entry of `additional_contexts` with this name.
    Additional(String),
}

/// A local context of a build. All paths that its methods take have no symbolic links.
pub struct BuildContext {
    pub dir: PathBuf,
    pub dockerfile: Dockerfile,
    /// The file that `dockerfile` comes from, if it is a local one.
    pub dockerfile_path: Option<PathBuf>,
    role: Role,
    ignore: DockerIgnore,
    /// The file that `ignore` comes from. It may not exist.
    pub ignore_file: PathBuf,
}

impl BuildContext {
    /// Reads the main context of `build`. Returns `None` if that is a URL.
    pub fn main(build: &Build, uses_buildkit: bool) -> Option<Self> {
        // A local context is always an absolute path.
        if build.context.is_relative() {
            return None;
        }

        let role = if uses_buildkit {
            Role::BuildKit
        } else {
            Role::Classic
        };
        Some(Self::read(build, &build.context, role))
    }

    /// Reads the additional contexts of `build` that are local folders.
    pub fn additional(build: &Build) -> Vec<Self> {
        let mut contexts = Vec::new();

        for (name, context) in &build.additional_contexts {
            if let AdditionalContext::Folder(dir) = context {
                contexts.push(Self::read(build, dir, Role::Additional(name.clone())));
            }
        }
        contexts
    }

    fn read(build: &Build, dir: &Path, role: Role) -> Self {
        let dockerfile_path = dockerfile_path(build);
        let text = match &build.dockerfile {
            DockerfileSource::Inline(text) => text.clone(),
            _ => dockerfile_path
                .as_deref()
                .map(read_text)
                .unwrap_or_default(),
        };

        let own_ignore_file = dockerfile_path
            .as_ref()
            .map(|path| path.with_added_extension("dockerignore"))
            .filter(|path| matches!(role, Role::BuildKit) && path.is_file());
        let ignore_file = own_ignore_file.unwrap_or_else(|| dir.join(".dockerignore"));

        Self {
            dir: resolve(dir),
            dockerfile: Dockerfile::parse(&text, &build.args),
            dockerfile_path,
            role,
            ignore: DockerIgnore::parse(&read_text(&ignore_file)),
            ignore_file,
        }
    }

    /// Returns the name by which the Dockerfile refers to an additional context.
    fn name(&self) -> Option<&str> {
        match &self.role {
            Role::Additional(name) => Some(name),
            Role::Classic | Role::BuildKit => None,
        }
    }

    /// Returns true if the build receives `file`.
    pub fn includes(&self, file: &Path) -> bool {
        let relative = file.strip_prefix(&self.dir);
        relative.is_ok_and(|relative| !self.ignore.excludes(relative))
    }

    /// Returns true if the Dockerfile copies `file` into a stage.
    pub fn copies(&self, file: &Path) -> bool {
        self.includes(file) && !self.destinations(file).is_empty()
    }

    /// Returns true if the Dockerfile copies the files of `path` to `target`.
    pub fn copies_to(&self, path: &Path, target: &Path) -> bool {
        let mut places = self.destinations(path);

        // The destination of a single file can be its directory.
        if let Some(name) = path.file_name().filter(|_| path.is_file()) {
            places.extend(places.clone().iter().map(|place| place.join(name)));
        }

        // A relative place matches the end of `target`. An empty one depends on a variable.
        let is_at_target = |place: &PathBuf| *place != Path::new("") && target.ends_with(place);
        places.iter().any(is_at_target) && find_file(path, &|file| self.includes(file)).is_some()
    }

    /// Returns the places in the image to which the Dockerfile copies `path`.
    fn destinations(&self, path: &Path) -> Vec<PathBuf> {
        match path.strip_prefix(&self.dir) {
            Ok(relative) => self.dockerfile.destinations(self.name(), relative),
            Err(_) => Vec::new(),
        }
    }

    /// Returns true if the build would get the private `file`, in spite of [`Self::rules_without`].
    pub fn exposes(&self, file: &Path) -> bool {
        let Ok(relative) = file.strip_prefix(&self.dir) else {
            return false;
        };
        if !self.includes(file) {
            return false;
        }
        if self.dockerfile.may_read(self.name(), relative) {
            return true;
        }

        // A base image can copy files of the main context with `ONBUILD`. With BuildKit,
        // `rules_without` hides the file, unless no pattern can express its name.
        match self.role {
            Role::Classic => true,
            Role::BuildKit => !DockerIgnore::parse(&literal_pattern(relative)).excludes(relative),
            Role::Additional(_) => false,
        }
    }

    /// Returns the text of a `.dockerignore` that also excludes the private `files`. Returns `None`
    /// if the context includes none of them, or if the builder cannot be given such a text.
    pub fn rules_without(&self, files: &BTreeSet<PathBuf>) -> Option<String> {
        if !matches!(self.role, Role::BuildKit) {
            return None;
        }

        let mut patterns = Vec::new();
        for file in files.iter().map(|file| resolve(file)) {
            if file.is_file() && self.includes(&file) {
                patterns.push(literal_pattern(file.strip_prefix(&self.dir).ok()?));
            }
        }

        if patterns.is_empty() {
            return None;
        }
        let own_rules = read_text(&self.ignore_file);
        Some(format!("{own_rules}\n{}\n", patterns.join("\n")))
    }

    /// Returns true if the build receives nothing at or below `path`.
    pub fn excludes_all(&self, path: &Path) -> bool {
        let relative = path.strip_prefix(&self.dir).ok();
        relative.is_none_or(|relative| self.ignore.excludes_all(relative))
    }

    /// Returns true if the Dockerfile copies a file of `path` as a part of it or of an outer folder,
    /// and the `.dockerignore` does not include `path` by its name.
    pub fn copies_undeclared(&self, path: &Path) -> bool {
        if self.destinations(path).is_empty() || self.excludes_all(path) {
            return false;
        }

        let relative = path.strip_prefix(&self.dir).unwrap_or(path);
        !self.ignore.includes_by_name(relative)
            && find_file(path, &|file| self.includes(file)).is_some()
    }

    /// Returns true if the Dockerfile copies the folder `dir` by its name.
    pub fn copies_by_name(&self, dir: &Path) -> bool {
        let relative = dir.strip_prefix(&self.dir);
        relative.is_ok_and(|relative| self.dockerfile.copies_by_name(self.name(), relative))
    }
}

/// Returns the Dockerfile of `build`, unless it is inline or in a Git repository.
fn dockerfile_path(build: &Build) -> Option<PathBuf> {
    let path = match &build.dockerfile {
        DockerfileSource::Default => build.context.join("Dockerfile"),
        DockerfileSource::File(path) => path.clone(),
        DockerfileSource::Inline(_) => return None,
    };

    // Docker also finds the default name in lower case.
    if path.ends_with("Dockerfile") && !path.exists() {
        return Some(path.with_file_name("dockerfile")).filter(|path| path.is_absolute());
    }
    path.is_absolute().then_some(path)
}

/// Reads a file, or returns an empty text. The build itself reports a file that it cannot read.
pub fn read_text(path: &Path) -> String {
    let mut bytes = Vec::new();
    if let Ok(file) = std::fs::File::open(path) {
        let _ = file.take(MAX_TEXT_BYTES).read_to_end(&mut bytes);
    }

    String::from_utf8_lossy(&bytes).into_owned()
}
