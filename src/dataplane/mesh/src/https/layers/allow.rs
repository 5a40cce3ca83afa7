//! The layer for the route option `allow`.

use crate::http::{Exchange, ProxyError, ProxyResult, Service};
use crate::https::request::EdgeRequest;
use crate::view::Guard;
use hyper::StatusCode;

/// Refuses the clients outside the route's networks, if it has any.
pub struct AllowClients<S>(pub S);

impl<S: Service<EdgeRequest, Output = ProxyResult>> Service<EdgeRequest> for AllowClients<S> {
    type Output = ProxyResult;

    async fn call(&self, request: &mut EdgeRequest, exchange: &mut Exchange<'_>) -> ProxyResult {
        if let Some(rules) = request.rules()
            && !rules.allow.is_empty()
            && !request.is_from(&rules.allow)
        {
            request.record_refusal(Guard::Allow);
            let reason = format!("the address {} may not use this site", request.client_ip);
            return Err(ProxyError::new(StatusCode::FORBIDDEN, reason));
        }

        self.0.call(request, exchange).await
    }
}
