//! Invariants of rolling updates and drains.
//!
//! - U1: planned stops never exceed the service's disruption budget, even across leader changes.
//! - D2: the same as U1, when a node drain causes the stop.
//! - U2: with start-first, the last serving task of a slot stops only after its replacement serves.
//!   This also applies when draining a service that tolerates one extra replica.
//! - U3: a rollout's state and failure count only move forward.

use super::Violation;
use peer_model::ids::{ServiceId, TaskId};
use peer_model::invariants::rollout_moves_forward;
use peer_model::record::{RevisionId, Stamp};
use peer_model::services::rollout::Rollout;
use peer_model::spec::{self, Order, ServiceSpec, UpdateConfig};
use peer_model::tasks::TaskReason;
use peer_model::tasks::{DesiredState, Slot, Task};
use std::collections::{BTreeMap, BTreeSet};

/// Checks U3: the rollout `new`, written at `stamp`, must be a valid successor of an earlier
/// version.
///
/// `from` is the version that the leader had before this event. The leader may have received a
/// later version during the same event, so any version in `from..stamp` qualifies. `known` lists
/// every version ever written.
pub fn check_rollout_progress(
    known: &[(Stamp, Rollout)],
    from: Option<Stamp>,
    stamp: Stamp,
    new: &Rollout,
) -> Option<Violation> {
    let from = from?;
    let mut candidates = known
        .iter()
        .filter(|(at, _)| (from..stamp).contains(at))
        .map(|(_, rollout)| rollout);

    let first = candidates.clone().next()?;
    if candidates.any(|old| rollout_moves_forward(old, new)) {
        return None;
    }

    let before = (first.state, &first.failed);
    let after = (new.state, &new.failed);
    let text = format!("a rollout went from {before:?} to {after:?}");
    Some(Violation::new("U3", text))
}

/// Returns whether this task is stopped in order to be replaced. Always false for a task of a
/// global service or of a recorded run. The caller must check that the service still exists.
pub fn is_replaced(task: &Task) -> bool {
    let is_global = matches!(task.slot, Slot::Node(_));
    if is_global || task.run.is_some() || loses_slot(task) {
        return false;
    }

    // These stops keep the slot, but do not use the disruption budget.
    !matches!(
        task.reason,
        TaskReason::NodeDown | TaskReason::SlotTaken | TaskReason::VolumeUnavailable
    )
}

/// Returns whether this task is stopped because its slot is removed. That includes a stable slot in
/// whose place a promoted canary slot stays.
fn loses_slot(task: &Task) -> bool {
    let yields_to_canary =
        task.desired == DesiredState::Remove && task.reason == TaskReason::Updated;
    yields_to_canary
        || matches!(
            task.reason,
            TaskReason::SlotRemoved | TaskReason::ServiceRemoved
        )
}

/// The most permissive update policy among all revisions of a service.
#[derive(Debug, Clone, Copy)]
struct Policy {
    /// The highest parallelism of any revision.
    parallelism: u64,
    /// Whether every revision uses start-first for updates and rollbacks.
    start_first: bool,
    /// Whether every revision uses start-first during a drain.
    drains_start_first: bool,
}

impl Policy {
    /// Returns the policy of a single revision.
    fn of(spec: &ServiceSpec) -> Self {
        let start_first = spec.update.order == Some(Order::StartFirst)
            && spec.rollback.order == Some(Order::StartFirst)
            && !crate::sim::spec::has_volume(spec);

        Self {
            parallelism: parallelism(&spec.update).max(parallelism(&spec.rollback)),
            start_first,
            drains_start_first: start_first || spec.tolerates_extra_replica(),
        }
    }

    /// Extends this policy, so that it also allows everything that `other` allows.
    fn merge(&mut self, other: Self) {
        self.parallelism = self.parallelism.max(other.parallelism);
        self.start_first &= other.start_first;
        self.drains_start_first &= other.drains_start_first;
    }
}

/// Returns the number of slots that may be replaced at the same time. Zero in a spec means all.
fn parallelism(config: &UpdateConfig) -> u64 {
    match config.parallelism {
        0 => u64::MAX,
        limit => u64::from(limit),
    }
}

/// Tracks the disruption budget of each service, to check U1, U2 and D2.
#[derive(Debug, Default)]
pub struct DisruptionBudgets {
    known_revisions: BTreeSet<RevisionId>,
    policies: BTreeMap<ServiceId, Policy>,
    /// Slots left without a serving task by a planned stop, with the time of the stop.
    disrupted: BTreeMap<(ServiceId, Slot), u64>,
    /// Tasks whose slot was removed, and the tasks that they were replacing.
    in_removed_slot: BTreeSet<TaskId>,
}

impl DisruptionBudgets {
    /// Merges a revision's update policy into the policy of its service. Ignores a spec that does
    /// not parse.
    pub fn add_revision(&mut self, service: ServiceId, revision: RevisionId, spec_json: &str) {
        if self.known_revisions.contains(&revision) {
            return;
        }
        let Ok(parsed) = spec::parse(spec_json) else {
            return;
        };

        let policy = Policy::of(&parsed);
        self.policies.entry(service).or_insert(policy).merge(policy);
        self.known_revisions.insert(revision);
    }

    /// Returns whether `task` is being drained, and its service uses start-first for drains but not
    /// for updates.
    pub fn starts_first_only_for_drain(&self, task: &Task) -> bool {
        let Some(policy) = self.policies.get(&task.service) else {
            return false;
        };

        task.reason == TaskReason::Drained && policy.drains_start_first && !policy.start_first
    }

    /// Records that the last serving task of a slot is stopped for replacement, and checks U1, U2
    /// and D2. `is_disruption_over` returns whether a slot no longer counts against the budget.
    pub fn check_stop(
        &mut self,
        task: &Task,
        now: u64,
        is_disruption_over: impl FnMut(ServiceId, Slot) -> bool,
    ) -> Vec<Violation> {
        let Some(policy) = self.policies.get(&task.service).copied() else {
            return Vec::new();
        };
        if self.is_in_removed_slot(task) {
            return Vec::new();
        }

        let mut violations = Vec::new();
        let is_drain = task.reason == TaskReason::Drained;
        if policy.start_first || (is_drain && policy.drains_start_first) {
            let text = format!(
                "{:?} was stopped although it is the last serving task of {:?}: {}",
                task.id, task.slot, task.message
            );
            violations.push(Violation::new("U2", text));
        }

        self.disrupted.insert((task.service, task.slot), now);
        self.prune(is_disruption_over);
        if let Some(violation) = self.check_budget(task, policy.parallelism) {
            violations.push(violation);
        }

        violations
    }

    /// Returns whether `task`, or the task that it replaces, is in a slot that was removed.
    fn is_in_removed_slot(&self, task: &Task) -> bool {
        self.in_removed_slot.contains(&task.id)
            || task
                .replaces
                .is_some_and(|replaced| self.in_removed_slot.contains(&replaced))
    }

    /// Checks U1 and D2 after the stop of `task`: at most `budget` slots of its service are
    /// disrupted.
    fn check_budget(&self, task: &Task, budget: u64) -> Option<Violation> {
        let disrupted_slots: Vec<_> = self
            .disrupted
            .iter()
            .filter(|((service, _), _)| *service == task.service)
            .collect();
        let slots = disrupted_slots.len() as u64;
        if slots <= budget {
            return None;
        }

        let invariant = if task.reason == TaskReason::Drained {
            "D2"
        } else {
            "U1"
        };
        let text = format!(
            "{slots} slots of one service are stopped for replacement, but the budget is {budget}: \
             {}; {disrupted_slots:?}",
            task.message
        );
        Some(Violation::new(invariant, text))
    }

    /// Records that `task` stops without a replacement, which ends the disruption of its slot.
    ///
    /// If the slot itself was removed, two related tasks may also stop without waiting. One is the
    /// task that `task` was replacing, which may still be draining connections (seed 20278, profile
    /// calm, 600 s). The other is the replacement of `task`, which may be stopped before it reports
    /// `running` (seed 201036).
    pub fn mark_not_replaced(&mut self, task: &Task) {
        self.disrupted.remove(&(task.service, task.slot));
        self.record_removed_slot(task);
    }

    /// Records the removal of `task`'s slot, if the task's message reports one.
    pub fn record_removed_slot(&mut self, task: &Task) {
        if !loses_slot(task) {
            return;
        }

        self.in_removed_slot.insert(task.id);
        if let Some(replaced) = task.replaces {
            self.in_removed_slot.insert(replaced);
        }
    }

    /// Removes the slots that no longer count against the budget: those that are served again, are
    /// no longer desired, or whose replacement failed.
    pub fn prune(&mut self, mut is_disruption_over: impl FnMut(ServiceId, Slot) -> bool) {
        self.disrupted
            .retain(|(service, slot), _| !is_disruption_over(*service, *slot));
    }
}
