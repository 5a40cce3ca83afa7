//! The state that all steps of loading a stack share.

use crate::interpolate::Environment;
use std::fmt::Display;
use std::path::{Component, Path, PathBuf};

/// Settings shared by all conversions of one stack.
pub struct Context<'a> {
    /// Stack name.
    pub stack: &'a str,
    /// Absolute directory of the first Compose file.
    pub dir: &'a Path,
    /// Variables from the process and the environment files.
    pub variables: &'a Environment,
}

impl Context<'_> {
    /// Prefixes a name with the stack name.
    pub fn scoped(&self, name: &str) -> String {
        format!("{}_{name}", self.stack)
    }

    /// Resolves a path relative to the first Compose file. A leading `~` expands to `$HOME`.
    pub fn path(&self, text: &str) -> PathBuf {
        let path = match text
            .strip_prefix('~')
            .and_then(|rest| Some((self.variables.get("HOME")?, rest)))
        {
            Some((home, rest)) => PathBuf::from(format!("{home}{rest}")),
            None => PathBuf::from(text),
        };
        if path.is_absolute() {
            path
        } else {
            clean(&self.dir.join(path))
        }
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

/// Problems collected during loading, which become warnings and errors at the end.
#[derive(Debug, Default)]
pub struct LoadReport {
    /// Paths of keys that are valid but have no effect in a cluster.
    pub ignored: Vec<String>,
    /// Paths of keys that change a spec although `docker stack deploy` ignores them.
    pub applied: Vec<String>,
    /// Paths of unknown keys, each with a suggested correction if there is one.
    pub unknown: Vec<(String, Option<String>)>,
    /// Names of variables that were used but not set.
    pub unset: Vec<String>,
    /// All other warnings.
    pub warnings: Vec<String>,
}

impl LoadReport {
    /// Adds a warning about the value at `path`.
    pub fn warn(&mut self, path: &str, message: impl Display) {
        self.warnings.push(format!("{path}: {message}"));
    }

    /// Records the conversion of a value that `docker stack deploy` ignores. Docker accepts any
    /// such value, so an invalid one is skipped with a warning.
    pub fn apply_or_skip<T>(
        &mut self,
        path: &str,
        converted: Result<T, impl Display>,
    ) -> Option<T> {
        match &converted {
            Ok(_) => self.applied.push(path.to_owned()),
            Err(error) => self
                .warnings
                .push(format!("{error}; ignoring it, as docker stack deploy does")),
        }
        converted.ok()
    }
}
