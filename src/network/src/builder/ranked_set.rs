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
        let best = self.best();
        let count = self.counts.get(&(rank, value)).copied().unwrap_or(0);
        let mut changes = Vec::new();
        if is_added {
            if best.is_some_and(|best| rank < best) {
                changes.extend(self.winners().map(|old| (old, false)));
            }
            changes.extend(
                (count == 0 && best.is_none_or(|best| rank <= best)).then_some((value, true)),
            );
            self.counts.insert((rank, value), count + 1);
        } else if count > 1 {
            self.counts.insert((rank, value), count - 1);
        } else if self.counts.remove(&(rank, value)).is_some() && best == Some(rank) {
            changes.push((value, false));
            if self.best() != best {
                changes.extend(self.winners().map(|new| (new, true)));
            }
        }
        changes
    }
}
