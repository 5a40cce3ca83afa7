//! The worker's side of fencing for at-most-once tasks (`stop-after-disconnect`).
//!
//! Such a task starts only with a permit from the leader. The permit's lifetime counts from the
//! moment the node *sent the request*, on a local clock that keeps running during suspend. The node
//! renews the permit while the task runs. If the permit expires, the task is stopped immediately,
//! because another task may soon take its slot.
//!
//! After an agent restart, a running container continues under the rest of its stored permit. A
//! stored permit never starts a container.

use super::state_machine::{Machine, Step};
use super::{NO_CONTAINERS, Worker, World};
use peer_model::engine::{ContainerState, ObservedContainer};
use peer_model::ids::TaskId;
use peer_model::task::{CUT_OFF, Desired, TaskPhase};
use peer_model::time::{Mono, Now};
use peer_model::wire::message::Wish;
use std::collections::BTreeMap;
use std::time::Duration;

const WAITS: &str = "waiting for a permit from the leader: at most one task may run at a time";

impl Worker {
    /// Returns the shortest `stop-after-disconnect` timeout among this node's tasks, or `None` if
    /// no task has one.
    pub fn disconnect(&self) -> Option<Duration> {
        self.once.iter().filter_map(|task| self.tasks.get(task)?.disconnect()).min()
    }

    /// Returns whether [`Worker::permit_requests`] may differ from its last result. A permit's
    /// expiry counts as a change, because it fires the task's timer.
    pub fn may_wish_otherwise(&self) -> bool {
        self.has_moved
    }

    /// Returns the permit requests to send to the leader, for every task that may be running or is
    /// waiting to start.
    ///
    /// A task that is not reported as holding a permit releases it.
    pub fn wishes(&mut self, now: Mono) -> Vec<Wish> {
        self.has_moved = false;
        let mut wishes = Vec::new();
        for (task, machine) in &mut self.tasks {
            wishes.extend(machine.wish(self.containers.get(task).unwrap_or(&NO_CONTAINERS), now));
        }
        // Include running containers of unknown tasks. Their records may have been lost or may not
        // have arrived yet.
        let runs = |c: &ObservedContainer| matches!(c.state, ContainerState::Running { .. });
        let unknown =
            self.containers.iter().filter(|(task, all)| !self.tasks.contains_key(task) && all.values().any(runs));
        wishes.extend(unknown.map(|(task, _)| Wish { task: *task, holds: true, valid: false }));
        wishes
    }

    /// Handles a permit that the leader granted for a request sent at `requested_at`.
    pub fn permit(&mut self, task: TaskId, asked: Mono, now: Now) {
        let Some(machine) = self.tasks.get_mut(&task) else { return };
        let Some(disconnect) = machine.disconnect() else { return };
        machine.permit = machine.permit.max(Some(asked + disconnect));
        self.advance(task, now, |_, _| ());
        self.settle_list(now);
    }

    /// Returns the expiry time of each task's permit.
    pub fn permits(&self) -> BTreeMap<TaskId, Mono> {
        self.once.iter().filter_map(|task| Some((*task, self.tasks.get(task)?.permit?))).collect()
    }

    /// Restores a permit from an earlier generation of the agent. The machine must not have
    /// rebooted since it was granted.
    pub fn remember_permit(&mut self, task: TaskId, until: Mono, now: Now) {
        let Some(machine) = self.tasks.get_mut(&task) else { return };
        machine.permit = machine.disconnect().filter(|disconnect| until <= now.mono + *disconnect).map(|_| until);
    }
}

impl Machine {
    pub(super) fn disconnect(&self) -> Option<Duration> {
        self.order.as_ref()?.spec.as_ref()?.task.container.stop_after_disconnect
    }

    fn wish(&mut self, containers: &BTreeMap<u32, ObservedContainer>, now: Mono) -> Option<Wish> {
        // A task whose spec is missing is reported too, because it may be an at-most-once task.
        if self.spec().is_some() && self.disconnect().is_none() {
            return None;
        }
        let may_run = self.step == Step::Look || self.may_run_by(containers);
        let goes_on = self.desired() == Desired::Running
            && !self.status.is_given_up()
            && self.status.phase != TaskPhase::Shutdown;
        let valid = self.permit.is_some_and(|until| until > now);
        let holds = may_run || valid && goes_on;
        if !holds {
            self.permit = None;
        }
        let wants = goes_on && self.step == Step::Start;
        (holds || wants).then_some(Wish { task: self.id, holds, valid: valid && holds })
    }

    /// Returns whether the task may be running without a valid permit. Another task may then take
    /// its slot.
    pub(super) fn is_cut_off(&self, w: &World<'_>) -> bool {
        let runs = match self.step {
            Step::Starting { .. } | Step::Probe { .. } | Step::Serve | Step::Withdraw { .. } | Step::Drain { .. } => {
                true
            }
            Step::Start => self.run.may_run,
            _ => false,
        };
        runs && self.disconnect().is_some() && self.permit.is_none_or(|until| until <= w.now.mono)
    }

    /// Stops the task because its permit has expired. Skips any remaining deregistration and
    /// draining.
    pub(super) fn cut_off(&mut self, w: &mut World<'_>) {
        if matches!(self.step, Step::Withdraw { .. } | Step::Drain { .. }) {
            self.step = Step::Stop;
            return;
        }
        let secs = self.disconnect().unwrap_or_default().as_secs();
        self.end(TaskPhase::Failed, &format!("{CUT_OFF} for {secs} s"), w);
        self.run.cut_off = true;
    }

    /// Returns whether the task may start. At least half of the permit's lifetime must remain, or a
    /// slow engine could start the container after it expires.
    pub(super) fn may_start(&mut self, w: &World<'_>) -> bool {
        let Some(disconnect) = self.disconnect() else { return true };
        let may = self.permit.is_some_and(|until| until >= w.now.mono + disconnect / 2);
        if !may {
            WAITS.clone_into(&mut self.status.message);
        }
        may
    }
}
