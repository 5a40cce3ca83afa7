//! Tasks that may run at most once (`stop-after-disconnect`). Such a task is started only with the lease holder's leave, which is good
//! for so long after the node *asked*, by its own clock that runs on in suspend. While it runs the leave is asked for again and again;
//! when it runs out the task is stopped at once, since another may take its slot soon. A container that outlives its agent goes on with
//! what was left of its leave when the agent is back, but is not started on it.

use super::task::{Machine, Step};
use super::{NO_CONTAINERS, Worker, World};
use peer_model::container::{ContainerState, ObservedContainer};
use peer_model::ids::TaskId;
use peer_model::task::{CUT_OFF, Desired, TaskPhase};
use peer_model::time::{Mono, Now};
use peer_model::wire::message::Wish;
use std::collections::BTreeMap;
use std::time::Duration;

const WAITS: &str = "waits for leave to run: at most one may run at a time";

impl Worker {
    /// The shortest time that one of this node's tasks goes on without contact; `None` if all go on for ever.
    pub fn disconnect(&self) -> Option<Duration> {
        self.once.iter().filter_map(|task| self.tasks.get(task)?.disconnect()).min()
    }

    /// [`Worker::wishes`] may be others than the last ones. (Leave that runs out is an event of its task.)
    pub fn may_wish_otherwise(&self) -> bool {
        self.has_moved
    }

    /// What this node is to tell the lease holder of its tasks: all that may run at this moment, and all that are to. What isn't told as
    /// held has given its leave back.
    pub fn wishes(&mut self, now: Mono) -> Vec<Wish> {
        self.has_moved = false;
        let mut wishes = Vec::new();
        for (task, machine) in &mut self.tasks {
            wishes.extend(machine.wish(self.containers.get(task).unwrap_or(&NO_CONTAINERS), now));
        }
        // Their records may have been lost here, or not have come yet.
        let runs = |c: &ObservedContainer| matches!(c.state, ContainerState::Running { .. });
        let unknown =
            self.containers.iter().filter(|(task, all)| !self.tasks.contains_key(task) && all.values().any(runs));
        wishes.extend(unknown.map(|(task, _)| Wish { task: *task, holds: true, valid: false }));
        wishes
    }

    /// The holder has given leave on a question of that instant.
    pub fn permit(&mut self, task: TaskId, asked: Mono, now: Now) {
        let Some(machine) = self.tasks.get_mut(&task) else { return };
        let Some(disconnect) = machine.disconnect() else { return };
        machine.permit = machine.permit.max(Some(asked + disconnect));
        self.advance(task, now, |_, _| ());
        self.settle_list(now);
    }

    /// Until when each task has leave.
    pub fn permits(&self) -> BTreeMap<TaskId, Mono> {
        self.once.iter().filter_map(|task| Some((*task, self.tasks.get(task)?.permit?))).collect()
    }

    /// What an earlier life of the agent was given, if it was on this start of the machine.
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
        // Of one whose spec isn't here nobody can tell.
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

    /// Another may take its slot from now on.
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

    pub(super) fn cut_off(&mut self, w: &mut World<'_>) {
        if matches!(self.step, Step::Withdraw { .. } | Step::Drain { .. }) {
            self.step = Step::Stop;
            return;
        }
        let secs = self.disconnect().unwrap_or_default().as_secs();
        self.end(TaskPhase::Failed, &format!("{CUT_OFF} for {secs} s"), w);
        self.run.cut_off = true;
    }

    /// With less than half of it left a slow engine might start it when its leave has run out.
    pub(super) fn may_start(&mut self, w: &World<'_>) -> bool {
        let Some(disconnect) = self.disconnect() else { return true };
        let may = self.permit.is_some_and(|until| until >= w.now.mono + disconnect / 2);
        if !may {
            WAITS.clone_into(&mut self.status.message);
        }
        may
    }
}
