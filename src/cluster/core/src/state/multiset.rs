//! An ordered set that counts how often each value was inserted.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// An ordered multiset.
#[derive(Debug)]
pub struct Multiset<T> {
    /// The number of occurrences of each value. It is never 0.
    counts: BTreeMap<T, usize>,
}

impl<T> Default for Multiset<T> {
    fn default() -> Self {
        Self {
            counts: BTreeMap::new(),
        }
    }
}

impl<T: Ord> Multiset<T> {
    /// Adds one occurrence of `value`. Returns true if it is the first one.
    pub fn insert(&mut self, value: T) -> bool {
        let count = self.counts.entry(value).or_insert(0);
        *count += 1;
        *count == 1
    }

    /// Removes one occurrence of `value`, if there is one. Returns true if it was the last one.
    pub fn remove(&mut self, value: T) -> bool {
        let Entry::Occupied(mut entry) = self.counts.entry(value) else {
            return false;
        };

        *entry.get_mut() -= 1;
        let was_last = *entry.get() == 0;
        if was_last {
            entry.remove();
        }
        was_last
    }

    /// Iterates over the distinct values.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.counts.keys()
    }

    /// Iterates over the distinct values from `first` on, each with its count.
    pub fn counts_from(&self, first: T) -> impl Iterator<Item = (&T, usize)> {
        self.counts
            .range(first..)
            .map(|(value, count)| (value, *count))
    }
}
