//! Removal of the containers that a task no longer needs.
//!
//! Each attempt has its own container, so a restart leaves a stale one behind.

use super::op_tracker::OpKind;
use super::state_machine::{Step, TaskMachine};
use super::{TaskContext, has_exited};
use peer_model::engine::EngineOp;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::tasks::DesiredState;
use peer_model::time::MonoTime;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const REMOVE_TIMEOUT: Duration = Duration::from_secs(60);

/// The names of a task's containers that are queued for removal, or were just removed.
#[derive(Debug, Default)]
pub(super) struct StaleContainers {
    /// The containers to remove, each with the earliest time to try.
    queued: BTreeMap<String, MonoTime>,
    /// Containers that have been removed but may still appear in the last listing.
    removed: BTreeSet<String>,
}

impl StaleContainers {
    /// Queues a container for immediate removal. A container that is already queued keeps its time.
    fn queue(&mut self, name: String, now: MonoTime) {
        self.queued.entry(name).or_insert(now);
    }

    /// Queues a container for removal at the time `at`, even if it is already queued.
    pub fn queue_at(&mut self, name: String, at: MonoTime) {
        self.queued.insert(name, at);
    }

    /// Returns whether no container is queued.
    pub fn is_empty(&self) -> bool {
        self.queued.is_empty()
    }

    /// Iterates over the times at which the removals are due.
    pub fn deadlines(&self) -> impl Iterator<Item = MonoTime> {
        self.queued.values().copied()
    }

    fn next_due(&self, now: MonoTime) -> Option<String> {
        let (name, _) = self.queued.iter().find(|(_, at)| **at <= now)?;
        Some(name.clone())
    }

    fn record_removed(&mut self, name: String) {
        self.queued.remove(&name);
        self.removed.insert(name);
    }

    /// Returns whether a container has been removed since the last listing.
    pub fn has_unconfirmed_removal(&self) -> bool {
        !self.removed.is_empty()
    }

    /// Forgets the removed containers, because a new listing shows whether they are gone.
    pub fn handle_listing(&mut self) {
        self.removed.clear();
    }
}

impl TaskMachine {
    /// Queues the containers of other attempts for removal.
    pub(super) fn queue_stale_containers(&mut self, ctx: &TaskContext<'_>) {
        if self.step == Step::AwaitListing || is_injected(Bug::DuplicateAfterLostReply) {
            return;
        }

        let kept = self.attempt_kept_for_logs(ctx);
        for (&attempt, container) in ctx.containers {
            let is_needed = attempt == self.status.attempt || Some(attempt) == kept;
            if is_needed || self.stale_containers.removed.contains(&container.name) {
                continue;
            }

            let name = container.name.clone();
            self.stale_containers.queue(name, ctx.now.mono);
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

    /// Queues the current attempt's container for removal, if it may exist.
    pub(super) fn queue_container_removal(&mut self, ctx: &TaskContext<'_>) {
        if !self.attempt.container.may_exist() && self.current_container(ctx.containers).is_none() {
            return;
        }

        if let Some(name) = self.container_name(ctx) {
            self.stale_containers.queue(name, ctx.now.mono);
        }
    }

    /// Starts removing one queued container, if one is due and no operation is blocked. Returns
    /// `true` if it did.
    pub(super) fn remove_stale_container(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        if !self.can_send_op(ctx) {
            return false;
        }

        let Some(name) = self.stale_containers.next_due(ctx.now.mono) else {
            return false;
        };

        let kind = OpKind::Remove(name.clone());
        self.send_op(kind, EngineOp::Remove { name }, REMOVE_TIMEOUT, ctx);
        true
    }

    /// Records that the engine has removed a container.
    pub(super) fn record_removal(&mut self, name: String, ctx: &TaskContext<'_>) {
        let is_current_container = self.container_name(ctx).as_ref() == Some(&name);
        if is_current_container {
            self.attempt.container.record_removed();
        }

        self.stale_containers.record_removed(name);
    }
}
