//! The events of services.

use super::{EventRecorder, IMAGE, REPLICAS, hostname_or_empty};
use crate::machinery::cluster_events::builder::EventBuilder;
use crate::machinery::cluster_events::{ClusterEventKind, change_id};
use crate::state::cluster::ClusterState;
use peer_model::ids::{PublicId, ServiceId};
use peer_model::record::RevisionId;
use peer_model::spec::Mode;

#[derive(Clone, PartialEq, Eq)]
pub(super) struct ServiceSnapshot {
    id: PublicId,
    name: String,
    current: RevisionId,
    replicas: Option<u32>,
    image: String,
}

impl EventRecorder {
    pub(super) fn service_events(
        &mut self,
        cluster: &ClusterState,
        id: ServiceId,
    ) -> Vec<EventBuilder> {
        let Some(service) = cluster.store.service(id) else {
            self.rollouts.remove(&id);
            return match self.services.remove(&id) {
                Some(old) => vec![service_removal(&old)],
                None => Vec::new(),
            };
        };

        // The job of a hook or a command is internal. Only its runs and its tasks have events.
        if service.owner.is_some() {
            return Vec::new();
        }

        // If the revision is not parsed yet, its own change triggers this function again.
        let Some(spec) = cluster.specs.get(service.current) else {
            return Vec::new();
        };
        let current = ServiceSnapshot {
            id: service.public_id(),
            name: service.name.clone(),
            current: service.current,
            replicas: match spec.mode {
                Mode::Replicated(count) => Some(count),
                Mode::ReplicatedJob { total, .. } => Some(total),
                Mode::Global | Mode::GlobalJob => None,
            },
            image: spec.task.container.image.clone(),
        };

        match self.services.insert(id, current.clone()) {
            None => vec![service_event(cluster, "create", &current)],
            Some(old) if old == current => Vec::new(),
            // This node has not seen the removal that came before a new creation.
            Some(old) if old.id != current.id => {
                vec![
                    service_removal(&old),
                    service_event(cluster, "create", &current),
                ]
            }
            Some(old) => {
                let update = service_event(cluster, "update", &current)
                    .with_change(REPLICAS, old.replicas, current.replicas)
                    .with_change(IMAGE, Some(old.image), Some(current.image));
                vec![update]
            }
        }
    }
}

fn service_event(
    cluster: &ClusterState,
    action: &'static str,
    service: &ServiceSnapshot,
) -> EventBuilder {
    EventBuilder::new(ClusterEventKind::Service, action, service.id)
        .with("name", &service.name)
        .with("change", change_id(service.current))
        .with("by", hostname_or_empty(cluster, service.current.author))
}

fn service_removal(service: &ServiceSnapshot) -> EventBuilder {
    EventBuilder::new(ClusterEventKind::Service, "remove", service.id).with("name", &service.name)
}
