//! Reconciliation of jobs, which are services whose tasks run to completion.
//!
//! Each revision is a separate run (Docker's `JobIteration`). An update stops the remaining tasks
//! of the previous run and starts again.
//!
//! A slot is complete when one of its tasks has exited successfully. Each slot runs *at least*
//! once. It runs again only if its node was lost, drained or restarted while the task was running.
//! As in Swarm, a slot whose task has exhausted its restarts stays failed until the job is updated.
//!
//! There are two differences from Swarm. Tasks on lost nodes are rescheduled immediately instead of
//! after a day. A new leader reads the completed slots from the task records, whereas Swarm reruns
//! jobs after a leader change (moby#53632).

use super::ServiceReconciler;
use super::slot_index::Mark;
use super::soft_state::SoftState;
use peer_model::ids::{NodeId, TaskId};
use peer_model::node::Availability;
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::task::{DesiredState, Slot, Task, TaskPhase};
use std::collections::{BTreeMap, BTreeSet};

/// The state of one slot in the current run.
#[derive(Debug, Default)]
struct JobSlotState {
    completed: bool,
    /// The slot's task has exhausted its restarts.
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
}

impl ServiceReconciler<'_> {
    pub(super) fn reconcile_job(
        &mut self,
        spec: &ServiceSpec,
        soft_state: &mut SoftState,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        self.rollout = None;
        // Keep the tasks of every slot. They are the only record of which slots have completed.
        self.tasks
            .slots()
            .into_iter()
            .for_each(|slot| self.index.set(Mark::Desired, slot, true));
        self.end_previous_runs();
        self.stop_tasks_on_lost_nodes(soft_state);
        self.evict_from_drained_nodes();
        self.stop_tasks_without_data();
        self.evict_repeatedly_failing(spec);
        self.stop_surplus_tasks(soft_state);
        for slot in self.slots_to_start(spec, soft_state) {
            let revision = self.service.current;
            self.index.set(Mark::Desired, slot, true);
            self.create_task(new_id(), slot, revision, None, DesiredState::Running);
        }
        self.place_pending_tasks();
        self.bind_volumes();
        for task in self
            .tasks
            .live()
            .filter(|t| t.desired == DesiredState::Ready)
            .cloned()
            .collect::<Vec<_>>()
        {
            if self.can_use_volumes(&task, soft_state) {
                self.advance_desired_state(task.id, DesiredState::Running, "");
            }
        }
    }

    /// Removes the unfinished tasks of earlier runs. As in Swarm, their finished tasks become the
    /// slots' history, so their logs stay available.
    fn end_previous_runs(&mut self) {
        let earlier = self
            .tasks
            .live()
            .filter(|t| t.revision != self.service.current);
        let earlier: Vec<(TaskId, bool)> = earlier.map(|t| (t.id, self.has_ended(t))).collect();
        for (id, has_ended) in earlier {
            let desired = if has_ended {
                DesiredState::Shutdown
            } else {
                DesiredState::Remove
            };
            self.advance_desired_state(id, desired, "the job was updated");
        }
    }

    /// Shuts down unfinished tasks on drained or removed nodes. Finished tasks keep their result.
    fn evict_from_drained_nodes(&mut self) {
        let drained = |node: NodeId| {
            let node_spec = self.nodes.get(&node).map(|n| &n.spec);
            node_spec.is_some_and(|node_spec| {
                node_spec.removed || node_spec.availability == Availability::Drain
            })
        };
        let to_evict: Vec<TaskId> = self
            .tasks
            .live()
            .filter(|t| t.node.is_some_and(drained) && !self.has_ended(t))
            .map(|t| t.id)
            .collect();
        for id in to_evict {
            self.advance_desired_state(id, DesiredState::Shutdown, "node is drained");
        }
    }

    /// Shuts down tasks with unlimited restarts that keep failing on their node, so that their
    /// slots move to another node.
    fn evict_repeatedly_failing(&mut self, spec: &ServiceSpec) {
        let is_movable = |t: &&Task| {
            matches!(t.slot, Slot::Replica(_)) && t.desired.is_live() && !self.has_ended(t)
        };
        let keeps_failing = |t: &&Task| {
            self.phase(t.id) >= TaskPhase::Failed && self.should_move_after_failures(t, spec)
        };
        let to_evict: Vec<TaskId> = self
            .tasks
            .all()
            .filter(is_movable)
            .filter(keeps_failing)
            .map(|t| t.id)
            .collect();
        for id in to_evict {
            self.advance_desired_state(
                id,
                DesiredState::Shutdown,
                "failed repeatedly on this node",
            );
        }
    }

    fn has_ended(&self, task: &Task) -> bool {
        self.phase(task.id) == TaskPhase::Complete
            || self
                .tasks
                .status(task.id)
                .is_some_and(|s| s.will_not_restart)
    }

    /// Shuts down active tasks in completed slots, and duplicates that different leaders created
    /// for one slot.
    fn stop_surplus_tasks(&mut self, soft_state: &SoftState) {
        for slot_state in self.job_slot_states(soft_state).into_values() {
            let keep_count = usize::from(!slot_state.completed);
            for id in slot_state.active.into_iter().skip(keep_count) {
                self.advance_desired_state(id, DesiredState::Shutdown, "another task has its slot");
            }
        }
    }

    fn job_slot_states(&mut self, soft_state: &SoftState) -> BTreeMap<Slot, JobSlotState> {
        let is_shut_down = |t: &&Task| t.revision == self.service.current && !t.desired.is_live();
        let shut_down: Vec<TaskId> = self
            .tasks
            .all()
            .filter(is_shut_down)
            .map(|t| t.id)
            .collect();
        let stopping: BTreeSet<TaskId> = shut_down
            .into_iter()
            .filter(|id| !self.has_stopped(*id, soft_state))
            .collect();
        let mut slot_states: BTreeMap<Slot, JobSlotState> = BTreeMap::new();
        for task in self
            .tasks
            .all()
            .filter(|t| t.revision == self.service.current)
        {
            let slot_state = slot_states.entry(task.slot).or_default();
            if self.phase(task.id) == TaskPhase::Complete {
                slot_state.completed = true;
            } else if !task.desired.is_live() {
                slot_state.stopping |=
                    stopping.contains(&task.id) || self.may_run_until(task, soft_state).is_some();
            } else if self.has_ended(task) {
                slot_state.failed = true;
            } else {
                slot_state.active.push(task.id);
            }
        }
        for slot_state in slot_states.values_mut() {
            slot_state.active.sort_by_key(|id| {
                (
                    std::cmp::Reverse(self.phase(*id)),
                    self.tasks[*id].created,
                    *id,
                )
            });
        }
        slot_states
    }

    fn slots_to_start(&mut self, spec: &ServiceSpec, soft_state: &SoftState) -> Vec<Slot> {
        let slot_states = self.job_slot_states(soft_state);
        let (total, concurrent, node_slots) = match spec.mode {
            Mode::ReplicatedJob { concurrent, total } => {
                (total, concurrent as usize, BTreeSet::new())
            }
            // As in Swarm, a global job also runs on nodes that join or return later.
            _ => (0, usize::MAX, self.node_slots(spec)),
        };
        if self.has_all_slots {
            // Slots are numbered from 0, as in Swarm. The docker CLI's progress display depends on
            // this.
            self.index.replace(
                Mark::JobOpen,
                (0..total)
                    .map(Slot::Replica)
                    .chain(node_slots.clone())
                    .collect(),
            );
        }
        for slot in self.tasks.slots() {
            let state = slot_states.get(&slot);
            let is_in_run = matches!(slot, Slot::Replica(number) if number < total)
                || node_slots.contains(&slot);
            let is_busy =
                state.is_some_and(|s| !s.completed && (s.stopping || !s.active.is_empty()));
            self.index.set(
                Mark::JobOpen,
                slot,
                is_in_run && state.is_none_or(JobSlotState::needs_task),
            );
            self.index.set(Mark::JobBusy, slot, is_busy);
        }
        let available = concurrent.saturating_sub(self.index.count(Mark::JobBusy));
        self.index
            .slots(Mark::JobOpen)
            .iter()
            .take(available)
            .copied()
            .collect()
    }
}
