//! The network daemon's main loop.
//!
//! The daemon runs on one thread. The main loop changes the kernel's state. The DNS server, the
//! tunnel, the probes and the agent's connection are separate tasks, so they continue meanwhile.
//!
//! A new daemon changes nothing and answers no DNS query until it has received a table.

use crate::client::CONNECT_TIMEOUT;
use crate::connections::{self, Job};
use crate::process::{self, Resources, SOCKET_FILE, Settings};
use crate::protocol::{Call, Connection, Reply, Report, Reporter, Request};
use crate::router::{self, Router};
use crate::{Context, RouterStats, SharedTable, dns, host, probe, read};
use ipnet::Ipv4Net;
use peer_io_util::clock::aligned_interval;
use peer_model::ids::ObjectId;
use peer_network::table::Target;
use peer_network::{Change, NetworkEvent};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Interval between checks of the tunnel, the node's rules and the data directory.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// Time from a change in the node's namespace to the repair. It combines bursts of changes.
const REPAIR_DELAY: Duration = Duration::from_millis(250);
/// Delay before the first retry after a failure. It doubles up to [`CHECK_INTERVAL`].
const RETRY_DELAY: Duration = Duration::from_millis(100);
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
    // Forwarded DNS queries can use more descriptors than the usual soft limit allows.
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: limit.maximum,
            ..limit
        },
    );
    // The agent restarts a process that has exited, but would not notice a task that has panicked.
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_panic(panic);
        std::process::abort();
    }));
    let (warning_sender, warnings) = mpsc::channel(MAX_WARNINGS);
    let log = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::WARN)
        .with_ansi(false)
        .without_time();
    let log = log
        .with_level(false)
        .with_target(false)
        .with_writer(move || WarningWriter(warning_sender.clone()));
    let _ = log.try_init();
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(async {
            let (resources, settings) =
                Resources::receive(&mut UnixStream::from_std(stdin)?).await?;
            run(Arc::new(resources), settings, warnings).await
        })
}

/// Queues each line of the daemon's log for the agent.
struct WarningWriter(mpsc::Sender<String>);

impl io::Write for WarningWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let _ = self
            .0
            .try_send(String::from_utf8_lossy(line).trim().to_owned());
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

/// Serves the agent that connected last.
async fn serve_agents(
    listener: UnixListener,
    (resources, identity): (Arc<Resources>, String),
    mut warnings: mpsc::Receiver<String>,
    inputs: mpsc::UnboundedSender<Input>,
) {
    let mut agent: Option<Connection<Report, Request>> = None;
    loop {
        let reporter = agent.as_ref().map(|agent| Reporter(agent.outgoing.clone()));
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((mut stream, _)) = accepted else {
                    sleep(RETRY_DELAY).await;
                    continue;
                };
                if process::is_trusted(&stream) && resources.send(&mut stream, &identity).await.is_ok() {
                    let connection = agent.insert(Connection::new(stream));
                    let _ = inputs.send(Input::Agent(Reporter(connection.outgoing.clone())));
                }
            }
            request = async { agent.as_mut()?.incoming.recv().await }, if reporter.is_some() => match request {
                Some(Request::Ping) => reporter.iter().for_each(|agent| agent.send(Report::Pong)),
                Some(request) => drop(inputs.send(Input::Request(request))),
                None => agent = None,
            },
            Some(line) = warnings.recv(), if reporter.is_some() => {
                if let Some(agent) = &reporter {
                    agent.send(Report::Warning(line));
                }
            }
        }
    }
}

async fn run(
    resources: Arc<Resources>,
    settings: Settings,
    warnings: mpsc::Receiver<String>,
) -> io::Result<()> {
    let notifications = host::Notifications::open().context("cannot watch the node's links")?;
    let mut daemon = Daemon::new(resources.clone(), &settings).await?;
    let mut probe_reports = daemon.prober.reports();
    resources.lock.set_nonblocking(true)?;
    let lock = UnixListener::from_std(resources.lock.try_clone()?)?;
    let listener = process::listen(&settings.config.data_dir)
        .context("cannot listen in the data directory")?;
    let (input_sender, mut inputs) = mpsc::unbounded_channel();
    tokio::spawn(serve_agents(
        listener,
        (resources, settings.identity()),
        warnings,
        input_sender,
    ));

    let socket_file = settings.config.data_dir.join(SOCKET_FILE);
    let inode = socket_file.metadata()?.ino();
    // No agent can connect once the socket's file is deleted, or is replaced by a restored copy.
    let is_abandoned = || match socket_file.metadata() {
        Ok(file) => file.ino() != inode,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    let mut check = aligned_interval(CHECK_INTERVAL);
    let mut repair_at = None;
    loop {
        tokio::select! {
            Some(input) = inputs.recv() => {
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
                daemon.router.check_links();
            }
            Ok(()) = probe_reports.changed() => {
                let report = probe_reports.borrow_and_update().clone();
                daemon.agent.event(NetworkEvent::Unreachable(report.unreachable));
                daemon.router.set_mtus(report.reduced_mtus);
            }
            _ = check.tick() => {
                if is_abandoned() {
                    return router::uninstall().await;
                }
                daemon.router.check_host().await;
            }
            Ok((contender, _)) = lock.accept() => {
                if !is_abandoned() {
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
            repair_at.get_or_insert(Instant::now() + daemon.retry_delay);
        }
    }
}

/// A [`Call::Connect`] that has no reply yet.
struct PendingConnect {
    id: u64,
    network: ObjectId,
    deadline: Instant,
}

struct Daemon {
    resources: Arc<Resources>,
    table: SharedTable,
    router: Router,
    has_table: bool,
    dns: Option<dns::Server>,
    prober: probe::Prober,
    probe_targets: watch::Sender<probe::Targets>,
    peers_changed: bool,
    connections: mpsc::UnboundedSender<Job>,
    agent: Reporter,
    /// The version of the table, until the kernel's state matches it.
    unapplied_version: Option<u64>,
    /// When the last DNS answer with a withdrawn address expires.
    answers_expire_at: Instant,
    connects: Vec<PendingConnect>,
    /// The node's routes as the agent knows them.
    routes: Option<Vec<Ipv4Net>>,
    failure: Option<String>,
    retry_delay: Duration,
}

impl Daemon {
    async fn new(resources: Arc<Resources>, settings: &Settings) -> io::Result<Self> {
        let (table, namespace) = (SharedTable::default(), &resources.namespace);
        let router = Router::new(namespace.clone(), table.clone(), settings.clone()).await?;
        let (probe_targets, targets) = watch::channel(probe::Targets::default());
        let prober = probe::Prober::start(namespace, targets).context("cannot start the probes")?;
        let connections = connections::start(namespace, table.clone(), prober.reports());
        Ok(Self {
            connections: connections.context("cannot access the connection tracking table")?,
            resources,
            table,
            router,
            has_table: false,
            dns: None,
            prober,
            probe_targets,
            peers_changed: false,
            agent: Reporter(mpsc::unbounded_channel().0),
            unapplied_version: None,
            answers_expire_at: Instant::now(),
            connects: Vec::new(),
            routes: None,
            failure: None,
            retry_delay: RETRY_DELAY,
        })
    }

    async fn handle(&mut self, input: Input) {
        match input {
            Input::Agent(agent) => {
                (self.agent, self.unapplied_version, self.routes) = (agent, None, None);
                self.connects.clear();
                self.report_routes();
                self.agent
                    .event(NetworkEvent::Failure(self.failure.clone()));
                self.agent.event(NetworkEvent::Unreachable(
                    self.prober.reports().borrow().unreachable.clone(),
                ));
            }
            Input::Request(Request::Replace { version, table }) if !self.has_table => {
                *self.table.write().unwrap_or_else(PoisonError::into_inner) = *table;
                (self.has_table, self.peers_changed, self.unapplied_version) =
                    (true, true, Some(version));
            }
            Input::Request(Request::Replace { version, table }) => {
                let changes = read(&self.table).changes_to(&table);
                self.update(version, changes);
            }
            Input::Request(Request::Update { version, changes }) => self.update(version, changes),
            Input::Request(Request::AwaitDrained { task, addresses }) => {
                let _ = self.connections.send(Job::Drain {
                    task,
                    addresses,
                    agent: self.agent.clone(),
                });
            }
            Input::Request(Request::Call { id, call }) => self.call(id, call).await,
            Input::Request(Request::Ping) => self.agent.send(Report::Pong),
        }
    }

    fn update(&mut self, version: u64, changes: Vec<Change>) {
        let mut table = self.table.write().unwrap_or_else(PoisonError::into_inner);
        let mut withdrawn = BTreeSet::<Ipv4Addr>::new();
        for change in changes {
            match change {
                Change::Backend { virtual_ip, .. } | Change::Split(virtual_ip, _) => {
                    self.router.record_backends(virtual_ip, &table);
                }
                Change::NameAddress {
                    address,
                    is_present: false,
                    ..
                } => _ = withdrawn.insert(address),
                _ => {}
            }
            match table.apply(change) {
                Change::Name(name, previous) => {
                    let current: BTreeSet<_> =
                        table.names.get(&name).into_iter().flatten().collect();
                    withdrawn.extend(
                        previous
                            .iter()
                            .flatten()
                            .filter(|address| !current.contains(address)),
                    );
                }
                inverse => {
                    self.peers_changed |= matches!(inverse, Change::Peer(..) | Change::Ingress(_));
                    self.router.record(inverse);
                }
            }
        }
        withdrawn.retain(|ip| {
            !table
                .address(*ip)
                .is_some_and(|entry| matches!(entry.target, Target::Virtual(_)))
        });
        drop(table);
        let expiries = withdrawn
            .into_iter()
            .filter_map(|address| self.dns.as_ref()?.answers_expire_at(address));
        self.answers_expire_at = expiries.fold(self.answers_expire_at, Instant::max);
        self.unapplied_version = Some(version);
    }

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
                let (prober, agent) = (self.prober.clone(), self.agent.clone());
                tokio::spawn(async move {
                    agent.send(Report::Reply {
                        id,
                        reply: Reply::Probes(prober.probe_all().await),
                    });
                });
            }
            Call::Stats => {
                let dns_queries = self
                    .dns
                    .as_ref()
                    .map(dns::Server::counters)
                    .unwrap_or_default();
                let stats = RouterStats {
                    dns_queries,
                    ..self.router.stats().await
                };
                self.agent.send(Report::Reply {
                    id,
                    reply: Reply::Stats(stats),
                });
            }
        }
    }

    /// Makes the kernel's state match the table, and reports the result. An error is fatal.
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
        if std::mem::take(&mut self.peers_changed) {
            self.update_probe_targets();
        }
        if synced.is_ok()
            && let Some(version) = self.unapplied_version.take()
        {
            let (backends, not_before) =
                (self.router.take_backend_changes(), self.answers_expire_at);
            let _ = self.connections.send(Job::Confirm {
                version,
                backends,
                not_before,
                agent: self.agent.clone(),
            });
        }
        let failure = synced.and(connected).err().map(|error| error.to_string());
        self.retry_delay = if self.failure.is_some() {
            CHECK_INTERVAL.min(self.retry_delay * 2)
        } else {
            RETRY_DELAY
        };
        if failure != self.failure {
            if let Some(error) = &failure {
                tracing::warn!("{error}; retrying");
            }
            self.agent.event(NetworkEvent::Failure(failure.clone()));
            self.failure = failure;
        }
        Ok(())
    }

    /// Replies to each [`Call::Connect`] whose network is in the table and has a bridge.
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
        let peers = table.peers.iter().filter(|(_, peer)| !peer.is_down);
        let peers = peers
            .filter_map(|(node, peer)| Some((*node, peer.router?)))
            .collect();
        self.probe_targets.send_replace(probe::Targets {
            source: table.ingress.map(|ingress| ingress.router),
            peers,
        });
    }

    fn report_routes(&mut self) {
        match host::routes() {
            Ok(routes) if self.routes.as_ref() == Some(&routes) => {}
            Ok(routes) => self
                .agent
                .event(NetworkEvent::Routes(self.routes.insert(routes).clone())),
            Err(error) => tracing::warn!(%error, "cannot read the node's routes"),
        }
    }
}
