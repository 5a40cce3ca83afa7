//! One service's tasks within one plan: as the records have them, with what the plan has decided laid over that. Most plans change
//! one task or none, so a task is copied only when it is changed.

use super::Change;
use peer_model::ids::TaskId;
use peer_model::task::{Task, TaskStatus};
use std::cell::OnceCell;
use std::ops::Index;

pub(super) struct Tasks<'a> {
    /// In the order of their ids.
    entries: Vec<Entry<'a>>,
    /// Those that have a record, and are to have none.
    removed: Vec<TaskId>,
    /// Asked for with each task that is placed, and no plan changes it.
    failed: OnceCell<Vec<&'a TaskStatus>>,
}

struct Entry<'a> {
    id: TaskId,
    status: Option<&'a TaskStatus>,
    version: Version<'a>,
}

enum Version<'a> {
    Recorded(&'a Task),
    Decided { task: Box<Task>, recorded: Option<&'a Task> },
}

impl<'a> Entry<'a> {
    fn task(&self) -> &Task {
        match &self.version {
            Version::Recorded(task) => task,
            Version::Decided { task, .. } => task,
        }
    }

    fn recorded(&self) -> Option<&'a Task> {
        match self.version {
            Version::Recorded(task) => Some(task),
            Version::Decided { recorded, .. } => recorded,
        }
    }
}

impl<'a> Tasks<'a> {
    pub fn new(recorded: &[(&'a Task, Option<&'a TaskStatus>)]) -> Self {
        let entries =
            recorded.iter().map(|&(task, status)| Entry { id: task.id, status, version: Version::Recorded(task) });
        let mut entries: Vec<Entry> = entries.collect();
        entries.sort_unstable_by_key(|entry| entry.id);
        Self { entries, removed: Vec::new(), failed: OnceCell::new() }
    }

    /// In the order of their ids.
    pub fn all(&self) -> impl Iterator<Item = &Task> {
        self.entries.iter().map(Entry::task)
    }

    /// Those that are to serve, now or soon.
    pub fn live(&self) -> impl Iterator<Item = &Task> {
        self.all().filter(|task| task.desired.is_live())
    }

    pub fn get(&self, id: TaskId) -> Option<&Task> {
        Some(self.entries[self.find(id).ok()?].task())
    }

    pub fn status(&self, id: TaskId) -> Option<&'a TaskStatus> {
        self.entries[self.find(id).ok()?].status
    }

    /// Those of which some attempt has ended by itself.
    pub fn failed(&self) -> impl Iterator<Item = (&Task, &TaskStatus)> {
        let statuses = self.entries.iter().filter_map(|entry| entry.status);
        let failed = self.failed.get_or_init(|| statuses.filter(|status| status.own_failures() > 0).collect());
        failed.iter().filter_map(|status| Some((self.get(status.task)?, *status)))
    }

    /// A new one, or another version of one that is there.
    pub fn put(&mut self, task: Task) {
        let id = task.id;
        let decided = |recorded| Version::Decided { task: Box::new(task), recorded };
        match self.find(id) {
            Ok(at) => self.entries[at].version = decided(self.entries[at].recorded()),
            Err(at) => self.entries.insert(at, Entry { id, status: None, version: decided(None) }),
        }
    }

    /// All at once: there may be tens of thousands.
    pub fn remove(&mut self, mut ids: Vec<TaskId>) {
        for id in &ids {
            // One made and dropped within this very plan was never written.
            if self.find(*id).is_ok_and(|at| self.entries[at].recorded().is_some()) {
                self.removed.push(*id);
            }
        }
        ids.sort_unstable();
        self.entries.retain(|entry| ids.binary_search(&entry.id).is_err());
    }

    /// What differs from the records.
    pub fn into_changes(self) -> impl Iterator<Item = Change> {
        let changed = self.entries.into_iter().filter_map(|entry| match entry.version {
            Version::Decided { task, recorded } if recorded != Some(&task) => Some(Change::PutTask(*task)),
            _ => None,
        });
        self.removed.into_iter().map(Change::RemoveTask).chain(changed)
    }

    fn find(&self, id: TaskId) -> Result<usize, usize> {
        self.entries.binary_search_by_key(&id, |entry| entry.id)
    }
}

impl Index<TaskId> for Tasks<'_> {
    type Output = Task;

    fn index(&self, id: TaskId) -> &Task {
        self.get(id).expect("a plan indexes by ids that it has just read from its tasks")
    }
}
