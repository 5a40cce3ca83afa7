//! JSON for `GET /peer/mesh`: the state of the local data plane, with service, task and node names
//! added.

use crate::Snapshot;
use peer_core::view::{ServiceView, TaskView};
use peer_mesh::{PortView, ReplicaState, ReplicaView, View};
use peer_model::task::Slot;
use serde::Serialize;

/// The response of `GET /peer/mesh`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Mesh {
    /// The name of the data plane in use.
    plane: &'static str,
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
pub fn mesh(view: &View, seen: &Snapshot) -> Mesh {
    Mesh { plane: view.plane, ports: view.ports.iter().map(|of| port(of, seen)).collect() }
}

fn port(of: &PortView, seen: &Snapshot) -> Port {
    let at = (of.protocol, of.port);
    let has = |view: &&ServiceView| view.service.ports.iter().any(|port| (port.protocol, port.published) == at);
    let owner = seen.services.iter().filter(has).find(|view| !view.contested.contains_key(&at));
    Port {
        port: of.port,
        protocol: of.protocol.as_str(),
        options: of.options.to_string(),
        path: of.path,
        service: owner.map(|s| s.service.name.clone()).unwrap_or_default(),
        blocked: of.blocked.clone().unwrap_or_default(),
        connections: of.totals.connections,
        open: of.totals.open,
        retries: of.totals.retries,
        failures: of.totals.failures,
        sent_bytes: of.totals.sent_bytes,
        received_bytes: of.totals.received_bytes,
        replicas: of.replicas.iter().map(|r| replica(r, seen)).collect(),
    }
}

fn replica(of: &ReplicaView, seen: &Snapshot) -> Replica {
    let task = seen.tasks.iter().find(|view| view.task.id == of.task);
    let node = seen.node(of.node);
    let name = |view: &TaskView| match view.task.slot {
        Slot::Replica(number) => format!("{}.{number}", view.service_name),
        Slot::Node(node) => format!("{}.{node}", view.service_name),
    };
    Replica {
        task_id: of.task.to_string(),
        name: task.map(name).unwrap_or_default(),
        node_id: of.node.to_string(),
        hostname: node.and_then(|node| node.fact.as_ref()).map(|fact| fact.hostname.clone()).unwrap_or_default(),
        local: of.local,
        target_port: of.target,
        state: match of.state {
            ReplicaState::Routable => "routable",
            ReplicaState::Draining => "draining",
        },
        open: of.open,
        total: of.total,
        failures: of.failures,
    }
}
