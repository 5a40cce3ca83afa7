//! The container of a task's current attempt.
//!
//! There are two sources of facts about it, and either can lag behind the other: the executor's own
//! operations, and the engine's last listing. [`TrackedContainer`] records the operations and the
//! container's end. The methods of [`TaskMachine`] here combine that with the listing.
//!
//! The creation, the start and the end are tracked separately, because none implies another. For
//! example, an adopted container runs although this generation has never created it.

use super::container_config::container_name;
use super::state_machine::{Step, TaskMachine};
use super::{TaskContainers, TaskContext, is_running};
use peer_model::engine::{ContainerState, ObservedContainer};
use peer_model::tasks::TaskPhase;

/// The progress of a container's creation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum CreateState {
    #[default]
    NotSent,
    /// The operation was sent, perhaps by an earlier generation, and has not succeeded. The
    /// container may exist, but may lack its networks.
    Unconfirmed,
    /// The operation has succeeded.
    Confirmed,
}

/// The progress of a container's start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum StartState {
    #[default]
    NotSent,
    /// The operation was sent. The container may be running, or the engine may still start it.
    Unconfirmed,
    /// The operation has succeeded, or a listing has shown its effect.
    Confirmed,
    /// The engine has refused the operation.
    Refused,
    /// The executor no longer waits for the operation, and assumes that the container is not
    /// running. The engine may still start it.
    Abandoned,
}

/// The end of a container. It is final, even if a stale listing shows the container as running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ContainerEnd {
    /// The container has exited, or the executor has stopped it.
    Stopped,
    /// The container disappeared from the listings while it should have been running.
    Lost,
    /// The executor has removed the container. Listings that still have it are ignored.
    Removed,
}

/// The executor's record of an attempt's container.
#[derive(Debug, Default)]
pub(super) struct TrackedContainer {
    create: CreateState,
    start: StartState,
    /// `None` until the container has ended.
    end: Option<ContainerEnd>,
    /// The listing count at the time a stop operation succeeded.
    stopped_at_listing: Option<u64>,
    /// The container was missing from a listing that may have been stale. The next listing confirms
    /// the loss or refutes it. This stays set until the listing after a confirmation.
    is_suspected_lost: bool,
}

impl TrackedContainer {
    /// Derives the record from the first listing and from the phase that an earlier generation
    /// has stored. `listed` is `None` if the listing lacks the container.
    pub fn adopt(listed: Option<&ContainerState>, phase: TaskPhase) -> Self {
        let create = match listed {
            Some(_) => CreateState::Unconfirmed,
            None => CreateState::NotSent,
        };

        // In the phase `Starting`, the earlier generation may have left an operation in the engine.
        let start = match (listed, phase) {
            (None | Some(ContainerState::Created), TaskPhase::Starting) => StartState::Abandoned,
            (None | Some(ContainerState::Created), _) => StartState::NotSent,
            (Some(_), TaskPhase::Starting) => StartState::Unconfirmed,
            (Some(_), _) => StartState::Confirmed,
        };

        Self {
            create,
            start,
            ..Self::default()
        }
    }

    /// Returns whether the engine may have the container.
    pub fn may_exist(&self) -> bool {
        match self.end {
            None | Some(ContainerEnd::Stopped) => self.create != CreateState::NotSent,
            Some(ContainerEnd::Lost | ContainerEnd::Removed) => false,
        }
    }

    /// Returns whether a create operation of this generation has succeeded.
    pub fn was_created(&self) -> bool {
        self.create == CreateState::Confirmed
    }

    /// Returns whether the container may have been started. It may have ended since.
    pub fn may_have_started(&self) -> bool {
        matches!(self.start, StartState::Unconfirmed | StartState::Confirmed)
    }

    /// Returns whether the engine may still execute a start operation.
    fn has_outstanding_start(&self) -> bool {
        matches!(self.start, StartState::Unconfirmed | StartState::Abandoned)
    }

    fn has_ended(&self) -> bool {
        self.end.is_some()
    }

    /// Returns whether a stop operation has succeeded while this listing was the last one.
    pub fn was_stopped_after_listing(&self, listing_count: u64) -> bool {
        self.stopped_at_listing == Some(listing_count)
    }

    /// Returns whether the container was missing from a listing that may have been stale.
    pub fn is_suspected_lost(&self) -> bool {
        self.is_suspected_lost
    }

    pub fn record_create_sent(&mut self) {
        if self.create == CreateState::NotSent {
            self.create = CreateState::Unconfirmed;
        }

        // The operation may make a lost container exist again, but the attempt's end is final.
        if self.end == Some(ContainerEnd::Lost) {
            self.end = Some(ContainerEnd::Stopped);
        }
    }

    pub fn record_created(&mut self) {
        self.create = CreateState::Confirmed;
    }

    pub fn record_start_sent(&mut self) {
        self.start = StartState::Unconfirmed;
    }

    pub fn record_started(&mut self) {
        self.start = StartState::Confirmed;
    }

    pub fn record_start_refused(&mut self) {
        self.start = StartState::Refused;
    }

    pub fn record_start_abandoned(&mut self) {
        self.start = StartState::Abandoned;
    }

    /// Records that the container no longer runs. A lost or removed container stays so.
    pub fn record_exited(&mut self) {
        if self.end.is_none() {
            self.end = Some(ContainerEnd::Stopped);
        }
    }

    /// Records that a stop operation has succeeded, after `listing_count` listings.
    pub fn record_stopped(&mut self, listing_count: u64) {
        self.record_exited();
        self.stopped_at_listing = Some(listing_count);
    }

    pub fn record_removed(&mut self) {
        self.end = Some(ContainerEnd::Removed);
    }
}

impl TaskMachine {
    /// Returns the container of the current attempt.
    pub fn current_container<'c>(
        &self,
        containers: &'c TaskContainers,
    ) -> Option<&'c ObservedContainer> {
        if self.attempt.container.end == Some(ContainerEnd::Removed) {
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
    /// end. Unlike `is_listed_as_running`, this does not wait for a listing to show the start.
    pub(super) fn may_be_running(&self, ctx: &TaskContext<'_>) -> bool {
        self.may_be_running_in(ctx.containers)
    }

    /// Like [`Self::may_be_running`], for the task's `containers` in the last listing.
    pub(super) fn may_be_running_in(&self, containers: &TaskContainers) -> bool {
        if self.attempt.container.has_ended() {
            return false;
        }

        match self.container_state(containers) {
            Some(ContainerState::Running { .. }) => true,
            Some(ContainerState::Exited { .. }) => false,
            // The listing may predate the start.
            Some(ContainerState::Created) | None => self.attempt.container.may_have_started(),
        }
    }

    /// Returns whether the container has not started, but a start operation that is still in the
    /// engine may start it. The task must not be reported as shut down then: its successor, or a
    /// copy of its volume, would overlap with it.
    pub(super) fn may_start_late(&self, ctx: &TaskContext<'_>) -> bool {
        if !self.attempt.container.has_outstanding_start() {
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

        let container = &self.attempt.container;
        let should_be_running = container.may_have_started() && !container.has_ended();
        should_be_running && self.current_container(containers).is_none()
    }

    /// Treats a container that should be running as gone if it is missing from the listing, unless
    /// the listing may be stale.
    pub(super) fn check_missing_container(&mut self, ctx: &mut TaskContext<'_>) {
        if !self.is_container_missing(ctx.containers) {
            self.attempt.container.is_suspected_lost = false;
            return;
        }

        let may_be_stale = self.ops.may_listing_be_stale(ctx.now.mono);
        if may_be_stale && !self.attempt.container.is_suspected_lost {
            self.attempt.container.is_suspected_lost = true;
            self.ops.await_listing_after(ctx.listing_count);
            return;
        }

        self.attempt.container.end = Some(ContainerEnd::Lost);
        if self.step.is_before_stopping() && !self.should_stop() {
            self.handle_lost_container(ctx);
        }
    }
}
