//! Handler for `/events`: merges cluster events and local engine events into one stream.
//!
//! Cluster events continue while the engine is unreachable, and the engine stream reconnects
//! automatically. A request whose filters match only engine events is forwarded unmodified.

use super::logs::time;
use crate::events::{Batch, ClusterEvent, Listener};
use crate::filters::Filters;
use crate::request::Query;
use crate::response::{Answer, Failure};
use crate::{Api, escaped};
use axum::body::{Body, BodyDataStream, Bytes};
use axum::extract::Request;
use axum::http::header::{CONTENT_TYPE, HOST};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use futures_util::StreamExt;
use peer_core::cluster_events::Kind;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

/// Capacity of the channel to the client.
const WAITING_LINES: usize = 64;
/// Maximum size of one engine event. A container event includes all of the container's labels.
const MAX_LINE_BYTES: usize = 1024 * 1024;
/// Delay before reconnecting to the engine.
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// Timeout for the engine's response headers. A hung engine must not delay cluster events.
const BEGINS_WITHIN: Duration = Duration::from_secs(1);
/// How long to wait for the engine's remaining events after `until`.
const LINGER: Duration = Duration::from_secs(1);
/// The filter keys that Docker accepts.
const KNOWN: &[&str] = &[
    "config",
    "container",
    "daemon",
    "event",
    "image",
    "label",
    "network",
    "node",
    "plugin",
    "scope",
    "secret",
    "service",
    "type",
    "volume",
];
/// Filter keys that only engine events can match.
const ENGINES: &[&str] = &["container", "daemon", "image", "plugin", "volume"];
/// Event types that only the cluster produces.
const OURS: &[Kind] =
    &[Kind::Node, Kind::Service, Kind::Task, Kind::Rollout, Kind::Lease, Kind::Secret, Kind::Config, Kind::Client];

/// Handles `GET /events`.
pub async fn stream(api: &Arc<Api>, request: Request) -> Answer {
    // Validate the filters here. The engine accepts an unknown filter and then never sends an
    // event.
    let wanted = Wanted::read(&Query::of(request.uri())?)?;
    if let Some(engine) = api.engine.as_ref().filter(|_| !wanted.of_cluster()) {
        return engine.pass(request).await;
    }
    let path = request.uri().path().to_owned();
    let engine = api.engine.as_ref().filter(|_| wanted.of_engine());
    let Begun { past, listener, rest } = if wanted.since.is_none() && wanted.until.is_none() {
        Begun { past: String::new(), listener: api.extra.events.listen(), rest: engine.map(|engine| (engine, request)) }
    } else {
        look_back(api, engine, &path, &wanted).await?
    };
    let engine = match rest {
        Some((engine, request)) => match timeout(BEGINS_WITHIN, engine.pass(request)).await {
            Ok(Ok(response)) if response.status() == StatusCode::OK => Engine::Flows(Lines::of(response)),
            // The API version is too old, or this engine rejects a filter.
            Ok(Ok(response)) if response.status().is_client_error() => return Ok(response),
            _ => Engine::away(),
        },
        None => Engine::None,
    };
    let (lines, waiting) = mpsc::channel(WAITING_LINES);
    let pump = Pump { api: api.clone(), wanted, path, engine, lines };
    tokio::spawn(pump.run(past, listener));
    let body = futures_util::stream::unfold(waiting, |mut waiting: mpsc::Receiver<Bytes>| async {
        let line = waiting.recv().await?;
        Some((Ok::<_, std::convert::Infallible>(line), waiting))
    });
    let mut response = Response::new(Body::from_stream(body));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

/// The initial state of an event stream.
struct Begun<'a> {
    /// Past cluster and engine events, one per line, ordered by time.
    past: String,
    listener: Listener,
    /// The engine and the request for its later events, if any are needed.
    rest: Option<(&'a crate::passthrough::Engine, Request)>,
}

/// Collects past events. The engine gets separate requests for past and live events, because only a
/// finite list can be sorted.
async fn look_back<'a>(
    api: &Api,
    engine: Option<&'a crate::passthrough::Engine>,
    path: &str,
    wanted: &Wanted,
) -> Result<Begun<'a>, Failure> {
    let now = peer_runtime::clock::wall().0.saturating_mul(1_000_000);
    let since = wanted.since.unwrap_or(0);
    let said = match engine {
        Some(engine) => before(engine, asking(path, wanted, since, Some(now))?).await,
        None => None,
    };
    // If the first request failed, request all events in the live stream. Unordered events are
    // better than lost ones.
    let from = if said.is_some() { now + 1 } else { since };
    let engine = engine.filter(|_| said.is_none() || wanted.until.is_none_or(|until| until > now));
    let mut past = said.unwrap_or_default();
    let mut listener = api.extra.events.listen_since(since);
    loop {
        let batch = listener.take();
        if batch.events.is_empty() {
            break;
        }
        past.extend(batch.messages(|event| wanted.takes(event)).iter().map(|message| dated(message.to_string())));
    }
    past.sort_by_key(|(at, _)| *at);
    let past = past.into_iter().map(|(_, line)| line + "\n").collect();
    let request = asking(path, wanted, from, wanted.until)?;
    Ok(Begun { past, listener, rest: engine.map(|engine| (engine, request)) })
}

/// Builds the request for the engine's events from `since` to `until`, in nanoseconds since the
/// Unix epoch.
fn asking(path: &str, wanted: &Wanted, since: u64, until: Option<u64>) -> Result<Request, Failure> {
    let time = |nano: u64| format!("{}.{:09}", nano / 1_000_000_000, nano % 1_000_000_000);
    let until = until.map(|until| wanted.until.map_or(until, |last| last.min(until)));
    let mut uri = format!("{path}?since={}", time(since));
    for (key, value) in [("until", until.map(time)), ("filters", Some(escaped(&wanted.filters_text)))] {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            // Writing to a string can't fail.
            let _ = write!(uri, "&{key}={value}");
        }
    }
    let request = Request::get(uri).header(HOST, "docker").body(Body::empty());
    request.map_err(|error| Failure::invalid(error.to_string()))
}

/// Returns the engine's events with their timestamps, or `None` if the response fails or does not
/// end in time.
async fn before(engine: &crate::passthrough::Engine, request: Request) -> Option<Vec<(u64, String)>> {
    let all = engine.whole(request, LINGER).await.ok()?;
    Some(String::from_utf8_lossy(&all).lines().map(|line| dated(line.to_owned())).collect())
}

fn dated(line: String) -> (u64, String) {
    let event: serde_json::Value = serde_json::from_str(&line).unwrap_or_default();
    (event.get("timeNano").and_then(serde_json::Value::as_u64).unwrap_or_default(), line)
}

/// The parameters of an `/events` request.
struct Wanted {
    filters: Filters,
    filters_text: String,
    /// Nanoseconds since the Unix epoch. Without `since` and `until`, the stream starts now.
    since: Option<u64>,
    until: Option<u64>,
}

impl Wanted {
    fn read(query: &Query) -> Result<Self, Failure> {
        let (since, until) = (time(query, "since")?, time(query, "until")?);
        if until > 0 && since > until {
            return Err(Failure::invalid(format!(
                "`since` time ({}) cannot be after `until` time ({})",
                since / 1_000_000_000,
                until / 1_000_000_000
            )));
        }
        let filters = Filters::of(query, KNOWN)?;
        let filters_text = query.text("filters").unwrap_or_default().to_owned();
        let since = query.text("since").map(|_| since);
        Ok(Self { filters, filters_text, since, until: Some(until).filter(|until| *until > 0) })
    }

    fn of_cluster(&self) -> bool {
        let ours = |kind: &str| kind == Kind::Network.as_str() || OURS.iter().any(|own| own.as_str() == kind);
        ENGINES.iter().all(|key| self.filters.values(key).is_none())
            && self.filters.equals("scope", "swarm")
            && self.filters.values("type").is_none_or(|types| types.iter().any(|kind| ours(kind)))
    }

    fn of_engine(&self) -> bool {
        let theirs = |kind: &str| OURS.iter().all(|own| own.as_str() != kind);
        self.filters.equals("scope", "local")
            && self.filters.values("type").is_none_or(|types| types.iter().any(|kind| theirs(kind)))
    }

    fn takes(&self, event: &ClusterEvent) -> bool {
        let happening = &event.happening;
        let attribute = |name: &str| happening.attributes.get(name).map(String::as_str).unwrap_or_default();
        let own = [happening.id.as_str(), attribute("name")];
        let placed = matches!(happening.kind, Kind::Node | Kind::Lease);
        let of_service = match happening.kind {
            Kind::Service | Kind::Rollout => own,
            _ => [attribute("com.docker.swarm.service.id"), attribute("com.docker.swarm.service.name")],
        };
        let of_node = if placed { own } else { [attribute("com.docker.swarm.node.id"), attribute("node.name")] };
        let begins = |key: &str, texts: [&str; 2]| {
            self.filters.values(key).is_none_or(|values| {
                values.iter().any(|value| texts.iter().any(|text| text.starts_with(value.as_str())))
            })
        };
        let of_kind = |kind: Kind| begins(kind.as_str(), if happening.kind == kind { own } else { ["", ""] });
        let labels = happening.attributes.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
        self.until.is_none_or(|until| event.time_nano <= until)
            && self.filters.equals("type", happening.kind.as_str())
            && self.filters.equals("event", happening.action)
            && begins("service", of_service)
            && begins("node", of_node)
            && [Kind::Secret, Kind::Config, Kind::Network, Kind::Client].into_iter().all(of_kind)
            && self.filters.labels("label", &labels)
    }
}

enum Engine {
    /// The node has no engine, or the filters exclude engine events.
    None,
    Flows(Lines),
    Away {
        /// When the connection was lost, in milliseconds since the Unix epoch.
        since: u64,
        ask_at: Instant,
    },
}

impl Engine {
    fn away() -> Self {
        Self::Away { since: peer_runtime::clock::wall().0, ask_at: Instant::now() + ASK_AGAIN }
    }
}

/// Splits the engine's event stream at line boundaries.
struct Lines {
    body: BodyDataStream,
    begun: Vec<u8>,
}

impl Lines {
    fn of(response: Response) -> Self {
        Self { body: response.into_body().into_data_stream(), begun: Vec::new() }
    }

    /// Returns one or more complete lines, or `None` when the stream ends or fails.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            let chunk = self.body.next().await?.ok()?;
            self.begun.extend_from_slice(&chunk);
            if let Some(end) = self.begun.iter().rposition(|byte| *byte == b'\n') {
                let rest = self.begun.split_off(end + 1);
                return Some(Bytes::from(std::mem::replace(&mut self.begun, rest)));
            }
            if self.begun.len() > MAX_LINE_BYTES {
                tracing::warn!("the engine sent an event of more than {MAX_LINE_BYTES} bytes (MAX_LINE_BYTES)");
                return None;
            }
        }
    }
}

struct Pump {
    api: Arc<Api>,
    wanted: Wanted,
    path: String,
    engine: Engine,
    lines: mpsc::Sender<Bytes>,
}

/// The next input of the forwarding loop.
enum Next {
    Cluster(Batch),
    Engine(Option<Bytes>),
    AskAgain,
    Until,
    Over,
}

impl Pump {
    async fn run(mut self, past: String, mut listener: Listener) {
        if !past.is_empty() && !self.send(Bytes::from(past)).await {
            return;
        }
        let mut until = self.wanted.until.map(|until| Instant::now() + left(until));
        let mut open = true;
        loop {
            match self.next(&mut listener, open, until).await {
                Next::Cluster(batch) => {
                    if !self.tell(&batch).await {
                        return;
                    }
                }
                Next::Engine(Some(lines)) => {
                    if !self.send(lines).await {
                        return;
                    }
                }
                Next::Engine(None) if open => self.engine = Engine::away(),
                Next::AskAgain => self.ask_again().await,
                Next::Until if open => {
                    // Send the events that arrived since the last batch.
                    let rest = listener.take();
                    if !self.tell(&rest).await || !matches!(self.engine, Engine::Flows(_)) {
                        return;
                    }
                    open = false;
                    until = Some(Instant::now() + LINGER);
                }
                Next::Engine(None) | Next::Until | Next::Over => return,
            }
        }
    }

    async fn next(&mut self, listener: &mut Listener, open: bool, until: Option<Instant>) -> Next {
        let Self { api, engine, lines, .. } = self;
        let again = match engine {
            Engine::Away { ask_at, .. } if open => Some(*ask_at),
            _ => None,
        };
        let now = Instant::now();
        let engine = async {
            match engine {
                Engine::Flows(lines) => lines.next().await,
                Engine::None | Engine::Away { .. } => std::future::pending().await,
            }
        };
        tokio::select! {
            () = api.stop.cancelled() => Next::Over,
            () = lines.closed() => Next::Over,
            batch = listener.next(), if open => Next::Cluster(batch),
            said = engine => Next::Engine(said),
            () = tokio::time::sleep_until(again.unwrap_or(now)), if again.is_some() => Next::AskAgain,
            () = tokio::time::sleep_until(until.unwrap_or(now)), if until.is_some() => Next::Until,
        }
    }

    /// Sends the matching events of a batch. Returns false if the client disconnected or the agent
    /// is stopping.
    async fn tell(&mut self, batch: &Batch) -> bool {
        let mut text = String::new();
        for message in batch.messages(|event| self.wanted.takes(event)) {
            // Writing to a string can't fail.
            let _ = writeln!(text, "{message}");
        }
        text.is_empty() || self.send(Bytes::from(text)).await
    }

    async fn send(&mut self, lines: Bytes) -> bool {
        tokio::select! {
            () = self.api.stop.cancelled() => false,
            sent = self.lines.send(lines) => sent.is_ok(),
        }
    }

    /// Reconnects to the engine and requests the events since the disconnect. Events are lost only
    /// if the engine no longer has them.
    async fn ask_again(&mut self) {
        let (Some(engine), Engine::Away { since, .. }) = (&self.api.engine, &self.engine) else { return };
        let since = *since;
        self.engine = match asking(&self.path, &self.wanted, since.saturating_mul(1_000_000), self.wanted.until) {
            Ok(request) => match timeout(BEGINS_WITHIN, engine.pass(request)).await {
                Ok(Ok(response)) if response.status() == StatusCode::OK => Engine::Flows(Lines::of(response)),
                _ => Engine::Away { since, ask_at: Instant::now() + ASK_AGAIN },
            },
            // Not expected: the same path and filters already formed a valid request.
            Err(_) => Engine::None,
        };
    }
}

fn left(until: u64) -> Duration {
    let now = peer_runtime::clock::wall().0.saturating_mul(1_000_000);
    Duration::from_nanos(until.saturating_sub(now))
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_core::cluster_events::Happening;
    use peer_model::time::Wall;

    fn wanted(filters: &str) -> Wanted {
        let uri = format!("/events?filters={}", escaped(filters));
        Wanted::read(&Query::of(&uri.parse().unwrap()).unwrap()).unwrap()
    }

    fn task() -> ClusterEvent {
        let attributes = [
            ("name", "web.1"),
            ("com.docker.swarm.service.id", "s1"),
            ("com.docker.swarm.service.name", "web"),
            ("com.docker.swarm.node.id", "n1"),
            ("node.name", "node1"),
        ];
        let attributes = attributes.map(|(name, value)| (name, value.to_owned())).into();
        let happening = Happening { at: Wall(1), kind: Kind::Task, action: "update", id: "t1".to_owned(), attributes };
        ClusterEvent { time_nano: 1_000_000, happening }
    }

    #[test]
    fn a_task_is_found_by_its_service_and_by_its_node() {
        for filters in [
            "{}",
            r#"{"service":["web"]}"#,
            r#"{"service":["s1"],"type":["task"]}"#,
            r#"{"node":["node1"]}"#,
            r#"{"event":["update"],"scope":["swarm"]}"#,
            r#"{"label":["name=web.1"]}"#,
        ] {
            assert!(wanted(filters).takes(&task()), "{filters}");
        }
        for filters in [
            r#"{"service":["db"]}"#,
            r#"{"type":["service"]}"#,
            r#"{"node":["node2"]}"#,
            r#"{"event":["create"]}"#,
            r#"{"secret":["s"]}"#,
            r#"{"label":["name=db.1"]}"#,
        ] {
            assert!(!wanted(filters).takes(&task()), "{filters}");
        }
    }

    #[test]
    fn what_only_one_side_can_answer_is_asked_of_that_side() {
        let sides = |filters: &str| (wanted(filters).of_cluster(), wanted(filters).of_engine());
        assert_eq!(sides("{}"), (true, true));
        assert_eq!(sides(r#"{"type":["container"]}"#), (false, true));
        assert_eq!(sides(r#"{"container":["x"]}"#), (false, true));
        assert_eq!(sides(r#"{"type":["task","service"]}"#), (true, false));
        assert_eq!(sides(r#"{"type":["network"]}"#), (true, true));
        assert_eq!(sides(r#"{"scope":["swarm"]}"#), (true, false));
        assert_eq!(sides(r#"{"scope":["local"]}"#), (false, true));
    }

    #[test]
    fn times_that_make_no_sense_are_told() {
        let read = |text: &str| Wanted::read(&Query::of(&text.parse().unwrap()).unwrap()).map(|_| ());
        let failure = read("/events?since=5&until=4").unwrap_err();
        assert_eq!(failure.message, "`since` time (5) cannot be after `until` time (4)");
        assert!(read("/events?filters=%7B%22colour%22%3A%5B%22red%22%5D%7D").unwrap_err().message.contains("colour"));
    }
}
