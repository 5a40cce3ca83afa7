//! The list of members, and the tokens that admit new ones.
//!
//! A node is a member if the leader has committed its [`Admission`] and no operator has removed it.
//! No key that a member holds can admit another node once that member is removed.

pub mod access;
pub mod grant;
pub mod sealed;
mod tokens;

pub use tokens::{
    DEFAULT_TOKEN_LIFETIME, JoinToken, MAX_TOKEN_LIFETIME, MAX_TOKEN_USES, TokenGenerations,
    TokenState,
};

use crate::ids::{NodeId, TokenId};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;

/// The rights of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Role {
    /// The node may vote, lead, admit nodes, and read and write everything. Docker's API calls it a
    /// manager.
    Full,
    /// The node runs tasks, reads only their secrets, and writes only its own status.
    Worker,
}

impl Role {
    /// Returns the name in peer's commands and messages.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::Worker => "worker",
        }
    }
}

/// An Ed25519 or X25519 public key. It is displayed in hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PublicKey(pub [u8; 32]);

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in self.0 {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PublicKey({})", &self.to_string()[..8])
    }
}

/// The public keys with which a node joins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeKeys {
    /// The Ed25519 key that authenticates the node. After a rotation, the node's description has
    /// the current key.
    pub signing: PublicKey,
    /// The X25519 key with which the node receives the cluster key, which protects all secrets.
    /// After a rotation, the leader copies the new key of a full node from its description.
    pub encryption: PublicKey,
}

/// One entry of the list of members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// The admitted node.
    pub node: NodeId,
    /// The node's current role.
    pub role: Role,
    /// True if the node was ever promoted or demoted.
    pub has_changed_role: bool,
    /// The node's keys when it joined, except that a rotation replaces the encryption key.
    pub keys: NodeKeys,
    /// The hostname that the node reported when it joined.
    pub hostname: String,
    /// The leader that admitted the node. The *founder*, which created the cluster, admits itself.
    pub admitted_by: NodeId,
    /// The token that the node presented, or `None` for the founder.
    pub token: Option<TokenId>,
    /// The address from which the node connected, or `None` for the founder.
    pub source: Option<IpAddr>,
    /// When the node was admitted.
    pub admitted: WallTime,
}

/// The key and the role with which the transport accepts a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RosterEntry {
    /// The member's current signing key.
    pub key: PublicKey,
    /// The member's role.
    pub role: Role,
}
