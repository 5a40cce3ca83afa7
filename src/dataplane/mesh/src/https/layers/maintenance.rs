//! The layer for `peer route maintenance`.

use crate::http::{Exchange, ProxyResponse, ProxyResult, Service, reply};
use crate::https::request::EdgeRequest;
use crate::view::Guard;

const DEFAULT_MESSAGE: &str = "This site is down for maintenance. Please try again later.";

/// Responds with the message of the host's maintenance, except to the clients that it allows.
pub struct Maintenance<S>(pub S);

impl<S: Service<EdgeRequest, Output = ProxyResult>> Service<EdgeRequest> for Maintenance<S> {
    type Output = ProxyResult;

    async fn call(&self, request: &mut EdgeRequest, exchange: &mut Exchange<'_>) -> ProxyResult {
        if let Some(response) = refusal(request) {
            request.record_refusal(Guard::Maintenance);
            return Ok(response);
        }

        self.0.call(request, exchange).await
    }
}

fn refusal(request: &EdgeRequest) -> Option<ProxyResponse> {
    let maintenance = request.maintenance.as_ref()?;
    if request.is_from(&maintenance.allow) {
        return None;
    }

    let message = Some(maintenance.message.as_str()).filter(|it| !it.is_empty());
    Some(reply::maintenance(message.unwrap_or(DEFAULT_MESSAGE)))
}
