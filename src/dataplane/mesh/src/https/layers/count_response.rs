//! The layer for a route's metrics and for the access log.

use crate::http::{Exchange, ProxyResponse, Service};
use crate::https::request::EdgeRequest;

/// Records the status with which an [`EdgeRequest`] is counted and logged when it is dropped.
pub struct CountResponse<S>(pub S);

impl<S: Service<EdgeRequest, Output = ProxyResponse>> Service<EdgeRequest> for CountResponse<S> {
    type Output = ProxyResponse;

    async fn call(&self, request: &mut EdgeRequest, exchange: &mut Exchange<'_>) -> ProxyResponse {
        let response = self.0.call(request, exchange).await;
        request.record_status(response.status());
        response
    }
}
