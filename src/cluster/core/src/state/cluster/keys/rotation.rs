//! The leader's changes that replace the cluster key, or that grant it to another node.
//!
//! Only full nodes get a [grant](super) of the key.

use super::current_key;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::RequestError;
use peer_crypto::{ClusterSecret, SealError};
use peer_model::ids::NodeId;
use peer_model::record::{Key, Value};
use peer_model::trust::{Admission, NodeKeys, Role};
use rand::RngExt;

impl ClusterState {
    /// Returns true if the node is a full node and has not been removed.
    pub fn is_full_member(&self, node: NodeId) -> bool {
        self.role(node) == Role::Full && !self.members.is_removed(node)
    }

    /// Returns the keys in `admission`, with the encryption key that the node has now.
    pub fn current_keys(&self, admission: &Admission) -> NodeKeys {
        let description = self.store.description(admission.node);
        let rotated = description.and_then(|description| description.encryption_key);

        NodeKeys {
            encryption: rotated.unwrap_or(admission.keys.encryption),
            ..admission.keys
        }
    }

    /// Returns the changes that replace the cluster key if a full node has replaced its encryption
    /// key. That node's old key then opens no new value. Its admission records the new key.
    pub fn follow_encryption_keys(&mut self) -> Changes {
        let mut changes = Changes::new();
        for admission in self.store.admissions() {
            let keys = self.current_keys(admission);
            if keys == admission.keys || !self.is_full_member(admission.node) {
                continue;
            }

            let updated = Value::Admission(Admission {
                keys,
                ..admission.clone()
            });
            changes.push((Key::Admission(admission.node), Some(updated)));
        }

        if !changes.is_empty() {
            changes.extend(self.rotate_key(None));
        }
        changes
    }

    /// Returns the changes that replace the cluster key. All full members except `departing` get
    /// the new key. This node gets it like the others, when it applies the changes.
    pub fn rotate_key(&mut self, departing: Option<NodeId>) -> Changes {
        let recipients = self
            .store
            .admissions()
            .filter(|admission| self.is_full_member(admission.node))
            .filter(|admission| Some(admission.node) != departing)
            .map(|admission| (admission.node, self.current_keys(admission).encryption))
            .collect();
        let generation = current_key(&self.store).map_or(0, |key| key.generation);
        let secret = ClusterSecret::new(self.keys.rng.random());
        let key = self
            .keys
            .key_record(&secret, generation.saturating_add(1), &recipients);

        // The new record contains these keys, so their own records and grants are not needed.
        let mut changes = Changes::new();
        for old in self.store.cluster_keys() {
            if key.older_ids.contains(&old.id) {
                changes.push((Key::ClusterKey(old.id), None));
            }
        }
        for (id, node) in self.store.key_grants() {
            if key.older_ids.contains(&id) {
                changes.push((Key::KeyGrant(id, node), None));
            }
        }

        changes.push((Key::CurrentKey, Some(Value::CurrentKey(key.id))));
        changes.push((Key::ClusterKey(key.id), Some(Value::ClusterKey(key))));
        changes
    }

    /// Returns the changes that grant the current key to a node that becomes a full member.
    ///
    /// # Errors
    ///
    /// Fails if this node lacks the key, or if the node's encryption key is invalid.
    pub fn grant_current_key(&mut self, admission: &Admission) -> Result<Changes, RequestError> {
        let key = current_key(&self.store).ok_or(SealError::NoKey)?;
        let secret = self.keys.keyring.get(key.id).ok_or(SealError::NoKey)?;
        let Some(grant) = secret.grant(&admission.keys.encryption, &mut self.keys.rng) else {
            let reason = "the node's encryption key is invalid: delete its data directory, and \
                join it again";
            return Err(RequestError::invalid_field("Role", reason));
        };

        let grant_key = Key::KeyGrant(key.id, admission.node);
        Ok(vec![(grant_key, Some(Value::KeyGrant(grant)))])
    }
}
