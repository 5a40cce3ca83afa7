//! The Docker event stream: change notifications and container exits.
//!
//! The engine emits `die` immediately, but responds to a stop request only after tearing down the
//! container's network and volumes. Completing a stop on the event saves about a fifth of the time
//! needed to replace a task.

use super::observe::{CALL_LIMIT, owner_filter};
use super::{DockerEngine, failed};
use crate::Changes;
use bollard::models::{ContainerInspectResponse, EventMessage};
use bollard::query_parameters::EventsOptionsBuilder;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, stream};
use peer_model::engine::{ContainerState, ObservedContainer, OpError, Owner};
use peer_model::time::Wall;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::{mpsc, watch};

/// How far back the event stream starts. Duplicate events are harmless, but missed ones are not.
const OVERLAP: Duration = Duration::from_secs(2);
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

impl DockerEngine {
    /// Subscribes to changes of the owner's containers.
    pub(super) fn follow(&self, owner: Owner) -> Changes {
        self.inner.seen.forget_all();
        let engine = self.clone();
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(OVERLAP);
        let mut filters = owner_filter(owner);
        filters.insert("type".to_owned(), vec!["container".to_owned()]);
        filters.insert("event".to_owned(), EVENTS.map(str::to_owned).to_vec());
        let since = format!("{}.{:09}", since.as_secs(), since.subsec_nanos());
        let options = EventsOptionsBuilder::default().since(&since).filters(&filters).build();
        let events = match self.client(CALL_LIMIT) {
            Ok(client) => client.events(Some(options)).boxed(),
            Err(error) => return stream::once(async { Err(error) }).boxed(),
        };
        let news = stream::unfold(self.clone(), |engine| async {
            engine.inner.seen.news.notified().await;
            Some((Ok(()), engine))
        });
        let (hints, mut hinted) = mpsc::channel(1);
        tokio::spawn(async move { engine.take_note(events, hints).await });
        stream::select(stream::poll_fn(move |context| hinted.poll_recv(context)), news).boxed()
    }

    /// Reads events in a separate task. A stop waits for its `die` event, which must be processed
    /// even while the watcher is blocked in a list call.
    async fn take_note(
        &self,
        mut events: BoxStream<'static, Result<EventMessage, bollard::errors::Error>>,
        hints: mpsc::Sender<Result<(), OpError>>,
    ) {
        let trouble = loop {
            let event = tokio::select! {
                () = hints.closed() => return,
                event = events.next() => event,
            };
            match event {
                Some(Ok(event)) => {
                    self.note(&event);
                    // If the channel is full, a notification is already pending.
                    let _ = hints.try_send(Ok(()));
                }
                Some(Err(error)) => break failed(&error),
                None => break OpError::Unreachable("the event stream ended".to_owned()),
            }
        };
        // Fails only if the subscriber is gone.
        let _ = hints.send(Err(trouble)).await;
    }

    fn note(&self, event: &EventMessage) {
        if let Some(id) = event.actor.as_ref().and_then(|actor| actor.id.as_deref()) {
            self.inner.seen.touch(id);
        }
        self.inner.deaths.note(event);
    }
}

/// Container exits seen in the event stream, by container id.
#[derive(Default)]
pub(super) struct Deaths(watch::Sender<BTreeMap<String, Death>>);

struct Death {
    code: i64,
    at: Wall,
    /// Whether a stop completed because of this exit. Later lists must not show the container as
    /// running.
    told: bool,
}

impl Deaths {
    /// Records a `die` event. A `start` event clears the record.
    pub fn note(&self, event: &EventMessage) {
        let Some(actor) = event.actor.as_ref() else { return };
        let Some(id) = actor.id.as_deref() else { return };
        match event.action.as_deref() {
            Some("die") => {
                let code = actor.attributes.as_ref().and_then(|all| all.get("exitCode")?.parse().ok()).unwrap_or(0);
                let at = Wall(u64::try_from(event.time_nano.unwrap_or(0) / 1_000_000).unwrap_or(0));
                self.0.send_modify(|deaths| {
                    let told = deaths.get(id).is_some_and(|death| death.told);
                    deaths.insert(id.to_owned(), Death { code, at, told });
                });
            }
            Some("start") => {
                self.0.send_if_modified(|deaths| deaths.remove(id).is_some());
            }
            _ => {}
        }
    }

    /// Waits for a `die` event at or after `since`, the container's start time. Older events may be
    /// replays. If the stream breaks, this may never return.
    pub async fn hear_of(&self, id: &str, since: Wall) {
        let has_died = |deaths: &BTreeMap<String, Death>| deaths.get(id).is_some_and(|death| death.at >= since);
        // Cannot fail, because `self` owns the sender.
        let _ = self.0.subscribe().wait_for(has_died).await;
        self.0.send_if_modified(|deaths| {
            deaths.entry(id.to_owned()).and_modify(|death| death.told = true);
            false
        });
    }

    /// Marks a listed container as exited if its exit was already reported. Docker's list lags
    /// behind its events.
    pub fn correct(&self, guess: ObservedContainer) -> ObservedContainer {
        match self.0.borrow().get(&guess.id).filter(|death| death.told) {
            Some(Death { code, at, .. }) => {
                let state = ContainerState::Exited { code: *code, error: String::new(), at: *at };
                ObservedContainer { state, pid: None, address: None, ..guess }
            }
            None => guess,
        }
    }

    /// Drops the records of containers that are not in `listed`.
    pub fn forget_all_but(&self, listed: &BTreeSet<&str>) {
        self.0.send_if_modified(|deaths| {
            deaths.retain(|id, _| listed.contains(id.as_str()));
            false
        });
    }
}

/// Returns whether the container has a published port or a volume. The engine releases those only
/// after the `die` event, and the replacement may need them.
pub(super) fn outlive_it(inspect: &ContainerInspectResponse) -> bool {
    let bindings = inspect.host_config.as_ref().and_then(|host| host.port_bindings.as_ref());
    let is_volume = |kind: Option<&str>| !matches!(kind, Some("bind" | "tmpfs"));
    let mut mounts = inspect.mounts.iter().flatten();
    bindings.is_some_and(|bindings| !bindings.is_empty()) || mounts.any(|mount| is_volume(mount.typ.as_deref()))
}
