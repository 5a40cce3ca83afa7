//! Validation of *one-off commands*, each of which runs once in a new job that its service owns.
//! The load of a backup's dump counts as such a command.

use super::{OwnedTask, job_deletions};
use crate::features::jobs::commands::is_command;
use crate::features::services::commands::ServiceValidator;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::Changes;
use crate::state::io::{RequestError, ResourceKind, RunError};
use peer_model::ids::ServiceId;
use peer_model::jobs::{Run, RunCause, RunClient};
use peer_model::limits::{COMMAND_HISTORY, MAX_RUN_TIMEOUT, MAX_RUNNING_COMMANDS};
use peer_model::record::{Key, RevisionId};
use peer_model::services::{Revision, Service};
use peer_model::spec;
use peer_model::spec::{DumpLoad, ONE_OFF_SLOT, OneOff};
use peer_model::time::Now;
use std::time::Duration;

impl ServiceValidator<'_> {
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

        // The service must not itself be the job of a hook or a command. `None` skips the check of
        // its version.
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

        // A run with a client starts only once that client has attached, and ends if it goes away.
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
        // A command gets the volumes of the first replica. Only one task may use an exclusive one.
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

        // Sort by the time of finishing. That is the record's version, as it no longer changes.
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
}
