//! The link between the lease, which elects the leader, and the command log.
//!
//! Together they form Raft, with the lease as its election. Unlike in Raft, no log entry changes
//! the voter set. The lease changes it, as in MongoDB's reconfiguration (Schultz, Zhou, Dardik and
//! Tripakis, "Design and Analysis of a Logless Dynamic Reconfiguration Protocol", 2021). The log
//! receives the set from the lease, and counts its majorities in that set.
//!
//! Invariants, which hold with any clocks:
//!
//! - A voter stores no entry of a term below its promise, and promises no candidate whose log is
//!   behind its own.
//! - The voter set changes only after a majority of the current set has stored an entry of the
//!   leader's term, and with it all committed entries.
//!
//! A voter's *promise* is the highest term that it has voted for. Two things can be *committed*:
//!
//! - The lease commits a *voter set* once a majority of that set has accepted it in the lease's own
//!   messages. The leader then *records* the set in a log entry.
//! - The log commits an *entry* once a majority of the voters has stored it.
//!
//! The core and the model checker both use these functions.

use peer_command_log::{Election, Leadership, Log};
use peer_lease::{Lease, LogState};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;

/// Exchanges state between the lease and the log. Call it before and after passing a message or a
/// deadline to either of them. `leader` is the best guess of the current leader.
pub fn synchronize(lease: &mut Lease, log: &mut Log, leader: Option<NodeId>, now: MonoTime) {
    // The lease goes first, because the log's state can end its leadership.
    let state = LogState {
        last: log.last(),
        applied: log.applied(),
    };
    lease.observe_log_term(log.term(), now);
    lease.set_log(state, now);

    let leadership = lease.elected_term().map(|term| Leadership {
        term,
        voter_set: lease.voter_set().clone(),
    });
    let election = Election {
        // The log stores no entry of a term below the fence. The fence is at least this node's
        // promise, and at least its own term while it is a candidate or the leader.
        fence: lease.fence(),
        may_vote: lease.may_vote(),
        leadership,
        leader,
    };
    log.set_election(election, now);

    // A candidate whose log is behind fetches the missing entries at once, instead of waiting for
    // the periodic synchronization.
    if let Some(node) = lease.take_log_source() {
        log.synchronize_with(node, now);
    }
}

/// Returns the voter set that the leader must record in an entry now, before it appends any other.
/// The first entry of every term is such an entry.
///
/// `None` does not imply that the set is recorded. It is also the result while the leader must wait
/// for the log to commit an entry, or for the lease to commit the set.
pub fn unrecorded_voter_set<'a>(lease: &'a Lease, log: &Log) -> Option<&'a VoterSet> {
    // Only the leader appends, and only after its previous entry is committed. That entry may be
    // the one that records the set, so this check also prevents a duplicate.
    if !log.can_append() {
        return None;
    }

    let voter_set = lease.committed_voter_set()?;
    (!is_recorded(voter_set, lease, log)).then_some(voter_set)
}

/// Returns true if the log permits the next change of the voter set: a majority has stored the
/// entry that records the current set. The caller then calls [`Lease::allow_changes`].
pub fn may_change_voters(lease: &Lease, log: &Log) -> bool {
    let Some(voter_set) = lease.committed_voter_set() else {
        return false;
    };

    // `is_injected` is true only in a test that enables this bug on purpose.
    is_recorded(voter_set, lease, log) || is_injected(Bug::VoterChangeBeforeCommit)
}

/// Returns true if a majority of the leader's `voter_set` has stored the entry that records it.
fn is_recorded(voter_set: &VoterSet, lease: &Lease, log: &Log) -> bool {
    // A majority of this set, and not of an earlier one, must have stored the latest entry that the
    // log has committed in this term. `committed_under` is the set in which it counted them.
    if log.committed_under() != Some(voter_set.id) {
        return false;
    }

    // That entry must also be new enough. The log ended at `position` when the lease committed the
    // set, and the next entry records the set. The log applies only committed entries, so the
    // latest one is at `applied`. If that is beyond `position`, the majority has the recording
    // entry too, because a voter's log has no gaps.
    lease
        .log_at_voter_set_commit()
        .is_some_and(|position| log.applied() > position)
}
