//! Copy-on-write view of some of a service's slots during one reconciliation.
//!
//! Most reconciliations change at most one task, so a task is copied only when it is modified.
//!
//! Most methods see only the loaded slots.

use super::{Change, Records, TaskFilter};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::tasks::{Slot, Task, TaskStatus};
use std::collections::{BTreeMap, btree_map};
use std::ops::Index;

/// The stored tasks of the loaded slots, overlaid with the changes made so far.
pub(super) struct TaskOverlay<'a> {
    records: &'a dyn Records,
    service: ServiceId,
    entries: BTreeMap<TaskId, Entry<'a>>,
    /// The tasks of each loaded slot.
    slots: BTreeMap<Slot, Vec<TaskId>>,
    /// Stored tasks whose records must be deleted.
    removed: Vec<TaskId>,
}

struct Entry<'a> {
    status: Option<&'a TaskStatus>,
    version: TaskVersion<'a>,
}

enum TaskVersion<'a> {
    Stored(&'a Task),
    Modified {
        task: Box<Task>,
        /// `None` if this reconciliation created the task.
        stored: Option<&'a Task>,
    },
}

impl<'a> Entry<'a> {
    fn task(&self) -> &Task {
        match &self.version {
            TaskVersion::Stored(task) => task,
            TaskVersion::Modified { task, .. } => task,
        }
    }

    fn stored(&self) -> Option<&'a Task> {
        match self.version {
            TaskVersion::Stored(task) => Some(task),
            TaskVersion::Modified { stored, .. } => stored,
        }
    }
}

impl<'a> TaskOverlay<'a> {
    /// Creates an overlay with no slots.
    pub fn new(records: &'a dyn Records, service: ServiceId) -> Self {
        Self {
            records,
            service,
            entries: BTreeMap::new(),
            slots: BTreeMap::new(),
            removed: Vec::new(),
        }
    }

    /// Adds a slot, which may be empty. Does nothing if the slot is already loaded.
    pub fn load(&mut self, slot: Slot) {
        if let btree_map::Entry::Vacant(entry) = self.slots.entry(slot) {
            entry.insert(Vec::new());
            self.load_tasks(TaskFilter::Slot(self.service, slot));
        }
    }

    /// Adds all slots that have a task to an overlay with no slots.
    pub fn load_all(&mut self) {
        self.load_tasks(TaskFilter::Service(self.service));
    }

    fn load_tasks(&mut self, filter: TaskFilter) {
        for task in self.records.tasks(filter) {
            let entry = Entry {
                status: self.records.status(task),
                version: TaskVersion::Stored(task),
            };
            self.entries.insert(task.id, entry);
            self.slots.entry(task.slot).or_default().push(task.id);
        }
    }

    /// Returns the number of tasks in the loaded slots.
    pub fn count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the loaded slots in order.
    pub fn slots(&self) -> Vec<Slot> {
        self.slots.keys().copied().collect()
    }

    /// Returns the tasks of the loaded slots, sorted by id.
    pub fn all(&self) -> impl Iterator<Item = &Task> {
        self.entries.values().map(Entry::task)
    }

    /// Returns the tasks of the loaded slots whose desired state is `Ready` or `Running`.
    pub fn live(&self) -> impl Iterator<Item = &Task> {
        self.all().filter(|task| task.desired.is_live())
    }

    /// Returns the ids of the loaded tasks that match `predicate`, in order. The caller can change
    /// the tasks while it iterates over the result.
    pub fn ids_where(&self, predicate: impl Fn(&Task) -> bool) -> Vec<TaskId> {
        self.all()
            .filter(|task| predicate(task))
            .map(|task| task.id)
            .collect()
    }

    /// Like [`Self::ids_where`], for the tasks whose desired state is `Ready` or `Running`.
    pub fn live_ids_where(&self, predicate: impl Fn(&Task) -> bool) -> Vec<TaskId> {
        self.ids_where(|task| task.desired.is_live() && predicate(task))
    }

    /// Returns the tasks of a loaded slot.
    pub fn in_slot(&self, slot: Slot) -> impl Iterator<Item = &Task> {
        self.slots
            .get(&slot)
            .into_iter()
            .flatten()
            .map(|id| &self[*id])
    }

    /// Returns the tasks of a loaded slot whose desired state is `Ready` or `Running`.
    pub fn live_in_slot(&self, slot: Slot) -> impl Iterator<Item = &Task> {
        self.in_slot(slot).filter(|task| task.desired.is_live())
    }

    /// Returns the service's tasks that were on `node` before this reconciliation, in any slot.
    pub fn on_node(&self, node: NodeId) -> impl Iterator<Item = &Task> {
        let stored = self
            .records
            .tasks(TaskFilter::Node(node))
            .filter(|task| task.service == self.service);
        stored.map(|task| self.get(task.id).unwrap_or(task))
    }

    /// Returns a task of a loaded slot, including pending changes.
    pub fn get(&self, id: TaskId) -> Option<&Task> {
        self.entries.get(&id).map(Entry::task)
    }

    /// Returns the latest status that the task's node has reported. The slot need not be loaded.
    pub fn status(&self, id: TaskId) -> Option<&'a TaskStatus> {
        match self.entries.get(&id) {
            Some(entry) => entry.status,
            None => self.records.status(self.records.task(id)?),
        }
    }

    /// Inserts a new task or replaces an existing one.
    pub fn put(&mut self, task: Task) {
        let id = task.id;
        let slot = task.slot;
        let task = Box::new(task);
        self.load(slot);

        if let Some(entry) = self.entries.get_mut(&id) {
            let stored = entry.stored();
            entry.version = TaskVersion::Modified { task, stored };
        } else {
            let entry = Entry {
                status: None,
                version: TaskVersion::Modified { task, stored: None },
            };
            self.entries.insert(id, entry);
            self.slots.entry(slot).or_default().push(id);
        }
    }

    /// Removes a task.
    pub fn remove(&mut self, id: TaskId) {
        let Some(entry) = self.entries.remove(&id) else {
            return;
        };

        let slot_tasks = self.slots.entry(entry.task().slot).or_default();
        slot_tasks.retain(|other| *other != id);

        // A task that was created in this reconciliation has no record to delete.
        if entry.stored().is_some() {
            self.removed.push(id);
        }
    }

    /// Returns the differences from the stored records.
    pub fn into_changes(self) -> impl Iterator<Item = Change> {
        let changed = self
            .entries
            .into_values()
            .filter_map(|entry| match entry.version {
                TaskVersion::Modified { task, stored } if stored != Some(&task) => {
                    Some(Change::PutTask(*task))
                }
                _ => None,
            });
        let removed = self.removed.into_iter().map(Change::RemoveTask);

        removed.chain(changed)
    }
}

impl Index<TaskId> for TaskOverlay<'_> {
    type Output = Task;

    fn index(&self, id: TaskId) -> &Task {
        self.get(id)
            .expect("the task id was read from this overlay")
    }
}
