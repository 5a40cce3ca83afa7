//! Test harness for the orchestrator: one service with its owned jobs, one leader and simulated
//! executors.
//!
//! The executors follow their assignments unless a test configures a failure.

use self::run_records::RunRecords;
use super::*;
use peer_model::canary::CanaryCommand;
use peer_model::limits::START_TIMEOUT;
use peer_model::nodes::Availability;
use peer_model::nodes::Liveness;
use peer_model::record::Hlc;
use peer_model::secrets::FileRef;
use peer_model::services::progress::RolloutVerdict;
use peer_model::services::rebalance::RebalancePolicy;
use peer_model::services::rollout::RolloutState;
use peer_model::spec::parse;
use peer_model::tasks::TaskPhase;
use peer_model::tasks::{PastAttempt, TaskStatus};
use peer_model::time::WallTime;
use peer_model::volumes::Bindings;
use peer_scheduler::testing::{cluster, id};
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;

mod at_most_once;
mod canary;
mod capacity;
mod disk_pressure;
mod failures;
mod jobs;
mod last_attempt;
mod outages;
mod pre_start;
mod progress;
mod properties;
mod provisional;
mod rebalance;
mod rolling_updates;
mod run_records;
mod runs;
mod served_ports;
mod volumes;

const TICK: Duration = Duration::from_millis(100);
const PULL_FAILURE_DELAY: Duration = Duration::from_secs(12);
const MONITOR: Duration = Duration::from_secs(2);

/// The simulated behavior of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Behavior {
    Serves,
    /// Exits with an error immediately after every start.
    Crashes,
    /// Stays in the `Preparing` phase forever.
    Hangs,
    /// Stays in the `Starting` phase forever.
    NeverServes,
    /// Fails after `PULL_FAILURE_DELAY` because its image does not exist.
    ImageMissing,
    /// Runs briefly and exits successfully.
    Completes,
    /// Exits successfully before it is reported as running.
    CompletesAtOnce,
    /// Runs briefly, exits with an error and has no restarts left.
    FailsPermanently,
}

/// One service, with the state of its leader and its executors.
struct Harness {
    service: Service,
    specs: BTreeMap<RevisionId, Arc<ServiceSpec>>,
    rollout: Option<Rollout>,
    progress: Option<Progress>,
    command: Option<CanaryCommand>,
    assessment: Assessment,
    tasks: BTreeMap<TaskId, Task>,
    status: BTreeMap<TaskId, TaskStatus>,
    nodes: BTreeMap<NodeId, NodeInfo>,
    orchestrator: Orchestrator,
    placement: PlacementRecords,
    runs: RunRecords,
    mono: MonoTime,
    /// Milliseconds by which the leader's wall clock has been set back.
    clock_set_back_ms: u64,
    last_task_id: u128,
    last_input: Option<InputSnapshot>,
    /// Maps an image tag to the behavior of its containers.
    behavior: fn(&str) -> Behavior,
    /// Tasks that their engine cannot stop.
    unstoppable: BTreeSet<TaskId>,
    /// Nodes on which every attempt fails.
    broken_nodes: BTreeSet<NodeId>,
    /// The reason for which every automatic rollback is refused.
    rollback_refusal: Option<&'static str>,
}

/// The input of the last reconciliation.
#[derive(Debug, Clone, PartialEq)]
struct InputSnapshot {
    service: Service,
    specs: usize,
    rollout: Option<Rollout>,
    command: Option<CanaryCommand>,
    assessment: Assessment,
    tasks: BTreeMap<TaskId, Task>,
    status: BTreeMap<TaskId, TaskStatus>,
    nodes: BTreeMap<NodeId, NodeInfo>,
    placement: PlacementRecords,
    runs: RunRecords,
}

/// The records about volumes and rebalancing.
#[derive(Debug, Clone, Default, PartialEq)]
struct PlacementRecords {
    volumes: BTreeMap<String, VolumeBinding>,
    /// The planned bindings. They are committed and stored at the end of the tick.
    uncommitted: BTreeMap<String, VolumeBinding>,
    moves: Moves,
    policy: RebalancePolicy,
}

#[derive(Debug, Clone, Copy)]
struct Deployment {
    tag: &'static str,
    replicas: u32,
    /// The update order. An empty string omits the update and rollback configs.
    order: &'static str,
    parallelism: u32,
    failure_action: &'static str,
    max_failure_ratio: f64,
    /// The canary steps. An empty string omits the label.
    canary: &'static str,
}

impl Default for Deployment {
    fn default() -> Self {
        Self {
            tag: "1",
            replicas: 4,
            order: "stop-first",
            parallelism: 1,
            failure_action: "pause",
            max_failure_ratio: 0.0,
            canary: "",
        }
    }
}

impl Deployment {
    fn spec(&self) -> ServiceSpec {
        let config = |failure_action: &str| {
            json!({"Parallelism": self.parallelism, "Order": self.order, "Monitor": u64::try_from(MONITOR.as_nanos()).unwrap(),
                "FailureAction": failure_action, "MaxFailureRatio": self.max_failure_ratio})
        };
        let mut text = json!({
            "Name": "web",
            "TaskTemplate": {"ContainerSpec": {"Image": format!("web:{}", self.tag)}},
            "Mode": {"Replicated": {"Replicas": self.replicas}},
        });
        if !self.order.is_empty() {
            text["UpdateConfig"] = config(self.failure_action);
            text["RollbackConfig"] = config("pause");
        }
        if !self.canary.is_empty() {
            text["Labels"] = json!({"peer.canary": self.canary});
        }
        parse(&text.to_string()).unwrap()
    }
}

/// Records a failed attempt in the status and starts the next one.
fn record_failed_attempt(status: &mut TaskStatus) {
    let attempt = status.attempt;
    let since = status.since;
    let error = status.error.clone();
    let phase = TaskPhase::Failed;
    status.past_attempts.push(PastAttempt {
        attempt,
        phase,
        since,
        error,
        end_reason: status.end_reason,
        exit_code: Some(1),
        container_id: None,
    });
    status.attempt += 1;
}

impl Harness {
    /// Creates a cluster of `nodes` nodes and runs it until all replicas are serving.
    fn running(nodes: u128, deploy: &Deployment) -> Self {
        let mut harness = Self::new(nodes, deploy);
        harness.run_ticks(20);
        assert_eq!(harness.serving().len(), deploy.replicas as usize);
        assert_eq!(
            harness.rollout, None,
            "the initial deployment is not a rollout"
        );
        harness
    }

    fn new(nodes: u128, deploy: &Deployment) -> Self {
        Self::with_spec(nodes, deploy.spec())
    }

    fn with_spec(nodes: u128, spec: ServiceSpec) -> Self {
        let revision = RevisionId {
            hlc: Hlc(1),
            author: id(1),
        };
        let service = Service {
            id: ServiceId::from_u128(1),
            name: "web".into(),
            created: WallTime(0),
            updated: WallTime(0),
            current: revision,
            previous: None,
            before_last_write: None,
            restored_run: None,
            owner: None,
            pre_start: None,
            restriction: None,
            blocked_revisions: Vec::new(),
            rejection: None,
            rolled_back: false,
            retired_ports: Vec::new(),
            ports: Vec::new(),
        };
        Self {
            service,
            specs: BTreeMap::from([(revision, Arc::new(spec))]),
            rollout: None,
            progress: None,
            command: None,
            assessment: Assessment {
                has_enough_traffic: true,
                ..Assessment::default()
            },
            tasks: BTreeMap::new(),
            status: BTreeMap::new(),
            nodes: cluster(nodes, |_, _| {}),
            orchestrator: Orchestrator::default(),
            placement: PlacementRecords::default(),
            runs: RunRecords::default(),
            mono: MonoTime(1_000_000),
            clock_set_back_ms: 0,
            last_task_id: 0,
            last_input: None,
            behavior: |_| Behavior::Serves,
            unstoppable: BTreeSet::new(),
            broken_nodes: BTreeSet::new(),
            rollback_refusal: None,
        }
    }

    fn deploy(&mut self, deploy: &Deployment) -> RevisionId {
        self.deploy_spec(deploy.spec())
    }

    fn next_revision(&self) -> RevisionId {
        RevisionId {
            hlc: Hlc(self.service.requested().hlc.0 + 1),
            author: id(1),
        }
    }

    fn deploy_spec(&mut self, spec: ServiceSpec) -> RevisionId {
        let revision = self.next_revision();
        self.specs.insert(revision, Arc::new(spec));
        self.service.previous = Some(self.service.current);
        self.service.current = revision;
        self.service.rolled_back = false;
        self.service.rejection = None;
        revision
    }

    /// Commits an automatic rollback like the core, unless the test has set a refusal.
    fn decide_rollback(&mut self, request: RollbackRequest) {
        if let Some(refusal) = self.rollback_refusal {
            let failure = RollbackFailure::Refused(refusal.to_owned());
            self.orchestrator.rollback_failed(request.service, failure);
            return;
        }

        self.service.current = request.target;
        self.service.before_last_write = None;
        self.service.rolled_back = true;
        self.service.pre_start = None;
        self.service.rejection = Some(request.rejection);
    }

    fn now(&self) -> Now {
        Now {
            mono: self.mono,
            wall: WallTime(self.mono.0 / 1_000 + 10_000_000 - self.clock_set_back_ms),
        }
    }

    fn plan(&mut self) -> Plan {
        let snapshot = InputSnapshot {
            service: self.service.clone(),
            specs: self.specs.len(),
            rollout: self.rollout.clone(),
            command: self.command.clone(),
            assessment: self.assessment.clone(),
            tasks: self.tasks.clone(),
            status: self.status.clone(),
            nodes: self.nodes.clone(),
            placement: self.placement.clone(),
            runs: self.runs.clone(),
        };
        if let Some(old) = self.last_input.replace(snapshot) {
            self.report_changes(&old);
        }
        let mut orchestrator = std::mem::take(&mut self.orchestrator);
        let mut complete = orchestrator.clone();
        complete.cluster_changed();
        let (plan, last_task_id) = self.plan_with(&mut orchestrator);
        let expected = self.plan_with(&mut complete).0;
        assert_eq!(
            plan.changes, expected.changes,
            "reconciling the due slots must equal reconciling all slots"
        );
        assert_eq!(
            plan.progress, expected.progress,
            "judging the due slots must equal judging all slots"
        );

        // The verdicts change no task, so every plan stores them, even if a test discards the rest.
        for progress in &plan.progress {
            if progress.service == self.service.id {
                self.progress = Some(progress.clone());
            } else {
                self.runs
                    .progress
                    .insert(progress.service, progress.clone());
            }
        }
        (self.orchestrator, self.last_task_id) = (orchestrator, last_task_id);
        plan
    }

    /// Reports the differences from `old` to the orchestrator, as the core does.
    fn report_changes(&mut self, old: &InputSnapshot) {
        if old.nodes != self.nodes {
            self.orchestrator.cluster_changed();
        }
        if (&old.service, old.specs, &old.rollout)
            != (&self.service, self.specs.len(), &self.rollout)
            || (&old.command, &old.assessment) != (&self.command, &self.assessment)
        {
            self.orchestrator.service_changed(self.service.id);
        }
        for (job, runs) in &self.runs.committed {
            if old.runs.committed.get(job) != Some(runs) {
                self.orchestrator.service_changed(runs.owner);
                self.orchestrator.service_changed(*job);
            }
        }
        if old.placement.moves != self.placement.moves {
            self.orchestrator.moves_changed(self.service.id);
        }
        for id in old.tasks.keys().chain(self.tasks.keys()) {
            if (old.tasks.get(id), old.status.get(id)) != (self.tasks.get(id), self.status.get(id))
            {
                self.orchestrator.task_changed(*id);
            }
        }
        for name in old
            .placement
            .volumes
            .keys()
            .chain(self.placement.volumes.keys())
        {
            if old.placement.volumes.get(name) != self.placement.volumes.get(name) {
                self.orchestrator.volume_changed(name);
            }
        }
    }

    fn input(&self) -> ReconcileInput<'_> {
        ReconcileInput {
            records: self,
            specs: &self.specs,
            nodes: &self.nodes,
            history_limit: peer_model::limits::DEFAULT_TASK_HISTORY,
            is_inherited: Box::new(|_| false),
            address_shortage: Box::new(|_| None),
            assess_canary: Box::new(|_, _| self.assessment.clone()),
            rebalance_policy: self.placement.policy,
            rebalance_delay: peer_model::limits::REBALANCE_DELAY,
        }
    }

    /// Returns a plan, and the last task id that it used.
    fn plan_with(&self, orchestrator: &mut Orchestrator) -> (Plan, u128) {
        let mut last_task_id = self.last_task_id;
        let mut plan = orchestrator.reconcile(&self.input(), self.now(), &mut || {
            last_task_id += 1;
            TaskId::from_u128(last_task_id)
        });

        // A plan may repeat a binding that is not committed yet.
        plan.changes.retain(|change| match change {
            Change::PutVolume(binding) => {
                let uncommitted = self.placement.uncommitted.get(&binding.name);
                uncommitted.is_none_or(|old| (old.node, old.hold) != (binding.node, binding.hold))
            }
            // The core drops such a change, because the earlier one replaces its base.
            Change::PutRuns(runs) => !self.runs.uncommitted.contains_key(&runs.job),
            _ => true,
        });
        (plan, last_task_id)
    }

    /// Asserts the invariants that every plan must satisfy.
    fn check_invariants(&self, plan: &Plan) {
        let mut after = self.tasks.clone();
        for change in &plan.changes {
            match change {
                Change::PutTask(task) => drop(after.insert(task.id, task.clone())),
                Change::RemoveTask(task) => drop(after.remove(task)),
                _ => {}
            }
        }
        for (id, old) in &self.tasks {
            let Some(new) = after.get(id) else {
                let ended =
                    old.node.is_none() || self.status.get(id).is_some_and(TaskStatus::has_ended);
                assert!(
                    ended,
                    "a task that may still be running was deleted: {old:?}"
                );
                continue;
            };
            assert!(
                new.desired >= old.desired,
                "the desired state moved backward: {old:?} -> {new:?}"
            );
            assert!(
                old.node.is_none() || new.node == old.node,
                "a task changed its node: {old:?} -> {new:?}"
            );
            let was_stopped =
                old.desired.is_live() && !new.desired.is_live() && self.is_serving(old);
            let mut others = after
                .values()
                .filter(|t| t.service == old.service && t.run.is_none())
                .filter(|t| t.slot == old.slot && t.desired.is_live())
                .peekable();
            if was_stopped && others.peek().is_some() {
                let can_take_over = |t: &Task| {
                    let phase = self.status.get(&t.id).map(|s| s.phase);
                    self.is_serving(t)
                        || phase == Some(TaskPhase::Complete)
                        || (t.desired == DesiredState::Ready && phase == Some(TaskPhase::Ready))
                        || (t.replaces == Some(*id) && phase == Some(TaskPhase::Ready))
                };
                assert!(
                    others.any(can_take_over),
                    "the last serving task of {:?} was stopped without a ready successor: {old:?}",
                    old.slot
                );
            }
        }
    }

    fn is_serving(&self, task: &Task) -> bool {
        let up = task
            .node
            .and_then(|n| self.nodes.get(&n))
            .is_some_and(|n| n.liveness != Liveness::Down);
        up && self
            .status
            .get(&task.id)
            .is_some_and(|s| s.phase == TaskPhase::Running && !s.has_lost_process)
    }

    /// Reconciles once, checks and applies the plan, and asserts that a second reconciliation
    /// changes nothing.
    fn reconcile_and_apply(&mut self) {
        let plan = self.plan();
        self.check_invariants(&plan);
        self.check_canary_invariants(&plan);
        self.check_run_invariants(&plan);
        // A new rebalancing is the input of the next reconciliation.
        let is_new = |moves: &Moves| {
            moves
                .keys()
                .any(|task| !self.placement.moves.contains_key(task))
        };
        let starts_moves = plan
            .changes
            .iter()
            .any(|c| matches!(c, Change::PutRebalance(r) if is_new(&r.moves)));
        let needs_second_plan = starts_moves || self.places_task_on_volume(&plan);

        let mut rollback = None;
        for change in plan.changes {
            match change {
                Change::PutTask(task) => drop(self.tasks.insert(task.id, task)),
                Change::RemoveTask(task) => {
                    self.tasks.remove(&task);
                    self.status.remove(&task);
                }
                Change::PutRollout(rollout) => self.rollout = Some(rollout),
                Change::RemoveRollout(_) => self.rollout = None,
                Change::PutVolume(binding) => {
                    self.placement
                        .uncommitted
                        .insert(binding.name.clone(), binding);
                }
                Change::PutRebalance(rebalance) => self.placement.moves = rebalance.moves,
                Change::RollBack(request) => rollback = Some(request),
                Change::PutRuns(runs) => drop(self.runs.uncommitted.insert(runs.job, runs)),
            }
        }
        if let Some(request) = rollback {
            assert_eq!(self.plan().changes, [], "the service must await the result");
            self.decide_rollback(request);
            return self.reconcile_and_apply();
        }
        if needs_second_plan {
            return self.reconcile_and_apply();
        }
        assert_eq!(self.plan().changes, [], "reconciliation must be idempotent");
    }

    /// Returns true if `plan` places a prepared task while a volume is bound. If that was the
    /// plan's last step, the next plan starts the task.
    fn places_task_on_volume(&self, plan: &Plan) -> bool {
        if self.placement.volumes.is_empty() {
            return false;
        }

        plan.changes.iter().any(|change| {
            let Change::PutTask(task) = change else {
                return false;
            };
            let had_node = self
                .tasks
                .get(&task.id)
                .is_some_and(|old| old.node.is_some());
            task.desired == DesiredState::Ready && task.node.is_some() && !had_node
        })
    }

    /// Advances every task on a live node by one phase.
    fn step_workers(&mut self) {
        let now = self.now().wall;
        for task in self.tasks.values() {
            let Some(node) = task
                .node
                .filter(|n| self.nodes[n].liveness == Liveness::Alive)
            else {
                continue;
            };
            // A task whose spec has been deleted keeps its current status.
            let Some(spec) = self.specs.get(&task.revision) else {
                continue;
            };
            let image = &spec.task.container.image;
            let behavior = match self.broken_nodes.contains(&node) {
                true => Behavior::Crashes,
                false => (self.behavior)(image.rsplit(':').next().unwrap()),
            };
            let status = self
                .status
                .entry(task.id)
                .or_insert_with(|| TaskStatus::new(task.id, node, now));
            let next = match (task.desired, status.phase) {
                (DesiredState::Running, TaskPhase::Failed) if self.broken_nodes.contains(&node) => {
                    record_failed_attempt(status);
                    TaskPhase::Preparing
                }
                (_, phase) if phase >= TaskPhase::Complete => continue,
                (DesiredState::Shutdown | DesiredState::Remove, _)
                    if self.unstoppable.contains(&task.id) =>
                {
                    continue;
                }
                (DesiredState::Shutdown | DesiredState::Remove, _) => TaskPhase::Shutdown,
                (_, TaskPhase::Preparing) if behavior == Behavior::Hangs => continue,
                (_, TaskPhase::Preparing)
                    if behavior == Behavior::ImageMissing
                        && now.since(status.since) < PULL_FAILURE_DELAY =>
                {
                    continue;
                }
                (_, TaskPhase::Preparing) if behavior == Behavior::ImageMissing => {
                    TaskPhase::Failed
                }
                (_, phase) if phase < TaskPhase::Preparing => TaskPhase::Preparing,
                (_, TaskPhase::Preparing) => TaskPhase::Ready,
                (DesiredState::Running, TaskPhase::Ready) => TaskPhase::Starting,
                (DesiredState::Running, TaskPhase::Starting)
                    if behavior == Behavior::NeverServes =>
                {
                    continue;
                }
                (DesiredState::Running, TaskPhase::Starting) if behavior == Behavior::Crashes => {
                    TaskPhase::Failed
                }
                (DesiredState::Running, TaskPhase::Starting)
                    if behavior == Behavior::CompletesAtOnce =>
                {
                    TaskPhase::Complete
                }
                (DesiredState::Running, TaskPhase::Starting) => TaskPhase::Running,
                (DesiredState::Running, TaskPhase::Running) if behavior == Behavior::Completes => {
                    TaskPhase::Complete
                }
                (DesiredState::Running, TaskPhase::Running)
                    if behavior == Behavior::FailsPermanently =>
                {
                    TaskPhase::Failed
                }
                _ => continue,
            };
            if next == TaskPhase::Starting && task.run.is_some() {
                self.runs.started.push(task.id);
            }
            status.phase = next;
            status.since = now;
            if behavior != Behavior::Crashes && status.has_ended() {
                status.will_not_restart = true;
            }
            if next == TaskPhase::Failed {
                status.error = "task: non-zero exit (1)".into();
            }
        }
    }

    fn run_ticks(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.reconcile_and_apply();
            self.step_workers();
            self.placement
                .volumes
                .append(&mut self.placement.uncommitted);
            self.runs.commit();
            self.mono = self.mono + TICK;
        }
        self.reconcile_and_apply();
    }

    fn run_until(&mut self, description: &str, mut condition: impl FnMut(&Self) -> bool) {
        for _ in 0..2_000 {
            if condition(self) {
                return;
            }
            self.run_ticks(1);
        }
        panic!(
            "timed out waiting for: {description}; {:?}\n{:#?}",
            self.rollout, self.tasks
        );
    }

    fn serving(&self) -> Vec<&Task> {
        self.tasks
            .values()
            .filter(|t| t.desired.is_live() && self.is_serving(t))
            .collect()
    }

    fn serving_count(&self, revision: RevisionId) -> usize {
        self.serving()
            .iter()
            .filter(|t| t.revision == revision)
            .count()
    }

    fn rollout_state(&self) -> Option<RolloutState> {
        self.rollout.as_ref().map(|r| r.state)
    }

    /// Returns the leader's verdict on the current revision.
    fn verdict(&self) -> RolloutVerdict {
        match &self.progress {
            Some(progress) if progress.is_about(&self.service) => progress.rollout.clone(),
            _ => RolloutVerdict::InProgress,
        }
    }

    /// Runs until the current revision is no longer in progress, and returns the verdict.
    fn run_to_verdict(&mut self) -> RolloutVerdict {
        self.run_until("a verdict", |harness| {
            harness.verdict() != RolloutVerdict::InProgress
        });
        self.verdict()
    }

    fn fail_task(&mut self, task: TaskId) {
        let status = self.status.get_mut(&task).unwrap();
        status.phase = TaskPhase::Failed;
        status.error = "task: non-zero exit (1)".into();
    }

    fn node(&mut self, node: NodeId) -> &mut NodeInfo {
        self.nodes.get_mut(&node).unwrap()
    }

    fn run_for(&mut self, duration: Duration) {
        self.run_ticks((duration.as_millis() / TICK.as_millis()) as u32);
    }

    /// Returns the number of serving tasks on each node, in the order of the node ids.
    fn distribution(&self) -> Vec<usize> {
        self.nodes
            .keys()
            .map(|node| {
                self.serving()
                    .iter()
                    .filter(|task| task.node == Some(*node))
                    .count()
            })
            .collect()
    }

    fn change_leader(&mut self) {
        self.orchestrator = Orchestrator::default();
    }
}

impl Records for Harness {
    fn services(&self) -> Box<dyn Iterator<Item = &Service> + '_> {
        Box::new([&self.service].into_iter().chain(self.runs.jobs.values()))
    }

    fn service(&self, id: ServiceId) -> Option<&Service> {
        self.services().find(|service| service.id == id)
    }

    fn rollout(&self, id: ServiceId) -> Option<&Rollout> {
        self.rollout.as_ref().filter(|_| id == self.service.id)
    }

    fn progress(&self, id: ServiceId) -> Option<&Progress> {
        if id == self.service.id {
            self.progress.as_ref()
        } else {
            self.runs.progress.get(&id)
        }
    }

    fn canary_command(&self, _: ServiceId) -> Option<&CanaryCommand> {
        self.command.as_ref()
    }

    fn moves(&self, id: ServiceId) -> Option<&Moves> {
        (id == self.service.id).then_some(&self.placement.moves)
    }

    fn runs_owned_by(&self, owner: ServiceId) -> Box<dyn Iterator<Item = &JobRuns> + '_> {
        let all = self.runs.committed.values();
        Box::new(all.filter(move |runs| runs.owner == owner))
    }

    fn tasks(&self, filter: TaskFilter) -> Box<dyn Iterator<Item = &Task> + '_> {
        Box::new(self.tasks.values().filter(move |task| match filter {
            TaskFilter::All => true,
            TaskFilter::Service(service) => task.service == service,
            TaskFilter::Slot(service, slot) => task.service == service && task.slot == slot,
            TaskFilter::Node(node) => task.node == Some(node),
        }))
    }

    fn task(&self, id: TaskId) -> Option<&Task> {
        self.tasks.get(&id)
    }

    fn status(&self, task: &Task) -> Option<&TaskStatus> {
        self.status.get(&task.id)
    }

    fn volumes(&self) -> Box<dyn Iterator<Item = &VolumeBinding> + '_> {
        Box::new(self.placement.volumes.values())
    }

    fn volume(&self, name: &str) -> Option<&VolumeBinding> {
        self.placement.volumes.get(name)
    }

    fn bindings(&self) -> &dyn Bindings {
        self
    }

    fn is_template(&self, _: &FileRef) -> bool {
        false
    }
}

impl Bindings for Harness {
    fn is_bound(&self, volume: &str) -> bool {
        self.placement.volumes.contains_key(volume)
    }

    fn anonymous_volumes(&self, service: &str) -> BTreeSet<String> {
        let names: BTreeSet<String> = self.placement.volumes.keys().cloned().collect();
        names.anonymous_volumes(service)
    }
}

fn crashes_unless_tag_1(tag: &str) -> Behavior {
    if tag == "1" {
        Behavior::Serves
    } else {
        Behavior::Crashes
    }
}

/// Returns a spec with default policies. `container` and `task` add fields to the container spec and
/// to the task template.
fn spec_with(
    replicas: u32,
    mut container: serde_json::Value,
    mut task: serde_json::Value,
) -> ServiceSpec {
    container
        .as_object_mut()
        .unwrap()
        .entry("Image")
        .or_insert("web:1".into());
    task["ContainerSpec"] = container;
    parse(&json!({"Name": "web", "TaskTemplate": task, "Mode": {"Replicated": {"Replicas": replicas}}}).to_string())
        .unwrap()
}

fn with_volume(source: &str, tag: &str) -> serde_json::Value {
    json!({"Image": format!("web:{tag}"), "Mounts": [{"Type": "volume", "Source": source, "Target": "/d"}]})
}
