//! Conformance tests for container engines.
//!
//! The tests run against the demo engine and against a Docker Engine.
//! The scenarios that the simulator's engine must also pass are in `tests/conformance/engine.rs`.
//! This file runs them through the engine runner.
//!
//! The Docker tests have `docker` in their path. They need these variables:
//!
//! - `PEER_TEST_DOCKER_SOCK`: the path of the engine's socket. This process must be able to reach
//!   the addresses of the engine's containers.
//! - `PEER_TEST_IMAGE_OK`: an image with a server on TCP port 5000. The server exits with 0 on
//!   SIGTERM and SIGUSR1, but ignores SIGTERM if `DEAF=1` is set. The image contains `/greeter
//!   --check`, which exits with 0 once the port is open.
//! - `PEER_TEST_IMAGE_BAD`: an image that exits with 1 soon after it starts.

use crate::conformance;
use crate::conformance::engine::{CheckedImage, Images, PORT, exit_code, health, healthcheck};
use crate::support::{TIMEOUT, http, require_env_var, wait_until};
use futures_util::StreamExt;
use peer_engine::{DemoEngine, DockerEngine, Engine, EngineHandle, spawn};
use peer_model::engine::{
    ContainerOwner, ContainerPlan, ContainerState, EngineEvent, EngineOp, Health,
    ObservedContainer, OpError, OpId,
};
use peer_model::ids::{ClusterId, NodeId, TaskId};
use peer_model::spec::{
    ContainerSpec, DnsConfig, LogDriver, Mount, MountKind, Protocol, PublishMode, PublishedPort,
    Resources, Ulimit,
};
use std::future::Future;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

type OutageSwitch = Box<dyn Fn(bool) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// An engine under test, with its engine-specific images and controls.
struct EngineFixture<E> {
    engine: E,
    ok_image: String,
    bad_image: String,
    healthy: CheckedImage,
    unhealthy: CheckedImage,
    /// Makes the engine unavailable (`true`) or available again (`false`).
    outage: OutageSwitch,
    owner: ContainerOwner,
}

fn unique_id() -> u128 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let nanos = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap()
        .as_nanos();
    (nanos << 32)
        | (u128::from(std::process::id() as u16) << 16)
        | u128::from(NEXT.fetch_add(1, Ordering::Relaxed))
}

fn owner() -> ContainerOwner {
    ContainerOwner {
        cluster: ClusterId::from_u128(unique_id()),
        node: NodeId::from_u128(unique_id()),
    }
}

fn with_check(image: &str, test: &[&str]) -> CheckedImage {
    CheckedImage {
        image: image.to_owned(),
        check: healthcheck(test),
    }
}

fn demo() -> EngineFixture<DemoEngine> {
    let engine = DemoEngine::new().on_host("node-1");
    let switch = engine.clone();
    EngineFixture {
        ok_image: "demo/greeter:1".into(),
        bad_image: "demo/greeter:bad".into(),
        healthy: with_check("demo/greeter:2", &["CMD", "true"]),
        unhealthy: with_check("demo/greeter:sick", &[]),
        outage: Box::new(move |down| {
            switch.set_down(down);
            Box::pin(async {})
        }),
        owner: owner(),
        engine,
    }
}

fn docker() -> EngineFixture<DockerEngine> {
    let socket = require_env_var("PEER_TEST_DOCKER_SOCK");
    let ok = require_env_var("PEER_TEST_IMAGE_OK");
    let bad = require_env_var("PEER_TEST_IMAGE_BAD");

    let proxy = SocketProxy::new(socket.into());
    let path = proxy.path.clone();
    EngineFixture {
        engine: DockerEngine::new(path),
        healthy: with_check(&ok, &["CMD", "/greeter", "--check"]),
        unhealthy: with_check(&ok, &["CMD", "/no-such-program"]),
        outage: Box::new(move |down| Box::pin(proxy.clone().set_down(down))),
        owner: owner(),
        ok_image: ok,
        bad_image: bad,
    }
}

/// A proxy in front of the engine's socket. It simulates an outage by removing its own socket and
/// closing all connections.
#[derive(Clone)]
struct SocketProxy {
    engine: PathBuf,
    path: PathBuf,
    _dir: Arc<tempfile::TempDir>,
    open: Arc<watch::Sender<bool>>,
}

impl SocketProxy {
    fn new(engine: PathBuf) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("docker.sock");
        let proxy = Self {
            engine,
            path,
            _dir: Arc::new(dir),
            open: Arc::new(watch::Sender::new(true)),
        };
        proxy.serve();
        proxy
    }

    fn serve(&self) {
        let listener = UnixListener::bind(&self.path).unwrap();
        let engine = self.engine.clone();
        let mut open = self.open.subscribe();

        tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            loop {
                let mut client = tokio::select! {
                    Ok((client, _)) = listener.accept() => client,
                    _ = open.changed() => return,
                };
                let engine = engine.clone();
                connections.spawn(async move {
                    let mut upstream = UnixStream::connect(engine).await.unwrap();
                    let _ = tokio::io::copy_bidirectional(&mut client, &mut upstream).await;
                });
            }
        });
    }

    async fn set_down(self, down: bool) {
        if down {
            std::fs::remove_file(&self.path).unwrap();
            self.open.send_replace(false);
        } else {
            self.serve();
        }
    }
}

fn plan(image: &str) -> ContainerPlan {
    conformance::engine::plan(TaskId::from_u128(unique_id()), image)
}

/// An engine behind the runner and the watcher, set up as in an agent.
struct RunnerFixture {
    events: mpsc::Receiver<EngineEvent>,
    handle: EngineHandle,
    images: Images,
    outage: OutageSwitch,
    runtime: Runtime,
}

impl RunnerFixture {
    fn new<E: Engine + Clone>(make: impl FnOnce() -> EngineFixture<E>) -> Self {
        let runtime = Runtime::new().unwrap();
        let runtime_guard = runtime.enter();
        let fixture = make();
        let (sender, events) = mpsc::channel(100);

        // The spawned tasks end when the runtime is dropped, so the token is never cancelled.
        let handle = spawn(
            fixture.engine.clone(),
            fixture.owner,
            sender,
            CancellationToken::new(),
        );
        drop(runtime_guard);

        let images = Images {
            ok: fixture.ok_image,
            crashing: fixture.bad_image,
            // An address that refuses connections acts as the registry. The error text comes from
            // the engine, so only the address is expected in it.
            missing: "127.0.0.1:9/no/such-image:1".to_owned(),
            missing_error: "127.0.0.1:9".to_owned(),
            healthy: fixture.healthy,
            unhealthy: fixture.unhealthy,
        };
        Self {
            events,
            handle,
            images,
            outage: fixture.outage,
            runtime,
        }
    }
}

impl conformance::engine::EngineDriver for RunnerFixture {
    fn submit(&mut self, op: OpId, operation: EngineOp) {
        self.handle.submit(op, operation);
    }

    fn next(&mut self) -> EngineEvent {
        let event = self
            .runtime
            .block_on(async { timeout(TIMEOUT, self.events.recv()).await });
        event
            .expect("timed out waiting for an engine event")
            .expect("the runner ended")
    }

    fn set_outage(&mut self, down: bool) {
        self.runtime.block_on(async { (self.outage)(down).await });
    }

    fn images(&self) -> Images {
        self.images.clone()
    }

    fn new_task(&mut self) -> TaskId {
        TaskId::from_u128(unique_id())
    }
}

macro_rules! shared_suite {
    ($module:ident: $make:path) => {
        mod $module {
            crate::conformance::conformance_tests!(engine, [super::RunnerFixture::new($make)]);
        }
    };
}

shared_suite!(demo_with_runner: super::demo);
shared_suite!(docker_with_runner: super::docker);

impl<E: Engine> EngineFixture<E> {
    async fn run(&self, op: EngineOp) -> Result<(), OpError> {
        self.run_for(self.owner, op).await
    }

    async fn run_for(&self, owner: ContainerOwner, op: EngineOp) -> Result<(), OpError> {
        let operation = format!("{op:?}");
        let result = timeout(TIMEOUT, self.engine.execute(owner, op)).await;
        result.unwrap_or_else(|_| panic!("{operation} timed out"))
    }

    async fn create(&self, plan: &ContainerPlan) -> Result<(), OpError> {
        self.run(EngineOp::Create(Box::new(plan.clone()))).await
    }

    async fn start(&self, plan: &ContainerPlan) -> Result<(), OpError> {
        self.run(EngineOp::Start {
            name: plan.name.clone(),
        })
        .await
    }

    async fn create_and_start(&self, plan: &ContainerPlan) {
        self.create(plan).await.unwrap();
        self.start(plan).await.unwrap();
    }

    async fn stop(
        &self,
        plan: &ContainerPlan,
        signal: Option<&str>,
        grace: Duration,
    ) -> Result<(), OpError> {
        self.run(EngineOp::Stop {
            name: plan.name.clone(),
            signal: signal.map(str::to_owned),
            grace,
        })
        .await
    }

    async fn remove(&self, plan: &ContainerPlan) -> Result<(), OpError> {
        self.run(EngineOp::Remove {
            name: plan.name.clone(),
        })
        .await
    }

    async fn probe(
        &self,
        plan: &ContainerPlan,
        port: u16,
        within: Duration,
    ) -> Result<(), OpError> {
        self.run(EngineOp::Probe {
            name: plan.name.clone(),
            ports: [port].into(),
            timeout: within,
        })
        .await
    }

    async fn list(&self) -> Vec<ObservedContainer> {
        self.engine.list(self.owner).await.unwrap()
    }

    async fn find(&self, plan: &ContainerPlan) -> Option<ObservedContainer> {
        self.list().await.into_iter().find(|c| c.name == plan.name)
    }

    async fn state(&self, plan: &ContainerPlan) -> Option<ContainerState> {
        self.find(plan).await.map(|c| c.state)
    }

    /// Polls the container list until the container's state satisfies `predicate`.
    async fn await_state(
        &self,
        plan: &ContainerPlan,
        predicate: impl Fn(&ContainerState) -> bool,
    ) -> ContainerState {
        wait_until("the expected container state", async || {
            match self.state(plan).await {
                Some(state) if predicate(&state) => Ok(state),
                other => Err(format!("last state: {other:?}")),
            }
        })
        .await
    }
}

/// Returns the body of a greeter's successful response.
async fn greeting(ip: IpAddr, port: u16) -> String {
    let response = http::get("/")
        .header("connection", "close")
        .send(SocketAddr::new(ip, port))
        .await;
    assert_eq!(response.status, 200, "{response:?}");
    response.body
}

async fn container_responds_at_its_address<E: Engine>(fixture: EngineFixture<E>) {
    let plan = plan(&fixture.ok_image);
    fixture
        .run(EngineOp::Pull {
            image: fixture.ok_image.clone(),
            auth: None,
        })
        .await
        .unwrap();
    fixture.create_and_start(&plan).await;
    fixture.probe(&plan, PORT, TIMEOUT).await.unwrap();
    let running = fixture.find(&plan).await.unwrap();

    let response = greeting(
        running.address.expect("a running container has an address"),
        PORT,
    )
    .await;
    assert!(response.contains("Hello from greeter"), "{response}");

    fixture.stop(&plan, None, TIMEOUT).await.unwrap();
    let Some(ContainerState::Exited { at, .. }) = fixture.state(&plan).await else {
        panic!("the container is still running")
    };
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap()
        .as_millis() as u64;
    assert!(now.abs_diff(at.0) < 60_000, "exited at {at:?}, now {now}");
    fixture.remove(&plan).await.unwrap();
}

/// When two agents share an engine, neither can list or modify the other's containers.
async fn containers_of_other_owners_are_hidden_and_protected<E: Engine>(fixture: EngineFixture<E>) {
    let plan = plan(&fixture.ok_image);
    fixture.create_and_start(&plan).await;

    for foreign in [
        ContainerOwner {
            node: NodeId::from_u128(1),
            ..fixture.owner
        },
        owner(),
    ] {
        assert_eq!(fixture.engine.list(foreign).await.unwrap(), []);
        let name = plan.name.clone();
        let operations = [
            EngineOp::Create(Box::new(plan.clone())),
            EngineOp::Start { name: name.clone() },
            EngineOp::Stop {
                name: name.clone(),
                signal: None,
                grace: Duration::from_secs(1),
            },
            EngineOp::Remove { name: name.clone() },
        ];
        for op in operations {
            let operation = format!("{op:?}");
            assert!(
                matches!(fixture.run_for(foreign, op).await, Err(OpError::Refused(_))),
                "{operation}"
            );
        }
    }

    assert_eq!(
        fixture.state(&plan).await.as_ref().and_then(health),
        Some(Health::None)
    );
    fixture.remove(&plan).await.unwrap();
}

async fn container_creation_triggers_change_notification<E: Engine>(fixture: EngineFixture<E>) {
    let plan = plan(&fixture.ok_image);
    let mut changes = fixture.engine.changes(fixture.owner);
    fixture.create(&plan).await.unwrap();
    let notification = timeout(TIMEOUT, changes.next())
        .await
        .expect("no change notification after the container was created");
    assert_eq!(notification, Some(Ok(())));
    fixture.remove(&plan).await.unwrap();
}

macro_rules! conformance {
    ($engine:ident: $($scenario:ident),* $(,)?) => {
        mod $engine {
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $scenario() {
                    super::$scenario(super::$engine()).await;
                }
            )*
        }
    };
}

macro_rules! for_each_engine {
    ($($scenario:ident),* $(,)?) => {
        conformance!(demo: $($scenario),*);
        conformance!(docker: $($scenario),*);
    };
}

for_each_engine!(
    container_responds_at_its_address,
    containers_of_other_owners_are_hidden_and_protected,
    container_creation_triggers_change_notification
);

#[tokio::test]
async fn docker_stop_kills_after_grace_period_and_supports_custom_signal() {
    let fixture = docker();
    let ignores_sigterm = ContainerPlan {
        env: vec!["DEAF=1".to_owned()],
        ..plan(&fixture.ok_image)
    };
    fixture.create_and_start(&ignores_sigterm).await;
    fixture
        .probe(&ignores_sigterm, PORT, TIMEOUT)
        .await
        .unwrap();

    let started_at = Instant::now();
    fixture
        .stop(&ignores_sigterm, None, Duration::from_secs(1))
        .await
        .unwrap();
    assert!(
        started_at.elapsed() >= Duration::from_secs(1),
        "the grace period was cut short: {:?}",
        started_at.elapsed()
    );
    assert_eq!(
        fixture
            .state(&ignores_sigterm)
            .await
            .as_ref()
            .and_then(exit_code),
        Some(137)
    );

    fixture.start(&ignores_sigterm).await.unwrap();
    fixture
        .probe(&ignores_sigterm, PORT, TIMEOUT)
        .await
        .unwrap();
    fixture
        .stop(&ignores_sigterm, Some("SIGUSR1"), Duration::from_secs(30))
        .await
        .unwrap();
    assert_eq!(
        fixture
            .state(&ignores_sigterm)
            .await
            .as_ref()
            .and_then(exit_code),
        Some(0)
    );
    fixture.remove(&ignores_sigterm).await.unwrap();
}

/// A real engine accepts every field in the format that the driver sends. The published port is
/// also reachable on this machine.
#[tokio::test]
async fn docker_accepts_spec_with_many_options() {
    let fixture = docker();
    let strings = |texts: &[&str]| {
        texts
            .iter()
            .map(|text| (*text).to_owned())
            .collect::<Vec<_>>()
    };
    let mount = |kind, target: &str, options| Mount {
        kind,
        source: None,
        target: target.to_owned(),
        read_only: false,
        options: serde_json::from_str(options).unwrap(),
    };

    let free_port = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let mut plan = plan(&fixture.ok_image);
    plan.hostname = Some("web-1".to_owned());
    plan.env = strings(&["A=1", "B=two words"]);
    plan.host_ports = vec![PublishedPort {
        name: String::new(),
        protocol: Protocol::Tcp,
        target: PORT,
        published: free_port,
        mode: PublishMode::Host,
    }];

    let spec = Arc::make_mut(&mut plan.spec);
    spec.resources = Resources {
        limit_nano_cpus: 500_000_000,
        limit_memory: 64 << 20,
        ..Default::default()
    };
    spec.log_driver = Some(LogDriver {
        name: "json-file".into(),
        options: [("max-size".to_owned(), "1m".to_owned())].into(),
    });
    spec.container = ContainerSpec {
        dir: Some("/tmp".into()),
        user: Some("0:0".into()),
        groups: strings(&["44"]),
        read_only: true,
        mounts: vec![
            mount(
                MountKind::Tmpfs,
                "/tmp",
                r#"{"TmpfsOptions": {"SizeBytes": 1048576, "Mode": 1023}}"#,
            ),
            mount(
                MountKind::Volume,
                "/data",
                r#"{"VolumeOptions": {"NoCopy": true, "Labels": {"a": "b"}}}"#,
            ),
        ],
        stop_signal: Some("SIGUSR1".into()),
        stop_grace: Some(Duration::from_secs(3)),
        healthcheck: Some(healthcheck(&["CMD", "/greeter", "--check"])),
        hosts: strings(&["10.0.0.9 db database"]),
        dns: DnsConfig {
            servers: strings(&["10.0.0.1"]),
            search: strings(&["lan"]),
            options: strings(&["ndots:1"]),
        },
        sysctls: [("net.core.somaxconn".to_owned(), "256".to_owned())].into(),
        cap_add: strings(&["NET_ADMIN"]),
        cap_drop: strings(&["MKNOD"]),
        ulimits: vec![Ulimit {
            name: "nofile".into(),
            soft: 512,
            hard: 1024,
        }],
        oom_score_adj: 100,
        ..spec.container.clone()
    };

    fixture.create_and_start(&plan).await;
    fixture.probe(&plan, PORT, TIMEOUT).await.unwrap();
    assert!(
        greeting(Ipv4Addr::LOCALHOST.into(), free_port)
            .await
            .contains("Hello")
    );
    fixture
        .await_state(&plan, |state| health(state) == Some(Health::Healthy))
        .await;

    let port_conflict = ContainerPlan {
        name: format!("{}.taken", plan.name),
        attempt: 1,
        ..plan.clone()
    };
    fixture.create(&port_conflict).await.unwrap();
    let error = fixture.start(&port_conflict).await.unwrap_err();
    assert!(
        matches!(
            &error,
            OpError::Refused(message) if message.contains("port is already allocated")
        ),
        "{error:?}"
    );
    assert_eq!(
        fixture.state(&port_conflict).await,
        Some(ContainerState::Created)
    );

    let mut with_bad_bind = ContainerPlan {
        name: format!("{}.bound", plan.name),
        attempt: 2,
        ..plan.clone()
    };
    let missing_source = Mount {
        source: Some("/no/such/path".into()),
        ..mount(MountKind::Bind, "/x", "{}")
    };
    Arc::make_mut(&mut with_bad_bind.spec).container.mounts = vec![missing_source];
    let error = fixture.create(&with_bad_bind).await.unwrap_err();
    assert!(
        matches!(&error, OpError::Refused(message) if message.contains("/no/such/path")),
        "{error:?}"
    );
    fixture.remove(&port_conflict).await.unwrap();
    fixture.remove(&plan).await.unwrap();
}

#[tokio::test]
async fn docker_repeated_pull_of_local_image_skips_registry() {
    let fixture = docker();
    fixture
        .run(EngineOp::Pull {
            image: fixture.ok_image.clone(),
            auth: None,
        })
        .await
        .unwrap();

    let started_at = Instant::now();
    fixture
        .run(EngineOp::Pull {
            image: fixture.ok_image.clone(),
            auth: None,
        })
        .await
        .unwrap();
    // A pull that contacts an unresponsive registry waits five seconds for it.
    assert!(
        started_at.elapsed() < Duration::from_secs(4),
        "the second pull must not contact the registry: {:?}",
        started_at.elapsed()
    );
}

#[tokio::test]
async fn demo_kill_crashes_only_the_given_task() {
    let fixture = demo();
    let victim = plan(&fixture.ok_image);
    let other = plan(&fixture.ok_image);
    fixture.create_and_start(&victim).await;
    fixture.create_and_start(&other).await;
    let addresses: Vec<_> = fixture
        .list()
        .await
        .iter()
        .map(|c| c.address.unwrap())
        .collect();
    assert_ne!(
        addresses[0], addresses[1],
        "each container must have its own address"
    );

    assert!(fixture.engine.kill(victim.task));
    let state = fixture
        .await_state(&victim, |state| exit_code(state).is_some())
        .await;
    assert_eq!(exit_code(&state), Some(137));
    assert!(
        !fixture.engine.kill(victim.task),
        "the container has already exited"
    );
    assert!(
        fixture
            .state(&other)
            .await
            .as_ref()
            .and_then(health)
            .is_some()
    );
}

#[tokio::test]
async fn demo_containers_outlive_their_agent() {
    let fixture = demo();
    let plan = ContainerPlan {
        env: vec!["GREETING=Good morning".to_owned()],
        ..plan(&fixture.ok_image)
    };
    let agent_engine = fixture.engine.clone();
    agent_engine
        .execute(fixture.owner, EngineOp::Create(Box::new(plan.clone())))
        .await
        .unwrap();
    agent_engine
        .execute(
            fixture.owner,
            EngineOp::Start {
                name: plan.name.clone(),
            },
        )
        .await
        .unwrap();
    drop(agent_engine);
    let response = greeting(fixture.find(&plan).await.unwrap().address.unwrap(), PORT).await;
    assert!(
        response.ends_with("Good morning from greeter 1 (task web.1 on node-1)\n"),
        "{response}"
    );
}
