//! Slots: the set that a service should have, and the role of each task within a slot.
//!
//! A replicated service has numbered slots, and a global service has one for each node. A slot is
//! *desired* if the service should have it. A canary release adds [canary slots](crate::canary).
//!
//! `replicated` and `global` compute the desired slots of each mode, and `roles` assigns the roles.

mod global;
mod replicated;
mod roles;

use super::slot_index::Mark;
use super::{NeedsAllSlots, ServiceReconciler};
use peer_model::canary::CanaryPhase;
use peer_model::record::RevisionId;
use peer_model::services::rollout::Rollout;
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::tasks::TaskReason;
use peer_model::tasks::{DesiredState, Slot, Task};
pub(super) use roles::SlotTasks;
use std::collections::BTreeSet;

impl ServiceReconciler<'_> {
    /// Determines the slots that a long-running service should have, and loads them.
    ///
    /// If only some slots are loaded, it keeps the earlier result and only checks it. After each
    /// reconciliation, every desired slot has a live task, and no other slot has one. If a loaded
    /// slot breaks this rule, the result may be outdated. The error `NeedsAllSlots` then makes the
    /// caller repeat the reconciliation with all slots.
    pub(super) fn update_desired_slots(&mut self, spec: &ServiceSpec) -> Result<(), NeedsAllSlots> {
        if self.has_all_slots {
            self.select_slots(spec);
            return Ok(());
        }

        for slot in self.tasks.slots() {
            if self.is_desired(slot) != self.has_live_task(slot) {
                return Err(NeedsAllSlots);
            }
        }
        Ok(())
    }

    /// Determines the desired slots, and loads them. All slots that have a task must be loaded.
    pub(super) fn select_slots(&mut self, spec: &ServiceSpec) {
        let mut desired = match spec.mode {
            Mode::Replicated(replicas) => self.replica_slots(replicas),
            Mode::Global | Mode::GlobalJob => self.node_slots(spec),
            // `reconcile_job` selects the slots of such a job itself.
            Mode::ReplicatedJob { .. } => BTreeSet::new(),
        };
        // A slot stays empty while a new service waits for its pre-start job, or while a one-off
        // command needs its volume.
        self.remove_slots_held_by_jobs(spec, &mut desired);
        desired.extend(self.desired_canary_slots(spec, &desired));

        for slot in &desired {
            self.tasks.load(*slot);
        }
        self.index.replace(Mark::Desired, desired);
    }

    pub(super) fn is_desired(&self, slot: Slot) -> bool {
        self.index.slots(Mark::Desired).contains(&slot)
    }

    pub(super) fn has_live_task(&self, slot: Slot) -> bool {
        self.tasks.live_in_slot(slot).next().is_some()
    }

    /// Stops the tasks of slots that are no longer desired.
    pub(super) fn stop_undesired_slots(&mut self, spec: &ServiceSpec) {
        // The desired states are ordered, and `Remove` is the last.
        let undesired = self
            .tasks
            .ids_where(|task| task.desired < DesiredState::Remove && !self.is_desired(task.slot));

        for id in undesired {
            let task = &self.tasks[id];

            // A task that is shut down stays in the history, and a removed one is deleted.
            let keeps_history = matches!(spec.mode, Mode::Global)
                || !task.desired.is_live()
                || self.is_of_rejected_canary(task);
            let desired = if keeps_history {
                DesiredState::Shutdown
            } else {
                DesiredState::Remove
            };

            let (reason, message) = self.slot_removal_reason(task);
            self.advance_desired_state(id, desired, reason, message);
        }
    }

    /// Returns the reason and the message for a task whose slot is no longer desired.
    fn slot_removal_reason(&self, task: &Task) -> (TaskReason, &'static str) {
        let was_just_promoted = self.rollout.as_ref().is_some_and(has_promoted_canary)
            && !self.stored_rollout.is_some_and(has_promoted_canary);

        match task.slot {
            Slot::Replica(_) if self.is_canary_slot(task.slot) && self.is_outdated(task) => {
                (TaskReason::SlotRemoved, "canary release ended")
            }
            Slot::Replica(_) if self.lends_volumes() => {
                (TaskReason::Other, "a one-off task needs its volume")
            }
            Slot::Replica(_) if was_just_promoted => (TaskReason::Updated, "replaced by update"),
            Slot::Replica(_) => (TaskReason::SlotRemoved, "scaled down"),
            Slot::Node(node) if self.is_drained(node) => (TaskReason::Drained, "node is drained"),
            Slot::Node(_) => (TaskReason::Other, "node is no longer eligible"),
        }
    }

    /// Returns whether the task's spec differs from its slot's revision in a way that requires
    /// replacement.
    pub(super) fn is_outdated(&self, task: &Task) -> bool {
        self.needs_replacement(task, self.slot_revision(task.slot))
    }

    /// Returns whether the task must be replaced in order to run `target`. This is also true if the
    /// revisions differ and one of the specs is missing.
    pub(super) fn needs_replacement(&self, task: &Task, target: RevisionId) -> bool {
        if task.revision == target {
            return false;
        }

        let mut cache = self.needs_replacement.borrow_mut();
        *cache.entry((target, task.revision)).or_insert_with(|| {
            match (self.specs.get(&target), self.specs.get(&task.revision)) {
                (Some(target_spec), Some(task_spec)) => target_spec.needs_replacement(task_spec),
                _ => true,
            }
        })
    }
}

fn has_promoted_canary(rollout: &Rollout) -> bool {
    let canary = rollout.canary.as_ref();
    canary.is_some_and(|canary| canary.phase == CanaryPhase::Promoted)
}
