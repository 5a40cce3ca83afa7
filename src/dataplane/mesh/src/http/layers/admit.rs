//! The layer that enforces the memory limits of [`crate::http::usage`].

use crate::http::service::AdmissionState;
use crate::http::{Exchange, ProxyError, ProxyResult, Service};
use hyper::StatusCode;

/// Delays a request until its connection has room for it, or else refuses it.
pub struct Admit<S>(pub S);

impl<T: Send, S: Service<T, Output = ProxyResult>> Service<T> for Admit<S> {
    type Output = ProxyResult;

    async fn call(&self, target: &mut T, exchange: &mut Exchange<'_>) -> ProxyResult {
        let state = std::mem::replace(&mut exchange.admission, AdmissionState::Refused);
        let AdmissionState::Pending(ticket) = state else {
            return Err(too_many_requests());
        };
        let Some(usage) = exchange.body.wait_for_turn(ticket).await else {
            return Err(too_many_requests());
        };
        exchange.admission = AdmissionState::Admitted(usage);

        self.0.call(target, exchange).await
    }
}

fn too_many_requests() -> ProxyError {
    ProxyError::new(StatusCode::SERVICE_UNAVAILABLE, "too many requests at once")
}
