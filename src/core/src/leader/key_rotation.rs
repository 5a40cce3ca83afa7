//! The leader's management of the cluster key: grants, rotation and collection.
//!
//! A rotation has two steps. The leader writes the new key's record, which has a grant for every
//! full node. Once a majority of the voters has that record, the leader makes the key current. No
//! value is therefore sealed under a key that the loss of a minority could destroy.
//!
//! Invariant: a key's record and grants are deleted only if the current key's record contains that
//! key. A key that it does not contain, for example from an interrupted rotation or from the other
//! side of a partition, causes another rotation.

use crate::cluster::ClusterState;
use crate::cluster::keys::{current_key, grantees, requested_generation};
use crate::outbox::Outbox;
use peer_model::ids::NodeId;
use peer_model::record::{Key, Term, Value};
use peer_model::sealed::KeyId;
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::Message;
use std::collections::BTreeSet;
use std::time::Duration;

/// The interval between two attempts to replicate a new key, or to obtain a missing one.
const RETRY_INTERVAL: Duration = Duration::from_millis(400);

/// Manages the cluster key during one term.
pub struct KeyRotation {
    /// True if a record that concerns the keys has changed since the last check.
    has_changes: bool,
    /// The new key and the sequence number of its record, until a majority has that record.
    pending: Option<(KeyId, u64)>,
    retry_at: Option<MonoTime>,
    /// The number of grant requests so far. It selects the next receiver.
    requests: usize,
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
        let is_retry = self.retry_at.take_if(|at| *at <= now.mono).is_some();
        // A leader that is being demoted or removed must not know the next key.
        if !cluster.is_full_member(cluster.me()) {
            return false;
        }
        if let Some((id, seq)) = self.pending {
            if cluster.is_on_majority(cluster.me(), seq) {
                (self.pending, self.retry_at) = (None, None);
                cluster.store.write(
                    vec![(Key::CurrentKey, Some(Value::CurrentKey(id)))],
                    term,
                    now,
                );
                return true;
            }
            if is_retry {
                self.retry_at = Some(now.mono + RETRY_INTERVAL);
                let (me, voters) = (cluster.me(), cluster.lease.voter_set().voters.clone());
                let lagging: Vec<_> = voters
                    .into_iter()
                    .filter(|v| !cluster.store.peer_has_writes(*v, me, seq))
                    .collect();
                lagging
                    .into_iter()
                    .for_each(|voter| cluster.store.start_anti_entropy(voter));
            }
            return is_retry;
        }
        if !std::mem::take(&mut self.has_changes) && !is_retry {
            return false;
        }
        if cluster.is_key_rotation_due() || has_stray_key(cluster) {
            self.start(cluster, now);
            return true;
        }
        if self.retry_at.is_none() {
            self.request_missing_keys(cluster, outbox, now.mono);
        }
        let Some(current) = current_key(&cluster.store).map(|key| key.id) else {
            return false;
        };
        let nodes: Vec<NodeId> = cluster
            .store
            .admissions()
            .map(|admission| admission.node)
            .collect();
        cluster.grant_key(current, &nodes, now) | delete_older_keys(cluster, now)
    }

    /// Writes the record of a new key.
    fn start(&mut self, cluster: &mut ClusterState, now: Now) {
        let store = &cluster.store;
        let latest = store
            .cluster_keys()
            .map(|key| key.generation)
            .max()
            .unwrap_or(1);
        let generation = latest.saturating_add(1).max(requested_generation(store));
        // An earlier leader may have seen a removal that has not arrived here.
        let was_excluded =
            |node: &NodeId| store.cluster_keys().any(|key| key.excluded.contains(node));
        let (mut excluded, others): (BTreeSet<NodeId>, BTreeSet<NodeId>) = store
            .admissions()
            .map(|admission| admission.node)
            .partition(was_excluded);
        excluded.extend(cluster.removed_full_nodes());
        let recipients = others
            .into_iter()
            .filter_map(|node| Some((node, cluster.grant_recipient(node)?)))
            .collect();
        let key = cluster.keys.create(generation, &recipients, excluded);
        let id = key.id;
        cluster.store.write(
            vec![(Key::ClusterKey(id), Some(Value::ClusterKey(key)))],
            Term::ZERO,
            now,
        );
        (self.pending, self.retry_at) = (
            Some((id, cluster.store.own_seq())),
            Some(now.mono + RETRY_INTERVAL),
        );
    }

    /// Requests the keys that this node lacks from one reachable node that has any of them.
    fn request_missing_keys(&mut self, cluster: &ClusterState, outbox: &mut Outbox, now: MonoTime) {
        let missing = cluster
            .store
            .cluster_keys()
            .filter(|key| cluster.keys.keyring().get(key.id).is_none());
        let can_grant = |node: &NodeId| {
            *node != cluster.me()
                && cluster.is_full_member(*node)
                && cluster.members.is_reachable(*node)
        };
        let nodes: Vec<NodeId> = missing
            .flat_map(|key| grantees(key, &cluster.store))
            .filter(can_grant)
            .collect();
        if let Some(node) = self
            .requests
            .checked_rem(nodes.len())
            .map(|index| nodes[index])
        {
            cluster
                .members
                .send(node, &Message::KeyGrantRequest, outbox);
            self.requests += 1;
            self.retry_at = Some(now + RETRY_INTERVAL);
        }
    }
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
        .any(|key| is_stray(key.id) && cluster.keys.keyring().get(key.id).is_some())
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
    !cluster.store.write(deletions, Term::ZERO, now).is_empty()
}
