//! Validation of the requests that start, promote and abort canary releases.
//!
//! A promotion stores the number of steps that have ended, not an increment. Two promotions of the
//! same step therefore advance the release once.

use super::write::ValidatedWrite;
use crate::cluster::{SpecCache, StoreExt};
use crate::cluster_events::change_id;
use crate::io::{CanaryError, RequestError, ResourceKind};
use peer_model::canary::{self, Canary, CanaryCommand, CanaryPhase};
use peer_model::ids::ServiceId;
use peer_model::record::{Key, RevisionId, Value};
use peer_model::service::Service;
use peer_model::spec::{CANARY_LABEL, PublishedPort, ServiceSpec};
use peer_model::wire::version::Feature;
use peer_store::Store;
use std::collections::BTreeSet;

/// Returns the feature that every member must support before `spec` is stored.
pub fn required_feature(spec: &ServiceSpec) -> Feature {
    if spec.uses_canary_feature() {
        canary::FEATURE
    } else {
        Feature::BASE
    }
}

/// Refuses an update with a canary policy if the tasks that it replaces cannot keep running beside
/// the new ones. The spec parser has checked the new tasks.
pub fn check_running_tasks(
    service: &Service,
    new: &ServiceSpec,
    store: &Store,
    specs: &SpecCache,
) -> Result<(), RequestError> {
    if new.canary.is_none() {
        return Ok(());
    }
    let replaced = replaced_specs(service, new, store, specs);
    // The mode, the endpoint mode and most labels have changed without replacing the tasks.
    let as_running = |old: &ServiceSpec| ServiceSpec {
        task: old.task.clone(),
        ports: old.ports.clone(),
        ..new.clone()
    };
    let Some(obstacle) = replaced
        .map(as_running)
        .find_map(|old| old.canary_obstacle())
    else {
        return Ok(());
    };
    let reason = format!(
        "a canary release runs two revisions side by side, but the running revision {obstacle}: make this update without the label, and add it afterwards"
    );
    Err(RequestError::invalid_field(
        &format!("Labels.{CANARY_LABEL}"),
        reason,
    ))
}

/// Refuses an update that starts or continues a canary release if its `ports` lack a port of the
/// stable revision. Ports apply to all tasks at once, so no step would limit the damage.
///
/// `in_steps` is the stable revision of the release in progress, if there is one.
pub fn check_stable_ports(
    service: &Service,
    in_steps: Option<RevisionId>,
    new: &ServiceSpec,
    ports: &[PublishedPort],
    store: &Store,
    specs: &SpecCache,
) -> Result<(), RequestError> {
    let stable = in_steps.unwrap_or_else(|| store.effective_revision(service));
    let Some(old) = specs.get(stable).filter(|_| new.canary.is_some()) else {
        return Ok(());
    };
    // A rollout that is already replacing the tasks continues without steps.
    let is_in_progress = store
        .rollout(service.id)
        .is_some_and(|r| r.to == service.current && r.state.is_active());
    let starts_release = (!is_in_progress || new.needs_replacement(old))
        && replaced_specs(service, new, store, specs).next().is_some();
    if in_steps.is_none() && !starts_release {
        return Ok(());
    }
    let kept: BTreeSet<_> = ports
        .iter()
        .map(|port| (port.protocol, port.published, port.target))
        .collect();
    let is_lost = |port: &&PublishedPort| {
        !kept.contains(&(port.protocol, port.published, port.target))
            && !old.port_options(port).preview
    };
    let stable_ports = specs.ports_of(service, stable);
    let Some(lost) = stable_ports.iter().find(is_lost) else {
        return Ok(());
    };
    let is_published = ports
        .iter()
        .any(|port| (port.protocol, port.published) == (lost.protocol, lost.published));
    let verb = if is_published { "retargets" } else { "removes" };
    Err(RequestError::invalid_port(format!(
        "the update {verb} port {}/{}, which the stable revision serves during the canary release: change the port in a separate update before or after the release, or remove the label {CANARY_LABEL} (--canary off)",
        lost.published,
        lost.protocol.as_str()
    )))
}

/// Iterates over the specs of the live tasks that `new` replaces.
fn replaced_specs<'a>(
    service: &'a Service,
    new: &'a ServiceSpec,
    store: &Store,
    specs: &'a SpecCache,
) -> impl Iterator<Item = &'a ServiceSpec> {
    let live = store
        .tasks_of(service.id)
        .filter(|task| task.desired.is_live());
    let revisions: BTreeSet<RevisionId> = live.map(|task| task.revision).collect();
    let running = revisions
        .into_iter()
        .filter(|id| !service.is_revision_of_predecessor(*id));
    running
        .filter_map(|id| Some(specs.get(id)?.as_ref()))
        .filter(|old| new.needs_replacement(old))
}

/// Validates the end of the step with the index `step`, or of the current step. With `full`, all
/// steps end.
pub fn promote(
    id: ServiceId,
    change: Option<&str>,
    step: Option<u8>,
    full: bool,
    store: &Store,
) -> Result<ValidatedWrite, RequestError> {
    let Release {
        service,
        canary,
        mut command,
    } = Release::find(id, change, store)?;
    let name = service.name.clone();
    let step = step.unwrap_or(canary.step);
    match canary.phase {
        _ if command.abort => return Err(CanaryError::AlreadyAborted(name).into()),
        CanaryPhase::Aborted => return Err(CanaryError::AlreadyAborted(name).into()),
        CanaryPhase::Promoted if change.is_none() => {
            return Err(CanaryError::NotInProgress(name).into());
        }
        CanaryPhase::Starting | CanaryPhase::Running if step > canary.step => {
            return Err(CanaryError::StepNotReached(name).into());
        }
        _ => {}
    }
    command.promoted_steps = if full {
        u8::MAX
    } else {
        command.promoted_steps.max(step.saturating_add(1))
    };
    Ok(write_command(service, command))
}

/// Validates an abort.
pub fn abort(
    id: ServiceId,
    change: Option<&str>,
    store: &Store,
) -> Result<ValidatedWrite, RequestError> {
    let Release {
        service,
        canary,
        command,
    } = Release::find(id, change, store)?;
    let name = service.name.clone();
    match canary.phase {
        CanaryPhase::Promoted => Err(CanaryError::AlreadyPromoted(name).into()),
        CanaryPhase::Aborted if change.is_none() => Err(CanaryError::NotInProgress(name).into()),
        // The recorded reason of the rollback must not change.
        CanaryPhase::Aborted => Ok(write_command(service, command)),
        CanaryPhase::Starting | CanaryPhase::Running => Ok(write_command(
            service,
            CanaryCommand {
                abort: true,
                ..command
            },
        )),
    }
}

/// A service's latest canary release, and what operators have requested for it.
struct Release<'a> {
    service: &'a Service,
    canary: &'a Canary,
    command: CanaryCommand,
}

impl<'a> Release<'a> {
    /// Finds the release in the stored rollout. That record determines the routes even if the
    /// service has changed since, so an abort must still reach it.
    fn find(id: ServiceId, change: Option<&str>, store: &'a Store) -> Result<Self, RequestError> {
        let service = store
            .service(id)
            .ok_or_else(|| RequestError::not_found(ResourceKind::Service, id))?;
        let canary = store
            .rollout(id)
            .and_then(|rollout| rollout.canary.as_ref());
        let canary = canary.filter(|canary| !service.is_revision_of_predecessor(canary.id));
        let canary = canary.ok_or_else(|| CanaryError::NotInProgress(service.name.clone()))?;
        if change.is_some_and(|change| change != change_id(canary.id)) {
            return Err(CanaryError::OtherRelease(service.name.clone()).into());
        }
        let command = match store.get(&Key::CanaryCommand(id)) {
            Some(Value::CanaryCommand(command)) if command.canary == canary.id => command.clone(),
            _ => CanaryCommand {
                service: id,
                canary: canary.id,
                promoted_steps: 0,
                abort: false,
            },
        };
        Ok(Self {
            service,
            canary,
            command,
        })
    }
}

/// Returns the write of a command. An unchanged command is written again, because the stored one may
/// still be pending, and the reply must report whether it is committed.
fn write_command(service: &Service, command: CanaryCommand) -> ValidatedWrite {
    let key = Key::CanaryCommand(service.id);
    ValidatedWrite::new(
        service.public_id(),
        key.clone(),
        vec![(key, Some(Value::CanaryCommand(command)))],
    )
}
