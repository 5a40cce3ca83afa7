//! Invariants of rolling updates and drains.
//!
//! - U1: planned stops never exceed the service's disruption budget, even across leader changes.
//! - D2: the same as U1, when a node drain causes the stop.
//! - U2: with start-first, the last serving task of a slot stops only after its replacement serves.
//!   This also applies when draining a service that tolerates one extra replica.
//! - U3: a rollout's state and failure count only move forward.

use super::Breach;
use peer_model::ids::{ServiceId, TaskId};
use peer_model::invariants::rollout_moves_forward;
use peer_model::record::{RevisionId, Stamp};
use peer_model::rollout::Rollout;
use peer_model::spec::{self, Order, UpdateConfig};
use peer_model::task::{Slot, Task};
use std::collections::{BTreeMap, BTreeSet};

/// The leader's stop reasons that are not replacements, and so do not use the disruption budget.
const NOT_REPLACED: &[&str] = &["its node is down", "scaled down", "service removed", "another task has its slot"];

/// The leader's stop reasons that mean that the slot itself is no longer desired.
const LET_GO: &[&str] = &["scaled down", "service removed"];

/// The leader's stop reason for a task on a drained node.
const DRAINED: &str = "node is drained";

/// Checks U3: the rollout `new`, written at `stamp`, must be a valid successor of an earlier
/// version.
///
/// `from` is the version that the leader had before this event. The leader may have received a
/// later version during the same event, so any version in `from..stamp` qualifies. `known` lists
/// every version ever written.
pub fn moves_forward_from_some(
    known: &[(Stamp, Rollout)],
    from: Option<Stamp>,
    stamp: Stamp,
    new: &Rollout,
) -> Option<Breach> {
    let from = from?;
    let mut candidates = known.iter().filter(|(at, _)| (from..stamp).contains(at)).peekable();
    let (_, old) = candidates.peek()?;
    let text = || {
        let (was, is) = ((old.state, &old.failed), (new.state, &new.failed));
        format!("a rollout went from {was:?} to {is:?}")
    };
    candidates.all(|(_, old)| !rollout_moves_forward(old, new)).then(|| Breach::of("U3", text()))
}

/// Returns whether this task of an existing replicated service is stopped in order to be replaced.
pub fn is_replaced(task: &Task) -> bool {
    !NOT_REPLACED.contains(&task.message.as_str()) && !matches!(task.slot, Slot::Node(_))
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

/// Tracks the disruption budget of each service, to check U1, U2 and D2.
#[derive(Debug, Default)]
pub struct Budgets {
    known: BTreeSet<RevisionId>,
    policies: BTreeMap<ServiceId, Policy>,
    /// Slots left without a serving task by a planned stop, with the time of the stop.
    disrupted: BTreeMap<(ServiceId, Slot), u64>,
    /// Tasks whose slot was removed, and the tasks that they were replacing.
    given_up: BTreeSet<TaskId>,
    /// Replacements that the leader cancelled. See [`DisruptionBudgets::mark_cancelled`].
    called_off: BTreeSet<TaskId>,
}

impl Budgets {
    /// Merges a revision's update policy into the policy of its service. Ignores a spec that does
    /// not parse.
    pub fn learn(&mut self, service: ServiceId, revision: RevisionId, spec_json: &str) {
        if self.known.contains(&revision) {
            return;
        }
        let Ok(parsed) = spec::parse(spec_json) else { return };
        let most = |c: &UpdateConfig| if c.parallelism == 0 { u64::MAX } else { u64::from(c.parallelism) };
        let parallelism = most(&parsed.update).max(most(&parsed.rollback));
        let first = [parsed.update.order, parsed.rollback.order] == [Some(Order::StartFirst); 2];
        let none = Policy { parallelism: 0, start_first: true, drains_start_first: true };
        let policy = self.policies.entry(service).or_insert(none);
        policy.parallelism = policy.parallelism.max(parallelism);
        policy.start_first &= first;
        policy.drains_start_first &= first || parsed.bears_one_more();
        self.known.insert(revision);
    }

    /// Returns whether `task` is being drained, and its service uses start-first for drains but not
    /// for updates.
    pub fn starts_first_in_a_drain_alone(&self, task: &Task) -> bool {
        let policy = self.policies.get(&task.service);
        task.message == DRAINED && policy.is_some_and(|p| p.drains_start_first && !p.start_first)
    }

    /// Records that the last serving task of a slot is stopped for replacement, and checks U1, U2
    /// and D2. `is_disruption_over` returns whether a slot no longer counts against the budget.
    pub fn stopped(&mut self, task: &Task, now: u64, is_over: impl FnMut(ServiceId, Slot) -> bool) -> Vec<Breach> {
        let Some(policy) = self.policies.get(&task.service).copied() else { return Vec::new() };
        let parallelism = policy.parallelism;
        let is_given_up = task.replaces.iter().chain([&task.id]).any(|id| self.given_up.contains(id));
        if is_given_up || self.called_off.contains(&task.id) {
            return Vec::new();
        }
        let mut found = Vec::new();
        if policy.start_first || policy.drains_start_first && task.message == DRAINED {
            let text = format!(
                "{:?} was stopped although it is the last serving task of {:?}: {}",
                task.id, task.slot, task.message
            );
            found.push(Breach::of("U2", text));
        }
        self.disrupted.insert((task.service, task.slot), now);
        self.forget(is_over);
        let of_service: Vec<_> = self.disrupted.iter().filter(|((s, _), _)| *s == task.service).collect();
        let slots = of_service.len() as u64;
        if parallelism > 0 && slots > parallelism {
            let text = format!(
                "{slots} slots of one service are stopped for replacement, but the budget is {parallelism}: {}; {of_service:?}",
                task.message
            );
            found.push(Breach::of(if task.message == DRAINED { "D2" } else { "U1" }, text));
        }
        found
    }

    /// Records that `task` stops without a replacement, which ends the disruption of its slot.
    ///
    /// If the slot itself was removed, two related tasks may also stop without waiting. One is the
    /// task that `task` was replacing, which may still be draining connections (seed 20278, profile
    /// calm, 600 s). The other is the replacement of `task`, which may be stopped before it reports
    /// `running` (seed 201036).
    pub fn dropped(&mut self, task: &Task) {
        self.disrupted.remove(&(task.service, task.slot));
        if LET_GO.contains(&task.message.as_str()) {
            self.given_up.extend(task.replaces.into_iter().chain([task.id]));
        }
    }

    /// Exempts a replacement that the leader cancelled while neither it nor the old task was
    /// reported as running.
    ///
    /// The replacement may start serving while the stop order is in transit. To prevent that, a
    /// fixed revision would have to wait until the broken one times out.
    pub fn called_off(&mut self, successor: TaskId) {
        self.called_off.insert(successor);
    }

    /// Removes the slots that no longer count against the budget: those that are served again, are
    /// no longer desired, or whose replacement failed.
    pub fn forget(&mut self, mut is_over: impl FnMut(ServiceId, Slot) -> bool) {
        self.disrupted.retain(|(service, slot), _| !is_over(*service, *slot));
    }
}
