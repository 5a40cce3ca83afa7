//! The demo's HTTP server. `GET /` returns a greeting, and `GET /slow?ms=N` returns it after a
//! delay. A [`Behavior`] makes it fail or delay its responses, like a faulty release.
//!
//! On SIGTERM it accepts the queued connections, finishes the requests in progress, closes idle
//! connections and exits with code 0.

use futures_util::FutureExt;
use futures_util::future::join_all;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

const MAX_DELAY: Duration = Duration::from_secs(60);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);
pub(super) const SIGKILL_EXIT_CODE: i64 = 137;
/// The `flaky` variant fails one of this many requests.
const FLAKY_PERIOD: u64 = 5;
/// How long the `slow` variant delays each response.
const SLOW_DELAY: Duration = Duration::from_millis(100);

/// How one greeter process responds.
#[derive(Debug)]
pub struct Behavior {
    greeting: Bytes,
    delay: Duration,
    is_flaky: bool,
    requests: AtomicU64,
}

impl Behavior {
    /// Returns the behavior of the variant with the image tag `tag`. `delay_ms` is the value of
    /// `$DELAY_MS`, which replaces the variant's delay.
    pub fn new(tag: &str, greeting: String, delay_ms: Option<&str>) -> Arc<Self> {
        let default_delay = if tag == "slow" {
            SLOW_DELAY
        } else {
            Duration::ZERO
        };
        let delay = delay_ms
            .and_then(|ms| ms.parse().ok())
            .map_or(default_delay, Duration::from_millis);

        Arc::new(Self {
            greeting: greeting.into(),
            delay,
            is_flaky: tag == "flaky",
            requests: AtomicU64::new(0),
        })
    }

    /// Returns the number of greetings that clients have requested.
    pub(super) fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    async fn greet(&self, extra_delay: Duration) -> (StatusCode, Bytes) {
        let number = self.requests.fetch_add(1, Ordering::Relaxed) + 1;

        let delay = (self.delay + extra_delay).min(MAX_DELAY);
        // Even a zero sleep waits for the timer's next tick.
        if !delay.is_zero() {
            sleep(delay).await;
        }

        let fails = self.is_flaky && number.is_multiple_of(FLAKY_PERIOD);
        let status = if fails {
            StatusCode::INTERNAL_SERVER_ERROR
        } else {
            StatusCode::OK
        };
        (status, self.greeting.clone())
    }
}

/// The most severe signal that a simulated process has received.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SignalState {
    /// No signal has been received.
    Run,
    /// SIGTERM: shut down gracefully.
    Term,
    /// SIGKILL: exit immediately.
    Kill,
}

/// Waits for a signal that is at least as severe as `minimum`.
pub(super) async fn wait_for_signal(
    signals: &mut watch::Receiver<SignalState>,
    minimum: SignalState,
) {
    // Fails only if the sender was dropped, which also ends the process.
    let _ = signals.wait_for(|signal| *signal >= minimum).await;
}

/// Serves until a signal arrives, and returns the exit code.
pub async fn serve(
    listeners: Vec<TcpListener>,
    behavior: Arc<Behavior>,
    mut signals: watch::Receiver<SignalState>,
) -> i64 {
    let servers = join_all(
        listeners
            .into_iter()
            .map(|listener| serve_listener(listener, behavior.clone(), signals.clone())),
    );

    tokio::select! {
        // Dropping the servers closes their connections immediately.
        () = wait_for_signal(&mut signals, SignalState::Kill) => SIGKILL_EXIT_CODE,
        // Idle servers also finish normally on SIGKILL, but the exit code must still reflect it.
        _ = servers => if *signals.borrow() == SignalState::Kill { SIGKILL_EXIT_CODE } else { 0 },
    }
}

/// Serves one port until SIGTERM, and then waits for its connections to end.
async fn serve_listener(
    listener: TcpListener,
    behavior: Arc<Behavior>,
    signals: watch::Receiver<SignalState>,
) {
    let mut connections = JoinSet::new();
    let mut shutdown = signals.clone();

    loop {
        tokio::select! {
            () = wait_for_signal(&mut shutdown, SignalState::Term) => break,
            accepted = listener.accept() => match accepted {
                Ok((socket, _)) => {
                    connections.spawn(serve_connection(socket, behavior.clone(), signals.clone()));
                }
                // Most likely out of file descriptors, which is temporary.
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            },
            Some(_) = connections.join_next() => {}
        }
    }

    // Closing the listener would reset the connections that are still in its queue.
    while let Some(Ok((socket, _))) = listener.accept().now_or_never() {
        connections.spawn(serve_connection(socket, behavior.clone(), signals.clone()));
    }

    drop(listener);
    while connections.join_next().await.is_some() {}
}

async fn serve_connection(
    socket: TcpStream,
    behavior: Arc<Behavior>,
    mut signals: watch::Receiver<SignalState>,
) {
    // A failure only affects latency.
    let _ = socket.set_nodelay(true);

    let service = service_fn(move |request| handle_request(request, behavior.clone()));
    let connection = http1::Builder::new().serve_connection(TokioIo::new(socket), service);
    tokio::pin!(connection);

    tokio::select! {
        _ = connection.as_mut() => return,
        () = wait_for_signal(&mut signals, SignalState::Term) => {}
    }

    connection.as_mut().graceful_shutdown();
    // Errors caused by the client are irrelevant during shutdown.
    let _ = connection.await;
}

async fn handle_request(
    request: Request<Incoming>,
    behavior: Arc<Behavior>,
) -> Result<Response<Full<Bytes>>, !> {
    let (status, body) = match (request.method(), request.uri().path()) {
        (&Method::GET | &Method::HEAD, "/") => behavior.greet(Duration::ZERO).await,
        (&Method::GET, "/slow") => behavior.greet(requested_delay(request.uri().query())).await,
        _ => (
            StatusCode::NOT_FOUND,
            Bytes::from_static(b"only / and /slow?ms=N\n"),
        ),
    };

    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    Ok(response)
}

fn requested_delay(query: Option<&str>) -> Duration {
    let ms = query
        .unwrap_or_default()
        .split('&')
        .find_map(|pair| pair.strip_prefix("ms=")?.parse().ok());
    Duration::from_millis(ms.unwrap_or(0)).min(MAX_DELAY)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    async fn greeter() -> (
        std::net::SocketAddr,
        watch::Sender<SignalState>,
        tokio::task::JoinHandle<i64>,
    ) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let (signals, signal_rx) = watch::channel(SignalState::Run);
        (
            addr,
            signals,
            tokio::spawn(serve(
                vec![listener],
                Behavior::new("1", "hi\n".to_owned(), None),
                signal_rx,
            )),
        )
    }

    async fn send_request(addr: std::net::SocketAddr, path: &str) -> TcpStream {
        let mut socket = TcpStream::connect(addr).await.unwrap();
        socket
            .write_all(format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes())
            .await
            .unwrap();
        socket
    }

    #[tokio::test]
    async fn request_in_flight_completes_after_sigterm() {
        let (addr, signals, server) = greeter().await;
        let mut slow = send_request(addr, "/slow?ms=150").await;
        let mut idle = send_request(addr, "/").await;
        let mut first = [0; 64];
        assert!(idle.read(&mut first).await.unwrap() > 0);
        signals.send_replace(SignalState::Term);
        let mut response = String::new();
        slow.read_to_string(&mut response).await.unwrap();
        assert!(
            response.starts_with("HTTP/1.1 200") && response.ends_with("hi\n"),
            "{response}"
        );
        assert_eq!(server.await.unwrap(), 0);
        assert!(TcpStream::connect(addr).await.is_err());
    }

    #[tokio::test]
    async fn flaky_variant_fails_every_fifth_request() {
        let flaky = Behavior::new("flaky", String::new(), None);
        let responses = join_all((0..10).map(|_| flaky.greet(Duration::ZERO))).await;
        let statuses: Vec<u16> = responses
            .iter()
            .map(|(status, _)| status.as_u16())
            .collect();
        assert_eq!(statuses, [200, 200, 200, 200, 500, 200, 200, 200, 200, 500]);
    }

    #[tokio::test]
    async fn sigkill_exits_immediately() {
        let (addr, signals, server) = greeter().await;
        let _slow = send_request(addr, "/slow?ms=60000").await;
        signals.send_replace(SignalState::Kill);
        assert_eq!(server.await.unwrap(), SIGKILL_EXIT_CODE);
    }
}
