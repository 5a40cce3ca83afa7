//! Conformance suite for the drivers that implement [`Engine`].
//!
//! The integration tests run it against the built-in engine, and the lab against a Docker Engine.
//! It also runs the scenarios of `engine.rs` through the engine runner. The simulator has no such
//! driver, so this file is not a part of `mod.rs`.

use crate::conformance;
use crate::conformance::engine::{CheckedImage, Images, PORT, health, healthcheck};
use futures_util::StreamExt;
use peer_engine::{Engine, EngineHandle, spawn};
use peer_model::engine::{
    ContainerOwner, ContainerPlan, ContainerState, EngineEvent, EngineOp, Health,
    ObservedContainer, OpError, OpId,
};
use peer_model::ids::{ClusterId, NodeId, TaskId};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// How long a scenario waits for anything.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub type OutageSwitch = Box<dyn Fn(bool) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// An engine under test, with its engine-specific images and controls.
pub struct EngineFixture<E> {
    pub engine: E,
    pub ok_image: String,
    pub bad_image: String,
    pub healthy: CheckedImage,
    pub unhealthy: CheckedImage,
    /// Makes the engine unavailable (`true`) or available again (`false`).
    pub outage: OutageSwitch,
    pub owner: ContainerOwner,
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

pub fn owner() -> ContainerOwner {
    ContainerOwner {
        cluster: ClusterId::from_u128(unique_id()),
        node: NodeId::from_u128(unique_id()),
    }
}

pub fn with_check(image: &str, test: &[&str]) -> CheckedImage {
    CheckedImage {
        image: image.to_owned(),
        check: healthcheck(test),
    }
}

pub fn plan(image: &str) -> ContainerPlan {
    conformance::engine::plan(TaskId::from_u128(unique_id()), image)
}

/// An engine behind the runner and the watcher, set up as in an agent.
pub struct RunnerFixture {
    events: mpsc::Receiver<EngineEvent>,
    handle: EngineHandle,
    images: Images,
    outage: OutageSwitch,
    runtime: Runtime,
}

impl RunnerFixture {
    pub fn new<E: Engine + Clone>(make: impl FnOnce() -> EngineFixture<E>) -> Self {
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

impl<E: Engine> EngineFixture<E> {
    pub async fn run(&self, op: EngineOp) -> Result<(), OpError> {
        self.run_for(self.owner, op).await
    }

    pub async fn run_for(&self, owner: ContainerOwner, op: EngineOp) -> Result<(), OpError> {
        let operation = format!("{op:?}");
        let result = timeout(TIMEOUT, self.engine.execute(owner, op)).await;
        result.unwrap_or_else(|_| panic!("{operation} timed out"))
    }

    pub async fn create(&self, plan: &ContainerPlan) -> Result<(), OpError> {
        self.run(EngineOp::Create(Box::new(plan.clone()))).await
    }

    pub async fn start(&self, plan: &ContainerPlan) -> Result<(), OpError> {
        self.run(EngineOp::Start {
            name: plan.name.clone(),
        })
        .await
    }

    pub async fn create_and_start(&self, plan: &ContainerPlan) {
        self.create(plan).await.unwrap();
        self.start(plan).await.unwrap();
    }

    pub async fn stop(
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

    pub async fn remove(&self, plan: &ContainerPlan) -> Result<(), OpError> {
        self.run(EngineOp::Remove {
            name: plan.name.clone(),
        })
        .await
    }

    pub async fn probe(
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

    pub async fn list(&self) -> Vec<ObservedContainer> {
        self.engine.list(self.owner).await.unwrap()
    }

    pub async fn find(&self, plan: &ContainerPlan) -> Option<ObservedContainer> {
        self.list().await.into_iter().find(|c| c.name == plan.name)
    }

    pub async fn state(&self, plan: &ContainerPlan) -> Option<ContainerState> {
        self.find(plan).await.map(|c| c.state)
    }

    /// Polls the container list until the container's state satisfies `predicate`.
    pub async fn await_state(
        &self,
        plan: &ContainerPlan,
        predicate: impl Fn(&ContainerState) -> bool,
    ) -> ContainerState {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.state(plan).await {
                Some(state) if predicate(&state) => return state,
                other => assert!(Instant::now() < deadline, "last state: {other:?}"),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns a greeter's successful response, with its head.
pub async fn greeting(ip: IpAddr, port: u16) -> String {
    let mut stream = TcpStream::connect((ip, port)).await.unwrap();
    let request = b"GET / HTTP/1.1\r\nHost: greeter\r\nConnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();

    let mut response = String::new();
    let reading = timeout(TIMEOUT, stream.read_to_string(&mut response));
    reading
        .await
        .expect("the greeter does not respond")
        .unwrap();

    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    response
}

pub async fn container_responds_at_its_address<E: Engine>(fixture: EngineFixture<E>) {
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
pub async fn containers_of_other_owners_are_hidden_and_protected<E: Engine>(
    fixture: EngineFixture<E>,
) {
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

pub async fn container_creation_triggers_change_notification<E: Engine>(fixture: EngineFixture<E>) {
    let plan = plan(&fixture.ok_image);
    let mut changes = fixture.engine.changes(fixture.owner);
    fixture.create(&plan).await.unwrap();
    let notification = timeout(TIMEOUT, changes.next())
        .await
        .expect("no change notification after the container was created");
    assert_eq!(notification, Some(Ok(())));
    fixture.remove(&plan).await.unwrap();
}
