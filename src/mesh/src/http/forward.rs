//! Forwarding of one HTTP request to a replica, with retries.
//!
//! A request is retried on another replica in three cases:
//!
//! - The selected replica is unreachable.
//! - No part of the request was sent.
//! - The connection closed before the response began, the method is idempotent, and the whole body
//!   is buffered.
//!
//! Any other failure is returned to the client as a one-line error response.

use super::body::{Answer, Outgoing, Passed};
use super::headers::{is_idempotent, towards_client, towards_replica, upgrade};
use super::pool::{Lease, in_time};
use super::{Entry, Gate};
use crate::copy::{IDLE_TIMEOUT, copy};
use crate::userspace::{MAX_TRIES, Tries};
use crate::routing::{Counted, Pick};
use crate::tunnel::Kind;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::header::{CONTENT_TYPE, EXPECT, HeaderValue};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use peer_model::spec::AppProtocol;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

/// Maximum size of an idempotent request's body that is buffered for retries.
const REPLAY_BYTES: u64 = 64 * 1024;
/// Maximum number of bodies that are buffered at once. Further bodies are streamed and cannot be
/// replayed.
pub const MAX_REPLAYS: usize = 256;
/// Time limit for receiving a body that is being buffered.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// A failure that is returned to the client as an HTTP error response.
struct Trouble {
    status: StatusCode,
    why: String,
}

impl Trouble {
    fn new(status: StatusCode, why: impl Into<String>) -> Self {
        Self { status, why: why.into() }
    }
}

/// Forwards `request` and returns the replica's response, or a plain-text error response.
pub async fn answer(gate: Arc<Gate>, entry: Arc<Entry>, request: Request<Incoming>) -> Response<Answer> {
    match forward(&gate, &entry, request).await {
        Ok(response) => response,
        Err(Trouble { status, why }) => {
            tracing::debug!(port = entry.port.1, status = status.as_u16(), why, "failed to forward request");
            if status.is_server_error() {
                gate.shared.client_failed(entry.port);
            }
            let mut response = Response::new(Answer::Ours(Some(Bytes::from(format!("{why}\n")))));
            *response.status_mut() = status;
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
            response
        }
    }
}

async fn forward(gate: &Gate, entry: &Arc<Entry>, mut request: Request<Incoming>) -> Result<Response<Answer>, Trouble> {
    let port = entry.port.1;
    let Ok(place) = gate.requests.clone().try_acquire_owned() else {
        return Err(Trouble::new(StatusCode::SERVICE_UNAVAILABLE, format!("port {port}: too many requests at once")));
    };
    if request.method() == Method::CONNECT {
        return Err(Trouble::new(
            StatusCode::NOT_IMPLEMENTED,
            format!("port {port}: CONNECT is not supported on published ports"),
        ));
    }
    let h2 = gate.shared.options(entry.port).protocol == AppProtocol::H2c;
    let on_upgrade = hyper::upgrade::on(&mut request);
    let (mut parts, body) = request.into_parts();
    let asked = upgrade(&parts).filter(|_| !h2);
    let upgrades = asked.is_some();
    towards_replica(&mut parts, entry.from.ip(), entry.to, h2, asked)
        .map_err(|why| Trouble::new(StatusCode::BAD_REQUEST, format!("port {port}: invalid request: {why}")))?;
    let mut load = Load::of(gate, &mut parts, body).await?;

    let mut tries = Tries::new();
    let mut last = Trouble::new(StatusCode::SERVICE_UNAVAILABLE, format!("port {port}: no replica is ready"));
    // Count the attempts that sent the request, and limit them: the request itself may crash
    // replicas.
    let (mut unanswered, mut stale) = (0, 0);
    while unanswered < MAX_TRIES {
        let picked = tries.next(&gate.shared, entry.port, entry.from.ip()).await;
        let Some(Pick { backend, counted, picking, .. }) = picked else { break };
        counted.hold(true);
        let kept = gate.pool.take(entry.port, &backend, h2).await;
        let mut lease = match kept {
            Some(lease) => lease,
            None => match open(gate, entry, &backend, h2).await {
                Ok(lease) => lease,
                Err(error) => {
                    let status = match error.kind() {
                        io::ErrorKind::TimedOut => StatusCode::GATEWAY_TIMEOUT,
                        _ => StatusCode::BAD_GATEWAY,
                    };
                    last = Trouble::new(status, format!("port {port}: no replica could be reached: {error}"));
                    tries.failed(backend.task);
                    gate.shared.replica_failed(entry.port, backend.task);
                    continue;
                }
            },
        };
        // The replica's node now tracks this request and delays the replica's stop until the
        // response is complete. The route table update no longer needs to wait for it.
        drop(picking);
        let request = load.request(&parts, &counted, &lease);
        let sent = tokio::select! {
            sent = timeout(IDLE_TIMEOUT, lease.sender.send(request)) => sent,
            // A tunnel is slow to detect a dead node, so also watch the membership state.
            () = gate.shared.node_down(&backend), if load.is_whole() => {
                gate.pool.forget(entry.port, backend.task);
                gate.shared.replica_failed(entry.port, backend.task);
                last = Trouble::new(StatusCode::BAD_GATEWAY, format!("port {port}: the replica's node is down"));
                unanswered += 1;
                tries.failed(backend.task);
                continue;
            }
        };
        let mut error = match sent {
            Ok(Ok(response)) => {
                return Ok(pass(gate, entry, response, (counted, lease, place), upgrades.then_some(on_upgrade)));
            }
            Ok(Err(error)) => error,
            Err(_) => {
                let why = format!("port {port}: the replica did not respond within {} s", IDLE_TIMEOUT.as_secs());
                return Err(Trouble::new(StatusCode::GATEWAY_TIMEOUT, why));
            }
        };
        let why = error.error().to_string();
        let (garbage, used) = (error.error().is_parse(), lease.is_used);
        gate.pool.forget(entry.port, backend.task);
        let unsent = error.take_message();
        let again = unsent.is_some() || (!garbage && load.is_whole());
        if let Some(unsent) = unsent {
            load.restore(unsent.into_body());
        }
        if used && again && stale < MAX_TRIES {
            // The pooled connection was already closing when it was reused, so the replica is not
            // at fault. Its other pooled connections were evicted above. The next attempt on it
            // opens a new one.
            stale += 1;
            continue;
        }
        gate.shared.replica_failed(entry.port, backend.task);
        last = Trouble::new(StatusCode::BAD_GATEWAY, format!("port {port}: the replica did not respond: {why}"));
        if !again {
            break;
        }
        unanswered += 1;
        tries.failed(backend.task);
    }
    Err(last)
}

async fn open(gate: &Gate, entry: &Entry, backend: &peer_routing::Backend, h2: bool) -> io::Result<Lease> {
    let stream = gate.ways.connect(backend, Kind::Requests, true).await?;
    let lease = in_time(gate.pool.open(entry.port, backend, h2, stream)).await;
    lease.ok_or_else(|| io::Error::other("HTTP handshake failed: the replica does not support the port's protocol"))
}

/// The client's request body, either buffered for retries or streamed once.
enum Load {
    /// The buffered bytes and their permit from [`ProxyContext::buffered_body_permits`]. `None` for
    /// an empty body.
    Whole(Option<(Bytes, OwnedSemaphorePermit)>),
    Stream(Option<Incoming>),
}

impl Load {
    async fn of(gate: &Gate, parts: &mut Parts, body: Incoming) -> Result<Self, Trouble> {
        let small = body.size_hint().upper().is_some_and(|bytes| bytes <= REPLAY_BYTES);
        if !small || !is_idempotent(&parts.method) {
            return Ok(Self::Stream(Some(body)));
        }
        if body.is_end_stream() {
            return Ok(Self::Whole(None));
        }
        let Ok(place) = gate.replays.clone().try_acquire_owned() else { return Ok(Self::Stream(Some(body))) };
        // Reading the body sends "100 Continue" to the client, so the replica must not send it
        // again.
        parts.headers.remove(EXPECT);
        match timeout(BODY_TIMEOUT, body.collect()).await {
            Ok(Ok(body)) => Ok(Self::Whole(Some((body.to_bytes(), place)).filter(|(bytes, _)| !bytes.is_empty()))),
            Ok(Err(_)) => Err(Trouble::new(StatusCode::BAD_REQUEST, "the request body is incomplete")),
            Err(_) => Err(Trouble::new(StatusCode::REQUEST_TIMEOUT, "timed out reading the request body")),
        }
    }

    fn is_whole(&self) -> bool {
        matches!(self, Self::Whole(_))
    }

    fn request(&mut self, parts: &Parts, counted: &Counted, lease: &Lease) -> Request<Outgoing> {
        let body = match self {
            Self::Whole(held) => {
                let bytes = held.as_ref().map(|(bytes, _)| bytes.clone());
                counted.sent(bytes.as_ref().map_or(0, Bytes::len));
                Outgoing::Whole(bytes)
            }
            Self::Stream(body) => match body.take() {
                Some(body) => {
                    let all_sent = lease.all_sent();
                    all_sent.store(body.is_end_stream(), Ordering::Relaxed);
                    Outgoing::Stream { body, meter: counted.meter(), all_sent }
                }
                None => Outgoing::Whole(None),
            },
        };
        let mut request = Request::new(body);
        *request.method_mut() = parts.method.clone();
        *request.uri_mut() = parts.uri.clone();
        *request.version_mut() = parts.version;
        *request.headers_mut() = parts.headers.clone();
        request
    }

    fn restore(&mut self, unsent: Outgoing) {
        if let (Self::Stream(body), Outgoing::Stream { body: unsent, .. }) = (self, unsent) {
            *body = Some(unsent);
        }
    }
}

/// Converts a replica's response into the response for the client. Streams the body, or starts
/// copying bytes after a protocol upgrade.
fn pass(
    gate: &Gate,
    entry: &Arc<Entry>,
    mut response: Response<Incoming>,
    (counted, lease, place): (Counted, Lease, OwnedSemaphorePermit),
    client: Option<OnUpgrade>,
) -> Response<Answer> {
    let upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    towards_client(response.headers_mut(), upgraded && client.is_some());
    if !upgraded {
        return response.map(|body| Answer::Passed(Passed::new(body, counted, lease, place)));
    }
    let Some(client) = client else {
        gate.shared.client_failed(entry.port);
        let mut response = Response::new(Answer::Ours(Some(Bytes::from_static(
            b"the replica switched protocols without an upgrade request\n",
        ))));
        *response.status_mut() = StatusCode::BAD_GATEWAY;
        return response;
    };
    let replica = hyper::upgrade::on(&mut response);
    let (entry, stop) = (entry.clone(), gate.stop.clone());
    tokio::spawn(async move {
        let joined = async {
            let (client, replica) = tokio::try_join!(client, replica)?;
            // After the upgrade, drain this connection like any other TCP connection.
            counted.hold(false);
            // hyper cannot reset an upgraded connection, so an error only closes both sides.
            let _ = copy(counted, TokioIo::new(client), TokioIo::new(replica)).await;
            Ok::<(), hyper::Error>(())
        };
        tokio::select! {
            // If the upgrade failed, no connection is left on which to report the error.
            _ = joined => {}
            () = stop.cancelled() => {}
        }
        drop(entry);
    });
    response.map(|_| Answer::Ours(None))
}
