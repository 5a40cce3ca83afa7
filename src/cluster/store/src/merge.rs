//! Validation of a received record, and the choice between two versions of a key.
//!
//! An invalid record is rejected. A record that cannot be accepted yet, for example because of its
//! timestamp, is refused.
//!
//! Of two versions, the one from the higher leader term wins, and then the later one. The last
//! tie-breaker is the position.
//!
//! A *leader-owned* record is one that the leader writes, such as a task. Every other record has
//! `Term::ZERO`. A timestamp (`hlc`) comes from a hybrid logical clock.

use crate::{Output, Position, Store};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits;
use peer_model::record::{Hlc, Key, Record, Term, Value};
use peer_model::time::{MonoTime, Now, WallTime};
use peer_model::wire::envelope::Writer;
use std::sync::Arc;
use std::time::Duration;

/// Minimum interval between two reports of refused records of the same node.
const REFUSAL_REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of nodes whose refused records are reported within one interval.
const MAX_REFUSAL_REPORTS: usize = 1_024;

impl Store {
    /// Validates and merges a received record. Returns true if it became the current version of its
    /// key.
    pub(super) fn merge(&mut self, record: &Arc<Record>) -> bool {
        if let Some(reason) = rejection_reason(record) {
            self.rejected_count += 1;
            self.outputs.push_back(Output::Rejected {
                author: record.stamp.author,
                reason,
            });
            return false;
        }

        // Even a record that loses advances the clock, so this node's next write is later.
        self.clock = self.clock.max(record.stamp.hlc);
        self.insert_if_newer(record)
    }

    /// Returns true, and reports the refusal, if the record's timestamp is too far ahead of the
    /// local clock.
    ///
    /// Replication skips an invalid record, but stops at this one, because the local clock may be
    /// the wrong one. Until the clock is fixed, this node neither stores nor acknowledges this
    /// record or any later record of its log.
    pub(super) fn check_too_far_ahead(&mut self, record: &Record, now: Now) -> bool {
        if !is_too_far_ahead(record, now) {
            return false;
        }

        let reason = "its timestamp is too far ahead (max_clock_drift): \
                      check the clocks of that node and this node";
        self.report_refused(record.stamp.author, 1, reason, now.mono);
        true
    }

    /// Counts `count` records of `author` that were refused and will be sent again. Reports them at
    /// most once a minute for each author.
    pub fn report_refused(
        &mut self,
        author: NodeId,
        count: u64,
        reason: &'static str,
        now: MonoTime,
    ) {
        if count == 0 {
            return;
        }
        self.rejected_count += count;

        let reported = &mut self.refusal_reported_at;
        reported.retain(|_, reported_at| now.since(*reported_at) < REFUSAL_REPORT_INTERVAL);
        if reported.contains_key(&author) || reported.len() >= MAX_REFUSAL_REPORTS {
            return;
        }

        reported.insert(author, now);
        self.outputs.push_back(Output::Rejected { author, reason });
    }

    /// Stores the record if it is newer than the current version of its key. Returns true if it was
    /// stored.
    pub(super) fn insert_if_newer(&mut self, record: &Arc<Record>) -> bool {
        if let Some(stored) = self.records.get(&record.key)
            && version_order(record) <= version_order(stored)
        {
            return false;
        }

        self.outputs.push_back(Output::Changed(record.key.clone()));
        self.insert(record.clone());
        true
    }

    /// Makes `record` the current version of its key in all indexes, even if it is not newer.
    pub(super) fn insert(&mut self, record: Arc<Record>) {
        if let Some(old) = self.records.insert(record.clone()) {
            self.remove_from_log_index(&old);
        }
        self.by_log.insert(record.position(), record);
    }

    /// Removes `old` from the index by position. Notes its log, so that the next disk write checks
    /// whether the log has any record left.
    pub(super) fn remove_from_log_index(&mut self, old: &Record) {
        let (log, number) = old.position();
        self.by_log.remove(&(log, number));
        if self.possibly_empty_logs.last() != Some(&log) {
            self.possibly_empty_logs.push(log);
        }
    }
}

/// The rank of a version among those of its key. The highest wins, and the fields are compared in
/// order.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct VersionOrder {
    term: Term,
    hlc: Hlc,
    /// Two runs of an agent that started from the same disk snapshot can issue the same stamp. The
    /// position then breaks the tie in the same way on all nodes.
    position: Position,
}

fn version_order(record: &Record) -> VersionOrder {
    VersionOrder {
        term: record.stamp.term,
        hlc: record.stamp.hlc,
        position: record.position(),
    }
}

/// Returns the reason why a received record is invalid, or `None` if it is valid.
pub(super) fn rejection_reason(record: &Record) -> Option<&'static str> {
    if let Some(value) = &record.value
        && !record.key.matches_value(value)
    {
        return Some("its value does not match its key");
    }
    if record.key.encoded_len() > limits::MAX_KEY_BYTES
        || record.value_len() > limits::MAX_RECORD_BYTES
    {
        return Some("it is larger than the limit (max_record_bytes)");
    }

    if record.key.is_ordered() {
        return Some("its key changes only through the command log");
    }
    if !has_valid_term(record) {
        return Some("leader-owned records must have a term, and other records must not");
    }
    if record.stamp.term != Term::ZERO && record.stamp.term.node != record.stamp.author {
        return Some("it is a leader-owned record, but its author is not the leader of its term");
    }
    if belongs_to_other_node(record) {
        return Some("it belongs to one node, but another node wrote it");
    }

    None
}

/// Returns true if the record has a term and the leader owns its key, or if neither is the case. A
/// provisional task is exempt, because a node writes it without a leader.
pub(super) fn has_valid_term(record: &Record) -> bool {
    let has_term = record.stamp.term != Term::ZERO;
    record.key.is_leader_owned() == has_term || record.is_provisional_task()
}

/// Returns true if only one node may write the record's value, and its author is another node. Any
/// node may write a tombstone.
fn belongs_to_other_node(record: &Record) -> bool {
    let author = record.stamp.author;
    // The key of a task's status names no node, so the node in its value counts.
    match (&record.key, &record.value) {
        (Key::TaskStatus(_), Some(Value::TaskStatus(status))) => status.node != author,
        (Key::TaskStatus(_), _) | (_, None) => false,
        (key, Some(_)) => key.writer() == Writer::Node && key.owner() != Some(author),
    }
}

/// Returns true if the record's timestamp is more than the allowed drift ahead of the local clock.
pub(super) fn is_too_far_ahead(record: &Record, now: Now) -> bool {
    let max_drift_ms = limits::MAX_CLOCK_DRIFT.as_millis() as u64;
    let limit = WallTime(now.wall.0.saturating_add(max_drift_ms));
    record.stamp.hlc.wall() > limit && !is_injected(Bug::HlcUnbounded)
}
