//! The list of conditions: everything that is wrong with the cluster, as this node sees it.
//!
//! `peer status`, `peer doctor`, the dashboard and the metrics all show this one list. It is a pure
//! function of the node's state and the time, so it needs no leader. It is computed only for a
//! client or for alerts, in time that is linear in the number of records.
//!
//! # Adding a kind
//!
//! Add a variant to [`ConditionKind`]. Its comment becomes a row of `docs/reference/conditions.md`.
//! Then choose by which node can see the fault:
//!
//! - **Every node, from the records.** Push a [`Condition`] in the feature's `conditions`.
//! - **Only the core of one node.** Call `LocalDescription::set_problems` with the kind and its
//!   current `NodeProblem`s. An empty list clears the kind. If the problem follows from state that
//!   the core keeps anyway, derive it in `nodes::own_problems` instead.
//! - **Only an I/O component of one node.** Call `set` on a clone of the agent's `ProblemReporter`,
//!   which `AgentHandle::condition().problems()` returns. The agent turns that into
//!   [`crate::state::io::Event::Problems`].
//!
//! The last two end up in the node's description, and so reach every node. A restart of the agent
//! clears them.

mod cluster;

use crate::machinery::query::Query;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::problem::printable;

/// The maximum length of the list. The most serious conditions are kept.
const MAX_CONDITIONS: usize = 1_000;

impl Query<'_> {
    /// Returns what is wrong, errors first. The list is empty for a healthy cluster.
    pub fn conditions(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        cluster::collect(self, &mut conditions);
        crate::features::nodes::conditions::collect(self, &mut conditions);
        crate::features::https::conditions::certificates::collect(self, &mut conditions);
        cluster::missing_subnets(self, &mut conditions);
        crate::features::networks::conditions::collect(self, &mut conditions);
        cluster::held_addresses(self, &mut conditions);
        crate::features::volumes::conditions::collect(self, &mut conditions);
        crate::features::deletion::conditions::collect(self, &mut conditions);
        // These two must follow the nodes and the volumes, because they extend their advice.
        crate::features::volumes::standby::conditions::collect(self, &mut conditions);
        crate::features::backups::conditions::collect(self, &mut conditions);
        crate::features::services::conditions::collect(self, &mut conditions);
        crate::features::jobs::conditions::collect(self, &mut conditions);
        crate::features::https::conditions::routes::collect(self, &mut conditions);
        crate::features::ports::conditions::collect(self, &mut conditions);
        crate::features::stacks::conditions::collect(self, &mut conditions);
        finish(conditions)
    }

    /// Returns the part of [`Self::conditions`] that concerns the quorum and the nodes. It visits
    /// no task.
    pub fn node_conditions(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        cluster::collect(self, &mut conditions);
        crate::features::nodes::conditions::collect(self, &mut conditions);
        finish(conditions)
    }

    /// Returns the warning for a joining node, if the cluster has workers but too few full nodes.
    pub fn join_warning(&self) -> Option<String> {
        if !self.cluster.has_workers() {
            return None;
        }

        cluster::single_voter(self).map(|condition| condition.to_string())
    }
}

/// Sorts and bounds the list.
fn finish(mut conditions: Vec<Condition>) -> Vec<Condition> {
    conditions.sort();
    conditions.dedup();
    conditions.truncate(MAX_CONDITIONS);
    conditions.into_iter().map(sanitize).collect()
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
