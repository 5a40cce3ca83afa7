//! The layer for the route option `hsts`.

use crate::http::{Exchange, ProxyResponse, Service};
use crate::https::request::EdgeRequest;
use hyper::header::{HeaderMap, STRICT_TRANSPORT_SECURITY};

/// Adds the route's `Strict-Transport-Security` to every response, also to the proxy's own.
pub struct Hsts<S>(pub S);

impl<S: Service<EdgeRequest, Output = ProxyResponse>> Service<EdgeRequest> for Hsts<S> {
    type Output = ProxyResponse;

    async fn call(&self, request: &mut EdgeRequest, exchange: &mut Exchange<'_>) -> ProxyResponse {
        let mut response = self.0.call(request, exchange).await;
        add_header(request, response.headers_mut());
        response
    }
}

/// Adds the header to the `headers` of the response to `request`, if its route has one.
pub fn add_header(request: &EdgeRequest, headers: &mut HeaderMap) {
    // The header is forbidden without TLS (RFC 6797, 7.2).
    if !request.is_secure {
        return;
    }

    if let Some(route) = request.route()
        && let Some(value) = &route.hsts
    {
        headers.insert(STRICT_TRANSPORT_SECURITY, value.clone());
    }
}
