//! The steps of a canary release, up to its promotion.
//!
//! A step first waits until the [canary slots](crate::canary) are running, and then sends them its
//! *share* of the traffic. It ends after its duration, or on an operator's request. After the last
//! step the release is promoted: a rolling update replaces the remaining old tasks.

use crate::ServiceReconciler;
use crate::slot_index::Mark;
use crate::soft_state::SoftState;
use peer_model::canary::{Canary, CanaryOutcome, CanaryPhase};
use peer_model::nodes::Liveness;
use peer_model::services::rollout::RolloutReason;
use peer_model::spec::{CanaryPolicy, CanaryStep, ServiceSpec};
use peer_model::tasks::Slot;
use peer_model::time::MonoTime;
use std::time::Duration;

/// The minimum length of a timed step that a new leader has taken over. The nodes need this time to
/// send it their counts.
const MIN_INHERITED_STEP: Duration = Duration::from_secs(5);

/// The result of advancing one step of a release.
enum StepProgress {
    /// The step continues. The text describes its status for the rollout's message.
    InProgress(String),
    /// Like `InProgress`, for a step that only lacks traffic.
    HeldForTraffic(String),
    Ended,
}

impl ServiceReconciler<'_> {
    /// Rolls the active release back if there is a reason. Otherwise advances it as far as
    /// possible.
    pub(crate) fn advance_canary(&mut self, spec: &ServiceSpec, soft_state: &mut SoftState) {
        let Some(policy) = &spec.canary else { return };
        let step_count = policy.steps.len();

        while let Some(canary) = self.active_canary().cloned() {
            if let Some(rejection) = self.reason_to_reject(&canary, spec, policy, soft_state) {
                self.reject_canary(&rejection);
                return;
            }

            // The new revision must not run until its pre-start hook, a job such as a migration,
            // has succeeded.
            if self.awaits_pre_start() {
                return;
            }

            let Some(step) = policy.steps.get(usize::from(canary.step)) else {
                return;
            };
            let is_last_step = usize::from(canary.step) + 1 == step_count;

            let (reason, status) = match self.advance_step(&canary, step, spec, policy, soft_state)
            {
                StepProgress::InProgress(status) => (RolloutReason::Other, status),
                StepProgress::HeldForTraffic(status) => (RolloutReason::HeldForTraffic, status),
                StepProgress::Ended if is_last_step => {
                    self.promote_canary();
                    return;
                }
                StepProgress::Ended => {
                    self.begin_step(canary.step + 1);
                    continue;
                }
            };

            if let Some(rollout) = &mut self.rollout {
                let number = canary.step + 1;
                let message = format!("canary step {number} of {step_count}: {status}");
                rollout.set_status(reason, message);
            }
            return;
        }
    }

    /// Begins a step. The share of the previous step applies until the new tasks are serving.
    fn begin_step(&mut self, step: u8) {
        let now = self.now.wall;
        if let Some(canary) = self.canary_mut() {
            canary.step = step;
            canary.phase = CanaryPhase::Starting;
            canary.since = now;
        }
    }

    /// Applies the step's share once its tasks are serving, and determines whether the step has
    /// ended. `canary` is a copy of the release from before this call.
    fn advance_step(
        &mut self,
        canary: &Canary,
        step: &CanaryStep,
        spec: &ServiceSpec,
        policy: &CanaryPolicy,
        soft_state: &mut SoftState,
    ) -> StepProgress {
        // The number of canary slots depends on the step.
        self.select_slots(spec);
        let desired = self.index.slots(Mark::Desired).iter().copied();
        let slots: Vec<Slot> = desired.filter(|slot| self.is_canary_slot(*slot)).collect();
        let are_serving = slots
            .iter()
            .all(|slot| self.has_reliable_task(*slot, soft_state));

        // `peer service promote` ends a step without its duration and its minimum of traffic. That
        // promotes the release only if the step is the last one.
        if are_serving && self.is_step_promoted(canary) {
            if let Some(canary) = self.canary_mut() {
                canary.percent = step.percent;
            }
            return StepProgress::Ended;
        }

        // The step starts again when the service is scaled up, so the release is never skipped.
        if slots.is_empty() {
            if let Some(canary) = self.canary_mut() {
                canary.phase = CanaryPhase::Starting;
            }
            let status = "waiting, because the service has no replicas".to_owned();
            return StepProgress::InProgress(status);
        }

        let share = format!("{}% of the traffic", step.percent);
        if canary.phase == CanaryPhase::Starting {
            if !are_serving {
                let count = slots.len();
                let tasks = if count == 1 { "task" } else { "tasks" };
                return StepProgress::InProgress(format!("starting {count} {tasks} for {share}"));
            }
            self.apply_share(step);
        }

        // A step without a duration ends only on an operator's request.
        let Some(duration) = step.duration else {
            let name = &self.service.name;
            let status = format!("{share}; waiting for `peer service promote {name}`");
            return StepProgress::InProgress(status);
        };

        let end = self.ensure_step_timer(canary, duration, soft_state);
        // `None` sets the timer for the whole service instead of one slot.
        self.wake_at(None, end);
        if self.now.mono < end {
            return StepProgress::InProgress(share);
        }
        if !are_serving {
            return StepProgress::InProgress(format!("{share}; waiting for a canary task"));
        }

        let needs_traffic =
            step.percent > 0 && (policy.analysis.is_some() || policy.min_requests > 0);
        let assessment = (self.input.assess_canary)(self.service.id, canary);
        if needs_traffic && !assessment.has_enough_traffic {
            let name = &self.service.name;
            let status = format!(
                "{share}; held until it has had enough requests, or `peer service promote {name}`"
            );
            return StepProgress::HeldForTraffic(status);
        }

        StepProgress::Ended
    }

    /// Returns whether an operator has requested the end of the release's current step.
    fn is_step_promoted(&self, canary: &Canary) -> bool {
        let command = self.input.records.canary_command(self.service.id);
        command.is_some_and(|command| {
            // The record may be left from an earlier release. `promoted_steps` is a count, and
            // `step` starts at 0.
            command.canary == canary.id && command.promoted_steps > canary.step
        })
    }

    /// Sends the step's share of the traffic to the canary slots.
    fn apply_share(&mut self, step: &CanaryStep) {
        let now = self.now.wall;
        if let Some(canary) = self.canary_mut() {
            canary.phase = CanaryPhase::Running;
            canary.percent = step.percent;
            canary.since = now;
        }
    }

    /// Returns when a timed step ends, and starts its timer if needed. `canary` is in the phase
    /// `Starting` if the step's share was applied just now.
    fn ensure_step_timer(
        &mut self,
        canary: &Canary,
        duration: Duration,
        soft_state: &mut SoftState,
    ) -> MonoTime {
        let now = self.now;
        let end = if canary.phase == CanaryPhase::Starting {
            now.mono + duration
        } else if let Some(end) = soft_state.step_end(self.service.id, canary) {
            // This leader has already started the timer.
            return end;
        } else {
            // A new leader repeats the step, because `since` comes from the clock of another node.
            now.mono + duration.max(MIN_INHERITED_STEP)
        };

        soft_state.set_step_end(self.service.id, canary, end);
        if let Some(canary) = self.canary_mut() {
            canary.since = now.wall;
        }
        end
    }

    /// Returns whether the slot has a task that serves the stable tasks' ports on a node that is
    /// not suspected of a failure, or a task that has completed.
    fn has_reliable_task(&self, slot: Slot, soft_state: &SoftState) -> bool {
        if self
            .tasks
            .live_in_slot(slot)
            .any(|task| self.has_completed(task))
        {
            return true;
        }

        self.tasks
            .live_in_slot(slot)
            .filter(|task| self.is_serving(task) && self.missing_canary_port(task).is_none())
            .filter_map(|task| self.nodes.get(&task.node?))
            .any(|node| node.liveness == Liveness::Alive && !self.is_lost(node.id, soft_state))
    }

    /// Makes the canary slots ordinary ones. The service then has more slots than replicas, so one
    /// outdated slot is removed for each canary slot. A rolling update replaces the remaining old
    /// tasks.
    fn promote_canary(&mut self) {
        for id in self.tasks.live_ids_where(|task| task.is_canary) {
            self.clear_canary_flag(id);
        }

        let desired = self.index.slots(Mark::Desired);
        let replicas = desired
            .iter()
            .filter(|slot| !self.is_canary_slot(**slot))
            .count();

        let Some(rollout) = &mut self.rollout else {
            return;
        };
        rollout.total = u32::try_from(replicas).unwrap_or(u32::MAX);
        rollout.set_status(RolloutReason::Other, "canary promoted; update in progress");

        if let Some(canary) = &mut rollout.canary {
            canary.phase = CanaryPhase::Promoted;
            canary.outcome = Some(CanaryOutcome::Promoted);
            canary.slots.clear();
            canary.since = self.now.wall;
        }
    }
}
