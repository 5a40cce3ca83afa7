//! The leader's work: catching up, planning and writing decisions.
//!
//! A new leader first reads all records from a majority of the voters. It then plans and writes
//! decisions under its term, and only while it holds the lease (R5).

use super::*;
use peer_model::ids::ServiceId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::invariants;
use peer_model::object::FileRef;
use peer_model::record::RevisionId;
use peer_model::rollout::Rollout;
use peer_model::wire::message::VersionVector;
use peer_orchestrator::{Change, Orphan, ReconcileInput, ServiceState, SoftState};
use peer_scheduler::NodeInfo;
use rand::{RngExt, SeedableRng};
use std::cell::LazyCell;
use std::collections::btree_map::Entry;

/// How long a new leader waits before it repeats its catch-up request to a voter.
const CATCH_UP_RETRY: Duration = Duration::from_millis(400);
/// The minimum delay before a plan that runs on a timer, so that close deadlines share one plan.
const PLAN_DEBOUNCE: Duration = Duration::from_millis(5);
/// How long the revisions of a removed service are kept. A concurrent update on another node may
/// override the removal and refer to one of them.
const REVISION_RETENTION: Duration = Duration::from_secs(60 * 60);
/// The pause after a plan, per task. Planning visits every task, so the pause leaves time for other
/// work.
const COOLDOWN_PER_TASK: Duration = Duration::from_micros(4);

/// State that exists only while this node is the leader.
pub(super) struct LeaderState {
    term: Term,
    /// Distinguishes responses to this term's catch-up request from delayed older responses.
    nonce: u64,
    caught_up_with: BTreeSet<NodeId>,
    /// When to send the next catch-up request. `None` once the leader has caught up.
    catch_up_at: Option<MonoTime>,
    plan_at: Option<MonoTime>,
    /// The earliest time at which a change may trigger another plan.
    cooldown_until: MonoTime,
    /// The version vector that a majority of the voters must reach before the voter set may change
    /// again. Otherwise a write acknowledged by the old majority could end up on only a minority of
    /// the new voters.
    baseline: Option<VersionVector>,
    pub(super) soft_state: SoftState,
    pub(super) permit_issuer: fencing::PermitIssuer,
    /// Cached scheduling information about all nodes. Cleared when any node changes.
    nodes: Option<BTreeMap<NodeId, NodeInfo>>,
}

impl LeaderState {
    pub(super) fn is_ready(&self) -> bool {
        self.catch_up_at.is_none()
    }

    pub(super) fn deadline(&self) -> Option<MonoTime> {
        // The leader does not plan until it has caught up.
        earlier_deadline(self.catch_up_at.or(self.plan_at), self.permit_issuer.recheck_at)
    }

    pub(super) fn term(&self) -> Term {
        self.term
    }

    /// Returns the changes that another plan would make now. Returns nothing if the leader is still
    /// catching up or a plan is already due.
    pub(super) fn dry_run_plan(&self, core: &Core, now: Now) -> Vec<String> {
        if self.catch_up_at.is_some() || self.plan_at.is_some_and(|at| at <= now.mono.max(self.cooldown_until)) {
            return Vec::new();
        }
        let nodes = core.node_infos();
        let mut soft_state = self.soft_state.clone();
        soft_state.mark_all_dirty();
        let mut next = u128::MAX;
        let mut new_id = || {
            next -= 1;
            TaskId::from_u128(next)
        };
        let plan =
            peer_orchestrator::reconcile(&core.planning_view(&nodes, self.term), &mut soft_state, now, &mut new_id);
        plan.changes.iter().map(|change| format!("{change:?}")).collect()
    }
}

impl Core {
    pub(super) fn start_leading(&mut self, term: Term, now: Now) {
        self.notice(Notice::LeaseAcquired { term: term.round });
        if is_injected(Bug::NewLeaderResetsFailures) {
            let active = self.store.rollouts().filter(|r| r.state.is_active() && !r.failed.is_empty());
            let reset = active.map(|r| Rollout { failed: BTreeSet::new(), ..r.clone() });
            let reset = reset.map(|r| (Key::Rollout(r.service), Some(Value::Rollout(r)))).collect();
            self.store.write(reset, term, now);
        }
        let down = self.membership.members().filter(|member| member.liveness == Liveness::Down);
        let down = down.map(|member| (member.node, member.since)).collect();
        self.leader_state = Some(Box::new(LeaderState {
            term,
            nonce: self.rng.random_range(1..u64::MAX),
            caught_up_with: BTreeSet::new(),
            catch_up_at: Some(now.mono),
            plan_at: None,
            cooldown_until: MonoTime(0),
            baseline: None,
            soft_state: SoftState::new(now.mono, down),
            permit_issuer: fencing::PermitIssuer::new(self.rng.random_range(1..u64::MAX)),
            nodes: None,
        }));
    }

    pub(super) fn stop_leading(&mut self, term: Term) {
        self.notice(Notice::LeaseLost { term: term.round });
        self.leader_state = None;
        self.lease.forbid_changes();
    }

    /// Schedules a plan because an input of these services has changed.
    pub(super) fn schedule_plan(&mut self, services: impl IntoIterator<Item = ServiceId>) {
        if let Some(leader) = &mut self.leader_state {
            services.into_iter().for_each(|service| leader.soft_state.mark_dirty(service));
            let earliest = leader.cooldown_until;
            leader.plan_at = Some(leader.plan_at.map_or(earliest, |at| at.min(earliest)));
        }
    }

    /// Schedules a plan because an input shared by all services has changed.
    pub(super) fn schedule_full_plan(&mut self) {
        if let Some(leader) = &mut self.leader_state {
            leader.soft_state.mark_all_dirty();
            leader.nodes = None;
        }
        self.schedule_plan([]);
    }

    /// Records that a voter's complete response to this term's catch-up request has been merged.
    pub(super) fn mark_caught_up(&mut self, from: NodeId, nonce: u64) {
        if let Some(leader) = self.leader_state.as_mut().filter(|l| l.nonce == nonce) {
            leader.caught_up_with.insert(from);
        }
    }

    /// Blocks further changes of the voter set until a majority has all current records. Called
    /// when the voter set changes or this node starts to lead it.
    pub(super) fn reset_baseline(&mut self) {
        let digest = self.store.version_vector().clone();
        if let Some(leader) = &mut self.leader_state {
            leader.baseline = Some(digest);
            self.lease.forbid_changes();
        }
    }

    /// Starts anti-entropy with lagging voters immediately, because the next change of the voter
    /// set waits for them.
    pub(super) fn sync_lagging_voters(&mut self) {
        for voter in self.lagging_voters() {
            self.store.start_anti_entropy(voter);
        }
    }

    /// Returns the voters that have not yet confirmed the baseline.
    pub(super) fn lagging_voters(&self) -> Vec<NodeId> {
        let Some(baseline) = self.leader_state.as_ref().and_then(|l| l.baseline.as_ref()) else { return Vec::new() };
        let is_lagging = |v: &NodeId| baseline.iter().any(|(log, number)| !self.store.peer_has(*v, *log, *number));
        self.lease.voter_set().voters.iter().copied().filter(|v| *v != self.me && is_lagging(v)).collect()
    }

    /// Allows changes of the voter set once a majority has reached the baseline. Returns true if a
    /// change was waiting for this.
    fn check_baseline(&mut self, leader: &mut LeaderState, now: Now) -> bool {
        let Some(baseline) = &mut leader.baseline else { return false };
        // A log whose records have all been superseded disappears from every version vector.
        // Require the current vector instead, which covers the newer records.
        let current = self.store.version_vector();
        if baseline.keys().any(|log| !current.contains_key(log)) {
            baseline.clone_from(current);
        }
        let has_baseline =
            |voter: &NodeId| baseline.iter().all(|(log, number)| self.store.peer_has(*voter, *log, *number));
        let up_to_date: Vec<NodeId> = self.lease.voter_set().voters.iter().copied().filter(has_baseline).collect();
        if !self.lease.voter_set().is_majority(&up_to_date) {
            return false;
        }
        leader.baseline = None;
        self.lease.allow_changes(now.mono)
    }

    /// Runs one step of the leader's work. Returns true if it produced any output.
    pub(super) fn lead(&mut self, now: Now) -> bool {
        let Some(mut leader) = self.leader_state.take() else { return false };
        if self.lease.held_term(now.mono) != Some(leader.term) {
            // The lease is not valid at this instant, so make no decisions. The lease module
            // reports when it is lost.
            self.leader_state = Some(leader);
            return false;
        }
        let ready = self.catch_up(&mut leader, now);
        let voter_change_unblocked = ready && self.check_baseline(&mut leader, now);
        let due = leader.plan_at.is_some_and(|at| at <= now.mono);
        let wrote = ready && due && self.plan(&mut leader, now);
        let answered = ready && self.answer_permit_requests(&mut leader, now);
        self.leader_state = Some(leader);
        wrote || voter_change_unblocked || answered
    }

    /// Requests all records from the voters. Returns true once a majority has responded in full.
    fn catch_up(&mut self, leader: &mut LeaderState, now: Now) -> bool {
        let Some(catch_up_at) = leader.catch_up_at else { return true };
        let voter_set = self.lease.voter_set();
        if voter_set.is_majority(leader.caught_up_with.iter().chain([&self.me])) {
            leader.catch_up_at = None;
            leader.plan_at = Some(now.mono);
            leader.baseline = Some(self.store.version_vector().clone());
            return true;
        }
        if catch_up_at <= now.mono {
            let outstanding: Vec<NodeId> = voter_set
                .voters
                .iter()
                .copied()
                .filter(|v| *v != self.me && !leader.caught_up_with.contains(v))
                // Repeating the request would restart a paged transfer from its first page.
                .filter(|v| !self.store.is_receiving_delta_from(*v, now.mono))
                .collect();
            for voter in outstanding {
                self.store.request_delta(voter, leader.nonce);
            }
            leader.catch_up_at = Some(now.mono + CATCH_UP_RETRY);
        }
        false
    }

    fn plan(&mut self, leader: &mut LeaderState, now: Now) -> bool {
        let nodes = leader.nodes.take().unwrap_or_else(|| self.node_infos());
        let mut rng = ChaCha8Rng::seed_from_u64(self.rng.random());
        let (plan, tasks) = {
            let view = self.planning_view(&nodes, leader.term);
            let tasks: usize = view.services.values().map(|state| state.tasks.len()).sum();
            let plan = peer_orchestrator::reconcile(&view, &mut leader.soft_state, now, &mut || {
                TaskId::from_u128(rng.random())
            });
            let tasks = tasks + plan.changes.len();
            (plan, tasks)
        };
        leader.nodes = Some(nodes);
        leader.cooldown_until = now.mono + COOLDOWN_PER_TASK * u32::try_from(tasks).unwrap_or(u32::MAX);
        leader.plan_at = plan.wake_at.map(|wake| wake.max(now.mono + PLAN_DEBOUNCE));
        let mut changes = Vec::with_capacity(plan.changes.len());
        let mut deletions = Vec::new();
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
                    deletions.push((Key::TaskStatus(id), None));
                }
                Change::PutRollout(rollout) => {
                    debug_assert!(
                        self.store
                            .rollout(rollout.service)
                            .is_none_or(|old| invariants::rollout_moves_forward(old, &rollout)),
                        "rollout state regressed from {:?} to {rollout:?}",
                        self.store.rollout(rollout.service)
                    );
                    self.log_rollout_state(&rollout);
                    changes.push((Key::Rollout(rollout.service), Some(Value::Rollout(rollout))));
                }
                Change::RemoveRollout(service) => changes.push((Key::Rollout(service), None)),
            }
        }
        self.collect_garbage(&mut changes, &mut deletions, now);
        let wrote = !changes.is_empty() || !deletions.is_empty();
        self.store.write(changes, leader.term, now);
        self.store.write(deletions, Term::ZERO, now);
        wrote
    }

    fn log_rollout_state(&mut self, rollout: &Rollout) {
        if self.store.rollout(rollout.service).is_none_or(|old| old.state != rollout.state) {
            let (service, state, message) = (rollout.service, rollout.state.as_str(), rollout.message.clone());
            self.notice(Notice::RolloutState { service, state, message });
        }
    }

    /// Deletes unreferenced records: rollouts and revisions of removed services, revisions beyond
    /// the history limit, and statuses of removed tasks.
    fn collect_garbage(
        &self,
        decisions: &mut Vec<(Key, Option<Value>)>,
        deletions: &mut Vec<(Key, Option<Value>)>,
        now: Now,
    ) {
        let stale = |r: &&Rollout| self.store.service(r.service).is_none();
        decisions.extend(self.store.rollouts().filter(stale).map(|r| (Key::Rollout(r.service), None)));
        let in_use = LazyCell::new(|| self.store.tasks().map(|t| t.revision).collect::<BTreeSet<RevisionId>>());
        let all: Vec<(ServiceId, RevisionId)> = self.store.all_revisions().collect();
        for service_revisions in all.chunk_by(|(previous, _), (next, _)| previous == next) {
            let (service, revisions) =
                (service_revisions[0].0, service_revisions.iter().map(|(_, revision)| *revision));
            let (referenced, history) = match self.store.service(service) {
                Some(s) => {
                    let own_count = revisions.clone().filter(|r| !s.is_revision_of_predecessor(*r)).count();
                    ([Some(s.current), s.previous], own_count.min(limits::MAX_REVISIONS))
                }
                None if self.was_removed_recently(service, now) => continue,
                None => ([None; 2], 0),
            };
            let excess = revisions.len() - history;
            let oldest = revisions.take(excess).filter(|r| !referenced.contains(&Some(*r)) && !in_use.contains(r));
            deletions.extend(oldest.map(|r| (Key::Revision(service, r), None)));
        }
        let already_deleted: BTreeSet<Key> = deletions.iter().map(|(key, _)| key.clone()).collect();
        let orphaned =
            self.store.statuses().filter(|s| self.store.task(s.task).is_none()).map(|s| Key::TaskStatus(s.task));
        deletions.extend(orphaned.filter(|key| !already_deleted.contains(key)).map(|key| (key, None)));
    }

    fn was_removed_recently(&self, service: ServiceId, now: Now) -> bool {
        let removed = self.store.record(&Key::Service(service)).map(|r| r.stamp.hlc.wall());
        removed.is_some_and(|at| at.0 + REVISION_RETENTION.as_millis() as u64 > now.wall.0)
    }

    pub(super) fn node_infos(&self) -> BTreeMap<NodeId, NodeInfo> {
        let live = self.liveness();
        let info = |id: NodeId| match self.store.get(&Key::NodeDescription(id)) {
            Some(Value::NodeDescription(description)) => {
                let liveness = live.get(&id).copied().unwrap_or(Liveness::Down);
                Some((id, NodeInfo { id, description: description.clone(), spec: self.node_spec(id), liveness }))
            }
            _ => None,
        };
        self.store.nodes().into_iter().filter_map(info).collect()
    }

    fn planning_view<'a>(&'a self, nodes: &'a BTreeMap<NodeId, NodeInfo>, term: Term) -> ReconcileInput<'a> {
        let mut services: BTreeMap<ServiceId, ServiceState<'a>> = BTreeMap::new();
        for service in self.store.services() {
            let rollout = self.store.rollout(service.id);
            services.insert(service.id, ServiceState { service, specs: BTreeMap::new(), rollout, tasks: Vec::new() });
        }
        let mut orphans = Vec::new();
        let mut inherited = BTreeSet::new();
        let is_from_earlier_term = |id: TaskId| self.store.record(&Key::Task(id)).is_some_and(|r| r.stamp.term < term);
        for task in self.store.tasks() {
            if task.node.is_none() && task.desired.is_live() && is_from_earlier_term(task.id) {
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
            let referenced = [Some(state.service.current), state.service.previous, state.rollout.map(|r| r.to)];
            let referenced = referenced.into_iter().chain([state.rollout.and_then(|r| r.from)]).flatten();
            for id in referenced.chain(state.tasks.iter().map(|(t, _)| t.revision)) {
                if let Entry::Vacant(entry) = state.specs.entry(id)
                    && let Some(spec) = self.specs.get(&id)
                {
                    entry.insert(spec.clone());
                }
            }
        }
        let is_template = Box::new(|file: &FileRef| self.is_template(file));
        ReconcileInput { services, nodes, orphans, inherited, history_limit: self.task_history(), is_template }
    }
}
