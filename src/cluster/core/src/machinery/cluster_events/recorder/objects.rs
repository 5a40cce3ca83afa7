//! The events of secrets, configs, networks and API clients.

use super::EventRecorder;
use crate::machinery::cluster_events::ClusterEventKind;
use crate::machinery::cluster_events::builder::EventBuilder;
use crate::state::cluster::ClusterState;
use peer_model::ids::{ObjectId, PublicId};
use peer_model::record::{Hlc, Key};
use peer_model::secrets::ObjectKind;

#[derive(Clone, PartialEq, Eq)]
pub(super) struct ObjectSnapshot {
    id: PublicId,
    name: String,
    version: Hlc,
}

impl EventRecorder {
    pub(super) fn object_events(
        &mut self,
        cluster: &ClusterState,
        kind: ObjectKind,
        id: ObjectId,
    ) -> Vec<EventBuilder> {
        let event = |action, object: &ObjectSnapshot| {
            EventBuilder::new(kind.into(), action, object.id).with("name", &object.name)
        };

        let Some(object) = cluster.store.object(kind, id) else {
            return match self.objects.remove(&(kind, id)) {
                Some(old) => vec![event("remove", &old)],
                None => Vec::new(),
            };
        };
        let current = ObjectSnapshot {
            id: object.public_id(),
            name: object.name.clone(),
            version: cluster
                .store
                .index(&Key::Object(kind, id))
                .unwrap_or_default(),
        };

        match self.objects.insert((kind, id), current.clone()) {
            None => vec![event("create", &current)],
            Some(old) if old == current => Vec::new(),
            // This node has not seen the removal that came before a new creation.
            Some(old) if old.id != current.id => {
                vec![event("remove", &old), event("create", &current)]
            }
            Some(_) => vec![event("update", &current)],
        }
    }
}

/// Returns the event for the latest change of an API client's certificates.
pub(super) fn client_events(cluster: &ClusterState, name: &str) -> Vec<EventBuilder> {
    let Some(client) = cluster.store.api_client(name) else {
        return Vec::new();
    };

    let action = if client.credentials().next().is_none() {
        "revoke"
    } else {
        "issue"
    };
    vec![EventBuilder::new(ClusterEventKind::Client, action, name).with("name", name)]
}
