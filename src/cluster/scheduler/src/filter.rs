//! Node filters and the messages that explain why a node was rejected.
//!
//! The filters run in a fixed order. A rejected node is counted once, under the first filter that
//! it fails.
//!
//! A `Reservation` is what the task needs, and a `NodeAllocation` is a node with the sum of its
//! reservations. A `NodeUsage` is that sum without the task that is being replaced or checked.

use super::node::{NodeInfo, NotReadyReason};
use super::reservations::{NodeAllocation, NodeUsage, Port, Reservation};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::nodes::EngineState;
use peer_model::nodes::generic_resources;
use peer_model::probes;
use peer_model::spec::{Mode, ServiceSpec};
use std::collections::BTreeMap;
use std::fmt;

/// The reason why a filter rejected a node.
///
/// The type is small and ordered so that failures on a thousand nodes can be counted quickly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FilterFailure {
    /// The node accepts no new tasks.
    NotReady(NotReadyReason),
    /// The node violates the constraint at this index in the spec.
    Constraint(usize),
    /// The node's OS or architecture is not one of the spec's platforms.
    Platform,
    /// The node has too few unreserved CPUs.
    Cpus,
    /// The node has too little unreserved memory.
    Memory,
    /// The node has too few units of the generic resource at this index in the spec's reservations.
    Generic(usize),
    /// Another task on the node uses this host port.
    HostPort(Port),
    /// The node already runs the service's maximum number of replicas per node.
    MaxReplicas,
    /// The node is short of disk space.
    DiskPressure,
    /// The node cannot have the volumes of a service with a standby.
    StandbyUnsupported,
}

/// Runs all filters for a new task and returns the first failure, or `None` if the node passes.
pub fn run_filters(
    allocation: &NodeAllocation,
    usage: &NodeUsage<'_>,
    spec: &ServiceSpec,
    reservation: &Reservation,
) -> Option<FilterFailure> {
    // A node that is only suspected to be down goes through the other filters first.
    if let Some(reason) = allocation.not_ready_reason
        && reason != NotReadyReason::Suspect
    {
        return Some(FilterFailure::NotReady(reason));
    }

    if let Some(failure) = check_fit(allocation, usage, spec, reservation) {
        if allocation.not_ready_reason.is_some() {
            probes::hit("a suspected node was rejected for another reason");
        }
        return Some(failure);
    }
    if allocation.node.has_disk_pressure && !is_injected(Bug::IgnoresDiskPressure) {
        return Some(FilterFailure::DiskPressure);
    }
    if spec.standby().is_some() && allocation.node.standby_obstacle().is_some() {
        return Some(FilterFailure::StandbyUnsupported);
    }

    // Only a suspicion can be left. It is reported last because it is brief. See
    // `NodeInfo::not_ready_reason`.
    allocation.not_ready_reason.map(FilterFailure::NotReady)
}

/// Runs the filters for a new task that do not depend on the node's liveness, availability or
/// disk space.
pub fn check_fit(
    allocation: &NodeAllocation,
    usage: &NodeUsage<'_>,
    spec: &ServiceSpec,
    reservation: &Reservation,
) -> Option<FilterFailure> {
    check_placement(&allocation.node, spec)
        .or_else(|| check_resources(allocation, usage, reservation))
        .or_else(|| check_host_ports(allocation, usage, reservation))
        .or_else(|| check_max_replicas(usage, spec))
}

/// Checks constraints and platform. They apply for a task's whole lifetime and do not depend on
/// other tasks.
pub fn check_placement(node: &NodeInfo, spec: &ServiceSpec) -> Option<FilterFailure> {
    let placement = &spec.task.placement;
    for (index, constraint) in placement.constraints.iter().enumerate() {
        if !node.satisfies(constraint) {
            return Some(FilterFailure::Constraint(index));
        }
    }

    if !node.supports_platform(&placement.platforms) {
        return Some(FilterFailure::Platform);
    }
    None
}

/// Checks that the node has enough CPUs, memory and generic resources for `reservation`.
pub fn check_resources(
    allocation: &NodeAllocation,
    usage: &NodeUsage<'_>,
    reservation: &Reservation,
) -> Option<FilterFailure> {
    let capacity = &allocation.node.description;
    if exceeds_capacity(usage.nano_cpus, reservation.nano_cpus, capacity.nano_cpus) {
        return Some(FilterFailure::Cpus);
    }
    if exceeds_capacity(usage.memory, reservation.memory, capacity.memory_bytes) {
        return Some(FilterFailure::Memory);
    }

    find_generic_shortage(allocation, usage, reservation).map(FilterFailure::Generic)
}

/// Returns whether `requested` does not fit beside what is already `reserved`.
///
/// A task that reserves nothing always fits. A capacity of 0 means unknown and imposes no limit.
fn exceeds_capacity(reserved: u64, requested: u64, capacity: u64) -> bool {
    requested > 0 && capacity > 0 && reserved.saturating_add(requested) > capacity
}

/// Returns the index of the first reserved generic resource of which the node has too few units.
///
/// A node has zero units of a kind that it does not advertise. The check passes until the agent has
/// reached its engine, because the resources are unknown until then.
fn find_generic_shortage(
    allocation: &NodeAllocation,
    usage: &NodeUsage<'_>,
    reservation: &Reservation,
) -> Option<usize> {
    let description = &allocation.node.description;
    if reservation.generic.is_empty() || description.engine == EngineState::Unknown {
        return None;
    }

    let advertised = generic_resources::from_engine_labels(&description.engine_labels);
    reservation.generic.iter().position(|(kind, requested)| {
        let capacity = advertised.get(kind).copied().unwrap_or_default();
        let reserved = allocation.generic_reserved(usage, kind);
        reserved.saturating_add(*requested) > capacity
    })
}

/// Checks that no other task on the node uses one of the reservation's host ports.
fn check_host_ports(
    allocation: &NodeAllocation,
    usage: &NodeUsage<'_>,
    reservation: &Reservation,
) -> Option<FilterFailure> {
    let taken = reservation
        .ports
        .iter()
        .find(|port| allocation.is_port_taken(usage, **port))?;
    Some(FilterFailure::HostPort(*taken))
}

/// Checks the limit on replicas per node. Global services are exempt because they run one task per
/// node.
fn check_max_replicas(usage: &NodeUsage<'_>, spec: &ServiceSpec) -> Option<FilterFailure> {
    let max = spec.task.placement.max_replicas;
    if max == 0 || matches!(spec.mode, Mode::Global | Mode::GlobalJob) {
        return None;
    }

    (u64::from(usage.service_tasks) >= max).then_some(FilterFailure::MaxReplicas)
}

impl FilterFailure {
    /// Returns a description such as "down" if the failure is a state of the whole node.
    fn node_state(self) -> Option<&'static str> {
        let FilterFailure::NotReady(reason) = self else {
            return None;
        };

        match reason {
            NotReadyReason::Removed => Some("removed"),
            NotReadyReason::Down => Some("down"),
            NotReadyReason::Away => Some("away for a restart"),
            NotReadyReason::Suspect => Some("suspected down"),
            NotReadyReason::Draining => Some("draining"),
            NotReadyReason::Paused => Some("paused"),
            NotReadyReason::ShuttingDown => Some("shutting down"),
            NotReadyReason::EngineUnreachable | NotReadyReason::EngineUnknown => None,
        }
    }

    /// Describes the failure for a single node.
    fn describe(self, spec: &ServiceSpec) -> String {
        let placement = &spec.task.placement;
        match self {
            FilterFailure::NotReady(NotReadyReason::EngineUnreachable) => {
                "engine unreachable".to_owned()
            }
            FilterFailure::NotReady(NotReadyReason::EngineUnknown) => {
                "engine not reached yet".to_owned()
            }
            FilterFailure::NotReady(_) => {
                format!("node {}", self.node_state().unwrap_or("not ready"))
            }
            FilterFailure::Constraint(index) => {
                let text = placement
                    .constraints
                    .get(index)
                    .map(ToString::to_string)
                    .unwrap_or_default();
                format!("constraint {text} not met")
            }
            FilterFailure::Platform => "unsupported platform".to_owned(),
            FilterFailure::Cpus => "insufficient CPUs".to_owned(),
            FilterFailure::Memory => "insufficient memory".to_owned(),
            FilterFailure::DiskPressure => "insufficient disk space".to_owned(),
            FilterFailure::StandbyUnsupported => {
                "peer.standby needs a full node with btrfs".to_owned()
            }
            FilterFailure::Generic(index) => {
                let reserved = &spec.task.resources.reserve_generic;
                let kind = reserved.keys().nth(index).map(String::as_str);
                format!("insufficient {}", kind.unwrap_or("generic resources"))
            }
            FilterFailure::HostPort((protocol, number)) => {
                format!("host port {number}/{} in use", protocol.as_str())
            }
            FilterFailure::MaxReplicas => {
                format!("max replicas per node ({}) reached", placement.max_replicas)
            }
        }
    }

    /// Describes the failure for `count` nodes: "2 nodes down", "insufficient memory on 1 node".
    fn describe_with_count(self, count: u32, spec: &ServiceSpec) -> String {
        let nodes = if count == 1 { "node" } else { "nodes" };
        match self.node_state() {
            Some(state) => format!("{count} {nodes} {state}"),
            None => format!("{} on {count} {nodes}", self.describe(spec)),
        }
    }

    /// Converts the failure into an error with a readable message.
    pub fn into_error(self, spec: &ServiceSpec) -> UnsuitableNode {
        UnsuitableNode(self.describe(spec))
    }
}

/// Error for a specific node that cannot run a task, such as "insufficient memory".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UnsuitableNode(String);

impl UnsuitableNode {
    /// Returns the error for a node id that the scheduler has no record of.
    pub fn unknown_node() -> Self {
        Self("node not known".to_owned())
    }
}

/// Error for a task that no node can run. Lists each reason with its node count, most frequent
/// first.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct NoSuitableNode {
    reasons: Vec<String>,
}

impl NoSuitableNode {
    /// Builds the error from the number of nodes that each filter rejected.
    pub fn new(counts: BTreeMap<FilterFailure, u32>, spec: &ServiceSpec) -> Self {
        let mut counts: Vec<(FilterFailure, u32)> = counts.into_iter().collect();

        // Removed nodes are irrelevant to the user.
        counts.retain(|(failure, _)| *failure != FilterFailure::NotReady(NotReadyReason::Removed));

        // The sort is stable, so equal counts stay in filter order.
        counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));

        Self {
            reasons: counts
                .into_iter()
                .map(|(failure, count)| failure.describe_with_count(count, spec))
                .collect(),
        }
    }

    /// Returns one message per reason, such as "insufficient memory on 2 nodes".
    pub fn reasons(&self) -> &[String] {
        &self.reasons
    }
}

impl fmt::Display for NoSuitableNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.reasons.is_empty() {
            f.write_str("no suitable node (there are no nodes)")
        } else {
            write!(f, "no suitable node ({})", self.reasons.join("; "))
        }
    }
}
