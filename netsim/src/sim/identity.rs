//! Node identities, and the transport's decision whether a peer is a member.
//!
//! This follows `Roster::authorize` in `peer-identity`, which the simulator cannot use because that
//! crate performs I/O. Signing keys are plain labels, because no simulated node forges a signature.
//! Encryption keys are real, because the cores use them.

use peer_crypto::{NodeSecrets, encryption_public_key};
use peer_model::ids::NodeId;
use peer_model::nodes::NodeSpec;
use peer_model::record::{Key, Value};
use peer_model::time::WallTime;
use peer_model::trust::{Admission, NodeKeys, PublicKey, Role, RosterEntry};
use std::collections::BTreeMap;

/// Maximum length of a chain of endorsements, as in the real credential.
const MAX_ENDORSEMENTS: usize = 12;

/// A statement that a key belongs to a node which joined with a role.
#[derive(Debug, Clone, Copy)]
struct Endorsement {
    node: NodeId,
    key: PublicKey,
    role: Role,
}

/// The contents of a node's identity file. A disk rollback does not affect it.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The node's current key, followed by the key that endorsed it, and so on.
    chain: Vec<Endorsement>,
    /// The full nodes at the time of the join.
    full_nodes: BTreeMap<NodeId, RosterEntry>,
    /// The cluster's `node_key_generation` for which the signing key was created.
    pub key_generation: u64,
}

/// Returns 32 bytes that are unique to a node and a number.
fn key_bytes(node: NodeId, number: u64) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    bytes[8..24].copy_from_slice(&node.as_u128().to_be_bytes());
    bytes
}

impl Identity {
    /// Creates an identity that no other key has endorsed.
    pub fn new(node: NodeId, role: Role) -> Self {
        let own = Endorsement {
            node,
            key: PublicKey(key_bytes(node, 0)),
            role,
        };
        Self {
            chain: vec![own],
            full_nodes: BTreeMap::new(),
            key_generation: 0,
        }
    }

    /// Returns the role with which the node joined.
    pub fn role(&self) -> Role {
        self.chain[0].role
    }

    /// Returns the public half of the current signing key.
    pub fn signing_key(&self) -> PublicKey {
        self.chain[0].key
    }

    /// Returns the node's public keys.
    pub fn keys(&self) -> NodeKeys {
        let encryption = encryption_public_key(&self.secrets([0; 32]).encryption_key);
        NodeKeys {
            signing: self.signing_key(),
            encryption,
        }
    }

    /// Returns the secrets for one run of the core.
    pub fn secrets(&self, entropy: [u8; 32]) -> NodeSecrets {
        NodeSecrets {
            encryption_key: key_bytes(self.chain[0].node, u64::MAX),
            earlier_keys: Vec::new(),
            entropy,
        }
    }

    /// Returns the values with which a founder admits this node in its first write.
    pub fn initial_values(&self, hostname: String, founder: NodeId) -> Vec<(Key, Value)> {
        let Endorsement { node, role, .. } = self.chain[0];
        let admission = Admission {
            node,
            role,
            has_changed_role: false,
            keys: self.keys(),
            hostname,
            admitted_by: founder,
            token: None,
            source: None,
            admitted: WallTime(0),
        };

        vec![
            (Key::Admission(node), Value::Admission(admission)),
            (Key::NodeSpec(node), Value::NodeSpec(NodeSpec::new(node))),
        ]
    }

    /// Returns the identity of a node that this node has admitted. `members` is this node's roster.
    pub fn endorse(
        &self,
        node: NodeId,
        role: Role,
        mut members: BTreeMap<NodeId, RosterEntry>,
        key_generation: u64,
    ) -> Self {
        let mut chain = Self::new(node, role).chain;
        chain.extend(self.chain.iter().take(MAX_ENDORSEMENTS - 1));
        members.retain(|_, entry| entry.role == Role::Full);

        Self {
            chain,
            full_nodes: members,
            key_generation,
        }
    }

    /// Replaces the signing key with one that the current key endorses.
    pub fn rotate(&mut self, key_generation: u64) {
        let own = self.chain[0];
        let key = PublicKey(key_bytes(own.node, key_generation));
        self.chain.insert(0, Endorsement { key, ..own });
        self.chain.truncate(MAX_ENDORSEMENTS);
        self.key_generation = key_generation;
    }
}

/// The list of members in one node's transport.
#[derive(Debug, Default)]
pub struct Roster {
    members: BTreeMap<NodeId, RosterEntry>,
    /// False until the node has received its own admission.
    has_records: bool,
}

impl Roster {
    /// Creates the list with which an agent starts.
    pub fn new(identity: &Identity) -> Self {
        let Endorsement { node, key, role } = identity.chain[0];
        let mut members = identity.full_nodes.clone();
        members.insert(node, RosterEntry { key, role });

        Self {
            members,
            has_records: identity.full_nodes.is_empty(),
        }
    }

    /// Adds or replaces entries in the list of the node `local_id`.
    pub fn update(&mut self, local_id: NodeId, entries: BTreeMap<NodeId, RosterEntry>) {
        self.has_records |= entries.contains_key(&local_id);
        self.members.extend(entries);
    }

    /// Returns true if `node` is in the list.
    pub fn contains(&self, node: NodeId) -> bool {
        self.members.contains_key(&node)
    }

    /// Returns true if `peer` has a listed key or its successor, or is an unlisted full node that a
    /// listed full node has endorsed. A removed node supports no credential.
    pub fn accepts(&self, peer: &Identity, is_removed: impl Fn(NodeId) -> bool) -> bool {
        // Once the chain has reached a listed node, only that node's earlier keys may follow.
        let mut listed_node = None;
        for endorsement in &peer.chain {
            if is_removed(endorsement.node) {
                return false;
            }
            if listed_node.is_some_and(|node| node != endorsement.node) {
                return false;
            }

            match self.members.get(&endorsement.node) {
                // A listed key is trusted for its own node. Only a full node may endorse others.
                Some(entry) if entry.key == endorsement.key => {
                    return endorsement.node == peer.chain[0].node || entry.role == Role::Full;
                }
                // The node is listed with another key, which may have endorsed this one.
                Some(_) => listed_node = Some(endorsement.node),
                // The node is not listed, so the next endorsement has to support it.
                None if self.has_records && endorsement.role == Role::Full => {}
                None => return false,
            }
        }

        false
    }
}
