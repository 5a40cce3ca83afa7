//! The jobs that a service *owns*: one for its pre-start hook, and one for each one-off command.
//!
//! The spec of an owned job is derived from a revision of the owner. [`hooks`] and [`one_off`]
//! decide when a job runs. This module builds the job's records, and deletes them.
//!
//! Invariant: an owned job and its runs are written and deleted together, and never outlive the
//! owner.

mod hooks;
mod one_off;

pub(crate) use hooks::HookAction;

use crate::features::jobs::commands::{check_unowned, is_command};
use crate::features::services::commands::{ServiceValidator, current_revision};
use crate::features::trust::sealing::{auth_context, into_text, open_spec};
use crate::machinery::command::definition::Definition;
use crate::machinery::command::pins::PinTarget;
use crate::machinery::permissions::Subject;
use crate::state::cluster::Changes;
use crate::state::io::{RequestError, RunError};
use peer_model::ids::ServiceId;
use peer_model::jobs::JobRuns;
use peer_model::record::{Key, RevisionId, Value};
use peer_model::services::{Revision, Service};
use peer_model::spec;
use peer_model::spec::{DumpLoad, OneOff};
use peer_model::time::{Now, WallTime};
use peer_model::trust::access::ClientRole;
use std::time::Duration;

/// Defines a one-off command.
pub fn define_run_command(
    id: ServiceId,
    command: &OneOff,
    timeout: Duration,
    is_detached: bool,
) -> Definition<'_> {
    Definition::new("service.run", move |context| {
        let mut validator = ServiceValidator::new(context.cluster);
        validator.run_command(id, command, timeout, is_detached, context.now)
    })
    .open_to(ClientRole::Debug, [Subject::Service(id)])
    .pinned_to([PinTarget::Service(id)])
}

/// How the task of an owned job differs from those of its owner.
#[derive(Clone, Copy)]
enum OwnedTask<'a> {
    /// It runs a hook's step or a one-off command.
    OneOff(&'a OneOff),
    /// It is the task into which a backup's dump is loaded.
    Load(&'a DumpLoad),
}

/// An owned job with new revisions and runs that have not been written yet.
struct JobDraft {
    job: Service,
    runs: JobRuns,
    revisions: Vec<Revision>,
}

impl JobDraft {
    /// Returns the writes. As for any service, the revisions come first.
    fn into_changes(self) -> Changes {
        let mut changes = Changes::new();
        for revision in self.revisions {
            let key = Key::Revision(revision.service, revision.id);
            changes.push((key, Some(Value::Revision(revision))));
        }

        changes.push((Key::Service(self.job.id), Some(Value::Service(self.job))));
        changes.push(self.runs.into_change());
        changes
    }
}

impl ServiceValidator<'_> {
    /// Returns the changes that remove the runs and the owned jobs that end with `service`.
    pub(crate) fn removal_of_runs(&self, service: &Service) -> Result<Changes, RequestError> {
        if service.owner.is_none() {
            let mut changes = Changes::new();
            for runs in self.store.runs_owned_by(service.id) {
                if runs.job != service.id {
                    changes.extend(job_deletions(runs));
                    continue;
                }

                // A later job of the same name needs the schedule's position. The garbage collector
                // deletes it.
                let position = JobRuns::new(runs.owner, runs.job, runs.scheduled_until);
                changes.push(position.into_change());
            }
            return Ok(changes);
        }

        // A command's job may be removed. A hook's may not, because its owner needs the results.
        if !self.store.job_runs(service).is_some_and(is_command) {
            check_unowned(service, self.store)?;
        }

        Ok(vec![(service.runs_key(), None)])
    }

    /// Returns the job `name` of `owner` as it is stored, or a new one.
    fn draft_job(
        &self,
        owner: &Service,
        name: String,
        now: WallTime,
    ) -> Result<JobDraft, RequestError> {
        let id = ServiceId::from_name(self.cluster, &name);

        let job = match self.store.service(id) {
            Some(job) if job.owner == Some(owner.id) => job.clone(),
            Some(_) => return Err(RunError::NameTaken(name).into()),
            // `owner.current` is a placeholder, which `add_revision` replaces.
            None => Service {
                owner: Some(owner.id),
                ..Service::new(id, name, owner.current, self.creation_time(id, now))
            },
        };

        let stored = self.store.job_runs(&job).cloned();
        Ok(JobDraft {
            runs: stored.unwrap_or_else(|| JobRuns::new(owner.id, id, now)),
            revisions: Vec::new(),
            job,
        })
    }

    /// Derives a revision of the job from the revision `source` of its owner.
    fn add_revision(
        &mut self,
        draft: &mut JobDraft,
        source: &Revision,
        task: OwnedTask<'_>,
        now: Now,
    ) -> Result<RevisionId, RequestError> {
        let owner_json = open_spec(source, self.keyring)?;
        let owner_spec = spec::parse(&owner_json)?;
        let (json, uses_registry) = match task {
            OwnedTask::OneOff(one_off) => (
                one_off.job_spec(&owner_json, &owner_spec, source.service_public_id),
                one_off.uses_registry_of(&owner_spec),
            ),
            OwnedTask::Load(load) => (load.job_spec(&owner_json, &owner_spec), true),
        };

        let mut auth = None;
        if let Some(sealed) = &source.registry_auth
            && uses_registry
        {
            let context = auth_context(source.service);
            auth = Some(into_text(self.keyring.open(&context, sealed)?)?);
        }

        let job = &mut draft.job;
        let stored = self.seal(job.id, spec::parse(&json)?, json, auth)?;

        let unwritten: Vec<RevisionId> = draft.revisions.iter().map(|new| new.id).collect();
        let wall = now.wall.max(job.created);
        job.current = self.new_revision_after(job.id, &unwritten, Now { wall, ..now });
        job.updated = now.wall;

        draft.revisions.push(current_revision(job, stored));
        Ok(job.current)
    }
}

fn job_deletions(runs: &JobRuns) -> Changes {
    vec![(Key::Service(runs.job), None), (runs.key(), None)]
}
