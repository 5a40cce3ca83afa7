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

use super::body::{ProxiedBody, RequestBody, ResponseBody};
use super::headers::{is_idempotent, requested_upgrade, rewrite_request, rewrite_response};
use super::outcome::{await_response, is_caused_by_client_or_tunnel, record_response};
use super::pool::{PooledConnection, with_handshake_timeout};
use super::{ClientInfo, ProxyContext};
use crate::copy::{IDLE_TIMEOUT, copy};
use crate::retry::{Attempts, MAX_ATTEMPTS};
use crate::routing::{Selection, TrackedConnection};
use crate::traffic::Attempt;
use crate::tunnel::TunnelKind;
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
const MAX_BUFFERED_BODY_BYTES: u64 = 64 * 1024;
/// Maximum number of bodies that are buffered at once. Further bodies are streamed and cannot be
/// replayed.
pub const MAX_BUFFERED_BODIES: usize = 256;
/// Time limit for receiving a body that is being buffered.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// A failure that is returned to the client as an HTTP error response.
struct ProxyError {
    status: StatusCode,
    reason: String,
}

impl ProxyError {
    fn new(status: StatusCode, reason: impl Into<String>) -> Self {
        Self {
            status,
            reason: reason.into(),
        }
    }
}

/// Forwards `request` and returns the replica's response, or a plain-text error response.
pub async fn handle_request(
    context: Arc<ProxyContext>,
    client_info: Arc<ClientInfo>,
    request: Request<Incoming>,
) -> Response<ResponseBody> {
    match forward(&context, &client_info, request).await {
        Ok(response) => response,
        Err(ProxyError { status, reason }) => {
            tracing::debug!(
                port = client_info.port.1,
                status = status.as_u16(),
                reason,
                "failed to forward request"
            );
            if status.is_server_error() {
                context.routing.record_client_failure(client_info.port);
            }
            let mut response = Response::new(ResponseBody::Generated(Some(Bytes::from(format!(
                "{reason}\n"
            )))));
            *response.status_mut() = status;
            response.headers_mut().insert(
                CONTENT_TYPE,
                HeaderValue::from_static("text/plain; charset=utf-8"),
            );
            response
        }
    }
}

async fn forward(
    context: &ProxyContext,
    client_info: &Arc<ClientInfo>,
    mut request: Request<Incoming>,
) -> Result<Response<ResponseBody>, ProxyError> {
    let port = client_info.port.1;
    let Ok(permit) = context.request_permits.clone().try_acquire_owned() else {
        return Err(ProxyError::new(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("port {port}: too many requests at once"),
        ));
    };
    if request.method() == Method::CONNECT {
        return Err(ProxyError::new(
            StatusCode::NOT_IMPLEMENTED,
            format!("port {port}: CONNECT is not supported on published ports"),
        ));
    }
    let h2 = context.routing.options(client_info.port).protocol == AppProtocol::H2c;
    let on_upgrade = hyper::upgrade::on(&mut request);
    let (mut parts, body) = request.into_parts();
    let requested_protocol = requested_upgrade(&parts).filter(|_| !h2);
    let is_upgrade = requested_protocol.is_some();
    rewrite_request(
        &mut parts,
        client_info.remote_addr.ip(),
        client_info.local_addr,
        h2,
        requested_protocol,
    )
    .map_err(|reason| {
        ProxyError::new(
            StatusCode::BAD_REQUEST,
            format!("port {port}: invalid request: {reason}"),
        )
    })?;
    let mut client_body = ClientBody::read(context, &mut parts, body).await?;

    let mut attempts = Attempts::new();
    let mut last_error = ProxyError::new(
        StatusCode::SERVICE_UNAVAILABLE,
        format!("port {port}: no replica is ready"),
    );
    // Count the attempts that sent the request, and limit them: the request itself may crash
    // replicas.
    let (mut failed_attempts, mut stale_retries) = (0, 0);
    while failed_attempts < MAX_ATTEMPTS {
        let selection = attempts
            .next(
                &context.routing,
                client_info.port,
                client_info.remote_addr.ip(),
            )
            .await;
        let Some(Selection {
            backend,
            connection,
            connect_guard,
            traffic,
            ..
        }) = selection
        else {
            break;
        };
        // Every path that neither finishes nor discards the attempt counts it as an error.
        let mut attempt = Attempt::start(traffic);
        connection.set_blocks_drain(true);
        let reused = context.pool.take(client_info.port, &backend, h2).await;
        let mut pooled = match reused {
            Some(pooled) => pooled,
            None => match open_connection(context, client_info, &backend, h2, &mut attempt).await {
                Ok(pooled) => pooled,
                Err(error) => {
                    let status = match error.kind() {
                        io::ErrorKind::TimedOut => StatusCode::GATEWAY_TIMEOUT,
                        _ => StatusCode::BAD_GATEWAY,
                    };
                    last_error = ProxyError::new(
                        status,
                        format!("port {port}: no replica could be reached: {error}"),
                    );
                    attempts.record_failure(backend.task);
                    context
                        .routing
                        .record_replica_failure(client_info.port, backend.task);
                    continue;
                }
            },
        };
        // The replica's node now tracks this request and delays the replica's stop until the
        // response is complete. The route table update no longer needs to wait for it.
        drop(connect_guard);
        let request = client_body.build_request(&parts, &connection, &pooled);
        let result = tokio::select! {
            result = await_response(pooled.sender.send(request), &mut attempt) => result,
            // A tunnel is slow to detect a dead node, so also watch the membership state.
            () = context.routing.wait_for_node_down(&backend), if client_body.is_replayable() => {
                attempt.discard();
                context.pool.evict(client_info.port, backend.task);
                context.routing.record_replica_failure(client_info.port, backend.task);
                last_error = ProxyError::new(StatusCode::BAD_GATEWAY, format!("port {port}: the replica's node is down"));
                failed_attempts += 1;
                attempts.record_failure(backend.task);
                continue;
            }
        };
        let mut error = match result {
            Ok(Ok(response)) => {
                record_response(&response, &mut attempt);
                return Ok(proxy_response(
                    context,
                    client_info,
                    response,
                    (connection, pooled, permit),
                    attempt,
                    is_upgrade.then_some(on_upgrade),
                ));
            }
            Ok(Err(error)) => error,
            Err(_) => {
                let reason = format!(
                    "port {port}: the replica did not respond within {} s",
                    IDLE_TIMEOUT.as_secs()
                );
                return Err(ProxyError::new(StatusCode::GATEWAY_TIMEOUT, reason));
            }
        };
        if is_caused_by_client_or_tunnel(error.error()) {
            attempt.discard();
        }
        let reason = error.error().to_string();
        let (is_malformed, was_reused) = (error.error().is_parse(), pooled.is_reused);
        context.pool.evict(client_info.port, backend.task);
        let unsent = error.take_message();
        let can_retry = unsent.is_some() || (!is_malformed && client_body.is_replayable());
        if let Some(unsent) = unsent {
            client_body.restore(unsent.into_body());
        }
        if was_reused && can_retry && stale_retries < MAX_ATTEMPTS {
            // The pooled connection was already closing when it was reused, so the replica is not
            // at fault. Its other pooled connections were evicted above. The next attempt on it
            // opens a new one.
            stale_retries += 1;
            attempt.discard();
            continue;
        }
        context
            .routing
            .record_replica_failure(client_info.port, backend.task);
        last_error = ProxyError::new(
            StatusCode::BAD_GATEWAY,
            format!("port {port}: the replica did not respond: {reason}"),
        );
        if !can_retry {
            break;
        }
        failed_attempts += 1;
        attempts.record_failure(backend.task);
    }
    Err(last_error)
}

async fn open_connection(
    context: &ProxyContext,
    client_info: &ClientInfo,
    backend: &peer_routing::Backend,
    h2: bool,
    attempt: &mut Attempt,
) -> io::Result<PooledConnection> {
    let stream = context
        .connector
        .connect(backend, TunnelKind::Requests, true)
        .await;
    let stream = stream.inspect_err(|error| attempt.fail_to_connect(error))?;
    let pooled =
        with_handshake_timeout(context.pool.open(client_info.port, backend, h2, stream)).await;
    pooled.ok_or_else(|| {
        io::Error::other("HTTP handshake failed: the replica does not support the port's protocol")
    })
}

/// The client's request body, either buffered for retries or streamed once.
enum ClientBody {
    /// The buffered bytes and their permit from [`ProxyContext::buffered_body_permits`]. `None` for
    /// an empty body.
    Buffered(Option<(Bytes, OwnedSemaphorePermit)>),
    Stream(Option<Incoming>),
}

impl ClientBody {
    async fn read(
        context: &ProxyContext,
        parts: &mut Parts,
        body: Incoming,
    ) -> Result<Self, ProxyError> {
        let is_small = body
            .size_hint()
            .upper()
            .is_some_and(|bytes| bytes <= MAX_BUFFERED_BODY_BYTES);
        if !is_small || !is_idempotent(&parts.method) {
            return Ok(Self::Stream(Some(body)));
        }
        if body.is_end_stream() {
            return Ok(Self::Buffered(None));
        }
        let Ok(permit) = context.buffered_body_permits.clone().try_acquire_owned() else {
            return Ok(Self::Stream(Some(body)));
        };
        // Reading the body sends "100 Continue" to the client, so the replica must not send it
        // again.
        parts.headers.remove(EXPECT);
        match timeout(BODY_TIMEOUT, body.collect()).await {
            Ok(Ok(body)) => Ok(Self::Buffered(
                Some((body.to_bytes(), permit)).filter(|(bytes, _)| !bytes.is_empty()),
            )),
            Ok(Err(_)) => Err(ProxyError::new(
                StatusCode::BAD_REQUEST,
                "the request body is incomplete",
            )),
            Err(_) => Err(ProxyError::new(
                StatusCode::REQUEST_TIMEOUT,
                "timed out reading the request body",
            )),
        }
    }

    fn is_replayable(&self) -> bool {
        matches!(self, Self::Buffered(_))
    }

    fn build_request(
        &mut self,
        parts: &Parts,
        connection: &TrackedConnection,
        pooled: &PooledConnection,
    ) -> Request<RequestBody> {
        let body = match self {
            Self::Buffered(buffered) => {
                let bytes = buffered.as_ref().map(|(bytes, _)| bytes.clone());
                connection.record_sent(bytes.as_ref().map_or(0, Bytes::len));
                RequestBody::Buffered(bytes)
            }
            Self::Stream(body) => match body.take() {
                Some(body) => {
                    let all_sent = pooled.all_sent();
                    all_sent.store(body.is_end_stream(), Ordering::Relaxed);
                    RequestBody::Stream {
                        body,
                        byte_counter: connection.byte_counter(),
                        all_sent,
                    }
                }
                None => RequestBody::Buffered(None),
            },
        };
        let mut request = Request::new(body);
        *request.method_mut() = parts.method.clone();
        *request.uri_mut() = parts.uri.clone();
        *request.version_mut() = parts.version;
        *request.headers_mut() = parts.headers.clone();
        request
    }

    fn restore(&mut self, unsent: RequestBody) {
        if let (Self::Stream(body), RequestBody::Stream { body: unsent, .. }) = (self, unsent) {
            *body = Some(unsent);
        }
    }
}

/// Converts a replica's response into the response for the client. Streams the body, or starts
/// copying bytes after a protocol upgrade.
fn proxy_response(
    context: &ProxyContext,
    client_info: &Arc<ClientInfo>,
    mut response: Response<Incoming>,
    (connection, pooled, permit): (TrackedConnection, PooledConnection, OwnedSemaphorePermit),
    attempt: Attempt,
    client: Option<OnUpgrade>,
) -> Response<ResponseBody> {
    let upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    rewrite_response(response.headers_mut(), upgraded && client.is_some());
    if !upgraded {
        let proxied = |body| ProxiedBody::new(body, connection, pooled, permit, attempt);
        return response.map(|body| ResponseBody::Proxied(proxied(body)));
    }
    let Some(client) = client else {
        context.routing.record_client_failure(client_info.port);
        let mut response = Response::new(ResponseBody::Generated(Some(Bytes::from_static(
            b"the replica switched protocols without an upgrade request\n",
        ))));
        *response.status_mut() = StatusCode::BAD_GATEWAY;
        return response;
    };
    let replica = hyper::upgrade::on(&mut response);
    let (client_info, stop) = (client_info.clone(), context.stop.clone());
    tokio::spawn(async move {
        let relay = async {
            let (client, replica) = tokio::try_join!(client, replica)?;
            // After the upgrade, drain this connection like any other TCP connection.
            connection.set_blocks_drain(false);
            // hyper cannot reset an upgraded connection, so an error only closes both sides.
            let _ = copy(connection, TokioIo::new(client), TokioIo::new(replica)).await;
            Ok::<(), hyper::Error>(())
        };
        tokio::select! {
            // If the upgrade failed, no connection is left on which to report the error.
            _ = relay => {}
            () = stop.cancelled() => {}
        }
        drop(client_info);
    });
    response.map(|_| ResponseBody::Generated(None))
}
