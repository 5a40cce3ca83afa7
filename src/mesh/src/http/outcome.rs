//! Classification of the results of HTTP requests for the [`crate::traffic`] counters.
//!
//! Those counters compare the two revisions of a canary release. An [`Attempt`] is *pending* until
//! it has been counted.

use crate::copy::IDLE_TIMEOUT;
use crate::traffic::Attempt;
use bytes::Bytes;
use hyper::Response;
use hyper::body::Frame;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName};
use std::error::Error;
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

/// A request that has waited this long counts as an error. Otherwise, a task that hangs would not
/// be counted while its clients keep waiting. Long polls count against both revisions alike.
const OVERDUE_AFTER: Duration = Duration::from_secs(10);
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Waits at most [`IDLE_TIMEOUT`] for `response`.
pub async fn await_response<T>(
    response: impl Future<Output = T>,
    attempt: &mut Attempt,
) -> Result<T, Elapsed> {
    let mut response = pin!(response);
    let mut remaining = IDLE_TIMEOUT;

    // An overdue request is counted at once, but its client keeps waiting.
    if attempt.is_pending() {
        if let Ok(response) = timeout(OVERDUE_AFTER, &mut response).await {
            return Ok(response);
        }
        attempt.finish_unanswered();
        remaining = remaining.saturating_sub(OVERDUE_AFTER);
    }

    timeout(remaining, response).await
}

/// Counts a response by its headers. The attempt stays pending if a gRPC status follows in
/// trailers.
pub fn record_response<B>(response: &Response<B>, attempt: &mut Attempt) {
    if !attempt.is_pending() {
        return;
    }

    let headers = response.headers();
    let is_grpc = headers
        .get(CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
    let status = response.status().as_u16();

    if status == 200 && is_grpc && !headers.contains_key(GRPC_STATUS) {
        attempt.record_headers();
        return;
    }

    let is_grpc_error = is_grpc && has_grpc_server_error(headers);
    attempt.finish(status >= 500 || is_grpc_error);
}

/// Counts a pending gRPC response when `frame` ends its body.
pub fn record_frame(frame: Option<&Result<Frame<Bytes>, hyper::Error>>, attempt: &mut Attempt) {
    if !attempt.is_pending() {
        return;
    }

    match frame {
        Some(Ok(frame)) => {
            if let Some(trailers) = frame.trailers_ref() {
                attempt.finish(has_grpc_server_error(trailers));
            }
        }
        Some(Err(error)) if is_caused_by_client_or_tunnel(error) => attempt.discard(),
        Some(Err(_)) => attempt.finish_unanswered(),
        None => attempt.finish(false),
    }
}

/// Returns true for the statuses that OpenTelemetry's conventions count as errors of a server:
/// `UNKNOWN`, `DEADLINE_EXCEEDED`, `UNIMPLEMENTED`, `INTERNAL`, `UNAVAILABLE` and `DATA_LOSS`.
fn has_grpc_server_error(headers: &HeaderMap) -> bool {
    let status = headers.get(GRPC_STATUS).map(|status| status.as_bytes());
    matches!(status, Some(b"2" | b"4" | b"12" | b"13" | b"14" | b"15"))
}

/// Returns true if the client's request body failed, or if the connection between the agents was
/// lost.
pub fn is_caused_by_client_or_tunnel(error: &hyper::Error) -> bool {
    // hyper reports a failure of the body that it was given as a user error.
    if error.is_user() {
        return true;
    }

    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    causes
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|error| error.kind() == io::ErrorKind::NotConnected)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::RoutingState;
    use crate::tests::{LOCALHOST, table, with_split};
    use peer_model::spec::Protocol;
    use peer_routing::MeshEvent;

    #[tokio::test(start_paused = true)]
    async fn hanging_request_counts_as_error_while_its_client_waits() {
        let routing = RoutingState::new();
        let (sender, mut events) = tokio::sync::mpsc::channel(1);
        drop(routing.replace_table(with_split(table(80, &[80]), 1, 100)));
        tokio::spawn(crate::traffic::report(routing.clone(), sender));
        let mut attempt = Attempt::start(
            routing
                .select((Protocol::Tcp, 80), LOCALHOST, &[])
                .unwrap()
                .traffic,
        );
        let event = tokio::select! {
            _ = await_response(std::future::pending::<()>(), &mut attempt) => None,
            event = events.recv() => event,
        };
        let Some(MeshEvent::Traffic(report)) = event else {
            panic!("the request was not reported")
        };
        let (_, counts) = report[0];
        assert_eq!((counts.requests, counts.errors), (1, 1));
        assert!(counts.latency.quantile_ms(0.5).unwrap() > 8_000.0);
    }
}
