//! Test harness for the executor, with a fake engine on virtual time.

mod chaos;
mod failures;
mod fake_engine;
mod fencing;
mod lifecycle;
mod readiness;
mod shutdown;

use super::*;
use fake_engine::FakeEngine;
use peer_model::ids::{ClusterId, NodeId, PublicId, ServiceId};
use peer_model::invariants;
use peer_model::limits::DRAIN_GRACE;
use peer_model::record::{Hlc, RevisionId};
use peer_model::spec::ServiceSpec;
use peer_model::spec::*;
use peer_model::tasks::Task;
use peer_model::tasks::{DesiredState, Slot, TaskPhase};
use peer_model::time::WallTime;
use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) const LOCAL_NODE: NodeId = NodeId::from_u128(7);
pub(super) const OWNER: ContainerOwner = ContainerOwner {
    cluster: ClusterId::from_u128(1),
    node: LOCAL_NODE,
};
/// The wall-clock time at which the monotonic clock is zero.
const EPOCH_MS: u64 = 1_700_000_000_000;

pub(super) fn task_id(n: u128) -> TaskId {
    TaskId::from_u128(n)
}

pub(super) fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

pub(super) fn spec() -> ServiceSpec {
    ServiceSpec {
        name: "web".to_owned(),
        labels: BTreeMap::new(),
        mode: Mode::Replicated(1),
        task: TaskSpec {
            container: ContainerSpec {
                image: "web:1".to_owned(),
                ..ContainerSpec::default()
            },
            resources: Resources::default(),
            restart: RestartPolicy::default(),
            placement: Placement::default(),
            log_driver: None,
            force_update: 0,
        },
        update: UpdateConfig::default(),
        rollback: UpdateConfig::default(),
        ports: Vec::new(),
        routes: Vec::new(),
        endpoint_mode: peer_model::spec::EndpointMode::Vip,
        canary: None,
        schedule: None,
        backup: None,
        pre_start: None,
    }
}

pub(super) fn publishing(port: u16) -> ServiceSpec {
    let ingress = PublishedPort {
        name: String::new(),
        protocol: Protocol::Tcp,
        target: port,
        published: 80,
        mode: PublishMode::Ingress,
    };
    ServiceSpec {
        ports: vec![ingress],
        ..spec()
    }
}

pub(super) fn assignment(id: u128, desired: DesiredState, spec: ServiceSpec) -> Assignment {
    Assignment {
        service_id: PublicId::from_u128(5),
        task: Task {
            id: task_id(id),
            service: ServiceId::from_u128(5),
            slot: Slot::Replica(3),
            node: Some(LOCAL_NODE),
            revision: RevisionId {
                hlc: Hlc(1),
                author: LOCAL_NODE,
            },
            desired,
            created: WallTime(EPOCH_MS),
            updated: WallTime(EPOCH_MS),
            replaces: None,
            in_rollout: false,
            is_provisional: false,
            is_canary: false,
            is_evicted: false,
            run: None,
            message: String::new(),
            addresses: Default::default(),
            reason: Default::default(),
        },
        service_name: spec.name.clone(),
        ingress: spec.ports.iter().any(|p| p.mode == PublishMode::Ingress),
        readiness: ReadinessPorts::new(&spec.ports, spec.route_targets(), std::iter::empty()),
        spec: Some(Arc::new(spec)),
        auth: None,
        files: Vec::new(),
        networks: Vec::new(),
        volumes: Vec::new(),
        create_blocked: None,
        start_blocked: None,
        stored_status: None,
        anonymous_volumes: crate::AnonymousVolumes::Disposable,
        earlier_volumes: Default::default(),
        volume_owner: None,
    }
}

/// An executor with a fake engine and a virtual clock. Checks every output against the invariants.
struct Harness {
    pub executor: Executor,
    pub engine: FakeEngine,
    pub mono: MonoTime,
    pub assignments: BTreeMap<TaskId, Assignment>,
    /// The stored statuses. They survive an agent restart.
    pub stored_statuses: BTreeMap<TaskId, TaskStatus>,
    pub removed_tasks: BTreeSet<TaskId>,
    pub statuses: Vec<TaskStatus>,
    pub ops: Vec<(MonoTime, EngineOp)>,
    pub deregistrations: Vec<(MonoTime, TaskId)>,
    pub drains: Vec<(MonoTime, TaskId)>,
    pub engine_states: Vec<EngineState>,
    /// The start of the current generation of the agent.
    agent_started_at: MonoTime,
    /// The previous value of each stored status, used to simulate a lost write.
    previous_statuses: BTreeMap<TaskId, Option<TaskStatus>>,
    /// Whether routes, deregistration and draining are confirmed immediately.
    pub auto_confirm_routing: bool,
    next_first_op_id: u64,
    /// The addresses as of each task's last [`Output::AddressChanged`].
    addresses: BTreeMap<TaskId, Option<IpAddr>>,
}

impl Harness {
    /// Creates a harness with a reachable engine and no containers.
    pub fn new() -> Self {
        let mut harness = Self::disconnected();
        harness.engine.connect(harness.mono);
        harness.run(Duration::from_millis(1));
        harness
    }

    /// Creates a harness whose engine has not been reached yet.
    pub fn disconnected() -> Self {
        let mono = MonoTime(1_000_000);
        Self {
            executor: Executor::new(OWNER, "host7".to_owned(), 0, mono),
            engine: FakeEngine::default(),
            mono,
            assignments: BTreeMap::new(),
            stored_statuses: BTreeMap::new(),
            removed_tasks: BTreeSet::new(),
            statuses: Vec::new(),
            ops: Vec::new(),
            deregistrations: Vec::new(),
            drains: Vec::new(),
            engine_states: Vec::new(),
            agent_started_at: mono,
            previous_statuses: BTreeMap::new(),
            auto_confirm_routing: true,
            next_first_op_id: 1 << 32,
            addresses: BTreeMap::new(),
        }
    }

    pub fn now(&self) -> Now {
        Now {
            mono: self.mono,
            wall: WallTime(EPOCH_MS + self.mono.0 / 1_000),
        }
    }

    pub fn assign(&mut self, assignment: Assignment) {
        self.assignments
            .insert(assignment.task.id, assignment.clone());
        self.executor.assign(assignment, self.now());
        self.process_outputs();
    }

    pub fn set_desired(&mut self, id: u128, desired: DesiredState) {
        let mut assignment = self.assignments[&task_id(id)].clone();
        assignment.task.desired = desired;
        self.assign(assignment);
    }

    pub fn remove_task(&mut self, id: u128) {
        self.removed_tasks.insert(task_id(id));
        self.assignments.remove(&task_id(id));
        self.stored_statuses.remove(&task_id(id));
        self.executor.remove_task(task_id(id), self.now());
        self.process_outputs();
    }

    pub fn confirm_routes(&mut self, id: u128) {
        self.executor.handle_routes_applied(task_id(id), self.now());
        self.process_outputs();
    }

    pub fn confirm_deregistered(&mut self, id: u128) {
        self.executor
            .handle_deregistered(task_id(id), DRAIN_GRACE, self.now());
        self.process_outputs();
    }

    pub fn confirm_drained(&mut self, id: u128) {
        self.executor.handle_drained(task_id(id), self.now());
        self.process_outputs();
    }

    /// Restarts the agent. Responses to the previous agent's operations are lost.
    pub fn restart_agent(&mut self) {
        self.executor = Executor::new(OWNER, "host7".to_owned(), self.next_first_op_id, self.mono);
        self.next_first_op_id += 1 << 32;
        self.addresses.clear();
        self.agent_started_at = self.mono;
        self.engine.agent_died();
        for (task, assignment) in self.assignments.clone() {
            let stored_status = self.stored_statuses.get(&task).cloned();
            self.executor.assign(
                Assignment {
                    stored_status,
                    ..assignment
                },
                self.now(),
            );
        }
        if self.engine.up {
            self.engine.connect(self.mono);
        }
        self.process_outputs();
    }

    /// Reverts the task's last stored status, as if the agent had died before the write was
    /// durable.
    pub fn lose_last_status(&mut self, id: u128) {
        match self.previous_statuses.remove(&task_id(id)) {
            Some(Some(old)) => _ = self.stored_statuses.insert(task_id(id), old),
            Some(None) => _ = self.stored_statuses.remove(&task_id(id)),
            None => {}
        }
    }

    pub fn run(&mut self, time: Duration) {
        let end = self.mono + time;
        self.process_outputs();
        loop {
            let next = [self.executor.deadline(), self.engine.next_event_time()]
                .into_iter()
                .flatten()
                .min();
            let Some(next) = next.filter(|at| *at <= end) else {
                break;
            };
            self.mono = self.mono.max(next);
            if self
                .engine
                .next_event_time()
                .is_some_and(|at| at <= self.mono)
            {
                let Some(event) = self.engine.poll_event(self.mono) else {
                    continue;
                };
                self.handle_engine(event);
            } else {
                self.executor.handle_deadline(self.now());
                assert!(
                    self.executor.deadline().is_none_or(|at| at > self.mono),
                    "the deadline is still due after it was handled"
                );
            }
            self.process_outputs();
        }
        self.mono = end;
    }

    /// Passes an event to the executor, with every other listing as a difference. After a listing,
    /// asserts that the tasks that the executor skipped have nothing to do.
    fn handle_engine(&mut self, event: EngineEvent) {
        let is_later_listing =
            matches!(event, EngineEvent::Observed(_)) && self.executor.containers_listed;
        let watchers = self.executor.index.listing_watchers().clone();
        let before = self.executor.containers.clone();
        let event = match event {
            EngineEvent::Observed(containers)
                if is_later_listing && self.executor.listing_count.is_multiple_of(2) =>
            {
                let mut last = LastListing::default();
                last.replace(before.values().flat_map(BTreeMap::values).cloned());
                EngineEvent::Changed(last.replace(containers))
            }
            event => event,
        };
        self.executor.handle_engine(event, self.now());
        let due = self.executor.index.due(self.mono);
        let is_skipped = |task: &TaskId| {
            !watchers.contains(task)
                && !due.contains(task)
                && before.get(task) == self.executor.containers.get(task)
        };
        let skipped: Vec<_> = self
            .executor
            .tasks
            .keys()
            .copied()
            .filter(|t| is_later_listing && is_skipped(t))
            .collect();
        for task in skipped {
            let progress = |executor: &Executor| {
                let state = executor
                    .tasks
                    .get(&task)
                    .map(|machine| (machine.step, machine.needs_listing()));
                (state, executor.outbox.queue.len())
            };
            let before = progress(&self.executor);
            self.executor
                .advance(task, self.now(), TaskMachine::handle_listing);
            assert_eq!(
                progress(&self.executor),
                before,
                "the listing should have advanced task {task}"
            );
        }
    }

    /// Asserts that the indexes match a scan of all tasks.
    fn check_indexes(&self) {
        let Executor {
            tasks,
            containers,
            index,
            orphans,
            ..
        } = &self.executor;
        assert_eq!(
            index.next_timer(),
            tasks
                .values()
                .filter_map(|machine| machine.next_timer())
                .min()
        );
        assert_eq!(
            index.needs_listing(),
            tasks.values().any(|machine| machine.needs_listing())
        );
        assert!(
            orphans
                .iter()
                .eq(containers.keys().filter(|task| !tasks.contains_key(task)))
        );
        for task in tasks.keys().chain(self.addresses.keys()) {
            assert_eq!(
                self.addresses.get(task).copied().flatten(),
                self.executor.address(*task)
            );
        }
    }

    fn process_outputs(&mut self) {
        while let Some(output) = self.executor.poll_output() {
            match output {
                Output::Status(status) => self.record(status),
                Output::Engine { op, operation } => {
                    self.check_stop(&operation);
                    self.ops.push((self.mono, operation.clone()));
                    self.engine.submit(op, operation, self.mono);
                }
                Output::AwaitRoutes(task) => {
                    if self.auto_confirm_routing {
                        self.executor.handle_routes_applied(task, self.now());
                    }
                }
                Output::Deregister(task) => {
                    self.deregistrations.push((self.mono, task));
                    if self.auto_confirm_routing {
                        self.executor
                            .handle_deregistered(task, DRAIN_GRACE, self.now());
                    }
                }
                Output::AwaitDrained { task, .. } => {
                    self.drains.push((self.mono, task));
                    if self.auto_confirm_routing {
                        self.executor.handle_drained(task, self.now());
                    }
                }
                Output::EngineState { state, .. } => self.engine_states.push(state),
                Output::AddressChanged(task) => {
                    _ = self.addresses.insert(task, self.executor.address(task))
                }
            }
        }
        self.check_indexes();
    }

    /// Asserts that a serving task with a published port is deregistered and drained before it is
    /// stopped.
    fn check_stop(&self, operation: &EngineOp) {
        let EngineOp::Stop { .. } = operation else {
            return;
        };
        let Some((task, assignment)) =
            fake_engine::task_of(operation).and_then(|task| self.assignments.get_key_value(&task))
        else {
            return;
        };
        let is_routed = |status: &TaskStatus| match status.phase {
            TaskPhase::Starting => status
                .open_ports
                .as_ref()
                .is_some_and(|open| !open.is_empty()),
            phase => phase == TaskPhase::Running,
        };
        if assignment.ingress && is_routed(&self.stored_statuses[task]) {
            let was_requested = |list: &[(MonoTime, TaskId)]| {
                list.iter().any(|(at, requested_task)| {
                    requested_task == task && *at >= self.agent_started_at
                })
            };
            assert!(
                assignment.task.must_stop() || self.executor.is_shutting_down,
                "stopped although the leader has not ordered it"
            );
            assert!(
                was_requested(&self.deregistrations) && was_requested(&self.drains),
                "stopped while other nodes may still route to it"
            );
        }
    }

    fn record(&mut self, status: TaskStatus) {
        assert!(
            self.assignments.contains_key(&status.task),
            "published a status for a removed task"
        );
        if let Some(old) = self.stored_statuses.get(&status.task) {
            assert!(
                invariants::status_moves_forward(old, &status),
                "{old:?} to {status:?}"
            );
            assert_ne!(old, &status, "published the same status twice");
        }
        let previous = self.stored_statuses.insert(status.task, status.clone());
        self.previous_statuses.insert(status.task, previous);
        self.statuses.push(status);
    }

    // ---- Queries

    pub fn status(&self, id: u128) -> &TaskStatus {
        self.executor
            .status(task_id(id))
            .expect("the task has a status")
    }

    pub fn phase(&self, id: u128) -> TaskPhase {
        self.status(id).phase
    }

    pub fn phases(&self, id: u128) -> Vec<(u32, TaskPhase)> {
        self.statuses
            .iter()
            .filter(|s| s.task == task_id(id))
            .map(|s| (s.attempt, s.phase))
            .collect()
    }

    /// Returns the names of all operations sent so far, except listings.
    pub fn op_names(&self) -> Vec<&'static str> {
        self.ops.iter().filter_map(|(_, op)| op_name(op)).collect()
    }

    pub fn first_op_time(&self, operation: &str) -> Option<MonoTime> {
        self.ops
            .iter()
            .find(|(_, op)| op_name(op) == Some(operation))
            .map(|(at, _)| *at)
    }

    pub fn listings(&self) -> usize {
        self.ops
            .iter()
            .filter(|(_, op)| *op == EngineOp::List)
            .count()
    }

    pub fn container_name(&self, id: u128, attempt: u32) -> String {
        container_config::container_name(
            "web",
            &assignment(id, DesiredState::Running, spec()).task,
            attempt,
        )
    }

    /// Creates a harness in which task 1 is running.
    pub fn running(spec: ServiceSpec) -> Self {
        let mut harness = Self::new();
        harness.assign(assignment(1, DesiredState::Running, spec));
        harness.run(secs(1));
        assert_eq!(harness.phase(1), TaskPhase::Running);
        harness
    }
}

fn op_name(op: &EngineOp) -> Option<&'static str> {
    Some(match op {
        EngineOp::Pull { .. } => "pull",
        EngineOp::Create(_) => "create",
        EngineOp::Start { .. } => "start",
        EngineOp::Stop { .. } => "stop",
        EngineOp::Remove { .. } => "remove",
        EngineOp::Probe { .. } => "probe",
        EngineOp::List => return None,
    })
}
