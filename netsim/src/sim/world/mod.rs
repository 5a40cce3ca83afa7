//! The simulator's event loop.
//!
//! Events are ordered by true time. Each core receives its events with the time of its own clocks.
//! The `net`, `disk`, `engine` and `mesh` modules execute its effects, and `check` compares its
//! state with the ground truth.

mod effects;
mod lifecycle;

use super::check::{CheckerState, TimedViolation};
use super::clock::Clock;
use super::coverage::Coverage;
use super::disk::{Disk, Writes};
use super::engine::{Engine, EngineSimEvent};
use super::event_queue::EventQueue;
use super::hash::Hash;
use super::mesh::{Clients, Mesh, MeshSimEvent};
use super::net::Net;
use super::plan::Plan;
use super::rng::Rng;
use super::scale::metrics::{self, Metrics};
use super::trace::{TimelineEvent, Trace};
use super::workload::PendingRequest;
use peer_core::Core;
use peer_core::io::*;
use peer_model::engine::OpId;
use peer_model::ids::{ClusterId, NodeId, ServiceId, TaskId};
use peer_model::node::Availability;
use peer_model::record::{Key, Stamp, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// One millisecond in microseconds.
pub const MS: u64 = 1_000;
/// One second in microseconds.
pub const SECOND: u64 = 1_000_000;

/// The cluster must converge within this time after the faults end.
pub const CONVERGENCE_TIMEOUT_US: u64 = 240 * SECOND;
/// After it has converged, the cluster must stay unchanged for this long.
pub const QUIET_PERIOD_US: u64 = 25 * SECOND;
/// A node that handles more events than this in one second is in a busy loop (violation `storm`).
const MAX_EVENTS_PER_SECOND: u32 = 60_000;

/// A scheduled event. Nodes are given by index. An event with a `generation` is dropped if the
/// agent has restarted since.
#[derive(Debug)]
pub enum SimEvent {
    /// Starts a node's agent.
    Start {
        /// The affected node.
        node: usize,
    },
    /// A core's timer expires.
    Wake {
        /// The affected node.
        node: usize,
        /// The agent's generation when the event was scheduled.
        generation: u32,
    },
    /// A message arrives.
    Deliver {
        /// The sender.
        from: usize,
        /// The receiver.
        to: usize,
        /// The generation of the receiver to which the message was sent.
        generation: u32,
        /// The encoded message.
        bytes: Vec<u8>,
    },
    /// A handshake attempt completes.
    Dialed {
        /// The dialing node.
        from: usize,
        /// The dialed node.
        to: usize,
        /// The link's epoch. The event is dropped if the link has been reset since.
        epoch: u32,
        /// True time of the first attempt.
        began: u64,
    },
    /// A link times out.
    LinkTimeout {
        /// The node that detects the timeout.
        from: usize,
        /// The peer.
        to: usize,
        /// The link's epoch. The event is dropped if the link has been reset since.
        epoch: u32,
    },
    /// A disk write becomes durable.
    Written {
        /// The affected node.
        node: usize,
        /// The agent's generation when the event was scheduled.
        generation: u32,
        /// The write's id.
        id: PersistId,
    },
    /// A disk write fails.
    WriteFailed {
        /// The affected node.
        node: usize,
        /// The agent's generation when the event was scheduled.
        generation: u32,
        /// The write's id.
        id: PersistId,
    },
    /// An event of a node's engine.
    Engine {
        /// The affected node.
        node: usize,
        /// The event.
        event: EngineSimEvent,
    },
    /// An engine outage ends.
    EngineRecovered {
        /// The affected node.
        node: usize,
    },
    /// An event of a node's data plane.
    Mesh {
        /// The affected node.
        node: usize,
        /// The agent's generation when the event was scheduled.
        generation: u32,
        /// The event.
        event: MeshSimEvent,
    },
    /// A client starts a new request.
    NewClientRequest,
    /// The client request with this id tries the next backend.
    ClientTry(u64),
    /// A client request reaches a backend.
    ClientArrive {
        /// The request's id.
        id: u64,
        /// The backend's task.
        task: TaskId,
        /// The backend's node.
        at: NodeId,
        /// The container port.
        port: u16,
    },
    /// A backend finishes a client request.
    ClientDone {
        /// The request's id.
        id: u64,
        /// The backend's task.
        task: TaskId,
    },
    /// Runs the planned operation with this index.
    Op(usize),
    /// Sends the request of the planned operation with this index again.
    RetryOp(usize),
    /// Starts the planned fault with this index.
    Fault(usize),
    /// Ends the planned fault with this index.
    EndFault(usize),
    /// Runs the periodic checks, once per second.
    Tick,
}

/// A simulated machine and its agent. All times are true time in microseconds.
pub struct Node {
    /// The node's id. It changes when the machine is replaced.
    pub id: NodeId,
    /// The agent's core. `None` while the process is not running.
    pub core: Option<Core>,
    /// Number of times the simulator has started the agent. This is separate from the generation in
    /// the membership protocol.
    pub generation: u32,
    /// When the agent last started.
    pub started_at: u64,
    /// The machine's clocks.
    pub clock: Clock,
    /// The machine's disk.
    pub disk: Disk,
    /// The machine's Docker Engine.
    pub engine: Engine,
    /// When the latest engine outage ends.
    pub engine_back_at: u64,
    /// The node's data plane.
    pub mesh: Mesh,
    /// The nodes whose connections this node rejects.
    pub banned: BTreeSet<NodeId>,
    /// The settings for the agent's first boot on this machine.
    pub first_boot: Option<FirstBoot>,
    /// The process is frozen until this time.
    pub paused_until: u64,
    /// The process is slow until this time.
    pub slow_until: u64,
    /// Processing time of each event while the process is slow.
    pub slow_cost_us: u64,
    busy_until: u64,
    /// When the deferred events are retried. Later events queue behind them, even if the pause has
    /// been extended since.
    queued_until: u64,
    wake_at: u64,
    /// Whether the node takes no part: it has not joined yet, was removed, or stays down
    /// permanently.
    pub gone: bool,
    removal_noticed: bool,
    /// When the agent starts again after a graceful stop.
    pub restart_at: Option<u64>,
    /// When the process ended. `None` while it is running.
    pub down_since: Option<u64>,
    /// The term in which the node held the lease after its last event.
    pub leader_term: Option<Term>,
    /// The value of [`Core::changes`] after the last event.
    pub checked_changes: u64,
    /// The node's own membership generation after the last event.
    pub membership_generation: u64,
    /// The sequence number up to which the node's own writes have been checked.
    pub checked_seq: u64,
    /// The node's version of each rollout after the last event.
    pub rollouts: BTreeMap<ServiceId, Stamp>,
    /// The id of the latest disk write in this generation.
    pub last_persist: Option<PersistId>,
    /// The ids of the engine operations in this generation.
    pub ops: BTreeSet<OpId>,
    /// The offset of an active large clock jump, or 0.
    pub clock_jump_ms: i64,
    /// Whether other nodes reject this node's writes because its clock was days ahead. Replacing
    /// the machine resets it.
    pub writes_rejected: bool,
    /// Whether the node's disk has ever been restored from a snapshot.
    pub was_restored: bool,
    /// Whether the next start is the first one from a restored disk.
    pub starts_from_snapshot: bool,
    /// When a disk write last failed.
    pub write_failed_at: u64,
    events_this_second: u32,
}

/// The complete state of a simulation.
pub struct World {
    /// True time in microseconds since the start of the run.
    pub now: u64,
    /// The plan being run.
    pub plan: Plan,
    /// The cluster's id.
    pub cluster: ClusterId,
    queue: EventQueue<SimEvent>,
    /// All machines, including those that join later.
    pub nodes: Vec<Node>,
    /// The index of each node by its id.
    pub by_id: BTreeMap<NodeId, usize>,
    /// The former ids of machines that were replaced.
    pub replaced: Vec<NodeId>,
    /// The network.
    pub net: Net,
    /// Random stream for ids, boots, clock errors and route table delays.
    pub rng: Rng,
    /// Random stream for disk latencies and crashes.
    pub disk_rng: Rng,
    /// Random stream for client requests.
    pub clients_rng: Rng,
    /// The clients of the published ports.
    pub clients: Clients,
    /// Operator requests that have no reply yet.
    pub pending_requests: BTreeMap<RequestId, PendingRequest>,
    /// The most recently used operator request id.
    pub next_request: u64,
    /// Requests that will be sent again, by operation index.
    pub retries: BTreeMap<usize, (Request, Key)>,
    /// The blocked (sender, receiver) pairs of each active partition, by fault index.
    pub cuts: BTreeMap<usize, Vec<(usize, usize)>>,
    /// The state of the invariant checks.
    pub check: CheckerState,
    /// The coverage probes reached so far.
    pub coverage: Coverage,
    /// The event log.
    pub trace: Trace,
    /// The running hash of the run.
    pub hash: Hash,
    /// Number of events processed.
    pub events: u64,
    /// Whether the fault phase has ended.
    pub faults_ended: bool,
    /// When the cluster converged after the faults.
    pub converged_at: Option<u64>,
    /// When the recovery period of the latest fault ends. The cluster counts as fault-free
    /// afterwards.
    pub disturbed_until: u64,
    /// The most recently reported voter set.
    pub(in crate::sim) voters: Vec<NodeId>,
    /// Like `disturbed_until`, but only for faults that disrupt communication.
    pub disconnected_until: u64,
    /// Whether the run has finished.
    pub done: bool,
    /// If set, events for the cores are collected here instead of being delivered. See
    /// [`super::conformance`].
    pub captured_events: Option<Vec<(usize, Event)>>,
    /// The first violation, which ends the run.
    pub violation: Option<TimedViolation>,
    /// Set only for scale benchmarks.
    pub(super) metrics: Option<Metrics>,
}

impl World {
    /// Creates the simulation for a plan. The nodes start one after another.
    pub fn new(plan: Plan) -> Self {
        let gap = if plan.nodes <= 10 { 250 * MS } else { 10 * MS };
        let mut world = Self::build(plan);
        for node in 0..world.nodes.len() {
            world.schedule_at(node as u64 * gap, SimEvent::Start { node });
        }
        world.schedule_plan();
        world
    }

    /// Creates a simulation for benchmarks. All nodes except the founder start together at the time
    /// `after`.
    pub(super) fn with_metrics(plan: Plan, after: u64) -> Self {
        let mut world = Self::build(plan);
        for node in 0..world.nodes.len() {
            world.schedule_at(if node == 0 { 0 } else { after }, SimEvent::Start { node });
        }
        world.metrics = Some(Metrics::default());
        world.schedule_plan();
        world
    }

    fn build(plan: Plan) -> Self {
        let seed = plan.seed;
        let mut rng = Rng::for_purpose(seed, "world");
        let restores_disks = plan.faults.iter().any(|f| matches!(f.fault, super::plan::Fault::DiskRollback { .. }));
        let conditions = plan.conditions.clone();
        let nodes: Vec<Node> = (0..plan.total_nodes())
            .map(|n| {
                let ppm = rng.below(2 * u64::from(conditions.drift_ppm) + 1) as i64 - i64::from(conditions.drift_ppm);
                let offset_ms = rng.below(2 * conditions.wall_offset_ms + 1) as i64 - conditions.wall_offset_ms as i64;
                Node {
                    id: NodeId::from_u128(rng.next_u128()),
                    core: None,
                    generation: 0,
                    started_at: 0,
                    clock: Clock::new(ppm, offset_ms),
                    disk: Disk::new(restores_disks),
                    engine: Engine::new(seed, n),
                    engine_back_at: 0,
                    mesh: Mesh::default(),
                    banned: BTreeSet::new(),
                    first_boot: None,
                    paused_until: 0,
                    slow_until: 0,
                    slow_cost_us: 0,
                    busy_until: 0,
                    queued_until: 0,
                    wake_at: u64::MAX,
                    // Nodes that join later take no part yet.
                    gone: n >= plan.nodes,
                    removal_noticed: false,
                    restart_at: None,
                    down_since: None,
                    leader_term: None,
                    checked_changes: 0,
                    membership_generation: 0,
                    checked_seq: 0,
                    rollouts: BTreeMap::new(),
                    last_persist: None,
                    ops: BTreeSet::new(),
                    clock_jump_ms: 0,
                    writes_rejected: false,
                    was_restored: false,
                    starts_from_snapshot: false,
                    write_failed_at: 0,
                    events_this_second: 0,
                }
            })
            .collect();
        let by_id = nodes.iter().enumerate().map(|(n, node)| (node.id, n)).collect();
        Self {
            now: 0,
            cluster: ClusterId::from_u128(rng.next_u128()),
            queue: EventQueue::new(),
            by_id,
            replaced: Vec::new(),
            net: Net::new(nodes.len(), seed, conditions.loss_permille),
            check: CheckerState::new(nodes.len()),
            nodes,
            rng,
            disk_rng: Rng::for_purpose(seed, "disk"),
            clients_rng: Rng::for_purpose(seed, "clients"),
            clients: Clients::default(),
            pending_requests: BTreeMap::new(),
            next_request: 0,
            retries: BTreeMap::new(),
            cuts: BTreeMap::new(),
            coverage: Coverage::default(),
            trace: Trace::default(),
            hash: Hash::default(),
            events: 0,
            faults_ended: false,
            converged_at: None,
            disturbed_until: 0,
            voters: Vec::new(),
            disconnected_until: 0,
            done: false,
            captured_events: None,
            violation: None,
            metrics: None,
            plan,
        }
    }

    fn schedule_plan(&mut self) {
        for n in 0..self.plan.ops.len() {
            self.schedule_at(self.plan.ops[n].at_ms * MS, SimEvent::Op(n));
        }
        for n in 0..self.plan.faults.len() {
            self.schedule_at(self.plan.faults[n].at_ms * MS, SimEvent::Fault(n));
        }
        self.schedule_at(5 * SECOND, SimEvent::NewClientRequest);
        self.schedule_at(SECOND, SimEvent::Tick);
    }

    /// Schedules an event at the true time `at`, or now if that has passed.
    pub fn schedule_at(&mut self, at: u64, event: SimEvent) {
        self.schedule_in(at.saturating_sub(self.now), event);
    }

    /// Schedules an event `after` microseconds from now.
    pub fn schedule_in(&mut self, after: u64, event: SimEvent) {
        self.queue.push(self.now, after, event);
    }

    /// Drops the in-flight messages of a replaced machine, so that they are not attributed to its
    /// replacement.
    pub fn drop_in_flight_messages(&mut self, sender: usize) {
        self.queue.cancel(|event| matches!(*event, SimEvent::Deliver { from, .. } if from == sender));
    }

    /// Returns the index of the node with this id, or `None` if its machine was replaced.
    pub fn index_of(&self, node: NodeId) -> Option<usize> {
        self.by_id.get(&node).copied()
    }

    /// Returns a node's name for log messages, such as `n3`.
    pub fn name(&self, node: NodeId) -> String {
        self.index_of(node).map_or_else(|| "a replaced machine".to_owned(), |n| format!("n{n}"))
    }

    /// Processes events until the run finishes or an invariant is violated.
    pub fn run(&mut self) {
        while !self.done && self.violation.is_none() && self.advance() {}
    }

    /// Processes one event. Returns false if there is none.
    pub fn advance(&mut self) -> bool {
        self.advance_until(u64::MAX)
    }

    fn advance_until(&mut self, end: u64) -> bool {
        let Some((at, event)) = self.queue.pop_until(end) else { return false };
        self.now = at;
        self.step(event);
        true
    }

    /// Processes all events up to the true time `end`, unless a violation occurs first.
    pub(super) fn run_to(&mut self, end: u64) {
        while self.violation.is_none() && self.advance_until(end) {}
        self.now = end;
    }

    /// Returns the node whose process handles this event. The event is deferred while that process
    /// is paused or busy.
    fn process_of(event: &SimEvent) -> Option<usize> {
        match event {
            SimEvent::Wake { node, .. } | SimEvent::Written { node, .. } | SimEvent::WriteFailed { node, .. } => {
                Some(*node)
            }
            SimEvent::Deliver { to, .. } => Some(*to),
            SimEvent::LinkTimeout { from, .. } | SimEvent::Dialed { from, .. } => Some(*from),
            SimEvent::Mesh { node, .. }
            | SimEvent::Engine { node, event: EngineSimEvent::Notify(..) | EngineSimEvent::Snapshot(_) } => Some(*node),
            _ => None,
        }
    }

    fn step(&mut self, event: SimEvent) {
        if let Some(n) = Self::process_of(&event) {
            let node = &mut self.nodes[n];
            let free_at = node.paused_until.max(node.busy_until);
            if free_at > self.now {
                if !matches!(event, SimEvent::LinkTimeout { .. }) {
                    let at = if node.queued_until > self.now { node.queued_until.min(free_at) } else { free_at };
                    node.queued_until = at;
                    self.schedule_at(at, event);
                    return;
                }
            } else if node.slow_until > self.now {
                node.busy_until = self.now + node.slow_cost_us;
            }
        }
        self.events += 1;
        match event {
            SimEvent::Start { node } => self.start(node),
            SimEvent::Wake { node, generation } => self.wake(node, generation),
            SimEvent::Deliver { from, to, generation, bytes } => {
                let banned = self.nodes[to].banned.contains(&self.nodes[from].id);
                if self.nodes[to].generation == generation && !self.nodes[from].gone && !banned {
                    let from = self.nodes[from].id;
                    self.dispatch(to, Event::Message { from, bytes });
                }
            }
            SimEvent::Dialed { from, to, epoch, began } => self.finish_dial(from, to, epoch, began),
            SimEvent::LinkTimeout { from, to, epoch } => self.close_timed_out_link(from, to, epoch),
            SimEvent::Written { node, generation, id } => {
                if self.nodes[node].generation == generation && self.nodes[node].core.is_some() {
                    self.nodes[node].disk.complete(id, self.now);
                    self.check.disks[node].acknowledge(id);
                    self.dispatch(node, Event::Persisted(id));
                }
            }
            SimEvent::WriteFailed { node, generation, id } => {
                if self.nodes[node].generation == generation && self.nodes[node].core.is_some() {
                    self.nodes[node].disk.discard(id);
                    self.check.disks[node].discard(id);
                    self.nodes[node].write_failed_at = self.now;
                    self.dispatch(node, Event::PersistFailed { id, reason: "no space left on device".to_owned() });
                }
            }
            SimEvent::Engine { node, event } => self.engine_event(node, event),
            SimEvent::EngineRecovered { node } => self.engine_recover(node),
            SimEvent::Mesh { node, generation, event } => {
                if self.nodes[node].generation == generation && self.nodes[node].core.is_some() {
                    self.mesh_event(node, event);
                }
            }
            SimEvent::NewClientRequest => self.start_client_request(),
            SimEvent::ClientTry(id) => self.client_try(id),
            SimEvent::ClientArrive { id, task, at, port } => self.client_arrives(id, task, at, port),
            SimEvent::ClientDone { id, task } => self.client_done(id, task),
            SimEvent::Op(n) => self.run_operation(n),
            SimEvent::RetryOp(n) => self.retry_operation(n),
            SimEvent::Fault(n) => self.start_fault(n),
            SimEvent::EndFault(n) => self.end_fault(n),
            SimEvent::Tick => self.tick(),
        }
    }

    fn tick(&mut self) {
        self.schedule_in(SECOND, SimEvent::Tick);
        for n in 0..self.nodes.len() {
            if self.nodes[n].events_this_second > MAX_EVENTS_PER_SECOND {
                let count = self.nodes[n].events_this_second;
                self.report_violation("storm", || format!("n{n} handled {count} events within a second"));
            }
            self.nodes[n].events_this_second = 0;
            self.retry_waiting_clients(n);
        }
        self.check_each_second();
        if !self.faults_ended && self.now >= self.plan.secs * SECOND {
            self.end_fault_phase();
        } else if self.faults_ended {
            self.remove_replaced();
            self.power_off_stranded_node();
            self.check_convergence();
        }
    }

    fn wake(&mut self, n: usize, generation: u32) {
        let node = &mut self.nodes[n];
        if node.generation != generation || node.core.is_none() || node.wake_at > self.now {
            return;
        }
        node.wake_at = u64::MAX;
        let due = node.core.as_ref().and_then(Core::deadline).map(|at| node.clock.true_time_of(at));
        if due.is_some_and(|due| due <= self.now) {
            self.dispatch(n, Event::Wake);
        } else {
            self.schedule_wake(n);
        }
    }

    fn schedule_wake(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let Some(at) = node.core.as_ref().and_then(Core::deadline) else { return };
        // Timers have a minimum delay of 100 µs.
        let at = node.clock.true_time_of(at).max(self.now + 100);
        if at < node.wake_at {
            node.wake_at = at;
            let generation = node.generation;
            self.schedule_at(at, SimEvent::Wake { node: n, generation });
        }
    }

    /// Passes an event to node `n`'s core, executes the resulting effects and runs the checks. Does
    /// nothing if the agent is not running.
    pub fn dispatch(&mut self, n: usize, event: Event) {
        if let Some(captured_events) = &mut self.captured_events {
            return captured_events.push((n, event));
        }
        let node = &mut self.nodes[n];
        let now = node.clock.now(self.now);
        let Some(core) = node.core.as_mut() else { return };
        self.hash.mix_u64(self.now << 8 | n as u64);
        node.events_this_second += 1;
        core.handle(event, now);
        self.after_event(n);
    }

    fn after_event(&mut self, n: usize) {
        while let Some(effect) = self.nodes[n].core.as_mut().and_then(Core::poll_effect) {
            self.execute_effect(n, effect);
        }
        self.schedule_wake(n);
        self.check_after_event(n);
        self.update_propagation_times(n);
    }

    /// Returns the protocol timing for this run.
    pub fn timing(&self) -> Timing {
        let retention = self.plan.conditions.tombstone_retention_s.map(Duration::from_secs);
        let default = Timing::default();
        Timing { tombstone_retention: retention.unwrap_or(default.tombstone_retention), ..default }
    }

    /// Returns the index and the core of each member whose agent is running.
    pub fn running_cores(&self) -> impl Iterator<Item = (usize, &Core)> {
        self.nodes.iter().enumerate().filter(|(_, n)| !n.gone).filter_map(|(i, n)| Some((i, n.core.as_ref()?)))
    }

    /// Returns the node that currently holds the lease according to its own clock.
    pub fn leader(&self) -> Option<usize> {
        self.running_cores()
            .find(|(n, core)| core.inspect().held_term(self.nodes[*n].clock.now(self.now).mono).is_some())
            .map(|(n, _)| n)
    }
}
