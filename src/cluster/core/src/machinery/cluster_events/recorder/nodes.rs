//! The events of nodes.

use super::{AVAILABILITY, DISK_PRESSURE, EventRecorder, ROLE, STATE};
use crate::machinery::cluster_events::ClusterEventKind;
use crate::machinery::cluster_events::builder::EventBuilder;
use crate::state::cluster::ClusterState;
use peer_model::ids::NodeId;
use peer_model::nodes::{Availability, EngineState, Liveness, NodeDescription};
use std::collections::BTreeMap;

#[derive(Clone, PartialEq, Eq)]
pub(super) struct NodeSnapshot {
    name: String,
    availability: Availability,
    /// The role, under Docker's name.
    role: &'static str,
    /// `None` while the node has only been down or unknown since this agent started.
    state: Option<&'static str>,
    has_disk_pressure: bool,
    labels: BTreeMap<String, String>,
}

impl EventRecorder {
    /// Updates the node's snapshot, and returns the event for its change, if any.
    pub(super) fn node_events(&mut self, cluster: &ClusterState, id: NodeId) -> Vec<EventBuilder> {
        let event = |action, name: &str| {
            EventBuilder::new(ClusterEventKind::Node, action, id).with("name", name)
        };

        let old = self.nodes.remove(&id);
        let old_state = old.as_ref().and_then(|old| old.state);
        let Some(current) = NodeSnapshot::of(cluster, id, old_state) else {
            return match old {
                Some(old) => vec![event("remove", &old.name)],
                None => Vec::new(),
            };
        };
        self.nodes.insert(id, current.clone());

        let Some(mut old) = old else {
            return vec![event("create", &current.name)];
        };

        // The first known state of a node is no change.
        old.state = old.state.or(current.state);
        if current == old {
            return Vec::new();
        }

        let update = event("update", &current.name)
            .with_change(
                AVAILABILITY,
                Some(old.availability.as_str()),
                Some(current.availability.as_str()),
            )
            .with_change(ROLE, Some(old.role), Some(current.role))
            .with_change(STATE, old.state, current.state)
            .with_change(
                DISK_PRESSURE,
                Some(old.has_disk_pressure),
                Some(current.has_disk_pressure),
            );
        vec![update]
    }
}

impl NodeSnapshot {
    /// Returns a node's snapshot, or `None` if the node was removed or has no description.
    pub(super) fn of(
        cluster: &ClusterState,
        id: NodeId,
        old_state: Option<&'static str>,
    ) -> Option<Self> {
        let spec = cluster.store.node_spec(id);
        if cluster.members.is_removed(id) || spec.removed {
            return None;
        }

        let description = cluster.store.description(id)?;
        Some(Self {
            name: description.hostname.clone(),
            availability: spec.availability,
            role: if cluster.is_worker(id) {
                "worker"
            } else {
                "manager"
            },
            state: reported_state(cluster, description, old_state),
            has_disk_pressure: cluster.disk_pressure(id).is_some(),
            labels: spec.labels,
        })
    }
}

/// Returns the state for a node's snapshot. It hides the states that only a restart causes.
fn reported_state(
    cluster: &ClusterState,
    description: &NodeDescription,
    old: Option<&'static str>,
) -> Option<&'static str> {
    let state = node_state(cluster, description);
    match (old, state) {
        // After this agent starts, existing nodes first appear as down or unknown.
        (None, "down" | "unknown") => None,
        // The node's agent has restarted, and has not queried its engine yet.
        (Some(old), "unknown") if description.engine == EngineState::Unknown => Some(old),
        _ => Some(state),
    }
}

/// Returns the node's state as Docker's API names it.
fn node_state(cluster: &ClusterState, description: &NodeDescription) -> &'static str {
    match cluster.members.liveness(description.id) {
        Liveness::Down => "down",
        Liveness::Away => "disconnected",
        Liveness::Alive | Liveness::Suspect => match description.engine {
            EngineState::Ready => "ready",
            EngineState::Unknown | EngineState::Unreachable(_) => "unknown",
        },
    }
}
