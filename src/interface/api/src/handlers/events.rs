//! Handler for `/events`: merges cluster events and local engine events into one stream.
//!
//! Cluster events continue while the engine is unreachable, and the engine stream reconnects
//! automatically. The engine's events about networks are translated, so that they refer to cluster
//! networks and not to the engine's own networks that implement them. A request that can match no
//! cluster event and no event about a network is forwarded unmodified.
//!
//! With `since` or `until`, the past events of both sources come first, sorted by time. `forwarder`
//! then sends the new ones.

mod forwarder;
mod params;

use super::networks::bridges::translate_events;
use crate::events::EventListener;
use crate::request::Query;
use crate::response::{ApiError, ApiResult};
use crate::{Api, passthrough};
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::header::{CONTENT_TYPE, HOST};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use forwarder::{EngineStream, EventForwarder, LineReader};
use params::EventParams;
use peer_api_types::{Event, percent_encode};
use peer_io_util::task;
use peer_operations::engine_proxy::{self, EngineProxy};
use serde_json::json;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Capacity of the channel to the client.
const LINE_QUEUE_CAPACITY: usize = 64;
/// Timeout for the engine's response headers. A hung engine must not delay cluster events.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the engine's past events, and for its remaining events after `until`.
const ENGINE_EVENTS_TIMEOUT: Duration = Duration::from_secs(1);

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
    let engine = if params.includes_engine() {
        api.engine.as_ref()
    } else {
        None
    };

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
                // The stream starts without the engine, and `forwarder` reconnects.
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
    // The clock has milliseconds, and all times of events are in nanoseconds.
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
    past.extend(take_cluster_history(&mut listener, params));
    past.sort_by_key(|(at, _)| *at);

    let request = engine_request(path, params, live_since, params.until)?;
    let live = match engine {
        Some(engine) if needs_live => Some((engine, request)),
        _ => None,
    };
    Ok(StreamStart {
        past: past.into_iter().map(|(_, line)| line + "\n").collect(),
        listener,
        live,
    })
}

/// Reads all events that `listener` has now. Returns the matching ones with their timestamps.
fn take_cluster_history(listener: &mut EventListener, params: &EventParams) -> Vec<(u64, String)> {
    let mut events = Vec::new();
    loop {
        let batch = listener.take();
        if batch.events.is_empty() {
            return events;
        }
        for message in batch.messages(|event| params.matches(event)) {
            events.push((message.time_nano, json!(message).to_string()));
        }
    }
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
