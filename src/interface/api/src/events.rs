//! In-memory log of the recent cluster events that this node observed.
//!
//! The core's `EventRecorder` produces the events. The dashboard and the `/events` endpoint read
//! them. `peer events` uses that endpoint.
//!
//! Invariants: the log is bounded, a listener never slows down the agent, and a slow listener
//! receives the number of events that it missed. A listener that starts at an evicted event is
//! notified too.

use parking_lot::{Mutex, MutexGuard};
use peer_api_types::{Actor, Event, Scope, StringMap};
use peer_core::cluster_events::ClusterEvent;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::watch;

/// Number of events retained. Each takes about 400 bytes.
pub const MAX_RETAINED_EVENTS: usize = 2_048;
/// Maximum number of events in one batch.
const MAX_BATCH: usize = 256;

/// A cluster event with a unique timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedEvent {
    /// Nanoseconds since the Unix epoch. Strictly increasing on this node, so it identifies the
    /// event.
    pub time_nano: u64,
    /// The event as the core reported it.
    pub cluster_event: ClusterEvent,
}

impl RecordedEvent {
    /// Returns the event in the format of Docker's `/events`.
    fn to_api(&self) -> Event {
        let ClusterEvent {
            kind,
            action,
            id,
            attributes,
            ..
        } = &self.cluster_event;
        let attributes = attributes
            .iter()
            .map(|(key, value)| ((*key).to_owned(), value.clone()))
            .collect();
        let actor = Actor {
            id: id.clone(),
            attributes,
        };

        message(kind.as_str(), action, actor, self.time_nano)
    }
}

fn message(kind: &str, action: &str, actor: Actor, time_nano: u64) -> Event {
    Event {
        kind: kind.into(),
        action: action.to_owned(),
        actor,
        scope: Scope::Swarm,
        time: time_nano / 1_000_000_000,
        time_nano,
        ..Event::default()
    }
}

/// Handle to the event log. Clones are cheap and share the same log.
#[derive(Clone, Default)]
pub struct EventLog(Arc<Inner>);

#[derive(Default)]
struct Inner {
    buffer: Mutex<EventBuffer>,
    /// Publishes the total number of events, which wakes the listeners.
    count: watch::Sender<u64>,
}

#[derive(Default)]
struct EventBuffer {
    events: VecDeque<Arc<RecordedEvent>>,
    /// The total number of events ever added.
    count: u64,
    last_nano: u64,
    /// The timestamp of the newest evicted event.
    evicted_nano: Option<u64>,
}

impl EventBuffer {
    /// Returns the sequence number of the oldest retained event.
    fn first_sequence(&self) -> u64 {
        self.count - self.events.len() as u64
    }

    /// Appends an event with a unique timestamp. Evicts the oldest event if the buffer is full.
    fn push(&mut self, cluster_event: ClusterEvent) {
        // The wall clock has millisecond resolution and can go backwards.
        let wall_nano = cluster_event.at.0.saturating_mul(1_000_000);
        let time_nano = wall_nano.max(self.last_nano + 1);
        self.last_nano = time_nano;
        self.count += 1;

        if self.events.len() == MAX_RETAINED_EVENTS {
            let evicted = self.events.pop_front();
            self.evicted_nano = evicted.map(|event| event.time_nano);
        }
        self.events.push_back(Arc::new(RecordedEvent {
            time_nano,
            cluster_event,
        }));
    }
}

/// The next events for one listener.
#[derive(Debug, Default)]
pub struct EventBatch {
    /// The number of earlier events that were evicted before the listener read them.
    pub lost: u64,
    /// True if an unknown number of requested events were evicted before the listener started.
    pub is_truncated: bool,
    /// The events, oldest first.
    pub events: Vec<Arc<RecordedEvent>>,
}

impl EventBatch {
    /// Returns the events that pass `filter` as Docker messages. If events were lost, a `lost`
    /// message comes first.
    pub fn messages(&self, filter: impl Fn(&RecordedEvent) -> bool) -> Vec<Event> {
        let matching = self
            .events
            .iter()
            .filter(|event| filter(event))
            .map(|event| event.to_api());

        self.lost_message().into_iter().chain(matching).collect()
    }

    /// Returns the message that reports lost events, with their number if that is known.
    fn lost_message(&self) -> Option<Event> {
        if self.lost == 0 && !self.is_truncated {
            return None;
        }

        let mut attributes = StringMap::new();
        if !self.is_truncated {
            attributes.insert("count".to_owned(), self.lost.to_string());
        }
        let actor = Actor {
            id: String::new(),
            attributes,
        };

        // The message sorts just before the first event that was not lost.
        let time_nano = self
            .events
            .first()
            .map_or(0, |event| event.time_nano.saturating_sub(1));
        Some(message("events", "lost", actor, time_nano))
    }
}

impl EventLog {
    /// Appends events and wakes the listeners. Evicts the oldest events when the log is full.
    pub fn add(&self, events: impl IntoIterator<Item = ClusterEvent>) {
        let mut buffer = self.lock();
        let count_before = buffer.count;

        for cluster_event in events {
            buffer.push(cluster_event);
        }

        if buffer.count > count_before {
            self.0.count.send_replace(buffer.count);
        }
    }

    /// Returns a listener for future events.
    pub fn listen(&self) -> EventListener {
        let next = self.lock().count;
        self.listen_at(next)
    }

    /// Returns a listener that starts with the retained events at or after `nano`.
    pub fn listen_since(&self, nano: u64) -> EventListener {
        let buffer = self.lock();
        let earlier = buffer
            .events
            .partition_point(|event| event.time_nano < nano);

        EventListener {
            is_truncated: buffer.evicted_nano.is_some_and(|evicted| evicted >= nano),
            ..self.listen_at(buffer.first_sequence() + earlier as u64)
        }
    }

    /// Returns a listener that starts with the last `count` retained events.
    pub fn listen_from_last(&self, count: u64) -> EventListener {
        let buffer = self.lock();
        let requested = buffer.count.saturating_sub(count);
        self.listen_at(requested.max(buffer.first_sequence()))
    }

    /// Returns a listener that starts at the sequence number `next`.
    fn listen_at(&self, next: u64) -> EventListener {
        EventListener {
            events: self.clone(),
            next,
            is_truncated: false,
            count: self.0.count.subscribe(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, EventBuffer> {
        self.0.buffer.lock()
    }
}

/// A read position in an [`EventLog`].
pub struct EventListener {
    events: EventLog,
    /// The sequence number of the next event to read.
    next: u64,
    /// The value of [`EventBatch::is_truncated`] for the next batch.
    is_truncated: bool,
    count: watch::Receiver<u64>,
}

impl EventListener {
    /// Returns the next batch without waiting. It may be empty.
    pub fn take(&mut self) -> EventBatch {
        let buffer = self.events.lock();
        // Skip the events that were evicted before this listener read them. `from` is then the
        // position of the next event in the buffer.
        let lost = buffer.first_sequence().saturating_sub(self.next);
        let from = (self.next + lost - buffer.first_sequence()) as usize;
        let events: Vec<_> = buffer
            .events
            .iter()
            .skip(from)
            .take(MAX_BATCH)
            .cloned()
            .collect();

        self.next += lost + events.len() as u64;
        EventBatch {
            lost,
            is_truncated: std::mem::take(&mut self.is_truncated),
            events,
        }
    }

    /// Waits for at least one event and returns the next batch.
    pub async fn next(&mut self) -> EventBatch {
        loop {
            // Mark the count as seen before reading, so that any later event ends the wait below.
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
    use peer_core::cluster_events::ClusterEventKind;
    use peer_model::time::WallTime;
    use serde_json::json;
    use std::collections::BTreeMap;

    fn cluster_event(at: u64) -> ClusterEvent {
        ClusterEvent {
            at: WallTime(at),
            kind: ClusterEventKind::Node,
            action: "update",
            id: at.to_string(),
            attributes: BTreeMap::new(),
            stack: None,
        }
    }

    fn ids(batch: &EventBatch) -> Vec<&str> {
        batch
            .events
            .iter()
            .map(|event| event.cluster_event.id.as_str())
            .collect()
    }

    #[tokio::test]
    async fn listeners_receive_new_and_retained_events() {
        let events = EventLog::default();
        events.add([cluster_event(1), cluster_event(2)]);
        let mut from_now = events.listen();
        let mut since = events.listen_since(2_000_000);
        let mut last = events.listen_from_last(1);
        assert_eq!(ids(&since.next().await), ["2"]);
        assert_eq!(ids(&last.take()), ["2"]);
        assert!(from_now.take().events.is_empty());
        let later = tokio::spawn({
            let events = events.clone();
            async move { events.add([cluster_event(3)]) }
        });
        assert_eq!(ids(&from_now.next().await), ["3"]);
        later.await.unwrap();
        assert_eq!(ids(&since.next().await), ["3"]);
    }

    #[test]
    fn slow_listener_receives_lost_count() {
        let events = EventLog::default();
        let mut slow = events.listen();
        for n in 0..MAX_RETAINED_EVENTS as u64 + 10 {
            events.add([cluster_event(n)]);
        }
        let batch = slow.take();
        assert_eq!(
            (batch.lost, batch.events.len(), ids(&batch)[0]),
            (10, MAX_BATCH, "10")
        );
        let messages = json!(batch.messages(|_| true));
        assert_eq!(
            (
                &messages[0]["Action"],
                &messages[0]["Actor"]["Attributes"]["count"]
            ),
            (&json!("lost"), &json!("10"))
        );
        assert_eq!(slow.take().lost, 0);
    }

    #[test]
    fn timestamps_increase_when_clock_does_not() {
        let events = EventLog::default();
        events.add([cluster_event(5), cluster_event(5), cluster_event(4)]);
        let times: Vec<u64> = events
            .listen_from_last(9)
            .take()
            .events
            .iter()
            .map(|event| event.time_nano)
            .collect();
        assert_eq!(times, [5_000_000, 5_000_001, 5_000_002]);
    }
}
