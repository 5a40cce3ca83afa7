//! The effect of a service's update on its pre-start hook. A hook is a list of *steps*, and each
//! step is one run of the hook's job.
//!
//! The request that selects a revision also queues the hook's runs, in the same entry. A hook
//! therefore runs once for a request, whichever leader executes it.
//!
//! Invariant: while a hook has not succeeded, the service's `previous` revision is one that needs
//! no hook.
//!
//! A step's outcome is *unknown* if it may have run, but has no result.

use super::OwnedTask;
use crate::features::services::commands::ServiceValidator;
use crate::state::cluster::Changes;
use crate::state::io::RequestError;
use peer_model::jobs::{PreStartRun, PreStartState, Run, RunCause};
use peer_model::services::{Revision, Service};
use peer_model::spec::{OneOff, PreStart, ServiceSpec};
use peer_model::time::{Now, WallTime};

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

impl ServiceValidator<'_> {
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
        if new.pre_start.is_none() || !self.runs_hooks {
            return HookAction::Drop;
        }
        if self.would_repeat_unknown_step(service, old, new) {
            return HookAction::Keep;
        }

        // The hook runs whenever the update replaces the tasks or changes the steps. Another timeout
        // is no reason to repeat a step.
        let Some(old) = old else {
            return HookAction::Run;
        };
        if new.needs_replacement(old) || hook_steps(new) != hook_steps(old) {
            return HookAction::Run;
        }

        // The same tasks stay, and their hook has already succeeded.
        if !self.awaits_pre_start(service) {
            return HookAction::Drop;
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

    /// Returns true if the hook's outcome is unknown, and the update has the same steps and the
    /// same image without being forced. The rotation of a secret is such an update.
    fn would_repeat_unknown_step(
        &self,
        service: &Service,
        old: Option<&ServiceSpec>,
        new: &ServiceSpec,
    ) -> bool {
        let PreStartState::Unknown(_) = self.store.requested_hook_state(service) else {
            return false;
        };
        // `--force` changes the counter `force_update`.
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

            // Each step overwrites this, so the owner ends up waiting for the last one.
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
}

fn hook_steps(spec: &ServiceSpec) -> Option<&[OneOff]> {
    spec.pre_start.as_ref().map(|hook| hook.steps.as_slice())
}

fn hook_job_name(owner: &Service) -> String {
    format!("{}.pre-start", owner.name)
}
