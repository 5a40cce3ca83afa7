//! The loop: an agenda of events on true time, and N real cores that are handed theirs with the time of their own clocks.
//! Everything follows from the plan. What a core asks for is carried out by `net`, `disk`, `engine` and `mesh`; what it
//! believes is compared with what is true in `check`.

mod effects;
mod life;

use super::agenda::Agenda;
use super::check::{Checks, Violation};
use super::clock::Clock;
use super::disk::{Disk, Writes};
use super::engine::{Engine, EngineEv};
use super::hash::Hash;
use super::mesh::{Clients, Mesh, MeshEv};
use super::net::Net;
use super::operator::Asked;
use super::plan::Plan;
use super::probes::Probes;
use super::rng::Rng;
use super::scale::gauge::{self, Gauge};
use super::trace::{Mark, Trace};
use peer_core::Core;
use peer_core::face::*;
use peer_model::container::OpId;
use peer_model::ids::{ClusterId, NodeId, ServiceId, TaskId};
use peer_model::node::Availability;
use peer_model::record::{Key, Stamp, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

pub const MS: u64 = 1_000;
pub const SECOND: u64 = 1_000_000;

/// After the faults a cluster must have settled within this.
pub const SETTLE_US: u64 = 240 * SECOND;
/// And then nothing may change for this long.
pub const QUIET_US: u64 = 25 * SECOND;
/// More events of one node within one second than any cluster of ours needs: it spins.
const STORM: u32 = 60_000;

#[derive(Debug)]
pub enum Ev {
    Start {
        node: usize,
    },
    Wake {
        node: usize,
        life: u32,
    },
    Deliver {
        from: usize,
        to: usize,
        life: u32,
        bytes: Vec<u8>,
    },
    Dialed {
        from: usize,
        to: usize,
        epoch: u32,
        began: u64,
    },
    LinkDead {
        from: usize,
        to: usize,
        epoch: u32,
    },
    Written {
        node: usize,
        life: u32,
        id: PersistId,
    },
    WriteFailed {
        node: usize,
        life: u32,
        id: PersistId,
    },
    Engine {
        node: usize,
        ev: EngineEv,
    },
    EngineBack {
        node: usize,
    },
    Mesh {
        node: usize,
        life: u32,
        ev: MeshEv,
    },
    Client,
    ClientTry(u64),
    ClientArrive {
        id: u64,
        task: TaskId,
        at: NodeId,
        port: u16,
    },
    ClientDone {
        id: u64,
        task: TaskId,
    },
    Op(usize),
    /// The very same request once more.
    Again(usize),
    Fault(usize),
    /// What a fault changed is put back.
    End(usize),
    Tick,
}

pub struct Node {
    pub id: NodeId,
    pub core: Option<Core>,
    /// Counts the agent's lives; 0 before the first.
    pub life: u32,
    pub started_at: u64,
    pub clock: Clock,
    pub disk: Disk,
    pub engine: Engine,
    pub engine_back_at: u64,
    pub mesh: Mesh,
    pub banned: BTreeSet<NodeId>,
    /// What its very first life is started with.
    pub first: Option<FirstBoot>,
    pub paused_until: u64,
    pub slow_until: u64,
    pub slow_cost: u64,
    busy_until: u64,
    /// When what it couldn't take is tried again. What comes later queues behind that, also if its pause has grown longer since.
    queued_until: u64,
    wake_at: u64,
    /// Removed from the cluster, or left for good.
    pub gone: bool,
    told_removed: bool,
    /// When it is started again after a graceful stop.
    pub back_at: Option<u64>,
    pub down_since: Option<u64>,
    pub held: Option<Term>,
    pub seen_changes: u64,
    /// Which life of it membership knew after the last event.
    pub seen_bump: u64,
    /// Up to which of its own numbers its writes were looked at.
    pub seen_own: u64,
    /// The version of each rollout that it had after the last event.
    pub rollouts: BTreeMap<ServiceId, Stamp>,
    pub last_persist: Option<PersistId>,
    /// The engine operations of this life.
    pub ops: BTreeSet<OpId>,
    /// By how much its wall clock is off while it is off by days.
    pub leapt_ms: i64,
    /// It was days ahead: others refuse what it writes, until another machine takes its place.
    pub is_refused: bool,
    /// Its disk was put back to an earlier state, or lost.
    pub lost_disk: bool,
    /// Its next life begins from a disk that was put back.
    pub put_back: bool,
    /// When its disk last took a write for nothing.
    pub refused_at: u64,
    events_this_second: u32,
}

pub struct World {
    pub now: u64,
    pub plan: Plan,
    pub cluster: ClusterId,
    agenda: Agenda<Ev>,
    pub nodes: Vec<Node>,
    pub by_id: BTreeMap<NodeId, usize>,
    /// Whose machine was lost, and is another by now.
    pub replaced: Vec<NodeId>,
    pub net: Net,
    pub rng: Rng,
    pub disk_rng: Rng,
    pub clients_rng: Rng,
    pub clients: Clients,
    pub asked: BTreeMap<RequestId, Asked>,
    pub next_request: u64,
    /// What may be asked once more, by the operation's number.
    pub repeats: BTreeMap<usize, (Request, Key)>,
    /// Which nodes each cut that is under way lies between.
    pub cuts: BTreeMap<usize, Vec<(usize, usize)>>,
    pub check: Checks,
    pub probes: Probes,
    pub trace: Trace,
    pub hash: Hash,
    pub events: u64,
    pub healed: bool,
    /// When the cluster had settled after the faults.
    pub settled: Option<u64>,
    /// True time at which the last disturbance ended, or will.
    pub disturbed_until: u64,
    /// The electorate as it was last told of.
    pub(in crate::sim) voters: Vec<NodeId>,
    /// Likewise, of those that keep nodes from hearing each other.
    pub shaken_until: u64,
    pub done: bool,
    /// In place of the cores: what they would have been told. See [`super::rig`].
    pub tap: Option<Vec<(usize, Event)>>,
    pub violation: Option<Violation>,
    /// Only when figures are taken.
    pub(super) gauge: Option<Gauge>,
}

impl World {
    pub fn new(plan: Plan) -> Self {
        let gap = if plan.nodes <= 10 { 250 * MS } else { 10 * MS };
        let mut world = Self::made(plan);
        for node in 0..world.nodes.len() {
            world.push_at(node as u64 * gap, Ev::Start { node });
        }
        world.begin();
        world
    }

    /// A world to take figures of: all but the founder start together, at `after`.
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
                    // Those that join later are not there yet.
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

    pub fn push_at(&mut self, at: u64, ev: Ev) {
        self.push_in(at.saturating_sub(self.now), ev);
    }

    pub fn push_in(&mut self, after: u64, ev: Ev) {
        self.agenda.put(self.now, after, ev);
    }

    /// What a node has said and nobody has heard yet, nobody will: the machine in its place may not be taken for the author.
    pub fn forget_in_flight(&mut self, sender: usize) {
        self.agenda.cancel(|ev| matches!(*ev, Ev::Deliver { from, .. } if from == sender));
    }

    pub fn index_of(&self, node: NodeId) -> Option<usize> {
        self.by_id.get(&node).copied()
    }

    /// For people.
    pub fn name(&self, node: NodeId) -> String {
        self.index_of(node).map_or_else(|| "a machine that was lost".to_owned(), |n| format!("n{n}"))
    }

    pub fn run(&mut self) {
        while !self.done && self.violation.is_none() && self.advance() {}
    }

    /// One event; false if there is none left.
    pub fn advance(&mut self) -> bool {
        self.advance_until(u64::MAX)
    }

    fn advance_until(&mut self, end: u64) -> bool {
        let Some((at, ev)) = self.agenda.take_next(end) else { return false };
        self.now = at;
        self.step(ev);
        true
    }

    /// All that happens up to this instant.
    pub(super) fn run_to(&mut self, end: u64) {
        while self.violation.is_none() && self.advance_until(end) {}
        self.now = end;
    }

    /// Whose process it takes to handle this.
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
        // A timer is never sharper than this.
        let at = node.clock.when(at).max(self.now + 100);
        if at < node.wake_at {
            node.wake_at = at;
            let life = node.life;
            self.push_at(at, Ev::Wake { node: n, life });
        }
    }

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

    /// The clocks of the protocols in this run.
    pub fn timing(&self) -> Timing {
        let retention = self.plan.weather.retention_s.map(Duration::from_secs);
        let default = Timing::default();
        Timing { tombstone_retention: retention.unwrap_or(default.tombstone_retention), ..default }
    }

    /// Members that take part at this instant.
    pub fn live(&self) -> impl Iterator<Item = (usize, &Core)> {
        self.nodes.iter().enumerate().filter(|(_, n)| !n.gone).filter_map(|(i, n)| Some((i, n.core.as_ref()?)))
    }

    /// The node that holds the lease by its own clock now.
    pub fn holder(&self) -> Option<usize> {
        self.live().find(|(n, core)| core.held(self.nodes[*n].clock.now(self.now).mono).is_some()).map(|(n, _)| n)
    }
}
