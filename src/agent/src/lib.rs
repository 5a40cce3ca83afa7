//! The agent: an event loop around the sans-IO core, and the I/O drivers that it controls.
//!
//! The loop owns the core, and all other tasks reach it through channels. The core therefore needs
//! no lock and never awaits while it handles an event.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod bootstrap;
mod preflight;
mod options;
mod data_plane;
mod api_tls;
mod run;
#[cfg(test)]
mod tests;
pub mod trace;

pub use preflight::{Before, answers};
pub use options::{AgentConfig, Dashboard, EngineChoice, Join, MeshChoice, MeshTransport, StartOptions};
pub use run::run;

use crate::trace::Trace;
use anyhow::Context;
use peer_api::agent_handle::{AgentHandle, Command};
use peer_api::events::Events;
use peer_api::logs::{self, LogSource, Logs};
use peer_api::{Api, Front};
use peer_core::Core;
use peer_core::io::{Boot, Effect, Event, MeshEvent, Notice, Reply, Request, RequestId};
use peer_core::inspect::OnDisk;
use peer_dashboard::node_stats::{self, Vitals};
use peer_dashboard::{Counters, Measured, Page, Sources};
use peer_engine::{AnyEngine, Bridges, EngineHandle};
use peer_identity::secret_cipher::Vault;
use peer_identity::token::same_secret;
use peer_identity::{DataDir, Identity, random};
use peer_mesh::{DataPlane, TunnelFuture, Tunnels};
use peer_model::engine::{EngineEvent, OpId, Owner};
use peer_model::ids::NodeId;
use peer_model::record::Term;
use peer_runtime::clock::Clock;
use peer_storage::{Disk, DiskEvent};
use peer_transport::{JoinAsk, JoinRefusal, JoinService, Net, NetConfig, NetError, NetEvent};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Capacity of the engine and mesh event queues. A driver waits when its queue is full.
const MAX_EVENTS: usize = 1_024;
const MAX_COMMANDS: usize = 256;
/// How long to retry binding the QUIC port. A connection to an unreachable node holds the port
/// while it drains, for three probe timeouts. That is 3 s initially, and longer on a busy machine.
const PORT_WAIT: Duration = Duration::from_secs(8);
const PORT_AGAIN: Duration = Duration::from_millis(50);
/// How often a newly joined node checks whether the other nodes have registered it.
const KNOWN_LOOK: Duration = Duration::from_millis(20);
/// How often the agent checks whether its certificate needs renewal.
const RENEWAL_LOOK: Duration = Duration::from_secs(60);

/// An agent running in this process.
pub struct Agent {
    /// Sends requests and queries to the agent's event loop.
    pub handle: AgentHandle,
    /// This node's id.
    pub node: NodeId,
    /// This node's identity at startup. Later certificate renewals do not update it.
    pub identity: Arc<Identity>,
    /// The address advertised to other nodes.
    pub addr: SocketAddr,
    /// Whether this is the node's first start.
    pub first_start: bool,
    /// Whether this start created a new cluster.
    pub founded: bool,
    /// The dashboard's URL, or `None` if the dashboard is disabled.
    pub page: Option<String>,
    net: Net,
    stop: CancellationToken,
    task: JoinHandle<Ended>,
}

/// A startup failure that a retry will not fix.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct StartError {
    /// What failed, and why.
    pub why: String,
    /// What the operator can do about it.
    pub hint: &'static str,
}

/// The reason an agent exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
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
        Self::start_behind(config, engine, None).await
    }

    /// Like [`Self::start`], but serves the API on an already bound socket, if one is given. That
    /// socket outlives the agent.
    pub async fn start_behind(
        config: AgentConfig,
        engine: AnyEngine,
        front: Option<Arc<Front>>,
    ) -> anyhow::Result<Self> {
        let clock = Clock::new();
        let dir = DataDir::open(&config.data_dir)?;
        let start = bootstrap::identity(&dir, &config, clock.now().wall).await?;
        let (first_start, path) = (start.first_start, dir.path().to_owned());
        let started = Self::start_in(dir, start, clock, config, engine, front).await;
        if started.is_err() && first_start {
            // The node has not announced itself yet, so the next attempt can be a clean first
            // start.
            bootstrap::undo(&path);
        }
        started
    }

    async fn start_in(
        dir: DataDir,
        start: bootstrap::Start,
        clock: Clock,
        config: AgentConfig,
        engine: AnyEngine,
        front: Option<Arc<Front>>,
    ) -> anyhow::Result<Self> {
        let identity = Arc::new(start.identity);
        let (disk_events, disk_queue) = mpsc::unbounded_channel();
        let report = move |event| drop(disk_events.send(event));
        if !start.first_start {
            bootstrap::check_state(&dir)?;
        }
        let (disk, durable) = Disk::open(dir.state_path(), report)?;
        let addr = start.addr;
        let first =
            if start.first.is_none() && durable.is_empty() { bootstrap::again(&dir, &config)? } else { start.first };
        if first.is_none() {
            bootstrap::is_over(&dir)?;
        }
        let (first_start, founded) = (first.is_some(), first.as_ref().is_some_and(|first| first.members.is_none()));
        let plane = data_plane::choose(&config, addr).await?;
        let promised = durable.lease().map_or(Term::ZERO, |lease| lease.promised);
        let boot = Boot {
            cluster: identity.cluster(),
            node: identity.node(),
            boot: random::number()?,
            hostname: config.hostname.clone(),
            addr,
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
            timing: config.timing,
            delivers: plane.delivers(addr),
            durable,
            first,
            keep: Arc::new,
        };
        let mut core = Core::boot(boot, clock.now())
            .with_context(|| format!("cannot load {}; it was not modified", dir.state_path().display()))?;
        core.keep_chronicle(clock.now());
        if !first_start
            && let Some(unheeded) = core.node(identity.node()).and_then(|me| bootstrap::unheeded(&config, &me.policy))
        {
            tracing::warn!("{unheeded}");
        }
        let mut trace = config.trace_file.as_deref().map(Trace::open).transpose()?;
        if let Some(trace) = &mut trace {
            trace.boot(&core, promised, clock.now());
        }

        let stop = CancellationToken::new();
        let (commands, command_queue) = mpsc::channel(MAX_COMMANDS);
        let handle = AgentHandle::new(commands);
        let (net, net_events) = start_net(&config, &identity, core.removed(), &handle).await?;
        let (given_up, listens) = (stop.clone(), net.clone());
        let rest = async {
            let (engine_sink, engine_events) = mpsc::channel(MAX_EVENTS);
            let owner = Owner { cluster: identity.cluster(), node: identity.node() };
            let logs = Logs::new(engine.clone(), owner, net.clone(), stop.clone());
            let bridges = engine.bridges(owner);
            let engine = peer_engine::spawn(engine, owner, engine_sink, stop.clone());
            let (mesh_sink, mesh_events) = mpsc::channel(MAX_EVENTS);
            let tunnels = Arc::new(NetTunnels(net.clone()));
            let carried_by = plane.in_words();
            let plain = (config.mesh_transport == MeshTransport::Tcp).then(|| net.local_addr()).transpose()?;
            let mesh = plane.start(config.publish_on, plain, tunnels, mesh_sink, stop.clone()).await?;

            let (counters, events) = (Arc::new(Counters::default()), Events::default());
            let measured = Arc::new(Measured::default());
            let vitals = Vitals::new(identity.node(), handle.clone(), net.clone(), stop.clone());
            let sources = Sources {
                agent: handle.clone(),
                counters: counters.clone(),
                measured: measured.clone(),
                events: events.clone(),
                logs: Arc::new(logs.clone()),
                mesh: mesh.clone(),
                vitals: vitals.clone(),
            };
            let page = serve_page(config.dashboard, &dir, sources, stop.clone()).await?;
            let link = page.map(|page| page.link(addr.ip()));
            let vault = Arc::new(Vault::new(&identity.pem().ca_key));
            let said = Arc::new(logs.clone());
            let extra = api_extra(
                &identity,
                clock.clone(),
                link.clone(),
                vault.clone(),
                said,
                events.clone(),
                (mesh.clone(), carried_by, bridges),
            );
            let api = Api::of_agent(&config.api_config(), handle.clone(), extra, stop.clone());
            api_tls::open(&config, addr, &identity, clock.clone(), api.clone(), stop.clone()).await?;
            match front {
                Some(front) => front.member(api),
                None => serve_api(&config, api).await?,
            }
            let kept = net.clone();
            let driver = Driver {
                node: identity.node(),
                identity: identity.clone(),
                core,
                clock,
                net,
                disk,
                engine,
                mesh,
                logs,
                vitals,
                replies: BTreeMap::new(),
                next_request: 0,
                ended: None,
                removed: false,
                leaves: false,
                first_life: first_start,
                counters,
                measured,
                events,
                disk_events: disk_queue,
                net_events,
                engine_events,
                mesh_events,
                commands: command_queue,
                vault,
                stop: stop.clone(),
                trace,
                dir,
            };
            let task = tokio::spawn(driver.run());
            let node = identity.node();
            Ok(Self { handle, node, identity, addr, first_start, founded, page: link, net: kept, stop, task })
        };
        let started: anyhow::Result<Self> = rest.await;
        if started.is_err() {
            // Free the port: in standby mode, this process may try to start again.
            given_up.cancel();
            listens.close().await;
        }
        started
    }

    /// Stops gracefully: hands over the lease, notifies the peers and leaves the containers
    /// running.
    pub async fn stop(self) -> Ended {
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
    pub async fn wait(self) -> Ended {
        self.task.await.unwrap_or(Ended::Stopped)
    }

    /// Waits until the agent exits, without consuming it. Cancel-safe. Must not be called again
    /// after it has returned.
    pub async fn ended(&mut self) -> Ended {
        (&mut self.task).await.unwrap_or(Ended::Stopped)
    }

    /// Waits until the other nodes have registered this node, for at most `max_wait`.
    pub async fn await_known(&self, patience: Duration) {
        let known = async {
            // Each query is queued with the agent's other work.
            while matches!(self.handle.query(|core| core.is_known()).await, Ok(false)) {
                tokio::time::sleep(KNOWN_LOOK).await;
            }
        };
        // A timeout is not an error: the node has joined anyway.
        let _ = tokio::time::timeout(patience, known).await;
    }

    /// Returns the current join token.
    pub async fn token(&self) -> anyhow::Result<String> {
        let secret = self.handle.query(|core| core.cluster().join_secret).await?;
        Ok(self.identity.token(&secret)?.to_string())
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

/// Starts the QUIC transport. Retries while the port is in use, because an agent that just exited
/// in this process holds it until its connections have drained.
async fn start_net(
    config: &AgentConfig,
    identity: &Arc<Identity>,
    removed: &BTreeSet<NodeId>,
    handle: &AgentHandle,
) -> Result<(Net, mpsc::Receiver<NetEvent>), NetError> {
    let deadline = Instant::now() + PORT_WAIT;
    loop {
        let net_config = NetConfig { banned: removed.clone(), ..NetConfig::new(config.listen, identity.clone()) };
        match Net::start(net_config, join_service(handle.clone())) {
            Err(NetError::Listen { error, .. })
                if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline =>
            {
                tokio::time::sleep(PORT_AGAIN).await;
            }
            result => return result,
        }
    }
}

fn api_extra(
    identity: &Arc<Identity>,
    clock: Clock,
    page: Option<String>,
    vault: Arc<Vault>,
    logs: Arc<dyn LogSource>,
    events: Events,
    (mesh, carried_by, bridges): (Arc<dyn DataPlane>, String, Option<Bridges>),
) -> peer_api::Extra {
    let (signer, issuer) = (identity.clone(), identity.clone());
    peer_api::Extra {
        token: Arc::new(move |secret| signer.token(secret).map_or_else(|_| String::new(), |t| t.to_string())),
        new_secret: Arc::new(|| random::secret().unwrap_or_default()),
        ca: identity.pem().ca.as_str().into(),
        vault,
        logs,
        events,
        client_cert: Arc::new(move |name, generation| {
            issuer.issue_client(name, generation, clock.now().wall).map_err(|error| error.to_string())
        }),
        page,
        mesh,
        carried_by,
        bridges,
    }
}

const PAGE_TOKEN_FILE: &str = "dashboard-token";

const PAGE_ADDR_FILE: &str = "dashboard-addr";

/// Starts the dashboard server, unless it is disabled.
///
/// If no address is configured, the chosen one is saved, so that open browser tabs find the agent
/// after a restart. The token is new at every start: while the agent is down, any local process can
/// bind the port and capture the token from an open tab.
async fn serve_page(
    where_to: Dashboard,
    dir: &DataDir,
    sources: Sources,
    stop: CancellationToken,
) -> anyhow::Result<Option<Page>> {
    let addr = match where_to {
        Dashboard::None => return Ok(None),
        Dashboard::Default => peer_dashboard::DEFAULT_ADDR,
        Dashboard::On(addr) => addr,
    };
    let token = random::secret()?;
    // Earlier versions stored the token on disk.
    dir.remove_private(PAGE_TOKEN_FILE)?;
    let serve = |addr| peer_dashboard::serve(addr, token.clone(), sources.clone(), stop.clone());
    if where_to != Dashboard::Default {
        return serve(addr).await.map(Some);
    }
    let last = dir.read_private(PAGE_ADDR_FILE)?.and_then(|bytes| String::from_utf8(bytes).ok()?.parse().ok());
    let last = last.filter(|last: &SocketAddr| last.ip() == addr.ip());
    let mut served = serve(last.unwrap_or(addr)).await;
    for addr in [addr, SocketAddr::new(addr.ip(), 0)] {
        if served.is_err() {
            served = serve(addr).await;
        }
    }
    if let Ok(page) = &served
        && let Err(error) = dir.write_private(PAGE_ADDR_FILE, page.addr.to_string().as_bytes())
    {
        tracing::warn!("cannot save the dashboard address, so it may change at the next start: {error}");
    }
    served.map(Some)
}

/// Returns the join handler. It admits a node that presents the cluster's join secret and an unused
/// node id.
fn join_service(agent: AgentHandle) -> JoinService {
    Arc::new(move |ask: JoinAsk| {
        let agent = agent.clone();
        Box::pin(async move {
            let stopping = |e: peer_core::io::Refused| JoinRefusal::Other(e.to_string());
            let (cluster, taken, members) = agent
                .query(move |core| (core.cluster(), core.node(ask.node).is_some(), core.member_table()))
                .await
                .map_err(stopping)?;
            if cluster.join_secret.is_empty() {
                return Err(JoinRefusal::Other(
                    "this node has only just joined the cluster: try again in a moment".to_owned(),
                ));
            }
            if !same_secret(&ask.secret, &cluster.join_secret) {
                return Err(JoinRefusal::WrongToken);
            }
            if taken {
                return Err(JoinRefusal::Other(format!("node id {} is in use", ask.node)));
            }
            tracing::info!(node = %ask.node, hostname = ask.hostname, addr = %ask.addr, "node is joining");
            Ok(members)
        })
    })
}

struct NetTunnels(Net);

impl Tunnels for NetTunnels {
    fn open(&self, to: NodeId, addr: SocketAddr) -> TunnelFuture {
        let net = self.0.clone();
        Box::pin(async move { net.open_tunnel(to, addr).await.map_err(io::Error::other) })
    }
}

/// The event loop's state: the core and its I/O drivers.
struct Driver {
    node: NodeId,
    identity: Arc<Identity>,
    core: Core,
    clock: Clock,
    net: Net,
    disk: Disk,
    engine: EngineHandle,
    mesh: Arc<dyn DataPlane>,
    logs: Logs,
    vitals: Vitals,
    /// The reply channel and tracing span of each request in progress.
    replies: BTreeMap<RequestId, (oneshot::Sender<Reply>, tracing::Span)>,
    next_request: u64,
    ended: Option<Ended>,
    removed: bool,
    /// Whether this agent received a request to remove its own node.
    leaves: bool,
    /// True during the first start, until the first write is durable.
    first_life: bool,
    counters: Arc<Counters>,
    measured: Arc<Measured>,
    events: Events,
    disk_events: mpsc::UnboundedReceiver<DiskEvent>,
    net_events: mpsc::Receiver<NetEvent>,
    engine_events: mpsc::Receiver<EngineEvent>,
    mesh_events: mpsc::Receiver<MeshEvent>,
    commands: mpsc::Receiver<Command>,
    vault: Arc<Vault>,
    stop: CancellationToken,
    trace: Option<Trace>,
    /// Keeps the data directory locked.
    dir: DataDir,
}

impl Driver {
    async fn run(mut self) -> Ended {
        self.drain();
        let mut renewal = tokio::time::interval(RENEWAL_LOOK);
        renewal.reset();
        while self.ended.is_none() {
            let wait = self.core.deadline().map_or(Duration::from_secs(3600), |at| at.since(self.clock.now().mono));
            // Timers have priority: a late timer makes this node look unhealthy to itself and its
            // peers.
            tokio::select! {
                biased;
                () = self.stop.cancelled() => break,
                () = tokio::time::sleep(wait) => self.feed(Event::Wake),
                Some(event) = self.disk_events.recv() => self.on_disk(event),
                Some(event) = self.net_events.recv() => self.on_net(event),
                Some(event) = self.engine_events.recv() => {
                    self.measured.engine_said(&event);
                    self.feed(Event::Engine(event));
                }
                Some(event) = self.mesh_events.recv() => self.feed(Event::Mesh(event)),
                Some(command) = self.commands.recv() => self.on_command(command),
                _ = renewal.tick() => self.renew_certificate(),
            }
        }
        self.commands.close();
        if self.ended == Some(Ended::Stopped) {
            let mut closed = self.mesh.close();
            loop {
                tokio::select! {
                    () = &mut closed => break,
                    // Drop new tunnels. The peer then tries another replica, or retries after this
                    // agent restarts.
                    Some(event) = self.net_events.recv() => drop(event),
                }
            }
        }
        self.net.close().await;
        self.stop.cancel();
        if self.removed {
            self.mesh.retire().await;
        }
        tracing::debug!(dir = %self.dir.path().display(), "stopped");
        self.ended.unwrap_or(Ended::Stopped)
    }

    fn feed(&mut self, event: Event) {
        let now = self.clock.now();
        self.core.handle(event, now);
        if let Some(trace) = &mut self.trace {
            trace.look(&self.core, now);
        }
        let happened = self.core.take_happenings(now);
        self.measured.happened(&happened);
        self.events.add(happened);
        self.drain();
    }

    /// Renews the certificate if it is due. Otherwise peers would reject an agent that runs for a
    /// year without a restart.
    fn renew_certificate(&mut self) {
        let renewed = bootstrap::renew(&self.dir, &self.identity, self.clock.now().wall, true).and_then(|renewed| {
            let Some(renewed) = renewed.map(Arc::new) else { return Ok(()) };
            self.net.replace_identity(renewed.clone())?;
            tracing::info!("this node's certificate has been renewed");
            self.identity = renewed;
            Ok(())
        });
        if let Err(error) = renewed {
            tracing::warn!("cannot renew this node's certificate: {error:#}");
        }
    }

    fn on_disk(&mut self, event: DiskEvent) {
        if self.first_life && matches!(event, DiskEvent::Done(_)) {
            self.first_life = false;
            if let Err(error) = bootstrap::is_over(&self.dir) {
                tracing::warn!(%error, "cannot remove the bootstrap file after the first start");
            }
        }
        self.feed(match event {
            DiskEvent::Done(id) => Event::Persisted(id),
            DiskEvent::Failed { id, why } => Event::PersistFailed { id, why },
        });
    }

    fn on_net(&mut self, event: NetEvent) {
        match event {
            NetEvent::Message { from, bytes } => {
                self.measured.received(&bytes);
                self.feed(Event::Message { from, bytes });
            }
            NetEvent::LinkUp { node } => tracing::debug!(%node, "connected"),
            NetEvent::LinkLost { node } => self.feed(Event::LinkLost { node }),
            NetEvent::Unattended { node } => self.feed(Event::Unattended { node }),
            NetEvent::Tunnel { from, send, recv } => self.take_stream(from, send, recv),
            NetEvent::Refused { by, removed: true, why } => {
                tracing::warn!(%by, "a peer rejected this node as removed from the cluster: {why}");
                self.feed(Event::TurnedAway { by });
            }
            NetEvent::Refused { by, removed: false, why } => {
                tracing::warn!(%by, why, "a peer rejected the connection")
            }
        }
    }

    /// Passes an incoming stream to the handler that its first byte selects.
    fn take_stream(&self, from: NodeId, send: quinn::SendStream, mut recv: quinn::RecvStream) {
        let (mesh, logs, vitals) = (self.mesh.clone(), self.logs.clone(), self.vitals.clone());
        tokio::spawn(async move {
            match tokio::time::timeout(peer_mesh::TUNNEL_TIMEOUT, recv.read_u8()).await {
                Ok(Ok(logs::KIND)) => logs.serve(send, recv).await,
                Ok(Ok(node_stats::KIND)) => vitals.serve(send, recv).await,
                Ok(Ok(byte)) => match peer_mesh::TunnelKind::of(byte) {
                    Some(kind) => mesh.accept(kind, from, send, recv),
                    None => tracing::debug!(%from, byte, "ignoring a stream of an unknown kind"),
                },
                // The stream was closed or timed out before its first byte.
                Ok(Err(_)) | Err(_) => {}
            }
        });
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Question(question) => question(&self.core),
            Command::Request(request, span, reply) => {
                self.next_request += 1;
                let id = RequestId(self.next_request);
                self.replies.insert(id, (reply, span.clone()));
                self.measured.is_asked(id);
                self.leaves |= matches!(request, Request::RemoveNode { id, .. } if id == self.node);
                span.in_scope(|| self.feed(Event::Request { id, request }));
            }
        }
    }

    /// Executes the core's pending effects in order.
    fn drain(&mut self) {
        while let Some(effect) = self.core.poll_effect() {
            if let Some(trace) = &mut self.trace {
                trace.record_effect(&effect, self.clock.now());
            }
            match effect {
                Effect::Send { to, addr, datagram, bytes } => {
                    self.measured.sent(&bytes);
                    self.net.send(to, addr, bytes, datagram);
                }
                Effect::Persist { id, writes, again: false } => self.disk.persist(id, writes),
                Effect::Persist { id, writes, again: true } => self.disk.persist_again(id, writes),
                Effect::Engine { op, mut what } => {
                    self.vault.open_for(&mut what);
                    self.measured.engine_is_asked(op, &what);
                    self.span_of(op).in_scope(|| self.engine.submit(op, what));
                }
                Effect::Publish { version, table } => self.mesh.apply(version, table),
                Effect::AwaitDrained { task, everywhere } => self.mesh.await_drained(task, everywhere),
                Effect::Reply { id, reply } => {
                    self.measured.answers(id, &reply);
                    if let Some((waiting, span)) = self.replies.remove(&id) {
                        self.tell_accepted(&reply, &span);
                        // The client may have disconnected.
                        let _ = waiting.send(reply);
                    }
                }
                Effect::Ban(nodes) => self.ban(&nodes),
                Effect::Notice(notice) => self.log(notice),
                Effect::Stopped => {
                    self.ended = Some(match (self.removed, self.leaves) {
                        (false, _) => Ended::Stopped,
                        (true, false) => Ended::Removed,
                        (true, true) => Ended::Left,
                    });
                }
            }
        }
    }

    fn ban(&self, nodes: &BTreeSet<NodeId>) {
        self.net.ban(nodes);
    }

    /// Returns the tracing span for an engine operation. It names the task and the service change
    /// that created the task.
    fn span_of(&self, op: OpId) -> tracing::Span {
        match self.core.task_of(op) {
            Some(task) => {
                let change = self.core.change_of_task(task).unwrap_or_default();
                tracing::info_span!("engine", %task, change)
            }
            None => tracing::Span::none(),
        }
    }

    /// Logs an accepted service change in the request's span. The change id links this line to the
    /// later rollout and task lines.
    fn tell_accepted(&self, reply: &Reply, asked: &tracing::Span) {
        let Ok(accepted) = reply else { return };
        let service = accepted.id.parse().ok().and_then(|id| self.core.change_of_service(id));
        let held = accepted.warnings.iter().find(|warning| warning.starts_with("pending: "));
        let held = held.map_or("acknowledged", String::as_str);
        if let Some((service, change)) = service {
            asked.record("change", &change);
            asked.in_scope(|| tracing::info!(service, change, status = held, "change accepted"));
        }
    }

    fn log(&mut self, notice: Notice) {
        self.counters.count(&notice);
        match notice {
            Notice::NodeUp(node) => tracing::info!(%node, "node is up"),
            Notice::NodeDown(node) => tracing::warn!(%node, "node is down"),
            Notice::LeaseAcquired { term } => tracing::info!(term, "this node holds the lease"),
            Notice::LeaseLost { term } => tracing::info!(term, "this node no longer holds the lease"),
            Notice::ElectorateChanged { voters } => tracing::info!(?voters, "voter set changed"),
            Notice::TaskStatus { task, phase, error } => {
                let change = self.core.change_of_task(task).unwrap_or_default();
                if error.is_empty() {
                    return tracing::info!(%task, change, phase, "task");
                }
                tracing::warn!(%task, change, phase, error, "task");
            }
            Notice::RolloutState { service, state, message } => {
                let change = self.core.change_of_service(service).map(|(_, change)| change).unwrap_or_default();
                // The field name `message` is taken by the log line's own text.
                tracing::info!(%service, change, state, detail = message, "rollout");
            }
            Notice::Removed => {
                self.removed = true;
                if self.leaves {
                    return tracing::info!("this node is leaving the cluster: its containers are stopped");
                }
                tracing::error!(
                    "this node was removed from the cluster: its containers are stopped; to join again it needs a fresh data directory"
                );
            }
            Notice::Warning(text) => tracing::warn!("{text}"),
        }
    }
}
