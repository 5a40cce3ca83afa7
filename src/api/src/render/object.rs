//! Docker's `Secret`, `Config` and `NetworkResource` objects.

use super::raw_object::RawObject;
use super::version;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{Ipam, Network, NetworkCreateRequest, Object, Scope};
use peer_core::view::ObjectView;
use peer_model::object::ObjectKind;
use peer_model::spec::HOST_NETWORK;

/// Renders a secret or a config. A secret's content is never included.
pub fn object(view: &ObjectView) -> Object<RawObject> {
    let mut spec = RawObject::parse(&view.object.spec_json).unwrap_or_default();
    spec.set_default("Labels", &serde_json::Map::new());
    if view.object.kind == ObjectKind::Config {
        spec.set("Data", &STANDARD.encode(&view.object.data));
    }
    Object {
        id: view.object.id.to_string(),
        version: version(view.index),
        created_at: view.object.created.rfc3339(),
        updated_at: view.object.updated.rfc3339(),
        spec,
        ..Object::default()
    }
}

/// Renders Docker's `NetworkResource`. Clients see an overlay network, although each node
/// implements it with a local bridge.
pub fn network(view: &ObjectView) -> Network {
    let spec: NetworkCreateRequest = serde_json::from_str(&view.object.spec_json).unwrap_or_default();
    Network {
        name: view.object.name.clone(),
        id: view.object.id.to_string(),
        created: view.object.created.rfc3339(),
        scope: Scope::Swarm,
        driver: "overlay".to_owned(),
        enable_ipv4: spec.enable_ipv4.unwrap_or(true),
        enable_ipv6: spec.enable_ipv6.unwrap_or(false),
        ipam: spec.ipam.unwrap_or_else(Ipam::docker_default),
        internal: spec.internal.unwrap_or(false),
        attachable: spec.attachable.unwrap_or(false),
        options: spec.options.unwrap_or_default(),
        labels: spec.labels.unwrap_or_default(),
        ..Network::default()
    }
}

/// Renders the predefined `host` network, which Swarm also reports with scope `swarm`.
pub fn host_network() -> Network {
    Network {
        name: HOST_NETWORK.to_owned(),
        id: HOST_NETWORK.to_owned(),
        created: "0001-01-01T00:00:00Z".to_owned(),
        scope: Scope::Swarm,
        driver: "host".to_owned(),
        enable_ipv4: true,
        ipam: Ipam::docker_default(),
        ..Network::default()
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::tests::views;
    use super::*;
    use serde::Serialize;
    use serde_json::{Value, json};

    fn to_json(value: impl Serialize) -> Value {
        serde_json::to_value(value).unwrap()
    }

    #[test]
    fn config_includes_data_and_secret_does_not() {
        let spec = r#"{"Name":"x","Labels":null,"Unheard":1}"#;
        let config = to_json(object(&views::object(ObjectKind::Config, spec, b"hello")));
        assert_eq!(config["Spec"], json!({ "Name": "x", "Labels": {}, "Unheard": 1, "Data": "aGVsbG8=" }));
        assert_eq!(config["ID"].as_str().unwrap().len(), 25);
        assert!(config["Version"]["Index"].is_u64());
        let secret = to_json(object(&views::object(ObjectKind::Secret, spec, b"hello")));
        assert_eq!(secret["Spec"].get("Data"), None);
    }

    #[test]
    fn network_has_all_docker_fields() {
        let spec = r#"{"Name":"n","Driver":"overlay","IPAM":null,"Options":null,"Attachable":true,"Labels":{"a":"b"}}"#;
        let network = to_json(network(&views::object(ObjectKind::Network, spec, b"")));
        assert_eq!((&network["Scope"], &network["Driver"]), (&json!("swarm"), &json!("overlay")));
        assert_eq!((&network["Attachable"], &network["Labels"]), (&json!(true), &json!({ "a": "b" })));
        assert_eq!((&network["IPAM"]["Driver"], &network["Options"]), (&json!("default"), &json!({})));
        // These fields appear in a response recorded from Swarm.
        for key in
            ["Name", "Id", "Created", "EnableIPv6", "Internal", "Ingress", "ConfigFrom", "ConfigOnly", "Containers"]
        {
            assert!(network.get(key).is_some(), "{key}");
        }
    }
}
