//! Per-node accounting of tasks, reserved resources and host ports.

use super::node::{NodeInfo, Unready};
use super::{Demand, Vacating};
use peer_model::generic_resources::Generic;
use peer_model::ids::NodeId;
use peer_model::spec::{Protocol, ServiceSpec};
use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;

/// A host port: protocol and port number.
pub type Port = (Protocol, u16);

/// The resources and host ports that one task reserves on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// CPUs, in billionths of a CPU.
    pub nano_cpus: u64,
    /// Memory, in bytes.
    pub memory: u64,
    /// Units of each generic resource.
    pub generic: Generic,
    /// Host-mode ports with a fixed number. Ports that the engine assigns cannot collide and are
    /// omitted.
    pub ports: Vec<Port>,
}

impl Claim {
    /// Returns the reservation of a task with this spec.
    pub fn of(spec: &ServiceSpec) -> Self {
        Self {
            nano_cpus: spec.task.resources.reserve_nano_cpus,
            memory: spec.task.resources.reserve_memory,
            generic: spec.task.resources.reserve_generic.clone(),
            ports: spec.host_ports().filter(|p| p.published != 0).map(|p| (p.protocol, p.published)).collect(),
        }
    }
}

/// The reservations of one service's tasks on one node.
#[derive(Debug, Clone, Default)]
pub struct Held {
    /// Number of tasks.
    pub count: u32,
    /// Each distinct reservation with its task count. There is usually one, or two during an update
    /// that changes it.
    claims: Vec<(Claim, u32)>,
}

impl Held {
    /// Records one task with this reservation.
    pub fn add(&mut self, claim: Claim) {
        self.count += 1;
        match self.claims.iter_mut().find(|(known, _)| *known == claim) {
            Some((_, count)) => *count += 1,
            None => self.claims.push((claim, 1)),
        }
    }

    /// Removes one task with this reservation. Returns `false` if there is none.
    pub fn remove(&mut self, claim: &Claim) -> bool {
        let Some(at) = self.claims.iter().position(|(known, _)| known == claim) else { return false };
        self.count = self.count.saturating_sub(1);
        self.claims[at].1 -= 1;
        if self.claims[at].1 == 0 {
            self.claims.swap_remove(at);
        }
        true
    }

    /// Returns the recorded reservation that matches `spec`, if any.
    fn vacated(&self, spec: &ServiceSpec) -> Option<&Claim> {
        let claim = Claim::of(spec);
        self.claims.iter().map(|(known, _)| known).find(|known| **known == claim)
    }
}

/// A node and the sum of all reservations on it.
#[derive(Debug, Clone)]
pub struct Seat<'a> {
    /// The node.
    pub node: &'a NodeInfo,
    /// Cached result of [`NodeInfo::not_ready_reason`].
    pub unready: Option<Unready>,
    tasks: u32,
    nano_cpus: u64,
    memory: u64,
    generic: Generic,
    ports: BTreeMap<Port, u32>,
    /// The part of the totals above that is used only after another task on this node has ended.
    in_turn: InTurn,
}

/// Resources reserved by tasks that wait for another task on the same node to end.
#[derive(Debug, Clone, Default)]
struct InTurn {
    nano_cpus: u64,
    memory: u64,
    generic: Generic,
}

/// A node's usage as it applies to one request. It excludes the task that is being replaced or
/// checked.
#[derive(Debug, Clone, Copy)]
pub struct Room<'h> {
    /// Number of tasks of the requesting service.
    pub of_service: u32,
    /// Number of tasks of all services.
    pub tasks: u32,
    /// Reserved CPUs, in billionths of a CPU.
    pub nano_cpus: u64,
    /// Reserved memory, in bytes.
    pub memory: u64,
    freed_ports: &'h [Port],
    freed_generic: [Option<&'h Generic>; 2],
}

impl<'a> Seat<'a> {
    /// Creates an allocation with no reservations.
    pub fn new(node: &'a NodeInfo) -> Self {
        Self {
            node,
            unready: node.unready(),
            tasks: 0,
            nano_cpus: 0,
            memory: 0,
            generic: Generic::new(),
            ports: BTreeMap::new(),
            in_turn: InTurn::default(),
        }
    }

    /// Marks an existing reservation as deferred: its task waits for another task on this node to
    /// end.
    pub fn takes_in_turn(&mut self, claim: &Claim) {
        self.in_turn.nano_cpus = self.in_turn.nano_cpus.saturating_add(claim.nano_cpus);
        self.in_turn.memory = self.in_turn.memory.saturating_add(claim.memory);
        for (kind, count) in &claim.generic {
            *self.in_turn.generic.entry(kind.clone()).or_default() += count;
        }
    }

    /// Adds one task's reservation to the totals.
    pub fn take(&mut self, claim: &Claim) {
        self.tasks += 1;
        self.nano_cpus = self.nano_cpus.saturating_add(claim.nano_cpus);
        self.memory = self.memory.saturating_add(claim.memory);
        for (kind, count) in &claim.generic {
            let taken = self.generic.entry(kind.clone()).or_default();
            *taken = taken.saturating_add(*count);
        }
        for port in &claim.ports {
            *self.ports.entry(*port).or_default() += 1;
        }
    }

    /// Subtracts one task's reservation from the totals.
    pub fn give_back(&mut self, claim: &Claim) {
        self.tasks = self.tasks.saturating_sub(1);
        self.nano_cpus = self.nano_cpus.saturating_sub(claim.nano_cpus);
        self.memory = self.memory.saturating_sub(claim.memory);
        for (kind, count) in &claim.generic {
            if let Some(taken) = self.generic.get_mut(kind) {
                *taken = taken.saturating_sub(*count);
            }
        }
        for port in &claim.ports {
            if let Some(count) = self.ports.get_mut(port) {
                *count -= 1;
                if *count == 0 {
                    self.ports.remove(port);
                }
            }
        }
    }

    /// Returns the usage that applies to `request`. `service_reservations` holds the requesting
    /// service's tasks on this node.
    pub fn room<'h>(&self, demand: &Demand<'_>, held: Option<&'h Held>) -> Room<'h> {
        let mut room = Room {
            of_service: held.map_or(0, |h| h.count),
            tasks: self.tasks,
            nano_cpus: self.nano_cpus,
            memory: self.memory,
            freed_ports: &[],
            freed_generic: [None; 2],
        };
        let (Some(Vacating { node, frees }), Some(held)) = (demand.instead_of, held) else { return room };
        if node != self.node.id {
            return room;
        }
        room.of_service = room.of_service.saturating_sub(1);
        room.tasks = room.tasks.saturating_sub(1);
        if let Some(freed) = frees.and_then(|spec| held.vacated(spec)) {
            room.nano_cpus = room.nano_cpus.saturating_sub(freed.nano_cpus);
            room.memory = room.memory.saturating_sub(freed.memory);
            room.freed_ports = &freed.ports;
            room.freed_generic = [Some(&freed.generic), None];
        }
        room
    }

    /// Returns the usage by all tasks except the one that holds `reservation`.
    ///
    /// Deferred reservations are excluded too, so that they never evict a running task.
    pub fn others<'c>(&'c self, claim: &'c Claim) -> Room<'c> {
        Room {
            of_service: 0,
            tasks: self.tasks.saturating_sub(1),
            nano_cpus: self.nano_cpus.saturating_sub(claim.nano_cpus).saturating_sub(self.in_turn.nano_cpus),
            memory: self.memory.saturating_sub(claim.memory).saturating_sub(self.in_turn.memory),
            freed_ports: &[],
            freed_generic: [Some(&claim.generic), Some(&self.in_turn.generic)],
        }
    }

    /// Returns how many units of the generic resource `kind` are reserved in `usage`.
    pub fn generic_taken(&self, room: &Room<'_>, kind: &str) -> u64 {
        let freed = room.freed_generic.iter().flatten().filter_map(|freed| freed.get(kind));
        self.generic.get(kind).copied().unwrap_or_default().saturating_sub(freed.sum())
    }

    /// Returns whether `port` is in use by a task that does not release it for this request.
    pub fn is_port_taken(&self, room: &Room<'_>, port: Port) -> bool {
        let freed = u32::from(room.freed_ports.contains(&port));
        self.ports.get(&port).is_some_and(|holders| *holders > freed)
    }

    /// Returns the node's load score if `reservation` were added. Lower is better.
    ///
    /// Each task adds 1,000. The reserved share of CPUs or memory, whichever is larger, adds up to
    /// the weight of ten tasks.
    pub fn load_with(&self, room: &Room<'_>, claim: &Claim) -> u64 {
        const TASK: u64 = 1_000;
        const RESERVED_PERMILLE: u64 = 10;
        let cpus = permille(room.nano_cpus.saturating_add(claim.nano_cpus), self.node.fact.nano_cpus);
        let memory = permille(room.memory.saturating_add(claim.memory), self.node.fact.memory_bytes);
        u64::from(room.tasks) * TASK + cpus.max(memory).saturating_mul(RESERVED_PERMILLE).min(u64::MAX / 2)
    }
}

/// Returns `part` as thousandths of `capacity`, or 0 if the capacity is unknown (0).
fn permille(part: u64, capacity: u64) -> u64 {
    if part == 0 { 0 } else { part.saturating_mul(1_000).checked_div(capacity).unwrap_or(0) }
}

/// Forward-only cursor over a map keyed by node id. Looking up all nodes in order takes a single
/// pass.
pub struct Along<'m, V> {
    rest: Option<Peekable<btree_map::Iter<'m, NodeId, V>>>,
}

impl<'m, V> Along<'m, V> {
    /// Creates a cursor at the start of `map`. `None` behaves like an empty map.
    pub fn new(map: Option<&'m BTreeMap<NodeId, V>>) -> Self {
        Self { rest: map.filter(|m| !m.is_empty()).map(|m| m.iter().peekable()) }
    }

    /// Returns the value for `id`. Successive calls must pass increasing ids.
    pub fn at(&mut self, id: NodeId) -> Option<&'m V> {
        let rest = self.rest.as_mut()?;
        while rest.next_if(|(key, _)| **key < id).is_some() {}
        rest.next_if(|(key, _)| **key == id).map(|(_, value)| value)
    }
}
