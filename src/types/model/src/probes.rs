//! Coverage probes in the sans-IO crates.
//!
//! A probe marks the branch that a bug fix added. The regression plan of that bug names the probe,
//! so a test can tell whether the plan still reaches the fix.
//!
//! In a build without debug assertions, [`hit`] does nothing.

use std::cell::RefCell;
use std::collections::BTreeMap;

thread_local! {
    /// The hit counts by probe name. One simulated run uses one thread.
    static HITS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// Whether this build counts hits. It guards a condition that only a probe needs.
pub const ENABLED: bool = cfg!(debug_assertions);

/// Records that this thread has reached the probe `name`.
#[inline]
pub fn hit(name: &'static str) {
    if ENABLED {
        HITS.with_borrow_mut(|hits| *hits.entry(name).or_default() += 1);
    }
}

/// Returns the hit counts of this thread by probe name, and resets them.
pub fn take_hits() -> BTreeMap<&'static str, u64> {
    HITS.take()
}
