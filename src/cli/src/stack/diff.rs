//! `peer stack diff`: compares the Compose files with the specs stored in the cluster.
//!
//! A deploy uses the same comparison to skip unchanged services.

use super::{Diff, apply, compose, existing};
use crate::client::{ApiError, Client, escaped, no_such};
use crate::spec_diff::{Difference, differences};
use crate::console::Console;
use crate::error::CliError;
use crate::json::{items, text};
use crate::service::image::familiar;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

/// Returns network names by id, so that a reference by name and a reference by id compare as equal.
pub async fn network_names(client: &Client) -> Result<BTreeMap<String, String>, CliError> {
    let answer = client.get("/networks").await?;
    Ok(items(&answer).iter().map(|n| (text(n, "/Id").to_owned(), text(n, "/Name").to_owned())).collect())
}

/// Runs `peer stack diff`.
pub async fn diff(args: &Diff, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let stack = args.files.load(console)?;
    let before = existing(&args.files.stack, client).await?;
    let networks = network_names(client).await?;
    let mut out = String::new();
    for network in
        stack.networks.iter().filter(|n| n.create.is_some() && !networks.values().any(|name| *name == n.name))
    {
        let _ = writeln!(out, "+ network {}", network.name);
    }
    for (noun, objects) in [("secret", &stack.secrets), ("config", &stack.configs)] {
        for object in objects {
            if differs(noun, object, client, &mut out).await? {
                let users = users(noun, &object.name, &stack.services);
                let _ = writeln!(out, "~ {noun} {}: content changed{users}", object.name);
            }
        }
    }
    for service in &stack.services {
        let Some(old) = before.get(&service.name) else {
            let _ = writeln!(out, "+ service {}", service.name);
            continue;
        };
        let old = without_versions(old.get("Spec").cloned().unwrap_or(Value::Null));
        let new = without_digest(Value::Object(service.spec.clone()), &old);
        let changes = changes(&old, &without_versions(new), &networks);
        if !changes.is_empty() {
            let _ = writeln!(out, "~ service {}", service.name);
            changes.iter().for_each(|change| out.push_str(&format!("    {change}\n")));
        }
    }
    let wanted: BTreeSet<&String> = stack.services.iter().map(|service| &service.name).collect();
    for name in before.keys().filter(|name| !wanted.contains(name)) {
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
fn users(noun: &str, name: &str, services: &[compose::Service]) -> String {
    let (list, key) = if noun == "secret" { ("Secrets", "SecretName") } else { ("Configs", "ConfigName") };
    let has_it = |service: &&compose::Service| {
        let container = service.spec.get("TaskTemplate").and_then(|task| task.get("ContainerSpec"));
        let used = container.and_then(|container| container.get(list)).map(items).unwrap_or_default();
        used.iter().any(|object| object.get(key).and_then(Value::as_str) == Some(name))
    };
    let names: Vec<&str> = services.iter().filter(has_it).map(|service| &*service.name).collect();
    if names.is_empty() { String::new() } else { format!("; replaces the tasks of {}", names.join(", ")) }
}

/// Returns true if an existing secret or config has different content. For a new one, appends a `+`
/// line to `out` and returns false.
///
/// The agent compares secrets, because the API never returns their content.
async fn differs(
    noun: &str,
    object: &compose::FileObject,
    client: &Client,
    out: &mut String,
) -> Result<bool, CliError> {
    use base64::Engine;
    let found = apply::newest(noun, &object.name, client).await?;
    let Some(content) = &object.content else {
        // An external object must exist. A deploy would fail too.
        return found.map(|_| false).ok_or_else(|| no_such(noun, &object.name));
    };
    let Some(found) = found else {
        let _ = writeln!(out, "+ {noun} {}", object.name);
        return Ok(false);
    };
    let data = &content.data;
    let same_driver = text(&found, "/Spec/Templating/Name") == content.template_driver.as_deref().unwrap_or_default();
    let same = same_driver
        && match noun {
            "config" => text(&found, "/Spec/Data") == base64::engine::general_purpose::STANDARD.encode(data),
            _ => {
                let path = format!("/peer/secrets/{}/compare", escaped(text(&found, "/ID")));
                let body = json!({ "Data": base64::engine::general_purpose::STANDARD.encode(data) });
                match client.post(&path, Some(&body)).await {
                    Ok(answer) => answer["Same"] == true,
                    Err(ApiError::Refused { status: 404, .. }) => true,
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
                && let Some((first, version)) = name.rsplit_once(".v")
                && version.chars().all(|c| c.is_ascii_digit())
            {
                *name = first.to_owned();
            }
        }
    }
    spec
}

/// Copies the pinned image from `old` if both specs name the same tag, so that the digest is not
/// reported as a change.
fn without_digest(mut new: Value, old: &Value) -> Value {
    const IMAGE: &str = "/TaskTemplate/ContainerSpec/Image";
    let was = text(old, IMAGE).to_owned();
    if let Some(image) = new.pointer_mut(IMAGE)
        && familiar(&crate::service::image::tagged(image.as_str().unwrap_or_default())) == familiar(&was)
    {
        *image = json!(was);
    }
    new
}

/// Returns one line for each value that differs between two service specs.
pub fn changes(old: &Value, new: &Value, networks: &BTreeMap<String, String>) -> Vec<String> {
    let line = |found: Difference| match (found.old, found.new) {
        (old, None) => format!("{}: {} ->", found.path, old.unwrap_or_default()),
        (None, Some(new)) => format!("{}: -> {new}", found.path),
        (Some(old), Some(new)) => format!("{}: {old} -> {new}", found.path),
    };
    differences(old, new, networks).into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_means_the_same_is_no_change_and_what_changes_is_one_line() {
        let networks = BTreeMap::from([("n1".to_owned(), "st_front".to_owned())]);
        let old = json!({ "Name": "a", "EndpointSpec": { "Mode": "vip" }, "Labels": { "com.peer.stack.deployed": "x" }, "Mode": { "Global": {} },
            "TaskTemplate": { "Runtime": "container", "ForceUpdate": 0, "Networks": [{ "Target": "n1" }],
                "ContainerSpec": { "Image": "x:1@sha256:0", "Env": ["A=1"], "TTY": false, "Mounts": null } } });
        let new = json!({ "Name": "a", "Mode": { "Global": {} },
            "TaskTemplate": { "Networks": [{ "Target": "st_front" }], "ContainerSpec": { "Image": "x:1", "Env": ["A=1"] } } });
        assert!(changes(&old, &without_digest(new.clone(), &old), &networks).is_empty());
        let mut changed = new.clone();
        changed["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["A=2"]);
        changed["Mode"] = json!({ "Replicated": { "Replicas": 0 } });
        assert_eq!(
            changes(&old, &without_digest(changed, &old), &networks),
            [
                "Mode.Global: {} ->",
                "Mode.Replicated.Replicas: -> 0",
                "TaskTemplate.ContainerSpec.Env: [\"A=1\"] -> [\"A=2\"]"
            ]
        );
    }

    #[test]
    fn nothing_is_something_where_the_default_is_more() {
        let none = BTreeMap::new();
        let plain = json!({ "TaskTemplate": { "RestartPolicy": { "Condition": "any" } } });
        let mut said = plain.clone();
        said["TaskTemplate"]["RestartPolicy"]["Delay"] = json!(0);
        said["Labels"] = json!({ "marked": "" });
        assert_eq!(changes(&plain, &said, &none), ["Labels.marked: -> \"\"", "TaskTemplate.RestartPolicy.Delay: -> 0"]);
        assert!(changes(&said, &said, &none).is_empty());
    }
}
