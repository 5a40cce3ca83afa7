//! Synchronization of gossiped records, such as tasks, between the leader and the voters.
//!
//! These records do not go through the command log, so Raft's rules do not protect them. Yet a
//! record that a majority of the voters has stored must not be lost: a later leader could otherwise
//! overlook a task that must not run twice. Two steps prevent that:
//!
//! 1. *Catching up.* Before a new leader decides anything, it requests the records that it lacks
//!    from the voters, until a majority has responded with a delta.
//! 2. *Reaching the baseline.* Before the voter set changes, a majority of the voters must have the
//!    leader's records. The baseline is stored as the version vector that describes those records.

use crate::state::cluster::ClusterState;
use crate::state::consensus;
use peer_model::ids::NodeId;
use peer_model::probes;
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use peer_model::wire::message::VersionVector;
use peer_store::Store;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a new leader waits before it repeats its catch-up request to a voter.
const CATCH_UP_RETRY: Duration = Duration::from_millis(400);

/// How long a new leader waits for complete responses. If the leader's own clock is the wrong one,
/// `clock_check` has made it step down by then.
const COMPLETE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);

/// The progress of the synchronization in both directions.
pub struct VoterSync {
    /// Distinguishes responses to this term's catch-up request from delayed older responses.
    nonce: u64,
    started_at: MonoTime,
    caught_up_with: BTreeSet<NodeId>,
    /// When to send the next catch-up request. `None` once the leader has caught up.
    catch_up_at: Option<MonoTime>,

    /// The version vector that a majority of the voters must reach before the voter set may change
    /// again. Otherwise a write acknowledged by the old majority could end up on only a minority of
    /// the new voters.
    baseline: Option<VersionVector>,
}

impl VoterSync {
    /// Starts catching up at `now`. `nonce` must be random.
    pub fn new(nonce: u64, now: MonoTime) -> Self {
        Self {
            nonce,
            started_at: now,
            caught_up_with: BTreeSet::new(),
            catch_up_at: Some(now),
            baseline: None,
        }
    }

    /// Returns true once the leader has the records of a majority of the voters.
    pub fn is_caught_up(&self) -> bool {
        self.catch_up_at.is_none()
    }

    /// Returns when the next catch-up request is due.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.catch_up_at
    }

    /// Records that the store has merged the whole response of the voter `from`. A response to
    /// another request than this term's is ignored.
    pub fn delta_merged(&mut self, from: NodeId, nonce: u64) {
        if nonce == self.nonce {
            self.caught_up_with.insert(from);
        }
    }

    /// Handles an incomplete response: the store has rejected some of its records, because their
    /// timestamps are too far in the future.
    ///
    /// Every response of a voter whose clock was days ahead is incomplete. After a timeout, the
    /// leader counts it anyway. Otherwise a leader that needs this voter for a majority would
    /// decide nothing, and could not even remove that voter.
    pub fn delta_rejected(&mut self, from: NodeId, nonce: u64, now: MonoTime) {
        if !self.is_caught_up() && now.since(self.started_at) >= COMPLETE_RESPONSE_TIMEOUT {
            probes::hit("a leader counted a response with rejected records");
            self.delta_merged(from, nonce);
        }
    }

    /// Requests all records from the voters, until a majority has responded in full.
    pub fn catch_up(&mut self, me: NodeId, voter_set: &VoterSet, store: &mut Store, now: MonoTime) {
        let Some(catch_up_at) = self.catch_up_at else {
            return;
        };

        if voter_set.is_majority(self.caught_up_with.iter().chain([&me])) {
            self.catch_up_at = None;
            self.reset_baseline(store);
            return;
        }

        if catch_up_at <= now {
            let outstanding: Vec<NodeId> = voter_set
                .voters
                .iter()
                .copied()
                .filter(|v| *v != me && !self.caught_up_with.contains(v))
                // Repeating the request would restart a paged transfer from its first page.
                .filter(|v| !store.is_receiving_delta_from(*v, now))
                .collect();
            for voter in outstanding {
                store.request_delta(voter, self.nonce);
            }
            self.catch_up_at = Some(now + CATCH_UP_RETRY);
        }
    }

    /// Sets the baseline to the records that this node has now.
    pub fn reset_baseline(&mut self, store: &Store) {
        self.baseline = Some(store.version_vector().clone());
    }

    /// Allows the voter set to change once a majority has reached the baseline, and the command log
    /// has committed the current voter set. Returns true if a change was waiting for that.
    pub fn check_baseline(&mut self, cluster: &mut ClusterState, now: MonoTime) -> bool {
        let store = &cluster.store;
        let Some(baseline) = &mut self.baseline else {
            return false;
        };
        if !consensus::may_change_voters(&cluster.lease, &cluster.log) {
            return false;
        }

        // A version vector has one counter for each `log`: the writes of one run of one agent. Once
        // all those writes are overwritten, the counter disappears on every node, so no voter could
        // reach the baseline. Use the current vector instead, which covers the newer writes.
        let current = store.version_vector();
        if baseline.keys().any(|log| !current.contains_key(log)) {
            baseline.clone_from(current);
        }
        if !cluster.is_quorum(|voter| has_reached(voter, baseline, store)) {
            return false;
        }
        self.baseline = None;
        cluster.lease.allow_changes(now)
    }

    /// Returns the voters that have not yet confirmed the baseline.
    pub fn lagging_voters(&self, cluster: &ClusterState) -> Vec<NodeId> {
        let Some(baseline) = &self.baseline else {
            return Vec::new();
        };

        cluster
            .lease
            .voter_set()
            .voters
            .iter()
            .copied()
            .filter(|voter| *voter != cluster.me())
            .filter(|voter| !has_reached(*voter, baseline, &cluster.store))
            .collect()
    }
}

/// Returns true if `voter` is known to have all records up to `baseline`.
fn has_reached(voter: NodeId, baseline: &VersionVector, store: &Store) -> bool {
    baseline
        .iter()
        .all(|(log, number)| store.peer_has(voter, *log, *number))
}
