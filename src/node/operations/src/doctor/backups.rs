//! Notes about data that has no backup. They are not problems, because another tool may save it.
//!
//! Once the cluster has a repository, the data of services is the subject of a condition instead.

use super::systems::NOTE_SEVERITY;
use crate::Snapshot;
use peer_api_types::{Check, Finding, Repo, Severity};

/// The maximum number of volumes that one note names.
const MAX_NAMES: usize = 50;

/// Returns the notes about the bound volumes, and about the cluster's own backup.
pub async fn notes(snapshot: &Snapshot, repositories: &[Repo]) -> Vec<Finding> {
    let mut without_backup = Vec::new();
    for view in &snapshot.volumes {
        let has_backup = view.backup.as_ref().is_some_and(|it| it.success.is_some());
        let is_left_to_condition = !repositories.is_empty() && !view.services.is_empty();

        if !has_backup && !is_left_to_condition {
            without_backup.push(view.binding.name.as_str());
        }
    }

    let mut notes = Vec::new();
    if !without_backup.is_empty() {
        let problem = format!("these volumes have no backup: {}", list(&without_backup));
        notes.push(note(problem, first_step(repositories).await));
    }

    if let Some(first) = repositories.first()
        && repositories
            .iter()
            .all(|repo| repo.cluster_policy.schedule.is_empty())
    {
        notes.push(note(
            "the services, secrets and certificates have no scheduled backup".to_owned(),
            format!(
                "run `peer cluster backup --repo {} --schedule @daily`",
                first.name
            ),
        ));
    }
    notes
}

/// Returns the next step towards a first backup.
async fn first_step(repositories: &[Repo]) -> String {
    if !repositories.is_empty() {
        return "run `peer volume backup VOLUME`".to_owned();
    }

    let add = "add a repository with `peer volume repo add`";
    match peer_restic::check_version().await {
        Ok(()) => add.to_owned(),
        Err(error) => format!("{error}; then {add}"),
    }
}

fn list(names: &[&str]) -> String {
    match names.split_at_checked(MAX_NAMES) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

fn note(problem: String, fix: String) -> Finding {
    Finding {
        severity: Severity::from(NOTE_SEVERITY),
        ..Finding::warning(Check::from("backup"), problem, fix)
    }
}
