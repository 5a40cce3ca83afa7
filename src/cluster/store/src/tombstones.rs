//! Collection of tombstones: the final removal of the records that mark a key as deleted.
//!
//! A tombstone is *expired* once it is older than the retention period. It is *settled* when, in
//! addition, every member has had it for [`MAX_MESSAGE_DELAY`]. No member can then bring back the
//! deleted value, and no message with that value is still in flight. The retention period covers
//! disks that are restored from a snapshot, because such a node has acknowledged a tombstone that
//! it no longer has.
//!
//! Each node deletes its settled tombstones by itself. A member has a tombstone once it has
//! acknowledged the tombstone's log up to its number.

use super::{Output, Store, disk_record_key};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::MAX_MESSAGE_DELAY;
use peer_model::record::{Key, LogId};
use peer_model::time::{MonoTime, Now, WallTime};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

impl Store {
    /// Deletes the tombstones that are settled, or that are older than `retention` and that another
    /// node has deleted. Returns their number.
    ///
    /// `members` must contain all nodes that have not been removed, including nodes that are down.
    pub fn collect_tombstones(
        &mut self,
        members: &[NodeId],
        retention: Duration,
        now: Now,
    ) -> usize {
        let mut horizon = WallTime(now.wall.0.saturating_sub(retention.as_millis() as u64));
        if is_injected(Bug::TombstoneCollectedEarly) {
            horizon = WallTime(u64::MAX);
        }

        let collectable = self.review_expired_tombstones(members, horizon, now.mono);
        self.collected_by_peers
            .retain(|position| self.by_log.contains_key(position));
        self.delete_records(&collectable);

        // Acknowledgements of a log without records are no longer needed. A worker stores a
        // collected tombstone again if a full node sends it. With the old acknowledgements, it
        // would collect and store that tombstone in an endless cycle.
        self.peer_progress
            .retain_logs(|log| log == self.own_log || self.versions.get(log) > 0);
        collectable.len()
    }

    /// Updates the state of the tombstones that were written before `horizon`, and starts tracking
    /// the acknowledgements of their logs. Returns the keys of those that can be deleted.
    fn review_expired_tombstones(
        &mut self,
        members: &[NodeId],
        horizon: WallTime,
        now: MonoTime,
    ) -> Vec<Key> {
        let mut common_versions: BTreeMap<LogId, u32> = BTreeMap::new();
        // For each tombstone that all members have, the time at which that was first seen.
        let mut acked_by_all = BTreeMap::new();
        let mut collectable = Vec::new();

        for record in self.records.tombstones_before(horizon) {
            let position = record.position();
            let (log, number) = position;
            let common_version = *common_versions
                .entry(log)
                .or_insert_with(|| self.lowest_version(members, log));

            let mut is_settled = false;
            if number <= common_version {
                let since = self.acked_by_all.get(&position).copied().unwrap_or(now);
                acked_by_all.insert(position, since);
                is_settled = now.since(since) >= MAX_MESSAGE_DELAY;
            }

            let is_collectable = is_settled || self.collected_by_peers.contains(&position);
            if is_collectable || is_injected(Bug::TombstoneCollectedUnacked) {
                collectable.push(record.key.clone());
            }
        }

        self.acked_by_all = acked_by_all;
        let tracked_logs = common_versions.into_keys().chain([self.own_log]);
        self.peer_progress.set_tracked_logs(tracked_logs.collect());
        collectable
    }

    /// Returns the version of `log` that all `members` are known to have.
    fn lowest_version(&self, members: &[NodeId], log: LogId) -> u32 {
        let versions = members.iter().map(|node| {
            if *node == self.me {
                self.versions.get(log)
            } else {
                self.peer_progress.acked_version(*node, log)
            }
        });
        versions.min().unwrap_or(u32::MAX)
    }

    /// Deletes the records of `keys` from memory and from the disk, without leaving tombstones.
    fn delete_records(&mut self, keys: &[Key]) {
        if keys.is_empty() {
            return;
        }

        // A buffered page can be older than any message in flight. Without the tombstone, merging
        // it would bring the deleted value back. Anti-entropy requests the delta again.
        if let Some(partial) = &self.partial_delta
            && partial.contains_any(keys)
        {
            self.partial_delta = None;
        }

        let mut writes = Vec::with_capacity(keys.len());
        for key in keys {
            if let Some(old) = self.records.remove(key) {
                self.remove_from_log_index(&old);
            }
            writes.push((disk_record_key(key), None));
        }
        self.outputs.push_back(Output::Persist(writes));

        // This removes the logs that have become empty.
        self.commit(&[], BTreeSet::new());
    }
}
