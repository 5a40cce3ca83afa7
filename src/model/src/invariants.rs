//! Invariants, each defined once as a predicate over plain values.
//!
//! The core asserts them in debug builds. The simulator and the lab's chaos tests check them
//! against the state of every node (`netsim/src/invariants`).

use crate::ids::NodeId;
use crate::rollout::{Rollout, RolloutState};
use crate::task::{Task, TaskPhase, TaskStatus};
use std::collections::BTreeSet;

/// Checks P3: a task's status never moves backward. The attempt increases, or the attempt stays the
/// same and the phase does not decrease.
pub fn status_moves_forward(old: &TaskStatus, new: &TaskStatus) -> bool {
    (new.attempt, new.phase) >= (old.attempt, old.phase)
}

/// Checks L6: every majority of voter set `a` shares a node with every majority of voter set `b`.
/// This prevents two leaders from acting at the same time under two consecutive voter sets.
pub fn majorities_meet(a: &BTreeSet<NodeId>, b: &BTreeSet<NodeId>) -> bool {
    let shared = a.intersection(b).count();
    let needed = |x: &BTreeSet<NodeId>| (x.len() / 2 + 1).saturating_sub(x.len() - shared);
    needed(a) + needed(b) > shared
}

/// Returns true if `phase` ends an attempt.
pub fn is_terminal(phase: TaskPhase) -> bool {
    phase >= TaskPhase::Complete
}

/// Checks P2 and P3 for a leader's update of a task. The id, service, slot and revision do not
/// change. An assigned node does not change. The desired state never moves backward.
pub fn task_moves_forward(old: &Task, new: &Task) -> bool {
    let same = old.id == new.id && old.service == new.service && old.slot == new.slot && old.revision == new.revision;
    same && (old.node.is_none() || old.node == new.node) && old.desired <= new.desired
}

/// Checks U3 for a leader's update of a rollout.
///
/// - A completed or paused rollout keeps its state. Only an operator ends a pause, by starting a
///   new rollout.
/// - A rollback can only start from an update that is in progress.
/// - Failed tasks stay counted, except that a rollback starts with its own failure count.
pub fn rollout_moves_forward(old: &Rollout, new: &Rollout) -> bool {
    use RolloutState::{Completed, Paused, RollbackCompleted, RollbackPaused, RollbackStarted, Updating};
    if (old.to, old.started) != (new.to, new.started) {
        return true;
    }
    let turned = old.state == Updating && new.state.is_rollback();
    let may = match old.state {
        // Any state may follow: a rollback that has nothing to replace completes immediately.
        Updating => true,
        RollbackStarted => matches!(new.state, RollbackStarted | RollbackPaused | RollbackCompleted),
        Paused | Completed | RollbackPaused | RollbackCompleted => new.state == old.state,
    };
    may && old.from == new.from && (turned || new.failed.is_superset(&old.failed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{ServiceId, TaskId};
    use crate::record::{Hlc, RevisionId};
    use crate::task::{Desired, Slot};
    use crate::time::Wall;

    const REVISION: RevisionId = RevisionId { hlc: Hlc(1), author: NodeId::from_u128(1) };

    #[test]
    fn which_majorities_meet() {
        let set = |nodes: &[u128]| nodes.iter().map(|n| NodeId::from_u128(*n)).collect();
        assert!(majorities_meet(&set(&[1, 2, 3]), &set(&[1, 2, 3, 4])));
        assert!(majorities_meet(&set(&[1]), &set(&[1, 2])));
        assert!(!majorities_meet(&set(&[1, 2, 3]), &set(&[2, 3, 4])), "swapping a voter in one step is unsafe");
        assert!(!majorities_meet(&set(&[1]), &set(&[1, 2, 3])));
    }

    #[test]
    fn a_task_stays_and_what_is_desired_of_it_rises() {
        let old = Task {
            id: TaskId::from_u128(1),
            service: ServiceId::from_u128(1),
            slot: Slot::Replica(1),
            node: None,
            revision: REVISION,
            desired: Desired::Ready,
            created: Wall(0),
            updated: Wall(0),
            replaces: None,
            in_rollout: false,
            message: String::new(),
        };
        let placed = Task { node: Some(NodeId::from_u128(2)), desired: Desired::Running, ..old.clone() };
        let moved = Task { node: Some(NodeId::from_u128(3)), ..placed.clone() };
        assert!(task_moves_forward(&old, &placed));
        assert!(!task_moves_forward(&placed, &moved));
        assert!(!task_moves_forward(&placed, &Task { desired: Desired::Ready, ..placed.clone() }));
        assert!(!task_moves_forward(&placed, &Task { slot: Slot::Replica(2), ..placed.clone() }));
    }

    #[test]
    fn a_rollout_forgets_no_failure_and_leaves_no_end() {
        let failed = |ids: &[u128]| ids.iter().map(|id| TaskId::from_u128(*id)).collect::<BTreeSet<_>>();
        let rollout = |state, ids: &[u128]| Rollout {
            service: ServiceId::from_u128(1),
            from: None,
            to: REVISION,
            state,
            started: Wall(0),
            completed: None,
            message: String::new(),
            total: 3,
            failed: failed(ids),
        };
        let law = |old, had: &[u128], new, has: &[u128]| rollout_moves_forward(&rollout(old, had), &rollout(new, has));
        use RolloutState::*;
        assert!(law(Updating, &[1], Updating, &[1, 2]));
        assert!(!law(Updating, &[1], Updating, &[]), "a new leader must keep the failure count");
        assert!(law(Updating, &[1], RollbackStarted, &[]), "a rollback has its own failure count");
        assert!(!law(Paused, &[1], Updating, &[1]));
        assert!(!law(Completed, &[], RollbackStarted, &[]));
        let later = Rollout { started: Wall(9), ..rollout(Updating, &[]) };
        assert!(rollout_moves_forward(&rollout(Paused, &[1]), &later), "an operator started a new rollout");
    }
}
