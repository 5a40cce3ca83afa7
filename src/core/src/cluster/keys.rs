//! The cluster keys as this node sees them: which are granted to it, and which one is current.
//!
//! A *grant* is a cluster key that is encrypted to one node's public key. A key's record holds the
//! grants for the nodes that existed when the key was created. A node that joins or is promoted
//! later gets its grant in a separate record. The leader's part is in `leader::key_rotation`.
//!
//! The *cluster key* encrypts (*seals*) secrets, configs and environments. Only *full nodes* get
//! it, and *workers*, which only run tasks, do not. A key's *generation* increases with each
//! *rotation*, which replaces the key. It is unrelated to the generation of an agent, and a grant
//! of a key is unrelated to a grant of the lease.
//!
//! # Invariants
//!
//! - Every key has an immutable record under its own id, so neither a change of leader nor a
//!   partition can overwrite a key.
//! - A worker has no cluster key in memory.
//! - A key is granted only to a member whose admission as a full node the leader has confirmed.
//! - [`ClusterState::seal`] fails while a removed or demoted node may have the current key.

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
    /// The private key that opens this node's grants.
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
    pub fn write_first_key(&mut self, store: &mut Store, now: Now) {
        let key = self.create(1, &BTreeMap::new(), BTreeSet::new());
        self.keyring.set_current(Some(key.id));

        let mut changes = vec![(Key::ClusterKey(key.id), Some(Value::ClusterKey(key)))];
        if let Ok(token) = self.new_metrics_token() {
            changes.push((Key::MetricsToken, Some(Value::MetricsToken(token))));
        }
        store.write(changes, Term::ZERO, now);
    }

    /// Generates a key, and returns its record. The record has grants for this node and for
    /// `recipients`, and contains all keys that this node has. The `excluded` nodes must never get
    /// a grant of the key.
    pub fn create(
        &mut self,
        generation: u64,
        recipients: &BTreeMap<NodeId, PublicKey>,
        excluded: BTreeSet<NodeId>,
    ) -> ClusterKey {
        let secret = ClusterSecret::new(self.rng.random());

        let mut recipients = recipients.clone();
        recipients.insert(self.me, encryption_public_key(&self.encryption_key));
        let mut grants = BTreeMap::new();
        for (node, public_key) in &recipients {
            if let Some(grant) = secret.grant(public_key, &mut self.rng) {
                grants.insert(*node, grant);
            }
        }

        let key = ClusterKey {
            id: secret.id(),
            generation,
            grants,
            excluded,
            older_ids: self.keyring.ids(),
            older_keys: self.keyring.export(&secret),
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
            self.open_grant(key, store);
            self.import_older_keys(key);
        }

        self.keyring
            .set_current(current_key(store).map(|key| key.id));
    }

    /// Adds `key` to the keyring if it is missing there and this node has a valid grant of it.
    fn open_grant(&mut self, key: &ClusterKey, store: &Store) {
        if self.has_key(key.id) {
            return;
        }

        if let Some(grant) = find_grant(key, self.me, store)
            && let Ok(secret) = ClusterSecret::from_grant(key.id, grant, &self.encryption_key)
        {
            self.keyring.insert(secret);
        }
    }

    /// Adds the older keys that are sealed in the record of `key`, if any of them is missing.
    fn import_older_keys(&mut self, key: &ClusterKey) {
        let lacks_older_key = key.older_ids.iter().any(|id| !self.has_key(*id));
        if lacks_older_key && !is_injected(Bug::IgnoresOlderKeys) {
            // A failure is not reported here, but when a value needs the missing key.
            _ = self.keyring.import(&key.older_keys);
        }
    }

    /// Returns true if this node has the key `id`.
    pub fn has_key(&self, id: KeyId) -> bool {
        self.keyring.get(id).is_some()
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
    let later_grantees = store
        .key_grants()
        .filter(|(id, _)| *id == key.id)
        .map(|(_, node)| node);
    key.grants.keys().copied().chain(later_grantees)
}

/// Returns a node's grant of `key`, from the key's own record or from a later one.
fn find_grant<'a>(key: &'a ClusterKey, node: NodeId, store: &'a Store) -> Option<&'a KeyGrant> {
    if let Some(grant) = key.grants.get(&node) {
        return Some(grant);
    }

    match store.get(&Key::KeyGrant(key.id, node))? {
        Value::KeyGrant(grant) => Some(grant),
        _ => None,
    }
}

impl ClusterState {
    /// Returns true if the current key must be replaced.
    pub fn is_key_rotation_due(&self) -> bool {
        let Some(key) = current_key(&self.store) else {
            return true;
        };

        // An operator has requested a newer key.
        if key.generation < requested_generation(&self.store) {
            return true;
        }

        // A node that has the key was removed or demoted.
        let has_former_grantee = grantees(key, &self.store).any(|node| !self.is_full_member(node));
        if has_former_grantee && !is_injected(Bug::NoRotationAfterDemotion) {
            return true;
        }

        // A removed node may have the key even without a known grant: the grant's record can have
        // been lost together with a leader. Only a key that excludes the node is safe.
        self.removed_full_nodes()
            .any(|node| !key.excluded.contains(&node))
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
                .is_some_and(|admission| admission.role == Role::Full)
        })
    }

    /// Returns the encryption key of a node that may get grants: a member whose admission as a full
    /// node the leader has confirmed.
    pub fn grant_recipient(&self, node: NodeId) -> Option<PublicKey> {
        let is_confirmed = !self.store.record(&Key::Admission(node))?.is_proposal();
        if !is_confirmed || !self.is_full_member(node) {
            return None;
        }

        Some(self.store.admission(node)?.keys.encryption)
    }

    /// Writes a grant of the key `id` for each of `nodes` that may get one and has none. Returns
    /// true if it wrote records.
    pub fn grant_key(&mut self, id: KeyId, nodes: &[NodeId], now: Now) -> bool {
        let Some((key, secret)) = self.store.cluster_key(id).zip(self.keys.keyring.get(id)) else {
            return false;
        };

        let mut changes = Vec::new();
        for &node in nodes {
            if key.excluded.contains(&node) || find_grant(key, node, &self.store).is_some() {
                continue;
            }
            let Some(recipient) = self.grant_recipient(node) else {
                continue;
            };

            if let Some(grant) = secret.grant(&recipient, &mut self.keys.rng) {
                changes.push((Key::KeyGrant(id, node), Some(Value::KeyGrant(grant))));
            }
        }

        let written = self.store.write(changes, Term::ZERO, now);
        !written.is_empty()
    }

    /// Grants this node's keys to a leader that lacks them. Ignores a request from any other node,
    /// because only the leader is certain to know of every demotion.
    pub fn handle_key_grant_request(&mut self, from: NodeId, now: Now) {
        let is_from_leader = self
            .leader(now.mono)
            .is_some_and(|(leader, _)| leader == from);
        if !is_from_leader {
            return;
        }

        let ids: Vec<KeyId> = self.store.cluster_keys().map(|key| key.id).collect();
        for id in ids {
            self.grant_key(id, &[from], now);
        }
    }

    /// Checks that new values can be sealed under a key that no former full node has.
    pub fn check_can_seal(&self) -> Result<(), RequestError> {
        let has_key = current_key(&self.store).is_some_and(|key| self.keys.has_key(key.id));
        if !has_key {
            return Err(peer_crypto::SealError::NoKey.into());
        }
        if self.is_key_rotation_due() {
            return Err(RequestError::KeyRotationDue);
        }

        Ok(())
    }

    /// Seals a value under the current key. Opening it needs the same `context`.
    ///
    /// # Errors
    ///
    /// Fails if this node lacks the current key, and while a rotation is due.
    pub fn seal(&mut self, context: &[u8], plaintext: &[u8]) -> Result<Sealed, RequestError> {
        self.check_can_seal()?;
        self.keys.seal(context, plaintext)
    }
}
