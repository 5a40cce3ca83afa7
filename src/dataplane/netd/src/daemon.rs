//! The network daemon's main loop.
//!
//! The daemon runs on one thread. The main loop changes the kernel's state. The DNS server, the
//! tunnel, the probes and the agent's connection are separate tasks, so they continue meanwhile.
//!
//! A new daemon changes nothing and answers no DNS query until it has received a table.
//!
//! The *table* is the network table, the desired state that the agent sends. Each update has a
//! *version*, which the daemon reports as *applied* once the kernel's state matches it and no new
//! connection can reach an address that it has removed. An address is *withdrawn* if a DNS name no
//! longer resolves to it.

use crate::client::CONNECT_TIMEOUT;
use crate::connections::{self, Job};
use crate::process::{self, Resources, SOCKET_FILE, Settings};
use crate::protocol::{Call, Connection, Reply, Report, Reporter, Request};
use crate::router::{self, Router};
use crate::{Context, RouterStats, SharedTable, dns, forwarding, held_ports, host, probe, read};
use ipnet::Ipv4Net;
use peer_io_util::clock::aligned_interval;
use peer_io_util::held_sockets::HOLD_TIME;
use peer_io_util::task;
use peer_model::backoff::Backoff;
use peer_model::ids::ObjectId;
use peer_model::problem::NodeProblem;
use peer_network::table::{AmbiguousName, Target};
use peer_network::{Change, NetworkEvent, NetworkTable};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Interval between checks of the tunnel, the node's rules and the data directory.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// Time from a change in the node's namespace to the repair. It combines bursts of changes.
const REPAIR_DELAY: Duration = Duration::from_millis(250);
/// The delays between retries after a failure.
const RETRY_BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(100),
    max: CHECK_INTERVAL,
};
/// The daemon exits if updating the kernel takes this long. The agent then starts a new one.
const SYNC_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of warnings that are kept while no agent is connected.
const MAX_WARNINGS: usize = 64;

/// Runs the network daemon until its data directory is deleted. Standard input must be the socket
/// that [`crate::RouterHandle::start`] passes.
///
/// # Errors
/// Fails if the process was not started by an agent, or cannot open its sockets.
pub fn run_daemon() -> io::Result<()> {
    let stdin = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    stdin.local_addr().map_err(|_| {
        io::Error::other("only the agent can start the network daemon: run `peer start`")
    })?;

    // Signals from the agent's terminal must not reach the daemon.
    rustix::process::setsid()
        .map_err(io::Error::from)
        .context("cannot start a session")?;
    let _ = rustix::thread::set_name(c"peer-net");
    raise_descriptor_limit();
    abort_on_panic();
    let warnings = capture_warnings();

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let (resources, settings) = Resources::receive(&mut UnixStream::from_std(stdin)?).await?;
        run(Arc::new(resources), settings, warnings).await
    })
}

/// Forwarded DNS queries and held ports can use more descriptors than the usual soft limit allows.
fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    let _ = setrlimit(Resource::Nofile, raised);
}

/// The agent restarts a process that has exited, but would not notice a task that has panicked.
fn abort_on_panic() {
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_panic(panic);
        std::process::abort();
    }));
}

/// Sets up logging, and returns the queue of the logged lines. The agent writes them to its log.
fn capture_warnings() -> mpsc::Receiver<String> {
    let (sender, warnings) = mpsc::channel(MAX_WARNINGS);
    let _ = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::WARN)
        .with_ansi(false)
        .without_time()
        .with_level(false)
        .with_target(false)
        .with_writer(move || WarningWriter(sender.clone()))
        .try_init();
    warnings
}

/// Queues each line of the daemon's log for the agent.
struct WarningWriter(mpsc::Sender<String>);

impl io::Write for WarningWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // The line is dropped if the queue is full.
        let text = String::from_utf8_lossy(line).trim().to_owned();
        let _ = self.0.try_send(text);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A message to the main loop.
enum Input {
    /// An agent has connected. The following requests come from it.
    Agent(Reporter),
    Request(Request),
}

/// Serves the agent that connected last. Pings are answered here, so that a busy main loop does not
/// delay them.
async fn serve_agents(
    listener: UnixListener,
    resources: Arc<Resources>,
    identity: String,
    mut warnings: mpsc::Receiver<String>,
    inputs: mpsc::UnboundedSender<Input>,
) {
    let mut agent: Option<Connection<Report, Request>> = None;
    loop {
        let is_connected = agent.is_some();
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((mut stream, _)) = accepted else {
                    sleep(RETRY_BACKOFF.first).await;
                    continue;
                };
                if !process::is_trusted(&stream) {
                    continue;
                }
                if resources.send(&mut stream, &identity).await.is_err() {
                    continue;
                }

                let connection = agent.insert(Connection::new(stream));
                let _ = inputs.send(Input::Agent(Reporter(connection.outgoing.clone())));
            }
            request = async { agent.as_mut()?.incoming.recv().await }, if is_connected => {
                match request {
                    Some(Request::Ping) => send_if_connected(agent.as_ref(), Report::Pong),
                    Some(request) => {
                        let _ = inputs.send(Input::Request(request));
                    }
                    None => agent = None,
                }
            }
            Some(line) = warnings.recv(), if is_connected => {
                send_if_connected(agent.as_ref(), Report::Warning(line));
            }
        }
    }
}

fn send_if_connected(agent: Option<&Connection<Report, Request>>, report: Report) {
    if let Some(agent) = agent {
        let _ = agent.outgoing.send(report);
    }
}

/// The file of the daemon's socket in the data directory.
struct SocketFile {
    path: PathBuf,
    inode: u64,
}

impl SocketFile {
    fn find(settings: &Settings) -> io::Result<Self> {
        let path = settings.config.data_dir.join(SOCKET_FILE);
        let inode = path.metadata()?.ino();
        Ok(Self { path, inode })
    }

    /// Returns true if no agent can connect any more, because the file was deleted, or was replaced
    /// by a restored copy.
    fn is_gone(&self) -> bool {
        match self.path.metadata() {
            Ok(file) => file.ino() != self.inode,
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }
}

/// The main loop. It updates the kernel's state after each event, except where an event's branch
/// ends with `continue`.
async fn run(
    resources: Arc<Resources>,
    settings: Settings,
    warnings: mpsc::Receiver<String>,
) -> io::Result<()> {
    let notifications = host::Notifications::open().context("cannot watch the node's links")?;
    let mut daemon = Daemon::new(resources.clone(), &settings).await?;
    let mut probe_reports = daemon.prober.reports();
    let mut forwarding_problems = daemon.forwarding.clone();

    // The lock is a listening socket, which allows only one daemon on the node.
    resources.lock.set_nonblocking(true)?;
    let lock = UnixListener::from_std(resources.lock.try_clone()?)?;

    // Open the socket for held ports first. An agent that has connected to the main socket expects
    // it to exist.
    let listen = |file| {
        process::listen(&settings.config.data_dir, file)
            .context("cannot listen in the data directory")
    };
    task::spawn(held_ports::serve(
        listen(held_ports::SOCKET_FILE)?,
        HOLD_TIME,
    ));
    let listener = listen(SOCKET_FILE)?;
    let (input_sender, mut inputs) = mpsc::unbounded_channel();
    task::spawn(serve_agents(
        listener,
        resources,
        settings.identity(),
        warnings,
        input_sender,
    ));

    let socket_file = SocketFile::find(&settings)?;
    let mut check = aligned_interval(CHECK_INTERVAL);
    let mut repair_at = None;

    loop {
        tokio::select! {
            Some(input) = inputs.recv() => {
                // Handle all queued inputs, so that one update of the kernel covers them.
                daemon.handle(input).await;
                while let Ok(input) = inputs.try_recv() {
                    daemon.handle(input).await;
                }
            }
            () = notifications.changed() => {
                repair_at.get_or_insert(Instant::now() + REPAIR_DELAY);
                continue;
            }
            () = sleep_until(repair_at.unwrap_or_else(Instant::now)), if repair_at.is_some() => {
                repair_at = None;
                daemon.report_routes();
                daemon.router.request_link_repair();
            }
            Ok(()) = probe_reports.changed() => {
                let report = probe_reports.borrow_and_update().clone();
                daemon.agent.event(NetworkEvent::Unreachable(report.unreachable));
                daemon.router.set_mtus(report.reduced_mtus);
            }
            Ok(()) = forwarding_problems.changed() => {
                daemon.report_forwarding();
                continue;
            }
            _ = check.tick() => {
                if socket_file.is_gone() {
                    return router::uninstall().await;
                }
                daemon.router.request_host_repair().await;
                daemon.report_ambiguous_names();
            }
            // An agent with another data directory is trying to take the lock.
            Ok((contender, _)) = lock.accept() => {
                if !socket_file.is_gone() {
                    continue;
                }

                // The other agent waits for this connection to close, which the exit does.
                std::mem::forget(contender);
                return router::uninstall().await;
            }
        }

        timeout(SYNC_TIMEOUT, daemon.sync())
            .await
            .map_err(|_| io::Error::other("updating the router timed out"))??;
        if daemon.failure.is_some() {
            repair_at.get_or_insert(Instant::now() + RETRY_BACKOFF.delay(daemon.retries));
        }
    }
}

/// A [`Call::Connect`] that has no reply yet.
struct PendingConnect {
    id: u64,
    network: ObjectId,
    deadline: Instant,
}

/// The state of the main loop.
struct Daemon {
    resources: Arc<Resources>,
    table: SharedTable,
    router: Router,
    /// False until an agent has sent the first table.
    has_table: bool,
    /// `None` until there is a table.
    dns: Option<dns::Server>,
    prober: probe::Prober,
    probe_targets: watch::Sender<probe::Targets>,
    /// Why the node does not forward its containers' packets.
    forwarding: watch::Receiver<Option<NodeProblem>>,
    /// True if `probe_targets` must be updated.
    peers_changed: bool,
    /// The queue of the task that reports applied versions and drained tasks.
    connections: mpsc::UnboundedSender<Job>,
    /// The agent that connected last.
    agent: Reporter,
    /// The version of the table, until the kernel's state matches it.
    unapplied_version: Option<u64>,
    /// When the last DNS answer with a withdrawn address expires.
    answers_expire_at: Instant,
    /// The requests to connect the router to a network that are still waiting.
    connects: Vec<PendingConnect>,
    /// The node's routes that were last reported to the agent.
    routes: Option<Vec<Ipv4Net>>,
    /// The ambiguous names that were last reported to the agent.
    ambiguous_names: Option<Vec<AmbiguousName>>,
    /// The error of the last [`Daemon::sync`], if it failed.
    failure: Option<String>,
    /// The number of retries since the first of the latest failures.
    retries: u32,
}

impl Daemon {
    async fn new(resources: Arc<Resources>, settings: &Settings) -> io::Result<Self> {
        let table = SharedTable::default();
        let namespace = &resources.namespace;
        let router = Router::new(namespace.clone(), table.clone(), settings.clone()).await?;

        let (probe_targets, targets) = watch::channel(probe::Targets::default());
        let prober = probe::Prober::start(namespace, targets).context("cannot start the probes")?;
        let connections = connections::start(namespace, table.clone(), prober.reports())
            .context("cannot access the connection tracking table")?;
        let forwarding = forwarding::start(namespace, table.clone(), &settings.config)
            .context("cannot start the forwarding checks")?;

        // No agent is connected yet, so reports go to a closed channel.
        let (no_agent, _) = mpsc::unbounded_channel();

        Ok(Self {
            connections,
            resources,
            table,
            router,
            has_table: false,
            dns: None,
            prober,
            probe_targets,
            forwarding,
            peers_changed: false,
            agent: Reporter(no_agent),
            unapplied_version: None,
            answers_expire_at: Instant::now(),
            connects: Vec::new(),
            routes: None,
            ambiguous_names: None,
            failure: None,
            retries: 0,
        })
    }

    async fn handle(&mut self, input: Input) {
        match input {
            Input::Agent(agent) => self.switch_agent(agent),
            Input::Request(Request::Replace { version, table }) => self.replace(version, *table),
            Input::Request(Request::Update { version, changes }) => self.update(version, changes),
            Input::Request(Request::AwaitDrained { task, addresses }) => {
                let _ = self.connections.send(Job::Drain {
                    task,
                    addresses,
                    agent: self.agent.clone(),
                });
            }
            Input::Request(Request::Call { id, call }) => self.call(id, call).await,
            // `serve_agents` responds to pings and does not forward them.
            Input::Request(Request::Ping) => {}
        }
    }

    /// Forgets the previous agent's requests, and sends the current state to the new agent.
    fn switch_agent(&mut self, agent: Reporter) {
        self.agent = agent;
        self.unapplied_version = None;
        self.routes = None;
        self.ambiguous_names = None;
        self.connects.clear();

        self.report_routes();
        self.agent
            .event(NetworkEvent::Failure(self.failure.clone()));
        let unreachable = self.prober.reports().borrow().unreachable.clone();
        self.agent.event(NetworkEvent::Unreachable(unreachable));
        self.report_forwarding();
    }

    fn report_forwarding(&self) {
        let problem = self.forwarding.borrow().clone();
        self.agent.event(NetworkEvent::Forwarding(problem));
    }

    /// Reports the ambiguous names that containers have resolved lately, if they have changed.
    fn report_ambiguous_names(&mut self) {
        let Some(dns) = &self.dns else {
            return;
        };

        let names = dns.ambiguous_names();
        if self.ambiguous_names.as_ref() != Some(&names) {
            self.ambiguous_names = Some(names.clone());
            self.agent.event(NetworkEvent::AmbiguousNames(names));
        }
    }

    /// Makes `table` the whole table. If there is one already, applies only the differences.
    fn replace(&mut self, version: u64, table: NetworkTable) {
        if self.has_table {
            let changes = read(&self.table).changes_to(&table);
            return self.update(version, changes);
        }

        // No changes need to be recorded, because a new router compares everything with the table.
        *self.table.write() = table;
        self.has_table = true;
        self.peers_changed = true;
        self.unapplied_version = Some(version);
    }

    /// Applies `changes` to the table. The next [`Daemon::sync`] applies them to the kernel.
    fn update(&mut self, version: u64, changes: Vec<Change>) {
        let withdrawn = self.apply_changes(changes);

        // The version is not applied while a client may have cached a withdrawn address.
        if let Some(dns) = &self.dns {
            for address in withdrawn {
                if let Some(expiry) = dns.answers_expire_at(address) {
                    self.answers_expire_at = self.answers_expire_at.max(expiry);
                }
            }
        }

        self.unapplied_version = Some(version);
    }

    /// Applies `changes` to the table, and records them for the router. Returns the addresses that
    /// were removed from a DNS name, except those of virtual IPs.
    fn apply_changes(&mut self, changes: Vec<Change>) -> BTreeSet<Ipv4Addr> {
        let mut table = self.table.write();
        let mut withdrawn = BTreeSet::new();

        for change in changes {
            match change {
                Change::Backend { virtual_ip, .. }
                | Change::Split(virtual_ip, _)
                | Change::Waiting(virtual_ip, _) => {
                    self.router.before_backend_change(virtual_ip, &table);
                }
                Change::NameAddress {
                    address,
                    is_present: false,
                    ..
                } => {
                    withdrawn.insert(address);
                }
                _ => {}
            }

            match table.apply(change) {
                Change::Name(name, previous) => {
                    let current: BTreeSet<_> =
                        table.names.get(&name).into_iter().flatten().collect();
                    let previous = previous.iter().flatten();
                    withdrawn.extend(previous.filter(|address| !current.contains(address)));
                }
                inverse => {
                    if matches!(inverse, Change::Peer(..) | Change::Ingress(_)) {
                        self.peers_changed = true;
                    }
                    self.router.after_change(inverse);
                }
            }
        }

        // A virtual IP that still exists keeps working for the clients that have cached it.
        withdrawn.retain(|ip| {
            let target = table.address(*ip).map(|entry| &entry.target);
            !matches!(target, Some(Target::Virtual(_)))
        });
        withdrawn
    }

    /// Starts a request that has a reply. Only the reply to [`Call::Stats`] is sent at once.
    async fn call(&mut self, id: u64, call: Call) {
        match call {
            Call::Connect(network) => {
                self.connects.push(PendingConnect {
                    id,
                    network,
                    deadline: Instant::now() + CONNECT_TIMEOUT,
                });
            }
            Call::Probe => {
                // This takes seconds, so it must not block the main loop.
                let prober = self.prober.clone();
                let agent = self.agent.clone();
                task::spawn(async move {
                    let reply = Reply::Probes(prober.probe_all().await);
                    agent.send(Report::Reply { id, reply });
                });
            }
            Call::Stats => {
                let dns_queries = self.dns.as_ref().map(dns::Server::counters);
                let reply = Reply::Stats(RouterStats {
                    dns_queries: dns_queries.unwrap_or_default(),
                    ..self.router.stats().await
                });
                self.agent.send(Report::Reply { id, reply });
            }
        }
    }

    /// Makes the kernel's state match the table, and reports the result to the agent. A failed
    /// update is retried later. This function fails only if the DNS server cannot start, which ends
    /// the daemon.
    async fn sync(&mut self) -> io::Result<()> {
        if !self.has_table {
            return Ok(());
        }

        if self.dns.is_none() {
            let server = dns::Server::start(&self.resources.dns, self.table.clone());
            self.dns = Some(server.context("cannot start the DNS server")?);
        }

        let synced = self.router.sync().await;
        let connected = self.connect_networks().await;
        if self.peers_changed {
            self.peers_changed = false;
            self.update_probe_targets();
        }

        if synced.is_ok() {
            self.confirm_version();
        }

        let failure = synced.and(connected).err().map(|error| error.to_string());
        self.record_result(failure);
        Ok(())
    }

    /// Passes the installed version to the task that reports it as applied.
    fn confirm_version(&mut self) {
        let Some(version) = self.unapplied_version.take() else {
            return;
        };

        let _ = self.connections.send(Job::Confirm {
            version,
            backends: self.router.take_backend_changes(),
            not_before: self.answers_expire_at,
            agent: self.agent.clone(),
        });
    }

    /// Counts the retries, and reports `failure` if it differs from the previous one.
    fn record_result(&mut self, failure: Option<String>) {
        let has_failed_before = self.failure.is_some();
        self.retries = if has_failed_before {
            self.retries.saturating_add(1)
        } else {
            0
        };

        if failure == self.failure {
            return;
        }
        if let Some(error) = &failure {
            tracing::warn!("{error}; retrying");
        }
        self.agent.event(NetworkEvent::Failure(failure.clone()));
        self.failure = failure;
    }

    /// Replies to each [`Call::Connect`] whose network is in the table and has a bridge. The others
    /// are tried again by later calls, and are dropped without a reply after their deadline.
    async fn connect_networks(&mut self) -> io::Result<()> {
        let mut result = Ok(());
        for connect in std::mem::take(&mut self.connects) {
            let connected = self.router.connect(connect.network).await;
            if matches!(connected, Ok(true)) {
                self.agent.send(Report::Reply {
                    id: connect.id,
                    reply: Reply::Connected,
                });
            } else if Instant::now() < connect.deadline {
                self.connects.push(connect);
            }

            result = result.and(connected.map(drop));
        }
        result
    }

    fn update_probe_targets(&self) {
        let table = read(&self.table);
        let peers = table
            .peers
            .iter()
            .filter(|(_, peer)| !peer.is_down)
            .filter_map(|(node, peer)| Some((*node, peer.router?)))
            .collect();

        self.probe_targets.send_replace(probe::Targets {
            source: table.ingress.map(|ingress| ingress.router),
            peers,
        });
    }

    /// Sends the node's routes to the agent if they have changed.
    fn report_routes(&mut self) {
        let routes = match host::routes() {
            Ok(routes) => routes,
            Err(error) => {
                tracing::warn!(%error, "cannot read the node's routes");
                return;
            }
        };

        if self.routes.as_ref() != Some(&routes) {
            self.routes = Some(routes.clone());
            self.agent.event(NetworkEvent::Routes(routes));
        }
    }
}
