//! The last layer, which sends a request to the selected replica.
//!
//! It takes a pooled connection or opens one, directly or through a [tunnel](crate::tunnel). It
//! then waits for the head of the response, and classifies a failure so that the retry layer can
//! decide whether to try again.
//!
//! The `Exchange` is the client's request, and a `Dispatch` is one attempt to send it to a replica.
//! The code uses these parts of them:
//!
//! - An *end* is a handle that tracks how one connection closes. `exchange.client.end` records
//!   whether the client has sent its FIN. `pooled.end()` belongs to the connection to the replica.
//!   Only HTTP/1.1 has one, because several requests share an HTTP/2 connection.
//! - `attach` links the two ends for one request, so that the replica receives the client's FIN
//!   after the request. `detach` removes that link.
//! - `leases` lists the HTTP/2 connections to replicas that are reserved for this client
//!   connection. Its concurrent requests share them.
//! - `usage` records the request's memory and the progress of its upload. It is `None` unless the
//!   port's memory budget has admitted the request.
//! - `dispatch.connection` is not a socket. It counts the request as open on the replica.

use super::dispatch::{BreakCause, Dispatch, DispatchResult, Failure, ResponseHead};
use crate::http::headers::authenticates_connection;
use crate::http::outcome::await_response;
use crate::http::pool::{PooledConnection, read_ahead_bytes, with_handshake_timeout};
use crate::http::request_body::RequestBody;
use crate::http::validate::has_unsupported_coding;
use crate::http::{Exchange, ProxyError, Service};
use crate::tunnel::TunnelKind;
use crate::upload_watch::UploadStatus;
use hyper::body::{Body, Incoming};
use hyper::client::conn::TrySendError;
use hyper::{Request, Response, StatusCode};
use std::pin::pin;

/// Sends a request on a pooled or a new connection, and waits for the head of the response.
pub struct Forward;

impl Service<Dispatch<'_>> for Forward {
    type Output = DispatchResult;

    async fn call(
        &self,
        dispatch: &mut Dispatch<'_>,
        exchange: &mut Exchange<'_>,
    ) -> DispatchResult {
        let routing = &exchange.context.routing;

        // The replica's stop waits for this request, even while it has no traffic.
        dispatch.connection.set_blocks_drain(true);
        let mut pooled = connect(dispatch, exchange).await?;

        // The guard keeps this node from confirming a newer route table, which could let the
        // replica stop before the connection exists. From now on, the replica's node tracks the
        // request and delays the stop until the response is complete.
        drop(dispatch.connect_guard.take());

        let head = &exchange.head;
        // NTLM and Negotiate log in the whole connection, so no other request may reuse it.
        pooled.is_single_use = authenticates_connection(&head.headers);
        let request = dispatch
            .body
            .build_request(head, &dispatch.connection, &pooled);
        // On HTTP/1.1, pass the client's FIN on to the replica once the whole request is sent.
        if let Some(end) = pooled.end() {
            end.attach(exchange.client.end.clone(), pooled.all_sent());
        }

        // Wait for the response. The wait does not time out while the client is still uploading.
        let attempt = &mut dispatch.attempt;
        let is_upload_alive = || {
            exchange
                .usage()
                .is_some_and(|usage| usage.is_upload_alive())
        };
        let is_replayable = dispatch.body.is_replayable();
        let response = pin!(pooled.sender.send(request));
        let result = tokio::select! {
            biased;
            result = await_response(response, attempt, is_upload_alive) => result,
            // A tunnel is slow to detect a dead node, so also watch the membership state. Only a
            // request that may be sent again (a replayable one) gives up early for that reason.
            () = routing.wait_for_node_down(&dispatch.backend), if is_replayable => {
                close_idle_connections(dispatch, exchange);
                return Err(Failure::NodeDown);
            }
        };

        // The outer error is the timeout, and the inner one is a failure of the connection.
        match result {
            Ok(Ok(response)) if has_undecodable_body(&response) => Err(Failure::UndecodableBody),
            Ok(Ok(response)) => {
                record_read_ahead(dispatch, exchange, &response);
                Ok(ResponseHead { response, pooled })
            }
            Ok(Err(error)) => Err(handle_send_error(dispatch, exchange, &pooled, error)),
            Err(_elapsed) => Err(Failure::TimedOut),
        }
    }
}

/// Takes a connection to the replica from the pool, or opens a new one.
async fn connect(
    dispatch: &Dispatch<'_>,
    exchange: &Exchange<'_>,
) -> Result<PooledConnection, Failure> {
    let pool = &exchange.context.pool;
    let leases = &exchange.client.leases;

    let pooled = pool.take(dispatch.frontend, &dispatch.backend, dispatch.h2, leases);
    if let Some(pooled) = pooled.await {
        return Ok(pooled);
    }

    // The future is large. Without the box, every request would allocate and copy it.
    Box::pin(open_connection(dispatch, exchange)).await
}

/// Connects to the replica, and performs the HTTP handshake.
async fn open_connection(
    dispatch: &Dispatch<'_>,
    exchange: &Exchange<'_>,
) -> Result<PooledConnection, Failure> {
    let connector = &exchange.context.connector;
    let pool = &exchange.context.pool;
    let leases = &exchange.client.leases;
    let backend = &dispatch.backend;

    // `true` is `has_data`: the proxy writes to the new connection immediately.
    let connected = connector.connect(backend, TunnelKind::Requests, true).await;
    let stream = connected.map_err(Failure::Unreachable)?;

    let handshake = pool.open(dispatch.frontend, backend, dispatch.h2, leases, stream);
    let pooled = with_handshake_timeout(handshake).await;
    pooled.ok_or(Failure::Handshake)
}

/// Returns the reason why `pooled` failed before the response began. Takes back a body that was not
/// sent.
fn handle_send_error(
    dispatch: &mut Dispatch<'_>,
    exchange: &Exchange<'_>,
    pooled: &PooledConnection,
    mut error: TrySendError<Request<RequestBody>>,
) -> Failure {
    let upload = dispatch.body.status();
    if let Some(error) = error_of_upload(upload) {
        return Failure::Upload(error);
    }

    // `detach` unlinks the client, and returns false if the proxy has already sent a FIN to the
    // replica. If that FIN came from the client, the replica may have closed the connection in
    // response, which is not its fault.
    let has_passed_fin = match pooled.end() {
        Some(end) => !end.detach(),
        None => false,
    };
    if has_passed_fin && exchange.client.end.has_sent_fin() {
        return Failure::Broken(BreakCause::ClientClosed, error.into_error());
    }
    // Servers close the connection of a slow client, so this is not the replica's fault either.
    if upload == UploadStatus::AwaitingClient {
        return Failure::Broken(BreakCause::SlowUpload, error.into_error());
    }

    close_idle_connections(dispatch, exchange);

    // hyper returns the request if it has sent no part of it. Sending it again is then always safe.
    let can_resend = match error.take_message() {
        Some(unsent) => {
            dispatch.body.restore(unsent.into_body());
            true
        }
        // A malformed response shows that the replica has processed the request.
        None => !error.error().is_parse() && dispatch.body.is_replayable(),
    };

    // A reused connection may be *stale*: the replica closed it while it was idle. That is not a
    // fault of the replica, unless this request has already met too many stale connections.
    // `excuses_stale_connection` is then false.
    let cause = if !can_resend {
        BreakCause::ReplicaFailedMidRequest
    } else if pooled.is_reused && dispatch.excuses_stale_connection {
        BreakCause::StaleConnection
    } else {
        BreakCause::ReplicaFailed
    };
    Failure::Broken(cause, error.into_error())
}

/// Closes the replica's pooled connections, which have probably failed too.
fn close_idle_connections(dispatch: &Dispatch<'_>, exchange: &Exchange<'_>) {
    let pool = &exchange.context.pool;
    pool.evict(dispatch.frontend, dispatch.backend.task);
}

/// Records the *read-ahead*: how many bytes of `response` can pile up in this node's buffers if the
/// client does not read. A known body length limits it, except after a protocol upgrade.
fn record_read_ahead(
    dispatch: &Dispatch<'_>,
    exchange: &Exchange<'_>,
    response: &Response<Incoming>,
) {
    let mut bytes = read_ahead_bytes(&dispatch.backend, dispatch.h2);
    if response.status() != StatusCode::SWITCHING_PROTOCOLS
        && let Some(length) = response.body().size_hint().exact()
    {
        bytes = bytes.min(usize::try_from(length).unwrap_or(usize::MAX));
    }

    if let Some(usage) = exchange.usage() {
        usage.set_read_ahead(bytes);
    }
}

/// Returns the error for a client whose request body has failed.
fn error_of_upload(upload: UploadStatus) -> Option<ProxyError> {
    match upload {
        UploadStatus::Incomplete => Some(ProxyError::incomplete_body()),
        UploadStatus::TooLarge => Some(ProxyError::body_too_large()),
        UploadStatus::Undelayed | UploadStatus::AwaitingClient | UploadStatus::ResumedAt(_) => None,
    }
}

/// Returns true if the response's body has a transfer coding that the client would not learn of.
fn has_undecodable_body(response: &Response<Incoming>) -> bool {
    !response.body().is_end_stream() && has_unsupported_coding(response.headers())
}
