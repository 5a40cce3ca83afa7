//! The layers that handle a [`ProxyError`].

use crate::http::{Exchange, ProxyError, ProxyResponse, ProxyResult, Service};

/// Turns an error into a response with one line of text.
pub struct RenderError<S>(pub S);

impl<T: Send, S: Service<T, Output = ProxyResult>> Service<T> for RenderError<S> {
    type Output = ProxyResponse;

    async fn call(&self, target: &mut T, exchange: &mut Exchange<'_>) -> ProxyResponse {
        let result = self.0.call(target, exchange).await;
        result.unwrap_or_else(ProxyError::into_response)
    }
}

/// Logs an error, and counts it for the listening port unless the client has caused it.
pub struct ReportError<S>(pub S);

impl<T: Send, S: Service<T, Output = ProxyResult>> Service<T> for ReportError<S> {
    type Output = ProxyResult;

    async fn call(&self, target: &mut T, exchange: &mut Exchange<'_>) -> ProxyResult {
        let result = self.0.call(target, exchange).await;
        if let Err(error) = &result {
            report(exchange, error);
        }
        result
    }
}

fn report(exchange: &Exchange<'_>, error: &ProxyError) {
    let port = exchange.client.port;
    tracing::debug!(
        port = port.1,
        status = error.status.as_u16(),
        reason = &*error.reason,
        "failed to forward request"
    );

    if error.status.is_server_error() {
        exchange.context.routing.record_client_failure(port);
    }
}
