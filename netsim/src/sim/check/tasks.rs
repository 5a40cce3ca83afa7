//! Task and scheduling checks.
//!
//! - P1: only the leader of a term writes decisions in that term.
//! - P2: a task stays on its node.
//! - P3: a task's status only moves forward.
//! - P4, D1, E2: every assignment is valid according to the state of the leader that made it.
//! - P5: a task has at most one container, and a node creates no container for an unknown task.
//! - P7: planning twice changes nothing.
//! - P8: a slot of an at-most-once service has at most one running container.
//! - U3: a paused update creates no new tasks, and a rollout's state only moves forward.

use super::World;
use crate::invariants::rollout::moves_forward_from_some;
use crate::invariants::tasks::{Taken, goes_back_a_release, has_its_slot_alone, runs_alone, spreads_a_paused_release};
use crate::sim::engine::Container;
use crate::sim::world::SECOND;
use peer_core::Core;
use peer_model::engine::EngineOp;
use peer_model::ids::{NodeId, TaskId};
use peer_model::node::{Availability, Liveness};
use peer_model::record::{Key, Record, Term, Value};
use peer_model::spec;
use peer_model::task::{Desired, Slot, Task};

/// P7 is checked once per this many events in which the leader wrote a task.
const SECOND_THOUGHTS_AT: u64 = 4;
/// Time that an agent gets after a fault to find its containers and stop them, before P8 applies to
/// it again.
const ABLE_AGAIN_US: u64 = 12 * SECOND;

impl World {
    /// Checks P2, P5 and P8 after node `n` started a container of `task`.
    pub(in crate::sim) fn check_started(&mut self, n: usize, task: TaskId) {
        let nodes = self.nodes.iter().enumerate();
        let places = nodes.flat_map(|(o, node)| node.engine.running(task).map(move |_| o));
        let breach = runs_alone(task, n, places);
        self.judge(breach);
        self.check_slot(n, task);
    }

    /// Checks P8 if the task is at-most-once. Ignores containers on a node that cannot stop them
    /// because its agent, engine or disk is down or stalled, or was until recently.
    fn check_slot(&mut self, n: usize, task: TaskId) {
        let slot_of = |c: &Container| {
            let once = c.is_running() && c.plan.spec.container.stop_after_disconnect.is_some();
            once.then_some((c.plan.service, c.plan.context.slot))
        };
        let Some(slot) = self.nodes[n].engine.running(task).find_map(slot_of).filter(|_| self.is_able(n)) else {
            return;
        };
        let containers = self.nodes.iter().enumerate().flat_map(|(o, node)| {
            let here = node.engine.containers.values().filter(|c| slot_of(c) == Some(slot));
            here.map(move |c| (c.plan.task, o))
        });
        let able: Vec<(TaskId, usize)> = containers.filter(|(_, o)| self.is_able(*o)).collect();
        self.judge(has_its_slot_alone(task, n, able));
    }

    fn is_able(&self, n: usize) -> bool {
        let node = &self.nodes[n];
        let hindered = [
            node.started_at,
            node.paused_until,
            node.slow_until,
            node.engine.hung_until,
            node.engine_back_at,
            node.disk.full_until,
            node.disk.slow_until,
        ];
        let last = hindered.into_iter().max().unwrap_or(0);
        node.core.is_some() && node.back_at.is_none() && node.engine.up && self.now >= last + ABLE_AGAIN_US
    }

    pub(in crate::sim) fn check_engine_op(&mut self, n: usize, what: &EngineOp) {
        let EngineOp::Create(plan) = what else { return };
        let task = plan.task;
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        match core.store().task(task) {
            // The task may have been deleted while this operation waited for a disk write. The node
            // removes the container next.
            None if self.check.tombstones.last(&Key::Task(task), self.nodes[n].id).is_some() => {}
            None => self.violate("P5", || format!("n{n} created a container for {task:?} without a task record")),
            Some(known) if known.node != Some(self.nodes[n].id) => {
                self.violate("P2", || {
                    format!("n{n} created a container for task {task:?}, which is not assigned to it")
                });
            }
            Some(_) => {}
        }
    }

    /// Checks the records that node `n` wrote during this event against that node's own state.
    pub(super) fn check_written(&mut self, n: usize, held_before: Option<Term>) {
        let node = &self.nodes[n];
        let Some(core) = node.core.as_ref() else { return };
        let (own, after) = (core.store().own_seq(), node.seen_own);
        if own <= after {
            return;
        }
        let new: Vec<Record> = core.store().written_since(after).cloned().collect();
        let terms = [held_before, node.held];
        self.nodes[n].seen_own = own;
        let mut decided = false;
        for record in &new {
            self.note_written(record);
            self.trace.say_more(self.now, Some(n), || match &record.value {
                Some(Value::Task(task)) => {
                    let (id, desired, why) = (task.id, task.desired.as_str(), &task.message);
                    let at = task.node.and_then(|node| self.by_id.get(&node));
                    format!("write {}: {id:?} on {at:?}: {desired} {why}", record.seq)
                }
                Some(_) => format!("write {}: {:?}", record.seq, record.key),
                None => format!("write {}: removes {:?}", record.seq, record.key),
            });
            if !record.key.is_decision() {
                continue;
            }
            decided |= matches!(record.key, Key::Task(_));
            if !self.nodes[n].lost_disk && !terms.contains(&Some(record.stamp.term)) {
                let (key, term) = (&record.key, record.stamp.term.round);
                self.violate("P1", || {
                    format!("n{n} wrote {key:?} in term {term}, which it does not lead; its terms: {terms:?}")
                });
            }
            match &record.value {
                Some(Value::Task(task)) => {
                    self.note_called_off(n, task);
                    self.check_decided(n, task);
                }
                Some(Value::Rollout(rollout)) => {
                    let known = self.check.rollouts.entry(rollout.service).or_default();
                    let from = self.nodes[n].rollouts.get(&rollout.service).copied();
                    let breach = moves_forward_from_some(known, from, record.stamp, rollout);
                    let another = known.last().is_some_and(|(stamp, old)| {
                        stamp.author != record.stamp.author && (old.to, old.started) == (rollout.to, rollout.started)
                    });
                    known.push((record.stamp, rollout.clone()));
                    if another {
                        self.probes.hit("another leader continued a rollout");
                    }
                    self.judge_of(n, breach);
                }
                _ => {}
            }
        }
        if decided && self.check.decisions.is_multiple_of(SECOND_THOUGHTS_AT) {
            self.check_second_thoughts(n);
        }
        self.check.decisions += u64::from(decided);
    }

    fn check_second_thoughts(&mut self, n: usize) {
        let node = &self.nodes[n];
        let Some(core) = node.core.as_ref() else { return };
        let changes = core.second_thoughts(node.clock.now(self.now));
        if let Some(first) = changes.first() {
            self.violate("P7", || {
                format!("planning again on n{n} would make {} more changes, starting with: {first}", changes.len())
            });
        }
    }

    /// Records node `n`'s version of each rollout, as the baseline for its next event.
    pub(super) fn note_rollouts(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let Some(core) = node.core.as_ref() else { return };
        for rollout in core.store().rollouts() {
            if let Some(record) = core.store().record(&Key::Rollout(rollout.service)) {
                node.rollouts.insert(rollout.service, record.stamp);
            }
        }
    }

    fn check_decided(&mut self, n: usize, task: &Task) {
        let Some(place) = task.node.filter(|_| task.desired.is_live()) else {
            if task.node.is_none() && task.desired.is_live() {
                self.probes.hit("a task was waiting for a node");
            }
            return;
        };
        match self.check.homes.get(&task.id) {
            Some(home) if *home == place => return,
            Some(home) => {
                let home = self.index_of(*home);
                self.violate("P2", || {
                    format!("n{n} assigned {:?} to {place:?}, but it was already assigned to n{home:?}", task.id)
                });
                return;
            }
            None => drop(self.check.homes.insert(task.id, place)),
        }
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let mut wrong = misplaced(core, task, place);
        let rollout = core.store().rollout(task.service);
        let current = core.store().service(task.service).map(|s| s.current);
        let spec = |revision| spec::parse(&core.store().revision(task.service, revision)?.spec_json).ok();
        if spreads_a_paused_release(task, rollout, current, spec) {
            wrong =
                wrong.or(Some(("U3", format!("{:?} was created from a revision whose rollout is paused", task.id))));
        }
        let replaced = task.replaces.and_then(|old| core.store().task(old));
        if goes_back_a_release(task, replaced, rollout, current) {
            wrong = wrong.or(Some(("U3", format!("{:?} returns to the old revision without a rollback", task.id))));
        }
        if task.replaces.is_some() && task.desired == Desired::Running {
            self.probes.hit("a replacement used start-first");
        }
        if let Some((law, text)) = wrong {
            self.violate(law, || format!("n{n}: {text}"));
        }
    }
}

/// Returns the invariant id and a message if assigning `task` to `target` is invalid according to
/// the leader's own state.
fn misplaced(core: &Core, task: &Task, place: NodeId) -> Option<(&'static str, String)> {
    let id = task.id;
    let views = core.nodes();
    let Some(view) = views.iter().find(|v| v.id == place) else {
        return Some(("P4", format!("{id:?} was assigned to a node that is not a member")));
    };
    if view.liveness > Liveness::Suspect {
        return Some(("P4", format!("{id:?} was assigned to a node that is {:?}", view.liveness)));
    }
    if view.policy.availability != Availability::Active && matches!(task.slot, Slot::Replica(_)) {
        return Some(("D1", format!("{id:?} was assigned to a node that is {:?}", view.policy.availability)));
    }
    let spec = core.parsed(task.revision)?;
    let hostname = view.fact.as_ref().map_or("", |fact| fact.hostname.as_str());
    if let Some(unmet) = crate::invariants::tasks::unmet_constraint(spec, hostname) {
        return Some(("P4", format!("{id:?} was assigned to {hostname}, which violates {unmet}")));
    }
    let mut taken = Taken::default();
    let there = core.store().tasks().filter(|t| t.node == Some(place));
    // A task's reservation does not count if its replacement is waiting on the same node to take it
    // over.
    let waits = |old: TaskId| {
        core.store().tasks().any(|t| t.replaces == Some(old) && t.node == Some(place) && t.desired == Desired::Ready)
    };
    for other in there {
        let over = core.store().status(other.id).is_some_and(|s| s.is_over()) && !other.desired.is_live();
        if !over && !waits(other.id) && other.id != id {
            taken.add(core.parsed(other.revision)?);
        }
    }
    let (cpus, memory) = view.fact.as_ref().map_or((0, 0), |fact| (fact.nano_cpus, fact.memory_bytes));
    // Two leaders may have overcommitted the node earlier. This assignment is not the cause of
    // that.
    if taken.breach(cpus, memory).is_some() {
        return None;
    }
    taken.add(spec);
    taken.breach(cpus, memory).map(|(law, text)| (law, format!("{id:?} was assigned to {hostname}: {text}")))
}
