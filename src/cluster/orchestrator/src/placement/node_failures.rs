//! The failures of a service's tasks on each node, which make the scheduler avoid that node, and
//! the slots that wait for capacity on another node.

use crate::ServiceReconciler;
use crate::replacement_rules::MOVE_AFTER_FAILURES;
use crate::slot_index::{Failure, Mark};
use peer_model::ids::NodeId;
use peer_model::record::RevisionId;
use peer_model::tasks::{Task, TaskPhase};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// How long a node is still avoided after a task that failed there has recovered.
const FAILURE_PENALTY_DURATION: Duration = Duration::from_secs(10 * 60);

impl ServiceReconciler<'_> {
    /// Records the tasks that have failed at least once. A failure of the engine or the machine
    /// does not count.
    pub(crate) fn index_failures(&mut self) {
        for task in self.tasks.all() {
            let Some(status) = self.tasks.status(task.id) else {
                continue;
            };
            if status.crash_count() == 0 {
                continue;
            }

            let failure = Failure {
                revision: task.revision,
                node: status.node,
                // Only `Failed` and `Rejected` are not below `Failed`, so `None` means failing now.
                recovered_at: (status.phase < TaskPhase::Failed).then_some(status.since),
            };
            let slot_failures = self.index.failures.entry(task.slot).or_default();
            slot_failures.push(failure);
        }
    }

    /// Returns the number of tasks of `revision` that recently failed on each node.
    pub(crate) fn failures_by_node(&self, revision: RevisionId) -> Rc<BTreeMap<NodeId, u32>> {
        let mut cache = self.failures_by_node.borrow_mut();
        let failures = cache
            .entry(revision)
            .or_insert_with(|| Rc::new(self.count_failures_by_node(revision)));
        Rc::clone(failures)
    }

    fn count_failures_by_node(&self, revision: RevisionId) -> BTreeMap<NodeId, u32> {
        let mut counts = BTreeMap::new();
        for failure in self.index.failures.values().flatten() {
            // Tasks that recovered long ago are ignored, so that other nodes are not overloaded.
            let is_recent = failure
                .recovered_at
                .is_none_or(|at| self.now.wall.since(at) < FAILURE_PENALTY_DURATION);
            if failure.revision == revision && is_recent {
                *counts.entry(failure.node).or_default() += 1;
            }
        }
        counts
    }

    /// Marks the slots with a task that has no node, or that fails and may need another node.
    pub(crate) fn index_capacity_waits(&mut self) {
        for task in self.tasks.live() {
            if task.node.is_none() || self.may_need_another_node(task) {
                self.index.set(Mark::AwaitsCapacity, task.slot, true);
            }
        }
    }

    /// Returns whether the task has failed in such a way that its next step depends on the capacity
    /// of the nodes.
    fn may_need_another_node(&self, task: &Task) -> bool {
        let Some(status) = self.tasks.status(task.id) else {
            return false;
        };

        // The task may move after its failures, or may have a conflict over a host port.
        let is_retried = status.phase >= TaskPhase::Failed && !status.will_not_restart;
        if is_retried
            && (status.phase == TaskPhase::Rejected || status.crash_count() >= MOVE_AFTER_FAILURES)
        {
            return true;
        }

        // The replacement of a task that has failed can be cancelled when the capacity changes.
        let mut live = self.tasks.live_in_slot(task.slot);
        status.ever_failed() && live.any(|other| other.replaces == Some(task.id))
    }
}
