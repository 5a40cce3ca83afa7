//! Node identity: a node's private keys, and the credential that it presents to other nodes.
//!
//! There is no certificate authority for nodes. A node is accepted because its public key is in the
//! list of members, so no key on a removed node's disk can make another identity valid.
//!
//! Keys never appear in `Debug` output or errors.
//!
//! [`credential`] defines what a node presents, and [`roster`] decides whether to accept it.
//! [`token`] defines the join token. [`data_dir`] stores the identity on disk. [`certs`] creates
//! the certificates of the API, and [`site_certs`] reads those of routes. [`random`] reads the
//! operating system's random number generator.
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

pub mod certs;
pub mod credential;
pub mod data_dir;
mod key_file;
pub mod random;
pub mod roster;
pub mod site_certs;
pub mod token;

pub use certs::CertError;
pub use credential::Credential;
pub use data_dir::{DataDir, DataDirError};
pub use roster::{Roster, Untrusted};
pub use token::{Token, TokenError};

use peer_crypto::{NodeSecrets, SigningKey};
use peer_model::ids::{ClusterId, NodeId};
use peer_model::time::WallTime;
use peer_model::trust::{NodeKeys, PublicKey, Role, RosterEntry};
use random::RandomError;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The private keys of a node.
#[derive(Clone, Serialize, Deserialize)]
pub struct PrivateKeys {
    signing: SigningKey,
    encryption: [u8; 32],
    /// The replaced encryption keys, oldest first. The cluster key is granted to a new key only
    /// some time after a rotation, and the node must be able to restart in between.
    earlier_encryption: Vec<[u8; 32]>,
}

impl PrivateKeys {
    /// Generates the keys of a new node.
    pub fn generate() -> Result<Self, RandomError> {
        Ok(Self {
            signing: SigningKey::from_seed(random::seed()?),
            encryption: random::seed()?,
            earlier_encryption: Vec::new(),
        })
    }

    /// Returns the public halves.
    pub fn public(&self) -> NodeKeys {
        NodeKeys {
            signing: self.signing.public_key(),
            encryption: peer_crypto::encryption_public_key(&self.encryption),
        }
    }
}

/// Returns the id of the node that joins with this signing key: 128 bits of its SHA-256 digest.
pub fn node_id_from_key(key: &PublicKey) -> NodeId {
    let message = [b"peer node\n".as_slice(), &key.0].concat();
    let digest = ring::digest::digest(&ring::digest::SHA256, &message);

    let mut prefix = [0; 16];
    prefix.copy_from_slice(&digest.as_ref()[..16]);
    NodeId::from_u128(u128::from_be_bytes(prefix))
}

/// What the leader gives to a node that it has admitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrollment {
    /// The leader's endorsement of the node's key.
    pub credential: Credential,
    /// The full nodes at the time of the join. The node accepts them until their records arrive.
    pub full_nodes: BTreeMap<NodeId, PublicKey>,
    /// The cluster's `node_key_generation` for which the node's signing key was created.
    pub key_generation: u64,
}

/// The identity of a member. The credential always names the signing key.
#[derive(Clone, Serialize, Deserialize)]
pub struct Identity {
    keys: PrivateKeys,
    enrollment: Enrollment,
    created: WallTime,
}

impl Identity {
    /// Creates the identity of the first node of `cluster`.
    pub fn new_cluster(cluster: ClusterId, now: WallTime) -> Result<Self, RandomError> {
        let keys = PrivateKeys::generate()?;
        let key = keys.signing.public_key();
        let credential = Credential::of_founder(cluster, node_id_from_key(&key), key);

        let enrollment = Enrollment {
            credential,
            full_nodes: BTreeMap::new(),
            key_generation: 0,
        };
        Ok(Self {
            keys,
            enrollment,
            created: now,
        })
    }

    /// Builds the identity of an admitted node. Returns `None` if the enrollment is for another
    /// key.
    pub fn new(keys: PrivateKeys, enrollment: Enrollment, now: WallTime) -> Option<Self> {
        let identity = Self {
            keys,
            enrollment,
            created: now,
        };

        identity.is_consistent().then_some(identity)
    }

    /// Returns true if the credential names the signing key.
    fn is_consistent(&self) -> bool {
        self.credential().key() == self.keys.signing.public_key()
    }

    /// Returns the credential of a node that this node has admitted.
    pub fn endorse(&self, node: NodeId, key: PublicKey, role: Role) -> Credential {
        self.credential()
            .endorse(&self.keys.signing, node, key, role)
    }

    /// Returns this identity with a new encryption key, and a new signing key that the current one
    /// endorses.
    pub fn rotated(&self, key_generation: u64) -> Result<Self, RandomError> {
        let signing = SigningKey::from_seed(random::seed()?);
        let credential = self.endorse(self.node(), signing.public_key(), self.initial_role());

        let mut next = self.clone();
        next.keys.signing = signing;
        next.keys.encryption = random::seed()?;
        next.keys.earlier_encryption.push(self.keys.encryption);
        next.enrollment.credential = credential;
        next.enrollment.key_generation = key_generation;
        Ok(next)
    }

    /// Returns this node's id.
    pub fn node(&self) -> NodeId {
        self.credential().node()
    }

    /// Returns the cluster's id.
    pub fn cluster(&self) -> ClusterId {
        self.credential().cluster()
    }

    /// Returns the role with which the node joined.
    pub fn initial_role(&self) -> Role {
        self.credential().role()
    }

    /// Returns when the node joined.
    pub fn created(&self) -> WallTime {
        self.created
    }

    /// Returns what this node presents to other nodes.
    pub fn credential(&self) -> &Credential {
        &self.enrollment.credential
    }

    /// Returns the cluster's `node_key_generation` for which the signing key was created.
    pub fn key_generation(&self) -> u64 {
        self.enrollment.key_generation
    }

    /// Returns the current signing key.
    pub fn signing_key(&self) -> &SigningKey {
        &self.keys.signing
    }

    /// Returns this node's current key with its initial role.
    pub fn roster_entry(&self) -> RosterEntry {
        RosterEntry {
            key: self.credential().key(),
            role: self.initial_role(),
        }
    }

    /// Returns the encryption key with new entropy, for one run of the core.
    pub fn secrets(&self) -> Result<NodeSecrets, RandomError> {
        Ok(NodeSecrets {
            encryption_key: self.keys.encryption,
            earlier_keys: self.keys.earlier_encryption.clone(),
            entropy: random::seed()?,
        })
    }

    /// Derives a secret for `purpose`. It is the same for the node's whole life.
    pub fn derive(&self, purpose: &str) -> [u8; 32] {
        let first_key = self.keys.earlier_encryption.first();
        let first_key = first_key.unwrap_or(&self.keys.encryption);
        derive_secret(first_key, purpose)
    }

    /// Returns the private WireGuard key. It changes with every rotation.
    pub fn wireguard_key(&self) -> [u8; 32] {
        derive_secret(&self.keys.encryption, "WireGuard key")
    }
}

fn derive_secret(key: &[u8; 32], purpose: &str) -> [u8; 32] {
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, key);

    let mut secret = [0; 32];
    secret.copy_from_slice(ring::hmac::sign(&key, purpose.as_bytes()).as_ref());
    secret
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("node", &self.node())
            .finish_non_exhaustive()
    }
}
