//! Garbage collection of the records of nodes that were removed, or that come from a restored
//! backup.
//!
//! A removed node stays banned forever. Its id is in a [`Value::RemovedNodes`] list before its
//! removal record is deleted, and a list is deleted only after its ids are in another list. Both
//! steps are one entry of the command log, so a node that has the deletion also has the id.
//!
//! The *removal record* is the node's `NodeSpec`. A *sweep* is one pass of the collection. It
//! gathers the records to delete in `Garbage::keys`, and the ids to list in
//! `Garbage::removed_nodes`.

use super::{Garbage, is_recent};
use crate::state::cluster::ClusterState;
use crate::wiring::leader::former_nodes::is_inheritable;
use peer_model::ids::NodeId;
use peer_model::record::{Key, Value, WriteId};
use peer_model::tasks::{Slot, Task};
use peer_model::time::Now;
use peer_store::Store;
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::time::Duration;

/// A list of removed nodes with this many ids is not extended. This bounds the size of each write.
const FULL_LIST_LEN: usize = 1_024;

impl Garbage {
    /// Finds the records of the nodes that were removed more than `retention` ago.
    pub(super) fn find_in_removed_nodes(
        &mut self,
        cluster: &ClusterState,
        retention: Duration,
        now: Now,
    ) {
        let store = &cluster.store;
        let listed = LazyCell::new(|| listed_removed_nodes(store));
        let with_volume = LazyCell::new(|| nodes_with_volume_or_hold(store));

        for node in cluster.members.removed() {
            if is_recently_removed(node, store, retention, now) {
                continue;
            }

            for task in store.tasks_on(node) {
                if is_obsolete_task(task, node, store) {
                    self.add_existing([Key::Task(task.id), Key::TaskStatus(task.id)], store);
                }
            }

            let keys = node_keys(node);
            if keys.iter().all(|key| store.get(key).is_none()) {
                continue;
            }

            // The node's records stay while a task, a volume or the voter set refers to the node.
            let is_referenced = store.tasks_on(node).next().is_some()
                || with_volume.contains(&node)
                || cluster.lease.voter_set().voters.contains(&node);
            if is_referenced {
                continue;
            }

            // The new list of removed nodes is full, so this node waits for the next sweep.
            if self.removed_nodes.len() >= FULL_LIST_LEN {
                continue;
            }

            if !listed.contains(&node) {
                self.removed_nodes.insert(node);
            }
            self.add_existing(keys, store);
        }
    }

    /// Returns the write of a new list with `self.removed_nodes` and the ids of all lists that are
    /// not full. Marks those lists for deletion.
    pub(super) fn merge_removed_node_lists(
        &mut self,
        cluster: &mut ClusterState,
        now: Now,
    ) -> (Key, Option<Value>) {
        let mut nodes = std::mem::take(&mut self.removed_nodes);
        for (id, listed) in cluster.store.removed_nodes() {
            if listed.len() < FULL_LIST_LEN {
                nodes.extend(listed);
                self.keys.insert(Key::RemovedNodes(id));
            }
        }

        let id = WriteId {
            hlc: cluster.store.next_version(now),
            author: cluster.me(),
        };
        (Key::RemovedNodes(id), Some(Value::RemovedNodes(nodes)))
    }

    /// Finds the nodes from a restored backup whose labels and name no new node can inherit any
    /// more, and that no volume is bound to.
    pub(super) fn find_former_nodes(&mut self, store: &Store, now: Now) {
        let with_volume = LazyCell::new(|| {
            store
                .volumes()
                .map(|binding| binding.node)
                .collect::<BTreeSet<_>>()
        });

        for (id, node) in store.former_nodes() {
            if !is_inheritable(node, store, now) && !with_volume.contains(&id) {
                self.keys.insert(Key::FormerNode(id));
            }
        }
    }
}

/// Returns true if the node's removal record exists and is younger than `retention`.
fn is_recently_removed(node: NodeId, store: &Store, retention: Duration, now: Now) -> bool {
    let Some(removal) = store.record(&Key::NodeSpec(node)) else {
        return false;
    };

    is_recent(removal.stamp.hlc, retention, now)
}

/// Returns true for a task on the removed `node` that the orchestrator would never delete.
fn is_obsolete_task(task: &Task, node: NodeId, store: &Store) -> bool {
    // Without a description, the orchestrator cannot detect that the task's node was removed.
    if store.description(node).is_none() {
        return true;
    }

    // A global service has one slot for each node. That slot's history ends with the node.
    let has_ended = !task.desired.is_live() || task.is_finished(store.status_of(task));
    has_ended && task.slot == Slot::Node(node)
}

/// Returns the keys of the records that describe a node.
fn node_keys(node: NodeId) -> [Key; 6] {
    [
        Key::NodeSpec(node),
        Key::NodeDescription(node),
        Key::NodeName(node),
        Key::Attachments(node),
        Key::DiskPressure(node),
        Key::Admission(node),
    ]
}

/// Returns the ids in all lists of removed nodes.
fn listed_removed_nodes(store: &Store) -> BTreeSet<NodeId> {
    store
        .removed_nodes()
        .flat_map(|(_, ids)| ids)
        .copied()
        .collect()
}

/// Returns the nodes that have a volume's data, or that hold a volume while it is copied.
fn nodes_with_volume_or_hold(store: &Store) -> BTreeSet<NodeId> {
    let mut nodes = BTreeSet::new();
    for binding in store.volumes() {
        nodes.insert(binding.node);
        if let Some(hold) = binding.hold {
            nodes.insert(hold.node);
        }
    }
    nodes
}
