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
use peer_api_types::{CompareResponse, Object, ObjectSpec, Service, ServiceSpec, percent_encode};
use peer_compose::{FileKind, FileObject, Stack};
use std::collections::{BTreeMap, BTreeSet};

/// Runs `peer stack diff`.
pub async fn diff(args: &DiffArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let stack = args.compose.load(console)?;
    let deployed = deployed_services(&args.compose.stack, client).await?;
    let networks = network_names(client).await?;

    let mut lines = Vec::new();
    for network in &stack.networks {
        let is_external = network.create.is_none();
        if !is_external && !apply::network_exists(network, client, console).await? {
            lines.push(format!("+ network {}", network.name));
        }
    }
    lines.extend(object_lines(FileKind::Secret, &stack.secrets, &stack, client).await?);
    lines.extend(object_lines(FileKind::Config, &stack.configs, &stack, client).await?);
    lines.extend(service_lines(&stack, &deployed, &networks));

    if lines.is_empty() {
        // Print to stderr, so that stdout is empty when nothing differs.
        console.note("no changes");
        return Ok(());
    }

    console.line(&lines.join("\n"))?;
    if args.exit_code {
        return Err(CliError::silent());
    }
    Ok(())
}

/// Returns a line for each of the stack's secrets or configs that is new or has other content.
async fn object_lines(
    kind: FileKind,
    objects: &[FileObject],
    stack: &Stack,
    client: &Client,
) -> Result<Vec<String>, CliError> {
    let noun = kind.noun();

    let mut lines = Vec::new();
    for object in objects {
        let name = &object.name;
        let Some(existing) = apply::latest_version(kind, name, client).await? else {
            // An external object must exist. A deploy would fail too.
            if object.content.is_none() {
                return Err(no_such(noun, name));
            }
            lines.push(format!("+ {noun} {name}"));
            continue;
        };

        if content_differs(kind, object, existing, client).await? {
            let note = affected_services_note(kind, name, &stack.services);
            lines.push(format!("~ {noun} {name}: content changed{note}"));
        }
    }

    Ok(lines)
}

/// Returns the lines for the services that are new, that differ, or that `--prune` would remove.
fn service_lines(
    stack: &Stack,
    deployed: &BTreeMap<String, Service>,
    networks: &BTreeMap<String, String>,
) -> Vec<String> {
    let mut lines = Vec::new();
    for service in &stack.services {
        let Some(old) = deployed.get(&service.name) else {
            lines.push(format!("+ service {}", service.name));
            continue;
        };

        let old = without_versions(old.spec.clone());
        let new = without_versions(ignore_digest(service.spec.clone(), &old));
        let changes = changes(&old, &new, networks);
        if !changes.is_empty() {
            lines.push(format!("~ service {}", service.name));
        }
        for change in changes {
            lines.push(format!("    {change}"));
        }
    }

    let desired: BTreeSet<&String> = stack.services.iter().map(|service| &service.name).collect();
    for name in deployed.keys().filter(|name| !desired.contains(name)) {
        lines.push(format!("- service {name}   (only with --prune)"));
    }

    lines
}

/// Returns a suffix that lists the services that use the secret or config, or an empty string.
fn affected_services_note(
    kind: FileKind,
    name: &str,
    services: &[peer_compose::Service],
) -> String {
    let names: Vec<&str> = services
        .iter()
        .filter(|service| uses_object(&service.spec, kind, name))
        .map(|service| service.name.as_str())
        .collect();

    if names.is_empty() {
        String::new()
    } else {
        format!("; replaces the tasks of {}", names.join(", "))
    }
}

fn uses_object(spec: &ServiceSpec, kind: FileKind, name: &str) -> bool {
    let Some(container) = spec.container() else {
        return false;
    };

    match kind {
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
    }
}

/// Returns true if the Compose file gives a secret or config other content than `existing` has.
async fn content_differs(
    kind: FileKind,
    object: &FileObject,
    existing: Object,
    client: &Client,
) -> Result<bool, CliError> {
    // The file has no content for an external object.
    let Some(content) = &object.content else {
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

    // A secret with a driver has no stored content.
    if content.driver.is_some() {
        return Ok(false);
    }

    let data = STANDARD.encode(&content.data);
    if kind == FileKind::Config {
        return Ok(existing.spec.data.unwrap_or_default() != data);
    }

    // The agent compares secrets, because the API never returns their content.
    let path = format!("/peer/secrets/{}/compare", percent_encode(&existing.id));
    let request = ObjectSpec {
        data: Some(data),
        ..ObjectSpec::default()
    };
    match client
        .without_retries()
        .post::<CompareResponse>(&path, &request)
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
    for secret in container.secrets.iter_mut().flatten() {
        secret.id = None;
        strip_version(&mut secret.name);
    }
    for config in container.configs.iter_mut().flatten() {
        config.id = None;
        strip_version(&mut config.name);
    }

    spec
}

/// Changes a name such as `token.v2` to `token`.
fn strip_version(name: &mut Option<String>) {
    if let Some(name) = name
        && let Some((base_name, version)) = name.rsplit_once(".v")
        && version.chars().all(|c| c.is_ascii_digit())
    {
        name.truncate(base_name.len());
    }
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
    differences(old, new, networks)
        .into_iter()
        .map(format_difference)
        .collect()
}

fn format_difference(Difference { path, old, new }: Difference) -> String {
    match (old, new) {
        (old, None) => format!("{path}: {} ->", old.unwrap_or_default()),
        (None, Some(new)) => format!("{path}: -> {new}"),
        (Some(old), Some(new)) => format!("{path}: {old} -> {new}"),
    }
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
        let implicit = from_json(implicit);
        let explicit = from_json(explicit);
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
