//! Watcher that keeps the core's view of the engine and its containers current.
//!
//! The watcher always lists all of this node's containers. A change notification from the driver
//! only triggers a new list, and a periodic list covers lost notifications. An engine that hangs,
//! restarts or disappears is reported once as unreachable, and is then polled. When the engine
//! recovers, the watcher sends `Reachable` immediately followed by `Observed`. It repeats
//! `Reachable` alone if a reload of the engine's configuration changes `live-restore`.
//!
//! The leader replaces the tasks of an unreachable engine, so load must not look like an outage.
//! The timeouts grow with the duration of the last list, and they do not count time in which this
//! process was waiting for a CPU.
//!
//! `live-restore` is the engine's setting that keeps containers running while it restarts.

use super::processes::ProcessWatcher;
use super::runner::Shared;
use super::{ChangeStream, Engine};
use futures_util::StreamExt;
use peer_io_util::clock::aligned_interval;
use peer_model::backoff::Backoff;
use peer_model::engine::{EngineEvent, EngineInfo, LastListing, ObservedContainer, OpError, OpId};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the second ping. This timeout is longer, so that tasks are not rescheduled merely
/// because the engine is slow on a busy machine. A refused connection still fails immediately.
const SECOND_PING_TIMEOUT: Duration = Duration::from_secs(6);
const LIST_INTERVAL: Duration = Duration::from_secs(10);
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// A list or a second ping may also take this multiple of the last successful list's duration.
const SLOW_ENGINE_MARGIN: u32 = 4;
/// The longest timeout. It also applies to the first calls of a connection, when the engine's speed
/// is not known yet.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeouts elapse in steps of this length. A step that ends late still counts as one step.
const TIMEOUT_STEP: Duration = Duration::from_millis(100);
/// Minimum delay between a change notification and the list. The delay grows with the duration of a
/// list, so that listing remains a small part of the engine's load.
const MIN_DEBOUNCE: Duration = Duration::from_millis(25);
const MAX_DEBOUNCE: Duration = Duration::from_millis(500);
/// A completed start triggers a list no sooner than this after the previous list began. This limits
/// the lists caused by many starts.
const MIN_LIST_GAP_AFTER_START: Duration = Duration::from_millis(100);
const RETRY_BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(100),
    max: Duration::from_secs(1),
};
/// How many lists may be discarded as stale before the watcher holds back operation results for the
/// duration of a list.
const OPTIMISTIC_LIST_ATTEMPTS: u32 = 2;

/// Lists the containers and monitors the reachability of one engine.
pub(super) struct Watcher<E> {
    shared: Arc<Shared<E>>,
    list_requests: mpsc::UnboundedReceiver<OpId>,
    /// `List` operations that the next list completes.
    pending_lists: Vec<OpId>,
    last_listing: LastListing,
    processes: ProcessWatcher,
    /// The contents of the last `Reachable` event.
    info: EngineInfo,
    /// When the last list began.
    last_list_at: Instant,
    /// The duration of the last successful list.
    last_list_duration: Duration,
}

impl<E: Engine> Watcher<E> {
    /// Creates a watcher. `list_requests` delivers the core's `List` operations.
    pub fn new(shared: Arc<Shared<E>>, list_requests: mpsc::UnboundedReceiver<OpId>) -> Self {
        Self {
            processes: ProcessWatcher::new(shared.events.clone()),
            shared,
            list_requests,
            pending_lists: Vec::new(),
            info: EngineInfo::default(),
            last_listing: LastListing::default(),
            last_list_at: Instant::now(),
            last_list_duration: Duration::ZERO,
        }
    }

    /// Runs until the future is dropped.
    pub async fn run(mut self) {
        loop {
            let changes = self.connect().await;
            let reason = self.monitor(changes).await;
            self.report_down(reason).await;
        }
    }

    /// Retries until the engine responds, and returns its change notifications.
    async fn connect(&mut self) -> ChangeStream {
        let mut delays = RETRY_BACKOFF.delays();
        loop {
            match self.try_connect().await {
                Ok(changes) => return changes,
                Err(error) => self.report_down(outage_reason(error)).await,
            }

            self.back_off(delays.next_delay()).await;
        }
    }

    async fn try_connect(&mut self) -> Result<ChangeStream, OpError> {
        // The ping detects a hung engine early. `info` cannot, because it runs programs, and takes
        // seconds on a busy machine.
        self.check_alive().await?;
        let info = with_timeout(MAX_TIMEOUT, self.shared.engine.info()).await?;

        // Subscribe before the list, so that no change falls between the two.
        let changes = self.shared.engine.changes(self.shared.owner);
        self.publish(Some(info), MAX_TIMEOUT).await?;
        Ok(changes)
    }

    /// Reports the engine as unreachable, once per outage, and fails the pending `List` operations.
    async fn report_down(&mut self, reason: String) {
        if self.shared.down_reason().is_none() {
            self.shared.set_down(Some(reason.clone()));
            self.send(EngineEvent::Unreachable(reason.clone())).await;
        }

        for op in std::mem::take(&mut self.pending_lists) {
            let result = Err(OpError::Unreachable(reason.clone()));
            self.send(EngineEvent::Done { op, result }).await;
        }
    }

    /// Sleeps for `backoff`. Meanwhile, fails incoming `List` operations as unreachable.
    async fn back_off(&mut self, backoff: Duration) {
        let deadline = Instant::now() + backoff;
        loop {
            tokio::select! {
                () = sleep_until(deadline) => return,
                Some(op) = self.list_requests.recv() => {
                    self.pending_lists.push(op);
                    self.report_down(self.shared.down_reason().unwrap_or_default()).await;
                }
            }
        }
    }

    /// Watches the engine until it becomes unreachable, and returns the reason.
    async fn monitor(&mut self, mut changes: ChangeStream) -> String {
        let mut ping = aligned_interval(PING_INTERVAL);
        // The time of the next list, which the first branch runs. Other branches make it earlier.
        let mut list_at = Instant::now() + LIST_INTERVAL;
        let mut resubscribe_delays = RETRY_BACKOFF.delays();
        let mut reloads = self.shared.engine.live_restore_changes().fuse();

        loop {
            let debounce = (self.last_list_duration * 2).clamp(MIN_DEBOUNCE, MAX_DEBOUNCE);
            let result = tokio::select! {
                () = sleep_until(list_at) => {
                    list_at = Instant::now() + LIST_INTERVAL;
                    self.publish_with_retry().await
                }
                notification = changes.next() => {
                    list_at = list_at.min(Instant::now() + debounce);
                    if matches!(notification, Some(Ok(()))) {
                        resubscribe_delays.reset();
                        Ok(())
                    } else {
                        // The stream broke. The engine may be down, or may have sent an unparsable
                        // event.
                        let alive = self.check_alive().await;
                        changes = self.resubscribe(resubscribe_delays.next_delay());
                        reloads = self.shared.engine.live_restore_changes().fuse();
                        alive
                    }
                }
                Some(is_enabled) = reloads.next() => {
                    self.report_live_restore(is_enabled).await;
                    Ok(())
                }
                Some(op) = self.list_requests.recv() => {
                    self.pending_lists.push(op);
                    list_at = Instant::now();
                    Ok(())
                }
                // A start operation has completed, so a container may now be running.
                () = self.shared.started.notified() => {
                    let earliest = self.last_list_at + debounce.max(MIN_LIST_GAP_AFTER_START);
                    list_at = list_at.min(Instant::now().max(earliest));
                    Ok(())
                }
                () = self.shared.check_needed.notified() => self.check_alive().await,
                _ = ping.tick() => self.check_alive().await,
            };

            if let Err(error) = result {
                return outage_reason(error);
            }
        }
    }

    /// Reports the engine's `live-restore` setting, if it has changed.
    async fn report_live_restore(&mut self, is_enabled: bool) {
        if self.info.has_live_restore == is_enabled {
            return;
        }

        self.info.has_live_restore = is_enabled;
        self.send(EngineEvent::Reachable(self.info.clone())).await;
    }

    /// Resubscribes after `backoff`. The new stream starts with a change notification, which covers
    /// any missed changes.
    fn resubscribe(&self, backoff: Duration) -> ChangeStream {
        let shared = self.shared.clone();
        let opened = async move {
            sleep(backoff).await;
            let changes = shared.engine.changes(shared.owner);
            futures_util::stream::once(async { Ok(()) }).chain(changes)
        };
        futures_util::stream::once(opened).flatten().boxed()
    }

    /// Pings the engine. Fails only after two consecutive failures.
    async fn check_alive(&self) -> Result<(), OpError> {
        let first_ping = with_timeout(PING_TIMEOUT, self.shared.engine.ping()).await;
        if first_ping.is_ok() {
            return Ok(());
        }

        sleep(RETRY_BACKOFF.first).await;
        let limit = self.extend_if_slow(SECOND_PING_TIMEOUT);
        with_timeout(limit, self.shared.engine.ping()).await
    }

    /// Raises a time limit in proportion to the duration of the last list.
    fn extend_if_slow(&self, limit: Duration) -> Duration {
        let extended = self.last_list_duration * SLOW_ENGINE_MARGIN;
        extended.min(MAX_TIMEOUT).max(limit)
    }

    /// Lists the containers and reports them. Fails only after two consecutive failures.
    async fn publish_with_retry(&mut self) -> Result<(), OpError> {
        if self.publish(None, LIST_TIMEOUT).await.is_ok() {
            return Ok(());
        }

        sleep(RETRY_BACKOFF.first).await;
        self.publish(None, LIST_TIMEOUT).await
    }

    /// Lists the containers and reports them. With `info`, first reports that the engine is
    /// reachable. Each list may take `limit`, or longer if the previous list was slow.
    async fn publish(&mut self, info: Option<EngineInfo>, limit: Duration) -> Result<(), OpError> {
        while let Ok(op) = self.list_requests.try_recv() {
            self.pending_lists.push(op);
        }

        let shared = self.shared.clone();
        for _ in 0..OPTIMISTIC_LIST_ATTEMPTS {
            let before = *shared.completed_ops.lock().await;
            let containers = self.list(limit).await?;

            // If an operation completed during the list, the result may be stale. Otherwise, the
            // lock keeps all results back until the list is delivered.
            let completed_ops = shared.completed_ops.lock().await;
            if *completed_ops == before {
                self.deliver(info, containers).await;
                return Ok(());
            }
        }

        // Operations keep completing, so their results now wait for the whole list.
        let _completed_ops = shared.completed_ops.lock().await;
        let containers = self.list(limit).await?;
        self.deliver(info, containers).await;
        Ok(())
    }

    async fn list(&mut self, limit: Duration) -> Result<Vec<ObservedContainer>, OpError> {
        self.last_list_at = Instant::now();
        let limit = self.extend_if_slow(limit);
        let containers = with_timeout(limit, self.shared.engine.list(self.shared.owner)).await?;
        self.last_list_duration = self.last_list_at.elapsed();
        Ok(containers)
    }

    /// Sends a list to the core, and completes the pending `List` operations.
    async fn deliver(&mut self, info: Option<EngineInfo>, containers: Vec<ObservedContainer>) {
        self.processes.update(&containers);

        // The difference is computed here, so that the agent's event loop handles only the changes.
        let needs_full_list = info.is_some() || !self.pending_lists.is_empty();
        let event = if needs_full_list {
            // The next difference is relative to this list.
            self.last_listing.replace(containers.iter().cloned());
            EngineEvent::Observed(containers)
        } else {
            EngineEvent::Changed(self.last_listing.replace(containers))
        };

        if let Some(info) = info {
            self.info = info.clone();
            self.shared.set_down(None);
            self.send(EngineEvent::Reachable(info)).await;
        }
        self.send(event).await;

        for op in std::mem::take(&mut self.pending_lists) {
            self.send(EngineEvent::Done { op, result: Ok(()) }).await;
        }
    }

    async fn send(&self, event: EngineEvent) {
        // Fails only if the agent has exited. The token then cancels this task too.
        let _ = self.shared.events.send(event).await;
    }
}

/// Runs `call` for at most `limit`, which is counted in steps of [`TIMEOUT_STEP`].
async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, OpError>>,
) -> Result<T, OpError> {
    let mut call = std::pin::pin!(call);
    for _ in 0..limit.as_millis().div_ceil(TIMEOUT_STEP.as_millis()) {
        if let Ok(result) = timeout(TIMEOUT_STEP, &mut call).await {
            return result;
        }
    }

    Err(OpError::Unreachable(format!(
        "no response within {} s",
        limit.as_secs()
    )))
}

/// Returns the reason for an `Unreachable` event, without repeating that the engine is unreachable.
fn outage_reason(error: OpError) -> String {
    match error {
        OpError::Unreachable(reason) => reason,
        OpError::Refused(_) | OpError::Busy(_) | OpError::TimedOut(_) | OpError::PortsClosed(_) => {
            error.to_string()
        }
    }
}
