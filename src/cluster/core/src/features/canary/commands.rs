//! Validation of the requests that promote and abort canary releases.
//!
//! An operator's request is stored as a [`CanaryCommand`], which the leader carries out.
//!
//! A client names a release by its *change id*, the text form of the id of the revision that
//! started it. That is the parameter `change`.
//!
//! # Invariants
//!
//! - A command stores the number of steps that have ended, not an increment. Two promotions of the
//!   same step therefore advance the release once.
//! - A command names its release, so it never affects a later one.
//! - An abort is final: the release cannot be promoted afterwards.

mod update_checks;

pub(crate) use update_checks::replaced_specs;
pub use update_checks::{check_running_tasks, check_stable_ports};

use crate::machinery::cluster_events::change_id;
use crate::machinery::command::definition::Definition;
use crate::machinery::command::pins::PinTarget;
use crate::machinery::permissions::Subject;
use crate::machinery::write::ValidatedWrite;
use crate::state::io::{CanaryError, RequestError, ResourceKind};
use peer_model::canary::{Canary, CanaryCommand, CanaryPhase};
use peer_model::ids::ServiceId;
use peer_model::record::{Key, Value};
use peer_model::services::Service;
use peer_model::trust::access::ClientRole;
use peer_store::Store;

/// Defines the promotion of a release.
pub fn define_promote(
    id: ServiceId,
    change: Option<&str>,
    step: Option<u8>,
    full: bool,
) -> Definition<'_> {
    Definition::new("service.promote", move |context| {
        promote(id, change, step, full, &context.cluster.store)
    })
    .open_to(ClientRole::Deploy, [Subject::Service(id)])
    .pinned_to([PinTarget::Service(id)])
}

/// Validates the end of the step with the index `step`, or of the current step. With `full`, all
/// steps end. `change` names the release, and `None` selects the one in progress.
fn promote(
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

    if command.abort {
        return Err(CanaryError::AlreadyAborted(name).into());
    }
    match canary.phase {
        CanaryPhase::Aborted => return Err(CanaryError::AlreadyAborted(name).into()),
        // With the release's id, the request may be a repetition, and succeeds. Without it, the
        // client expects a release that is in progress.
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

/// Defines the abort of a release.
pub fn define_abort(id: ServiceId, change: Option<&str>) -> Definition<'_> {
    Definition::new("service.abort", move |context| {
        abort(id, change, &context.cluster.store)
    })
    .open_to(ClientRole::Deploy, [Subject::Service(id)])
    .pinned_to([PinTarget::Service(id)])
}

/// Validates an abort. `change` names the release, and `None` selects the one in progress.
fn abort(
    id: ServiceId,
    change: Option<&str>,
    store: &Store,
) -> Result<ValidatedWrite, RequestError> {
    let Release {
        service,
        canary,
        mut command,
    } = Release::find(id, change, store)?;
    let name = service.name.clone();

    match canary.phase {
        CanaryPhase::Promoted => return Err(CanaryError::AlreadyPromoted(name).into()),
        CanaryPhase::Aborted if change.is_none() => {
            return Err(CanaryError::NotInProgress(name).into());
        }
        // The release was already rolled back, possibly after a failure. `abort` stays as it is,
        // because the recorded reason of the rollback must not change.
        CanaryPhase::Aborted => {}
        CanaryPhase::Starting | CanaryPhase::Running => command.abort = true,
    }
    Ok(write_command(service, command))
}

/// A service's latest canary release, and what operators have requested for it.
struct Release<'a> {
    service: &'a Service,
    canary: &'a Canary,
    command: CanaryCommand,
}

impl<'a> Release<'a> {
    /// Finds the release in the stored rollout. That record determines how traffic is split between
    /// the revisions even if the service has changed since, so an abort must still reach it.
    fn find(id: ServiceId, change: Option<&str>, store: &'a Store) -> Result<Self, RequestError> {
        let service = store
            .service(id)
            .ok_or_else(|| RequestError::not_found(ResourceKind::Service, id))?;
        let canary = store
            .rollout(id)
            .and_then(|rollout| rollout.canary.as_ref())
            // Ignore the release of a removed service with the same name, which had the same id.
            .filter(|canary| !service.is_revision_of_predecessor(canary.id))
            .ok_or_else(|| CanaryError::NotInProgress(service.name.clone()))?;
        if change.is_some_and(|change| change != change_id(canary.id)) {
            return Err(CanaryError::OtherRelease(service.name.clone()).into());
        }

        // The stored command may belong to an earlier release.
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

/// Returns the write of a command, which may equal the stored one.
fn write_command(service: &Service, command: CanaryCommand) -> ValidatedWrite {
    let key = Key::CanaryCommand(service.id);
    ValidatedWrite::put(service.public_id(), key, Value::CanaryCommand(command))
}
