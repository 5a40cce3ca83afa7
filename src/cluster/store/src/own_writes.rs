//! This node's own writes, which get a timestamp and the next number of its log.
//!
//! A write is stored, queued for the disk, and then pushed.

use crate::merge::has_valid_term;
use crate::{Output, Store};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::{Hlc, Key, Record, Stamp, Term, Value};
use peer_model::time::Now;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Bit mask that limits the random jump of the hybrid clock at startup to 16 milliseconds.
const STARTUP_CLOCK_JUMP_MASK: u32 = 0xf_ffff;

impl Store {
    /// Writes `changes` atomically with this node as the author, and returns their stamps. A `None`
    /// value deletes the key by writing a tombstone. The records to persist and push are queued as
    /// outputs.
    ///
    /// No key may belong to the command log, and each value must match its key. `term` must be the
    /// leader's term for leader-owned keys, and [`Term::ZERO`] for other keys and for a new
    /// provisional task (one that a node starts without a leader). Debug builds assert all of this.
    pub fn write(
        &mut self,
        changes: Vec<(Key, Option<Value>)>,
        term: Term,
        now: Now,
    ) -> Vec<Stamp> {
        let mut records = Vec::with_capacity(changes.len());
        for (key, value) in changes {
            records.push(self.append(key, value, term, now));
        }

        let stamps = records.iter().map(|record| record.stamp).collect();
        self.commit_own(records);
        stamps
    }

    /// Adds a record with a new timestamp to this generation's log. The caller must persist and
    /// push it.
    fn append(&mut self, key: Key, value: Option<Value>, term: Term, now: Now) -> Arc<Record> {
        debug_assert!(!key.is_ordered(), "{key:?} belongs to the command log");
        debug_assert!(
            value.as_ref().is_none_or(|v| key.matches_value(v)),
            "the value does not match the key {key:?}"
        );

        let stamp = Stamp {
            term,
            hlc: self.next_timestamp(now),
            author: self.me,
        };
        let seq = self.next_seq();
        let record = (self.allocator)(Record {
            key,
            value,
            extension: None,
            stamp,
            seq,
        });
        debug_assert!(
            has_valid_term(&record),
            "wrong term for {:?}: only leader-owned keys have a term",
            record.key
        );

        self.insert_if_newer(&record);
        record
    }

    /// Returns a new timestamp that is higher than all timestamps issued or accepted so far, even
    /// if the wall clock went backward.
    pub fn next_timestamp(&mut self, now: Now) -> Hlc {
        self.clock = Hlc::new(now.wall, 0).max(Hlc(self.clock.0 + 1));
        self.clock
    }

    fn next_seq(&mut self) -> u64 {
        if self.own_number == u32::MAX {
            // The numbers of this log are exhausted, so start a new log.
            self.own_log.generation = self.own_log.generation.wrapping_add(1);
            self.own_number = 0;
        }

        self.own_number += 1;
        self.versions.set(self.own_log, self.own_number);
        self.own_log.seq(self.own_number)
    }

    /// Persists and pushes new records of this generation's log.
    fn commit_own(&mut self, records: Vec<Arc<Record>>) {
        if !records.is_empty() {
            self.commit(&records, BTreeSet::from([self.own_log]));
            self.push(records);
        }
    }

    /// Queues new records of this node for sending to the other nodes.
    fn push(&mut self, records: Vec<Arc<Record>>) {
        let records = records.into_iter().map(Arc::unwrap_or_clone).collect();
        self.outputs.push_back(Output::Push(records));
    }

    /// Starts the log of this generation, under an id that no known earlier generation has used.
    pub(super) fn start_own_log(&mut self, random: u64) {
        let mut generation = (random ^ (random >> 32)) as u32;
        while self.previous_generations.contains_key(&generation) {
            generation = generation.wrapping_add(1);
        }

        if is_injected(Bug::ReusesLogAfterRestart) {
            generation = 1;
            self.own_number = self.previous_generations.get(&1).copied().unwrap_or(0);
        }
        self.own_log.generation = generation;
        self.peer_progress
            .set_tracked_logs(BTreeSet::from([self.own_log]));

        // Two generations that start from the same disk snapshot must not issue the same
        // timestamps, because a timestamp permanently identifies a revision. Each generation
        // therefore advances the clock by its own random amount.
        if !self.is_empty() {
            self.clock.0 += u64::from(generation & STARTUP_CLOCK_JUMP_MASK);
        }
    }
}
