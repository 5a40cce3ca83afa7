//! Forwarding of one HTTP request to a replica, with retries.
//!
//! A request is retried on another replica in three cases:
//!
//! - The selected replica is unreachable.
//! - No part of the request was sent.
//! - The connection closed before the response began, the method is idempotent, and the whole body
//!   is buffered.
//!
//! Any other failure is returned to the client as a one-line error response. On a route, only the
//! logs have the cause of a failure that is not the client's.
//!
//! On a port of the edge, an [`EdgeRequest`] first decides whether and where the request goes.
//!
//! A request is *replayable* if its method is idempotent and its whole body is buffered.
//! [`Attempts`] is the state of its retries. An [`Attempt`] counts the result of one of them for
//! the analysis of a canary release.
//!
//! The [crate's documentation](crate#terms) defines *backend*, *tunnel* and *drain*.

use super::body::{RequestBody, ResponseBody};
use super::client_body::ClientBody;
use super::destination::Destination;
use super::discard::is_discardable;
use super::headers::{authenticates_connection, requested_upgrade, rewrite_request};
use super::metered::{Download, Upload};
use super::outcome::{await_response, is_caused_by_client_or_tunnel, record_response};
use super::pool::{PooledConnection, read_ahead_bytes, with_handshake_timeout};
use super::reply::{self, ProxyError};
use super::response::{ReplicaResponse, proxy_response};
use super::usage::{PrefetchedBody, RequestUsage, Ticket};
use super::validate::{InvalidRequest, has_unsupported_coding, validate_request};
use super::{ClientInfo, ProxyContext};
use crate::copy::IDLE_TIMEOUT;
use crate::https::request::{Action, CLIENT_CLOSED, EdgeRequest, Refusal};
use crate::retry::{Attempts, MAX_ATTEMPTS};
use crate::routing::Selection;
use crate::traffic::{Attempt, RequestOutcome};
use crate::tunnel::TunnelKind;
use crate::upload_watch::UploadStatus;
use hyper::body::{Body, Incoming};
use hyper::client::conn::TrySendError;
use hyper::header::{CONNECTION, HeaderValue, TRANSFER_ENCODING};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode, Version};
use peer_model::ids::TaskId;
use peer_routing::Backend;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Time limit for receiving a body that is being buffered, on a published port.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Forwards `request` and returns the replica's response, or one of the proxy's own. `ticket` is
/// `None` if the request was not admitted.
pub async fn handle_request(
    context: Arc<ProxyContext>,
    client_info: Arc<ClientInfo>,
    mut request: Request<PrefetchedBody>,
    ticket: Option<Ticket>,
) -> Response<Download> {
    let sender = client_info.remote_addr.ip();
    let version = request.version();
    let is_h2_head = version == Version::HTTP_2 && request.method() == Method::HEAD;
    let has_h1_body = version != Version::HTTP_2 && !request.body().is_end_stream();
    let may_discard = is_discardable(&request);
    let mut edge = client_info
        .edge
        .as_ref()
        .map(|client| EdgeRequest::new(&context.routing, client, sender, &request));

    let usage = match ticket {
        Some(ticket) => ticket.wait(request.body_mut()).await,
        None => None,
    };

    let result = if let Some(usage) = &usage {
        // The future is large. Without the box, every stream's task would have its size, even that
        // of a refused request or of a response that only waits for its client.
        let forwarding = Box::pin(forward(
            &context,
            &client_info,
            request.map(|body| Upload::new(body, version, may_discard, usage)),
            usage,
            edge.as_ref(),
        ));
        forwarding.await
    } else {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        let reason = "too many requests at once";
        Err(ProxyError::on_port(&client_info, status, reason))
    };
    let mut response =
        result.unwrap_or_else(|error| report_error(&context, &client_info, edge.as_mut(), error));

    if let Some(usage) = &usage {
        usage.record_response(response.status() == StatusCode::SWITCHING_PROTOCOLS);
    } else if version == Version::HTTP_2 {
        // A body would keep the stream in memory for as long as the client's window is closed.
        *response.body_mut() = ResponseBody::Generated(None);
    }

    // hyper omits the body of a response to `HEAD` only in HTTP/1.
    if is_h2_head && let ResponseBody::Generated(text) = response.body_mut() {
        *text = None;
    }

    // The connection can carry another request only after the whole body of this one.
    let will_read_body = |usage: &RequestUsage| may_discard || usage.is_upload_done();
    if has_h1_body && !usage.as_deref().is_some_and(will_read_body) {
        announce_close(&mut response, version);
    }

    if let Some(edge) = edge {
        edge.finish(&mut response);
    }
    response.map(|body| Download { body, usage })
}

/// Makes `response` the last one on an HTTP/1 connection, whose client uses `version`.
fn announce_close(response: &mut Response<ResponseBody>, version: Version) {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        return;
    }

    // For an HTTP/1.0 client, hyper would add `keep-alive` to a response of a later version.
    *response.version_mut() = version;

    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(CONNECTION, close);
}

/// Logs and counts `error`, and returns its response.
fn report_error(
    context: &ProxyContext,
    client_info: &ClientInfo,
    edge: Option<&mut EdgeRequest>,
    error: ProxyError,
) -> Response<ResponseBody> {
    tracing::debug!(
        port = client_info.port.1,
        status = error.status.as_u16(),
        reason = error.reason,
        "failed to forward request"
    );

    if error.status.is_server_error() {
        context.routing.record_client_failure(client_info.port);
    }

    let Some(edge) = edge else {
        return error.into_response();
    };
    edge.record_error(&error.reason);
    error.without_internals().into_response()
}

async fn forward(
    context: &ProxyContext,
    client_info: &Arc<ClientInfo>,
    mut request: Request<Upload>,
    usage: &Arc<RequestUsage>,
    edge: Option<&EdgeRequest>,
) -> Result<Response<ResponseBody>, ProxyError> {
    let error = |status, reason: &str| ProxyError::on_port(client_info, status, reason);
    let invalid =
        |reason: InvalidRequest| error(reason.status(), &format!("invalid request: {reason}"));

    if request.method() == Method::CONNECT {
        let reason = "CONNECT is not supported";
        return Err(error(StatusCode::NOT_IMPLEMENTED, reason));
    }

    let on_upgrade = hyper::upgrade::on(&mut request);
    let (mut parts, mut body) = request.into_parts();
    validate_request(&parts).map_err(invalid)?;

    let destination = match edge {
        None => Destination::of_port(&context.routing, client_info),
        Some(edge) => match &edge.action {
            Action::Forward(forward) => {
                edge.sanitize(&mut parts)?;
                Destination::of_route(edge, forward)
            }
            Action::Redirect(location) => return Ok(reply::redirect(location.clone())),
            Action::Challenge(answer) => return Ok(reply::challenge(answer.clone())),
            Action::ReportHealthy => return Ok(reply::healthy()),
            Action::Refuse(refusal) => return Err(ProxyError::from(*refusal)),
        },
    };
    let h2 = destination.h2;
    if let Some(max_bytes) = destination.max_body {
        body.set_limit(max_bytes);
    }

    // HTTP/2 has no protocol upgrades.
    let requested_protocol = if h2 { None } else { requested_upgrade(&parts) };
    let client_upgrade = requested_protocol.is_some().then_some(on_upgrade);

    rewrite_request(
        &mut parts,
        client_info.ip_text(),
        client_info.local_addr,
        h2,
        requested_protocol,
    )
    .map_err(invalid)?;
    if let Some(edge) = edge {
        edge.add_headers(&mut parts.headers);
    }

    // Without this header, hyper would drop a GET or HEAD request's body of unknown length.
    if !h2 && !body.is_end_stream() && body.size_hint().exact().is_none() {
        let chunked = HeaderValue::from_static("chunked");
        parts.headers.insert(TRANSFER_ENCODING, chunked);
    }

    // On a route, a body times out only if it stalls.
    let time_limit = if edge.is_some() {
        Duration::MAX
    } else {
        BODY_TIMEOUT
    };
    let body = ClientBody::read(context, &mut parts, body, time_limit).await?;

    let mut request = OutgoingRequest {
        context,
        client_info,
        usage,
        destination,
        parts,
        body,
        attempts: Attempts::new(),
        failed_sends: 0,
        stale_retries: 0,
        last_error: None,
    };
    match request.send().await {
        Some(response) => proxy_response(context, client_info, response, usage, client_upgrade),
        None => {
            let no_replica = || error(StatusCode::SERVICE_UNAVAILABLE, "no replica is ready");
            Err(request.last_error.unwrap_or_else(no_replica))
        }
    }
}

/// A rewritten request, and the state of its retries.
struct OutgoingRequest<'a> {
    context: &'a ProxyContext,
    client_info: &'a ClientInfo,
    usage: &'a RequestUsage,
    destination: Destination<'a>,
    parts: Parts,
    body: ClientBody,
    attempts: Attempts,
    /// The number of replicas that failed after they were sent the request. It is limited, because
    /// the request itself may crash replicas.
    failed_sends: usize,
    /// The number of retries because a pooled connection was closing.
    stale_retries: usize,
    /// The error that the client receives if no further attempt succeeds. `None` until one fails.
    last_error: Option<ProxyError>,
}

/// What to do after an attempt has failed.
enum NextStep {
    Retry,
    GiveUp,
}

impl OutgoingRequest<'_> {
    /// Tries replicas until one responds. If it returns `None`, `last_error` has the reason.
    async fn send(&mut self) -> Option<ReplicaResponse> {
        let routing = &self.context.routing;

        while self.failed_sends < MAX_ATTEMPTS {
            let destination = &mut self.destination;
            let select = |tried: &[TaskId]| destination.select(routing, tried);
            let selection = self.attempts.next_with(routing, select).await?;

            match self.send_to(selection).await {
                Ok(response) => return Some(response),
                Err(NextStep::Retry) => {}
                Err(NextStep::GiveUp) => return None,
            }
        }

        None
    }

    /// Makes one attempt on the selected replica.
    async fn send_to(&mut self, selection: Selection) -> Result<ReplicaResponse, NextStep> {
        let Selection {
            backend,
            connection,
            connect_guard,
            traffic,
            ..
        } = selection;
        let context = self.context;

        // If the client gives up, this future is dropped, and the attempt counts itself.
        let mut attempt = Attempt::start(traffic);
        attempt.watch_client(&self.client_info.end, self.body.watch());

        connection.set_blocks_drain(true);
        let mut pooled = match self.connect(&backend, &mut attempt).await {
            Ok(pooled) => pooled,
            Err(error) => return Err(self.on_connect_error(&backend, &error)),
        };

        // The replica's node now tracks this request and delays the replica's stop until the
        // response is complete. The route table update no longer needs to wait for it.
        drop(connect_guard);

        pooled.is_single_use = authenticates_connection(&self.parts.headers);
        let request = self.body.build_request(&self.parts, &connection, &pooled);
        if let Some(end) = pooled.end() {
            end.attach(self.client_info.end.clone(), pooled.all_sent());
        }

        let usage = self.usage;
        let is_upload_alive = || usage.is_upload_alive();
        let result = tokio::select! {
            result = await_response(pooled.sender.send(request), &mut attempt, is_upload_alive) => {
                result
            }
            // A tunnel is slow to detect a dead node, so also watch the membership state.
            () = context.routing.wait_for_node_down(&backend), if self.body.is_replayable() => {
                attempt.discard();
                return Err(self.on_node_down(&backend));
            }
        };

        match result {
            Ok(Ok(response)) if has_undecodable_body(&response) => {
                attempt.finish(RequestOutcome::Error);
                let reason = "the replica used a Transfer-Encoding other than chunked";
                self.set_error(StatusCode::BAD_GATEWAY, reason);
                Err(NextStep::GiveUp)
            }
            Ok(Ok(response)) => {
                record_response(&self.parts, &response, &mut attempt);
                self.record_read_ahead(&backend, &response);
                Ok(ReplicaResponse {
                    response,
                    connection,
                    pooled,
                    attempt,
                })
            }
            Ok(Err(error)) => {
                let next_step = self.on_send_error(&backend, &pooled, &mut attempt, error);
                attempt.finish_broken();
                Err(next_step)
            }
            Err(_elapsed) => {
                let seconds = IDLE_TIMEOUT.as_secs();
                let reason = format!("the replica did not respond within {seconds} s");
                self.set_error(StatusCode::GATEWAY_TIMEOUT, &reason);
                Err(NextStep::GiveUp)
            }
        }
    }

    /// Records how much of `response` the agent holds if the client does not read it.
    fn record_read_ahead(&self, backend: &Backend, response: &Response<Incoming>) {
        let mut bytes = read_ahead_bytes(backend, self.destination.h2);
        if response.status() != StatusCode::SWITCHING_PROTOCOLS
            && let Some(length) = response.body().size_hint().exact()
        {
            bytes = bytes.min(usize::try_from(length).unwrap_or(usize::MAX));
        }

        self.usage.set_read_ahead(bytes);
    }

    /// Takes a connection to `backend` from the pool, or opens a new one.
    async fn connect(
        &self,
        backend: &Backend,
        attempt: &mut Attempt,
    ) -> io::Result<PooledConnection> {
        let Destination { frontend, h2, .. } = self.destination;
        let leases = &self.client_info.leases;
        if let Some(pooled) = self.context.pool.take(frontend, backend, h2, leases).await {
            return Ok(pooled);
        }

        // The future is large. Without the box, every request would allocate and copy it.
        Box::pin(self.open_connection(backend, attempt)).await
    }

    /// Connects to `backend`, and performs the HTTP handshake.
    async fn open_connection(
        &self,
        backend: &Backend,
        attempt: &mut Attempt,
    ) -> io::Result<PooledConnection> {
        let ProxyContext {
            pool, connector, ..
        } = self.context;
        let Destination { frontend, h2, .. } = self.destination;
        let leases = &self.client_info.leases;

        let stream = match connector.connect(backend, TunnelKind::Requests, true).await {
            Ok(stream) => stream,
            Err(error) => {
                attempt.fail_to_connect(&error);
                return Err(error);
            }
        };

        let handshake = pool.open(frontend, backend, h2, leases, stream);
        let Some(pooled) = with_handshake_timeout(handshake).await else {
            attempt.finish_broken();
            let reason = "HTTP handshake failed: the replica does not support the port's protocol";
            return Err(io::Error::other(reason));
        };

        Ok(pooled)
    }

    /// Handles a failure to connect. Nothing was sent, so a retry is always safe.
    fn on_connect_error(&mut self, backend: &Backend, error: &io::Error) -> NextStep {
        let status = match error.kind() {
            io::ErrorKind::TimedOut => StatusCode::GATEWAY_TIMEOUT,
            _ => StatusCode::BAD_GATEWAY,
        };
        self.set_error(status, &format!("no replica could be reached: {error}"));
        self.record_failure(backend);
        NextStep::Retry
    }

    /// Handles the loss of the replica's node while a replayable request waits for its response.
    fn on_node_down(&mut self, backend: &Backend) -> NextStep {
        self.context
            .pool
            .evict(self.destination.frontend, backend.task);
        self.set_error(StatusCode::BAD_GATEWAY, "the replica's node is down");
        self.record_failure(backend);
        self.failed_sends += 1;
        NextStep::Retry
    }

    /// Handles a connection that failed before the response began. Discards `attempt` if the
    /// replica is not at fault.
    fn on_send_error(
        &mut self,
        backend: &Backend,
        pooled: &PooledConnection,
        attempt: &mut Attempt,
        mut error: TrySendError<Request<RequestBody>>,
    ) -> NextStep {
        let upload = self.body.status();
        if let Some(client_error) = error_of_upload(upload) {
            attempt.discard();
            self.last_error = Some(client_error);
            return NextStep::GiveUp;
        }

        if is_caused_by_client_or_tunnel(error.error()) {
            attempt.discard();
        }

        // The replica has received the client's FIN, and may have given up the request for that.
        let has_passed_fin = pooled.end().is_some_and(|end| !end.detach());
        if has_passed_fin && self.client_info.end.has_sent_fin() {
            let reason = "the replica closed the connection after the client did";
            self.set_error(CLIENT_CLOSED, reason);
            return NextStep::GiveUp;
        }

        // Servers close the connection of a client whose upload is too slow.
        let reason = format!("the replica did not respond: {}", error.error());
        if upload == UploadStatus::AwaitingClient {
            self.set_error(StatusCode::BAD_GATEWAY, &reason);
            return NextStep::GiveUp;
        }

        self.context
            .pool
            .evict(self.destination.frontend, backend.task);

        let can_retry = match error.take_message() {
            Some(unsent) => {
                self.body.restore(unsent.into_body());
                true
            }
            // A malformed response shows that the replica has processed the request.
            None => !error.error().is_parse() && self.body.is_replayable(),
        };

        // The pooled connection was already closing when it was reused, so the replica is not at
        // fault. Its other pooled connections were evicted above. The next attempt on it opens a
        // new one.
        if pooled.is_reused && can_retry && self.stale_retries < MAX_ATTEMPTS {
            self.stale_retries += 1;
            attempt.discard();
            return NextStep::Retry;
        }

        self.set_error(StatusCode::BAD_GATEWAY, &reason);
        self.record_failure(backend);
        self.failed_sends += 1;

        if can_retry {
            NextStep::Retry
        } else {
            NextStep::GiveUp
        }
    }

    /// Counts a failure of `backend`, and excludes it from the next selections.
    fn record_failure(&mut self, backend: &Backend) {
        let frontend = self.destination.frontend;
        self.context
            .routing
            .record_replica_failure(frontend, backend.task);
        self.attempts.record_failure(backend.task);
    }

    fn set_error(&mut self, status: StatusCode, reason: &str) {
        self.last_error = Some(ProxyError::on_port(self.client_info, status, reason));
    }
}

/// Returns the error for a client whose request body has failed.
fn error_of_upload(upload: UploadStatus) -> Option<ProxyError> {
    match upload {
        UploadStatus::Incomplete => Some(ProxyError::incomplete_body()),
        UploadStatus::TooLarge => Some(Refusal::BodyTooLarge.into()),
        UploadStatus::Undelayed | UploadStatus::AwaitingClient | UploadStatus::ResumedAt(_) => None,
    }
}

/// Returns true if the response's body has a transfer coding that the client would not learn of.
fn has_undecodable_body(response: &Response<Incoming>) -> bool {
    !response.body().is_end_stream() && has_unsupported_coding(response.headers())
}
