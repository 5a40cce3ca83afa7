//! The tokens that admit new members.
//!
//! An operator *issues* a join token with a lifetime, and it gets a record. To *rotate* the tokens
//! of a role is to invalidate all of them, by raising that role's token *generation*.
//! A *standing* token is the one that Docker's clients show for a role. It has no record, and does
//! not expire.

use super::{PublicKey, Role};
use crate::ids::{NodeId, TokenId};
use crate::injected_bugs::{Bug, is_injected};
use crate::time::WallTime;
use crate::trust::sealed::Sealed;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long an issued token is valid, unless the operator chooses otherwise.
pub const DEFAULT_TOKEN_LIFETIME: Duration = Duration::from_secs(60 * 60);
/// The longest lifetime of an issued token: ten years.
pub const MAX_TOKEN_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);
/// The highest use limit of a token. Its record lists the nodes that have used it.
pub const MAX_TOKEN_USES: u32 = 10_000;

/// A join token that an operator has issued. The record does not allow anyone to use the token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// The public half of the signing key that is derived from the token's secret.
    pub public_key: PublicKey,
    /// The key with which the leader proves to a joining node that it belongs to the cluster.
    pub server_key: Sealed,
    /// The role of the nodes that join with this token.
    pub role: Role,
    /// The role's [`TokenGenerations`] entry when the token was issued.
    pub generation: u64,
    /// When the token was issued.
    pub created: WallTime,
    /// When the token expires, by the leader's clock.
    pub expires: WallTime,
    /// How many nodes may join with the token, from 1 to [`MAX_TOKEN_USES`]. `None` is unlimited.
    pub max_uses: Option<u32>,
    /// The nodes that have used the token. It stays empty if `max_uses` is `None`.
    pub used_by: BTreeSet<NodeId>,
    /// True if an operator has revoked the token.
    pub is_revoked: bool,
}

impl JoinToken {
    /// Returns the token's id.
    pub fn id(&self) -> TokenId {
        TokenId::from_key(&self.public_key)
    }

    /// Returns whether the token can admit another node.
    pub fn state(&self, generations: TokenGenerations, now: WallTime) -> TokenState {
        // `is_injected` is true only when a test enables that bug on purpose, to check that it is
        // found.
        let is_rotated = self.generation != generations.of(self.role)
            && !is_injected(Bug::RotationKeepsIssuedTokens);

        let mut uses = self.used_by.len();
        if is_injected(Bug::TokenLimitOffByOne) {
            uses = uses.saturating_sub(1);
        }
        let is_used_up = self.max_uses.is_some_and(|limit| uses >= limit as usize);

        if self.is_revoked {
            TokenState::Revoked
        } else if is_rotated {
            TokenState::Rotated
        } else if now >= self.expires {
            TokenState::Expired
        } else if is_used_up {
            TokenState::UsedUp
        } else {
            TokenState::Valid
        }
    }
}

impl TokenId {
    /// Returns the id of the token with this public key: the key's first 128 bits.
    pub fn from_key(key: &PublicKey) -> Self {
        let mut prefix = [0; 16];
        prefix.copy_from_slice(&key.0[..16]);

        Self::from_u128(u128::from_be_bytes(prefix))
    }
}

/// Whether a token can admit a node, or else why it cannot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenState {
    /// The token can admit a node.
    Valid,
    /// The token's lifetime has ended.
    Expired,
    /// The token has reached its use limit.
    UsedUp,
    /// An operator has revoked this token.
    Revoked,
    /// An operator has invalidated all tokens of this role.
    Rotated,
}

impl TokenState {
    /// Returns the state as an adjective, such as "used up".
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Valid => "valid",
            Self::Expired => "expired",
            Self::UsedUp => "used up",
            Self::Revoked => "revoked",
            Self::Rotated => "rotated",
        }
    }
}

/// How often the tokens of each role have been rotated. Tokens of earlier generations are invalid.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenGenerations {
    /// The generation of the tokens for full nodes.
    pub full: u64,
    /// The generation of the tokens for workers.
    pub worker: u64,
}

impl TokenGenerations {
    /// The bit of a generation that marks the role as having a standing token. The other bits count
    /// the rotations.
    const HAS_STANDING_TOKEN: u64 = 1 << 63;

    /// Returns true if a Docker client has requested a standing token for `role`.
    pub fn has_standing_token(self, role: Role) -> bool {
        self.of(role) & Self::HAS_STANDING_TOKEN != 0
    }

    /// Returns the generations in which `roles` have a standing token.
    pub fn with_standing_tokens(mut self, roles: &BTreeSet<Role>) -> Self {
        for role in roles {
            match role {
                Role::Full => self.full |= Self::HAS_STANDING_TOKEN,
                Role::Worker => self.worker |= Self::HAS_STANDING_TOKEN,
            }
        }
        self
    }

    /// Returns the current generation of a role's tokens.
    pub fn of(self, role: Role) -> u64 {
        match role {
            Role::Full => self.full,
            Role::Worker => self.worker,
        }
    }

    /// Returns the generations after a rotation of the tokens of `roles`.
    pub fn rotated(mut self, roles: &BTreeSet<Role>) -> Self {
        for role in roles {
            match role {
                Role::Full => self.full = self.full.wrapping_add(1),
                Role::Worker => self.worker = self.worker.wrapping_add(1),
            }
        }
        self
    }
}
