//! Anti-entropy and push replication between two nodes.
//!
//! Two nodes first compare one hash of their version vectors. If the hashes differ, they compare
//! the hashes of buckets of logs. They then exchange version vectors and deltas for the buckets
//! that differ. A delta contains every current record above the requester's version vector, and the
//! versions up to which it is complete. A number that is missing in between was superseded by a
//! record that is in the delta or that the requester already has. [`super::delta`] merges a delta
//! atomically.
//!
//! Invariant: the store contains exactly the records that its version vector covers. A push
//! advances the version vector only if it leaves no gap. Records after a gap wait briefly in
//! [`super::early_records`], and are then dropped and requested again. If they were stored and the
//! missing record was lost with its author, they could never be replicated further.
//!
//! Each node collects tombstones independently. It then removes a log with no remaining records
//! from its version vector, but remembers how far it had that log (`VersionTracker::highest_ever`).
//! It therefore does not accept the tombstone again from a node that still has it, and responds
//! with [`Message::TombstonesCollected`]. That message proves that every member received the
//! tombstone. Without it, a restarted node could wait forever for an acknowledgement from a member
//! that has since failed. As a result, the number of full nodes that have the tombstone only
//! decreases. A worker's message proves nothing, so a worker accepts the tombstone again.
//!
//! A *bucket* is a group of logs that share a hash. A request's *scope* is either all logs or some
//! buckets. A *gap* is a missing number in a log. A node that receives a request and lacks records
//! itself sends a *reverse request*. An *early* record is a pushed record that follows a gap.
//!
//! The [crate's documentation](crate#terms) defines *log*, *emptied*, *version vector*, *push*,
//! *delta*, *tombstone* and *disk rollback*.
//!
//! This module handles the messages of a round. `pages` builds a delta, and `push` merges pushes.

mod pages;
mod push;

use super::version_vector::{MAX_BUCKETS, bucket_index};
use super::{Output, Store};
use pages::Page;
pub(super) use pages::estimated_size;
pub use pages::records_per_message;
use peer_model::ids::NodeId;
use peer_model::record::LogId;
use peer_model::time::{MonoTime, WallTime};
use peer_model::wire::message::{Message, Scope, VersionVector};
use std::collections::BTreeSet;

/// With at most this many logs, sending the whole version vector costs no more than comparing
/// bucket hashes.
const MAX_LOGS_WITHOUT_BUCKETS: usize = 24;

impl Store {
    /// Starts an anti-entropy round with `to`. The nodes compare hashes and exchange the records
    /// that differ.
    pub fn start_anti_entropy(&mut self, to: NodeId) {
        let hash = self.versions.hash();
        let log_hash = self.log_hash;
        self.send(to, Message::CompareHash { hash, log_hash });
    }

    /// Requests all records that `to` has and this node lacks. If `to` also lacks records, it sends
    /// a request in the other direction (a reverse request). The response contains `nonce`.
    pub fn request_delta(&mut self, to: NodeId, nonce: u64) {
        let request = Message::DeltaRequest {
            nonce,
            scope: Scope::All,
            versions: self.versions.logs().clone(),
            is_reverse: false,
        };
        self.send(to, request);
    }

    /// Handles [`Message::CompareHash`].
    pub fn handle_compare_hash(&mut self, from: NodeId, hash: u64, now: MonoTime) {
        if hash == self.versions.hash() {
            self.peer_progress
                .record_full_match(from, self.versions.logs(), hash);
            self.send(from, Message::HashMatch { hash });
        } else if self.has_few_logs() && !self.is_receiving_delta(now) {
            self.request_delta(from, 0);
        } else {
            let buckets = self.versions.bucket_hashes(self.versions.bucket_count());
            self.send(from, Message::HashMismatch { buckets });
        }
    }

    /// Returns true if the version vector is small enough to be sent without comparing buckets.
    fn has_few_logs(&self) -> bool {
        self.versions.logs().len() <= MAX_LOGS_WITHOUT_BUCKETS
    }

    /// Handles [`Message::HashMatch`]. Returns true if the local version vector still has this
    /// hash.
    pub fn handle_hash_match(&mut self, from: NodeId, hash: u64) -> bool {
        let is_same = hash == self.versions.hash();
        if is_same {
            self.peer_progress
                .record_full_match(from, self.versions.logs(), hash);
        }
        is_same
    }

    /// Handles [`Message::HashMismatch`] by requesting a delta for the buckets that differ.
    pub fn handle_hash_mismatch(&mut self, from: NodeId, peer_buckets: &[u64], now: MonoTime) {
        let bucket_count = peer_buckets.len();
        if !(1..=MAX_BUCKETS).contains(&bucket_count) || self.is_receiving_delta(now) {
            return;
        }

        let local_buckets = self.versions.bucket_hashes(bucket_count);
        let differs = |bucket: usize| local_buckets[bucket] != peer_buckets[bucket];

        // An equal hash shows that the peer has the same versions of the bucket's logs.
        let logs = self.versions.logs().iter();
        let matching = logs.filter(|(log, _)| !differs(bucket_index(**log, bucket_count)));
        self.peer_progress.record_ack(from, matching);

        let indexes: Vec<u16> = (0..bucket_count)
            .filter(|bucket| differs(*bucket))
            .map(|bucket| bucket as u16)
            .collect();
        if indexes.is_empty() {
            return;
        }

        let scope = Scope::Buckets {
            bucket_count: bucket_count as u16,
            indexes,
        };
        let request = Message::DeltaRequest {
            nonce: 0,
            versions: self.versions.in_scope(&scope),
            scope,
            is_reverse: false,
        };
        self.send(from, request);
    }

    /// Handles [`Message::DeltaRequest`]. Sends the first page, and a reverse request if `from` has
    /// records that this node lacks. `is_reverse` is true if the request must not cause a reverse
    /// request.
    pub fn handle_delta_request(
        &mut self,
        from: NodeId,
        nonce: u64,
        scope: Scope,
        versions: &VersionVector,
        is_reverse: bool,
        now: MonoTime,
    ) {
        self.detect_disk_rollback(versions);
        self.peer_progress.record_ack(from, versions);

        let delta = self.build_delta_page(nonce, scope.clone(), versions, Page::First);
        self.send(from, delta);

        // A reverse request never triggers another one. Otherwise two nodes could exchange requests
        // forever.
        if is_reverse {
            return;
        }

        // The response would restart the paged delta. A later round finds the records that are
        // still missing.
        if self.is_receiving_delta(now) {
            return;
        }

        let is_peer_ahead = versions
            .iter()
            .any(|(log, number)| self.versions.get(*log) < *number);
        if is_peer_ahead {
            self.send_reverse_request(from, scope, versions);
        }
    }

    /// Handles [`Message::NextPageRequest`]. The requester has not stored `received` yet, so it
    /// does not count as an acknowledgement.
    pub fn handle_next_page_request(
        &mut self,
        from: NodeId,
        nonce: u64,
        scope: Scope,
        received: &VersionVector,
    ) {
        let delta = self.build_delta_page(nonce, scope, received, Page::Later);
        self.send(from, delta);
    }

    /// Sends a reverse request for the scope of a received request. `listed` is the version vector
    /// of that request.
    fn send_reverse_request(&mut self, to: NodeId, scope: Scope, listed: &VersionVector) {
        let mut versions = self.versions.in_scope(&scope);

        // For emptied logs, request only the records after the last one that this node had.
        for &log in listed.keys() {
            let highest_ever = self.versions.highest_ever(log);
            if self.versions.get(log) < highest_ever {
                versions.insert(log, highest_ever);
            }
        }

        let request = Message::DeltaRequest {
            nonce: 0,
            scope,
            versions,
            is_reverse: true,
        };
        self.send(to, request);
    }

    /// Handles [`Message::TombstonesCollected`]. The tombstones are only marked here.
    /// [`Store::collect_tombstones`] deletes them once they have expired on the local clock.
    pub fn handle_tombstones_collected(&mut self, positions: &[(LogId, u32)]) {
        for position in positions {
            let record = self.by_log.get(position);
            if record.is_some_and(|record| record.value.is_none()) {
                self.collected_by_peers.insert(*position);
            }
        }
    }

    /// Returns those of `members` that have not acknowledged a tombstone that was written before
    /// `horizon`. Anti-entropy with such a member provides the acknowledgement.
    pub fn members_delaying_collection(
        &self,
        members: impl Iterator<Item = NodeId>,
        horizon: WallTime,
    ) -> Vec<NodeId> {
        // The acknowledgements of other logs are not recorded, so anti-entropy would not help.
        let mut needed = VersionVector::new();
        for record in self.records.tombstones_before(horizon) {
            let (log, number) = record.position();
            if self.peer_progress.is_tracked(log) {
                let highest = needed.entry(log).or_insert(number);
                *highest = number.max(*highest);
            }
        }

        members
            .filter(|node| !self.peer_has_all(*node, &needed))
            .collect()
    }

    fn peer_has_all(&self, node: NodeId, versions: &VersionVector) -> bool {
        versions
            .iter()
            .all(|(log, number)| self.peer_has(node, *log, *number))
    }

    /// Discards the acknowledgements and the incomplete delta of a node that has left or restarted.
    pub fn forget_peer(&mut self, node: NodeId) {
        self.peer_progress.forget(node);
        if let Some(partial) = &self.partial_delta
            && partial.is_from(node)
        {
            self.partial_delta = None;
        }
    }

    /// Sets the voters. The store tracks their acknowledgements for all logs.
    pub fn set_voters(&mut self, voters: BTreeSet<NodeId>) {
        self.peer_progress.set_voters(voters);
    }

    /// Reports a disk rollback if a peer has more of this node's own writes than this node has.
    /// Normal replication restores the lost writes, because their numbers are never reused. Other
    /// state that the disk lost cannot be detected.
    pub(super) fn detect_disk_rollback(&mut self, peer_versions: &VersionVector) {
        let own_log = |generation| LogId {
            author: self.me,
            generation,
        };

        for (log, number) in peer_versions.range(own_log(0)..=own_log(u32::MAX)) {
            let local_number = if *log == self.own_log {
                self.own_number
            } else {
                let on_disk = self.previous_generations.get(&log.generation);
                on_disk.copied().unwrap_or(0)
            };

            if *number > local_number && !self.rollback_detected {
                self.rollback_detected = true;
                self.outputs.push_back(Output::DiskRollback {
                    local_number,
                    peer_number: *number,
                });
            }
        }
    }

    /// Queues `message` for sending to `to`.
    pub(super) fn send(&mut self, to: NodeId, message: Message) {
        self.outputs.push_back(Output::Send { to, message });
    }
}
