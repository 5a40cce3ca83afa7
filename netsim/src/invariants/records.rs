//! Invariants of the merged records. Those of the command log cover the ordered ones.
//!
//! - S2: the version of a key on a node never decreases.
//! - S4: a deleted record never reappears, and its tombstone is not collected early.
//! - S6: hybrid logical clock (HLC) timestamps are bounded by the node's wall clock.
//! - P3: a task's status only moves forward.

use super::Violation;
use foldhash::fast::FixedState;
use indexmap::IndexMap;
use peer_model::invariants::status_moves_forward;
use peer_model::record::{Key, Record, Stamp};
use peer_model::tasks::TaskStatus;
use peer_model::time::WallTime;

/// The latest version of each key seen on one node: either in memory during one generation, or on
/// its disk.
#[derive(Debug, Default)]
pub struct VersionHistory {
    keys: IndexMap<Key, KeyState, FixedState>,
}

#[derive(Debug)]
struct KeyState {
    version: Stamp,
    /// Whether this version is a tombstone. It may be collected, but older versions must not
    /// reappear.
    tombstone: bool,
    /// Whether the key has disappeared from the node, and that has been checked.
    collected: bool,
}

impl VersionHistory {
    /// Records the node's current version of `key`, and checks that it has not decreased (S2, S4).
    pub fn observe(&mut self, key: &Key, current: Stamp, tombstone: bool) -> Option<Violation> {
        let new_state = KeyState {
            version: current,
            tombstone,
            collected: false,
        };
        let Some(state) = self.keys.get_mut(key) else {
            self.keys.insert(key.clone(), new_state);
            return None;
        };

        if state.version > current {
            let has_reappeared = state.tombstone && !tombstone;
            let invariant = if has_reappeared { "S4" } else { "S2" };
            let text = format!("{key:?} went from {:?} to {current:?}", state.version);
            return Some(Violation::new(invariant, text));
        }

        *state = new_state;
        None
    }

    /// Like [`VersionHistory::observe`], for a whole record.
    pub fn observe_record(&mut self, record: &Record) -> Option<Violation> {
        self.observe(&record.key, record.stamp, record.value.is_none())
    }

    /// Checks that `key`, which the node no longer has, was allowed to disappear. See
    /// [`VersionHistory::check_missing_keys`].
    pub fn check_missing_key(
        &mut self,
        key: &Key,
        last_deletion: Option<Stamp>,
        may_collect: impl Fn(Stamp) -> bool,
    ) -> Option<Violation> {
        let state = self.keys.get_mut(key)?;
        if state.collected {
            return None;
        }

        state.mark_collected(key, last_deletion, may_collect)
    }

    /// Checks that every key that the node no longer has was deleted (S2), and that its tombstone
    /// was old enough to collect (S4).
    ///
    /// `last_deletion` returns the stamp of the latest deletion of a key on any node. `may_collect`
    /// returns whether a tombstone has passed the retention period.
    pub fn check_missing_keys(
        &mut self,
        is_present: impl Fn(&Key) -> bool,
        last_deletion: impl Fn(&Key) -> Option<Stamp>,
        may_collect: impl Fn(Stamp) -> bool,
    ) -> Option<Violation> {
        for (key, state) in &mut self.keys {
            if state.collected || is_present(key) {
                continue;
            }

            let violation = state.mark_collected(key, last_deletion(key), &may_collect);
            if violation.is_some() {
                return violation;
            }
        }
        None
    }

    /// Returns the number of keys that were seen and have not been collected.
    pub fn len(&self) -> usize {
        self.keys.values().filter(|state| !state.collected).count()
    }

    /// Returns whether every key that was seen has been collected.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Forgets all versions. Call this when the process ends, because it may lose what was only in
    /// memory.
    pub fn clear(&mut self) {
        self.keys.clear();
    }
}

impl KeyState {
    /// Checks that `key` was allowed to disappear, and records that it has.
    fn mark_collected(
        &mut self,
        key: &Key,
        last_deletion: Option<Stamp>,
        may_collect: impl Fn(Stamp) -> bool,
    ) -> Option<Violation> {
        let Some(deleted_at) = last_deletion.filter(|stamp| *stamp >= self.version) else {
            let text = format!(
                "{key:?} disappeared without a deletion: last version {:?}, last deletion \
                 {last_deletion:?}",
                self.version
            );
            return Some(Violation::new("S2", text));
        };

        // If the node had a tombstone, check the age of that one. A later tombstone may not have
        // reached this node yet.
        let stamp = if self.tombstone {
            self.version
        } else {
            deleted_at
        };
        if !may_collect(stamp) {
            let text = format!("the tombstone of {key:?} was collected too early");
            return Some(Violation::new("S4", text));
        }

        *self = KeyState {
            version: self.version.max(stamp),
            tombstone: true,
            collected: true,
        };
        None
    }
}

/// Checks S6: a node stores no timestamp later than `limit`, which is the highest time that its
/// clock has shown plus the allowed drift.
pub fn check_timestamp_bound(key: &Key, stamp: Stamp, limit: WallTime) -> Option<Violation> {
    let written_at = stamp.hlc.wall();
    if written_at <= limit {
        return None;
    }

    let ahead = written_at.since(limit).as_secs();
    let text = format!("{key:?} has a timestamp {ahead} s beyond the allowed clock drift");
    Some(Violation::new("S6", text))
}

/// Checks P3 for two consecutive versions of a task's status.
pub fn check_status_progress(old: &TaskStatus, new: &TaskStatus) -> Option<Violation> {
    if old.node != new.node || status_moves_forward(old, new) {
        return None;
    }

    let before = (old.attempt, old.phase.as_str());
    let after = (new.attempt, new.phase.as_str());
    let text = format!(
        "the status of {:?} went from {before:?} to {after:?}",
        new.task
    );
    Some(Violation::new("P3", text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::{NodeId, ServiceId};
    use peer_model::record::{Hlc, Term};

    fn version_at(hlc: u64) -> Stamp {
        Stamp {
            term: Term::ZERO,
            hlc: Hlc(hlc),
            author: NodeId::from_u128(1),
        }
    }

    #[test]
    fn timestamp_beyond_limit_violates_s6() {
        let violation = |ms, limit| {
            let stamp = Stamp {
                hlc: Hlc::new(WallTime(ms), 7),
                ..version_at(0)
            };
            check_timestamp_bound(&Key::Cluster, stamp, WallTime(limit)).map(|v| v.invariant)
        };
        assert_eq!(violation(1_000, 1_000), None);
        assert_eq!(violation(1_001, 1_000), Some("S6"));
    }

    #[test]
    fn deleted_key_must_not_reappear_after_tombstone_collection() {
        let key = Key::Rollout(ServiceId::from_u128(1));
        let invariant_id = |violation: Option<Violation>| violation.map(|v| v.invariant);
        let last_deletion = |_: &Key| Some(version_at(2));
        let mut versions = VersionHistory::default();
        assert_eq!(
            invariant_id(versions.observe(&key, version_at(1), false)),
            None
        );
        assert_eq!(
            invariant_id(versions.check_missing_keys(|_| false, |_| None, |_| true)),
            Some("S2"),
            "the key was never deleted"
        );
        assert_eq!(
            invariant_id(versions.observe(&key, version_at(2), true)),
            None
        );
        assert_eq!(
            invariant_id(versions.check_missing_keys(|_| false, last_deletion, |_| false)),
            Some("S4"),
            "too early"
        );
        assert_eq!(
            invariant_id(versions.check_missing_keys(|_| false, last_deletion, |_| true)),
            None
        );
        assert!(versions.is_empty());
        assert_eq!(
            invariant_id(versions.observe(&key, version_at(1), false)),
            Some("S4"),
            "the deleted version reappeared"
        );
        assert_eq!(
            invariant_id(versions.observe(&key, version_at(3), false)),
            None,
            "created again"
        );
    }

    #[test]
    fn tombstone_collection_is_checked_against_its_own_age() {
        let key = Key::Rollout(ServiceId::from_u128(1));
        let is_old = |stamp: Stamp| stamp.hlc <= Hlc(1);
        let mut versions = VersionHistory::default();
        assert!(versions.observe(&key, version_at(1), true).is_none());
        assert!(
            versions
                .check_missing_key(&key, Some(version_at(3)), is_old)
                .is_none()
        );
        assert!(
            versions.observe(&key, version_at(2), false).is_none(),
            "the key was created again in between, and that write arrives late"
        );
        assert!(
            versions
                .check_missing_key(&key, Some(version_at(3)), is_old)
                .is_some(),
            "the later tombstone is too young to collect"
        );
    }
}
