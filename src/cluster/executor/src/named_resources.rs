//! Allocation of named generic resources, such as `gpu=UUID1`, to this node's tasks.
//!
//! The scheduler only counts these resources. The executor chooses the names.
//!
//! Invariant: two tasks that may be running never share a name.
//!
//! A task may be created with its predecessor's names if no others are free. This applies only to a
//! stop-first update, where it starts after the predecessor has stopped. The names are stored in a
//! container label, so that they survive an agent restart.

use super::state_machine::{Step, TaskMachine};
use super::{Executor, TaskContainers, has_exited};
use peer_model::engine::ObservedContainer;
use peer_model::ids::TaskId;
use peer_model::nodes::generic_resources;
use peer_model::nodes::generic_resources::{GenericResources, ResourceNames};
use peer_model::tasks::{DesiredState, Task};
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

        // The desired state `Ready` shows a stop-first update: the task is prepared now, and starts
        // only after its predecessor has stopped.
        let predecessor = match task.desired {
            DesiredState::Ready => task.replaces,
            _ => None,
        };

        let mut allocation = ResourceNames::new();
        for (kind, &count) in requested {
            let Some(advertised) = self.advertised.get(kind) else {
                continue;
            };

            let mut names = self.available_names(kind, advertised, predecessor);
            if (names.len() as u64) < count {
                return Err(AllocationError {
                    kind: kind.clone(),
                    requested: count,
                    free: names.len(),
                    total: advertised.len(),
                });
            }
            names.truncate(count as usize);
            allocation.insert(kind.clone(), names);
        }

        if !allocation.is_empty() {
            self.allocated.insert(task.id, allocation.clone());
        }
        Ok(allocation)
    }

    /// Returns the names of `kind` that a task may get: first the free ones, and then those that
    /// only its `predecessor` has.
    fn available_names(
        &self,
        kind: &str,
        advertised: &[String],
        predecessor: Option<TaskId>,
    ) -> Vec<String> {
        let mut taken: BTreeSet<&String> = BTreeSet::new();
        let mut taken_by_others: BTreeSet<&String> = BTreeSet::new();
        for (task, allocation) in &self.allocated {
            let Some(names) = allocation.get(kind) else {
                continue;
            };
            taken.extend(names);
            if Some(*task) != predecessor {
                taken_by_others.extend(names);
            }
        }

        let free = advertised.iter().filter(|name| !taken.contains(name));
        let reusable = advertised
            .iter()
            .filter(|name| taken.contains(name) && !taken_by_others.contains(name));
        free.chain(reusable).cloned().collect()
    }

    /// Releases the task's names.
    pub fn release(&mut self, task: TaskId) {
        self.allocated.remove(&task);
    }
}

impl Executor {
    /// Restores allocations from container labels, for containers from before an agent restart or
    /// of unknown tasks.
    pub(super) fn restore_named_resources(
        &mut self,
        task: TaskId,
        containers: &[ObservedContainer],
    ) {
        // An unknown task has no state machine that would release its names.
        if !self.tasks.contains_key(&task) {
            self.named_resources.release(task);
        }

        for container in containers {
            if has_exited(container) || container.named_resources.is_empty() {
                continue;
            }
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
    pub(super) fn can_release_named_resources(&self, containers: &TaskContainers) -> bool {
        let needs_names = match self.step {
            // The names are allocated only after the pull, when the container is created.
            Step::Pull | Step::Removed => false,
            Step::Ended => self.desired() == DesiredState::Running && !self.status.will_not_restart,
            _ => true,
        };
        !needs_names && !self.may_be_running_in(containers)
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
