//! The slots of a canary release: how many a step needs, their numbers, and when they are freed.
//!
//! The *record* is the list of canary slots that the rollout stores, [`Canary::slots`].
//!
//! This reconciliation changes a copy of the record. The *stored* record is the one from before. A
//! release is *in progress* as long as it is [active](crate::canary) or has slots.
//!
//! [`Canary::slots`]: peer_model::canary::Canary::slots

use crate::ServiceReconciler;
use crate::soft_state::SoftState;
use peer_model::ids::TaskId;
use peer_model::probes;
use peer_model::spec::{CanaryStep, Mode, ServiceSpec};
use peer_model::tasks::{Slot, Task};
use std::collections::BTreeSet;

impl ServiceReconciler<'_> {
    /// Returns the canary slots that the current step needs, and adds new ones to the record. They
    /// get the lowest numbers that neither `stable` nor a stopping canary task uses.
    pub(crate) fn desired_canary_slots(
        &mut self,
        spec: &ServiceSpec,
        stable: &BTreeSet<Slot>,
    ) -> BTreeSet<Slot> {
        let Some(canary) = self.active_canary() else {
            return BTreeSet::new();
        };
        // The new revision must not run until its pre-start hook, a job such as a migration, has
        // succeeded.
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

    /// Frees the slots that are no longer desired: removes them from the record once their tasks
    /// have stopped. Here, "release" is the verb, and not the canary release.
    pub(crate) fn release_canary_slots(&mut self, soft_state: &SoftState) {
        // A rejected release is no longer active, but still has slots to free.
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

    /// Handles the tasks that are marked as canaries but whose slot is not in the record. Stops
    /// those whose release only a deposed leader had stored. Makes the others, whose release was
    /// promoted, ordinary tasks.
    pub(crate) fn settle_canary_tasks(&mut self) {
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

    pub(super) fn clear_canary_flag(&mut self, id: TaskId) {
        self.tasks.put(Task {
            is_canary: false,
            ..self.tasks[id].clone()
        });
    }

    /// Returns whether an ended task stays in the history although its slot is gone. The tasks of a
    /// rejected release do, so that the operator can read their errors and logs.
    pub(crate) fn is_of_rejected_canary(&self, task: &Task) -> bool {
        let is_rejected = match &self.service.rejection {
            // An automatic rollback has happened. It has an outcome only if it ended a canary
            // release.
            Some(rejection) => rejection.canary_outcome.is_some(),
            // The rollback of the release was refused.
            None => self.is_rollout_paused() && task.is_canary,
        };
        // The task is of that release if it runs the rejected spec. After an automatic rollback,
        // `requested` is still the rejected revision.
        is_rejected && !self.needs_replacement(task, self.service.requested())
    }
}

/// Returns the number of canary slots for a step: its percentage of `replicas`, rounded up. A step
/// without traffic gets the slots of the next step that has some.
fn slot_count(steps: &[CanaryStep], step: u8, replicas: u32) -> usize {
    let percent = steps
        .iter()
        .skip(step.into())
        .map(|step| step.percent)
        .find(|percent| *percent > 0)
        .unwrap_or(100);

    (replicas as usize * usize::from(percent)).div_ceil(100)
}
