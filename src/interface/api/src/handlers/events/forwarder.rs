//! The background task that sends new cluster events and engine events to one client.
//!
//! It reconnects to the engine when that stream ends. It stops when the client disconnects, the
//! agent stops, or the request's `until` has passed.

use super::params::EventParams;
use super::{CONNECT_TIMEOUT, ENGINE_EVENTS_TIMEOUT, engine_request};
use crate::events::{EventBatch, EventListener};
use crate::handlers::networks::bridges::translate_events;
use crate::{Api, passthrough};
use axum::body::{BodyDataStream, Bytes};
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::StreamExt;
use serde_json::json;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

/// Maximum size of one engine event. A container event includes all of the container's labels.
const MAX_LINE_BYTES: usize = 1024 * 1024;
/// Delay before reconnecting to the engine.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The background task that sends cluster and engine events to one client.
pub(super) struct EventForwarder {
    pub(super) api: Arc<Api>,
    pub(super) params: EventParams,
    /// The path of the client's request, which the requests to the engine reuse.
    pub(super) path: String,
    pub(super) engine: EngineStream,
    pub(super) lines: mpsc::Sender<Bytes>,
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
    pub(super) async fn run(mut self, past: String, mut listener: EventListener) {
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
                    // The engine reports its local bridges, but clients must see the cluster
                    // networks that those implement.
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
                // The first two reach this arm only while draining.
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

    /// Sends lines to the client. Returns false if it disconnected or the agent is stopping.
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

/// The state of the connection to the engine's event stream.
pub(super) enum EngineStream {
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
    pub(super) fn disconnected() -> Self {
        Self::Disconnected {
            since: peer_io_util::clock::wall().0,
            retry_at: Instant::now() + RECONNECT_DELAY,
        }
    }
}

/// Splits the engine's event stream at line boundaries.
pub(super) struct LineReader {
    body: BodyDataStream,
    buffer: Vec<u8>,
}

impl LineReader {
    pub(super) fn new(response: Response) -> Self {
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

async fn sleep_until_or_forever(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Returns the time that is left until `until`, which is in nanoseconds since the Unix epoch.
fn time_until(until: u64) -> Duration {
    let now = peer_io_util::clock::wall().0.saturating_mul(1_000_000);
    Duration::from_nanos(until.saturating_sub(now))
}
