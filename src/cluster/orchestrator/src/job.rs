//! Reconciliation of jobs, which are services whose tasks run to completion.
//!
//! A job's slot is complete when one of its tasks has exited successfully. It is *open* if it needs
//! a task, and *busy* if it counts against the limit on concurrent tasks.
//!
//! Each revision of an ordinary job is a separate run (Docker's `JobIteration`). An update stops
//! the remaining tasks of the previous run and starts again. A scheduled job, a pre-start hook and
//! a one-off command instead have recorded runs, which [`crate::runs`] manages. Their tasks start
//! only with a grant.
//!
//! Each slot runs *at least* once. It gets a new task if its node was lost, drained or restarted
//! while the task was running, or if the task must leave its node because of its volumes or because
//! it keeps failing there. As in Swarm, a slot whose task has exhausted its restarts stays failed
//! until the job is updated. A task whose restart policy allows no further start is never replaced,
//! so it runs at most once.
//!
//! There are two differences from Swarm. Tasks on lost nodes are rescheduled immediately instead of
//! after a day. A new leader reads the completed slots from the task records, whereas Swarm reruns
//! jobs after a leader change (moby#53632).
//!
//! A reconciliation usually loads only the slots that have changed. `self.index` remembers the
//! state of the other slots as `Mark`s.
//!
//! The *owner* of a pre-start hook is the service whose tasks wait for it.

use super::ServiceReconciler;
use super::progress::SlotVerdict;
use super::runs::GrantState;
use super::slot_index::Mark;
use super::soft_state::SoftState;
use peer_model::ids::TaskId;
use peer_model::probes;
use peer_model::services::JobSlot;
use peer_model::spec::{Mode, ONE_OFF_SLOT, ServiceSpec};
use peer_model::tasks::TaskReason;
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The state of one slot in the current run.
#[derive(Debug, Default)]
struct JobSlotState {
    /// A task of the slot has exited successfully.
    completed: bool,
    /// The slot's task has exhausted its restarts, or was lost and gets no further attempt.
    failed: bool,
    /// Tasks that are running or about to run, most advanced phase first.
    active: Vec<TaskId>,
    /// A task of this slot is being stopped and may still be running.
    stopping: bool,
}

impl JobSlotState {
    fn needs_task(&self) -> bool {
        !self.completed && !self.failed && !self.stopping && self.active.is_empty()
    }

    /// Returns whether the slot counts against the job's number of concurrent tasks.
    fn is_busy(&self) -> bool {
        !self.completed && (self.stopping || !self.active.is_empty())
    }
}

/// The slots that one run of a job must complete.
enum RunSlots {
    /// The slots of a replicated job. They are numbered from 0, as in Swarm. The docker CLI's
    /// progress display depends on this.
    Numbered { total: u32 },
    /// The slots of a global job, a hook or a one-off command.
    Listed(BTreeSet<Slot>),
}

impl RunSlots {
    fn contains(&self, slot: Slot) -> bool {
        match self {
            Self::Numbered { total } => matches!(slot, Slot::Replica(number) if number < *total),
            Self::Listed(slots) => slots.contains(&slot),
        }
    }

    fn all(&self) -> Vec<Slot> {
        match self {
            Self::Numbered { total } => (0..*total).map(Slot::Replica).collect(),
            Self::Listed(slots) => slots.iter().copied().collect(),
        }
    }
}

impl ServiceReconciler<'_> {
    /// Reconciles the slots of a job: stops the tasks that must not continue, and starts tasks for
    /// the slots that have not completed.
    pub(super) fn reconcile_job(
        &mut self,
        spec: &ServiceSpec,
        soft_state: &mut SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        // First stop every task that must not continue, because that opens slots.
        self.end_previous_runs();
        for id in self.tasks_on_lost_nodes(soft_state) {
            self.stop_task_on_lost_node(id, soft_state);
        }
        self.evict_from_drained_nodes();
        self.withdraw_from_failing_disks();
        // These are the tasks that may not use their volumes on their node.
        self.stop_tasks_without_data();
        self.evict_repeatedly_failing(spec);
        self.stop_surplus_tasks(soft_state);

        // Then fill the open slots, up to the limit on concurrent tasks.
        self.mark_job_slots(spec, soft_state);
        for slot in self.slots_to_start(spec) {
            let revision = self.target_revision();
            self.index.set(Mark::Desired, slot, true);
            // The task replaces no other task (`None`). If it must wait for its volumes, it is only
            // prepared: it gets the desired state `Ready` instead.
            self.create_task(new_id(), slot, revision, None, DesiredState::Running);
        }

        self.place_pending_tasks();
        // Record the node of each volume that has none yet.
        self.bind_volumes();
        self.start_prepared_tasks(soft_state);
    }

    /// Starts the prepared tasks whose volumes have become usable, and that lack no grant.
    fn start_prepared_tasks(&mut self, soft_state: &SoftState) {
        for id in self
            .tasks
            .ids_where(|task| task.desired == DesiredState::Ready)
        {
            let task = self.tasks[id].clone();
            if !self.needs_grant(&task) && self.can_use_volumes(&task, soft_state) {
                self.start(id);
            }
        }
    }

    /// Removes the unfinished tasks of earlier runs. As in Swarm, their finished tasks become the
    /// slots' history, so their logs stay available.
    pub(super) fn end_previous_runs(&mut self) {
        // An update of a job starts a new run instead of a rollout.
        self.rollout = None;

        // Mark every slot as desired, so that the task reaper keeps its tasks. They are the only
        // record of which slots have completed.
        for slot in self.tasks.slots() {
            self.index.set(Mark::Desired, slot, true);
        }

        for id in self
            .tasks
            .live_ids_where(|task| !self.is_in_current_run(task))
        {
            // The logs of a recorded run stay available even if it was stopped.
            if self.tasks[id].run.is_some() {
                self.shut_down(id, "its run has ended");
                continue;
            }

            let desired = if self.has_job_result(id) {
                DesiredState::Shutdown
            } else {
                DesiredState::Remove
            };
            self.advance_desired_state(id, desired, TaskReason::Other, "the job was updated");
        }
    }

    /// Shuts down unfinished tasks on drained or removed nodes. Finished tasks keep their result,
    /// and a task that must not run again may finish.
    fn evict_from_drained_nodes(&mut self) {
        let to_evict = self.tasks.live_ids_where(|task| {
            let must_leave = task
                .node
                .is_some_and(|node| self.is_removed(node) || self.is_drained(node));
            must_leave && !self.has_job_result(task.id) && !self.must_not_run_again(task)
        });

        for id in to_evict {
            self.shut_down_for(id, TaskReason::Drained, "node is drained");
        }
    }

    /// Shuts down tasks with unlimited restarts that keep failing on their node, so that their
    /// slots move to another node.
    fn evict_repeatedly_failing(&mut self, spec: &ServiceSpec) {
        let to_evict = self.tasks.live_ids_where(|task| {
            let is_movable = matches!(task.slot, Slot::Replica(_)) && !self.has_job_result(task.id);
            is_movable && self.is_failing(task.id) && self.should_move_after_failures(task, spec)
        });

        for id in to_evict {
            self.shut_down(id, "failed repeatedly on this node");
        }
    }

    pub(super) fn is_in_current_run(&self, task: &Task) -> bool {
        if self.has_recorded_runs {
            return self.active_run.is_some_and(|run| run.includes(task));
        }

        task.revision == self.service.current
    }

    /// Returns whether the task has succeeded, or has failed and will not be retried.
    fn has_job_result(&self, id: TaskId) -> bool {
        self.phase(id) == TaskPhase::Complete || self.will_not_restart(id)
    }

    /// Returns whether the task is on a lost node and must not run again. It counts as failed until
    /// its node returns.
    fn is_permanently_lost(&self, id: TaskId, soft_state: &SoftState) -> bool {
        let task = &self.tasks[id];
        self.is_on_lost_node(task, soft_state) && self.must_not_run_again(task)
    }

    /// Returns whether the task has a grant in a global run, and its node is lost. No other node
    /// can retry it, and waiting would block the later runs on all nodes. It thus counts as failed
    /// until its node returns, whatever its restart policy is.
    fn is_lost_in_global_run(&self, id: TaskId, soft_state: &SoftState) -> bool {
        let task = &self.tasks[id];
        let is_global = matches!(task.slot, Slot::Node(_));
        is_global && self.is_granted(task) && self.is_on_lost_node(task, soft_state)
    }

    /// Shuts down active tasks in completed slots, and duplicates that different leaders created
    /// for one slot.
    fn stop_surplus_tasks(&mut self, soft_state: &SoftState) {
        for state in self.job_slot_states(soft_state).into_values() {
            let keep_count = if state.completed { 0 } else { 1 };
            for id in state.active.into_iter().skip(keep_count) {
                self.shut_down_for(id, TaskReason::SlotTaken, "another task has its slot");
            }
        }
    }

    /// Returns the state of each loaded slot that has a task in the current run.
    fn job_slot_states(&mut self, soft_state: &SoftState) -> BTreeMap<Slot, JobSlotState> {
        let mut states: BTreeMap<Slot, JobSlotState> = BTreeMap::new();
        for id in self.tasks.ids_where(|task| self.is_in_current_run(task)) {
            let state = states.entry(self.tasks[id].slot).or_default();
            if self.phase(id) == TaskPhase::Complete {
                state.completed = true;
            } else if !self.tasks[id].desired.is_live() {
                // A task on a lost node counts as stopped at once. Only an at-most-once task also
                // holds its slot until its run permit has certainly expired.
                let has_stopped = self.has_stopped(id, soft_state);
                let may_still_run = self.may_run_until(&self.tasks[id], soft_state).is_some();
                state.stopping |= !has_stopped || may_still_run;
            } else if self.will_not_restart(id) || self.is_permanently_lost(id, soft_state) {
                state.failed = true;
            } else if self.is_lost_in_global_run(id, soft_state) {
                probes::hit("a global run did not wait for the retries of a lost task");
                state.failed = true;
            } else {
                state.active.push(id);
            }
        }

        for grant in self.active_run.into_iter().flat_map(|run| &run.grants) {
            let state = states.entry(grant.slot).or_default();
            match self.grant_state(grant, soft_state) {
                // The loop above has covered the granted task, or another task may take its slot.
                GrantState::Live | GrantState::Replaceable => {}
                // The granted task may be running, so it holds the slot like a stopping one.
                GrantState::AwaitsRecord => state.stopping = true,
                GrantState::Spent => {
                    // This leader may have the granted task's record from before its placement.
                    state.active.clear();
                    state.failed = true;
                }
            }
        }

        for state in states.values_mut() {
            state
                .active
                .sort_by_key(|id| (Reverse(self.phase(*id)), self.tasks[*id].created, *id));
        }
        states
    }

    /// Updates [`Mark::JobOpen`] and [`Mark::JobBusy`].
    fn mark_job_slots(&mut self, spec: &ServiceSpec, soft_state: &SoftState) {
        let states = self.job_slot_states(soft_state);
        let run_slots = self.slots_of_run(spec);

        // A reconciliation of all slots rebuilds the marks. A slot that has never had a task is not
        // loaded, so all slots start as open, and the loop below corrects the loaded ones.
        if self.has_all_slots {
            let open = run_slots
                .all()
                .into_iter()
                .filter(|slot| !self.ended_before_restore(*slot))
                .collect();
            self.index.replace(Mark::JobOpen, open);
        }

        for slot in self.tasks.slots() {
            let state = states.get(&slot);
            let is_open = run_slots.contains(slot)
                && !self.ended_before_restore(slot)
                && state.is_none_or(JobSlotState::needs_task);
            let is_busy = state.is_some_and(JobSlotState::is_busy);

            self.index.set(Mark::JobOpen, slot, is_open);
            self.index.set(Mark::JobBusy, slot, is_busy);
        }
    }

    /// Returns the slots that the current run must complete.
    fn slots_of_run(&self, spec: &ServiceSpec) -> RunSlots {
        // A hook or a one-off command has a single slot.
        if self.service.owner.is_some() {
            return RunSlots::Listed(BTreeSet::from([ONE_OFF_SLOT]));
        }

        match spec.mode {
            Mode::ReplicatedJob { total, .. } => RunSlots::Numbered { total },
            // As in Swarm, a global job also runs on nodes that join or return later.
            _ => RunSlots::Listed(self.node_slots(spec)),
        }
    }

    /// Records the verdict on each loaded slot that has a task in the current run.
    pub(super) fn judge_job_slots(&mut self, soft_state: &SoftState) {
        if self.has_all_slots {
            self.judge_restored_slots();
        }

        for (slot, state) in self.job_slot_states(soft_state) {
            let task = self.tasks.live_in_slot(slot).next();
            let verdict = match task {
                _ if state.completed => SlotVerdict::Completed,
                Some(task) if state.failed => SlotVerdict::Failed(self.task_error(task)),
                Some(task) if self.is_skipped(task, soft_state) => SlotVerdict::Skipped,
                _ if state.is_busy() => SlotVerdict::Pending,
                _ => SlotVerdict::Unused,
            };
            self.set_slot_verdict(slot, verdict);
        }
    }

    /// Records the verdicts on the slots that had ended before a restore. They have no tasks.
    pub(super) fn judge_restored_slots(&mut self) {
        let service = self.service;
        let Some(run) = service.restored_progress() else {
            return;
        };

        for ended in run.completed.union(&run.failed) {
            let slot = match ended {
                JobSlot::Replica(number) => Some(Slot::Replica(*number)),
                JobSlot::Host(hostname) => self
                    .nodes
                    .values()
                    .find(|node| node.description.hostname == *hostname)
                    .map(|node| Slot::Node(node.id)),
            };
            let Some(slot) = slot else { continue };

            let verdict = if run.completed.contains(ended) {
                SlotVerdict::Completed
            } else {
                SlotVerdict::Failed("it had not completed at the time of the backup".to_owned())
            };
            self.set_slot_verdict(slot, verdict);
        }
    }

    /// Returns whether the slot had ended in the cluster from whose backup this one was restored.
    pub(super) fn ended_before_restore(&self, slot: Slot) -> bool {
        let Some(run) = self.service.restored_progress() else {
            return false;
        };

        match slot {
            Slot::Replica(number) => run.has_ended(&JobSlot::Replica(number)),
            Slot::Node(node) => self.nodes.get(&node).is_some_and(|info| {
                run.has_ended(&JobSlot::Host(info.description.hostname.clone()))
            }),
        }
    }

    /// Returns as many open slots as the job's limit on concurrent tasks allows.
    fn slots_to_start(&self, spec: &ServiceSpec) -> Vec<Slot> {
        let concurrent = match spec.mode {
            Mode::ReplicatedJob { concurrent, .. } => concurrent as usize,
            _ => usize::MAX,
        };
        let available = concurrent.saturating_sub(self.index.count(Mark::JobBusy));

        let open = self.index.slots(Mark::JobOpen);
        open.iter().take(available).copied().collect()
    }
}
