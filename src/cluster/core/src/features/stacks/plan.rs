//! The validation of a release. It makes all changes in a `Trial`, a view of the cluster with
//! uncommitted writes, and does not wait for any service.
//!
//! The same code gives a client the *plan* of a release, which lists those changes.
//!
//! A release can need several entries of the command log.

use super::acceptance::{Accepted, Submitter};
use super::draft::Draft;
use super::order::{self, Transition};
use super::writer::Writer;
use super::{Deployed, Refusal, checks, notes};
use crate::features::volumes::hidden::Successors;
use crate::machinery::trial::Trial;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, StackError, Warning};
use peer_api_types::{ChangeAction, ManifestService, PlanWarning, PlannedChange, ResourceKind};
use peer_model::audit::Actor;
use peer_model::images::ImageRef;
use peer_model::spec::{STACK_LABEL, ServiceSpec, parse_without_files};
use peer_model::stacks::{Cause, Phase, Release, SpecSource, StepState, Submission};
use peer_model::time::Now;
use peer_model::trust::grant::Grant;
use peer_model::wire::codec;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The size that a release's record may reach. It shares each entry with a service's records.
const MAX_RECORD_BYTES: usize = 700 * 1024;
/// The validation stops after this many invalid parts.
const MAX_REFUSALS: usize = 20;

/// What a release would do if it started now.
#[derive(Debug, Default)]
pub struct Plan {
    /// The changes.
    pub changes: Vec<PlannedChange>,
    /// Lines about the decisions that the files do not show.
    pub notes: Vec<String>,
    /// The warnings of the changes.
    pub warnings: Vec<PlanWarning>,
    /// Why the release is invalid.
    pub refusals: Vec<Refusal>,
}

impl Plan {
    pub(super) fn warn(&mut self, part: &str, warnings: Vec<Warning>) {
        for warning in warnings {
            let part = part.to_owned();
            self.warnings.push(PlanWarning { part, warning });
        }
    }
}

/// Validates a release against this node's records, as the leader would. It changes no record.
pub(crate) fn of_submission(
    stack: &str,
    submission: &Submission,
    draft: &Draft,
    grant: Option<Grant>,
    cluster: &mut ClusterState,
    now: Now,
) -> Plan {
    let submitter = Submitter {
        client: Actor::agent(),
        origin: cluster.me(),
        grant,
    };

    let mut plan = Plan::default();
    match Accepted::new(stack, submission, draft, submitter, cluster, now) {
        Ok(accepted) => _ = try_release(&accepted.release, draft, &mut plan, cluster, now),
        Err(error) => plan.refusals.push(error.into()),
    }
    plan
}

/// Validates a waiting release, and returns its record at its start.
pub(super) fn start(
    release: &Release,
    draft: &Draft,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<Release, Refusal> {
    let mut plan = Plan::default();
    let started = try_release(release, draft, &mut plan, cluster, now);

    match plan.refusals.into_iter().next() {
        Some(refusal) => Err(refusal),
        None => Ok(started),
    }
}

/// Fills `plan`, and returns the record of the release at its start. That record is meaningless if
/// the plan has a refusal.
fn try_release(
    release: &Release,
    draft: &Draft,
    plan: &mut Plan,
    cluster: &mut ClusterState,
    now: Now,
) -> Release {
    let mut started = release.clone();
    started.phase = Phase::Running;

    let ordered = match release.cause {
        // An undo already has its steps.
        Cause::Undo(_) => order_undo(&mut started, draft, cluster),
        _ => order_manifest(&mut started, draft, plan, cluster),
    };
    plan.refusals.extend(ordered.err());
    if !plan.refusals.is_empty() {
        return started;
    }

    // The trial runs on a copy, which ends with the notes and the size of the final record.
    let mut finished = started.clone();
    let restricted = specs_to_keep_restricted(release, cluster);
    let mut writer = Writer::new(Trial::new(cluster), &mut finished, draft, now);
    let mut refusals = write_everything(&mut writer);
    refusals.extend(checks::check_guards(writer.release, &restricted, writer.cluster()).err());

    let details = writer.into_plan();
    let is_left = |name: &String| finished.to_prune.contains(name);
    plan.changes.retain(|change| !is_left(&change.name));
    plan.changes.splice(..0, details.changes);
    plan.warnings.extend(details.warnings);
    plan.refusals = refusals;

    let bytes = codec::nested_len(&finished);
    if bytes > MAX_RECORD_BYTES {
        let error = RequestError::RecordTooLarge { bytes };
        plan.refusals.push(error.into());
    }

    // A rollback reports what it must leave before it changes anything.
    if release.cause.is_rollback() {
        started.notes.clone_from(&finished.notes);
    }
    plan.notes.splice(..0, finished.notes);
    started
}

/// Returns the deployed specs whose restrictions `release` must not lift.
fn specs_to_keep_restricted(release: &Release, cluster: &ClusterState) -> Vec<ServiceSpec> {
    if !release.cause.is_rollback() {
        return Vec::new();
    }

    let services = Deployed::in_stack(&release.stack, cluster).into_iter();
    services.map(|deployed| deployed.spec.clone()).collect()
}

/// Makes all changes of a release in order, and returns the reasons why some have failed.
fn write_everything(writer: &mut Writer<'_>) -> Vec<Refusal> {
    // The services that use a missing or forbidden object would only repeat its error.
    if let Err(refusal) = writer.check_networks() {
        return vec![refusal];
    }
    while writer.has_missing_objects() {
        if let Err(refusal) = writer.write_objects() {
            return vec![refusal];
        }
        writer.start_entry();
    }

    let positions = 0..writer.release.steps.len();
    let results = positions.map(|position| writer.write_step(position));
    let mut refusals = Vec::from_iter(results.filter_map(Result::err).take(MAX_REFUSALS));

    for name in writer.release.to_prune.clone() {
        // A release with a failure, such as a service that a rollback leaves, prunes nothing.
        if writer.release.failures.is_empty() {
            refusals.extend(writer.prune(&name).err().map(Refusal::from));
        } else {
            writer.release.add_note(format!(
                "the rollback leaves service {name} running, because a service that it leaves may \
                 need it; to remove it: peer service rm {name}"
            ));
        }
    }
    refusals.truncate(MAX_REFUSALS);
    refusals
}

/// Sorts the steps of a release that returns services to their earlier revisions.
fn order_undo(release: &mut Release, draft: &Draft, cluster: &ClusterState) -> Result<(), Refusal> {
    let mut specs = Vec::new();
    for step in &release.steps {
        let spec = match step.source {
            SpecSource::Revision(revision) => cluster.specs.get(revision).cloned(),
            SpecSource::Manifest(index) => {
                let service = &draft.manifest.services[index as usize];
                let parsed = parse_without_files(service.spec.clone());
                Some(Arc::new(parsed.map_err(RequestError::from)?))
            }
        };
        specs.extend(spec.map(|spec| (step.source, spec)));
    }

    let transitions = Vec::from_iter(specs.iter().map(|(source, new)| Transition {
        source: *source,
        old: Deployed::find(&new.name, cluster).map(|deployed| deployed.spec),
        new,
        dependencies: BTreeSet::new(),
    }));

    checks::check_handovers(&transitions)?;

    let added = release.to_prune.iter();
    let added = added.filter_map(|name| Deployed::find(name, cluster));
    let added = Vec::from_iter(added.map(|deployed| deployed.spec));
    let pruned = prunable_in_rollback(release, added, &transitions, cluster)?;

    let mut left = created_by_undone(release, cluster);
    left.retain(|spec| pruned.iter().all(|other| other.name != spec.name));
    checks::check_left_writers(&transitions, &left)?;

    set_steps(release, &transitions, &pruned);
    Ok(())
}

/// Returns the deployed services that were new in the release which `undo` rolls back.
fn created_by_undone<'a>(undo: &Release, cluster: &'a ClusterState) -> Vec<&'a ServiceSpec> {
    let Cause::Undo(Some(number)) = undo.cause else {
        return Vec::new();
    };

    let undone = cluster.store.release(&undo.stack, number);
    let steps = undone.iter().flat_map(|release| &release.steps);
    steps
        .filter(|step| matches!(step.state, StepState::Created(_)))
        .filter_map(|step| Some(Deployed::find(&step.name, cluster)?.spec))
        .collect()
}

/// Returns those of the `obsolete` services that a rollback removes, and adds a note for each other.
fn prunable_in_rollback<'a>(
    release: &mut Release,
    obsolete: Vec<&'a ServiceSpec>,
    transitions: &[Transition<'_>],
    cluster: &ClusterState,
) -> Result<Vec<&'a ServiceSpec>, Refusal> {
    let mut pruned = Vec::new();
    let mut left = Vec::new();
    for spec in obsolete {
        let name = &spec.name;
        let Some(reason) = checks::reason_to_leave(name, transitions, cluster) else {
            pruned.push(spec);
            continue;
        };

        release.add_note(format!(
            "the rollback leaves service {name} running, because {reason}"
        ));
        left.push(spec);
    }

    checks::check_left_writers(transitions, &left)?;
    checks::check_no_downgrade(transitions, &pruned, cluster)?;
    checks::check_renaming(transitions, &pruned, Successors::WithData, &cluster.store)?;
    Ok(pruned)
}

fn set_steps(release: &mut Release, transitions: &[Transition<'_>], pruned: &[&ServiceSpec]) {
    release.steps = order::steps(transitions, pruned);
    release.to_prune = pruned.iter().map(|spec| spec.name.clone()).collect();
}

/// Gives a release its steps and the services to prune, and makes the checks that need all services.
fn order_manifest(
    release: &mut Release,
    draft: &Draft,
    plan: &mut Plan,
    cluster: &ClusterState,
) -> Result<(), Refusal> {
    let services = &draft.manifest.services;
    let specs = parse_all(&release.stack, services, plan);
    if !plan.refusals.is_empty() {
        return Ok(());
    }

    let transitions = transitions(release, services, &specs, cluster)?;
    checks::check_distinct_routes(&transitions)?;
    checks::check_auth_services(&transitions, release, cluster)?;
    checks::check_handovers(&transitions)?;

    let obsolete = obsolete_services(release, draft, cluster);
    if release.cause == Cause::Deploy {
        checks::check_renaming(&transitions, &obsolete, Successors::Any, &cluster.store)?;
        plan.notes = notes::about_data(release, services, &transitions, cluster);
    }

    let pruned = if !release.options.prunes {
        checks::check_kept_services(&transitions, &obsolete)?;
        Vec::new()
    } else if services.is_empty() && !obsolete.is_empty() {
        let reason = "the files define no services, so the deploy would remove all of them";
        let hint = format!("to remove the stack, run: peer stack rm {}", release.stack);
        return Err(Refusal::of_stack(reason.to_owned(), hint));
    } else if release.cause.is_rollback() {
        prunable_in_rollback(release, obsolete, &transitions, cluster)?
    } else {
        obsolete
    };

    set_steps(release, &transitions, &pruned);
    release.images.extend(pinned_images(&specs));

    for spec in pruned {
        plan.changes.push(PlannedChange {
            action: ChangeAction::Remove,
            kind: ResourceKind::Service,
            name: spec.name.clone(),
            ..PlannedChange::default()
        });
    }
    Ok(())
}

/// Parses the specs of a manifest. Adds a refusal to `plan` for each invalid one.
fn parse_all(stack: &str, services: &[ManifestService], plan: &mut Plan) -> Vec<ServiceSpec> {
    let mut specs = Vec::new();

    for service in services {
        let error = match parse_without_files(service.spec.clone()) {
            Ok(spec) if spec.labels.get(STACK_LABEL).is_some_and(|it| it == stack) => {
                specs.push(spec);
                continue;
            }
            Ok(_) => {
                RequestError::invalid_field("Labels", format!("{STACK_LABEL} must be {stack}"))
            }
            Err(error) => error.into(),
        };

        if plan.refusals.len() < MAX_REFUSALS {
            plan.refusals
                .push(Refusal::of_part(service_part(service), error));
        }
    }
    specs
}

/// Pairs each of the manifest's `specs` with the deployed spec of the same name.
fn transitions<'a>(
    release: &Release,
    services: &[ManifestService],
    specs: &'a [ServiceSpec],
    cluster: &'a ClusterState,
) -> Result<Vec<Transition<'a>>, Refusal> {
    let positions = BTreeMap::from_iter(services.iter().map(|service| &service.key).zip(0..));
    let mut names = BTreeSet::new();

    let mut transitions = Vec::new();
    for ((service, new), position) in services.iter().zip(specs).zip(0..) {
        if !names.insert(&new.name) {
            let error = StackError::Refused(format!("two services have the name {}", new.name));
            return Err(Refusal::of_part(service_part(service), error));
        }

        let dependencies = service.depends_on.keys();
        let dependencies = dependencies.filter_map(|key| positions.get(key).copied());
        let old = Deployed::find(&new.name, cluster);
        let own = old.filter(|old| old.stack() == Some(&release.stack));

        transitions.push(Transition {
            source: SpecSource::Manifest(position),
            old: own.map(|deployed| deployed.spec),
            new,
            dependencies: dependencies.collect(),
        });
    }
    Ok(transitions)
}

/// Returns the stack's deployed services that the files no longer contain.
fn obsolete_services<'a>(
    release: &Release,
    draft: &Draft,
    cluster: &'a ClusterState,
) -> Vec<&'a ServiceSpec> {
    let manifest = &draft.manifest;
    let mut known = BTreeSet::from_iter(manifest.services.iter().map(ManifestService::name));
    known.extend(manifest.disabled_services.iter().map(String::as_str));

    Deployed::in_stack(&release.stack, cluster)
        .into_iter()
        .map(|deployed| deployed.spec)
        .filter(|spec| !known.contains(spec.name.as_str()))
        .collect()
}

/// Returns the images that the specs name by a digest.
fn pinned_images(specs: &[ServiceSpec]) -> BTreeSet<String> {
    specs
        .iter()
        .flat_map(ServiceSpec::images)
        .filter(|image| ImageRef::parse(image).digest.is_some())
        .map(str::to_owned)
        .collect()
}

/// Returns the path of a service in the files.
pub(super) fn service_part(service: &ManifestService) -> String {
    format!("services.{}", service.key)
}
