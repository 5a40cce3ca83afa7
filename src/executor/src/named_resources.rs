//! Allocation of named generic resources, such as `gpu=UUID1`, to this node's tasks.
//!
//! The scheduler only counts these resources. The worker chooses the names.
//!
//! Invariant: two tasks that may be running never share a name. A stop-first successor is created
//! with its predecessor's names if no others are free. The names are stored in a container label,
//! so that they survive an agent restart.

use super::Worker;
use super::state_machine::{Step, TaskMachine};
use peer_model::engine::{ContainerState, ObservedContainer};
use peer_model::generic_resources::{self, GenericResources, ResourceNames};
use peer_model::ids::TaskId;
use peer_model::task::{DesiredState, Task};
use std::collections::{BTreeMap, BTreeSet};

/// The node's named resources and their allocation to tasks.
#[derive(Debug, Default)]
pub(super) struct NamedResources {
    /// All names that the node advertises, by kind.
    pub advertised: ResourceNames,
    allocated: BTreeMap<TaskId, ResourceNames>,
}

/// The node has too few free names of one kind.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot allocate {requested} {kind}: only {free} of {total} are free on this node")]
pub(super) struct AllocationError {
    kind: String,
    requested: u64,
    free: usize,
    total: usize,
}

impl NamedResources {
    /// Allocates names to the task for each requested kind that has names. Fails if too few are
    /// free.
    ///
    /// Repeated calls return the same names until they are released.
    pub fn allocate(
        &mut self,
        task: &Task,
        requested: &GenericResources,
    ) -> Result<ResourceNames, AllocationError> {
        if let Some(allocated) = self.allocated.get(&task.id) {
            return Ok(allocated.clone());
        }
        let predecessor = task
            .replaces
            .filter(|_| task.desired == DesiredState::Ready);
        let mut allocation = ResourceNames::new();
        for (kind, count) in requested {
            let Some(advertised_names) = self.advertised.get(kind) else {
                continue;
            };
            let names_of_kind =
                |task_names: &ResourceNames| task_names.get(kind).cloned().unwrap_or_default();
            let taken: BTreeSet<String> = self.allocated.values().flat_map(names_of_kind).collect();
            let used_by_others = self
                .allocated
                .iter()
                .filter(|(other, _)| Some(**other) != predecessor);
            let used_by_others: BTreeSet<String> = used_by_others
                .flat_map(|(_, task_names)| names_of_kind(task_names))
                .collect();
            let (free, in_use) = (
                advertised_names.iter().filter(|n| !taken.contains(*n)),
                advertised_names.iter().filter(|n| taken.contains(*n)),
            );
            let names = free.chain(in_use.filter(|n| !used_by_others.contains(*n)));
            let names: Vec<String> = names
                .take(usize::try_from(*count).unwrap_or(usize::MAX))
                .cloned()
                .collect();
            if (names.len() as u64) < *count {
                return Err(AllocationError {
                    kind: kind.clone(),
                    requested: *count,
                    free: names.len(),
                    total: advertised_names.len(),
                });
            }
            allocation.insert(kind.clone(), names);
        }
        if !allocation.is_empty() {
            self.allocated.insert(task.id, allocation.clone());
        }
        Ok(allocation)
    }

    /// Releases the task's names.
    pub fn release(&mut self, task: TaskId) {
        self.allocated.remove(&task);
    }
}

impl Worker {
    /// Restores allocations from container labels, for containers of an earlier agent generation or
    /// of unknown tasks.
    pub(super) fn restore_named_resources(
        &mut self,
        task: TaskId,
        containers: &[ObservedContainer],
    ) {
        if !self.tasks.contains_key(&task) {
            self.named_resources.release(task);
        }
        let live = |c: &&ObservedContainer| {
            !matches!(c.state, ContainerState::Exited { .. }) && !c.named_resources.is_empty()
        };
        for container in containers.iter().filter(live) {
            self.named_resources
                .allocated
                .entry(task)
                .or_insert_with(|| generic_resources::parse_names(&container.named_resources));
        }
    }
}

impl TaskMachine {
    /// Returns whether the task's names can be released: no container uses them or is about to. A
    /// task that will restart keeps them.
    pub(super) fn can_release_named_resources(
        &self,
        containers: &BTreeMap<u32, ObservedContainer>,
    ) -> bool {
        let restarts = self.step == Step::Ended
            && self.desired() == DesiredState::Running
            && !self.status.will_not_restart;
        matches!(self.step, Step::Pull | Step::Ended | Step::Removed)
            && !restarts
            && !self.may_be_running_in(containers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{assignment, spec};

    fn task(id: u128, desired: DesiredState, replaces: Option<u128>) -> Task {
        Task {
            replaces: replaces.map(TaskId::from_u128),
            ..assignment(id, desired, spec()).task
        }
    }

    #[test]
    fn name_is_shared_only_with_stop_first_successor() {
        let mut resources = NamedResources {
            advertised: generic_resources::parse_names("gpu=a,gpu=b,gpu=c"),
            ..NamedResources::default()
        };
        let mut allocate = |id, desired, replaces, count| {
            let names = resources.allocate(
                &task(id, desired, replaces),
                &[("gpu".to_owned(), count), ("ssd".to_owned(), 1)].into(),
            );
            names.map(|names| names["gpu"].join(" "))
        };
        assert_eq!(allocate(1, DesiredState::Running, None, 2).unwrap(), "a b");
        assert_eq!(
            allocate(1, DesiredState::Running, None, 2).unwrap(),
            "a b",
            "a repeated call returns the same names"
        );
        assert_eq!(
            allocate(2, DesiredState::Running, Some(1), 2)
                .unwrap_err()
                .to_string(),
            "cannot allocate 2 gpu: only 1 of 3 are free on this node"
        );
        assert_eq!(
            allocate(3, DesiredState::Ready, Some(1), 2).unwrap(),
            "c a",
            "a stop-first successor may reuse its predecessor's names"
        );
        resources.release(TaskId::from_u128(1));
        let after_release = resources.allocate(
            &task(4, DesiredState::Running, None),
            &[("gpu".to_owned(), 1)].into(),
        );
        assert_eq!(after_release.unwrap()["gpu"], ["b"]);
    }
}
