//! The event loop: passes events to the core and executes its effects.
//!
//! Load must not delay failure detection or the lease. Due timers, finished disk writes, gossip and
//! lease messages therefore come first. All other queues take turns, so none of them starves.
//! A query can take far longer than any other turn, so queries get at most half of the time while
//! records or engine events wait.
//!
//! The loop shares its runtime only with the transport, and must spawn no task there.
//!
//! This file receives the events. `effects` executes their results, `notices` logs, `streams` hands
//! incoming streams to their handlers, and `upkeep` has the periodic check of the node.

mod effects;
mod notices;
mod streams;
mod upkeep;

pub use streams::StreamHandlers;

use crate::address::AdvertisedAddress;
use crate::autolock::KeyFileUpdater;
use crate::duplicate::{self, RefusedAgent};
use crate::inbox::Inbox;
use crate::issuer::IssuerTask;
use crate::trace::TraceWriter;
use crate::{ExitReason, bootstrap, cluster_network};
use peer_api::events::EventLog;
use peer_core::Core;
use peer_core::cluster_events::ClusterEventKind;
use peer_core::io::{
    Event, MeshEvent, NetworkEvent, Reply, Request, RequestError, RequestId, RequestOptions,
};
use peer_dashboard::{MetricsRecorder, NoticeCounters};
use peer_disk::{Disk, DiskEvent};
use peer_engine::{Bridges, EngineHandle};
use peer_identity::{DataDir, Identity};
use peer_io_util::clock::{Clock, aligned_interval};
use peer_io_util::log_names;
use peer_io_util::problems::ProblemReports;
use peer_mesh::DataPlane;
use peer_model::engine::EngineEvent;
use peer_model::networks::Attachments;
use peer_model::time::Now;
use peer_model::trust::Role;
use peer_netd::RouterHandle;
use peer_operations::agent_handle::{AgentCondition, Command};
use peer_transport::{Net, NetEvent, Refusal};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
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
    /// The link to the process that routes the cluster network between containers. `None` if this
    /// node does not take part in that network.
    pub router: Option<RouterHandle>,
    /// `None` if the engine has no networks.
    pub bridges: Option<Bridges>,
    pub streams: StreamHandlers,
    /// Keeps the data directory locked.
    pub dir: DataDir,
    pub address: AdvertisedAddress,
    pub watchdog: crate::watchdog::WatchdogLink,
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
    /// Reports of a member that was found at the address in `--join`.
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
        // The members check here whether another agent already uses this node's identity.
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
        // This rewrites the key file if autolock has changed. It must precede the effects, which
        // send the core's replies.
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

    fn on_disk(&mut self, event: DiskEvent) {
        // The first write is durable, so the next start must not repeat the first one.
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

    /// Runs a read-only query of the API, or passes its request to the core.
    fn on_command(&mut self, command: Command) {
        match command {
            Command::Query(query) => {
                let started_at = Instant::now();
                query(&mut self.core);
                let duration = started_at.elapsed();

                // Waiting records and engine events now get as much time as the query took.
                self.busy_for += duration;
                self.commands_deferred_until = Instant::now() + duration;
            }
            Command::Report(event) => self.handle_event(*event),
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
        // Here, a command is a request that the leader decides.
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
}
