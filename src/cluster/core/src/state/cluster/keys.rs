//! The cluster keys as this node sees them: which ones it has, and which one is current.
//!
//! A *rotation* replaces the cluster key, and increases its *generation* number.
//!
//! A *grant* is a cluster key that is encrypted to one node's public *encryption key*. A key's
//! record holds the grants for the nodes that existed when the key was created. A node that joins
//! or is promoted later gets its grant in a separate record.
//!
//! Old keys are kept, because old values are not sealed again, and a request in the queue of a node
//! that is down can still need one. Each takes about 40 bytes in the current key's record, which
//! therefore has room for about 25,000.
//!
//! # Invariants
//!
//! - Every full member has a grant of the current key, and no other node has one. The entry that
//!   changes a node's membership or role also changes the keys.
//! - The record of a new key contains all older keys, sealed under the new one.
//! - A node keeps the encryption keys that it has replaced, so it can still open a grant that was
//!   made for one of them. The leader replaces the cluster key once a full node has a new
//!   encryption key.
//! - A worker has no cluster key in memory.

mod rotation;

use crate::state::io::RequestError;
use peer_crypto::{ClusterSecret, Keyring, NodeSecrets, encryption_public_key, metrics_token};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::{Key, Value};
use peer_model::trust::sealed::{ClusterKey, KeyGrant, KeyId, MetricsToken, Sealed};
use peer_model::trust::{PublicKey, Role};
use peer_store::Store;
use rand::rngs::ChaCha20Rng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;

/// The keys that this node has, and its secrets.
pub struct ClusterKeys {
    me: NodeId,
    /// The private key that opens this node's grants.
    encryption_key: [u8; 32],
    /// The private keys that open its grants from before a rotation of that key.
    earlier_keys: Vec<[u8; 32]>,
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
            earlier_keys: secrets.earlier_keys.clone(),
            rng,
            keyring: Keyring::default(),
        }
    }

    /// Replaces this node's encryption keys after a rotation.
    pub fn set_encryption_keys(&mut self, secrets: &NodeSecrets) {
        self.encryption_key = secrets.encryption_key;
        self.earlier_keys.clone_from(&secrets.earlier_keys);
    }

    /// Returns the keys that this node has.
    pub fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Creates the first key of a new cluster, and returns its records with the first metrics
    /// token. `initial_values` are the other records of the cluster's first log entry.
    pub fn create_first_key(&mut self, initial_values: &[(Key, Value)]) -> Vec<(Key, Value)> {
        let secret = ClusterSecret::new(self.rng.random());

        // The first entry may also admit other nodes.
        let own_key = encryption_public_key(&self.encryption_key);
        let mut recipients = BTreeMap::from([(self.me, own_key)]);
        for (_, value) in initial_values {
            if let Value::Admission(admission) = value
                && admission.role == Role::Full
            {
                recipients.insert(admission.node, admission.keys.encryption);
            }
        }

        // The first key has generation 1.
        let key = self.key_record(&secret, 1, &recipients);
        self.keyring.insert(secret);
        self.keyring.set_current(Some(key.id));

        let mut values = vec![
            (Key::CurrentKey, Value::CurrentKey(key.id)),
            (Key::ClusterKey(key.id), Value::ClusterKey(key)),
        ];
        if let Ok(token) = self.new_metrics_token() {
            values.push((Key::MetricsToken, Value::MetricsToken(token)));
        }
        values
    }

    /// Returns the record of a new key. It has grants for `recipients`, and contains all keys that
    /// this node has.
    fn key_record(
        &mut self,
        secret: &ClusterSecret,
        generation: u64,
        recipients: &BTreeMap<NodeId, PublicKey>,
    ) -> ClusterKey {
        let mut grants = BTreeMap::new();
        for (node, public_key) in recipients {
            if let Some(grant) = secret.grant(public_key, &mut self.rng) {
                grants.insert(*node, grant);
            }
        }

        ClusterKey {
            id: secret.id(),
            generation,
            grants,
            older_ids: self.keyring.ids(),
            older_keys: self.keyring.export(secret),
        }
    }

    /// Returns random bits that other nodes cannot predict.
    pub fn random(&mut self) -> u128 {
        self.rng.random()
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

    /// Seals a value under the current key. Opening it needs the same `context`.
    ///
    /// # Errors
    ///
    /// Fails if this node lacks the current key.
    pub fn seal(&mut self, context: &[u8], plaintext: &[u8]) -> Result<Sealed, RequestError> {
        Ok(self.keyring.seal(context, plaintext, self.rng.random())?)
    }

    /// Seals all further values under `key`, which is not committed yet. The caller must
    /// [restore](Self::restore) the keyring afterwards.
    pub fn seal_with(&mut self, key: &ClusterKey, store: &Store) {
        self.open_grant(key, store);
        self.keyring.set_current(Some(key.id));
    }

    /// Returns to an earlier result of [`Self::keyring`].
    pub fn restore(&mut self, keyring: Keyring) {
        self.keyring = keyring;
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

        let Some(grant) = find_grant(key, self.me, store) else {
            return;
        };

        let opened = std::iter::once(&self.encryption_key)
            .chain(self.earlier_keys.iter().rev())
            .find_map(|private_key| ClusterSecret::from_grant(key.id, grant, private_key).ok());
        if let Some(secret) = opened {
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

/// Returns the record of the key that seals new values.
pub fn current_key(store: &Store) -> Option<&ClusterKey> {
    match store.get(&Key::CurrentKey)? {
        Value::CurrentKey(id) => store.cluster_key(*id),
        _ => None,
    }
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
