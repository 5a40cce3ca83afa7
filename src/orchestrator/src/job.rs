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

use super::slots::Slots;
use super::*;
use peer_model::spec::Mode;

/// The state of one slot in the current run.
#[derive(Debug, Default)]
struct Tally {
    done: bool,
    /// The slot's task has exhausted its restarts.
    failed: bool,
    /// Tasks that are running or about to run, most advanced phase first.
    active: Vec<TaskId>,
    /// A task of this slot is being stopped and may still be running.
    stopping: bool,
}

impl Tally {
    fn is_free(&self) -> bool {
        !self.done && !self.failed && !self.stopping && self.active.is_empty()
    }
}

impl ServicePlan<'_> {
    pub(super) fn run_job(
        &mut self,
        spec: &ServiceSpec,
        memory: &mut Memory,
        placer: &mut Placer,
        new_id: &mut dyn FnMut() -> TaskId,
    ) {
        self.rollout = None;
        self.end_earlier_runs();
        self.give_up_lost(&Slots { wanted: self.tasks.all().map(|t| t.slot).collect() }, memory);
        if let Some(at) = memory.next_engine_loss(self.now.mono) {
            self.wake_at(at);
        }
        self.leave_drained();
        self.leave_where_it_fails(spec, placer);
        self.end_surplus(memory);
        for slot in self.slots_to_begin(spec, memory, placer) {
            let revision = self.service.current;
            self.create(new_id(), slot, revision, None, Desired::Running, placer);
        }
        self.place_waiting(placer);
        // Keep the tasks of every slot. They are the only record of which slots have completed.
        self.reap(&Slots { wanted: self.tasks.all().map(|t| t.slot).collect() }, memory);
    }

    fn end_earlier_runs(&mut self) {
        let earlier: Vec<TaskId> =
            self.tasks.all().filter(|t| t.revision != self.service.current).map(|t| t.id).collect();
        for id in earlier {
            self.raise(id, Desired::Remove, "the job was updated");
        }
    }

    /// Shuts down unfinished tasks on drained or removed nodes. Finished tasks keep their result.
    fn leave_drained(&mut self) {
        let drained = |node: NodeId| {
            let policy = self.nodes.get(&node).map(|n| &n.policy);
            policy.is_some_and(|p| p.removed || p.availability == Availability::Drain)
        };
        let leave: Vec<TaskId> =
            self.tasks.live().filter(|t| t.node.is_some_and(drained) && !self.has_ended(t)).map(|t| t.id).collect();
        for id in leave {
            self.raise(id, Desired::Shutdown, "node is drained");
        }
    }

    /// Shuts down tasks with unlimited restarts that keep failing on their node, so that their
    /// slots move to another node.
    fn leave_where_it_fails(&mut self, spec: &ServiceSpec, placer: &Placer) {
        let may_go = |t: &&Task| matches!(t.slot, Slot::Replica(_)) && t.desired.is_live() && !self.has_ended(t);
        let fails = |t: &&Task| self.phase(t.id) >= TaskPhase::Failed && self.fails_here_for_good(t, spec, placer);
        let leave: Vec<TaskId> = self.tasks.all().filter(may_go).filter(fails).map(|t| t.id).collect();
        for id in leave {
            self.raise(id, Desired::Shutdown, "failed repeatedly on this node");
        }
    }

    fn has_ended(&self, task: &Task) -> bool {
        self.phase(task.id) == TaskPhase::Complete || self.tasks.status(task.id).is_some_and(|s| s.is_given_up())
    }

    /// Shuts down active tasks in completed slots, and duplicates that different leaders created
    /// for one slot.
    fn end_surplus(&mut self, memory: &Memory) {
        for tally in self.tallies(memory).into_values() {
            let enough = usize::from(!tally.done);
            for id in tally.active.into_iter().skip(enough) {
                self.raise(id, Desired::Shutdown, "another task has its slot");
            }
        }
    }

    fn tallies(&mut self, memory: &Memory) -> BTreeMap<Slot, Tally> {
        let told = |t: &&Task| t.revision == self.service.current && !t.desired.is_live();
        let told: Vec<TaskId> = self.tasks.all().filter(told).map(|t| t.id).collect();
        let stopping: BTreeSet<TaskId> = told.into_iter().filter(|id| !self.has_stopped(Some(*id), memory)).collect();
        let mut tallies: BTreeMap<Slot, Tally> = BTreeMap::new();
        for task in self.tasks.all().filter(|t| t.revision == self.service.current) {
            let tally = tallies.entry(task.slot).or_default();
            if self.phase(task.id) == TaskPhase::Complete {
                tally.done = true;
            } else if !task.desired.is_live() {
                tally.stopping |= stopping.contains(&task.id) || self.may_run(task, memory).is_some();
            } else if self.has_ended(task) {
                tally.failed = true;
            } else {
                tally.active.push(task.id);
            }
        }
        for tally in tallies.values_mut() {
            tally.active.sort_by_key(|id| (std::cmp::Reverse(self.phase(*id)), self.tasks[*id].created, *id));
        }
        tallies
    }

    fn slots_to_begin(&mut self, spec: &ServiceSpec, memory: &Memory, placer: &Placer) -> Vec<Slot> {
        let tallies = self.tallies(memory);
        let is_free = |slot: &Slot| tallies.get(slot).is_none_or(Tally::is_free);
        match spec.mode {
            Mode::ReplicatedJob { concurrent, total } => {
                let busy = tallies.values().filter(|t| !t.done && (t.stopping || !t.active.is_empty())).count();
                // Slots are numbered from 0, as in Swarm. The docker CLI's progress display depends
                // on this.
                let open = (0..total).map(Slot::Replica).filter(is_free);
                open.take((concurrent as usize).saturating_sub(busy)).collect()
            }
            // As in Swarm, a global job also runs on nodes that join or return later.
            _ => self.wanted_slots(spec, placer).wanted.into_iter().filter(is_free).collect(),
        }
    }
}
