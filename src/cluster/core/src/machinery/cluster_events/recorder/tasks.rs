//! The events of tasks.

use super::{DESIRED, EventRecorder, STATE, hostname_or_empty};
use crate::machinery::cluster_events::builder::EventBuilder;
use crate::machinery::cluster_events::{ClusterEventKind, change_id};
use crate::state::cluster::ClusterState;
use peer_model::ids::{NodeId, PublicId, ServiceId, TaskId};
use peer_model::record::RevisionId;
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase};

#[derive(Clone, PartialEq, Eq)]
pub(super) struct TaskSnapshot {
    pub(super) service: ServiceId,
    service_public_id: PublicId,
    revision: RevisionId,
    slot: Slot,
    node: Option<NodeId>,
    desired: DesiredState,
    phase: TaskPhase,
    attempt: u32,
}

impl EventRecorder {
    pub(super) fn task_events(&mut self, cluster: &ClusterState, id: TaskId) -> Vec<EventBuilder> {
        let old = self.tasks.remove(&id);
        let old = old.as_ref();
        let Some(task) = cluster.store.task(id) else {
            return match old {
                Some(old) => vec![task_event(cluster, "remove", id, old)],
                None => Vec::new(),
            };
        };

        let current = TaskSnapshot::of(cluster, task, old);
        self.tasks.insert(id, current.clone());
        if old == Some(&current) {
            return Vec::new();
        }

        let action = if old.is_some() { "update" } else { "create" };
        let mut event = task_event(cluster, action, id, &current)
            .with_change(
                DESIRED,
                old.map(|old| old.desired.as_str()),
                Some(current.desired.as_str()),
            )
            .with_change(
                STATE,
                old.map(|old| old.phase.as_str()),
                Some(current.phase.as_str()),
            )
            .with("message", &task.message);
        if let Some(status) = cluster.store.status(id) {
            event = event.with("error", &status.error);
            if status.phase >= TaskPhase::Complete
                && let Some(code) = status.exit_code
            {
                event = event.with("exitCode", code);
            }
        }
        vec![event]
    }
}

impl TaskSnapshot {
    pub(super) fn of(cluster: &ClusterState, task: &Task, old: Option<&Self>) -> Self {
        let store = &cluster.store;

        // The id must not change when the revision of a removed service is deleted.
        let service_public_id = match old {
            Some(old) if store.revision(task.service, task.revision).is_none() => {
                old.service_public_id
            }
            _ => store.public_service_id(task),
        };

        let status = store.status(task.id);
        Self {
            service: task.service,
            service_public_id,
            revision: task.revision,
            slot: task.slot,
            node: task.node,
            desired: task.desired,
            phase: status.map_or(TaskPhase::Pending, |status| status.phase),
            attempt: status.map_or(0, |status| status.attempt),
        }
    }
}

fn task_event(
    cluster: &ClusterState,
    action: &'static str,
    id: TaskId,
    task: &TaskSnapshot,
) -> EventBuilder {
    let node_id = task.node.map(|node| node.to_string()).unwrap_or_default();
    let node_name = task
        .node
        .map(|node| hostname_or_empty(cluster, node))
        .unwrap_or_default();

    let event = EventBuilder::new(ClusterEventKind::Task, action, id)
        .with("com.docker.swarm.node.id", node_id)
        .with("node.name", node_name)
        .with("attempt", task.attempt)
        .with("change", change_id(task.revision));
    with_service_attributes(event, cluster, task)
}

/// Sets the attributes of a task's event that depend on its service or revision.
pub(super) fn with_service_attributes(
    event: EventBuilder,
    cluster: &ClusterState,
    task: &TaskSnapshot,
) -> EventBuilder {
    let spec = cluster.specs.get(task.revision);
    let image = spec.map_or("", |spec| &spec.task.container.image);
    let service = cluster
        .specs
        .service_name(task.service, task.revision, &cluster.store)
        .unwrap_or_default();
    let name = match task.slot {
        Slot::Replica(slot) => format!("{service}.{slot}"),
        Slot::Node(node) => format!("{service}.{}", hostname_or_empty(cluster, node)),
    };

    event
        .with("name", name)
        .with("com.docker.swarm.service.id", task.service_public_id)
        .with("com.docker.swarm.service.name", service)
        .with("image", image)
}
