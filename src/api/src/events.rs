//! In-memory log of the recent cluster events that this node observed.
//!
//! The core's `EventRecorder` produces the events. `/events` and the dashboard read them, and `peer
//! events` and `peer top` use `/events`.
//!
//! Invariants: the log is bounded, a listener never slows down the agent, and a slow listener
//! receives the number of events that it missed.

use peer_core::cluster_events::Happening;
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::watch;

/// Number of events retained. Each takes about 400 bytes.
pub const MAX_KEPT: usize = 2_048;
/// Maximum number of events in one batch.
const MAX_BATCH: usize = 256;

/// A cluster event with a unique timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterEvent {
    /// Nanoseconds since the Unix epoch. Strictly increasing on this node, so it identifies the
    /// event.
    pub time_nano: u64,
    /// The event as the core reported it.
    pub happening: Happening,
}

impl ClusterEvent {
    /// Returns the event as Docker's `Message`.
    pub fn json(&self) -> Value {
        let Happening { kind, action, id, attributes, .. } = &self.happening;
        message(kind.as_str(), action, id, &json!(attributes), self.time_nano)
    }
}

fn message(kind: &str, action: &str, id: &str, attributes: &Value, time_nano: u64) -> Value {
    json!({
        "Type": kind,
        "Action": action,
        "Actor": { "ID": id, "Attributes": attributes },
        "scope": "swarm",
        "time": time_nano / 1_000_000_000,
        "timeNano": time_nano,
    })
}

/// Handle to the event log. Clones are cheap and share the same log.
#[derive(Clone, Default)]
pub struct Events(Arc<Inner>);

#[derive(Default)]
struct Inner {
    kept: Mutex<Kept>,
    /// Publishes the total number of events, which wakes the listeners.
    count: watch::Sender<u64>,
}

#[derive(Default)]
struct Kept {
    events: VecDeque<Arc<ClusterEvent>>,
    /// The total number of events ever added.
    count: u64,
    last_nano: u64,
}

impl Kept {
    /// Returns the sequence number of the oldest retained event.
    fn first(&self) -> u64 {
        self.count - self.events.len() as u64
    }
}

/// The next events for one listener.
#[derive(Debug, Default)]
pub struct Batch {
    /// The number of earlier events that were evicted before the listener read them.
    pub lost: u64,
    /// The events, oldest first.
    pub events: Vec<Arc<ClusterEvent>>,
}

impl Batch {
    /// Returns the events that pass `filter` as Docker messages. If events were lost, a `lost`
    /// message comes first.
    pub fn messages(&self, takes: impl Fn(&ClusterEvent) -> bool) -> Vec<Value> {
        let at = self.events.first().map_or(0, |event| event.time_nano.saturating_sub(1));
        let lost =
            (self.lost > 0).then(|| message("events", "lost", "", &json!({ "count": self.lost.to_string() }), at));
        let events = self.events.iter().filter(|event| takes(event)).map(|event| event.json());
        lost.into_iter().chain(events).collect()
    }
}

impl Events {
    /// Appends events and wakes the listeners. Evicts the oldest events when the log is full.
    pub fn add(&self, happened: impl IntoIterator<Item = Happening>) {
        let mut kept = self.0.kept.lock().unwrap_or_else(PoisonError::into_inner);
        let before = kept.count;
        for happening in happened {
            // The wall clock has millisecond resolution and can go backwards.
            let time_nano = happening.at.0.saturating_mul(1_000_000).max(kept.last_nano + 1);
            kept.last_nano = time_nano;
            kept.count += 1;
            if kept.events.len() == MAX_KEPT {
                kept.events.pop_front();
            }
            kept.events.push_back(Arc::new(ClusterEvent { time_nano, happening }));
        }
        if kept.count > before {
            self.0.count.send_replace(kept.count);
        }
    }

    /// Returns a listener for future events.
    pub fn listen(&self) -> Listener {
        let next = self.0.kept.lock().unwrap_or_else(PoisonError::into_inner).count;
        Listener { events: self.clone(), next, count: self.0.count.subscribe() }
    }

    /// Returns a listener that starts with the retained events at or after `nano`.
    pub fn listen_since(&self, nano: u64) -> Listener {
        let kept = self.0.kept.lock().unwrap_or_else(PoisonError::into_inner);
        let earlier = kept.events.partition_point(|event| event.time_nano < nano);
        let next = kept.first() + earlier as u64;
        Listener { events: self.clone(), next, count: self.0.count.subscribe() }
    }

    /// Returns a listener that starts with the last `count` retained events.
    pub fn listen_after(&self, count: u64) -> Listener {
        let kept = self.0.kept.lock().unwrap_or_else(PoisonError::into_inner);
        let next = kept.count.saturating_sub(count).max(kept.first());
        Listener { events: self.clone(), next, count: self.0.count.subscribe() }
    }
}

/// A read position in an [`EventLog`].
pub struct Listener {
    events: Events,
    /// The sequence number of the next event to read.
    next: u64,
    count: watch::Receiver<u64>,
}

impl Listener {
    /// Returns the next batch without waiting. It may be empty.
    pub fn take(&mut self) -> Batch {
        let kept = self.events.0.kept.lock().unwrap_or_else(PoisonError::into_inner);
        let lost = kept.first().saturating_sub(self.next);
        let from = (self.next + lost - kept.first()) as usize;
        let events: Vec<_> = kept.events.iter().skip(from).take(MAX_BATCH).cloned().collect();
        self.next += lost + events.len() as u64;
        Batch { lost, events }
    }

    /// Waits for at least one event and returns the next batch.
    pub async fn next(&mut self) -> Batch {
        loop {
            self.count.borrow_and_update();
            let batch = self.take();
            if !batch.events.is_empty() {
                return batch;
            }
            // This cannot fail, because `self.events` owns the sender.
            if self.count.changed().await.is_err() {
                return batch;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_core::cluster_events::Kind;
    use peer_model::time::Wall;
    use std::collections::BTreeMap;

    fn happening(at: u64) -> Happening {
        Happening { at: Wall(at), kind: Kind::Node, action: "update", id: at.to_string(), attributes: BTreeMap::new() }
    }

    fn ids(batch: &Batch) -> Vec<&str> {
        batch.events.iter().map(|event| event.happening.id.as_str()).collect()
    }

    #[tokio::test]
    async fn a_listener_hears_what_comes_and_one_that_looks_back_what_was() {
        let events = Events::default();
        events.add([happening(1), happening(2)]);
        let (mut from_now, mut since, mut last) =
            (events.listen(), events.listen_since(2_000_000), events.listen_after(1));
        assert_eq!(ids(&since.next().await), ["2"]);
        assert_eq!(ids(&last.take()), ["2"]);
        assert!(from_now.take().events.is_empty());
        let later = tokio::spawn({
            let events = events.clone();
            async move { events.add([happening(3)]) }
        });
        assert_eq!(ids(&from_now.next().await), ["3"]);
        later.await.unwrap();
        assert_eq!(ids(&since.next().await), ["3"]);
    }

    #[test]
    fn who_is_too_slow_is_told_how_many_went_by() {
        let events = Events::default();
        let mut slow = events.listen();
        for n in 0..MAX_KEPT as u64 + 10 {
            events.add([happening(n)]);
        }
        let batch = slow.take();
        assert_eq!((batch.lost, batch.events.len(), ids(&batch)[0]), (10, MAX_BATCH, "10"));
        let messages = batch.messages(|_| true);
        assert_eq!(
            (&messages[0]["Action"], &messages[0]["Actor"]["Attributes"]["count"]),
            (&json!("lost"), &json!("10"))
        );
        assert_eq!(slow.take().lost, 0);
    }

    #[test]
    fn times_rise_even_if_the_clock_does_not() {
        let events = Events::default();
        events.add([happening(5), happening(5), happening(4)]);
        let times: Vec<u64> = events.listen_after(9).take().events.iter().map(|event| event.time_nano).collect();
        assert_eq!(times, [5_000_000, 5_000_001, 5_000_002]);
    }
}
