//! The start of a rollout: whether a revision needs one, and to which revision it would roll back.
//!
//! [`crate::rollout_status`] describes `in_rollout` and `self.stored_rollout`. `self.rollout` is
//! the rollout of the current revision, if it has one yet.

use super::UPDATING;
use crate::ServiceReconciler;
use crate::soft_state::SoftState;
use peer_model::record::RevisionId;
use peer_model::services::rollout::RolloutReason;
use peer_model::services::rollout::{Rollout, RolloutState};
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{Slot, Task};
use std::collections::BTreeSet;

impl ServiceReconciler<'_> {
    /// Starts a rollout if a live task does not match the current revision's spec or placement
    /// rules, or if the previous rollout has left tasks to monitor.
    ///
    /// A manual rollback always starts a rollout, even if no task has to change, so that the
    /// operator sees it complete. So does any change that ends a canary release, because the record
    /// must list the canary slots until their tasks have stopped.
    pub(crate) fn begin_rollout(&mut self, spec: &ServiceSpec, soft_state: &mut SoftState) {
        if self.rollout.is_some() {
            return;
        }
        // `rejection` describes the failed update, if an automatic rollback set the current
        // revision.
        if let Some(rejection) = &self.service.rejection {
            self.begin_automatic_rollback(rejection);
            return;
        }

        // A revision that only scales the service, for example, continues a paused update or a
        // canary release instead of starting a new rollout.
        self.rollout = self
            .paused_rollout_after_scaling(spec)
            .or_else(|| self.continued_canary(spec));
        if self.rollout.is_some() {
            return;
        }

        let to_replace: Vec<&Task> = self
            .tasks
            .live()
            .filter(|task| self.is_desired(task.slot))
            .filter(|task| self.is_outdated(task) || self.violates_new_placement(task, spec))
            .collect();
        // `rolled_back` is set by both kinds of rollback, but an automatic one has returned above.
        let is_manual_rollback = self.service.rolled_back;
        let to_monitor = self.unproven_tasks(spec, soft_state);
        // A pre-start hook, a job that must succeed before the new tasks start, can need a rollout
        // just to report its state.
        let has_work =
            !to_replace.is_empty() || !to_monitor.is_empty() || self.pre_start_needs_rollout();
        if !has_work && !is_manual_rollback && self.canary_in_progress().is_none() {
            return;
        }

        // The service may have been removed and recreated while its old tasks still ran. Their
        // revision is not a valid rollback target.
        let running_revision = to_replace
            .iter()
            .map(|task| task.revision)
            .find(|revision| !self.service.is_revision_of_predecessor(*revision));
        let from = self.last_good_revision().or(running_revision);

        let mut slots: BTreeSet<Slot> = to_replace.iter().map(|task| task.slot).collect();
        let canary = self.canary_of_new_rollout(spec, from, slots.len());
        slots.extend(to_monitor.iter().map(|task| task.slot));
        if !self.continues_previous_rollout() {
            self.exclude_up_to_date_tasks();
            self.monitor_again(to_monitor, soft_state);
        }

        let rollout = self.rollout.insert(Rollout {
            service: self.service.id,
            from,
            to: self.service.current,
            state: RolloutState::Updating,
            started: self.now.wall,
            completed: None,
            message: UPDATING.to_owned(),
            reason: RolloutReason::Other,
            total: u32::try_from(slots.len()).unwrap_or(u32::MAX),
            failed: BTreeSet::new(),
            canary,
        });

        if is_manual_rollback {
            rollout.state = RolloutState::RollbackStarted;
            rollout.set_status(RolloutReason::ManualRollback, "manually requested rollback");
        }
    }

    /// Returns the previous rollout's tasks that must still be monitored, if the current revision
    /// continues or resumes that rollout. They have not passed their monitor period, or have not
    /// opened a port that the old tasks served.
    fn unproven_tasks(&self, spec: &ServiceSpec, soft_state: &SoftState) -> Vec<Task> {
        let Some(previous) = self.stored_rollout else {
            return Vec::new();
        };
        let is_unfinished = matches!(
            previous.state,
            RolloutState::Updating | RolloutState::Paused
        );
        let has_same_tasks = self
            .specs
            .get(&previous.to)
            .is_some_and(|previous_spec| !spec.needs_replacement(previous_spec));
        if !is_unfinished || !has_same_tasks || self.service.rolled_back {
            return Vec::new();
        }

        self.tasks
            .live()
            .filter(|task| task.in_rollout && self.is_desired(task.slot))
            .filter(|task| !self.is_outdated(task) && !self.has_completed(task))
            .filter(|task| {
                !soft_state.has_run_for(task.id, spec.update.monitor, self.now.mono)
                    || self.lost_port(task).is_some()
            })
            .cloned()
            .collect()
    }

    /// Makes the tasks of a paused update part of the rollout that resumes it. The operator may
    /// have removed the cause of their failures, so they get another attempt if they can restart.
    fn monitor_again(&mut self, tasks: Vec<Task>, soft_state: &mut SoftState) {
        for task in tasks {
            if let Some(status) = self.tasks.status(task.id)
                && !status.will_not_restart
            {
                soft_state.forget_failures(status);
            }

            // The caller has just cleared `in_rollout`. This earlier copy of the task restores it.
            self.tasks.put(task);
        }
    }

    /// Returns the paused rollout, retargeted to the current revision, if that revision only scales
    /// the service. Scaling does not retry a paused update.
    fn paused_rollout_after_scaling(&self, spec: &ServiceSpec) -> Option<Rollout> {
        let stored = self.stored_rollout?;
        if stored.state != RolloutState::Paused || self.service.rolled_back {
            return None;
        }

        // The number of replicas is part of the mode.
        let paused_spec = self.specs.get(&stored.to)?;
        if paused_spec.mode == spec.mode {
            return None;
        }
        let unscaled = ServiceSpec {
            mode: paused_spec.mode,
            ..spec.clone()
        };
        if unscaled != **paused_spec {
            return None;
        }

        Some(Rollout {
            to: self.service.current,
            ..stored.clone()
        })
    }

    /// Returns whether `spec` has other placement rules than the task's revision, and the task's
    /// node fails its filters.
    pub(crate) fn violates_new_placement(&self, task: &Task, spec: &ServiceSpec) -> bool {
        // A global service's slot is removed instead.
        if matches!(task.slot, Slot::Node(_)) {
            return false;
        }

        let task_spec = self.specs.get(&task.revision);
        if task_spec.is_none_or(|task_spec| task_spec.task.placement == spec.task.placement) {
            return false;
        }

        let Some(node) = task.node.and_then(|id| self.nodes.get(&id)) else {
            return false;
        };
        node.is_ready() && self.scheduler().check_running_task(node.id, spec).is_err()
    }

    /// Returns whether the new rollout continues one in progress with the same task spec, as after
    /// scaling during an update. It then inherits that rollout's tasks, including failed ones.
    pub(crate) fn continues_previous_rollout(&self) -> bool {
        let Some(previous) = self.stored_rollout else {
            return false;
        };
        if previous.state != RolloutState::Updating {
            return false;
        }

        match (
            self.specs.get(&self.service.current),
            self.specs.get(&previous.to),
        ) {
            (Some(new_spec), Some(old_spec)) => !new_spec.needs_replacement(old_spec),
            _ => false,
        }
    }

    /// Clears `in_rollout` on tasks that already match the target, so that their earlier failures
    /// do not count against this rollout.
    pub(crate) fn exclude_up_to_date_tasks(&mut self) {
        let up_to_date = self
            .tasks
            .ids_where(|task| task.in_rollout && !self.is_outdated(task));

        for id in up_to_date {
            self.tasks.put(Task {
                in_rollout: false,
                ..self.tasks[id].clone()
            });
        }
    }

    /// Returns the revision to roll back to if the new rollout fails.
    ///
    /// This is the previous revision, unless its rollout did not complete or never started.
    fn last_good_revision(&self) -> Option<RevisionId> {
        let previous = self.service.previous?;

        // An operator may scale a paused service, or update after a failed manual rollback.
        if let Some(revision) = self.good_revision_of_incomplete_rollout()
            && self.specs.contains_key(&revision)
        {
            return Some(revision);
        }

        // If two updates follow each other immediately, no task runs the first one.
        Some(
            self.serving_revision_other_than(previous)
                .unwrap_or(previous),
        )
    }

    /// Returns the last good revision according to the stored rollout, unless that has completed.
    fn good_revision_of_incomplete_rollout(&self) -> Option<RevisionId> {
        let stored = self.stored_rollout?;

        match stored.state {
            RolloutState::Completed | RolloutState::RollbackCompleted => None,
            // The operator has rejected the revision that a manual rollback started from.
            RolloutState::RollbackStarted if stored.reason == RolloutReason::ManualRollback => {
                Some(stored.to)
            }
            // This includes a paused manual rollback. Its `to` has failed, so it is not good.
            _ => stored.from,
        }
    }

    /// Returns the revision of the oldest serving task, if no serving task matches `revision`.
    fn serving_revision_other_than(&self, revision: RevisionId) -> Option<RevisionId> {
        let spec = self.specs.get(&revision)?;
        let serving: Vec<&Task> = self
            .tasks
            .live()
            .filter(|task| self.is_serving(task))
            .collect();

        let is_revision_serving = serving
            .iter()
            .filter_map(|task| self.specs.get(&task.revision))
            .any(|task_spec| !spec.needs_replacement(task_spec));
        if is_revision_serving {
            return None;
        }

        let oldest = serving
            .into_iter()
            .min_by_key(|task| (task.created, task.id))?;
        Some(oldest.revision)
    }
}
