//! Startup of an agent that has an identity: loads the state, boots the core, starts the drivers
//! and the servers, and hands them to the event loop.

use crate::address::AdvertisedAddress;
use crate::bootstrap::{self, Bootstrap};
use crate::cluster_runtime::ClusterRuntime;
use crate::data_plane::{self, DataPlaneSelection};
use crate::event_loop::{Drivers, EventLoop, Inputs, Observers, StreamHandlers};
use crate::inbox::Inbox;
use crate::trace::TraceWriter;
use crate::{
    Agent, AgentConfig, ExitReason, StartError, admission, api_tls, cluster_network, dashboard,
    disk_space, doctor, options, restore, seed,
};
use peer_api::events::EventLog;
use peer_api::relay::Relay;
use peer_api::{Api, ApiDependencies, ModeSwitch};
use peer_core::inspect::PersistedState;
use peer_core::io::{Boot, FirstBoot, NetworkEvent};
use peer_core::{Autolock, BootError, Core};
use peer_dashboard::node_stats::NodeStats;
use peer_dashboard::{DashboardSources, MetricsRecorder, NoticeCounters};
use peer_disk::{Contents, Disk, DiskEvent};
use peer_engine::AnyEngine;
use peer_engine::volumes::Volumes;
use peer_identity::{DataDir, Identity, random};
use peer_io_util::clock::Clock;
use peer_io_util::held_sockets::SocketHolder;
use peer_io_util::{log_names, task};
use peer_mesh::{TunnelFuture, TunnelOpener};
use peer_model::engine::ContainerOwner;
use peer_model::ids::NodeId;
use peer_model::networks::NetworkSupport;
use peer_model::record::Term;
use peer_model::trust::Role;
use peer_netd::RouterHandle;
use peer_operations::agent_handle::{AgentHandle, Command};
use peer_operations::backups::{BackupContext, start_backups};
use peer_operations::containers::{ContainerService, ForwardService};
use peer_operations::doctor::DoctorService;
use peer_operations::images::{ImageResolver, ImageService};
use peer_operations::logs::LogService;
use peer_operations::networks::probe::ProbeService;
use peer_operations::volumes::{Coordinator, VolumeService};
use peer_transport::{Net, NetConfig, NetError, NetEvent};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Capacity of the engine and mesh event queues. A driver waits when its queue is full.
const MAX_EVENTS: usize = 1_024;
pub(super) const MAX_COMMANDS: usize = 256;
/// How long to retry binding the QUIC port. A connection to an unreachable node holds the port
/// while it drains, for three probe timeouts. That is 3 s initially, and longer on a busy machine.
const PORT_BIND_TIMEOUT: Duration = Duration::from_secs(8);
const PORT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// How the node gets its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StartKind {
    /// The first start of a node that creates a cluster.
    NewCluster,
    /// The first start of a node that has joined a cluster.
    Join,
    /// The node loads its state from its disk.
    Restart,
}

impl StartKind {
    fn of(first_boot: Option<&FirstBoot>) -> Self {
        match first_boot {
            Some(first_boot) if first_boot.members.is_none() => Self::NewCluster,
            Some(_) => Self::Join,
            None => Self::Restart,
        }
    }
}

/// The values that most steps of the startup need.
struct Startup {
    config: AgentConfig,
    identity: Arc<Identity>,
    clock: Clock,
    /// The advertised address.
    addr: SocketAddr,
    kind: StartKind,
    handle: AgentHandle,
    /// Stops the drivers and the servers.
    stop: CancellationToken,
}

/// The parts of the event loop that exist once the transport is running.
struct LoopParts {
    core: Core,
    trace: Option<TraceWriter>,
    /// Declared before `dir`, so that the state file is closed before the directory is unlocked.
    disk: Disk,
    dir: DataDir,
    address: AdvertisedAddress,
    router: Option<RouterHandle>,
    data_plane: DataPlaneSelection,
    disk_events: mpsc::UnboundedReceiver<DiskEvent>,
    net_events: mpsc::Receiver<NetEvent>,
    network_events: mpsc::Receiver<NetworkEvent>,
    commands: mpsc::Receiver<Command>,
}

/// The services that give clients and other nodes access to this node's engine.
struct EngineServices {
    logs: LogService,
    volumes: VolumeService,
    containers: ContainerService,
    forwards: ForwardService,
    images: Arc<ImageService>,
}

struct RunningLoop {
    task: JoinHandle<ExitReason>,
    machine_shutdown: mpsc::Sender<()>,
    dashboard_url: Option<String>,
}

/// Starts an agent in `dir`. Serves the API on `api_socket`, or else binds the configured socket.
pub(super) async fn start(
    dir: DataDir,
    bootstrap: Bootstrap,
    clock: Clock,
    config: AgentConfig,
    engine: AnyEngine,
    api_socket: Option<Arc<ModeSwitch>>,
) -> anyhow::Result<Agent> {
    let identity = Arc::new(bootstrap.identity);
    let address = bootstrap.address;
    let addr = address.get();

    if !bootstrap.first_start {
        bootstrap::check_state(&dir)?;
    }
    let (disk_sink, disk_events) = mpsc::unbounded_channel();
    let (disk, durable) = Disk::open(dir.state_path(), move |event| drop(disk_sink.send(event)))?;
    let first_boot = prepare_first_boot(bootstrap.first_boot, &durable, &dir, &config, &identity)?;

    let data_plane = data_plane::choose(&config, addr).await?;

    let stop = CancellationToken::new();
    let stop_unless_started = stop.clone().drop_guard();
    let (network_sink, network_events) = mpsc::channel(MAX_EVENTS);
    let (router, network) = cluster_network::start(
        &config,
        &identity,
        addr,
        data_plane.accepts_ingress(),
        network_sink,
        stop.clone(),
    )
    .await?;

    let (command_sink, commands) = mpsc::channel(MAX_COMMANDS);
    let startup = Startup {
        config,
        identity,
        clock,
        addr,
        kind: StartKind::of(first_boot.as_ref()),
        handle: AgentHandle::new(command_sink),
        stop,
    };

    let promised = durable.lease().map_or(Term::ZERO, |lease| lease.promised);
    let core = startup.boot_core(&dir, durable, first_boot, network)?;
    startup.warn_about_ignored_flags(&core, &dir);
    let trace = startup.open_trace(&core, promised)?;

    let net_config = startup.net_config(&core);
    let runtime = ClusterRuntime::start()?;
    let (net, net_events) = start_net(net_config, &startup.handle, runtime.handle()).await?;
    stop_unless_started.disarm();

    let parts = LoopParts {
        core,
        trace,
        disk,
        dir,
        address,
        router,
        data_plane,
        disk_events,
        net_events,
        network_events,
        commands,
    };
    let started = startup
        .start_event_loop(parts, &net, engine, api_socket, runtime.handle())
        .await;
    let running = match started {
        Ok(running) => running,
        Err(error) => {
            // Free the port: in standby mode, this process may try to start again.
            startup.stop.cancel();
            net.close().await;
            return Err(error);
        }
    };

    Ok(Agent {
        handle: startup.handle,
        node: startup.identity.node(),
        identity: startup.identity,
        addr,
        first_start: startup.kind != StartKind::Restart,
        created_cluster: startup.kind == StartKind::NewCluster,
        dashboard_url: running.dashboard_url,
        net,
        stop: startup.stop,
        task: running.task,
        machine_shutdown: running.machine_shutdown,
        _runtime: runtime,
    })
}

/// Returns the core's initial data, or `None` if the node has durable state.
///
/// `first_boot` is set if this start has created the identity. An earlier start may also have
/// created it and then crashed before its first write.
fn prepare_first_boot(
    mut first_boot: Option<FirstBoot>,
    durable: &Contents,
    dir: &DataDir,
    config: &AgentConfig,
    identity: &Identity,
) -> anyhow::Result<Option<FirstBoot>> {
    if first_boot.is_none() && durable.is_empty() {
        first_boot = bootstrap::resume_first_boot(dir, config)?;
    }
    let Some(mut first_boot) = first_boot else {
        bootstrap::mark_complete(dir)?;
        return Ok(None);
    };

    let creates_cluster = first_boot.members.is_none();
    if creates_cluster && let Some(unlock_key) = dir.unlock_key() {
        let autolock = Autolock::initial_value(&unlock_key);
        first_boot.initial_values.push(autolock);
    }

    restore::add_records(
        config.restore.as_ref(),
        dir,
        identity.cluster(),
        &mut first_boot,
    )?;
    if creates_cluster {
        api_tls::add_ca(&mut first_boot)?;
    }

    Ok(Some(first_boot))
}

/// Returns the value of [`Boot::machine_boot`]. A data directory can also be restored without a
/// boot, so the value includes the identity of the state file, which a copy does not have.
pub(super) fn machine_boot(state_path: &Path) -> Option<String> {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let file = std::fs::metadata(state_path).ok()?;

    // A new file may get the inode of a deleted one. Not every file system has a creation time.
    let created = file.created().unwrap_or(UNIX_EPOCH);
    let created_ns = created.duration_since(UNIX_EPOCH).ok()?.as_nanos();
    Some(format!("{} {} {created_ns}", boot_id.trim(), file.ino()))
}

/// Returns the error for a state file from which the core cannot start.
fn load_error(path: &Path, error: &BootError) -> anyhow::Error {
    let path = path.display();
    let reason = format!("cannot load {path}; it was not modified: {error}");

    // That error already names the way out.
    if matches!(error, BootError::Outdated(_)) {
        return anyhow::anyhow!(reason);
    }

    let hint = StartError::UNREADABLE_DATA_HINT;
    StartError { reason, hint }.into()
}

impl Startup {
    /// Creates the core, and publishes its names to the log and its role to the API.
    fn boot_core(
        &self,
        dir: &DataDir,
        durable: Contents,
        first_boot: Option<FirstBoot>,
        network: NetworkSupport,
    ) -> anyhow::Result<Core> {
        let identity = &self.identity;
        let boot = Boot {
            cluster: identity.cluster(),
            node: identity.node(),
            role: identity.initial_role(),
            signing_key: identity.roster_entry().key,
            secrets: identity.secrets()?,
            boot_id: random::number()?,
            machine_boot: machine_boot(&dir.state_path()),
            hostname: self.config.hostname.clone(),
            addr: self.addr,
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
            protocol: options::protocol(),
            timing: self.config.timing,
            network,
            durable,
            first_boot,
            alloc_record: Arc::new,
        };
        let mut core = Core::boot(boot, self.clock.now())
            .map_err(|error| load_error(&dir.state_path(), &error))?;

        core.enable_event_recording(self.clock.now());

        log_names::refresh(core.query().names());
        let is_worker = core.query().role(identity.node()) == Role::Worker;
        self.handle.condition().set_worker(is_worker);
        Ok(core)
    }

    /// Logs the flags that apply only to a first start or to a new cluster, if they have no effect.
    fn warn_about_ignored_flags(&self, core: &Core, dir: &DataDir) {
        if self.kind == StartKind::NewCluster {
            return;
        }
        let config = &self.config;
        let is_restart = self.kind == StartKind::Restart;

        if is_restart
            && let Some(local_node) = core.query().node(self.identity.node())
            && let Some(warning) = bootstrap::ignored_flags_warning(config, &local_node.spec)
        {
            tracing::warn!("{warning}");
        }

        if config.autolock.for_new_cluster && dir.unlock_key().is_none() {
            tracing::warn!(
                "--autolock applies only when a cluster is created and is ignored; to apply it, \
                 run: peer cluster settings --autolock on"
            );
        }

        // A node that has just joined has not received the cluster's settings yet.
        let settings = is_restart.then(|| core.query().network_status().settings);
        let warning = bootstrap::ignored_network_flags_warning(&config.network, settings.as_ref());
        if let Some(warning) = warning {
            tracing::warn!("{warning}");
        }
    }

    /// Opens the trace file, if one is configured. `promised` is the lease promise on the disk.
    fn open_trace(&self, core: &Core, promised: Term) -> anyhow::Result<Option<TraceWriter>> {
        let Some(path) = &self.config.trace_file else {
            return Ok(None);
        };

        let mut trace = TraceWriter::open(path)?;
        trace.record_boot(core, promised, self.clock.now());
        Ok(Some(trace))
    }

    fn net_config(&self, core: &Core) -> NetConfig {
        NetConfig {
            members: core.query().roster(),
            banned: core.query().removal_records(),
            ..NetConfig::new(self.config.listen, self.identity.clone())
        }
    }

    fn container_owner(&self) -> ContainerOwner {
        ContainerOwner {
            cluster: self.identity.cluster(),
            node: self.identity.node(),
        }
    }

    /// Starts the remaining drivers and the servers, and then the event loop on `runtime`.
    async fn start_event_loop(
        &self,
        parts: LoopParts,
        net: &Net,
        engine: AnyEngine,
        api_socket: Option<Arc<ModeSwitch>>,
        runtime: &Handle,
    ) -> anyhow::Result<RunningLoop> {
        let Self {
            config,
            handle,
            stop,
            ..
        } = self;
        let owner = self.container_owner();

        // The engine driver, and everything else that uses the engine.
        let read_only_connections = match &engine {
            AnyEngine::Docker(docker) => Some(docker.provide_api(&config.socket)),
            AnyEngine::Demo(_) => None,
        };
        let services = self.engine_services(&engine, net, parts.dir.path());
        let bridges = engine.bridges(owner);
        let attachments = cluster_network::start_bridges(
            config,
            bridges.as_ref(),
            parts.router.clone(),
            stop.clone(),
        );
        let disk_space = disk_space::start(&engine, parts.dir.path(), handle.clone(), stop).await;
        if let AnyEngine::Docker(docker) = &engine {
            docker.report_problems_to(handle.condition().problems().clone());
            let watching = crate::leftovers::watch(docker.clone(), owner.node, handle.clone());
            task::spawn(stop.clone().run_until_cancelled_owned(watching));
        }

        let watching = crate::open_files::watch(handle.condition().problems().clone());
        task::spawn(stop.clone().run_until_cancelled_owned(watching));

        let node_stats = NodeStats::start(
            owner.node,
            handle.clone(),
            engine.clone(),
            net.clone(),
            stop.clone(),
        );
        let (engine_sink, engine_events) = mpsc::channel(MAX_EVENTS);
        task::spawn(services.volumes.clone().watch());
        let engine = services.volumes.guard(engine);
        let engine = peer_engine::spawn(engine, owner, engine_sink, stop.clone());

        // The data plane of the published ports.
        if matches!(parts.data_plane, DataPlaneSelection::Kernel(_)) {
            let problems = handle.condition().problems().clone();
            let watching = data_plane::watch_firewall_backend(problems);
            task::spawn(stop.clone().run_until_cancelled_owned(watching));
        }

        let holder = match &parts.router {
            Some(router) => router.hold_ports().await,
            None => SocketHolder::default(),
        };
        let (mesh_sink, mesh_events) = mpsc::channel(MAX_EVENTS);
        let tunnels = Arc::new(NetTunnels(net.clone()));
        let mesh_description = parts.data_plane.describe();
        let mesh = parts
            .data_plane
            .start(config.publish_on, holder, tunnels, mesh_sink, stop.clone())
            .await?;

        // Diagnostics, which the dashboard and the API serve.
        let observers = Observers {
            counters: Arc::new(NoticeCounters::default()),
            metrics: Arc::new(MetricsRecorder::default()),
            events: EventLog::default(),
            trace: parts.trace,
            condition: handle.condition().clone(),
        };
        let probes = ProbeService::new(
            owner.node,
            handle.clone(),
            net.clone(),
            parts.router.clone(),
        );
        let machine = doctor::machine(config, self.addr);
        let doctor = DoctorService::new(
            owner.node,
            handle.clone(),
            net.clone(),
            machine,
            mesh.clone(),
            config.publish_on,
        );

        // The dashboard.
        let sources = DashboardSources {
            agent: handle.clone(),
            counters: observers.counters.clone(),
            recorder: observers.metrics.clone(),
            events: observers.events.clone(),
            logs: Arc::new(services.logs.clone()),
            mesh: mesh.clone(),
            node_stats: node_stats.clone(),
            routers: Arc::new(probes.clone()),
            images: Arc::new(ImageResolver::new(
                config.api_config().engine,
                services.images.clone(),
            )),
        };
        let relay = Relay::new(handle.clone(), net.clone());
        let dashboard = dashboard::serve(
            config,
            self.addr,
            &parts.dir,
            sources,
            relay.clone(),
            stop.clone(),
        )
        .await?;
        let dashboard_link =
            dashboard.map(|server| dashboard::link(server, self.addr, handle.clone()));
        let dashboard_url = dashboard_link.as_ref().map(|link| link());

        // The API, on TCP, on the read-only sockets of tasks and on the agent's socket.
        let containers = Arc::new(services.containers.clone());
        let volumes = Coordinator::new(
            handle.clone(),
            Arc::new(services.volumes.clone()),
            stop.clone(),
        );
        let backups = BackupContext::new(volumes.clone(), containers.clone());
        let dependencies = ApiDependencies {
            logs: Arc::new(services.logs.clone()),
            events: observers.events.clone(),
            dashboard_link,
            containers,
            forwards: Some(services.forwards.clone()),
            mesh: mesh.clone(),
            routers: Arc::new(probes.clone()),
            doctor: Arc::new(doctor.clone()),
            volumes,
            backups: backups.clone(),
            images: Some(services.images.clone()),
            net: Some(net.clone()),
            mesh_description,
            bridges: bridges.clone(),
        };
        let api = Api::for_agent(
            &config.api_config(),
            handle.clone(),
            dependencies,
            stop.clone(),
        );
        let tls_server =
            api_tls::start(config, self.addr, api.clone(), relay, handle.clone()).await?;
        if let Some(connections) = read_only_connections {
            task::spawn(peer_api::read_only_socket::serve(api.clone(), connections));
        }

        // Backups and alerts.
        start_backups(backups);
        let notifying = crate::notifier::run(
            handle.clone(),
            self.clock.clone(),
            parts.dir.path().to_owned(),
        );
        task::spawn(stop.clone().run_until_cancelled_owned(notifying));

        match api_socket {
            Some(api_socket) => api_socket.set_member(api),
            None => serve_api(config, api).await?,
        }

        let seed = seed::start(
            config,
            self.kind == StartKind::Restart,
            handle.clone(),
            net.clone(),
            stop.clone(),
        );

        // The event loop takes over.
        let drivers = Drivers {
            net: net.clone(),
            disk: parts.disk,
            engine,
            issuer: crate::issuer::IssuerTask::start(handle.clone(), stop),
            mesh,
            router: parts.router,
            bridges,
            streams: StreamHandlers {
                runtime: Handle::current(),
                containers: services.containers,
                forwards: services.forwards,
                logs: services.logs,
                node_stats,
                probes,
                doctor,
                volumes: services.volumes,
                images: services.images,
                api: tls_server,
            },
            dir: parts.dir,
            address: parts.address,
            watchdog: crate::watchdog::WatchdogLink::start(
                config,
                handle.condition().problems().clone(),
            ),
        };
        let (machine_shutdown, shutdown_signals) = mpsc::channel(1);
        let inputs = Inputs {
            disk: parts.disk_events,
            net: Inbox::new(parts.net_events),
            engine: engine_events,
            mesh: mesh_events,
            network: parts.network_events,
            attachments,
            disk_space,
            seed,
            machine_shutdown: shutdown_signals,
            commands: parts.commands,
        };
        let first_start = self.kind != StartKind::Restart;
        let event_loop = EventLoop::new(
            parts.core,
            self.identity.clone(),
            self.clock.clone(),
            drivers,
            observers,
            first_start,
        );

        Ok(RunningLoop {
            task: runtime.spawn(event_loop.run(inputs, stop.clone())),
            machine_shutdown,
            dashboard_url,
        })
    }

    fn engine_services(&self, engine: &AnyEngine, net: &Net, data_dir: &Path) -> EngineServices {
        let Self {
            config,
            handle,
            stop,
            ..
        } = self;
        let owner = self.container_owner();
        let docker = match engine {
            AnyEngine::Docker(docker) => Some(docker.clone()),
            AnyEngine::Demo(_) => None,
        };

        EngineServices {
            logs: LogService::new(engine.clone(), owner, net.clone(), stop.clone()),
            volumes: VolumeService::new(
                owner.node,
                Volumes::new(engine.clone(), owner, data_dir),
                handle.clone(),
                net.clone(),
                stop.clone(),
            ),
            containers: ContainerService::new(
                config.api_config().engine,
                owner,
                handle.clone(),
                net.clone(),
                stop.clone(),
            ),
            forwards: ForwardService::new(engine.clone(), owner, handle.clone(), net.clone()),
            images: ImageService::new(
                owner.node,
                docker,
                handle.clone(),
                net.clone(),
                stop.clone(),
            ),
        }
    }
}

/// Binds the configured Unix socket, and serves `api` on it in the background.
async fn serve_api(config: &AgentConfig, api: Arc<Api>) -> anyhow::Result<()> {
    let server = peer_api::bind(&config.api_config(), api).await?;
    task::spawn(async move {
        if let Err(error) = server.await {
            tracing::error!(%error, "the API server failed");
        }
    });
    Ok(())
}

/// Starts the QUIC transport on `runtime`. Retries while the port is in use, because an agent that
/// just exited in this process holds it until its connections have drained.
async fn start_net(
    config: NetConfig,
    handle: &AgentHandle,
    runtime: &Handle,
) -> Result<(Net, mpsc::Receiver<NetEvent>), NetError> {
    let deadline = Instant::now() + PORT_BIND_TIMEOUT;
    loop {
        let started = {
            let _runtime = runtime.enter();
            Net::start(config.clone(), admission::join_service(handle.clone()))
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

/// Opens the mesh's tunnels on the transport.
struct NetTunnels(Net);

impl TunnelOpener for NetTunnels {
    fn open(&self, to: NodeId, addr: SocketAddr) -> TunnelFuture {
        let net = self.0.clone();
        Box::pin(async move { net.open_tunnel(to, addr).await.map_err(io::Error::other) })
    }
}
