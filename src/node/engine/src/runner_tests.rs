//! Tests of the runner and the watcher, with a fake engine and virtual time.

use super::{ChangeStream, Engine, EngineHandle, LiveRestoreStream, spawn};
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use peer_model::engine::{
    ContainerOwner, ContainerState, EngineEvent, EngineInfo, EngineOp, ObservedContainer, OpError,
    OpId,
};
use peer_model::ids::{ClusterId, NodeId, TaskId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mode {
    Up,
    Down,
    Hung,
}

/// `Start` adds a container, `Stop` takes the full grace period, and `Probe` times out. Other
/// operations succeed immediately.
#[derive(Clone)]
struct FakeEngine {
    mode: Arc<watch::Sender<Mode>>,
    change_notifications: Arc<watch::Sender<u64>>,
    live_restore: Arc<watch::Sender<bool>>,
    names: Arc<Mutex<BTreeSet<String>>>,
    list_times: Arc<Mutex<Vec<Instant>>>,
    list_latency: Arc<Mutex<Duration>>,
    info_latency: Arc<Mutex<Duration>>,
}

impl FakeEngine {
    fn new() -> Self {
        Self {
            mode: Arc::new(watch::Sender::new(Mode::Up)),
            change_notifications: Arc::new(watch::Sender::new(0)),
            live_restore: Arc::new(watch::Sender::new(false)),
            names: Arc::default(),
            list_times: Arc::default(),
            list_latency: Arc::default(),
            info_latency: Arc::default(),
        }
    }

    async fn check_reachable(&self) -> Result<(), OpError> {
        let mut mode = self.mode.subscribe();
        let current = *mode.wait_for(|mode| *mode != Mode::Hung).await.unwrap();
        if current == Mode::Up {
            Ok(())
        } else {
            Err(OpError::Unreachable("switched off".to_owned()))
        }
    }

    fn notify_change(&self) {
        self.change_notifications.send_modify(|n| *n += 1);
    }

    fn list_count(&self) -> usize {
        self.list_times.lock().len()
    }
}

impl Engine for FakeEngine {
    async fn ping(&self) -> Result<(), OpError> {
        self.check_reachable().await
    }

    async fn info(&self) -> Result<EngineInfo, OpError> {
        self.check_reachable().await?;
        let latency = *self.info_latency.lock();
        sleep(latency).await;
        Ok(EngineInfo::default())
    }

    async fn execute(&self, _: ContainerOwner, op: EngineOp) -> Result<(), OpError> {
        self.check_reachable().await?;
        match op {
            EngineOp::Start { name } => {
                self.names.lock().insert(name);
            }
            EngineOp::Stop { grace, .. } => sleep(grace).await,
            EngineOp::Probe { .. } => {
                return Err(OpError::TimedOut(
                    "the port accepted no connection".to_owned(),
                ));
            }
            _ => {}
        }
        Ok(())
    }

    async fn list(&self, _: ContainerOwner) -> Result<Vec<ObservedContainer>, OpError> {
        self.check_reachable().await?;
        self.list_times.lock().push(Instant::now());
        let names = self.names.lock().clone();
        let latency = *self.list_latency.lock();
        sleep(latency).await;
        self.check_reachable().await?;
        Ok(names.into_iter().map(observed).collect())
    }

    fn live_restore_changes(&self) -> LiveRestoreStream {
        let mut setting = self.live_restore.subscribe();
        setting.mark_changed();

        stream::unfold(setting, |mut setting| async move {
            setting.changed().await.ok()?;
            let is_enabled = *setting.borrow_and_update();
            Some((is_enabled, setting))
        })
        .boxed()
    }

    fn changes(&self, _: ContainerOwner) -> ChangeStream {
        let receivers = (self.change_notifications.subscribe(), self.mode.subscribe());
        stream::unfold(receivers, |(mut change_notifications, mut mode)| async {
            tokio::select! {
                _ = change_notifications.changed() => Some((Ok(()), (change_notifications, mode))),
                _ = async { mode.wait_for(|mode| *mode == Mode::Down).await.map(drop) } => None,
            }
        })
        .boxed()
    }
}

fn observed(name: String) -> ObservedContainer {
    ObservedContainer {
        id: name.clone(),
        name,
        task: TaskId::from_u128(1),
        attempt: 0,
        state: ContainerState::Created,
        pid: None,
        address: None,
        named_resources: String::new(),
        bound_ports: Vec::new(),
        written_volumes: Vec::new(),
        anonymous_volumes: Vec::new(),
        failed_check: String::new(),
    }
}

struct Harness {
    engine: FakeEngine,
    handle: EngineHandle,
    events: mpsc::Receiver<EngineEvent>,
    stop: CancellationToken,
}

impl Harness {
    fn new() -> Self {
        Self::with_engine(FakeEngine::new())
    }

    fn with_engine(engine: FakeEngine) -> Self {
        let owner = ContainerOwner {
            cluster: ClusterId::from_u128(1),
            node: NodeId::from_u128(2),
        };
        let (sender, events) = mpsc::channel(100);
        let stop = CancellationToken::new();
        let handle = spawn(engine.clone(), owner, sender, stop.clone());
        Self {
            engine,
            handle,
            events,
            stop,
        }
    }

    async fn next(&mut self) -> EngineEvent {
        timeout(Duration::from_secs(120), self.events.recv())
            .await
            .expect("timed out waiting for an event")
            .expect("the runner ended")
    }

    async fn expect_up(&mut self) {
        assert!(matches!(self.next().await, EngineEvent::Reachable(_)));
        assert!(matches!(self.next().await, EngineEvent::Observed(_)));
    }

    /// Waits for the result of `op`, and skips other events.
    async fn wait_for_result(&mut self, op: u64) -> Result<(), OpError> {
        loop {
            if let EngineEvent::Done {
                op: OpId(done),
                result,
            } = self.next().await
                && done == op
            {
                return result;
            }
        }
    }

    async fn expect_unreachable(&mut self) -> String {
        loop {
            match self.next().await {
                EngineEvent::Unreachable(reason) => return reason,
                EngineEvent::Reachable(_) => panic!("reachable twice"),
                _ => {}
            }
        }
    }
}

fn start(name: &str) -> EngineOp {
    EngineOp::Start {
        name: name.to_owned(),
    }
}

fn stop(grace_s: u64) -> EngineOp {
    EngineOp::Stop {
        name: "a".to_owned(),
        signal: None,
        grace: Duration::from_secs(grace_s),
    }
}

#[tokio::test(start_paused = true)]
async fn startup_reports_engine_and_containers() {
    let mut harness = Harness::new();
    harness.expect_up().await;
}

#[tokio::test(start_paused = true)]
async fn engine_outage_is_reported_once() {
    let mut harness = Harness::new();
    harness.expect_up().await;
    let started_at = Instant::now();
    harness.engine.mode.send_replace(Mode::Down);
    assert_eq!(harness.expect_unreachable().await, "switched off");
    assert!(
        started_at.elapsed() < Duration::from_secs(1),
        "a broken event stream must be detected immediately: {:?}",
        started_at.elapsed()
    );
    harness.handle.submit(OpId(1), start("a"));
    harness.handle.submit(OpId(2), EngineOp::List);
    for _ in 0..2 {
        let EngineEvent::Done { result, .. } = harness.next().await else {
            panic!("expected only Done events while the engine is down")
        };
        assert_eq!(result, Err(OpError::Unreachable("switched off".to_owned())));
    }
    sleep(Duration::from_secs(30)).await;
    assert!(
        harness.events.try_recv().is_err(),
        "the outage must be reported only once"
    );
    harness.engine.mode.send_replace(Mode::Up);
    let started_at = Instant::now();
    harness.expect_up().await;
    assert!(started_at.elapsed() <= Duration::from_millis(1_100));
}

#[tokio::test(start_paused = true)]
async fn hung_engine_is_reported_unreachable() {
    let mut harness = Harness::new();
    harness.expect_up().await;
    let started_at = Instant::now();
    harness.engine.mode.send_replace(Mode::Hung);
    assert_eq!(harness.expect_unreachable().await, "no response within 6 s");
    assert!(
        started_at.elapsed() < Duration::from_secs(11),
        "{:?}",
        started_at.elapsed()
    );
    harness.engine.mode.send_replace(Mode::Up);
    harness.expect_up().await;
}

#[tokio::test(start_paused = true)]
async fn engine_that_slows_down_gradually_stays_reachable() {
    let mut harness = Harness::new();
    harness.expect_up().await;
    for secs in [3, 9, 20] {
        *harness.engine.list_latency.lock() = Duration::from_secs(secs);
        assert!(
            matches!(harness.next().await, EngineEvent::Changed(_)),
            "a list takes {secs} s"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn stalls_of_whole_machine_do_not_make_engine_unreachable() {
    let mut harness = Harness::new();
    harness.expect_up().await;
    harness.engine.mode.send_replace(Mode::Hung);
    for _ in 0..20 {
        tokio::time::advance(Duration::from_secs(3)).await;
    }
    harness.engine.mode.send_replace(Mode::Up);
    assert!(matches!(harness.next().await, EngineEvent::Changed(_)));
}

#[tokio::test(start_paused = true)]
async fn engine_down_at_startup_is_reported_unreachable() {
    let engine = FakeEngine::new();
    engine.mode.send_replace(Mode::Down);
    let mut harness = Harness::with_engine(engine);
    assert_eq!(harness.expect_unreachable().await, "switched off");
    harness.engine.mode.send_replace(Mode::Up);
    harness.expect_up().await;
}

#[tokio::test(start_paused = true)]
async fn engine_that_is_slow_at_startup_is_reachable() {
    for (info_secs, list_secs) in [(3, 0), (0, 7), (30, 30)] {
        let engine = FakeEngine::new();
        *engine.info_latency.lock() = Duration::from_secs(info_secs);
        *engine.list_latency.lock() = Duration::from_secs(list_secs);

        Harness::with_engine(engine).expect_up().await;
    }
}

#[tokio::test(start_paused = true)]
async fn engine_that_stalls_briefly_at_startup_is_reachable() {
    let engine = FakeEngine::new();
    engine.mode.send_replace(Mode::Hung);
    let mut harness = Harness::with_engine(engine);

    sleep(Duration::from_secs(5)).await;
    harness.engine.mode.send_replace(Mode::Up);

    harness.expect_up().await;
}

#[tokio::test(start_paused = true)]
async fn engine_that_hangs_at_startup_is_reported_unreachable() {
    let engine = FakeEngine::new();
    engine.mode.send_replace(Mode::Hung);
    let mut harness = Harness::with_engine(engine);
    let started_at = Instant::now();

    harness.expect_unreachable().await;

    assert!(started_at.elapsed() < Duration::from_secs(9));
}

#[tokio::test(start_paused = true)]
async fn engine_that_responds_only_to_pings_at_startup_is_reported_unreachable() {
    let engine = FakeEngine::new();
    *engine.info_latency.lock() = Duration::from_secs(3_600);
    let mut harness = Harness::with_engine(engine);

    let reason = harness.expect_unreachable().await;

    assert_eq!(reason, "no response within 60 s");
}

#[tokio::test(start_paused = true)]
async fn engine_that_slows_down_suddenly_becomes_reachable_again() {
    let mut harness = Harness::new();
    harness.expect_up().await;

    *harness.engine.list_latency.lock() = Duration::from_secs(7);
    harness.expect_unreachable().await;

    harness.expect_up().await;
    assert!(matches!(harness.next().await, EngineEvent::Changed(_)));
}

#[tokio::test(start_paused = true)]
async fn slow_list_extends_timeout_even_if_it_is_stale() {
    let mut harness = Harness::new();
    harness.expect_up().await;
    let started_at = Instant::now();

    *harness.engine.list_latency.lock() = Duration::from_secs(4);
    harness.engine.notify_change();
    sleep(Duration::from_secs(1)).await;

    // The start makes the running list stale, and the next list exceeds the usual timeout.
    *harness.engine.list_latency.lock() = Duration::from_secs(7);
    harness.handle.submit(OpId(1), start("web"));
    harness.wait_for_result(1).await.unwrap();

    assert!(matches!(harness.next().await, EngineEvent::Changed(_)));
    assert_eq!(started_at.elapsed().as_secs(), 4 + 7);
}

#[tokio::test(start_paused = true)]
async fn burst_of_changes_triggers_one_list() {
    let mut harness = Harness::new();
    harness.expect_up().await;
    let before = harness.engine.list_count();
    for _ in 0..20 {
        harness.engine.notify_change();
        sleep(Duration::from_millis(1)).await;
    }
    assert!(matches!(harness.next().await, EngineEvent::Changed(_)));
    sleep(Duration::from_secs(1)).await;
    assert_eq!(harness.engine.list_count(), before + 1);
}

#[tokio::test(start_paused = true)]
async fn first_start_triggers_list_immediately_and_later_starts_are_rate_limited() {
    let mut harness = Harness::new();
    harness.expect_up().await;
    sleep(Duration::from_secs(1)).await;
    let started_at = Instant::now();
    harness.handle.submit(OpId(1), start("a"));
    assert_eq!(harness.wait_for_result(1).await, Ok(()));
    assert!(matches!(harness.next().await, EngineEvent::Changed(changes) if changes.len() == 1));
    assert!(
        started_at.elapsed() < Duration::from_millis(5),
        "{:?}",
        started_at.elapsed()
    );

    let before = harness.engine.list_count();
    for n in 10..60 {
        harness.handle.submit(OpId(n), start("b"));
        sleep(Duration::from_millis(10)).await;
    }
    let list_count = harness.engine.list_count() - before;
    assert!((4..=6).contains(&list_count), "{list_count}");
}

#[tokio::test(start_paused = true)]
async fn watcher_lists_periodically_without_events() {
    let mut harness = Harness::new();
    harness.expect_up().await;
    let started_at = Instant::now();
    assert!(matches!(harness.next().await, EngineEvent::Changed(changes) if changes.is_empty()));
    assert_eq!(started_at.elapsed().as_secs(), 10);
}

/// Invariant: a list after an operation's `Done` reflects that operation. Here every
/// start completes during a list.
#[tokio::test(start_paused = true)]
async fn stale_list_is_not_delivered() {
    let mut harness = Harness::new();
    harness.expect_up().await;
    *harness.engine.list_latency.lock() = Duration::from_millis(50);
    let mut done: BTreeSet<String> = BTreeSet::new();
    let mut delivered = 0;
    let mut listed = std::collections::BTreeMap::new();
    for n in 0..200u64 {
        harness.engine.notify_change();
        harness.handle.submit(OpId(n), start(&n.to_string()));
        sleep(Duration::from_millis(7)).await;
        while let Ok(event) = harness.events.try_recv() {
            match event {
                EngineEvent::Done { op, result } => {
                    result.unwrap();
                    done.insert(op.0.to_string());
                }
                EngineEvent::Changed(changes) => {
                    delivered += 1;
                    listed.extend(changes);
                    let names: BTreeSet<String> =
                        listed.values().flatten().map(|c| c.name.clone()).collect();
                    assert!(done.is_subset(&names), "done {done:?}, observed {names:?}");
                }
                other => panic!("{other:?}"),
            }
        }
    }
    assert!(delivered >= 4, "lists must not be starved: {delivered}");
}

#[tokio::test(start_paused = true)]
async fn list_operation_sends_observed_before_done() {
    let mut harness = Harness::new();
    harness.expect_up().await;
    harness.handle.submit(OpId(9), EngineOp::List);
    assert!(matches!(harness.next().await, EngineEvent::Observed(_)));
    assert_eq!(
        harness.next().await,
        EngineEvent::Done {
            op: OpId(9),
            result: Ok(())
        }
    );
}

#[tokio::test(start_paused = true)]
async fn slow_stops_do_not_delay_starts() {
    let mut harness = Harness::new();
    harness.expect_up().await;
    for n in 0..40 {
        harness.handle.submit(OpId(n), stop(30));
    }
    harness.handle.submit(OpId(100), start("b"));
    let started_at = Instant::now();
    assert_eq!(harness.wait_for_result(100).await, Ok(()));
    assert!(started_at.elapsed() < Duration::from_millis(10));
}

#[tokio::test(start_paused = true)]
async fn operation_timeout_on_hung_engine_reports_unreachable() {
    let mut harness = Harness::new();
    harness.expect_up().await;
    harness.engine.mode.send_replace(Mode::Hung);
    harness.handle.submit(OpId(1), start("a"));
    let reason = "no response within 6 s".to_owned();
    assert_eq!(
        harness.wait_for_result(1).await,
        Err(OpError::Unreachable(reason))
    );
}

#[tokio::test(start_paused = true)]
async fn probe_timeout_is_not_reported_as_unreachable() {
    let mut harness = Harness::new();
    harness.expect_up().await;
    let probe = EngineOp::Probe {
        name: "a".to_owned(),
        ports: [1].into(),
        timeout: Duration::from_secs(1),
    };
    harness.handle.submit(OpId(1), probe);
    assert_eq!(
        harness.wait_for_result(1).await,
        Err(OpError::TimedOut(
            "the port accepted no connection".to_owned()
        ))
    );
}

#[tokio::test(start_paused = true)]
async fn cancellation_stops_all_events() {
    let mut harness = Harness::new();
    harness.expect_up().await;
    harness.handle.submit(OpId(1), stop(60));
    harness.stop.cancel();
    assert_eq!(harness.events.recv().await, None);
    harness.handle.submit(OpId(2), start("a"));
}

#[tokio::test(start_paused = true)]
async fn reload_that_enables_live_restore_is_reported_at_once() {
    let mut harness = Harness::new();
    harness.expect_up().await;

    harness.engine.live_restore.send_replace(true);

    let event = harness.next().await;
    assert!(matches!(event, EngineEvent::Reachable(info) if info.has_live_restore));
}
