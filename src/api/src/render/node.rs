//! Docker's `Node` object. Every node is reported as a manager.

use super::Version;
use peer_core::view::NodeView;
use peer_model::generic_resources;
use peer_model::node::{EngineState, Liveness, NodeDescription};
use serde::Serialize;
use std::collections::BTreeMap;

/// Docker's `Node`, with an added `PeerStatus`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Node<'a> {
    #[serde(rename = "ID")]
    id: String,
    version: Version,
    created_at: String,
    updated_at: String,
    spec: Spec<'a>,
    description: Description<'a>,
    status: Status,
    manager_status: ManagerStatus,
    peer_status: PeerStatus<'a>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Spec<'a> {
    labels: &'a BTreeMap<String, String>,
    role: &'static str,
    availability: &'static str,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Description<'a> {
    hostname: &'a str,
    platform: Platform<'a>,
    resources: Resources,
    engine: Engine<'a>,
    #[serde(rename = "TLSInfo")]
    tls_info: TlsInfo<'a>,
}

/// The docker CLI compares this with the cluster's `TLSInfo`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct TlsInfo<'a> {
    trust_root: &'a str,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Platform<'a> {
    architecture: &'a str,
    #[serde(rename = "OS")]
    os: &'a str,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Resources {
    #[serde(rename = "NanoCPUs")]
    nano_cpus: u64,
    memory_bytes: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    generic_resources: Vec<GenericResource>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct GenericResource {
    #[serde(skip_serializing_if = "Option::is_none")]
    named_resource_spec: Option<NamedResource>,
    #[serde(skip_serializing_if = "Option::is_none")]
    discrete_resource_spec: Option<DiscreteResource>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct NamedResource {
    kind: String,
    value: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct DiscreteResource {
    kind: String,
    value: u64,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Engine<'a> {
    engine_version: &'a str,
    labels: BTreeMap<&'a str, &'a str>,
    plugins: [(); 0],
}

#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Status {
    state: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    message: String,
    addr: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ManagerStatus {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    leader: bool,
    reachability: &'static str,
    addr: String,
}

/// Node state for which Docker has no field.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct PeerStatus<'a> {
    liveness: &'static str,
    voter: bool,
    #[serde(rename = "Self")]
    is_local: bool,
    agent_version: &'a str,
    blocked_ports: BTreeMap<u16, &'a str>,
}

/// Renders a node. `trust_root` is the CA certificate as PEM.
pub fn node<'a>(view: &'a NodeView, trust_root: &'a str) -> Node<'a> {
    let description = view.description.as_ref();
    let joined = description.map(|description| description.joined).unwrap_or_default();
    Node {
        id: view.id.to_string(),
        version: view.index.into(),
        created_at: joined.rfc3339(),
        updated_at: view.index.wall().max(joined).rfc3339(),
        spec: Spec { labels: &view.spec.labels, role: "manager", availability: view.spec.availability.as_str() },
        description: render_description(description, trust_root),
        status: status(view),
        manager_status: ManagerStatus {
            leader: view.is_leader,
            reachability: if view.liveness <= Liveness::Suspect { "reachable" } else { "unreachable" },
            addr: description.map(|description| description.addr.to_string()).unwrap_or_default(),
        },
        peer_status: PeerStatus {
            liveness: liveness(view.liveness),
            voter: view.is_voter,
            is_local: view.is_self,
            agent_version: description.map_or("", |description| &description.agent_version),
            blocked_ports: description
                .map(|description| {
                    description.blocked_ports.iter().map(|(port, reason)| (*port, reason.as_str())).collect()
                })
                .unwrap_or_default(),
        },
    }
}

fn render_description<'a>(description: Option<&'a NodeDescription>, trust_root: &'a str) -> Description<'a> {
    let engine_labels = description.into_iter().flat_map(|description| &description.engine_labels);
    Description {
        hostname: description.map_or("", |description| &description.hostname),
        platform: Platform {
            architecture: description.map_or("", |description| &description.arch),
            os: description.map_or("", |description| &description.os),
        },
        resources: Resources {
            nano_cpus: description.map_or(0, |description| description.nano_cpus),
            memory_bytes: description.map_or(0, |description| description.memory_bytes),
            generic_resources: description
                .map(|description| generic_resources(&description.engine_labels))
                .unwrap_or_default(),
        },
        engine: Engine {
            engine_version: description.map_or("", |description| &description.engine_version),
            labels: engine_labels.map(|(key, value)| (key.as_str(), value.as_str())).collect(),
            plugins: [],
        },
        tls_info: TlsInfo { trust_root },
    }
}

/// Returns one entry for each named resource, and a count for each other resource kind.
fn generic_resources(labels: &BTreeMap<String, String>) -> Vec<GenericResource> {
    let names = labels
        .get(generic_resources::RESOURCE_NAMES_LABEL)
        .map(|text| generic_resources::parse_names(text))
        .unwrap_or_default();
    let counted =
        generic_resources::from_engine_labels(labels).into_iter().filter(|(kind, _)| !names.contains_key(kind));
    let discrete = |(kind, value)| GenericResource {
        named_resource_spec: None,
        discrete_resource_spec: Some(DiscreteResource { kind, value }),
    };
    let counted: Vec<GenericResource> = counted.map(discrete).collect();
    let named = names.into_iter().flat_map(|(kind, names)| names.into_iter().map(move |value| (kind.clone(), value)));
    let named = named.map(|(kind, value)| GenericResource {
        named_resource_spec: Some(NamedResource { kind, value }),
        discrete_resource_spec: None,
    });
    named.chain(counted).collect()
}

/// Returns the API name of a liveness state.
pub fn liveness(liveness: Liveness) -> &'static str {
    match liveness {
        Liveness::Alive => "alive",
        Liveness::Suspect => "suspect",
        Liveness::Away => "away",
        Liveness::Down => "down",
    }
}

/// Returns Docker's node state: `ready`, `down`, `disconnected` or `unknown`. The docker CLI counts
/// tasks on all nodes that are not `down`.
pub fn state(view: &NodeView) -> &'static str {
    match (view.liveness, view.description.as_ref().map(|description| &description.engine)) {
        (Liveness::Down, _) => "down",
        (Liveness::Away, _) => "disconnected",
        (_, Some(EngineState::Ready)) => "ready",
        (_, Some(EngineState::Unknown | EngineState::Unreachable(_)) | None) => "unknown",
    }
}

fn status(view: &NodeView) -> Status {
    let mut notes = Vec::new();
    match view.liveness {
        Liveness::Alive => {}
        Liveness::Suspect => notes.push("suspect: missed a probe".to_owned()),
        Liveness::Away => {
            notes.push("stopped gracefully and expected to return: its tasks stay assigned for now".to_owned())
        }
        Liveness::Down => notes.push("down: doesn't answer".to_owned()),
    }
    match view.description.as_ref().map(|description| &description.engine) {
        Some(EngineState::Ready) => {}
        Some(EngineState::Unknown) => notes.push("its engine has not responded yet".to_owned()),
        Some(EngineState::Unreachable(reason)) => notes.push(format!("engine unreachable: {reason}")),
        None => notes.push("no description received from this node yet".to_owned()),
    }
    let blocked = view.description.iter().flat_map(|description| &description.blocked_ports);
    notes.extend(blocked.map(|(port, reason)| format!("port {port} can't be opened here: {reason}")));
    Status {
        state: state(view),
        message: notes.join("; "),
        addr: view.description.as_ref().map(|description| description.addr.ip().to_string()).unwrap_or_default(),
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
        assert_eq!(node["Spec"], json!({ "Labels": {}, "Role": "manager", "Availability": "active" }));
        assert_eq!(node["Description"]["Hostname"], "node1");
        assert_eq!(node["Description"]["Platform"], json!({ "Architecture": "x86_64", "OS": "linux" }));
        assert_eq!(node["Description"]["Resources"]["NanoCPUs"], 2_000_000_000u64);
        assert_eq!(node["Description"]["Engine"]["EngineVersion"], "28.2.2");
        assert_eq!(node["Status"], json!({ "State": "ready", "Addr": "10.0.0.1" }));
        assert_eq!(
            node["ManagerStatus"],
            json!({ "Leader": true, "Reachability": "reachable", "Addr": "10.0.0.1:7717" })
        );
    }

    #[test]
    fn unready_node_reports_reason() {
        let mut view = views::node(1, "node1");
        view.description.as_mut().unwrap().engine = EngineState::Unreachable("connection refused".to_owned());
        assert_eq!(rendered(&view)["Status"]["State"], "unknown");
        assert_eq!(rendered(&view)["Status"]["Message"], "engine unreachable: connection refused");
        view.liveness = Liveness::Down;
        assert_eq!(rendered(&view)["Status"]["State"], "down");
        assert_eq!(rendered(&view)["ManagerStatus"]["Reachability"], "unreachable");
        // The agent was stopped: the node is not ready or reachable, but not down yet.
        view.liveness = Liveness::Away;
        assert_eq!(rendered(&view)["Status"]["State"], "disconnected");
        assert_eq!(rendered(&view)["ManagerStatus"]["Reachability"], "unreachable");
        view.liveness = Liveness::Alive;
        view.description = None;
        assert_eq!(rendered(&view)["Status"]["State"], "unknown");
        assert_eq!(rendered(&view)["Description"]["Hostname"], "");
    }
}
