//! The executor's side of fencing for at-most-once tasks (`stop-after-disconnect`).
//!
//! Such a task must not run beside its replacement, so it starts only with a permit from the
//! leader. The permit's lifetime counts from the moment the node sent the request, on a local clock
//! that keeps running during suspend. The node renews the permit while the task runs. If the permit
//! expires, the task is fenced: it is stopped immediately, because another task may soon take its
//! place.
//!
//! After an agent restart, a running container continues under the rest of its stored permit. A
//! stored permit never starts a container.

use super::attempt::Origin;
use super::op_tracker::OpKind;
use super::state_machine::{Step, TaskMachine};
use super::{Executor, NO_CONTAINERS, TaskContainers, TaskContext, is_running};
use crate::status::AttemptError;
use peer_model::ids::TaskId;
use peer_model::tasks::EndReason;
use peer_model::tasks::{DesiredState, TaskPhase};
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::PermitRequest;
use std::collections::BTreeMap;
use std::time::Duration;

pub(super) const WAITING_FOR_PERMIT: &str =
    "waiting for a permit from the leader: at most one task may run at a time";

impl Executor {
    /// Returns the shortest `stop-after-disconnect` timeout among this node's tasks, or `None` if
    /// no task has one.
    pub fn disconnect_timeout(&self) -> Option<Duration> {
        self.index.disconnect_timeout()
    }

    /// Returns whether [`Executor::permit_requests`] may differ from its last result. A permit's
    /// expiry counts as a change, because it fires the task's timer.
    pub fn permit_requests_may_have_changed(&self) -> bool {
        self.tasks_changed
    }

    /// Returns the permit requests to send to the leader, for every task that may be running or is
    /// waiting to start.
    ///
    /// Omitting a task, or reporting that it is not running, releases its permit.
    pub fn permit_requests(&mut self, now: MonoTime) -> Vec<PermitRequest> {
        self.tasks_changed = false;

        let mut requests = Vec::new();
        for task in self.index.permit_candidates() {
            let Some(machine) = self.tasks.get_mut(task) else {
                continue;
            };
            let containers = self.containers.get(task).unwrap_or(&NO_CONTAINERS);
            if let Some(request) = machine.next_permit_request(containers, now) {
                requests.push(request);
            }
        }

        // Include running containers of unknown tasks. Their records may have been lost or may not
        // have arrived yet.
        for &task in &self.orphans {
            if self.containers_of(task).values().any(is_running) {
                requests.push(PermitRequest {
                    task,
                    may_be_running: true,
                    permit_valid: false,
                });
            }
        }

        requests
    }

    /// Handles a permit that the leader granted for a request sent at `requested_at`.
    pub fn handle_permit(&mut self, task: TaskId, requested_at: MonoTime, now: Now) {
        let Some(machine) = self.tasks.get_mut(&task) else {
            return;
        };
        let Some(disconnect_timeout) = machine.disconnect_timeout() else {
            return;
        };

        // A delayed response to an earlier request must not shorten the permit.
        let expiry = requested_at + disconnect_timeout;
        machine.permit_expiry = machine.permit_expiry.max(Some(expiry));

        self.advance_without_input(task, now);
        self.request_list_if_needed(now);
    }

    /// Returns the expiry time of each task's permit.
    pub fn permit_expiries(&self) -> BTreeMap<TaskId, MonoTime> {
        let mut expiries = BTreeMap::new();
        for task in self.index.permit_candidates() {
            if let Some(machine) = self.tasks.get(task)
                && let Some(expiry) = machine.permit_expiry
            {
                expiries.insert(*task, expiry);
            }
        }
        expiries
    }

    /// Returns whether the engine is stopping the task's container.
    pub fn is_stopping(&self, task: TaskId) -> bool {
        let pending = self
            .tasks
            .get(&task)
            .and_then(|machine| machine.ops.pending());
        pending.is_some_and(|op| matches!(op.kind, OpKind::Stop))
    }

    /// Restores a permit from an earlier run of the agent. The machine must not have rebooted since
    /// it was granted.
    pub fn restore_permit(&mut self, task: TaskId, expires_at: MonoTime, now: Now) {
        let Some(machine) = self.tasks.get_mut(&task) else {
            return;
        };

        // No permit lasts longer than the task's timeout, so a later expiry time is invalid.
        let is_plausible = machine
            .disconnect_timeout()
            .is_some_and(|timeout| expires_at <= now.mono + timeout);
        machine.permit_expiry = is_plausible.then_some(expires_at);
    }
}

impl TaskMachine {
    /// Returns the lifetime of a permit, if this is an at-most-once task.
    pub(super) fn disconnect_timeout(&self) -> Option<Duration> {
        let spec = self.assignment.as_ref()?.spec.as_ref()?;
        spec.task.container.stop_after_disconnect
    }

    /// Returns true for an at-most-once task, and for a task that may be one because its spec is
    /// missing.
    pub(super) fn may_need_permit(&self) -> bool {
        self.spec().is_none() || self.disconnect_timeout().is_some()
    }

    /// Returns how long the task may still run before the leader counts it as stopped.
    pub(super) fn time_to_fence(&self, now: MonoTime) -> Duration {
        let Some(spec) = self.spec() else {
            return Duration::MAX;
        };

        let remaining = self.permit_expiry.map(|expiry| expiry.since(now));
        remaining.unwrap_or_default() + spec.task.container.fencing_grace()
    }

    fn has_valid_permit(&self, now: MonoTime) -> bool {
        self.permit_expiry.is_some_and(|expiry| expiry > now)
    }

    /// Returns the task's entry in the next request, if it holds or needs a permit. Discards a
    /// permit that the request releases, so that the task cannot start under it later.
    fn next_permit_request(
        &mut self,
        containers: &TaskContainers,
        now: MonoTime,
    ) -> Option<PermitRequest> {
        // Until the engine has listed its containers, one from an earlier run of the agent may be
        // running.
        let may_be_running = self.step == Step::AwaitListing || self.may_be_running_in(containers);
        let should_run = self.desired() == DesiredState::Running && !self.has_ended_permanently();
        let is_valid = self.has_valid_permit(now);

        // A task with a valid permit may start at any moment, so it counts as running.
        if may_be_running || (is_valid && should_run) {
            return Some(PermitRequest {
                task: self.id,
                may_be_running: true,
                permit_valid: is_valid,
            });
        }

        self.permit_expiry = None;
        let needs_permit = should_run && self.step == Step::Start;
        needs_permit.then_some(PermitRequest {
            task: self.id,
            may_be_running: false,
            permit_valid: false,
        })
    }

    /// Returns whether the task may be running without a valid permit. Another task may then take
    /// its slot.
    pub(super) fn must_fence(&self, ctx: &TaskContext<'_>) -> bool {
        if self.disconnect_timeout().is_none() || self.has_valid_permit(ctx.now.mono) {
            return false;
        }
        // The container exited by itself under the permit of an earlier run of the agent, so it
        // keeps its own result.
        if self.attempt.origin == Origin::ExitedUnderPermit {
            return false;
        }

        match self.step {
            Step::Starting(_)
            | Step::Probe { .. }
            | Step::Serve
            | Step::Deregister { .. }
            | Step::Drain { .. } => true,
            Step::Start => self.attempt.container.may_have_started(),
            // The container has not been started, or is already being stopped.
            _ => false,
        }
    }

    /// Stops the task because its permit has expired. It no longer waits until the task is out of
    /// all routes (`Deregister`), nor for its open connections (`Drain`).
    pub(super) fn fence(&mut self, ctx: &mut TaskContext<'_>) {
        // The task was already stopping, so it keeps the reason for that stop.
        if matches!(self.step, Step::Deregister { .. } | Step::Drain { .. }) {
            self.step = Step::Stop;
            return;
        }

        let secs = self.disconnect_timeout().unwrap_or_default().as_secs();
        let text = format!("stopped itself: no contact with the leader for {secs} s");
        let error = AttemptError::new(EndReason::LostLeader, text);
        self.end_attempt(TaskPhase::Failed, &error, ctx);
        self.attempt.record_fenced();
    }

    /// Returns whether the task may start. At least half of the permit's lifetime must remain, or a
    /// slow engine could start the container after it expires.
    pub(super) fn has_permit_to_start(&self, ctx: &TaskContext<'_>) -> bool {
        let Some(disconnect_timeout) = self.disconnect_timeout() else {
            return true;
        };

        let needed_until = ctx.now.mono + disconnect_timeout / 2;
        self.permit_expiry
            .is_some_and(|expiry| expiry >= needed_until)
    }
}
