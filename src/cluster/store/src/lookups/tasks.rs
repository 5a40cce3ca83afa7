//! Lookups of tasks and their statuses.
//!
//! A task's *status* is a separate record, which the task's node writes.

use crate::Store;
use crate::records::KeyKind;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::record::{Key, Value};
use peer_model::tasks::{Slot, Task, TaskStatus};

impl Store {
    /// Iterates over all tasks in id order.
    pub fn tasks(&self) -> impl Iterator<Item = &Task> {
        let values = self.records.values(KeyKind::Task);
        values.filter_map(|value| match value {
            Value::Task(task) => Some(task),
            _ => None,
        })
    }

    /// Iterates over the tasks of a service, ordered by slot and then by id.
    pub fn tasks_of(&self, service: ServiceId) -> impl Iterator<Item = &Task> {
        let all_slots = Slot::Replica(0)..=Slot::Node(NodeId::from_u128(u128::MAX));
        self.records.tasks_in(service, all_slots)
    }

    /// Iterates over the tasks of one slot in id order.
    pub fn tasks_in(&self, service: ServiceId, slot: Slot) -> impl Iterator<Item = &Task> {
        self.records.tasks_in(service, slot..=slot)
    }

    /// Iterates over the tasks that are assigned to a node, in id order.
    pub fn tasks_on(&self, node: NodeId) -> impl Iterator<Item = &Task> {
        self.records.tasks_on(node)
    }

    /// Returns the task with this id.
    pub fn task(&self, id: TaskId) -> Option<&Task> {
        match self.get(&Key::Task(id))? {
            Value::Task(task) => Some(task),
            _ => None,
        }
    }

    /// Returns the status stored for this task id, regardless of which node wrote it.
    pub fn status(&self, id: TaskId) -> Option<&TaskStatus> {
        match self.get(&Key::TaskStatus(id))? {
            Value::TaskStatus(status) => Some(status),
            _ => None,
        }
    }

    /// Returns the task's status if the assigned node wrote it. A status from another node is
    /// ignored.
    pub fn status_of(&self, task: &Task) -> Option<&TaskStatus> {
        self.status(task.id)
            .filter(|status| task.node == Some(status.node))
    }

    /// Iterates over all task statuses in task id order.
    pub fn statuses(&self) -> impl Iterator<Item = &TaskStatus> {
        let values = self.records.values(KeyKind::Status);
        values.filter_map(|value| match value {
            Value::TaskStatus(status) => Some(status),
            _ => None,
        })
    }
}
