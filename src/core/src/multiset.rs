//! An ordered set that counts how often each value was inserted.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// An ordered multiset.
#[derive(Debug)]
pub struct Multiset<T>(BTreeMap<T, usize>);

impl<T> Default for Multiset<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Ord> Multiset<T> {
    /// Adds or removes one occurrence of `value`. Returns true if that occurrence is the first or
    /// the last.
    pub fn update(&mut self, value: T, is_added: bool) -> bool {
        match self.0.entry(value) {
            Entry::Vacant(entry) if is_added => _ = entry.insert(1),
            Entry::Vacant(_) => return false,
            Entry::Occupied(entry) if !is_added && *entry.get() == 1 => _ = entry.remove(),
            Entry::Occupied(mut entry) => {
                *entry.get_mut() = if is_added {
                    entry.get() + 1
                } else {
                    entry.get() - 1
                };
                return false;
            }
        }
        true
    }

    /// Iterates over the distinct values.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.0.keys()
    }

    /// Iterates over the distinct values from `first` on, each with its count.
    pub fn counts_from(&self, first: T) -> impl Iterator<Item = (&T, usize)> {
        self.0.range(first..).map(|(value, count)| (value, *count))
    }
}
