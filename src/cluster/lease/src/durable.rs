//! The part of a node's lease state that is stored on its disk.
//!
//! [Recovery](crate::recovery) follows every restart, in case the disk was restored from a snapshot
//! and has lost promises.

use peer_model::command_log::LogPosition;
use peer_model::record::Term;
use peer_model::voter_set::VoterSet;
use serde::{Deserialize, Serialize};

/// The lease state that must survive a restart. It is persisted atomically.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct DurableState {
    /// The highest ballot that this voter has promised. It accepts no lower ballot.
    pub promised: Term,
    /// The latest voter set that this node has seen. It may not be committed yet.
    pub voter_set: VoterSet,
    /// The highest round that this node has used as a candidate.
    pub round_used: u64,
    /// The highest ballot that other voters reported during recovery. This voter promises and
    /// accepts no lower ballot.
    ///
    /// It is separate from `promised`, which also identifies the node whose lease this voter may
    /// still be supporting.
    pub promise_floor: Term,
    /// The log position that other nodes reported during recovery. This voter promises no candidate
    /// whose log is behind it.
    pub log_floor: LogPosition,
    /// True if the disk is known to be restored from a snapshot and recovery has not completed yet.
    pub restored: bool,
}

impl DurableState {
    /// Returns the state of a node that has never voted.
    pub fn new(voter_set: VoterSet) -> Self {
        Self {
            promised: Term::ZERO,
            voter_set,
            round_used: 0,
            promise_floor: Term::ZERO,
            log_floor: LogPosition::START,
            restored: false,
        }
    }

    /// Returns the lowest ballot that this voter may promise or accept.
    pub(super) fn min_ballot(&self) -> Term {
        self.promised.max(self.promise_floor)
    }

    /// Returns the highest round that appears in this state.
    pub(super) fn highest_round(&self) -> u64 {
        self.round_used
            .max(self.min_ballot().round)
            .max(self.voter_set.id.term.round)
    }
}
