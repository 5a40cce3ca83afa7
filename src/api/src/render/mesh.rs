//! JSON for `GET /peer/mesh`: the state of the local data plane, with service, task and node names
//! added.

use crate::Snapshot;
use peer_core::view::{ServiceView, TaskView};
use peer_mesh::{MeshView, PortView, ReplicaState, ReplicaView};
use peer_model::task::Slot;
use serde::Serialize;

/// The response of `GET /peer/mesh`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Mesh {
    /// The name of the data plane in use.
    data_plane: &'static str,
    ports: Vec<Port>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Port {
    port: u16,
    protocol: &'static str,
    options: String,
    /// `kernel` or `userspace`. The kernel path counts only open connections.
    path: &'static str,
    service: String,
    /// Why the port could not be opened on this node. Empty if it is open.
    blocked: String,
    connections: u64,
    open: u64,
    retries: u64,
    failures: u64,
    sent_bytes: u64,
    received_bytes: u64,
    replicas: Vec<Replica>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Replica {
    #[serde(rename = "TaskID")]
    task_id: String,
    name: String,
    #[serde(rename = "NodeID")]
    node_id: String,
    hostname: String,
    local: bool,
    target_port: u16,
    state: &'static str,
    open: u64,
    total: u64,
    failures: u64,
}

/// Renders the data plane's state, using `snapshot` to resolve names.
pub fn mesh(view: &MeshView, snapshot: &Snapshot) -> Mesh {
    Mesh { data_plane: view.plane, ports: view.ports.iter().map(|port_view| port(port_view, snapshot)).collect() }
}

fn port(port_view: &PortView, snapshot: &Snapshot) -> Port {
    let port_key = (port_view.protocol, port_view.port);
    let publishes_port =
        |view: &&ServiceView| view.service.ports.iter().any(|port| (port.protocol, port.published) == port_key);
    let owner =
        snapshot.services.iter().filter(publishes_port).find(|view| !view.port_conflicts.contains_key(&port_key));
    Port {
        port: port_view.port,
        protocol: port_view.protocol.as_str(),
        options: port_view.options.to_string(),
        path: port_view.path,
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

fn replica(replica_view: &ReplicaView, snapshot: &Snapshot) -> Replica {
    let task = snapshot.tasks.iter().find(|view| view.task.id == replica_view.task);
    let node = snapshot.node(replica_view.node);
    let name = |view: &TaskView| match view.task.slot {
        Slot::Replica(number) => format!("{}.{number}", view.service_name),
        Slot::Node(node) => format!("{}.{node}", view.service_name),
    };
    Replica {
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
            ReplicaState::Routable => "routable",
            ReplicaState::Draining => "draining",
        },
        open: replica_view.open,
        total: replica_view.total,
        failures: replica_view.failures,
    }
}
