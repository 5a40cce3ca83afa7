//! The condition of a node whose drain waits for a service.
//!
//! The causes are tried from the most specific to the least: this node's own tasks, then other
//! tasks of the service, and then a plain lack of progress.

use super::{ServiceSurvey, with_obstacle};
use crate::features::tasks::health::{BLOCKED_GRACE, PROGRESS_GRACE};
use crate::machinery::query::Query;
use crate::machinery::query::describe::age;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::ids::NodeId;
use peer_model::nodes::Availability;
use peer_model::record::Key;
use std::collections::BTreeSet;

impl ServiceSurvey<'_> {
    /// Reports why the service still runs on the drained `node`, unless its tasks are moving.
    pub(super) fn stuck_drain(&self, node: NodeId) -> Option<Condition> {
        let kind = ConditionKind::DrainStuck;
        let name = &self.service.name;
        let subject = Subject::node(self.query.hostname(node));
        let summary = format!("its drain waits for service {name}");

        // The replacement of a task on this node exists, but does not run.
        if let Some(obstacle) = self.blocked_successors.get(&node) {
            return Some(with_obstacle(kind, subject, &summary, obstacle));
        }

        if self.unmovable.contains(&node) {
            return Some(self.drain_of_unmovable_task(subject, &summary));
        }
        // The latest replacement has failed and was stopped, so the old task stays.
        if let Some(obstacle) = self.failed_successors.get(&node) {
            return Some(with_obstacle(kind, subject, &summary, obstacle));
        }
        if self.has_starting_task {
            return None;
        }

        // Only a limited number of tasks is replaced at a time, so other stuck ones can block this.
        let obstacle = self.blocked_successors.values().next();
        let obstacle = obstacle
            .or(self.missing.example.as_ref())
            .or(self.crash_loops.example.as_ref());
        if let Some(obstacle) = obstacle {
            return Some(with_obstacle(kind, subject, &summary, obstacle));
        }

        // No cause is known. Report the drain only if neither a task nor the node has changed
        // recently.
        if !self.is_idle() {
            return None;
        }
        let changed = self.query.index(&Key::NodeSpec(node)).wall();
        if age(&self.query, changed) < PROGRESS_GRACE {
            return None;
        }
        Some(Condition::error(
            kind,
            subject,
            format!("{summary}, whose tasks are not being replaced"),
            format!("see its tasks with `peer service ps {name}`"),
        ))
    }

    /// Reports a drain that waits for a task which must not start on another node.
    fn drain_of_unmovable_task(&self, subject: Subject, summary: &str) -> Condition {
        let kind = ConditionKind::DrainStuck;
        let name = &self.service.name;

        if self.query.cluster.store.job_runs(self.service).is_some() {
            return Condition::warning(
                kind,
                subject,
                format!(
                    "its drain waits for a run of {name}, which must not start again elsewhere"
                ),
                format!("wait until the run ends, which `peer service runs {name}` shows"),
            );
        }

        Condition::warning(
            kind,
            subject,
            format!("{summary}, whose restart policy does not let its task start elsewhere"),
            format!(
                "wait until the task ends, or start it again with \
                 `peer service update --force {name}`"
            ),
        )
    }
}

/// Returns the nodes whose drain began at least `BLOCKED_GRACE` ago. The last change of a node's
/// spec counts as that beginning.
pub(super) fn drained_nodes(query: &Query<'_>) -> BTreeSet<NodeId> {
    let store = &query.cluster.store;
    let mut drained = BTreeSet::new();
    for node in store.nodes() {
        let changed = query.index(&Key::NodeSpec(node)).wall();
        let is_drained = store.node_spec(node).availability == Availability::Drain;
        if is_drained && age(query, changed) >= BLOCKED_GRACE {
            drained.insert(node);
        }
    }
    drained
}
