//! The rollback of the last change of a stack: each updated service returns to its earlier revision.
//! The services that the change has added are removed, and those that it has removed return.
//!
//! A release records those revisions. This rollback, an undo, is a release too. A deploy that was
//! no release, such as one by Docker's CLI, records nothing. Its services return to their previous
//! revisions. If they have a *stamp*, which is the time of a deploy in a label, only those with the
//! latest stamp do.

use super::Deployed;
use super::acceptance::{Accepted, Submitter};
use super::draft::Draft;
use super::history::History;
use super::storage;
use crate::machinery::command::definition::Context;
use crate::machinery::trial::Trial;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, StackError};
use peer_api_types::ManifestService;
use peer_model::record::RevisionId;
use peer_model::stacks::{
    Cause, Options, Outcome, Phase, Release, ReleaseId, SpecSource, Step, StepState, deploy_stamp,
};
use std::collections::BTreeMap;

/// What the rollback does with one service that the deploy has changed.
enum Target {
    /// The service returns to this revision.
    Revision(RevisionId),
    /// The change was rolled back before.
    AlreadyRolledBack,
    /// The deploy has created the service, and the earlier files lack it.
    Removal,
    /// The deploy has removed the service, which has this position in the earlier manifest.
    Creation(u32),
    /// The deploy has removed the service, and no successful release has its spec.
    NoSpec,
    /// The deploy has created the stack, or the service's earlier revision is no longer kept.
    NoRevision,
}

/// Validates the rollback.
pub fn undo(
    stack: &str,
    options: Options,
    context: &mut Context<'_>,
) -> Result<ValidatedWrite, RequestError> {
    let submitter = Submitter::of(context);
    let now = context.now;
    let cluster = &mut *context.cluster;
    let id = ReleaseId(cluster.keys.random() as u64);

    let services = Deployed::in_stack(stack, cluster);
    let history = History::of(stack, &cluster.store);
    if services.is_empty() && !history.is_busy() {
        return Err(StackError::NoStack(stack.to_owned()).into());
    }

    let undone = last_change(&history, &services, cluster).cloned();
    let earlier = undone
        .as_ref()
        .and_then(|it| history.in_force_before(it.number));
    let source = earlier.and_then(|earlier| history.files_of(earlier));
    let targets = match &undone {
        Some(release) => targets_of_release(release, source, cluster),
        None => targets_by_stamp(&services, cluster),
    };

    let options = Options {
        is_detached: options.is_detached,
        timeout: options.timeout,
        ..Options::default()
    };
    let cause = Cause::Undo(undone.as_ref().map(|release| release.number));
    let mut accepted = Accepted::next(stack, id, cause, options, submitter, cluster, now.wall);

    let unrestorable = targets.iter().find(|(_, it)| matches!(it, Target::NoSpec));
    let unrestorable = unrestorable.map(|(name, _)| unrestorable_note(name));

    let has_target = add_steps(&mut accepted.release, targets);
    let has_other_effect = undone.as_ref().is_some_and(|release| {
        // Stopping a release is an effect, and so is a return to its earlier variables.
        release.is_active() || release.earlier_variables.is_some()
    });
    if !has_target && !has_other_effect {
        let error = unrestorable.map_or(StackError::OnlyAdded, StackError::Refused);
        return Err(error.into());
    }

    if let Some(source) = source.filter(|_| accepted.release.restores_services()) {
        accepted.release.versions.clone_from(&source.versions);
        accepted.release.images.clone_from(&source.images);
        accepted.adopt_files(source);
    }

    if let Some(undone) = undone {
        // An undo has no manifest. It refers to the Compose files that the stack had before the
        // undone release: `files_of` is the number of the release that stores them.
        if let Some(earlier) = earlier {
            accepted.release.files_of = earlier.files_of;
            accepted.release.provenance = earlier.provenance.clone();
        }
        if let Some(sealed) = &undone.earlier_variables {
            let values = storage::open_variables(stack, Some(sealed), cluster)?;
            storage::set_variables(&mut accepted.stack, &values, cluster)?;
        }
    }

    let draft = draft_of(&accepted.release, cluster)?;
    accepted.commit(&draft, Trial::new(cluster), now)
}

/// Returns the input of an undo. It is empty unless the undo creates services again.
pub fn draft_of(undo: &Release, cluster: &ClusterState) -> Result<Draft, RequestError> {
    if !undo.restores_services() {
        return Ok(Draft::default());
    }

    let history = History::of(&undo.stack, &cluster.store);
    let source = history.files_of(undo).ok_or(StackError::Incomplete)?;
    Ok(Draft {
        manifest: storage::open_manifest(source.id, cluster)?,
        ..Draft::default()
    })
}

/// Returns the release to undo, or `None` if the last deploy was no release.
fn last_change<'a>(
    history: &History<'a>,
    services: &[Deployed<'_>],
    cluster: &'a ClusterState,
) -> Option<&'a Release> {
    let is_change = |release: &&Release| {
        release.is_running()
            || release.has_changed_services()
            || release.earlier_variables.is_some()
    };
    let latest = history.newest_first().find(is_change)?;

    // Repeating a rollback completes it, and does not go further back.
    let release = match latest.cause {
        // `number` is `None` if that rollback has undone a deploy that was no release.
        Cause::Undo(number) => cluster.store.release(&latest.stack, number?)?,
        _ => latest,
    };

    // Docker's CLI removes the stamps of all services that it deploys.
    let has_stamp = |deployed: &Deployed<'_>| deploy_stamp(deployed.spec).is_some();
    let is_deployed_by_docker = !services.iter().any(has_stamp);
    // True if the services should still have the stamp of `release`. Its own rollback may have
    // restored specs without one.
    let is_at_stamp = release.has_changed_services() && !release.has_reverted_services();

    // If those stamps are gone, Docker's CLI has deployed later. That deploy is the last change,
    // unless `release` still runs. The causes differ if `latest` is an undo of `release`, which may
    // itself have removed the stamps.
    if is_deployed_by_docker && is_at_stamp && latest.cause == release.cause {
        return release.is_running().then_some(release);
    }
    Some(release)
}

/// Returns a target for each service that `release` has changed. `source` has the stack's files from
/// before it.
fn targets_of_release(
    release: &Release,
    source: Option<&Release>,
    cluster: &ClusterState,
) -> Vec<(String, Target)> {
    let manifest = source.and_then(|source| storage::open_manifest(source.id, cluster).ok());
    let services = manifest.iter().flat_map(|manifest| &manifest.services);
    let positions = BTreeMap::from_iter(services.map(ManifestService::name).zip(0..));

    // A rollback runs no hook, and only a success shows that those of the earlier files have run.
    let history = History::of(&release.stack, &cluster.store);
    let is_proven = source.is_some_and(|source| {
        let writers = [source, history.whole_release_of(source)];
        writers
            .iter()
            .all(|it| it.phase == Phase::Ended(Outcome::Succeeded))
    });

    let mut targets = Vec::new();
    for name in release.removed_services() {
        let target = match positions.get(name) {
            _ if Deployed::find(name, cluster).is_some() => Target::AlreadyRolledBack,
            Some(position) if is_proven => Target::Creation(*position),
            _ => Target::NoSpec,
        };
        targets.push((name.to_owned(), target));
    }

    // Without its predecessor, a renamed service is better than none.
    let removes_added =
        manifest.is_some() && !targets.iter().any(|(_, it)| matches!(it, Target::NoSpec));

    for step in &release.steps {
        let before = match step.state {
            StepState::Updated { before, .. } => before,
            // A reverted service stays a target. Its step changes nothing if it still has that
            // spec.
            StepState::NotReverted { before, .. } | StepState::Reverted(before) => Some(before),
            StepState::Created(_) if removes_added && !positions.contains_key(&*step.name) => {
                targets.push((step.name.clone(), Target::Removal));
                continue;
            }
            StepState::Created(_) => None,
            _ => continue,
        };
        let Some(Deployed { service, .. }) = Deployed::find(&step.name, cluster) else {
            continue;
        };

        // A predecessor is a removed service that had the same name, and thus the same id.
        let kept = before.filter(|revision| {
            cluster.store.revision(service.id, *revision).is_some()
                && !service.is_revision_of_predecessor(*revision)
        });
        let target = kept.map_or(Target::NoRevision, Target::Revision);
        targets.push((step.name.clone(), target));
    }
    targets
}

/// Returns the targets for a deploy that was no release. If no service has a stamp, `latest` is
/// `None`, and all services match it.
fn targets_by_stamp(services: &[Deployed<'_>], cluster: &ClusterState) -> Vec<(String, Target)> {
    // The stamp of the spec from which a service was last rolled back.
    let abandoned_stamp = |Deployed { service, .. }: &Deployed<'_>| {
        // An automatic rollback records that revision in `rejection`. After a manual one, it is the
        // revision before the last write.
        let rejected = service.rejection.as_ref().map(|it| it.revision);
        let revision = rejected.or(service.before_last_write.filter(|_| service.rolled_back))?;
        deploy_stamp(cluster.specs.get(revision)?)
    };

    let stamps = services
        .iter()
        .flat_map(|deployed| [deploy_stamp(deployed.spec), abandoned_stamp(deployed)]);
    let latest = stamps.max().flatten();

    let mut targets = Vec::new();
    for deployed in services {
        let service = deployed.service;
        let previous = service.previous.filter(|it| *it != service.current);

        let target = if service.rolled_back && abandoned_stamp(deployed) == latest {
            Target::AlreadyRolledBack
        } else if deploy_stamp(deployed.spec) == latest {
            previous.map_or(Target::NoRevision, Target::Revision)
        } else {
            continue;
        };
        targets.push((service.name.clone(), target));
    }
    targets
}

/// Adds a step or a note for each target. Returns false if none of them can be rolled back.
fn add_steps(release: &mut Release, targets: Vec<(String, Target)>) -> bool {
    let has_target = targets
        .iter()
        .any(|(_, target)| !matches!(target, Target::NoRevision | Target::NoSpec));

    for (name, target) in targets {
        match target {
            Target::Revision(revision) => {
                release
                    .steps
                    .push(Step::new(name, SpecSource::Revision(revision)));
            }
            Target::Creation(position) => {
                let source = SpecSource::Manifest(position);
                release.steps.push(Step::new(name, source));
            }
            Target::Removal => release.to_prune.push(name),
            Target::NoSpec => release.add_note(unrestorable_note(&name)),
            Target::AlreadyRolledBack => release.add_note(format!(
                "service {name} has nothing to roll back: skipped; to go further back, pick a \
                 revision N from peer service history {name} and run: peer service rollback --to N \
                 {name}"
            )),
            Target::NoRevision => release.add_note(format!(
                "service {name} has no earlier revision: skipped; to remove it: peer service rm \
                 {name}"
            )),
        }
    }
    has_target
}

fn unrestorable_note(name: &str) -> String {
    format!(
        "the rollback does not restore the removed service {name}; to restore it, deploy files that \
         have it"
    )
}
