//! The role of each live task within its slot: current, successor or surplus.
//!
//! A slot usually has one live task, and two during a replacement.

use crate::ServiceReconciler;
use crate::soft_state::SoftState;
use peer_model::ids::TaskId;
use peer_model::tasks::{DesiredState, Slot, Task};
use peer_model::time::WallTime;

/// The live tasks of one slot.
#[derive(Debug, Default, Clone)]
pub(crate) struct SlotTasks {
    /// The task that serves the slot, or is expected to.
    pub(crate) current: Option<TaskId>,
    /// The task that is replacing `current`.
    pub(crate) successor: Option<TaskId>,
    /// Any further live tasks: standby tasks, and those of leaders that had not seen each other's
    /// writes.
    pub(crate) surplus: Vec<TaskId>,
}

/// The rank of a live task within its slot. The lowest value is preferred, and the fields are
/// compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TaskRank {
    is_not_serving: bool,
    is_on_lost_node: bool,
    is_only_prepared: bool,
    is_outdated: bool,
    /// True for a task that a node started by itself while there was no leader.
    is_provisional: bool,
    created: WallTime,
    id: TaskId,
}

impl ServiceReconciler<'_> {
    /// Returns each slot that this reconciliation has read and that the service should have, with
    /// its live tasks grouped by role.
    pub(crate) fn slot_tasks(&self, soft_state: &SoftState) -> Vec<(Slot, SlotTasks)> {
        self.tasks
            .slots()
            .into_iter()
            .filter(|slot| self.is_desired(*slot))
            .map(|slot| (slot, self.assign_roles(slot, soft_state)))
            .collect()
    }

    /// Groups the live tasks of a loaded slot by role.
    pub(crate) fn assign_roles(&self, slot: Slot, soft_state: &SoftState) -> SlotTasks {
        let mut live: Vec<&Task> = self.tasks.live_in_slot(slot).collect();
        if let [only] = live[..] {
            return SlotTasks {
                current: Some(only.id),
                ..SlotTasks::default()
            };
        }
        live.sort_by_key(|task| self.rank_in_slot(task, soft_state));

        // A successor does not become the current task while the task that it replaces is still
        // live.
        let replaces_live_task = |task: &Task| live.iter().any(|old| task.replaces == Some(old.id));
        let preferred = live.iter().find(|task| !replaces_live_task(task));
        let Some(current) = preferred.or(live.first()).map(|task| task.id) else {
            return SlotTasks::default();
        };

        let successor = live
            .iter()
            .find(|task| task.replaces == Some(current) && !self.is_standby(task))
            .map(|task| task.id);
        let surplus = live
            .iter()
            .map(|task| task.id)
            .filter(|id| *id != current && Some(*id) != successor)
            .collect();

        SlotTasks {
            current: Some(current),
            successor,
            surplus,
        }
    }

    /// Returns whether the task is a *standby*: a start-first successor whose revision the slot no
    /// longer needs, while neither it nor the task that it replaces is serving.
    ///
    /// It may begin to serve before a request to stop it reaches its node, and would then be the
    /// slot's only serving task. It therefore keeps running, but does not delay the next successor.
    pub(crate) fn is_standby(&self, task: &Task) -> bool {
        let Some(old) = task.replaces.and_then(|id| self.tasks.get(id)) else {
            return false;
        };
        if task.desired != DesiredState::Running || task.node.is_none() || !old.desired.is_live() {
            return false;
        }
        if self.is_serving(task) || self.is_serving(old) {
            return false;
        }

        self.needs_replacement(task, self.revision_for_new_tasks(task.slot))
    }

    fn rank_in_slot(&self, task: &Task, soft_state: &SoftState) -> TaskRank {
        TaskRank {
            is_not_serving: !self.is_serving(task),
            is_on_lost_node: self.is_on_lost_node(task, soft_state),
            is_only_prepared: task.desired != DesiredState::Running,
            is_outdated: self.is_outdated(task),
            is_provisional: task.is_provisional,
            created: task.created,
            id: task.id,
        }
    }
}
