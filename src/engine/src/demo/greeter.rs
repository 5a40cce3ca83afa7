//! The demo's HTTP server. `GET /` returns a greeting, and `GET /slow?ms=N` returns it after a
//! delay.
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
use std::convert::Infallible;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

const MAX_DELAY: Duration = Duration::from_secs(60);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);
pub(super) const SIGKILL_EXIT_CODE: i64 = 137;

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
pub(super) async fn wait_for_signal(signals: &mut watch::Receiver<SignalState>, minimum: SignalState) {
    // Fails only if the sender was dropped, which also ends the process.
    let _ = signals.wait_for(|signal| *signal >= minimum).await;
}

/// Serves until a signal arrives, and returns the exit code.
pub async fn serve(listeners: Vec<TcpListener>, greeting: &str, mut signals: watch::Receiver<SignalState>) -> i64 {
    let text = Bytes::copy_from_slice(greeting.as_bytes());
    let servers =
        join_all(listeners.into_iter().map(|listener| serve_listener(listener, text.clone(), signals.clone())));
    tokio::select! {
        // Dropping the servers closes their connections immediately.
        () = wait_for_signal(&mut signals, SignalState::Kill) => SIGKILL_EXIT_CODE,
        // Idle servers also finish normally on SIGKILL, but the exit code must still reflect it.
        _ = servers => if *signals.borrow() == SignalState::Kill { SIGKILL_EXIT_CODE } else { 0 },
    }
}

async fn serve_listener(listener: TcpListener, text: Bytes, signals: watch::Receiver<SignalState>) {
    let mut connections = JoinSet::new();
    let mut shutdown = signals.clone();
    loop {
        tokio::select! {
            () = wait_for_signal(&mut shutdown, SignalState::Term) => break,
            accepted = listener.accept() => match accepted {
                Ok((socket, _)) => { connections.spawn(serve_connection(socket, text.clone(), signals.clone())); }
                // Most likely out of file descriptors, which is temporary.
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            },
            Some(_) = connections.join_next() => {}
        }
    }
    while let Some(Ok((socket, _))) = listener.accept().now_or_never() {
        connections.spawn(serve_connection(socket, text.clone(), signals.clone()));
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

async fn serve_connection(socket: TcpStream, text: Bytes, mut signals: watch::Receiver<SignalState>) {
    // A failure only affects latency.
    let _ = socket.set_nodelay(true);
    let service = service_fn(move |request| handle_request(request, text.clone()));
    let connection = http1::Builder::new().serve_connection(TokioIo::new(socket), service);
    tokio::pin!(connection);
    let result = tokio::select! {
        result = connection.as_mut() => Some(result),
        () = wait_for_signal(&mut signals, SignalState::Term) => None,
    };
    if result.is_none() {
        connection.as_mut().graceful_shutdown();
        // Errors caused by the client are irrelevant during shutdown.
        let _ = connection.await;
    }
}

async fn handle_request(request: Request<Incoming>, text: Bytes) -> Result<Response<Full<Bytes>>, Infallible> {
    let (status, body) = match (request.method(), request.uri().path()) {
        (&Method::GET | &Method::HEAD, "/") => (StatusCode::OK, text),
        (&Method::GET, "/slow") => {
            sleep(requested_delay(request.uri().query())).await;
            (StatusCode::OK, text)
        }
        _ => (StatusCode::NOT_FOUND, Bytes::from_static(b"only / and /slow?ms=N\n")),
    };
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    Ok(response)
}

fn requested_delay(query: Option<&str>) -> Duration {
    let ms = query.unwrap_or_default().split('&').find_map(|pair| pair.strip_prefix("ms=")?.parse().ok());
    Duration::from_millis(ms.unwrap_or(0)).min(MAX_DELAY)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    async fn greeter() -> (std::net::SocketAddr, watch::Sender<SignalState>, tokio::task::JoinHandle<i64>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let (signals, signal_rx) = watch::channel(SignalState::Run);
        (addr, signals, tokio::spawn(async move { serve(vec![listener], "hi\n", signal_rx).await }))
    }

    async fn send_request(addr: std::net::SocketAddr, path: &str) -> TcpStream {
        let mut socket = TcpStream::connect(addr).await.unwrap();
        socket.write_all(format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes()).await.unwrap();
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
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("hi\n"), "{response}");
        assert_eq!(server.await.unwrap(), 0);
        assert!(TcpStream::connect(addr).await.is_err());
    }

    #[tokio::test]
    async fn sigkill_exits_immediately() {
        let (addr, signals, server) = greeter().await;
        let _slow = send_request(addr, "/slow?ms=60000").await;
        signals.send_replace(SignalState::Kill);
        assert_eq!(server.await.unwrap(), SIGKILL_EXIT_CODE);
    }
}
