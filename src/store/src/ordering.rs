//! Ordering of operators' writes: proposals, and their confirmation by the leader.
//!
//! Any node writes a *proposal*. Its stamp is directly above the stamp of the version that it is
//! based on. The leader *confirms* the proposal that is current in its store, by writing it again
//! with a stamp from its own term and a new millisecond. That stamp is above all proposals that
//! were based on earlier versions. The ordinary merge therefore discards an outdated proposal on
//! every node, whenever it arrives.
//!
//! Invariant: a proposal replaces a confirmed version only if it is based on that version, or on
//! one that was confirmed later.
//!
//! The `tombstones` module describes how the history of a deleted key ends.

use super::{Output, Store, supersedes};
use peer_model::audit::{AuditEntry, AuditOutcome};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::lineage::{Lineage, WriteId};
use peer_model::record::{Hlc, Key, Record, Stamp, Term, Value};
use peer_model::time::Now;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The maximum number of proposals in an audit entry. It keeps the entry within the size of a record.
const MAX_AUDITED_PROPOSALS: usize = 2_048;

impl Store {
    /// Writes an operator's `changes` atomically. Changes of ordered keys become proposals.
    ///
    /// The removal of a node is written directly. It wins over every other version, and it must not
    /// depend on a leader, which may be the removed node.
    pub fn propose(&mut self, changes: Vec<(Key, Option<Value>)>, now: Now) {
        self.propose_audited(changes, None, now);
    }

    /// Like [`Store::propose`], but adds `entry` to the same write. If any change becomes a proposal,
    /// the entry lists it and is pending.
    ///
    /// The entry precedes the removal of a node, which must be the last write of a node that removes
    /// itself. It then lists no proposals, because a removal always takes effect.
    pub fn propose_audited(
        &mut self,
        changes: Vec<(Key, Option<Value>)>,
        mut entry: Option<AuditEntry>,
        now: Now,
    ) {
        let mut records = Vec::new();
        if let Some(entry) = entry.take_if(|_| {
            changes
                .iter()
                .any(|(key, value)| key.is_final(value.as_ref()))
        }) {
            records.push(self.append_plain(
                Key::Audit(entry.id),
                Some(Value::Audit(entry)),
                Term::ZERO,
                now,
            ));
        }
        for (key, value) in changes {
            records.push(if needs_order(&key, value.as_ref()) {
                self.append_proposal(key, value, now)
            } else {
                self.append_plain(key, value, Term::ZERO, now)
            });
        }
        if let Some(mut entry) = entry {
            let proposals = records
                .iter()
                .filter(|record| record.is_proposal())
                .take(MAX_AUDITED_PROPOSALS);
            entry.proposals = proposals
                .map(|record| (record.key.clone(), record.write_id()))
                .collect();
            if !entry.proposals.is_empty() {
                entry.outcome = AuditOutcome::Pending;
            }
            records.push(self.append_plain(
                Key::Audit(entry.id),
                Some(Value::Audit(entry)),
                Term::ZERO,
                now,
            ));
        }
        self.commit_own(records);
    }

    /// Returns false if so many proposals follow the last confirmed version of `key` that there is
    /// no stamp left for another one.
    pub fn can_propose(&self, key: &Key) -> bool {
        let is_exhausted = |r: &Record| {
            r.is_proposal() && r.stamp.term != Term::ZERO && r.stamp.hlc.counter() == u16::MAX
        };
        !self.record(key).is_some_and(is_exhausted)
    }

    /// Confirms all proposals, and the current versions of `keys`, under the leader's `term`.
    /// Returns true if it wrote a record.
    ///
    /// The caller must hold the lease and must have caught up with a majority of the voters.
    pub fn confirm(&mut self, mut keys: BTreeSet<Key>, term: Term, now: Now) -> bool {
        keys.extend(self.proposals.iter().cloned());
        let mut records = Vec::new();
        for key in keys {
            let is_confirmable = |record: &&Arc<Record>| {
                !record.lineage.is_empty() && !record.is_release() && record.stamp.term <= term
            };
            let Some(current) = self.records.get(&key).filter(is_confirmable).cloned() else {
                continue;
            };
            if let Some(Value::Service(service)) = &current.value {
                records.extend(self.copy_to_own_log(&Key::Revision(service.id, service.current)));
            }
            let stamp = Stamp {
                term,
                hlc: self.next_timestamp_with_counter(0, now),
                author: self.me,
            };
            records.push(self.append_copy(&current, stamp));
        }
        let wrote = !records.is_empty();
        self.commit_own(records);
        wrote
    }

    /// Writes a record again, so that every node that has this node's next write also has that
    /// record. The new stamp is as low as possible, so that the copy loses to any later change.
    fn copy_to_own_log(&mut self, key: &Key) -> Option<Arc<Record>> {
        let old = self
            .records
            .get(key)
            .filter(|r| r.value.is_some() && r.position().0 != self.own_log)?
            .clone();
        let stamp = self.stamp_above(Some(&old));
        self.clock = self.clock.max(stamp.hlc);
        Some(self.append_copy(&old, stamp))
    }

    pub(super) fn append_proposal(
        &mut self,
        key: Key,
        value: Option<Value>,
        now: Now,
    ) -> Arc<Record> {
        // Clients use the timestamp as the version, so concurrent writes on different nodes must
        // not get the same one. The generation is random.
        let hlc = self.next_timestamp_with_counter(self.own_log.generation as u16, now);
        let write = WriteId {
            hlc,
            author: self.me,
        };
        let base = self.record(&key);
        let lineage = match base {
            None => Lineage::new(write, &[]),
            Some(base) if base.lineage.is_empty() => Lineage::new(write, &[base.write_id()]),
            Some(base) => Lineage::new(write, base.lineage.writes()),
        };
        let mut stamp = self.stamp_above(base);
        if is_injected(Bug::LastWriterWins) {
            stamp.hlc = Hlc::new(hlc.wall(), u16::MAX / 2).max(stamp.hlc);
        }
        self.append(key, value, stamp, lineage)
    }

    /// Returns the lowest stamp of this node that wins over `base`.
    fn stamp_above(&self, base: Option<&Record>) -> Stamp {
        let (term, hlc) = base.map_or((Term::ZERO, Hlc(0)), |base| {
            (base.stamp.term, base.stamp.hlc)
        });
        Stamp {
            term,
            hlc: Hlc(hlc.0.saturating_add(1)),
            author: self.me,
        }
    }

    /// Handles the versions that were replaced by one that is not based on them. Reports this
    /// node's writes among them as lost, and returns the new records that keep the others.
    ///
    /// A proposal is also replaced when the leader confirms the very proposal that it is based on.
    /// That is no conflict, so it is written again on top of the confirmed version. The same holds
    /// for a proposal without a base that a release has replaced, because it wins on the nodes that
    /// received the release first.
    pub(super) fn resolve_replaced(&mut self) -> Vec<Arc<Record>> {
        let mut rewritten = Vec::new();
        for old in std::mem::take(&mut self.replaced) {
            let Some(current) = self.records.get(&old.key).cloned() else {
                continue;
            };
            let is_lost = |write: &&WriteId| {
                let is_excluded = !current.lineage.is_empty() && current.lineage.excludes(**write);
                let is_unconfirmed = old.is_proposal() && **write == old.write_id();
                write.author == self.me
                    && !current.lineage.includes(**write)
                    && (is_excluded || is_unconfirmed)
            };
            let since_release = old
                .lineage
                .writes()
                .iter()
                .take_while(|write| !write.is_release());
            let writes: Vec<WriteId> = since_release.filter(is_lost).copied().collect();
            let outlives_release = current.is_release() && supersedes(&old, &current);
            if writes.is_empty() && !outlives_release {
                continue;
            }
            if outlives_release
                || (old.lineage.extends(&current.lineage) && self.can_propose(&old.key))
            {
                let stamp = self.stamp_above(Some(&current));
                rewritten.push(self.append_copy(&old, stamp));
            } else {
                self.outputs.push_back(Output::WritesLost {
                    record: old,
                    writes,
                });
            }
        }
        rewritten
    }
}

/// Returns true if the leader must order this change.
pub(super) fn needs_order(key: &Key, value: Option<&Value>) -> bool {
    key.is_ordered() && !key.is_final(value)
}
