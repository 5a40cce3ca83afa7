//! Validation of a service update, and the decision whether it needs a new revision.
//!
//! `update` has four stages:
//!
//! 1. Check the spec by itself, and against other services, objects, volumes and ports.
//! 2. Seal its environment, and compare it with the revisions that still run.
//! 3. Collect the warnings, and update the service's ports.
//! 4. Write the service, with a new revision only if one is needed.

use super::{ServiceValidator, StoredSpec, label_warnings, write_service};
use crate::features::canary::commands::{check_running_tasks, check_stable_ports};
use crate::features::https::commands::routes::{
    certificate_warnings, changed_target_warning, shared_route_warning,
};
use crate::features::jobs::commands::{check_schedule_kept, schedule_changes};
use crate::features::ports::private::check_rollback_target;
use crate::features::services::owned_jobs::HookAction;
use crate::features::trust::sealing::open_spec;
use crate::features::volumes::spec_changes::{check_data, release_disowned};
use crate::features::volumes::standby;
use crate::features::volumes::writers::{Companions, check_writers};
use crate::machinery::write::ValidatedWrite;
use crate::state::io::{RequestError, Warning};
use peer_model::ids::{PublicId, ServiceId};
use peer_model::images::ImageRef;
use peer_model::record::{Hlc, RevisionId};
use peer_model::services::{Revision, Service};
use peer_model::spec::{self, PublishedPort, ServiceSpec, SpecError, SwarmError};
use peer_model::time::Now;
use std::collections::BTreeSet;
use std::sync::Arc;

impl ServiceValidator<'_> {
    /// Keeps the unchanged fields of `service` sealed. Only a release has the files, which show that
    /// a value is no longer a secret.
    fn keep_sealing(&self, service: &Service, spec_json: String) -> Result<String, RequestError> {
        let current = self.store.revision(service.id, service.current);
        let sealed = current.filter(|revision| spec::has_placeholder(&revision.spec_json));
        let Some(revision) = sealed.filter(|_| self.companions == Companions::None) else {
            return Ok(spec_json);
        };

        // An invalid spec cannot be edited.
        spec::parse(&spec_json)?;
        let old_json = open_spec(revision, self.keyring)?;
        Ok(spec::with_kept_sealing(&old_json, &spec_json))
    }

    /// Validates a service update. If `version` is given, the service must still have that version.
    /// `auth` are new registry credentials. `new_object` is a secret or config that the same write
    /// creates.
    pub fn update(
        &mut self,
        id: ServiceId,
        version: Option<Hlc>,
        spec_json: String,
        auth: Option<String>,
        new_object: Option<PublicId>,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        // The internal job of a hook or a command, which another service owns, cannot be updated.
        let mut service = self.find_unowned(id, version)?;
        let old_spec = self.specs.get(service.current).map(Arc::as_ref);

        let spec_json = self.keep_sealing(&service, spec_json)?;
        let (spec, mut warnings) = spec::parse_with_warnings(&spec_json)?;
        check_schedule_kept(old_spec, &spec)?;
        check_immutable_fields(&service, old_spec, &spec)?;
        let about_labels = label_warnings(&spec, old_spec, self.store)?;

        // Check the spec against the other records: objects, volumes, routes and ports.
        self.check_references(&spec, old_spec, new_object)?;
        check_writers(&spec, old_spec, self.companions, self.owners())?;
        check_data(&spec, Some(&service), self.store, self.specs)?;
        standby::nodes::check_label(&spec, old_spec, Some(&service), self.store, &self.nodes)?;
        // If the spec declares that its data does not matter, its volumes are no longer tied to a
        // node.
        let released = release_disowned(&spec, &service, self.store, self.specs);
        warnings.extend(certificate_warnings(
            id, &spec, self.store, self.specs, now.wall,
        ));
        warnings.extend(shared_route_warning(id, &spec, self.store, self.specs));
        warnings.extend(old_spec.and_then(|old| changed_target_warning(old, &spec)));
        let ports = self.assign_ports(id, &spec, &self.own_ports(&service))?;

        // The remaining checks compare the spec with stored revisions, so it is sealed like them.
        let new = self.seal(id, spec, spec_json, auth)?;
        self.check_against_revisions(&service, &new.parsed, &ports)?;

        // Do not repeat the warnings that were already reported for the old spec.
        self.drop_known_warnings(&mut warnings, id, service.current);
        let old_lacked_workers =
            old_spec.is_some_and(|old| self.missing_workers_warning(old).is_some());
        if !old_lacked_workers && let Some(warning) = self.missing_workers_warning(&new.parsed) {
            warnings.push(warning);
        }

        // The warnings about labels are repeated even if the old spec had them, because `docker
        // stack deploy` prints the warnings of updates only.
        warnings.extend(about_labels);
        // This records a restriction if the update closes or limits a port. It needs the service's
        // old ports, so it comes before they are replaced.
        warnings.extend(self.change_access(&mut service, &new.parsed, &ports, now));

        // The automatically assigned numbers of removed ports stay reserved for a rollback.
        service.retired_ports = self.retired_ports(&service, &new.parsed, &ports);
        service.ports = ports;
        // This is Docker's `PreviousSpec`. The target of a rollback is another field, `previous`.
        service.before_last_write = Some(service.current);
        service.updated = now.wall;

        let action = self.hook_action(&service, old_spec, &new.parsed);
        let runs = schedule_changes(&service, old_spec, &new.parsed, self.store, now.wall);

        let write = self.write_update(service, new, action, now)?;
        Ok(write.with(runs, warnings).with(released, Vec::new()))
    }

    /// Checks the spec `new` and its `ports` against the revisions that keep running beside it, or
    /// to which a rollback would return.
    fn check_against_revisions(
        &self,
        service: &Service,
        new: &ServiceSpec,
        ports: &[PublishedPort],
    ) -> Result<(), RequestError> {
        let stable = self.stable_revision(service);
        check_running_tasks(service, new, self.store, self.specs)?;
        check_stable_ports(service, stable, new, ports, self.store, self.specs)?;

        let is_same_spec = false;
        let target = self.rollback_target(service, is_same_spec);
        check_rollback_target(service, target, new, ports, self.store, self.specs)?;
        Ok(())
    }

    /// Returns the write of a valid update. It has a new revision only if the update needs one.
    fn write_update(
        &mut self,
        mut service: Service,
        mut new: StoredSpec,
        action: HookAction,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        let old = self.store.revision(service.id, service.current);

        // An update without credentials keeps the old ones, but only for the same registry. An
        // engine sends them to whichever registry the image names.
        let old_spec = self.specs.get(service.current);
        let has_other_registry = old_spec.is_some_and(|old| registry(old) != registry(&new.parsed));
        if new.registry_auth.is_none() && !has_other_registry {
            new.registry_auth = old.and_then(|old| old.registry_auth.clone());
        }

        // The parsed specs are compared, because the docker CLI re-encodes the JSON that it read.
        let is_same_spec = self.specs.get(service.current).map(Arc::as_ref) == Some(&new.parsed);

        // A new revision retries a failed update. It also runs a job again, as every update does in
        // Swarm. In all other cases, an update may get by with the existing revision.
        let runs_job = new.parsed.mode.is_job() && new.parsed.schedule.is_none();
        let runs_again = self.has_failed_update(&service) || runs_job || action == HookAction::Run;
        if !runs_again && let Some(old) = old {
            // An update that changes nothing keeps the rollback target.
            let is_same_auth = old.registry_auth == new.registry_auth;
            if is_same_auth && old.spec_json == new.json {
                return Ok(write_service(service, None));
            }

            // New credentials alone create no revision, because they affect only future pulls.
            if !is_same_auth && is_same_spec {
                let revision = Revision {
                    registry_auth: new.registry_auth,
                    ..old.clone()
                };
                return Ok(write_service(service, Some(revision)));
            }
        }

        // A revision whose hook has not succeeded is no rollback target.
        if !self.awaits_pre_start(&service) {
            service.previous = Some(self.rollback_target(&service, is_same_spec));
        }
        // A rollback runs no hook, so it must not return to a revision whose hook has not
        // succeeded.
        service.blocked_revisions = self.store.blocked_revisions(&service);
        // The hook does not run again. The new revision waits for the runs of the last requested
        // one.
        if action == HookAction::Keep {
            service.pre_start = service.requested_hook();
        }
        service.current = self.new_revision(service.id, now);
        service.rolled_back = false;
        service.rejection = None;

        self.write_revision(service, new, action, now)
    }

    /// Returns true if the latest update was paused or rolled back.
    fn has_failed_update(&self, service: &Service) -> bool {
        if service.rejection.is_some() {
            return true;
        }

        self.current_rollout(service)
            .is_some_and(|rollout| rollout.state.is_paused() || rollout.state.is_rollback())
    }

    /// Removes those `warnings` that the spec of the revision `old` causes too.
    fn drop_known_warnings(
        &self,
        warnings: &mut Vec<Warning>,
        service: ServiceId,
        old: RevisionId,
    ) {
        if warnings.is_empty() {
            return;
        }

        if let Some(revision) = self.store.revision(service, old)
            && let Ok(json) = open_spec(revision, self.keyring)
            && let Ok((_, known)) = spec::parse_with_warnings(&json)
        {
            let known: BTreeSet<String> =
                known.into_iter().map(|warning| warning.message).collect();
            warnings.retain(|warning| !known.contains(&warning.message));
        }
    }
}

/// Checks that an update keeps the service's name and its kind of mode.
fn check_immutable_fields(
    service: &Service,
    old: Option<&ServiceSpec>,
    new: &ServiceSpec,
) -> Result<(), RequestError> {
    if new.name != service.name {
        let reason = format!(
            "expected {}, found {}: create a new service instead",
            service.name, new.name
        );
        return Err(immutable_field(
            "Name",
            "renaming services is not supported",
            &reason,
        ));
    }

    // Only the variant is fixed. The number of replicas may change.
    if let Some(old) = old
        && std::mem::discriminant(&old.mode) != std::mem::discriminant(&new.mode)
    {
        let reason = "the mode cannot be changed: remove the service and create it again";
        return Err(immutable_field(
            "Mode",
            "service mode change is not allowed",
            reason,
        ));
    }

    Ok(())
}

/// Returns the error for a change of a field that is fixed when the service is created.
fn immutable_field(field: &str, swarm_text: &str, reason: &str) -> RequestError {
    SpecError::new(field, reason)
        .in_swarm(SwarmError::Unimplemented, swarm_text)
        .into()
}

/// Returns the registry that the image of `spec` comes from.
fn registry(spec: &ServiceSpec) -> &str {
    ImageRef::parse(&spec.task.container.image).registry()
}
