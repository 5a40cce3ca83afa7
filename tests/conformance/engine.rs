//! Conformance suite for engine drivers. Operations are idempotent, errors contain the engine's
//! message, and each container list reflects all operations that completed before it.

use peer_model::engine::{
    ContainerPlan, ContainerState, EngineEvent, EngineOp, Health, ObservedContainer, OpError, OpId,
};
use peer_model::ids::{NodeId, PublicId, ServiceId, TaskId};
use peer_model::spec::template::TemplateContext;
use peer_model::spec::{ContainerSpec, Healthcheck, Placement, Resources, RestartPolicy, TaskSpec};
use peer_model::tasks::Slot;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The port on which the test images listen.
pub const PORT: u16 = 5000;
/// A timeout that no operation in this suite should reach.
pub const LONG_TIMEOUT: Duration = Duration::from_secs(30);

/// The test images for the engine under test.
#[derive(Debug, Clone)]
pub struct Images {
    /// Serves on [`PORT`] and exits with code 0 immediately on SIGTERM.
    pub ok: String,
    /// Exits soon after it starts.
    pub crashing: String,
    /// No registry has this image.
    pub missing: String,
    /// A fragment of the error message for [`Self::missing`].
    pub missing_error: String,
    /// Passes its health check.
    pub healthy: CheckedImage,
    /// Fails its health check.
    pub unhealthy: CheckedImage,
}

/// An image and a health check to run in its containers.
#[derive(Debug, Clone)]
pub struct CheckedImage {
    pub image: String,
    pub check: Healthcheck,
}

/// The engine driver under test.
pub trait EngineDriver {
    /// Starts an operation.
    fn submit(&mut self, op: OpId, operation: EngineOp);
    /// Waits for the next event.
    fn next(&mut self) -> EngineEvent;
    /// Makes the engine unreachable, or reachable again.
    fn set_outage(&mut self, down: bool);
    /// Returns the images that this engine can run.
    fn images(&self) -> Images;
    /// Returns a task id that no earlier test has used.
    fn new_task(&mut self) -> TaskId;
}

/// Returns a minimal container configuration.
pub fn plan(task: TaskId, image: &str) -> ContainerPlan {
    let container = ContainerSpec {
        image: image.to_owned(),
        ..Default::default()
    };
    let spec = TaskSpec {
        container,
        resources: Resources::default(),
        restart: RestartPolicy::default(),
        placement: Placement::default(),
        log_driver: None,
        force_update: 0,
    };

    ContainerPlan {
        name: format!("web.1.{task}"),
        service: ServiceId::from_u128(7),
        task,
        attempt: 0,
        labels: BTreeMap::from([("com.docker.swarm.task.name".to_owned(), "web.1".to_owned())]),
        spec: Arc::new(spec),
        hostname: None,
        env: Vec::new(),
        host_ports: Vec::new(),
        files: Vec::new(),
        networks: Vec::new(),
        hidden_hostnames: Default::default(),
        stdin_once: false,
        keeps_anonymous_volumes: false,
        context: TemplateContext {
            service_id: PublicId::from_u128(7),
            service_name: "web".to_owned(),
            service_labels: BTreeMap::new(),
            node_id: NodeId::from_u128(8),
            node_hostname: "n1".to_owned(),
            node_os: "linux".to_owned(),
            node_arch: "x86_64".to_owned(),
            task_id: task,
            task_name: format!("web.1.{task}"),
            slot: Slot::Replica(1),
        },
    }
}

/// Returns a health check that runs `test` at short intervals.
pub fn healthcheck(test: &[&str]) -> Healthcheck {
    Healthcheck {
        test: test.iter().map(|arg| (*arg).to_owned()).collect(),
        interval: Duration::from_millis(300),
        timeout: Duration::from_secs(5),
        retries: 2,
        ..Default::default()
    }
}

/// Returns the exit code of an exited container.
pub fn exit_code(state: &ContainerState) -> Option<i64> {
    match state {
        ContainerState::Exited { code, .. } => Some(*code),
        _ => None,
    }
}

/// Returns the health of a running container.
pub fn health(state: &ContainerState) -> Option<Health> {
    match state {
        ContainerState::Running { health } => Some(*health),
        _ => None,
    }
}

/// A driver whose engine is reachable, with helpers that run operations to completion.
struct Harness<'a, D> {
    driver: &'a mut D,
    images: Images,
    op_count: u64,
    /// The latest container list.
    observed: Vec<ObservedContainer>,
    /// The number of lists received.
    list_count: u64,
}

impl<'a, D: EngineDriver> Harness<'a, D> {
    fn new(driver: &'a mut D) -> Self {
        let images = driver.images();
        let mut harness = Self {
            driver,
            images,
            op_count: 0,
            observed: Vec::new(),
            list_count: 0,
        };
        harness.expect_reachable();
        harness
    }

    /// Expects `Reachable`, followed directly by a container list.
    fn expect_reachable(&mut self) {
        match self.driver.next() {
            EngineEvent::Reachable(info) => {
                assert!(
                    !info.version.is_empty() && info.nano_cpus > 0 && info.memory_bytes > 0,
                    "{info:?}"
                );
            }
            other => panic!("expected Reachable, got {other:?}"),
        }

        match self.driver.next() {
            EngineEvent::Observed(containers) => self.observed = containers,
            other => panic!("expected a container list directly after Reachable, got {other:?}"),
        }
    }

    fn submit(&mut self, operation: EngineOp) -> OpId {
        self.op_count += 1;
        self.driver.submit(OpId(self.op_count), operation);
        OpId(self.op_count)
    }

    /// Processes one event. Returns it if it is the result of an operation.
    fn step(&mut self) -> Option<(OpId, Result<(), OpError>)> {
        match self.driver.next() {
            EngineEvent::Done { op, result } => return Some((op, result)),
            EngineEvent::Observed(containers) => {
                self.observed = containers;
                self.list_count += 1;
            }
            EngineEvent::Changed(changes) => {
                self.observed
                    .retain(|container| !changes.contains_key(&container.task));
                self.observed.extend(changes.into_values().flatten());
                self.list_count += 1;
            }
            // This hint is optional, and a list confirms it.
            EngineEvent::ProcessExited { .. } => {}
            other => panic!("unexpected event: {other:?}"),
        }
        None
    }

    /// Runs an operation to completion. No other operation may be in progress.
    fn run(&mut self, operation: EngineOp) -> Result<(), OpError> {
        let op = self.submit(operation);
        loop {
            if let Some((done, result)) = self.step() {
                assert_eq!(done, op, "result of an unexpected operation");
                return result;
            }
        }
    }

    fn plan(&mut self, image: &str) -> ContainerPlan {
        plan(self.driver.new_task(), image)
    }

    fn plan_with_healthcheck(&mut self, checked: &CheckedImage) -> ContainerPlan {
        let mut plan = self.plan(&checked.image);
        Arc::make_mut(&mut plan.spec).container.healthcheck = Some(checked.check.clone());
        plan
    }

    fn pull(&mut self, image: &str) {
        self.run(EngineOp::Pull {
            image: image.to_owned(),
            auth: None,
        })
        .unwrap();
    }

    fn create(&mut self, plan: &ContainerPlan) -> Result<(), OpError> {
        self.run(EngineOp::Create(Box::new(plan.clone())))
    }

    fn start(&mut self, plan: &ContainerPlan) -> Result<(), OpError> {
        self.run(EngineOp::Start {
            name: plan.name.clone(),
        })
    }

    fn pull_and_start(&mut self, plan: &ContainerPlan) {
        self.pull(&plan.spec.container.image);
        self.create(plan).unwrap();
        self.start(plan).unwrap();
    }

    fn stop(
        &mut self,
        plan: &ContainerPlan,
        signal: Option<&str>,
        grace: Duration,
    ) -> Result<(), OpError> {
        self.run(EngineOp::Stop {
            name: plan.name.clone(),
            signal: signal.map(str::to_owned),
            grace,
        })
    }

    fn remove(&mut self, plan: &ContainerPlan) -> Result<(), OpError> {
        self.run(EngineOp::Remove {
            name: plan.name.clone(),
        })
    }

    fn probe(&mut self, plan: &ContainerPlan, port: u16, within: Duration) -> Result<(), OpError> {
        self.run(EngineOp::Probe {
            name: plan.name.clone(),
            ports: [port].into(),
            timeout: within,
        })
    }

    /// Requests a fresh container list. The list must arrive before the operation's result.
    fn list(&mut self) -> Vec<ObservedContainer> {
        let before = self.list_count;
        self.run(EngineOp::List).unwrap();
        assert!(
            self.list_count > before,
            "the List operation completed before its list arrived"
        );
        self.observed.clone()
    }

    fn find(&mut self, plan: &ContainerPlan) -> Option<ObservedContainer> {
        self.list().into_iter().find(|c| c.name == plan.name)
    }

    fn state(&mut self, plan: &ContainerPlan) -> Option<ContainerState> {
        self.find(plan).map(|c| c.state)
    }

    /// Waits until the driver reports a matching state without a `List` request.
    fn await_state(
        &mut self,
        plan: &ContainerPlan,
        predicate: impl Fn(&ContainerState) -> bool,
    ) -> ContainerState {
        loop {
            let container = self.observed.iter().find(|c| c.name == plan.name);
            if let Some(container) = container
                && predicate(&container.state)
            {
                return container.state.clone();
            }

            assert_eq!(self.step(), None, "result of an unexpected operation");
        }
    }
}

/// Runs a container from pull to removal and repeats each operation.
pub fn container_lifecycle_operations_are_idempotent(driver: &mut impl EngineDriver) {
    let mut harness = Harness::new(driver);
    let plan = harness.plan(&harness.images.ok.clone());
    harness.pull(&plan.spec.container.image);
    harness.create(&plan).unwrap();
    harness.create(&plan).expect("create should be idempotent");
    let containers = harness.list();

    assert_eq!(containers.len(), 1, "{containers:?}");
    assert_eq!(
        (
            containers[0].task,
            containers[0].attempt,
            &containers[0].state
        ),
        (plan.task, 0, &ContainerState::Created)
    );

    harness.start(&plan).unwrap();
    harness.start(&plan).expect("start should be idempotent");
    harness.probe(&plan, PORT, LONG_TIMEOUT).unwrap();
    let running = harness.find(&plan).unwrap();
    assert_eq!(health(&running.state), Some(Health::None));
    assert!(
        running.pid.is_some_and(|pid| pid > 0) && running.address.is_some(),
        "{running:?}"
    );

    harness.stop(&plan, None, LONG_TIMEOUT).unwrap();
    let stopped = harness.find(&plan).unwrap();
    assert_eq!(
        exit_code(&stopped.state),
        Some(0),
        "the list after a stop shows the exit: {stopped:?}"
    );
    assert_eq!((stopped.pid, stopped.address), (None, None));
    harness
        .stop(&plan, None, LONG_TIMEOUT)
        .expect("stop should be idempotent");

    harness.remove(&plan).unwrap();
    harness.remove(&plan).expect("remove should be idempotent");
    harness
        .stop(&plan, None, LONG_TIMEOUT)
        .expect("stopping a removed container should succeed");
    assert_eq!(harness.list(), []);
    assert!(matches!(harness.start(&plan), Err(OpError::Refused(_))));
}

/// Pulling or creating a missing image fails with the engine's message.
pub fn missing_image_fails_with_engine_message(driver: &mut impl EngineDriver) {
    let mut harness = Harness::new(driver);
    let image = harness.images.missing.clone();
    let expected = harness.images.missing_error.clone();

    let error = harness
        .run(EngineOp::Pull {
            image: image.clone(),
            auth: None,
        })
        .unwrap_err();
    assert!(
        matches!(&error, OpError::Refused(message) if message.contains(&expected)),
        "{error:?}"
    );

    let plan = harness.plan(&image);
    let error = harness.create(&plan).unwrap_err();
    assert!(
        matches!(&error, OpError::Refused(message) if message.contains("No such image")),
        "{error:?}"
    );
    assert_eq!(harness.list(), []);
}

/// A container that exits is reported with its exit code, its probe fails, and it never runs again.
pub fn crash_is_reported_with_exit_code(driver: &mut impl EngineDriver) {
    let mut harness = Harness::new(driver);
    let plan = harness.plan(&harness.images.crashing.clone());
    harness.pull_and_start(&plan);

    let error = harness.probe(&plan, PORT, LONG_TIMEOUT).unwrap_err();
    let state = harness.await_state(&plan, |state| exit_code(state).is_some());
    let expected = format!("exited with {}", exit_code(&state).unwrap());
    assert!(
        matches!(&error, OpError::Refused(message) if message.contains(&expected)),
        "{error:?}, not {expected}"
    );

    let exited = harness.state(&plan);
    harness.start(&plan).unwrap();
    assert_eq!(harness.state(&plan), exited, "it has run again");

    harness.remove(&plan).unwrap();
}

/// SIGKILL and removal both end a running container.
pub fn sigkill_and_removal_end_a_running_container(driver: &mut impl EngineDriver) {
    let mut harness = Harness::new(driver);
    let image = harness.images.ok.clone();
    let killed = harness.plan(&image);
    let removed = harness.plan(&image);
    harness.pull_and_start(&killed);
    harness.pull_and_start(&removed);

    harness
        .stop(&killed, Some("SIGKILL"), LONG_TIMEOUT)
        .unwrap();
    assert_eq!(
        harness.state(&killed).as_ref().and_then(exit_code),
        Some(137)
    );

    harness.remove(&removed).unwrap();
    let remaining: Vec<String> = harness.list().into_iter().map(|c| c.name).collect();
    assert_eq!(remaining, std::slice::from_ref(&killed.name));
    harness.remove(&killed).unwrap();
}

/// A slow operation on one container does not delay operations on another.
pub fn operations_on_different_containers_run_concurrently(driver: &mut impl EngineDriver) {
    let mut harness = Harness::new(driver);
    let image = harness.images.ok.clone();
    let closed_port = 1;
    let slow = harness.plan(&image);
    let other = harness.plan(&image);
    harness.pull_and_start(&slow);

    let probe = harness.submit(EngineOp::Probe {
        name: slow.name.clone(),
        ports: [closed_port].into(),
        timeout: LONG_TIMEOUT * 4,
    });
    let create = harness.submit(EngineOp::Create(Box::new(other.clone())));
    let first = loop {
        if let Some((op, result)) = harness.step() {
            result.unwrap();
            break op;
        }
    };
    assert_eq!(first, create, "the probe ({probe:?}) delayed the create");

    let removal = harness.submit(EngineOp::Remove {
        name: slow.name.clone(),
    });
    let mut results = BTreeMap::new();
    while results.len() < 2 {
        if let Some((op, result)) = harness.step() {
            results.insert(op, result);
        }
    }

    assert_eq!(results.remove(&removal), Some(Ok(())));
    assert!(
        matches!(results.remove(&probe), Some(Err(OpError::Refused(_)))),
        "the probe fails when its container is removed"
    );
    harness.remove(&other).unwrap();
}

/// A probe reports the closed ports at its timeout, or as soon as another port is open.
pub fn probe_of_closed_port_times_out(driver: &mut impl EngineDriver) {
    let mut harness = Harness::new(driver);
    let plan = harness.plan(&harness.images.ok.clone());
    harness.pull_and_start(&plan);

    let error = harness
        .probe(&plan, 1, Duration::from_millis(300))
        .unwrap_err();
    assert_eq!(error, OpError::PortsClosed([1].into()));

    for timeout in [LONG_TIMEOUT * 4, Duration::ZERO] {
        let result = harness.run(EngineOp::Probe {
            name: plan.name.clone(),
            ports: [1, PORT].into(),
            timeout,
        });
        assert_eq!(result, Err(OpError::PortsClosed([1].into())));
    }

    harness.remove(&plan).unwrap();
    assert!(matches!(
        harness.probe(&plan, PORT, LONG_TIMEOUT),
        Err(OpError::Refused(_))
    ));
}

/// The results of health checks appear in the container list.
pub fn health_checks_are_reported(driver: &mut impl EngineDriver) {
    let mut harness = Harness::new(driver);
    let images = harness.images.clone();
    let healthy = harness.plan_with_healthcheck(&images.healthy);
    let unhealthy = harness.plan_with_healthcheck(&images.unhealthy);

    harness.pull_and_start(&healthy);
    assert_eq!(
        harness.state(&healthy).as_ref().and_then(health),
        Some(Health::Starting)
    );

    harness.pull_and_start(&unhealthy);
    harness.await_state(&healthy, |state| health(state) == Some(Health::Healthy));
    harness.await_state(&unhealthy, |state| health(state) == Some(Health::Unhealthy));

    harness.remove(&healthy).unwrap();
    harness.remove(&unhealthy).unwrap();
}

/// Creating a different attempt under an existing container name fails.
pub fn new_attempt_with_same_name_conflicts(driver: &mut impl EngineDriver) {
    let mut harness = Harness::new(driver);
    let first = harness.plan(&harness.images.ok.clone());
    let second = ContainerPlan {
        attempt: 1,
        ..first.clone()
    };
    harness.pull(&first.spec.container.image);
    harness.create(&first).unwrap();

    let error = harness.create(&second).unwrap_err();
    assert!(
        matches!(&error, OpError::Refused(message) if message.contains("already in use")),
        "{error:?}"
    );
    harness.remove(&first).unwrap();
}

/// An outage and the recovery are each reported once, and the container is listed again afterwards.
pub fn outage_is_reported_once_and_driver_recovers(driver: &mut impl EngineDriver) {
    let mut harness = Harness::new(driver);
    let plan = harness.plan(&harness.images.ok.clone());
    harness.pull_and_start(&plan);
    harness.await_state(&plan, |state| health(state).is_some());

    harness.driver.set_outage(true);
    loop {
        match harness.driver.next() {
            EngineEvent::Unreachable(_) => break,
            EngineEvent::Observed(_) | EngineEvent::Changed(_) => {}
            other => panic!("{other:?}"),
        }
    }

    let op = harness.submit(EngineOp::Start {
        name: plan.name.clone(),
    });
    match harness.driver.next() {
        EngineEvent::Done {
            op: completed,
            result: Err(OpError::Unreachable(_)),
        } => assert_eq!(completed, op),
        other => panic!("expected an Unreachable error, got {other:?}"),
    }

    harness.driver.set_outage(false);
    harness.expect_reachable();
    assert!(
        harness
            .observed
            .iter()
            .any(|c| c.name == plan.name && health(&c.state).is_some()),
        "{:?}",
        harness.observed
    );

    harness.remove(&plan).unwrap();
    harness.list_count = 0;
    assert_eq!(harness.list(), []);
}
