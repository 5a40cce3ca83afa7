//! The update order of a replacement: [start-first or stop-first](crate::rolling_update).
//!
//! If a service tolerates one extra replica ([`ServiceSpec::tolerates_extra_replica`]), a drain or
//! a rebalancing is start-first even though updates are not. This is called a *surge*. It costs no
//! availability, so several tasks can move at once.
//!
//! Start-first needs capacity for both tasks. If no node has it, a failing task that is not serving
//! is replaced stop-first. This is the *fallback*. Without it, failing tasks could occupy the nodes
//! forever. The old task is checked again before it is stopped, and is kept if it is serving by
//! then. If the order is only implied, a serving task is stopped first too, because no operator has
//! asked the update to wait for room.

use super::ReplacementCause;
use crate::ServiceReconciler;
use peer_model::spec::{Order, ServiceSpec};
use peer_model::tasks::{DesiredState, Slot, Task};

impl ServiceReconciler<'_> {
    /// Returns the configured update order, or stop-first if the two tasks cannot run together.
    pub(crate) fn update_order(&self, spec: &ServiceSpec, slot: Slot) -> Order {
        let config = self.update_config(spec);
        if config.order != Some(Order::StartFirst) {
            return Order::StopFirst;
        }
        if config.is_order_implied && self.has_file_template(spec) {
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
        spec.tolerates_extra_replica() && !self.has_file_template(spec)
    }

    /// Returns whether a secret or config is a template, which the spec does not show. It can give
    /// each slot an identity, which two running tasks would then share.
    fn has_file_template(&self, spec: &ServiceSpec) -> bool {
        let mut files = spec.task.container.files.iter();
        files.any(|file| self.input.records.is_template(file))
    }

    /// Returns whether the successor waits for the old task to stop although an operator has chosen
    /// start-first.
    pub(crate) fn is_stop_first_fallback(&self, spec: &ServiceSpec, successor: &Task) -> bool {
        successor.desired == DesiredState::Ready
            && !self.update_config(spec).is_order_implied
            && self.update_order(spec, successor.slot) == Order::StartFirst
    }
}
