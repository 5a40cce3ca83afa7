//! The reasons to give up a successor.
//!
//! A successor is *superseded* if its slot now needs another revision. `order` describes the
//! [fallback](super::order) from start-first to stop-first.

use crate::ServiceReconciler;
use crate::soft_state::SoftState;
use peer_model::nodes::Availability;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{DesiredState, Slot, Task};

impl ServiceReconciler<'_> {
    /// Returns the reason to cancel `successor`, or `None` if the replacement should continue.
    pub(crate) fn cancellation_reason(
        &mut self,
        spec: &ServiceSpec,
        current: &Task,
        successor: &Task,
        soft_state: &SoftState,
    ) -> Option<&'static str> {
        let revision = self.revision_for_new_tasks(successor.slot);
        let is_superseded = self.needs_replacement(successor, revision);

        // A serving successor takes over, unless it is outdated and the old task is still serving.
        if self.is_serving(successor) {
            return (is_superseded && self.is_serving(current)).then_some("superseded");
        }
        if is_superseded {
            return Some("superseded");
        }
        if self.has_completed(successor) {
            return None;
        }

        // Between two attempts, a failing task looks like one that is starting. It therefore
        // counts as healthy only while it is actually serving.
        if self.is_serving(current) {
            if self.replacement_cause(spec, current, soft_state).is_none() {
                return Some("no longer needed");
            }
            if self.should_end_fallback(spec, current, successor, soft_state) {
                return Some("replacement cancelled: the old task is healthy again");
            }
        }

        if self.needs_stop_first_fallback(successor) {
            return Some("replacement restarted as stop-first: no capacity for both tasks");
        }

        self.reason_successor_cannot_run(spec, current, successor)
    }

    /// Returns whether a stop-first fallback should be cancelled, given that the old task is
    /// serving again. Returns false for any other replacement.
    ///
    /// The old task may fail again soon. The successor therefore stays until the old task has run
    /// for the monitor period, or until start-first has become possible.
    fn should_end_fallback(
        &mut self,
        spec: &ServiceSpec,
        current: &Task,
        successor: &Task,
        soft_state: &SoftState,
    ) -> bool {
        if !self.is_stop_first_fallback(spec, successor) {
            return false;
        }

        let monitor = self.update_config(spec).monitor;
        let since = soft_state
            .running_since(current.id)
            .unwrap_or(self.now.mono);
        let has_passed_monitor = self.is_overdue(Some(current.slot), Some(since), monitor);

        has_passed_monitor || self.fits_start_first(successor)
    }

    /// Returns the reason to give up a successor on the node where it was placed, if any.
    fn reason_successor_cannot_run(
        &self,
        spec: &ServiceSpec,
        current: &Task,
        successor: &Task,
    ) -> Option<&'static str> {
        let node = self.nodes.get(&successor.node?)?;
        let is_global = matches!(successor.slot, Slot::Node(_));
        if node.spec.availability == Availability::Drain && !is_global {
            return Some("node is drained");
        }

        if node.description.is_shutting_down && current.node != successor.node {
            return Some("node is shutting down");
        }

        // If the successor is part of an update, the rollout's failure action applies instead.
        let is_update = self.is_outdated(current);
        if !is_update
            && self.is_failing(successor.id)
            && self.should_move_after_failures(successor, spec)
        {
            return Some("failed repeatedly on this node");
        }

        // The desired state `Ready` means that the node only creates the container. It does not
        // retry that after a failure.
        if successor.desired == DesiredState::Ready && self.is_terminal(successor.id) {
            return Some("could not be prepared");
        }

        None
    }
}
