//! HTTP load generator for published ports, which classifies failed requests.
//!
//! The lab uses it to verify that planned changes fail no request, and to count the failures that
//! faults cause.

mod client;
pub mod faults;
pub mod scenarios;

use super::address;
use super::http::FailureKind;
use anyhow::{Result, ensure};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Maximum number of failure messages in a report.
const MAX_FAILURE_MESSAGES: usize = 20;

/// How a client uses connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Mode {
    /// A new connection for each request, like `ab`.
    New,
    /// Sequential requests on one keep-alive connection, like `wrk`.
    KeepAlive,
    /// A new connection for each request; the server takes 1.5 s to respond.
    Slow,
}

/// Settings of a load.
#[derive(Debug, Clone)]
pub struct LoadConfig {
    /// Addresses to send requests to.
    pub targets: Vec<SocketAddr>,
    /// How the clients use connections.
    pub mode: Mode,
    /// Concurrent clients per target.
    pub clients: usize,
    /// Timeout for connecting, and again for the response.
    pub timeout: Duration,
    /// Pause after each response, so that the clients do not use all of the machine's CPU.
    pub think_time: Duration,
    /// Text that every response body must start with.
    pub expected_prefix: String,
}

/// A running load, with one thread per client.
pub struct Load {
    shared: Arc<LoadState>,
    clients: Vec<JoinHandle<()>>,
    started_at: Instant,
}

/// The state that the clients of one load share.
struct LoadState {
    config: LoadConfig,
    started_at: Instant,
    /// Number of completed requests, including failed ones.
    completed: AtomicU64,
    stop: AtomicBool,
    report: Mutex<LoadReport>,
}

/// Results of a load.
#[derive(Debug, Clone, Default)]
pub struct LoadReport {
    /// Number of successful requests.
    pub succeeded: u64,
    /// Number of failed requests of each kind.
    pub failed: BTreeMap<FailureKind, u64>,
    /// Messages for the first failures, with time and target.
    pub failure_messages: Vec<String>,
    /// Keep-alive connections that the server closed between two requests. This is not a failure.
    pub closed_by_server: u64,
    /// Latencies of successful requests in microseconds, sorted.
    pub latencies_us: Vec<u32>,
    /// How long the load ran.
    pub duration: Duration,
    /// The period in which requests failed, if any did.
    pub failure_window: Option<FailureWindow>,
    /// Start time of the last failed request, relative to the start of the load.
    pub last_failure_start: Option<Duration>,
}

/// End times of the first and the last failed request, relative to the start of the load.
#[derive(Debug, Clone, Copy)]
pub struct FailureWindow {
    /// End time of the first failed request.
    pub first: Duration,
    /// End time of the last failed request.
    pub last: Duration,
}

/// Returns the address of a published port on a node.
pub(crate) fn target(node: usize, port: u16) -> Result<SocketAddr> {
    Ok(SocketAddr::new(address(node).parse()?, port))
}

/// Returns the address of a published port on each of `nodes`.
pub fn targets(nodes: &[usize], port: u16) -> Result<Vec<SocketAddr>> {
    nodes.iter().map(|node| target(*node, port)).collect()
}

impl Load {
    /// Starts the clients. Fails if there is no target or no client.
    pub fn start(config: LoadConfig) -> Result<Self> {
        ensure!(
            !config.targets.is_empty() && config.clients > 0,
            "a load needs at least one target and one client"
        );

        let started_at = Instant::now();
        let shared = Arc::new(LoadState {
            config,
            started_at,
            completed: AtomicU64::new(0),
            stop: AtomicBool::new(false),
            report: Mutex::default(),
        });

        let mut clients = Vec::new();
        for _ in 0..shared.config.clients {
            for &target in &shared.config.targets {
                let shared = shared.clone();
                clients.push(std::thread::spawn(move || client::run(&shared, target)));
            }
        }

        Ok(Self {
            shared,
            clients,
            started_at,
        })
    }

    /// Returns the number of completed requests, including failed ones.
    pub fn completed(&self) -> u64 {
        self.shared.completed.load(Ordering::Relaxed)
    }

    /// Waits for every client to finish its current request, and returns the results.
    ///
    /// # Panics
    ///
    /// Panics if a client has panicked, because its requests are missing from the results.
    pub fn stop(self) -> LoadReport {
        self.shared.stop.store(true, Ordering::Relaxed);
        let duration = self.started_at.elapsed();

        for client in self.clients {
            client.join().expect("a load client panicked");
        }

        let mut report = self.shared.report().clone();
        report.duration = duration;
        report.latencies_us.sort_unstable();
        report
    }
}

impl LoadState {
    fn report(&self) -> std::sync::MutexGuard<'_, LoadReport> {
        self.report.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LoadReport {
    /// Returns the number of failed requests.
    pub fn failures(&self) -> u64 {
        self.failed.values().sum()
    }

    /// Returns the total number of requests.
    pub fn requests(&self) -> u64 {
        self.succeeded + self.failures()
    }

    /// Appends the results of a load that ran after this one with the same settings.
    fn append(&mut self, other: Self) {
        self.succeeded += other.succeeded;
        for (kind, count) in other.failed {
            *self.failed.entry(kind).or_default() += count;
        }

        let remaining = MAX_FAILURE_MESSAGES.saturating_sub(self.failure_messages.len());
        self.failure_messages
            .extend(other.failure_messages.into_iter().take(remaining));
        self.closed_by_server += other.closed_by_server;
        self.latencies_us.extend(other.latencies_us);
        self.latencies_us.sort_unstable();

        // The other load's times are relative to its own start, which is the end of this load.
        if let Some(later) = other.failure_window {
            let first = match self.failure_window {
                Some(earlier) => earlier.first,
                None => self.duration + later.first,
            };
            let last = self.duration + later.last;
            self.failure_window = Some(FailureWindow { first, last });
        }
        if let Some(start) = other.last_failure_start {
            self.last_failure_start = Some(self.duration + start);
        }
        self.duration += other.duration;
    }

    /// Returns a latency percentile in milliseconds, or 0 if no request succeeded.
    pub fn percentile_ms(&self, percent: usize) -> f64 {
        let count = self.latencies_us.len();
        let index = (count * percent / 100).min(count.saturating_sub(1));
        self.latencies_us
            .get(index)
            .map_or(0.0, |us| f64::from(*us) / 1e3)
    }
}

/// Formats the report as one table row. The columns match [`header`].
impl fmt::Display for LoadReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let per_second = self.requests() as f64 / self.duration.as_secs_f64().max(f64::EPSILON);
        write!(f, "{:>9}{:>8}", self.requests(), self.failures())?;

        for kind in FailureKind::ALL {
            write!(
                f,
                "{:>11}",
                self.failed.get(&kind).copied().unwrap_or_default()
            )?;
        }

        let window = match self.failure_window {
            Some(FailureWindow { first, last }) => format!("{} ms", (last - first).as_millis()),
            None => "-".to_owned(),
        };
        write!(
            f,
            "{window:>10}{per_second:>9.0}{:>9.1}{:>9.1}",
            self.percentile_ms(50),
            self.percentile_ms(99)
        )
    }
}

/// Returns the table header for formatted reports.
pub fn header() -> String {
    let kinds: String = FailureKind::ALL
        .iter()
        .map(|kind| format!("{:>11}", kind.label()))
        .collect();
    format!(
        "{:>9}{:>8}{kinds}{:>10}{:>9}{:>9}{:>9}",
        "requests", "failed", "failing", "req/s", "p50 ms", "p99 ms"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    /// Handles the n-th request. Returns false to close the connection.
    type Handler = fn(usize, &mut TcpStream) -> bool;

    fn start_server(handler: Handler) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let mut number = 0;
            for mut stream in listener.incoming().flatten() {
                let mut buffer = [0; 1024];
                while let Ok(1..) = stream.read(&mut buffer) {
                    number += 1;
                    if !handler(number, &mut stream) {
                        break;
                    }
                }
            }
        });
        addr
    }

    fn run_load(target: SocketAddr, mode: Mode, requests: u64) -> LoadReport {
        let timeout = Duration::from_millis(300);
        let config = LoadConfig {
            targets: vec![target],
            mode,
            clients: 1,
            timeout,
            think_time: Duration::ZERO,
            expected_prefix: "Hello".to_owned(),
        };
        let load = Load::start(config).unwrap();
        let is_done = || Ok(load.completed() >= requests);
        let waited = crate::wait::poll(
            Duration::from_secs(30),
            |_| Duration::from_millis(1),
            is_done,
        )
        .unwrap();
        assert!(
            waited.is_some(),
            "{} requests of {requests}",
            load.completed()
        );
        load.stop()
    }

    const OK_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nHello";

    fn never_respond(_: usize, _: &mut TcpStream) -> bool {
        std::thread::sleep(Duration::from_secs(1));
        true
    }

    #[test]
    fn failures_are_classified_by_kind() {
        let cases: [(Handler, FailureKind); 4] = [
            (|_, _| false, FailureKind::Reset),
            (
                |_, stream| stream.write_all(&OK_RESPONSE[..30]).is_err(),
                FailureKind::Truncated,
            ),
            (never_respond, FailureKind::TimedOut),
            (
                |_, stream| {
                    stream
                        .write_all(b"HTTP/1.1 502 No\r\nContent-Length: 5\r\n\r\nHello")
                        .is_ok()
                },
                FailureKind::WrongResponse,
            ),
        ];
        for (handler, kind) in cases {
            let report = run_load(start_server(handler), Mode::New, 1);
            assert!(
                report.failures() >= 1 && report.succeeded == 0,
                "{kind:?}: {report:?}"
            );
            assert_eq!(
                report.failed.keys().copied().collect::<Vec<_>>(),
                [kind],
                "{report:?}"
            );
        }
        let closed_port = TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        assert!(
            run_load(closed_port, Mode::New, 1)
                .failed
                .contains_key(&FailureKind::Connect)
        );
    }

    #[test]
    fn keep_alive_closed_between_requests_is_not_a_failure() {
        let handler: Handler =
            |number, stream| stream.write_all(OK_RESPONSE).is_ok() && number % 3 != 0;
        // If the server closes just as the next request is sent, that counts as a reset. So check
        // the sum of both counts.
        let report = run_load(start_server(handler), Mode::KeepAlive, 30);
        assert!(
            report.succeeded >= 20 && report.closed_by_server + report.failures() >= 8,
            "{report:?}"
        );
        assert!(
            report.failed.keys().all(|kind| *kind == FailureKind::Reset),
            "{report:?}"
        );
        let closes: Handler = |_, stream| {
            let response =
                b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nConnection: close\r\n\r\nHello";
            stream.write_all(response).unwrap();
            false
        };
        let report = run_load(start_server(closes), Mode::KeepAlive, 10);
        assert_eq!(report.failures(), 0, "{report:?}");
    }
}
