//! JSON for `GET /peer/mesh`: the state of the local data plane, with service, task and node names
//! added.

use crate::Snapshot;
use peer_api_types::{self as api, Mesh, MeshPort, MeshReplica};
use peer_core::view::{ServiceView, TaskView};
use peer_mesh::{MeshView, PortView, ReplicaState, ReplicaView};
use peer_model::task::Slot;

/// Renders the data plane's state, using `snapshot` to resolve names.
pub fn mesh(view: &MeshView, snapshot: &Snapshot) -> Mesh {
    Mesh {
        data_plane: view.plane.to_owned(),
        ports: view.ports.iter().map(|port_view| port(port_view, snapshot)).collect(),
    }
}

fn port(port_view: &PortView, snapshot: &Snapshot) -> MeshPort {
    let port_key = (port_view.protocol, port_view.port);
    let publishes_port =
        |view: &&ServiceView| view.service.ports.iter().any(|port| (port.protocol, port.published) == port_key);
    let owner =
        snapshot.services.iter().filter(publishes_port).find(|view| !view.port_conflicts.contains_key(&port_key));
    MeshPort {
        port: port_view.port,
        protocol: port_view.protocol.to_api().clone(),
        options: port_view.options.to_string(),
        path: port_view.path.into(),
        service: owner.map(|s| s.service.name.clone()).unwrap_or_default(),
        blocked: port_view.blocked.clone().unwrap_or_default(),
        connections: port_view.totals.connections,
        open: port_view.totals.open,
        retries: port_view.totals.retries,
        failures: port_view.totals.failures,
        sent_bytes: port_view.totals.sent_bytes,
        received_bytes: port_view.totals.received_bytes,
        replicas: port_view.replicas.iter().map(|r| replica(r, snapshot)).collect(),
    }
}

fn replica(replica_view: &ReplicaView, snapshot: &Snapshot) -> MeshReplica {
    let task = snapshot.tasks.iter().find(|view| view.task.id == replica_view.task);
    let node = snapshot.node(replica_view.node);
    let name = |view: &TaskView| match view.task.slot {
        Slot::Replica(number) => format!("{}.{number}", view.service_name),
        Slot::Node(node) => format!("{}.{node}", view.service_name),
    };
    MeshReplica {
        task_id: replica_view.task.to_string(),
        name: task.map(name).unwrap_or_default(),
        node_id: replica_view.node.to_string(),
        hostname: node
            .and_then(|node| node.description.as_ref())
            .map(|description| description.hostname.clone())
            .unwrap_or_default(),
        local: replica_view.local,
        target_port: replica_view.target,
        state: match replica_view.state {
            ReplicaState::Routable => api::ReplicaState::Routable,
            ReplicaState::Draining => api::ReplicaState::Draining,
        },
        open: replica_view.open,
        total: replica_view.total,
        failures: replica_view.failures,
    }
}
