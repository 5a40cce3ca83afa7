//! The jobs that a service *owns*: one for its pre-start hook, and one for each one-off command.
//!
//! A *pre-start hook* is a list of *steps* that must succeed before a revision's tasks start. Each
//! step is one *run* of the hook's job. The load of a backup's dump counts as a one-off command.
//!
//! The spec of an owned job is derived from a revision of the owner. The request that selects that
//! revision also queues the hook's runs, in the same entry. A hook therefore runs once for a
//! request, whichever leader executes it.
//!
//! # Invariants
//!
//! - An owned job and its runs are written and deleted together, and never outlive the owner.
//! - While a hook has not succeeded, the owner's `previous` revision is one that needs no hook.

use super::commands::{check_unowned, is_command};
use crate::cluster::Changes;
use crate::command::write::ValidatedWrite;
use crate::io::{RequestError, ResourceKind, RunError, Warning, WarningCode};
use crate::services::commands::{ServiceValidator, current_revision};
use crate::trust::sealing::{auth_context, into_text, open_spec};
use peer_model::ids::ServiceId;
use peer_model::jobs::{JobRuns, PreStartRun, PreStartState, Run, RunCause, RunClient};
use peer_model::limits::{COMMAND_HISTORY, MAX_RUN_TIMEOUT, MAX_RUNNING_COMMANDS};
use peer_model::record::{Key, RevisionId, Value};
use peer_model::services::{Revision, Service};
use peer_model::spec::{self, DumpLoad, ONE_OFF_SLOT, OneOff, PreStart, ServiceSpec};
use peer_model::time::{Now, WallTime};
use std::time::Duration;

/// What a change of a service means for its pre-start hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HookAction {
    /// The hook runs for the new revision.
    Run,
    /// The new revision waits for the same runs as the requested one.
    Keep,
    /// The new revision waits for nothing.
    Drop,
}

/// How the task of an owned job differs from those of its owner.
#[derive(Clone, Copy)]
enum OwnedTask<'a> {
    OneOff(&'a OneOff),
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
    // ---- Pre-start hooks

    /// Returns true if the service should run a revision whose hook has not succeeded.
    pub(crate) fn awaits_pre_start(&self, service: &Service) -> bool {
        self.store.pre_start_state(service) != PreStartState::Passed
    }

    /// Decides about the hook for an update of `service` to `new`. Both specs are in stored form.
    pub(crate) fn hook_action(
        &self,
        service: &Service,
        old: Option<&ServiceSpec>,
        new: &ServiceSpec,
    ) -> HookAction {
        if new.pre_start.is_none() {
            return HookAction::Drop;
        }
        if self.would_repeat_unknown_step(service, old, new) {
            return HookAction::Keep;
        }

        // The hook runs whenever the update replaces the tasks.
        let Some(old) = old.filter(|old| !new.needs_replacement(old)) else {
            return HookAction::Run;
        };
        if !self.awaits_pre_start(service) {
            return HookAction::Drop;
        }

        // Another timeout is no reason to repeat a step that is running, or that may have run.
        if hook_steps(new) != hook_steps(old) {
            return HookAction::Run;
        }

        // Repeating a failed update retries it, but scaling does not.
        let has_failed = matches!(
            self.store.pre_start_state(service),
            PreStartState::Failed(_)
        );
        if has_failed && new.mode == old.mode {
            HookAction::Run
        } else {
            HookAction::Keep
        }
    }

    /// Returns true if the hook's outcome is unknown, and the update has the same steps and the same
    /// image without being forced. The rotation of a secret is such an update.
    fn would_repeat_unknown_step(
        &self,
        service: &Service,
        old: Option<&ServiceSpec>,
        new: &ServiceSpec,
    ) -> bool {
        let PreStartState::Unknown(_) = self.store.requested_hook_state(service) else {
            return false;
        };
        if old.is_none_or(|old| old.task.force_update != new.task.force_update) {
            return false;
        }

        // After the rollback of a canary release, `old` is not the spec for which the hook ran.
        self.specs
            .get(service.requested())
            .is_some_and(|attempted| {
                attempted.task.container.image == new.task.container.image
                    && hook_steps(attempted) == hook_steps(new)
            })
    }

    /// Queues the steps of `hook` for `revision`, and makes `owner` wait for them.
    pub(crate) fn queue_pre_start(
        &mut self,
        owner: &mut Service,
        revision: &Revision,
        hook: &PreStart,
        now: Now,
    ) -> Result<Changes, RequestError> {
        let mut draft = self.draft_job(owner, hook_job_name(owner), now.wall)?;
        draft
            .runs
            .cancel_unstarted("superseded by a later update", now.wall);

        let steps = u8::try_from(hook.steps.len()).unwrap_or(u8::MAX);
        for (step, one_off) in (1..).zip(&hook.steps) {
            let id = self.add_revision(&mut draft, revision, OwnedTask::OneOff(one_off), now)?;
            let cause = RunCause::PreStart { step, steps };
            let run = Run::new(id, cause, now.wall, hook.timeout);

            owner.pre_start = Some(PreStartRun {
                job: draft.job.id,
                number: draft.runs.push(run, now.wall),
            });
        }

        Ok(draft.into_changes())
    }

    /// Makes `owner` wait for no hook, and cancels the steps that have not started.
    pub(crate) fn drop_pre_start(&self, owner: &mut Service, now: WallTime) -> Changes {
        let hook = owner.pre_start.take();
        let job = hook.and_then(|hook| self.store.service(hook.job));
        let Some(stored) = job.and_then(|job| self.store.job_runs(job)) else {
            return Changes::new();
        };

        let mut runs = stored.clone();
        runs.cancel_unstarted("superseded by a later change", now);

        if runs == *stored {
            Changes::new()
        } else {
            vec![runs.into_change()]
        }
    }

    // ---- Commands

    /// Validates a one-off command. It uses the revision that is serving.
    pub fn run_command(
        &mut self,
        id: ServiceId,
        command: &OneOff,
        timeout: Duration,
        is_detached: bool,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        if command.command.is_empty() {
            return Err(RunError::EmptyCommand.into());
        }
        if !spec::is_valid_run_timeout(timeout) {
            return Err(RunError::InvalidTimeout.into());
        }

        let owner = self.find_unowned(id, None)?;

        // The serving revision is the one to which a rollback would return after a new update.
        let is_same_spec = false;
        let serving = self.rollback_target(&owner, is_same_spec);
        let Some(revision) = self.store.revision(id, serving).cloned() else {
            return Err(RequestError::not_found(ResourceKind::Service, &owner.name));
        };

        if !command.without_volumes {
            self.check_volumes_are_free(&owner, serving)?;
        }

        let client = (!is_detached).then(RunClient::default);
        let task = OwnedTask::OneOff(command);
        self.write_command(&owner, &revision, task, timeout, client, now)
    }

    /// Validates the job in which a dump is loaded. It uses the revision that will serve the data.
    pub(crate) fn start_load(
        &mut self,
        id: ServiceId,
        load: &DumpLoad,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        let owner = self.find_unowned(id, None)?;
        let Some(revision) = self.store.revision(id, owner.current).cloned() else {
            return Err(RequestError::not_found(ResourceKind::Service, &owner.name));
        };

        let client = Some(RunClient::default());
        let task = OwnedTask::Load(load);
        self.write_command(&owner, &revision, task, MAX_RUN_TIMEOUT, client, now)
    }

    /// Returns the write of a new job with one run, whose task is derived from `source`.
    fn write_command(
        &mut self,
        owner: &Service,
        source: &Revision,
        task: OwnedTask<'_>,
        timeout: Duration,
        client: Option<RunClient>,
        now: Now,
    ) -> Result<ValidatedWrite, RequestError> {
        let deletions = self.prune_commands(owner)?;

        let mut draft = self.draft_job(owner, self.command_job_name(owner), now.wall)?;
        let revision = self.add_revision(&mut draft, source, task, now)?;
        let run = Run {
            client,
            ..Run::new(revision, RunCause::Command, now.wall, timeout)
        };
        draft.runs.push(run, now.wall);

        let key = Key::Service(draft.job.id);
        let write = ValidatedWrite::new(draft.job.public_id(), key, draft.into_changes());
        Ok(write.with(deletions, Vec::new()))
    }

    /// Fails if a task of `owner` writes to a volume that a command of `revision` needs to itself.
    fn check_volumes_are_free(
        &self,
        owner: &Service,
        revision: RevisionId,
    ) -> Result<(), RequestError> {
        let Some(spec) = self.specs.get(revision) else {
            return Ok(());
        };
        let needed = spec.exclusive_volumes(owner.public_id(), ONE_OFF_SLOT, self.store);

        // The executor delays the command until the tasks that are stopping have ended.
        for task in self.store.tasks_of(owner.id) {
            if !task.desired.is_live() || task.is_finished(self.store.status_of(task)) {
                continue;
            }

            for claim in self.specs.slot_volumes(task, self.store) {
                if claim.binds() && needed.contains(&claim.name) {
                    let error = RunError::VolumeInUse {
                        service: owner.name.clone(),
                        volume: claim.name,
                    };
                    return Err(error.into());
                }
            }
        }

        Ok(())
    }

    /// Returns the deletions of the oldest finished commands. Fails if too many are running.
    fn prune_commands(&self, owner: &Service) -> Result<Changes, RequestError> {
        let commands = self.store.runs_owned_by(owner.id);
        let (running, mut finished): (Vec<_>, Vec<_>) = commands
            .filter(|runs| is_command(runs))
            .partition(|runs| runs.active().is_some());

        if running.len() >= MAX_RUNNING_COMMANDS {
            return Err(RunError::TooManyCommands(owner.name.clone()).into());
        }

        // The version is the time of the result, because a finished run no longer changes.
        finished.sort_by_key(|runs| self.store.index(&runs.key()));
        let expired = finished.into_iter().rev().skip(COMMAND_HISTORY);

        Ok(expired.flat_map(job_deletions).collect())
    }

    /// Returns an unused name such as `web.run-3`, whose number follows those of earlier commands.
    fn command_job_name(&self, owner: &Service) -> String {
        let prefix = format!("{}.run-", owner.name);

        let mut latest: u64 = 0;
        for service in self.store.services() {
            let number = service.name.strip_prefix(&prefix);
            if let Some(number) = number.and_then(|number| number.parse::<u32>().ok()) {
                latest = latest.max(number.into());
            }
        }

        format!("{prefix}{}", latest + 1)
    }

    // ---- Jobs

    /// Returns the deletions of the runs and the owned jobs that end with `service`.
    pub(crate) fn removal_of_runs(&self, service: &Service) -> Result<Changes, RequestError> {
        if service.owner.is_none() {
            let mut deletions: Changes = self
                .store
                .runs_owned_by(service.id)
                .flat_map(job_deletions)
                .collect();

            // The caller deletes the service itself.
            deletions.retain(|(key, _)| *key != Key::Service(service.id));
            return Ok(deletions);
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
            // The first step replaces `current`.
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

fn hook_steps(spec: &ServiceSpec) -> Option<&[OneOff]> {
    spec.pre_start.as_ref().map(|hook| hook.steps.as_slice())
}

fn hook_job_name(owner: &Service) -> String {
    format!("{}.pre-start", owner.name)
}

fn job_deletions(runs: &JobRuns) -> Changes {
    vec![(Key::Service(runs.job), None), (runs.key(), None)]
}

/// Returns a warning if an update changes the hook, but does not run it.
pub(crate) fn idle_hook_warning(
    old: Option<&ServiceSpec>,
    new: &ServiceSpec,
    action: HookAction,
) -> Option<Warning> {
    let steps = hook_steps(new)?;
    let old_steps = hook_steps(old?);
    if action == HookAction::Run || old_steps == Some(steps) {
        return None;
    }

    let message = format!(
        "the pre-start hook has not run, because this update replaces no task: to run it now, use \
         `peer service update --force {}`",
        new.name
    );
    Some(Warning::new(WarningCode::NoEffect, message))
}
