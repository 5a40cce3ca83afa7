//! Client side of joining a cluster.
//!
//! The client trusts only a server whose CA matches the digest in the token, and sends the secret
//! only to such a server. The client's private key never leaves the machine. A successful join
//! returns a signed identity.

use super::close_reason::{self, ConnectFailure, printable};
use super::dial::canonical;
use super::port_probe;
use super::tls;
use super::{Timing, quic_config};
use peer_identity::{Identity, NodeName, PemBundle, Token, certs, digest, random};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::time::WallTime;
use peer_model::wire::codec;
use peer_model::wire::message::MemberEntry;
use peer_model::wire::version::VersionRange;
use quinn::{Connection, Endpoint};
use rcgen::PublicKeyData;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often a join is repeated if the server is busy, and the average pause before each attempt.
const BUSY_RETRIES: u32 = 30;
const BUSY_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Time limit for the QUIC handshake. After it, the next address is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Time limit for the whole join exchange with one node.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of an encoded join request.
pub const MAX_JOIN_REQUEST_BYTES: usize = 16 * 1024;
/// Maximum length of a joining node's hostname.
pub const MAX_HOSTNAME_BYTES: usize = 253;

/// The message that a node sends to join.
#[derive(Serialize, Deserialize)]
pub(super) struct JoinRequest {
    /// The protocol versions that the joining agent supports.
    pub protocol: VersionRange,
    /// The secret from the join token.
    pub secret: String,
    /// The joining node's id, derived from its public key.
    pub node: NodeId,
    /// A PKCS#10 certificate request. It proves that the node holds its private key.
    pub csr_der: Vec<u8>,
    /// The joining node's hostname.
    pub hostname: String,
    /// The address on which the node will listen. The server replaces an unspecified IP address
    /// with the connection's source address.
    pub addr: SocketAddr,
    /// The version of the joining agent.
    pub version: String,
}

/// The server's response to a [`JoinRequest`].
#[derive(Serialize, Deserialize)]
pub(super) enum JoinResponse {
    /// The node was admitted.
    Accepted(Box<JoinGrant>),
    /// The node was rejected. Contains a message for the operator.
    Rejected(String),
    /// Like `Rejected`, but the cause is a wrong token.
    TokenRejected(String),
}

/// The credentials and the cluster state for an admitted node.
#[derive(Serialize, Deserialize)]
pub(super) struct JoinGrant {
    /// The cluster's id.
    pub cluster: peer_model::ids::ClusterId,
    /// The cluster's CA certificate.
    pub ca_pem: String,
    /// The CA's private key, with which the new node can admit further nodes.
    pub ca_key_pem: String,
    /// The new node's certificate.
    pub cert_pem: String,
    /// The current members.
    pub members: Vec<MemberEntry>,
    /// The joining node's source address, as observed by the server.
    pub observed_ip: IpAddr,
    /// The version of the admitting agent.
    pub version: String,
}

/// The result of a successful join.
#[derive(Debug)]
pub struct JoinOutcome {
    /// This node's new certificate and keys.
    pub identity: Identity,
    /// The members at the time of the join.
    pub members: Vec<MemberEntry>,
    /// This node's source address, as observed by the admitting node.
    pub observed_ip: IpAddr,
    /// The version of the admitting agent.
    pub version: String,
}

/// The reason why a join failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The list of addresses was empty.
    #[error("no join address was specified")]
    NoAddress,
    /// A hostname could not be resolved.
    #[error("no such host: {host}: {reason}")]
    UnknownHost {
        /// The hostname.
        host: String,
        /// The resolver's error.
        reason: String,
    },
    /// No agent responded at the address.
    #[error("no response from {addr}: {reason}")]
    Unreachable {
        /// The last address that was tried.
        addr: SocketAddr,
        /// The connection error.
        reason: String,
    },
    /// The server's CA does not match the digest in the token.
    #[error("{addr}: the cluster's CA does not match the token: this token belongs to another cluster")]
    OtherCluster {
        /// The server's address.
        addr: SocketAddr,
    },
    /// The server rejected the connection or the request.
    #[error("refused by {addr}: {reason}")]
    Rejected {
        /// The server's address.
        addr: SocketAddr,
        /// The server's reason, safe to print.
        reason: String,
    },
    /// The server had no capacity for this join, also when it was repeated.
    #[error("{addr} is overloaded or shutting down: try again, or join through another node")]
    Busy {
        /// The server's address.
        addr: SocketAddr,
    },
    /// The token is wrong, or this address has sent too many wrong tokens.
    #[error("refused by {addr}: {reason}")]
    TokenRejected {
        /// The server's address.
        addr: SocketAddr,
        /// The server's reason, safe to print.
        reason: String,
    },
    /// The server's response was malformed or inconsistent.
    #[error("{addr} sent an invalid response: {reason}")]
    InvalidResponse {
        /// The server's address.
        addr: SocketAddr,
        /// The decoding or validation error.
        reason: String,
    },
    /// A local operation failed, such as generating a key or opening a socket.
    #[error("this machine cannot join: {0}")]
    Local(String),
}

/// Joins a cluster through the first address in `addrs` that responds. `listen` is the address on
/// which this node will be reachable.
///
/// # Errors
/// An unreachable address is skipped, and is reported only if it is the last. A busy server is
/// retried for about a minute. Any other error is returned immediately.
pub async fn join(
    addrs: &[SocketAddr],
    token: &Token,
    hostname: &str,
    listen: SocketAddr,
    now: WallTime,
) -> Result<JoinOutcome, JoinError> {
    let mut last_error = JoinError::NoAddress;
    for addr in addrs {
        let mut result = join_at(*addr, token, hostname, listen, now).await;
        for attempt in 0..BUSY_RETRIES {
            if !matches!(result, Err(JoinError::Busy { .. })) {
                break;
            }
            if attempt == 0 {
                tracing::info!(%addr, "the node is busy with other joins; waiting");
            }
            // Machines that were started together must not retry together.
            let jitter = random::number().map_or(0.5, |number| number as f64 / u64::MAX as f64);
            sleep(BUSY_RETRY_DELAY.mul_f64(0.5 + jitter)).await;
            result = join_at(*addr, token, hostname, listen, now).await;
        }
        match result {
            Err(error @ JoinError::Unreachable { .. }) => last_error = error,
            result => return result,
        }
    }
    Err(last_error)
}

async fn join_at(
    addr: SocketAddr,
    token: &Token,
    hostname: &str,
    listen: SocketAddr,
    now: WallTime,
) -> Result<JoinOutcome, JoinError> {
    let local_error = |reason: String| JoinError::Local(reason);
    let key = certs::new_key().map_err(|e| local_error(e.to_string()))?;
    let node = certs::node_id_from_key(&key.subject_public_key_info());
    // The cluster id is not known yet. The server writes the correct name into the certificate.
    let name = NodeName { node, cluster: peer_model::ids::ClusterId::from_u128(0) };
    let request = JoinRequest {
        protocol: VersionRange::CURRENT,
        secret: token.secret().to_owned(),
        node,
        csr_der: certs::signing_request(name, &key).map_err(|e| local_error(e.to_string()))?,
        hostname: hostname.chars().take(MAX_HOSTNAME_BYTES / 4).collect(),
        addr: listen,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let grant = timeout(JOIN_TIMEOUT, exchange(addr, token, &request))
        .await
        .unwrap_or_else(|_| Err(unreachable_error(addr, format!("timed out after {} s", JOIN_TIMEOUT.as_secs()))))?;
    verify_grant(addr, token, node, key.serialize_pem(), *grant, now)
}

async fn exchange(addr: SocketAddr, token: &Token, request: &JoinRequest) -> Result<Box<JoinGrant>, JoinError> {
    let endpoint = client_endpoint(addr, token)?;
    // The server name is not verified. The CA digest in the token authenticates the server.
    let connecting =
        endpoint.connect(addr, "join.peer.internal").map_err(|e| unreachable_error(addr, e.to_string()))?;
    let no_response = |reason: String| to_join_error(addr, ConnectFailure::Unreachable(reason));
    let connected = async {
        tokio::select! {
            result = connecting => result.map_err(|e| to_join_error(addr, close_reason::classify(&e))),
            () = port_probe::complete_if_closed(addr) => Err(no_response("no agent is listening on that port".to_owned())),
        }
    };
    let conn = timeout(CONNECT_TIMEOUT, connected)
        .await
        .unwrap_or_else(|_| Err(no_response(format!("timed out after {} s", CONNECT_TIMEOUT.as_secs()))))?;
    let result = send_request(addr, &conn, request).await;
    close_reason::close(&conn, close_reason::JOIN_FINISHED);
    // Give the close frame time to be sent. The server does not depend on it.
    let _ = timeout(Duration::from_millis(200), endpoint.wait_idle()).await;
    match result? {
        JoinResponse::Accepted(grant) => Ok(grant),
        JoinResponse::Rejected(reason) => Err(JoinError::Rejected { addr, reason: printable(reason.as_bytes()) }),
        JoinResponse::TokenRejected(reason) => {
            Err(JoinError::TokenRejected { addr, reason: printable(reason.as_bytes()) })
        }
    }
}

async fn send_request(addr: SocketAddr, conn: &Connection, request: &JoinRequest) -> Result<JoinResponse, JoinError> {
    let connection_lost = || {
        to_join_error(
            addr,
            conn.close_reason().map_or(ConnectFailure::Unreachable("the connection was interrupted".into()), |e| {
                close_reason::classify(&e)
            }),
        )
    };
    let (mut send, mut recv) = conn.open_bi().await.map_err(|_| connection_lost())?;
    send.write_all(&codec::encode(request)).await.map_err(|_| connection_lost())?;
    send.finish().map_err(|_| connection_lost())?;
    let bytes = recv.read_to_end(MAX_MESSAGE_BYTES).await.map_err(|_| connection_lost())?;
    codec::decode(&bytes, MAX_MESSAGE_BYTES).map_err(|e| JoinError::InvalidResponse { addr, reason: e.to_string() })
}

fn client_endpoint(addr: SocketAddr, token: &Token) -> Result<Endpoint, JoinError> {
    let bind_ip: IpAddr =
        if addr.ip().to_canonical().is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let mut endpoint = Endpoint::client(SocketAddr::new(bind_ip, 0)).map_err(|e| JoinError::Local(e.to_string()))?;
    let tls = tls::join_client_config(*token.ca()).map_err(|e| JoinError::Local(e.to_string()))?;
    let mut config = quinn::ClientConfig::new(Arc::new(tls));
    config.transport_config(Arc::new(quic_config::join_client(&Timing::default())));
    endpoint.set_default_client_config(config);
    Ok(endpoint)
}

/// Checks that the response matches the token and is consistent, and builds the identity from it.
fn verify_grant(
    addr: SocketAddr,
    token: &Token,
    node: NodeId,
    key: String,
    grant: JoinGrant,
    now: WallTime,
) -> Result<JoinOutcome, JoinError> {
    let invalid_response = |reason: String| JoinError::InvalidResponse { addr, reason };
    let ca = CertificateDer::from_pem_slice(grant.ca_pem.as_bytes()).map_err(|e| invalid_response(e.to_string()))?;
    if digest(&ca) != *token.ca() {
        return Err(JoinError::OtherCluster { addr });
    }
    let name = NodeName { node, cluster: grant.cluster };
    let pem = PemBundle { ca: grant.ca_pem, ca_key: grant.ca_key_pem, cert: grant.cert_pem, key };
    let identity = Identity::from_parts(name, now, pem).map_err(|e| invalid_response(e.to_string()))?;
    if grant.members.len() > peer_model::limits::MAX_MEMBERS {
        return Err(invalid_response(format!("too many members: {}", grant.members.len())));
    }
    Ok(JoinOutcome {
        identity,
        members: grant.members,
        observed_ip: grant.observed_ip,
        version: printable(grant.version.as_bytes()),
    })
}

fn unreachable_error(addr: SocketAddr, reason: String) -> JoinError {
    JoinError::Unreachable { addr: canonical(addr), reason }
}

fn to_join_error(addr: SocketAddr, failure: ConnectFailure) -> JoinError {
    match failure {
        ConnectFailure::WrongCa => JoinError::OtherCluster { addr },
        ConnectFailure::Unreachable(reason) => {
            unreachable_error(addr, format!("{reason} (check that the agent is running and that its UDP port is open)"))
        }
        ConnectFailure::Busy => JoinError::Busy { addr },
        other => JoinError::Rejected { addr, reason: other.to_string() },
    }
}
