//! `peer stack diff`: compares the Compose files with the specs stored in the cluster.
//!
//! A deploy uses the same comparison to skip unchanged services.

use super::{DiffArgs, apply, deployed_services};
use crate::client::{Client, no_such};
use crate::console::Console;
use crate::error::CliError;
use crate::image::familiar_name;
use crate::network::network_names;
use crate::spec_diff::{Difference, differences};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{CompareResponse, ObjectSpec, ServiceSpec, percent_encode};
use peer_compose::{FileKind, FileObject};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

/// Runs `peer stack diff`.
pub async fn diff(args: &DiffArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let stack = args.compose.load(console)?;
    let deployed = deployed_services(&args.compose.stack, client).await?;
    let networks = network_names(client).await?;
    let mut out = String::new();
    for network in stack
        .networks
        .iter()
        .filter(|network| network.create.is_some())
    {
        if !apply::network_exists(network, client, console).await? {
            let _ = writeln!(out, "+ network {}", network.name);
        }
    }
    for (kind, objects) in [
        (FileKind::Secret, &stack.secrets),
        (FileKind::Config, &stack.configs),
    ] {
        for object in objects {
            if content_differs(kind, object, client, &mut out).await? {
                let note = affected_services_note(kind, &object.name, &stack.services);
                let _ = writeln!(
                    out,
                    "~ {} {}: content changed{note}",
                    kind.noun(),
                    object.name
                );
            }
        }
    }
    for service in &stack.services {
        let Some(old) = deployed.get(&service.name) else {
            let _ = writeln!(out, "+ service {}", service.name);
            continue;
        };
        let old = without_versions(old.spec.clone());
        let new = ignore_digest(service.spec.clone(), &old);
        let changes = changes(&old, &without_versions(new), &networks);
        if !changes.is_empty() {
            let _ = writeln!(out, "~ service {}", service.name);
            changes
                .iter()
                .for_each(|change| out.push_str(&format!("    {change}\n")));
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
    if args.exit_code && !out.is_empty() {
        Err(CliError::silent())
    } else {
        Ok(())
    }
}

/// Returns a suffix that lists the services that use the secret or config, or an empty string.
fn affected_services_note(
    kind: FileKind,
    name: &str,
    services: &[peer_compose::Service],
) -> String {
    let uses_object = |service: &&peer_compose::Service| {
        service
            .spec
            .container()
            .is_some_and(|container| match kind {
                FileKind::Secret => container
                    .secrets
                    .iter()
                    .flatten()
                    .any(|entry| entry.name.as_deref() == Some(name)),
                FileKind::Config => container
                    .configs
                    .iter()
                    .flatten()
                    .any(|entry| entry.name.as_deref() == Some(name)),
            })
    };
    let names: Vec<&str> = services
        .iter()
        .filter(uses_object)
        .map(|service| &*service.name)
        .collect();
    if names.is_empty() {
        String::new()
    } else {
        format!("; replaces the tasks of {}", names.join(", "))
    }
}

/// Returns true if an existing secret or config has different content. For a new one, appends a `+`
/// line to `out` and returns false.
///
/// The agent compares secrets, because the API never returns their content.
async fn content_differs(
    kind: FileKind,
    object: &FileObject,
    client: &Client,
    out: &mut String,
) -> Result<bool, CliError> {
    let existing = apply::latest_version(kind, &object.name, client).await?;
    let Some(content) = &object.content else {
        // An external object must exist. A deploy would fail too.
        return existing
            .map(|_| false)
            .ok_or_else(|| no_such(kind.noun(), &object.name));
    };
    let Some(existing) = existing else {
        let _ = writeln!(out, "+ {} {}", kind.noun(), object.name);
        return Ok(false);
    };
    let old_driver = existing
        .spec
        .templating
        .and_then(|driver| driver.name)
        .unwrap_or_default();
    if old_driver != content.template_driver.as_deref().unwrap_or_default() {
        return Ok(true);
    }
    if content.driver.is_some() {
        return Ok(false);
    }
    let data = STANDARD.encode(&content.data);
    if kind == FileKind::Config {
        return Ok(existing.spec.data.unwrap_or_default() != data);
    }
    let path = format!("/peer/secrets/{}/compare", percent_encode(&existing.id));
    match client
        .post::<CompareResponse>(
            &path,
            &ObjectSpec {
                data: Some(data),
                ..ObjectSpec::default()
            },
        )
        .await
    {
        Ok(response) => Ok(!response.same),
        Err(error) if error.is_not_found() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Removes the ids and version suffixes of secrets and configs, which Compose files do not contain.
fn without_versions(mut spec: ServiceSpec) -> ServiceSpec {
    let container = spec.container_mut();
    let secrets = container
        .secrets
        .iter_mut()
        .flatten()
        .map(|entry| (&mut entry.id, &mut entry.name));
    let configs = container
        .configs
        .iter_mut()
        .flatten()
        .map(|entry| (&mut entry.id, &mut entry.name));
    for (id, name) in secrets.chain(configs) {
        *id = None;
        if let Some(name) = name
            && let Some((base_name, version)) = name.rsplit_once(".v")
            && version.chars().all(|c| c.is_ascii_digit())
        {
            name.truncate(base_name.len());
        }
    }
    spec
}

/// Copies the pinned image from `old` if both specs name the same tag, so that the digest is not
/// reported as a change.
fn ignore_digest(mut new: ServiceSpec, old: &ServiceSpec) -> ServiceSpec {
    if familiar_name(new.image()) == familiar_name(old.image()) {
        new.container_mut().image = Some(old.image().to_owned());
    }
    new
}

/// Returns one line for each value that differs between two service specs.
pub fn changes(
    old: &ServiceSpec,
    new: &ServiceSpec,
    networks: &BTreeMap<String, String>,
) -> Vec<String> {
    let line = |difference: Difference| match (difference.old, difference.new) {
        (old, None) => format!("{}: {} ->", difference.path, old.unwrap_or_default()),
        (None, Some(new)) => format!("{}: -> {new}", difference.path),
        (Some(old), Some(new)) => format!("{}: {old} -> {new}", difference.path),
    };
    differences(old, new, networks)
        .into_iter()
        .map(line)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;
    use serde_json::json;

    #[test]
    fn diff_ignores_equivalent_values_and_lists_changes() {
        let networks = BTreeMap::from([("n1".to_owned(), "st_front".to_owned())]);
        let old = json!({ "Name": "a", "EndpointSpec": { "Mode": "vip" }, "Labels": { "com.peer.stack.deployed": "x" }, "Mode": { "Global": {} },
            "TaskTemplate": { "Runtime": "container", "ForceUpdate": 0, "Networks": [{ "Target": "n1" }],
                "ContainerSpec": { "Image": "x:1@sha256:0", "Env": ["A=1"], "TTY": false, "Mounts": null } } });
        let new = json!({ "Name": "a", "Mode": { "Global": {} },
            "TaskTemplate": { "Networks": [{ "Target": "st_front" }], "ContainerSpec": { "Image": "x:1", "Env": ["A=1"] } } });
        let old: ServiceSpec = from_json(old);
        assert!(
            changes(
                &old,
                &ignore_digest(from_json(new.clone()), &old),
                &networks
            )
            .is_empty()
        );
        let mut changed = new.clone();
        changed["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["A=2"]);
        changed["Mode"] = json!({ "Replicated": { "Replicas": 0 } });
        assert_eq!(
            changes(&old, &ignore_digest(from_json(changed), &old), &networks),
            [
                "Mode.Global: {} ->",
                "Mode.Replicated.Replicas: -> 0",
                "TaskTemplate.ContainerSpec.Env: [\"A=1\"] -> [\"A=2\"]"
            ]
        );
    }

    #[test]
    fn swarm_form_of_a_spec_equals_the_submitted_form() {
        let secret = |target: &str| json!({ "SecretName": "s", "File": { "Name": target } });
        let submitted = json!({
            "Mode": { "Replicated": {} }, "UpdateConfig": { "Parallelism": 1, "Delay": 0, "FailureAction": "pause" },
            "EndpointSpec": { "Ports": [{ "TargetPort": 2 }, { "TargetPort": 1, "Protocol": "UDP" }] },
            "TaskTemplate": { "RestartPolicy": {}, "ContainerSpec": {
                "Secrets": [secret("a"), secret("b")],
                "Mounts": [{ "Type": "bind", "BindOptions": {}, "Consistency": "cached" }],
            } },
        });
        let port = |target, protocol| json!({ "TargetPort": target, "Protocol": protocol, "PublishMode": "ingress" });
        let stored = json!({
            "Mode": { "Replicated": { "Replicas": 1 } },
            "UpdateConfig": { "Parallelism": 1, "FailureAction": "pause", "Order": "stop-first", "MaxFailureRatio": 0 },
            "EndpointSpec": { "Mode": "vip", "Ports": [port(1, "udp"), port(2, "tcp")] },
            "TaskTemplate": { "RestartPolicy": { "Condition": "any", "MaxAttempts": 0 }, "ContainerSpec": {
                "Isolation": "default", "Secrets": [secret("b"), secret("a")],
                "Mounts": [{ "Type": "bind" }],
            } },
        });
        assert_eq!(
            changes(&from_json(stored), &from_json(submitted), &BTreeMap::new()),
            [""; 0]
        );
    }

    #[test]
    fn explicit_zero_or_empty_value_differs_from_default() {
        let no_networks = BTreeMap::new();
        let implicit = json!({ "TaskTemplate": { "RestartPolicy": { "Condition": "any" } } });
        let mut explicit = implicit.clone();
        explicit["TaskTemplate"]["RestartPolicy"]["Delay"] = json!(0);
        explicit["Labels"] = json!({ "marked": "" });
        explicit["TaskTemplate"]["LogDriver"] = json!({ "Options": { "tag": "" } });
        let (implicit, explicit) = (from_json(implicit), from_json(explicit));
        assert_eq!(
            changes(&implicit, &explicit, &no_networks),
            [
                "Labels.marked: -> \"\"",
                "TaskTemplate.LogDriver.Options.tag: -> \"\"",
                "TaskTemplate.RestartPolicy.Delay: -> 0"
            ]
        );
        assert!(changes(&explicit, &explicit, &no_networks).is_empty());
    }
}
