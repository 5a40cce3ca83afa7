//! Collection of tombstones.
//!
//! A tombstone is *settled* when it is older than the retention period and every member has had it
//! for [`MAX_MESSAGE_DELAY`]. No member can then bring back the deleted value, and no message with
//! that value is still in flight. The retention period covers disks that are restored from a
//! snapshot, because such a node has acknowledged a tombstone that it no longer has.
//!
//! Each node deletes its settled tombstones. The tombstone of an ordered key needs one more step,
//! because nodes do not delete it at the same instant. A node without the tombstone stamps a new
//! object of that name from zero, and that proposal would lose on a node that still has it. The
//! leader therefore first replaces the settled tombstone with a *release*. A release is a tombstone
//! that ranks directly above the one that it replaces, but loses to a proposal without a base. It
//! is deleted when it is settled itself.
//!
//! Invariant: no member has a confirmed tombstone whose release another member has deleted.

use super::{Output, Store, disk_record_key};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::lineage::{Lineage, WriteId};
use peer_model::record::{Key, LogId, Record, Stamp};
use peer_model::time::{Now, WallTime};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Upper bound on the delivery time of a message. A connection that is silent for a fraction of
/// this time is closed, and its messages are dropped.
pub(super) const MAX_MESSAGE_DELAY: Duration = Duration::from_secs(30);

impl Store {
    /// Deletes the tombstones that are settled, or that are older than `retention` and that another
    /// node has deleted. Returns their number. Confirmed tombstones stay until [`Store::release`].
    ///
    /// `members` must contain all nodes that have not been removed, including nodes that are down.
    pub fn collect_tombstones(
        &mut self,
        members: &[NodeId],
        retention: Duration,
        now: Now,
    ) -> usize {
        let horizon = WallTime(now.wall.0.saturating_sub(retention.as_millis() as u64));
        let expired_before = if is_injected(Bug::TombstoneCollectedEarly) {
            WallTime(u64::MAX)
        } else {
            horizon
        };
        let mut on_all_members = BTreeMap::<LogId, u32>::new();
        let (mut acked_by_all, mut settled, mut collectable) =
            (BTreeMap::new(), BTreeSet::new(), Vec::new());
        for record in self
            .records
            .tombstones_before(expired_before)
            .filter(|record| !record.is_proposal())
        {
            let position @ (log, number) = record.position();
            let version = |node: &NodeId| {
                if *node == self.me {
                    self.versions.get(log)
                } else {
                    self.peer_progress.acked_version(*node, log)
                }
            };
            let lowest = on_all_members
                .entry(log)
                .or_insert_with(|| members.iter().map(version).min().unwrap_or(u32::MAX));
            let since = (number <= *lowest).then(|| {
                self.acked_by_all
                    .get(&position)
                    .copied()
                    .unwrap_or(now.mono)
            });
            acked_by_all.extend(since.map(|since| (position, since)));
            let is_settled = since.is_some_and(|since| now.mono.since(since) >= MAX_MESSAGE_DELAY);
            if record.is_confirmed() {
                settled.extend(is_settled.then_some(position));
            } else if is_settled
                || self.collected_by_peers.contains(&position)
                || is_injected(Bug::TombstoneCollectedUnacked)
            {
                collectable.push(record.key.clone());
            }
        }
        (self.acked_by_all, self.settled) = (acked_by_all, settled);
        let by_log = &self.by_log;
        self.collected_by_peers
            .retain(|position| by_log.contains_key(position));
        self.peer_progress
            .set_tracked_logs(on_all_members.into_keys().chain([self.own_log]).collect());
        let mut writes = Vec::with_capacity(collectable.len());
        for key in &collectable {
            if let Some(old) = self.records.remove(key) {
                self.remove_from_log_index(&old);
            }
            writes.push((disk_record_key(key), None));
        }
        if !writes.is_empty() {
            self.outputs.push_back(Output::Persist(writes));
            self.commit(&[], BTreeSet::new());
        }
        self.peer_progress
            .retain_logs(|log| log.author == self.me || self.versions.get(log) > 0);
        collectable.len()
    }

    /// Returns true if the last [`Store::collect_tombstones`] found this confirmed tombstone to be
    /// settled.
    pub fn is_settled(&self, record: &Record) -> bool {
        self.settled.contains(&record.position())
    }

    /// Iterates over the keys whose current version is a settled, confirmed tombstone.
    pub fn settled_deletions(&self) -> impl Iterator<Item = &Key> {
        self.settled
            .iter()
            .filter_map(|position| Some(&self.by_log.get(position)?.key))
    }

    /// Replaces the tombstones of `keys` with releases. Ignores a key that is not among the
    /// [`Store::settled_deletions`].
    pub fn release(&mut self, keys: Vec<Key>, now: Now) {
        let mut records = Vec::new();
        for key in keys {
            let Some(tombstone) = self
                .records
                .get(&key)
                .filter(|r| self.is_settled(r))
                .cloned()
            else {
                continue;
            };
            let lineage = Lineage::new(
                WriteId::release(self.next_timestamp(now)),
                tombstone.lineage.writes(),
            );
            records.push(self.append(
                key,
                None,
                Stamp {
                    author: self.me,
                    ..tombstone.stamp
                },
                lineage,
            ));
        }
        self.commit_own(records);
    }
}
