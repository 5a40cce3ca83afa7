//! A set in which only the values with the lowest rank count.

use std::collections::BTreeMap;

/// A multiset of ranked values. The *winners* are the values with the lowest rank.
#[derive(Debug)]
pub struct RankedSet<R, V> {
    counts: BTreeMap<(R, V), u32>,
}

impl<R, V> Default for RankedSet<R, V> {
    fn default() -> Self {
        Self {
            counts: BTreeMap::new(),
        }
    }
}

impl<R: Ord + Copy, V: Ord + Copy> RankedSet<R, V> {
    /// Returns the lowest rank, or `None` if the set is empty.
    pub fn best(&self) -> Option<R> {
        self.counts.first_key_value().map(|((rank, _), _)| *rank)
    }

    /// Iterates over the winners in order.
    pub fn winners(&self) -> impl Iterator<Item = V> {
        let best = self.best();
        self.counts
            .keys()
            .take_while(move |(rank, _)| Some(*rank) == best)
            .map(|(_, value)| *value)
    }

    /// Returns true if `value` is a winner.
    pub fn is_winner(&self, value: V) -> bool {
        self.best()
            .is_some_and(|best| self.counts.contains_key(&(best, value)))
    }

    /// Adds or removes one occurrence. Returns the values that have become winners (true) or have
    /// ceased to be winners (false).
    pub fn update(&mut self, rank: R, value: V, is_added: bool) -> Vec<(V, bool)> {
        if is_added {
            self.add(rank, value)
        } else {
            self.remove(rank, value)
        }
    }

    fn add(&mut self, rank: R, value: V) -> Vec<(V, bool)> {
        let best = self.best();
        let mut changes = Vec::new();

        // A better rank displaces all winners.
        if best.is_some_and(|best| rank < best) {
            changes.extend(self.winners().map(|old| (old, false)));
        }

        let count = self.counts.entry((rank, value)).or_insert(0);
        *count += 1;
        if *count == 1 && best.is_none_or(|best| rank <= best) {
            changes.push((value, true));
        }

        changes
    }

    fn remove(&mut self, rank: R, value: V) -> Vec<(V, bool)> {
        let Some(count) = self.counts.get_mut(&(rank, value)) else {
            return Vec::new();
        };
        if *count > 1 {
            *count -= 1;
            return Vec::new();
        }

        let was_winner = self.best() == Some(rank);
        self.counts.remove(&(rank, value));
        if !was_winner {
            return Vec::new();
        }

        // If it was the last winner, the values of the next rank take its place.
        let mut changes = vec![(value, false)];
        if self.best() != Some(rank) {
            changes.extend(self.winners().map(|new| (new, true)));
        }
        changes
    }
}
