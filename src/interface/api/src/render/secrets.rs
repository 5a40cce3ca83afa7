//! Docker's `Secret` and `Config` objects.

use super::raw_object::RawObject;
use super::version;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::Object;
use peer_core::view::ObjectView;
use peer_model::secrets::ObjectKind;

/// Renders a secret or a config. A secret's content is never included.
pub fn object(view: &ObjectView) -> Object<RawObject> {
    let mut spec = RawObject::parse(&view.object.spec_json).unwrap_or_default();
    spec.set_default("Labels", &serde_json::Map::new());
    // This removes an explicit `null`.
    if spec.get("Templating").is_none() {
        spec.take("Templating");
    }
    if view.object.kind == ObjectKind::Config {
        spec.set("Data", &STANDARD.encode(&view.object.data));
    }

    Object {
        id: view.object.public_id().to_string(),
        version: version(view.index),
        created_at: view.object.created.rfc3339(),
        updated_at: view.object.updated.rfc3339(),
        spec,
        ..Object::default()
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
        assert_eq!(
            config["Spec"],
            json!({ "Name": "x", "Labels": {}, "Unheard": 1, "Data": "aGVsbG8=" })
        );
        assert_eq!(config["ID"].as_str().unwrap().len(), 25);
        assert!(config["Version"]["Index"].is_u64());
        let secret = to_json(object(&views::object(ObjectKind::Secret, spec, b"hello")));
        assert_eq!(secret["Spec"].get("Data"), None);
    }
}
