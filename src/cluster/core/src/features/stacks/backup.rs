//! The stacks in a cluster's backup: their variables, releases and manifests.
//!
//! A backup has no active release. It lacks the tasks and the hooks that such a release waits for,
//! so a restored cluster could not continue it.
//!
//! A restore ends the lifetime of a preview.
//!
//! The type `Sealed` normally holds encrypted bytes. A backup reuses the record types, so its
//! `Sealed` fields hold plaintext.

use super::draft::{decode_manifest, split_section};
use super::history::History;
use super::storage::open_section;
use crate::state::cluster::ClusterState;
use crate::state::io::RequestError;
use peer_model::cluster_backup::{BackupRelease, BackupService, BackupStack};
use peer_model::limits::MAX_BACKUP_HISTORY_BYTES;
use peer_model::record::{Key, RevisionId, Value};
use peer_model::stacks::{
    Failure, Outcome, Part, Phase, PlainPart, Release, Section, Stack, StepState, Variables,
    is_valid_stack_name,
};
use peer_model::time::WallTime;
use peer_model::trust::sealed::Sealed;
use peer_model::wire::codec;
use std::collections::BTreeMap;

/// The revision that each service runs after a restore, by the service's name.
type RestoredRevisions<'a> = BTreeMap<&'a str, RevisionId>;

/// Returns all stacks in plaintext. `services` are those of the same backup.
pub fn capture(
    services: &[BackupService],
    cluster: &ClusterState,
    now: WallTime,
) -> Result<Vec<BackupStack>, RequestError> {
    let services = services.iter().map(|backup| &backup.service);
    let revisions = RestoredRevisions::from_iter(services.map(|it| (it.name.as_str(), it.current)));
    let history_bytes = MAX_BACKUP_HISTORY_BYTES / cluster.store.stacks().count().max(1);

    let mut stacks = Vec::new();
    for stored in cluster.store.stacks() {
        let mut stack = stored.clone();
        stack.variables = open_variables(&stack.name, stored.variables.as_ref(), cluster)?;

        let mut releases = Vec::new();
        for stored in select_releases(&stack.name, history_bytes, cluster) {
            let mut backup = open_release(stored, cluster)?;
            if stored.is_active() {
                interrupt(&mut backup.release, &mut stack, &revisions, now);
            }
            releases.push(backup);
        }
        stacks.push(BackupStack { stack, releases });
    }
    Ok(stacks)
}

/// Returns the releases that the stack depends on, and as many of the newest others as fit into
/// `max_bytes`, oldest first. A long history thus cannot make a backup too large to be written.
fn select_releases<'a>(
    stack: &str,
    max_bytes: usize,
    cluster: &'a ClusterState,
) -> Vec<&'a Release> {
    let history = History::of(stack, &cluster.store);
    let mut selected = Vec::new();
    let mut bytes = 0;

    for release in history.newest_first() {
        if history.is_needed(release) {
            selected.push(release);
            continue;
        }

        let parts = cluster.store.release_parts(release.id);
        bytes += codec::nested_len(release) + parts.map(|it| it.bytes.0.len()).sum::<usize>();
        if bytes <= max_bytes {
            selected.push(release);
        }
    }

    selected.reverse();
    selected
}

fn open_release(stored: &Release, cluster: &ClusterState) -> Result<BackupRelease, RequestError> {
    let earlier_variables = stored.earlier_variables.as_ref();
    let manifest = open_section(stored.id, Section::Manifest, cluster)?;

    Ok(BackupRelease {
        release: Release {
            earlier_variables: open_variables(&stored.stack, earlier_variables, cluster)?,
            ..stored.clone()
        },
        manifest: String::from_utf8_lossy(&manifest).into_owned(),
        grant: stored.grant.clone(),
    })
}

/// Returns the plaintext of the variables. It is wrapped in `Sealed` only so that it fits the
/// record's field.
fn open_variables(
    stack: &str,
    sealed: Option<&Sealed>,
    cluster: &ClusterState,
) -> Result<Option<Sealed>, RequestError> {
    let Some(sealed) = sealed else {
        return Ok(None);
    };

    let keyring = cluster.keys.keyring();
    let json = keyring.open(&Stack::seal_context(stack), sealed)?;
    Ok(Some(Sealed(json)))
}

/// Ends an active release with the outcome that describes the restored services.
fn interrupt(
    release: &mut Release,
    stack: &mut Stack,
    revisions: &RestoredRevisions<'_>,
    now: WallTime,
) {
    // A service whose hook or canary release has not ended is restored to its earlier revision.
    for step in &mut release.steps {
        if let StepState::Updated {
            before: Some(before),
            ..
        } = step.state
            && revisions.get(step.name.as_str()) == Some(&before)
        {
            step.state = StepState::Reverted(before);
        }
    }

    let mut steps = release.steps.iter();
    // A lasting change is a creation or an update that was not rolled back.
    let has_changes = steps.any(|step| step.state.is_lasting_change());
    let outcome = match release.phase {
        _ if has_changes => Outcome::Failed,
        Phase::Reverting(Outcome::Cancelled) => Outcome::Cancelled,
        _ if release.has_reverted_services() => Outcome::RolledBack,
        _ => Outcome::Failed,
    };

    // No change of the release remains, so the stack gets its earlier variables back. It would
    // otherwise list values that none of its services has.
    if !has_changes && let Some(earlier) = &release.earlier_variables {
        let has_values = parse_variables(earlier).is_some_and(|values| !values.is_empty());
        stack.variables = has_values.then(|| earlier.clone());
        stack.variables_version += 1;
        release.add_note("the variables have their earlier values again".to_owned());
    }

    let moment = match release.phase {
        Phase::Waiting => "before this release started",
        Phase::Reverting(_) => "during the rollback of this release",
        Phase::Running | Phase::Ended(_) => "during this release",
    };
    release.add_failure(Failure {
        message: format!("the cluster was restored from a backup that was made {moment}"),
        hint: "deploy again".to_owned(),
        ..Failure::default()
    });
    release.phase = Phase::Ended(outcome);
    release.ended = Some(now);
}

fn parse_variables(plaintext: &Sealed) -> Option<Variables> {
    serde_json::from_slice(&plaintext.0).ok()
}

/// Returns true if [`capture`] could have returned this stack.
pub fn is_consistent(backup: &BackupStack) -> bool {
    let BackupStack { stack, releases } = backup;
    let is_readable = |variables: &Option<Sealed>| {
        let mut plaintext = variables.iter();
        plaintext.all(|json| parse_variables(json).is_some())
    };

    if !is_valid_stack_name(&stack.name) || !is_readable(&stack.variables) {
        return false;
    }

    releases.iter().all(
        |BackupRelease {
             release, manifest, ..
         }| {
            release.stack == stack.name
                && release.number <= stack.last_release
                && !release.is_active()
                && is_readable(&release.earlier_variables)
                && (manifest.is_empty() || decode_manifest(manifest.as_bytes()).is_ok())
        },
    )
}

/// Returns the plaintext records of a restored stack.
pub fn restored_values(backup: BackupStack) -> Vec<(Key, Value)> {
    let BackupStack {
        mut stack,
        releases,
    } = backup;

    // An expiry deletes volumes, and a deploy after the backup may have ended the lifetime.
    stack.expires = None;

    let key = Key::Stack(stack.name.clone());
    let mut values = vec![(key, Value::Stack(Box::new(stack)))];

    for BackupRelease {
        release,
        manifest,
        grant,
    } in releases
    {
        let decoded = decode_manifest(manifest.as_bytes()).ok();
        let release = Release {
            grant,
            images_from: decoded.and_then(|manifest| manifest.images_from),
            ..release
        };
        let parts = split_section(release.id, Section::Manifest, manifest.as_bytes());
        for PlainPart { id, bytes } in parts {
            let part = Part {
                id,
                created: release.submitted,
                bytes: Sealed(bytes),
            };
            values.push((Key::ReleasePart(id), Value::ReleasePart(part)));
        }
        values.push((release.key(), Value::Release(Box::new(release))));
    }
    values
}
