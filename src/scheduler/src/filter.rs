//! Node filters and the messages that explain why a node was rejected.
//!
//! The filters run in a fixed order. A rejected node is counted once, under the first filter that
//! it fails.

use super::node::{NodeInfo, Unready};
use super::reservations::{Claim, Port, Room, Seat};
use peer_model::generic_resources;
use peer_model::node::EngineState;
use peer_model::spec::{Mode, ServiceSpec};
use std::collections::BTreeMap;
use std::fmt;

/// The reason why a filter rejected a node.
///
/// The type is small and ordered so that failures on a thousand nodes can be counted quickly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Misfit {
    /// The node accepts no new tasks.
    Unready(Unready),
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
}

/// Runs all filters for a new task and returns the first failure, or `None` if the node passes.
pub fn misfit(seat: &Seat<'_>, room: &Room<'_>, spec: &ServiceSpec, claim: &Claim) -> Option<Misfit> {
    // Report a suspected node only if it passes every other filter. See
    // `NodeInfo::not_ready_reason`.
    let suspected = seat.unready == Some(Unready::Suspect);
    if let Some(unready) = seat.unready.filter(|_| !suspected) {
        return Some(Misfit::Unready(unready));
    }
    lasting_misfit(seat.node, spec)
        .or_else(|| overdrawn(seat, room, claim))
        .or_else(|| {
            claim.ports.iter().find(|port| seat.is_port_taken(room, **port)).map(|port| Misfit::HostPort(*port))
        })
        .or_else(|| too_many(room, spec))
        .or_else(|| suspected.then_some(Misfit::Unready(Unready::Suspect)))
}

/// Checks constraints and platform. They apply for a task's whole lifetime and do not depend on
/// other tasks.
pub fn lasting_misfit(node: &NodeInfo, spec: &ServiceSpec) -> Option<Misfit> {
    let placement = &spec.task.placement;
    if let Some(at) = placement.constraints.iter().position(|constraint| !node.meets(constraint)) {
        return Some(Misfit::Constraint(at));
    }
    (!node.runs_platform(&placement.platforms)).then_some(Misfit::Platform)
}

/// Checks that the node has enough CPUs, memory and generic resources for `reservation`.
///
/// A task that reserves nothing always passes. A CPU or memory capacity of 0 means unknown and
/// imposes no limit.
pub fn overdrawn(seat: &Seat<'_>, room: &Room<'_>, claim: &Claim) -> Option<Misfit> {
    let exceeds =
        |taken: u64, more: u64, capacity: u64| more > 0 && capacity > 0 && taken.saturating_add(more) > capacity;
    if exceeds(room.nano_cpus, claim.nano_cpus, seat.node.fact.nano_cpus) {
        return Some(Misfit::Cpus);
    }
    if exceeds(room.memory, claim.memory, seat.node.fact.memory_bytes) {
        return Some(Misfit::Memory);
    }
    generic_missing(seat, room, claim).map(Misfit::Generic)
}

/// Returns the index of the first reserved generic resource of which the node has too few units.
///
/// A node has zero units of a kind that it does not advertise. The check passes until the agent has
/// reached its engine, because the resources are unknown until then.
fn generic_missing(seat: &Seat<'_>, room: &Room<'_>, claim: &Claim) -> Option<usize> {
    if claim.generic.is_empty() || seat.node.fact.engine == EngineState::Unknown {
        return None;
    }
    let has = generic_resources::of_node(&seat.node.fact.engine_labels);
    claim.generic.iter().position(|(kind, count)| {
        seat.generic_taken(room, kind).saturating_add(*count) > has.get(kind).copied().unwrap_or_default()
    })
}

/// Checks the limit on replicas per node. Global services are exempt because they run one task per
/// node.
fn too_many(room: &Room<'_>, spec: &ServiceSpec) -> Option<Misfit> {
    let max = spec.task.placement.max_replicas;
    let is_counted = max > 0 && !matches!(spec.mode, Mode::Global | Mode::GlobalJob);
    (is_counted && u64::from(room.of_service) >= max).then_some(Misfit::MaxReplicas)
}

impl Misfit {
    /// Returns a description such as "down" if the failure is a state of the whole node.
    fn state(self) -> Option<&'static str> {
        let Misfit::Unready(unready) = self else { return None };
        match unready {
            Unready::Removed => Some("removed"),
            Unready::Down => Some("down"),
            Unready::Away => Some("away for a restart"),
            Unready::Suspect => Some("suspected down"),
            Unready::Draining => Some("draining"),
            Unready::Paused => Some("paused"),
            Unready::EngineUnreachable | Unready::EngineUnknown => None,
        }
    }

    /// Describes the failure for a single node.
    fn words(self, spec: &ServiceSpec) -> String {
        let placement = &spec.task.placement;
        match self {
            Misfit::Unready(Unready::EngineUnreachable) => "engine unreachable".to_owned(),
            Misfit::Unready(Unready::EngineUnknown) => "engine not reached yet".to_owned(),
            Misfit::Unready(_) => format!("node {}", self.state().unwrap_or("not ready")),
            Misfit::Constraint(at) => {
                let text = placement.constraints.get(at).map(ToString::to_string).unwrap_or_default();
                format!("constraint {text} not met")
            }
            Misfit::Platform => "unsupported platform".to_owned(),
            Misfit::Cpus => "insufficient CPUs".to_owned(),
            Misfit::Memory => "insufficient memory".to_owned(),
            Misfit::Generic(at) => {
                let kind = spec.task.resources.reserve_generic.keys().nth(at).map(String::as_str);
                format!("insufficient {}", kind.unwrap_or("generic resources"))
            }
            Misfit::HostPort((protocol, number)) => format!("host port {number}/{} in use", protocol.as_str()),
            Misfit::MaxReplicas => format!("max replicas per node ({}) reached", placement.max_replicas),
        }
    }

    /// Describes the failure for `count` nodes: "2 nodes down", "insufficient memory on 1 node".
    fn phrase(self, count: u32, spec: &ServiceSpec) -> String {
        let nodes = if count == 1 { "node" } else { "nodes" };
        match self.state() {
            Some(state) => format!("{count} {nodes} {state}"),
            None => format!("{} on {count} {nodes}", self.words(spec)),
        }
    }

    /// Converts the failure into an error with a readable message.
    pub fn unfit(self, spec: &ServiceSpec) -> Unfit {
        Unfit(self.words(spec))
    }
}

/// Error for a specific node that cannot run a task, such as "insufficient memory".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unfit(String);

impl Unfit {
    /// Returns the error for a node id that the scheduler has no record of.
    pub fn unknown_node() -> Self {
        Self("node not known".to_owned())
    }
}

/// Error for a task that no node can run. Lists each reason with its node count, most frequent
/// first.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct NoFit {
    reasons: Vec<String>,
}

impl NoFit {
    /// Builds the error from the number of nodes that each filter rejected.
    pub fn new(counts: BTreeMap<Misfit, u32>, spec: &ServiceSpec) -> Self {
        let mut counts: Vec<(Misfit, u32)> = counts.into_iter().collect();
        // Removed nodes are irrelevant to the user.
        counts.retain(|(misfit, _)| *misfit != Misfit::Unready(Unready::Removed));
        // The sort is stable, so equal counts stay in filter order.
        counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        Self { reasons: counts.into_iter().map(|(misfit, count)| misfit.phrase(count, spec)).collect() }
    }

    /// Returns one message per reason, such as "insufficient memory on 2 nodes".
    pub fn reasons(&self) -> &[String] {
        &self.reasons
    }
}

impl fmt::Display for NoFit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.reasons.is_empty() {
            true => f.write_str("no suitable node (there are no nodes)"),
            false => write!(f, "no suitable node ({})", self.reasons.join("; ")),
        }
    }
}
