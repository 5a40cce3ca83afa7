//! Validation and merging of a delta that another node has sent.
//!
//! For each log, a delta covers the numbers after its *base*, up to `up_to`. It omits *superseded*
//! records, whose key has a newer version.
//!
//! That newer version may be on a later page, so the pages are merged together, in these steps:
//!
//! 1. `reassembly` collects the pages in memory. An incomplete delta changes nothing.
//! 2. `check_delta` finds what cannot be merged: logs whose base this node lacks, and records that
//!    are *too far ahead*, because their timestamp exceeds the local clock by more than the allowed
//!    drift.
//! 3. `merge_records` stores the rest, except for tombstones that this node has already collected.
//! 4. The version vector advances, and everything is written to disk at once and acknowledged.

mod reassembly;

use super::{Position, Store};
use peer_model::ids::NodeId;
use peer_model::probes;
use peer_model::record::{LogId, Record};
use peer_model::time::Now;
use peer_model::trust::Role;
use peer_model::wire::message::{Message, Scope, VersionVector};
pub(super) use reassembly::PartialDelta;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The fields of a [`Message::Delta`].
#[derive(Debug)]
pub struct Delta {
    /// Id of the request.
    pub nonce: u64,
    /// Scope of the request.
    pub scope: Scope,
    /// The versions that the records extend.
    pub base: VersionVector,
    /// Current records with numbers above `base`.
    pub records: Vec<Record>,
    /// The versions that the receiver has after merging.
    pub up_to: VersionVector,
    /// True if more pages follow.
    pub has_more: bool,
}

/// Describes which parts of a complete delta this node can merge.
struct DeltaCheck {
    /// The logs that this node has up to the delta's base. Merging any other would leave a gap.
    contiguous_logs: BTreeSet<LogId>,
    /// True if this node has had every version in the delta's base.
    has_whole_base: bool,
    /// The new records that are refused because of their timestamp.
    too_far_ahead: BTreeSet<Position>,
}

impl DeltaCheck {
    /// Returns true if every number that the delta skips belongs to a record whose successor this
    /// node has or accepts.
    ///
    /// A refused record may have superseded a record of any log, and that record is then neither
    /// in the delta nor stored here. In that case, only consecutive numbers may be merged.
    fn is_gap_free(&self) -> bool {
        self.has_whole_base && self.too_far_ahead.is_empty()
    }
}

/// The result of merging the records of a delta.
#[derive(Default)]
struct MergedRecords {
    /// The records that became the current version of their key.
    stored: Vec<Arc<Record>>,
    /// The tombstones that this node has already collected.
    collected: Vec<Position>,
    /// If the delta is not gap-free, the last consecutive number of each log.
    reached: VersionVector,
    /// True if a record was skipped because it follows a gap.
    has_skipped: bool,
}

impl MergedRecords {
    /// Advances `reached` to `position` if that is the next number of its log, and is not too far
    /// ahead. Returns false otherwise. `known` is this node's version of the log.
    fn try_advance(&mut self, position: Position, known: u32, check: &DeltaCheck) -> bool {
        let (log, number) = position;
        let reached = self.reached.entry(log).or_insert(known);
        if check.too_far_ahead.contains(&position) {
            return false;
        }

        if number != reached.saturating_add(1) {
            if !check.too_far_ahead.is_empty() {
                probes::hit("a delta with rejected records stopped at a gap");
            }
            self.has_skipped = true;
            return false;
        }

        *reached = number;
        true
    }
}

impl Store {
    /// Handles one page of the response to [`Store::request_delta`]. Requests the next page, or
    /// merges the delta if it is complete.
    ///
    /// Returns true if this node now has everything that `from` has, except for records that `from`
    /// itself wrote too far ahead. If another node wrote such a record, the result is false: `from`
    /// has accepted it, so the local clock is probably the wrong one.
    pub fn handle_delta(&mut self, from: NodeId, page: Delta, now: Now) -> bool {
        self.detect_disk_rollback(&page.up_to);
        self.peer_progress.record_ack(from, &page.up_to);

        let Some(delta) = self.reassemble_delta(from, page, now.mono) else {
            return false;
        };

        let is_complete = self.merge_delta(from, delta, now);
        // Pushed records that arrived before their predecessors may no longer follow a gap.
        self.merge_early_records(now);
        is_complete
    }

    /// Merges a complete delta in one disk write, and acknowledges it. [`Store::handle_delta`]
    /// describes the result.
    pub(super) fn merge_delta(&mut self, from: NodeId, delta: Delta, now: Now) -> bool {
        let check = self.check_delta(&delta, now);
        let merged = self.merge_records(delta.records, &delta.up_to, &check);
        let changed_logs = self.advance_versions(&delta.up_to, &check, &merged.reached);

        // The commit removes the logs without a current record from the version vector, so read the
        // versions first. The messages follow the write, so they are sent only once it is durable.
        let acked = self.versions_to_ack(&delta.up_to, &check, &changed_logs);
        self.commit(&merged.stored, changed_logs);
        if !merged.collected.is_empty() {
            let positions = merged.collected;
            self.send(from, Message::TombstonesCollected { positions });
        }
        if !acked.is_empty() {
            self.send(from, Message::PushAck { versions: acked });
        }

        if !check.has_whole_base || merged.has_skipped {
            return false;
        }

        // Records that are too far ahead leave the delta complete only if `from` wrote them all.
        check
            .too_far_ahead
            .iter()
            .all(|(log, _)| log.author == from)
    }

    /// Determines what can be merged, and reports the records that are too far ahead.
    fn check_delta(&mut self, delta: &Delta, now: Now) -> DeltaCheck {
        // `has_base` is false in two cases. The delta lists no base for a log that the requester
        // already had completely. Or this node lacks the listed base, because it has dropped the
        // log as obsolete, or because a previous run of this agent sent the request and the disk
        // was then restored from a snapshot.
        // Unlike `get`, `highest_ever` also covers a log that has left the version vector.
        let has_base = |log: &LogId| {
            let start = delta.base.get(log);
            start.is_some_and(|start| self.versions.highest_ever(*log) >= *start)
        };
        let mut check = DeltaCheck {
            contiguous_logs: delta.up_to.keys().copied().filter(has_base).collect(),
            has_whole_base: !self.lacks_base(&delta.base),
            too_far_ahead: BTreeSet::new(),
        };

        for record in &delta.records {
            let (log, number) = record.position();
            if number <= self.versions.get(log) {
                continue;
            }
            if self.check_too_far_ahead(record, now) {
                check.too_far_ahead.insert((log, number));
            }
        }

        check
    }

    /// Merges the records that `check` allows. Does not change the version vector.
    fn merge_records(
        &mut self,
        records: Vec<Record>,
        up_to: &VersionVector,
        check: &DeltaCheck,
    ) -> MergedRecords {
        let mut result = MergedRecords::default();
        for record in records {
            let (log, number) = record.position();
            let known = self.versions.get(log);
            let is_covered = up_to.get(&log).is_some_and(|last| number <= *last);
            if number <= known || !is_covered || !check.contiguous_logs.contains(&log) {
                continue;
            }

            // If the delta may hide a gap, merge only consecutive numbers of each log.
            if !check.is_gap_free() {
                let is_consecutive = result.try_advance((log, number), known, check);
                if !is_consecutive {
                    continue;
                }
            }

            if self.is_collected_tombstone(&record) && !self.is_worker() {
                result.collected.push((log, number));
                continue;
            }

            let record = (self.allocator)(record);
            if self.merge(&record) {
                result.stored.push(record);
            }
        }

        result
    }

    /// Advances the version vector over the merged records. Returns the logs that have advanced.
    fn advance_versions(
        &mut self,
        up_to: &VersionVector,
        check: &DeltaCheck,
        reached: &VersionVector,
    ) -> BTreeSet<LogId> {
        let mut changed_logs = BTreeSet::new();
        for (&log, &last) in up_to {
            if !check.contiguous_logs.contains(&log) {
                if probes::ENABLED && last > self.versions.highest_ever(log) {
                    probes::hit("a delta claimed records that the requester never had");
                }
                continue;
            }

            let known = self.versions.get(log);
            let number = if check.is_gap_free() {
                last
            } else {
                reached.get(&log).copied().unwrap_or(0)
            };
            if number <= known {
                continue;
            }

            // Do not add a log to the version vector again if it has no current record on either
            // node.
            if known == 0 && !self.has_records(log) {
                continue;
            }

            self.versions.set(log, number);
            changed_logs.insert(log);
        }

        changed_logs
    }

    /// Returns the versions to acknowledge after a delta was merged.
    fn versions_to_ack(
        &self,
        up_to: &VersionVector,
        check: &DeltaCheck,
        changed_logs: &BTreeSet<LogId>,
    ) -> VersionVector {
        let mut acked: VersionVector = changed_logs
            .iter()
            .map(|log| (*log, self.versions.get(*log)))
            .collect();

        for (&log, &number) in up_to {
            let known = self.versions.get(log);

            // This node had these records, and has removed the log since.
            let was_emptied = known < number && number <= self.versions.highest_ever(log);

            // The log was received completely, but its records are all superseded here. It never
            // appears in the version vector, and the sender may be refusing the records that
            // superseded it.
            let is_superseded =
                known == 0 && check.is_gap_free() && check.contiguous_logs.contains(&log);

            if was_emptied || (is_superseded && self.may_ack_superseded(log, number)) {
                acked.insert(log, number);
            }
        }

        acked
    }

    /// Returns whether this node may acknowledge a superseded `log` up to `number`. It always may
    /// for another node's log. For one of its own logs, its disk must record at least that number.
    fn may_ack_superseded(&self, log: LogId, number: u32) -> bool {
        if log.author != self.me {
            return true;
        }

        let on_disk = self.previous_generations.get(&log.generation);
        on_disk.is_some_and(|on_disk| *on_disk >= number)
    }

    /// Returns true if `base` contains a version that this node has never had.
    fn lacks_base(&self, base: &VersionVector) -> bool {
        base.iter()
            .any(|(log, start)| self.versions.highest_ever(*log) < *start)
    }

    /// Returns true if this node is a worker. Other nodes do not trust a worker's report that it
    /// has collected a tombstone. It therefore stores the tombstone again while they still have it.
    pub(super) fn is_worker(&self) -> bool {
        let admission = self.admission(self.me);
        admission.is_some_and(|admission| admission.role == Role::Worker)
    }

    /// Returns true if `record` is a tombstone that this node had and has collected.
    ///
    /// A record with a value at such a position is accepted. It can only come from a disk that was
    /// restored from a snapshot older than the retention period.
    fn is_collected_tombstone(&self, record: &Record) -> bool {
        let (log, number) = record.position();
        record.value.is_none()
            && number <= self.versions.highest_ever(log)
            && self.records.get(&record.key).is_none()
    }
}
