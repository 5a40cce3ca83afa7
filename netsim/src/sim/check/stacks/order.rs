//! Checks of the hooks that a release runs (G5), and of the order of its writes (G6).

use super::{State, describe};
use crate::invariants::Violation;
use crate::sim::check::runs::RunChecker;
use peer_api_types::{Manifest, ManifestService};
use peer_model::jobs::{JobRuns, RunCause};
use peer_model::record::{Key, Value};
use peer_model::spec::PRE_START_LABEL;
use peer_model::stacks::Release;

/// Describes a hook that the leader queues, unless a release writes the hook's service in the same
/// entry (G5). A release writes a service once (G1), and a queued run starts once (J1).
pub fn needless_hook(state: State<'_>, runs: &JobRuns) -> Option<Violation> {
    let last_known = match state.before().value(&runs.key()) {
        Some(Value::JobRuns(old)) => old.runs.last().map_or(0, |run| run.number),
        _ => 0,
    };
    let new_runs = runs.runs.iter().filter(|run| run.number > last_known);
    let hooks = new_runs.filter(|run| matches!(run.cause, RunCause::PreStart { step: 1, .. }));
    let queued = hooks.count();
    if queued == 0 {
        return None;
    }

    let Value::Service(owner) = state.value(&Key::Service(runs.owner))? else {
        return None;
    };
    let stack = state.checker.specs.get(owner.current)?.stack()?;

    let mut releases = state.releases(stack);
    let writer = releases.find(|release| state.reaches(release, &owner.name));
    if queued == 1 && writer.is_some_and(|release| !release.cause.is_rollback()) {
        return None;
    }

    let message = format!(
        "entry {} queues the hook of {} {queued} times, for {:?}",
        state.index,
        owner.name,
        writer.map(|release| &release.cause)
    );
    Some(Violation::new("G5", message))
}

/// Describes a service that an entry of `release` writes too early (G6). A rollback starts nothing
/// new, so it has no order.
pub fn early_write(state: State<'_>, runs: &RunChecker, release: &Release) -> Option<Violation> {
    if release.cause.is_rollback() {
        return None;
    }
    let manifest = &state.checker.intents.get(&release.id)?.manifest;

    for service in &manifest.services {
        if !state.reaches(release, service.name()) {
            continue;
        }

        for other in &manifest.services {
            let name = other.name();
            let awaited = if depends_on(service, other) && !state.has_reached(release, name) {
                "the write"
            } else if is_behind_hook(service, other, manifest)
                && !has_passed_hook(state, runs, release, name)
            {
                "the hook"
            } else {
                continue;
            };

            let message = format!(
                "{} writes {} before {awaited} of {name}",
                describe(release),
                service.name()
            );
            return Some(Violation::new("G6", message));
        }
    }
    None
}

fn depends_on(service: &ManifestService, other: &ManifestService) -> bool {
    service.depends_on.contains_key(&other.key)
}

fn has_hook(service: &ManifestService) -> bool {
    service.spec.label(PRE_START_LABEL).is_some()
}

/// Returns whether `service` must wait for the hook of `other`. One that a hook needs waits only
/// for the hooks of its own dependencies.
fn is_behind_hook(service: &ManifestService, other: &ManifestService, manifest: &Manifest) -> bool {
    has_hook(other) && (depends_on(service, other) || !is_needed_by_hook(service, manifest))
}

fn is_needed_by_hook(service: &ManifestService, manifest: &Manifest) -> bool {
    let services = manifest.services.iter();
    let mut dependents = services.filter(|other| depends_on(other, service));
    has_hook(service) || dependents.any(|other| is_needed_by_hook(other, manifest))
}

/// Returns whether the service `name` has needed no hook, or has passed one, since `release` has
/// reached it. An operator may have forced the hook to run again in that time.
fn has_passed_hook(state: State<'_>, runs: &RunChecker, release: &Release, name: &str) -> bool {
    let Some(revision) = state.step(release, name).and_then(|step| step.revision()) else {
        return false;
    };
    let Some(written) = state.first_with(release, |version| {
        let mut steps = version.steps.iter();
        steps.any(|step| step.name == name && !step.state.is_pending())
    }) else {
        return false;
    };

    (written.index..=state.index).any(|index| {
        let Some(service) = state.at(index).service(name) else {
            return false;
        };

        // After an automatic rollback, the service no longer waits for the hook that has failed.
        let hook = if service.current == revision {
            service.pre_start
        } else {
            service.requested_hook()
        };
        hook.is_none_or(|hook| runs.has_succeeded(state.log, index, service.id, hook))
    })
}
