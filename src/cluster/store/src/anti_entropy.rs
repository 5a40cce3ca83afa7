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

use super::version_vector::{MAX_BUCKETS, bucket_index};
use super::{Output, Store};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::{MAX_DELTA_BYTES, MAX_DELTA_RECORDS};
use peer_model::record::{LogId, Record};
use peer_model::time::{MonoTime, Now, WallTime};
use peer_model::wire::message::{Message, Scope, VersionVector};
use std::collections::BTreeSet;
use std::sync::Arc;

/// With at most this many logs, sending the whole version vector costs no more than comparing
/// bucket hashes.
const MAX_LOGS_WITHOUT_BUCKETS: usize = 24;

/// The place of a page within its delta.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Page {
    First,
    Later,
}

/// The result of merging the records of a push.
#[derive(Default)]
struct MergedPush {
    /// The records over which the version vector has advanced.
    records: Vec<Arc<Record>>,
    /// Those of `records` that this node has never had.
    unseen: Vec<Arc<Record>>,
    /// The logs of `records`.
    changed_logs: BTreeSet<LogId>,
    /// This node's version of each log in the push, for the acknowledgement.
    acked: VersionVector,
}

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

    /// Handles [`Message::Push`]. Returns the records that were new to this node. In a large
    /// cluster the caller forwards them to other nodes.
    pub fn handle_push(
        &mut self,
        from: NodeId,
        records: Vec<Record>,
        now: Now,
    ) -> Vec<Arc<Record>> {
        let mut unseen = self.merge_push(from, records, now);
        unseen.extend(self.merge_early_records(now));
        unseen
    }

    /// Merges the buffered records whose gap has closed. Returns those that were new to this node.
    pub(super) fn merge_early_records(&mut self, now: Now) -> Vec<Arc<Record>> {
        let mut unseen = Vec::new();
        while let Some(run) = self.early_records.pop_ready(&self.versions) {
            unseen.extend(self.merge_push(run.sender, run.records, now));
        }
        unseen
    }

    /// Returns when [`Store::handle_deadline`] must be called next.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.early_records.deadline()
    }

    /// Requests the records that pushes have skipped, if they have not arrived in time.
    pub fn handle_deadline(&mut self, now: MonoTime) {
        for sender in self.early_records.take_overdue_senders(now) {
            if !self.is_receiving_delta(now) {
                self.repair_gap(sender);
            }
        }
    }

    /// Merges the pushed records that leave no gap, buffers the others, and acknowledges the push.
    /// Returns the records that this node has never had.
    fn merge_push(&mut self, from: NodeId, mut records: Vec<Record>, now: Now) -> Vec<Arc<Record>> {
        records.sort_by_key(Record::position);

        // The sender has the records that it pushed. If it forwards this node's own writes, it may
        // still lack later ones.
        let mut peer_versions = VersionVector::new();
        for record in &records {
            let (log, number) = record.position();
            peer_versions.insert(log, number);
        }

        let merged = self.merge_consecutive(from, records, now);

        self.peer_progress.record_ack(from, &peer_versions);
        self.commit(&merged.records, merged.changed_logs);
        let versions = merged.acked;
        self.send(from, Message::PushAck { versions });
        merged.unseen
    }

    /// Merges each of `records` that directly follows this node's version of its log, and buffers
    /// those that follow a gap. `records` must be sorted by position.
    fn merge_consecutive(&mut self, from: NodeId, records: Vec<Record>, now: Now) -> MergedPush {
        let mut merged = MergedPush::default();
        let mut blocked_logs = BTreeSet::new();

        for record in records {
            let (log, number) = record.position();
            let known = self.versions.get(log);
            merged.acked.insert(log, known);
            if number <= known || blocked_logs.contains(&log) {
                continue;
            }

            // The rest of the log would follow a gap that cannot close yet.
            if self.check_too_far_ahead(&record, now) {
                blocked_logs.insert(log);
                continue;
            }

            let leaves_gap = number > known.saturating_add(1);
            if leaves_gap && !is_injected(Bug::VersionVectorSkipsGap) {
                self.early_records.insert(from, record, now.mono);
                continue;
            }

            // A record of an emptied log is not new. Nodes would otherwise relay it forever.
            let record = (self.allocator)(record);
            if number > self.versions.highest_ever(log) {
                merged.unseen.push(record.clone());
            }

            self.versions.set(log, number);
            merged.changed_logs.insert(log);
            merged.acked.insert(log, number);
            self.merge(&record);
            merged.records.push(record);
        }

        merged
    }

    /// Starts anti-entropy for all logs after a gap in one log. A missing record may have been
    /// superseded by a record in another log. Requesting only one log would make the version vector
    /// cover a key that this node does not have.
    fn repair_gap(&mut self, peer: NodeId) {
        if !self.has_few_logs() {
            self.start_anti_entropy(peer);
            return;
        }

        // Only this node is known to lack records. Marking the request as reverse prevents a
        // request in return.
        let request = Message::DeltaRequest {
            nonce: 0,
            scope: Scope::All,
            versions: self.versions.logs().clone(),
            is_reverse: true,
        };
        self.send(peer, request);
    }

    /// Handles [`Message::PushAck`] by recording the versions that `from` has on disk.
    pub fn handle_push_ack(&mut self, from: NodeId, acked: &VersionVector) {
        self.detect_disk_rollback(acked);
        self.peer_progress.record_ack(from, acked);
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

    /// Builds one page of the records in `scope` that are above `peer_versions`. For each log, the
    /// page covers the numbers after its `base`, up to and including its `up_to`.
    fn build_delta_page(
        &self,
        nonce: u64,
        scope: Scope,
        peer_versions: &VersionVector,
        page: Page,
    ) -> Message {
        let mut records = Vec::new();
        let mut base = VersionVector::new();
        let mut up_to = VersionVector::new();
        let mut bytes = 0;
        let mut has_more = false;

        'logs: for (log, last) in self.versions.in_scope(&scope) {
            if !self.is_relaying && log.author != self.me {
                continue;
            }

            let known = peer_versions.get(&log).copied().unwrap_or(0);
            // A later page lists the base of every log, so that it cannot be mistaken for a first
            // page.
            if page == Page::Later && known > 0 {
                base.insert(log, known);
            }

            if known >= last {
                up_to.insert(log, last);
                continue;
            }

            base.insert(log, known);
            for (&(_, number), record) in self.by_log.range((log, known + 1)..=(log, last)) {
                let size = estimated_size(record);
                let is_full = bytes + size > MAX_DELTA_BYTES || records.len() >= MAX_DELTA_RECORDS;

                // Every page has at least one record, even if that exceeds the limit.
                if is_full && !records.is_empty() {
                    up_to.insert(log, number - 1);
                    has_more = true;
                    break 'logs;
                }

                bytes += size;
                records.push(record.as_ref().clone());
            }
            up_to.insert(log, last);
        }

        Message::Delta {
            nonce,
            scope,
            base,
            records,
            up_to,
            has_more,
        }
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

/// Returns how many records from the start of `records` fit in one message. The result is at least
/// 1.
pub fn records_per_message(records: &[Record]) -> usize {
    let mut bytes = 0;
    let mut count = 0;
    for record in records.iter().take(MAX_DELTA_RECORDS) {
        bytes += estimated_size(record);
        if bytes > MAX_DELTA_BYTES {
            break;
        }
        count += 1;
    }

    count.max(1)
}

/// Returns an upper bound of the encoded size of a record in bytes.
pub(super) fn estimated_size(record: &Record) -> usize {
    128 + record.key.encoded_len() + record.value_len()
}
