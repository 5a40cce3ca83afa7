//! The layer that refuses the requests that the proxy cannot forward safely.

use crate::http::validate::validate_request;
use crate::http::{Exchange, ProxyError, ProxyResult, Service};
use hyper::{Method, StatusCode};

/// Refuses `CONNECT`, and a head that breaks the rules of [`crate::http::validate`].
pub struct Validate<S>(pub S);

impl<T: Send, S: Service<T, Output = ProxyResult>> Service<T> for Validate<S> {
    type Output = ProxyResult;

    async fn call(&self, target: &mut T, exchange: &mut Exchange<'_>) -> ProxyResult {
        if exchange.head.method == Method::CONNECT {
            let reason = "CONNECT is not supported";
            return Err(ProxyError::new(StatusCode::NOT_IMPLEMENTED, reason));
        }
        validate_request(&exchange.head)?;

        self.0.call(target, exchange).await
    }
}
