//! Canary releases: the steps with which a rollout begins if its spec has a canary policy.
//!
//! This module decides which *canary slots* exist and what share of the traffic they receive. They
//! run the rollout's `to` revision, in addition to the *stable slots*, which run `from`.
//! `rolling_update` fills and repairs both kinds of slots in the same way.
//!
//! A release is *in its steps*, or *active*, until it ends in one of three ways. It is *promoted*
//! after its last step, and the rest is a rolling update. It is *rejected*, and rolled back, after
//! a failure, a bad verdict of the analysis or an operator's abort. It is *superseded* by a later
//! update.
//!
//! The [crate's documentation](crate#terms) defines *slot*, *rollout*, *live*, *serving* and
//! *outdated*.
//!
//! Invariants:
//!
//! - Until the release is promoted, no task of the new revision is created in a stable slot, and no
//!   stable task is stopped for being outdated.
//! - A canary slot stays in [`Canary::slots`] until its tasks have stopped or the release is
//!   promoted. Nodes therefore never route to a canary task as if it were stable.
//! - A step's share applies, and a step ends, only while all canary slots are serving.
//! - A timed step with a share ends by itself only after it has had enough traffic.
//! - An abort wins over a promotion that the leader has not carried out yet.
//!
//! The decisions depend on all canary slots, so every reconciliation visits the whole service while
//! a release is in progress.

use super::ServiceReconciler;
use super::progress::shorten_error;
use super::rollout_status::start_timeout;
use super::slot_index::Mark;
use super::soft_state::SoftState;
use peer_model::canary::{Canary, CanaryOutcome, CanaryPhase};
use peer_model::ids::TaskId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::nodes::Liveness;
use peer_model::probes;
use peer_model::record::RevisionId;
use peer_model::services::rollout::{HELD_FOR_TRAFFIC, Rollout};
use peer_model::spec::{CanaryPolicy, CanaryStep, Mode, ServiceSpec};
use peer_model::tasks::{Slot, Task, TaskStatus};
use peer_model::time::MonoTime;
use std::collections::BTreeSet;
use std::time::Duration;

/// The minimum length of a timed step that a new leader has taken over. The nodes need this time to
/// send it their counts.
const MIN_INHERITED_STEP: Duration = Duration::from_secs(5);

/// The result of advancing one step of a release.
enum StepProgress {
    /// The step continues. The text describes its status for the rollout's message.
    InProgress(String),
    Ended,
}

/// The reason to roll a release back.
struct CanaryFailure {
    outcome: CanaryOutcome,
    /// The text for the rollout's message.
    reason: String,
}

/// Returns the number of canary slots for a step. A step without traffic prepares the next one.
fn slot_count(steps: &[CanaryStep], step: u8, replicas: u32) -> usize {
    let percent = steps
        .iter()
        .skip(step.into())
        .map(|step| step.percent)
        .find(|percent| *percent > 0)
        .unwrap_or(100);

    (replicas as usize * usize::from(percent)).div_ceil(100)
}

/// Describes the failure of a canary task with its most recent error.
fn describe_crash(task: &Task, status: &TaskStatus) -> String {
    let cause = match status.latest_error() {
        Some(error) => format!("({})", shorten_error(error)),
        None => "or early termination".to_owned(),
    };

    // The id must come last. See `Rollout::failed_task`.
    format!("failure {cause} of canary task {}", task.id)
}

/// Returns the revision that `slot` keeps while the `rollout` is in the steps of a canary release.
///
/// Returns `None` for the release's own slots and outside a release. Such a slot follows the
/// rollout's target.
pub fn stable_revision_of_slot(rollout: Option<&Rollout>, slot: Slot) -> Option<RevisionId> {
    let rollout = rollout?;
    if rollout.active_canary()?.has_slot(slot) {
        return None;
    }

    rollout.from
}

impl ServiceReconciler<'_> {
    /// Returns the release that is in its steps or still has slots. Until the current revision has
    /// a rollout, this is the release of the previous rollout.
    pub(super) fn canary_in_progress(&self) -> Option<&Canary> {
        let rollout = self.rollout.as_ref().or(self.stored_rollout)?;
        let canary = rollout.canary.as_ref()?;

        let is_in_progress = canary.phase.is_active() || !canary.slots.is_empty();
        is_in_progress.then_some(canary)
    }

    /// Returns the current rollout's release while it is in its steps.
    pub(super) fn active_canary(&self) -> Option<&Canary> {
        self.rollout.as_ref()?.active_canary()
    }

    /// Returns whether the slot belongs to a release, even if its tasks are already stopping.
    pub(super) fn is_canary_slot(&self, slot: Slot) -> bool {
        self.canary_in_progress()
            .is_some_and(|canary| canary.has_slot(slot))
    }

    /// Returns the revision of the stable slots while a release is in its steps.
    pub(super) fn stable_revision(&self) -> Option<RevisionId> {
        let rollout = self.rollout.as_ref()?;
        if rollout.active_canary().is_some() {
            rollout.from
        } else {
            None
        }
    }

    /// Returns whether a release is in its steps, but this node lacks the spec of the stable slots.
    pub(super) fn is_stable_spec_missing(&self) -> bool {
        self.stable_revision()
            .is_some_and(|stable| !self.specs.contains_key(&stable))
    }

    // ---- Start

    /// Returns the stored rollout, retargeted to the current revision, if that revision changes
    /// neither the tasks nor the steps of its release. Scaling is such a change.
    pub(super) fn continued_canary(&self, spec: &ServiceSpec) -> Option<Rollout> {
        let stored = self.stored_rollout?;
        if self.service.rolled_back || self.service.is_revision_of_predecessor(stored.to) {
            return None;
        }
        if !self.specs.contains_key(&stored.from?) {
            return None;
        }

        let old_spec = self.specs.get(&stored.to)?;
        if spec.needs_replacement(old_spec) {
            return None;
        }

        let old_steps = old_spec.canary.as_ref().map(|policy| &policy.steps);
        let new_steps = spec.canary.as_ref().map(|policy| &policy.steps);
        if stored.active_canary().is_none() || old_steps != new_steps {
            return None;
        }

        Some(Rollout {
            to: self.service.current,
            ..stored.clone()
        })
    }

    /// Returns the release of a new rollout. This is a new release if the policy applies, and
    /// otherwise what remains of the previous one. `outdated` is the number of slots to replace.
    pub(super) fn canary_of_new_rollout(
        &self,
        spec: &ServiceSpec,
        from: Option<RevisionId>,
        outdated: usize,
    ) -> Option<Canary> {
        // If the tasks are already being replaced, it is too late for steps.
        if let Some(stored) = self.stored_rollout
            && stored.active_canary().is_none()
            && self.continues_previous_rollout()
        {
            return stored.canary.clone();
        }

        let previous = self.canary_in_progress().cloned();
        if outdated > 0 && self.canary_policy_applies(spec, from) {
            return Some(Canary {
                id: self.service.current,
                step: 0,
                phase: CanaryPhase::Starting,
                percent: 0,
                // The slots of the previous release stay in the record until their tasks stop.
                slots: previous.map(|previous| previous.slots).unwrap_or_default(),
                since: self.now.wall,
                outcome: None,
            });
        }

        let outcome = if self.service.rolled_back {
            CanaryOutcome::Aborted
        } else {
            CanaryOutcome::Superseded
        };
        previous.map(|previous| previous.withdrawn(outcome, self.now.wall))
    }

    /// Returns whether the update from the revision `from` to `spec` begins with a canary release.
    fn canary_policy_applies(&self, spec: &ServiceSpec, from: Option<RevisionId>) -> bool {
        if spec.canary.is_none() || self.service.rolled_back {
            return false;
        }

        let Some(stable) = from.and_then(|from| self.specs.get(&from)) else {
            return false;
        };
        if !spec.needs_replacement(stable) {
            return false;
        }

        // The stable tasks keep running, so they too must allow additional tasks beside them.
        let as_running = ServiceSpec {
            task: stable.task.clone(),
            ports: stable.ports.clone(),
            ..spec.clone()
        };
        as_running.canary_obstacle().is_none()
    }

    // ---- Slots

    /// Stops the canary tasks that only a deposed leader knew, and makes those of a promoted release
    /// ordinary ones.
    pub(super) fn settle_canary_tasks(&mut self) {
        let without_slot = self
            .tasks
            .live_ids_where(|task| task.is_canary && !self.is_canary_slot(task.slot));

        for id in without_slot {
            if self.tasks[id].is_stray_canary(self.stored_rollout) {
                probes::hit("a canary task of a deposed leader was stopped");
                self.shut_down(id, "cancelled after a leader change");
            } else {
                self.clear_canary_flag(id);
            }
        }
    }

    fn clear_canary_flag(&mut self, id: TaskId) {
        self.tasks.put(Task {
            is_canary: false,
            ..self.tasks[id].clone()
        });
    }

    /// Returns the canary slots that the current step needs, and adds new ones to the record. They
    /// get the lowest numbers that neither `stable` nor a stopping canary task uses.
    pub(super) fn desired_canary_slots(
        &mut self,
        spec: &ServiceSpec,
        stable: &BTreeSet<Slot>,
    ) -> BTreeSet<Slot> {
        let Some(canary) = self.active_canary() else {
            return BTreeSet::new();
        };
        if self.awaits_pre_start() {
            return BTreeSet::new();
        }
        let (Some(policy), Mode::Replicated(replicas)) = (&spec.canary, spec.mode) else {
            return BTreeSet::new();
        };
        let count = slot_count(&policy.steps, canary.step, replicas);

        // Existing slots come first, and among them those that are serving.
        let mut existing: Vec<u32> = canary
            .slots
            .iter()
            .copied()
            .filter(|number| self.has_only_up_to_date_tasks(Slot::Replica(*number)))
            .collect();
        existing.sort_by_key(|number| !self.is_slot_serving(Slot::Replica(*number)));

        let free = (1..).filter(|number| self.is_free_for_canary(Slot::Replica(*number), stable));
        let desired: Vec<u32> = existing.into_iter().chain(free).take(count).collect();

        if let Some(canary) = self.canary_mut() {
            canary.slots.extend(&desired);
        }
        desired.into_iter().map(Slot::Replica).collect()
    }

    /// Returns whether the slot has a live task, and none of its live tasks is outdated.
    fn has_only_up_to_date_tasks(&self, slot: Slot) -> bool {
        let mut live = self.tasks.live_in_slot(slot);
        self.has_live_task(slot) && live.all(|task| !self.is_outdated(task))
    }

    /// Returns whether the slot can become a new canary slot.
    fn is_free_for_canary(&self, slot: Slot, stable: &BTreeSet<Slot>) -> bool {
        if stable.contains(&slot) || self.has_live_task(slot) {
            return false;
        }

        // A slot in the stored record may still have a task that is stopping.
        let stored = self
            .stored_rollout
            .and_then(|rollout| rollout.canary.as_ref());
        !stored.is_some_and(|canary| canary.has_slot(slot))
    }

    /// Removes the slots that are no longer desired from the record, once their tasks have stopped.
    pub(super) fn release_canary_slots(&mut self, soft_state: &SoftState) {
        let Some(canary) = self.canary_in_progress() else {
            return;
        };

        let mut remaining = BTreeSet::new();
        for number in canary.slots.clone() {
            let slot = Slot::Replica(number);
            if self.is_desired(slot) || !self.has_slot_stopped(slot, soft_state) {
                remaining.insert(number);
            }
        }

        if let Some(canary) = self.canary_mut() {
            canary.slots = remaining;
        }
    }

    /// Returns whether all tasks of the slot have stopped. See [`Self::has_stopped`].
    fn has_slot_stopped(&mut self, slot: Slot, soft_state: &SoftState) -> bool {
        let ids: Vec<_> = self.tasks.in_slot(slot).map(|task| task.id).collect();
        for id in ids {
            if !self.has_stopped(id, soft_state) {
                return false;
            }
        }
        true
    }

    /// Returns whether an ended task stays in the history although its slot is gone. The tasks of a
    /// rejected release do, so that the operator can read their errors and logs.
    pub(super) fn is_of_rejected_canary(&self, task: &Task) -> bool {
        let is_rejected = match &self.service.rejection {
            Some(rejection) => rejection.canary_outcome.is_some(),
            // The rollback of the release was refused.
            None => self.is_rollout_paused() && task.is_canary,
        };
        is_rejected && !self.needs_replacement(task, self.service.requested())
    }

    // ---- Steps

    /// Rolls the active release back if there is a reason. Otherwise advances it as far as
    /// possible.
    pub(super) fn advance_canary(&mut self, spec: &ServiceSpec, soft_state: &mut SoftState) {
        let Some(policy) = &spec.canary else { return };
        let step_count = policy.steps.len();

        while let Some(canary) = self.active_canary().cloned() {
            if let Some(rejection) = self.reason_to_reject(&canary, spec, policy, soft_state) {
                self.reject_canary(&rejection);
                return;
            }

            if self.awaits_pre_start() {
                return;
            }

            let Some(step) = policy.steps.get(usize::from(canary.step)) else {
                return;
            };
            let is_last_step = usize::from(canary.step) + 1 == step_count;

            match self.advance_step(&canary, step, spec, policy, soft_state) {
                StepProgress::InProgress(status) => {
                    if let Some(rollout) = &mut self.rollout {
                        let number = canary.step + 1;
                        rollout.message = format!("canary step {number} of {step_count}: {status}");
                    }
                    return;
                }
                StepProgress::Ended if is_last_step => {
                    self.promote_canary();
                    return;
                }
                StepProgress::Ended => self.begin_step(canary.step + 1),
            }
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

        let Some(duration) = step.duration else {
            let name = &self.service.name;
            let status = format!("{share}; waiting for `peer service promote {name}`");
            return StepProgress::InProgress(status);
        };

        let end = self.ensure_step_timer(canary, duration, soft_state);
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
            let status = format!("{share}; {HELD_FOR_TRAFFIC}, or `peer service promote {name}`");
            return StepProgress::InProgress(status);
        }

        StepProgress::Ended
    }

    /// Returns whether an operator has requested the end of the release's current step.
    fn is_step_promoted(&self, canary: &Canary) -> bool {
        let command = self.input.records.canary_command(self.service.id);
        command.is_some_and(|command| {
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

    // ---- End

    /// Returns the reason to roll the release back, if any: an operator's request, the verdict of
    /// the analysis, or a failure of a canary task.
    fn reason_to_reject(
        &mut self,
        canary: &Canary,
        spec: &ServiceSpec,
        policy: &CanaryPolicy,
        soft_state: &SoftState,
    ) -> Option<CanaryFailure> {
        let command = self.input.records.canary_command(self.service.id);
        if canary.is_aborted_by(command) {
            return Some(CanaryFailure {
                outcome: CanaryOutcome::Aborted,
                reason: "the canary was aborted".to_owned(),
            });
        }

        let assessment = (self.input.assess_canary)(self.service.id, canary);
        let reason = if assessment.verdict.is_worse() && policy.analysis.is_some() {
            assessment.summary
        } else {
            self.first_canary_failure(canary, spec, soft_state)?
        };

        Some(CanaryFailure {
            outcome: CanaryOutcome::RolledBack,
            reason,
        })
    }

    /// Describes a failure of one of the release's tasks, if there is any.
    fn first_canary_failure(
        &mut self,
        canary: &Canary,
        spec: &ServiceSpec,
        soft_state: &SoftState,
    ) -> Option<String> {
        let canary_tasks: Vec<Task> = self
            .tasks
            .live()
            .filter(|task| canary.has_slot(task.slot) && !self.is_outdated(task))
            .cloned()
            .collect();

        for task in &canary_tasks {
            if let Some(failure) = self.canary_failure(task, spec, soft_state) {
                return Some(failure);
            }
        }

        self.closed_canary_port(&canary_tasks, soft_state)
    }

    /// Describes a port that the stable tasks serve, but that a canary task has not opened in time.
    /// Its traffic stays with the stable tasks, so the analysis cannot detect this.
    fn closed_canary_port(
        &mut self,
        canary_tasks: &[Task],
        soft_state: &SoftState,
    ) -> Option<String> {
        for task in canary_tasks {
            let Some(port) = self.missing_canary_port(task) else {
                continue;
            };

            // Without a health check, the task's node has already waited for the port.
            let has_waited = self.tasks.status(task.id)?.open_ports.is_some();
            if has_waited || self.is_port_wait_over(task, soft_state) {
                let id = task.id;
                return Some(format!("port {port} did not open in canary task {id}"));
            }
        }

        None
    }

    /// Returns a port that the stable tasks serve, and that is closed in a serving canary task.
    fn missing_canary_port(&self, canary_task: &Task) -> Option<u16> {
        let status = self.tasks.status(canary_task.id)?;
        if status.closed_ports.is_empty() || !self.is_serving(canary_task) {
            return None;
        }

        let stable: Vec<&TaskStatus> = self
            .tasks
            .live()
            .filter(|task| !self.is_canary_slot(task.slot) && self.is_serving(task))
            .filter_map(|task| self.tasks.status(task.id))
            .collect();

        // An older agent does not probe the ports of a task with a health check, but that task
        // serves at least one. A canary task that has opened none is therefore worse.
        let has_no_open_port = status.open_ports.as_ref().is_some_and(BTreeSet::is_empty);
        let has_unprobed_stable_task = stable
            .iter()
            .any(|stable| stable.open_ports.is_none() && stable.closed_ports.is_empty());
        if has_no_open_port && has_unprobed_stable_task {
            return status.closed_ports.first().copied();
        }

        let mut closed = status.closed_ports.iter().copied();
        closed.find(|port| stable.iter().any(|stable| stable.has_opened(*port)))
    }

    /// Describes the failure of a canary task. Unlike in a rolling update, a failure also counts
    /// after the monitor period. An outage of the task's node never counts.
    fn canary_failure(
        &mut self,
        task: &Task,
        spec: &ServiceSpec,
        soft_state: &SoftState,
    ) -> Option<String> {
        let Some(node) = task.node else {
            // An unplaced successor is harmless while the task that it replaces is serving.
            if self.is_slot_serving(task.slot) {
                return None;
            }
            let is_overdue = self.placement_timed_out(task, soft_state);
            return is_overdue
                .then(|| format!("a canary task could not be placed: {}", task.message));
        };

        let status = self.tasks.status(task.id)?;
        let has_ended_early = task.is_finished(Some(status)) && !self.has_completed(task);
        if status.crash_count() > 0 || has_ended_early {
            return Some(describe_crash(task, status));
        }
        if self.has_exited_in_place_of_server(task, spec.update.monitor, soft_state) {
            return Some(describe_crash(task, status));
        }

        if self.is_lost(node, soft_state) {
            // Such a task is not replaced, so the step could never end.
            let is_final = self.is_down(node) && self.must_not_run_again(task);
            return is_final.then(|| format!("loss of canary task {}", task.id));
        }
        let since = soft_state.starting_since(task.id);
        let is_overdue = self.is_overdue(Some(task.slot), since, start_timeout(spec));
        is_overdue.then(|| format!("timeout while starting canary task {}", task.id))
    }

    /// Rolls the active release back because of a failure outside of its tasks.
    pub(super) fn fail_canary(&mut self, reason: String) {
        self.reject_canary(&CanaryFailure {
            outcome: CanaryOutcome::RolledBack,
            reason,
        });
    }

    /// Withdraws the traffic from the release and requests the automatic rollback.
    fn reject_canary(&mut self, rejection: &CanaryFailure) {
        let Some(rollout) = &mut self.rollout else {
            return;
        };

        if let Some(canary) = rollout.canary.take() {
            rollout.canary = Some(canary.withdrawn(rejection.outcome, self.now.wall));
        }
        if let Some(stable) = rollout.from
            && !is_injected(Bug::AbortedCanarySpreads)
        {
            self.roll_back(stable, &rejection.reason, Some(rejection.outcome));
        }
    }

    /// Makes the canary slots ordinary ones. The service then has too many slots, so it loses as
    /// many outdated ones, and the rest is a rolling update.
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
        rollout.message = "canary promoted; update in progress".to_owned();

        if let Some(canary) = &mut rollout.canary {
            canary.phase = CanaryPhase::Promoted;
            canary.outcome = Some(CanaryOutcome::Promoted);
            canary.slots.clear();
            canary.since = self.now.wall;
        }
    }

    /// Returns the release of the current rollout, in any phase.
    fn canary_mut(&mut self) -> Option<&mut Canary> {
        self.rollout.as_mut()?.canary.as_mut()
    }
}
