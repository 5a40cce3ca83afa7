//! One-line summary of what a revision changed, for `service history`. Each change is named after
//! its flag. Replica counts and constraints also show their values.

use crate::error_paths::flags::short_name;
use crate::images::reference::familiar_name;
use peer_api_types::{Difference, ServiceSpec};
use peer_model::spec::differences;
use std::collections::BTreeMap;

/// Returns a summary such as `image, replicas 3->5, constraint +node.labels.zone==east`, or "none"
/// if the specs are equivalent.
pub fn summarize(old: &ServiceSpec, new: &ServiceSpec) -> String {
    let mut changes: Vec<String> = Vec::new();

    // Both specs refer to networks by id, so no names are needed.
    for difference in differences(old, new, &BTreeMap::new()) {
        let change = describe(&difference, old, new);
        if !changes.contains(&change) {
            changes.push(change);
        }
    }

    if changes.is_empty() {
        "none".to_owned()
    } else {
        changes.join(", ")
    }
}

/// Returns the summary of one changed field. [`short_name`] finds the field's flag in the table
/// that error messages also use.
fn describe(difference: &Difference, old: &ServiceSpec, new: &ServiceSpec) -> String {
    let name = short_name(&difference.path);

    match name.as_str() {
        // The familiar name of a tagged image omits the digest.
        "image" if familiar_name(old.image()) == familiar_name(new.image()) => {
            "image digest".to_owned()
        }
        "replicas" | "max-concurrent" => {
            // An absent count means one.
            let before = difference.old.as_deref().unwrap_or("1");
            let after = difference.new.as_deref().unwrap_or("1");
            format!("{name} {before}->{after}")
        }
        "constraint" => {
            format!(
                "{name}{}",
                constraint_changes(constraints(old), constraints(new))
            )
        }
        _ => name,
    }
}

/// Returns ` +CONSTRAINT` for each added constraint, and then ` -CONSTRAINT` for each removed one.
fn constraint_changes(before: &[String], after: &[String]) -> String {
    let mut text = String::new();
    for added in after.iter().filter(|entry| !before.contains(entry)) {
        text.push_str(&format!(" +{added}"));
    }
    for removed in before.iter().filter(|entry| !after.contains(entry)) {
        text.push_str(&format!(" -{removed}"));
    }

    text
}

fn constraints(spec: &ServiceSpec) -> &[String] {
    spec.placement()
        .and_then(|placement| placement.constraints.as_deref())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;
    use serde_json::{Value, json};

    fn spec() -> Value {
        json!({ "Name": "web", "Labels": { "tier": "front" }, "Mode": { "Replicated": { "Replicas": 3 } },
            "TaskTemplate": { "ContainerSpec": { "Image": "web:1@sha256:0", "Env": ["A=1"] }, "ForceUpdate": 0,
                "Placement": { "Constraints": ["node.role==worker"] }, "Resources": { "Limits": { "NanoCPUs": 1 } } },
            "EndpointSpec": { "Ports": [{ "TargetPort": 80, "PublishedPort": 80 }] } })
    }

    fn summary_after_setting(pointer: &str, value: Value) -> String {
        let mut new = spec();
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        new.pointer_mut(parent).unwrap()[key] = value;
        summarize(&from_json(spec()), &from_json(new))
    }

    #[test]
    fn changes_are_named_after_their_flags() {
        let container = "/TaskTemplate/ContainerSpec";
        for (pointer, value, expected) in [
            ("/TaskTemplate/ContainerSpec/Image", json!("web:2"), "image"),
            (
                "/TaskTemplate/ContainerSpec/Image",
                json!("web:1@sha256:9"),
                "image digest",
            ),
            ("/Mode/Replicated/Replicas", json!(5), "replicas 3->5"),
            ("/Mode/Replicated/Replicas", json!(0), "replicas 3->0"),
            (
                "/TaskTemplate/Placement/Constraints",
                json!(["node.role==worker", "node.labels.x==y"]),
                "constraint +node.labels.x==y",
            ),
            (
                "/TaskTemplate/Placement/Constraints",
                json!(["node.labels.x==y"]),
                "constraint +node.labels.x==y -node.role==worker",
            ),
            (
                "/TaskTemplate/Placement/Constraints",
                json!([]),
                "constraint -node.role==worker",
            ),
            ("/TaskTemplate/ForceUpdate", json!(1), "force"),
            ("/TaskTemplate/ContainerSpec/Env", json!(["A=2"]), "env"),
            ("/Labels", json!({ "tier": "back", "a.b": "c" }), "label"),
            (
                "/Labels",
                json!({ "tier": "front", "peer.port.80": "protocol=http" }),
                "publish",
            ),
            (
                "/TaskTemplate/Resources/Limits",
                json!({ "NanoCPUs": 2, "MemoryBytes": 9 }),
                "limit-memory, limit-cpu",
            ),
            (
                "/EndpointSpec/Ports",
                json!([{ "TargetPort": 80, "PublishedPort": 81 }]),
                "publish",
            ),
            (
                "/UpdateConfig",
                json!({ "Parallelism": 2, "Order": "start-first" }),
                "update-order, update-parallelism",
            ),
            (
                "/TaskTemplate/ContainerSpec/Isolation",
                json!("process"),
                "isolation",
            ),
            ("/Name", json!("web"), "none"),
        ] {
            assert_eq!(summary_after_setting(pointer, value), expected, "{pointer}");
        }
        let mut both = spec();
        both.pointer_mut(container).unwrap()["Image"] = json!("web:2");
        both["Mode"]["Replicated"]["Replicas"] = json!(1);
        assert_eq!(
            summarize(&from_json(spec()), &from_json(both)),
            "replicas 3->1, image"
        );
    }
}
