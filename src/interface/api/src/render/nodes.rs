//! Docker's `Node` object. Every full node is reported as a manager.
//!
//! A node's *description* is what it reports about itself, and is absent until its first report
//! arrives.

use super::{tls_info, version};
use peer_api_types::{
    self as api, EngineDescription, GenericResource, ManagerStatus, Node, NodeRole, NodeSpec,
    NodeState, NodeStatus, PeerNodeStatus, Platform, Reachability, Resources,
};
use peer_core::view::NodeView;
use peer_model::nodes::generic_resources;
use peer_model::nodes::{EngineState, Liveness, NodeDescription};
use peer_model::trust::Role;
use std::collections::BTreeMap;

/// Renders a node. `trust_root` is the CA certificate as PEM.
pub fn node(view: &NodeView, trust_root: &str) -> Node {
    let description = view.description.as_ref();
    let joined = description
        .map(|description| description.joined)
        .unwrap_or_default();

    Node {
        id: view.id.to_string(),
        version: version(view.index),
        created_at: joined.rfc3339(),
        // The index is a hybrid logical clock, so it contains the time of the last change.
        updated_at: view.index.wall().max(joined).rfc3339(),
        spec: NodeSpec {
            name: view.name.clone(),
            labels: view.spec.labels.clone(),
            role: role(view.role),
            availability: view.spec.availability.to_api().clone(),
            ..NodeSpec::default()
        },
        description: render_description(description, trust_root),
        status: status(view),
        manager_status: manager_status(view),
        peer_status: Some(peer_status(view)),
        ..Node::default()
    }
}

/// Returns the status that Swarm reports for a manager, or `None` for a worker.
fn manager_status(view: &NodeView) -> Option<ManagerStatus> {
    if view.role != Role::Full {
        return None;
    }

    // Alive or suspect: a node that has only missed a probe still counts as reachable.
    let reachability = if view.liveness <= Liveness::Suspect {
        Reachability::Reachable
    } else {
        Reachability::Unreachable
    };
    let addr = view
        .description
        .as_ref()
        .map(|description| description.addr.to_string());
    Some(ManagerStatus {
        leader: view.is_leader,
        reachability,
        addr: addr.unwrap_or_default(),
    })
}

/// Renders the fields that Docker's node does not have.
fn peer_status(view: &NodeView) -> PeerNodeStatus {
    let description = view.description.as_ref();

    PeerNodeStatus {
        liveness: liveness(view.liveness),
        voter: view.is_voter,
        is_self: view.is_self,
        agent_version: description
            .map(|description| description.agent_version.clone())
            .unwrap_or_default(),
        blocked_ports: description
            .map(|description| description.blocked_ports.clone())
            .unwrap_or_default(),
        admission: admission(view),
        disk_pressure: view.disk_pressure.map(|space| api::DiskPressure {
            available_bytes: space.available_bytes,
            total_bytes: space.total_bytes,
            required_bytes: space.required_bytes(),
        }),
    }
}

/// Renders how the node was admitted, with its current key.
fn admission(view: &NodeView) -> Option<api::NodeAdmission> {
    let admission = view.admission.as_ref()?;
    let key = view
        .description
        .as_ref()
        .map_or(admission.keys.signing, |description| {
            description.signing_key
        });

    Some(api::NodeAdmission {
        admitted_at: admission.admitted.rfc3339(),
        admitted_by: admission.admitted_by.to_string(),
        token: admission.token.map(|id| id.to_string()).unwrap_or_default(),
        source: admission
            .source
            .map(|ip| ip.to_canonical().to_string())
            .unwrap_or_default(),
        public_key: key.to_string(),
    })
}

/// Renders a node's description. If none has arrived yet, every field is present and empty.
fn render_description(
    description: Option<&NodeDescription>,
    trust_root: &str,
) -> api::NodeDescription {
    let text = |field: fn(&NodeDescription) -> &String| {
        description.map(field).cloned().unwrap_or_default()
    };
    let engine_labels = description
        .map(|node| node.engine_labels.clone())
        .unwrap_or_default();

    api::NodeDescription {
        hostname: text(|node| &node.hostname),
        platform: Platform {
            architecture: Some(text(|node| &node.arch)),
            os: Some(text(|node| &node.os)),
            ..Platform::default()
        },
        resources: Resources {
            nano_cpus: Some(description.map_or(0, |node| node.nano_cpus)),
            memory_bytes: Some(description.map_or(0, |node| node.memory_bytes)),
            generic_resources: Some(generic_resources(&engine_labels))
                .filter(|list| !list.is_empty()),
            ..Resources::default()
        },
        engine: EngineDescription {
            engine_version: text(|node| &node.engine_version),
            labels: api::omit_empty(engine_labels),
            plugins: Some(Vec::new()),
        },
        tls_info: Some(tls_info(trust_root)),
        ..api::NodeDescription::default()
    }
}

/// Returns one entry for each named resource, and a count for each other resource kind.
fn generic_resources(labels: &BTreeMap<String, String>) -> Vec<GenericResource> {
    let names = labels
        .get(generic_resources::RESOURCE_NAMES_LABEL)
        .map(|text| generic_resources::parse_names(text))
        .unwrap_or_default();

    let mut resources = Vec::new();
    for (kind, names) in &names {
        for name in names {
            resources.push(GenericResource::named(kind, name));
        }
    }
    for (kind, count) in generic_resources::from_engine_labels(labels) {
        if !names.contains_key(&kind) {
            resources.push(GenericResource::discrete(kind, count));
        }
    }
    resources
}

/// Converts a role to the API's type.
pub fn role(role: Role) -> NodeRole {
    match role {
        Role::Full => NodeRole::Manager,
        Role::Worker => NodeRole::Worker,
    }
}

/// Converts a liveness state to the API's type.
pub fn liveness(liveness: Liveness) -> api::Liveness {
    match liveness {
        Liveness::Alive => api::Liveness::Alive,
        Liveness::Suspect => api::Liveness::Suspect,
        Liveness::Away => api::Liveness::Away,
        Liveness::Down => api::Liveness::Down,
    }
}

/// Returns Docker's node state. The docker CLI counts tasks on all nodes that are not `down`.
pub fn state(view: &NodeView) -> NodeState {
    let engine = view
        .description
        .as_ref()
        .map(|description| &description.engine);

    match (view.liveness, engine) {
        (Liveness::Down, _) => NodeState::Down,
        (Liveness::Away, _) => NodeState::Disconnected,
        (_, Some(EngineState::Ready)) => NodeState::Ready,
        (_, Some(EngineState::Unknown | EngineState::Unreachable(_)) | None) => NodeState::Unknown,
    }
}

/// Renders the node's state, with a message that lists its problems.
fn status(view: &NodeView) -> NodeStatus {
    let mut notes = Vec::new();
    match view.liveness {
        Liveness::Alive => {}
        Liveness::Suspect => notes.push("suspect: missed a probe".to_owned()),
        Liveness::Away if view.awaits_contact => {
            notes.push("no contact since the responding agent started".to_owned());
        }
        Liveness::Away => notes.push(
            "stopped gracefully and expected to return: its tasks stay assigned for now".to_owned(),
        ),
        Liveness::Down => notes.push("down: not responding".to_owned()),
    }

    match view
        .description
        .as_ref()
        .map(|description| &description.engine)
    {
        Some(EngineState::Ready) => {}
        Some(EngineState::Unknown) => notes.push("its engine has not responded yet".to_owned()),
        Some(EngineState::Unreachable(reason)) => {
            notes.push(format!("engine unreachable: {reason}"))
        }
        None => notes.push("no description received from this node yet".to_owned()),
    }

    if let Some(space) = view.disk_pressure {
        notes.push(space.describe_pressure());
    }
    if let Some(description) = &view.description {
        for (port, reason) in &description.blocked_ports {
            notes.push(format!(
                "port {port} cannot be opened on this node: {reason}"
            ));
        }
    }

    NodeStatus {
        state: state(view),
        message: notes.join("; "),
        addr: view
            .description
            .as_ref()
            .map(|description| description.addr.ip().to_string())
            .unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::tests::views;
    use super::*;
    use serde_json::{Value, json};

    fn rendered(view: &NodeView) -> Value {
        serde_json::to_value(node(view, "PEM")).unwrap()
    }

    #[test]
    fn node_has_all_fields_docker_cli_reads() {
        let mut view = views::node(1, "node1");
        view.is_leader = true;
        let node = rendered(&view);
        assert_eq!(node["ID"], view.id.to_string());
        assert_eq!(node["Version"]["Index"], view.index.0);
        assert!(node["CreatedAt"].as_str().unwrap().ends_with('Z'));
        assert_eq!(
            node["Spec"],
            json!({ "Labels": {}, "Role": "manager", "Availability": "active" })
        );
        assert_eq!(node["Description"]["Hostname"], "node1");
        assert_eq!(
            node["Description"]["Platform"],
            json!({ "Architecture": "x86_64", "OS": "linux" })
        );
        assert_eq!(
            node["Description"]["Resources"]["NanoCPUs"],
            2_000_000_000u64
        );
        assert_eq!(node["Description"]["Engine"]["EngineVersion"], "28.2.2");
        assert_eq!(
            node["Status"],
            json!({ "State": "ready", "Addr": "10.0.0.1" })
        );
        assert_eq!(
            node["ManagerStatus"],
            json!({ "Leader": true, "Reachability": "reachable", "Addr": "10.0.0.1:7717" })
        );
    }

    #[test]
    fn unready_node_reports_reason() {
        let mut view = views::node(1, "node1");
        view.description.as_mut().unwrap().engine =
            EngineState::Unreachable("connection refused".to_owned());
        assert_eq!(rendered(&view)["Status"]["State"], "unknown");
        assert_eq!(
            rendered(&view)["Status"]["Message"],
            "engine unreachable: connection refused"
        );
        view.liveness = Liveness::Down;
        assert_eq!(rendered(&view)["Status"]["State"], "down");
        assert_eq!(
            rendered(&view)["ManagerStatus"]["Reachability"],
            "unreachable"
        );
        // The agent was stopped: the node is not ready or reachable, but not down yet.
        view.liveness = Liveness::Away;
        assert_eq!(rendered(&view)["Status"]["State"], "disconnected");
        assert_eq!(
            rendered(&view)["ManagerStatus"]["Reachability"],
            "unreachable"
        );
        view.awaits_contact = true;
        let message = rendered(&view)["Status"]["Message"].to_string();
        assert!(message.contains("no contact since"), "{message}");
        view.liveness = Liveness::Alive;
        view.description = None;
        assert_eq!(rendered(&view)["Status"]["State"], "unknown");
        assert_eq!(rendered(&view)["Description"]["Hostname"], "");
    }
}
