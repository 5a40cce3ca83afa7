//! Startup of an agent that has an identity: loads the state, boots the core, starts the drivers
//! and the servers, and hands them to the event loop.
//!
//! The order follows the dependencies. The core needs the stored state, and the status of the
//! cluster network, which depends on the choice of the data plane. The transport then needs the
//! core's list of members. This file has the steps up to the transport, and `services` has the
//! remaining ones.
//!
//! The *data plane* forwards published ports.

mod services;

use crate::address::AdvertisedAddress;
use crate::bootstrap::Bootstrap;
use crate::cluster_runtime::ClusterRuntime;
use crate::data_plane::DataPlaneSelection;
use crate::trace::TraceWriter;
use crate::{
    Agent, AgentConfig, ExitReason, StartError, admission, api_tls, bootstrap, cluster_network,
    data_plane, options, restore,
};
use peer_api::ModeSwitch;
use peer_core::inspect::PersistedState;
use peer_core::io::{Boot, FirstBoot, NetworkEvent};
use peer_core::{Autolock, BootError, Core};
use peer_disk::{Contents, Disk, DiskEvent};
use peer_engine::AnyEngine;
use peer_identity::{DataDir, Identity, random};
use peer_io_util::clock::Clock;
use peer_io_util::log_names;
use peer_model::networks::NetworkSupport;
use peer_model::record::Term;
use peer_model::trust::Role;
use peer_netd::RouterHandle;
use peer_operations::agent_handle::{AgentHandle, Command};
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
    // An early return stops the tasks that the next steps start.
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

    /// Opens the trace file, if one is configured. `promised` is the election term that this node
    /// has promised, according to its disk.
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
}

/// Returns the core's initial data, or `None` if the node has durable state. In that case, it also
/// removes the file that lets a first start be repeated.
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

/// Returns a value that stays the same until the machine boots or the state file is replaced, as by
/// a restore. It combines the kernel's boot id with the file's inode and creation time.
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
