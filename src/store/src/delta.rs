//! Reassembly, validation and merging of a paged delta.
//!
//! A delta states that no record is missing up to its end versions. This only holds for the
//! complete delta: a record that is missing from one log may have been superseded by a record of
//! another log on a later page. The store therefore buffers the pages in memory and merges them
//! together when the last one arrives. An incomplete delta changes nothing, and the next
//! anti-entropy round requests it again.

use super::Store;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_DELTA_PAGES;
use peer_model::record::{LogId, Record};
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::{Message, Scope, VersionVector};
use std::collections::BTreeSet;
use std::time::Duration;

/// If no page arrives for this long, a delta from another node may replace the incomplete one.
const PAGE_TIMEOUT: Duration = Duration::from_secs(3);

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

/// An incomplete delta: the pages received so far, combined.
#[derive(Debug)]
pub(super) struct PartialDelta {
    from: NodeId,
    combined: Delta,
    /// The versions sent in the request for the next page. That page must start at them.
    received: VersionVector,
    pages: usize,
    last_page_at: MonoTime,
}

impl PartialDelta {
    /// Returns true if `node` is the sender of this delta.
    pub fn is_from(&self, node: NodeId) -> bool {
        self.from == node
    }

    /// Returns true if `page` is the requested next page, which starts where the previous page
    /// ended.
    fn is_next_page(&self, from: NodeId, page: &Delta) -> bool {
        let starts_at_received = |log: &LogId, number: &u32| {
            self.received
                .get(log)
                .is_none_or(|received| received == number)
        };
        self.from == from
            && (self.combined.nonce, &self.combined.scope) == (page.nonce, &page.scope)
            && !page.base.is_empty()
            && page
                .base
                .iter()
                .all(|(log, number)| starts_at_received(log, number))
    }

    fn append_page(&mut self, page: Delta) {
        for (log, start) in page.base {
            self.combined.base.entry(log).or_insert(start);
        }
        self.combined.records.extend(page.records);
        self.combined.up_to.extend(page.up_to);
        self.combined.has_more = page.has_more;
    }
}

impl Store {
    /// Handles one page of the response to [`Store::request_delta`]. Requests the next page, or
    /// merges the delta if it is complete.
    ///
    /// Returns true if the complete delta was merged, so that this node has everything that `from`
    /// has. Records that `from` itself wrote with a timestamp too far ahead are an exception: they
    /// are rejected, but the result is still true. If such a record has another author, then `from`
    /// accepted it, which indicates that the local clock is wrong. The result is then false. It is
    /// also false if such a record is a confirmed write, which may have been acknowledged.
    pub fn handle_delta(&mut self, from: NodeId, page: Delta, now: Now) -> bool {
        self.detect_disk_rollback(&page.up_to);
        self.peer_progress.record_ack(from, &page.up_to);
        let Some(delta) = self.reassemble_delta(from, page, now.mono) else {
            return false;
        };
        let is_complete = self.merge_delta(from, delta, now);
        self.merge_early_records(now);
        is_complete
    }

    /// Returns true while a paged delta is being received. The store receives only one at a time,
    /// because deltas from other nodes would contain mostly the same records.
    pub fn is_receiving_delta(&self, now: MonoTime) -> bool {
        self.partial_delta
            .as_ref()
            .is_some_and(|partial| now < partial.last_page_at + PAGE_TIMEOUT)
    }

    /// Returns true if the store is waiting for the next page of a delta from `node`.
    pub fn is_receiving_delta_from(&self, node: NodeId, now: MonoTime) -> bool {
        self.is_receiving_delta(now)
            && self
                .partial_delta
                .as_ref()
                .is_some_and(|partial| partial.is_from(node))
    }

    /// Adds a page to the buffered delta. Returns the delta if it is complete.
    pub(super) fn reassemble_delta(
        &mut self,
        from: NodeId,
        page: Delta,
        now: MonoTime,
    ) -> Option<Delta> {
        let has_more = page.has_more;
        let mut partial = match self.partial_delta.take() {
            Some(mut partial) if partial.is_next_page(from, &page) => {
                partial.append_page(page);
                partial
            }
            other if !has_more => {
                self.partial_delta = other;
                return Some(page);
            }
            Some(other) if other.from != from && now < other.last_page_at + PAGE_TIMEOUT => {
                self.partial_delta = Some(other);
                return None;
            }
            // This is a delayed later page. It must not be treated as a first page.
            other if self.lacks_base(&page.base) => {
                self.partial_delta = other;
                return None;
            }
            _ => PartialDelta {
                from,
                combined: page,
                received: VersionVector::new(),
                pages: 0,
                last_page_at: now,
            },
        };
        if !has_more {
            return Some(partial.combined);
        }
        partial.pages += 1;
        partial.last_page_at = now;
        if partial.pages < MAX_DELTA_PAGES {
            if !self.is_snapshot(from, partial.combined.nonce) {
                partial.received = self.versions.in_scope(&partial.combined.scope);
            }
            for (log, up_to) in &partial.combined.up_to {
                let received = partial.received.entry(*log).or_insert(0);
                *received = (*received).max(*up_to);
            }
            let (nonce, scope, received) = (
                partial.combined.nonce,
                partial.combined.scope.clone(),
                partial.received.clone(),
            );
            self.send(
                from,
                Message::NextPageRequest {
                    nonce,
                    scope,
                    received,
                },
            );
            self.partial_delta = Some(partial);
        }
        None
    }

    pub(super) fn merge_delta(&mut self, from: NodeId, delta: Delta, now: Now) -> bool {
        let Delta {
            base,
            records,
            up_to,
            ..
        } = delta;
        // Merge a log only if this node has it up to the delta's base. Otherwise there would be a
        // gap. That happens if the log was emptied, or if a previous generation sent the request
        // and the disk was then restored from a snapshot. A log has no base if the requester
        // already had all of it.
        let has_base = |log: &LogId| {
            base.get(log)
                .is_some_and(|start| self.versions.highest_ever(*log) >= *start)
        };
        let contiguous_logs: BTreeSet<LogId> =
            up_to.keys().filter(|log| has_base(log)).copied().collect();
        let has_whole_base = !self.lacks_base(&base);
        let mut too_far_ahead = BTreeSet::new();
        let mut lacks_confirmed_write = false;
        for record in &records {
            let (log, number) = record.position();
            if number > self.versions.get(log) && self.check_too_far_ahead(record, now) {
                too_far_ahead.insert((log, number));
                lacks_confirmed_write |= record.is_confirmed();
            }
        }
        // The delta is only gap-free if this node has its whole base and accepts all of its
        // records. A rejected record may have superseded a record of any log, and that record is
        // then neither in the delta nor stored here. In that case, accept only records with
        // consecutive numbers.
        let consecutive_only = !too_far_ahead.is_empty() || !has_whole_base;
        let mut skipped_records = false;
        let mut reached = VersionVector::new();
        let mut merged = Vec::new();
        let mut collected = Vec::new();
        for record in records {
            let (log, number) = record.position();
            let is_new = number > self.versions.get(log)
                && up_to.get(&log).is_some_and(|up_to| number <= *up_to);
            if !is_new || !contiguous_logs.contains(&log) {
                continue;
            }
            if consecutive_only {
                let reached = reached.entry(log).or_insert(self.versions.get(log));
                if too_far_ahead.contains(&(log, number)) {
                    continue;
                }
                if number != reached.saturating_add(1) {
                    skipped_records = true;
                    continue;
                }
                *reached = number;
            }
            if self.is_collected_tombstone(&record) {
                collected.push((log, number));
                continue;
            }
            let record = (self.allocator)(record);
            if self.merge(&record) {
                merged.push(record);
            }
        }
        let mut changed_logs = BTreeSet::new();
        for (log, number) in up_to
            .iter()
            .filter(|(log, _)| contiguous_logs.contains(log))
        {
            // Do not add a log to the version vector again if it has no current record on either
            // node.
            let number = if consecutive_only {
                reached.get(log).unwrap_or(&0)
            } else {
                number
            };
            if *number > self.versions.get(*log)
                && (self.versions.get(*log) > 0 || self.has_records(*log))
            {
                self.versions.set(*log, *number);
                changed_logs.insert(*log);
            }
        }
        let mut acked: VersionVector = changed_logs
            .iter()
            .map(|log| (*log, self.versions.get(*log)))
            .collect();
        let was_emptied = |(log, number): &(&LogId, &u32)| {
            self.versions.get(**log) < **number && **number <= self.versions.highest_ever(**log)
        };
        acked.extend(up_to.iter().filter(was_emptied));
        // Also acknowledge logs that were received completely but whose records are all superseded
        // here. They never appear in the version vector, and `from` may be rejecting the records
        // that superseded them. For this node's own logs, acknowledge only the numbers that are on
        // disk.
        let is_superseded = |log: &LogId| {
            !consecutive_only && contiguous_logs.contains(log) && self.versions.get(*log) == 0
        };
        let may_ack = |log: &LogId, number: &u32| {
            log.author != self.me || self.previous_generations.get(&log.generation) >= Some(number)
        };
        acked.extend(
            up_to
                .iter()
                .filter(|(log, number)| is_superseded(log) && may_ack(log, number)),
        );
        self.commit(&merged, changed_logs);
        if !collected.is_empty() {
            self.send(
                from,
                Message::TombstonesCollected {
                    positions: collected,
                },
            );
        }
        if !acked.is_empty() {
            self.send(from, Message::PushAck { versions: acked });
        }
        has_whole_base
            && !skipped_records
            && !lacks_confirmed_write
            && too_far_ahead.iter().all(|(log, _)| log.author == from)
    }

    /// Returns true if `base` contains a version that this node has never had.
    fn lacks_base(&self, base: &VersionVector) -> bool {
        base.iter()
            .any(|(log, start)| self.versions.highest_ever(*log) < *start)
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
