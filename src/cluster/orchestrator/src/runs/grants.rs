//! The grants of a run of a scheduled job, a pre-start hook or a one-off command.
//!
//! A grant permits one task to start. It is committed to the command log first, so every later
//! leader has it. A task gets its grant once it is prepared.

use super::{GrantState, awaits_placement_record};
use crate::ServiceReconciler;
use crate::soft_state::SoftState;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::jobs::{JobRuns, Run, StartGrant};
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::tasks::{Slot, Task, TaskPhase};

impl ServiceReconciler<'_> {
    /// Adds a grant to `runs` for each task of the active `run` that is ready to start.
    pub(super) fn grant_prepared_tasks(
        &mut self,
        run: &Run,
        runs: &mut JobRuns,
        soft_state: &SoftState,
    ) {
        if !self.have_earlier_runs_stopped(run, soft_state) {
            return;
        }
        // `run` is the committed version, and `next` is the one that this plan will write.
        let Some(next) = runs.active_mut() else {
            return;
        };

        for task in self.tasks.live() {
            let Some(node) = task.node else { continue };
            if run.is_granted(task) || !self.is_ready_for_grant(task, run, soft_state) {
                continue;
            }

            next.add_grant(StartGrant {
                slot: task.slot,
                task: task.id,
                node,
            });
            next.started.get_or_insert(self.now.wall);
        }
    }

    fn is_ready_for_grant(&self, task: &Task, run: &Run, soft_state: &SoftState) -> bool {
        if self.phase(task.id) < TaskPhase::Ready || self.is_on_lost_node(task, soft_state) {
            return false;
        }

        // An interactive run waits until its client has attached, unless the preparation has
        // failed. There is then no container to attach to, and the node applies the restart policy
        // only after the grant.
        self.is_terminal(task.id) || run.client.is_none_or(|client| client.is_attached)
    }

    /// Returns whether the tasks of all other runs have stopped. See [`Self::has_stopped`].
    fn have_earlier_runs_stopped(&mut self, run: &Run, soft_state: &SoftState) -> bool {
        for id in self.tasks.ids_where(|task| !run.includes(task)) {
            // A task with `--stop-after-disconnect` may run until its permit has certainly expired.
            if let Some(until) = self.may_run_until(&self.tasks[id], soft_state) {
                self.wake_at(None, until);
                return false;
            }
            if !self.has_stopped(id, soft_state) {
                return false;
            }
        }

        true
    }

    /// Returns whether the task has a committed grant.
    pub(crate) fn is_granted(&self, task: &Task) -> bool {
        self.active_run.is_some_and(|run| run.is_granted(task))
    }

    /// Returns whether the task must not start, because it has no committed grant.
    pub(crate) fn needs_grant(&self, task: &Task) -> bool {
        if is_injected(Bug::StartsBeforeGrantCommitted) {
            return false;
        }

        // Only a task of a scheduled job, a hook or a one-off command has a `run`. Other tasks need
        // no grant.
        task.run.is_some() && !self.is_granted(task)
    }

    /// Returns the task of a grant, if its record has arrived.
    pub(super) fn granted_task(&self, grant: &StartGrant) -> Option<&Task> {
        let task = self.tasks.get(grant.task);
        task.filter(|task| task.node == Some(grant.node))
    }

    /// Returns what a committed grant means for its slot.
    ///
    /// - `Live`: the granted task holds the slot.
    /// - `AwaitsRecord`: the task may be running, but the record of its placement has not arrived.
    /// - `Spent`: the task is stopped or lost, and the restart policy forbids another one.
    /// - `Replaceable`: the task is stopped or lost, and another task may get a grant for the slot.
    pub(crate) fn grant_state(&self, grant: &StartGrant, soft_state: &SoftState) -> GrantState {
        match self.granted_task(grant) {
            Some(task) if task.desired.is_live() => GrantState::Live,
            None if !self.is_lost(grant.node, soft_state) => GrantState::AwaitsRecord,
            // The task was stopped, or its record was lost together with its node.
            _ if self.never_restarts(self.target_revision()) => GrantState::Spent,
            _ => GrantState::Replaceable,
        }
    }

    /// Stops the tasks of the run that could never start, so that they do not keep it waiting.
    pub(super) fn stop_tasks_that_get_no_grant(&mut self, run: &Run, soft_state: &SoftState) {
        for grant in &run.grants {
            self.tasks.load(grant.slot);
        }

        for id in self.tasks.live_ids_where(|task| run.includes(task)) {
            let task = &self.tasks[id];

            if let Some(reason) = self.reason_for_no_start(task, run, soft_state) {
                self.shut_down(id, reason);
            }
        }
    }

    /// Returns why a live task of the run can never start, or `None` if it may.
    fn reason_for_no_start(
        &self,
        task: &Task,
        run: &Run,
        soft_state: &SoftState,
    ) -> Option<&'static str> {
        if let Some(grant) = run.grant_of(task.slot) {
            let is_replaceable = self.grant_state(grant, soft_state) == GrantState::Replaceable;

            // This task has the slot's grant. Its grant is `Replaceable` only if this leader lacks
            // the record that placed the task on the grant's node, and that node is lost.
            if grant.task == task.id {
                return is_replaceable.then_some("its node is down");
            }
            if !is_replaceable {
                return Some("another task has its slot");
            }
        }

        // A global job does not wait for a lost node, and its task cannot move to another one.
        let is_global = matches!(task.slot, Slot::Node(_));
        (is_global && self.is_on_lost_node(task, soft_state)).then_some("its node is down")
    }

    /// Stops each task of a global run that waits for room on a node which no longer takes part.
    pub(super) fn stop_unplaced_tasks_of_absent_nodes(&mut self, run: &Run, spec: &ServiceSpec) {
        if spec.mode != Mode::GlobalJob {
            return;
        }

        let unplaced = self.tasks.live_ids_where(|task| task.node.is_none());
        if unplaced.is_empty() {
            return;
        }

        let ready = self.slots_of_ready_nodes(spec);
        for id in unplaced {
            let slot = self.tasks[id].slot;
            // A task that has a grant was placed, even if this leader's record of it shows no node.
            if !awaits_placement_record(&self.tasks[id], run) && !ready.contains(&slot) {
                self.shut_down(id, "its node is no longer available");
            }
        }
    }
}
