//! Synchronization of the leader's unordered records, such as tasks, with the voters.
//!
//! A new leader reads from a majority before it makes decisions. A majority must in turn have the
//! leader's records before the voter set changes. Together these rules preserve every record that a
//! majority has stored, on which run permits rely.
//!
//! *Unordered* records are those that do not go through the command log. A *delta* is a voter's
//! response with the records that the leader lacks. A *log* here is the sequence of records that
//! one node wrote in one run of its agent, and a version vector has a number for each.

use crate::cluster::ClusterState;
use crate::consensus;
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

/// How long a new leader waits for complete responses. A leader whose own clock is wrong has given
/// up the lease by then (R9).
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

    /// Counts a merged response if it belongs to this term's catch-up request.
    pub fn delta_merged(&mut self, from: NodeId, nonce: u64) {
        if nonce == self.nonce {
            self.caught_up_with.insert(from);
        }
    }

    /// Handles a response of which the store has rejected a part, because it is too far ahead.
    ///
    /// A voter whose clock was days ahead never sends another kind of response. If the majority
    /// depends on such a voter, the leader must eventually count it. Otherwise it would decide
    /// nothing, and could not even remove that voter.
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

    /// Makes the current records the baseline.
    pub fn reset_baseline(&mut self, store: &Store) {
        self.baseline = Some(store.version_vector().clone());
    }

    /// Allows changes of the voter set once a majority has reached the baseline, and has committed
    /// an entry. Returns true if a change was waiting for that.
    pub fn check_baseline(&mut self, cluster: &mut ClusterState, now: MonoTime) -> bool {
        let store = &cluster.store;
        let Some(baseline) = &mut self.baseline else {
            return false;
        };
        if !consensus::may_change_voters(&cluster.lease, &cluster.log) {
            return false;
        }

        // A log whose records have all been superseded disappears from every version vector.
        // Require the current vector instead, which covers the newer records.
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
