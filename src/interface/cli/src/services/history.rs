//! `peer service history`: lists the revisions that a service can be rolled back to.
//!
//! A *release* here is a revision's [canary release](crate::canary).

use super::revision_summary;
use crate::canary;
use crate::client::{Client, service_path};
use crate::console::Console;
use crate::error::CliError;
use crate::images::reference::familiar_name;
use crate::list::{self, ListArgs, Row};
use crate::tasks::error;
use crate::units;
use clap::Args;
use jiff::Timestamp;
use peer_api_types::{
    ModeKind, Revision, Service, ServiceSpec, UpdateState, VerdictState, percent_encode,
};

const EXAMPLES: &str = "\
Examples:
  peer service history web
  peer service history --no-trunc web
  peer service rollback --to 3 web        roll back to a listed revision";

/// List the retained revisions of a service, newest first
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct History {
    /// Name or ID of the service
    #[arg(value_name = "SERVICE")]
    service: String,
    #[command(flatten)]
    list: ListArgs,
}

const HEADER: [&str; 7] = [
    "REVISION", "IMAGE", "REPLICAS", "CREATED", "AUTHOR", "CHANGES", "NOTE",
];
const FIELDS: [&str; 7] = [
    "Revision", "Image", "Replicas", "Created", "Author", "Changes", "Note",
];
/// Width of the CHANGES column, enough for two constraints.
const MAX_CHANGES_CHARS: usize = 50;

/// Runs `peer service history`.
pub async fn history(
    args: &History,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let path = format!("/peer/services/{}/history", percent_encode(&args.service));
    let mut revisions: Vec<Revision> = client.get(&path).await?;
    revisions.sort_by_key(|revision| std::cmp::Reverse(revision.number));

    let rollout = match client.get::<Service>(&service_path(&args.service)).await {
        Ok(service) => service.update_state().map_or("", rollout_note),
        // The service was removed after the first request. Show its revisions anyway.
        Err(error) if error.is_not_found() => "",
        Err(error) => return Err(error.into()),
    };

    let now = console.now();
    let mut rows = Vec::new();
    for (index, revision) in revisions.iter().enumerate() {
        let base = base_revision(&revisions, index);
        rows.push(row(revision, base, rollout, args.list.no_trunc, now));
    }

    list::print_rows(&args.list, &HEADER, rows, console)
}

/// Returns the revision with which the one at `index` is compared. `revisions` are newest first.
///
/// The current revision is compared with the one that it replaced. Any other is compared with the
/// next older one that stayed in effect.
fn base_revision(revisions: &[Revision], index: usize) -> Option<&Revision> {
    if revisions[index].current
        && let Some(replaced) = revisions.iter().find(|revision| revision.replaced)
    {
        return Some(replaced);
    }

    revisions[index + 1..]
        .iter()
        .find(|older| !was_rolled_back(older))
}

/// Returns true if an operator or the leader has moved the service away from the revision.
fn was_rolled_back(revision: &Revision) -> bool {
    revision.rolled_back_from || revision.verdict.state == VerdictState::RolledBack
}

/// Returns the note on the current revision's rollout, or "" after a successful update.
fn rollout_note(state: &UpdateState) -> &'static str {
    match state {
        UpdateState::Updating => "rolling out",
        UpdateState::Paused => "update paused",
        UpdateState::RollbackStarted => "rollback in progress",
        UpdateState::RollbackPaused => "rollback paused",
        UpdateState::RollbackCompleted => "restored by rollback",
        UpdateState::Completed | UpdateState::Other(_) => "",
    }
}

/// Builds a revision's row. `base` is the revision that it was most likely derived from, if that
/// one is retained.
fn row(
    revision: &Revision,
    base: Option<&Revision>,
    rollout: &str,
    no_trunc: bool,
    now: Timestamp,
) -> Row {
    let spec = &revision.spec;
    let image = if no_trunc {
        spec.image().to_owned()
    } else {
        familiar_name(spec.image())
    };
    let author = if revision.source.is_empty() {
        revision.client.clone()
    } else {
        format!("{} ({})", revision.client, revision.source)
    };

    let changes = base
        .map(|base| revision_summary::summarize(&base.spec, spec))
        .unwrap_or_default();
    let max_chars = if no_trunc {
        usize::MAX
    } else {
        MAX_CHANGES_CHARS
    };

    let number = revision.number.to_string();
    let cells = vec![
        number.clone(),
        image,
        replicas_cell(spec),
        units::format_ago(&revision.created_at, now),
        author,
        error::shorten(&changes, max_chars),
        note_cell(revision, rollout, no_trunc),
    ];
    Row::new(number, &FIELDS, cells)
}

fn replicas_cell(spec: &ServiceSpec) -> String {
    match spec.mode_kind() {
        Some(ModeKind::Global | ModeKind::GlobalJob) => "global".to_owned(),
        _ => spec
            .replicas()
            .or_else(|| spec.replicated_job()?.total_completions)
            .unwrap_or(1)
            .to_string(),
    }
}

/// Returns the NOTE column. `rollout` is the note on the current revision's rollout.
fn note_cell(revision: &Revision, rollout: &str, no_trunc: bool) -> String {
    let mut notes = Vec::new();
    if revision.current {
        notes.push("current".to_owned());
        if !rollout.is_empty() {
            notes.push(rollout.to_owned());
        }
    }

    // The outcome of a canary release already mentions its rollback, and the cause.
    let release = revision.canary.as_ref();
    let is_rollback_in_outcome = release.is_some_and(|status| status.state == "rolled_back");
    let verdict = &revision.verdict;
    let was_rolled_back = was_rolled_back(revision);
    if was_rolled_back && !is_rollback_in_outcome {
        notes.push("rolled back".to_owned());
    }
    if verdict.state == VerdictState::Superseded && !was_rolled_back && release.is_none() {
        notes.push("superseded".to_owned());
    }
    // An unfinished rollout started from this revision, and its tasks still run.
    if revision.fallback {
        notes.push("still serving".to_owned());
    }
    if let Some(release) = release {
        notes.push(canary::outcome(release));
    }

    // A release that was not promoted has ended the rollout, so its outcome is the cause.
    let is_cause_in_outcome = release.is_some_and(|status| status.state != "promoted");
    if !verdict.cause.is_empty() && !is_cause_in_outcome {
        let cause = if no_trunc {
            verdict.cause.as_str()
        } else {
            short_cause(&verdict.cause)
        };
        notes.push(format!("failed: {cause}"));
    }

    notes.join(", ")
}

/// Returns only the task's error, if `cause` ends with one in parentheses.
fn short_cause(cause: &str) -> &str {
    let error = cause
        .split_once(" of task ")
        .and_then(|(_, task)| task.split_once(" ("))
        .and_then(|(_, error)| error.strip_suffix(')'));
    error.unwrap_or(cause)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, console};
    use serde_json::json;

    #[tokio::test]
    async fn revision_after_rollback_is_compared_with_rollback_target() {
        let agent = FakeAgent::start(|request| {
            if request.path == "/services/web" {
                let paused = json!({ "State": "paused" });
                return (200, json!({ "UpdateStatus": paused }));
            }
            let revision = |number: u64, image: &str, replicas: u64| {
                json!({ "Number": number, "Current": number == 5, "Replaced": number == 3,
                    "RolledBackFrom": number == 2, "CreatedAt": "2026-11-22T20:35:30Z",
                    "Spec": { "Mode": { "Replicated": { "Replicas": replicas } }, "TaskTemplate": { "ContainerSpec": { "Image": image } } } })
            };
            (
                200,
                json!([
                    revision(1, "web:1", 6),
                    revision(2, "web:2", 6),
                    revision(3, "web:1", 7),
                    revision(4, "web:3", 7),
                    revision(5, "web:1", 8)
                ]),
            )
        });
        let (mut console, out, _) = console(false);
        console.set_now("2026-11-22T20:37:30Z");
        let format = "{{.Revision}}: {{.Changes}}; {{.Note}}".to_owned();
        let list = ListArgs {
            format,
            quiet: false,
            no_trunc: false,
        };
        history(
            &History {
                service: "web".to_owned(),
                list,
            },
            &agent.client(),
            &mut console,
        )
        .await
        .unwrap();
        assert_eq!(
            out.text(),
            "5: replicas 7->8; current, update paused\n4: image; \n3: replicas 6->7; \n\
             2: image; rolled back\n1: ; \n"
        );
    }

    #[test]
    fn note_of_earlier_revision_has_its_outcome_and_cause() {
        let cause = "update rolled back due to failure of task t1 (non-zero exit (1))";
        let note = |state: &str, cause: &str, no_trunc| {
            let revision = json!({ "Verdict": { "State": state, "Cause": cause } });
            note_cell(&crate::testing::from_json(revision), "", no_trunc)
        };

        assert_eq!(
            note("rolled_back", cause, false),
            "rolled back, failed: non-zero exit (1)"
        );
        assert_eq!(note("paused", cause, true), format!("failed: {cause}"));
        assert_eq!(note("superseded", "", false), "superseded");
        assert_eq!(note("converged", "", false), "");
    }

    #[tokio::test]
    async fn history_lists_newest_first_and_marks_current() {
        let agent = FakeAgent::start(|request| {
            if request.path == "/services/web" {
                return (
                    200,
                    json!({ "UpdateStatus": { "State": "rollback_completed" } }),
                );
            }
            assert_eq!(request.path, "/peer/services/web/history");
            let revision = |number: u64, image: &str, current: bool| {
                json!({ "Number": number, "Current": current, "CreatedAt": "2026-11-22T20:35:30Z", "Author": "n",
                    "Spec": { "Mode": { "Replicated": { "Replicas": 3 } }, "TaskTemplate": { "ContainerSpec": { "Image": image } } } })
            };
            let mut moved = revision(3, "web:2", false);
            moved["Spec"]["TaskTemplate"]["Placement"] =
                json!({ "Constraints": ["node.labels.zone==east"] });
            moved["RolledBackFrom"] = json!(true);
            let mut second = revision(2, "web:2", false);
            second["Fallback"] = json!(true);
            (second["Client"], second["Source"]) = (json!("ann"), json!("10.0.0.9:41"));
            (
                200,
                json!([revision(1, "web:1@sha256:0", true), second, moved]),
            )
        });
        let (mut console, out, _) = console(false);
        console.set_now("2026-11-22T20:37:30Z");
        let list = ListArgs {
            format: "table".to_owned(),
            quiet: false,
            no_trunc: false,
        };
        history(
            &History {
                service: "web".to_owned(),
                list,
            },
            &agent.client(),
            &mut console,
        )
        .await
        .unwrap();
        assert_eq!(
            out.text(),
            "REVISION   IMAGE     REPLICAS   CREATED         AUTHOR              CHANGES                              NOTE\n\
             3          web:2     3          2 minutes ago                       constraint +node.labels.zone==east   rolled back\n\
             2          web:2     3          2 minutes ago   ann (10.0.0.9:41)   image                                still serving\n\
             1          web:1     3          2 minutes ago                                                            current, restored by rollback\n"
        );
    }
}
