//! The messages with which the voters elect a leader and renew its lease.
//!
//! A candidate collects *promises* for its *ballot*, and then *proposes* itself. A voter that
//! accepts issues a time-limited *grant*. After a restart, a voter *recovers* its promises from the
//! others. `peer-lease` implements the protocol.

use crate::command_log::LogPosition;
use crate::ids::NodeId;
use crate::record::Term;
use crate::voter_set::VoterSet;
use serde::{Deserialize, Serialize};

/// A message of the lease protocol, which is PaxosLease (Trencseni, Gazso and Reinhardt, 2012) with
/// durable promises and a versioned voter set.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LeaseMessage {
    /// Phase 1 request: a candidate requests a promise from a voter.
    Prepare {
        /// The candidate's ballot.
        ballot: Term,
        /// The candidate's voter set.
        voter_set: VoterSet,
        /// The position of the last entry in the candidate's command log.
        last: LogPosition,
    },
    /// Phase 1 response: the voter will not accept a lower ballot.
    Promise {
        /// The promised ballot.
        ballot: Term,
    },
    /// Rejection: the voter has a newer voter set than the candidate.
    StaleVoterSet {
        /// The newer voter set.
        voter_set: VoterSet,
    },
    /// Rejection: the voter has granted the lease to another node, or has promised a higher ballot.
    Rejected {
        /// The highest ballot that the voter has promised.
        promised: Term,
        /// The node that has the voter's unexpired grant, if any.
        holder: Option<NodeId>,
        /// Remaining time of that grant in milliseconds, rounded up.
        remaining_ms: u32,
    },
    /// Phase 2 request: a candidate or the leader requests a grant of the lease.
    Propose {
        /// The sender's ballot.
        ballot: Term,
        /// Proposal number, which the response repeats.
        seq: u64,
        /// The proposed voter set.
        voter_set: VoterSet,
    },
    /// Phase 2 response: the voter has granted the lease.
    Accepted {
        /// The accepted ballot.
        ballot: Term,
        /// Number of the accepted proposal.
        seq: u64,
    },
    /// The sender releases the lease before it expires.
    Release {
        /// The ballot under which the lease was granted.
        ballot: Term,
    },
    /// Sent by a recovering voter to learn which ballots have been promised so far.
    RecoveryRequest {
        /// Request id, which the response repeats.
        nonce: u64,
    },
    /// Response to `RecoveryRequest`.
    RecoveryResponse {
        /// Id of the request.
        nonce: u64,
        /// The highest ballot that the sender has promised or is using itself.
        promised: Term,
        /// The sender's voter set.
        voter_set: VoterSet,
        /// The progress of the sender's own recovery.
        state: RecoveryState,
        /// The position of the last entry that the sender has applied from the command log.
        applied: LogPosition,
        /// The position of the last entry in the sender's command log.
        last: LogPosition,
    },
    /// Compact form of `Propose`, for a voter that already has the voter set. The ballot and the
    /// voter set's term both consist of `round` and the sender's id. A voter with a different voter
    /// set does not respond, and the leader then sends a full `Propose`.
    Renew {
        /// Round of the sender's ballot.
        round: u64,
        /// Proposal number, which the response repeats.
        seq: u64,
        /// Number of the voter set's epoch.
        epoch: u32,
        /// Version of the voter set within the term.
        version: u32,
    },
    /// Compact form of `Accepted`. The ballot consists of `round` and the receiver's id.
    Renewed {
        /// Round of the accepted ballot.
        round: u64,
        /// Number of the accepted proposal.
        seq: u64,
    },
    /// Rejection: the candidate's command log may lack a committed entry.
    LogBehind {
        /// The refused ballot.
        ballot: Term,
        /// The position that the candidate's log must reach.
        required: LogPosition,
    },
}

/// The progress of a voter's recovery of its promises after a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RecoveryState {
    /// The voter is not recovering.
    Recovered,
    /// The voter is recovering, and has no evidence that its disk was restored from a snapshot.
    Recovering,
    /// The voter is recovering, and its disk is known to be restored from a snapshot.
    Restored,
}
