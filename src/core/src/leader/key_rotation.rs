//! The leader's management of the cluster key: grants, rotation and collection.
//!
//! A rotation has three steps:
//!
//! 1. The leader writes the new key's record. It has a *grant* for every full node, which is the
//!    key encrypted to that node. It also contains all older keys, sealed under the new one.
//! 2. Once a majority of the voters has that record, the leader makes the key current.
//! 3. The leader deletes the records and the grants of the older keys.
//!
//! The *cluster key* encrypts (*seals*) secrets, configs and environments. A rotation is due when a
//! node that may have the key was removed or demoted, or when an operator requests one. A key
//! *excludes* the removed nodes that must never receive it. [`crate::cluster::keys`] has each
//! node's side.
//!
//! # Invariants
//!
//! - No value is sealed under a new key that the loss of a minority could destroy.
//! - A key's record and grants are deleted only if the current key's record contains that key. A
//!   key that it does not contain, for example from an interrupted rotation or from the other side
//!   of a partition, causes another rotation.
//! - A node that any known key excludes gets no grant of a new key.

use crate::cluster::ClusterState;
use crate::cluster::keys::{current_key, grantees, requested_generation};
use crate::outbox::Outbox;
use peer_model::ids::NodeId;
use peer_model::record::{Key, Term, Value};
use peer_model::sealed::KeyId;
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The interval between two attempts to replicate a new key, or to obtain a missing one.
const RETRY_INTERVAL: Duration = Duration::from_millis(400);

/// Manages the cluster key during one term.
pub struct KeyRotation {
    /// True if a record that concerns the keys has changed since the last check.
    has_changes: bool,
    /// The new key, until a majority of the voters has its record.
    pending: Option<PendingKey>,
    /// When to replicate the pending key again, or to request a missing key again.
    retry_at: Option<MonoTime>,
    /// The number of grant requests so far. It selects the next receiver.
    requests: usize,
}

/// A key that was written, but is not current yet.
#[derive(Clone, Copy)]
struct PendingKey {
    id: KeyId,
    /// The sequence number of the key's record in this node's log.
    seq: u64,
}

impl KeyRotation {
    /// Creates the state of a new leader, whose first step checks all keys.
    pub fn new() -> Self {
        Self {
            has_changes: true,
            pending: None,
            retry_at: None,
            requests: 0,
        }
    }

    /// Notes that a record has changed.
    pub fn record_changed(&mut self, key: &Key) {
        self.has_changes |= matches!(
            key,
            Key::Admission(_)
                | Key::NodeSpec(_)
                | Key::RemovedNodes(_)
                | Key::ClusterKey(_)
                | Key::KeyGrant(..)
                | Key::CurrentKey
                | Key::KeyRotation
        );
    }

    /// Notes that a node's liveness has changed. The node may have a key that the leader lacks.
    pub fn liveness_changed(&mut self) {
        self.has_changes = true;
    }

    /// Returns when [`KeyRotation::step`] must next run.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.retry_at
    }

    /// Writes the grants and the keys that are due. Returns true if it wrote records.
    ///
    /// The caller must hold the lease in `term` and must have caught up.
    pub fn step(
        &mut self,
        term: Term,
        cluster: &mut ClusterState,
        outbox: &mut Outbox,
        now: Now,
    ) -> bool {
        let is_retry = self.retry_at.is_some_and(|at| at <= now.mono);
        if is_retry {
            self.retry_at = None;
        }

        // A leader that is being demoted or removed must not have the next key.
        if !cluster.is_full_member(cluster.me()) {
            return false;
        }

        if let Some(key) = self.pending {
            if cluster.is_on_majority(cluster.me(), key.seq) {
                self.make_current(key, term, cluster, now);
                return true;
            }
            if is_retry {
                self.replicate_again(key, cluster, now.mono);
            }
            return is_retry;
        }

        let has_changes = std::mem::take(&mut self.has_changes);
        if !has_changes && !is_retry {
            return false;
        }

        if cluster.is_key_rotation_due() || has_stray_key(cluster) {
            self.start(cluster, now);
            return true;
        }

        if self.retry_at.is_none() {
            self.request_missing_keys(cluster, outbox, now.mono);
        }
        let granted = grant_current_key(cluster, now);
        let deleted = delete_older_keys(cluster, now);
        granted || deleted
    }

    /// Starts a rotation: writes the record of a new key.
    fn start(&mut self, cluster: &mut ClusterState, now: Now) {
        let store = &cluster.store;
        let latest = store
            .cluster_keys()
            .map(|key| key.generation)
            .max()
            .unwrap_or(1);
        let generation = latest.saturating_add(1).max(requested_generation(store));

        let mut excluded: BTreeSet<NodeId> = cluster.removed_full_nodes().collect();
        let mut recipients = BTreeMap::new();
        for node in store.admissions().map(|admission| admission.node) {
            // An earlier leader may have seen a removal that has not arrived here.
            let was_excluded = store.cluster_keys().any(|key| key.excluded.contains(&node));
            if was_excluded {
                excluded.insert(node);
            } else if let Some(public_key) = cluster.grant_recipient(node) {
                recipients.insert(node, public_key);
            }
        }

        let key = cluster.keys.create(generation, &recipients, excluded);
        let id = key.id;
        let change = (Key::ClusterKey(id), Some(Value::ClusterKey(key)));
        cluster.store.write(vec![change], Term::ZERO, now);

        self.pending = Some(PendingKey {
            id,
            seq: cluster.store.own_seq(),
        });
        self.retry_at = Some(now.mono + RETRY_INTERVAL);
    }

    /// Starts anti-entropy with the voters that have not acknowledged the key's record.
    fn replicate_again(&mut self, key: PendingKey, cluster: &mut ClusterState, now: MonoTime) {
        self.retry_at = Some(now + RETRY_INTERVAL);

        let me = cluster.me();
        for &voter in &cluster.lease.voter_set().voters {
            if !cluster.store.peer_has_writes(voter, me, key.seq) {
                cluster.store.start_anti_entropy(voter);
            }
        }
    }

    /// Makes the key seal all new values. A majority of the voters must have its record.
    fn make_current(&mut self, key: PendingKey, term: Term, cluster: &mut ClusterState, now: Now) {
        self.pending = None;
        self.retry_at = None;

        let change = (Key::CurrentKey, Some(Value::CurrentKey(key.id)));
        cluster.store.write(vec![change], term, now);
    }

    /// Requests the keys that this node lacks from one reachable node that has any of them.
    fn request_missing_keys(&mut self, cluster: &ClusterState, outbox: &mut Outbox, now: MonoTime) {
        let holders: Vec<NodeId> = cluster
            .store
            .cluster_keys()
            .filter(|key| !cluster.keys.has_key(key.id))
            .flat_map(|key| grantees(key, &cluster.store))
            .filter(|node| can_grant(*node, cluster))
            .collect();
        if holders.is_empty() {
            return;
        }

        let node = holders[self.requests % holders.len()];
        cluster
            .members
            .send(node, &Message::KeyGrantRequest, outbox);
        self.requests += 1;
        self.retry_at = Some(now + RETRY_INTERVAL);
    }
}

/// Returns true if `node` is another full node that can respond to a grant request now.
fn can_grant(node: NodeId, cluster: &ClusterState) -> bool {
    node != cluster.me() && cluster.is_full_member(node) && cluster.members.is_reachable(node)
}

/// Returns true if this node has a key that the current key's record does not contain.
fn has_stray_key(cluster: &ClusterState) -> bool {
    let Some(current) = current_key(&cluster.store) else {
        return false;
    };

    let is_stray = |id: KeyId| id != current.id && !current.older_ids.contains(&id);
    cluster
        .store
        .cluster_keys()
        .any(|key| is_stray(key.id) && cluster.keys.has_key(key.id))
}

/// Grants the current key to the full nodes that lack it. Returns true if there were any.
fn grant_current_key(cluster: &mut ClusterState, now: Now) -> bool {
    let Some(current) = current_key(&cluster.store).map(|key| key.id) else {
        return false;
    };

    let admissions = cluster.store.admissions();
    let nodes: Vec<NodeId> = admissions.map(|admission| admission.node).collect();
    cluster.grant_key(current, &nodes, now)
}

/// Deletes the records and the grants of the keys that the current key's record contains. Returns
/// true if there were any.
fn delete_older_keys(cluster: &mut ClusterState, now: Now) -> bool {
    let store = &cluster.store;
    let Some(older) = current_key(store).map(|key| &key.older_ids) else {
        return false;
    };

    let records = store
        .cluster_keys()
        .filter(|key| older.contains(&key.id))
        .map(|key| Key::ClusterKey(key.id));
    let grants = store
        .key_grants()
        .filter(|(id, _)| older.contains(id))
        .map(|(id, node)| Key::KeyGrant(id, node));
    let deletions = records.chain(grants).map(|key| (key, None)).collect();

    let written = cluster.store.write(deletions, Term::ZERO, now);
    !written.is_empty()
}
