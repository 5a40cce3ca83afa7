//! Per-node accounting of tasks, reserved resources and host ports.

use super::PlacementRequest;
use super::node::{NodeInfo, NotReadyReason};
use peer_model::ids::NodeId;
use peer_model::nodes::generic_resources::GenericResources;
use peer_model::spec::{Protocol, ServiceSpec};
use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;

/// A host port: protocol and port number.
pub type Port = (Protocol, u16);

/// The resources and host ports that one task reserves on its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reservation {
    /// CPUs, in billionths of a CPU.
    pub nano_cpus: u64,
    /// Memory, in bytes.
    pub memory: u64,
    /// Units of each generic resource.
    pub generic: GenericResources,
    /// Host-mode ports with a fixed number. Ports that the engine assigns cannot collide and are
    /// omitted.
    pub ports: Vec<Port>,
}

impl Reservation {
    /// Returns the reservation of a task with this spec.
    pub fn from_spec(spec: &ServiceSpec) -> Self {
        Self {
            nano_cpus: spec.task.resources.reserve_nano_cpus,
            memory: spec.task.resources.reserve_memory,
            generic: spec.task.resources.reserve_generic.clone(),
            ports: spec
                .host_ports()
                .filter(|p| p.published != 0)
                .map(|p| (p.protocol, p.published))
                .collect(),
        }
    }
}

/// The reservations of one service's tasks on one node.
#[derive(Debug, Clone, Default)]
pub struct ServiceReservations {
    /// Number of tasks.
    pub count: u32,
    /// Each distinct reservation with its task count. There is usually one distinct reservation, or
    /// two during an update that changes the spec's reservation.
    reservations: Vec<CountedReservation>,
}

/// A reservation and the number of tasks that have it.
#[derive(Debug, Clone)]
struct CountedReservation {
    reservation: Reservation,
    tasks: u32,
}

impl ServiceReservations {
    /// Records one task with this reservation.
    pub fn add(&mut self, reservation: Reservation) {
        self.count += 1;

        match self.position(&reservation) {
            Some(index) => self.reservations[index].tasks += 1,
            None => self.reservations.push(CountedReservation {
                reservation,
                tasks: 1,
            }),
        }
    }

    /// Removes one task with this reservation. Returns `false` if there is none.
    pub fn remove(&mut self, reservation: &Reservation) -> bool {
        let Some(index) = self.position(reservation) else {
            return false;
        };

        self.count = self.count.saturating_sub(1);
        self.reservations[index].tasks -= 1;
        if self.reservations[index].tasks == 0 {
            self.reservations.swap_remove(index);
        }
        true
    }

    /// Returns the recorded reservation that matches `spec`, if any.
    fn find_by_spec(&self, spec: &ServiceSpec) -> Option<&Reservation> {
        let index = self.position(&Reservation::from_spec(spec))?;
        Some(&self.reservations[index].reservation)
    }

    fn position(&self, reservation: &Reservation) -> Option<usize> {
        self.reservations
            .iter()
            .position(|counted| counted.reservation == *reservation)
    }
}

/// A node and the sum of all reservations on it.
#[derive(Debug, Clone)]
pub struct NodeAllocation {
    /// The node.
    pub node: NodeInfo,
    /// Cached result of [`NodeInfo::not_ready_reason`].
    pub not_ready_reason: Option<NotReadyReason>,
    tasks: u32,
    nano_cpus: u64,
    memory: u64,
    generic: GenericResources,
    /// The number of tasks that use each host port.
    ports: BTreeMap<Port, u32>,
    /// The part of the totals above that is used only after another task on this node has ended.
    deferred: DeferredResources,
}

/// Resources reserved by tasks that wait for another task on the same node to end.
#[derive(Debug, Clone, Default)]
struct DeferredResources {
    nano_cpus: u64,
    memory: u64,
    generic: GenericResources,
}

/// A node's usage as it applies to one request. The usage excludes the task that is being replaced
/// or checked.
#[derive(Debug, Clone, Copy)]
pub struct NodeUsage<'r> {
    /// Number of tasks of the requesting service.
    pub service_tasks: u32,
    /// Number of tasks of all services.
    pub tasks: u32,
    /// Reserved CPUs, in billionths of a CPU.
    pub nano_cpus: u64,
    /// Reserved memory, in bytes.
    pub memory: u64,
    /// The host ports of the excluded task.
    freed_ports: &'r [Port],
    /// The generic resources to subtract from the node's total: those of the excluded task, and the
    /// deferred ones. They are references, so that computing a usage allocates nothing.
    freed_generic: [Option<&'r GenericResources>; 2],
}

impl NodeAllocation {
    /// Creates an allocation with no reservations.
    pub fn new(node: &NodeInfo) -> Self {
        Self {
            node: node.clone(),
            not_ready_reason: node.not_ready_reason(),
            tasks: 0,
            nano_cpus: 0,
            memory: 0,
            generic: GenericResources::new(),
            ports: BTreeMap::new(),
            deferred: DeferredResources::default(),
        }
    }

    /// Marks an existing reservation as deferred: its task waits for another task on this node to
    /// end.
    pub fn mark_deferred(&mut self, reservation: &Reservation) {
        let deferred = &mut self.deferred;
        deferred.nano_cpus = deferred.nano_cpus.saturating_add(reservation.nano_cpus);
        deferred.memory = deferred.memory.saturating_add(reservation.memory);

        for (kind, count) in &reservation.generic {
            *deferred.generic.entry(kind.clone()).or_default() += count;
        }
    }

    /// Undoes [`Self::mark_deferred`].
    pub fn unmark_deferred(&mut self, reservation: &Reservation) {
        let deferred = &mut self.deferred;
        deferred.nano_cpus = deferred.nano_cpus.saturating_sub(reservation.nano_cpus);
        deferred.memory = deferred.memory.saturating_sub(reservation.memory);

        for (kind, count) in &reservation.generic {
            if let Some(units) = deferred.generic.get_mut(kind) {
                *units = units.saturating_sub(*count);
            }
        }
    }

    /// Adds one task's reservation to the totals.
    pub fn reserve(&mut self, reservation: &Reservation) {
        self.tasks += 1;
        self.nano_cpus = self.nano_cpus.saturating_add(reservation.nano_cpus);
        self.memory = self.memory.saturating_add(reservation.memory);

        for (kind, count) in &reservation.generic {
            let reserved = self.generic.entry(kind.clone()).or_default();
            *reserved = reserved.saturating_add(*count);
        }

        for port in &reservation.ports {
            *self.ports.entry(*port).or_default() += 1;
        }
    }

    /// Subtracts one task's reservation from the totals.
    pub fn release(&mut self, reservation: &Reservation) {
        self.tasks = self.tasks.saturating_sub(1);
        self.nano_cpus = self.nano_cpus.saturating_sub(reservation.nano_cpus);
        self.memory = self.memory.saturating_sub(reservation.memory);

        for (kind, count) in &reservation.generic {
            if let Some(reserved) = self.generic.get_mut(kind) {
                *reserved = reserved.saturating_sub(*count);
            }
        }

        for port in &reservation.ports {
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
    pub fn usage_for<'r>(
        &self,
        request: &PlacementRequest<'_>,
        service_reservations: Option<&'r ServiceReservations>,
    ) -> NodeUsage<'r> {
        let mut usage = NodeUsage {
            service_tasks: service_reservations.map_or(0, |reservations| reservations.count),
            tasks: self.tasks,
            nano_cpus: self.nano_cpus,
            memory: self.memory,
            freed_ports: &[],
            freed_generic: [None; 2],
        };

        let (Some(replaced), Some(service_reservations)) = (request.replaces, service_reservations)
        else {
            return usage;
        };
        if replaced.node != self.node.id {
            return usage;
        }

        // The replaced task is never counted as a task, in either update order.
        usage.service_tasks = usage.service_tasks.saturating_sub(1);
        usage.tasks = usage.tasks.saturating_sub(1);

        // Its resources are available to the new task only if it stops first.
        if let Some(spec) = replaced.released_spec
            && let Some(freed) = service_reservations.find_by_spec(spec)
        {
            usage.nano_cpus = usage.nano_cpus.saturating_sub(freed.nano_cpus);
            usage.memory = usage.memory.saturating_sub(freed.memory);
            usage.freed_ports = &freed.ports;
            usage.freed_generic = [Some(&freed.generic), None];
        }

        usage
    }

    /// Returns the usage by all tasks except the one that holds `reservation`.
    ///
    /// Deferred reservations are excluded too, so that they never evict a running task.
    pub fn usage_excluding<'r>(&'r self, reservation: &'r Reservation) -> NodeUsage<'r> {
        NodeUsage {
            // The check of a running task reads neither the service's task count nor the ports.
            service_tasks: 0,
            tasks: self.tasks.saturating_sub(1),
            nano_cpus: self
                .nano_cpus
                .saturating_sub(reservation.nano_cpus)
                .saturating_sub(self.deferred.nano_cpus),
            memory: self
                .memory
                .saturating_sub(reservation.memory)
                .saturating_sub(self.deferred.memory),
            freed_ports: &[],
            freed_generic: [Some(&reservation.generic), Some(&self.deferred.generic)],
        }
    }

    /// Returns how many units of the generic resource `kind` are reserved in `usage`.
    pub fn generic_reserved(&self, usage: &NodeUsage<'_>, kind: &str) -> u64 {
        let total = self.generic.get(kind).copied().unwrap_or_default();
        let freed = usage
            .freed_generic
            .iter()
            .flatten()
            .filter_map(|freed| freed.get(kind))
            .sum();
        total.saturating_sub(freed)
    }

    /// Returns whether `port` is in use by a task other than a replaced task that stops before the
    /// new task starts.
    pub fn is_port_taken(&self, usage: &NodeUsage<'_>, port: Port) -> bool {
        let freed = u32::from(usage.freed_ports.contains(&port));
        self.ports
            .get(&port)
            .is_some_and(|task_count| *task_count > freed)
    }

    /// Returns the node's load score if `reservation` were added. Lower is better.
    ///
    /// Each task adds 1,000. The reserved share of CPUs or memory, whichever is larger, adds up to
    /// the weight of ten tasks.
    pub fn load_with(&self, usage: &NodeUsage<'_>, reservation: &Reservation) -> u64 {
        const TASK_WEIGHT: u64 = 1_000;
        const WEIGHT_PER_RESERVED_PERMILLE: u64 = 10;

        let capacity = &self.node.description;
        let nano_cpus = usage.nano_cpus.saturating_add(reservation.nano_cpus);
        let memory = usage.memory.saturating_add(reservation.memory);
        let reserved_permille =
            permille(nano_cpus, capacity.nano_cpus).max(permille(memory, capacity.memory_bytes));

        // The upper bound keeps the sum from overflowing.
        let resource_load = reserved_permille
            .saturating_mul(WEIGHT_PER_RESERVED_PERMILLE)
            .min(u64::MAX / 2);
        u64::from(usage.tasks) * TASK_WEIGHT + resource_load
    }
}

/// Returns `part` as thousandths of `capacity`, or 0 if the capacity is unknown (0).
fn permille(part: u64, capacity: u64) -> u64 {
    if part == 0 || capacity == 0 {
        return 0;
    }
    part.saturating_mul(1_000) / capacity
}

/// Forward-only cursor over a map keyed by node id. Looking up all nodes in order takes a single
/// pass.
pub struct NodeMapCursor<'m, V> {
    remaining: Option<Peekable<btree_map::Iter<'m, NodeId, V>>>,
}

impl<'m, V> NodeMapCursor<'m, V> {
    /// Creates a cursor at the start of `map`. `None` behaves like an empty map.
    pub fn new(map: Option<&'m BTreeMap<NodeId, V>>) -> Self {
        Self {
            remaining: map.filter(|m| !m.is_empty()).map(|m| m.iter().peekable()),
        }
    }

    /// Returns the value for `id`. Successive calls must pass increasing ids.
    pub fn get(&mut self, id: NodeId) -> Option<&'m V> {
        let remaining = self.remaining.as_mut()?;

        // Skip the entries of the nodes before `id`.
        while remaining.next_if(|(key, _)| **key < id).is_some() {}
        remaining
            .next_if(|(key, _)| **key == id)
            .map(|(_, value)| value)
    }
}
