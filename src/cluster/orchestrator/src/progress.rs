//! The verdict on a service: in progress, converged, or failed with a cause.
//!
//! Each slot has a verdict of its own, which `self.index` keeps between reconciliations. The
//! service's verdict follows from those and from the state of its rollout. `slots` judges one slot,
//! this file combines the verdicts, and `history` keeps each revision's outcome. None of them
//! changes a task.
//!
//! A task that keeps restarting is a failure only if a rollout has given up on it. A new service
//! stays in progress instead, because its tasks may crash until another service has started.
//!
//! The *requested* revision is the one that an operator selected last, even if it was then rolled
//! back automatically.

mod history;
mod slots;

use super::ServiceReconciler;
use super::slot_index::Mark;
use super::soft_state::SoftState;
use peer_model::services::progress::{Progress, RolloutVerdict};
use peer_model::services::rollout::{Rollout, RolloutState};
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::tasks::Slot;

/// The maximum length of a task's error in a cause.
const MAX_ERROR_CHARS: usize = 200;
/// The maximum number of nodes that a warning names.
const MAX_NAMED_NODES: usize = 3;

/// The verdict on one slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SlotVerdict {
    /// The service must wait for the slot.
    Pending,
    /// The slot's task is up to date, and has run for the monitor period.
    Stable,
    /// The slot's task is up to date, and has completed.
    Completed,
    /// Like `Completed`, but the task exited soon after it replaced one that had kept running.
    ExitedEarly,
    /// The slot belongs to a node that cannot run the new task now.
    Skipped,
    /// The slot has failed with this error.
    Failed(String),
    /// The service does not need the slot, and its tasks have stopped.
    Unused,
}

/// Shortens a task's error for use in a cause or in a rollout's message.
pub(super) fn shorten_error(error: &str) -> String {
    let error = error.trim_start_matches("task: ");
    error.chars().take(MAX_ERROR_CHARS).collect()
}

impl<'a> ServiceReconciler<'a> {
    /// Returns the service's record of verdicts, if it differs from the stored one. `spec` is that
    /// of the target revision.
    pub(super) fn judge(&mut self, spec: &ServiceSpec, soft_state: &SoftState) -> Option<Progress> {
        if self.has_recorded_runs {
            return self.judge_recorded_job();
        }

        if spec.mode.is_job() {
            self.judge_job_slots(soft_state);
        } else {
            self.judge_long_running_slots(spec, soft_state);
        }

        let slots = self.awaited_slots(spec);
        // A one-off command that has taken the volumes, or a pre-start hook that has not passed,
        // can decide the verdict in place of the slots.
        let tasks = self
            .verdict_of_owned_jobs()
            .unwrap_or_else(|| self.tasks_verdict(spec, slots));
        let rollout = self.rollout_verdict(&tasks);
        let has_converged = tasks == RolloutVerdict::Converged;

        let progress = Progress {
            service: self.service.id,
            revision: self.service.requested(),
            updated: self.service.updated,
            outcomes: self.outcomes(&rollout),
            rollout,
            tasks,
            slots: u32::try_from(slots).unwrap_or(u32::MAX),
            is_complete: has_converged && self.index.count(Mark::Completed) == slots,
            warning: self.warning(spec, slots),
            rollback_cause: self.rollback_cause(),
        };
        self.unless_stored(progress)
    }

    /// Like [`Self::judge`], for a scheduled job, a pre-start hook or a one-off command. A change
    /// of such a job starts nothing, so it has converged at once. Each run has its own result.
    fn judge_recorded_job(&self) -> Option<Progress> {
        self.unless_stored(Progress {
            service: self.service.id,
            revision: self.service.current,
            updated: self.service.updated,
            outcomes: self.outcomes(&RolloutVerdict::Converged),
            rollout: RolloutVerdict::Converged,
            tasks: RolloutVerdict::Converged,
            slots: 0,
            is_complete: false,
            warning: String::new(),
            rollback_cause: None,
        })
    }

    fn unless_stored(&self, progress: Progress) -> Option<Progress> {
        let stored = self.input.records.progress(self.service.id);
        (stored != Some(&progress)).then_some(progress)
    }

    /// Returns the stored record, if it is about the service's requested revision.
    fn stored_progress(&self) -> Option<&'a Progress> {
        let stored = self.input.records.progress(self.service.id)?;
        (stored.revision == self.service.requested()).then_some(stored)
    }

    /// Returns the number of slots that the verdict waits for.
    fn awaited_slots(&self, spec: &ServiceSpec) -> usize {
        let index = &*self.index;
        match spec.mode {
            // A restored slot had completed before the cluster's backup, and has no task.
            Mode::Replicated(_) => index.count(Mark::Desired) + self.restored_slot_count(),
            Mode::Global => index.count(Mark::Desired) - index.count(Mark::Skipped),
            Mode::ReplicatedJob { total, .. } => total as usize,
            Mode::GlobalJob => {
                index.count(Mark::Pending) + index.count(Mark::Completed) + index.errors.len()
            }
        }
    }

    /// Combines the verdicts on all slots.
    fn tasks_verdict(&self, spec: &ServiceSpec, slots: usize) -> RolloutVerdict {
        let index = &*self.index;
        let is_job = spec.mode.is_job();
        // `JobOpen` marks the slots of a job that still need a task.
        let is_pending = index.count(Mark::Pending) + index.count(Mark::JobOpen) > 0;

        // The other tasks of a job finish first, so that the result is complete.
        if is_job && is_pending {
            return RolloutVerdict::InProgress;
        }

        if let Some(error) = index.errors.values().next() {
            let count = index.errors.len();
            let failed = if is_job {
                "failed permanently"
            } else {
                "failed"
            };
            return RolloutVerdict::Failed(format!(
                "{count} out of {slots} tasks {failed}: {error}"
            ));
        }
        if is_pending {
            return RolloutVerdict::InProgress;
        }

        if slots == 0 && index.count(Mark::Skipped) > 0 {
            let nodes = self.skipped_nodes();
            return RolloutVerdict::Failed(format!("no eligible node accepts new tasks: {nodes}"));
        }
        RolloutVerdict::Converged
    }

    /// Returns the verdict on the service's requested revision.
    fn rollout_verdict(&self, tasks: &RolloutVerdict) -> RolloutVerdict {
        let Some(rollout) = &self.rollout else {
            return tasks.clone();
        };

        // A paused rollout keeps its stored verdict. The cause in it quotes the error of a task,
        // and could not be computed again once that task has been deleted.
        let stored = self.stored_progress().map(|stored| &stored.rollout);
        match (rollout.state, stored) {
            (RolloutState::Updating | RolloutState::RollbackStarted, _) => {
                RolloutVerdict::InProgress
            }
            (RolloutState::Paused, Some(verdict @ RolloutVerdict::Paused(_)))
            | (RolloutState::RollbackPaused, Some(verdict @ RolloutVerdict::RollbackPaused(_))) => {
                verdict.clone()
            }
            (RolloutState::Paused, _) => RolloutVerdict::Paused(self.failure_cause(rollout)),
            (RolloutState::RollbackPaused, _) => {
                RolloutVerdict::RollbackPaused(self.failure_cause(rollout))
            }
            (RolloutState::Completed | RolloutState::RollbackCompleted, _) => {
                match self.rollback_cause() {
                    Some(cause) => RolloutVerdict::RolledBack(cause),
                    None => tasks.clone(),
                }
            }
        }
    }

    /// Returns why the requested revision was rolled back automatically, if it was.
    fn rollback_cause(&self) -> Option<String> {
        Some(self.service.rejection.as_ref()?.cause.clone())
    }

    /// Returns the message of a failed rollout, with the error of the task that it names.
    pub(super) fn failure_cause(&self, rollout: &Rollout) -> String {
        let message = &rollout.message;
        let failed_task = rollout
            .failed_task()
            .and_then(|id| self.input.records.task(id));

        // The message already has the error of a canary task, or of a task without a node.
        match failed_task {
            Some(task) if task.node.is_some() && rollout.rejection_reason().is_none() => {
                format!("{message} ({})", self.task_error(task))
            }
            _ => message.clone(),
        }
    }

    /// Returns what the operator must know in addition to a verdict, or an empty string.
    fn warning(&self, spec: &ServiceSpec, slots: usize) -> String {
        let mut warnings = Vec::new();

        if self.index.count(Mark::Skipped) > 0 {
            warnings.push(format!(
                "nodes that are down, paused, drained or short of disk space were skipped, and get \
                 the task when they accept it: {}",
                self.skipped_nodes()
            ));
        } else if slots == 0
            && !self.awaits_pre_start()
            && matches!(spec.mode, Mode::Global | Mode::GlobalJob)
        {
            let warning = "it has no tasks, because no available node meets its placement rules";
            warnings.push(warning.to_owned());
        }

        let exited_early = self.index.count(Mark::ExitedEarly);
        if exited_early > 0 {
            warnings.push(format!(
                "{exited_early} out of {slots} tasks exited with code 0 soon after the start, \
                 although the tasks that they replaced had kept running"
            ));
        }

        let killed = self.index.count(Mark::PredecessorKilled);
        let stop_signal = spec.task.container.stop_signal.as_deref();
        // If the stop signal is SIGKILL itself, a killed task is no surprise.
        if killed > 0 && !matches!(stop_signal, Some("KILL" | "SIGKILL" | "9")) {
            warnings.push(format!(
                "{killed} old tasks were killed after their grace period, which ends their open \
                 requests: handle the stop signal, or raise stop_grace_period"
            ));
        }

        warnings.join("; ")
    }

    /// Lists the first few nodes whose slots are skipped.
    fn skipped_nodes(&self) -> String {
        let slots = self.index.slots(Mark::Skipped);
        let mut names = Vec::new();
        for slot in slots.iter().take(MAX_NAMED_NODES) {
            if let Slot::Node(node) = slot {
                names.push(self.hostname(*node));
            }
        }

        if slots.len() > MAX_NAMED_NODES {
            names.push(format!("and {} more", slots.len() - MAX_NAMED_NODES));
        }
        names.join(", ")
    }
}
