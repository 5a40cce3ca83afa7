//! Watcher that keeps the core's view of the engine and its containers current.
//!
//! It is level-triggered: an event only triggers a new list, and a periodic list covers lost
//! events. An engine that hangs, restarts or disappears is reported once as unreachable, and is
//! then polled. When it recovers, the watcher sends `Reachable` immediately followed by `Observed`.

use super::runner::Shared;
use super::{Changes, Engine};
use futures_util::StreamExt;
use peer_model::engine::{EngineEvent, EngineInfo, ObservedContainer, OpError, OpId};
use peer_runtime::clock::beat;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

const PING_EVERY: Duration = Duration::from_secs(2);
const PING_LIMIT: Duration = Duration::from_secs(2);
/// Timeout for the second ping. It is longer, so that a slow engine on a busy machine does not get
/// its tasks rescheduled. A refused connection still fails immediately.
const SECOND_PING_LIMIT: Duration = Duration::from_secs(6);
const LIST_EVERY: Duration = Duration::from_secs(10);
const LIST_LIMIT: Duration = Duration::from_secs(5);
/// Minimum delay between a change notification and the list. It grows with the duration of a list,
/// so that listing remains a small part of the engine's load.
const DEBOUNCE: Duration = Duration::from_millis(25);
const LONGEST_DEBOUNCE: Duration = Duration::from_millis(500);
/// A completed start triggers a list no sooner than this after the previous list began. This limits
/// the lists caused by many starts.
const QUIET: Duration = Duration::from_millis(100);
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// How many lists may be discarded as stale before the watcher blocks operation results while it
/// lists.
const FREE_LISTS: u32 = 2;

/// Lists the containers and monitors the reachability of one engine.
pub(super) struct Watcher<E> {
    shared: Arc<Shared<E>>,
    lists: mpsc::UnboundedReceiver<OpId>,
    /// `List` operations that the next list completes.
    waiting: Vec<OpId>,
    /// When the last list began.
    listed: Instant,
    cost: Duration,
}

impl<E: Engine> Watcher<E> {
    /// Creates a watcher. `list_requests` delivers the core's `List` operations.
    pub fn new(shared: Arc<Shared<E>>, lists: mpsc::UnboundedReceiver<OpId>) -> Self {
        Self { shared, lists, waiting: Vec::new(), listed: Instant::now(), cost: Duration::ZERO }
    }

    /// Runs until the future is dropped.
    pub async fn run(mut self) {
        loop {
            let changes = self.come_up().await;
            let why = self.follow(changes).await;
            self.declare_down(why).await;
        }
    }

    async fn come_up(&mut self) -> Changes {
        let mut pause = FIRST_PAUSE;
        loop {
            match self.try_up().await {
                Ok(changes) => return changes,
                Err(error) => self.declare_down(error.to_string()).await,
            }
            self.rest(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    async fn try_up(&mut self) -> Result<Changes, OpError> {
        let info = within(PING_LIMIT, self.shared.engine.info()).await?;
        let changes = self.shared.engine.changes(self.shared.owner);
        self.publish(Some(info)).await?;
        Ok(changes)
    }

    /// Reports the engine as unreachable, once per outage, and fails the pending `List` operations.
    async fn declare_down(&mut self, why: String) {
        let why = bare(why);
        if self.shared.down().is_none() {
            self.shared.set_down(Some(why.clone()));
            self.send(EngineEvent::Unreachable(why.clone())).await;
        }
        for op in std::mem::take(&mut self.waiting) {
            self.send(EngineEvent::Done { op, result: Err(OpError::Unreachable(why.clone())) }).await;
        }
    }

    /// Sleeps for `backoff`. Meanwhile, fails incoming `List` operations as unreachable.
    async fn rest(&mut self, pause: Duration) {
        let until = Instant::now() + pause;
        loop {
            tokio::select! {
                () = sleep_until(until) => return,
                Some(op) = self.lists.recv() => {
                    self.waiting.push(op);
                    self.declare_down(self.shared.down().unwrap_or_default()).await;
                }
            }
        }
    }

    /// Watches the engine until it becomes unreachable, and returns the reason.
    async fn follow(&mut self, mut changes: Changes) -> String {
        let mut ping = beat(PING_EVERY);
        let mut list_at = Instant::now() + LIST_EVERY;
        let mut reopen = FIRST_PAUSE;
        loop {
            let soon = (self.cost * 2).clamp(DEBOUNCE, LONGEST_DEBOUNCE);
            let trouble = tokio::select! {
                () = sleep_until(list_at) => {
                    list_at = Instant::now() + LIST_EVERY;
                    self.publish_patiently().await
                }
                hint = changes.next() => {
                    list_at = list_at.min(Instant::now() + soon);
                    if matches!(hint, Some(Ok(()))) {
                        reopen = FIRST_PAUSE;
                        Ok(())
                    } else {
                        // The stream broke. The engine may be down, or may have sent an unparsable
                        // event.
                        let alive = self.check().await;
                        changes = self.reopened(reopen);
                        reopen = (reopen * 2).min(LONGEST_PAUSE);
                        alive
                    }
                }
                Some(op) = self.lists.recv() => {
                    self.waiting.push(op);
                    list_at = Instant::now();
                    Ok(())
                }
                () = self.shared.started.notified() => {
                    list_at = list_at.min(Instant::now().max(self.listed + soon.max(QUIET)));
                    Ok(())
                }
                () = self.shared.trouble.notified() => self.check().await,
                _ = ping.tick() => self.check().await,
            };
            if let Err(error) = trouble {
                return error.to_string();
            }
        }
    }

    /// Resubscribes after `backoff`. The new stream starts with a notification, which covers any
    /// missed events.
    fn reopened(&self, pause: Duration) -> Changes {
        let shared = self.shared.clone();
        let opened = async move {
            sleep(pause).await;
            let changes = shared.engine.changes(shared.owner);
            futures_util::stream::once(async { Ok(()) }).chain(changes)
        };
        futures_util::stream::once(opened).flatten().boxed()
    }

    /// Pings the engine. Fails only after two consecutive failures.
    async fn check(&self) -> Result<(), OpError> {
        if within(PING_LIMIT, self.shared.engine.ping()).await.is_ok() {
            return Ok(());
        }
        sleep(FIRST_PAUSE).await;
        within(SECOND_PING_LIMIT, self.shared.engine.ping()).await
    }

    async fn publish_patiently(&mut self) -> Result<(), OpError> {
        if self.publish(None).await.is_ok() {
            return Ok(());
        }
        sleep(FIRST_PAUSE).await;
        self.publish(None).await
    }

    /// Lists the containers and reports them. With `info`, first reports that the engine is
    /// reachable.
    async fn publish(&mut self, info: Option<EngineInfo>) -> Result<(), OpError> {
        while let Ok(op) = self.lists.try_recv() {
            self.waiting.push(op);
        }
        let shared = self.shared.clone();
        let mut free = FREE_LISTS;
        loop {
            let mut turn = shared.settled.lock().await;
            let before = *turn;
            let containers = if free > 0 {
                drop(turn);
                let containers = self.list().await?;
                turn = shared.settled.lock().await;
                containers
            } else {
                self.list().await?
            };
            if *turn != before {
                // An operation completed during the list, so the result may be stale.
                free -= 1;
                continue;
            }
            return self.deliver(info, containers).await;
        }
    }

    async fn list(&mut self) -> Result<Vec<ObservedContainer>, OpError> {
        self.listed = Instant::now();
        let containers = within(LIST_LIMIT, self.shared.engine.list(self.shared.owner)).await;
        self.cost = self.listed.elapsed();
        containers
    }

    async fn deliver(&mut self, info: Option<EngineInfo>, containers: Vec<ObservedContainer>) -> Result<(), OpError> {
        if let Some(info) = info {
            self.shared.set_down(None);
            self.send(EngineEvent::Reachable(info)).await;
        }
        self.send(EngineEvent::Observed(containers)).await;
        for op in std::mem::take(&mut self.waiting) {
            self.send(EngineEvent::Done { op, result: Ok(()) }).await;
        }
        Ok(())
    }

    async fn send(&self, event: EngineEvent) {
        // Fails only if the agent has exited. The token then cancels this task too.
        let _ = self.shared.events.send(event).await;
    }
}

async fn within<T>(limit: Duration, call: impl Future<Output = Result<T, OpError>>) -> Result<T, OpError> {
    match timeout(limit, call).await {
        Ok(result) => result,
        Err(_) => Err(OpError::Unreachable(format!("no response within {} s", limit.as_secs()))),
    }
}

/// Removes the prefix that [`OpError`] adds, which is redundant in an `Unreachable` event.
fn bare(why: String) -> String {
    why.strip_prefix("engine unreachable: ").map_or(why.clone(), str::to_owned)
}
