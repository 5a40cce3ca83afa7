//! `peer stack diff`: prints the [`Plan`] of a deploy.

use super::masking::{MaskedDifference, mask};
use super::plan::{self, ObjectAction, Plan, ServiceAction, ServicePlan};
use super::report::Format;
use super::sequence::{check_distinct_routes, check_free_addresses, check_kept_services};
use super::{ComposeArgs, DiffArgs};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use peer_api_types::{Service, ServiceSpec};
use peer_compose::{FileKind, Stack};
use peer_model::spec::STACK_LABEL;
use serde::Serialize;

/// The result for `--format`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct DiffReport<'a> {
    changes: &'a [Change],
    notes: &'a [String],
    /// Why a deploy without `--prune` is refused, if it is.
    refusal: Option<String>,
}

/// The change of one object.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Change {
    action: Action,
    /// `network`, `secret`, `config` or `service`.
    kind: &'static str,
    name: String,
    /// Describes an update that has no `differences`.
    reason: String,
    differences: Vec<MaskedDifference>,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Create,
    Update,
    Remove,
}

impl Change {
    fn new(action: Action, kind: &'static str, name: &str) -> Self {
        Self {
            action,
            kind,
            name: name.to_owned(),
            reason: String::new(),
            differences: Vec::new(),
        }
    }

    fn update(kind: &'static str, name: &str, reason: &str) -> Self {
        Self {
            reason: reason.to_owned(),
            ..Self::new(Action::Update, kind, name)
        }
    }

    fn print(&self, console: &mut Console) -> Result<(), CliError> {
        let object = format!("{} {}", self.kind, self.name);
        let line = match self.action {
            Action::Create => format!("+ {object}"),
            Action::Update if self.reason.is_empty() => format!("~ {object}"),
            Action::Update => format!("~ {object}: {}", self.reason),
            Action::Remove => format!("- {object}   (only with --prune)"),
        };
        console.line(&line)?;

        for difference in &self.differences {
            console.line(&format!("    {difference}"))?;
        }
        Ok(())
    }
}

/// Runs `peer stack diff`.
pub async fn diff(args: &DiffArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let format = Format::parse(args.format.as_deref())?;
    let stack = args.compose.load(console)?;

    let differs = compare(&stack, &args.compose, format, client, console).await?;
    if args.exit_code && differs {
        return Err(CliError::silent());
    }
    Ok(())
}

/// Prints what a deploy of `stack` would change. Returns true if it would change anything.
pub async fn compare(
    stack: &Stack,
    args: &ComposeArgs,
    format: Option<Format>,
    client: &Client,
    console: &mut Console,
) -> Result<bool, CliError> {
    let credentials = args.credential_policy(stack);
    let plan = plan::plan(stack, args, credentials, client, console).await?;
    check_distinct_routes(&plan.services)?;

    let mut others: Vec<Service> = client.get("/services").await?;
    others.retain(|service| service.spec.label(STACK_LABEL) != Some(args.stack.as_str()));
    check_free_addresses(&plan, &others)?;

    let refusal = check_kept_services(&plan).err();
    if let Some(refusal) = &refusal {
        console.warn(&format!("a deploy without --prune is refused: {refusal}"));
    }

    let changes = all_changes(&plan, console);
    if let Some(format) = format {
        let report = DiffReport {
            changes: &changes,
            notes: &plan.notes,
            refusal: refusal.map(|refusal| refusal.to_string()),
        };
        format.print(&report, console)?;
    } else if changes.is_empty() {
        // Print to stderr, so that stdout is empty when nothing differs.
        console.note("no changes");
        for note in &plan.notes {
            console.note(note);
        }
    } else {
        print_changes(&changes, &plan.notes, console)?;
    }

    Ok(!changes.is_empty())
}

/// Prints the plan that a deploy is about to apply.
pub fn print_plan(plan: &Plan<'_>, stack: &str, console: &mut Console) -> Result<(), CliError> {
    let changes = all_changes(plan, console);
    if changes.is_empty() {
        console.line(&format!("Stack {stack} has no changes"))?;
    } else {
        console.line(&format!("Changes of stack {stack}:"))?;
    }

    print_changes(&changes, &plan.notes, console)
}

fn print_changes(
    changes: &[Change],
    notes: &[String],
    console: &mut Console,
) -> Result<(), CliError> {
    for change in changes {
        change.print(console)?;
    }
    for note in notes {
        console.line(note)?;
    }
    Ok(())
}

fn all_changes(plan: &Plan<'_>, console: &mut Console) -> Vec<Change> {
    let mut changes = Vec::new();
    for network in &plan.networks {
        changes.push(Change::new(Action::Create, "network", &network.name));
    }

    changes.extend(object_changes(plan));
    changes.extend(service_changes(plan, console));
    changes
}

/// Returns the changes of secrets and configs.
fn object_changes(plan: &Plan<'_>) -> Vec<Change> {
    let mut changes = Vec::new();
    for object in &plan.objects {
        let noun = object.kind.noun();
        let name = &object.object.name;

        changes.push(match object.action {
            ObjectAction::Create(_) => Change::new(Action::Create, noun, name),
            ObjectAction::Renew(..) => {
                let note = affected_services_note(object.kind, name, &plan.services);
                Change::update(noun, name, &format!("content changed{note}"))
            }
            ObjectAction::Relabel(..) => Change::update(noun, name, "labels changed"),
            ObjectAction::Keep(_) => continue,
        });
    }

    changes
}

/// Returns the changes of services, including the removals that need `--prune`.
fn service_changes(plan: &Plan<'_>, console: &mut Console) -> Vec<Change> {
    let mut changes = Vec::new();
    for service in &plan.services {
        let name = &service.service.name;

        changes.push(match &service.action {
            ServiceAction::Create => Change::new(Action::Create, "service", name),
            ServiceAction::Update(differences) => Change {
                differences: mask(differences),
                ..Change::new(Action::Update, "service", name)
            },
            ServiceAction::Retry => Change::update("service", name, "retries the paused update"),
            ServiceAction::Rerun => {
                Change::update("service", name, "runs again, because it has failed")
            }
            ServiceAction::SendCredentials => {
                console.note(&format!(
                    "service {name} gets the registry credentials again"
                ));
                continue;
            }
            ServiceAction::Keep => continue,
        });
    }

    for service in &plan.obsolete {
        changes.push(Change::new(Action::Remove, "service", service.name()));
    }

    changes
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
        mask(&crate::spec_diff::differences(old, new, networks))
            .iter()
            .map(ToString::to_string)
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
                "TaskTemplate.ContainerSpec.Env.A: (changed)"
            ]
        );
    }

    #[test]
    fn free_text_is_named_but_not_shown() {
        let spec = |secret: &str, variable: &str| -> ServiceSpec {
            let options = json!({ "DriverConfig": { "Options": { "o": secret } } });
            let container = json!({
                "Image": variable, "Args": [secret], "Labels": { "Mode": secret },
                "Env": [format!("{variable}=1"), format!("KEY={secret}"), "SAME=1"],
                "Healthcheck": { "Test": ["CMD", secret] },
                "Mounts": [{ "Type": "volume", "Source": variable, "VolumeOptions": options }],
            });
            let log_driver = json!({ "Options": { "token": secret } });
            from_json(json!({
                "Labels": { "auth": secret },
                "TaskTemplate": { "ContainerSpec": container, "LogDriver": log_driver },
            }))
        };

        let lines = changes(&spec("old", "a"), &spec("new", "b"), &BTreeMap::new());

        assert_eq!(
            Vec::from_iter(
                lines
                    .iter()
                    .map(|line| line.replace("TaskTemplate.ContainerSpec", ""))
            ),
            [
                "Labels.auth: (changed)",
                ".Args: (changed)",
                ".Env.KEY: (changed)",
                ".Env.a: (removed)",
                ".Env.b: (added)",
                ".Healthcheck.Test: (changed)",
                r#".Image: "a" -> "b""#,
                ".Labels.Mode: (changed)",
                r#".Mounts[0].Source: "a" -> "b""#,
                ".Mounts[0].VolumeOptions.DriverConfig.Options.o: (changed)",
                "TaskTemplate.LogDriver.Options.token: (changed)",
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
                "Labels.marked: (added)",
                "TaskTemplate.LogDriver.Options.tag: (added)",
                "TaskTemplate.RestartPolicy.Delay: -> 0"
            ]
        );
        assert!(changes(&explicit, &explicit, &no_networks).is_empty());
    }
}
