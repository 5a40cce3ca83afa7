//! Removal of the containers that a task no longer needs.
//!
//! The [crate's documentation](crate#terms) defines *attempt*, *listing* and *stale container*.

use super::engine_ops::OpKind;
use super::state_machine::{Step, TaskMachine};
use super::{TaskContext, has_exited};
use peer_model::engine::EngineOp;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::tasks::DesiredState;
use std::time::Duration;

const REMOVE_TIMEOUT: Duration = Duration::from_secs(60);

impl TaskMachine {
    /// Queues the containers of other attempts for removal.
    pub(super) fn queue_stale_containers(&mut self, ctx: &TaskContext<'_>) {
        if self.step == Step::AwaitListing || is_injected(Bug::DuplicateAfterLostReply) {
            return;
        }

        let kept = self.attempt_kept_for_logs(ctx);
        for (&attempt, container) in ctx.containers {
            let is_needed = attempt == self.status.attempt || Some(attempt) == kept;
            if is_needed || self.removed_containers.contains(&container.name) {
                continue;
            }

            // A container that is already queued keeps its time.
            let name = container.name.clone();
            self.stale_containers.entry(name).or_insert(ctx.now.mono);
        }
    }

    /// Returns the most recent earlier attempt whose container has exited. That container is kept
    /// for its logs, until a later one exits or the task is removed.
    fn attempt_kept_for_logs(&self, ctx: &TaskContext<'_>) -> Option<u32> {
        if self.desired() == DesiredState::Remove {
            return None;
        }

        let mut earlier = ctx.containers.range(..self.status.attempt);
        let (attempt, _) = earlier.rfind(|(_, container)| has_exited(container))?;
        Some(*attempt)
    }

    pub(super) fn queue_container_removal(&mut self, ctx: &TaskContext<'_>) {
        if !self.attempt.container.may_exist() && self.current_container(ctx.containers).is_none() {
            return;
        }

        if let Some(name) = self.container_name(ctx) {
            self.stale_containers.entry(name).or_insert(ctx.now.mono);
        }
    }

    /// Starts removing one queued container, if one is due and no operation is blocked. Returns
    /// `true` if it did.
    pub(super) fn remove_stale_container(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        if !self.can_send_op(ctx) {
            return false;
        }

        let due = self
            .stale_containers
            .iter()
            .find(|(_, at)| **at <= ctx.now.mono)
            .map(|(name, _)| name.clone());
        let Some(name) = due else { return false };

        let kind = OpKind::Remove(name.clone());
        self.send_op(kind, EngineOp::Remove { name }, REMOVE_TIMEOUT, ctx);
        true
    }

    pub(super) fn record_removal(&mut self, name: String, ctx: &TaskContext<'_>) {
        let is_current_container = self.container_name(ctx).as_ref() == Some(&name);
        if is_current_container {
            self.attempt.container.record_removed();
        }

        self.stale_containers.remove(&name);
        self.removed_containers.insert(name);
    }
}
