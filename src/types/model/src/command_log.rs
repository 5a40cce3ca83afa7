//! Entries, positions and messages of the command log.
//!
//! The *command log* is the one sequence of decisions that the voters keep. An *entry* holds the
//! changes of one command, such as an operator's request, and the reply to it. The crate
//! `peer-command-log` has the protocol. It treats commands, changes and replies as opaque bytes.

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
pub enum LogMessage {
    /// Sent by the leader to the voters, which store the entries.
    Append(Append),
    /// Response to `Append`: the sender's disk has the leader's log up to `position`.
    Appended {
        /// The leader's term.
        term: LeaderTerm,
        /// The last entry of the `Append`.
        position: LogPosition,
    },

    /// Sent to the leader, which decides the command unless it was decided before.
    Submit {
        /// The command's id.
        id: CommandId,
        /// No entry up to this index decides the command.
        since: u64,
        /// The encoded command.
        #[serde(with = "serde_bytes")]
        command: Vec<u8>,
    },
    /// Requests the position of the last committed entry from the leader.
    BarrierRequest(Nonce),
    /// Response to `BarrierRequest`.
    BarrierResponse {
        /// The request's nonce.
        nonce: Nonce,
        /// No later entry was committed when the request arrived.
        committed: LogPosition,
    },
    /// Sent by the leader to the voters, to check that no later leader has been elected.
    Confirm {
        /// The leader's term.
        term: LeaderTerm,
        /// Counts the checks of this term.
        round: u64,
    },
    /// Response to `Confirm`: the sender has promised no higher term.
    Confirmed {
        /// The leader's term.
        term: LeaderTerm,
        /// The round of the `Confirm`.
        round: u64,
    },

    /// Requests the committed entries that the sender lacks. The response is `Committed` or
    /// `Snapshot`, or another `Fetch` if the receiver is the one that is behind.
    Fetch {
        /// The last entry that the sender has applied.
        after: LogPosition,
        /// True if the sender's disk has that entry.
        is_durable: bool,
    },
    /// Committed entries. Any full node may send them.
    Committed {
        /// The entries. There are none if the message only announces a position.
        batch: Batch,
        /// True if the sender has further committed entries, which the receiver must fetch.
        has_more: bool,
        /// True if the receiver must respond with a durable `Fetch`. A sole voter sets it, to
        /// learn that a second disk has the entries.
        wants_ack: bool,
    },
    /// One page of a snapshot, for a node that lacks more entries than the sender has kept.
    Snapshot(SnapshotPage),
    /// Requests a further page of a snapshot.
    SnapshotRequest {
        /// The snapshot's checksum.
        checksum: u64,
        /// The page's number.
        number: u32,
    },

    /// Requests the receiver's uncommitted entries, before a forced recovery.
    SuffixRequest {
        /// Identifies the recovery.
        nonce: Nonce,
        /// The last entry of the previous response, or the start of the log.
        after: LogPosition,
    },
    /// Response to `SuffixRequest`.
    SuffixResponse {
        /// The request's nonce.
        nonce: Nonce,
        /// The last entry that the sender has applied.
        committed: LogPosition,
        /// The last entry that the sender has.
        last: LogPosition,
        /// As many of the uncommitted entries as fit in a message.
        batch: Batch,
    },
}

/// Consecutive entries of one log.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Batch {
    /// The position before the first entry.
    pub previous: LogPosition,
    /// The entries.
    pub entries: Vec<Entry>,
}

impl Batch {
    /// Returns the position of the last entry, or `previous` if there are no entries.
    pub fn end(&self) -> LogPosition {
        self.entries
            .last()
            .map_or(self.previous, |entry| entry.position)
    }
}

/// The leader's request to store uncommitted entries.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Append {
    /// The leader's term.
    pub term: LeaderTerm,
    /// The last entry that the leader has applied.
    pub committed: LogPosition,
    /// The entries. They follow `committed`, unless they need more than one message.
    pub batch: Batch,
}

/// Matches a response to its request. A node never uses one nonce for two requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Nonce {
    /// A random number that identifies one run of the agent.
    pub run: u64,
    /// Counts the requests of that run.
    pub sequence: u64,
}

/// A part of the state that results from all entries up to a position.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SnapshotPage {
    /// The last entry that the snapshot includes.
    pub position: LogPosition,
    /// A hash of the whole snapshot. It keeps the pages of different snapshots apart.
    pub checksum: u64,
    /// This page's number. The first page has the number 0.
    pub number: u32,
    /// The number of pages.
    pub count: u32,
    /// A part of the replies to recent commands, oldest first.
    pub replies: Vec<StoredReply>,
    /// A part of the encoded state. `None` if the replies need more pages than the state.
    #[serde(with = "serde_bytes")]
    pub state: Option<Vec<u8>>,
}

/// The reply to a command whose entry is committed.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StoredReply {
    /// The index of the entry.
    pub index: u64,
    /// The command and its reply.
    pub decision: Decision,
}
