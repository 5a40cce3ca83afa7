//! Handler for `/events`: merges cluster events and local engine events into one stream.
//!
//! Cluster events continue while the engine is unreachable, and the engine stream reconnects
//! automatically. The engine's events about networks are translated, so that they refer to cluster
//! networks and not to their local bridges. A request that can match no cluster event and no event
//! about a network is forwarded unmodified.

use super::logs::parse_timestamp;
use super::networks::bridges::translate_events;
use crate::events::{EventBatch, EventListener, RecordedEvent};
use crate::filters::Filters;
use crate::request::Query;
use crate::response::{ApiError, ApiResult};
use crate::{Api, passthrough};
use axum::body::{Body, BodyDataStream, Bytes};
use axum::extract::Request;
use axum::http::header::{CONTENT_TYPE, HOST};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use futures_util::StreamExt;
use peer_api_types::{Event, percent_encode};
use peer_core::cluster_events::{ClusterEvent, ClusterEventKind};
use peer_io_util::task;
use peer_operations::engine_proxy::{self, EngineProxy};
use serde_json::json;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

/// Capacity of the channel to the client.
const LINE_QUEUE_CAPACITY: usize = 64;
/// Maximum size of one engine event. A container event includes all of the container's labels.
const MAX_LINE_BYTES: usize = 1024 * 1024;
/// Delay before reconnecting to the engine.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Timeout for the engine's response headers. A hung engine must not delay cluster events.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the engine's past events, and for its remaining events after `until`.
const ENGINE_EVENTS_TIMEOUT: Duration = Duration::from_secs(1);
/// Filter keys that only engine events can match.
const ENGINE_ONLY_FILTERS: &[&str] = &["container", "daemon", "image", "plugin", "volume"];
/// Event types that only the cluster produces.
const CLUSTER_ONLY_KINDS: &[ClusterEventKind] = &[
    ClusterEventKind::Node,
    ClusterEventKind::Service,
    ClusterEventKind::Task,
    ClusterEventKind::Rollout,
    ClusterEventKind::Run,
    ClusterEventKind::Lease,
    ClusterEventKind::Secret,
    ClusterEventKind::Config,
    ClusterEventKind::Client,
];
/// Event types whose name is also a filter key. As in Docker, such a filter matches the id or the
/// name of an object of any type.
const ACTOR_FILTER_KINDS: &[ClusterEventKind] = &[
    ClusterEventKind::Secret,
    ClusterEventKind::Config,
    ClusterEventKind::Network,
    ClusterEventKind::Client,
];

/// Handles `GET /events`.
pub async fn stream(api: &Arc<Api>, request: Request) -> ApiResult {
    let params = EventParams::parse(&Query::from_uri(request.uri())?)?;
    if let Some(engine) = &api.engine
        && !params.includes_cluster()
        && !params.includes_networks()
    {
        return passthrough::forward(engine, request).await;
    }

    let path = request.uri().path().to_owned();
    let engine = api.engine.as_ref().filter(|_| params.includes_engine());
    let start = if params.since.is_none() && params.until.is_none() {
        StreamStart {
            past: String::new(),
            listener: api.deps.events.listen(),
            live: engine.map(|engine| (engine, request)),
        }
    } else {
        load_history(api, engine, &path, &params).await?
    };

    let engine = match start.live {
        Some((engine, request)) => {
            match timeout(CONNECT_TIMEOUT, passthrough::forward(engine, request)).await {
                Ok(Ok(response)) if response.status() == StatusCode::OK => {
                    EngineStream::Connected(LineReader::new(response))
                }
                // The API version is too old, or this engine rejects a filter.
                Ok(Ok(response)) if response.status().is_client_error() => return Ok(response),
                _ => EngineStream::disconnected(),
            }
        }
        None => EngineStream::None,
    };

    let (lines, receiver) = mpsc::channel(LINE_QUEUE_CAPACITY);
    let forwarder = EventForwarder {
        api: api.clone(),
        params,
        path,
        engine,
        lines,
    };
    task::spawn(forwarder.run(start.past, start.listener));

    let body =
        futures_util::stream::unfold(receiver, |mut receiver: mpsc::Receiver<Bytes>| async {
            let line = receiver.recv().await?;
            Some((Ok::<_, !>(line), receiver))
        });
    let mut response = Response::new(Body::from_stream(body));
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

/// The initial state of an event stream.
struct StreamStart<'a> {
    /// Past cluster and engine events, one per line, ordered by time.
    past: String,
    listener: EventListener,
    /// The engine and the request for its later events, if any are needed.
    live: Option<(&'a EngineProxy, Request)>,
}

/// Collects past events. The engine gets separate requests for past and live events, because only a
/// finite list can be sorted.
async fn load_history<'a>(
    api: &Api,
    engine: Option<&'a EngineProxy>,
    path: &str,
    params: &EventParams,
) -> Result<StreamStart<'a>, ApiError> {
    let now = peer_io_util::clock::wall().0.saturating_mul(1_000_000);
    let since = params.since.unwrap_or(0);

    let mut engine_history = None;
    if let Some(engine) = engine {
        let request = engine_request(path, params, since, Some(now))?;
        engine_history = fetch_engine_history(api, engine, request).await;
    }

    // If the first request failed, request all events in the live stream. Unordered events are
    // better than lost ones.
    let has_history = engine_history.is_some();
    let live_since = if has_history { now + 1 } else { since };
    let needs_live = !has_history || params.until.is_none_or(|until| until > now);

    let mut past = engine_history.unwrap_or_default();
    let mut listener = api.deps.events.listen_since(since);
    loop {
        let batch = listener.take();
        if batch.events.is_empty() {
            break;
        }
        for message in batch.messages(|event| params.matches(event)) {
            past.push((message.time_nano, json!(message).to_string()));
        }
    }
    past.sort_by_key(|(at, _)| *at);

    let request = engine_request(path, params, live_since, params.until)?;
    Ok(StreamStart {
        past: past.into_iter().map(|(_, line)| line + "\n").collect(),
        listener,
        live: engine
            .filter(|_| needs_live)
            .map(|engine| (engine, request)),
    })
}

/// Builds the request for the engine's events from `since` to `until`, in nanoseconds since the
/// Unix epoch. If the client's own `until` is earlier, it applies instead.
fn engine_request(
    path: &str,
    params: &EventParams,
    since: u64,
    until: Option<u64>,
) -> Result<Request, ApiError> {
    let mut uri = format!("{path}?since={}", format_timestamp(since));

    // Writing to a string can't fail.
    if let Some(until) = until {
        let until = params.until.map_or(until, |last| last.min(until));
        let _ = write!(uri, "&until={}", format_timestamp(until));
    }
    if !params.filters_text.is_empty() {
        let _ = write!(uri, "&filters={}", percent_encode(&params.filters_text));
    }

    let request = Request::get(uri).header(HOST, "docker").body(Body::empty());
    request.map_err(|error| ApiError::invalid(error.to_string()))
}

/// Formats nanoseconds since the Unix epoch as seconds with a fraction.
fn format_timestamp(nanos: u64) -> String {
    format!("{}.{:09}", nanos / 1_000_000_000, nanos % 1_000_000_000)
}

/// Returns the engine's events with their timestamps, or `None` if the response fails or does not
/// end in time.
async fn fetch_engine_history(
    api: &Api,
    engine: &EngineProxy,
    request: Request,
) -> Option<Vec<(u64, String)>> {
    let body = engine
        .fetch_body(
            request.map(engine_proxy::body::boxed),
            ENGINE_EVENTS_TIMEOUT,
        )
        .await
        .ok()?;

    let text = translate_events(api, &String::from_utf8_lossy(&body)).await;
    let events = text
        .lines()
        .map(|line| (timestamp_of(line), line.to_owned()));
    Some(events.collect())
}

/// Returns the timestamp of an engine's event, or 0 if the line is not an event.
fn timestamp_of(line: &str) -> u64 {
    serde_json::from_str(line).map_or(0, |event: Event| event.time_nano)
}

/// The parameters of an `/events` request.
struct EventParams {
    filters: Filters,
    filters_text: String,
    /// Nanoseconds since the Unix epoch. Without `since` and `until`, the stream starts now.
    since: Option<u64>,
    until: Option<u64>,
}

impl EventParams {
    fn parse(query: &Query) -> Result<Self, ApiError> {
        let since = parse_timestamp(query, "since")?;
        let until = parse_timestamp(query, "until")?;

        if until > 0 && since > until {
            return Err(ApiError::invalid(format!(
                "`since` time ({}) cannot be after `until` time ({})",
                since / 1_000_000_000,
                until / 1_000_000_000
            )));
        }

        let filters = Filters::with_any_keys(query)?;
        let filters_text = query.text("filters").unwrap_or_default().to_owned();
        let since = query.text("since").map(|_| since);
        Ok(Self {
            filters,
            filters_text,
            since,
            until: Some(until).filter(|until| *until > 0),
        })
    }

    /// Returns whether a cluster event can pass the filters.
    fn includes_cluster(&self) -> bool {
        let has_values = |key: &&str| self.filters.values(key).is_some();
        if ENGINE_ONLY_FILTERS.iter().any(has_values) {
            return false;
        }

        // Both the cluster and the engine have events about networks.
        let is_cluster_kind =
            |kind: &str| kind == ClusterEventKind::Network.as_str() || is_cluster_only(kind);
        self.filters.equals("scope", "swarm") && self.filters.any("type", is_cluster_kind)
    }

    /// Returns whether an event about a network can pass the filters.
    fn includes_networks(&self) -> bool {
        let has_values = |key: &&str| self.filters.values(key).is_some();
        self.filters.equals("type", "network") && !ENGINE_ONLY_FILTERS.iter().any(has_values)
    }

    /// Returns whether an engine event can pass the filters.
    fn includes_engine(&self) -> bool {
        self.filters.equals("scope", "local")
            && self.filters.any("type", |kind| !is_cluster_only(kind))
    }

    /// Returns whether a cluster event passes `until` and the filters.
    fn matches(&self, event: &RecordedEvent) -> bool {
        if self.until.is_some_and(|until| event.time_nano > until) {
            return false;
        }

        let event = &event.cluster_event;
        let labels = event
            .attributes
            .iter()
            .map(|(name, value)| ((*name).to_owned(), value.clone()))
            .collect();

        self.filters.equals("scope", "swarm")
            && self.filters.equals("type", event.kind.as_str())
            && self.filters.equals("event", event.action)
            && self.matches_objects(event)
            && self.filters.matches_labels("label", &labels)
    }

    /// Applies the filters that select an object by a prefix of its id or its name.
    fn matches_objects(&self, event: &ClusterEvent) -> bool {
        let attribute = |name: &str| event.attributes.get(name).map_or("", String::as_str);

        // The id and the name of each object that the event concerns.
        let actor = [event.id.as_str(), attribute("name")];
        let service = match event.kind {
            ClusterEventKind::Service | ClusterEventKind::Rollout | ClusterEventKind::Run => actor,
            _ => [
                attribute("com.docker.swarm.service.id"),
                attribute("com.docker.swarm.service.name"),
            ],
        };
        let node = match event.kind {
            ClusterEventKind::Node | ClusterEventKind::Lease => actor,
            _ => [
                attribute("com.docker.swarm.node.id"),
                attribute("node.name"),
            ],
        };

        let selects = |key: &str, [id, name]: [&str; 2]| {
            self.filters.has_prefix(key, id) || self.filters.has_prefix(key, name)
        };
        selects("service", service)
            && selects("node", node)
            && ACTOR_FILTER_KINDS
                .iter()
                .all(|kind| selects(kind.as_str(), actor))
    }
}

/// Returns whether only the cluster produces events of this type.
fn is_cluster_only(kind: &str) -> bool {
    CLUSTER_ONLY_KINDS
        .iter()
        .any(|cluster_kind| cluster_kind.as_str() == kind)
}

/// The state of the connection to the engine's event stream.
enum EngineStream {
    /// The node has no engine, or the filters exclude engine events.
    None,
    Connected(LineReader),
    Disconnected {
        /// When the connection was lost, in milliseconds since the Unix epoch.
        since: u64,
        retry_at: Instant,
    },
}

impl EngineStream {
    fn disconnected() -> Self {
        Self::Disconnected {
            since: peer_io_util::clock::wall().0,
            retry_at: Instant::now() + RECONNECT_DELAY,
        }
    }
}

/// Splits the engine's event stream at line boundaries.
struct LineReader {
    body: BodyDataStream,
    buffer: Vec<u8>,
}

impl LineReader {
    fn new(response: Response) -> Self {
        Self {
            body: response.into_body().into_data_stream(),
            buffer: Vec::new(),
        }
    }

    /// Returns one or more complete lines, or `None` when the stream ends or fails.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            let chunk = self.body.next().await?.ok()?;
            self.buffer.extend_from_slice(&chunk);

            if let Some(end) = self.buffer.iter().rposition(|byte| *byte == b'\n') {
                let rest = self.buffer.split_off(end + 1);
                return Some(Bytes::from(std::mem::replace(&mut self.buffer, rest)));
            }

            if self.buffer.len() > MAX_LINE_BYTES {
                tracing::warn!(
                    "the engine sent an event of more than {MAX_LINE_BYTES} bytes (MAX_LINE_BYTES)"
                );
                return None;
            }
        }
    }
}

/// The background task that sends cluster and engine events to one client.
struct EventForwarder {
    api: Arc<Api>,
    params: EventParams,
    path: String,
    engine: EngineStream,
    lines: mpsc::Sender<Bytes>,
}

/// The phase of the forwarding loop.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The request's `until` has not passed, or it has none. All events are forwarded.
    Live,
    /// `until` has passed. Only the engine's remaining events are forwarded, for a short time.
    Draining,
}

/// The next input of the forwarding loop.
enum Input {
    Cluster(EventBatch),
    /// Complete lines from the engine, or `None` when its stream has ended.
    Engine(Option<Bytes>),
    /// The delay after a lost connection to the engine has passed.
    Reconnect,
    /// The time of the current [`Phase`] is over.
    Deadline,
    /// The client has disconnected, or the agent is stopping.
    Closed,
}

impl EventForwarder {
    /// Sends the `past` events, and then the new ones until the stream ends.
    async fn run(mut self, past: String, mut listener: EventListener) {
        if !past.is_empty() && !self.send(Bytes::from(past)).await {
            return;
        }

        let mut deadline = self
            .params
            .until
            .map(|until| Instant::now() + time_until(until));
        let mut phase = Phase::Live;

        loop {
            match self.next(&mut listener, phase, deadline).await {
                Input::Cluster(batch) => {
                    if !self.send_batch(&batch).await {
                        return;
                    }
                }
                Input::Engine(Some(lines)) => {
                    let text = translate_events(&self.api, &String::from_utf8_lossy(&lines)).await;
                    if !text.is_empty() && !self.send(Bytes::from(text)).await {
                        return;
                    }
                }
                Input::Engine(None) if phase == Phase::Live => {
                    self.engine = EngineStream::disconnected()
                }
                Input::Reconnect => self.reconnect().await,
                Input::Deadline if phase == Phase::Live => {
                    // Send the events that arrived since the last batch.
                    let remaining = listener.take();
                    if !self.send_batch(&remaining).await {
                        return;
                    }

                    // The engine ends its own stream at `until`. Wait briefly for that.
                    if !matches!(self.engine, EngineStream::Connected(_)) {
                        return;
                    }
                    phase = Phase::Draining;
                    deadline = Some(Instant::now() + ENGINE_EVENTS_TIMEOUT);
                }
                Input::Engine(None) | Input::Deadline | Input::Closed => return,
            }
        }
    }

    /// Waits for the next input. `deadline` is the end of `phase`.
    async fn next(
        &mut self,
        listener: &mut EventListener,
        phase: Phase,
        deadline: Option<Instant>,
    ) -> Input {
        let Self {
            api, engine, lines, ..
        } = self;

        let reconnect_at = match engine {
            EngineStream::Disconnected { retry_at, .. } if phase == Phase::Live => Some(*retry_at),
            _ => None,
        };
        let engine = async {
            match engine {
                EngineStream::Connected(reader) => reader.next().await,
                EngineStream::None | EngineStream::Disconnected { .. } => {
                    std::future::pending().await
                }
            }
        };

        tokio::select! {
            () = api.stop.cancelled() => Input::Closed,
            () = lines.closed() => Input::Closed,
            batch = listener.next(), if phase == Phase::Live => Input::Cluster(batch),
            chunk = engine => Input::Engine(chunk),
            () = sleep_until_or_forever(reconnect_at) => Input::Reconnect,
            () = sleep_until_or_forever(deadline) => Input::Deadline,
        }
    }

    /// Sends the matching events of a batch. Returns false if the client disconnected or the agent
    /// is stopping.
    async fn send_batch(&mut self, batch: &EventBatch) -> bool {
        let mut text = String::new();
        for message in batch.messages(|event| self.params.matches(event)) {
            // Writing to a string can't fail.
            let _ = writeln!(text, "{}", json!(message));
        }

        if text.is_empty() {
            return true;
        }
        self.send(Bytes::from(text)).await
    }

    async fn send(&mut self, lines: Bytes) -> bool {
        tokio::select! {
            () = self.api.stop.cancelled() => false,
            sent = self.lines.send(lines) => sent.is_ok(),
        }
    }

    /// Reconnects to the engine and requests the events since the disconnect. Events are lost only
    /// if the engine no longer has them.
    async fn reconnect(&mut self) {
        let (Some(engine), EngineStream::Disconnected { since, .. }) =
            (&self.api.engine, &self.engine)
        else {
            return;
        };

        let since = *since;
        let since_nanos = since.saturating_mul(1_000_000);
        let Ok(request) = engine_request(&self.path, &self.params, since_nanos, self.params.until)
        else {
            // Not expected: the same path and filters already formed a valid request.
            self.engine = EngineStream::None;
            return;
        };

        self.engine = match timeout(CONNECT_TIMEOUT, passthrough::forward(engine, request)).await {
            Ok(Ok(response)) if response.status() == StatusCode::OK => {
                EngineStream::Connected(LineReader::new(response))
            }
            _ => EngineStream::Disconnected {
                since,
                retry_at: Instant::now() + RECONNECT_DELAY,
            },
        };
    }
}

async fn sleep_until_or_forever(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Returns the time that is left until `until`, in nanoseconds since the Unix epoch.
fn time_until(until: u64) -> Duration {
    let now = peer_io_util::clock::wall().0.saturating_mul(1_000_000);
    Duration::from_nanos(until.saturating_sub(now))
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_core::cluster_events::ClusterEvent;
    use peer_model::time::WallTime;

    fn params_with(filters: &str) -> EventParams {
        let uri = format!("/events?filters={}", percent_encode(filters));
        EventParams::parse(&Query::from_uri(&uri.parse().unwrap()).unwrap()).unwrap()
    }

    fn task() -> RecordedEvent {
        let attributes = [
            ("name", "web.1"),
            ("com.docker.swarm.service.id", "s1"),
            ("com.docker.swarm.service.name", "web"),
            ("com.docker.swarm.node.id", "n1"),
            ("node.name", "node1"),
        ];
        let attributes = attributes
            .map(|(name, value)| (name, value.to_owned()))
            .into();
        let cluster_event = ClusterEvent {
            at: WallTime(1),
            kind: ClusterEventKind::Task,
            action: "update",
            id: "t1".to_owned(),
            attributes,
        };
        RecordedEvent {
            time_nano: 1_000_000,
            cluster_event,
        }
    }

    #[test]
    fn task_event_matches_service_and_node_filters() {
        for filters in [
            "{}",
            r#"{"service":["web"]}"#,
            r#"{"service":["s1"],"type":["task"]}"#,
            r#"{"node":["node1"]}"#,
            r#"{"event":["update"],"scope":["swarm"]}"#,
            r#"{"label":["name=web.1"]}"#,
        ] {
            assert!(params_with(filters).matches(&task()), "{filters}");
        }
        for filters in [
            r#"{"service":["db"]}"#,
            r#"{"type":["service"]}"#,
            r#"{"node":["node2"]}"#,
            r#"{"event":["create"]}"#,
            r#"{"secret":["s"]}"#,
            r#"{"label":["name=db.1"]}"#,
        ] {
            assert!(!params_with(filters).matches(&task()), "{filters}");
        }
    }

    #[test]
    fn filters_select_cluster_or_engine_source() {
        let sources = |filters: &str| {
            (
                params_with(filters).includes_cluster(),
                params_with(filters).includes_engine(),
            )
        };
        assert_eq!(sources("{}"), (true, true));
        assert_eq!(sources(r#"{"type":["container"]}"#), (false, true));
        assert_eq!(sources(r#"{"container":["x"]}"#), (false, true));
        assert_eq!(sources(r#"{"type":["task","service"]}"#), (true, false));
        assert_eq!(sources(r#"{"type":["network"]}"#), (true, true));
        assert_eq!(sources(r#"{"scope":["swarm"]}"#), (true, false));
        assert_eq!(sources(r#"{"scope":["local"]}"#), (false, true));
    }

    #[test]
    fn invalid_time_range_and_filter_are_rejected() {
        let parse = |text: &str| {
            EventParams::parse(&Query::from_uri(&text.parse().unwrap()).unwrap()).map(|_| ())
        };
        let failure = parse("/events?since=5&until=4").unwrap_err();
        assert_eq!(
            failure.body.message,
            "`since` time (5) cannot be after `until` time (4)"
        );
        assert!(parse("/events?filters=%7B").is_err());
    }
}
