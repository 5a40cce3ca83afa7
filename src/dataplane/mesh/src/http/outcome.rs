//! Classification of the results of HTTP requests for the [`crate::traffic`] counters.
//!
//! Those counters compare the two revisions of a canary release. An [`Attempt`] is *pending* until
//! it has been counted.

mod body_judge;

use super::headers::{FORWARDED_HOST, FORWARDED_PREFIX, FORWARDED_PROTO};
use crate::copy::IDLE_TIMEOUT;
use crate::traffic::{Attempt, RequestOutcome};
pub use body_judge::BodyJudge;
use hyper::header::{HeaderMap, HeaderName, LOCATION, SET_COOKIE};
use hyper::http::request::Parts;
use hyper::http::uri::PathAndQuery;
use hyper::{Method, Response};
use std::error::Error;
use std::io;
use std::pin::Pin;
use std::time::Duration;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

/// A request that has waited this long counts as an error. Otherwise, a task that hangs would not
/// be counted while its clients keep waiting. Long polls count against both revisions alike.
const OVERDUE_AFTER: Duration = Duration::from_secs(10);
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Waits for `response`. Gives up after each [`IDLE_TIMEOUT`] unless `is_upload_alive` returns
/// true, because a replica usually responds only when it has the whole request.
pub async fn await_response<T>(
    mut response: Pin<&mut impl Future<Output = T>>,
    attempt: &mut Attempt,
    mut is_upload_alive: impl FnMut() -> bool,
) -> Result<T, Elapsed> {
    // An overdue request is counted at once, but its client keeps waiting. `waited` returns `None`
    // once the attempt is counted, which ends this loop.
    while let Some(waited) = attempt.waited() {
        if waited >= OVERDUE_AFTER {
            attempt.finish_unanswered(RequestOutcome::Error);
        } else if let Ok(response) = timeout(OVERDUE_AFTER - waited, &mut response).await {
            return Ok(response);
        }
    }

    loop {
        let result = timeout(IDLE_TIMEOUT, &mut response).await;
        if result.is_ok() || !is_upload_alive() {
            return result;
        }
    }
}

/// Counts a response whose headers report an error. Any other attempt stays pending, because its
/// body can still fail.
pub fn record_response<B>(request: &Parts, response: &Response<B>, attempt: &mut Attempt) {
    if !attempt.is_pending() {
        return;
    }
    attempt.record_headers();

    let status = response.status().as_u16();
    if status >= 500 || redirects_to_itself(request, response) {
        attempt.finish(RequestOutcome::Error);
    } else if status >= 400 {
        attempt.finish(RequestOutcome::ClientError);
    } else if let Some(outcome) = grpc_outcome(response.headers()) {
        attempt.finish(outcome);
    }
}

/// Returns true if `response` makes the client repeat `request` unchanged, which never ends. The
/// request has the `X-Forwarded` headers, which show the URL that the client used.
fn redirects_to_itself<B>(request: &Parts, response: &Response<B>) -> bool {
    if !matches!(response.status().as_u16(), 301..=303 | 307 | 308) {
        return false;
    }

    // The next request can have another method or a new cookie.
    if request.method != Method::GET || response.headers().contains_key(SET_COOKIE) {
        return false;
    }

    let location = header_text(response.headers(), &LOCATION);
    let prefix = header_text(&request.headers, &FORWARDED_PREFIX);
    let rest = request
        .uri
        .path_and_query()
        .map_or("/", PathAndQuery::as_str);
    let path = format!("{prefix}{rest}");

    let scheme = header_text(&request.headers, &FORWARDED_PROTO);
    let host = header_text(&request.headers, &FORWARDED_HOST);
    location == path || location == format!("{scheme}://{host}{path}")
}

/// Returns the value of a header, or an empty string if it is missing or is not text.
fn header_text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    let text = headers.get(name).and_then(|value| value.to_str().ok());
    text.unwrap_or_default()
}

/// Classifies the gRPC status in `headers`, if there is one. As in OpenTelemetry's conventions, the
/// errors of a server are `UNKNOWN`, `DEADLINE_EXCEEDED`, `UNIMPLEMENTED`, `INTERNAL`, `UNAVAILABLE`
/// and `DATA_LOSS`.
fn grpc_outcome(headers: &HeaderMap) -> Option<RequestOutcome> {
    Some(match headers.get(GRPC_STATUS)?.as_bytes() {
        b"0" => RequestOutcome::Success,
        b"2" | b"4" | b"12" | b"13" | b"14" | b"15" => RequestOutcome::Error,
        _ => RequestOutcome::ClientError,
    })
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
    use crate::upload_watch::{UploadError, UploadWatch};
    use peer_model::spec::Protocol;
    use peer_routing::MeshEvent;
    use std::pin::pin;
    use std::sync::Arc;
    use std::task::Poll;
    use tokio::time::sleep;

    #[test]
    fn redirect_is_loop_only_if_client_repeats_its_request() {
        let is_loop = |method: Method, headers: &[(HeaderName, &str)]| {
            let request = hyper::Request::builder()
                .method(method)
                .uri("/cart?a=1")
                .header(FORWARDED_PROTO, "https")
                .header(FORWARDED_HOST, "shop.example");
            let (request, ()) = request.body(()).unwrap().into_parts();

            let mut response = Response::builder().status(302);
            for (name, value) in headers {
                response = response.header(name, *value);
            }
            redirects_to_itself(&request, &response.body(()).unwrap())
        };

        for location in ["/cart?a=1", "https://shop.example/cart?a=1"] {
            assert!(is_loop(Method::GET, &[(LOCATION, location)]));
            assert!(!is_loop(Method::POST, &[(LOCATION, location)]));
            assert!(!is_loop(
                Method::GET,
                &[(LOCATION, location), (SET_COOKIE, "a=1")]
            ));
        }
        for location in [
            "/cart",
            "http://shop.example/cart?a=1",
            "https://www.example/cart?a=1",
        ] {
            assert!(!is_loop(Method::GET, &[(LOCATION, location)]));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_response_outlasts_the_timeout_only_during_an_upload() {
        for is_alive in [true, false] {
            let mut attempt = Attempt::default();
            let result =
                await_response(pin!(sleep(IDLE_TIMEOUT * 3)), &mut attempt, || is_alive).await;
            assert_eq!(result.is_ok(), is_alive);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn request_is_overdue_only_after_its_client_has_sent_the_body() {
        let upload = Arc::new(UploadWatch::default());
        let mut attempt = Attempt::start(Some(Arc::default()));
        attempt.watch_client(&Arc::default(), Some(&upload));

        let waiting: Poll<Option<Result<(), UploadError>>> = Poll::Pending;
        let ended = Poll::Ready(None);
        for (read, wait, is_overdue) in [
            (&waiting, OVERDUE_AFTER * 3, false),
            (&ended, OVERDUE_AFTER / 2, false),
            (&ended, OVERDUE_AFTER, true),
        ] {
            upload.record(read);
            let result = await_response(pin!(sleep(wait)), &mut attempt, || false).await;
            assert!(result.is_ok());
            assert_eq!(attempt.is_pending(), !is_overdue, "{wait:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_request_counts_as_error_while_its_client_waits() {
        let routing = RoutingState::new();
        let (sender, mut events) = tokio::sync::mpsc::channel(1);
        drop(routing.replace_table(with_split(table(80, &[80]), 1, 100)));
        tokio::spawn(crate::traffic_report::report(routing.clone(), sender));
        let mut attempt = Attempt::start(
            routing
                .select((Protocol::Tcp, 80), LOCALHOST, &[])
                .unwrap()
                .traffic,
        );
        let mut response = std::future::pending::<()>();
        let event = tokio::select! {
            _ = await_response(Pin::new(&mut response), &mut attempt, || false) => None,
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
