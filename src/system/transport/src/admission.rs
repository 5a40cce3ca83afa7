//! The interface through which the join server requests the admission of a node from the agent.

use peer_crypto::ServerKey;
use peer_model::ids::NodeId;
use peer_model::nodes::Availability;
use peer_model::trust::{NodeKeys, PublicKey, Role};
use peer_model::wire::message::MemberEntry;
use peer_model::wire::version::VersionRange;
use std::collections::BTreeMap;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;

/// The future that a [`JoinService`] returns.
pub type JoinFuture = Pin<Box<dyn Future<Output = Result<JoinApproval, JoinRejection>> + Send>>;
/// Decides whether to admit a node. It must approve only after the admission is committed, because
/// the transport then endorses the node's key: it issues the credential with which the node
/// authenticates as a member.
pub type JoinService = Arc<dyn Fn(JoinAttempt) -> JoinFuture + Send + Sync>;

/// A join request. The client has proven that it has the token's secret, but the cluster may not
/// know the token. Passed to the [`JoinService`].
#[derive(Debug, Clone)]
pub struct JoinAttempt {
    /// The public key of the token.
    pub token: PublicKey,
    /// The joining node's id, derived from its signing key.
    pub node: NodeId,
    /// The joining node's public keys.
    pub keys: NodeKeys,
    /// The joining node's hostname.
    pub hostname: String,
    /// The joining node's initial availability.
    pub availability: Availability,
    /// The joining node's initial labels.
    pub labels: BTreeMap<String, String>,
    /// The protocol versions that the joining node supports.
    pub protocol: VersionRange,
    /// The source address of the connection.
    pub source: IpAddr,
}

/// The agent's response to a [`JoinAttempt`] whose admission is committed.
#[derive(Debug, Clone)]
pub struct JoinApproval {
    /// The new node's role.
    pub role: Role,
    /// The key that belongs to the join token, and authenticates the cluster to the new node.
    pub server_key: ServerKey,
    /// The member table.
    pub members: Vec<MemberEntry>,
    /// The current signing key of each full node.
    pub full_nodes: BTreeMap<NodeId, PublicKey>,
    /// The cluster's `node_key_generation`. Each node replaces its signing key when this number
    /// increases.
    pub key_generation: u64,
    /// The cluster's unlock key, for a full node if autolock is on.
    pub unlock_key: Option<peer_crypto::UnlockKey>,
    /// Messages for the operator of the joining node.
    pub warnings: Vec<String>,
}

/// The reason why the agent does not admit a node. Each text is for the operator of that node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinRejection {
    /// The cluster does not know the token. This counts towards the source's rate limit.
    WrongToken(String),
    /// The token is known, but no longer valid.
    InvalidToken(String),
    /// The node should send its request to the leader at this address.
    Redirect(SocketAddr),
    /// The node should repeat its request, for example after an election.
    Unavailable(String),
    /// The admission may be committed. The node should repeat its request with the same keys.
    OutcomeUnknown,
    /// Any other reason.
    Other(String),
}
