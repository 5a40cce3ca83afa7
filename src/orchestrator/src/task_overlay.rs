//! Copy-on-write view of a service's tasks during one reconciliation.
//!
//! Most reconciliations change at most one task, so a task is copied only when it is modified.

use super::Change;
use peer_model::ids::TaskId;
use peer_model::task::{Task, TaskStatus};
use std::cell::OnceCell;
use std::ops::Index;

/// The stored tasks of one service, overlaid with the changes made so far.
pub(super) struct TaskOverlay<'a> {
    /// Sorted by task id.
    entries: Vec<Entry<'a>>,
    /// Stored tasks whose records must be deleted.
    removed: Vec<TaskId>,
    /// Cached statuses of tasks with failures. Every placement reads them, and reconciliation never
    /// changes them.
    failed: OnceCell<Vec<&'a TaskStatus>>,
}

struct Entry<'a> {
    id: TaskId,
    status: Option<&'a TaskStatus>,
    version: TaskVersion<'a>,
}

enum TaskVersion<'a> {
    Stored(&'a Task),
    Modified { task: Box<Task>, stored: Option<&'a Task> },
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
    /// Creates an overlay with no changes.
    pub fn new(stored: &[(&'a Task, Option<&'a TaskStatus>)]) -> Self {
        let entries =
            stored.iter().map(|&(task, status)| Entry { id: task.id, status, version: TaskVersion::Stored(task) });
        let mut entries: Vec<Entry> = entries.collect();
        entries.sort_unstable_by_key(|entry| entry.id);
        Self { entries, removed: Vec::new(), failed: OnceCell::new() }
    }

    /// Returns all tasks, sorted by id.
    pub fn all(&self) -> impl Iterator<Item = &Task> {
        self.entries.iter().map(Entry::task)
    }

    /// Returns the tasks whose desired state is `Ready` or `Running`.
    pub fn live(&self) -> impl Iterator<Item = &Task> {
        self.all().filter(|task| task.desired.is_live())
    }

    /// Returns the task with this id, including pending changes.
    pub fn get(&self, id: TaskId) -> Option<&Task> {
        Some(self.entries[self.find(id).ok()?].task())
    }

    /// Returns the latest status that the task's node has reported.
    pub fn status(&self, id: TaskId) -> Option<&'a TaskStatus> {
        self.entries[self.find(id).ok()?].status
    }

    /// Returns the tasks that have at least one failed attempt, excluding failures caused by an
    /// outage (see [`TaskStatus::crash_count`]).
    pub fn failed(&self) -> impl Iterator<Item = (&Task, &TaskStatus)> {
        let statuses = self.entries.iter().filter_map(|entry| entry.status);
        let failed = self.failed.get_or_init(|| statuses.filter(|status| status.crash_count() > 0).collect());
        failed.iter().filter_map(|status| Some((self.get(status.task)?, *status)))
    }

    /// Inserts a new task or replaces an existing one.
    pub fn put(&mut self, task: Task) {
        let id = task.id;
        let modified = |stored| TaskVersion::Modified { task: Box::new(task), stored };
        match self.find(id) {
            Ok(index) => self.entries[index].version = modified(self.entries[index].stored()),
            Err(index) => self.entries.insert(index, Entry { id, status: None, version: modified(None) }),
        }
    }

    /// Removes tasks in one pass, because there can be tens of thousands.
    pub fn remove(&mut self, mut ids: Vec<TaskId>) {
        for id in &ids {
            // A task that was created in this reconciliation has no record to delete.
            if self.find(*id).is_ok_and(|index| self.entries[index].stored().is_some()) {
                self.removed.push(*id);
            }
        }
        ids.sort_unstable();
        self.entries.retain(|entry| ids.binary_search(&entry.id).is_err());
    }

    /// Returns the differences from the stored records.
    pub fn into_changes(self) -> impl Iterator<Item = Change> {
        let changed = self.entries.into_iter().filter_map(|entry| match entry.version {
            TaskVersion::Modified { task, stored } if stored != Some(&task) => Some(Change::PutTask(*task)),
            _ => None,
        });
        self.removed.into_iter().map(Change::RemoveTask).chain(changed)
    }

    fn find(&self, id: TaskId) -> Result<usize, usize> {
        self.entries.binary_search_by_key(&id, |entry| entry.id)
    }
}

impl Index<TaskId> for TaskOverlay<'_> {
    type Output = Task;

    fn index(&self, id: TaskId) -> &Task {
        self.get(id).expect("the task id was read from this overlay")
    }
}
