//! The conditions of a rollout that is paused, stuck, waiting, incomplete or rolled back.

use super::{ServiceSurvey, with_obstacle};
use crate::features::tasks::health::BLOCKED_GRACE;
use crate::machinery::query::describe::age;
use crate::state::cluster::ClusterState;
use peer_api_types::{Condition, ConditionKind};
use peer_model::canary::CanaryOutcome;
use peer_model::ids::NodeId;
use peer_model::jobs::PreStartState;
use peer_model::record::RevisionId;
use peer_model::services::progress::RolloutVerdict;
use peer_model::services::rollout::Rollout;
use peer_model::spec::STACK_LABEL;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long an update must have been in progress for its rollback to count as a failure.
const DEPLOY_GRACE: Duration = Duration::from_secs(25);

impl<'a> ServiceSurvey<'a> {
    pub(super) fn paused_rollout(&self) -> Option<Condition> {
        // A hook that has paused the update has its own condition.
        if self.hook != PreStartState::Passed {
            return None;
        }

        let rollout = self.rollout().filter(|rollout| rollout.state.is_paused())?;
        let name = &self.service.name;

        Some(Condition::error(
            ConditionKind::RolloutPaused,
            self.subject(),
            self.rollout_failure(rollout),
            format!(
                "see the failed tasks with `peer service ps --no-trunc {name}`, and then update \
                 the service again or run `peer service rollback {name}`"
            ),
        ))
    }

    /// Returns the rollout's message, with the error of the task that it names.
    fn rollout_failure(&self, rollout: &Rollout) -> String {
        let status = rollout
            .failed_task()
            .and_then(|task| self.query.cluster.store.status(task));

        match status.and_then(|status| status.latest_error()) {
            Some(error) if !rollout.message.contains(error) => {
                format!("{}: {error}", rollout.message)
            }
            _ => rollout.message.clone(),
        }
    }

    /// Reports a replacement that cannot proceed, unless it belongs to the drain of a node.
    pub(super) fn stuck_rollout(&self, drained: &BTreeSet<NodeId>) -> Option<Condition> {
        let kind = ConditionKind::RolloutStuck;
        let active = self.rollout().filter(|rollout| rollout.state.is_active());

        // Without an active rollout, a replacement on a drained node belongs to the drain.
        let blocked = self
            .blocked_successors
            .iter()
            .find(|(node, _)| active.is_some() || !drained.contains(*node))
            .map(|(_, obstacle)| obstacle);
        // `misplaced` is about a task that cannot leave a node which no longer meets its placement
        // rules.
        if let Some(obstacle) = blocked.or(self.misplaced.as_ref()) {
            let summary = "its tasks cannot be replaced";
            return Some(with_obstacle(kind, self.subject(), summary, obstacle));
        }

        // A step of a canary release changes no task while it lasts.
        let rollout = active?;
        if rollout.active_canary().is_some() || !self.is_idle() {
            return None;
        }

        // The rollout waits for a hook or a one-off command, which has its own timeout.
        if self.hook != PreStartState::Passed || self.volume_borrower.is_some() {
            return None;
        }

        let summary = "its rollout makes no progress";
        if let Some(obstacle) = &self.missing.example {
            return Some(with_obstacle(kind, self.subject(), summary, obstacle));
        }
        Some(Condition::error(
            kind,
            self.subject(),
            format!("{summary}: {}", rollout.message),
            format!("see its tasks with `peer service ps {}`", self.service.name),
        ))
    }

    /// Reports the tasks that a rollout has left on an earlier revision.
    pub(super) fn outdated_tasks(&self) -> Option<Condition> {
        // The rollout may not have begun yet.
        if age(&self.query, self.service.updated) < BLOCKED_GRACE {
            return None;
        }

        // The tasks keep their revision until the hook has succeeded.
        if self.hook != PreStartState::Passed {
            return None;
        }

        // An unfinished rollout has its own conditions.
        let state = self.rollout().map(|rollout| rollout.state);
        if state.is_some_and(|state| state.is_active() || state.is_paused()) {
            return None;
        }

        self.describe(ConditionKind::TasksOutdated, &self.outdated, "outdated")
    }

    /// Reports the rollback of a failed update, until the next change of the service.
    pub(super) fn rollback(&self) -> Option<Condition> {
        let cause = self
            .automatic_rollback_cause()
            .or_else(|| self.failed_deploy_cause())?;

        // A canary release can be rejected for its responses, without a failed task.
        let name = &self.service.name;
        Some(Condition::warning(
            ConditionKind::RolledBack,
            self.subject(),
            format!("its last update failed: {cause}"),
            format!(
                "read the output of its tasks with `peer service logs {name}`, and then deploy a \
                 fix, or end this warning with `peer service update {name}`"
            ),
        ))
    }

    /// Returns why the cluster has rolled the last update back, if it has.
    fn automatic_rollback_cause(&self) -> Option<String> {
        let rejection = self.service.rejection.as_ref()?;

        // A paused rollback has its own condition.
        if self
            .rollout()
            .is_some_and(|rollout| rollout.state.is_paused())
        {
            return None;
        }

        // An operator has requested this rollback.
        if rejection.canary_outcome == Some(CanaryOutcome::Aborted) {
            return None;
        }

        Some(rejection.cause.clone())
    }

    /// Returns why the last update of a stack's service failed, if a client then rolled it back. A
    /// failed deploy makes that request by itself, often in a pipeline.
    fn failed_deploy_cause(&self) -> Option<String> {
        if !self.service.is_manual_rollback() || !self.spec.labels.contains_key(STACK_LABEL) {
            return None;
        }

        let progress = self.query.cluster.store.progress(self.service.id)?;
        // `before_last_write` is the revision that the rollback has left.
        let reverted = progress
            .outcome(self.service.before_last_write?)
            .filter(|outcome| outcome.was_reverted)?;

        match &reverted.verdict {
            RolloutVerdict::Paused(cause) | RolloutVerdict::Failed(cause) => Some(cause.clone()),
            // The rollback came while the update was still in progress.
            RolloutVerdict::Superseded if self.was_overdue(reverted.revision) => {
                Some("it had not converged".to_owned())
            }
            _ => None,
        }
    }

    /// Returns true if a revision had had time to converge when it was rolled back. An earlier
    /// rollback has another cause, such as the failure of another service of the stack.
    fn was_overdue(&self, id: RevisionId) -> bool {
        let ClusterState { store, specs, .. } = self.query.cluster;
        let Some(revision) = store.revision(self.service.id, id) else {
            return false;
        };

        // For a canary release, a rollback is a normal result at any time.
        if specs.get(id).is_none_or(|spec| spec.canary.is_some()) {
            return false;
        }

        self.service.updated.since(revision.created) >= DEPLOY_GRACE
    }

    /// Reports a canary release that waits at one of its traffic steps.
    pub(super) fn waiting_canary(&self) -> Option<Condition> {
        let canary = self.rollout()?.active_canary()?;
        let status = self.query.canary_status(self.service, canary.id)?;
        let awaited = match status.state.as_str() {
            "waiting" => "an operator",
            "held" => "more requests or an operator",
            _ => return None,
        };

        let name = &self.service.name;
        Some(Condition::warning(
            ConditionKind::CanaryWaiting,
            self.subject(),
            format!(
                "its canary release waits for {awaited} at {}% of the traffic",
                status.percent
            ),
            format!("run `peer service promote {name}` or `peer service abort {name}`"),
        ))
    }

    /// Returns the rollout of the service's current revision, if it has started.
    fn rollout(&self) -> Option<&'a Rollout> {
        let rollout = self.query.cluster.store.rollout(self.service.id)?;
        (rollout.to == self.service.current).then_some(rollout)
    }
}
