//! The agent: an event loop around the sans-IO core, and the I/O drivers that it controls.
//!
//! The loop owns the core, and all other tasks reach it through channels. The core therefore needs
//! no lock and never awaits while it handles an event.
//!
//! The loop and the transport run on the `cluster_runtime`. Everything else runs on the runtime
//! that starts the agent, so its load cannot delay gossip or the lease.
//!
//! - `run` is the lifecycle of the process, and `options` holds its configuration.
//! - `preflight`, `bootstrap`, `data_plane`, `cluster_network` and `api_tls` are steps of the
//!   startup.
//! - `event_loop` passes events to the core and executes its effects. `inbox` orders the
//!   transport's events for it.
//! - `admission` handles other nodes' requests to join.
//! - `address` follows changes of the machine's address, and `duplicate` handles a copied data
//!   directory.
//! - `autolock` unlocks the node's keys, and keeps them encrypted with the current unlock key.
//! - `doctor` checks a machine whose agent is not running.
//! - `restore` creates a cluster from a backup.
//! - [`trace`] records the agent's events in a file.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

mod address;
mod admission;
mod api_tls;
mod autolock;
mod bootstrap;
mod cluster_network;
mod cluster_runtime;
mod data_plane;
mod disk_space;
mod doctor;
mod duplicate;
mod event_loop;
mod inbox;
mod options;
mod preflight;
mod restore;
mod run;
#[cfg(test)]
mod tests;
pub mod trace;

pub use autolock::{AutolockOptions, KeySource};
pub use doctor::check_machine;
pub use options::{
    AgentConfig, DashboardChoice, EngineChoice, JoinTarget, MeshChoice, StartOptions,
};
pub use preflight::{DataDirBaseline, ping_engine};
pub use restore::Restore;
pub use run::run;

use crate::cluster_runtime::ClusterRuntime;
use crate::event_loop::{Drivers, EventLoop, Inputs, Observers, StreamHandlers};
use crate::inbox::Inbox;
use crate::trace::TraceWriter;
use anyhow::Context;
use peer_api::agent_handle::AgentHandle;
use peer_api::containers::ContainerService;
use peer_api::doctor::DoctorService;
use peer_api::events::EventLog;
use peer_api::images::ImageService;
use peer_api::logs::{LogService, LogSource};
use peer_api::network_probe::ProbeService;
use peer_api::relay::Relay;
use peer_api::server_tls::DashboardTls;
use peer_api::volumes::VolumeService;
use peer_api::{Api, ModeSwitch};
use peer_core::Core;
use peer_core::inspect::PersistedState;
use peer_core::io::{Boot, Request};
use peer_dashboard::node_stats::NodeStats;
use peer_dashboard::{DashboardServer, DashboardSources, MetricsRecorder, NoticeCounters};
use peer_disk::Disk;
use peer_engine::volumes::Volumes;
use peer_engine::{AnyEngine, Bridges};
use peer_identity::{DataDir, Identity, Token, random};
use peer_io_util::clock::Clock;
use peer_io_util::log_names;
use peer_mesh::{DataPlane, TunnelFuture, TunnelOpener};
use peer_model::engine::ContainerOwner;
use peer_model::ids::NodeId;
use peer_model::record::Term;
use peer_model::trust::{DEFAULT_TOKEN_LIFETIME, Role, RosterEntry};
use peer_transport::{Net, NetConfig, NetError, NetEvent};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Capacity of the engine and mesh event queues. A driver waits when its queue is full.
const MAX_EVENTS: usize = 1_024;
const MAX_COMMANDS: usize = 256;
/// How long to retry binding the QUIC port. A connection to an unreachable node holds the port
/// while it drains, for three probe timeouts. That is 3 s initially, and longer on a busy machine.
const PORT_BIND_TIMEOUT: Duration = Duration::from_secs(8);
const PORT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How often a newly joined node checks whether the other nodes have registered it.
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An agent running in this process. Dropping it aborts its event loop and its transport.
pub struct Agent {
    /// Sends requests and queries to the agent's event loop.
    pub handle: AgentHandle,
    /// This node's id.
    pub node: NodeId,
    /// This node's identity at startup. Later key rotations do not update it.
    pub identity: Arc<Identity>,
    /// The address that was advertised to other nodes at startup.
    pub addr: SocketAddr,
    /// Whether this is the node's first start.
    pub first_start: bool,
    /// Whether this start created a new cluster.
    pub created_cluster: bool,
    /// The dashboard's URL, or `None` if the dashboard is disabled.
    pub dashboard_url: Option<String>,
    net: Net,
    stop: CancellationToken,
    task: JoinHandle<ExitReason>,
    _runtime: ClusterRuntime,
}

/// A startup failure that comes with advice for the operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct StartError {
    /// What failed, and why.
    pub reason: String,
    /// What the operator can do about it.
    pub hint: &'static str,
}

/// The reason an agent exited. Unless it was stopped, it has erased the node's keys and state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitReason {
    /// The agent was stopped. The node is still a cluster member.
    Stopped,
    /// The node was removed from the cluster through another node.
    Removed,
    /// The node left the cluster: it received the request to remove itself.
    Left,
}

impl Agent {
    /// Starts an agent. On return, its API socket accepts requests and it is announcing itself to
    /// its peers.
    pub async fn start(config: AgentConfig, engine: AnyEngine) -> anyhow::Result<Self> {
        Self::start_with_socket(config, engine, None).await
    }

    /// Like [`Self::start`], but serves the API on an already bound socket, if one is given. That
    /// socket outlives the agent.
    pub async fn start_with_socket(
        config: AgentConfig,
        engine: AnyEngine,
        api_socket: Option<Arc<ModeSwitch>>,
    ) -> anyhow::Result<Self> {
        let clock = Clock::new();
        let dir = DataDir::open(&config.data_dir)?;
        let bootstrap = bootstrap::load_or_create_identity(&dir, &config, clock.now().wall).await?;
        let (first_start, path) = (bootstrap.first_start, dir.path().to_owned());
        let started = Self::start_in_dir(dir, bootstrap, clock, config, engine, api_socket).await;
        if started.is_err() && first_start {
            // The node has not announced itself yet, so the next attempt can be a clean first
            // start.
            bootstrap::undo(&path);
        }
        started
    }

    async fn start_in_dir(
        dir: DataDir,
        bootstrap: bootstrap::Bootstrap,
        clock: Clock,
        config: AgentConfig,
        engine: AnyEngine,
        api_socket: Option<Arc<ModeSwitch>>,
    ) -> anyhow::Result<Self> {
        let identity = Arc::new(bootstrap.identity);
        let (disk_events, disk_queue) = mpsc::unbounded_channel();
        let report = move |event| drop(disk_events.send(event));
        if !bootstrap.first_start {
            bootstrap::check_state(&dir)?;
        }
        let (disk, durable) = Disk::open(dir.state_path(), report)?;
        let (addr, address) = (bootstrap.address.get(), bootstrap.address);
        let mut first_boot = if bootstrap.first_boot.is_none() && durable.is_empty() {
            bootstrap::resume_first_boot(&dir, &config)?
        } else {
            bootstrap.first_boot
        };
        if let Some(first_boot) = &mut first_boot {
            let founding_key = dir.unlock_key().filter(|_| first_boot.members.is_none());
            first_boot.initial_values.extend(
                founding_key
                    .as_ref()
                    .map(peer_core::Autolock::initial_value),
            );
            restore::add_records(
                config.restore.as_ref(),
                &dir,
                identity.cluster(),
                first_boot,
            )?;
        }
        if first_boot.is_none() {
            bootstrap::mark_complete(&dir)?;
        }
        let (first_start, created_cluster) = (
            first_boot.is_some(),
            first_boot
                .as_ref()
                .is_some_and(|first_boot| first_boot.members.is_none()),
        );
        let data_plane = data_plane::choose(&config, addr).await?;
        let stop = CancellationToken::new();
        let stop_unless_started = stop.clone().drop_guard();
        let (network_sink, network_events) = mpsc::channel(MAX_EVENTS);
        let accepts_ingress = data_plane.accepts_ingress();
        let (router, network) = cluster_network::start(
            &config,
            (identity.node(), addr),
            identity.derive("WireGuard key"),
            accepts_ingress,
            network_sink,
            stop.clone(),
        )
        .await?;
        let promised = durable.lease().map_or(Term::ZERO, |lease| lease.promised);
        let boot = Boot {
            cluster: identity.cluster(),
            node: identity.node(),
            role: identity.initial_role(),
            signing_key: identity.roster_entry().key,
            secrets: identity.secrets()?,
            boot_id: random::number()?,
            hostname: config.hostname.clone(),
            addr,
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
            protocol: options::protocol(),
            timing: config.timing,
            network,
            durable,
            first_boot,
            alloc_record: Arc::new,
        };
        let mut core = Core::boot(boot, clock.now()).with_context(|| {
            format!(
                "cannot load {}; it was not modified",
                dir.state_path().display()
            )
        })?;
        if created_cluster {
            api_tls::create_ca(&mut core, clock.now())?;
        }
        core.enable_event_recording(clock.now());
        log_names::refresh(core.query().names());
        if !first_start
            && let Some(warning) = core
                .query()
                .node(identity.node())
                .and_then(|local_node| bootstrap::ignored_flags_warning(&config, &local_node.spec))
        {
            tracing::warn!("{warning}");
        }
        if config.autolock.for_new_cluster && !created_cluster && dir.unlock_key().is_none() {
            tracing::warn!(
                "--autolock applies only when a cluster is created and is ignored; to apply it, run: peer cluster settings --autolock on"
            );
        }
        if !created_cluster {
            // A node that has just joined has not received the cluster's settings yet.
            let settings = (!first_start).then(|| core.query().network_status().settings);
            if let Some(warning) =
                bootstrap::ignored_network_flags_warning(&config.network, settings.as_ref())
            {
                tracing::warn!("{warning}");
            }
        }
        let mut trace = config
            .trace_file
            .as_deref()
            .map(TraceWriter::open)
            .transpose()?;
        if let Some(trace) = &mut trace {
            trace.record_boot(&core, promised, clock.now());
        }

        let (commands, command_queue) = mpsc::channel(MAX_COMMANDS);
        let handle = AgentHandle::new(commands);
        handle
            .condition()
            .set_worker(core.query().role(identity.node()) == Role::Worker);
        let (members, removed_nodes) = (core.query().roster(), core.query().removal_records());
        let runtime = ClusterRuntime::start()?;
        let (net, net_events) = start_net(
            &config,
            &identity,
            &members,
            &removed_nodes,
            &handle,
            runtime.handle(),
        )
        .await?;
        stop_unless_started.disarm();
        let start_drivers = async {
            let (engine_sink, engine_events) = mpsc::channel(MAX_EVENTS);
            let owner = ContainerOwner {
                cluster: identity.cluster(),
                node: identity.node(),
            };
            let read_only_connections = if let AnyEngine::Docker(docker) = &engine {
                Some(docker.provide_api(&config.socket))
            } else {
                None
            };
            let logs = LogService::new(engine.clone(), owner, net.clone(), stop.clone());
            let volumes = Volumes::new(engine.clone(), owner);
            let volumes = VolumeService::new(
                owner.node,
                volumes,
                handle.clone(),
                net.clone(),
                stop.clone(),
            );
            let containers = ContainerService::new(
                &config.api_config(),
                owner,
                handle.clone(),
                net.clone(),
                stop.clone(),
            );
            let docker = if let AnyEngine::Docker(docker) = &engine {
                Some(docker.clone())
            } else {
                None
            };
            let images = ImageService::new(
                owner.node,
                docker,
                handle.clone(),
                net.clone(),
                stop.clone(),
            );
            let bridges = engine.bridges(owner);
            let attachments = cluster_network::start_bridges(
                &config,
                bridges.as_ref(),
                router.clone(),
                stop.clone(),
            );
            let disk_space = disk_space::start(&engine, dir.path(), handle.clone(), &stop).await;
            let node_stats = NodeStats::start(
                owner.node,
                handle.clone(),
                engine.clone(),
                net.clone(),
                stop.clone(),
            );
            let engine = peer_engine::spawn(engine, owner, engine_sink, stop.clone());
            let (mesh_sink, mesh_events) = mpsc::channel(MAX_EVENTS);
            let tunnels = Arc::new(NetTunnels(net.clone()));
            let data_plane_description = data_plane.describe();
            let mesh = data_plane
                .start(config.publish_on, tunnels, mesh_sink, stop.clone())
                .await?;

            let (counters, events) = (Arc::new(NoticeCounters::default()), EventLog::default());
            let metrics = Arc::new(MetricsRecorder::default());
            let probes =
                ProbeService::new(identity.node(), handle.clone(), net.clone(), router.clone());
            let doctor = DoctorService::new(
                identity.node(),
                handle.clone(),
                net.clone(),
                doctor::machine(&config, addr),
            );
            let sources = DashboardSources {
                agent: handle.clone(),
                counters: counters.clone(),
                recorder: metrics.clone(),
                events: events.clone(),
                logs: Arc::new(logs.clone()),
                mesh: mesh.clone(),
                node_stats: node_stats.clone(),
                routers: Arc::new(probes.clone()),
            };
            let relay = Relay::new(handle.clone(), net.clone());
            let dashboard =
                serve_dashboard(&config, addr, &dir, sources, relay.clone(), stop.clone()).await?;
            let dashboard_url = dashboard.map(|dashboard| dashboard.link(addr.ip()));
            let log_source = Arc::new(logs.clone());
            let dependencies = api_dependencies(
                dashboard_url.clone(),
                Arc::new(containers.clone()),
                (
                    log_source,
                    Arc::new(probes.clone()),
                    Arc::new(volumes.clone()),
                    images.clone(),
                ),
                events.clone(),
                (mesh.clone(), data_plane_description, bridges.clone()),
                Arc::new(doctor.clone()),
            );
            let api = Api::for_agent(
                &config.api_config(),
                handle.clone(),
                dependencies,
                stop.clone(),
            );
            let tls_server = api_tls::start(&config, addr, api.clone(), relay).await?;
            if let Some(connections) = read_only_connections {
                tokio::spawn(peer_api::read_only_socket::serve(api.clone(), connections));
            }
            match api_socket {
                Some(api_socket) => api_socket.set_member(api),
                None => serve_api(&config, api).await?,
            }
            let net = net.clone();
            let streams = StreamHandlers {
                runtime: Handle::current(),
                containers,
                logs,
                node_stats,
                probes,
                doctor,
                volumes,
                images,
                api: tls_server,
            };
            let drivers = Drivers {
                net,
                disk,
                engine,
                mesh,
                router,
                bridges,
                streams,
                dir,
                address,
            };
            let observers = Observers {
                counters,
                metrics,
                events,
                trace,
                condition: handle.condition().clone(),
            };
            let inputs = Inputs {
                disk: disk_queue,
                net: Inbox::new(net_events),
                engine: engine_events,
                mesh: mesh_events,
                network: network_events,
                attachments,
                disk_space,
                commands: command_queue,
            };
            let event_loop = EventLoop::new(
                core,
                identity.clone(),
                clock,
                drivers,
                observers,
                first_start,
            );
            let task = runtime.handle().spawn(event_loop.run(inputs, stop.clone()));
            anyhow::Ok((dashboard_url, task))
        };
        let (dashboard_url, task) = match start_drivers.await {
            Ok(started) => started,
            Err(error) => {
                // Free the port: in standby mode, this process may try to start again.
                stop.cancel();
                net.close().await;
                return Err(error);
            }
        };
        Ok(Self {
            handle,
            node: identity.node(),
            identity,
            addr,
            first_start,
            created_cluster,
            dashboard_url,
            net,
            stop,
            task,
            _runtime: runtime,
        })
    }

    /// Stops gracefully: hands over the lease, notifies the peers and leaves the containers
    /// running.
    pub async fn stop(self) -> ExitReason {
        // The request fails only if the agent has already exited.
        let _ = self.handle.request(Request::Stop).await;
        self.wait().await
    }

    /// Stops immediately, without notifying peers or handing over the lease. Unlike a real crash,
    /// this closes the connections, so peers detect it slightly sooner.
    pub async fn kill(self) {
        self.task.abort();
        let _ = self.task.await;
        self.stop.cancel();
        self.net.close().await;
    }

    /// Waits until the agent exits.
    pub async fn wait(self) -> ExitReason {
        self.task.await.unwrap_or(ExitReason::Stopped)
    }

    /// Waits until the agent exits, without consuming it. Cancel-safe. Must not be called again
    /// after it has returned.
    pub async fn wait_for_exit(&mut self) -> ExitReason {
        (&mut self.task).await.unwrap_or(ExitReason::Stopped)
    }

    /// Waits until the other nodes have registered this node, for at most `max_wait`.
    pub async fn wait_until_registered(&self, max_wait: Duration) {
        let registered = async {
            // Pause between queries, because each one runs in the agent's event loop.
            while matches!(
                self.handle
                    .query(|core| core.query().is_description_replicated())
                    .await,
                Ok(false)
            ) {
                tokio::time::sleep(REGISTRATION_POLL_INTERVAL).await;
            }
        };
        // A timeout is not an error: the node has joined anyway.
        let _ = tokio::time::timeout(max_wait, registered).await;
    }

    /// Issues a token for full nodes, which is valid for an hour.
    pub async fn token(&self) -> anyhow::Result<String> {
        let (token, secret) = Token::generate(self.identity.cluster())?;
        let lifetime = DEFAULT_TOKEN_LIFETIME;
        self.handle
            .request(Request::CreateToken {
                secret,
                role: Role::Full,
                lifetime,
                max_uses: None,
            })
            .await?;
        Ok(token.to_string())
    }
}

async fn serve_api(config: &AgentConfig, api: Arc<Api>) -> anyhow::Result<()> {
    let api = peer_api::bind(&config.api_config(), api).await?;
    tokio::spawn(async move {
        if let Err(error) = api.await {
            tracing::error!(%error, "the API server failed");
        }
    });
    Ok(())
}

/// Starts the QUIC transport on `runtime`. Retries while the port is in use, because an agent that
/// just exited in this process holds it until its connections have drained.
async fn start_net(
    config: &AgentConfig,
    identity: &Arc<Identity>,
    members: &BTreeMap<NodeId, RosterEntry>,
    removed: &BTreeMap<NodeId, Vec<u8>>,
    handle: &AgentHandle,
    runtime: &Handle,
) -> Result<(Net, mpsc::Receiver<NetEvent>), NetError> {
    let deadline = Instant::now() + PORT_BIND_TIMEOUT;
    loop {
        let net_config = NetConfig {
            members: members.clone(),
            banned: removed.clone(),
            ..NetConfig::new(config.listen, identity.clone())
        };
        let started = {
            let _runtime = runtime.enter();
            Net::start(net_config, admission::join_service(handle.clone()))
        };
        match started {
            Err(NetError::Listen { error, .. })
                if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline =>
            {
                tokio::time::sleep(PORT_RETRY_INTERVAL).await;
            }
            result => return result,
        }
    }
}

fn api_dependencies(
    dashboard_url: Option<String>,
    containers: Arc<ContainerService>,
    (logs, routers, volumes, images): (
        Arc<dyn LogSource>,
        Arc<ProbeService>,
        Arc<VolumeService>,
        Arc<ImageService>,
    ),
    events: EventLog,
    (mesh, data_plane_description, bridges): (Arc<dyn DataPlane>, String, Option<Bridges>),
    doctor: Arc<DoctorService>,
) -> peer_api::ApiDependencies {
    peer_api::ApiDependencies {
        logs,
        events,
        dashboard_link: dashboard_url,
        containers,
        mesh,
        routers,
        doctor,
        volumes,
        images: Some(images),
        mesh_description: data_plane_description,
        bridges,
    }
}

const DASHBOARD_ADDR_FILE: &str = "dashboard-addr";

/// Starts the dashboard server, unless it is disabled.
///
/// If no address is configured, the chosen one is saved, so that open browser tabs find the agent
/// after a restart. The token is new at every start: while the agent is down, any local process can
/// bind the port and capture the token from an open tab.
async fn serve_dashboard(
    config: &AgentConfig,
    advertised: SocketAddr,
    dir: &DataDir,
    sources: DashboardSources,
    relay: Relay,
    stop: CancellationToken,
) -> anyhow::Result<Option<DashboardServer>> {
    let addr = match config.dashboard {
        DashboardChoice::None => return Ok(None),
        DashboardChoice::Default => peer_dashboard::DEFAULT_ADDR,
        DashboardChoice::On(addr) => addr,
    };
    let token = random::secret()?;
    let tls = Arc::new(DashboardTls::new(
        sources.agent.clone(),
        relay,
        api_tls::server_names(config, advertised, addr),
    ));
    let serve = |addr| {
        peer_dashboard::serve(
            addr,
            token.clone(),
            sources.clone(),
            tls.clone(),
            stop.clone(),
        )
    };
    if config.dashboard != DashboardChoice::Default {
        return serve(addr).await.map(Some);
    }
    let saved_addr = dir
        .read_private(DASHBOARD_ADDR_FILE)?
        .and_then(|bytes| String::from_utf8(bytes).ok()?.parse().ok());
    let saved_addr = saved_addr.filter(|saved_addr: &SocketAddr| saved_addr.ip() == addr.ip());
    let mut served = serve(saved_addr.unwrap_or(addr)).await;
    for addr in [addr, SocketAddr::new(addr.ip(), 0)] {
        if served.is_err() {
            served = serve(addr).await;
        }
    }
    if let Ok(dashboard) = &served
        && let Err(error) =
            dir.write_private(DASHBOARD_ADDR_FILE, dashboard.addr.to_string().as_bytes())
    {
        tracing::warn!(
            "cannot save the dashboard address, so it may change at the next start: {error}"
        );
    }
    served.map(Some)
}

struct NetTunnels(Net);

impl TunnelOpener for NetTunnels {
    fn open(&self, to: NodeId, addr: SocketAddr) -> TunnelFuture {
        let net = self.0.clone();
        Box::pin(async move { net.open_tunnel(to, addr).await.map_err(io::Error::other) })
    }
}
