//! The leader's planner. A [plan](crate::machinery::planning) runs the orchestrator, which decides
//! the tasks, and then the address allocator. The planner turns their changes into writes.
//!
//! The *cooldown* is the short pause after a plan, in which further changes accumulate.
//!
//! A plan's change of an ordered record takes effect once its entry is committed. A plan changes
//! three kinds: volume bindings, rebalancings and job runs. A verdict is stored in the service's
//! `Progress` record.
//!
//! # Invariants
//!
//! - Every change of an input schedules a plan. A plan visits only what has changed.

mod ordered;
mod triggers;
mod writes;

use super::failing_disks::FailingDisks;
use crate::features::canary::StepAssessment;
use crate::machinery::planning;
use crate::machinery::planning::addresses;
use crate::machinery::planning::addresses::ChangedRecords;
use crate::state::cluster::ClusterState;
use crate::state::cluster::references::Resolver;
use crate::state::outbox::Outbox;
use ordered::OrderedChange;
use peer_model::ids::ObjectId;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::record::{Key, Term, Value};
use peer_model::spec::ServiceSpec;
use peer_model::time::{MonoTime, Now, earlier_deadline};
use peer_network::allocator::{Allocator, Writes};
use peer_orchestrator::{Orchestrator, PermitTable, Plan, ReconcileInput, RollbackRequest};
use peer_scheduler::NodeInfo;
use peer_store::Store;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::time::Duration;
use writes::PlanWrites;

/// The pause after a plan that changed something, so that the next plan handles a batch of changes.
/// Timers that are closer than this also share one plan.
const COOLDOWN: Duration = Duration::from_millis(2);
/// The additional pause for each task that a plan has visited. It leaves time for other work.
const COOLDOWN_PER_TASK: Duration = Duration::from_micros(4);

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

        self.queue_for_log(writes.ordered, writes.rollbacks, &cluster.store);

        // `own_seq` advances with each record that this node writes. The statuses belong to other
        // nodes, so their deletions have no leader's term (`Term::ZERO`).
        let seq_before = cluster.store.own_seq();
        cluster.store.write(writes.decisions, self.term, now);
        cluster
            .store
            .write(writes.status_deletions, Term::ZERO, now);

        cluster.store.own_seq() != seq_before
    }

    /// Stops or resumes planning.
    pub fn set_paused(&mut self, is_paused: bool) {
        self.is_paused = is_paused;
    }

    /// Returns the scheduler's view of all nodes.
    fn node_infos(&self, cluster: &ClusterState) -> BTreeMap<NodeId, NodeInfo> {
        let mut nodes = planning::node_infos(cluster);
        self.failing_disks.apply_to(&mut nodes);
        nodes
    }

    /// Returns the table of run permits, without which tasks with `--stop-after-disconnect` do not
    /// run.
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

    /// Returns one of the spec's networks that has no address for a new task, and the reason.
    fn address_shortage(
        &self,
        spec: &ServiceSpec,
        cluster: &ClusterState,
    ) -> Option<(ObjectId, String)> {
        let shortages = self.allocator.shortages();
        if shortages.is_empty() {
            return None;
        }

        let resolver = Resolver::new(cluster.id, &cluster.store);
        let networks = spec.task.container.networks.iter();
        networks
            .map(|network| resolver.network_id(network))
            .find_map(|id| Some((id, shortages.get(&id)?.clone())))
    }

    /// Describes the changes that another plan would make now, if it visited everything. Returns
    /// none if a plan is pending.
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
            // No list of changed records, so the allocator visits everything.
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
