//! The voter set: the nodes that elect the leader.
//!
//! The *epoch* counts the times that an operator has forced a new voter set after the loss of a
//! majority.

use crate::ids::NodeId;
use crate::record::Term;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// One version of the voter set. A version with a higher `id` replaces one with a lower `id`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct VoterSet {
    /// Identifies and orders this version.
    pub id: VoterSetId,
    /// The voting nodes.
    pub voters: BTreeSet<NodeId>,
}

/// Version of a voter set. Versions are ordered by epoch, then term, then counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct VoterSetId {
    /// Increased only by `peer cluster recover`.
    pub epoch: Epoch,
    /// Term of the leader that wrote this version.
    pub term: Term,
    /// Counter within the term.
    pub version: u32,
}

/// The period between two forced recoveries. Epochs are ordered by number and then by node, so two
/// recoveries on different sides of a partition have the same winner on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Epoch {
    /// The number of forced recoveries so far.
    pub number: u32,
    /// The node on which the operator forced the latest one.
    pub node: NodeId,
}

impl Epoch {
    /// The epoch of a new cluster.
    pub const FIRST: Self = Self {
        number: 0,
        node: NodeId::from_u128(0),
    };
}

impl VoterSet {
    /// Returns the voter set of a new cluster, which contains only its first node.
    pub fn initial(node: NodeId) -> Self {
        Self {
            id: VoterSetId {
                epoch: Epoch::FIRST,
                term: Term::ZERO,
                version: 0,
            },
            voters: BTreeSet::from([node]),
        }
    }

    /// Returns the number of voters that form a majority.
    pub fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Returns true if `nodes` includes a majority of the voters. `nodes` must not contain
    /// duplicates.
    pub fn is_majority<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> bool {
        let votes = nodes.into_iter().filter(|node| self.voters.contains(node));

        votes.count() >= self.majority()
    }
}
