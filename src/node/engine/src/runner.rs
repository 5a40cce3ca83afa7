//! Executor of the core's engine operations. Operations run concurrently, each with a timeout, and
//! never block the agent's loop.
//!
//! The core relies on one ordering guarantee: a list of containers that follows an operation's
//! `Done` event reflects that operation. See `Shared::complete` and the `watch` module.

use super::Engine;
use super::watch::Watcher;
use parking_lot::Mutex as StdMutex;
use peer_io_util::task;
use peer_model::engine::{ContainerOwner, EngineEvent, EngineOp, OpError, OpId};
use peer_model::limits::{CREATE_TIMEOUT, PULL_TIMEOUT, START_TIMEOUT};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Notify, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

/// Starts and removals share a limit, because they are the most expensive operations. Creates have
/// a separate limit, because populating volumes can take minutes.
const MAX_CONCURRENT_STARTS_AND_REMOVALS: usize = 16;
const MAX_CONCURRENT_CREATES: usize = 16;
/// Most pulls only wait for another pull of the same image. The driver limits the actual downloads.
const MAX_CONCURRENT_PULLS: usize = 256;
/// Stops mostly wait for the grace period. A separate limit keeps them from delaying starts.
const MAX_CONCURRENT_STOPS: usize = 64;
const MAX_CONCURRENT_PROBES: usize = 256;

/// Time allowed beyond an operation's own grace period or timeout.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(15);
/// How often the progress of a pull is checked. Each change becomes a replicated status.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const REMOVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Handle for submitting operations to the runner. Dropping the handle does not abort the
/// operations. To abort them, cancel the token passed to [`spawn`].
#[derive(Clone)]
pub struct EngineHandle {
    queue: mpsc::UnboundedSender<QueuedOp>,
}

struct QueuedOp {
    op: OpId,
    operation: EngineOp,
    /// The submitter's span, in which the operation logs.
    span: Span,
}

impl EngineHandle {
    /// Queues an operation without blocking. The result arrives as [`EngineEvent::Done`], unless
    /// the token is cancelled.
    ///
    /// The queue is unbounded, but the core has at most one operation in flight per task. The
    /// operation logs in the caller's tracing span.
    pub fn submit(&self, op: OpId, operation: EngineOp) {
        let span = Span::current();
        // Fails only if the runner has stopped, and then no result is expected.
        let _ = self.queue.send(QueuedOp {
            op,
            operation,
            span,
        });
    }
}

/// Starts the runner and the watcher. Both end when `stop` is cancelled.
pub fn spawn<E: Engine>(
    engine: E,
    owner: ContainerOwner,
    events: mpsc::Sender<EngineEvent>,
    stop: CancellationToken,
) -> EngineHandle {
    let shared = Arc::new(Shared {
        engine,
        owner,
        events,
        completed_ops: Mutex::new(0),
        check_needed: Notify::new(),
        started: Notify::new(),
        down_reason: StdMutex::new(None),
        limits: ConcurrencyLimits::new(),
    });

    let (queue, operations) = mpsc::unbounded_channel();
    let (list_tx, list_rx) = mpsc::unbounded_channel();
    let watcher = Watcher::new(shared.clone(), list_rx);

    task::spawn(stop.clone().run_until_cancelled_owned(watcher.run()));
    task::spawn(stop.run_until_cancelled_owned(dispatch(shared, operations, list_tx)));
    EngineHandle { queue }
}

/// State shared by the operations and the watcher of one engine.
pub(super) struct Shared<E> {
    /// The engine driver.
    pub engine: E,
    /// The cluster and node whose containers are managed.
    pub owner: ContainerOwner,
    /// The channel to the agent's loop.
    pub events: mpsc::Sender<EngineEvent>,
    /// The number of completed operations that may have changed a container. The lock is held while
    /// sending `Done` or a list, which orders those events.
    pub completed_ops: Mutex<u64>,
    /// Notified when an operation times out or cannot reach the engine. The watcher then pings the
    /// engine.
    pub check_needed: Notify,
    /// Notified when a start completes, so that the watcher promptly reports the running container.
    pub started: Notify,
    down_reason: StdMutex<Option<String>>,
    limits: ConcurrencyLimits,
}

impl<E: Engine> Shared<E> {
    /// Returns why the engine is unreachable, or `None` if the watcher considers the engine
    /// reachable.
    pub fn down_reason(&self) -> Option<String> {
        self.down_reason.lock().clone()
    }

    /// Marks the engine as unreachable, or as reachable if `reason` is `None`.
    pub fn set_down(&self, reason: Option<String>) {
        *self.down_reason.lock() = reason;
    }

    /// Executes an operation within its time limit. Fails at once if the engine is unreachable.
    async fn execute(&self, operation: EngineOp) -> Result<(), OpError> {
        if let Some(reason) = self.down_reason() {
            return Err(OpError::Unreachable(reason));
        }

        let limit = time_limit(&operation);
        let name = describe(&operation);
        let result = match timeout(limit, self.engine.execute(self.owner, operation)).await {
            Ok(result) => result,
            Err(_) => {
                self.check_needed.notify_one();
                Err(OpError::TimedOut(format!(
                    "{name} took longer than {} s",
                    limit.as_secs()
                )))
            }
        };

        // If the engine went down during the operation, the outage explains the timeout.
        if matches!(result, Err(OpError::TimedOut(_)))
            && let Some(reason) = self.down_reason()
        {
            return Err(OpError::Unreachable(reason));
        }

        if matches!(result, Err(OpError::Unreachable(_))) {
            self.check_needed.notify_one();
        }
        result
    }

    /// Reports each change in the progress of a pull.
    async fn report_progress(&self, op: OpId, image: &str) -> ! {
        let mut reported = None;
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;

            if let Some(message) = self.engine.pull_progress(image)
                && reported.as_ref() != Some(&message)
            {
                reported = Some(message.clone());
                // Fails only if the agent has exited.
                let _ = self
                    .events
                    .send(EngineEvent::Progress { op, message })
                    .await;
            }
        }
    }

    /// Reports an operation's result. If `changed` is set, lists that started earlier are no longer
    /// delivered.
    async fn complete(&self, op: OpId, changed: bool, result: Result<(), OpError>) {
        let mut completed_ops = self.completed_ops.lock().await;
        if changed {
            *completed_ops += 1;
        }

        // Fails only if the agent has exited.
        let _ = self.events.send(EngineEvent::Done { op, result }).await;
    }
}

/// Starts a task for each queued operation. Passes `List` operations to the watcher instead.
async fn dispatch<E: Engine>(
    shared: Arc<Shared<E>>,
    mut operations: mpsc::UnboundedReceiver<QueuedOp>,
    list_tx: mpsc::UnboundedSender<OpId>,
) {
    // Dropping this future aborts the running operations. The next agent run lists the containers
    // and reconciles them.
    let mut running = JoinSet::new();
    loop {
        tokio::select! {
            next = operations.recv() => {
                let Some(QueuedOp { op, operation, span }) = next else { break };
                if matches!(operation, EngineOp::List) {
                    // Fails only if the watcher has stopped.
                    let _ = list_tx.send(op);
                } else {
                    running.spawn(run(shared.clone(), op, operation).instrument(span));
                }
            }
            Some(_) = running.join_next() => {}
        }
    }

    // All handles are dropped. The running operations still finish.
    while running.join_next().await.is_some() {}
}

/// Waits for a free slot, executes one operation and reports its result.
async fn run<E: Engine>(shared: Arc<Shared<E>>, op: OpId, operation: EngineOp) {
    // Cannot fail, because the semaphore is never closed.
    let _permit = shared.limits.semaphore_for(&operation).acquire().await;

    let may_change_container = !matches!(operation, EngineOp::Pull { .. } | EngineOp::Probe { .. });
    let is_start = matches!(operation, EngineOp::Start { .. });
    let name = describe(&operation);
    let started_at = tokio::time::Instant::now();

    let result = match &operation {
        EngineOp::Pull { image, .. } => {
            let image = image.clone();
            tokio::select! {
                biased;
                result = shared.execute(operation) => result,
                never = shared.report_progress(op, &image) => match never {},
            }
        }
        _ => shared.execute(operation).await,
    };

    let took_ms = started_at.elapsed().as_millis();
    match &result {
        Ok(()) => tracing::debug!(took_ms, "{name}: done"),
        Err(error) => tracing::debug!(took_ms, %error, "{name}: failed"),
    }

    shared.complete(op, may_change_container, result).await;
    if is_start {
        shared.started.notify_one();
    }
}

struct ConcurrencyLimits {
    start_and_remove: Semaphore,
    create: Semaphore,
    pull: Semaphore,
    stop: Semaphore,
    probe: Semaphore,
}

impl ConcurrencyLimits {
    fn new() -> Self {
        Self {
            start_and_remove: Semaphore::new(MAX_CONCURRENT_STARTS_AND_REMOVALS),
            create: Semaphore::new(MAX_CONCURRENT_CREATES),
            pull: Semaphore::new(MAX_CONCURRENT_PULLS),
            stop: Semaphore::new(MAX_CONCURRENT_STOPS),
            probe: Semaphore::new(MAX_CONCURRENT_PROBES),
        }
    }

    fn semaphore_for(&self, op: &EngineOp) -> &Semaphore {
        match op {
            EngineOp::Pull { .. } => &self.pull,
            EngineOp::Stop { .. } => &self.stop,
            EngineOp::Probe { .. } => &self.probe,
            EngineOp::Create(_) => &self.create,
            EngineOp::Start { .. } | EngineOp::Remove { .. } | EngineOp::List => {
                &self.start_and_remove
            }
        }
    }
}

fn time_limit(op: &EngineOp) -> Duration {
    match op {
        EngineOp::Pull { .. } => PULL_TIMEOUT,
        EngineOp::Create(_) => CREATE_TIMEOUT,
        EngineOp::Start { .. } => START_TIMEOUT,
        EngineOp::Stop { grace, .. } => *grace + TIMEOUT_MARGIN,
        EngineOp::Probe {
            timeout: max_wait, ..
        } => *max_wait + TIMEOUT_MARGIN,
        EngineOp::Remove { .. } | EngineOp::List => REMOVE_TIMEOUT,
    }
}

fn describe(op: &EngineOp) -> &'static str {
    match op {
        EngineOp::Pull { .. } => "pulling the image",
        EngineOp::Create(_) => "creating the container",
        EngineOp::Start { .. } => "starting the container",
        EngineOp::Stop { .. } => "stopping the container",
        EngineOp::Remove { .. } => "removing the container",
        EngineOp::Probe { .. } => "waiting for the port",
        EngineOp::List => "listing the containers",
    }
}
