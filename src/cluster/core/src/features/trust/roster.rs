//! Publisher of the *roster*: the members' keys and roles, by which the transport authenticates
//! connections.
//!
//! A node is *endorsed* if the leader that admitted it has signed its key. The transport can then
//! accept it before its admission record has arrived.
//!
//! Invariant: the transport receives this node's own entry only after all earlier bans. Once it has
//! that entry, the transport starts to accept endorsed nodes that are not in the roster. A removed
//! node is still endorsed, so only its ban keeps it out.

use crate::state::cluster::ClusterState;
use crate::state::io::Effect;
use crate::state::outbox::Outbox;
use peer_model::ids::NodeId;
use peer_model::record::Key;
use std::collections::{BTreeMap, BTreeSet};

/// Collects the nodes whose roster entries may have changed.
#[derive(Default)]
pub struct RosterPublisher {
    changed: BTreeSet<NodeId>,
}

impl RosterPublisher {
    /// Notes that a record has changed.
    pub fn record_changed(&mut self, key: &Key) {
        if let Key::Admission(node) | Key::NodeDescription(node) = key {
            self.changed.insert(*node);
        }
    }

    /// Emits the changed entries. Call it after the bans for the same records have been queued.
    pub fn publish(&mut self, cluster: &ClusterState, outbox: &mut Outbox) {
        let mut entries = BTreeMap::new();
        for node in std::mem::take(&mut self.changed) {
            if !cluster.members.is_removed(node)
                && let Some(entry) = cluster.store.roster_entry(node)
            {
                entries.insert(node, entry);
            }
        }

        // The bans wait for the disk, so this node's entry must wait too.
        if let Some(own) = entries.remove_entry(&cluster.me()) {
            outbox.push(Effect::Roster([own].into()));
        }

        // The other entries do not wait, so that a node with a failing disk still accepts new
        // members and refuses replaced keys.
        if !entries.is_empty() {
            outbox.push_now(Effect::Roster(entries));
        }
    }
}
