//! Conformance suite for engine drivers. Operations are idempotent, errors contain the engine's
//! message, and each container list reflects all operations that completed before it.

use peer_model::engine::{
    ContainerPlan, ContainerState, EngineEvent, EngineOp, Health, ObservedContainer, OpError, OpId,
};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::spec::template::TemplateContext;
use peer_model::spec::{ContainerSpec, Healthcheck, Placement, Resources, RestartPolicy, TaskSpec};
use peer_model::task::Slot;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The port on which the test images listen.
pub const PORT: u16 = 5000;
/// A timeout that no operation in this suite should reach.
pub const LONG: Duration = Duration::from_secs(30);

/// The test images for the engine under test.
#[derive(Debug, Clone)]
pub struct Images {
    /// Serves on [`PORT`] and exits with code 0 immediately on SIGTERM.
    pub ok: String,
    /// Exits soon after it starts.
    pub bad: String,
    /// An image that no registry has, and a fragment of the expected error message.
    pub missing: (String, String),
    /// An image and a health check that passes on it.
    pub healthy: (String, Healthcheck),
    /// An image and a health check that fails on it.
    pub unhealthy: (String, Healthcheck),
}

/// The engine driver under test.
pub trait Subject {
    /// Starts an operation.
    fn submit(&mut self, op: OpId, what: EngineOp);
    /// Waits for the next event.
    fn next(&mut self) -> EngineEvent;
    /// Makes the engine unreachable, or reachable again.
    fn outage(&mut self, down: bool);
    /// Returns the images that this engine can run.
    fn images(&self) -> Images;
    /// Returns a task id that no earlier test has used.
    fn new_task(&mut self) -> TaskId;
}

/// Returns a minimal container configuration.
pub fn plan(task: TaskId, image: &str) -> ContainerPlan {
    let container = ContainerSpec { image: image.to_owned(), ..Default::default() };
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
        context: TemplateContext {
            service_id: ServiceId::from_u128(7),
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
pub fn check(test: &[&str]) -> Healthcheck {
    Healthcheck {
        test: test.iter().map(|word| (*word).to_owned()).collect(),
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
struct Trial<'a, S> {
    subject: &'a mut S,
    images: Images,
    ops: u64,
    /// The latest container list.
    observed: Vec<ObservedContainer>,
    /// The number of lists received.
    lists: u64,
}

impl<'a, S: Subject> Trial<'a, S> {
    fn begin(subject: &'a mut S) -> Self {
        let images = subject.images();
        let mut trial = Self { subject, images, ops: 0, observed: Vec::new(), lists: 0 };
        trial.comes_up();
        trial
    }

    /// Expects `Reachable`, followed directly by a container list.
    fn comes_up(&mut self) {
        match self.subject.next() {
            EngineEvent::Reachable(info) => {
                assert!(!info.version.is_empty() && info.nano_cpus > 0 && info.memory_bytes > 0, "{info:?}");
            }
            other => panic!("expected Reachable, got {other:?}"),
        }
        match self.subject.next() {
            EngineEvent::Observed(all) => self.observed = all,
            other => panic!("expected a container list directly after Reachable, got {other:?}"),
        }
    }

    fn submit(&mut self, what: EngineOp) -> OpId {
        self.ops += 1;
        self.subject.submit(OpId(self.ops), what);
        OpId(self.ops)
    }

    /// Processes one event. Returns it if it is the result of an operation.
    fn step(&mut self) -> Option<(OpId, Result<(), OpError>)> {
        match self.subject.next() {
            EngineEvent::Done { op, result } => return Some((op, result)),
            EngineEvent::Observed(all) => {
                self.observed = all;
                self.lists += 1;
            }
            other => panic!("unexpected event: {other:?}"),
        }
        None
    }

    fn run(&mut self, what: EngineOp) -> Result<(), OpError> {
        let op = self.submit(what);
        loop {
            if let Some((done, result)) = self.step() {
                assert_eq!(done, op, "result of an unexpected operation");
                return result;
            }
        }
    }

    fn plan(&mut self, image: &str) -> ContainerPlan {
        plan(self.subject.new_task(), image)
    }

    fn checked(&mut self, image: &str, check: &Healthcheck) -> ContainerPlan {
        let mut plan = self.plan(image);
        Arc::make_mut(&mut plan.spec).container.healthcheck = Some(check.clone());
        plan
    }

    fn pull(&mut self, image: &str) {
        self.run(EngineOp::Pull { image: image.to_owned(), auth: None }).unwrap();
    }

    fn create(&mut self, plan: &ContainerPlan) -> Result<(), OpError> {
        self.run(EngineOp::Create(Box::new(plan.clone())))
    }

    fn start(&mut self, plan: &ContainerPlan) -> Result<(), OpError> {
        self.run(EngineOp::Start { name: plan.name.clone() })
    }

    fn started(&mut self, plan: &ContainerPlan) {
        self.pull(&plan.spec.container.image);
        self.create(plan).unwrap();
        self.start(plan).unwrap();
    }

    fn stop(&mut self, plan: &ContainerPlan, signal: Option<&str>, grace: Duration) -> Result<(), OpError> {
        self.run(EngineOp::Stop { name: plan.name.clone(), signal: signal.map(str::to_owned), grace })
    }

    fn remove(&mut self, plan: &ContainerPlan) -> Result<(), OpError> {
        self.run(EngineOp::Remove { name: plan.name.clone() })
    }

    fn probe(&mut self, plan: &ContainerPlan, port: u16, within: Duration) -> Result<(), OpError> {
        self.run(EngineOp::Probe { name: plan.name.clone(), port, within })
    }

    /// Requests a fresh container list. The list must arrive before the operation's result.
    fn list(&mut self) -> Vec<ObservedContainer> {
        let before = self.lists;
        self.run(EngineOp::List).unwrap();
        assert!(self.lists > before, "the List operation completed before its list arrived");
        self.observed.clone()
    }

    fn find(&mut self, plan: &ContainerPlan) -> Option<ObservedContainer> {
        self.list().into_iter().find(|c| c.name == plan.name)
    }

    fn state(&mut self, plan: &ContainerPlan) -> Option<ContainerState> {
        self.find(plan).map(|c| c.state)
    }

    /// Waits until the driver reports a matching state without a `List` request.
    fn await_state(&mut self, plan: &ContainerPlan, wanted: impl Fn(&ContainerState) -> bool) -> ContainerState {
        loop {
            let state = self.observed.iter().find(|c| c.name == plan.name).map(|c| &c.state);
            if let Some(state) = state.filter(|state| wanted(state)) {
                return state.clone();
            }
            assert_eq!(self.step(), None, "result of an unexpected operation");
        }
    }
}

/// Runs a container from pull to removal and repeats each operation.
pub fn a_container_lives_and_goes(subject: &mut impl Subject) {
    let mut trial = Trial::begin(subject);
    let plan = trial.plan(&trial.images.ok.clone());
    trial.pull(&plan.spec.container.image);
    trial.create(&plan).unwrap();
    trial.create(&plan).expect("create should be idempotent");
    let all = trial.list();
    assert_eq!(all.len(), 1, "{all:?}");
    assert_eq!((all[0].task, all[0].attempt, &all[0].state), (plan.task, 0, &ContainerState::Created));

    trial.start(&plan).unwrap();
    trial.start(&plan).expect("start should be idempotent");
    trial.probe(&plan, PORT, LONG).unwrap();
    let running = trial.find(&plan).unwrap();
    assert_eq!(health(&running.state), Some(Health::None));
    assert!(running.pid.is_some_and(|pid| pid > 0) && running.address.is_some(), "{running:?}");

    trial.stop(&plan, None, LONG).unwrap();
    let stopped = trial.find(&plan).unwrap();
    assert_eq!(exit_code(&stopped.state), Some(0), "the list after a stop shows the exit: {stopped:?}");
    assert_eq!((stopped.pid, stopped.address), (None, None));
    trial.stop(&plan, None, LONG).expect("stop should be idempotent");

    trial.remove(&plan).unwrap();
    trial.remove(&plan).expect("remove should be idempotent");
    trial.stop(&plan, None, LONG).expect("stopping a removed container should succeed");
    assert_eq!(trial.list(), []);
    assert!(matches!(trial.start(&plan), Err(OpError::Refused(_))));
}

/// Pulling or creating a missing image fails with the engine's message.
pub fn images_that_are_not_there_are_refused_with_words(subject: &mut impl Subject) {
    let mut trial = Trial::begin(subject);
    let (image, words_of_it) = trial.images.missing.clone();
    let error = trial.run(EngineOp::Pull { image: image.clone(), auth: None }).unwrap_err();
    assert!(matches!(&error, OpError::Refused(words) if words.contains(&words_of_it)), "{error:?}");
    let plan = trial.plan(&image);
    let error = trial.create(&plan).unwrap_err();
    assert!(matches!(&error, OpError::Refused(words) if words.contains("No such image")), "{error:?}");
    assert_eq!(trial.list(), []);
}

/// A container that exits is reported with its exit code, and its probe fails.
pub fn a_crash_is_seen_with_its_code(subject: &mut impl Subject) {
    let mut trial = Trial::begin(subject);
    let plan = trial.plan(&trial.images.bad.clone());
    trial.started(&plan);
    let error = trial.probe(&plan, PORT, LONG).unwrap_err();
    let state = trial.await_state(&plan, |state| exit_code(state).is_some());
    let told = format!("exited with {}", exit_code(&state).unwrap());
    assert!(matches!(&error, OpError::Refused(words) if words.contains(&told)), "{error:?}, not {told}");
    trial.start(&plan).expect("an exited container should start again");
    trial.remove(&plan).unwrap();
}

/// SIGKILL and removal both end a running container.
pub fn sigkill_and_removal_end_a_running_container(subject: &mut impl Subject) {
    let mut trial = Trial::begin(subject);
    let image = trial.images.ok.clone();
    let (killed, removed) = (trial.plan(&image), trial.plan(&image));
    trial.started(&killed);
    trial.started(&removed);
    trial.stop(&killed, Some("SIGKILL"), LONG).unwrap();
    assert_eq!(trial.state(&killed).as_ref().and_then(exit_code), Some(137));
    trial.remove(&removed).unwrap();
    let left: Vec<String> = trial.list().into_iter().map(|c| c.name).collect();
    assert_eq!(left, std::slice::from_ref(&killed.name));
    trial.remove(&killed).unwrap();
}

/// A slow operation on one container does not delay operations on another.
pub fn operations_of_different_containers_go_side_by_side(subject: &mut impl Subject) {
    let mut trial = Trial::begin(subject);
    let (image, never) = (trial.images.ok.clone(), 1);
    let (waits, other) = (trial.plan(&image), trial.plan(&image));
    trial.started(&waits);
    let probe = trial.submit(EngineOp::Probe { name: waits.name.clone(), port: never, within: LONG * 4 });
    let create = trial.submit(EngineOp::Create(Box::new(other.clone())));
    let first = loop {
        if let Some((op, result)) = trial.step() {
            result.unwrap();
            break op;
        }
    };
    assert_eq!(first, create, "the probe ({probe:?}) delayed the create");
    let removal = trial.submit(EngineOp::Remove { name: waits.name.clone() });
    let mut answers = BTreeMap::new();
    while answers.len() < 2 {
        if let Some((op, result)) = trial.step() {
            answers.insert(op, result);
        }
    }
    assert_eq!(answers.remove(&removal), Some(Ok(())));
    assert!(
        matches!(answers.remove(&probe), Some(Err(OpError::Refused(_)))),
        "the probe fails when its container is removed"
    );
    trial.remove(&other).unwrap();
}

/// A probe of a closed port ends at its timeout.
pub fn a_probe_gives_up_in_time(subject: &mut impl Subject) {
    let mut trial = Trial::begin(subject);
    let plan = trial.plan(&trial.images.ok.clone());
    trial.started(&plan);
    let error = trial.probe(&plan, 1, Duration::from_millis(300)).unwrap_err();
    assert!(matches!(&error, OpError::TimedOut(words) if words.contains("port 1 ")), "{error:?}");
    trial.remove(&plan).unwrap();
    assert!(matches!(trial.probe(&plan, PORT, LONG), Err(OpError::Refused(_))));
}

/// The results of health checks appear in the container list.
pub fn health_checks_are_reported(subject: &mut impl Subject) {
    let mut trial = Trial::begin(subject);
    let images = trial.images.clone();
    let healthy = trial.checked(&images.healthy.0, &images.healthy.1);
    let unhealthy = trial.checked(&images.unhealthy.0, &images.unhealthy.1);
    trial.started(&healthy);
    assert_eq!(trial.state(&healthy).as_ref().and_then(health), Some(Health::Starting));
    trial.started(&unhealthy);
    trial.await_state(&healthy, |state| health(state) == Some(Health::Healthy));
    trial.await_state(&unhealthy, |state| health(state) == Some(Health::Unhealthy));
    trial.remove(&healthy).unwrap();
    trial.remove(&unhealthy).unwrap();
}

/// Creating a different attempt under an existing container name fails.
pub fn another_attempt_under_the_same_name_is_a_conflict(subject: &mut impl Subject) {
    let mut trial = Trial::begin(subject);
    let first = trial.plan(&trial.images.ok.clone());
    let second = ContainerPlan { attempt: 1, ..first.clone() };
    trial.pull(&first.spec.container.image);
    trial.create(&first).unwrap();
    let error = trial.create(&second).unwrap_err();
    assert!(matches!(&error, OpError::Refused(words) if words.contains("already in use")), "{error:?}");
    trial.remove(&first).unwrap();
}

/// An outage and the recovery are each reported once, and the container is listed again afterwards.
pub fn an_outage_is_told_once_and_survived(subject: &mut impl Subject) {
    let mut trial = Trial::begin(subject);
    let plan = trial.plan(&trial.images.ok.clone());
    trial.started(&plan);
    trial.await_state(&plan, |state| health(state).is_some());

    trial.subject.outage(true);
    loop {
        match trial.subject.next() {
            EngineEvent::Unreachable(_) => break,
            EngineEvent::Observed(_) => {}
            other => panic!("{other:?}"),
        }
    }
    let op = trial.submit(EngineOp::Start { name: plan.name.clone() });
    match trial.subject.next() {
        EngineEvent::Done { op: answered, result: Err(OpError::Unreachable(_)) } => assert_eq!(answered, op),
        other => panic!("expected an Unreachable error, got {other:?}"),
    }

    trial.subject.outage(false);
    trial.comes_up();
    assert!(trial.observed.iter().any(|c| c.name == plan.name && health(&c.state).is_some()), "{:?}", trial.observed);
    trial.remove(&plan).unwrap();
    trial.lists = 0;
    assert_eq!(trial.list(), []);
}
