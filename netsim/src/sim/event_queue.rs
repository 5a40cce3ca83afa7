//! Event queue ordered by true time. Events with the same time keep their insertion order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// Events due within this delay use a separate heap. Most processed events are short-term, while
/// most queued events (planned faults, timeouts) are far in the future, so that heap stays small
/// and fast.
const SOON_US: u64 = 250_000;

/// Min-heap of (sort key, index into `events`). The key has the time in its high 64 bits and the
/// insertion number in its low 64 bits.
type Heap = BinaryHeap<Reverse<(u128, usize)>>;

/// A queue of future events. All times are in microseconds.
pub struct EventQueue<E> {
    soon: Heap,
    later: Heap,
    /// Events are stored outside the heaps, so that reordering a heap does not move them.
    events: Vec<Option<E>>,
    /// The indexes in `events` to which no heap refers.
    vacant: Vec<usize>,
    /// Number of events ever scheduled. It orders the events that have the same time.
    count: u64,
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        Self {
            soon: Heap::new(),
            later: Heap::new(),
            events: Vec::new(),
            vacant: Vec::new(),
            count: 0,
        }
    }
}

impl<E> EventQueue<E> {
    /// Schedules `event` for the time `now + after`.
    #[inline]
    pub fn push(&mut self, now: u64, after: u64, event: E) {
        let index = self.reserve(now, after);
        self.events[index] = Some(event);
    }

    /// Adds a heap entry for the time `now + after`. Returns the index at which to store its event.
    fn reserve(&mut self, now: u64, after: u64) -> usize {
        let index = match self.vacant.pop() {
            Some(index) => index,
            None => {
                self.events.push(None);
                self.events.len() - 1
            }
        };

        self.count += 1;
        let order = u128::from(now + after) << 64 | u128::from(self.count);
        let heap = if after < SOON_US {
            &mut self.soon
        } else {
            &mut self.later
        };
        heap.push(Reverse((order, index)));

        index
    }

    /// Removes and returns the next event and its time, unless it is due after `end`.
    #[inline]
    pub fn pop_until(&mut self, end: u64) -> Option<(u64, E)> {
        loop {
            // The entries are reversed, so the greater one is earlier. An empty heap is the least.
            let heap = if self.soon.peek() > self.later.peek() {
                &mut self.soon
            } else {
                &mut self.later
            };

            let &Reverse((order, index)) = heap.peek()?;
            let at = (order >> 64) as u64;
            if at > end {
                return None;
            }

            heap.pop();
            self.vacant.push(index);

            // A cancelled event has left its heap entry behind.
            if let Some(event) = self.events[index].take() {
                return Some((at, event));
            }
        }
    }

    /// Removes and returns every queued event for which `should_cancel` returns true.
    pub fn cancel(&mut self, should_cancel: impl Fn(&E) -> bool) -> Vec<E> {
        let mut cancelled = Vec::new();
        for slot in &mut self.events {
            if slot.as_ref().is_some_and(&should_cancel) {
                cancelled.extend(slot.take());
            }
        }
        cancelled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_pop_in_time_then_insertion_order_across_both_heaps() {
        let mut queue = EventQueue::default();
        queue.push(0, SOON_US + 1, "last");
        queue.push(0, SOON_US, "second");
        queue.push(0, 7, "void");
        queue.push(0, 5, "first");
        assert_eq!(queue.pop_until(4), None);
        assert_eq!(queue.pop_until(5), Some((5, "first")));
        queue.cancel(|event| *event == "void");
        queue.push(5, SOON_US - 5, "third");
        let rest: Vec<_> = std::iter::from_fn(|| queue.pop_until(u64::MAX)).collect();
        assert_eq!(
            rest,
            [
                (SOON_US, "second"),
                (SOON_US, "third"),
                (SOON_US + 1, "last")
            ]
        );
    }
}
