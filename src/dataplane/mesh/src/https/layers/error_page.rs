//! The layer for the route option `error-page`.

use crate::http::{Exchange, ProxyResult, Service, reply};
use crate::https::request::EdgeRequest;

/// Sends the route's page in place of the proxy's own 502, 503 or 504.
pub struct ErrorPage<S>(pub S);

impl<S: Service<EdgeRequest, Output = ProxyResult>> Service<EdgeRequest> for ErrorPage<S> {
    type Output = ProxyResult;

    async fn call(&self, request: &mut EdgeRequest, exchange: &mut Exchange<'_>) -> ProxyResult {
        let result = self.0.call(request, exchange).await;

        if let Err(error) = &result
            && error.describes_cluster()
            && let Some(page) = request.route().and_then(|it| it.rules.error_page.clone())
        {
            return Ok(reply::error_page(error.status, page));
        }
        result
    }
}
