//! Reassembly, validation and merging of a paged delta.
//!
//! A delta states that no record is missing up to its end versions. This only holds for the
//! complete delta: a record that is missing from one log may have been superseded by a record of
//! another log on a later page. The store therefore buffers the pages in memory and merges them
//! together when the last one arrives. An incomplete delta changes nothing, and the next
//! anti-entropy round requests it again.

use super::Store;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_ANSWER_PAGES;
use peer_model::record::{Log, Record};
use peer_model::time::{Mono, Now};
use peer_model::wire::message::{Digest, Message, Scope};
use std::collections::BTreeSet;
use std::time::Duration;

/// If no page arrives for this long, a delta from another node may replace the incomplete one.
const PAGE_OVERDUE: Duration = Duration::from_secs(3);

/// The fields of a [`Message::Delta`].
#[derive(Debug)]
pub struct Delta {
    /// Id of the request.
    pub nonce: u64,
    /// Scope of the request.
    pub scope: Scope,
    /// The versions that the records extend.
    pub base: Digest,
    /// Current records with numbers above `base`.
    pub records: Vec<Record>,
    /// The versions that the receiver has after merging.
    pub upto: Digest,
    /// True if more pages follow.
    pub more: bool,
}

/// An incomplete delta: the pages received so far, combined.
#[derive(Debug)]
pub(super) struct Reading {
    from: NodeId,
    so_far: Delta,
    /// The versions sent in the request for the next page. That page must start at them.
    read: Digest,
    pages: usize,
    last: Mono,
}

impl Reading {
    /// Returns true if `node` is the sender of this delta.
    pub fn is_of(&self, node: NodeId) -> bool {
        self.from == node
    }

    /// Returns true if `page` is the requested next page, which starts where the previous page
    /// ended.
    fn goes_on_with(&self, from: NodeId, page: &Delta) -> bool {
        let begins = |log: &Log, number: &u32| self.read.get(log).is_none_or(|read| read == number);
        self.from == from
            && (self.so_far.nonce, &self.so_far.scope) == (page.nonce, &page.scope)
            && !page.base.is_empty()
            && page.base.iter().all(|(log, number)| begins(log, number))
    }

    fn add(&mut self, page: Delta) {
        for (log, begins) in page.base {
            self.so_far.base.entry(log).or_insert(begins);
        }
        self.so_far.records.extend(page.records);
        self.so_far.upto.extend(page.upto);
        self.so_far.more = page.more;
    }
}

impl Store {
    /// Handles one page of the response to [`Store::request_delta`]. Requests the next page, or
    /// merges the delta if it is complete.
    ///
    /// Returns true if the complete delta was merged, so that this node has everything that `from`
    /// has. Records that `from` itself wrote with a timestamp too far ahead are an exception: they
    /// are rejected, but the result is still true. If such a record has another author, then `from`
    /// accepted it, which indicates that the local clock is wrong. The result is then false.
    pub fn handle_delta(&mut self, from: NodeId, page: Delta, now: Now) -> bool {
        self.notice_rewind(&page.upto);
        self.peers.note(from, &page.upto);
        match self.whole_answer(from, page, now.mono) {
            Some(answer) => self.merge_answer(from, answer, now),
            None => false,
        }
    }

    /// Returns true while a paged delta is being received. The store receives only one at a time,
    /// because deltas from other nodes would contain mostly the same records.
    pub fn is_reading(&self, now: Mono) -> bool {
        self.reading.as_ref().is_some_and(|reading| now < reading.last + PAGE_OVERDUE)
    }

    /// Returns true if the store is waiting for the next page of a delta from `node`.
    pub fn is_reading_from(&self, node: NodeId, now: Mono) -> bool {
        self.is_reading(now) && self.reading.as_ref().is_some_and(|reading| reading.is_of(node))
    }

    /// Adds a page to the buffered delta. Returns the delta if it is complete.
    fn whole_answer(&mut self, from: NodeId, page: Delta, now: Mono) -> Option<Delta> {
        let more = page.more;
        let mut reading = match self.reading.take() {
            Some(mut reading) if reading.goes_on_with(from, &page) => {
                reading.add(page);
                reading
            }
            another if !more => {
                self.reading = another;
                return Some(page);
            }
            Some(another) if another.from != from && now < another.last + PAGE_OVERDUE => {
                self.reading = Some(another);
                return None;
            }
            // This is a delayed later page. It must not be treated as a first page.
            another if self.lacks_some(&page.base) => {
                self.reading = another;
                return None;
            }
            _ => Reading { from, so_far: page, read: Digest::new(), pages: 0, last: now },
        };
        if !more {
            return Some(reading.so_far);
        }
        reading.pages += 1;
        reading.last = now;
        if reading.pages < MAX_ANSWER_PAGES {
            reading.read = self.held.within(&reading.so_far.scope, &reading.so_far.upto);
            for (log, upto) in &reading.so_far.upto {
                let read = reading.read.entry(*log).or_insert(0);
                *read = (*read).max(*upto);
            }
            let (nonce, scope, read) = (reading.so_far.nonce, reading.so_far.scope.clone(), reading.read.clone());
            self.send(from, Message::AskOn { nonce, scope, read });
            self.reading = Some(reading);
        }
        None
    }

    fn merge_answer(&mut self, from: NodeId, answer: Delta, now: Now) -> bool {
        let Delta { base, records, upto, .. } = answer;
        // Merge a log only if this node has it up to the delta's base. Otherwise there would be a
        // gap. That happens if the log was emptied, or if a previous generation sent the request
        // and the disk was then restored from a snapshot. A log has no base if the requester
        // already had all of it.
        let begins = |log: &Log| base.get(log).is_some_and(|before| self.held.ever(*log) >= *before);
        let joins_on: BTreeSet<Log> = upto.keys().filter(|log| begins(log)).copied().collect();
        let all_join_on = !self.lacks_some(&base);
        let mut early = BTreeSet::new();
        for record in &records {
            let (log, number) = record.place();
            if number > self.held.of(log) && self.is_early(record, now) {
                early.insert((log, number));
            }
        }
        // The delta is only gap-free if this node has its whole base and accepts all of its
        // records. A rejected record may have superseded a record of any log, and that record is
        // then neither in the delta nor stored here. In that case, accept only records with
        // consecutive numbers.
        let by_number = !early.is_empty() || !all_join_on;
        let mut passed_over = false;
        let mut reached = Digest::new();
        let mut fresh = Vec::new();
        let mut collected = Vec::new();
        for record in records {
            let (log, number) = record.place();
            let due = number > self.held.of(log) && upto.get(&log).is_some_and(|upto| number <= *upto);
            if !due || !joins_on.contains(&log) {
                continue;
            }
            if by_number {
                let reached = reached.entry(log).or_insert(self.held.of(log));
                if early.contains(&(log, number)) {
                    continue;
                }
                if number != reached.saturating_add(1) {
                    passed_over = true;
                    continue;
                }
                *reached = number;
            }
            if self.has_collected(&record) {
                collected.push((log, number));
                continue;
            }
            let record = (self.keep)(record);
            if self.merge(&record) {
                fresh.push(record);
            }
        }
        let mut moved = BTreeSet::new();
        for (log, number) in upto.iter().filter(|(log, _)| joins_on.contains(log)) {
            // Do not add a log to the version vector again if it has no current record on either
            // node.
            let number = if by_number { reached.get(log).unwrap_or(&0) } else { number };
            if *number > self.held.of(*log) && (self.held.of(*log) > 0 || self.has_records(*log)) {
                self.held.set(*log, *number);
                moved.insert(*log);
            }
        }
        let mut held: Digest = moved.iter().map(|log| (*log, self.held.of(*log))).collect();
        let has_ended =
            |(log, number): &(&Log, &u32)| self.held.of(**log) < **number && **number <= self.held.ever(**log);
        held.extend(upto.iter().filter(has_ended));
        // Also acknowledge logs that were received completely but whose records are all superseded
        // here. They never appear in the version vector, and `from` may be rejecting the records
        // that superseded them. For this node's own logs, acknowledge only the numbers that are on
        // disk.
        let is_superseded = |log: &Log| !by_number && joins_on.contains(log) && self.held.of(*log) == 0;
        let may_say = |log: &Log, number: &u32| log.author != self.me || self.mine.get(&log.life) >= Some(number);
        held.extend(upto.iter().filter(|(log, number)| is_superseded(log) && may_say(log, number)));
        self.commit(&fresh, moved);
        if !collected.is_empty() {
            self.send(from, Message::Collected { places: collected });
        }
        if !held.is_empty() {
            self.send(from, Message::PushAck { held });
        }
        all_join_on && !passed_over && early.iter().all(|(log, _)| log.author == from)
    }

    /// Returns true if `base` contains a version that this node has never had.
    fn lacks_some(&self, base: &Digest) -> bool {
        base.iter().any(|(log, before)| self.held.ever(*log) < *before)
    }

    /// Returns true if `record` is a tombstone that this node had and has collected.
    ///
    /// A record with a value at such a position is accepted. It can only come from a disk that was
    /// restored from a snapshot older than the retention period.
    fn has_collected(&self, record: &Record) -> bool {
        let (log, number) = record.place();
        record.value.is_none() && number <= self.held.ever(log) && self.records.get(&record.key).is_none()
    }
}
