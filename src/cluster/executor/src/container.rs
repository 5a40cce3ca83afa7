//! The container of a task's current attempt.
//!
//! The [crate's documentation](crate#terms) defines *attempt* and *listing*.

use super::container_config::container_name;
use super::state_machine::{Step, TaskMachine};
use super::{TaskContainers, TaskContext, is_running};
use peer_model::engine::{ContainerState, ObservedContainer};
use std::time::Duration;

/// A listing that arrives this soon after an operation may predate it. A container missing from it
/// needs a second listing as confirmation.
const STALE_LISTING_WINDOW: Duration = Duration::from_secs(10);

impl TaskMachine {
    /// Returns the container of the current attempt.
    pub fn current_container<'c>(
        &self,
        containers: &'c TaskContainers,
    ) -> Option<&'c ObservedContainer> {
        if self.attempt.removed {
            return None;
        }
        containers.get(&self.status.attempt)
    }

    /// Returns the observed state of the current attempt's container.
    pub(super) fn container_state<'c>(
        &self,
        containers: &'c TaskContainers,
    ) -> Option<&'c ContainerState> {
        self.current_container(containers)
            .map(|container| &container.state)
    }

    /// Returns the name of the current attempt's container, which need not exist yet.
    pub(super) fn container_name(&self, ctx: &TaskContext<'_>) -> Option<String> {
        if let Some(container) = self.current_container(ctx.containers) {
            return Some(container.name.clone());
        }

        let assignment = self.assignment.as_ref()?;
        Some(container_name(
            &assignment.service_name,
            &assignment.task,
            self.status.attempt,
        ))
    }

    /// Returns whether the last listing shows the current attempt's container as running.
    pub(super) fn is_listed_as_running(&self, ctx: &TaskContext<'_>) -> bool {
        self.current_container(ctx.containers)
            .is_some_and(is_running)
    }

    /// Returns whether the last listing shows that the current attempt's container was started.
    pub(super) fn is_listed_as_started(&self, ctx: &TaskContext<'_>) -> bool {
        matches!(
            self.container_state(ctx.containers),
            Some(ContainerState::Running { .. } | ContainerState::Exited { .. })
        )
    }

    /// Returns whether the container may be running: it was started and has not been observed to
    /// end.
    pub(super) fn may_be_running(&self, ctx: &TaskContext<'_>) -> bool {
        self.may_be_running_in(ctx.containers)
    }

    /// Like [`Self::may_be_running`], for the task's `containers` in the last listing.
    pub(super) fn may_be_running_in(&self, containers: &TaskContainers) -> bool {
        if self.attempt.stopped {
            return false;
        }

        match self.container_state(containers) {
            Some(ContainerState::Running { .. }) => true,
            Some(ContainerState::Exited { .. }) => false,
            // The listing may predate the start.
            Some(ContainerState::Created) | None => self.attempt.maybe_started,
        }
    }

    /// Returns whether the container has not started, but a start operation that is still in the
    /// engine may start it. The task must not be reported as shut down then: its successor, or a
    /// copy of its volume, would overlap with it.
    pub(super) fn may_start_late(&self, ctx: &TaskContext<'_>) -> bool {
        if !self.attempt.has_unanswered_start || self.attempt.removed {
            return false;
        }

        let state = self.container_state(ctx.containers);
        matches!(state, Some(ContainerState::Created))
    }

    /// Returns whether the container should be running but is not in the last listing.
    pub(super) fn is_container_missing(&self, containers: &TaskContainers) -> bool {
        if matches!(self.step, Step::AwaitListing | Step::Start) {
            return false;
        }

        let should_be_running = self.attempt.maybe_started && !self.attempt.stopped;
        should_be_running && self.current_container(containers).is_none()
    }

    /// Treats a container that should be running as gone if it is missing from the listing, unless
    /// the listing may be stale.
    pub(super) fn check_missing_container(&mut self, ctx: &mut TaskContext<'_>) {
        if !self.is_container_missing(ctx.containers) {
            self.attempt.missing_from_listing = false;
            return;
        }

        let listing_is_fresh = self
            .last_op_finished_at
            .is_none_or(|at| ctx.now.mono.since(at) > STALE_LISTING_WINDOW);
        if !listing_is_fresh && !self.attempt.missing_from_listing {
            self.attempt.missing_from_listing = true;
            self.await_listing_after = Some(ctx.listing_count);
            return;
        }

        self.attempt.stopped = true;
        self.attempt.exists = false;
        if self.step.is_before_stopping() && !self.should_stop() {
            self.handle_lost_container(ctx);
        }
    }
}
