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
//! advances the version vector only if it leaves no gap. Records after a gap are dropped and
//! requested again. If they were stored and the missing record was lost with its author, they could
//! never be replicated further.
//!
//! Each node collects tombstones independently. It then removes a log with no remaining records
//! from its version vector, but remembers how far it had that log (`VersionTracker::highest_ever`).
//! It therefore does not accept the tombstone again from a node that still has it, and responds
//! with [`Message::TombstonesCollected`]. That message proves that every member received the
//! tombstone. Without it, a restarted node could wait forever for an acknowledgement from a member
//! that has since failed. As a result, the number of nodes that have the tombstone only decreases.

use super::version_vector::{MAX_BUCKETS, bucket};
use super::{Output, Store};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::limits::{MAX_DELTA_BYTES, MAX_DELTA_RECORDS};
use peer_model::record::{Log, Record, Value};
use peer_model::time::{Mono, Now};
use peer_model::wire::message::{Digest, Message, Scope};
use std::collections::BTreeSet;
use std::sync::Arc;

/// With at most this many logs, sending the whole version vector costs no more than comparing
/// bucket hashes.
const FEW_LOGS: usize = 24;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Page {
    First,
    Later,
}

impl Store {
    /// Starts an anti-entropy round with `to`. The nodes compare hashes and exchange the records
    /// that differ.
    pub fn compare(&mut self, to: NodeId) {
        let hash = self.held.hash();
        self.send(to, Message::Compare { hash });
    }

    /// Requests all records that `to` has and this node lacks. `to` may send a reverse request. The
    /// response contains `nonce`.
    pub fn ask(&mut self, to: NodeId, nonce: u64) {
        let digest = self.held.logs().clone();
        self.send(to, Message::Ask { nonce, scope: Scope::All, digest, in_return: false });
    }

    /// Handles [`Message::CompareHash`].
    pub fn handle_compare(&mut self, from: NodeId, hash: u64, now: Mono) {
        if hash == self.held.hash() {
            self.peers.note_all(from, self.held.logs(), hash);
            self.send(from, Message::Same { hash });
        } else if self.held.logs().len() <= FEW_LOGS && !self.is_reading(now) {
            self.ask(from, 0);
        } else {
            let buckets = self.held.buckets(self.held.bucket_count());
            self.send(from, Message::Differs { buckets });
        }
    }

    /// Handles [`Message::HashMatch`]. Returns true if the local version vector still has this
    /// hash.
    pub fn handle_same(&mut self, from: NodeId, hash: u64) -> bool {
        let is_same = hash == self.held.hash();
        if is_same {
            self.peers.note_all(from, self.held.logs(), hash);
        }
        is_same
    }

    /// Handles [`Message::HashMismatch`] by requesting a delta for the buckets that differ.
    pub fn handle_differs(&mut self, from: NodeId, theirs: &[u64], now: Mono) {
        let of = theirs.len();
        if !(1..=MAX_BUCKETS).contains(&of) || self.is_reading(now) {
            return;
        }
        let ours = self.held.buckets(of);
        let differs = |n: usize| ours.get(n) != theirs.get(n);
        self.peers.note(from, self.held.logs().iter().filter(|(log, _)| !differs(bucket(**log, of))));
        let which: Vec<u16> = (0..of).filter(|n| differs(*n)).map(|n| n as u16).collect();
        if which.is_empty() {
            return;
        }
        let scope = Scope::Buckets { of: of as u16, which };
        let digest = self.held.within(&scope, &Digest::new());
        self.send(from, Message::Ask { nonce: 0, scope, digest, in_return: false });
    }

    /// Handles [`Message::DeltaRequest`]. Sends the first page, and a reverse request if `from` has
    /// records that this node lacks.
    pub fn handle_ask(&mut self, from: NodeId, nonce: u64, scope: Scope, digest: &Digest, in_return: bool, now: Mono) {
        self.notice_rewind(digest);
        self.peers.note(from, digest);
        let delta = self.delta(nonce, scope.clone(), digest, Page::First);
        self.send(from, delta);
        // A reverse request never triggers another one. Otherwise two nodes could exchange requests
        // forever. Also send no request while receiving a paged delta, because the response would
        // restart that delta. A later round finds the records that are still missing.
        if !in_return && !self.is_reading(now) && digest.iter().any(|(log, number)| self.held.of(*log) < *number) {
            self.ask_again(from, 0, scope, digest);
        }
    }

    /// Handles [`Message::NextPageRequest`]. The requester has not stored `received` yet, so it
    /// does not count as an acknowledgement.
    pub fn handle_ask_on(&mut self, from: NodeId, nonce: u64, scope: Scope, read: &Digest) {
        let delta = self.delta(nonce, scope, read, Page::Later);
        self.send(from, delta);
    }

    /// Sends a reverse request for the scope of a received request. `listed` is the version vector
    /// of that request.
    fn ask_again(&mut self, to: NodeId, nonce: u64, scope: Scope, listed: &Digest) {
        let mut digest = self.held.within(&scope, listed);
        if scope == Scope::Listed {
            for log in listed.keys() {
                digest.entry(*log).or_insert(0);
            }
        }
        // For emptied logs, request only the records after the last one that this node had.
        for log in listed.keys().filter(|log| self.held.of(**log) < self.held.ever(**log)) {
            digest.insert(*log, self.held.ever(*log));
        }
        self.send(to, Message::Ask { nonce, scope, digest, in_return: true });
    }

    /// Handles [`Message::TombstonesCollected`]. The tombstones are only marked here.
    /// [`Store::collect_tombstones`] deletes them once they have expired on the local clock.
    pub fn handle_collected(&mut self, places: &[(Log, u32)]) {
        for place in places {
            if self.by_log.get(place).is_some_and(|record| record.value.is_none()) {
                self.buried.insert(*place);
            }
        }
    }

    /// Handles [`Message::Push`]. Returns the records that were new to this node. In a large
    /// cluster the caller forwards them to other nodes.
    pub fn handle_push(&mut self, from: NodeId, mut records: Vec<Record>, now: Now) -> Vec<Arc<Record>> {
        records.sort_by_key(Record::place);
        let mut new = Vec::new();
        let mut moved = BTreeSet::new();
        let mut lacks = false;
        let mut held = Digest::new();
        // The sender has the records that it pushed. If it forwards this node's own writes, it may
        // still lack later ones.
        let mut theirs = Digest::new();
        let mut stopped = BTreeSet::new();
        for record in records {
            let (log, number) = record.place();
            let known = self.held.of(log);
            held.insert(log, known);
            theirs.insert(log, number);
            if stopped.contains(&log) || (number > known && self.is_early(&record, now)) {
                stopped.insert(log);
            } else if number > known.saturating_add(1) && !is_planted(Bug::DigestOverGap) {
                lacks = true;
            } else if number > known {
                self.held.set(log, number);
                moved.insert(log);
                held.insert(log, number);
                let record = (self.keep)(record);
                self.merge(&record);
                new.push(record);
            }
        }
        self.peers.note(from, &theirs);
        self.commit(&new, moved);
        self.send(from, Message::PushAck { held });
        if lacks && !self.is_reading(now.mono) {
            self.make_up_with(from);
        }
        new
    }

    /// Starts anti-entropy for all logs after a gap in one log. A missing record may have been
    /// superseded by a record in another log. Requesting only one log would make the version vector
    /// cover a key that this node does not have.
    fn make_up_with(&mut self, with: NodeId) {
        if self.held.logs().len() <= FEW_LOGS {
            let digest = self.held.logs().clone();
            self.send(with, Message::Ask { nonce: 0, scope: Scope::All, digest, in_return: true });
        } else {
            self.compare(with);
        }
    }

    /// Handles [`Message::PushAck`] by recording the versions that `from` has on disk.
    pub fn handle_push_ack(&mut self, from: NodeId, held: &Digest) {
        self.notice_rewind(held);
        self.peers.note(from, held);
    }

    /// Discards the acknowledgements and the incomplete delta of a node that has left or restarted.
    pub fn forget_peer(&mut self, node: NodeId) {
        self.peers.forget(node);
        self.reading.take_if(|reading| reading.is_of(node));
    }

    /// Sets the voters. The store tracks their acknowledgements for all logs.
    pub fn remember(&mut self, voters: BTreeSet<NodeId>) {
        self.peers.remember_whole(voters);
    }

    /// Builds one page of the records in `scope` that are above `peer_versions`.
    fn delta(&self, nonce: u64, scope: Scope, asked: &Digest, page: Page) -> Message {
        let mut records = Vec::new();
        let mut base = Digest::new();
        let mut upto = Digest::new();
        let mut bytes = 0;
        let mut more = false;
        'logs: for (log, last) in self.held.within(&scope, asked) {
            let known = asked.get(&log).copied().unwrap_or(0);
            // A later page lists the base of every log, so that it cannot be mistaken for a first
            // page.
            if page == Page::Later && known > 0 {
                base.insert(log, known);
            }
            if known >= last {
                upto.insert(log, last);
                continue;
            }
            base.insert(log, known);
            for (&(_, number), record) in self.by_log.range((log, known + 1)..=(log, last)) {
                let size = weight(record);
                if !records.is_empty() && (bytes + size > MAX_DELTA_BYTES || records.len() >= MAX_DELTA_RECORDS) {
                    upto.insert(log, number - 1);
                    more = true;
                    break 'logs;
                }
                bytes += size;
                records.push(record.as_ref().clone());
            }
            upto.insert(log, last);
        }
        Message::Delta { nonce, scope, base, records, upto, more }
    }

    /// Reports a disk rollback if a peer has more of this node's own writes than this node has.
    /// Normal replication restores the lost writes, because their numbers are never reused. Other
    /// state that the disk lost cannot be detected.
    pub(super) fn notice_rewind(&mut self, theirs: &Digest) {
        let lives = Log { author: self.me, life: 0 }..=Log { author: self.me, life: u32::MAX };
        for (log, number) in theirs.range(lives) {
            let had = if *log == self.own_log { self.own } else { self.mine.get(&log.life).copied().unwrap_or(0) };
            if *number > had && !self.rewound {
                self.rewound = true;
                self.out.push_back(Output::Rewound { had, peers_have: *number });
            }
        }
    }

    /// Queues `message` for sending to `to`.
    pub(super) fn send(&mut self, to: NodeId, message: Message) {
        self.out.push_back(Output::Send { to, message });
    }
}

/// Returns how many records from the start of `records` fit in one message. The result is at least
/// 1.
pub fn fits_one_message(records: &[Record]) -> usize {
    let mut bytes = 0;
    let fits = |record: &&Record| {
        bytes += weight(record);
        bytes <= MAX_DELTA_BYTES
    };
    records.iter().take(MAX_DELTA_RECORDS).take_while(fits).count().max(1)
}

/// Estimates the encoded size of a record in bytes. Record types that are always small use a
/// constant.
fn weight(record: &Record) -> usize {
    match &record.value {
        Some(Value::Revision(revision)) => {
            256 + revision.spec_json.len() + revision.registry_auth.as_ref().map_or(0, String::len)
        }
        Some(Value::TaskStatus(status)) => 256 + status.error.len() * (1 + status.past.len()),
        // The labels are stored twice: in the spec and in their own field.
        Some(Value::Object(object)) => 256 + object.data.len() + 2 * object.spec_json.len(),
        Some(Value::NodePolicy(policy)) => {
            512 + policy.labels.iter().map(|(k, v)| k.len() + v.len() + 2).sum::<usize>()
        }
        Some(_) => 512,
        None => 128,
    }
}
