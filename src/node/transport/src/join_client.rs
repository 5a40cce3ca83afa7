//! Client side of joining a cluster.
//!
//! The token authenticates both sides (see [`peer_crypto::TokenSecret`]). Neither the token nor a
//! private key leaves the machine.
//!
//! Only the leader admits a node, so another member responds with a redirect to it. The leader
//! responds with a *grant*, which has the new node's credential. Only a grant is authenticated. A
//! forged redirect or rejection can only make the join fail.

use super::close_reason::{self, ConnectFailure, printable};
use super::dial::canonical;
use super::port_probe;
use super::tls;
use super::{Timing, quic_config};
use peer_crypto::{JoinProof, UnlockKey};
use peer_identity::{Enrollment, Identity, PrivateKeys, Token, node_id_from_key, random};
use peer_model::ids::{ClusterId, NodeId};
use peer_model::limits::{MAX_MEMBERS, MAX_MESSAGE_BYTES};
use peer_model::nodes::Availability;
use peer_model::time::WallTime;
use peer_model::trust::NodeKeys;
use peer_model::wire::codec;
use peer_model::wire::message::MemberEntry;
use peer_model::wire::version::VersionRange;
use quinn::{Connection, ConnectionError, Endpoint};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long a join is repeated while the leader is busy.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a join is repeated while there is no leader, or the node no longer responds.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// The average pause before the first repetition. It doubles up to [`MAX_RETRY_DELAY`], so that
/// waiting nodes do not overload the next leader.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(4);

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
    /// The cluster that the token names.
    pub cluster: ClusterId,
    /// The client's proof that it has the token.
    pub proof: JoinProof,
    /// The joining node's public keys.
    pub keys: NodeKeys,
    /// The joining node's hostname.
    pub hostname: String,
    /// The joining node's initial availability.
    pub availability: Availability,
    /// The joining node's initial labels.
    pub labels: BTreeMap<String, String>,
    /// The version of the joining agent.
    pub version: String,
}

/// The server's response to a [`JoinRequest`]. Each text is for the operator.
#[derive(Serialize, Deserialize)]
pub(super) enum JoinResponse {
    /// The node was admitted.
    Accepted(Box<JoinGrant>),
    /// The node was rejected.
    Rejected(String),
    /// Like `Rejected`, but the cause is the token.
    TokenRejected(String),
    /// The server belongs to another cluster than the token.
    OtherCluster,
    /// The leader has this address.
    Redirect(SocketAddr),
    /// The cluster cannot admit a node at the moment.
    Unavailable(String),
    /// The admission was proposed, and may still be committed.
    OutcomeUnknown,
}

/// The credential and the cluster state for an admitted node.
#[derive(Serialize, Deserialize)]
pub(super) struct JoinGrant {
    /// The server's proof that it belongs to the token's cluster.
    pub proof: JoinProof,
    /// The new node's credential, and the keys of the full nodes.
    pub enrollment: Enrollment,
    /// The current members.
    pub members: Vec<MemberEntry>,
    /// The joining node's source address, as observed by the server.
    pub observed_ip: IpAddr,
    /// The cluster's unlock key, for a full node if autolock is on.
    pub unlock_key: Option<UnlockKey>,
    /// Messages for the operator.
    pub warnings: Vec<String>,
}

/// The description of a node that joins.
#[derive(Debug, Clone, Copy)]
pub struct JoinParams<'a> {
    /// The join token.
    pub token: &'a Token,
    /// The node's hostname.
    pub hostname: &'a str,
    /// The node's initial availability.
    pub availability: Availability,
    /// The node's initial labels. The cluster ignores those of a worker.
    pub labels: &'a BTreeMap<String, String>,
    /// The protocol versions that the agent supports.
    pub protocol: VersionRange,
}

impl<'a> JoinParams<'a> {
    /// Describes an active node of this release.
    pub fn new(token: &'a Token, hostname: &'a str) -> Self {
        static NO_LABELS: BTreeMap<String, String> = BTreeMap::new();

        Self {
            token,
            hostname,
            availability: Availability::Active,
            labels: &NO_LABELS,
            protocol: VersionRange::CURRENT,
        }
    }
}

/// The result of a successful join.
#[derive(Debug)]
pub struct JoinOutcome {
    /// This node's new keys and credential.
    pub identity: Identity,
    /// The members at the time of the join.
    pub members: Vec<MemberEntry>,
    /// This node's source address, as observed by the admitting node.
    pub observed_ip: IpAddr,
    /// The cluster's unlock key, for a full node if autolock is on.
    pub unlock_key: Option<UnlockKey>,
    /// Messages for the operator, safe to print.
    pub warnings: Vec<String>,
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
    /// The server is not a member of the token's cluster.
    #[error("{addr}: this token belongs to another cluster")]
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
    /// The cluster had no reachable leader, also when the join was repeated.
    #[error("cannot join through {addr}: {reason}")]
    Unavailable {
        /// The server's address.
        addr: SocketAddr,
        /// The reason, safe to print.
        reason: String,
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
    /// The join failed, but the cluster may have committed one of its attempts.
    #[error(
        "the join did not complete ({cause}), but the cluster may have admitted this node as \
         {node}: if `peer node ls` lists it, remove it with `peer node rm {node}`; a token with a \
         limited number of uses may be used up"
    )]
    OutcomeUnknown {
        /// The id that this node has if it was admitted.
        node: NodeId,
        /// The reason why the last attempt failed, safe to print.
        cause: String,
    },
    /// A local operation failed, such as generating a key or opening a socket.
    #[error("this machine cannot join: {0}")]
    Local(String),
}

/// The state that all attempts of one join share.
struct Attempts {
    /// All attempts use the same keys, so that they count as one use of the token.
    keys: NodeKeys,
    /// True once an attempt has ended with an unknown outcome.
    may_be_admitted: AtomicBool,
}

impl Attempts {
    /// Records whether the request that ended with `result` may have admitted the node.
    fn record(&self, result: &Result<JoinResponse, JoinError>) {
        let is_unknown = match result {
            Ok(response) => matches!(response, JoinResponse::OutcomeUnknown),
            // The connection broke or timed out. A busy server has not proposed the admission.
            Err(error) => matches!(
                error,
                JoinError::Unreachable { .. } | JoinError::Rejected { .. }
            ),
        };

        if is_unknown {
            self.may_be_admitted.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the error of the whole join, given the error of its last attempt.
    fn final_error(&self, last_error: JoinError) -> JoinError {
        if !self.may_be_admitted.load(Ordering::Relaxed) {
            return last_error;
        }

        let cause = match last_error {
            // The server's reason may state that nothing was changed, which is true only of the
            // last attempt.
            JoinError::Unavailable { addr, .. } => {
                format!("no leader confirmed it through {addr}: run `peer status` on a member")
            }
            error => error.to_string(),
        };

        JoinError::OutcomeUnknown {
            node: node_id_from_key(&self.keys.signing),
            cause,
        }
    }
}

/// Joins a cluster through the first address in `addrs` that responds.
///
/// # Errors
/// An unreachable address is skipped, and is reported only if it is the last. The join is repeated
/// for a minute if the leader is busy, and for 15 s if there is none, if the node stops responding,
/// or if the last address times out. Any other error is returned immediately. If any attempt may
/// have admitted the node, the error is [`JoinError::OutcomeUnknown`].
pub async fn join(
    addrs: &[SocketAddr],
    params: JoinParams<'_>,
    now: WallTime,
) -> Result<JoinOutcome, JoinError> {
    let keys = PrivateKeys::generate().map_err(|e| JoinError::Local(e.to_string()))?;
    let attempts = Attempts {
        keys: keys.public(),
        may_be_admitted: AtomicBool::new(false),
    };

    let mut last_error = JoinError::NoAddress;
    for addr in addrs {
        let is_last = addrs.last() == Some(addr);
        match join_with_retries(*addr, is_last, params, &attempts).await {
            Ok(grant) => return to_outcome(*addr, keys, *grant, now),
            Err(error @ JoinError::Unreachable { .. }) => last_error = error,
            Err(error) => return Err(attempts.final_error(error)),
        }
    }

    Err(attempts.final_error(last_error))
}

/// Repeats the join while the cluster is busy or has no leader. Each of these two states has its
/// own time limit. `is_last` is true if there is no further address to try.
async fn join_with_retries(
    addr: SocketAddr,
    is_last: bool,
    params: JoinParams<'_>,
    attempts: &Attempts,
) -> Result<Box<JoinGrant>, JoinError> {
    let mut busy_since = None;
    let mut unavailable_since = None;
    let mut delay = FIRST_RETRY_DELAY;

    loop {
        let started = Instant::now();
        let error = match join_through(addr, params, attempts).await {
            Ok(grant) => return Ok(grant),
            Err(error) => error,
        };

        // A node that has responded is probably overloaded. One that never has may be overloaded
        // or may not exist, so the other addresses come first.
        let has_responded = busy_since.is_some()
            || unavailable_since.is_some()
            || attempts.may_be_admitted.load(Ordering::Relaxed);
        let has_timed_out = started.elapsed() >= CONNECT_TIMEOUT;
        let may_be_overloaded = has_responded || (is_last && has_timed_out);

        // Select the state whose time limit applies. Any other error is final.
        let (waiting_since, time_limit) = match error {
            JoinError::Busy { .. } => {
                // The wait for an election starts again, and a busy node gets a longer pause.
                unavailable_since = None;
                delay = delay.max(MAX_RETRY_DELAY / 2);
                (&mut busy_since, BUSY_TIMEOUT)
            }
            JoinError::Unavailable { .. } => (&mut unavailable_since, ELECTION_TIMEOUT),
            JoinError::Unreachable { .. } if may_be_overloaded => {
                (&mut unavailable_since, ELECTION_TIMEOUT)
            }
            _ => return Err(error),
        };

        if waiting_since.is_none() {
            tracing::info!("waiting to join: {error}");
        }
        let waiting_since = waiting_since.get_or_insert_with(Instant::now);
        if waiting_since.elapsed() >= time_limit {
            return Err(error);
        }

        // Machines that were started together must not retry together.
        let jitter = random::number().map_or(0.5, |number| number as f64 / u64::MAX as f64);
        sleep(delay.mul_f64(0.5 + jitter)).await;
        delay = (delay * 2).min(MAX_RETRY_DELAY);
    }
}

/// Sends the request to `addr`, and follows one redirect.
async fn join_through(
    addr: SocketAddr,
    params: JoinParams<'_>,
    attempts: &Attempts,
) -> Result<Box<JoinGrant>, JoinError> {
    let unavailable = |reason: String| JoinError::Unavailable { addr, reason };

    let (server, response) = match exchange(addr, params, attempts).await? {
        JoinResponse::Redirect(leader) => match exchange(leader, params, attempts).await {
            Err(error @ JoinError::Unreachable { .. }) => {
                return Err(unavailable(format!(
                    "the leader must admit this node, but there is {error}"
                )));
            }
            result => (leader, result?),
        },
        response => (addr, response),
    };

    match response {
        JoinResponse::Accepted(grant) => Ok(grant),
        JoinResponse::Rejected(reason) => Err(JoinError::Rejected {
            addr: server,
            reason: printable(reason.as_bytes()),
        }),
        JoinResponse::TokenRejected(reason) => Err(JoinError::TokenRejected {
            addr: server,
            reason: printable(reason.as_bytes()),
        }),
        JoinResponse::OtherCluster => Err(JoinError::OtherCluster { addr: server }),
        JoinResponse::Redirect(_) => Err(unavailable("the leader has changed".to_owned())),
        JoinResponse::Unavailable(reason) => Err(unavailable(printable(reason.as_bytes()))),
        JoinResponse::OutcomeUnknown => Err(unavailable(
            "the cluster did not confirm the admission in time".to_owned(),
        )),
    }
}

/// Sends one request on a new connection.
async fn exchange(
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

/// Returns the server's response. A grant is returned only if its proof is valid.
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

/// Checks that a grant is consistent, and builds the identity from it.
fn to_outcome(
    addr: SocketAddr,
    keys: PrivateKeys,
    grant: JoinGrant,
    now: WallTime,
) -> Result<JoinOutcome, JoinError> {
    let JoinGrant {
        enrollment,
        members,
        observed_ip,
        unlock_key,
        warnings,
        ..
    } = grant;

    if members.len().max(enrollment.full_nodes.len()) > MAX_MEMBERS {
        return Err(invalid_response(addr, "too many members"));
    }

    let identity = Identity::new(keys, enrollment, now)
        .ok_or_else(|| invalid_response(addr, "it endorsed another key"))?;
    let warnings = warnings
        .iter()
        .map(|warning| printable(warning.as_bytes()))
        .collect();

    Ok(JoinOutcome {
        identity,
        members,
        observed_ip,
        unlock_key,
        warnings,
    })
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

fn invalid_response(addr: SocketAddr, reason: &str) -> JoinError {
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
