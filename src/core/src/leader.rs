//! The leader's work: catching up, planning and writing decisions.
//!
//! A new leader first reads all records from a majority of the voters. It then plans and writes
//! decisions under its term, and only while it holds the lease (R5).

use super::*;
use peer_model::ids::ServiceId;
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::invariants;
use peer_model::object::FileRef;
use peer_model::record::RevisionId;
use peer_model::rollout::Rollout;
use peer_model::wire::message::Digest;
use peer_orchestrator::{Change, Memory, Orphan, ServiceState, View};
use peer_scheduler::NodeInfo;
use rand::{RngExt, SeedableRng};
use std::cell::LazyCell;
use std::collections::btree_map::Entry;

/// How long a new leader waits before it repeats its catch-up request to a voter.
const ASK_AGAIN: Duration = Duration::from_millis(400);
/// The minimum delay before a plan that runs on a timer, so that close deadlines share one plan.
const PLAN_DEBOUNCE: Duration = Duration::from_millis(5);
/// How long the revisions of a removed service are kept. A concurrent update on another node may
/// override the removal and refer to one of them.
const REVISIONS_OUTLIVE: Duration = Duration::from_secs(60 * 60);
/// The pause after a plan, per task. Planning visits every task, so the pause leaves time for other
/// work.
const REST_PER_TASK: Duration = Duration::from_micros(4);

/// State that exists only while this node is the leader.
pub(super) struct Leading {
    term: Term,
    /// Distinguishes responses to this term's catch-up request from delayed older responses.
    nonce: u64,
    caught_up_with: BTreeSet<NodeId>,
    /// When to send the next catch-up request. `None` once the leader has caught up.
    ask_at: Option<Mono>,
    plan_at: Option<Mono>,
    /// The earliest time at which a change may trigger another plan.
    rest_until: Mono,
    /// The version vector that a majority of the voters must reach before the voter set may change
    /// again. Otherwise a write acknowledged by the old majority could end up on only a minority of
    /// the new voters.
    baseline: Option<Digest>,
    pub(super) memory: Memory,
    pub(super) desk: fencing::Desk,
    /// Cached scheduling information about all nodes. Cleared when any node changes.
    nodes: Option<BTreeMap<NodeId, NodeInfo>>,
}

impl Leading {
    pub(super) fn is_ready(&self) -> bool {
        self.ask_at.is_none()
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        // The leader does not plan until it has caught up.
        sooner(self.ask_at.or(self.plan_at), self.desk.at)
    }

    pub(super) fn term(&self) -> Term {
        self.term
    }

    /// Returns the changes that another plan would make now. Returns nothing if the leader is still
    /// catching up or a plan is already due.
    pub(super) fn would_change(&self, core: &Core, now: Now) -> Vec<String> {
        if self.ask_at.is_some() || self.plan_at.is_some_and(|at| at <= now.mono.max(self.rest_until)) {
            return Vec::new();
        }
        let nodes = core.node_infos();
        let mut memory = self.memory.clone();
        memory.stir_all();
        let mut next = u128::MAX;
        let mut new_id = || {
            next -= 1;
            TaskId::from_u128(next)
        };
        let plan = peer_orchestrator::plan(&core.planning_view(&nodes, self.term), &mut memory, now, &mut new_id);
        plan.changes.iter().map(|change| format!("{change:?}")).collect()
    }
}

impl Core {
    pub(super) fn start_leading(&mut self, term: Term, now: Now) {
        self.notice(Notice::LeaseAcquired { term: term.round });
        if is_planted(Bug::CountsReset) {
            let active = self.store.rollouts().filter(|r| r.state.is_active() && !r.failed.is_empty());
            let anew = active.map(|r| Rollout { failed: BTreeSet::new(), ..r.clone() });
            let anew = anew.map(|r| (Key::Rollout(r.service), Some(Value::Rollout(r)))).collect();
            self.store.write(anew, term, now);
        }
        let down = self.membership.members().filter(|member| member.liveness == Liveness::Down);
        let down = down.map(|member| (member.node, member.since)).collect();
        self.leading = Some(Box::new(Leading {
            term,
            nonce: self.rng.random_range(1..u64::MAX),
            caught_up_with: BTreeSet::new(),
            ask_at: Some(now.mono),
            plan_at: None,
            rest_until: Mono(0),
            baseline: None,
            memory: Memory::since(now.mono, down),
            desk: fencing::Desk::new(self.rng.random_range(1..u64::MAX)),
            nodes: None,
        }));
    }

    pub(super) fn stop_leading(&mut self, term: Term) {
        self.notice(Notice::LeaseLost { term: term.round });
        self.leading = None;
        self.lease.forbid_changes();
    }

    /// Schedules a plan because an input of these services has changed.
    pub(super) fn plan_soon(&mut self, services: impl IntoIterator<Item = ServiceId>) {
        if let Some(leading) = &mut self.leading {
            services.into_iter().for_each(|service| leading.memory.stir(service));
            let soon = leading.rest_until;
            leading.plan_at = Some(leading.plan_at.map_or(soon, |at| at.min(soon)));
        }
    }

    /// Schedules a plan because an input shared by all services has changed.
    pub(super) fn plan_all_soon(&mut self) {
        if let Some(leading) = &mut self.leading {
            leading.memory.stir_all();
            leading.nodes = None;
        }
        self.plan_soon([]);
    }

    /// Records that a voter's complete response to this term's catch-up request has been merged.
    pub(super) fn note_answer(&mut self, from: NodeId, nonce: u64) {
        if let Some(leading) = self.leading.as_mut().filter(|l| l.nonce == nonce) {
            leading.caught_up_with.insert(from);
        }
    }

    /// Blocks further changes of the voter set until a majority has all current records. Called
    /// when the voter set changes or this node starts to lead it.
    pub(super) fn settle_electorate(&mut self) {
        let digest = self.store.digest().clone();
        if let Some(leading) = &mut self.leading {
            leading.baseline = Some(digest);
            self.lease.forbid_changes();
        }
    }

    /// Starts anti-entropy with lagging voters immediately, because the next change of the voter
    /// set waits for them.
    pub(super) fn ask_voters_behind(&mut self) {
        for voter in self.voters_behind() {
            self.store.compare(voter);
        }
    }

    /// Returns the voters that have not yet confirmed the baseline.
    pub(super) fn voters_behind(&self) -> Vec<NodeId> {
        let Some(baseline) = self.leading.as_ref().and_then(|l| l.baseline.as_ref()) else { return Vec::new() };
        let behind = |v: &NodeId| baseline.iter().any(|(log, number)| !self.store.peer_has(*v, *log, *number));
        self.lease.electorate().voters.iter().copied().filter(|v| *v != self.me && behind(v)).collect()
    }

    /// Allows changes of the voter set once a majority has reached the baseline. Returns true if a
    /// change was waiting for this.
    fn check_baseline(&mut self, leading: &mut Leading, now: Now) -> bool {
        let Some(baseline) = &mut leading.baseline else { return false };
        // A log whose records have all been superseded disappears from every version vector.
        // Require the current vector instead, which covers the newer records.
        let held = self.store.digest();
        if baseline.keys().any(|log| !held.contains_key(log)) {
            baseline.clone_from(held);
        }
        let holds = |voter: &NodeId| baseline.iter().all(|(log, number)| self.store.peer_has(*voter, *log, *number));
        let holders: Vec<NodeId> = self.lease.electorate().voters.iter().copied().filter(holds).collect();
        if !self.lease.electorate().is_majority(&holders) {
            return false;
        }
        leading.baseline = None;
        self.lease.allow_changes(now.mono)
    }

    /// Runs one step of the leader's work. Returns true if it produced any output.
    pub(super) fn lead(&mut self, now: Now) -> bool {
        let Some(mut leading) = self.leading.take() else { return false };
        if self.lease.held(now.mono) != Some(leading.term) {
            // The lease is not valid at this instant, so make no decisions. The lease module
            // reports when it is lost.
            self.leading = Some(leading);
            return false;
        }
        let ready = self.catch_up(&mut leading, now);
        let changes = ready && self.check_baseline(&mut leading, now);
        let due = leading.plan_at.is_some_and(|at| at <= now.mono);
        let wrote = ready && due && self.plan(&mut leading, now);
        let answered = ready && self.answer_questions(&mut leading, now);
        self.leading = Some(leading);
        wrote || changes || answered
    }

    /// Requests all records from the voters. Returns true once a majority has responded in full.
    fn catch_up(&mut self, leading: &mut Leading, now: Now) -> bool {
        let Some(ask_at) = leading.ask_at else { return true };
        let electorate = self.lease.electorate();
        if electorate.is_majority(leading.caught_up_with.iter().chain([&self.me])) {
            leading.ask_at = None;
            leading.plan_at = Some(now.mono);
            leading.baseline = Some(self.store.digest().clone());
            return true;
        }
        if ask_at <= now.mono {
            let silent: Vec<NodeId> = electorate
                .voters
                .iter()
                .copied()
                .filter(|v| *v != self.me && !leading.caught_up_with.contains(v))
                // Repeating the request would restart a paged transfer from its first page.
                .filter(|v| !self.store.is_reading_from(*v, now.mono))
                .collect();
            for voter in silent {
                self.store.ask(voter, leading.nonce);
            }
            leading.ask_at = Some(now.mono + ASK_AGAIN);
        }
        false
    }

    fn plan(&mut self, leading: &mut Leading, now: Now) -> bool {
        let nodes = leading.nodes.take().unwrap_or_else(|| self.node_infos());
        let mut rng = ChaCha8Rng::seed_from_u64(self.rng.random());
        let (plan, tasks) = {
            let view = self.planning_view(&nodes, leading.term);
            let tasks: usize = view.services.values().map(|state| state.tasks.len()).sum();
            let plan =
                peer_orchestrator::plan(&view, &mut leading.memory, now, &mut || TaskId::from_u128(rng.random()));
            let tasks = tasks + plan.changes.len();
            (plan, tasks)
        };
        leading.nodes = Some(nodes);
        leading.rest_until = now.mono + REST_PER_TASK * u32::try_from(tasks).unwrap_or(u32::MAX);
        leading.plan_at = plan.wake.map(|wake| wake.max(now.mono + PLAN_DEBOUNCE));
        let mut changes = Vec::with_capacity(plan.changes.len());
        let mut forgotten = Vec::new();
        for change in plan.changes {
            match change {
                Change::PutTask(task) => {
                    debug_assert!(
                        self.store.task(task.id).is_none_or(|old| invariants::task_moves_forward(old, &task)),
                        "task state regressed from {:?} to {task:?}",
                        self.store.task(task.id)
                    );
                    changes.push((Key::Task(task.id), Some(Value::Task(task))));
                }
                Change::RemoveTask(id) => {
                    changes.push((Key::Task(id), None));
                    forgotten.push((Key::TaskStatus(id), None));
                }
                Change::PutRollout(rollout) => {
                    debug_assert!(
                        self.store
                            .rollout(rollout.service)
                            .is_none_or(|old| invariants::rollout_moves_forward(old, &rollout)),
                        "rollout state regressed from {:?} to {rollout:?}",
                        self.store.rollout(rollout.service)
                    );
                    self.tell_rollout(&rollout);
                    changes.push((Key::Rollout(rollout.service), Some(Value::Rollout(rollout))));
                }
                Change::RemoveRollout(service) => changes.push((Key::Rollout(service), None)),
            }
        }
        self.sweep(&mut changes, &mut forgotten, now);
        let wrote = !changes.is_empty() || !forgotten.is_empty();
        self.store.write(changes, leading.term, now);
        self.store.write(forgotten, Term::ZERO, now);
        wrote
    }

    fn tell_rollout(&mut self, rollout: &Rollout) {
        if self.store.rollout(rollout.service).is_none_or(|old| old.state != rollout.state) {
            let (service, state, message) = (rollout.service, rollout.state.as_str(), rollout.message.clone());
            self.notice(Notice::RolloutState { service, state, message });
        }
    }

    /// Deletes unreferenced records: rollouts and revisions of removed services, revisions beyond
    /// the history limit, and statuses of removed tasks.
    fn sweep(&self, decisions: &mut Vec<(Key, Option<Value>)>, facts: &mut Vec<(Key, Option<Value>)>, now: Now) {
        let stale = |r: &&Rollout| self.store.service(r.service).is_none();
        decisions.extend(self.store.rollouts().filter(stale).map(|r| (Key::Rollout(r.service), None)));
        let in_use = LazyCell::new(|| self.store.tasks().map(|t| t.revision).collect::<BTreeSet<RevisionId>>());
        let all: Vec<(ServiceId, RevisionId)> = self.store.all_revisions().collect();
        for of_service in all.chunk_by(|(one, _), (next, _)| one == next) {
            let (service, revisions) = (of_service[0].0, of_service.iter().map(|(_, revision)| *revision));
            let (named, history) = match self.store.service(service) {
                Some(s) => {
                    let own = revisions.clone().filter(|r| !s.is_of_earlier(*r)).count();
                    ([Some(s.current), s.previous], own.min(limits::MAX_REVISIONS))
                }
                None if self.removed_lately(service, now) => continue,
                None => ([None; 2], 0),
            };
            let excess = revisions.len() - history;
            let oldest = revisions.take(excess).filter(|r| !named.contains(&Some(*r)) && !in_use.contains(r));
            facts.extend(oldest.map(|r| (Key::Revision(service, r), None)));
        }
        let already: BTreeSet<Key> = facts.iter().map(|(key, _)| key.clone()).collect();
        let orphaned =
            self.store.statuses().filter(|s| self.store.task(s.task).is_none()).map(|s| Key::TaskStatus(s.task));
        facts.extend(orphaned.filter(|key| !already.contains(key)).map(|key| (key, None)));
    }

    fn removed_lately(&self, service: ServiceId, now: Now) -> bool {
        let removed = self.store.record(&Key::Service(service)).map(|r| r.stamp.hlc.wall());
        removed.is_some_and(|at| at.0 + REVISIONS_OUTLIVE.as_millis() as u64 > now.wall.0)
    }

    pub(super) fn node_infos(&self) -> BTreeMap<NodeId, NodeInfo> {
        let live = self.liveness();
        let info = |id: NodeId| match self.store.get(&Key::NodeFact(id)) {
            Some(Value::NodeFact(fact)) => {
                let liveness = live.get(&id).copied().unwrap_or(Liveness::Down);
                Some((id, NodeInfo { id, fact: fact.clone(), policy: self.policy(id), liveness }))
            }
            _ => None,
        };
        self.store.nodes().into_iter().filter_map(info).collect()
    }

    fn planning_view<'a>(&'a self, nodes: &'a BTreeMap<NodeId, NodeInfo>, term: Term) -> View<'a> {
        let mut services: BTreeMap<ServiceId, ServiceState<'a>> = BTreeMap::new();
        for service in self.store.services() {
            let rollout = self.store.rollout(service.id);
            services.insert(service.id, ServiceState { service, specs: BTreeMap::new(), rollout, tasks: Vec::new() });
        }
        let mut orphans = Vec::new();
        let mut inherited = BTreeSet::new();
        let of_earlier = |id: TaskId| self.store.record(&Key::Task(id)).is_some_and(|r| r.stamp.term < term);
        for task in self.store.tasks() {
            if task.node.is_none() && task.desired.is_live() && of_earlier(task.id) {
                inherited.insert(task.id);
            }
            let status = self.store.status_of(task);
            match services.get_mut(&task.service) {
                Some(state) => state.tasks.push((task, status)),
                None => {
                    let spec = self.specs.get(&task.revision).cloned();
                    orphans.push(Orphan { task, status, spec });
                }
            }
        }
        for state in services.values_mut() {
            let named = [Some(state.service.current), state.service.previous, state.rollout.map(|r| r.to)];
            let named = named.into_iter().chain([state.rollout.and_then(|r| r.from)]).flatten();
            for id in named.chain(state.tasks.iter().map(|(t, _)| t.revision)) {
                if let Entry::Vacant(place) = state.specs.entry(id)
                    && let Some(spec) = self.specs.get(&id)
                {
                    place.insert(spec.clone());
                }
            }
        }
        let is_template = Box::new(|file: &FileRef| self.is_template(file));
        View { services, nodes, orphans, inherited, history: self.task_history(), is_template }
    }
}
