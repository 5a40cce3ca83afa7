//! Allocation of named generic resources, such as `gpu=UUID1`, to this node's tasks.
//!
//! The leader only counts these resources. The worker chooses the names.
//!
//! Invariant: two tasks that may be running never share a name. A stop-first successor is created
//! with its predecessor's names if no others are free. The names are stored in a container label,
//! so that they survive an agent restart.

use super::Worker;
use super::state_machine::{Machine, Step};
use peer_model::engine::{ContainerState, ObservedContainer};
use peer_model::generic_resources::{self, Generic, Names};
use peer_model::ids::TaskId;
use peer_model::task::{Desired, Task};
use std::collections::{BTreeMap, BTreeSet};

/// The node's named resources and their allocation to tasks.
#[derive(Debug, Default)]
pub(super) struct Pieces {
    /// All names that the node advertises, by kind.
    pub here: Names,
    given: BTreeMap<TaskId, Names>,
}

impl Pieces {
    /// Allocates names to the task for each requested kind that has names. Fails if too few are
    /// free.
    ///
    /// Repeated calls return the same names until they are released.
    pub fn take(&mut self, task: &Task, wanted: &Generic) -> Result<Names, String> {
        if let Some(given) = self.given.get(&task.id) {
            return Ok(given.clone());
        }
        let before = task.replaces.filter(|_| task.desired == Desired::Ready);
        let mut mine = Names::new();
        for (kind, count) in wanted {
            let Some(all) = self.here.get(kind) else { continue };
            let of = |held: &Names| held.get(kind).cloned().unwrap_or_default();
            let taken: BTreeSet<String> = self.given.values().flat_map(of).collect();
            let others = self.given.iter().filter(|(other, _)| Some(**other) != before);
            let others: BTreeSet<String> = others.flat_map(|(_, held)| of(held)).collect();
            let (free, soon) = (all.iter().filter(|n| !taken.contains(*n)), all.iter().filter(|n| taken.contains(*n)));
            let names = free.chain(soon.filter(|n| !others.contains(*n)));
            let names: Vec<String> = names.take(usize::try_from(*count).unwrap_or(usize::MAX)).cloned().collect();
            if (names.len() as u64) < *count {
                return Err(format!(
                    "cannot allocate {count} {kind}: only {} of {} are free on this node",
                    names.len(),
                    all.len()
                ));
            }
            mine.insert(kind.clone(), names);
        }
        self.given.insert(task.id, mine.clone());
        Ok(mine)
    }

    /// Releases the task's names.
    pub fn give_back(&mut self, task: TaskId) {
        self.given.remove(&task);
    }
}

impl Worker {
    /// Restores allocations from container labels, for containers of an earlier agent generation or
    /// of unknown tasks.
    pub(super) fn note_pieces(&mut self) {
        let tasks = &self.tasks;
        self.pieces.given.retain(|task, _| tasks.contains_key(task));
        let live = |c: &&ObservedContainer| !matches!(c.state, ContainerState::Exited { .. }) && !c.pieces.is_empty();
        for container in self.containers.values().flat_map(BTreeMap::values).filter(live) {
            self.pieces.given.entry(container.task).or_insert_with(|| generic_resources::parse_names(&container.pieces));
        }
    }
}

impl Machine {
    /// Returns whether the task's names can be released: no container uses them or is about to. A
    /// task that will restart keeps them.
    pub(super) fn has_no_pieces(&self, containers: &BTreeMap<u32, ObservedContainer>) -> bool {
        let restarts = self.step == Step::Over && self.desired() == Desired::Running && !self.status.is_given_up();
        matches!(self.step, Step::Pull | Step::Over | Step::Gone) && !restarts && !self.may_run_by(containers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{order, spec};

    fn task(id: u128, desired: Desired, replaces: Option<u128>) -> Task {
        Task { replaces: replaces.map(TaskId::from_u128), ..order(id, desired, spec()).task }
    }

    #[test]
    fn no_piece_is_given_twice_but_to_who_takes_over() {
        let mut pieces = Pieces { here: generic_resources::parse_names("gpu=a,gpu=b,gpu=c"), ..Pieces::default() };
        let mut take = |id, desired, replaces, count| {
            let names =
                pieces.take(&task(id, desired, replaces), &[("gpu".to_owned(), count), ("ssd".to_owned(), 1)].into());
            names.map(|names| names["gpu"].join(" "))
        };
        assert_eq!(take(1, Desired::Running, None, 2).unwrap(), "a b");
        assert_eq!(take(1, Desired::Running, None, 2).unwrap(), "a b", "a repeated call returns the same names");
        assert_eq!(
            take(2, Desired::Running, Some(1), 2).unwrap_err(),
            "cannot allocate 2 gpu: only 1 of 3 are free on this node"
        );
        assert_eq!(
            take(3, Desired::Ready, Some(1), 2).unwrap(),
            "c a",
            "a stop-first successor may reuse its predecessor's names"
        );
        pieces.give_back(TaskId::from_u128(1));
        let again = pieces.take(&task(4, Desired::Running, None), &[("gpu".to_owned(), 1)].into());
        assert_eq!(again.unwrap()["gpu"], ["b"]);
    }
}
