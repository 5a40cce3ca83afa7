//! Requests from the host to the published ports.

use crate::machines::address;
use anyhow::Result;
use netsim_lab::http;
use std::net::SocketAddr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// The port of `shop_front`, which calls `shop_web` by name.
pub const FRONT_PORT: u16 = 8_080;
/// The port of `shop_web`.
pub const WEB_PORT: u16 = 8_081;
/// How long a client waits for a connection, and then for a response.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The time between the starts of two requests, on the machines' clocks. More requests would overload
/// emulated machines.
const INTERVAL: Duration = Duration::from_millis(200);

/// Requests `/` on a new connection, and returns the body.
pub fn get(node: usize, port: u16) -> Result<String> {
    get_within(node, port, REQUEST_TIMEOUT)
}

fn get_within(node: usize, port: u16, timeout: Duration) -> Result<String> {
    let target = SocketAddr::from((address(node), port));
    Ok(http::get(target, timeout)?)
}

/// Returns how many times slower the machines' clocks run than the host's.
pub fn clock_slowdown() -> u32 {
    std::env::var("VM_SLOWDOWN").unwrap().parse().unwrap()
}

/// A loop of requests at a fixed rate. A slow request does not delay the next one.
pub struct Load {
    name: String,
    /// Dropping this ends the loop.
    stop: mpsc::Sender<()>,
    thread: JoinHandle<Vec<Request>>,
}

struct Request {
    /// The time since the start of the loop.
    sent_after: Duration,
    response: JoinHandle<Result<String>>,
}

/// The results of a [`Load`].
#[derive(Default)]
pub struct Outcome {
    pub responses: Vec<String>,
    pub failures: Vec<String>,
}

impl Load {
    pub fn http(node: usize, port: u16) -> Self {
        Self::http_within(node, port, REQUEST_TIMEOUT)
    }

    fn http_within(node: usize, port: u16, timeout: Duration) -> Self {
        let send = move || get_within(node, port, timeout);
        Self::start(format!("node{node}:{port}"), send)
    }

    /// Starts loads on both HTTP ports of `shop`.
    pub fn on_stack(node: usize) -> [Self; 2] {
        Self::on_stack_within(node, REQUEST_TIMEOUT)
    }

    /// Like [`Self::on_stack`], with another value for [`REQUEST_TIMEOUT`].
    pub fn on_stack_within(node: usize, timeout: Duration) -> [Self; 2] {
        [FRONT_PORT, WEB_PORT].map(|port| Self::http_within(node, port, timeout))
    }

    pub fn start(name: String, send: impl Fn() -> Result<String> + Copy + Send + 'static) -> Self {
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let started_at = Instant::now();
            let interval = INTERVAL * clock_slowdown();
            let mut requests = Vec::new();

            while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                requests.push(Request {
                    sent_after: started_at.elapsed(),
                    response: thread::spawn(send),
                });
            }
            requests
        });

        Self { name, stop, thread }
    }

    /// Waits for the requests in flight, and prints how many have failed.
    pub fn stop(self) -> Outcome {
        drop(self.stop);

        let mut outcome = Outcome::default();
        for request in self.thread.join().unwrap() {
            match request.response.join().unwrap() {
                Ok(response) => outcome.responses.push(response),
                Err(error) => {
                    let failure = format!("after {:.1?}: {error}", request.sent_after);
                    let failure = failure.lines().next().unwrap().to_owned();
                    outcome.failures.push(failure);
                }
            }
        }

        let failed = outcome.failures.len();
        let total = failed + outcome.responses.len();
        eprintln!("{}: {failed} of {total} requests failed", self.name);
        assert!(!outcome.responses.is_empty(), "{:#?}", outcome.failures);
        outcome
    }
}

/// Stops the loads, and returns their responses. Panics if a request has failed.
#[track_caller]
pub fn assert_no_failure(loads: impl IntoIterator<Item = Load>) -> Vec<String> {
    let mut all = Outcome::default();
    for load in loads {
        let outcome = load.stop();
        all.responses.extend(outcome.responses);
        all.failures.extend(outcome.failures);
    }

    assert!(all.failures.is_empty(), "{}", all.failures.join("\n"));
    all.responses
}
