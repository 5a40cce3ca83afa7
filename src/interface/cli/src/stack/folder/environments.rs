//! The local files with the values of a project's environments.
//!
//! A file is *foreign* if it belongs to another environment than the deployed one: a dotenv file
//! such as `.env.production`, that environment's Compose file, or a file that it names in `env_file`
//! or as a secret. No image and no mounted folder gets it.

use super::files::resolve;
use super::git::Git;
use peer_compose::{Selection, Stack, is_dotenv};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The endings of the dotenv files that only show which variables exist.
const TEMPLATE_EXTENSIONS: [&str; 4] = ["dist", "example", "sample", "template"];

/// The files of the deployed environment, and of the others. Their folders have no symbolic links.
pub struct EnvironmentFiles {
    /// The files whose values the deploy reads, and the project's dotenv file of each environment
    /// that has a Compose file. They need not exist.
    pub private: BTreeSet<PathBuf>,
    /// The files that the deploy reads.
    own: BTreeSet<PathBuf>,
    /// The Compose files of other environments, and the files with values that any environment names.
    listed: BTreeSet<PathBuf>,
    /// The files with values that any environment names.
    named: BTreeSet<PathBuf>,
    /// The project's folder.
    dir: PathBuf,
    selection: Selection,
}

impl EnvironmentFiles {
    /// Finds the files of the project in `dir`, which has loaded `stack`.
    pub fn find(dir: &Path, stack: &Stack) -> Self {
        let values = stack.variable_files.iter().chain(&stack.private_files);
        let mut private = BTreeSet::from_iter(values.map(|file| locate(file)));
        let mut own = private.clone();
        own.extend(stack.files.iter().map(|file| locate(file)));

        let named = stack.selection.files_with_values_of_all_environments();
        let named = BTreeSet::from_iter(named.iter().map(|file| locate(file)));
        let mut listed = named.clone();

        private.insert(dir.join(".env"));
        for (name, compose_file) in stack.selection.other_environments() {
            private.insert(dir.join(format!(".env.{name}")));
            listed.insert(locate(&compose_file));
        }

        Self {
            private,
            own,
            listed,
            named,
            dir: dir.to_owned(),
            selection: stack.selection.clone(),
        }
    }

    /// Returns true if `file` is foreign. `git` is the repository that has it.
    pub fn is_foreign(&self, file: &Path, git: Option<&Git>) -> bool {
        let is_listed = self.listed.contains(file) && !self.own.contains(file);
        if !is_listed && !is_dotenv(file) {
            return false;
        }

        if self.selection.env_name.is_some() {
            return is_listed || !self.selection.own_file(file).is_ok_and(|own| own == file);
        }

        if self.own.contains(file) || file.ends_with(".env") {
            return false;
        }
        self.has_values_of_environment(file) || !git.is_some_and(|git| git.tracks(file))
    }

    /// Returns true if `-e` could read `file` in place of the project's own `.env`. Any other file
    /// that Git tracks counts as a source.
    fn has_values_of_environment(&self, file: &Path) -> bool {
        let extension = file.extension().unwrap_or_default();
        if TEMPLATE_EXTENSIONS.iter().any(|it| extension == *it) {
            return false;
        }

        let is_beside_own = is_dotenv(file) && file.parent() == Some(&self.dir);
        self.dir.join(".env").is_file() && (is_beside_own || self.named.contains(file))
    }
}

/// Follows the symbolic links to the folder of `file`. The file itself may be one.
fn locate(file: &Path) -> PathBuf {
    let file = std::path::absolute(file).unwrap_or_default();
    let folder = resolve(file.parent().unwrap_or(&file));
    folder.join(file.file_name().unwrap_or_default())
}
