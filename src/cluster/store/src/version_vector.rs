//! The local version vector and its hashes.
//!
//! A log leaves the vector when it is emptied.
//!
//! The hashes let two nodes find their differences without sending the whole vector. The hash of
//! the whole vector is updated incrementally. The hashes of buckets of logs are computed on demand.

use peer_model::limits;
use peer_model::record::LogId;
use peer_model::wire::message::{Scope, VersionVector};
use std::collections::BTreeSet;

/// Target number of logs in a bucket. One changed record makes two nodes exchange about this many
/// entries.
const LOGS_PER_BUCKET: usize = 16;
/// Maximum number of buckets. With more, the list of hashes would be most of the traffic.
pub(super) const MAX_BUCKETS: usize = 128;

/// This node's version vector, with its hash and the recently emptied logs.
///
/// Invariants: no entry is zero, and `hash` is the sum of the hashes of the entries.
#[derive(Debug, Default)]
pub(super) struct VersionTracker {
    logs: VersionVector,
    hash: u64,
    /// The last version of each log that has no current record any more. It is kept in memory only.
    /// When it reaches `limits::MAX_EMPTIED_LOGS` entries, they move to `previously_emptied` and
    /// replace the entries there. Forgetting an entry only means that a peer sends the log's
    /// records again.
    emptied: VersionVector,
    previously_emptied: VersionVector,
}

impl VersionTracker {
    /// Returns the version vector.
    pub fn logs(&self) -> &VersionVector {
        &self.logs
    }

    /// Returns the hash of the whole version vector.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the version of `log`, or 0 if it has no entry.
    pub fn get(&self, log: LogId) -> u32 {
        self.logs.get(&log).copied().unwrap_or(0)
    }

    /// Returns the highest version of `log` since this agent started, even if the log has been
    /// emptied.
    pub fn highest_ever(&self, log: LogId) -> u32 {
        let all = [&self.logs, &self.emptied, &self.previously_emptied];
        all.into_iter()
            .filter_map(|logs| logs.get(&log))
            .copied()
            .max()
            .unwrap_or(0)
    }

    /// Sets the version of `log`. Zero removes the entry and remembers the log as emptied.
    pub fn set(&mut self, log: LogId, number: u32) {
        let previous = if number == 0 {
            self.logs.remove(&log)
        } else {
            self.logs.insert(log, number)
        };

        if let Some(previous) = previous {
            self.hash = self.hash.wrapping_sub(entry_hash(log, previous));
            if number == 0 {
                self.remember_emptied(log, previous);
            }
        }

        if number != 0 {
            self.hash = self.hash.wrapping_add(entry_hash(log, number));
        }
    }

    /// Lowers the version of `log`, and forgets that it was ever higher.
    pub fn rewind(&mut self, log: LogId, number: u32) {
        self.set(log, number);
        self.emptied.remove(&log);
        self.previously_emptied.remove(&log);
    }

    fn remember_emptied(&mut self, log: LogId, number: u32) {
        if self.emptied.len() >= limits::MAX_EMPTIED_LOGS {
            self.previously_emptied = std::mem::take(&mut self.emptied);
        }
        self.emptied.insert(log, number);
    }

    /// Returns a suitable number of buckets for the current number of logs. It is at least 1.
    pub fn bucket_count(&self) -> usize {
        (self.logs.len() / LOGS_PER_BUCKET)
            .next_power_of_two()
            .clamp(1, MAX_BUCKETS)
    }

    /// Returns the hash of each of `bucket_count` buckets.
    pub fn bucket_hashes(&self, bucket_count: usize) -> Vec<u64> {
        let mut buckets = vec![0u64; bucket_count];
        for (log, number) in &self.logs {
            if let Some(sum) = buckets.get_mut(bucket_index(*log, bucket_count)) {
                *sum = sum.wrapping_add(entry_hash(*log, *number));
            }
        }
        buckets
    }

    /// Returns the entries within `scope`.
    pub fn in_scope(&self, scope: &Scope) -> VersionVector {
        let Scope::Buckets {
            bucket_count,
            indexes,
        } = scope
        else {
            return self.logs.clone();
        };

        let bucket_count = usize::from(*bucket_count);
        let selected: BTreeSet<u16> = indexes.iter().copied().collect();
        self.logs
            .iter()
            .filter(|(log, _)| selected.contains(&(bucket_index(**log, bucket_count) as u16)))
            .map(|(log, number)| (*log, *number))
            .collect()
    }
}

/// Returns the index of the bucket that `log` belongs to.
pub(super) fn bucket_index(log: LogId, bucket_count: usize) -> usize {
    (log_hash(log) % bucket_count.max(1) as u64) as usize
}

fn log_hash(log: LogId) -> u64 {
    let author = log.author.as_u128();
    let author_hash = mix(mix((author >> 64) as u64) ^ author as u64);
    mix(author_hash ^ u64::from(log.generation))
}

fn entry_hash(log: LogId, number: u32) -> u64 {
    mix(log_hash(log) ^ (u64::from(number) << 32 | 0x9e37_79b9))
}

/// The splitmix64 finalizer: every output bit depends on every input bit. It is not cryptographic,
/// which is acceptable because members trust each other. The probability of an accidental collision
/// is 2^-64.
fn mix(input: u64) -> u64 {
    let z = input.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::NodeId;
    use proptest::prelude::*;

    fn log(n: u8) -> LogId {
        LogId {
            author: NodeId::from_u128(u128::from(n / 4)),
            generation: u32::from(n % 4),
        }
    }

    proptest! {
        /// The hash depends only on the entries, not on the order of updates. The bucket hashes
        /// locate a difference.
        #[test]
        fn hashes_depend_only_on_entries_and_locate_differences(steps in proptest::collection::vec((any::<u8>(), 0u32..4), 0..200)) {
            let mut tracker = VersionTracker::default();
            for (n, number) in steps {
                tracker.set(log(n), number);
            }
            let mut other = VersionTracker::default();
            tracker.logs().iter().rev().for_each(|(log, number)| other.set(*log, *number));
            prop_assert_eq!(tracker.hash(), other.hash());
            prop_assert!(tracker.logs().values().all(|n| *n > 0));
            other.set(log(7), other.get(log(7)) + 1);
            prop_assert_ne!(tracker.hash(), other.hash());
            let (local_buckets, other_buckets) = (tracker.bucket_hashes(8), other.bucket_hashes(8));
            let differ: Vec<usize> = (0..8).filter(|n| local_buckets[*n] != other_buckets[*n]).collect();
            prop_assert_eq!(differ, vec![bucket_index(log(7), 8)]);
            let scope = Scope::Buckets { bucket_count: 8, indexes: vec![bucket_index(log(7), 8) as u16] };
            prop_assert!(other.in_scope(&scope).contains_key(&log(7)));
        }
    }
}
