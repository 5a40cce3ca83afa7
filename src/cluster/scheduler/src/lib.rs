//! The scheduler, which selects the node for a task.
//!
//! Selection is a pure function of the nodes and their reservations, so every machine computes the
//! same result from the same input. Selection has two stages:
//!
//! 1. `filter` rejects unsuitable nodes and records the reason. The user sees, for example, "no
//!    suitable node (insufficient memory on 2 nodes)".
//! 2. `score` orders the remaining nodes. It compares, in this order: problems that the node
//!    reports, recent failures of this revision on the node, the spread preferences (outermost
//!    first), the number of tasks of this service, the total load, and a hash that differs per
//!    service.
//!
//! The scheduler is independent of slots, rollouts and time. A caller that places several tasks
//! must call [`Scheduler::reserve`] after each placement. `node` describes a candidate node, and
//! `reservations` tracks the resources in use on each node.
//!
//! # Terms
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms. This crate adds these:
//!
//! - **Placement**: the selection of a node for one new task.
//! - **Ready**: a node accepts new tasks. See [`NodeInfo::is_ready`].
//! - **Reservation**: the CPUs, memory, generic resources and host ports that one task holds on its
//!   node. A reservation is **deferred** while its task waits for another task on that node to end.
//! - **Generic resource**: a countable resource that a node advertises, such as a GPU.
//! - **Allocation**: the sum of all reservations on one node. The **usage** is the part of the
//!   allocation that counts against one request.
//! - **Load**: a score for how busy a node is, based on its task count and reservations.
//! - **Spread preference**: a node attribute, such as a zone label, over whose values a service's
//!   tasks are distributed evenly.
//! - **Update order**: with **stop-first**, the replaced task stops before the new task starts.
//!   With **start-first**, the new task starts first, so both tasks run for a while.
//! - **Evict**: to stop a running task because its node is no longer suitable.

mod filter;
mod node;
mod reservations;
mod score;
pub mod testing;
#[cfg(test)]
mod tests;

pub use filter::{NoSuitableNode, UnsuitableNode};
pub use node::{NodeInfo, NotReadyReason, are_kept_apart};
pub use score::rendezvous_hash;

use filter::FilterFailure;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::nodes::{Availability, Liveness};
use peer_model::spec::ServiceSpec;
use reservations::{NodeAllocation, NodeMapCursor, Reservation, ServiceReservations};
use score::{Score, SpreadTree};
use std::collections::BTreeMap;

/// A request to find a node for one task.
#[derive(Debug, Clone, Copy)]
pub struct PlacementRequest<'r> {
    /// The service that the task belongs to.
    pub service: ServiceId,
    /// The spec of the task's revision.
    pub spec: &'r ServiceSpec,
    /// Number of recent failures of this revision per node. Nodes with failures are chosen last.
    pub recent_failures: &'r BTreeMap<NodeId, u32>,
    /// The task that the new task replaces, if any.
    pub replaces: Option<ReplacedTask<'r>>,
}

/// The task that a new task replaces. The replaced task's reservation must not have been released
/// yet.
///
/// The replaced task never counts toward the maximum number of replicas per node. Otherwise a
/// start-first update could not proceed on a full node (moby#40797).
#[derive(Debug, Clone, Copy)]
pub struct ReplacedTask<'r> {
    /// The node that the replaced task runs on.
    pub node: NodeId,
    /// The replaced task's spec, if the update order is stop-first. The new task may then reuse the
    /// replaced task's resources and host ports.
    ///
    /// Also `None` if the spec is no longer available. Such a task has no reservation to reuse.
    pub released_spec: Option<&'r ServiceSpec>,
}

/// Returns whether a task with this spec can keep tasks of other services off its node.
pub fn reserves_resources(spec: &ServiceSpec) -> bool {
    let Reservation {
        nano_cpus,
        memory,
        generic,
        ports,
    } = Reservation::from_spec(spec);
    nano_cpus > 0 || memory > 0 || !generic.is_empty() || !ports.is_empty()
}

/// Returns whether a global service with this spec should have a task on the node.
fn is_eligible(node: &NodeInfo, spec: &ServiceSpec) -> bool {
    if node.spec.removed || node.liveness == Liveness::Down {
        return false;
    }
    node.spec.availability != Availability::Drain && node.meets_placement(spec)
}

/// Selects nodes for tasks and tracks the reservations on each node.
#[derive(Debug, Clone, Default)]
pub struct Scheduler {
    /// Sorted by node id.
    allocations: Vec<NodeAllocation>,
    /// The reservations of each service on each node. Neither map has empty entries.
    by_service: BTreeMap<ServiceId, BTreeMap<NodeId, ServiceReservations>>,
}

impl Scheduler {
    /// Creates a scheduler with no reservations on `nodes`.
    pub fn new(nodes: &BTreeMap<NodeId, NodeInfo>) -> Self {
        Self {
            allocations: nodes.values().map(NodeAllocation::new).collect(),
            by_service: BTreeMap::new(),
        }
    }

    /// Reserves resources and host ports on `node` for one task of `service`. Ignores unknown
    /// nodes.
    pub fn reserve(&mut self, node: NodeId, service: ServiceId, spec: &ServiceSpec) {
        let Some(index) = self.allocation_index(node) else {
            return;
        };

        let reservation = Reservation::from_spec(spec);
        self.allocations[index].reserve(&reservation);
        self.by_service
            .entry(service)
            .or_default()
            .entry(node)
            .or_default()
            .add(reservation);
    }

    /// Like [`Self::reserve`], for a task that starts only after another task on the node has
    /// ended.
    ///
    /// The reservation blocks new placements, but never causes a running task to be evicted.
    pub fn reserve_deferred(&mut self, node: NodeId, service: ServiceId, spec: &ServiceSpec) {
        self.reserve(node, service, spec);
        if let Some(index) = self.allocation_index(node) {
            self.allocations[index].mark_deferred(&Reservation::from_spec(spec));
        }
    }

    /// Undoes a [`Self::reserve`] call with the same arguments. Does nothing if there was no such
    /// call.
    pub fn release(&mut self, node: NodeId, service: ServiceId, spec: &ServiceSpec) {
        let Some(index) = self.allocation_index(node) else {
            return;
        };
        let Some(by_node) = self.by_service.get_mut(&service) else {
            return;
        };
        let Some(service_reservations) = by_node.get_mut(&node) else {
            return;
        };

        let reservation = Reservation::from_spec(spec);
        if service_reservations.remove(&reservation) {
            self.allocations[index].release(&reservation);
        }

        if service_reservations.count == 0 {
            by_node.remove(&node);
        }
        if by_node.is_empty() {
            self.by_service.remove(&service);
        }
    }

    /// Undoes a [`Self::reserve_deferred`] call with the same arguments.
    pub fn release_deferred(&mut self, node: NodeId, service: ServiceId, spec: &ServiceSpec) {
        self.release(node, service, spec);
        if let Some(index) = self.allocation_index(node) {
            self.allocations[index].unmark_deferred(&Reservation::from_spec(spec));
        }
    }

    /// Returns the best ready node for a new task, or the reasons why no node is suitable.
    pub fn select_node(&self, request: &PlacementRequest<'_>) -> Result<NodeId, NoSuitableNode> {
        let reservation = Reservation::from_spec(request.spec);
        let spread_tree = SpreadTree::build(self, request);
        let mut service_reservations = NodeMapCursor::new(self.by_service.get(&request.service));
        let mut recent_failures = NodeMapCursor::new(Some(request.recent_failures));

        let mut best: Option<(Score, NodeId)> = None;
        for (index, allocation) in self.allocations.iter().enumerate() {
            let id = allocation.node.id;
            let usage = allocation.usage_for(request, service_reservations.get(id));
            let score = Score {
                is_impaired: allocation.node.is_impaired_for(request.spec),
                failures: recent_failures.get(id).copied().unwrap_or(0),
                path_offset: spread_tree.path_offset(index),
                service_tasks: usage.service_tasks,
                load: allocation.load_with(&usage, &reservation),
                tie_breaker: rendezvous_hash(request.service, id),
            };

            // Comparing the score first avoids running the filters on most nodes.
            let is_better = best.as_ref().is_none_or(|(best_score, best_id)| {
                spread_tree
                    .compare(&score, id, best_score, *best_id)
                    .is_lt()
            });
            if !is_better {
                continue;
            }
            if filter::run_filters(allocation, &usage, request.spec, &reservation).is_none() {
                best = Some((score, id));
            }
        }

        match best {
            Some((_, id)) => Ok(id),
            None => Err(self.explain_rejections(request, &reservation)),
        }
    }

    /// Checks that `node` can accept a new task. Used for global services, whose tasks have a fixed
    /// node.
    pub fn check_new_task(
        &self,
        node: NodeId,
        request: &PlacementRequest<'_>,
    ) -> Result<(), UnsuitableNode> {
        let Some(allocation) = self.allocation(node) else {
            return Err(UnsuitableNode::unknown_node());
        };

        let reservation = Reservation::from_spec(request.spec);
        let usage = allocation.usage_for(request, self.service_reservations(request.service, node));
        match filter::run_filters(allocation, &usage, request.spec, &reservation) {
            Some(failure) => Err(failure.into_error(request.spec)),
            None => Ok(()),
        }
    }

    /// Returns whether `node` has room for a new task, even if it is drained, paused, down or short
    /// of disk space.
    pub fn fits_new_task(&self, node: NodeId, request: &PlacementRequest<'_>) -> bool {
        let Some(allocation) = self.allocation(node) else {
            return false;
        };

        let reservation = Reservation::from_spec(request.spec);
        let usage = allocation.usage_for(request, self.service_reservations(request.service, node));
        filter::check_fit(allocation, &usage, request.spec, &reservation).is_none()
    }

    /// Checks that a task with a reservation on `node` may stay there.
    ///
    /// Checks constraints, platform and resources, but not liveness or availability.
    ///
    /// If a node's capacity has dropped below its reservations, the check fails for every task that
    /// reserves that resource. To evict no more tasks than necessary, release each evicted task
    /// before checking the next.
    pub fn check_running_task(
        &self,
        node: NodeId,
        spec: &ServiceSpec,
    ) -> Result<(), UnsuitableNode> {
        let Some(allocation) = self.allocation(node) else {
            return Err(UnsuitableNode::unknown_node());
        };
        if let Some(failure) = filter::check_placement(&allocation.node, spec) {
            return Err(failure.into_error(spec));
        }

        // Check the task as if it were added to the node's other tasks.
        let reservation = Reservation::from_spec(spec);
        let usage = allocation.usage_excluding(&reservation);
        match filter::check_resources(allocation, &usage, &reservation) {
            Some(failure) => Err(failure.into_error(spec)),
            None => Ok(()),
        }
    }

    /// Returns the nodes on which a global service should have a task, sorted by id.
    ///
    /// These are the nodes that satisfy the constraints and platform and are not removed, draining
    /// or down. A node that is paused, is suspected or has an unreachable engine keeps its existing
    /// task. Call [`Self::check_new_task`] before creating a task on any of these nodes.
    pub fn eligible_nodes(&self, spec: &ServiceSpec) -> Vec<NodeId> {
        self.allocations
            .iter()
            .map(|allocation| &allocation.node)
            .filter(|node| is_eligible(node, spec))
            .map(|node| node.id)
            .collect()
    }

    /// Returns a function that gives a node's crowding: the numbers of the service's tasks in each
    /// of the node's spread groups, outermost first, and then on the node itself. The task that
    /// `request` replaces is not counted. A placement selects a node with the lowest crowding.
    pub fn crowding(&self, request: &PlacementRequest<'_>) -> impl Fn(NodeId) -> Vec<u32> {
        let tree = SpreadTree::build(self, request);
        let service = request.service;
        let replaced_node = request.replaces.map(|task| task.node);

        move |node| {
            let Some(index) = self.allocation_index(node) else {
                return Vec::new();
            };

            let mut on_node = self.task_count(service, node);
            if replaced_node == Some(node) {
                on_node = on_node.saturating_sub(1);
            }

            let in_groups = tree.task_counts(tree.path_offset(index));
            in_groups.chain([on_node]).collect()
        }
    }

    /// Returns the number of tasks of `service` that have a reservation on `node`.
    pub fn task_count(&self, service: ServiceId, node: NodeId) -> u32 {
        self.service_reservations(service, node)
            .map_or(0, |reservations| reservations.count)
    }

    fn service_reservations(
        &self,
        service: ServiceId,
        node: NodeId,
    ) -> Option<&ServiceReservations> {
        self.by_service.get(&service)?.get(&node)
    }

    fn allocation(&self, node: NodeId) -> Option<&NodeAllocation> {
        let index = self.allocation_index(node)?;
        Some(&self.allocations[index])
    }

    fn allocation_index(&self, node: NodeId) -> Option<usize> {
        self.allocations
            .binary_search_by_key(&node, |allocation| allocation.node.id)
            .ok()
    }

    /// Counts the nodes that each filter rejects.
    fn explain_rejections(
        &self,
        request: &PlacementRequest<'_>,
        reservation: &Reservation,
    ) -> NoSuitableNode {
        let mut service_reservations = NodeMapCursor::new(self.by_service.get(&request.service));
        let mut counts: BTreeMap<FilterFailure, u32> = BTreeMap::new();
        for allocation in &self.allocations {
            let usage = allocation.usage_for(request, service_reservations.get(allocation.node.id));
            if let Some(failure) =
                filter::run_filters(allocation, &usage, request.spec, reservation)
            {
                *counts.entry(failure).or_default() += 1;
            }
        }

        NoSuitableNode::new(counts, request.spec)
    }
}
