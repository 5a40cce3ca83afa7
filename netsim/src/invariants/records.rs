//! Invariants of the replicated store.
//!
//! - S2: the version of a key on a node never decreases.
//! - S3: an acknowledged write is present, or a later write has replaced it.
//! - S4: a deleted record never reappears, and its tombstone is not collected early.
//! - S6: hybrid logical clock (HLC) timestamps are bounded by the node's wall clock.
//! - P3: a task's status only moves forward.

use super::Breach;
use foldhash::fast::FixedState;
use indexmap::IndexMap;
use peer_model::invariants::status_moves_forward;
use peer_model::record::{Hlc, Key, Stamp, Value};
use peer_model::task::TaskStatus;
use peer_model::time::Wall;

/// A record's version in the store's order. The flag marks a node removal, which is final and so
/// outranks every timestamp.
pub type Version = (bool, Stamp);

/// Returns the version of a record with this value and stamp.
pub fn version(value: Option<&Value>, stamp: Stamp) -> Version {
    (matches!(value, Some(Value::NodePolicy(policy)) if policy.removed), stamp)
}

/// The latest version of each key seen on one node: either in memory during one generation, or on
/// its disk.
#[derive(Debug, Default)]
pub struct Versions(IndexMap<Key, Seen, FixedState>);

#[derive(Debug)]
struct Seen {
    version: Version,
    /// Whether this version is a tombstone. It may be collected, but older versions must not
    /// reappear.
    tombstone: bool,
    collected: bool,
}

impl Versions {
    /// Records the node's current version of `key`, and checks that it has not decreased (S2, S4).
    pub fn see(&mut self, key: &Key, now: Version, tombstone: bool) -> Option<Breach> {
        let Some(seen) = self.0.get_mut(key) else {
            self.0.insert(key.clone(), Seen { version: now, tombstone, collected: false });
            return None;
        };
        let before = seen.version;
        if before > now {
            let law = if seen.tombstone && !tombstone { "S4" } else { "S2" };
            return Some(Breach::of(law, format!("{key:?} went from {before:?} to {now:?}")));
        }
        *seen = Seen { version: now, tombstone, collected: false };
        None
    }

    /// Checks that `key`, which the node no longer has, was allowed to disappear. See
    /// [`VersionHistory::check_missing_keys`].
    pub fn is_gone(&mut self, key: &Key, removed: Option<Stamp>, may_go: impl Fn(Stamp) -> bool) -> Option<Breach> {
        self.0.get_mut(key).filter(|seen| !seen.collected)?.goes(key, removed, may_go)
    }

    /// Checks that every key that the node no longer has was deleted (S2), and that its tombstone
    /// was old enough to collect (S4).
    ///
    /// `last_deletion` returns the stamp of the latest deletion of a key on any node. `may_collect`
    /// returns whether a tombstone has passed the retention period.
    pub fn lost(
        &mut self,
        there: impl Fn(&Key) -> bool,
        removed: impl Fn(&Key) -> Option<Stamp>,
        may_go: impl Fn(Stamp) -> bool,
    ) -> Option<Breach> {
        for (key, seen) in self.0.iter_mut().filter(|(key, seen)| !seen.collected && !there(key)) {
            let breach = seen.goes(key, removed(key), &may_go);
            if breach.is_some() {
                return breach;
            }
        }
        None
    }

    /// Returns the number of keys that were seen and have not been collected.
    pub fn len(&self) -> usize {
        self.0.values().filter(|seen| !seen.collected).count()
    }

    /// Returns whether every key that was seen has been collected.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Forgets all versions. Call this when the process ends, because it may lose what was only in
    /// memory.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

impl Seen {
    fn goes(&mut self, key: &Key, removed: Option<Stamp>, may_go: impl Fn(Stamp) -> bool) -> Option<Breach> {
        let Some(stamp) = removed.filter(|stamp| *stamp >= self.version.1) else {
            return Some(Breach::of(
                "S2",
                format!(
                    "{key:?} disappeared without a deletion: last version {:?}, last deletion {removed:?}",
                    self.version
                ),
            ));
        };
        // If the node had a tombstone, check the age of that one. A later tombstone may not have
        // reached this node yet.
        let stamp = if self.tombstone { self.version.1 } else { stamp };
        if !may_go(stamp) {
            return Some(Breach::of("S4", format!("the tombstone of {key:?} was collected too early")));
        }
        *self = Seen { version: self.version.max((false, stamp)), tombstone: true, collected: true };
        None
    }
}

/// Checks S6: a node accepts no timestamp later than `limit`, the most that its own clock ever
/// allowed.
pub fn runs_ahead(key: &Key, stamp: Stamp, furthest: Wall) -> Option<Breach> {
    let ahead = stamp.hlc.wall().since(furthest);
    let text = || format!("{key:?} has a timestamp {} s beyond the allowed clock drift", ahead.as_secs());
    (stamp.hlc.wall() > furthest).then(|| Breach::of("S6", text()))
}

/// Checks P3 for two consecutive versions of a task's status.
pub fn goes_back(old: &TaskStatus, new: &TaskStatus) -> Option<Breach> {
    let text = || {
        let (before, after) = ((old.attempt, old.phase.as_str()), (new.attempt, new.phase.as_str()));
        format!("the status of {:?} went from {before:?} to {after:?}", new.task)
    };
    (old.node == new.node && !status_moves_forward(old, new)).then(|| Breach::of("P3", text()))
}

/// Returns whether the `stored` version is the write acknowledged as `index`, or a later one.
pub fn covers(held: Option<Version>, index: Hlc) -> bool {
    held.is_some_and(|(removed, stamp)| removed || stamp.hlc >= index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::{NodeId, ServiceId};
    use peer_model::record::Term;

    fn at(hlc: u64) -> Version {
        (false, Stamp { term: Term::ZERO, hlc: Hlc(hlc), author: NodeId::from_u128(1) })
    }

    #[test]
    fn hybrid_time_is_bounded() {
        let breach = |ms, furthest| {
            let stamp = Stamp { hlc: Hlc::new(Wall(ms), 7), ..at(0).1 };
            runs_ahead(&Key::Cluster, stamp, Wall(furthest)).map(|b| b.law)
        };
        assert_eq!(breach(1_000, 1_000), None);
        assert_eq!(breach(1_001, 1_000), Some("S6"));
    }

    #[test]
    fn what_was_removed_stays_so_also_when_its_tombstone_is_gone() {
        let key = Key::Service(ServiceId::from_u128(1));
        let law = |breach: Option<Breach>| breach.map(|b| b.law);
        let removed = |_: &Key| Some(at(2).1);
        let mut versions = Versions::default();
        assert_eq!(law(versions.see(&key, at(1), false)), None);
        assert_eq!(law(versions.lost(|_| false, |_| None, |_| true)), Some("S2"), "it was not removed");
        assert_eq!(law(versions.see(&key, at(2), true)), None);
        assert_eq!(law(versions.lost(|_| false, removed, |_| false)), Some("S4"), "too early");
        assert_eq!(law(versions.lost(|_| false, removed, |_| true)), None);
        assert!(versions.is_empty());
        assert_eq!(law(versions.see(&key, at(1), false)), Some("S4"), "the deleted version reappeared");
        assert_eq!(law(versions.see(&key, at(3), false)), None, "created again");
    }

    #[test]
    fn a_tombstone_goes_by_its_own_age_and_not_by_that_of_a_later_one() {
        let key = Key::Service(ServiceId::from_u128(1));
        let is_old = |stamp: Stamp| stamp.hlc <= Hlc(1);
        let mut versions = Versions::default();
        assert!(versions.see(&key, at(1), true).is_none());
        assert!(versions.is_gone(&key, Some(at(3).1), is_old).is_none());
        assert!(
            versions.see(&key, at(2), false).is_none(),
            "the key was created again in between, and that write arrives late"
        );
        assert!(versions.is_gone(&key, Some(at(3).1), is_old).is_some(), "too early for the later one");
    }
}
