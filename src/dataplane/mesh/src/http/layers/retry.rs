//! The layer that selects a replica for a request, and tries others if that is safe.
//!
//! A request is retried in three cases:
//!
//! - The selected replica is unreachable.
//! - No part of the request was sent.
//! - The connection closed before the response began, and the request is *replayable*: its method
//!   is idempotent, and its whole body is buffered.
//!
//! The replicas are those of the request's frontend.

use super::Destination;
use super::dispatch::{BreakCause, Dispatch, DispatchResult, Failure};
use crate::copy::IDLE_TIMEOUT;
use crate::http::client_body::ClientBody;
use crate::http::response::ReplicaResponse;
use crate::http::{CLIENT_CLOSED, Exchange, ProxyError, Service};
use crate::retry::{Attempts, MAX_ATTEMPTS};
use crate::routing::{RoutingState, Selection};
use crate::traffic::Attempt;
use hyper::StatusCode;
use peer_model::ids::TaskId;
use peer_routing::Frontend;
use std::io;
use std::sync::Arc;

/// Buffers a small body, and tries replicas until one responds.
pub struct Retry<S>(pub S);

impl<D, S> Service<D> for Retry<S>
where
    D: Destination,
    S: for<'a> Service<Dispatch<'a>, Output = DispatchResult>,
{
    type Output = Result<ReplicaResponse, ProxyError>;

    /// The future is large. Without the box, each layer above would copy it, and every stream's
    /// task would have its size, even that of a refused request.
    fn call(
        &self,
        destination: &mut D,
        exchange: &mut Exchange<'_>,
    ) -> impl Future<Output = Self::Output> + Send {
        Box::pin(self.try_replicas(destination, exchange))
    }
}

impl<S: for<'a> Service<Dispatch<'a>, Output = DispatchResult>> Retry<S> {
    async fn try_replicas(
        &self,
        destination: &mut impl Destination,
        exchange: &mut Exchange<'_>,
    ) -> Result<ReplicaResponse, ProxyError> {
        let context = exchange.context;
        let routing = &context.routing;

        let upload = exchange.body.take();
        let time_limit = destination.body_timeout();
        let mut body = ClientBody::read(context, &mut exchange.head, upload, time_limit).await?;

        let mut frontend = destination.frontend();
        let mut retries = Retries::new();
        loop {
            let select = |tried: &[TaskId]| select(routing, destination, &mut frontend, tried);
            // `next_with` may wait for a route table with another replica. `None` means that it has
            // given up.
            let Some(selection) = retries.attempts.next_with(routing, select).await else {
                return Err(retries.into_error());
            };

            let mut dispatch = Dispatch {
                attempt: Attempt::start(selection.traffic),
                connect_guard: Some(selection.connect_guard),
                connection: selection.connection,
                backend: selection.backend,
                frontend,
                h2: destination.is_h2(),
                body: &mut body,
                excuses_stale_connection: retries.stale_connections < MAX_ATTEMPTS,
            };
            let failure = match self.0.call(&mut dispatch, exchange).await {
                Ok(head) => {
                    return Ok(ReplicaResponse {
                        response: head.response,
                        pooled: head.pooled,
                        connection: dispatch.connection,
                        attempt: dispatch.attempt,
                    });
                }
                Err(failure) => failure,
            };

            match retries.record(routing, &dispatch, failure) {
                NextStep::Retry => {}
                NextStep::GiveUp => return Err(retries.into_error()),
            }
        }
    }
}

/// Selects a replica that is not in `tried`. Updates `frontend` if that has been replaced.
fn select(
    routing: &Arc<RoutingState>,
    destination: &impl Destination,
    frontend: &mut Frontend,
    tried: &[TaskId],
) -> Option<Selection> {
    let client_ip = destination.client_ip();
    if let Some(selection) = routing.select(*frontend, client_ip, tried) {
        return Some(selection);
    }

    // A change of a route's target or options replaces its frontend. A published port keeps its
    // frontend, and returns `None` here.
    *frontend = destination.current_frontend(routing)?;
    routing.select(*frontend, client_ip, tried)
}

/// The failed attempts of one request.
struct Retries {
    attempts: Attempts,
    /// The number of replicas that failed after they were sent the request. It is limited, because
    /// the request itself may crash replicas.
    failed_sends: usize,
    /// The number of retries because a pooled connection was closing.
    stale_connections: usize,
    /// The error that the client receives if no further attempt succeeds.
    last_error: Option<ProxyError>,
}

/// What to do after an attempt has failed.
enum NextStep {
    Retry,
    GiveUp,
}

impl Retries {
    fn new() -> Self {
        Self {
            attempts: Attempts::new(),
            failed_sends: 0,
            stale_connections: 0,
            last_error: None,
        }
    }

    /// Records the `failure` of `dispatch`, and decides whether another attempt follows.
    fn record(
        &mut self,
        routing: &RoutingState,
        dispatch: &Dispatch<'_>,
        failure: Failure,
    ) -> NextStep {
        let next_step = match &failure {
            // The replica is not at fault. Its other pooled connections have been closed, so the
            // next attempt on it opens a new one.
            Failure::Broken(BreakCause::StaleConnection, _) => {
                self.stale_connections += 1;
                return NextStep::Retry;
            }
            // Nothing was sent, so any request can go to another replica.
            Failure::Unreachable(_) | Failure::Handshake => {
                self.exclude_replica(routing, dispatch);
                NextStep::Retry
            }
            Failure::NodeDown | Failure::Broken(BreakCause::ReplicaFailed, _) => {
                self.exclude_replica(routing, dispatch);
                self.failed_sends += 1;

                if self.failed_sends < MAX_ATTEMPTS {
                    NextStep::Retry
                } else {
                    NextStep::GiveUp
                }
            }
            // The replica may have acted on the request, which is not replayable.
            Failure::Broken(BreakCause::ReplicaFailedMidRequest, _) => {
                self.exclude_replica(routing, dispatch);
                NextStep::GiveUp
            }
            Failure::Broken(BreakCause::ClientClosed | BreakCause::SlowUpload, _)
            | Failure::TimedOut
            | Failure::UndecodableBody
            | Failure::Upload(_) => NextStep::GiveUp,
        };

        self.last_error = Some(error_for_client(failure));
        next_step
    }

    /// Counts a failure of the replica, and excludes it from the next selections.
    fn exclude_replica(&mut self, routing: &RoutingState, dispatch: &Dispatch<'_>) {
        let task = dispatch.backend.task;
        routing.record_replica_failure(dispatch.frontend, task);
        self.attempts.record_failure(task);
    }

    fn into_error(self) -> ProxyError {
        let no_replica = || ProxyError::new(StatusCode::SERVICE_UNAVAILABLE, "no replica is ready");
        self.last_error.unwrap_or_else(no_replica)
    }
}

/// Returns the error that the client receives if `failure` is the request's last one.
fn error_for_client(failure: Failure) -> ProxyError {
    match failure {
        Failure::Unreachable(error) => {
            let status = match error.kind() {
                io::ErrorKind::TimedOut => StatusCode::GATEWAY_TIMEOUT,
                _ => StatusCode::BAD_GATEWAY,
            };
            ProxyError::new(status, format!("no replica could be reached: {error}"))
        }
        Failure::Handshake => ProxyError::new(
            StatusCode::BAD_GATEWAY,
            "no replica could be reached: HTTP handshake failed: the replica does not support the \
             port's protocol",
        ),
        Failure::NodeDown => ProxyError::new(StatusCode::BAD_GATEWAY, "the replica's node is down"),
        Failure::TimedOut => {
            let seconds = IDLE_TIMEOUT.as_secs();
            let reason = format!("the replica did not respond within {seconds} s");
            ProxyError::new(StatusCode::GATEWAY_TIMEOUT, reason)
        }
        Failure::UndecodableBody => {
            let reason = "the replica used a Transfer-Encoding other than chunked";
            ProxyError::new(StatusCode::BAD_GATEWAY, reason)
        }
        Failure::Upload(error) => error,
        Failure::Broken(BreakCause::ClientClosed, _) => {
            let reason = "the replica closed the connection after the client did";
            ProxyError::new(CLIENT_CLOSED, reason)
        }
        Failure::Broken(_, error) => {
            let reason = format!("the replica did not respond: {error}");
            ProxyError::new(StatusCode::BAD_GATEWAY, reason)
        }
    }
}
