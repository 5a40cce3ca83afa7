//! One load client, which sends HTTP requests sequentially and classifies failures.

use super::{FailureWindow, LoadState, MAX_FAILURE_MESSAGES, Mode};
use crate::http::{self, RequestError};
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Minimum pause after a failed request, so that a closed port does not cause a busy loop.
const FAILURE_BACKOFF: Duration = Duration::from_millis(5);

/// Sends requests to `target` and records their results until the load is stopped.
pub fn run(shared: &LoadState, target: SocketAddr) {
    let mut connection: Option<TcpStream> = None;
    while !shared.stop.load(Ordering::Relaxed) {
        if connection.as_ref().is_some_and(|stream| !is_open(stream)) {
            connection = None;
            shared.report().closed_by_server += 1;
        }

        let started_at = Instant::now();
        let outcome = request(shared, target, &mut connection);
        let latency = started_at.elapsed();

        let pause = match outcome {
            Ok(()) => {
                record_success(shared, latency);
                shared.config.think_time
            }
            Err(error) => {
                record_failure(shared, target, error, latency);
                connection = None;
                FAILURE_BACKOFF.max(shared.config.think_time)
            }
        };
        shared.completed.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(pause);
    }
}

fn record_success(shared: &LoadState, latency: Duration) {
    let latency_us = u32::try_from(latency.as_micros()).unwrap_or(u32::MAX);

    let mut report = shared.report();
    report.succeeded += 1;
    report.latencies_us.push(latency_us);
}

fn record_failure(shared: &LoadState, target: SocketAddr, error: RequestError, latency: Duration) {
    let RequestError { kind, reason } = error;
    let mut report = shared.report();
    *report.failed.entry(kind).or_default() += 1;

    // Read the clock under the lock, so that the end of the window never moves back.
    let finished_at = shared.started_at.elapsed();
    let started_at = finished_at.saturating_sub(latency);
    report.last_failure_start = report.last_failure_start.max(Some(started_at));
    report.failure_window = Some(FailureWindow {
        first: report
            .failure_window
            .map_or(finished_at, |window| window.first),
        last: finished_at,
    });

    if report.failure_messages.len() < MAX_FAILURE_MESSAGES {
        let ms = finished_at.as_millis();
        report.failure_messages.push(format!(
            "{ms} ms, {target}: {} ({reason}) after {latency:.1?}",
            kind.label()
        ));
    }
}

/// Returns true if the server has neither closed the connection nor sent unexpected data.
pub fn is_open(stream: &TcpStream) -> bool {
    let peeked = stream
        .set_nonblocking(true)
        .and_then(|()| stream.peek(&mut [0]));
    let is_open = matches!(peeked, Err(error) if error.kind() == ErrorKind::WouldBlock);
    if !is_open {
        return false;
    }

    stream.set_nonblocking(false).is_ok()
}

/// Sends one request, on `connection` if there is one. Stores the connection there if the next
/// request can reuse it.
fn request(
    shared: &LoadState,
    target: SocketAddr,
    connection: &mut Option<TcpStream>,
) -> Result<(), RequestError> {
    let config = &shared.config;
    let mut stream = match connection.take() {
        Some(stream) => stream,
        None => http::connect(target, config.timeout)?,
    };

    let path = if config.mode == Mode::Slow {
        "/slow"
    } else {
        "/"
    };
    let keep_alive = config.mode == Mode::KeepAlive;
    let response = http::get_on(&mut stream, path, keep_alive, config.timeout)?;
    if response.status != 200 || !response.body.starts_with(&config.expected_prefix) {
        return Err(response.into_error());
    }

    if keep_alive && !response.closes_connection() {
        *connection = Some(stream);
    }
    Ok(())
}
