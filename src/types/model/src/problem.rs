//! Problems that only one node can see, and that it reports in its description.
//!
//! Every node shows them as conditions. The list is bounded, and its texts are safe to print.

use peer_api_types::Condition;
pub use peer_api_types::{ConditionKind, Severity, Subject};
use serde::{Deserialize, Serialize};

/// The maximum number of problems in one node's description.
pub const MAX_PROBLEMS: usize = 32;
/// The maximum number of one node's problems that have the same kind.
pub const MAX_PROBLEMS_PER_KIND: usize = 8;
/// The maximum length of a text in a condition, in characters.
pub const MAX_TEXT_CHARS: usize = 500;

/// A problem that a node reports about itself.
///
/// Each change is replicated to all nodes, so the texts must not contain counters or times that
/// change while the problem lasts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeProblem {
    /// How serious the problem is.
    pub severity: Severity,
    /// The stable code.
    pub kind: ConditionKind,
    /// The affected object, such as a volume. `None` means the node itself.
    pub subject: Option<Subject>,
    /// What is wrong and why. It is read on other nodes too, so it says "the node", not "this
    /// node".
    pub cause: String,
    /// What the operator can do next.
    pub fix: String,
}

impl NodeProblem {
    /// Creates a problem of the node itself with [`Severity::Error`].
    pub fn error(kind: ConditionKind, cause: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            severity: Severity::Error,
            kind,
            subject: None,
            cause: printable(&cause.into()),
            fix: printable(&fix.into()),
        }
    }

    /// Creates a problem of the node itself with [`Severity::Warning`].
    pub fn warning(kind: ConditionKind, cause: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            severity: Severity::Warning,
            ..Self::error(kind, cause, fix)
        }
    }

    /// Makes this a problem of another object on the node.
    pub fn about(self, subject: Subject) -> Self {
        Self {
            subject: Some(subject),
            ..self
        }
    }

    /// Returns the condition of this problem on the node `hostname`. It always names that node.
    pub fn to_condition(&self, hostname: &str) -> Condition {
        let (subject, cause) = match &self.subject {
            Some(subject) => (subject.clone(), format!("on {hostname}, {}", self.cause)),
            None => (Subject::node(hostname), self.cause.clone()),
        };

        Condition {
            severity: self.severity.clone(),
            kind: self.kind.clone(),
            subject,
            cause,
            fix: self.fix.clone(),
        }
    }
}

/// Shortens `text` to [`MAX_TEXT_CHARS`], and replaces its control characters with spaces.
pub fn printable(text: &str) -> String {
    text.chars()
        .take(MAX_TEXT_CHARS)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}
