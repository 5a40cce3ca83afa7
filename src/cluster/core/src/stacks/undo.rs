//! The rollback of the last change of a stack: each updated service returns to its earlier revision.
//!
//! A *release* is a deploy or a rollback that the leader carries out, and it records those
//! revisions. This rollback, an *undo*, is a release too. A deploy that was no release, such as one
//! by Docker's CLI, records nothing. Its services return to their previous revisions. If they have
//! a *stamp*, which is the time of a deploy in a label, only those with the latest stamp do.

use super::Deployed;
use super::commands::{Accepted, Submitter};
use super::draft::Draft;
use super::history::History;
use super::storage;
use super::trial::Trial;
use crate::cluster::ClusterState;
use crate::command::definition::Context;
use crate::command::write::ValidatedWrite;
use crate::io::{RequestError, StackError};
use peer_model::record::RevisionId;
use peer_model::stacks::{
    Cause, Options, Release, ReleaseId, SpecSource, Step, StepState, deploy_stamp,
};

/// What the rollback does with one service that the deploy has changed.
enum Target {
    /// The service returns to this revision.
    Revision(RevisionId),
    /// The change was rolled back before.
    AlreadyRolledBack,
    /// The deploy has created the service, or its earlier revision is no longer kept.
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
    let targets = match &undone {
        Some(release) => targets_of_release(release, cluster),
        None => targets_by_stamp(&services, cluster),
    };

    let options = Options {
        is_detached: options.is_detached,
        timeout: options.timeout,
        ..Options::default()
    };
    let cause = Cause::Undo(undone.as_ref().map(|release| release.number));
    let mut accepted = Accepted::next(stack, id, cause, options, submitter, cluster, now.wall);

    let has_target = add_steps(&mut accepted.release, targets);
    let has_other_effect = undone.as_ref().is_some_and(|release| {
        // Stopping a release is an effect, and so is a return to its earlier variables.
        release.is_active() || release.earlier_variables.is_some()
    });
    if !has_target && !has_other_effect {
        return Err(StackError::OnlyAdded.into());
    }

    if let Some(undone) = undone {
        // An undo has no manifest. It refers to the Compose files that the stack had before the
        // undone release: `files_of` is the number of the release that stores them.
        if let Some(earlier) = history.in_force_before(undone.number) {
            accepted.release.files_of = earlier.files_of;
            accepted.release.provenance = earlier.provenance.clone();
        }
        if let Some(sealed) = &undone.earlier_variables {
            let values = storage::open_variables(stack, Some(sealed), cluster)?;
            storage::set_variables(&mut accepted.stack, &values, cluster)?;
        }
    }

    accepted.commit(&Draft::default(), Trial::new(cluster), now)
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

/// Returns a target for each service that `release` has created or updated, and that still exists.
fn targets_of_release(release: &Release, cluster: &ClusterState) -> Vec<(String, Target)> {
    let mut targets = Vec::new();

    for step in &release.steps {
        let before = match step.state {
            StepState::Updated { before, .. } => before,
            // A reverted service stays a target. Its step changes nothing if it still has that
            // spec.
            StepState::NotReverted { before, .. } | StepState::Reverted(before) => Some(before),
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

/// Adds a step or a note for each target. Returns false if the deploy has only added services.
fn add_steps(release: &mut Release, targets: Vec<(String, Target)>) -> bool {
    let has_target = targets
        .iter()
        .any(|(_, target)| !matches!(target, Target::NoRevision));

    for (name, target) in targets {
        match target {
            Target::Revision(revision) => {
                release
                    .steps
                    .push(Step::new(name, SpecSource::Revision(revision)));
            }
            Target::AlreadyRolledBack => release.add_note(format!(
                "service {name} was already rolled back: skipped; to go further back, pick a \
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
