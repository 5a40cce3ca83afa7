//! The scheduler, which selects the node for a task.
//!
//! Selection is a pure function of the nodes and their reservations, so every machine computes the
//! same result from the same input. It has two stages:
//!
//! 1. `filter` rejects unsuitable nodes and records the reason. The user sees, for example, "no
//!    suitable node (insufficient memory on 2 nodes)".
//! 2. `score` orders the remaining nodes. It compares, in this order: recent failures of this
//!    revision on the node, the spread preferences (outermost first), the number of tasks of this
//!    service, the total load, and a hash that differs per service.
//!
//! The scheduler is independent of slots, rollouts and time. A caller that places several tasks
//! must call [`Scheduler::reserve`] after each placement.

mod filter;
mod node;
mod reservations;
mod score;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use filter::{NoFit, Unfit};
pub use node::{NodeInfo, Unready};

use filter::Misfit;
use reservations::{Along, Claim, Held, Seat};
use peer_model::ids::{NodeId, ServiceId};
use peer_model::node::{Availability, Liveness};
use peer_model::spec::ServiceSpec;
use score::{Branches, Rank};
use std::collections::BTreeMap;

/// A request to find a node for one task.
#[derive(Debug, Clone, Copy)]
pub struct Demand<'d> {
    /// The service that the task belongs to.
    pub service: ServiceId,
    /// The spec of the task's revision.
    pub spec: &'d ServiceSpec,
    /// Number of recent failures of this revision per node. Nodes with failures are chosen last.
    pub avoid: &'d BTreeMap<NodeId, u32>,
    /// The task that the new task replaces, if any.
    pub instead_of: Option<Vacating<'d>>,
}

/// The task that a new task replaces. Its reservation must not have been released yet.
///
/// The replaced task never counts toward the maximum number of replicas per node. Otherwise a
/// start-first update could not proceed on a full node (moby#40797).
#[derive(Debug, Clone, Copy)]
pub struct Vacating<'d> {
    /// The node that the replaced task runs on.
    pub node: NodeId,
    /// The replaced task's spec, if that task stops before the new one starts. The new task may
    /// then reuse its resources and host ports.
    ///
    /// Also `None` if the spec is no longer available. Such a task has no reservation to reuse.
    pub frees: Option<&'d ServiceSpec>,
}

/// Selects nodes for tasks and tracks the reservations on each node.
#[derive(Debug, Clone)]
pub struct Placer<'a> {
    /// Sorted by node id.
    seats: Vec<Seat<'a>>,
    held: BTreeMap<ServiceId, BTreeMap<NodeId, Held>>,
}

impl<'a> Placer<'a> {
    /// Creates a scheduler with no reservations on `nodes`.
    pub fn new(nodes: &'a BTreeMap<NodeId, NodeInfo>) -> Self {
        Self { seats: nodes.values().map(Seat::new).collect(), held: BTreeMap::new() }
    }

    /// Reserves resources and host ports on `node` for one task of `service`. Ignores unknown
    /// nodes.
    pub fn occupy(&mut self, node: NodeId, service: ServiceId, spec: &ServiceSpec) {
        let Some(at) = self.seat_index(node) else { return };
        let claim = Claim::of(spec);
        self.seats[at].take(&claim);
        self.held.entry(service).or_default().entry(node).or_default().add(claim);
    }

    /// Like [`Self::reserve`], for a task that starts only after another task on the node has
    /// ended.
    ///
    /// The reservation blocks new placements, but never causes a running task to be evicted.
    pub fn occupy_in_turn(&mut self, node: NodeId, service: ServiceId, spec: &ServiceSpec) {
        self.occupy(node, service, spec);
        if let Some(at) = self.seat_index(node) {
            self.seats[at].takes_in_turn(&Claim::of(spec));
        }
    }

    /// Undoes a [`Self::reserve`] call with the same arguments. Does nothing if there was no such
    /// call.
    pub fn vacate(&mut self, node: NodeId, service: ServiceId, spec: &ServiceSpec) {
        let Some(at) = self.seat_index(node) else { return };
        let Some(on_nodes) = self.held.get_mut(&service) else { return };
        let Some(held) = on_nodes.get_mut(&node) else { return };
        let claim = Claim::of(spec);
        if held.remove(&claim) {
            self.seats[at].give_back(&claim);
        }
        if held.count == 0 {
            on_nodes.remove(&node);
        }
    }

    /// Returns the best ready node for a new task, or the reasons why no node is suitable.
    pub fn place(&self, demand: &Demand<'_>) -> Result<NodeId, NoFit> {
        let claim = Claim::of(demand.spec);
        let branches = Branches::grow(self, demand);
        let mut held = Along::new(self.held.get(&demand.service));
        let mut avoid = Along::new(Some(demand.avoid));
        let mut best: Option<(Rank, NodeId)> = None;
        for (at, seat) in self.seats.iter().enumerate() {
            let id = seat.node.id;
            let room = seat.room(demand, held.at(id));
            let rank = Rank {
                failures: avoid.at(id).copied().unwrap_or(0),
                branch: branches.rank_of(at),
                of_service: room.of_service,
                load: seat.load_with(&room, &claim),
                tie: score::shuffle(demand.service, id),
            };
            // Comparing the score first avoids running the filters on most nodes.
            let is_better = best.as_ref().is_none_or(|(b, b_id)| branches.compare(&rank, id, b, *b_id).is_lt());
            if is_better && filter::misfit(seat, &room, demand.spec, &claim).is_none() {
                best = Some((rank, id));
            }
        }
        best.map(|(_, id)| id).ok_or_else(|| self.explain(demand, &claim))
    }

    /// Checks that `node` can accept a new task. Used for global services, whose tasks have a fixed
    /// node.
    pub fn admit(&self, node: NodeId, demand: &Demand<'_>) -> Result<(), Unfit> {
        let Some(at) = self.seat_index(node) else { return Err(Unfit::unknown_node()) };
        let claim = Claim::of(demand.spec);
        let held = self.held.get(&demand.service).and_then(|on_nodes| on_nodes.get(&node));
        let room = self.seats[at].room(demand, held);
        filter::misfit(&self.seats[at], &room, demand.spec, &claim).map_or(Ok(()), |m| Err(m.unfit(demand.spec)))
    }

    /// Checks that a task with a reservation on `node` may stay there.
    ///
    /// Checks constraints, platform and resources, but not liveness or availability.
    ///
    /// If a node's capacity has dropped below its reservations, the check fails for every task that
    /// reserves that resource. To evict no more tasks than necessary, release each evicted task
    /// before checking the next.
    pub fn check(&self, node: NodeId, spec: &ServiceSpec) -> Result<(), Unfit> {
        let Some(at) = self.seat_index(node) else { return Err(Unfit::unknown_node()) };
        let claim = Claim::of(spec);
        let seat = &self.seats[at];
        let misfit =
            filter::lasting_misfit(seat.node, spec).or_else(|| filter::overdrawn(seat, &seat.others(&claim), &claim));
        misfit.map_or(Ok(()), |m| Err(m.unfit(spec)))
    }

    /// Returns the nodes on which a global service should have a task, sorted by id.
    ///
    /// These are the nodes that satisfy the constraints and platform and are not removed, draining
    /// or down. A node that is paused, is suspected or has an unreachable engine keeps its existing
    /// task. Call [`Self::check_new_task`] before creating a task on any of these nodes.
    pub fn eligible(&self, spec: &ServiceSpec) -> Vec<NodeId> {
        let stays = |node: &NodeInfo| {
            !node.policy.removed
                && node.policy.availability != Availability::Drain
                && node.liveness != Liveness::Down
                && filter::lasting_misfit(node, spec).is_none()
        };
        self.seats.iter().map(|seat| seat.node).filter(|node| stays(node)).map(|node| node.id).collect()
    }

    /// Returns the number of tasks of `service` that have a reservation on `node`.
    pub fn tasks_of(&self, service: ServiceId, node: NodeId) -> u32 {
        self.held.get(&service).and_then(|on_nodes| on_nodes.get(&node)).map_or(0, |held| held.count)
    }

    fn seat_index(&self, node: NodeId) -> Option<usize> {
        self.seats.binary_search_by_key(&node, |seat| seat.node.id).ok()
    }

    fn explain(&self, demand: &Demand<'_>, claim: &Claim) -> NoFit {
        let mut held = Along::new(self.held.get(&demand.service));
        let mut counts: BTreeMap<Misfit, u32> = BTreeMap::new();
        for seat in &self.seats {
            let room = seat.room(demand, held.at(seat.node.id));
            if let Some(misfit) = filter::misfit(seat, &room, demand.spec, claim) {
                *counts.entry(misfit).or_default() += 1;
            }
        }
        NoFit::new(counts, demand.spec)
    }
}
