//! Executor of the core's engine operations. They run concurrently, each with a timeout, and never
//! block the agent's loop.
//!
//! The core relies on one ordering guarantee: an `Observed` event that follows an operation's
//! `Done` event reflects that operation. See `Shared::complete` and the `watch` module.

use super::Engine;
use super::watch::Watcher;
use peer_model::engine::{EngineEvent, EngineOp, OpError, OpId, Owner};
use peer_model::limits::{CREATE_TIMEOUT, PULL_TIMEOUT, START_TIMEOUT};
use std::sync::{Arc, Mutex as StdMutex, PoisonError};
use std::time::Duration;
use tokio::sync::{Mutex, Notify, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

/// Starts and removals are the most expensive operations. Creates have a separate limit, because
/// populating volumes can take minutes.
const WORK_LANE: usize = 16;
const CREATE_LANE: usize = 16;
/// Most pulls only wait for another pull of the same image. The driver limits the actual downloads.
const PULL_LANE: usize = 256;
/// Stops mostly wait for the grace period. A separate limit keeps them from delaying starts.
const STOP_LANE: usize = 64;
const PROBE_LANE: usize = 256;

/// Time allowed beyond an operation's own grace period or timeout.
const MARGIN: Duration = Duration::from_secs(15);
const REMOVE_LIMIT: Duration = Duration::from_secs(60);

/// Submits operations to the runner. Use the cancellation token, not drop, to abort them.
#[derive(Clone)]
pub struct EngineHandle {
    queue: mpsc::UnboundedSender<(OpId, EngineOp, Span)>,
}

impl EngineHandle {
    /// Queues an operation without blocking. The result arrives as [`EngineEvent::Done`], unless
    /// the token is cancelled.
    ///
    /// The queue is unbounded, but the core has at most one operation in flight per task. The
    /// operation logs in the caller's tracing span.
    pub fn submit(&self, op: OpId, what: EngineOp) {
        // Fails only if the runner has stopped, and then no result is expected.
        let _ = self.queue.send((op, what, Span::current()));
    }
}

/// Starts the runner and the watcher. Both end when `stop` is cancelled.
pub fn spawn<E: Engine>(
    engine: E,
    owner: Owner,
    events: mpsc::Sender<EngineEvent>,
    stop: CancellationToken,
) -> EngineHandle {
    let shared = Arc::new(Shared {
        engine,
        owner,
        events,
        settled: Mutex::new(0),
        trouble: Notify::new(),
        started: Notify::new(),
        down: StdMutex::new(None),
        lanes: Lanes::new(),
    });
    let (queue, orders) = mpsc::unbounded_channel();
    let (list, lists) = mpsc::unbounded_channel();
    let watcher = Watcher::new(shared.clone(), lists);
    tokio::spawn(stop.clone().run_until_cancelled_owned(watcher.run()));
    tokio::spawn(stop.run_until_cancelled_owned(dispatch(shared, orders, list)));
    EngineHandle { queue }
}

/// State shared by the operations and the watcher of one engine.
pub(super) struct Shared<E> {
    /// The engine driver.
    pub engine: E,
    /// The cluster and node whose containers are managed.
    pub owner: Owner,
    /// The channel to the agent's loop.
    pub events: mpsc::Sender<EngineEvent>,
    /// The number of completed operations that may have changed a container. The lock is held while
    /// sending `Done` or `Observed`, which orders the two.
    pub settled: Mutex<u64>,
    /// Notified when an operation times out or cannot reach the engine. The watcher then pings it.
    pub trouble: Notify,
    /// Notified when a start completes, so that the watcher promptly reports the running container.
    pub started: Notify,
    down: StdMutex<Option<String>>,
    lanes: Lanes,
}

impl<E: Engine> Shared<E> {
    /// Returns why the engine is unreachable, or `None` if the watcher considers it up.
    pub fn down(&self) -> Option<String> {
        self.down.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Marks the engine as unreachable, or as up if `reason` is `None`.
    pub fn set_down(&self, why: Option<String>) {
        *self.down.lock().unwrap_or_else(PoisonError::into_inner) = why;
    }

    async fn attempt(&self, what: EngineOp) -> Result<(), OpError> {
        if let Some(why) = self.down() {
            return Err(OpError::Unreachable(why));
        }
        let limit = time_limit(&what);
        let name = verb(&what);
        let result = match timeout(limit, self.engine.execute(self.owner, what)).await {
            Ok(result) => result,
            Err(_) => {
                self.trouble.notify_one();
                Err(OpError::TimedOut(format!("{name} took longer than {} s", limit.as_secs())))
            }
        };
        match result {
            Err(OpError::TimedOut(_)) if self.down().is_some() => {
                Err(OpError::Unreachable(self.down().unwrap_or_default()))
            }
            Err(OpError::Unreachable(why)) => {
                self.trouble.notify_one();
                Err(OpError::Unreachable(why))
            }
            other => other,
        }
    }

    /// Reports an operation's result. If `changed` is set, lists that started earlier are no longer
    /// delivered.
    async fn settle(&self, op: OpId, changed: bool, result: Result<(), OpError>) {
        let mut settled = self.settled.lock().await;
        *settled += u64::from(changed);
        // Fails only if the agent has exited.
        let _ = self.events.send(EngineEvent::Done { op, result }).await;
    }
}

async fn dispatch<E: Engine>(
    shared: Arc<Shared<E>>,
    mut orders: mpsc::UnboundedReceiver<(OpId, EngineOp, Span)>,
    lists: mpsc::UnboundedSender<OpId>,
) {
    // Dropping this future aborts the running operations. The next agent run lists the containers
    // and reconciles them.
    let mut running = JoinSet::new();
    loop {
        tokio::select! {
            order = orders.recv() => match order {
                Some((op, EngineOp::List, _)) => { let _ = lists.send(op); }
                Some((op, what, span)) => { running.spawn(run(shared.clone(), op, what).instrument(span)); }
                None => break,
            },
            Some(_) = running.join_next() => {}
        }
    }
    while running.join_next().await.is_some() {}
}

async fn run<E: Engine>(shared: Arc<Shared<E>>, op: OpId, what: EngineOp) {
    // Cannot fail, because the semaphore is never closed.
    let _place = shared.lanes.of(&what).acquire().await;
    let changes = !matches!(what, EngineOp::Pull { .. } | EngineOp::Probe { .. });
    let starts = matches!(what, EngineOp::Start { .. });
    let (name, begun) = (verb(&what), tokio::time::Instant::now());
    let result = shared.attempt(what).await;
    let took_ms = begun.elapsed().as_millis();
    match &result {
        Ok(()) => tracing::debug!(took_ms, "{name}: done"),
        Err(error) => tracing::debug!(took_ms, %error, "{name}: failed"),
    }
    shared.settle(op, changes, result).await;
    if starts {
        shared.started.notify_one();
    }
}

struct Lanes {
    work: Semaphore,
    create: Semaphore,
    pull: Semaphore,
    stop: Semaphore,
    probe: Semaphore,
}

impl Lanes {
    fn new() -> Self {
        Self {
            work: Semaphore::new(WORK_LANE),
            create: Semaphore::new(CREATE_LANE),
            pull: Semaphore::new(PULL_LANE),
            stop: Semaphore::new(STOP_LANE),
            probe: Semaphore::new(PROBE_LANE),
        }
    }

    fn of(&self, op: &EngineOp) -> &Semaphore {
        match op {
            EngineOp::Pull { .. } => &self.pull,
            EngineOp::Stop { .. } => &self.stop,
            EngineOp::Probe { .. } => &self.probe,
            EngineOp::Create(_) => &self.create,
            EngineOp::Start { .. } | EngineOp::Remove { .. } | EngineOp::List => &self.work,
        }
    }
}

fn time_limit(op: &EngineOp) -> Duration {
    match op {
        EngineOp::Pull { .. } => PULL_TIMEOUT,
        EngineOp::Create(_) => CREATE_TIMEOUT,
        EngineOp::Start { .. } => START_TIMEOUT,
        EngineOp::Stop { grace, .. } => *grace + MARGIN,
        EngineOp::Probe { within, .. } => *within + MARGIN,
        EngineOp::Remove { .. } | EngineOp::List => REMOVE_LIMIT,
    }
}

fn verb(op: &EngineOp) -> &'static str {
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
