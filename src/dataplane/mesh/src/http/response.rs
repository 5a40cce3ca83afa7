//! Forwarding of a replica's response to the client, including protocol upgrades.

use super::headers::rewrite_response;
use super::outcome::BodyJudge;
use super::pool::PooledConnection;
use super::reply::ProxyError;
use super::response_body::{InFlight, ProxiedBody, ResponseBody};
use super::service::{Exchange, ProxyResult};
use crate::copy::copy;
use crate::routing::TrackedConnection;
use crate::traffic::{Attempt, RequestOutcome};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper::{Response, StatusCode, Version};
use hyper_util::rt::TokioIo;

/// The head of a replica's response, with the resources that its body needs.
pub struct ReplicaResponse {
    /// The response as the replica sent it.
    pub response: Response<Incoming>,
    /// Counts the request as open on its replica.
    pub connection: TrackedConnection,
    /// The connection on which the body arrives.
    pub pooled: PooledConnection,
    /// Counts the result for the analysis of a canary release.
    pub attempt: Attempt,
}

/// Converts a replica's response into the response for the client. Streams the body, or starts
/// copying bytes after a protocol upgrade. `client_upgrade` is present if the client requested one.
pub fn proxy_response(
    exchange: &Exchange<'_>,
    replica_response: ReplicaResponse,
    client_upgrade: Option<OnUpgrade>,
) -> ProxyResult {
    let ReplicaResponse {
        mut response,
        connection,
        pooled,
        mut attempt,
    } = replica_response;
    let status = response.status();
    let upgraded = status == StatusCode::SWITCHING_PROTOCOLS;
    let keeps_upgrade = upgraded && client_upgrade.is_some();
    rewrite_response(status, response.headers_mut(), keeps_upgrade);

    // A proxy sends its own version (RFC 9110, 6.2). The client would otherwise close its
    // connection after each response.
    if response.version() == Version::HTTP_10 {
        *response.version_mut() = Version::HTTP_11;
    }

    if !upgraded {
        let in_flight = InFlight { connection, pooled };
        let judge = BodyJudge::new(&response, attempt);
        let proxy = |body| ResponseBody::Proxied(ProxiedBody::new(body, in_flight, judge));
        return Ok(response.map(proxy));
    }

    let Some(client_upgrade) = client_upgrade else {
        attempt.finish(RequestOutcome::Error);
        let status = StatusCode::BAD_GATEWAY;
        let reason = "the replica switched protocols without an upgrade request";
        return Err(ProxyError::new(status, reason));
    };

    if let Some(end) = pooled.end() {
        end.record_upgrade();
    }

    attempt.finish(RequestOutcome::Success);
    let replica_upgrade = hyper::upgrade::on(&mut response);
    spawn_upgraded(exchange, connection, client_upgrade, replica_upgrade);

    Ok(response.map(|_| ResponseBody::Generated(None)))
}

/// Spawns the task that serves an upgraded connection, until it ends or the proxy must close it.
fn spawn_upgraded(
    exchange: &Exchange<'_>,
    connection: TrackedConnection,
    client_upgrade: OnUpgrade,
    replica_upgrade: OnUpgrade,
) {
    let client_info = exchange.client.clone();
    let usage = exchange.usage().cloned();
    let routing = exchange.context.routing.clone();
    let stop = exchange.context.stop.clone();

    tokio::spawn(async move {
        tokio::select! {
            () = relay_upgraded(connection, client_upgrade, replica_upgrade) => {}
            () = client_info.usage.watch(&routing, client_info.port) => {}
            () = client_info.wait_until_denied(&routing) => {}
            () = stop.cancelled() => {}
        }

        // Release the connection's permits and memory only now.
        drop(usage);
        drop(client_info);
    });
}

/// Waits until both sides have switched protocols, and then copies bytes between them.
async fn relay_upgraded(connection: TrackedConnection, client: OnUpgrade, replica: OnUpgrade) {
    // If the upgrade failed, no connection is left on which to report the error.
    let Ok((client, replica)) = tokio::try_join!(client, replica) else {
        return;
    };

    // After the upgrade, drain this connection like any other TCP connection.
    connection.set_blocks_drain(false);

    // After an error, dropping the streams resets them.
    let _ = copy(connection, TokioIo::new(client), TokioIo::new(replica)).await;
}
