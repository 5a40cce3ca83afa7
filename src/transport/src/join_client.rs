//! Client side of joining a cluster.
//!
//! The client trusts only a server whose CA matches the digest in the token, and sends the secret
//! only to such a server. The client's private key never leaves the machine. A successful join
//! returns a signed identity.

use super::dial::canonical;
use super::port_probe;
use super::close_reason::{self, Refusal, printable};
use super::tls;
use super::{Timing, quic_config};
use peer_identity::{Identity, NodeName, Pem, Token, certs, digest};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::time::Wall;
use peer_model::wire::codec;
use peer_model::wire::message::MemberEntry;
use quinn::{Connection, Endpoint};
use rcgen::PublicKeyData;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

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
pub(super) enum JoinReply {
    /// The node was admitted.
    Welcome(Box<JoinAnswer>),
    /// The node was rejected. Contains a message for the operator.
    Refused(String),
}

/// The credentials and the cluster state for an admitted node.
#[derive(Serialize, Deserialize)]
pub(super) struct JoinAnswer {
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
    pub seen: IpAddr,
    /// The version of the admitting agent.
    pub version: String,
}

/// The result of a successful join.
#[derive(Debug)]
pub struct Joined {
    /// This node's new certificate and keys.
    pub identity: Identity,
    /// The members at the time of the join.
    pub members: Vec<MemberEntry>,
    /// This node's source address, as observed by the admitting node.
    pub seen: IpAddr,
    /// The version of the admitting agent.
    pub version: String,
}

/// The reason why a join failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The list of addresses was empty.
    #[error("no address to join was given")]
    NoAddress,
    /// A hostname could not be resolved.
    #[error("no such host: {host}: {why}")]
    Unknown {
        /// The hostname.
        host: String,
        /// The resolver's error.
        why: String,
    },
    /// No agent responded at the address.
    #[error("no answer from {addr}: {why}")]
    Unreachable {
        /// The last address that was tried.
        addr: SocketAddr,
        /// The connection error.
        why: String,
    },
    /// The server's CA does not match the digest in the token.
    #[error("{addr}: the cluster's CA does not match the token: this token belongs to another cluster")]
    OtherCluster {
        /// The server's address.
        addr: SocketAddr,
    },
    /// The server rejected the connection or the request.
    #[error("refused by {addr}: {why}")]
    Refused {
        /// The server's address.
        addr: SocketAddr,
        /// The server's reason, safe to print.
        why: String,
    },
    /// The server's response was malformed or inconsistent.
    #[error("{addr} sent an invalid response: {why}")]
    Nonsense {
        /// The server's address.
        addr: SocketAddr,
        /// The decoding or validation error.
        why: String,
    },
    /// A local operation failed, such as generating a key or opening a socket.
    #[error("this machine can't join: {0}")]
    Local(String),
}

/// Joins a cluster through the first address in `addrs` that responds. `listen` is the address on
/// which this node will be reachable.
///
/// # Errors
/// An unreachable address is skipped, and is reported only if it is the last. Any other error is
/// returned immediately.
pub async fn join(
    addrs: &[SocketAddr],
    token: &Token,
    hostname: &str,
    listen: SocketAddr,
    now: Wall,
) -> Result<Joined, JoinError> {
    let mut last = JoinError::NoAddress;
    for addr in addrs {
        match join_at(*addr, token, hostname, listen, now).await {
            Err(error @ JoinError::Unreachable { .. }) => last = error,
            result => return result,
        }
    }
    Err(last)
}

async fn join_at(
    addr: SocketAddr,
    token: &Token,
    hostname: &str,
    listen: SocketAddr,
    now: Wall,
) -> Result<Joined, JoinError> {
    let local = |why: String| JoinError::Local(why);
    let key = certs::new_key().map_err(|e| local(e.to_string()))?;
    let node = certs::node_of_key(&key.subject_public_key_info());
    // The cluster id is not known yet. The server writes the correct name into the certificate.
    let name = NodeName { node, cluster: peer_model::ids::ClusterId::from_u128(0) };
    let request = JoinRequest {
        secret: token.secret().to_owned(),
        node,
        csr_der: certs::request(name, &key).map_err(|e| local(e.to_string()))?,
        hostname: hostname.chars().take(MAX_HOSTNAME_BYTES / 4).collect(),
        addr: listen,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let answer = timeout(JOIN_TIMEOUT, exchange(addr, token, &request))
        .await
        .unwrap_or_else(|_| Err(silent(addr, format!("timed out after {} s", JOIN_TIMEOUT.as_secs()))))?;
    accept(addr, token, node, key.serialize_pem(), *answer, now)
}

async fn exchange(addr: SocketAddr, token: &Token, request: &JoinRequest) -> Result<Box<JoinAnswer>, JoinError> {
    let endpoint = client_endpoint(addr, token).map_err(JoinError::Local)?;
    // The server name is not verified. The CA digest in the token authenticates the server.
    let connecting = endpoint.connect(addr, "join.peer.internal").map_err(|e| silent(addr, e.to_string()))?;
    let silence = |why: String| refused(addr, Refusal::Silent(why));
    let connected = async {
        tokio::select! {
            result = connecting => result.map_err(|e| refused(addr, close_reason::explain(&e))),
            () = port_probe::until_shut(addr) => Err(silence("nothing listens at that port".to_owned())),
        }
    };
    let conn = timeout(CONNECT_TIMEOUT, connected)
        .await
        .unwrap_or_else(|_| Err(silence(format!("timed out after {} s", CONNECT_TIMEOUT.as_secs()))))?;
    let result = ask(addr, &conn, request).await;
    close_reason::close(&conn, close_reason::JOIN_OVER);
    // Give the close frame time to be sent. The server does not depend on it.
    let _ = timeout(Duration::from_millis(200), endpoint.wait_idle()).await;
    match result? {
        JoinReply::Welcome(answer) => Ok(answer),
        JoinReply::Refused(why) => Err(JoinError::Refused { addr, why: printable(why.as_bytes()) }),
    }
}

async fn ask(addr: SocketAddr, conn: &Connection, request: &JoinRequest) -> Result<JoinReply, JoinError> {
    let gone = || {
        refused(
            addr,
            conn.close_reason()
                .map_or(Refusal::Silent("the connection was interrupted".into()), |e| close_reason::explain(&e)),
        )
    };
    let (mut send, mut recv) = conn.open_bi().await.map_err(|_| gone())?;
    send.write_all(&codec::encode(request)).await.map_err(|_| gone())?;
    send.finish().map_err(|_| gone())?;
    let bytes = recv.read_to_end(MAX_MESSAGE_BYTES).await.map_err(|_| gone())?;
    codec::decode(&bytes, MAX_MESSAGE_BYTES).map_err(|e| JoinError::Nonsense { addr, why: e.to_string() })
}

fn client_endpoint(addr: SocketAddr, token: &Token) -> Result<Endpoint, String> {
    let any: IpAddr =
        if addr.ip().to_canonical().is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let mut endpoint = Endpoint::client(SocketAddr::new(any, 0)).map_err(|e| e.to_string())?;
    let tls = tls::joiner(*token.ca()).map_err(|e| e.to_string())?;
    let mut config = quinn::ClientConfig::new(Arc::new(tls));
    config.transport_config(Arc::new(quic_config::joiner(&Timing::default())));
    endpoint.set_default_client_config(config);
    Ok(endpoint)
}

/// Checks that the response matches the token and is consistent, and builds the identity from it.
fn accept(
    addr: SocketAddr,
    token: &Token,
    node: NodeId,
    key: String,
    answer: JoinAnswer,
    now: Wall,
) -> Result<Joined, JoinError> {
    let nonsense = |why: String| JoinError::Nonsense { addr, why };
    let ca = CertificateDer::from_pem_slice(answer.ca_pem.as_bytes()).map_err(|e| nonsense(e.to_string()))?;
    if digest(&ca) != *token.ca() {
        return Err(JoinError::OtherCluster { addr });
    }
    let name = NodeName { node, cluster: answer.cluster };
    let pem = Pem { ca: answer.ca_pem, ca_key: answer.ca_key_pem, cert: answer.cert_pem, key };
    let identity = Identity::assemble(name, now, pem).map_err(|e| nonsense(e.to_string()))?;
    if answer.members.len() > peer_model::limits::MAX_MEMBERS {
        return Err(nonsense(format!("too many members: {}", answer.members.len())));
    }
    Ok(Joined { identity, members: answer.members, seen: answer.seen, version: printable(answer.version.as_bytes()) })
}

fn silent(addr: SocketAddr, why: String) -> JoinError {
    JoinError::Unreachable { addr: canonical(addr), why }
}

fn refused(addr: SocketAddr, refusal: Refusal) -> JoinError {
    match refusal {
        Refusal::WrongCa => JoinError::OtherCluster { addr },
        Refusal::Silent(why) => silent(addr, format!("{why} (does an agent run there, and is its UDP port open?)")),
        other => JoinError::Refused { addr, why: other.to_string() },
    }
}
