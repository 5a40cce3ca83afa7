//! The Docker event stream: change notifications and container exits.
//!
//! The engine emits `die` immediately, but responds to a stop request only after tearing down the
//! container's network and volumes. Completing a stop on the event saves about a fifth of the time
//! needed to replace a task.

use super::observe::{LIST_TIMEOUT, owner_filter};
use super::{DockerEngine, lock, to_op_error};
use crate::{ChangeStream, LiveRestoreStream};
use bollard::models::{ContainerInspectResponse, EventMessage};
use bollard::query_parameters::EventsOptionsBuilder;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use peer_io_util::task;
use peer_model::engine::{ContainerOwner, ContainerState, ObservedContainer, OpError};
use peer_model::time::WallTime;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::{mpsc, watch};

/// How far back the event stream starts. Duplicate events are harmless, but missed ones are not.
const REPLAY_WINDOW: Duration = Duration::from_secs(2);
/// The events that change a container's observed state. Excludes the three exec events of each
/// health check.
const EVENTS: [&str; 12] = [
    "create",
    "start",
    "die",
    "stop",
    "kill",
    "oom",
    "pause",
    "unpause",
    "restart",
    "rename",
    "destroy",
    "health_status",
];

/// Returns the `since` parameter of a new event stream.
pub(super) fn replay_start() -> String {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .saturating_sub(REPLAY_WINDOW);
    format!("{}.{:09}", since.as_secs(), since.subsec_nanos())
}

impl DockerEngine {
    /// Subscribes to changes of the owner's containers.
    pub(super) fn subscribe(&self, owner: ContainerOwner) -> ChangeStream {
        // Events may have been missed since the previous subscription ended.
        self.inner.cache.invalidate_all();

        let mut filters = owner_filter(owner);
        filters.insert("type".to_owned(), vec!["container".to_owned()]);
        filters.insert("event".to_owned(), EVENTS.map(str::to_owned).to_vec());
        let options = EventsOptionsBuilder::default()
            .since(&replay_start())
            .filters(&filters)
            .build();
        let events = match self.client(LIST_TIMEOUT) {
            Ok(client) => client.events(Some(options)).boxed(),
            Err(error) => return stream::once(async { Err(error) }).boxed(),
        };

        let engine = self.clone();
        let (change_tx, mut change_rx) = mpsc::channel(1);
        task::spawn(async move { engine.read_events(events, change_tx).await });
        let changes = stream::poll_fn(move |context| change_rx.poll_recv(context));

        // An inspection that ends after its list has stopped waiting also counts as a change.
        let late_inspections = stream::unfold(self.clone(), |engine| async {
            engine.inner.cache.late_result.notified().await;
            Some((Ok(()), engine))
        });
        stream::select(changes, late_inspections).boxed()
    }

    /// Subscribes to reloads of the configuration. They need a stream of their own, because the
    /// filter for the owner's labels also applies to the engine's events about itself.
    pub(super) fn subscribe_to_reloads(&self) -> LiveRestoreStream {
        let Ok(client) = self.client(LIST_TIMEOUT) else {
            return stream::empty::<bool>().boxed();
        };

        let filters = HashMap::from([
            ("type".to_owned(), vec!["daemon".to_owned()]),
            ("event".to_owned(), vec!["reload".to_owned()]),
        ]);
        let options = EventsOptionsBuilder::default()
            .since(&replay_start())
            .filters(&filters)
            .build();

        client
            .events(Some(options))
            .take_while(|event| std::future::ready(event.is_ok()))
            .filter_map(|event| std::future::ready(event.ok().and_then(live_restore_setting)))
            .boxed()
    }

    /// Reads events in a separate task. A stop waits for its `die` event, which must be processed
    /// even while the watcher is blocked in a list call.
    async fn read_events(
        &self,
        mut events: BoxStream<'static, Result<EventMessage, bollard::errors::Error>>,
        change_tx: mpsc::Sender<Result<(), OpError>>,
    ) {
        let stream_error = loop {
            let event = tokio::select! {
                () = change_tx.closed() => return,
                event = events.next() => event,
            };

            match event {
                Some(Ok(event)) => {
                    self.record_event(&event);
                    // If the channel is full, a notification is already pending.
                    let _ = change_tx.try_send(Ok(()));
                }
                Some(Err(error)) => break to_op_error(&error),
                None => break OpError::Unreachable("the event stream ended".to_owned()),
            }
        };

        // Fails only if the subscriber is gone.
        let _ = change_tx.send(Err(stream_error)).await;
    }

    fn record_event(&self, event: &EventMessage) {
        if let Some(id) = event.actor.as_ref().and_then(|actor| actor.id.as_deref()) {
            self.inner.cache.invalidate(id);
        }
        self.inner.exits.record_event(event);
    }
}

/// Returns the value of `live-restore` in a `reload` event. A request for it could come too late,
/// because a restart often follows at once.
fn live_restore_setting(event: EventMessage) -> Option<bool> {
    let attributes = event.actor?.attributes?;
    attributes.get("live-restore")?.parse().ok()
}

/// Container exits seen in the event stream, by container id.
#[derive(Default)]
pub(super) struct ExitTracker {
    exits: watch::Sender<BTreeMap<String, ContainerExit>>,
    /// The containers that have received a signal since their start. No inspection shows that.
    signalled: Mutex<BTreeSet<String>>,
}

struct ContainerExit {
    code: i64,
    at: WallTime,
    /// Whether a stop completed because of this exit. Later lists must not show the container as
    /// running.
    reported: bool,
}

impl ExitTracker {
    /// Records a `kill` or `die` event. A `start` event clears the records.
    pub fn record_event(&self, event: &EventMessage) {
        let Some(actor) = event.actor.as_ref() else {
            return;
        };
        let Some(id) = actor.id.as_deref() else {
            return;
        };

        match event.action.as_deref() {
            Some("die") => {
                let code = actor
                    .attributes
                    .as_ref()
                    .and_then(|attributes| attributes.get("exitCode")?.parse().ok())
                    .unwrap_or(0);
                let at_ms = event.time_nano.unwrap_or(0) / 1_000_000;
                let at = WallTime(u64::try_from(at_ms).unwrap_or(0));

                self.exits.send_modify(|exits| {
                    let reported = exits.get(id).is_some_and(|exit| exit.reported);
                    exits.insert(id.to_owned(), ContainerExit { code, at, reported });
                });
            }
            Some("kill") => {
                lock(&self.signalled).insert(id.to_owned());
            }
            Some("start") => {
                lock(&self.signalled).remove(id);
                self.exits
                    .send_if_modified(|exits| exits.remove(id).is_some());
            }
            _ => {}
        }
    }

    /// Waits for a `die` event at or after `since`, the container's start time. Older events may be
    /// replays. If the stream breaks, this may never return.
    pub async fn wait_for_exit(&self, id: &str, since: WallTime) {
        let has_exited = |exits: &BTreeMap<String, ContainerExit>| {
            exits.get(id).is_some_and(|exit| exit.at >= since)
        };
        // Cannot fail, because `self` owns the sender.
        let _ = self.exits.subscribe().wait_for(has_exited).await;

        self.modify_silently(|exits| {
            if let Some(exit) = exits.get_mut(id) {
                exit.reported = true;
            }
        });
    }

    /// Marks a listed container as exited if its exit was already reported. Docker's list lags
    /// behind its events.
    pub fn apply_reported_exit(&self, container: ObservedContainer) -> ObservedContainer {
        let exits = self.exits.borrow();
        let Some(exit) = exits.get(&container.id).filter(|exit| exit.reported) else {
            return container;
        };

        ObservedContainer {
            state: ContainerState::Exited {
                code: exit.code,
                error: String::new(),
                at: exit.at,
                was_signalled: false,
                is_out_of_memory: false,
            },
            pid: None,
            address: None,
            ..container
        }
    }

    /// Adds to an exited container whether it has received a signal.
    pub fn apply_signal(&self, container: &mut ObservedContainer) {
        if let ContainerState::Exited { was_signalled, .. } = &mut container.state {
            *was_signalled = lock(&self.signalled).contains(&container.id);
        }
    }

    /// Drops the records of containers that are not in `listed`.
    pub fn retain_listed(&self, listed: &BTreeSet<&str>) {
        lock(&self.signalled).retain(|id| listed.contains(id.as_str()));
        self.modify_silently(|exits| exits.retain(|id, _| listed.contains(id.as_str())));
    }

    /// Changes the records without waking the tasks that wait for an exit.
    fn modify_silently(&self, change: impl FnOnce(&mut BTreeMap<String, ContainerExit>)) {
        self.exits.send_if_modified(|exits| {
            change(exits);
            false
        });
    }
}

/// Returns whether the container has a published port or a volume. The engine releases those only
/// after the `die` event, and the replacement may need them.
pub(super) fn holds_resources_after_exit(inspect: &ContainerInspectResponse) -> bool {
    let bindings = inspect
        .host_config
        .as_ref()
        .and_then(|host| host.port_bindings.as_ref());
    let has_port = bindings.is_some_and(|bindings| !bindings.is_empty());

    let mut mounts = inspect.mounts.iter().flatten();
    let has_volume = mounts.any(|mount| !matches!(mount.typ.as_deref(), Some("bind" | "tmpfs")));

    has_port || has_volume
}
