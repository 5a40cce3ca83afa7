//! The state that all steps of loading a stack share: the read-only [`Context`], and the
//! [`LoadReport`] that collects warnings and errors.

use crate::dialect::Dialect;
use crate::error::ComposeError;
use crate::field::Field;
use crate::files::Files;
use crate::held::HeldUse;
use crate::interpolate::MAX_EXPANDED_BYTES;
use crate::selection::Selection;
use crate::variables::Environment;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Component, Path, PathBuf};

/// Settings shared by all conversions of one stack.
pub struct Context<'a> {
    /// The command whose rules apply.
    pub dialect: Dialect,
    /// Stack name.
    pub stack: &'a str,
    /// Absolute directory of the first Compose file.
    pub dir: &'a Path,
    /// Variables from the process, the cluster and the environment files.
    pub variables: &'a Environment,
    /// The files that the command has selected.
    pub selection: &'a Selection,
    /// The access to all files.
    pub files: &'a Files,
}

impl Context<'_> {
    /// Prefixes a name with the stack name.
    pub fn scoped(&self, name: &str) -> String {
        format!("{}_{name}", self.stack)
    }

    /// Resolves a path relative to the first Compose file. A leading `~` expands to `$HOME`.
    pub fn path(&self, text: &str) -> PathBuf {
        let path = self.expand_home(text);
        if path.is_absolute() {
            path
        } else {
            clean(&self.dir.join(path))
        }
    }

    /// Like [`Self::path`], for a file whose content reaches a task or a build. `field` names it.
    /// See [`Selection::own_file`].
    pub fn own_file(&self, field: &Field<'_>, text: &str) -> Result<PathBuf, ComposeError> {
        let own = self.selection.own_file(&self.path(text));
        own.map_err(|error| field.error(error))
    }

    /// Replaces a leading `~` with `$HOME`, if that variable is set.
    pub fn expand_home(&self, text: &str) -> PathBuf {
        if let Some(rest) = text.strip_prefix('~')
            && let Some(home) = self.variables.get("HOME")
        {
            return PathBuf::from(format!("{home}{rest}"));
        }

        PathBuf::from(text)
    }
}

/// Removes `.` and `..` from an absolute path without following symbolic links, as Docker does.
pub fn clean(path: &Path) -> PathBuf {
    let mut cleaned = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            cleaned.pop();
        } else {
            cleaned.push(component);
        }
    }
    cleaned
}

/// A key that is not valid at its place in a Compose file.
#[derive(Debug)]
pub struct UnknownKey {
    /// Path of the key, such as `services.web.imag`.
    pub path: String,
    /// The known key that is closest to it, if any is close enough.
    pub suggestion: Option<String>,
}

/// Problems collected during loading, which become warnings and errors at the end.
#[derive(Debug, Default)]
pub struct LoadReport {
    /// Paths of keys that change a spec although `docker stack deploy` ignores them. A warning
    /// lists them, because a user who changes tools would get other tasks.
    pub applied: Vec<String>,
    /// Unknown keys, which become errors.
    pub unknown: Vec<UnknownKey>,
    /// The other errors that did not stop the conversion.
    pub refused: Vec<ComposeError>,
    /// The limits that are not applied, by key path, each with the reason.
    pub unenforced: BTreeMap<String, &'static str>,
    /// The Compose files in the order in which they were read.
    pub files: Vec<PathBuf>,
    /// The files whose variables the Compose files can use.
    pub variable_files: Vec<PathBuf>,
    /// Total size of the definitions that `extends` and `include` have copied.
    copied_bytes: usize,
    /// Total size of the values in which variables were expanded.
    pub expanded_bytes: usize,
    /// The strings that have the value of a variable of the cluster.
    pub held_uses: Vec<HeldUse>,
    /// The variables of the cluster that the files declare to be no secret.
    pub public_variables: BTreeSet<String>,
    /// Lines for the plan, about decisions that the files do not show.
    pub notes: Vec<String>,
    /// All other warnings.
    pub warnings: Vec<String>,
}

impl LoadReport {
    /// Counts a definition that was copied from another place. Fails if they are too large together.
    pub fn count_copy(&mut self, definition: &Value) -> Result<(), ComposeError> {
        self.copied_bytes += definition.to_string().len();
        if self.copied_bytes > MAX_EXPANDED_BYTES {
            return Err(ComposeError::CopiesTooLarge(MAX_EXPANDED_BYTES));
        }
        Ok(())
    }

    /// Adds a warning about the value at `path`.
    pub fn warn(&mut self, path: &str, message: impl Display) {
        self.warnings.push(format!("{path}: {message}"));
    }

    /// Records that a value at `path` changes a spec, although `docker stack deploy` ignores it.
    pub fn record_applied(&mut self, path: &str) {
        self.applied.push(path.to_owned());
    }

    /// Warns that an invalid value is skipped. This is not an error, because `docker stack deploy`
    /// ignores the value and therefore accepts anything in its place.
    pub fn record_skipped(&mut self, error: impl Display) {
        self.warnings
            .push(format!("{error}; ignoring it, as docker stack deploy does"));
    }

    /// Records the conversion of a value that `docker stack deploy` ignores. Returns the value if
    /// it is valid. Otherwise the conversion continues without it, and the load fails at its end.
    pub fn apply_or_refuse<T>(
        &mut self,
        path: &str,
        converted: Result<T, ComposeError>,
    ) -> Option<T> {
        match converted {
            Ok(value) => {
                self.record_applied(path);
                Some(value)
            }
            Err(error) => {
                self.refused.push(error);
                None
            }
        }
    }
}
