//! Invariant checkers that work on plain values.
//!
//! The simulator feeds them the state of running cores. The lab feeds them the trace files of real
//! agents. The caller supplies the ground truth and decides when a fault excuses a violation.

pub mod lease;
pub mod members;
pub mod records;
pub mod replay;
pub mod rollout;
pub mod node_state;
pub mod tasks;

/// A violation of an invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Breach {
    /// Id of the invariant, such as `L1`.
    pub law: &'static str,
    /// Human-readable description of what happened.
    pub text: String,
}

impl Breach {
    /// Creates a violation of the invariant with the given id.
    pub fn of(law: &'static str, text: String) -> Self {
        Self { law, text }
    }
}
