//! One request of a join, on a QUIC connection of its own.

use super::{
    Attempts, CONNECT_TIMEOUT, JOIN_TIMEOUT, JoinError, JoinParams, JoinRequest, JoinResponse,
    MAX_HOSTNAME_BYTES,
};
use crate::close_reason::{self, ConnectFailure};
use crate::dial::canonical;
use crate::{Timing, port_probe, quic_config, tls};
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::trust::NodeKeys;
use peer_model::wire::codec;
use quinn::{Connection, ConnectionError, Endpoint};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use tokio::time::timeout;

/// Sends one request on a new connection.
pub(super) async fn exchange(
    addr: SocketAddr,
    params: JoinParams<'_>,
    attempts: &Attempts,
) -> Result<JoinResponse, JoinError> {
    let endpoint = client_endpoint(addr)?;
    let conn = connect(&endpoint, addr).await?;

    let request = send_request(addr, &conn, params, attempts.keys);
    let result = timeout(JOIN_TIMEOUT, request).await;
    close_reason::close(&conn, close_reason::JOIN_FINISHED);
    // The connection's task sends the close frame. The server does not depend on it.
    tokio::task::yield_now().await;

    let result = result.unwrap_or_else(|_| {
        Err(unreachable_error(
            addr,
            format!("timed out after {} s", JOIN_TIMEOUT.as_secs()),
        ))
    });
    attempts.record(&result);

    result
}

/// Performs the QUIC handshake. Fails early if the host reports that the port is closed.
async fn connect(endpoint: &Endpoint, addr: SocketAddr) -> Result<Connection, JoinError> {
    let connecting = endpoint
        .connect(addr, tls::SERVER_NAME)
        .map_err(|e| unreachable_error(addr, e.to_string()))?;

    let attempt = async {
        tokio::select! {
            result = connecting => result.map_err(|e| close_reason::classify(&e)),
            () = port_probe::complete_if_closed(addr) => {
                let reason = "no agent is listening on that port".to_owned();
                Err(ConnectFailure::Unreachable(reason))
            }
        }
    };

    let result = timeout(CONNECT_TIMEOUT, attempt).await.unwrap_or_else(|_| {
        let reason = format!("timed out after {} s", CONNECT_TIMEOUT.as_secs());
        Err(ConnectFailure::Unreachable(reason))
    });
    result.map_err(|failure| to_join_error(addr, failure))
}

/// Returns the server's response. An acceptance is returned only if it proves that the server
/// belongs to the token's cluster.
async fn send_request(
    addr: SocketAddr,
    conn: &Connection,
    params: JoinParams<'_>,
    keys: NodeKeys,
) -> Result<JoinResponse, JoinError> {
    let binding = tls::channel_binding(conn).ok_or_else(|| connection_lost(addr, conn))?;
    // A character takes at most four bytes.
    let hostname = params
        .hostname
        .chars()
        .take(MAX_HOSTNAME_BYTES / 4)
        .collect();
    let request = JoinRequest {
        protocol: params.protocol,
        cluster: params.token.cluster(),
        proof: params.token.client_key().prove(&binding),
        keys,
        hostname,
        availability: params.availability,
        labels: params.labels.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };

    let (mut send, mut recv) = conn
        .open_bi()
        .await
        .map_err(|_| connection_lost(addr, conn))?;
    send.write_all(&codec::encode(&request))
        .await
        .map_err(|_| connection_lost(addr, conn))?;
    send.finish().map_err(|_| connection_lost(addr, conn))?;

    let bytes = recv
        .read_to_end(MAX_MESSAGE_BYTES)
        .await
        .map_err(|_| connection_lost(addr, conn))?;
    let response = codec::decode(&bytes, MAX_MESSAGE_BYTES)
        .map_err(|e| invalid_response(addr, &e.to_string()))?;

    if let JoinResponse::Accepted(grant) = &response
        && !grant
            .proof
            .verify_server(params.token.server_digest(), &binding)
    {
        return Err(invalid_response(
            addr,
            "it did not prove that it belongs to the token's cluster",
        ));
    }
    Ok(response)
}

fn client_endpoint(addr: SocketAddr) -> Result<Endpoint, JoinError> {
    let bind_ip: IpAddr = if addr.ip().to_canonical().is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let mut endpoint = Endpoint::client(SocketAddr::new(bind_ip, 0))
        .map_err(|e| JoinError::Local(e.to_string()))?;

    let tls = tls::client_config(None).map_err(|e| JoinError::Local(e.to_string()))?;
    let mut config = quinn::ClientConfig::new(Arc::new(tls));
    config.transport_config(Arc::new(quic_config::join_client(&Timing::default())));
    endpoint.set_default_client_config(config);
    Ok(endpoint)
}

/// Returns the error for a failed operation on `conn`.
fn connection_lost(addr: SocketAddr, conn: &Connection) -> JoinError {
    let failure = match conn.close_reason() {
        // The server's time limit for the exchange has expired before this node's.
        Some(ConnectionError::ApplicationClosed(close))
            if close.error_code == close_reason::JOIN_FINISHED =>
        {
            ConnectFailure::Unreachable("the exchange timed out".into())
        }
        Some(error) => close_reason::classify(&error),
        None => ConnectFailure::Unreachable("the connection was interrupted".into()),
    };
    to_join_error(addr, failure)
}

pub(super) fn invalid_response(addr: SocketAddr, reason: &str) -> JoinError {
    JoinError::InvalidResponse {
        addr,
        reason: reason.to_owned(),
    }
}

fn unreachable_error(addr: SocketAddr, reason: String) -> JoinError {
    JoinError::Unreachable {
        addr: canonical(addr),
        reason,
    }
}

fn to_join_error(addr: SocketAddr, failure: ConnectFailure) -> JoinError {
    match failure {
        ConnectFailure::Unreachable(reason) => unreachable_error(
            addr,
            format!("{reason} (check that the agent is running and that its UDP port is open)"),
        ),
        ConnectFailure::Busy => JoinError::Busy { addr },
        other => JoinError::Rejected {
            addr,
            reason: other.to_string(),
        },
    }
}
