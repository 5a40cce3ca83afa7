//! The rule that a release must listen on the *targets* of its HTTP routes: the container ports to
//! which they forward.
//!
//! A node never ends a task because of a closed port, since a slow start would then become a crash
//! loop. The leader fails the change instead, which keeps the old tasks.

use super::ServiceReconciler;
use super::progress::SlotVerdict;
use super::soft_state::SoftState;
use peer_model::limits::PORT_WAIT;
use peer_model::tasks::{Task, TaskPhase};

impl ServiceReconciler<'_> {
    /// Returns the targets of the service's routes that a running task has not reported as open.
    fn unopened_targets(&self, task: &Task) -> Vec<u16> {
        let Some(spec) = self.specs.get(&self.target_revision()) else {
            return Vec::new();
        };
        let status = self.tasks.status(task.id);
        let Some(status) = status.filter(|status| status.phase == TaskPhase::Running) else {
            return Vec::new();
        };

        let targets = spec.route_targets().into_iter();
        targets.filter(|port| !status.has_opened(*port)).collect()
    }

    /// Returns whether a rollout must still wait for the task to open a target.
    pub(super) fn awaits_route_target(&self, task: &Task) -> bool {
        // A closed target must not block a drain, and a canary release has its own rules.
        if !task.in_rollout || task.is_canary {
            return false;
        }

        // An old task need not listen on a target that a later revision has added.
        let Some(own_spec) = self.specs.get(&task.revision) else {
            return false;
        };
        self.unopened_targets(task)
            .iter()
            .any(|port| own_spec.route_targets().contains(port))
    }

    /// Returns whether the task has had enough time to open its targets. If not, sets a timer.
    pub(super) fn is_route_target_overdue(&mut self, task: &Task, soft_state: &SoftState) -> bool {
        self.is_overdue(
            Some(task.slot),
            soft_state.running_since(task.id),
            PORT_WAIT,
        )
    }

    /// Describes a target that a probe of the task has found closed.
    pub(super) fn route_target_error(&self, task: &Task) -> Option<String> {
        let closed = &self.tasks.status(task.id)?.closed_ports;
        let mut unopened = self.unopened_targets(task).into_iter();
        let port = unopened.find(|port| closed.contains(port))?;

        Some(format!(
            "port {port}, the target of a route, is closed: correct the target, listen on 0.0.0.0 \
             instead of localhost, or add a health check if the start is slow"
        ))
    }

    /// Returns the verdict on a serving task that has not opened all targets, or `None` if it has.
    /// A change of a route replaces no task, so no rollout waits for that.
    pub(super) fn route_target_verdict(
        &mut self,
        task: &Task,
        soft_state: &SoftState,
    ) -> Option<SlotVerdict> {
        if self.unopened_targets(task).is_empty() {
            return None;
        }

        match self.route_target_error(task) {
            Some(error) if self.is_route_target_overdue(task, soft_state) => {
                Some(SlotVerdict::Failed(error))
            }
            _ => Some(SlotVerdict::Pending),
        }
    }
}
