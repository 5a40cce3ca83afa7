//! The errors and warnings of the spec parser.
//!
//! The parser refuses a spec only if Swarm does, or if it exceeds a limit or has an invalid
//! `peer.*` label. Swarm stores many specs whose tasks cannot run. The parser accepts those with a
//! warning, and the executor on each node rejects their tasks.

use peer_api_types::{Warning, WarningCode};
use serde::{Deserialize, Serialize};

/// Maximum number of warnings that one pass over a spec produces.
pub(super) const MAX_WARNINGS: usize = 20;

/// An invalid field in a service spec.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("{field}: {reason}")]
pub struct SpecError {
    /// JSON path of the field, such as `TaskTemplate.ContainerSpec.Image`.
    pub field: String,
    /// Why the field is invalid.
    pub reason: String,
    /// Swarm's error and its text for the same spec. Docker's clients match on them.
    pub swarm: Option<(SwarmError, String)>,
}

/// The class of one of Swarm's errors, which selects the HTTP status and the message's prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SwarmError {
    /// The daemon cannot convert the spec to protobuf.
    Conversion,
    /// The gRPC code `InvalidArgument`.
    InvalidArgument,
    /// The gRPC code `Unimplemented`.
    Unimplemented,
    /// The gRPC code `Unknown`.
    Unknown,
}

impl SpecError {
    /// Returns an error about the field at the JSON path `field`.
    pub fn new(field: impl Into<String>, reason: impl ToString) -> Self {
        Self {
            field: field.into(),
            reason: reason.to_string(),
            swarm: None,
        }
    }

    /// Adds the error that Swarm returns for the same spec.
    pub fn in_swarm(self, class: SwarmError, text: impl Into<String>) -> Self {
        Self {
            swarm: Some((class, text.into())),
            ..self
        }
    }

    /// Adds the text of Swarm's error, which has the code `InvalidArgument`.
    pub(super) fn invalid_in_swarm(self, text: impl Into<String>) -> Self {
        self.in_swarm(SwarmError::InvalidArgument, text)
    }

    /// Returns an error about the service label `key`.
    pub(super) fn in_label(key: &str, reason: impl ToString) -> Self {
        Self::new(format!("Labels.{key}"), reason)
    }
}

/// The faults of a spec that do not prevent storing it.
#[derive(Default)]
pub(super) struct Findings {
    /// At most [`MAX_WARNINGS`] of these describe single values.
    pub warnings: Vec<Warning>,
    /// The first reason why no task can run.
    pub rejection: Option<String>,
}

impl Findings {
    /// Records that a value is ignored or has no effect.
    pub fn warn(&mut self, fault: SpecError) {
        self.push(WarningCode::NoEffect, &fault.field, &fault.reason);
    }

    /// Records that an invalid value is replaced by its default.
    pub fn warn_default_used(&mut self, fault: SpecError) {
        let reason = format!("{}; the default is used instead", fault.reason);
        self.push(WarningCode::NoEffect, &fault.field, &reason);
    }

    fn push(&mut self, code: WarningCode, field: &str, reason: &str) {
        if self.warnings.len() < MAX_WARNINGS {
            self.warnings.push(Warning::for_field(code, field, reason));
        }
    }

    /// Records that every task stays pending.
    pub fn warn_unschedulable(&mut self, fault: SpecError) {
        let reason = format!(
            "{}; no node matches, so the tasks will stay pending",
            fault.reason
        );
        self.push(WarningCode::General, &fault.field, &reason);
    }

    /// Records that every task is rejected.
    pub fn reject_tasks(&mut self, fault: SpecError) {
        let reason = format!("{}; the tasks will be rejected", fault.reason);
        self.push(WarningCode::General, &fault.field, &reason);

        if self.rejection.is_none() {
            self.rejection = Some(fault.to_string());
        }
    }

    /// Returns the value. For an error, records that every task is rejected.
    pub fn or_reject_tasks<T>(&mut self, result: Result<T, SpecError>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(fault) => {
                self.reject_tasks(fault);
                None
            }
        }
    }
}
