//! The access log, which has one line for each request to the edge.
//!
//! A line has no query string and no header, because those often contain credentials.
//!
//! A thread writes the lines, so that a request never waits for the log. Lines that do not fit into
//! its queue are dropped and counted.

use hyper::{Request, StatusCode, Version};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// Maximum length of a method, a path and an error in the log.
const MAX_FIELD_BYTES: usize = 1_024;
/// Maximum number of lines that wait for the log.
const MAX_QUEUED_LINES: usize = 4_096;

/// The process has one log, and therefore one queue. Its thread starts with the first line.
static QUEUE: LazyLock<Queue> = LazyLock::new(|| Queue::start(write_line));

/// A request as the client sent it, and the reason if the proxy has failed it.
pub struct AccessEntry {
    method: String,
    version: Version,
    host: String,
    path: String,
    error: Option<String>,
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
        QUEUE.push(Line {
            request: self,
            client,
            service: service.map(str::to_owned),
            status,
            latency,
        });
    }
}

/// A request and its result.
struct Line {
    request: AccessEntry,
    client: IpAddr,
    service: Option<String>,
    status: StatusCode,
    latency: Duration,
}

/// The lines that wait for the thread.
struct Queue {
    lines: SyncSender<Line>,
    /// The number of lines that were dropped and are not reported yet.
    dropped: Arc<AtomicU64>,
}

impl Queue {
    /// Starts a thread that calls `write` with each line and the number of newly dropped lines.
    fn start(mut write: impl FnMut(Line, u64) + Send + 'static) -> Self {
        let (lines, receiver) = sync_channel::<Line>(MAX_QUEUED_LINES);
        let dropped = Arc::new(AtomicU64::new(0));

        let unreported = dropped.clone();
        let thread = std::thread::Builder::new().name("access-log".to_owned());
        let started = thread.spawn(move || {
            for line in receiver {
                write(line, unreported.swap(0, Ordering::Relaxed));
            }
        });
        if let Err(error) = started {
            tracing::warn!(%error, "cannot start the access log: restart the agent");
        }

        Self { lines, dropped }
    }

    fn push(&self, line: Line) {
        if self.lines.try_send(line).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn write_line(line: Line, dropped: u64) {
    if dropped > 0 {
        tracing::warn!(
            dropped,
            "the log is too slow, so requests are missing from it"
        );
    }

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
    fn blocked_log_drops_lines_and_reports_their_number() {
        const PUSHED: u64 = 2 * MAX_QUEUED_LINES as u64;

        // Each write blocks until the test receives its report.
        let (report, reports) = sync_channel::<u64>(0);
        let queue = Queue::start(move |_, dropped| report.send(dropped).unwrap());

        for _ in 0..PUSHED {
            queue.push(Line {
                request: AccessEntry::new(&Request::new(()), "a"),
                client: IpAddr::from([192, 0, 2, 1]),
                service: None,
                status: StatusCode::OK,
                latency: Duration::ZERO,
            });
        }
        drop(queue);

        let reports: Vec<u64> = reports.iter().collect();
        let dropped: u64 = reports.iter().sum();
        assert!(dropped > 0);
        assert_eq!(reports.len() as u64 + dropped, PUSHED);
    }
}
