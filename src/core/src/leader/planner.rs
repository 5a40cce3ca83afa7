//! Planning: runs the orchestrator and the address allocator, and turns their changes into writes.

use super::garbage;
use crate::cluster::references::Resolver;
use crate::cluster::{ClusterState, StoreExt};
use crate::io::Notice;
use crate::outbox::Outbox;
use crate::planning::{self, addresses, node_infos};
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::invariants;
use peer_model::rebalance::{Moves, Rebalance};
use peer_model::record::{Key, Stamp, Term, Value};
use peer_model::rollout::Rollout;
use peer_model::spec::ServiceSpec;
use peer_model::time::{MonoTime, Now};
use peer_model::volume::VolumeBinding;
use peer_model::wire::message::CommittedVersion;
use peer_network::allocator::Allocator;
use peer_orchestrator::{Change, ReconcileInput, SoftState, VolumeState};
use peer_scheduler::NodeInfo;
use peer_store::Store;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The minimum delay before a plan that runs on a timer, so that close deadlines share one plan.
const PLAN_DEBOUNCE: Duration = Duration::from_millis(5);
/// The pause after a plan, per task. Planning visits every task, so the pause leaves time for other
/// work.
const COOLDOWN_PER_TASK: Duration = Duration::from_micros(4);
/// How often the planner repeats its requests for the commitment of volume bindings.
const COMMIT_RETRY_INTERVAL: Duration = Duration::from_millis(400);

/// Schedules and runs the plans of one term.
pub struct Planner {
    /// The orchestrator's state between plans.
    pub soft_state: SoftState,
    allocator: Allocator,
    term: Term,
    plan_at: Option<MonoTime>,
    /// The earliest time at which a change may trigger another plan.
    cooldown_until: MonoTime,
    rebalance_delay: Duration,
    /// The latest version of each binding that was committed in this term.
    committed_volumes: BTreeMap<String, Stamp>,
    /// Cached scheduling information about all nodes. Cleared when any node changes.
    nodes: Option<BTreeMap<NodeId, NodeInfo>>,
}

/// The writes that result from one plan.
#[must_use]
pub struct Decisions {
    term: Term,
    /// Changes of the records that only a leader writes. They are written under its term.
    changes: Vec<(Key, Option<Value>)>,
    /// Deletions of records that other nodes write, such as statuses and revisions.
    deletions: Vec<(Key, Option<Value>)>,
    /// Changes of ordered records. They are written as proposals, like the changes of operators.
    proposals: Vec<(Key, Option<Value>)>,
    /// The volumes whose bindings must be committed before a task can start.
    pub awaited_volumes: BTreeSet<String>,
}

impl Decisions {
    /// Writes the decisions to the store. Returns true if there were any.
    pub fn write(self, store: &mut Store, now: Now) -> bool {
        let wrote = !self.changes.is_empty() || !self.deletions.is_empty() || !self.proposals.is_empty();
        store.propose(self.proposals, now);
        store.write(self.changes, self.term, now);
        store.write(self.deletions, Term::ZERO, now);
        wrote
    }
}

impl Planner {
    /// Creates a planner that has no plan scheduled.
    pub fn new(term: Term, soft_state: SoftState, allocator: Allocator, rebalance_delay: Duration) -> Self {
        Self {
            soft_state,
            allocator,
            term,
            plan_at: None,
            cooldown_until: MonoTime(0),
            rebalance_delay,
            committed_volumes: BTreeMap::new(),
            nodes: None,
        }
    }

    /// Schedules a plan if `version` is a volume's binding that was not known to be committed.
    pub fn handle_committed(&mut self, version: &CommittedVersion) {
        if let Key::Volume(name) = &version.key
            && version.stamp.term == self.term
            && self.committed_volumes.get(name) < Some(&version.stamp)
        {
            self.committed_volumes.insert(name.clone(), version.stamp);
            self.schedule([]);
        }
    }

    /// Returns when the next plan is due.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.plan_at
    }

    /// Returns true if a plan is due at `now`.
    pub fn is_due(&self, now: MonoTime) -> bool {
        self.plan_at.is_some_and(|at| at <= now)
    }

    /// Returns true if a plan is due, or waits only for the end of the cooldown.
    pub fn is_pending(&self, now: MonoTime) -> bool {
        self.is_due(now.max(self.cooldown_until))
    }

    /// Schedules the term's first plan for `now`.
    pub fn schedule_first_plan(&mut self, now: MonoTime) {
        self.plan_at = Some(now);
    }

    /// Schedules a plan of these services for the end of the cooldown.
    pub fn schedule(&mut self, services: impl IntoIterator<Item = ServiceId>) {
        services.into_iter().for_each(|service| self.soft_state.mark_dirty(service));
        self.plan_at = Some(self.plan_at.map_or(self.cooldown_until, |at| at.min(self.cooldown_until)));
    }

    /// Schedules a plan of all services, with fresh information about the nodes.
    pub fn schedule_all(&mut self) {
        self.soft_state.mark_all_dirty();
        self.nodes = None;
        self.schedule([]);
    }

    /// Runs a plan, schedules the next one and logs changes of rollout states.
    pub fn plan(&mut self, cluster: &ClusterState, rng: &mut ChaCha8Rng, outbox: &mut Outbox, now: Now) -> Decisions {
        let nodes = self.nodes.take().unwrap_or_else(|| node_infos(cluster));
        let mut rng = ChaCha8Rng::seed_from_u64(rng.random());
        let shortages = self.allocator.shortages().clone();
        let (mut plan, tasks) = {
            let input = self.reconcile_input(cluster, &nodes, &shortages);
            let tasks: usize = input.services.values().map(|state| state.tasks.len()).sum();
            let plan = peer_orchestrator::reconcile(&input, &mut self.soft_state, now, &mut || {
                TaskId::from_u128(rng.random())
            });
            let tasks = tasks + plan.changes.len();
            (plan, tasks)
        };
        self.nodes = Some(nodes);
        self.cooldown_until = now.mono + COOLDOWN_PER_TASK * u32::try_from(tasks).unwrap_or(u32::MAX);
        let commit_retry = (!plan.awaited_volumes.is_empty()).then(|| now.mono + COMMIT_RETRY_INTERVAL);
        let timers = [plan.wake_at, commit_retry, Some(self.soft_state.next_rebalance_check())];
        self.plan_at = timers.into_iter().flatten().min().map(|wake| wake.max(now.mono + PLAN_DEBOUNCE));
        let mut changes = addresses::allocate(&mut self.allocator, cluster, &mut plan.changes, now.wall);
        if *self.allocator.shortages() != shortages {
            self.schedule([]);
        }
        let (mut deletions, mut proposals) = (Vec::new(), Vec::new());
        for change in plan.changes {
            match change {
                Change::PutTask(task) => {
                    debug_assert!(
                        cluster.store.task(task.id).is_none_or(|old| invariants::task_moves_forward(old, &task)),
                        "task state regressed from {:?} to {task:?}",
                        cluster.store.task(task.id)
                    );
                    changes.push((Key::Task(task.id), Some(Value::Task(task))));
                }
                Change::RemoveTask(id) => {
                    changes.push((Key::Task(id), None));
                    deletions.push((Key::TaskStatus(id), None));
                }
                Change::PutRollout(rollout) => {
                    debug_assert!(
                        cluster
                            .store
                            .rollout(rollout.service)
                            .is_none_or(|old| invariants::rollout_moves_forward(old, &rollout)),
                        "rollout state regressed from {:?} to {rollout:?}",
                        cluster.store.rollout(rollout.service)
                    );
                    log_rollout_state(&rollout, &cluster.store, outbox);
                    changes.push((Key::Rollout(rollout.service), Some(Value::Rollout(rollout))));
                }
                Change::RemoveRollout(service) => changes.push((Key::Rollout(service), None)),
                Change::PutVolume(binding) => {
                    proposals.push((Key::Volume(binding.name.clone()), Some(Value::Volume(binding))))
                }
                Change::PutRebalance(rebalance) => {
                    let (service, moves) = (rebalance.service, rebalance.moves.len());
                    if moves > 0 && cluster.store.moves(service).is_none_or(Moves::is_empty) {
                        outbox.notice(Notice::RebalanceStarted { service, moves });
                    }
                    proposals.push(rebalance_write(rebalance));
                }
            }
        }
        garbage::collect(&cluster.store, &mut changes, &mut deletions, now);
        let is_orphaned = |r: &&Rebalance| !r.moves.is_empty() && cluster.store.service(r.service).is_none();
        let cleared = |r: &Rebalance| Rebalance { service: r.service, moves: Moves::new(), is_automatic: true };
        proposals.extend(cluster.store.rebalances().filter(is_orphaned).map(cleared).map(rebalance_write));
        Decisions { term: self.term, changes, deletions, proposals, awaited_volumes: plan.awaited_volumes }
    }

    fn reconcile_input<'a>(
        &self,
        cluster: &'a ClusterState,
        nodes: &'a BTreeMap<NodeId, NodeInfo>,
        shortages: &'a BTreeMap<ObjectId, String>,
    ) -> ReconcileInput<'a> {
        let store = &cluster.store;
        let stamp = |key: Key| store.record(&key).map(|record| record.stamp);
        let unplaced = store.unplaced_tasks().filter(|task| task.desired.is_live()).map(|task| task.id);
        let volume_state = |binding: &VolumeBinding| VolumeState {
            binding: binding.clone(),
            is_committed: self.committed_volumes.get(&binding.name).copied()
                == stamp(Key::Volume(binding.name.clone())),
        };
        ReconcileInput {
            inherited: unplaced.filter(|id| stamp(Key::Task(*id)).is_some_and(|s| s.term < self.term)).collect(),
            address_shortage: Box::new(move |spec: &ServiceSpec| {
                let resolver = Resolver::new(cluster.id, store);
                let mut networks = spec.task.container.networks.iter().filter(|_| !shortages.is_empty());
                networks.find_map(|network| shortages.get(&resolver.network_id(network)).cloned())
            }),
            volumes: store.volumes().map(volume_state).collect(),
            rebalance_delay: self.rebalance_delay,
            ..planning::reconcile_input(cluster, nodes)
        }
    }

    /// Returns the changes that another plan would make now, unless a plan is already due.
    pub fn dry_run(&self, cluster: &ClusterState, now: Now) -> Vec<String> {
        if self.is_pending(now.mono) {
            return Vec::new();
        }
        let nodes = node_infos(cluster);
        let mut soft_state = self.soft_state.clone();
        soft_state.mark_all_dirty();
        let mut next = u128::MAX;
        let mut new_id = || {
            next -= 1;
            TaskId::from_u128(next)
        };
        let mut plan = peer_orchestrator::reconcile(
            &self.reconcile_input(cluster, &nodes, self.allocator.shortages()),
            &mut soft_state,
            now,
            &mut new_id,
        );
        let writes = addresses::allocate(&mut self.allocator.clone(), cluster, &mut plan.changes, now.wall);
        let changes = plan.changes.iter().map(|change| format!("{change:?}"));
        changes.chain(writes.iter().map(|write| format!("{write:?}"))).collect()
    }
}

fn rebalance_write(rebalance: Rebalance) -> (Key, Option<Value>) {
    (Key::Rebalance(rebalance.service), Some(Value::Rebalance(rebalance)))
}

fn log_rollout_state(rollout: &Rollout, store: &Store, outbox: &mut Outbox) {
    if store.rollout(rollout.service).is_none_or(|old| old.state != rollout.state) {
        let (service, state, message) = (rollout.service, rollout.state.as_str(), rollout.message.clone());
        outbox.notice(Notice::RolloutState { service, state, message });
    }
}
