//! `peer stack diff`: compares the Compose files with the specs stored in the cluster.
//!
//! A deploy uses the same comparison to skip unchanged services.

use super::{DiffArgs, apply, compose, deployed_services};
use crate::client::{ApiError, Client, escaped, no_such};
use crate::console::Console;
use crate::error::CliError;
use crate::image::familiar_name;
use crate::json::{items, str_at};
use crate::spec_diff::{Difference, differences};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

/// Returns network names by id, so that a reference by name and a reference by id compare as equal.
pub async fn network_names(client: &Client) -> Result<BTreeMap<String, String>, CliError> {
    let response = client.get("/networks").await?;
    Ok(items(&response).iter().map(|n| (str_at(n, "/Id").to_owned(), str_at(n, "/Name").to_owned())).collect())
}

/// Runs `peer stack diff`.
pub async fn diff(args: &DiffArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let stack = args.files.load(console)?;
    let deployed = deployed_services(&args.files.stack, client).await?;
    let networks = network_names(client).await?;
    let mut out = String::new();
    for network in
        stack.networks.iter().filter(|n| n.create.is_some() && !networks.values().any(|name| *name == n.name))
    {
        let _ = writeln!(out, "+ network {}", network.name);
    }
    for (noun, objects) in [("secret", &stack.secrets), ("config", &stack.configs)] {
        for object in objects {
            if content_differs(noun, object, client, &mut out).await? {
                let users = affected_services_note(noun, &object.name, &stack.services);
                let _ = writeln!(out, "~ {noun} {}: content changed{users}", object.name);
            }
        }
    }
    for service in &stack.services {
        let Some(old) = deployed.get(&service.name) else {
            let _ = writeln!(out, "+ service {}", service.name);
            continue;
        };
        let old = without_versions(old.get("Spec").cloned().unwrap_or(Value::Null));
        let new = ignore_digest(Value::Object(service.spec.clone()), &old);
        let changes = changes(&old, &without_versions(new), &networks);
        if !changes.is_empty() {
            let _ = writeln!(out, "~ service {}", service.name);
            changes.iter().for_each(|change| out.push_str(&format!("    {change}\n")));
        }
    }
    let desired: BTreeSet<&String> = stack.services.iter().map(|service| &service.name).collect();
    for name in deployed.keys().filter(|name| !desired.contains(name)) {
        let _ = writeln!(out, "- service {name}   (only with --prune)");
    }
    console.print(&out)?;
    if out.is_empty() {
        // Print to stderr, so that stdout is empty when nothing differs.
        console.note("no changes");
    }
    if args.exit_code && !out.is_empty() { Err(CliError::silent()) } else { Ok(()) }
}

/// Returns a suffix that lists the services that use the secret or config, or an empty string.
fn affected_services_note(noun: &str, name: &str, services: &[compose::Service]) -> String {
    let (list, key) = if noun == "secret" { ("Secrets", "SecretName") } else { ("Configs", "ConfigName") };
    let uses_object = |service: &&compose::Service| {
        let container = service.spec.get("TaskTemplate").and_then(|task| task.get("ContainerSpec"));
        let used = container.and_then(|container| container.get(list)).map(items).unwrap_or_default();
        used.iter().any(|object| object.get(key).and_then(Value::as_str) == Some(name))
    };
    let names: Vec<&str> = services.iter().filter(uses_object).map(|service| &*service.name).collect();
    if names.is_empty() { String::new() } else { format!("; replaces the tasks of {}", names.join(", ")) }
}

/// Returns true if an existing secret or config has different content. For a new one, appends a `+`
/// line to `out` and returns false.
///
/// The agent compares secrets, because the API never returns their content.
async fn content_differs(
    noun: &str,
    object: &compose::FileObject,
    client: &Client,
    out: &mut String,
) -> Result<bool, CliError> {
    use base64::Engine;
    let existing = apply::latest_version(noun, &object.name, client).await?;
    let Some(content) = &object.content else {
        // An external object must exist. A deploy would fail too.
        return existing.map(|_| false).ok_or_else(|| no_such(noun, &object.name));
    };
    let Some(existing) = existing else {
        let _ = writeln!(out, "+ {noun} {}", object.name);
        return Ok(false);
    };
    let data = &content.data;
    let same_driver =
        str_at(&existing, "/Spec/Templating/Name") == content.template_driver.as_deref().unwrap_or_default();
    let same = same_driver
        && match noun {
            "config" => str_at(&existing, "/Spec/Data") == base64::engine::general_purpose::STANDARD.encode(data),
            _ => {
                let path = format!("/peer/secrets/{}/compare", escaped(str_at(&existing, "/ID")));
                let body = json!({ "Data": base64::engine::general_purpose::STANDARD.encode(data) });
                match client.post(&path, Some(&body)).await {
                    Ok(response) => response["Same"] == true,
                    Err(ApiError::Rejected { status: 404, .. }) => true,
                    Err(error) => return Err(error.into()),
                }
            }
        };
    Ok(!same)
}

/// Removes the ids and version suffixes of secrets and configs, which Compose files do not contain.
fn without_versions(mut spec: Value) -> Value {
    for (list, id, name) in [("Secrets", "SecretID", "SecretName"), ("Configs", "ConfigID", "ConfigName")] {
        let entries = spec.pointer_mut(&format!("/TaskTemplate/ContainerSpec/{list}")).and_then(Value::as_array_mut);
        for entry in entries.into_iter().flatten().filter_map(Value::as_object_mut) {
            entry.remove(id);
            if let Some(Value::String(name)) = entry.get_mut(name)
                && let Some((base_name, version)) = name.rsplit_once(".v")
                && version.chars().all(|c| c.is_ascii_digit())
            {
                *name = base_name.to_owned();
            }
        }
    }
    spec
}

/// Copies the pinned image from `old` if both specs name the same tag, so that the digest is not
/// reported as a change.
fn ignore_digest(mut new: Value, old: &Value) -> Value {
    const IMAGE_POINTER: &str = "/TaskTemplate/ContainerSpec/Image";
    let old_image = str_at(old, IMAGE_POINTER).to_owned();
    if let Some(image) = new.pointer_mut(IMAGE_POINTER)
        && familiar_name(&crate::image::with_default_tag(image.as_str().unwrap_or_default()))
            == familiar_name(&old_image)
    {
        *image = json!(old_image);
    }
    new
}

/// Returns one line for each value that differs between two service specs.
pub fn changes(old: &Value, new: &Value, networks: &BTreeMap<String, String>) -> Vec<String> {
    let line = |difference: Difference| match (difference.old, difference.new) {
        (old, None) => format!("{}: {} ->", difference.path, old.unwrap_or_default()),
        (None, Some(new)) => format!("{}: -> {new}", difference.path),
        (Some(old), Some(new)) => format!("{}: {old} -> {new}", difference.path),
    };
    let typed = |spec: &Value| serde_json::from_value(spec.clone()).unwrap_or_default();
    differences(&typed(old), &typed(new), networks).into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_ignores_equivalent_values_and_lists_changes() {
        let networks = BTreeMap::from([("n1".to_owned(), "st_front".to_owned())]);
        let old = json!({ "Name": "a", "EndpointSpec": { "Mode": "vip" }, "Labels": { "com.peer.stack.deployed": "x" }, "Mode": { "Global": {} },
            "TaskTemplate": { "Runtime": "container", "ForceUpdate": 0, "Networks": [{ "Target": "n1" }],
                "ContainerSpec": { "Image": "x:1@sha256:0", "Env": ["A=1"], "TTY": false, "Mounts": null } } });
        let new = json!({ "Name": "a", "Mode": { "Global": {} },
            "TaskTemplate": { "Networks": [{ "Target": "st_front" }], "ContainerSpec": { "Image": "x:1", "Env": ["A=1"] } } });
        assert!(changes(&old, &ignore_digest(new.clone(), &old), &networks).is_empty());
        let mut changed = new.clone();
        changed["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["A=2"]);
        changed["Mode"] = json!({ "Replicated": { "Replicas": 0 } });
        assert_eq!(
            changes(&old, &ignore_digest(changed, &old), &networks),
            [
                "Mode.Global: {} ->",
                "Mode.Replicated.Replicas: -> 0",
                "TaskTemplate.ContainerSpec.Env: [\"A=1\"] -> [\"A=2\"]"
            ]
        );
    }

    #[test]
    fn explicit_zero_or_empty_value_differs_from_default() {
        let no_networks = BTreeMap::new();
        let implicit = json!({ "TaskTemplate": { "RestartPolicy": { "Condition": "any" } } });
        let mut explicit = implicit.clone();
        explicit["TaskTemplate"]["RestartPolicy"]["Delay"] = json!(0);
        explicit["Labels"] = json!({ "marked": "" });
        assert_eq!(
            changes(&implicit, &explicit, &no_networks),
            ["Labels.marked: -> \"\"", "TaskTemplate.RestartPolicy.Delay: -> 0"]
        );
        assert!(changes(&explicit, &explicit, &no_networks).is_empty());
    }
}
