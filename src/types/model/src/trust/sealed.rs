//! Encrypted values, and the records that distribute the cluster key.
//!
//! These types only hold bytes. `peer-crypto` creates and opens them.
//!
//! To *seal* a value is to encrypt it, and to *open* it is to decrypt it. Each value has its own
//! *data key*, which is derived from the cluster key. Only full nodes have the cluster key: each
//! gets a *grant*, a copy that is encrypted for that node. Workers get single data keys. A
//! *rotation* creates a new cluster key.

use crate::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// A value that is encrypted with its own [`DataKey`].
///
/// It consists of a version byte, a [`KeyId`], a salt, the ciphertext and an authentication tag.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealed(#[serde(with = "serde_bytes")] pub Vec<u8>);

impl Sealed {
    /// The number of bytes by which a sealed value is longer than its plaintext.
    pub const OVERHEAD: usize = 1 + 8 + 16 + 16;
}

impl AsRef<[u8]> for Sealed {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Sealed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sealed({} bytes)", self.0.len())
    }
}

/// Identifies a cluster key. It is derived from the key, and reveals nothing about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyId(pub u64);

/// Identifies a sealed value and its data key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DataKeyId {
    /// The cluster key from which the data key is derived.
    pub key: KeyId,
    /// Distinguishes the values that are sealed under one cluster key.
    pub salt: [u8; 16],
}

/// The key of exactly one sealed value. A full node sends it to a worker whose task needs the
/// value.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataKey {
    /// The value that this key opens.
    pub id: DataKeyId,
    /// The AES-256 key.
    pub bytes: [u8; 32],
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DataKey")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

/// A cluster key that is encrypted to one node's encryption key with HPKE (RFC 9180).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyGrant(#[serde(with = "serde_bytes")] pub Vec<u8>);

impl fmt::Debug for KeyGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyGrant")
    }
}

/// The immutable record of one cluster key. It contains the key only in encrypted form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterKey {
    /// The key's id.
    pub id: KeyId,
    /// 1 for the cluster's first key. Every rotation increases it.
    pub generation: u64,
    /// The grants for the nodes that were full nodes when the key was created. A later grant is a
    /// record of its own.
    pub grants: BTreeMap<NodeId, KeyGrant>,
    /// The ids of the keys in `older_keys`.
    pub older_ids: BTreeSet<KeyId>,
    /// All keys that the creator had, sealed under this key.
    pub older_keys: Sealed,
}

/// The token that authorizes reading `/metrics`, and nothing else.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricsToken {
    /// The SHA-256 hash of the token, with which every node can verify it.
    pub hash: [u8; 32],
    /// The token, which only full nodes can open.
    pub token: Sealed,
}

impl MetricsToken {
    /// The context in which the token is sealed.
    pub const SEAL_CONTEXT: &[u8] = b"metrics token";
}
