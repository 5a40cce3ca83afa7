//! The event loop: passes events to the core and executes its effects.
//!
//! Load must not delay failure detection or the lease. Due timers, finished disk writes, gossip and
//! lease messages therefore come first. All other queues take turns, so none of them starves.
//! A query can take far longer than any other turn, so queries get at most half of the time while
//! records or engine events wait.
//!
//! The loop shares its runtime only with the transport, and must spawn no task there.

use crate::address::{AdvertisedAddress, Host};
use crate::autolock::KeyFileUpdater;
use crate::duplicate::{self, RefusedAgent};
use crate::inbox::Inbox;
use crate::issuer::IssuerTask;
use crate::trace::TraceWriter;
use crate::{ExitReason, bootstrap, cluster_network};
use peer_api::events::EventLog;
use peer_api::tls_listener::TlsServer;
use peer_core::Core;
use peer_core::cluster_events::ClusterEventKind;
use peer_core::io::{
    Effect, Event, MeshEvent, NetworkEvent, Notice, Reply, Request, RequestError, RequestId,
    RequestOptions,
};
use peer_dashboard::node_stats::NodeStats;
use peer_dashboard::{MetricsRecorder, NoticeCounters};
use peer_disk::{Disk, DiskEvent};
use peer_engine::{Bridges, EngineHandle};
use peer_identity::{DataDir, Identity};
use peer_io_util::clock::{Clock, aligned_interval};
use peer_io_util::log_names;
use peer_io_util::problems::ProblemReports;
use peer_mesh::{DataPlane, TunnelKind};
use peer_model::engine::{EngineEvent, OpId};
use peer_model::ids::{NodeId, TaskId};
use peer_model::networks::Attachments;
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_model::time::Now;
use peer_model::trust::Role;
use peer_netd::RouterHandle;
use peer_operations::agent_handle::{AgentCondition, Command};
use peer_operations::containers::{ContainerService, ForwardService};
use peer_operations::logs::LogService;
use peer_operations::networks::probe::ProbeService;
use peer_operations::volumes::VolumeService;
use peer_transport::stream::{self, StreamError, StreamKind};
use peer_transport::{Net, NetEvent, Refusal};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// How often the agent refreshes the names in its log.
const LOG_NAMES_INTERVAL: Duration = Duration::from_secs(60);
/// How often the agent checks its address and reports its problems.
const CONDITION_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// After this many urgent events in a row, the other queues get a turn.
const MAX_URGENT_STREAK: usize = 64;
/// After working for this long, the loop yields. The transport's tasks that it has woken wait for
/// the same thread, and the runtime may have no other thread that polls the sockets.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// The drivers that the loop controls.
pub struct Drivers {
    pub net: Net,
    pub disk: Disk,
    pub engine: EngineHandle,
    pub issuer: IssuerTask,
    pub mesh: Arc<dyn DataPlane>,
    /// `None` if this node does not take part in the cluster network.
    pub router: Option<RouterHandle>,
    /// `None` if the engine has no networks.
    pub bridges: Option<Bridges>,
    pub streams: StreamHandlers,
    /// Keeps the data directory locked.
    pub dir: DataDir,
    pub address: AdvertisedAddress,
    pub watchdog: crate::watchdog::WatchdogLink,
}

/// The handlers of the streams that other agents open, except for the mesh's tunnels.
#[derive(Clone)]
pub struct StreamHandlers {
    /// The runtime of all handlers, including the mesh's.
    pub runtime: Handle,
    pub logs: LogService,
    pub node_stats: NodeStats,
    pub probes: ProbeService,
    pub doctor: peer_operations::doctor::DoctorService,
    pub volumes: VolumeService,
    pub images: Arc<peer_operations::images::ImageService>,
    pub containers: ContainerService,
    pub forwards: ForwardService,
    pub api: Arc<TlsServer>,
}

/// The queues from which the loop receives events.
pub struct Inputs {
    pub disk: mpsc::UnboundedReceiver<DiskEvent>,
    pub net: Inbox,
    pub engine: mpsc::Receiver<EngineEvent>,
    pub mesh: mpsc::Receiver<MeshEvent>,
    pub network: mpsc::Receiver<NetworkEvent>,
    pub attachments: mpsc::Receiver<Attachments>,
    pub disk_space: mpsc::Receiver<Option<peer_model::nodes::disk::DiskSpace>>,
    pub seed: mpsc::Receiver<Event>,
    pub machine_shutdown: mpsc::Receiver<()>,
    pub commands: mpsc::Receiver<Command>,
}

/// The recorders of what the loop does.
pub struct Observers {
    pub counters: Arc<NoticeCounters>,
    pub metrics: Arc<MetricsRecorder>,
    pub events: EventLog,
    pub trace: Option<TraceWriter>,
    pub condition: Arc<AgentCondition>,
}

/// A request for which the core has not replied yet.
struct PendingRequest {
    reply: oneshot::Sender<Reply>,
    span: tracing::Span,
    /// True for a request to leave, or to remove this node.
    removes_this_node: bool,
}

/// The event loop's state: the core and its I/O drivers.
pub struct EventLoop {
    identity: Arc<Identity>,
    core: Core,
    clock: Clock,
    drivers: Drivers,
    observers: Observers,
    pending_requests: BTreeMap<RequestId, PendingRequest>,
    key_file: KeyFileUpdater,
    /// The problems that the core has received.
    reported_problems: ProblemReports,
    next_request: u64,
    exit_reason: Option<ExitReason>,
    /// Whether the core has reported that this node is no longer a member.
    removed: bool,
    /// Whether this agent accepted a request to remove its own node.
    leaving: bool,
    /// True during the first start, until the first write is durable.
    bootstrapping: bool,
    /// The time spent on events and queries since the loop last yielded.
    busy_for: Duration,
    /// Until this time, commands wait if records or engine events are queued.
    commands_deferred_until: Instant,
}

impl EventLoop {
    /// Creates the loop. `first_start` is true if the node has never written its state.
    pub fn new(
        core: Core,
        identity: Arc<Identity>,
        clock: Clock,
        drivers: Drivers,
        observers: Observers,
        first_start: bool,
    ) -> Self {
        Self {
            identity,
            core,
            clock,
            drivers,
            observers,
            pending_requests: BTreeMap::new(),
            key_file: KeyFileUpdater::default(),
            reported_problems: ProblemReports::new(),
            next_request: 0,
            exit_reason: None,
            removed: false,
            leaving: false,
            bootstrapping: first_start,
            busy_for: Duration::ZERO,
            commands_deferred_until: Instant::now(),
        }
    }

    /// Runs until the core stops or `stop` is cancelled, and then shuts the drivers down.
    pub async fn run(mut self, mut inputs: Inputs, stop: CancellationToken) -> ExitReason {
        if !self.bootstrapping {
            duplicate::introduce(&self.core, self.identity.node(), self.drivers.net.clone()).await;
        }

        // An agent that a member has refused as a duplicate must execute no effect.
        let is_admitted = self.drivers.net.refusal().is_none();
        if is_admitted {
            self.execute_effects();
            self.check_condition();
        }

        if let Some(refusal) = self.handle_events(&mut inputs, &stop).await {
            let me = self.identity.node();
            let condition = &self.observers.condition;
            let refused = RefusedAgent::new(&self.core, me, refusal, is_admitted, condition);
            self.end_pending_requests();
            self.drivers.issuer.cancel();
            refused.run(&mut self.drivers, &mut inputs, &stop).await;
        }

        self.shut_down(inputs, &stop).await
    }

    /// Passes events to the core until it stops or `stop` is cancelled. Returns early, with the
    /// refusal, if a member refuses this agent as a duplicate.
    async fn handle_events(
        &mut self,
        inputs: &mut Inputs,
        stop: &CancellationToken,
    ) -> Option<Refusal> {
        let mut names_refresh = tokio::time::interval(LOG_NAMES_INTERVAL);
        // Skip the immediate first tick: the startup has just set the names.
        names_refresh.reset();
        let mut condition_check = aligned_interval(CONDITION_CHECK_INTERVAL);
        let mut urgent_streak = 0;

        while self.exit_reason.is_none() {
            if self.busy_for >= TIME_SLICE {
                self.busy_for = Duration::ZERO;
                tokio::task::yield_now().await;
            }

            if let Some(refusal) = self.drivers.net.refusal() {
                return Some(refusal);
            }

            if urgent_streak < MAX_URGENT_STREAK {
                let check_timers = urgent_streak == 0;
                let was_handled = self.handle_urgent(inputs, check_timers);
                if was_handled {
                    urgent_streak += 1;
                    continue;
                }
            }
            urgent_streak = 0;

            let has_backlog = inputs.net.has_backlog() || !inputs.engine.is_empty();
            let accepts_command = !has_backlog || Instant::now() >= self.commands_deferred_until;
            tokio::select! {
                () = stop.cancelled() => break,
                () = tokio::time::sleep(self.time_to_deadline()) => self.handle_event(Event::Wake),
                Some(event) = inputs.disk.recv() => self.on_disk(event),
                Some(event) = inputs.net.recv() => self.on_net(event),
                Some(event) = inputs.engine.recv() => {
                    self.observers.metrics.record_engine_event(&event);
                    self.handle_event(Event::Engine(event));
                }
                Some(event) = inputs.mesh.recv() => self.handle_event(Event::Mesh(event)),
                Some(event) = inputs.network.recv() => self.handle_event(Event::Network(event)),
                Some(report) = inputs.attachments.recv() => {
                    self.handle_event(Event::Attachments(report));
                }
                Some(space) = inputs.disk_space.recv() => {
                    self.handle_event(Event::DiskSpace(space));
                }
                Some(event) = inputs.seed.recv() => self.handle_event(event),
                Some(()) = inputs.machine_shutdown.recv() => {
                    if let Some(router) = &self.drivers.router {
                        router.release_ports();
                    }
                    self.handle_event(Event::MachineShutdown);
                }
                Some(command) = inputs.commands.recv(), if accepts_command => {
                    self.on_command(command);
                }
                _ = condition_check.tick() => self.check_condition(),
                _ = names_refresh.tick() => log_names::refresh(self.core.query().names()),
            }
        }

        None
    }

    /// Closes the drivers. A removed node also uninstalls them and erases its data directory.
    async fn shut_down(mut self, mut inputs: Inputs, stop: &CancellationToken) -> ExitReason {
        inputs.commands.close();
        self.end_pending_requests();

        // Without a reason, the agent was aborted and waits for no client.
        if self.exit_reason.is_some() {
            self.close_mesh(&mut inputs.net).await;
        }
        self.drivers.net.close().await;
        self.drivers.issuer.stop().await;

        if self.removed {
            if let Some(bridges) = &self.drivers.bridges {
                cluster_network::remove_bridges(bridges).await;
            }
            if let Some(router) = &self.drivers.router {
                router.uninstall().await;
            }
            self.drivers.mesh.uninstall().await;

            // The data directory is erased last. After a crash before this point, the next start
            // finds the removal in the state and repeats the cleanup. The API closes afterwards,
            // which signals to `peer leave` that the cleanup is complete.
            drop(self.drivers.disk);
            if let Err(error) = self.drivers.dir.leave_cluster() {
                tracing::error!(
                    %error,
                    "cannot erase this node's keys and state: delete the data directory"
                );
            }
        }

        stop.cancel();
        tracing::debug!(dir = %self.drivers.dir.path().display(), "stopped");
        self.exit_reason.unwrap_or(ExitReason::Stopped)
    }

    /// Replies to the requests that the core will not complete.
    fn end_pending_requests(&mut self) {
        for request in std::mem::take(&mut self.pending_requests).into_values() {
            // A removed node can learn of its removal without receiving the log's entry.
            let reply = if self.removed && request.removes_this_node {
                Ok(duplicate::empty_receipt())
            } else {
                Err(RequestError::Stopping)
            };

            // The client may have disconnected.
            let _ = request.reply.send(reply);
        }
    }

    /// Waits until the data plane has closed, and discards the transport's events meanwhile.
    async fn close_mesh(&mut self, net_events: &mut Inbox) {
        let mut closed = self.drivers.mesh.close();
        loop {
            tokio::select! {
                () = &mut closed => return,
                // Drop new tunnels. The peer then tries another replica, or retries after this
                // agent restarts.
                Some(event) = net_events.recv() => drop(event),
            }
        }
    }

    /// Returns the time until the core's next timer is due, or an hour if it has none.
    fn time_to_deadline(&self) -> Duration {
        match self.core.deadline() {
            Some(deadline) => deadline.since(self.clock.now().mono),
            None => Duration::from_secs(3600),
        }
    }

    /// Handles one urgent event. Returns false if there is none.
    ///
    /// The core runs its due timers with every event, but not with a query. A new `sleep` is never
    /// ready at once, so a stream of queries would starve the timers without `check_timers`.
    fn handle_urgent(&mut self, inputs: &mut Inputs, check_timers: bool) -> bool {
        if check_timers && self.time_to_deadline().is_zero() {
            self.handle_event(Event::Wake);
        } else if let Some(event) = inputs.net.try_recv_urgent() {
            self.on_net(event);
        } else if let Ok(event) = inputs.disk.try_recv() {
            self.on_disk(event);
        } else {
            return false;
        }
        true
    }

    /// Passes one event to the core, and executes the resulting effects.
    fn handle_event(&mut self, event: Event) {
        let started_at = Instant::now();
        let now = self.clock.now();

        self.core.handle(event, now);
        self.update_observers(now);
        self.key_file.follow(&self.core, &self.drivers.dir);
        self.drivers
            .watchdog
            .update(self.core.query().run_permits());
        self.execute_effects();

        self.busy_for += started_at.elapsed();
    }

    /// Copies the changes of the core's state to the trace, the API, the log and the metrics.
    fn update_observers(&mut self, now: Now) {
        if let Some(trace) = &mut self.observers.trace {
            trace.record_state(&self.core, now);
        }

        let is_worker = self.core.query().role(self.identity.node()) == Role::Worker;
        let applied_index = self.core.query().log_status().applied_index;
        self.observers.condition.set_worker(is_worker);
        self.observers.condition.set_applied_index(applied_index);

        let cluster_events = self.core.take_events(now);
        for event in &cluster_events {
            // Only this node's tasks appear in its log. `name_task` adds them.
            if event.kind != ClusterEventKind::Task
                && let Some(name) = event.attributes.get("name")
            {
                log_names::insert(&event.id, name);
            }
        }
        self.observers.metrics.record_events(&cluster_events);
        self.observers.events.add(cluster_events);
    }

    /// Follows a change of the machine's address, and passes the node's problems to the core.
    /// Also updates the set of links that stay open.
    fn check_condition(&mut self) {
        let regular_peers = self.core.query().regular_peers();
        self.drivers.net.keep_links(regular_peers);

        if let Some(addr) = self.drivers.address.check(&self.drivers.dir, &Host) {
            self.drivers.net.reconnect();
            if let Some(router) = &self.drivers.router {
                router.set_address(addr);
            }
            self.observers.condition.set_changed_address(addr.ip());
            self.handle_event(Event::AddressChanged(addr));
        }

        let reporter = self.observers.condition.problems().clone();
        let duplicates = duplicate::problems(&self.core, &self.drivers.net);
        reporter.set(ConditionKind::DuplicateNode, duplicates);
        reporter.set(ConditionKind::AddressLost, self.drivers.address.problem());
        reporter.set(ConditionKind::KeyNotSaved, self.save_keys());
        reporter.set(
            ConditionKind::RedirectLoop,
            self.drivers.mesh.redirect_loops(),
        );

        // Most reports repeat the previous one, and need not wake the core.
        for (kind, problems) in reporter.take() {
            let reported = self.reported_problems.entry(kind.clone()).or_default();
            if *reported != problems {
                reported.clone_from(&problems);
                self.handle_event(Event::Problems { kind, problems });
            }
        }
    }

    /// Saves the keys that are due or that could not be saved before. Returns the failures.
    fn save_keys(&mut self) -> Vec<NodeProblem> {
        let mut causes = Vec::new();
        if let Err(error) = self.rotate_key_if_due() {
            causes.push(format!(
                "cannot replace the node's signing key, so the old key stays valid: {error:#}"
            ));
        }
        causes.extend(self.key_file.retry(&self.drivers.dir));

        let fix = "check the disk of the data directory with `df -h`; the agent retries by itself";
        causes
            .into_iter()
            .map(|cause| NodeProblem::warning(ConditionKind::KeyNotSaved, cause, fix))
            .collect()
    }

    /// Replaces this node's keys if an operator has requested that. They are saved before any node
    /// sees them, because other nodes then refuse the old signing key.
    fn rotate_key_if_due(&mut self) -> anyhow::Result<()> {
        let generation = self.core.query().node_key_generation();
        if generation <= self.identity.key_generation() || self.removed {
            return Ok(());
        }

        let rotated = Arc::new(self.identity.rotated(generation)?);
        let secrets = rotated.secrets()?;
        self.drivers.dir.save(&rotated)?;
        self.drivers.net.replace_identity(rotated.clone())?;
        self.identity = rotated;

        self.handle_event(Event::EncryptionKeyChanged(secrets));
        self.handle_event(Event::SigningKeyChanged(self.identity.roster_entry().key));

        if let Some(router) = &mut self.drivers.router {
            router.set_private_key(self.identity.wireguard_key());
            let public_key = router.public_key();
            self.handle_event(Event::WireGuardKeyChanged(public_key));
        }

        tracing::info!("replaced this node's keys");
        Ok(())
    }

    fn on_disk(&mut self, event: DiskEvent) {
        if self.bootstrapping && matches!(event, DiskEvent::Done(_)) {
            self.bootstrapping = false;
            if let Err(error) = bootstrap::mark_complete(&self.drivers.dir) {
                tracing::warn!(%error, "cannot remove the bootstrap file after the first start");
            }
        }

        self.handle_event(match event {
            DiskEvent::Done(id) => Event::Persisted(id),
            DiskEvent::Failed { id, reason } => Event::PersistFailed { id, reason },
        });
    }

    fn on_net(&mut self, event: NetEvent) {
        match event {
            NetEvent::Message { from, bytes } => {
                self.observers.metrics.record_received(&bytes);
                self.handle_event(Event::Message { from, bytes });
            }
            NetEvent::LinkUp { node } => tracing::debug!(%node, "connected"),
            NetEvent::LinkLost { node } => self.handle_event(Event::LinkLost { node }),
            NetEvent::PortClosed { node } => self.handle_event(Event::AgentStopped { node }),
            NetEvent::Tunnel { from, send, recv } => self.dispatch_stream(from, send, recv),
            NetEvent::Rejected { by, reason } => {
                tracing::warn!(%by, reason, "a peer rejected the connection")
            }
            NetEvent::RemovalRecord { from, bytes } => {
                self.handle_event(Event::RemovalRecord { from, bytes })
            }
            // The event only wakes the loop, which checks for a refusal before each event.
            NetEvent::Refused(_) => {}
        }
    }

    /// Passes an incoming stream to the handler that its first byte selects. A worker may open only
    /// the mesh's tunnels, relay streams and image streams.
    fn dispatch_stream(
        &self,
        from: NodeId,
        send: peer_transport::SendStream,
        mut recv: peer_transport::RecvStream,
    ) {
        let StreamHandlers {
            runtime,
            containers,
            forwards,
            logs,
            node_stats,
            probes,
            doctor,
            volumes,
            images,
            api,
        } = self.drivers.streams.clone();
        let mesh = self.drivers.mesh.clone();
        let net = self.drivers.net.clone();
        let is_full = self.core.query().role(from) == Role::Full;

        runtime.spawn(async move {
            let kind = match stream::accept(&send, &mut recv, peer_mesh::TUNNEL_TIMEOUT).await {
                Ok(kind) => kind,
                Err(StreamError::UnknownKind(byte)) => {
                    tracing::debug!(%from, byte, "ignoring a stream of an unknown kind");
                    return;
                }
                // The stream was closed or timed out before its first byte.
                Err(_) => return,
            };
            if !is_full && !kind.is_open_to_workers() {
                tracing::debug!(%from, ?kind, "ignoring a stream that a worker may not open");
                return;
            }

            // The large futures are boxed, so that the tasks of all other streams stay small.
            match kind {
                StreamKind::MeshConnection => {
                    mesh.accept_tunnel(TunnelKind::Connection, send, recv)
                }
                StreamKind::MeshRequests => mesh.accept_tunnel(TunnelKind::Requests, send, recv),
                StreamKind::MeshDatagrams => mesh.accept_tunnel(TunnelKind::Datagrams, send, recv),
                StreamKind::EdgeRelay => mesh.accept_edge_relay(from, send, recv),
                StreamKind::Logs => logs.serve(send, recv).await,
                StreamKind::Stats => node_stats.serve(send, recv).await,
                StreamKind::Probe => probes.serve(send, recv).await,
                StreamKind::Doctor => doctor.serve(send, recv).await,
                StreamKind::Volumes => volumes.serve(send, recv).await,
                StreamKind::Containers => Box::pin(containers.serve(from, send, recv)).await,
                StreamKind::Forward => Box::pin(forwards.serve(from, send, recv)).await,
                StreamKind::Images => Box::pin(images.serve(from, is_full, send, recv)).await,
                StreamKind::Relay => {
                    if let Some(addr) = net.remote_addr(from) {
                        Box::pin(api.serve_relay(from, addr.ip(), send, recv)).await;
                    }
                }
            }
        });
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Query(query) => {
                let started_at = Instant::now();
                query(&self.core);
                let duration = started_at.elapsed();

                // Waiting records and engine events now get as much time as the query took.
                self.busy_for += duration;
                self.commands_deferred_until = Instant::now() + duration;
            }
            Command::Request(request, options, span, reply) => {
                let pending = PendingRequest {
                    reply,
                    span,
                    removes_this_node: self.removes_this_node(&request),
                };
                self.on_request(*request, options, pending);
            }
        }
    }

    fn removes_this_node(&self, request: &Request) -> bool {
        matches!(request, Request::Leave | Request::Abandon)
            || request.removes_node(self.identity.node())
    }

    fn on_request(&mut self, request: Request, options: RequestOptions, pending: PendingRequest) {
        self.next_request += 1;
        let id = RequestId(self.next_request);
        let span = pending.span.clone();
        self.pending_requests.insert(id, pending);
        if request.is_command() {
            self.observers.metrics.start_request(id);
        }

        let event = Event::Request {
            id,
            request,
            options,
        };
        span.in_scope(|| self.handle_event(event));
    }

    /// Executes the core's pending effects in order.
    fn execute_effects(&mut self) {
        while let Some(effect) = self.core.poll_effect() {
            if let Some(trace) = &mut self.observers.trace {
                trace.record_effect(&effect, self.clock.now());
            }
            self.execute(effect);
        }
    }

    fn execute(&mut self, effect: Effect) {
        match effect {
            Effect::Send {
                to,
                addr,
                datagram,
                bytes,
            } => {
                self.observers.metrics.record_sent(&bytes);
                self.drivers.net.send(to, addr, bytes, datagram);
            }
            Effect::Persist {
                id,
                writes,
                is_retry,
            } => {
                if is_retry {
                    self.drivers.disk.retry_persist(id, writes);
                } else {
                    self.drivers.disk.persist(id, writes);
                }
            }
            Effect::Engine { op, operation } => {
                self.observers.metrics.start_engine_call(op, &operation);
                self.span_for_op(op)
                    .in_scope(|| self.drivers.engine.submit(op, operation));
            }
            Effect::UpdateRoutes { version, table } => self.drivers.mesh.apply(version, table),
            // The handshakes in progress still need the keys. The data plane ends with the agent.
            Effect::UpdateCertificates(_) if self.removed => {}
            Effect::UpdateCertificates(table) => self.drivers.mesh.set_certificates(table),
            Effect::WorkChanged(kind) => self.observers.condition.announce_work(kind),
            Effect::AwaitMeshDrained {
                task,
                deregistered_everywhere,
            } => self
                .drivers
                .mesh
                .await_drained(task, deregistered_everywhere),
            Effect::UpdateNetwork { version, changes } => {
                if let Some(router) = &self.drivers.router {
                    router.update(version, changes);
                }
            }
            Effect::AwaitNetworkDrained { task, addresses } => {
                if let Some(router) = &self.drivers.router {
                    router.await_drained(task, addresses);
                }
            }
            Effect::Reply { id, reply } => self.send_reply(id, reply),
            Effect::Ban(nodes) => self.drivers.net.ban(nodes),
            Effect::Roster(entries) => self.drivers.net.update_roster(entries),
            Effect::Notice(notice) => self.on_notice(notice),
            Effect::Stopped => self.exit_reason = Some(self.reason_for_stop()),
        }
    }

    fn send_reply(&mut self, id: RequestId, reply: Reply) {
        self.observers.metrics.finish_request(id, &reply);

        if let Some(request) = self.pending_requests.remove(&id) {
            if request.removes_this_node && reply.is_ok() {
                self.leaving = true;
            }

            self.log_accepted_change(&reply, &request.span);
            // The client may have disconnected.
            let _ = request.reply.send(reply);
        }
    }

    fn reason_for_stop(&self) -> ExitReason {
        if !self.removed {
            ExitReason::Stopped
        } else if self.leaving {
            ExitReason::Left
        } else {
            ExitReason::Removed
        }
    }

    /// Returns the tracing span for an engine operation. It names the task and the service change
    /// that created the task.
    fn span_for_op(&self, op: OpId) -> tracing::Span {
        match self.core.query().task_of(op) {
            Some(task) => {
                let change = self.name_task(task);
                tracing::info_span!("engine", %task, change)
            }
            None => tracing::Span::none(),
        }
    }

    /// Registers a task's name for the log, and returns the id of the change that created the task.
    fn name_task(&self, task: TaskId) -> Option<String> {
        log_names::insert(task, &self.core.query().task_name(task)?);
        self.core.query().change_of_task(task)
    }

    /// Registers a member's address as its name for the log, until its hostname is known.
    fn name_new_member(&self, node: NodeId) {
        if !log_names::contains(node)
            && let Some(addr) = self.core.query().member_address(node)
        {
            log_names::insert(node, &addr.to_string());
        }
    }

    /// Logs an accepted service change in the request's span. The change id links this line to the
    /// later rollout and task lines.
    fn log_accepted_change(&self, reply: &Reply, request_span: &tracing::Span) {
        let Ok(receipt) = reply else { return };
        let Ok(service_id) = receipt.id.parse() else {
            return;
        };
        let Some((service, change)) = self.core.query().change_of_service(service_id) else {
            return;
        };

        request_span.record("change", &change);
        request_span.in_scope(|| tracing::info!(service, change, "change accepted"));
    }

    /// Counts and logs a notice. If this node was removed, also records that and stops listening.
    fn on_notice(&mut self, notice: Notice) {
        self.observers.counters.count(&notice);

        match notice {
            Notice::NodeUp(node) => {
                self.name_new_member(node);
                tracing::info!(%node, "node is up");
            }
            Notice::NodeDown(node) if self.core.query().is_removed(node) => {
                tracing::info!(%node, "node was removed")
            }
            Notice::NodeDown(node) => tracing::warn!(%node, "node is down"),
            Notice::LeaseAcquired { term } => tracing::info!(term, "this node holds the lease"),
            Notice::LeaseLost { term } => {
                tracing::info!(term, "this node no longer holds the lease")
            }
            Notice::VoterSetChanged { voters } => {
                let voters: Vec<String> = voters.iter().map(NodeId::to_string).collect();
                tracing::info!(voters = voters.join(", "), "voter set changed");
            }
            Notice::TaskStatus { task, phase, error } => {
                let change = self.name_task(task);
                if error.is_empty() {
                    tracing::info!(%task, change, phase, "task");
                } else {
                    tracing::warn!(%task, change, phase, error, "task");
                }
            }
            Notice::RolloutState {
                service,
                state,
                message,
            } => {
                let (service, change) = self.core.query().change_of_service(service).unzip();
                // The field name `message` is taken by the log line's own text.
                tracing::info!(service, change, state, detail = message, "rollout");
            }
            Notice::RebalanceStarted { service, moves } => {
                let service = self
                    .core
                    .query()
                    .change_of_service(service)
                    .map(|(name, _)| name);
                tracing::info!(
                    service,
                    moves,
                    "rebalancing automatically; see `peer cluster settings`"
                );
            }
            Notice::Removed => {
                self.removed = true;

                // The other nodes now reject this one. A client tries another address after a
                // refused connection, but not after a TLS alert or an HTTP error.
                self.drivers.mesh.stop_listening();

                // The notice can precede the reply to this node's own request to leave.
                let mut requests = self.pending_requests.values();
                if requests.any(|request| request.removes_this_node) {
                    self.leaving = true;
                }

                if self.leaving {
                    tracing::info!(
                        "this node is leaving the cluster: stopping its containers and erasing its \
                         keys and state"
                    );
                } else {
                    tracing::error!(
                        "this node was removed from the cluster: stopping its containers and \
                         erasing its keys and state"
                    );
                }
            }
            Notice::RecordsDiscarded { count, reason } => tracing::warn!(
                "replaced {count} records with the leader's, because {}",
                reason.as_str()
            ),
            Notice::Warning(text) => tracing::warn!("{text}"),
            Notice::Info(text) => tracing::info!("{text}"),
        }
    }
}
