//! The update order of a replacement: whether the new task, the *successor*, starts before the old
//! task stops (start-first) or after it (stop-first).
//!
//! If a service tolerates one extra replica ([`ServiceSpec::tolerates_extra_replica`]), a drain or
//! a rebalancing is start-first even though updates are not. This is called a *surge*. It costs no
//! availability, so several tasks can move at once.
//!
//! Start-first needs capacity for both tasks. If no node has it, a failing task that is not serving
//! is replaced stop-first. This is the *fallback*. Without it, failing tasks could occupy the nodes
//! forever. The old task is checked again before it is stopped, and is kept if it is serving by
//! then.

use super::ReplacementCause;
use crate::ServiceReconciler;
use peer_model::spec::{Order, ServiceSpec};
use peer_model::tasks::{DesiredState, Slot, Task};

impl ServiceReconciler<'_> {
    /// Returns the configured update order, or stop-first if the two tasks cannot run together.
    pub(crate) fn update_order(&self, spec: &ServiceSpec, slot: Slot) -> Order {
        let configured = self.update_config(spec).order;
        if configured != Some(Order::StartFirst) {
            return Order::StopFirst;
        }

        // A global service's successor cannot bind a host port while the old task on the same node
        // holds it.
        if matches!(slot, Slot::Node(_)) && spec.host_ports().next().is_some() {
            return Order::StopFirst;
        }

        // A task starts only after the earlier tasks on its volumes have ended.
        let bindings = self.input.records.bindings();
        let claims = spec.claims_of_slot(self.service.public_id(), slot, bindings);
        if self.must_wait_for(&claims) || spec.is_sole_writer_of_remote_volume() {
            return Order::StopFirst;
        }

        Order::StartFirst
    }

    /// Returns whether a serving task that is drained or rebalanced is replaced start-first,
    /// although updates of its service are stop-first.
    pub(crate) fn uses_surge(&self, current: &Task, cause: Option<&ReplacementCause>) -> bool {
        let is_planned_move = matches!(
            cause,
            Some(
                ReplacementCause::Drained
                    | ReplacementCause::ShuttingDown
                    | ReplacementCause::Rebalanced
            )
        );
        if !is_planned_move || !self.is_serving(current) {
            return false;
        }

        let Some(spec) = self.specs.get(&self.revision_for_new_tasks(current.slot)) else {
            return false;
        };
        if !spec.tolerates_extra_replica() {
            return false;
        }

        // The spec does not show whether its secrets and configs are templates. A template can give
        // each slot an identity, which two running tasks would then share.
        let files = &spec.task.container.files;
        !files
            .iter()
            .any(|file| self.input.records.is_template(file))
    }

    /// Returns whether the successor waits for the old task to stop although the update order is
    /// start-first.
    pub(crate) fn is_stop_first_fallback(&self, spec: &ServiceSpec, successor: &Task) -> bool {
        successor.desired == DesiredState::Ready
            && self.update_order(spec, successor.slot) == Order::StartFirst
    }
}
