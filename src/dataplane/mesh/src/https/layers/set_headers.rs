//! The layer for the route option `header`.

use crate::http::{Exchange, ProxyResponse, Service};
use crate::https::request::EdgeRequest;
use hyper::header::{CACHE_CONTROL, HeaderValue};

/// Sets the route's headers on every response, also on the proxy's own.
pub struct SetHeaders<S>(pub S);

impl<S: Service<EdgeRequest, Output = ProxyResponse>> Service<EdgeRequest> for SetHeaders<S> {
    type Output = ProxyResponse;

    async fn call(&self, request: &mut EdgeRequest, exchange: &mut Exchange<'_>) -> ProxyResponse {
        let mut response = self.0.call(request, exchange).await;

        if let Some(route) = request.route()
            && !route.rules.headers.is_empty()
        {
            // This replaces all values of a name.
            response.headers_mut().extend(route.rules.headers.clone());

            // The route's `Cache-Control` is meant for the application's pages.
            if response.status().is_server_error() && response.body().is_generated() {
                let no_store = HeaderValue::from_static("no-store");
                response.headers_mut().insert(CACHE_CONTROL, no_store);
            }
        }
        response
    }
}
