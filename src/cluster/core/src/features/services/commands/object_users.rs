//! The services that use a secret, a config or a network, and their switch to a new version of a
//! secret or config.
//!
//! During a canary release, the stable revision keeps running beside the new one.

use super::ServiceValidator;
use crate::features::trust::sealing::open_spec;
use crate::state::cluster::Changes;
use crate::state::cluster::references::Resolver;
use crate::state::io::{RequestError, Warning, WarningCode};
use peer_model::ids::ObjectId;
use peer_model::record::RevisionId;
use peer_model::secrets::{Object, ObjectKind};
use peer_model::services::Service;
use peer_model::spec::{self, ServiceSpec};
use peer_model::time::Now;
use std::collections::BTreeSet;

impl ServiceValidator<'_> {
    /// Updates every service that uses one of the `old` objects to use `object`, which is created
    /// in the same write.
    pub fn switch_to_object(
        &mut self,
        old: &BTreeSet<ObjectId>,
        object: &Object,
        now: Now,
    ) -> Result<(Changes, Vec<Warning>), RequestError> {
        let mut changes = Vec::new();
        let mut warnings = Vec::new();

        let services: Vec<Service> = self.store.services().cloned().collect();
        for service in services {
            // The next run of a hook or a command gets its secrets from the owner.
            if service.owner.is_some() {
                continue;
            }

            let stable_spec = self
                .stable_revision(&service)
                .and_then(|id| self.specs.get(id));
            if stable_spec.is_some_and(|spec| uses_file(spec, object.kind, old)) {
                warnings.push(stable_revision_warning(&service, object));
            }

            let Some(spec) = self.specs.get(service.current) else {
                continue;
            };
            let Some(revision) = self.store.revision(service.id, service.current) else {
                continue;
            };
            if !uses_file(spec, object.kind, old) {
                continue;
            }

            // A new revision would run a job without a schedule again.
            if spec.mode.is_job() && spec.schedule.is_none() {
                warnings.push(job_warning(&service, object));
                continue;
            }

            let spec_json = spec::with_replaced_file_refs(
                &open_spec(revision, self.keyring)?,
                object.kind,
                old,
                (object.public_id(), &object.name),
            );
            // The two `None`s below request no version check, and keep the registry credentials.
            // `new_object` lets the spec refer to an object that is not stored yet.
            let new_object = Some(object.public_id());
            let write = self.update(service.id, None, spec_json, None, new_object, now)?;
            changes.extend(write.changes);
            warnings.extend(write.warnings);
        }

        warnings.sort_by(|a, b| a.message.cmp(&b.message));
        warnings.dedup();
        Ok((changes, warnings))
    }

    /// Returns the names of the services that use the object.
    pub fn services_using(&self, object: &Object) -> Vec<String> {
        self.store
            .services()
            .filter(|service| self.uses_object(service, object))
            .map(|service| service.name.clone())
            .collect()
    }

    fn uses_object(&self, service: &Service, object: &Object) -> bool {
        let resolver = Resolver::new(self.cluster, self.store);
        self.revisions_in_use(service, object.kind)
            .into_iter()
            .filter_map(|id| self.specs.get(id))
            .flat_map(|spec| resolver.objects(spec))
            .any(|used| used == (object.kind, object.id))
    }

    /// Returns the revisions of a service whose objects of `kind` must not be removed.
    fn revisions_in_use(&self, service: &Service, kind: ObjectKind) -> BTreeSet<RevisionId> {
        let unfinished = self
            .store
            .job_runs(service)
            .into_iter()
            .flat_map(|runs| runs.unfinished());
        let mut revisions: BTreeSet<RevisionId> = unfinished.map(|run| run.revision).collect();

        // An owned job never runs a revision again.
        if service.owner.is_some() {
            return revisions;
        }

        revisions.insert(service.current);

        // Until its hook has succeeded, the service gets new tasks of its previous revision.
        if self.awaits_pre_start(service) {
            revisions.extend(service.previous);
        }

        // The stable revision of a canary release still gets new tasks.
        if let Some(stable) = self.stable_revision(service) {
            revisions.insert(stable);
        }

        // As in Swarm, a secret or config is free as soon as no spec refers to it, but a network is
        // in use while a task may need it.
        if kind != ObjectKind::Network {
            return revisions;
        }

        for task in self.store.tasks_of(service.id) {
            if task.desired.is_live() {
                revisions.insert(task.revision);
            }
        }

        // An unfinished rollout may still return to the revision that it started from.
        if let Some(rollout) = self.current_rollout(service)
            && (rollout.state.is_active() || rollout.state.is_paused())
            && let Some(from) = rollout.from
        {
            revisions.insert(from);
        }
        revisions
    }
}

/// Returns true if the spec mounts one of the secrets or configs `ids`.
fn uses_file(spec: &ServiceSpec, kind: ObjectKind, ids: &BTreeSet<ObjectId>) -> bool {
    let mut files = spec.task.container.files.iter();
    files.any(|file| file.kind == kind && ids.contains(&file.id.object()))
}

/// Returns the warning that the stable revision of a canary release was not switched to `object`.
fn stable_revision_warning(service: &Service, object: &Object) -> Warning {
    let message = format!(
        "service {} has a canary release in progress, and its stable revision does not use {}: if \
         the release is aborted or rolled back, update the service to that version",
        service.name, object.name
    );
    Warning::new(WarningCode::General, message)
}

/// Returns the warning that a job was not switched to `object`.
fn job_warning(job: &Service, object: &Object) -> Warning {
    let message = format!(
        "job {} was not changed: update it to run it again with {}",
        job.name, object.name
    );
    Warning::new(WarningCode::JobNotUpdated, message)
}
