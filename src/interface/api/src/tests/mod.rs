//! Tests of the whole API over a real unix socket, on real cores.

mod bridges;
mod cluster;
mod containers;
mod docker_cli;
mod events;
mod http;
mod https;
mod jobs;
mod passthrough;
mod standby;
#[path = "../../../../node/operations/src/views.rs"]
pub mod views;
mod visualizer;

use super::{Api, ApiConfig, ApiDependencies, serve, socket};
use crate::events::EventLog;
use cluster::Cluster;
use futures_util::future::{BoxFuture, ready};
use parking_lot::{Mutex, MutexGuard};
use peer_core::io::Request;
use peer_core::view::TaskView;
use peer_engine::{Bridges, DockerEngine};
use peer_mesh::{DataPlane, MeshView, PortTotals, PortView, ReplicaState, ReplicaView, TunnelKind};
use peer_model::engine::ContainerOwner;
use peer_model::ids::{NodeId, TaskId};
use peer_model::spec::{PortOptions, Protocol};
use peer_operations::backups::BackupContext;
use peer_operations::logs::{LogItem, LogLine, LogRequest, LogSource, LogStream};
use peer_operations::networks::probe::{ProbeError, ProbeReport, Routers};
use peer_operations::volumes::{Connection, Coordinator, VolumeNodes};
use peer_routing::RouteTable;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Fake log source. Each task logs one numbered line, alternating between stdout and stderr. Node 2
/// is unreachable.
struct FakeLogs;

impl LogSource for FakeLogs {
    fn open(&self, node: NodeId, _: SocketAddr, request: LogRequest) -> LogStream {
        let (out, stream) = mpsc::channel(64);
        if node == views::node_id(2) {
            let error = LogItem::Error {
                task: request.tasks[0],
                reason: "cable cut".to_owned(),
            };
            out.try_send(error).unwrap();
            return stream;
        }
        for (number, task) in request.tasks.iter().enumerate() {
            let at_ns = 1_700_000_000_000_000_000 + number as u64;
            let text = format!("line {number}\n").into_bytes();
            out.try_send(LogItem::Line(LogLine {
                task: *task,
                stderr: number % 2 == 1,
                at_ns,
                text,
            }))
            .unwrap();
        }
        stream
    }
}

/// Volume services that cannot be reached. The integration tests cover the real ones.
struct UnreachableVolumes;

impl VolumeNodes for UnreachableVolumes {
    fn connect(&self, _: NodeId, _: SocketAddr) -> BoxFuture<'_, std::io::Result<Connection>> {
        Box::pin(ready(Err(std::io::ErrorKind::NotConnected.into())))
    }
}

/// Fake data plane that serves the port of `web`. Its first task is routable, and the second
/// drains.
struct FakeDataPlane([TaskView; 2]);

impl DataPlane for FakeDataPlane {
    fn apply(&self, _: u64, _: Arc<RouteTable>) {}
    fn set_certificates(&self, _: Arc<peer_model::https::CertificateTable>) {}
    fn accept_edge_relay(
        &self,
        _: NodeId,
        _: peer_transport::SendStream,
        _: peer_transport::RecvStream,
    ) {
    }
    fn await_drained(&self, _: TaskId, _: bool) {}
    fn accept_tunnel(
        &self,
        _: TunnelKind,
        _: peer_transport::SendStream,
        _: peer_transport::RecvStream,
    ) {
    }
    fn view(&self) -> MeshView {
        let replica = |n: usize, state| ReplicaView {
            task: self.0[n].task.id,
            node: self.0[n].task.node.unwrap(),
            target: 5000,
            local: n == 0,
            state,
            open: 2,
            total: 7,
            failures: 1,
        };
        let port = PortView {
            protocol: Protocol::Tcp,
            port: 30000,
            last_port: None,
            options: PortOptions {
                prefer_local: true,
                ..PortOptions::default()
            },
            access: Default::default(),
            is_unmatched: false,
            path: "userspace",
            blocked: None,
            totals: PortTotals {
                connections: 14,
                open: 4,
                ..PortTotals::default()
            },
            replicas: vec![
                replica(0, ReplicaState::Routable),
                replica(1, ReplicaState::Draining),
            ],
        };
        MeshView {
            plane: "userspace",
            ports: vec![port],
            ..MeshView::default()
        }
    }
}

/// Fake routers that do not respond.
struct FakeRouters;

impl Routers for FakeRouters {
    fn local_stats(&self) -> BoxFuture<'_, Option<peer_netd::RouterStats>> {
        Box::pin(ready(None))
    }

    fn probe(&self, _: NodeId, _: SocketAddr) -> BoxFuture<'_, ProbeReport> {
        Box::pin(ready(Err(ProbeError::NoResponse)))
    }
}

struct HealthyNodes;

impl peer_operations::doctor::NodeChecks for HealthyNodes {
    fn check_hosts(&self) -> BoxFuture<'_, Vec<peer_operations::doctor::Finding>> {
        Box::pin(ready(Vec::new()))
    }

    fn check(
        &self,
        _: NodeId,
        _: SocketAddr,
    ) -> BoxFuture<'_, Option<peer_operations::doctor::NodeReport>> {
        Box::pin(ready(Some(peer_operations::doctor::NodeReport::default())))
    }
}

/// An API server on a temporary socket.
struct Server {
    api: Arc<Api>,
    dir: tempfile::TempDir,
    cluster: Arc<Mutex<Cluster>>,
    events: EventLog,
    stop: CancellationToken,
    serving: JoinHandle<anyhow::Result<()>>,
}

impl Server {
    async fn start(engine: Option<PathBuf>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let cluster = Cluster::new();
        let mesh = FakeDataPlane([cluster.task("web", 1), cluster.task("web", 2)]);
        let cluster = Arc::new(Mutex::new(cluster));
        let agent = cluster::start_agent(cluster.clone());

        let stop = CancellationToken::new();
        let events = EventLog::default();
        let owner = ContainerOwner {
            cluster: views::CLUSTER,
            node: NodeId::from_u128(1),
        };
        let bridges = engine
            .as_ref()
            .map(|socket| Bridges::new(DockerEngine::new(socket), owner));
        let config = ApiConfig {
            socket: dir.path().join("peer.sock"),
            engine,
            agent_version: "0.1.0".to_owned(),
        };
        let volumes = Coordinator::new(agent.clone(), Arc::new(UnreachableVolumes), stop.clone());
        let containers = Arc::new(containers::FakeNodes(dir.path().to_owned()));
        let deps = ApiDependencies {
            logs: Arc::new(FakeLogs),
            events: events.clone(),
            dashboard: Some(crate::Dashboard {
                link: std::sync::Arc::new(|| "http://127.0.0.1:7373/#token=t".to_owned()),
                routes: axum::Router::new(),
            }),
            mesh: Arc::new(mesh),
            routers: Arc::new(FakeRouters),
            doctor: Arc::new(HealthyNodes),
            backups: BackupContext::new(volumes.clone(), containers.clone(), None),
            volumes,
            images: None,
            net: None,
            forwards: None,
            containers,
            mesh_description: "userspace".to_owned(),
            bridges,
            refusals: None,
            crashes: None,
            node_stats: None,
        };
        let bound = socket::bind(&config.socket).await.unwrap();
        let api = Api::for_agent(&config, agent, deps, stop.clone());
        let serving = tokio::spawn(serve(bound, api.clone()));
        let server = Self {
            api,
            dir,
            cluster,
            events,
            stop,
            serving,
        };
        server.wait_until_reachable().await;
        server
    }

    /// Locks the cluster. The API waits until the guard is dropped.
    fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.cluster.lock()
    }

    /// Returns the API's latest request to the core.
    fn last_request(&self) -> Request {
        let last = self.cluster().requests.last().cloned();
        last.expect("the core has received a request")
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("peer.sock")
    }

    /// Waits until the socket accepts connections.
    async fn wait_until_reachable(&self) {
        let connecting = async {
            while tokio::net::UnixStream::connect(self.socket())
                .await
                .is_err()
            {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(5), connecting)
            .await
            .expect("the API socket accepts connections within 5 s");
    }

    async fn stop(self) {
        self.stop.cancel();
        let stopped = tokio::time::timeout(Duration::from_secs(10), self.serving).await;
        stopped
            .expect("the API stops within 10 s")
            .unwrap()
            .unwrap();
        assert!(
            !self.dir.path().join("peer.sock").exists(),
            "the socket is gone"
        );
    }
}
