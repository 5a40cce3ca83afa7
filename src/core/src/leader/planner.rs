//! Planning: runs the orchestrator and the address allocator, and turns their changes into writes.

use super::{addresses, garbage};
use crate::cluster::references::Resolver;
use crate::cluster::{ClusterState, StoreExt};
use crate::io::Notice;
use crate::outbox::Outbox;
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::invariants;
use peer_model::node::Liveness;
use peer_model::object::FileRef;
use peer_model::record::{Key, Term, Value};
use peer_model::rollout::Rollout;
use peer_model::spec::ServiceSpec;
use peer_model::time::{MonoTime, Now};
use peer_network::allocator::Allocator;
use peer_orchestrator::{Change, Orphan, ReconcileInput, ServiceState, SoftState};
use peer_scheduler::NodeInfo;
use peer_store::Store;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The minimum delay before a plan that runs on a timer, so that close deadlines share one plan.
const PLAN_DEBOUNCE: Duration = Duration::from_millis(5);
/// The pause after a plan, per task. Planning visits every task, so the pause leaves time for other
/// work.
const COOLDOWN_PER_TASK: Duration = Duration::from_micros(4);

/// Schedules and runs the plans of one term.
pub struct Planner {
    /// The orchestrator's state between plans.
    pub soft_state: SoftState,
    allocator: Allocator,
    term: Term,
    plan_at: Option<MonoTime>,
    /// The earliest time at which a change may trigger another plan.
    cooldown_until: MonoTime,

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
}

impl Decisions {
    /// Writes the decisions to the store. Returns true if there were any.
    pub fn write(self, store: &mut Store, now: Now) -> bool {
        let wrote = !self.changes.is_empty() || !self.deletions.is_empty();
        store.write(self.changes, self.term, now);
        store.write(self.deletions, Term::ZERO, now);
        wrote
    }
}

impl Planner {
    /// Creates a planner that has no plan scheduled.
    pub fn new(term: Term, soft_state: SoftState, allocator: Allocator) -> Self {
        Self { soft_state, allocator, term, plan_at: None, cooldown_until: MonoTime(0), nodes: None }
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
            let input = reconcile_input(cluster, &nodes, &shortages, self.term);
            let tasks: usize = input.services.values().map(|state| state.tasks.len()).sum();
            let plan = peer_orchestrator::reconcile(&input, &mut self.soft_state, now, &mut || {
                TaskId::from_u128(rng.random())
            });
            let tasks = tasks + plan.changes.len();
            (plan, tasks)
        };
        self.nodes = Some(nodes);
        self.cooldown_until = now.mono + COOLDOWN_PER_TASK * u32::try_from(tasks).unwrap_or(u32::MAX);
        self.plan_at = plan.wake_at.map(|wake| wake.max(now.mono + PLAN_DEBOUNCE));
        let mut changes = addresses::allocate(&mut self.allocator, cluster, &mut plan.changes, now.wall);
        if *self.allocator.shortages() != shortages {
            self.schedule([]);
        }
        let mut deletions = Vec::new();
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
            }
        }
        garbage::collect(&cluster.store, &mut changes, &mut deletions, now);
        Decisions { term: self.term, changes, deletions }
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
            &reconcile_input(cluster, &nodes, self.allocator.shortages(), self.term),
            &mut soft_state,
            now,
            &mut new_id,
        );
        let writes = addresses::allocate(&mut self.allocator.clone(), cluster, &mut plan.changes, now.wall);
        let changes = plan.changes.iter().map(|change| format!("{change:?}"));
        changes.chain(writes.iter().map(|write| format!("{write:?}"))).collect()
    }
}

fn log_rollout_state(rollout: &Rollout, store: &Store, outbox: &mut Outbox) {
    if store.rollout(rollout.service).is_none_or(|old| old.state != rollout.state) {
        let (service, state, message) = (rollout.service, rollout.state.as_str(), rollout.message.clone());
        outbox.notice(Notice::RolloutState { service, state, message });
    }
}

fn node_infos(cluster: &ClusterState) -> BTreeMap<NodeId, NodeInfo> {
    let liveness_by_node = cluster.members.liveness();
    let info = |id: NodeId| {
        let description = cluster.store.description(id)?.clone();
        let liveness = liveness_by_node.get(&id).copied().unwrap_or(Liveness::Down);
        Some((id, NodeInfo { id, description, spec: cluster.store.node_spec(id), liveness }))
    };
    cluster.store.nodes().into_iter().filter_map(info).collect()
}

fn reconcile_input<'a>(
    cluster: &'a ClusterState,
    nodes: &'a BTreeMap<NodeId, NodeInfo>,
    shortages: &'a BTreeMap<ObjectId, String>,
    term: Term,
) -> ReconcileInput<'a> {
    let mut services: BTreeMap<ServiceId, ServiceState<'a>> = BTreeMap::new();
    for service in cluster.store.services() {
        let rollout = cluster.store.rollout(service.id);
        services.insert(service.id, ServiceState { service, specs: BTreeMap::new(), rollout, tasks: Vec::new() });
    }
    let mut orphans = Vec::new();
    let mut inherited = BTreeSet::new();
    let is_from_earlier_term = |id: TaskId| cluster.store.record(&Key::Task(id)).is_some_and(|r| r.stamp.term < term);
    for task in cluster.store.tasks() {
        if task.node.is_none() && task.desired.is_live() && is_from_earlier_term(task.id) {
            inherited.insert(task.id);
        }
        let status = cluster.store.status_of(task);
        match services.get_mut(&task.service) {
            Some(state) => state.tasks.push((task, status)),
            None => {
                let spec = cluster.specs.get(task.revision).cloned();
                orphans.push(Orphan { task, status, spec });
            }
        }
    }
    for state in services.values_mut() {
        let referenced = [Some(state.service.current), state.service.previous, state.rollout.map(|r| r.to)];
        let referenced = referenced.into_iter().chain([state.rollout.and_then(|r| r.from)]).flatten();
        for id in referenced.chain(state.tasks.iter().map(|(t, _)| t.revision)) {
            if let Entry::Vacant(entry) = state.specs.entry(id)
                && let Some(spec) = cluster.specs.get(id)
            {
                entry.insert(spec.clone());
            }
        }
    }
    let is_template = Box::new(|file: &FileRef| Resolver::new(cluster.id, &cluster.store).is_template(file));
    let address_shortage = Box::new(|spec: &ServiceSpec| {
        let resolver = Resolver::new(cluster.id, &cluster.store);
        let mut networks = spec.task.container.networks.iter().filter(|_| !shortages.is_empty());
        networks.find_map(|network| shortages.get(&resolver.network_id(network)).cloned())
    });
    let history_limit = cluster.store.task_history();
    ReconcileInput { services, nodes, orphans, inherited, history_limit, is_template, address_shortage }
}
