//! The layer for the route option `rate-limit`.

use crate::http::{Exchange, ProxyError, ProxyResult, Service};
use crate::https::request::{Action, EdgeRequest};
use crate::routing::RoutingState;
use crate::view::Guard;
use hyper::StatusCode;
use hyper::header::RETRY_AFTER;
use std::time::Duration;

/// Refuses the requests with which a client exceeds the route's rate.
pub struct LimitRate<S>(pub S);

impl<S: Service<EdgeRequest, Output = ProxyResult>> Service<EdgeRequest> for LimitRate<S> {
    type Output = ProxyResult;

    async fn call(&self, request: &mut EdgeRequest, exchange: &mut Exchange<'_>) -> ProxyResult {
        if let Some(wait) = required_wait(request, &exchange.context.routing) {
            request.record_refusal(Guard::RateLimit);

            let seconds = wait.as_secs() + u64::from(wait.subsec_nanos() > 0);
            let reason = format!("too many requests: try again in {seconds} s");
            let error = ProxyError::new(StatusCode::TOO_MANY_REQUESTS, reason);
            return Err(error.with_header(RETRY_AFTER, seconds.into()));
        }

        self.0.call(request, exchange).await
    }
}

/// Counts the request, or else returns how long its client must wait. A redirect does not count.
fn required_wait(request: &EdgeRequest, routing: &RoutingState) -> Option<Duration> {
    let route = request.route()?;
    let limit = route.served.route.rules.rate_limit?;
    if !matches!(request.action, Action::Forward(_)) {
        return None;
    }

    let taken = routing
        .rates
        .take(route.rules.rate_key, request.client_ip, limit);
    taken.err()
}
