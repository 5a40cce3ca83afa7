//! Planning: runs the orchestrator and the address allocator, and turns their changes into writes.

use super::commits::Commits;
use crate::canary::StepAssessment;
use crate::cluster::references::Resolver;
use crate::cluster::{ClusterState, StoreExt};
use crate::io::Notice;
use crate::outbox::Outbox;
use crate::planning::addresses::{self, ChangedRecords};
use crate::planning::{self, node_infos};
use peer_model::canary::STEP_ACTION;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::invariants;
use peer_model::object::ObjectKind;
use peer_model::rebalance::Moves;
use peer_model::record::{Hlc, Key, Stamp, Term, Value};
use peer_model::rollout::Rollout;
use peer_model::spec::ServiceSpec;
use peer_model::time::{MonoTime, Now, earlier_deadline};
use peer_model::wire::message::CommittedVersion;
use peer_network::allocator::Allocator;
use peer_orchestrator::{Change, Orchestrator, PermitTable, ReconcileInput};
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

/// Schedules and runs the plans of one term.
pub struct Planner {
    orchestrator: Orchestrator,
    allocator: Allocator,
    /// What the allocator must visit in the next plan. `None` stands for everything.
    changed_records: Option<ChangedRecords>,
    term: Term,
    plan_at: Option<MonoTime>,
    /// The earliest time at which a change may trigger another plan.
    cooldown_until: MonoTime,
    rebalance_delay: Duration,
    /// The latest version of each binding that was committed in this term.
    committed_volumes: BTreeMap<String, Stamp>,
    /// The results of the canary analysis.
    assessments: BTreeMap<ServiceId, StepAssessment>,
    /// Cached scheduling information about all nodes. Cleared when any node changes.
    nodes: Option<BTreeMap<NodeId, NodeInfo>>,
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
            committed_volumes: BTreeMap::new(),
            assessments: BTreeMap::new(),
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
            self.orchestrator.volume_changed(name);
            self.schedule();
        }
    }

    /// Replaces the result of a service's canary analysis, and schedules a plan of that service.
    pub fn set_assessment(&mut self, service: ServiceId, assessment: Option<StepAssessment>) {
        self.assessments.remove(&service);
        self.assessments
            .extend(assessment.map(|assessment| (service, assessment)));
        self.orchestrator.service_changed(service);
        self.schedule();
    }

    /// Returns the run permits of at-most-once tasks.
    pub fn permits(&mut self) -> &mut PermitTable {
        self.orchestrator.permits()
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

    /// Schedules a plan of whatever depends on this record.
    pub fn record_changed(&mut self, key: &Key) {
        match key {
            Key::Task(id) | Key::TaskStatus(id) => {
                self.orchestrator.task_changed(*id);
                self.changed_records
                    .iter_mut()
                    .for_each(|changed| _ = changed.tasks.insert(*id));
            }
            Key::Service(id) | Key::Rollout(id) | Key::Revision(id, _) => {
                self.orchestrator.service_changed(*id);
                self.changed_records
                    .iter_mut()
                    .for_each(|changed| _ = changed.services.insert(*id));
            }
            Key::VirtualIps(id) => self
                .changed_records
                .iter_mut()
                .for_each(|changed| _ = changed.services.insert(*id)),
            Key::Rebalance(service) => self.orchestrator.moves_changed(*service),
            Key::CanaryCommand(service) => self.orchestrator.service_changed(*service),
            Key::DiskPressure(_) => self.cluster_changed(),
            Key::Volume(name) => self.orchestrator.volume_changed(name),
            Key::NodeDescription(_)
            | Key::NodeSpec(_)
            | Key::Admission(_)
            | Key::TaskHistoryLimit => self.cluster_changed(),
            Key::Object(ObjectKind::Network, _)
            | Key::Cluster
            | Key::NetworkSettings
            | Key::IngressNetwork
            | Key::Subnet(_)
            | Key::NodeBlocks(_)
            | Key::Attachments(_) => self.changed_records = None,
            Key::Object(..)
            | Key::VoterSet
            | Key::MetricsToken
            | Key::KeyRotation
            | Key::CurrentKey
            | Key::ClusterKey(_)
            | Key::KeyGrant(..)
            | Key::RebalancePolicy
            | Key::ApiClient(_)
            | Key::ApiCa
            | Key::PushedImage(_)
            | Key::CanaryReport(..)
            | Key::JoinToken(_)
            | Key::SwarmSettings
            | Key::RemovedNodes(_)
            | Key::Audit(_)
            | Key::FormerNode(_)
            | Key::UnlockKey
            | Key::MinProtocol(_)
            | Key::Unknown(_)
            | Key::NodeName(_) => return,
        }
        self.schedule();
    }

    /// Schedules a plan of all services, with fresh information about the nodes.
    pub fn cluster_changed(&mut self) {
        self.orchestrator.cluster_changed();
        self.nodes = None;
        self.schedule();
    }

    /// Schedules a plan for the end of the cooldown.
    fn schedule(&mut self) {
        self.plan_at = Some(
            self.plan_at
                .map_or(self.cooldown_until, |at| at.min(self.cooldown_until)),
        );
    }

    /// Runs a plan, writes its changes and schedules the next one. Requests the commitment of the
    /// bindings that tasks wait for. Returns true if it wrote or requested anything.
    pub fn plan(
        &mut self,
        cluster: &mut ClusterState,
        commits: &mut Commits,
        rng: &mut ChaCha8Rng,
        outbox: &mut Outbox,
        now: Now,
    ) -> bool {
        let nodes = self.nodes.take().unwrap_or_else(|| node_infos(cluster));
        let mut rng = ChaCha8Rng::seed_from_u64(rng.random());
        let shortages = self.allocator.shortages().clone();
        let mut orchestrator = std::mem::take(&mut self.orchestrator);
        let mut new_id = || TaskId::from_u128(rng.random());
        let mut plan =
            orchestrator.reconcile(&self.reconcile_input(cluster, &nodes), now, &mut new_id);
        (self.orchestrator, self.nodes) = (orchestrator, Some(nodes));

        let pause = if plan.changes.is_empty() {
            Duration::ZERO
        } else {
            COOLDOWN
        };
        self.cooldown_until = now.mono
            + pause
            + COOLDOWN_PER_TASK * u32::try_from(plan.visited_tasks).unwrap_or(u32::MAX);
        let timer = earlier_deadline(plan.wake_at, Some(self.orchestrator.next_rebalance_check()));
        self.plan_at = timer.map(|at| at.max(self.cooldown_until).max(now.mono + COOLDOWN));
        let changed_records = self
            .changed_records
            .replace(ChangedRecords::default())
            .filter(|_| !plan.is_resync);
        let mut changes = addresses::allocate(
            &mut self.allocator,
            cluster,
            changed_records,
            &mut plan.changes,
            now.wall,
        );
        if *self.allocator.shortages() != shortages {
            self.cluster_changed();
        }
        // Statuses belong to other nodes, so their deletions have no term. Changes of ordered records
        // are proposals, like the changes of operators.
        let (mut deletions, mut proposals) = (Vec::new(), Vec::new());
        for change in plan.changes {
            match change {
                Change::PutTask(task) => {
                    debug_assert!(
                        cluster
                            .store
                            .task(task.id)
                            .is_none_or(|old| invariants::task_moves_forward(old, &task)),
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
                Change::PutVolume(binding) => proposals.push((
                    Key::Volume(binding.name.clone()),
                    Some(Value::Volume(binding)),
                )),
                Change::PutRebalance(rebalance) => {
                    let (service, moves) = (rebalance.service, rebalance.moves.len());
                    if moves > 0 && cluster.store.moves(service).is_none_or(Moves::is_empty) {
                        outbox.notice(Notice::RebalanceStarted { service, moves });
                    }
                    proposals.push((Key::Rebalance(service), Some(Value::Rebalance(rebalance))));
                }
            }
        }
        let any_version = Stamp {
            term: Term::ZERO,
            hlc: Hlc(0),
            author: cluster.me(),
        };
        for name in &plan.awaited_volumes {
            commits.handle_request(
                cluster.me(),
                Key::Volume(name.clone()),
                any_version,
                now.mono,
            );
        }
        let seq = cluster.store.own_seq();
        cluster.store.propose(proposals, now);
        cluster.store.write(changes, self.term, now);
        cluster.store.write(deletions, Term::ZERO, now);
        cluster.store.own_seq() != seq || !plan.awaited_volumes.is_empty()
    }

    fn reconcile_input<'a>(
        &'a self,
        cluster: &'a ClusterState,
        nodes: &'a BTreeMap<NodeId, NodeInfo>,
    ) -> ReconcileInput<'a> {
        let (store, shortages) = (&cluster.store, self.allocator.shortages());
        let stamp = move |key: Key| store.record(&key).map(|record| record.stamp);
        ReconcileInput {
            is_inherited: Box::new(move |id| {
                stamp(Key::Task(id)).is_some_and(|stamp| stamp.term < self.term)
            }),
            is_binding_committed: Box::new(move |name| {
                self.committed_volumes.get(name).copied() == stamp(Key::Volume(name.to_owned()))
            }),
            address_shortage: Box::new(move |spec: &ServiceSpec| {
                let resolver = Resolver::new(cluster.id, store);
                let mut networks = spec
                    .task
                    .container
                    .networks
                    .iter()
                    .filter(|_| !shortages.is_empty());
                networks.find_map(|network| shortages.get(&resolver.network_id(network)).cloned())
            }),
            assessment: Box::new(move |service, canary| {
                self.assessments
                    .get(&service)
                    .and_then(|assessment| assessment.of(canary))
                    .unwrap_or_default()
            }),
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
            .chain(writes.iter().map(|write| format!("{write:?}")))
            .collect()
    }
}

fn log_rollout_state(rollout: &Rollout, store: &Store, outbox: &mut Outbox) {
    if store
        .rollout(rollout.service)
        .is_none_or(|old| old.state != rollout.state)
    {
        let (service, state, message) = (
            rollout.service,
            rollout.state.as_str(),
            rollout.message.clone(),
        );
        outbox.notice(Notice::RolloutState {
            service,
            state,
            message,
        });
    }
    if rollout
        .newly_running_step(store.rollout(rollout.service))
        .is_some()
    {
        let (service, message) = (rollout.service, rollout.message.clone());
        outbox.notice(Notice::RolloutState {
            service,
            state: STEP_ACTION,
            message,
        });
    }
}
