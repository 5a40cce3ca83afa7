//! The simulator's event loop.
//!
//! Events are ordered by true time. Each core receives its events with the time of its own clocks.
//! The `net`, `disk`, `engine` and `mesh` modules execute its effects, and `check` compares its
//! state with the ground truth.

mod effects;
mod lifecycle;

use super::event_queue::Agenda;
use super::check::{Checks, Violation};
use super::clock::Clock;
use super::disk::{Disk, Writes};
use super::engine::{Engine, EngineEv};
use super::hash::Hash;
use super::mesh::{Clients, Mesh, MeshEv};
use super::net::Net;
use super::workload::Asked;
use super::plan::Plan;
use super::coverage::Probes;
use super::rng::Rng;
use super::scale::metrics::{self, Gauge};
use super::trace::{Mark, Trace};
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
pub const SETTLE_US: u64 = 240 * SECOND;
/// After it has converged, the cluster must stay unchanged for this long.
pub const QUIET_US: u64 = 25 * SECOND;
/// A node that handles more events than this in one second is in a busy loop (violation `storm`).
const STORM: u32 = 60_000;

/// A scheduled event. Nodes are given by index. An event with a `generation` is dropped if the
/// agent has restarted since.
#[derive(Debug)]
pub enum Ev {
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
        life: u32,
    },
    /// A message arrives.
    Deliver {
        /// The sender.
        from: usize,
        /// The receiver.
        to: usize,
        /// The generation of the receiver to which the message was sent.
        life: u32,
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
    LinkDead {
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
        life: u32,
        /// The write's id.
        id: PersistId,
    },
    /// A disk write fails.
    WriteFailed {
        /// The affected node.
        node: usize,
        /// The agent's generation when the event was scheduled.
        life: u32,
        /// The write's id.
        id: PersistId,
    },
    /// An event of a node's engine.
    Engine {
        /// The affected node.
        node: usize,
        /// The event.
        ev: EngineEv,
    },
    /// An engine outage ends.
    EngineBack {
        /// The affected node.
        node: usize,
    },
    /// An event of a node's data plane.
    Mesh {
        /// The affected node.
        node: usize,
        /// The agent's generation when the event was scheduled.
        life: u32,
        /// The event.
        ev: MeshEv,
    },
    /// A client starts a new request.
    Client,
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
    Again(usize),
    /// Starts the planned fault with this index.
    Fault(usize),
    /// Ends the planned fault with this index.
    End(usize),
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
    pub life: u32,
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
    pub first: Option<FirstBoot>,
    /// The process is frozen until this time.
    pub paused_until: u64,
    /// The process is slow until this time.
    pub slow_until: u64,
    /// Processing time of each event while the process is slow.
    pub slow_cost: u64,
    busy_until: u64,
    /// When the deferred events are retried. Later events queue behind them, even if the pause has
    /// been extended since.
    queued_until: u64,
    wake_at: u64,
    /// Whether the node takes no part: it has not joined yet, was removed, or stays down
    /// permanently.
    pub gone: bool,
    told_removed: bool,
    /// When the agent starts again after a graceful stop.
    pub back_at: Option<u64>,
    /// When the process ended. `None` while it is running.
    pub down_since: Option<u64>,
    /// The term in which the node held the lease after its last event.
    pub held: Option<Term>,
    /// The value of [`Core::changes`] after the last event.
    pub seen_changes: u64,
    /// The node's own membership generation after the last event.
    pub seen_bump: u64,
    /// The sequence number up to which the node's own writes have been checked.
    pub seen_own: u64,
    /// The node's version of each rollout after the last event.
    pub rollouts: BTreeMap<ServiceId, Stamp>,
    /// The id of the latest disk write in this generation.
    pub last_persist: Option<PersistId>,
    /// The ids of the engine operations in this generation.
    pub ops: BTreeSet<OpId>,
    /// The offset of an active large clock jump, or 0.
    pub leapt_ms: i64,
    /// Whether other nodes reject this node's writes because its clock was days ahead. Replacing
    /// the machine resets it.
    pub is_refused: bool,
    /// Whether the node's disk has ever been restored from a snapshot.
    pub lost_disk: bool,
    /// Whether the next start is the first one from a restored disk.
    pub put_back: bool,
    /// When a disk write last failed.
    pub refused_at: u64,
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
    agenda: Agenda<Ev>,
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
    pub asked: BTreeMap<RequestId, Asked>,
    /// The most recently used operator request id.
    pub next_request: u64,
    /// Requests that will be sent again, by operation index.
    pub repeats: BTreeMap<usize, (Request, Key)>,
    /// The blocked (sender, receiver) pairs of each active partition, by fault index.
    pub cuts: BTreeMap<usize, Vec<(usize, usize)>>,
    /// The state of the invariant checks.
    pub check: Checks,
    /// The coverage probes reached so far.
    pub probes: Probes,
    /// The event log.
    pub trace: Trace,
    /// The running hash of the run.
    pub hash: Hash,
    /// Number of events processed.
    pub events: u64,
    /// Whether the fault phase has ended.
    pub healed: bool,
    /// When the cluster converged after the faults.
    pub settled: Option<u64>,
    /// When the recovery period of the latest fault ends. The cluster counts as fault-free
    /// afterwards.
    pub disturbed_until: u64,
    /// The most recently reported voter set.
    pub(in crate::sim) voters: Vec<NodeId>,
    /// Like `disturbed_until`, but only for faults that disrupt communication.
    pub shaken_until: u64,
    /// Whether the run has finished.
    pub done: bool,
    /// If set, events for the cores are collected here instead of being delivered. See
    /// [`super::conformance`].
    pub tap: Option<Vec<(usize, Event)>>,
    /// The first violation, which ends the run.
    pub violation: Option<Violation>,
    /// Set only for scale benchmarks.
    pub(super) gauge: Option<Gauge>,
}

impl World {
    /// Creates the simulation for a plan. The nodes start one after another.
    pub fn new(plan: Plan) -> Self {
        let gap = if plan.nodes <= 10 { 250 * MS } else { 10 * MS };
        let mut world = Self::made(plan);
        for node in 0..world.nodes.len() {
            world.push_at(node as u64 * gap, Ev::Start { node });
        }
        world.begin();
        world
    }

    /// Creates a simulation for benchmarks. All nodes except the founder start together at the time
    /// `after`.
    pub(super) fn measured(plan: Plan, after: u64) -> Self {
        let mut world = Self::made(plan);
        for node in 0..world.nodes.len() {
            world.push_at(if node == 0 { 0 } else { after }, Ev::Start { node });
        }
        world.gauge = Some(Gauge::default());
        world.begin();
        world
    }

    fn made(plan: Plan) -> Self {
        let seed = plan.seed;
        let mut rng = Rng::of(seed, "world");
        let rewinds = plan.faults.iter().any(|f| matches!(f.fault, super::plan::Fault::Rewind { .. }));
        let weather = plan.weather.clone();
        let nodes: Vec<Node> = (0..plan.all_nodes())
            .map(|n| {
                let ppm = rng.below(2 * u64::from(weather.drift_ppm) + 1) as i64 - i64::from(weather.drift_ppm);
                let off = rng.below(2 * weather.wall_off_ms + 1) as i64 - weather.wall_off_ms as i64;
                Node {
                    id: NodeId::from_u128(rng.draw_u128()),
                    core: None,
                    life: 0,
                    started_at: 0,
                    clock: Clock::new(ppm, off),
                    disk: Disk::new(rewinds),
                    engine: Engine::new(seed, n),
                    engine_back_at: 0,
                    mesh: Mesh::default(),
                    banned: BTreeSet::new(),
                    first: None,
                    paused_until: 0,
                    slow_until: 0,
                    slow_cost: 0,
                    busy_until: 0,
                    queued_until: 0,
                    wake_at: u64::MAX,
                    // Nodes that join later take no part yet.
                    gone: n >= plan.nodes,
                    told_removed: false,
                    back_at: None,
                    down_since: None,
                    held: None,
                    seen_changes: 0,
                    seen_bump: 0,
                    seen_own: 0,
                    rollouts: BTreeMap::new(),
                    last_persist: None,
                    ops: BTreeSet::new(),
                    leapt_ms: 0,
                    is_refused: false,
                    lost_disk: false,
                    put_back: false,
                    refused_at: 0,
                    events_this_second: 0,
                }
            })
            .collect();
        let by_id = nodes.iter().enumerate().map(|(n, node)| (node.id, n)).collect();
        Self {
            now: 0,
            cluster: ClusterId::from_u128(rng.draw_u128()),
            agenda: Agenda::new(),
            by_id,
            replaced: Vec::new(),
            net: Net::new(nodes.len(), seed, weather.loss_permille),
            check: Checks::new(nodes.len()),
            nodes,
            rng,
            disk_rng: Rng::of(seed, "disk"),
            clients_rng: Rng::of(seed, "clients"),
            clients: Clients::default(),
            asked: BTreeMap::new(),
            next_request: 0,
            repeats: BTreeMap::new(),
            cuts: BTreeMap::new(),
            probes: Probes::default(),
            trace: Trace::default(),
            hash: Hash::default(),
            events: 0,
            healed: false,
            settled: None,
            disturbed_until: 0,
            voters: Vec::new(),
            shaken_until: 0,
            done: false,
            tap: None,
            violation: None,
            gauge: None,
            plan,
        }
    }

    fn begin(&mut self) {
        for n in 0..self.plan.ops.len() {
            self.push_at(self.plan.ops[n].at_ms * MS, Ev::Op(n));
        }
        for n in 0..self.plan.faults.len() {
            self.push_at(self.plan.faults[n].at_ms * MS, Ev::Fault(n));
        }
        self.push_at(5 * SECOND, Ev::Client);
        self.push_at(SECOND, Ev::Tick);
    }

    /// Schedules an event at the true time `at`, or now if that has passed.
    pub fn push_at(&mut self, at: u64, ev: Ev) {
        self.push_in(at.saturating_sub(self.now), ev);
    }

    /// Schedules an event `after` microseconds from now.
    pub fn push_in(&mut self, after: u64, ev: Ev) {
        self.agenda.put(self.now, after, ev);
    }

    /// Drops the in-flight messages of a replaced machine, so that they are not attributed to its
    /// replacement.
    pub fn forget_in_flight(&mut self, sender: usize) {
        self.agenda.cancel(|ev| matches!(*ev, Ev::Deliver { from, .. } if from == sender));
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
        let Some((at, ev)) = self.agenda.take_next(end) else { return false };
        self.now = at;
        self.step(ev);
        true
    }

    /// Processes all events up to the true time `end`, unless a violation occurs first.
    pub(super) fn run_to(&mut self, end: u64) {
        while self.violation.is_none() && self.advance_until(end) {}
        self.now = end;
    }

    /// Returns the node whose process handles this event. The event is deferred while that process
    /// is paused or busy.
    fn process_of(ev: &Ev) -> Option<usize> {
        match ev {
            Ev::Wake { node, .. } | Ev::Written { node, .. } | Ev::WriteFailed { node, .. } => Some(*node),
            Ev::Deliver { to, .. } => Some(*to),
            Ev::LinkDead { from, .. } | Ev::Dialed { from, .. } => Some(*from),
            Ev::Mesh { node, .. } | Ev::Engine { node, ev: EngineEv::Tell(..) | EngineEv::Look(_) } => Some(*node),
            _ => None,
        }
    }

    fn step(&mut self, ev: Ev) {
        if let Some(n) = Self::process_of(&ev) {
            let node = &mut self.nodes[n];
            let free = node.paused_until.max(node.busy_until);
            if free > self.now {
                if !matches!(ev, Ev::LinkDead { .. }) {
                    let at = if node.queued_until > self.now { node.queued_until.min(free) } else { free };
                    node.queued_until = at;
                    self.push_at(at, ev);
                    return;
                }
            } else if node.slow_until > self.now {
                node.busy_until = self.now + node.slow_cost;
            }
        }
        self.events += 1;
        match ev {
            Ev::Start { node } => self.start(node),
            Ev::Wake { node, life } => self.wake(node, life),
            Ev::Deliver { from, to, life, bytes } => {
                let banned = self.nodes[to].banned.contains(&self.nodes[from].id);
                if self.nodes[to].life == life && !self.nodes[from].gone && !banned {
                    let from = self.nodes[from].id;
                    self.feed(to, Event::Message { from, bytes });
                }
            }
            Ev::Dialed { from, to, epoch, began } => self.dialed(from, to, epoch, began),
            Ev::LinkDead { from, to, epoch } => self.link_dead(from, to, epoch),
            Ev::Written { node, life, id } => {
                if self.nodes[node].life == life && self.nodes[node].core.is_some() {
                    self.nodes[node].disk.complete(id, self.now);
                    self.check.disks[node].acknowledge(id);
                    self.feed(node, Event::Persisted(id));
                }
            }
            Ev::WriteFailed { node, life, id } => {
                if self.nodes[node].life == life && self.nodes[node].core.is_some() {
                    self.nodes[node].disk.refuse(id);
                    self.check.disks[node].refuse(id);
                    self.nodes[node].refused_at = self.now;
                    self.feed(node, Event::PersistFailed { id, why: "no space left on device".to_owned() });
                }
            }
            Ev::Engine { node, ev } => self.engine_event(node, ev),
            Ev::EngineBack { node } => self.engine_back(node),
            Ev::Mesh { node, life, ev } => {
                if self.nodes[node].life == life && self.nodes[node].core.is_some() {
                    self.mesh_event(node, ev);
                }
            }
            Ev::Client => self.client_comes(),
            Ev::ClientTry(id) => self.client_try(id),
            Ev::ClientArrive { id, task, at, port } => self.client_arrives(id, task, at, port),
            Ev::ClientDone { id, task } => self.client_done(id, task),
            Ev::Op(n) => self.operate(n),
            Ev::Again(n) => self.operate_again(n),
            Ev::Fault(n) => self.break_something(n),
            Ev::End(n) => self.end_fault(n),
            Ev::Tick => self.tick(),
        }
    }

    fn tick(&mut self) {
        self.push_in(SECOND, Ev::Tick);
        for n in 0..self.nodes.len() {
            if self.nodes[n].events_this_second > STORM {
                let count = self.nodes[n].events_this_second;
                self.violate("storm", || format!("n{n} handled {count} events within a second"));
            }
            self.nodes[n].events_this_second = 0;
            self.clients_look(n);
        }
        self.check_each_second();
        if !self.healed && self.now >= self.plan.secs * SECOND {
            self.heal();
        } else if self.healed {
            self.remove_replaced();
            self.switch_off_stranded();
            self.look_whether_settled();
        }
    }

    fn wake(&mut self, n: usize, life: u32) {
        let node = &mut self.nodes[n];
        if node.life != life || node.core.is_none() || node.wake_at > self.now {
            return;
        }
        node.wake_at = u64::MAX;
        let due = node.core.as_ref().and_then(Core::deadline).map(|at| node.clock.when(at));
        if due.is_some_and(|due| due <= self.now) {
            self.feed(n, Event::Wake);
        } else {
            self.schedule_wake(n);
        }
    }

    fn schedule_wake(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let Some(at) = node.core.as_ref().and_then(Core::deadline) else { return };
        // Timers have a minimum delay of 100 µs.
        let at = node.clock.when(at).max(self.now + 100);
        if at < node.wake_at {
            node.wake_at = at;
            let life = node.life;
            self.push_at(at, Ev::Wake { node: n, life });
        }
    }

    /// Passes an event to node `n`'s core, executes the resulting effects and runs the checks. Does
    /// nothing if the agent is not running.
    pub fn feed(&mut self, n: usize, event: Event) {
        if let Some(tap) = &mut self.tap {
            return tap.push((n, event));
        }
        let node = &mut self.nodes[n];
        let now = node.clock.now(self.now);
        let Some(core) = node.core.as_mut() else { return };
        self.hash.word(self.now << 8 | n as u64);
        node.events_this_second += 1;
        core.handle(event, now);
        self.after(n);
    }

    fn after(&mut self, n: usize) {
        while let Some(effect) = self.nodes[n].core.as_mut().and_then(Core::poll_effect) {
            self.carry_out(n, effect);
        }
        self.schedule_wake(n);
        self.check_after(n);
        self.gauge_after(n);
    }

    /// Returns the protocol timing for this run.
    pub fn timing(&self) -> Timing {
        let retention = self.plan.weather.retention_s.map(Duration::from_secs);
        let default = Timing::default();
        Timing { tombstone_retention: retention.unwrap_or(default.tombstone_retention), ..default }
    }

    /// Returns the index and the core of each member whose agent is running.
    pub fn live(&self) -> impl Iterator<Item = (usize, &Core)> {
        self.nodes.iter().enumerate().filter(|(_, n)| !n.gone).filter_map(|(i, n)| Some((i, n.core.as_ref()?)))
    }

    /// Returns the node that currently holds the lease according to its own clock.
    pub fn holder(&self) -> Option<usize> {
        self.live().find(|(n, core)| core.held(self.nodes[*n].clock.now(self.now).mono).is_some()).map(|(n, _)| n)
    }
}
