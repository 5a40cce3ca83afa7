//! Conformance tests of the Docker driver, against a real engine.

use crate::conformance::engine::{PORT, exit_code, health, healthcheck};
use crate::engine_driver::{self, EngineFixture, TIMEOUT, greeting, owner, plan, with_check};
use crate::support::engine_without_agent;
use netsim_lab::{Lab, image};
use peer_engine::DockerEngine;
use peer_model::engine::{ContainerPlan, ContainerState, EngineOp, Health, OpError};
use peer_model::spec::{
    ContainerSpec, DnsConfig, LogDriver, Mount, MountKind, Protocol, PublishMode, PublishedPort,
    Resources, Ulimit,
};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;

/// Starts an engine with the test images, and moves the calling thread to where it reaches the
/// containers. Only threads that start later follow it.
fn enter_engine() -> Lab {
    let lab = engine_without_agent();
    for tag in ["1", "crash"] {
        let pull = ["docker", "pull", "-q", &image(tag)].map(str::to_owned);
        assert!(lab.exec(1, &pull).unwrap().status.success());
    }

    lab.enter_node(1).unwrap();
    lab
}

fn docker() -> EngineFixture<DockerEngine> {
    fixture_for(enter_engine())
}

fn fixture_for(lab: Lab) -> EngineFixture<DockerEngine> {
    let ok = image("1");
    let bad = image("crash");

    let proxy = SocketProxy::new(lab);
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
    lab: Arc<Lab>,
    path: PathBuf,
    open: Arc<watch::Sender<bool>>,
}

impl SocketProxy {
    fn new(lab: Lab) -> Self {
        let proxy = Self {
            path: lab.config.dir.join("proxy.sock"),
            lab: Arc::new(lab),
            open: Arc::new(watch::Sender::new(true)),
        };
        proxy.serve();
        proxy
    }

    fn serve(&self) {
        let listener = UnixListener::bind(&self.path).unwrap();
        let engine = self.lab.engine_socket(1);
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

mod with_runner {
    use crate::engine_driver::RunnerFixture;

    fn runner() -> RunnerFixture {
        let lab = super::enter_engine();
        RunnerFixture::new(|| super::fixture_for(lab))
    }

    crate::conformance::conformance_tests!(engine, [runner()]);
}

#[tokio::test]
async fn container_responds_at_its_address() {
    engine_driver::container_responds_at_its_address(docker()).await;
}

#[tokio::test]
async fn containers_of_other_owners_are_hidden_and_protected() {
    engine_driver::containers_of_other_owners_are_hidden_and_protected(docker()).await;
}

#[tokio::test]
async fn container_creation_triggers_change_notification() {
    engine_driver::container_creation_triggers_change_notification(docker()).await;
}

#[tokio::test]
async fn stop_kills_after_grace_period_and_supports_custom_signal() {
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

    fixture.remove(&ignores_sigterm).await.unwrap();
    fixture.create_and_start(&ignores_sigterm).await;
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
async fn accepts_spec_with_many_options() {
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
async fn repeated_pull_of_local_image_skips_registry() {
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
