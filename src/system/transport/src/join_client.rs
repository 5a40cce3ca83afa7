//! Client side of joining a cluster.
//!
//! The token authenticates both sides (see [`peer_crypto::TokenSecret`]). Neither the token nor a
//! private key leaves the machine.
//!
//! Only the leader admits a node, so another member responds with a redirect to it. The leader
//! responds with a *grant*, which has the new node's credential. Only a grant is authenticated. A
//! forged redirect or rejection can only make the join fail.
//!
//! This module tries the addresses, repeats the join and follows a redirect. `exchange` sends one
//! request.

mod error;
mod exchange;
mod messages;

pub use error::JoinError;
pub(super) use messages::{JoinGrant, JoinRequest, JoinResponse};

use super::close_reason::printable;
use exchange::{exchange, invalid_response};
use peer_crypto::UnlockKey;
use peer_identity::{Identity, PrivateKeys, Token, node_id_from_key, random};
use peer_model::limits::MAX_MEMBERS;
use peer_model::nodes::Availability;
use peer_model::time::WallTime;
use peer_model::trust::NodeKeys;
use peer_model::wire::message::MemberEntry;
use peer_model::wire::version::VersionRange;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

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

        // Decide whether to retry an unreachable node. One that has responded before is probably
        // overloaded, and is retried. One that never has may not exist, so it is retried only after
        // a timeout, and only if no other address is left.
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
