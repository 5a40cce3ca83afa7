//! Invariants, each defined once as a predicate over plain values.
//!
//! The core asserts them in debug builds. Two kinds of tests check them against the state of every
//! node (`netsim/src/invariants`): the simulator, and the *lab*, which runs real agents and engines
//! in network namespaces.
//!
//! A code such as P3 is the id under which those tests report a violation.
//! `docs/internals/invariants.md` lists all of them.

use crate::canary::Canary;
use crate::ids::NodeId;
use crate::services::rollout::{Rollout, RolloutState};
use crate::tasks::{Task, TaskPhase, TaskStatus};
use std::collections::BTreeSet;

/// Checks that a task's status never moves backward (P3). The attempt, which counts restarts,
/// increases. Or it stays the same, and the phase does not decrease.
pub fn status_moves_forward(old: &TaskStatus, new: &TaskStatus) -> bool {
    (new.attempt, new.phase) >= (old.attempt, old.phase)
}

/// Checks that every majority of voter set `a` shares a node with every majority of voter set `b`
/// (L6). This prevents two leaders from acting at the same time under two consecutive voter sets.
pub fn majorities_intersect(a: &BTreeSet<NodeId>, b: &BTreeSet<NodeId>) -> bool {
    let shared = a.intersection(b).count();

    // Two majorities can be disjoint only if there are enough shared nodes to supply both.
    shared_voters_needed(a.len(), shared) + shared_voters_needed(b.len(), shared) > shared
}

/// Returns how many of its `shared` nodes a set of `voters` nodes needs for a majority, if that
/// majority includes all of its other nodes.
fn shared_voters_needed(voters: usize, shared: usize) -> usize {
    let majority = voters / 2 + 1;
    let unshared = voters - shared;

    majority.saturating_sub(unshared)
}

/// Returns true if `phase` ends an attempt.
pub fn is_terminal(phase: TaskPhase) -> bool {
    phase >= TaskPhase::Complete
}

/// Checks a leader's update of a task. The id, service, slot and revision do not change. An
/// assigned node does not change (P2). The desired state never moves backward (P3).
pub fn task_moves_forward(old: &Task, new: &Task) -> bool {
    let is_same_task = old.id == new.id
        && old.service == new.service
        && old.slot == new.slot
        && old.revision == new.revision;
    let keeps_node = old.node.is_none() || old.node == new.node;

    is_same_task && keeps_node && old.desired <= new.desired
}

/// Checks a leader's change to a rollout, the record of a service's rolling update (U3).
///
/// - A completed or paused rollout keeps its state. Only an operator ends a pause, by starting a
///   new rollout.
/// - A rollback can only start from an update that is in progress.
/// - Failed tasks stay counted, except that a rollback starts with its own failure count.
/// - A canary release never returns to an earlier step, and never changes its outcome. That also
///   holds across rollouts: scaling the service during a release creates a revision, whose rollout
///   continues the same release.
pub fn rollout_moves_forward(old: &Rollout, new: &Rollout) -> bool {
    let is_same_rollout = old.to == new.to && old.started == new.started;

    let is_canary_valid = match (&old.canary, &new.canary) {
        (Some(before), Some(after)) if before.id == after.id => canary_moves_forward(before, after),
        (None, None) => true,
        // Only a new rollout may add, remove or replace the release.
        _ => !is_same_rollout,
    };
    if !is_canary_valid {
        return false;
    }

    // The other rules apply only within one rollout.
    if !is_same_rollout {
        return true;
    }

    let rollback_began = old.state == RolloutState::Updating && new.state.is_rollback();
    let keeps_failures = rollback_began || new.failed.is_superset(&old.failed);

    is_transition_allowed(old.state, new.state) && keeps_failures && old.from == new.from
}

/// Returns true if one rollout may change from the state `old` to `new`.
fn is_transition_allowed(old: RolloutState, new: RolloutState) -> bool {
    use RolloutState::{
        Completed, Paused, RollbackCompleted, RollbackPaused, RollbackStarted, Updating,
    };

    match old {
        // Any state may follow: a rollback that has nothing to replace completes immediately.
        Updating => true,
        RollbackStarted => new.is_rollback(),
        Paused | Completed | RollbackPaused | RollbackCompleted => new == old,
    }
}

fn canary_moves_forward(old: &Canary, new: &Canary) -> bool {
    let keeps_outcome = old.outcome.is_none() || old.outcome == new.outcome;

    old.step <= new.step && keeps_outcome
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{ServiceId, TaskId};
    use crate::record::{Hlc, RevisionId};
    use crate::tasks::{DesiredState, Slot};
    use crate::time::WallTime;

    const REVISION: RevisionId = RevisionId {
        hlc: Hlc(1),
        author: NodeId::from_u128(1),
    };

    #[test]
    fn majorities_intersect_only_for_single_voter_changes() {
        let set = |nodes: &[u128]| nodes.iter().map(|n| NodeId::from_u128(*n)).collect();
        assert!(majorities_intersect(&set(&[1, 2, 3]), &set(&[1, 2, 3, 4])));
        assert!(majorities_intersect(&set(&[1]), &set(&[1, 2])));
        assert!(
            !majorities_intersect(&set(&[1, 2, 3]), &set(&[2, 3, 4])),
            "swapping a voter in one step is unsafe"
        );
        assert!(!majorities_intersect(&set(&[1]), &set(&[1, 2, 3])));
    }

    #[test]
    fn task_update_keeps_node_and_only_advances_desired_state() {
        let old = Task {
            id: TaskId::from_u128(1),
            service: ServiceId::from_u128(1),
            slot: Slot::Replica(1),
            node: None,
            revision: REVISION,
            desired: DesiredState::Ready,
            created: WallTime(0),
            updated: WallTime(0),
            replaces: None,
            in_rollout: false,
            is_provisional: false,
            is_canary: false,
            is_evicted: false,
            run: None,
            message: String::new(),
            addresses: Default::default(),
            reason: Default::default(),
        };
        let placed = Task {
            node: Some(NodeId::from_u128(2)),
            desired: DesiredState::Running,
            ..old.clone()
        };
        let moved = Task {
            node: Some(NodeId::from_u128(3)),
            ..placed.clone()
        };
        assert!(task_moves_forward(&old, &placed));
        assert!(!task_moves_forward(&placed, &moved));
        assert!(!task_moves_forward(
            &placed,
            &Task {
                desired: DesiredState::Ready,
                ..placed.clone()
            }
        ));
        assert!(!task_moves_forward(
            &placed,
            &Task {
                slot: Slot::Replica(2),
                ..placed.clone()
            }
        ));
    }

    #[test]
    fn rollout_update_keeps_failures_and_final_states() {
        let failed = |ids: &[u128]| {
            ids.iter()
                .map(|id| TaskId::from_u128(*id))
                .collect::<BTreeSet<_>>()
        };
        let rollout = |state, ids: &[u128]| Rollout {
            service: ServiceId::from_u128(1),
            from: None,
            to: REVISION,
            state,
            started: WallTime(0),
            completed: None,
            message: String::new(),
            total: 3,
            failed: failed(ids),
            canary: None,
            reason: Default::default(),
        };
        let allowed = |old, old_failed: &[u128], new, new_failed: &[u128]| {
            rollout_moves_forward(&rollout(old, old_failed), &rollout(new, new_failed))
        };
        use RolloutState::*;
        assert!(allowed(Updating, &[1], Updating, &[1, 2]));
        assert!(
            !allowed(Updating, &[1], Updating, &[]),
            "a new leader must keep the failure count"
        );
        assert!(
            allowed(Updating, &[1], RollbackStarted, &[]),
            "a rollback has its own failure count"
        );
        assert!(!allowed(Paused, &[1], Updating, &[1]));
        assert!(!allowed(Completed, &[], RollbackStarted, &[]));
        let later = Rollout {
            started: WallTime(9),
            ..rollout(Updating, &[])
        };
        assert!(
            rollout_moves_forward(&rollout(Paused, &[1]), &later),
            "an operator started a new rollout"
        );
    }
}
