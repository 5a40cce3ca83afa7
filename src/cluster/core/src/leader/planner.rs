//! The leader's planner. A *plan* runs the orchestrator, which decides the tasks, and then the
//! address allocator. The planner turns their changes into writes.
//!
//! # Terms
//!
//! - The *cooldown* is the short pause after a plan, in which further changes accumulate.
//! - A *binding* names the node that has a volume's data. Bindings, rebalancings and the runs of
//!   jobs are *ordered* records, so a plan's changes of them take effect only once their entry is
//!   committed.
//! - An *assessment* is the result of the traffic analysis of a canary release.
//! - A *verdict* is the leader's judgement of a rollout, in the service's `Progress` record.
//! - A *term* is one period of leadership.
//!
//! # Invariants
//!
//! - Every change of an input schedules a plan. A plan visits only what has changed.
//! - The states of tasks and rollouts only move forward. Debug builds assert this.
//! - A planned change of an ordered record is dropped if that record has changed since the plan.

use super::failing_disks::FailingDisks;
use crate::canary::StepAssessment;
use crate::cluster::references::Resolver;
use crate::cluster::{Changes, ClusterState, StoreExt};
use crate::io::Notice;
use crate::outbox::Outbox;
use crate::planning;
use crate::planning::addresses::{self, ChangedRecords};
use crate::services::migration;
use crate::services::rollback::roll_back_automatically;
use peer_model::canary::STEP_ACTION;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::invariants;
use peer_model::probes;
use peer_model::record::{Hlc, Key, Term, Value};
use peer_model::secrets::ObjectKind;
use peer_model::services::rebalance::Moves;
use peer_model::services::rollout::Rollout;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::Task;
use peer_model::time::{MonoTime, Now, earlier_deadline};
use peer_network::allocator::{Allocator, Writes};
use peer_orchestrator::{Change, Orchestrator, PermitTable, Plan, ReconcileInput, RollbackRequest};
use peer_scheduler::NodeInfo;
use peer_store::Store;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause after a plan that changed something, so that the next plan handles a batch of changes.
/// Timers that are closer than this also share one plan.
const COOLDOWN: Duration = Duration::from_millis(2);
/// The additional pause for each task that a plan has visited. It leaves time for other work.
const COOLDOWN_PER_TASK: Duration = Duration::from_micros(4);

/// The maximum number of planned changes in one entry. A binding takes less than 1 kB.
const MAX_BINDINGS_PER_ENTRY: usize = 1_024;

/// The largest step of the wall clock that leaves the timers of schedules as they are.
const MAX_CLOCK_STEP: Duration = Duration::from_millis(100);

/// Schedules and runs the plans of one term.
pub struct Planner {
    orchestrator: Orchestrator,
    allocator: Allocator,
    /// What the allocator must visit in the next plan. `None` stands for everything.
    changed_records: Option<ChangedRecords>,
    term: Term,
    /// When the next plan is due.
    plan_at: Option<MonoTime>,
    /// The earliest time at which a change may trigger another plan.
    cooldown_until: MonoTime,
    rebalance_delay: Duration,
    /// True while no plan may run.
    is_paused: bool,
    /// The planned changes of ordered records that are not in the log yet.
    ordered: BTreeMap<Key, OrderedChange>,
    /// The requested automatic rollbacks that are not in the log yet.
    rollbacks: BTreeMap<ServiceId, RollbackRequest>,
    /// True from a plan that changes an ordered record until that change is applied or dropped.
    awaits_entry: bool,
    /// The results of the canary analysis.
    assessments: BTreeMap<ServiceId, StepAssessment>,
    /// Cached scheduling information about all nodes. Cleared when any node changes.
    nodes: Option<BTreeMap<NodeId, NodeInfo>>,
    failing_disks: FailingDisks,
    /// The clocks at the previous call of [`Planner::observe_clock`].
    last_now: Option<Now>,
}

/// A planned change of an ordered record.
struct OrderedChange {
    /// The version of the record that the plan has read, or `None` if there was no record.
    base: Option<Hlc>,
    /// For a rebalancing or a job's runs, the version of the service that the plan has read.
    service_version: Option<Hlc>,
    value: Value,
}

/// Returns the service whose rebalancing or runs `key` names, or `None` for any other key.
fn service_of(key: &Key) -> Option<ServiceId> {
    match key {
        Key::Rebalance(service) | Key::JobRuns(_, service) => Some(*service),
        _ => None,
    }
}

/// Returns the version of the service whose rebalancing or runs `key` names, if there is one.
fn service_version(key: &Key, store: &Store) -> Option<Hlc> {
    store.index(&Key::Service(service_of(key)?))
}

/// The writes of one plan, grouped by the way in which they are written.
#[derive(Default)]
struct PlanWrites {
    /// Changes of the leader's own records, which are written under its term.
    decisions: Writes,
    /// Changes of records that operators write too. They go through the command log.
    ordered: Vec<(Key, Value)>,
    /// Requests for automatic rollbacks, which are validated when the log is free.
    rollbacks: Vec<RollbackRequest>,
    /// Deletions of task statuses. Statuses belong to other nodes, so these have no term.
    status_deletions: Writes,
}

impl Planner {
    /// Creates a planner whose first plan is due.
    pub fn new(
        term: Term,
        orchestrator: Orchestrator,
        allocator: Allocator,
        rebalance_delay: Duration,
    ) -> Self {
        Self {
            orchestrator,
            allocator,
            changed_records: None,
            term,
            plan_at: Some(MonoTime(0)),
            cooldown_until: MonoTime(0),
            rebalance_delay,
            is_paused: false,
            ordered: BTreeMap::new(),
            rollbacks: BTreeMap::new(),
            awaits_entry: false,
            assessments: BTreeMap::new(),
            nodes: None,
            failing_disks: FailingDisks::default(),
            last_now: None,
        }
    }

    /// Stops or resumes planning.
    pub fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    /// Returns the changes of the next valid automatic rollback, if there is one. The log must have
    /// no uncommitted entry.
    pub fn take_rollback(&mut self, cluster: &mut ClusterState, now: Now) -> Changes {
        while let Some((id, request)) = self.rollbacks.pop_first() {
            // A command may have replaced the failed revision since the plan.
            let current = cluster.store.service(id).map(|service| service.current);
            let is_still_current = current == Some(request.rejection.revision);

            let mut refusal = None;
            if is_still_current {
                match roll_back_automatically(request, cluster, now) {
                    Ok(changes) => {
                        self.awaits_entry = true;
                        return changes;
                    }
                    Err(error) => refusal = Some(error.to_string()),
                }
            }

            self.orchestrator.rollback_failed(id, refusal);
            self.schedule();
        }

        Changes::new()
    }

    /// Returns the planned changes for the next entry. The log must have no uncommitted entry.
    pub fn take_ordered_changes(&mut self, store: &Store) -> Changes {
        let mut changes = Changes::new();
        while changes.len() < MAX_BINDINGS_PER_ENTRY
            && let Some((key, change)) = self.ordered.pop_first()
        {
            // The newer version has already scheduled another plan.
            if store.index(&key) != change.base {
                continue;
            }

            // A command may have changed the service while this change waited for the log.
            if service_version(&key, store) != change.service_version {
                probes::hit("a command overtook a planned rebalancing");
                continue;
            }

            let service = service_of(&key);
            if service.is_some_and(|service| store.service(service).is_none()) {
                continue;
            }
            changes.push((key, Some(change.value)));

            // A rebalancing or a job's runs can be large, so each ends the entry.
            if service.is_some() {
                break;
            }
        }

        self.awaits_entry = !changes.is_empty();
        changes
    }

    /// Replaces the result of a service's canary analysis, and schedules a plan of that service.
    pub fn set_assessment(&mut self, service: ServiceId, assessment: Option<StepAssessment>) {
        match assessment {
            Some(assessment) => self.assessments.insert(service, assessment),
            None => self.assessments.remove(&service),
        };

        self.orchestrator.service_changed(service);
        self.schedule();
    }

    /// Records that a node cannot write to its disk, and schedules a plan if that is new.
    pub fn record_failing_disk(&mut self, node: NodeId, now: MonoTime) {
        let is_new = self.failing_disks.record(node, now);
        if is_new {
            self.cluster_changed();
        }
    }

    /// Returns the scheduler's view of all nodes.
    fn node_infos(&self, cluster: &ClusterState) -> BTreeMap<NodeId, NodeInfo> {
        let mut nodes = planning::node_infos(cluster);
        self.failing_disks.apply_to(&mut nodes);
        nodes
    }

    /// Returns the run permits of at-most-once tasks.
    pub fn permits(&mut self) -> &mut PermitTable {
        self.orchestrator.permits()
    }

    /// Returns when the next plan is due.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.plan_at.filter(|_| !self.is_paused)
    }

    /// Returns true if a plan is due at `now`.
    pub fn is_due(&self, now: MonoTime) -> bool {
        self.deadline().is_some_and(|at| at <= now)
    }

    /// Returns true if a plan is due, or waits only for the end of the cooldown or for an entry.
    pub fn is_pending(&self, now: MonoTime) -> bool {
        self.is_paused || self.awaits_entry || self.is_due(now.max(self.cooldown_until))
    }

    /// Schedules a plan of whatever depends on this record.
    pub fn record_changed(&mut self, key: &Key) {
        match key {
            Key::Task(id) | Key::TaskStatus(id) => {
                self.orchestrator.task_changed(*id);
                if let Some(changed) = &mut self.changed_records {
                    changed.tasks.insert(*id);
                }
            }
            Key::Service(id) | Key::Rollout(id) | Key::Revision(id, _) => {
                self.orchestrator.service_changed(*id);
                self.mark_service_addresses(*id);
            }
            Key::VirtualIps(id) => self.mark_service_addresses(*id),
            Key::Rebalance(service) => self.orchestrator.moves_changed(*service),
            Key::Progress(service) => self.orchestrator.progress_changed(*service),
            Key::CanaryCommand(service) => self.orchestrator.service_changed(*service),
            Key::Volume(name) => self.orchestrator.volume_changed(name),
            Key::JobRuns(owner, job) => {
                self.orchestrator.service_changed(*owner);
                self.orchestrator.service_changed(*job);
            }

            // These can affect every service.
            Key::DiskPressure(_)
            | Key::NodeDescription(_)
            | Key::NodeSpec(_)
            | Key::Admission(_)
            | Key::TaskHistoryLimit => self.cluster_changed(),

            // These can affect every address.
            Key::Object(ObjectKind::Network, _)
            | Key::Cluster
            | Key::NetworkSettings
            | Key::IngressNetwork
            | Key::Subnet(_)
            | Key::NodeBlocks(_)
            | Key::Attachments(_) => self.changed_records = None,

            // These need no plan. They are listed so that a new kind of record must be classified.
            Key::Object(..)
            | Key::VoterSet
            | Key::MetricsToken
            | Key::CurrentKey
            | Key::ClusterKey(_)
            | Key::KeyGrant(..)
            | Key::RebalancePolicy
            | Key::EdgeSettings
            | Key::ApiClient(_)
            | Key::ApiCa
            | Key::PushedImage(_)
            | Key::AcmeSettings
            | Key::AcmeState
            | Key::KeyGenerations
            | Key::AcmeAccount(_)
            | Key::Certificate(_)
            | Key::CertificateOrder(_)
            | Key::Repository(_)
            | Key::RepositoryWork(_)
            | Key::BackupStatus(_)
            | Key::Receiver(_)
            | Key::Incidents(_)
            | Key::CanaryReport(..)
            | Key::JoinToken(_)
            | Key::SwarmSettings
            | Key::RemovedNodes(_)
            | Key::Audit(_)
            | Key::AccessAudit(_)
            | Key::FormerNode(_)
            | Key::UnlockKey
            | Key::MinProtocol(_)
            | Key::Unknown(_)
            | Key::NodeName(_) => return,
        }

        self.schedule();
    }

    /// Schedules a plan of the scheduled jobs if the wall clock has jumped, because their timers use
    /// the monotonic clock.
    pub fn observe_clock(&mut self, cluster: &ClusterState, now: Now) {
        let Some(last) = self.last_now.replace(now) else {
            return;
        };

        if now.clock_step_since(last) <= MAX_CLOCK_STEP {
            return;
        }

        for service in cluster.store.services() {
            let spec = cluster.specs.get(service.current);
            if spec.is_some_and(|spec| spec.schedule.is_some()) {
                self.orchestrator.service_changed(service.id);
                self.schedule();
            }
        }
    }

    /// Makes the allocator visit a service in the next plan.
    fn mark_service_addresses(&mut self, service: ServiceId) {
        if let Some(changed) = &mut self.changed_records {
            changed.services.insert(service);
        }
    }

    /// Schedules a plan of all services, with fresh information about the nodes.
    pub fn cluster_changed(&mut self) {
        self.orchestrator.cluster_changed();
        self.nodes = None;
        self.schedule();
    }

    /// Schedules a plan for the end of the cooldown, unless an earlier one is scheduled.
    fn schedule(&mut self) {
        self.plan_at = earlier_deadline(self.plan_at, Some(self.cooldown_until));
    }

    /// Runs a plan, writes its changes and schedules the next one. Returns true if it wrote
    /// anything.
    pub fn plan(
        &mut self,
        cluster: &mut ClusterState,
        rng: &mut ChaCha8Rng,
        outbox: &mut Outbox,
        now: Now,
    ) -> bool {
        let has_disk_recovered = self.failing_disks.expire(now.mono);
        if has_disk_recovered {
            self.cluster_changed();
        }

        let mut plan = self.run_orchestrator(cluster, rng, now);
        self.schedule_after(&plan, now.mono);

        let mut writes = PlanWrites {
            decisions: self.run_allocator(&mut plan, cluster, now),
            ..PlanWrites::default()
        };
        for change in plan.changes {
            writes.add(change, &cluster.store, outbox);
        }

        // A verdict follows the changes on which it is based, because nodes apply records in order.
        for progress in plan.progress {
            let key = Key::Progress(progress.service);
            let value = Value::Progress(Box::new(progress));
            writes.decisions.push((key, Some(value)));
        }

        for (key, value) in writes.ordered {
            let change = OrderedChange {
                base: cluster.store.index(&key),
                service_version: service_version(&key, &cluster.store),
                value,
            };
            self.ordered.insert(key, change);
            self.awaits_entry = true;
        }

        for request in writes.rollbacks {
            self.rollbacks.insert(request.service, request);
            self.awaits_entry = true;
        }

        let seq_before = cluster.store.own_seq();
        cluster.store.write(writes.decisions, self.term, now);
        cluster
            .store
            .write(writes.status_deletions, Term::ZERO, now);

        cluster.store.own_seq() != seq_before
    }

    /// Decides the changes of tasks, rollouts, volume bindings and rebalancings.
    fn run_orchestrator(&mut self, cluster: &ClusterState, rng: &mut ChaCha8Rng, now: Now) -> Plan {
        // A plan draws one number from the shared generator, however many tasks it creates.
        let mut id_rng = ChaCha8Rng::seed_from_u64(rng.random());
        let mut new_id = || TaskId::from_u128(id_rng.random());

        // The input borrows `self`, so the orchestrator is moved out for the call.
        let mut orchestrator = std::mem::take(&mut self.orchestrator);
        let nodes = self
            .nodes
            .take()
            .unwrap_or_else(|| self.node_infos(cluster));
        let plan = orchestrator.reconcile(&self.reconcile_input(cluster, &nodes), now, &mut new_id);
        self.orchestrator = orchestrator;
        self.nodes = Some(nodes);

        plan
    }

    /// Starts the cooldown after `plan`, and schedules the next plan for the orchestrator's timers.
    fn schedule_after(&mut self, plan: &Plan, now: MonoTime) {
        let pause = if plan.changes.is_empty() {
            Duration::ZERO
        } else {
            COOLDOWN
        };
        let visited_tasks = u32::try_from(plan.visited_tasks).unwrap_or(u32::MAX);
        self.cooldown_until = now + pause + COOLDOWN_PER_TASK * visited_tasks;

        let earliest = self.cooldown_until.max(now + COOLDOWN);
        let timer = earlier_deadline(plan.wake_at, Some(self.orchestrator.next_rebalance_check()));
        let timer = earlier_deadline(timer, self.failing_disks.deadline());
        self.plan_at = timer.map(|at| at.max(earliest));
    }

    /// Adds addresses to the tasks in `plan`, and returns the allocator's other writes.
    fn run_allocator(&mut self, plan: &mut Plan, cluster: &ClusterState, now: Now) -> Writes {
        // If the orchestrator has visited everything, the allocator does so too.
        let mut changed_records = self.changed_records.replace(ChangedRecords::default());
        if plan.is_resync {
            changed_records = None;
        }

        let old_shortages = self.allocator.shortages().clone();
        let writes = addresses::allocate(
            &mut self.allocator,
            cluster,
            changed_records,
            &mut plan.changes,
            now.wall,
        );

        // The orchestrator's input includes the networks that have no free address.
        if *self.allocator.shortages() != old_shortages {
            self.cluster_changed();
        }
        writes
    }

    /// Returns the orchestrator's input, including the parts that only the leader has.
    fn reconcile_input<'a>(
        &'a self,
        cluster: &'a ClusterState,
        nodes: &'a BTreeMap<NodeId, NodeInfo>,
    ) -> ReconcileInput<'a> {
        let store = &cluster.store;
        ReconcileInput {
            is_inherited: Box::new(move |task| self.is_from_earlier_term(task, store)),
            address_shortage: Box::new(move |spec| self.address_shortage(spec, cluster)),
            assess_canary: Box::new(move |service, canary| {
                self.assessments
                    .get(&service)
                    .and_then(|assessment| assessment.of(canary))
                    .unwrap_or_default()
            }),
            rebalance_delay: self.rebalance_delay,
            ..planning::reconcile_input(cluster, nodes)
        }
    }

    /// Returns true if the task's record was written before this term.
    fn is_from_earlier_term(&self, task: TaskId, store: &Store) -> bool {
        let record = store.record(&Key::Task(task));
        record.is_some_and(|record| record.stamp.term < self.term)
    }

    /// Returns the reason why one of the spec's networks has no address for a new task, if any.
    fn address_shortage(&self, spec: &ServiceSpec, cluster: &ClusterState) -> Option<String> {
        let shortages = self.allocator.shortages();
        if shortages.is_empty() {
            return None;
        }

        let resolver = Resolver::new(cluster.id, &cluster.store);
        let mut networks = spec.task.container.networks.iter();
        networks.find_map(|network| shortages.get(&resolver.network_id(network)).cloned())
    }

    /// Returns the changes that another plan would make now, unless a plan is already due.
    pub fn dry_run(&self, cluster: &ClusterState, now: Now) -> Vec<String> {
        if self.is_pending(now.mono) {
            return Vec::new();
        }

        // The run uses copies of the orchestrator and the allocator, and made-up task ids. It thus
        // changes no state and draws no random number.
        let nodes = self.node_infos(cluster);
        let mut orchestrator = self.orchestrator.clone();
        orchestrator.cluster_changed();
        let mut next = u128::MAX;
        let mut new_id = || {
            next -= 1;
            TaskId::from_u128(next)
        };

        let mut plan =
            orchestrator.reconcile(&self.reconcile_input(cluster, &nodes), now, &mut new_id);
        let writes = addresses::allocate(
            &mut self.allocator.clone(),
            cluster,
            None,
            &mut plan.changes,
            now.wall,
        );

        let changes = plan.changes.iter().map(|change| format!("{change:?}"));
        changes
            .chain(plan.progress.iter().map(|progress| format!("{progress:?}")))
            .chain(writes.iter().map(|write| format!("{write:?}")))
            .collect()
    }
}

impl PlanWrites {
    /// Adds the writes for one change, and logs the change if it concerns the operator.
    fn add(&mut self, change: Change, store: &Store, outbox: &mut Outbox) {
        match change {
            Change::PutTask(task) => {
                debug_assert_task_moves_forward(&task, store);
                self.decisions
                    .push((Key::Task(task.id), Some(Value::Task(task))));
            }
            Change::RemoveTask(id) => {
                self.decisions.push((Key::Task(id), None));
                self.status_deletions.push((Key::TaskStatus(id), None));
            }
            Change::PutRollout(rollout) => {
                debug_assert_rollout_moves_forward(&rollout, store);
                log_rollout_state(&rollout, store, outbox);

                let rollout = migration::stored_form(rollout, store);
                let key = Key::Rollout(rollout.service);
                self.decisions.push((key, Some(Value::Rollout(rollout))));
            }
            Change::RemoveRollout(service) => self.decisions.push((Key::Rollout(service), None)),
            Change::PutVolume(binding) => {
                let key = Key::Volume(binding.name.clone());
                self.ordered.push((key, Value::Volume(binding)));
            }
            Change::RollBack(request) => self.rollbacks.push(request),
            Change::PutRuns(runs) => {
                let key = runs.key();
                self.ordered.push((key, Value::JobRuns(Box::new(runs))));
            }
            Change::PutRebalance(rebalance) => {
                let service = rebalance.service;
                let moves = rebalance.moves.len();
                let was_idle = store.moves(service).is_none_or(Moves::is_empty);
                if moves > 0 && was_idle {
                    outbox.notice(Notice::RebalanceStarted { service, moves });
                }

                let key = Key::Rebalance(service);
                self.ordered.push((key, Value::Rebalance(rebalance)));
            }
        }
    }
}

fn debug_assert_task_moves_forward(task: &Task, store: &Store) {
    debug_assert!(
        store
            .task(task.id)
            .is_none_or(|old| invariants::task_moves_forward(old, task)),
        "task state regressed from {:?} to {task:?}",
        store.task(task.id)
    );
}

fn debug_assert_rollout_moves_forward(rollout: &Rollout, store: &Store) {
    debug_assert!(
        store
            .rollout(rollout.service)
            .is_none_or(|old| invariants::rollout_moves_forward(old, rollout)),
        "rollout state regressed from {:?} to {rollout:?}",
        store.rollout(rollout.service)
    );
}

/// Logs a rollout's new state, and the start of a step of its canary release.
fn log_rollout_state(rollout: &Rollout, store: &Store, outbox: &mut Outbox) {
    let old = store.rollout(rollout.service);

    if old.is_none_or(|old| old.state != rollout.state) {
        outbox.notice(Notice::RolloutState {
            service: rollout.service,
            state: rollout.state.as_str(),
            message: rollout.message.clone(),
        });
    }

    if rollout.newly_running_step(old).is_some() {
        outbox.notice(Notice::RolloutState {
            service: rollout.service,
            state: STEP_ACTION,
            message: rollout.message.clone(),
        });
    }
}
