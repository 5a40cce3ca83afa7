//! Docker's `Secret`, `Config` and `NetworkResource` objects.

use super::Version;
use super::raw_object::RawObject;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_core::view::ObjectView;
use peer_model::object::ObjectKind;
use peer_model::spec::HOST_NETWORK;
use serde::Serialize;
use serde_json::{Value, json};

/// A secret or a config.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Object {
    #[serde(rename = "ID")]
    id: String,
    version: Version,
    created_at: String,
    updated_at: String,
    spec: RawObject,
}

/// Renders a secret or a config. A secret's content is never included.
pub fn object(view: &ObjectView) -> Object {
    let mut spec = RawObject::parse(&view.object.spec_json).unwrap_or_default();
    spec.set_default("Labels", &serde_json::Map::new());
    if view.object.kind == ObjectKind::Config {
        spec.set("Data", &STANDARD.encode(&view.object.data));
    }
    Object {
        id: view.object.id.to_string(),
        version: view.index.into(),
        created_at: view.object.created.rfc3339(),
        updated_at: view.object.updated.rfc3339(),
        spec,
    }
}

/// Renders Docker's `NetworkResource`. Clients see an overlay network, although each node
/// implements it with a local bridge.
pub fn network(view: &ObjectView) -> RawObject {
    let spec = RawObject::parse(&view.object.spec_json).unwrap_or_default();
    let mut network: RawObject = Default::default();
    network.set("Name", &view.object.name);
    network.set("Id", &view.object.id.to_string());
    network.set("Created", &view.object.created.rfc3339());
    network.set("Scope", &"swarm");
    network.set("Driver", &"overlay");
    for (key, default) in [
        ("EnableIPv4", json!(true)),
        ("EnableIPv6", json!(false)),
        ("IPAM", json!({ "Driver": "default", "Options": null, "Config": [] })),
        ("Internal", json!(false)),
        ("Attachable", json!(false)),
        ("Ingress", json!(false)),
    ] {
        match spec.get(key) {
            Some(text) => network.set_raw(key, text),
            None => network.set(key, &default),
        }
    }
    network.set("ConfigFrom", &json!({ "Network": "" }));
    network.set("ConfigOnly", &false);
    network.set("Containers", &json!(null));
    for key in ["Options", "Labels"] {
        match spec.get(key) {
            Some(text) => network.set_raw(key, text),
            None => network.set(key, &json!({})),
        }
    }
    network
}

/// Renders the predefined `host` network, which Swarm also reports with scope `swarm`.
pub fn host_network() -> Value {
    json!({
        "Name": HOST_NETWORK, "Id": HOST_NETWORK, "Created": "0001-01-01T00:00:00Z", "Scope": "swarm", "Driver": "host",
        "EnableIPv4": true, "EnableIPv6": false, "IPAM": { "Driver": "default", "Options": null, "Config": [] },
        "Internal": false, "Attachable": false, "Ingress": false, "ConfigFrom": { "Network": "" }, "ConfigOnly": false,
        "Containers": null, "Options": {}, "Labels": {},
    })
}

#[cfg(test)]
mod tests {
    use super::super::super::tests::views;
    use super::*;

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
