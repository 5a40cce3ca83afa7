//! The list of conditions: everything that is wrong with the cluster, as this node sees it.
//!
//! `peer status`, `peer doctor`, the dashboard and the metrics all show this one list. It is a pure
//! function of the node's state and the time, so it needs no leader. It is computed only when a
//! client requests it, in time that is linear in the number of records.
//!
//! # Adding a kind
//!
//! Add a variant to [`ConditionKind`] and a row to `docs/reference/conditions.md`. Then choose by
//! who can see the fault:
//!
//! - **Every node, from the records.** Push a [`Condition`] in the submodule for its subject.
//! - **Only the core of one node.** Call `LocalDescription::set_problems` with the kind and its
//!   current `NodeProblem`s. An empty list clears the kind.
//! - **Only an I/O component of one node.** Call `set` on a clone of the agent's `ProblemReporter`,
//!   which `AgentHandle::condition().problems()` returns. The agent turns that into
//!   [`crate::io::Event::Problems`].
//!
//! The last two end up in the node's description, and so reach every node. A restart of the agent
//! clears them.

mod nodes;

use super::Query;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::problem::printable;

/// The maximum length of the list. The most serious conditions are kept.
const MAX_CONDITIONS: usize = 1_000;

impl Query<'_> {
    /// Returns what is wrong, errors first. The list is empty for a healthy cluster.
    pub fn conditions(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        nodes::collect(self, &mut conditions);

        conditions.sort();
        conditions.dedup();
        conditions.truncate(MAX_CONDITIONS);
        conditions.into_iter().map(sanitize).collect()
    }
}

/// Bounds the texts of a condition and makes them safe to print. They may come from a worker.
fn sanitize(condition: Condition) -> Condition {
    Condition {
        severity: printable(condition.severity.as_str()).as_str().into(),
        kind: ConditionKind::from(printable(condition.kind.as_str()).as_str()),
        subject: Subject {
            kind: printable(condition.subject.kind.as_str()).as_str().into(),
            name: printable(&condition.subject.name),
        },
        cause: printable(&condition.cause),
        fix: printable(&condition.fix),
    }
}
