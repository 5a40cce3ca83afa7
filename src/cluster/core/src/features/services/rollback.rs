//! Validation of rollbacks.
//!
//! An operator requests a *manual* rollback. The orchestrator requests an *automatic* one after an
//! update has failed. Both pass the same checks, and both give the service a new version.
//!
//! A service's record names its `current` revision and the `previous` one, which is the default
//! target of a rollback.

use super::commands::{ServiceValidator, queue_subject, stable_revision, write_service};
use super::guards::kept_guards;
use crate::features::jobs::commands::schedule_changes;
use crate::features::ports::published::dynamic_ports;
use crate::features::volumes::hidden::SpecChange;
use crate::features::volumes::spec_changes::MOUNTS_FIELD;
use crate::features::volumes::writers::{Companions, check_writers};
use crate::machinery::command::audit::AuditDraft;
use crate::machinery::command::definition::{Definition, ReplyKind};
use crate::machinery::command::pins::PinTarget;
use crate::machinery::command::versions::require_features;
use crate::machinery::permissions::Subject;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{RequestError, RunError, Warning};
use peer_model::audit::Actor;
use peer_model::ids::ServiceId;
use peer_model::record::{Hlc, RevisionId};
use peer_model::services::{Revision, Service};
use peer_model::spec::ServiceSpec;
use peer_model::time::Now;
use peer_model::trust::access::ClientRole;
use peer_orchestrator::RollbackRequest;
use peer_store::Store;
use std::sync::Arc;

/// The action of a rollback in the audit log.
const ACTION: &str = "service.rollback";

/// Defines a manual rollback.
pub fn define_roll_back(
    id: ServiceId,
    version: Option<Hlc>,
    to: Option<RevisionId>,
) -> Definition<'static> {
    Definition::new(ACTION, move |context| {
        ServiceValidator::new(context.cluster).roll_back(id, version, to, context.now)
    })
    .open_to(ClientRole::Deploy, [Subject::Service(id)])
    .pinned_to(PinTarget::Service(id).unless_versioned(version))
    .queueable(move |cluster| Ok(queue_subject(id, &cluster.store)))
    .with_reply(ReplyKind::Service)
}

/// Validates an automatic rollback, and returns the changes of its entry. The service's current
/// revision must be the rejected one.
pub fn roll_back_automatically(
    request: RollbackRequest,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<Changes, RequestError> {
    let validator = ServiceValidator::new(cluster);
    let old = validator.find_unowned(request.service, None)?;
    let restored = validator.restore(&old, request.target, now)?;

    // `previous` stays, so that a manual rollback does not return to the rejected revision. The
    // hook's remaining steps still run, so that a migration does not end halfway.
    let service = Service {
        before_last_write: None,
        pre_start: None,
        rejection: Some(request.rejection),
        ..restored.service
    };
    let mut write = write_service(service, None).with(restored.runs, Vec::new());
    write.check_size()?;
    require_features(&mut write.changes, cluster)?;

    let actor = Actor {
        client: "peer".to_owned(),
        source: "automatic".to_owned(),
    };
    AuditDraft::new(ACTION.to_owned(), &actor).attach(&mut write, cluster.me(), cluster, now);
    Ok(write.changes)
}

/// A valid return of a service to one of its revisions.
struct Restoration {
    /// The new record, except for the fields that depend on who requested the rollback.
    service: Service,
    /// The changes of the runs of its schedule.
    runs: Changes,
    warnings: Vec<Warning>,
}

impl<'a> ServiceValidator<'a> {
    /// Validates a manual return to the revision `to`, or to the previous revision.
    pub(crate) fn roll_back(
        &mut self,
        id: ServiceId,
        version: Option<Hlc>,
        to: Option<RevisionId>,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        let old = self.find_unowned(id, version)?;

        let Some(target) = to.or(default_target(&old, self.store)) else {
            return Err(no_previous_spec(&old));
        };

        let Restoration {
            mut service,
            mut runs,
            warnings,
        } = self.restore(&old, target, now)?;
        runs.extend(self.drop_pre_start(&mut service, now.wall));
        service.before_last_write = Some(old.current);

        // The revision that the service leaves becomes the target of the next rollback. There are
        // two exceptions. As in Docker, a rollback to an equal spec changes nothing. And a revision
        // whose hook has not succeeded is no rollback target.
        let changes_spec = self.specs.get(old.current) != self.specs.get(target);
        if changes_spec && !self.awaits_pre_start(&old) {
            service.previous = Some(old.current);
        }

        let mut revision = None;
        if self.needs_copy(&old, target)
            && let Some(original) = self.store.revision(id, target).cloned()
        {
            service.current = self.new_revision(id, now);
            revision = Some(Revision {
                id: service.current,
                created: now.wall,
                ..original
            });
        }
        Ok(write_service(service, revision).with(runs, warnings))
    }

    /// Returns true if a manual rollback to `target` needs a copy of that revision with a new id.
    fn needs_copy(&self, service: &Service, target: RevisionId) -> bool {
        // Each revision of a job runs once, so the job needs a new one in order to run again.
        if self
            .specs
            .get(target)
            .is_some_and(|spec| spec.mode.is_job())
        {
            return true;
        }

        // After an automatic rollback, the rejected revision (`requested`) already has a verdict,
        // and the restored one (`current`) already has a rollout. A copy starts without either.
        service.rejection.is_some() && [service.current, service.requested()].contains(&target)
    }

    /// Checks that the service `old` can return to the revision `target`.
    fn restore(
        &self,
        old: &Service,
        target: RevisionId,
        now: Now,
    ) -> Result<Restoration, RequestError> {
        let old_spec = self.specs.get(old.current).map(Arc::as_ref);
        let Some(spec) = self.restorable_spec(old, target) else {
            return Err(no_previous_spec(old));
        };

        // A revision is *blocked* if its hook has not succeeded.
        let mut service = old.clone();
        service.blocked_revisions = self.store.blocked_revisions(old);
        let mut blocked = service.blocked_revisions.iter();
        if blocked.any(|entry| entry.revision == target) {
            return Err(RunError::PreStartNotPassed(service.name).into());
        }

        self.check_references(spec, old_spec, None)?;
        crate::features::deletion::check_mounts(spec, Some(old), self.store)?;
        check_writers(spec, old_spec, Companions::OwnStack, self.owners())?;
        self.check_nothing_lost(old, spec)?;

        // A dynamic port prefers the number that it had in `target` to the one that it has now.
        let mut own_ports = dynamic_ports(&spec.ports, &self.specs.ports_of(old, target));
        own_ports.extend(self.own_ports(old));

        let ports = self.assign_ports(old.id, spec, &own_ports)?;
        let warnings = self.change_access(&mut service, spec, &ports, now);
        service.retired_ports = self.retired_ports(old, spec, &ports);
        service.ports = ports;

        service.current = target;
        service.rolled_back = true;
        service.rejection = None;
        service.updated = now.wall;

        let runs = schedule_changes(&service, old_spec, spec, self.store, now.wall);
        Ok(Restoration {
            service,
            runs,
            warnings,
        })
    }

    /// Fails if the return to `earlier` would widen access, or replace data.
    fn check_nothing_lost(
        &self,
        service: &Service,
        earlier: &ServiceSpec,
    ) -> Result<(), RequestError> {
        let guards = kept_guards(Some(service), earlier, &[], self.store, self.specs);
        if let Some(guard) = guards.first() {
            let reason = format!(
                "a rollback would open {} to more clients: use `peer service update`, or `peer \
                 stack rollback`, which keeps the restriction",
                guard.subject
            );
            return Err(RequestError::invalid_field("Labels", reason));
        }

        let change = SpecChange::new(Some(service), earlier, self.store, self.specs);
        if let Some(hidden) = change.replaced_data() {
            let reason = format!(
                "a rollback would replace the data of {} at {}: use `peer service update`",
                hidden.data, hidden.path
            );
            return Err(RequestError::invalid_field(MOUNTS_FIELD, reason));
        }
        Ok(())
    }

    /// Returns the spec of `revision`, if the service can return to that revision.
    fn restorable_spec(&self, service: &Service, revision: RevisionId) -> Option<&'a ServiceSpec> {
        // The spec may still be cached although its record was deleted.
        self.store.revision(service.id, revision)?;
        if service.is_revision_of_predecessor(revision) {
            return None;
        }

        self.specs.get(revision).map(Arc::as_ref)
    }
}

/// Returns the revision to which a manual rollback returns if it names none. During a canary
/// release, that is the stable revision.
pub(super) fn default_target(service: &Service, store: &Store) -> Option<RevisionId> {
    let previous = stable_revision(service, store).or(service.previous);
    previous.filter(|previous| *previous != service.current)
}

fn no_previous_spec(service: &Service) -> RequestError {
    RequestError::NoPreviousSpec {
        service: service.name.clone(),
    }
}
