//! Anti-entropy: two nodes compare their records and send each other the missing ones.
//!
//! A round has these steps:
//!
//! 1. The nodes compare one hash of their version vectors, and stop if it is equal.
//! 2. If there are many logs, they group them into *buckets*, and compare one hash per bucket.
//! 3. One node requests a delta: the current records above its version vector. The request's
//!    *scope* is all logs, or the buckets that differ.
//! 4. The other node responds in pages, which `pages` builds and the module `delta` merges. If it
//!    lacks records itself, it also sends a *reverse request*.
//!
//! New records do not wait for a round: their author pushes them, and `push` merges them.
//!
//! Invariant: the store contains exactly the records that its version vector covers. A record
//! outside the vector would be in no delta, so this node could not pass it on.
//!
//! This file also serves two other purposes:
//!
//! - It detects that this node's disk was restored to an earlier state, because a peer has writes
//!   of this node that the disk lacks.
//! - It helps to collect tombstones, which a node may drop once every member has acknowledged them.
//!   A node that is sent a tombstone that it has already collected responds with
//!   [`Message::TombstonesCollected`]. The sender then stops waiting for acknowledgements, which
//!   could otherwise take forever if a member has since failed.

mod pages;
mod push;

use super::version_vector::{MAX_BUCKETS, bucket_index};
use super::{Output, Store};
use pages::Page;
pub(super) use pages::estimated_size;
pub use pages::records_per_message;
use peer_model::ids::NodeId;
use peer_model::probes;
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
        // The message also compares the leader's command log, which is replicated separately.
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
            // The nonce is 0 if no caller has to recognize the response.
            self.request_delta(from, 0);
        } else {
            // There are many logs, or a request from this node would restart the delta that is
            // arriving. The peer compares the buckets and sends the request instead.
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

        // The response would restart the delta whose pages are arriving. A later round finds the
        // records that are still missing.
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

        // A log leaves the version vector when none of its records is current any more. Request
        // only the records after the last one that this node had, and not the whole log again.
        for &log in listed.keys() {
            let highest_ever = self.versions.highest_ever(log);
            if self.versions.get(log) >= highest_ever {
                continue;
            }

            // A worker must store the tombstones again that a full node still has. This may be its
            // only request, because full nodes start no routine rounds with workers.
            if self.is_worker() {
                probes::hit("a worker requested a log again that it had emptied");
                continue;
            }

            versions.insert(log, highest_ever);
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
            // A record without a value is a tombstone.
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

    /// Sets the voters, which elect the leader. The store tracks their acknowledgements for all
    /// logs.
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

        // A generation identifies one run of the agent, so this covers all logs of this node.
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
