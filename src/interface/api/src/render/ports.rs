//! JSON for `GET /peer/mesh`: the state of the local data plane, with service, task and node names
//! added.

use peer_api_types::{self as api, Mesh, MeshPort, MeshReplica};
use peer_core::view::TaskView;
use peer_mesh::{MeshView, PortView, ReplicaState, ReplicaView};
use peer_model::spec::PortLabel;
use peer_model::tasks::Slot;
use peer_operations::Snapshot;

/// Renders the data plane's state, using `snapshot` to resolve names.
pub fn mesh(view: &MeshView, snapshot: &Snapshot) -> Mesh {
    let owners = snapshot.port_owners();

    let mut ports = Vec::new();
    for port_view in &view.ports {
        let owner = owners.get(&(port_view.protocol, port_view.port)).copied();
        ports.push(port(port_view, owner, snapshot));
    }

    Mesh {
        data_plane: view.plane.to_owned(),
        ports,
    }
}

fn port(port_view: &PortView, owner: Option<&str>, snapshot: &Snapshot) -> MeshPort {
    let label = PortLabel {
        options: port_view.options,
        access: port_view.access.clone(),
    };

    MeshPort {
        port: port_view.port,
        last_port: port_view.last_port,
        protocol: port_view.protocol.to_api().clone(),
        options: label.to_string(),
        path: port_view.path.into(),
        service: owner.unwrap_or_default().to_owned(),
        blocked: port_view.blocked.clone().unwrap_or_default(),
        unmatched: port_view.is_unmatched,
        connections: port_view.totals.connections,
        open: port_view.totals.open,
        retries: port_view.totals.retries,
        failures: port_view.totals.failures,
        sent_bytes: port_view.totals.sent_bytes,
        received_bytes: port_view.totals.received_bytes,
        replicas: port_view
            .replicas
            .iter()
            .map(|view| replica(view, snapshot))
            .collect(),
    }
}

fn replica(replica_view: &ReplicaView, snapshot: &Snapshot) -> MeshReplica {
    let task = snapshot
        .tasks
        .iter()
        .find(|view| view.task.id == replica_view.task);
    let node = snapshot.node(replica_view.node);

    MeshReplica {
        task_id: replica_view.task.to_string(),
        name: task.map(slot_name).unwrap_or_default(),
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

/// Returns `web.1`. For a global service, the node id replaces the slot number.
fn slot_name(view: &TaskView) -> String {
    match view.task.slot {
        Slot::Replica(number) => format!("{}.{number}", view.service_name),
        Slot::Node(node) => format!("{}.{node}", view.service_name),
    }
}
