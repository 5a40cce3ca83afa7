//! Canary releases: the steps with which a rollout begins if its spec has a canary policy.
//!
//! This module decides which *canary slots* exist and what share of the traffic they receive. They
//! run the rollout's `to` revision, in addition to the *stable slots*, which run `from`.
//! `rolling_update` fills and repairs both kinds of slots in the same way.
//!
//! Invariants:
//!
//! - Until the release is promoted, no task of the new revision is created in a stable slot, and no
//!   stable task is stopped for being outdated.
//! - A canary slot stays in [`Canary::slots`] until its tasks have stopped or the release is
//!   promoted. Nodes therefore never route to a canary task as if it were stable.
//! - A step's share applies, and a step ends, only while all canary slots are serving.
//!
//! The decisions depend on all canary slots, so every reconciliation visits the whole service while
//! a release is in progress.

use super::ServiceReconciler;
use super::rollout_status::start_timeout;
use super::slot_index::Mark;
use super::soft_state::SoftState;
use peer_model::canary::{Canary, CanaryOutcome, CanaryPhase};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::node::Liveness;
use peer_model::record::RevisionId;
use peer_model::rollout::Rollout;
use peer_model::spec::{CanaryPolicy, CanaryStep, Mode, ServiceSpec};
use peer_model::task::{Slot, Task};
use std::collections::BTreeSet;
use std::time::Duration;

/// The minimum length of a timed step that a new leader has taken over. The nodes need this time to
/// send it their counts.
const MIN_INHERITED_STEP: Duration = Duration::from_secs(5);
/// The maximum length of a task's error in the rollout's message.
const MAX_ERROR_CHARS: usize = 200;

/// Returns the number of canary slots for a step. A step without traffic prepares the next one.
fn slot_count(steps: &[CanaryStep], step: u8, replicas: u32) -> usize {
    let percent = steps
        .iter()
        .skip(step.into())
        .map(|step| step.percent)
        .find(|percent| *percent > 0);
    (replicas as usize * usize::from(percent.unwrap_or(100))).div_ceil(100)
}

impl ServiceReconciler<'_> {
    /// Returns the release that is in its steps or still has slots. Until the current revision has
    /// a rollout, this is the release of the previous rollout.
    pub(super) fn canary_in_progress(&self) -> Option<&Canary> {
        let canary = self
            .rollout
            .as_ref()
            .or(self.stored_rollout)?
            .canary
            .as_ref()?;
        (canary.phase.is_active() || !canary.slots.is_empty()).then_some(canary)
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
        self.active_canary().and(self.rollout.as_ref()?.from)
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
        let stored = self
            .stored_rollout
            .filter(|r| !self.service.is_revision_of_predecessor(r.to))?;
        let old = self
            .specs
            .get(&stored.to)
            .filter(|old| !spec.needs_replacement(old) && !self.service.rolled_back)?;
        let has_same_steps =
            old.canary.as_ref().map(|old| &old.steps) == spec.canary.as_ref().map(|new| &new.steps);
        let is_continued = if stored.rejection_reason().is_some() {
            // The node that accepted the change had not received the rollback. It is not a retry.
            // It may be based on another such change, which the leader has never planned.
            let base = self
                .service
                .before_last_write
                .and_then(|base| self.specs.get(&base));
            base.is_some_and(|base| !spec.needs_replacement(base))
        } else {
            stored.active_canary().is_some() && has_same_steps
        };
        (is_continued && self.specs.contains_key(&stored.from?)).then(|| Rollout {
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
        let (previous, is_manual) = (self.canary_in_progress().cloned(), self.service.rolled_back);
        if self.continues_previous_rollout() && self.stored_rollout?.active_canary().is_none() {
            // The tasks are already being replaced, so it is too late for steps.
            return self.stored_rollout?.canary.clone();
        }
        let stable = from.and_then(|from| self.specs.get(&from));
        let can_run_beside = stable
            .filter(|old| spec.needs_replacement(old))
            .is_some_and(|old| {
                let as_running = ServiceSpec {
                    task: old.task.clone(),
                    ports: old.ports.clone(),
                    ..spec.clone()
                };
                as_running.canary_obstacle().is_none()
            });
        let has_policy = spec.canary.is_some() && !is_manual && self.input.supports_canaries;
        if has_policy && can_run_beside && outdated > 0 {
            return Some(Canary {
                id: self.service.current,
                step: 0,
                phase: CanaryPhase::Starting,
                percent: 0,
                slots: previous.map(|previous| previous.slots).unwrap_or_default(),
                since: self.now.wall,
                outcome: None,
            });
        }
        let outcome = if is_manual {
            CanaryOutcome::Aborted
        } else {
            CanaryOutcome::Superseded
        };
        previous.map(|previous| previous.withdrawn(outcome, self.now.wall))
    }

    // ---- Slots

    /// Returns the canary slots that the current step needs, and adds new ones to the record. They
    /// get the lowest numbers that neither `stable` nor a stopping canary task uses.
    pub(super) fn desired_canary_slots(
        &mut self,
        spec: &ServiceSpec,
        stable: &BTreeSet<Slot>,
    ) -> BTreeSet<Slot> {
        let (Some(canary), Some(policy), Mode::Replicated(replicas)) =
            (self.active_canary(), &spec.canary, spec.mode)
        else {
            return BTreeSet::new();
        };
        let count = slot_count(&policy.steps, canary.step, replicas);
        let tasks = |number: u32| self.tasks.live_in_slot(Slot::Replica(number));
        let is_usable =
            |n: &u32| tasks(*n).next().is_some() && tasks(*n).all(|task| !self.is_outdated(task));
        let mut usable: Vec<u32> = canary.slots.iter().copied().filter(is_usable).collect();
        usable.sort_by_key(|number| !tasks(*number).any(|task| self.is_serving(task)));
        let stored = self
            .stored_rollout
            .and_then(|rollout| rollout.canary.as_ref());
        let is_taken =
            |slot| stable.contains(&slot) || stored.is_some_and(|stored| stored.has_slot(slot));
        let free = (1..)
            .filter(|number| !is_taken(Slot::Replica(*number)) && tasks(*number).next().is_none());
        let desired: Vec<u32> = usable.into_iter().chain(free).take(count).collect();
        self.change_canary(|canary| canary.slots.extend(&desired));
        desired.into_iter().map(Slot::Replica).collect()
    }

    /// Removes the slots that are no longer desired from the record, once their tasks have stopped.
    pub(super) fn release_canary_slots(&mut self, soft_state: &SoftState) {
        let Some(mut slots) = self.canary_in_progress().map(|canary| canary.slots.clone()) else {
            return;
        };
        slots.retain(|number| {
            let slot = Slot::Replica(*number);
            let tasks: Vec<_> = self.tasks.in_slot(slot).map(|task| task.id).collect();
            self.is_desired(slot) || !tasks.into_iter().all(|id| self.has_stopped(id, soft_state))
        });
        self.change_canary(|canary| canary.slots = slots);
    }

    /// Returns whether an ended task stays in the history although its slot is gone. The tasks of a
    /// rejected release do, so that the operator can read their errors and logs.
    pub(super) fn is_of_rejected_canary(&self, task: &Task) -> bool {
        let rejected = self
            .rollout
            .as_ref()
            .filter(|rollout| rollout.rejection_reason().is_some());
        rejected.is_some_and(|rollout| !self.needs_replacement(task, rollout.to))
    }

    // ---- Steps

    /// Rolls the active release back if there is a reason. Otherwise advances it as far as possible.
    pub(super) fn advance_canary(&mut self, spec: &ServiceSpec, soft_state: &mut SoftState) {
        let Some(policy) = &spec.canary else { return };
        while let Some(canary) = self.active_canary().cloned() {
            if let Some((outcome, reason)) = self.reason_to_reject(&canary, spec, soft_state) {
                return self.reject_canary(outcome, &reason);
            }
            let Some(step) = policy.steps.get(usize::from(canary.step)) else {
                return;
            };
            let Some(status) = self.advance_step(&canary, step, spec, policy, soft_state) else {
                if usize::from(canary.step) + 1 == policy.steps.len() {
                    return self.promote_canary();
                }
                let (step, phase, since) = (canary.step + 1, CanaryPhase::Starting, self.now.wall);
                self.change_canary(|canary| {
                    (canary.step, canary.phase, canary.since) = (step, phase, since)
                });
                continue;
            };
            let message = format!(
                "canary step {} of {}: {status}",
                canary.step + 1,
                policy.steps.len()
            );
            return self
                .rollout
                .iter_mut()
                .for_each(|rollout| rollout.message.clone_from(&message));
        }
    }

    /// Applies the step's share once its tasks are serving. Returns the step's status, or `None` if
    /// the step has ended.
    fn advance_step(
        &mut self,
        canary: &Canary,
        step: &CanaryStep,
        spec: &ServiceSpec,
        policy: &CanaryPolicy,
        soft_state: &mut SoftState,
    ) -> Option<String> {
        self.select_slots(spec);
        let slots: Vec<Slot> = self
            .index
            .slots(Mark::Desired)
            .iter()
            .copied()
            .filter(|slot| self.is_canary_slot(*slot))
            .collect();
        let is_ready = slots
            .iter()
            .all(|slot| self.has_reliable_task(*slot, soft_state));
        let command = self
            .input
            .records
            .canary_command(self.service.id)
            .filter(|command| command.canary == canary.id);
        if is_ready && command.is_some_and(|command| command.promoted_steps > canary.step) {
            self.change_canary(|canary| canary.percent = step.percent);
            return None;
        }
        let (share, now) = (format!("{}% of the traffic", step.percent), self.now);
        if slots.is_empty() {
            // The step starts again when the service is scaled up, so the release is never skipped.
            self.change_canary(|canary| canary.phase = CanaryPhase::Starting);
            return Some("waiting, because the service has no replicas".to_owned());
        }
        let is_starting = canary.phase == CanaryPhase::Starting;
        if is_starting && !is_ready {
            let tasks = if slots.len() == 1 { "task" } else { "tasks" };
            return Some(format!("starting {} {tasks} for {share}", slots.len()));
        }
        if is_starting {
            let (phase, percent) = (CanaryPhase::Running, step.percent);
            self.change_canary(|canary| {
                (canary.phase, canary.percent, canary.since) = (phase, percent, now.wall)
            });
        }
        let Some(duration) = step.duration else {
            return Some(format!(
                "{share}; waiting for `peer service promote {}`",
                self.service.name
            ));
        };
        let end = soft_state
            .step_end(self.service.id, canary)
            .filter(|_| !is_starting)
            .unwrap_or_else(|| {
                // A new leader repeats the step, because `since` comes from the clock of another node.
                let end = now.mono
                    + if is_starting {
                        duration
                    } else {
                        duration.max(MIN_INHERITED_STEP)
                    };
                soft_state.set_step_end(self.service.id, canary, end);
                self.change_canary(|canary| canary.since = now.wall);
                end
            });
        self.wake_at(None, end);
        if now.mono < end {
            Some(share)
        } else if !is_ready {
            Some(format!("{share}; waiting for a canary task"))
        } else {
            let requests = (self.input.assessment)(self.service.id, canary).canary_requests;
            let needs_more = step.percent > 0 && requests < policy.min_requests;
            needs_more.then(|| {
                format!(
                    "{share}; waiting for at least {} requests",
                    policy.min_requests
                )
            })
        }
    }

    /// Returns whether the slot has a serving task on a node that is not suspected of a failure.
    fn has_reliable_task(&self, slot: Slot, soft_state: &SoftState) -> bool {
        let is_alive = |node| {
            self.nodes
                .get(&node)
                .is_some_and(|info| info.liveness == Liveness::Alive)
        };
        let is_reliable = |task: &Task| {
            task.node
                .is_some_and(|node| is_alive(node) && !self.is_lost(node, soft_state))
        };
        self.tasks
            .live_in_slot(slot)
            .any(|task| self.is_serving(task) && is_reliable(task))
    }

    // ---- End

    fn reason_to_reject(
        &mut self,
        canary: &Canary,
        spec: &ServiceSpec,
        soft_state: &SoftState,
    ) -> Option<(CanaryOutcome, String)> {
        let command = self.input.records.canary_command(self.service.id);
        if canary.is_aborted_by(command) {
            return Some((CanaryOutcome::Aborted, "the canary was aborted".to_owned()));
        }
        let assessment = (self.input.assessment)(self.service.id, canary);
        if assessment.verdict.is_worse() && spec.canary.as_ref()?.analysis.is_some() {
            return Some((CanaryOutcome::RolledBack, assessment.summary));
        }
        let tasks: Vec<Task> = self
            .tasks
            .live()
            .filter(|t| canary.has_slot(t.slot) && !self.is_outdated(t))
            .cloned()
            .collect();
        let failure = tasks
            .iter()
            .find_map(|task| self.canary_failure(task, spec, soft_state));
        Some((
            CanaryOutcome::RolledBack,
            failure.or_else(|| self.closed_canary_port(&tasks))?,
        ))
    }

    /// Describes a port that the stable tasks serve, but that a canary task has not opened in time.
    /// Its traffic stays with the stable tasks, so the analysis cannot detect this.
    fn closed_canary_port(&self, canaries: &[Task]) -> Option<String> {
        let stable = self
            .tasks
            .live()
            .filter(|task| !self.is_canary_slot(task.slot) && self.is_serving(task));
        let served: BTreeSet<_> = stable
            .filter_map(|task| Some(&self.tasks.status(task.id)?.open_ports))
            .collect();
        canaries
            .iter()
            .filter(|task| self.is_serving(task))
            .find_map(|task| {
                let status = self.tasks.status(task.id)?;
                // The ports of a task with a health check are not probed, but it serves at least one.
                let has_no_port = status.open_ports.as_ref().is_some_and(BTreeSet::is_empty);
                let is_served = |port| {
                    served
                        .iter()
                        .any(|open| open.as_ref().map_or(has_no_port, |o| o.contains(port)))
                };
                let port = status.closed_ports.iter().find(|port| is_served(*port))?;
                Some(format!(
                    "port {port} did not open in canary task {}",
                    task.id
                ))
            })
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
            let is_overdue = !self
                .tasks
                .live_in_slot(task.slot)
                .any(|other| self.is_serving(other))
                && self.placement_timed_out(task, soft_state);
            return is_overdue
                .then(|| format!("a canary task could not be placed: {}", task.message));
        };
        let status = self.tasks.status(task.id)?;
        // The id must come last. See `Rollout::failed_task`.
        if status.crash_count() > 0 || task.is_finished(Some(status)) {
            let past_errors = status.past_attempts.iter().rev().map(|past| &past.error);
            let error = [&status.error]
                .into_iter()
                .chain(past_errors)
                .find(|error| !error.is_empty());
            let error = error.map(|error| {
                error
                    .trim_start_matches("task: ")
                    .chars()
                    .take(MAX_ERROR_CHARS)
            });
            let cause = error.map_or("or early termination".to_owned(), |e| {
                format!("({})", String::from_iter(e))
            });
            return Some(format!("failure {cause} of canary task {}", task.id));
        }
        let since = soft_state
            .starting_since(task.id)
            .filter(|_| !self.is_lost(node, soft_state));
        let is_overdue = self.is_overdue(Some(task.slot), since, start_timeout(spec));
        is_overdue.then(|| format!("timeout while starting canary task {}", task.id))
    }

    /// Withdraws the traffic from the release and starts the automatic rollback.
    fn reject_canary(&mut self, outcome: CanaryOutcome, reason: &str) {
        let Some(rollout) = &mut self.rollout else {
            return;
        };
        rollout.canary = rollout
            .canary
            .take()
            .map(|canary| canary.withdrawn(outcome, self.now.wall));
        if !is_injected(Bug::AbortedCanarySpreads) {
            rollout.reject(reason);
        }
        self.exclude_up_to_date_tasks();
    }

    /// Makes the canary slots ordinary ones. The service then has too many slots, so it loses as
    /// many outdated ones, and the rest is a rolling update.
    fn promote_canary(&mut self) {
        let replicas = self
            .index
            .slots(Mark::Desired)
            .iter()
            .filter(|slot| !self.is_canary_slot(**slot))
            .count();
        let (Some(rollout), since) = (&mut self.rollout, self.now.wall) else {
            return;
        };
        rollout.total = u32::try_from(replicas).unwrap_or(u32::MAX);
        rollout.message = "canary promoted; update in progress".to_owned();
        let (phase, outcome, slots) = (
            CanaryPhase::Promoted,
            Some(CanaryOutcome::Promoted),
            BTreeSet::new(),
        );
        rollout.canary = rollout.canary.take().map(|canary| Canary {
            phase,
            outcome,
            slots,
            since,
            ..canary
        });
    }

    fn change_canary(&mut self, change: impl FnOnce(&mut Canary)) {
        if let Some(canary) = self
            .rollout
            .as_mut()
            .and_then(|rollout| rollout.canary.as_mut())
        {
            change(canary);
        }
    }
}
