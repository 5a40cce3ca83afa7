//! The layer between the client's protocol and the replica's.

use super::Destination;
use crate::http::headers::{requested_upgrade, rewrite_request};
use crate::http::response::{ReplicaResponse, proxy_response};
use crate::http::{Exchange, ProxyError, ProxyResult, Service};
use hyper::body::Body;
use hyper::header::{HeaderValue, TRANSFER_ENCODING};
use hyper::upgrade::OnUpgrade;

/// Rewrites a request for the replica, and the replica's response for the client. Joins the two
/// connections after a protocol upgrade.
pub struct Translate<S>(pub S);

impl<D, S> Service<D> for Translate<S>
where
    D: Destination,
    S: Service<D, Output = Result<ReplicaResponse, ProxyError>>,
{
    type Output = ProxyResult;

    async fn call(&self, destination: &mut D, exchange: &mut Exchange<'_>) -> ProxyResult {
        let client_upgrade = translate_request(exchange, destination.is_h2())?;
        let response = self.0.call(destination, exchange).await?;
        proxy_response(exchange, response, client_upgrade)
    }
}

/// Rewrites the head as HTTP/2 if `h2` is set, and as HTTP/1.1 otherwise. Returns the client's side
/// of a protocol upgrade, if the replica is offered one.
fn translate_request(
    exchange: &mut Exchange<'_>,
    h2: bool,
) -> Result<Option<OnUpgrade>, ProxyError> {
    let Exchange {
        client, head, body, ..
    } = exchange;

    // HTTP/2 has no protocol upgrades.
    let protocol = if h2 { None } else { requested_upgrade(head) };
    let on_upgrade = head.extensions.remove::<OnUpgrade>();
    let client_upgrade = on_upgrade.filter(|_| protocol.is_some());

    rewrite_request(head, client.ip_text(), client.local_addr, h2, protocol)?;

    // Without this header, hyper would drop a GET or HEAD request's body of unknown length.
    if !h2 && !body.is_end_stream() && body.size_hint().exact().is_none() {
        let chunked = HeaderValue::from_static("chunked");
        head.headers.insert(TRANSFER_ENCODING, chunked);
    }

    Ok(client_upgrade)
}
