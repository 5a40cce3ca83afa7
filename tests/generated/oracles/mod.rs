//! The checks of the promises. None of them depends on how a project was generated or edited.

pub mod markers;
pub mod secrets;
pub mod specs;

use super::files::DataPath;
use super::{Container, Contents};

/// A broken promise.
#[derive(Debug, Clone)]
pub struct Violation {
    /// What has happened, without names, so that a sweep can group its violations.
    pub summary: String,
    /// The objects that it has happened to.
    pub detail: String,
}

impl Violation {
    pub fn new(summary: impl Into<String>, detail: impl Into<String>) -> Self {
        Self {
            summary: summary.into(),
            detail: detail.into(),
        }
    }
}

/// A running task, and what its container has.
#[derive(Debug, Clone)]
pub struct Task {
    pub stack: String,
    /// The full name of its service.
    pub service: String,
    pub container: Container,
    pub contents: Contents,
}

impl Task {
    pub fn variable(&self, name: &str) -> Option<&str> {
        let mut lines = self.contents.environment.iter();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
    }

    pub fn data_paths(&self) -> Vec<DataPath> {
        DataPath::parse_all(self.variable("DATA").unwrap_or_default())
    }

    pub fn is_stateless(&self) -> bool {
        self.variable("STATELESS").is_some()
    }

    /// Returns all text in which the task could have a secret value.
    pub fn text(&self) -> String {
        let environment = self.contents.environment.join("\n");
        format!("{environment}\n{}", self.contents.text)
    }
}
