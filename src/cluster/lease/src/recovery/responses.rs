//! The evaluation of a recovery's responses, and the schedule of its queries.
//!
//! A [recovery](crate::recovery) ends when all other voters have responded, or enough that are not
//! recovering themselves. As a *fallback*, the voter trusts its disk some time after a majority has
//! responded.

use super::{MAX_SMALL_SET, Recovery, required_responses};
use crate::DurableState;
use peer_model::command_log::LogPosition;
use peer_model::ids::NodeId;
use peer_model::record::Term;
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use peer_model::wire::message::RecoveryState;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The maximum number of times that the interval between recovery queries doubles.
const MAX_BACKOFF_EXPONENT: u32 = 3;

impl Recovery {
    /// Starts a recovery whose first queries are due immediately.
    pub(super) fn new(nonce: u64, old_grants_expire_at: MonoTime, now: MonoTime) -> Self {
        Self {
            nonce,
            responses: BTreeMap::new(),
            old_grants_expire_at,
            trust_disk_at: None,
            next_query_at: now,
            attempts: 0,
        }
    }

    pub(super) fn highest_promise(&self) -> Term {
        self.responses
            .values()
            .map(|response| response.promised)
            .max()
            .unwrap_or(Term::ZERO)
    }

    /// Returns the highest reported applied position, and the node that reported it.
    pub(super) fn highest_applied(&self) -> Option<(LogPosition, NodeId)> {
        let responses = self.responses.iter();
        responses
            .map(|(node, response)| (response.log.applied, *node))
            .max()
    }

    /// Returns the highest last position that a voter has reported. A non-voter's uncommitted
    /// entries do not count: it cannot be elected, and no other node can fetch them.
    pub(super) fn highest_last(&self, voter_set: &VoterSet) -> LogPosition {
        self.responses
            .iter()
            .filter(|(node, _)| voter_set.voters.contains(node))
            .map(|(_, response)| response.log.last)
            .max()
            .unwrap_or(LogPosition::START)
    }

    /// Returns the time of the next query or, if earlier and allowed, of the disk fallback.
    pub fn deadline(&self, durable: &DurableState) -> MonoTime {
        match self.fallback_at(durable) {
            Some(at) => at.min(self.next_query_at),
            None => self.next_query_at,
        }
    }

    /// Returns when the node may trust its disk. It never may if the disk is known to be restored.
    pub(super) fn fallback_at(&self, durable: &DurableState) -> Option<MonoTime> {
        if durable.restored {
            None
        } else {
            self.trust_disk_at
        }
    }

    /// Schedules the disk fallback for `at` once a majority has responded, unless it is already
    /// scheduled. Cancels it when the majority is lost.
    pub(super) fn update_fallback(&mut self, me: NodeId, voter_set: &VoterSet, at: MonoTime) {
        // A node whose own disk was restored may have lost the evidence about this disk.
        let witnesses = self
            .responses
            .iter()
            .filter(|(_, response)| response.state != RecoveryState::Restored)
            .map(|(node, _)| node);

        if !voter_set.is_majority(witnesses.chain([&me])) {
            self.trust_disk_at = None;
        } else if self.trust_disk_at.is_none() {
            self.trust_disk_at = Some(at);
        }
    }

    /// Returns true if `node` has responded, and was not recovering itself.
    fn has_recovered(&self, node: NodeId) -> bool {
        self.responses
            .get(&node)
            .is_some_and(|response| response.state == RecoveryState::Recovered)
    }

    /// Returns true if the recovered voters that have responded intersect every majority that this
    /// voter may have been part of.
    pub(super) fn has_enough_recovered_voters(&self, voter_set: &VoterSet) -> bool {
        let voters = &voter_set.voters;
        // One of up to two voters can change the set alone, so the current voters may be other
        // nodes than the listed ones.
        if voters.len() <= MAX_SMALL_SET {
            return false;
        }

        let recovered = voters.iter().filter(|node| self.has_recovered(**node));
        recovered.count() >= required_responses(voters.len())
    }

    pub(super) fn have_all_responded(&self, peers: &BTreeSet<NodeId>) -> bool {
        peers.iter().all(|node| self.responses.contains_key(node))
    }

    /// Returns the peers to query now, and schedules the next queries with exponential backoff.
    pub(super) fn take_due_queries(
        &mut self,
        peers: BTreeSet<NodeId>,
        interval: Duration,
        now: MonoTime,
    ) -> Vec<NodeId> {
        if self.next_query_at > now {
            return Vec::new();
        }

        self.next_query_at = now + interval * (1 << self.attempts.min(MAX_BACKOFF_EXPONENT));
        self.attempts += 1;

        // A peer that was recovering is queried again, because it counts for more afterwards.
        peers
            .into_iter()
            .filter(|node| !self.has_recovered(*node))
            .collect()
    }
}
