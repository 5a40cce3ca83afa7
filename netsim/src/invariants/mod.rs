//! Invariant checkers that work on plain values.
//!
//! The simulator feeds them the state of running cores. The lab feeds them the trace files of real
//! agents. The caller supplies the ground truth and decides when a fault excuses a violation.

pub mod lease;
pub mod members;
pub mod node_state;
pub mod records;
pub mod references;
pub mod replay;
pub mod rollout;
pub mod tasks;

/// A violation of an invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Id of the invariant, such as `L1`.
    pub invariant: &'static str,
    /// Human-readable description of what happened.
    pub message: String,
}

impl Violation {
    /// Creates a violation of the invariant with the given id.
    pub fn new(invariant: &'static str, message: String) -> Self {
        Self { invariant, message }
    }

    /// Prefixes the message with the index of the node on which the violation was found.
    fn on_node(self, node: usize) -> Self {
        Self::new(self.invariant, format!("n{node}: {}", self.message))
    }
}
