//! The worker's side of fencing for at-most-once tasks (`stop-after-disconnect`).
//!
//! Such a task starts only with a permit from the leader. The permit's lifetime counts from the
//! moment the node *sent the request*, on a local clock that keeps running during suspend. The node
//! renews the permit while the task runs. If the permit expires, the task is stopped immediately,
//! because another task may soon take its slot.
//!
//! After an agent restart, a running container continues under the rest of its stored permit. A
//! stored permit never starts a container.

use super::state_machine::{Step, TaskMachine};
use super::{NO_CONTAINERS, TaskContext, Worker};
use peer_model::engine::{ContainerState, ObservedContainer};
use peer_model::ids::TaskId;
use peer_model::task::{DesiredState, ERROR_LOST_LEADER_CONTACT, TaskPhase};
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::PermitRequest;
use std::collections::BTreeMap;
use std::time::Duration;

const WAITING_FOR_PERMIT: &str =
    "waiting for a permit from the leader: at most one task may run at a time";

impl Worker {
    /// Returns the shortest `stop-after-disconnect` timeout among this node's tasks, or `None` if
    /// no task has one.
    pub fn disconnect_timeout(&self) -> Option<Duration> {
        self.index.disconnect_timeout()
    }

    /// Returns whether [`Worker::permit_requests`] may differ from its last result. A permit's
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
            requests.extend(
                machine.permit_request(self.containers.get(task).unwrap_or(&NO_CONTAINERS), now),
            );
        }
        // Include running containers of unknown tasks. Their records may have been lost or may not
        // have arrived yet.
        let is_running = |c: &ObservedContainer| matches!(c.state, ContainerState::Running { .. });
        let has_running = |task: &&TaskId| {
            self.containers
                .get(*task)
                .is_some_and(|all| all.values().any(is_running))
        };
        requests.extend(
            self.orphans
                .iter()
                .filter(has_running)
                .map(|task| PermitRequest {
                    task: *task,
                    may_be_running: true,
                    permit_valid: false,
                }),
        );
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
        machine.permit_expiry = machine
            .permit_expiry
            .max(Some(requested_at + disconnect_timeout));
        self.advance(task, now, |_, _| ());
        self.request_list_if_needed(now);
    }

    /// Returns the expiry time of each task's permit.
    pub fn permit_expiries(&self) -> BTreeMap<TaskId, MonoTime> {
        let expiry = |task: &TaskId| Some((*task, self.tasks.get(task)?.permit_expiry?));
        self.index
            .permit_candidates()
            .iter()
            .filter_map(expiry)
            .collect()
    }

    /// Restores a permit from an earlier generation of the agent. The machine must not have
    /// rebooted since it was granted.
    pub fn restore_permit(&mut self, task: TaskId, expires_at: MonoTime, now: Now) {
        let Some(machine) = self.tasks.get_mut(&task) else {
            return;
        };
        machine.permit_expiry = machine
            .disconnect_timeout()
            .filter(|disconnect_timeout| expires_at <= now.mono + *disconnect_timeout)
            .map(|_| expires_at);
    }
}

impl TaskMachine {
    pub(super) fn disconnect_timeout(&self) -> Option<Duration> {
        self.assignment
            .as_ref()?
            .spec
            .as_ref()?
            .task
            .container
            .stop_after_disconnect
    }

    /// Returns true for an at-most-once task, and for a task that may be one because its spec is
    /// missing.
    pub(super) fn may_need_permit(&self) -> bool {
        self.spec().is_none() || self.disconnect_timeout().is_some()
    }

    fn permit_request(
        &mut self,
        containers: &BTreeMap<u32, ObservedContainer>,
        now: MonoTime,
    ) -> Option<PermitRequest> {
        let may_run = self.step == Step::AwaitListing || self.may_be_running_in(containers);
        let should_run = self.desired() == DesiredState::Running
            && !self.status.will_not_restart
            && self.status.phase != TaskPhase::Shutdown;
        let valid = self
            .permit_expiry
            .is_some_and(|expires_at| expires_at > now);
        let holds_permit = may_run || valid && should_run;
        if !holds_permit {
            self.permit_expiry = None;
        }
        let needs_permit = should_run && self.step == Step::Start;
        (holds_permit || needs_permit).then_some(PermitRequest {
            task: self.id,
            may_be_running: holds_permit,
            permit_valid: valid && holds_permit,
        })
    }

    /// Returns whether the task may be running without a valid permit. Another task may then take
    /// its slot.
    pub(super) fn must_fence(&self, ctx: &TaskContext<'_>) -> bool {
        let is_running = match self.step {
            Step::Starting { .. }
            | Step::Probe { .. }
            | Step::Serve
            | Step::Deregister { .. }
            | Step::Drain { .. } => true,
            Step::Start => self.attempt.maybe_started,
            _ => false,
        };
        is_running
            && self.disconnect_timeout().is_some()
            && self
                .permit_expiry
                .is_none_or(|expires_at| expires_at <= ctx.now.mono)
    }

    /// Stops the task because its permit has expired. Skips any remaining deregistration and
    /// draining.
    pub(super) fn fence(&mut self, ctx: &mut TaskContext<'_>) {
        if matches!(self.step, Step::Deregister { .. } | Step::Drain { .. }) {
            self.step = Step::Stop;
            return;
        }
        let secs = self.disconnect_timeout().unwrap_or_default().as_secs();
        self.end_attempt(
            TaskPhase::Failed,
            &format!("{ERROR_LOST_LEADER_CONTACT} for {secs} s"),
            ctx,
        );
        self.attempt.fenced = true;
    }

    /// Returns whether the task may start. At least half of the permit's lifetime must remain, or a
    /// slow engine could start the container after it expires.
    pub(super) fn has_permit_to_start(&mut self, ctx: &TaskContext<'_>) -> bool {
        let Some(disconnect_timeout) = self.disconnect_timeout() else {
            return true;
        };
        let permitted = self
            .permit_expiry
            .is_some_and(|expires_at| expires_at >= ctx.now.mono + disconnect_timeout / 2);
        if !permitted {
            WAITING_FOR_PERMIT.clone_into(&mut self.status.message);
        }
        permitted
    }
}
