//! Edits of a spec's JSON text: setting single fields and replacing references.
//!
//! All other content stays as the client sent it. Text that is not a JSON object is returned
//! unchanged, although `parse` never accepts such text.

use super::json_cursor::find_key;
use crate::ids::{ObjectId, PublicId};
use crate::object::ObjectKind;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

type JsonObject = Map<String, Value>;

/// Sets the number of replicas. The service must be in replicated mode.
pub fn with_replicas(spec_json: &str, replicas: u64) -> String {
    with_field(spec_json, ["Mode", "Replicated", "Replicas"], json!(replicas))
}

/// Sets the image.
pub fn with_image(spec_json: &str, image: &str) -> String {
    with_field(spec_json, ["TaskTemplate", "ContainerSpec", "Image"], json!(image))
}

fn with_field(spec_json: &str, [outer, inner, key]: [&str; 3], value: Value) -> String {
    edit(spec_json, |spec| {
        with_object(spec, outer, |outer| with_object(outer, inner, |inner| *member(inner, key) = value));
    })
}

/// Sets the service name. It is used for services that are created without a name.
pub fn with_name(spec_json: &str, name: &str) -> String {
    edit(spec_json, |spec| {
        *member(spec, "Name") = json!(name);
    })
}

/// Replaces every reference to one of the secrets or configs in `old` with a reference to `new`,
/// given as id and name. The path, owner and permissions of each file do not change.
pub fn with_replaced_file_refs(
    spec_json: &str,
    kind: ObjectKind,
    old: &BTreeSet<ObjectId>,
    new: (PublicId, &str),
) -> String {
    let (list, id_key, name_key) = match kind {
        ObjectKind::Config => ("Configs", "ConfigID", "ConfigName"),
        _ => ("Secrets", "SecretID", "SecretName"),
    };
    let refers_to_old = |entry: &JsonObject| {
        let id = find_key(entry, id_key).and_then(|key| entry.get(key)?.as_str()?.parse().ok());
        id.is_some_and(|id: ObjectId| old.contains(&id))
    };
    edit(spec_json, |spec| {
        with_object(spec, "TaskTemplate", |task| {
            with_object(task, "ContainerSpec", |container| {
                let entries = find_key(container, list).map(str::to_owned).and_then(|key| container.get_mut(&key));
                for entry in
                    entries.and_then(Value::as_array_mut).into_iter().flatten().filter_map(Value::as_object_mut)
                {
                    if refers_to_old(entry) {
                        *member(entry, id_key) = json!(new.0.to_string());
                        *member(entry, name_key) = json!(new.1);
                    }
                }
            });
        });
    })
}

/// Returns true if the spec's name is missing or empty.
pub fn is_unnamed(spec_json: &str) -> bool {
    let Ok(Value::Object(spec)) = serde_json::from_str(spec_json) else { return false };
    find_key(&spec, "Name").and_then(|key| spec.get(key)).is_none_or(|name| name.is_null() || name == "")
}

fn edit(spec_json: &str, change: impl FnOnce(&mut JsonObject)) -> String {
    match serde_json::from_str(spec_json) {
        Ok(Value::Object(mut spec)) => {
            change(&mut spec);
            Value::Object(spec).to_string()
        }
        _ => spec_json.to_owned(),
    }
}

/// Returns the member `key`, ignoring case. Inserts null if the member is absent.
fn member<'o>(object: &'o mut JsonObject, key: &str) -> &'o mut Value {
    let key = find_key(object, key).unwrap_or(key).to_owned();
    object.entry(key).or_insert(Value::Null)
}

fn with_object(object: &mut JsonObject, key: &str, change: impl FnOnce(&mut JsonObject)) {
    let value = member(object, key);
    if value.is_null() {
        *value = json!({});
    }
    if let Value::Object(inner) = value {
        change(inner);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{Mode, parse};

    const CREATE: &str = include_str!("testdata/create.json");
    const RICH: &str = include_str!("testdata/create-rich.json");

    fn value(text: &str) -> Value {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn edits_ignore_case_and_create_missing_objects() {
        let text = r#"{"name":"a","tasktemplate":{"containerspec":{"image":"x"}}}"#;
        let spec = parse(&with_replicas(&with_image(text, "y"), 3)).unwrap();
        assert_eq!((spec.task.container.image.as_str(), spec.mode), ("y", Mode::Replicated(3)));
    }

    #[test]
    fn edits_keep_other_and_unknown_fields() {
        let mut rich = value(RICH);
        rich["TaskTemplate"]["ContainerSpec"]["FromTheFuture"] = json!({"a": [1, null, 0.5]});
        let edited = value(&with_image(&rich.to_string(), "y"));
        rich["TaskTemplate"]["ContainerSpec"]["Image"] = json!("y");
        assert_eq!(edited, rich);
        assert_eq!(with_image("nonsense", "y"), "nonsense");
    }

    #[test]
    fn with_name_names_an_unnamed_spec() {
        for text in ["{}", r#"{"Name":""}"#, r#"{"name":null}"#] {
            assert!(is_unnamed(text));
            assert!(!is_unnamed(&with_name(text, "a")));
        }
        assert!(!is_unnamed(CREATE));
        assert_eq!(value(&with_name(CREATE, "b"))["Name"], "b");
    }
}
