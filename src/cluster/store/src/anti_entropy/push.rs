//! The receipt of pushes: new records that another node sends without a request.
//!
//! A pushed record is merged only if it has the next number of its log, because the store could not
//! pass on a record beyond its version of that log.
//!
//! A record that follows a [gap](crate::early_records) waits briefly. If the gap stays open, the
//! record is dropped, and this node requests everything that it lacks from the sender.

use crate::Store;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::{LogId, Record};
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::{Message, Scope, VersionVector};
use std::collections::BTreeSet;
use std::sync::Arc;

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
    pub(crate) fn merge_early_records(&mut self, now: Now) -> Vec<Arc<Record>> {
        let mut unseen = Vec::new();
        while let Some(run) = self.early_records.pop_ready(&self.versions) {
            unseen.extend(self.merge_push(run.sender, run.records, now));
        }
        unseen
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

            // This reports a record whose timestamp is too far in the future. The rest of its log
            // would follow a gap that cannot close yet.
            if self.check_too_far_ahead(&record, now) {
                blocked_logs.insert(log);
                continue;
            }

            let leaves_gap = number > known.saturating_add(1);
            if leaves_gap && !is_injected(Bug::VersionVectorSkipsGap) {
                self.early_records.insert(from, record, now.mono);
                continue;
            }

            // This node may have had the record, and dropped its log when all of it was obsolete.
            // Such a record is not new. Nodes would otherwise relay it forever.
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
}
