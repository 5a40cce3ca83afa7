//! Publishing of the members' keys and roles to the transport.

use super::{ClusterState, StoreExt};
use crate::io::Effect;
use crate::outbox::Outbox;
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
    ///
    /// Other nodes' entries do not wait for the disk, so that a node with a failing disk still accepts
    /// new members and refuses replaced keys. This node's entry follows the bans, because it makes
    /// the transport of a new node accept endorsements.
    pub fn publish(&mut self, cluster: &ClusterState, outbox: &mut Outbox) {
        let changed = std::mem::take(&mut self.changed)
            .into_iter()
            .filter(|node| !cluster.members.is_removed(*node));
        let mut entries: BTreeMap<_, _> = changed
            .filter_map(|node| Some((node, cluster.store.roster_entry(node)?)))
            .collect();
        if let Some(own) = entries.remove_entry(&cluster.me()) {
            outbox.push(Effect::Roster([own].into()));
        }
        if !entries.is_empty() {
            outbox.push_now(Effect::Roster(entries));
        }
    }
}
