//! The state that all steps of loading a stack share.

use crate::interpolate::Variables;
use std::path::{Path, PathBuf};

/// Settings shared by all conversions of one stack.
pub struct Context<'a> {
    /// Stack name.
    pub stack: &'a str,
    /// Directory of the first Compose file.
    pub dir: &'a Path,
    /// Variables from the process and the environment files.
    pub variables: &'a Variables,
}

impl Context<'_> {
    /// Prefixes a name with the stack name.
    pub fn scoped(&self, name: &str) -> String {
        format!("{}_{name}", self.stack)
    }

    /// Resolves a path relative to the first Compose file. A leading `~/` expands to `$HOME`.
    pub fn path(&self, text: &str) -> PathBuf {
        match text.strip_prefix("~/").zip(self.variables.get("HOME")) {
            Some((rest, home)) => Path::new(home).join(rest),
            None => std::path::absolute(self.dir.join(text)).unwrap_or_else(|_| self.dir.join(text)),
        }
    }
}

/// Problems collected during loading, which become warnings and errors at the end.
#[derive(Debug, Default)]
pub struct LoadReport {
    /// Paths of keys that are valid but have no effect in a cluster.
    pub ignored: Vec<String>,
    /// Paths of unknown keys, each with a suggested correction if there is one.
    pub unknown: Vec<(String, Option<String>)>,
    /// Paths of services whose `build` section is ignored.
    pub ignored_builds: Vec<String>,
    /// Names of variables that were used but not set.
    pub unset: Vec<String>,
}
