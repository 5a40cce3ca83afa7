//! The request and the response of a join, as both sides encode them.

use peer_crypto::{JoinProof, UnlockKey};
use peer_identity::Enrollment;
use peer_model::ids::ClusterId;
use peer_model::nodes::Availability;
use peer_model::trust::NodeKeys;
use peer_model::wire::message::MemberEntry;
use peer_model::wire::version::VersionRange;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// The message that a node sends to join.
#[derive(Serialize, Deserialize)]
pub(crate) struct JoinRequest {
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
pub(crate) enum JoinResponse {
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
pub(crate) struct JoinGrant {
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
