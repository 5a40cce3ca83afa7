//! Edits of a spec's JSON text: inserting defaults, setting the name and replacing references.
//!
//! All other content stays as the client sent it. Text that is not a JSON object is returned
//! unchanged, although `parse` never accepts such text.

use super::json_cursor::find_key;
use crate::ids::ObjectId;
use crate::object::ObjectKind;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

type JsonObject = Map<String, Value>;

/// Inserts the fields that Docker always returns, such as the mode and the replica count. Clients
/// assume that they are present.
pub fn with_required_defaults(spec_json: &str) -> String {
    edit(spec_json, fill_required_defaults)
}

/// Inserts all of Swarm's defaults, as `insertDefaults=true` requests.
pub fn with_all_defaults(spec_json: &str) -> String {
    edit(spec_json, |spec| {
        fill_required_defaults(spec);
        fill_defaults(spec);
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
    new: (ObjectId, &str),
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

fn fill_required_defaults(spec: &mut JsonObject) {
    set_if_unset(spec, "Labels", json!({}));
    with_object(spec, "Mode", |mode| {
        let others = ["Global", "ReplicatedJob", "GlobalJob"];
        if others.iter().all(|key| member(mode, key).is_null()) {
            with_object(mode, "Replicated", |replicated| set_if_unset(replicated, "Replicas", json!(1)));
        }
        mode.retain(|_, value| !value.is_null());
    });
    with_object(spec, "TaskTemplate", |task| {
        set_if_unset(task, "Placement", json!({}));
        set_if_unset(task, "ForceUpdate", json!(0));
        set_if_unset(task, "Runtime", json!("container"));
    });
}

fn fill_defaults(spec: &mut JsonObject) {
    with_object(spec, "TaskTemplate", |task| {
        with_object(task, "ContainerSpec", |container| {
            set_if_unset(container, "StopGracePeriod", json!(10_000_000_000u64));
            set_if_unset(container, "DNSConfig", json!({}));
        });
        with_object(task, "RestartPolicy", |restart| {
            set_if_unset(restart, "Condition", json!("any"));
            set_if_unset(restart, "Delay", json!(5_000_000_000u64));
            set_if_unset(restart, "MaxAttempts", json!(0));
        });
    });
    fill_update(spec, "UpdateConfig");
    fill_update(spec, "RollbackConfig");
    with_object(spec, "EndpointSpec", |endpoint| set_if_unset(endpoint, "Mode", json!("vip")));
}

/// Inserts the defaults of an update or rollback config. As in `parse`, the parallelism is 1 if the
/// config is absent, and 0 (all at once) if the config omits only that field.
fn fill_update(spec: &mut JsonObject, key: &str) {
    let parallelism = if member(spec, key).is_null() { 1 } else { 0 };
    with_object(spec, key, |config| {
        set_if_unset(config, "Parallelism", json!(parallelism));
        set_if_unset(config, "FailureAction", json!("pause"));
        set_if_unset(config, "Monitor", json!(5_000_000_000u64));
        set_if_unset(config, "MaxFailureRatio", json!(0));
        set_if_unset(config, "Order", json!("stop-first"));
    });
}

/// Returns the member `key`, ignoring case. Inserts null if the member is absent.
fn member<'o>(object: &'o mut JsonObject, key: &str) -> &'o mut Value {
    let key = find_key(object, key).unwrap_or(key).to_owned();
    object.entry(key).or_insert(Value::Null)
}

/// Sets the member `key` to `default` if it is absent, null or an empty string.
fn set_if_unset(object: &mut JsonObject, key: &str, default: Value) {
    let value = member(object, key);
    if value.is_null() || *value == "" {
        *value = default;
    }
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
    use crate::spec::{Order, UpdateConfig, parse};

    const CREATE: &str = include_str!("testdata/create.json");
    const RICH: &str = include_str!("testdata/create-rich.json");

    fn value(text: &str) -> Value {
        serde_json::from_str(text).unwrap()
    }

    /// The expected value is dockerd's response to `insertDefaults=true` for this spec, without
    /// `Isolation`, which dockerd always adds.
    #[test]
    fn inserted_defaults_match_docker() {
        let mut expected = value(CREATE);
        expected["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"] = json!(10_000_000_000u64);
        expected["TaskTemplate"]["RestartPolicy"] =
            json!({"Condition": "any", "Delay": 5_000_000_000u64, "MaxAttempts": 0});
        expected["TaskTemplate"]["Runtime"] = json!("container");
        expected["Mode"]["Replicated"]["Replicas"] = json!(1);
        for key in ["UpdateConfig", "RollbackConfig"] {
            expected[key] = json!({
                "Parallelism": 1, "FailureAction": "pause", "Monitor": 5_000_000_000u64, "MaxFailureRatio": 0, "Order": "stop-first"
            });
        }
        assert_eq!(value(&with_all_defaults(CREATE)), expected);
    }

    #[test]
    fn inserting_defaults_preserves_meaning() {
        for text in [
            CREATE,
            include_str!("testdata/update-options.json"),
            r#"{"Name":"a","TaskTemplate":{"ContainerSpec":{"Image":"x"}}}"#,
            r#"{"name":"a","tasktemplate":{"containerspec":{"image":"x"}},"mode":{"global":{}},"updateconfig":{"Order":""}}"#,
            r#"{"Name":"a","TaskTemplate":{"ContainerSpec":{"Image":"x"},"RestartPolicy":{"MaxAttempts":3}},"EndpointSpec":null}"#,
        ] {
            let before = parse(text).unwrap();
            let full = with_all_defaults(text);
            let with_explicit_order =
                |config: UpdateConfig| UpdateConfig { order: config.order.or(Some(Order::StopFirst)), ..config };
            assert_eq!(
                parse(&full).unwrap(),
                crate::spec::ServiceSpec {
                    update: with_explicit_order(before.update),
                    rollback: with_explicit_order(before.rollback),
                    task: crate::spec::TaskSpec {
                        container: crate::spec::ContainerSpec {
                            stop_grace: Some(before.task.container.stop_grace()),
                            ..before.task.container.clone()
                        },
                        ..before.task.clone()
                    },
                    ..before.clone()
                }
            );
            assert_eq!(parse(&with_required_defaults(text)).unwrap(), before);
            assert_eq!(with_all_defaults(&full), full, "inserting defaults is idempotent");
        }
    }

    #[test]
    fn inserting_defaults_keeps_explicit_and_unknown_fields() {
        let mut rich = value(RICH);
        rich["TaskTemplate"]["ContainerSpec"]["FromTheFuture"] = json!({"a": [1, null, 0.5]});
        let full = value(&with_all_defaults(&rich.to_string()));
        assert_eq!(full["TaskTemplate"]["ContainerSpec"], rich["TaskTemplate"]["ContainerSpec"]);
        assert_eq!(full["UpdateConfig"], rich["UpdateConfig"]);
        assert_eq!(full["RollbackConfig"], rich["RollbackConfig"]);
        assert_eq!(full["EndpointSpec"], rich["EndpointSpec"]);
        assert_eq!(value(&with_required_defaults(r#"{"Mode":{"Global":{}}}"#))["Mode"], json!({"Global": {}}));
        assert_eq!(with_all_defaults("nonsense"), "nonsense");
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
