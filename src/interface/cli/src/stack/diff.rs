//! `peer stack diff`, and the printed form of a release's plan.
//!
//! The CLI sends a release as a *proposal*, and the agent returns the *plan*: the changes that it
//! would make.

use super::deploy::{ComposeArgs, reserve_stdout};
use super::masking::{MaskedDifference, mask};
use super::report::Format;
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use clap::Args;
use peer_api_types::{ChangeAction, Difference, ReleasePlan, ResourceKind};
use peer_model::spec::STANDBY_LABEL;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// Arguments of `peer stack diff`.
#[derive(Debug, Args)]
pub struct DiffArgs {
    #[command(flatten)]
    compose: ComposeArgs,
    /// Exit with 1 if anything differs
    #[arg(long)]
    exit_code: bool,
    /// Format the output: json, or a Go template such as '{{len .Changes}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

/// The result for `--format`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct DiffReport<'a> {
    changes: &'a [Change],
    notes: &'a [String],
}

/// The change of one object, in a form that is safe to print.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Change {
    action: ChangeAction,
    kind: ResourceKind,
    name: String,
    /// Describes an update that has no `differences`, or an effect that they do not show.
    reason: String,
    differences: Vec<MaskedDifference>,
}

impl Change {
    fn print(&self, console: &mut Console) -> Result<(), CliError> {
        let object = format!("{} {}", self.kind, self.name);
        let line = match self.action {
            ChangeAction::Create => format!("+ {object}"),
            ChangeAction::Remove => format!("- {object}"),
            _ if self.reason.is_empty() => format!("~ {object}"),
            _ => format!("~ {object}: {}", self.reason),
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
    let prunes = true;
    let differs = compare(
        &args.compose,
        prunes,
        args.format.as_deref(),
        client,
        console,
    )
    .await?;
    if args.exit_code && differs {
        return Err(CliError::silent());
    }
    Ok(())
}

/// Prints what a deploy would change. Returns true if it would change anything.
pub async fn compare(
    args: &ComposeArgs,
    prunes: bool,
    format: Option<&str>,
    client: &Client,
    console: &mut Console,
) -> Result<bool, CliError> {
    let format = Format::parse(format)?;
    if format.is_some() {
        reserve_stdout(console);
    }
    let mut proposal = args.prepare(&args.open()?, client, console).await?;
    proposal.request.prune = prunes;
    console.is_stdout_reserved = false;

    let plan = proposal.plan(client).await?;
    proposal.check(&plan, console)?;

    let changes = all_changes(&plan);
    if let Some(format) = format {
        let report = DiffReport {
            changes: &changes,
            notes: &plan.notes,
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
pub fn print_plan(plan: &ReleasePlan, stack: &str, console: &mut Console) -> Result<(), CliError> {
    let changes = all_changes(plan);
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

fn all_changes(plan: &ReleasePlan) -> Vec<Change> {
    // The services that get a new version, for each secret and config.
    let mut users: BTreeMap<(ResourceKind, &str), BTreeSet<&str>> = BTreeMap::new();
    for change in &plan.changes {
        for object in change.differences.iter().filter_map(renewed_object) {
            users.entry(object).or_default().insert(&change.name);
        }
    }

    let mut changes = Vec::new();
    for change in &plan.changes {
        let mut reason = change.reason.clone();
        if let Some(names) = users.get(&(change.kind.clone(), change.name.as_str())) {
            let names = Vec::from_iter(names.iter().copied()).join(", ");
            reason.push_str(&format!("; replaces the tasks of {names}"));
        }
        if let Some(effect) = change.differences.iter().find_map(standby_effect) {
            reason = effect.to_owned();
        }

        changes.push(Change {
            action: change.action.clone(),
            kind: change.kind.clone(),
            name: change.name.clone(),
            reason,
            differences: mask(&change.differences),
        });
    }
    changes
}

/// Describes the effect of a changed [`STANDBY_LABEL`]. Most other labels leave the tasks alone.
fn standby_effect(difference: &Difference) -> Option<&'static str> {
    if difference.path.strip_prefix("Labels.") != Some(STANDBY_LABEL) {
        return None;
    }

    Some(match (&difference.old, &difference.new) {
        (Some(_), Some(_)) => "replaces its tasks",
        _ => "converts its volumes, and replaces its tasks with one short stop",
    })
}

/// Returns the secret or config of which `difference` selects a later version, such as `key.v2`.
fn renewed_object(difference: &Difference) -> Option<(ResourceKind, &str)> {
    let kind = match difference.path.rsplit('.').next()? {
        "SecretName" => ResourceKind::Secret,
        "ConfigName" => ResourceKind::Config,
        _ => return None,
    };

    let version = difference.new.as_deref()?.trim_matches('"');
    Some((kind, version.rsplit_once(".v")?.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;
    use peer_api_types::ServiceSpec;
    use peer_model::spec::differences;
    use serde_json::json;

    #[test]
    fn added_standby_label_is_shown_with_its_effect() {
        let spec = |labels| -> ServiceSpec { from_json(json!({ "Labels": labels })) };
        let old = spec(json!({ "tier": "db" }));
        let new = spec(json!({ "tier": "db", "peer.standby": "auto" }));

        let differences = differences(&old, &new, &BTreeMap::new());

        let effect = standby_effect(&differences[0]).unwrap();
        assert!(effect.starts_with("converts its volumes"), "{effect}");
        assert_eq!(
            mask(&differences)[0].to_string(),
            r#"Labels.peer.standby: -> "auto""#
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

        let differences = differences(&spec("old", "a"), &spec("new", "b"), &BTreeMap::new());
        let lines = mask(&differences);

        assert_eq!(
            Vec::from_iter(
                lines
                    .iter()
                    .map(|line| line.to_string().replace("TaskTemplate.ContainerSpec", ""))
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
}
