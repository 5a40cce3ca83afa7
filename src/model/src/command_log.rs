//! Entries, positions and messages of the command log.
//!
//! The *command log* is the one sequence of decisions that the voters keep. An *entry* holds the
//! changes of one *command*, such as an operator's request, and the reply to it. The crate
//! `peer-log` implements the protocol. It treats commands, changes and replies as opaque bytes.

use crate::ids::{CommandId, NodeId};
use crate::record::Term;
use crate::voter_set::Epoch;
use serde::{Deserialize, Serialize};

/// The term of a leader within an epoch. Epochs are compared first, because a forced recovery
/// supersedes every leader of the voters that it replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LeaderTerm {
    /// The epoch of the voter set that elected the leader.
    pub epoch: Epoch,
    /// The ballot that elected the leader.
    pub ballot: Term,
}

impl LeaderTerm {
    /// The term of the entry with which a cluster is created. It is lower than all other terms.
    pub const ZERO: Self = Self {
        epoch: Epoch::FIRST,
        ballot: Term::ZERO,
    };

    /// Returns the leader of this term.
    pub fn leader(self) -> NodeId {
        self.ballot.node
    }
}

/// Identifies one entry, and with it all entries before it.
///
/// Positions are ordered by term and then by index. Of two logs, the one whose last position is
/// higher is more *up to date* (Ongaro, "Consensus: Bridging Theory and Practice", section 3.6.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LogPosition {
    /// The term of the leader that appended the entry.
    pub term: LeaderTerm,
    /// The entry's number. The first entry has the number 1.
    pub index: u64,
}

impl LogPosition {
    /// The position of an empty log.
    pub const START: Self = Self {
        term: LeaderTerm::ZERO,
        index: 0,
    };
}

/// One entry of the command log.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Entry {
    /// The entry's position.
    pub position: LogPosition,
    /// The command that the entry decides, or `None` for the leader's own changes.
    pub decision: Option<Decision>,
    /// The encoded changes. Empty if the command was refused.
    #[serde(with = "serde_bytes")]
    pub changes: Vec<u8>,
}

/// The leader's reply to one command.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Decision {
    /// The command's id.
    pub command: CommandId,
    /// The encoded reply.
    #[serde(with = "serde_bytes")]
    pub reply: Vec<u8>,
}

/// A message of the command log's protocol.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LogMessage {}
