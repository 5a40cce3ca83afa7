//! The cluster keys as this node sees them: which are granted to it, and which one is current.
//!
//! Every key has an immutable record under its own id, so neither a change of leader nor a
//! partition can overwrite a key. The leader's part is in `leader::key_rotation`.
//!
//! Invariant: a worker has no cluster key in memory.

use super::{ClusterState, StoreExt};
use crate::io::RequestError;
use peer_crypto::{ClusterSecret, Keyring, NodeSecrets, encryption_public_key, metrics_token};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::{Key, Term, Value};
use peer_model::sealed::{ClusterKey, KeyGrant, KeyId, MetricsToken, Sealed};
use peer_model::time::Now;
use peer_model::trust::{PublicKey, Role};
use peer_store::Store;
use rand::rngs::ChaCha20Rng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

/// The keys that this node has, and its secrets.
pub struct ClusterKeys {
    me: NodeId,
    encryption_key: [u8; 32],
    /// Generates secrets. The seed of the core's shared generator is not secret.
    rng: ChaCha20Rng,
    keyring: Keyring,
}

impl ClusterKeys {
    /// Creates the state of a node that has not read any grant yet.
    pub fn new(me: NodeId, secrets: &NodeSecrets) -> Self {
        let rng = ChaCha20Rng::from_seed(secrets.entropy);
        Self {
            me,
            encryption_key: secrets.encryption_key,
            rng,
            keyring: Keyring::default(),
        }
    }

    /// Returns the keys that this node has.
    pub fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Writes the first key and the first metrics token of a new cluster.
    pub fn found(&mut self, store: &mut Store, now: Now) {
        let key = self.create(1, &BTreeMap::new(), BTreeSet::new());
        self.keyring.set_current(Some(key.id));
        let token = self
            .new_metrics_token()
            .ok()
            .map(|token| (Key::MetricsToken, Some(Value::MetricsToken(token))));
        let changes = [(Key::ClusterKey(key.id), Some(Value::ClusterKey(key)))]
            .into_iter()
            .chain(token);
        store.write(changes.collect(), Term::ZERO, now);
    }

    /// Generates a key, and returns its record. The record has grants for this node and for
    /// `recipients`, and contains all keys that this node has.
    pub fn create(
        &mut self,
        generation: u64,
        recipients: &BTreeMap<NodeId, PublicKey>,
        excluded: BTreeSet<NodeId>,
    ) -> ClusterKey {
        let secret = ClusterSecret::new(self.rng.random());
        let mut recipients = recipients.clone();
        recipients.insert(self.me, encryption_public_key(&self.encryption_key));
        let grants = recipients
            .iter()
            .filter_map(|(node, key)| Some((*node, secret.grant(key, &mut self.rng)?)));
        let (older_ids, older_keys) = (self.keyring.ids(), self.keyring.export(&secret));
        let key = ClusterKey {
            id: secret.id(),
            generation,
            grants: grants.collect(),
            excluded,
            older_ids,
            older_keys,
        };
        self.keyring.insert(secret);
        key
    }

    /// Generates a metrics token.
    pub fn new_metrics_token(&mut self) -> Result<MetricsToken, RequestError> {
        let token = metrics_token::new(self.rng.random());
        let hash = metrics_token::hash(&token);
        Ok(MetricsToken {
            hash,
            token: self.seal(MetricsToken::SEAL_CONTEXT, token.as_bytes())?,
        })
    }

    /// Seals a value under the current key, even if a rotation is due.
    pub(super) fn seal(
        &mut self,
        context: &[u8],
        plaintext: &[u8],
    ) -> Result<Sealed, RequestError> {
        Ok(self.keyring.seal(context, plaintext, self.rng.random())?)
    }

    /// Returns true if a change of this record can change the keyring.
    pub fn depends_on(&self, key: &Key) -> bool {
        match key {
            Key::ClusterKey(_) | Key::CurrentKey => true,
            Key::KeyGrant(_, node) | Key::Admission(node) => *node == self.me,
            _ => false,
        }
    }

    /// Opens the new grants for this node, or drops all keys if it is a worker.
    pub fn refresh(&mut self, store: &Store, role: Role) {
        if role == Role::Worker {
            self.keyring = Keyring::default();
            return;
        }
        for key in store.cluster_keys() {
            if self.keyring.get(key.id).is_none()
                && let Some(grant) = find_grant(key, self.me, store)
                && let Ok(secret) = ClusterSecret::from_grant(key.id, grant, &self.encryption_key)
            {
                self.keyring.insert(secret);
            }
            // A missing key is reported when a value needs it.
            if key
                .older_ids
                .iter()
                .any(|id| self.keyring.get(*id).is_none())
                && !is_injected(Bug::IgnoresOlderKeys)
            {
                _ = self.keyring.import(&key.older_keys);
            }
        }
        self.keyring
            .set_current(current_key(store).map(|key| key.id));
    }
}

/// Returns the record of the key that seals new values. The founder's key is current until a
/// leader selects another one.
pub fn current_key(store: &Store) -> Option<&ClusterKey> {
    match store.get(&Key::CurrentKey) {
        Some(Value::CurrentKey(id)) => store.cluster_key(*id),
        _ => store.cluster_keys().find(|key| key.generation == 1),
    }
}

/// Returns the lowest generation that operators accept for the current key.
pub fn requested_generation(store: &Store) -> u64 {
    if let Some(Value::KeyRotation(generation)) = store.get(&Key::KeyRotation) {
        *generation
    } else {
        1
    }
}

/// Returns the nodes that have a grant of `key`.
pub fn grantees<'a>(key: &'a ClusterKey, store: &'a Store) -> impl Iterator<Item = NodeId> + 'a {
    key.grants.keys().copied().chain(
        store
            .key_grants()
            .filter(|(id, _)| *id == key.id)
            .map(|(_, node)| node),
    )
}

fn find_grant<'a>(key: &'a ClusterKey, node: NodeId, store: &'a Store) -> Option<&'a KeyGrant> {
    let later_grant = || {
        if let Value::KeyGrant(g) = store.get(&Key::KeyGrant(key.id, node))? {
            Some(g)
        } else {
            None
        }
    };
    key.grants.get(&node).or_else(later_grant)
}

impl ClusterState {
    /// Returns true if the current key must be replaced, because an operator has requested that, or
    /// because a node that may have the key was removed or demoted.
    pub fn is_key_rotation_due(&self) -> bool {
        let Some(key) = current_key(&self.store) else {
            return true;
        };
        key.generation < requested_generation(&self.store)
            || grantees(key, &self.store).any(|node| !self.is_full_member(node)) && !is_injected(Bug::NoRotationAfterDemotion)
            // A node can have received a grant whose record was lost together with a leader.
            || self.removed_full_nodes().any(|node| !key.excluded.contains(&node))
    }

    /// Returns true if the node is a full node and has not been removed.
    pub fn is_full_member(&self, node: NodeId) -> bool {
        self.role(node) == Role::Full && !self.members.is_removed(node)
    }

    /// Returns the removed full nodes whose admissions have not been collected.
    pub fn removed_full_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.members.removed().filter(|node| {
            self.store
                .admission(*node)
                .is_some_and(|a| a.role == Role::Full)
        })
    }

    /// Returns the encryption key of a node that may get grants: a member whose admission as a full
    /// node the leader has confirmed.
    pub fn grant_recipient(&self, node: NodeId) -> Option<PublicKey> {
        let is_confirmed = !self.store.record(&Key::Admission(node))?.is_proposal();
        let admission = self
            .store
            .admission(node)
            .filter(|_| is_confirmed && self.is_full_member(node))?;
        Some(admission.keys.encryption)
    }

    /// Writes a grant of the key `id` for each of `nodes` that may get one and has none. Returns
    /// true if it wrote records.
    pub fn grant_key(&mut self, id: KeyId, nodes: &[NodeId], now: Now) -> bool {
        let Some((key, secret)) = self.store.cluster_key(id).zip(self.keys.keyring.get(id)) else {
            return false;
        };
        let needs_grant = |node: &&NodeId| {
            !key.excluded.contains(node) && find_grant(key, **node, &self.store).is_none()
        };
        let recipients: Vec<_> = nodes
            .iter()
            .filter(needs_grant)
            .filter_map(|node| Some((*node, self.grant_recipient(*node)?)))
            .collect();
        let grant = |(node, recipient): (NodeId, PublicKey)| {
            Some((
                Key::KeyGrant(id, node),
                Some(Value::KeyGrant(
                    secret.grant(&recipient, &mut self.keys.rng)?,
                )),
            ))
        };
        let changes = recipients.into_iter().filter_map(grant).collect();
        !self.store.write(changes, Term::ZERO, now).is_empty()
    }

    /// Grants this node's keys to a leader that lacks them. Ignores a request from any other node,
    /// because only the leader is certain to know of every demotion.
    pub fn handle_key_grant_request(&mut self, from: NodeId, now: Now) {
        if self
            .leader(now.mono)
            .is_some_and(|(leader, _)| leader == from)
        {
            let ids: Vec<KeyId> = self.store.cluster_keys().map(|key| key.id).collect();
            ids.into_iter()
                .for_each(|id| _ = self.grant_key(id, &[from], now));
        }
    }

    /// Checks that new values can be sealed under a key that no former full node has.
    pub fn check_can_seal(&self) -> Result<(), RequestError> {
        let has_key =
            current_key(&self.store).is_some_and(|key| self.keys.keyring.get(key.id).is_some());
        if !has_key {
            return Err(peer_crypto::SealError::NoKey.into());
        }
        if self.is_key_rotation_due() {
            Err(RequestError::KeyRotationDue)
        } else {
            Ok(())
        }
    }

    /// Seals a value under the current key. Opening it needs the same `context`.
    ///
    /// # Errors
    /// Fails if this node lacks the current key, and while a rotation is due.
    pub fn seal(&mut self, context: &[u8], plaintext: &[u8]) -> Result<Sealed, RequestError> {
        self.check_can_seal()?;
        self.keys.seal(context, plaintext)
    }
}
