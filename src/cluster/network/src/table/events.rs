//! The reports that a node's router sends to the core.

use ipnet::Ipv4Net;
use peer_model::ids::{NodeId, TaskId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A report from the node's router.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkEvent {
    /// All changes up to this version are in effect: no connection attempt to a removed backend is
    /// pending, and no DNS answer with a removed address is still valid.
    Applied {
        /// The version of the last change in effect.
        version: u64,
    },
    /// Every connection through the router to a task is closed or idle.
    Drained {
        /// The drained task.
        task: TaskId,
    },
    /// The peers that do not respond to probes through the tunnel. Replaces the previous report.
    Unreachable(BTreeSet<NodeId>),
    /// The node's own routes, as in [`peer_model::networks::NodeNetwork::routes`].
    Routes(Vec<Ipv4Net>),
    /// The ambiguous names that containers have resolved lately. Replaces the previous report.
    AmbiguousNames(Vec<AmbiguousName>),
    /// Why the router cannot apply the table, or `None` once it has recovered.
    Failure(Option<String>),
    /// Why the node does not forward its containers' packets, or `None` if it does.
    Forwarding(Option<peer_model::problem::NodeProblem>),
}

/// A name that has several meanings for a client that has resolved it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AmbiguousName {
    /// The name in lowercase.
    pub text: String,
    /// The first few stacks that have the name. The client belongs to none of them.
    pub stacks: BTreeSet<String>,
}
