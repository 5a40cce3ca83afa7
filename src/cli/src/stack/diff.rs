//! `peer stack diff`: prints the [`Plan`] of a deploy.

use super::DiffArgs;
use super::plan::{self, ObjectAction, Plan, ServiceAction, ServicePlan};
use super::sequence::check_kept_services;
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::spec_diff::Difference;
use peer_api_types::ServiceSpec;
use peer_compose::FileKind;

/// Runs `peer stack diff`.
pub async fn diff(args: &DiffArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let stack = args.compose.load(console)?;
    let plan = plan::plan(&stack, &args.compose, client, console).await?;

    if let Err(refusal) = check_kept_services(&plan) {
        console.warn(&format!("a deploy without --prune is refused: {refusal}"));
    }

    let mut lines = Vec::new();
    for network in &plan.networks {
        lines.push(format!("+ network {}", network.name));
    }
    lines.extend(object_lines(&plan));
    lines.extend(service_lines(&plan, console));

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

/// Returns a line for each secret or config that changes.
fn object_lines(plan: &Plan<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    for object in &plan.objects {
        let noun = object.kind.noun();
        let name = &object.object.name;

        match object.action {
            ObjectAction::Create(_) => lines.push(format!("+ {noun} {name}")),
            ObjectAction::Renew(..) => {
                let note = affected_services_note(object.kind, name, &plan.services);
                lines.push(format!("~ {noun} {name}: content changed{note}"));
            }
            ObjectAction::Relabel(..) => lines.push(format!("~ {noun} {name}: labels changed")),
            ObjectAction::Keep(_) => {}
        }
    }

    lines
}

/// Returns the lines for the services that change, or that `--prune` would remove.
fn service_lines(plan: &Plan<'_>, console: &mut Console) -> Vec<String> {
    let mut lines = Vec::new();
    for service in &plan.services {
        let name = &service.service.name;

        match &service.action {
            ServiceAction::Create => lines.push(format!("+ service {name}")),
            ServiceAction::Update(changes) => {
                lines.push(format!("~ service {name}"));
                for change in changes {
                    lines.push(format!("    {}", format_difference(change.clone())));
                }
            }
            ServiceAction::Retry => {
                lines.push(format!("~ service {name}: retries the paused update"));
            }
            ServiceAction::Rerun => {
                lines.push(format!(
                    "~ service {name}: runs again, because it has failed"
                ));
            }
            ServiceAction::SendCredentials => {
                console.note(&format!(
                    "service {name} gets the registry credentials again"
                ));
            }
            ServiceAction::Keep => {}
        }
    }

    for service in &plan.obsolete {
        lines.push(format!(
            "- service {}   (only with --prune)",
            service.name()
        ));
    }

    lines
}

/// Returns a suffix that lists the services that use the secret or config, or an empty string.
fn affected_services_note(kind: FileKind, name: &str, services: &[ServicePlan]) -> String {
    let names: Vec<&str> = services
        .iter()
        .map(|plan| &plan.service)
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
    use std::collections::BTreeMap;

    /// Returns one line for each value that differs between two service specs.
    fn changes(
        old: &ServiceSpec,
        new: &ServiceSpec,
        networks: &BTreeMap<String, String>,
    ) -> Vec<String> {
        crate::spec_diff::differences(old, new, networks)
            .into_iter()
            .map(format_difference)
            .collect()
    }

    #[test]
    fn diff_ignores_equivalent_values_and_lists_changes() {
        let networks = BTreeMap::from([("n1".to_owned(), "st_front".to_owned())]);
        let old = json!({ "Name": "a", "EndpointSpec": { "Mode": "vip" }, "Labels": { "com.peer.stack.deployed": "x" }, "Mode": { "Global": {} },
            "TaskTemplate": { "Runtime": "container", "ForceUpdate": 0, "Networks": [{ "Target": "n1" }],
                "ContainerSpec": { "Image": "x:1", "Env": ["A=1"], "TTY": false, "Mounts": null } } });
        let new = json!({ "Name": "a", "Mode": { "Global": {} },
            "TaskTemplate": { "Networks": [{ "Target": "st_front" }], "ContainerSpec": { "Image": "x:1", "Env": ["A=1"] } } });
        let old: ServiceSpec = from_json(old);
        assert!(changes(&old, &from_json(new.clone()), &networks).is_empty());
        let mut changed = new.clone();
        changed["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["A=2"]);
        changed["Mode"] = json!({ "Replicated": { "Replicas": 0 } });
        assert_eq!(
            changes(&old, &from_json(changed), &networks),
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
