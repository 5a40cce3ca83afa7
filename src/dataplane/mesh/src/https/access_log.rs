//! The access log, which has one line for each request to the edge (the proxy for HTTP routes), and
//! one for each connection that ends because of its handshake or an invalid request head.
//!
//! A line has no query string and no header, because those often contain credentials.
//!
//! A thread writes the lines, so that a request never waits for the log. Lines that do not fit into
//! its queue are dropped, and a warning in the same log counts them.

use crate::view::Guard;
use hyper::{Request, StatusCode, Version};
use peer_model::https::edge::EdgeSettings;
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Maximum length of a method, a path and an error in the log.
const MAX_FIELD_BYTES: usize = 1_024;
/// Maximum number of lines that wait for the log.
const MAX_QUEUED_LINES: usize = 4_096;

/// The process has one log, and therefore one queue. Its thread starts with the first line.
static QUEUE: OnceLock<Queue> = OnceLock::new();

/// Blocks until the access log has written its queued lines, and has reported the dropped ones.
/// Call this before the process exits, and after its last request has ended.
///
/// Like any other write to the agent's log, it waits for as long as that log is blocked.
pub fn flush_access_log() {
    if let Some(queue) = QUEUE.get() {
        queue.flush();
    }
}

/// A request as the client sent it, and the reason if the proxy has failed it.
pub struct AccessEntry {
    method: String,
    version: Version,
    host: String,
    path: String,
    error: Option<String>,
    /// The guard that has refused the request.
    pub refused_by: Option<Guard>,
}

impl AccessEntry {
    /// Copies what the log needs from `request`. `host` is empty if the request has no valid one.
    pub fn new<B>(request: &Request<B>, host: &str) -> Self {
        Self {
            method: shorten(request.method().as_str()).to_owned(),
            version: request.version(),
            host: host.to_owned(),
            path: shorten(request.uri().path()).to_owned(),
            error: None,
            refused_by: None,
        }
    }

    /// Records why the proxy responds with an error of its own.
    pub fn set_error(&mut self, reason: &str) {
        self.error = Some(shorten(reason).to_owned());
    }

    /// Logs the request without blocking. `service` is absent if no route has matched.
    pub fn write(
        self,
        client: IpAddr,
        service: Option<&str>,
        status: StatusCode,
        latency: Duration,
    ) {
        queue().push(Line::Request(RequestLine {
            request: self,
            client,
            service: service.map(str::to_owned),
            status,
            latency,
        }));
    }
}

/// Logs without blocking why the edge has closed a connection, if the access log is on.
pub fn log_refused_connection(settings: &EdgeSettings, client: IpAddr, error: &dyn Display) {
    if settings.access_log {
        queue().push(Line::RefusedConnection {
            client: client.to_canonical(),
            error: shorten(&error.to_string()).to_owned(),
        });
    }
}

fn queue() -> &'static Queue {
    QUEUE.get_or_init(|| Queue::start(write_line, report_dropped))
}

/// One line of the log.
enum Line {
    Request(RequestLine),
    RefusedConnection { client: IpAddr, error: String },
}

/// A request and its result.
struct RequestLine {
    request: AccessEntry,
    client: IpAddr,
    service: Option<String>,
    status: StatusCode,
    latency: Duration,
}

/// What the thread receives.
enum Message {
    Line(Line),
    /// The thread drops this sender when it has handled all earlier messages.
    Flush(Sender<()>),
}

/// The lines that wait for the thread.
struct Queue {
    messages: SyncSender<Message>,
    /// The number of lines that were dropped and are not reported yet.
    dropped: Arc<AtomicU64>,
}

impl Queue {
    /// Starts a thread that calls `write` with each line, and `report` with the number of newly
    /// dropped lines.
    fn start(
        write: impl FnMut(Line) + Send + 'static,
        report: impl FnMut(u64) + Send + 'static,
    ) -> Self {
        let (messages, receiver) = sync_channel(MAX_QUEUED_LINES);
        let dropped = Arc::new(AtomicU64::new(0));

        let unreported = dropped.clone();
        let thread = std::thread::Builder::new().name("access-log".to_owned());
        let started = thread.spawn(move || write_batches(&receiver, &unreported, write, report));
        if let Err(error) = started {
            tracing::warn!(%error, "cannot start the access log: restart the agent");
        }

        Self { messages, dropped }
    }

    fn push(&self, line: Line) {
        if self.messages.try_send(Message::Line(line)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn flush(&self) {
        let (sender, flushed) = channel();
        if self.messages.send(Message::Flush(sender)).is_ok() {
            // This returns when the sender is dropped.
            let _ = flushed.recv();
        }
    }
}

/// Handles `messages` until their queue is dropped. Dropped lines are reported once for each batch,
/// because a warning for each line would make a slow log even slower.
fn write_batches(
    messages: &Receiver<Message>,
    dropped: &AtomicU64,
    mut write: impl FnMut(Line),
    mut report: impl FnMut(u64),
) {
    while let Ok(first) = messages.recv() {
        let batch = std::iter::once(first).chain(messages.try_iter());
        let mut flushes = Vec::new();
        for message in batch.take(MAX_QUEUED_LINES) {
            match message {
                Message::Line(line) => write(line),
                Message::Flush(sender) => flushes.push(sender),
            }
        }

        let count = dropped.swap(0, Ordering::Relaxed);
        if count > 0 {
            report(count);
        }
        // This wakes the callers of `flush`, so it must follow the report.
        drop(flushes);
    }
}

fn report_dropped(dropped: u64) {
    tracing::warn!(
        target: "peer::access",
        dropped,
        "the log is too slow, so requests are missing from it"
    );
}

fn write_line(line: Line) {
    match line {
        Line::Request(line) => write_request(line),
        Line::RefusedConnection { client, error } => tracing::info!(
            target: "peer::access",
            client = %client,
            error = error.as_str(),
            "refused a connection"
        ),
    }
}

fn write_request(line: RequestLine) {
    tracing::info!(
        target: "peer::access",
        client = %line.client,
        method = line.request.method.as_str(),
        host = line.request.host.as_str(),
        path = line.request.path.as_str(),
        version = ?line.request.version,
        status = line.status.as_u16(),
        latency_ms = line.latency.as_micros() as f64 / 1_000.0,
        service = line.service.as_deref(),
        refused_by = line.request.refused_by.map(Guard::as_str),
        error = line.request.error.as_deref(),
        "request"
    );
}

fn shorten(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_FIELD_BYTES)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_has_no_query_and_a_bounded_path() {
        let path_of = |uri: &str| AccessEntry::new(&Request::get(uri).body(()).unwrap(), "a").path;

        assert_eq!(path_of("/login?password=1"), "/login");
        assert_eq!(path_of(&"/a".repeat(2_000)).len(), MAX_FIELD_BYTES);
    }

    #[test]
    fn flush_leaves_every_line_written_or_reported_as_dropped() {
        const PUSHED: u64 = 2 * MAX_QUEUED_LINES as u64;

        // The log is blocked until `unblock` is dropped.
        let (unblock, blocked) = channel::<()>();
        let (write, written) = channel();
        let (report, reports) = channel();
        let queue = Queue::start(
            move |_| {
                let _ = blocked.recv();
                write.send(()).unwrap();
            },
            move |dropped| report.send(dropped).unwrap(),
        );

        for _ in 0..PUSHED {
            queue.push(Line::RefusedConnection {
                client: IpAddr::from([192, 0, 2, 1]),
                error: String::new(),
            });
        }
        drop(unblock);
        queue.flush();

        let dropped: u64 = reports.try_iter().sum();
        assert!(dropped > 0);
        assert_eq!(written.try_iter().count() as u64 + dropped, PUSHED);
    }
}
