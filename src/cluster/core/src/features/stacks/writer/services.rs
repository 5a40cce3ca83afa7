//! The writes of a release's services.

use super::Writer;
use super::harm::{Harm, has_completed_task};
use super::restarts::{defer_implied_policy, has_stopped_replica};
use super::restore::Restoration;
use crate::features::services::commands::ServiceValidator;
use crate::features::stacks::history::History;
use crate::features::stacks::plan::service_part;
use crate::features::stacks::{Deployed, Refusal};
use crate::features::trust::sealing::{auth_context, open_spec};
use crate::features::volumes::commands::existing_bindings;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, ResourceKind};
use peer_api_types::{ChangeAction, Difference, ManifestService, PlannedChange, ServiceSpec};
use peer_model::ids::ServiceId;
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::spec::{
    self, CanonicalSpec, SCHEDULE_LABEL, SCHEDULE_SUSPEND_LABEL, differences, parse_without_files,
};
use peer_model::stacks::{
    BUILT_LABEL, Cause, Change, DEPLOY_STAMP_LABEL, Failure, SpecSource, Step, StepState, Verb,
};
use peer_model::tasks::TaskPhase;
use serde_json::json;

/// A reason to write a service that already has the spec.
#[derive(Clone, Copy, PartialEq)]
enum Repetition {
    /// Its update is paused.
    Retry,
    /// It has failed, and does not run again by itself.
    Rerun,
    /// Its registry credentials have changed.
    Credentials,
}

impl Writer<'_> {
    /// Writes the service of a pending step, after removing the services in its way.
    pub fn write_step(&mut self, position: usize) -> Result<(), Refusal> {
        let step = self.release.steps[position].clone();

        let displaced = step.displaces.iter().filter_map(|it| self.own_service(it));
        self.displaced = displaced.map(|deployed| deployed.spec.clone()).collect();
        let written = self.displace_and_write(&step);
        self.displaced.clear();

        self.release.steps[position].state = written?;
        Ok(())
    }

    fn displace_and_write(&mut self, step: &Step) -> Result<StepState, Refusal> {
        for name in &step.displaces {
            self.prune(name)?;
        }

        Ok(match step.source {
            SpecSource::Manifest(index) => {
                let entry = &self.draft.manifest.services[index as usize];
                self.write_entry(entry)
                    .map_err(|error| Refusal::of_part(service_part(entry), error))?
            }
            SpecSource::Revision(revision) => {
                let restoration = self
                    .restore_revision(&step.name, revision)
                    .map_err(|error| Refusal::of_part(step.name.clone(), error))?;
                self.step_after(restoration, &step.name)
            }
        })
    }

    /// Returns false if the write of a pending step would leave its service as it is.
    pub fn may_change(&mut self, position: usize) -> bool {
        let SpecSource::Manifest(index) = self.release.steps[position].source else {
            return true;
        };
        let entry = &self.draft.manifest.services[index as usize];

        let Ok(mut spec) = self.spec_to_write(entry) else {
            return true;
        };
        let Some(deployed) = self.own_service(entry.name()) else {
            return true;
        };
        keep_operator_settings(&mut spec, deployed.spec);

        let old = deployed.service.clone();
        if entry.has_implied_restart
            && defer_implied_policy(&mut spec, &old, self.cluster()).is_err()
        {
            return true;
        }

        let differences = self.differences_from(old.id, old.current, &spec);
        !differences.is_ok_and(|differences| differences.is_empty())
            || self.repetition(entry, &old).is_some()
    }

    /// Removes a service that the files no longer contain, unless it has left the stack.
    pub fn prune(&mut self, name: &str) -> Result<(), RequestError> {
        self.release.to_prune.retain(|other| other != name);
        let Some(deployed) = self.own_service(name) else {
            return Ok(());
        };

        let id = deployed.service.id;
        if !has_completed_task(deployed.service, self.cluster()) {
            self.release.interrupted.insert(name.to_owned());
        }

        let write = ServiceValidator::new(self.trial.cluster).remove(id, None)?;
        let leftovers =
            crate::features::stacks::data::leftovers_of_service(id, self.cluster(), self.now.wall);
        let write = write.with(leftovers, Vec::new());
        self.apply(write, service_change(Verb::Remove, name), "")
    }

    /// Returns the service with this name, if it belongs to the release's stack.
    pub(super) fn own_service(&self, name: &str) -> Option<Deployed<'_>> {
        let deployed = Deployed::find(name, self.cluster())?;
        (deployed.stack() == Some(&self.release.stack)).then_some(deployed)
    }

    fn write_entry(&mut self, entry: &ManifestService) -> Result<StepState, RequestError> {
        let name = entry.name();
        let mut spec = self.spec_to_write(entry)?;

        let Some(deployed) = self.own_service(name) else {
            return self.create_service(entry, spec);
        };
        let old = deployed.service.clone();

        if keep_operator_settings(&mut spec, deployed.spec) == Suspension::Kept {
            self.release.add_note(format!(
                "service {name} stays suspended; to resume it: peer service update \
                 --schedule-suspend=false {name}"
            ));
        }

        if entry.has_implied_restart {
            defer_implied_policy(&mut spec, &old, self.cluster())?;
        }

        if self.release.cause.is_rollback() {
            self.mark(&mut spec, entry);
            let restoration = self.restore(&old, spec)?;
            return Ok(self.step_after(restoration, name));
        }

        let differences = self.differences_from(old.id, old.current, &spec)?;
        if differences.is_empty() {
            return self.repeat_if_needed(entry, &old, spec);
        }

        // The differences may be such that they replace no task.
        if self.must_start_again(&old) {
            *spec.task_mut().force_update.get_or_insert(0) += 1;
        }

        self.mark(&mut spec, entry);
        let updated = self.update_service(entry, &old, &spec)?;
        self.describe_service(ChangeAction::Update, name, "", differences);
        Ok(StepState::Updated {
            revision: updated.current,
            before: updated.previous,
        })
    }

    pub(super) fn resolve(&mut self, spec: &mut ServiceSpec) -> Result<(), RequestError> {
        self.lookups();
        match &self.lookups {
            Some(lookups) => lookups.resolve(spec, self.trial.cluster),
            None => Ok(()),
        }
    }

    /// Fails unless the release's client may give a service this spec. It precedes the validation,
    /// whose errors could describe another stack.
    pub(super) fn check_permitted(&self, spec_json: &str) -> Result<(), RequestError> {
        match self.territory() {
            Some(territory) => territory.check_spec(&spec::parse(spec_json)?, self.cluster()),
            None => Ok(()),
        }
    }

    /// Adds the labels that describe this release.
    fn mark(&self, spec: &mut ServiceSpec, entry: &ManifestService) {
        let labels = spec.labels_mut();
        let stamp = self.release.submitted.rfc3339();

        labels.insert(DEPLOY_STAMP_LABEL.to_owned(), stamp);
        if entry.is_built {
            let bases = labels.entry(BUILT_LABEL.to_owned());
            bases.or_insert_with(|| true.to_string());
        }
    }

    fn create_service(
        &mut self,
        entry: &ManifestService,
        mut spec: ServiceSpec,
    ) -> Result<StepState, RequestError> {
        let name = entry.name();
        let is_rollback = self.release.cause.is_rollback();
        if is_rollback {
            let parsed = parse_without_files(spec.clone())?;
            let history = History::of(&self.release.stack, &self.cluster().store);
            if Harm::is_done_by_creating(entry, &parsed, &history) {
                return Ok(self.step_after(Restoration::Harmful(Harm::RepeatsWork), name));
            }

            self.keep_guards(None, &mut spec)?;
        }

        self.mark(&mut spec, entry);
        let (spec_json, warnings) = canonical_json(&spec)?;
        self.check_permitted(&spec_json)?;

        let mut validator = ServiceValidator::for_release(self.trial.cluster);
        if is_rollback {
            validator.skip_hooks();
        }

        let write = validator.create(spec_json, entry.registry_auth.clone(), self.now)?;
        let created = self.apply_service(write.warn(warnings), Verb::Create, entry)?;

        self.describe_service(ChangeAction::Create, name, "", Vec::new());
        Ok(StepState::Created(created.current))
    }

    /// Returns the service's record after the update.
    fn update_service(
        &mut self,
        entry: &ManifestService,
        old: &Service,
        spec: &ServiceSpec,
    ) -> Result<Service, RequestError> {
        let (spec_json, warnings) = canonical_json(spec)?;
        let auth = entry.registry_auth.clone();
        self.check_permitted(&spec_json)?;

        let mut validator = ServiceValidator::for_release(self.trial.cluster);
        let write = validator.update(old.id, None, spec_json, auth, None, self.now)?;
        self.apply_service(write.warn(warnings), Verb::Update, entry)
    }

    /// Applies the write of a service, and binds its existing volumes before a task is placed.
    /// Returns the service's new record.
    fn apply_service(
        &mut self,
        write: ValidatedWrite,
        verb: Verb,
        entry: &ManifestService,
    ) -> Result<Service, RequestError> {
        let volumes = entry.existing_volumes.iter();
        let volumes = volumes.filter_map(|(name, node)| Some((name.clone(), node.parse().ok()?)));
        let bindings = existing_bindings(&Vec::from_iter(volumes), self.cluster(), self.now.wall)?;
        let write = write.with(bindings, Vec::new());

        let name = entry.name();
        self.apply(write, service_change(verb, name), &service_part(entry))?;
        self.record_of(name)
    }

    /// Returns the record of a service of the stack.
    pub(super) fn record_of(&self, name: &str) -> Result<Service, RequestError> {
        match self.own_service(name) {
            Some(deployed) => Ok(deployed.service.clone()),
            None => Err(RequestError::not_found(ResourceKind::Service, name)),
        }
    }

    /// Returns true if a deploy must replace the tasks of `old`, because one is not restarted.
    fn must_start_again(&mut self, old: &Service) -> bool {
        self.release.cause == Cause::Deploy && has_stopped_replica(old, self.cluster())
    }

    /// Returns why the unchanged service `old` must be written, if it must.
    fn repetition(&mut self, entry: &ManifestService, old: &Service) -> Option<Repetition> {
        if self.must_start_again(old) {
            return Some(Repetition::Rerun);
        }

        let must_complete = self.lookups().must_complete.contains(&entry.key);
        repetition(entry, old, must_complete, self.cluster())
    }

    /// Writes a service that already has `spec`, if there is a reason.
    fn repeat_if_needed(
        &mut self,
        entry: &ManifestService,
        old: &Service,
        mut spec: ServiceSpec,
    ) -> Result<StepState, RequestError> {
        let Some(repetition) = self.repetition(entry, old) else {
            return Ok(StepState::Unchanged(old.current));
        };

        // The service keeps the stamp of the release that has changed it.
        let cluster = self.cluster();
        copy_marks(&mut spec, cluster.specs.get(old.current).map(AsRef::as_ref));
        if repetition == Repetition::Rerun {
            *spec.task_mut().force_update.get_or_insert(0) += 1;
        }
        let updated = self.update_service(entry, old, &spec)?;

        let name = entry.name();
        match repetition {
            Repetition::Retry => {
                let reason = "retries the paused update";
                self.describe_service(ChangeAction::Update, name, reason, Vec::new());
            }
            Repetition::Rerun => {
                let reason = "runs again, because it has failed";
                self.describe_service(ChangeAction::Update, name, reason, Vec::new());
            }
            Repetition::Credentials => {
                let note = format!("service {name} gets the registry credentials again");
                self.release.add_note(note);
            }
        }
        Ok(StepState::Repeated(updated.current))
    }

    /// Returns the fields in which `spec` differs from a revision.
    pub(super) fn differences_from(
        &mut self,
        service: ServiceId,
        revision: RevisionId,
        spec: &ServiceSpec,
    ) -> Result<Vec<Difference>, RequestError> {
        let cluster = self.cluster();
        let old_json = open_revision(service, revision, cluster)?;

        // Most services of a release are unchanged, and comparing their text is much faster.
        let mut marked = spec.clone();
        copy_marks(&mut marked, cluster.specs.get(revision).map(AsRef::as_ref));
        if canonical_json(&marked)?.0 == old_json {
            return Ok(Vec::new());
        }

        let old = api_spec(&old_json)?;
        Ok(differences(&old, spec, &self.lookups().network_names))
    }

    /// Returns the state of a rollback's step, and reports a service that it has left out.
    fn step_after(&mut self, restoration: Restoration, name: &str) -> StepState {
        let harm = match restoration {
            Restoration::Needless(revision) => return StepState::Unchanged(revision),
            Restoration::Done { revision, from } => {
                let before = self.undo_target(name, from);
                return StepState::Updated { revision, before };
            }
            Restoration::Harmful(harm) => harm,
        };

        let reason = harm.reason();
        let hint = match harm {
            Harm::ReplacesData => "deploy files that have its current mounts".to_owned(),
            _ => format!("to roll it back anyway: peer service rollback {name}"),
        };

        self.release.add_note(format!(
            "the rollback leaves service {name} as it is, because {reason}; {hint}"
        ));
        if harm.fails_release() {
            self.release.add_failure(Failure {
                service: name.to_owned(),
                message: format!("service {name} was not rolled back, because {reason}"),
                hint,
                ..Failure::default()
            });
        }
        StepState::Skipped(reason.to_owned())
    }

    pub(super) fn describe_service(
        &mut self,
        action: ChangeAction,
        name: &str,
        reason: &str,
        mut differences: Vec<Difference>,
    ) {
        // The id of a new version is not known before it is created, and its name changes too.
        let is_id =
            |it: &Difference| it.path.ends_with("SecretID") || it.path.ends_with("ConfigID");
        if !differences.iter().all(is_id) {
            differences.retain(|difference| !is_id(difference));
        }

        self.plan.changes.push(PlannedChange {
            action,
            kind: ResourceKind::Service,
            name: name.to_owned(),
            reason: reason.to_owned(),
            differences,
        });
    }
}

pub(super) fn service_change(verb: Verb, name: &str) -> Change {
    Change {
        verb,
        kind: None,
        name: name.to_owned(),
    }
}

/// Whether a release has left a job suspended, although its files do not.
#[derive(PartialEq)]
pub(super) enum Suspension {
    Kept,
    AsInFiles,
}

/// Keeps what an operator has set on the deployed service, and the files cannot or do not mention.
pub(super) fn keep_operator_settings(
    spec: &mut ServiceSpec,
    old: &spec::ServiceSpec,
) -> Suspension {
    // A change of the counter of `service update --force` would replace all tasks.
    spec.task_mut().force_update = Some(old.task.force_update);

    // An operator may be restoring the database of a suspended job.
    let was_suspended = old.schedule.as_ref().is_some_and(|it| it.is_suspended);
    let is_unspecified = spec.label(SCHEDULE_SUSPEND_LABEL).is_none();
    if !was_suspended || !is_unspecified || spec.label(SCHEDULE_LABEL).is_none() {
        return Suspension::AsInFiles;
    }

    let labels = spec.labels_mut();
    labels.insert(SCHEDULE_SUSPEND_LABEL.to_owned(), true.to_string());
    Suspension::Kept
}

/// Gives `spec` the labels that describe the release of `old`.
fn copy_marks(spec: &mut ServiceSpec, old: Option<&spec::ServiceSpec>) {
    for key in [DEPLOY_STAMP_LABEL, BUILT_LABEL] {
        match old.and_then(|old| old.labels.get(key)) {
            Some(value) => spec.labels_mut().insert(key.to_owned(), value.clone()),
            None => spec.labels_mut().remove(key),
        };
    }
}

/// Returns why any release must write the unchanged service `old`, if it must.
fn repetition(
    entry: &ManifestService,
    old: &Service,
    must_complete: bool,
    cluster: &ClusterState,
) -> Option<Repetition> {
    let spec = cluster.specs.get(old.current)?;

    // A release never runs a scheduled job.
    if must_complete && spec.schedule.is_none() && has_failed_permanently(old, cluster) {
        return Some(Repetition::Rerun);
    }

    let rollout = cluster.store.rollout(old.id);
    if rollout.is_some_and(|rollout| rollout.to == old.current && rollout.state.is_paused()) {
        return Some(Repetition::Retry);
    }

    // Any update runs a job again, so new credentials alone are not written for one.
    let auth = entry
        .registry_auth
        .as_ref()
        .filter(|_| !spec.mode.is_job())?;
    let sealed = &cluster.store.revision(old.id, old.current)?.registry_auth;
    let stored = sealed.as_ref().and_then(|sealed| {
        let keyring = cluster.keys.keyring();
        keyring.open(&auth_context(old.id), sealed).ok()
    });
    (stored.as_deref() != Some(auth.as_bytes())).then_some(Repetition::Credentials)
}

/// Returns true if a task has failed and is not restarted, and all other tasks have ended too. A task
/// that was lost with its node has not ended.
fn has_failed_permanently(service: &Service, cluster: &ClusterState) -> bool {
    let store = &cluster.store;
    let mut has_failure = false;

    for task in store.tasks_of(service.id) {
        if !task.desired.is_live() || !cluster.is_up_to_date(task, service.current) {
            continue;
        }

        let Some(status) = store.status_of(task).filter(|status| status.has_ended()) else {
            return false;
        };
        has_failure |= status.will_not_restart && status.phase >= TaskPhase::Failed;
    }
    has_failure
}

/// Returns the spec of a revision as JSON, with its environment.
pub(super) fn open_revision(
    service: ServiceId,
    revision: RevisionId,
    cluster: &ClusterState,
) -> Result<String, RequestError> {
    let Some(record) = cluster.store.revision(service, revision) else {
        let service = cluster.store.service(service);
        let service = service.map(|it| it.name.clone()).unwrap_or_default();
        return Err(RequestError::NoPreviousSpec { service });
    };
    Ok(open_spec(record, cluster.keys.keyring())?)
}

/// Converts the text of a stored spec to the API's type.
pub(super) fn api_spec(spec_json: &str) -> Result<ServiceSpec, RequestError> {
    serde_json::from_value(json!(CanonicalSpec::parse(spec_json)?))
        .map_err(|error| RequestError::invalid_field("TaskTemplate", error.to_string()))
}

/// Returns a spec as the API would pass it on, and the warnings about what that form drops.
pub(super) fn canonical_json(
    spec: &ServiceSpec,
) -> Result<(String, Vec<crate::state::io::Warning>), RequestError> {
    let (canonical, warnings) = CanonicalSpec::from_request(&json!(spec).to_string())?;
    Ok((canonical.to_string(), warnings))
}
