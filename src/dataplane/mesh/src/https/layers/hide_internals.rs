//! The layer that keeps the cluster's state out of the responses to public clients.

use crate::http::{Exchange, ProxyResult, Service};
use crate::https::request::EdgeRequest;

/// Records the cause of an error for the access log. If it describes the cluster, and not the
/// request, the client receives only the status.
pub struct HideInternals<S>(pub S);

impl<S: Service<EdgeRequest, Output = ProxyResult>> Service<EdgeRequest> for HideInternals<S> {
    type Output = ProxyResult;

    async fn call(&self, request: &mut EdgeRequest, exchange: &mut Exchange<'_>) -> ProxyResult {
        let mut result = self.0.call(request, exchange).await;

        if let Err(error) = &mut result {
            request.record_error(&error.reason);

            if error.describes_cluster() {
                error.reason = error.status.to_string().into();
            }
        }
        result
    }
}
