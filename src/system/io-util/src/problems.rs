//! The handle with which I/O components report the problems of this node.
//!
//! The agent's loop passes the changes to the core within two seconds. The core logs them and
//! writes them to the node's description, so that every node shows them as conditions.

use parking_lot::{Mutex, MutexGuard};
use peer_model::problem::{ConditionKind, NodeProblem};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The latest report for each kind of problem.
pub type ProblemReports = BTreeMap<ConditionKind, Vec<NodeProblem>>;

/// Collects reports for the agent's loop. Clones share them. Each kind must have one reporter.
///
/// No call blocks, and repeating a report writes no record.
#[derive(Debug, Clone, Default)]
pub struct ProblemReporter {
    pending: Arc<Mutex<ProblemReports>>,
}

impl ProblemReporter {
    /// Replaces all problems of `kind`. An empty list or `None` clears them.
    pub fn set(&self, kind: ConditionKind, problems: impl IntoIterator<Item = NodeProblem>) {
        let problems = problems.into_iter().collect();
        self.lock().insert(kind, problems);
    }

    /// Returns the reports since the last call.
    pub fn take(&self) -> ProblemReports {
        std::mem::take(&mut *self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, ProblemReports> {
        self.pending.lock()
    }
}
