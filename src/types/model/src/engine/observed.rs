//! The containers that an engine reports, and the difference between two of its lists.

use crate::ids::TaskId;
use crate::spec::Protocol;
use crate::time::WallTime;
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The observed state of one of this agent's containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedContainer {
    /// Container name.
    pub name: String,
    /// Container id assigned by the engine.
    pub id: String,
    /// The task that the container belongs to.
    pub task: TaskId,
    /// The attempt that created the container.
    pub attempt: u32,
    /// Lifecycle state.
    pub state: ContainerState,
    /// Id of the main process, if it is known.
    pub pid: Option<i64>,
    /// IP address at which this node can reach the container while it is running.
    pub address: Option<IpAddr>,
    /// Value of the container's [`crate::nodes::generic_resources::RESOURCE_NAMES_LABEL`] label.
    pub named_resources: String,
    /// The container's ports that are bound on the node. Empty if they are not known.
    pub bound_ports: Vec<BoundPort>,
    /// The volume names of the volumes and host directories that the container may write to,
    /// sorted.
    pub written_volumes: Vec<String>,
    /// The paths in the container of its writable anonymous volumes, sorted. This includes those
    /// that [`super::ContainerPlan::name_anonymous_volumes`] has named.
    pub anonymous_volumes: Vec<String>,
    /// The last line of output of an unhealthy container's check, shortened and without the values
    /// of its environment. Empty for any other container.
    pub failed_check: String,
}

/// A port of a container that the engine has bound on the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BoundPort {
    /// Transport protocol.
    pub protocol: Protocol,
    /// The container's port.
    pub target: u16,
    /// The port on the node.
    pub published: u16,
}

/// Lifecycle state of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerState {
    /// Created but not started.
    Created,
    /// The container is running.
    Running {
        /// Result of its health check.
        health: Health,
    },
    /// The container has stopped.
    Exited {
        /// Exit code of the main process.
        code: i64,
        /// The engine's error message, or an empty string.
        error: String,
        /// True if the kernel has killed a process for lack of memory, and `error` describes that.
        is_out_of_memory: bool,
        /// When the container stopped.
        at: WallTime,
        /// True if the engine is known to have sent the process a signal, as for `docker stop`.
        was_signalled: bool,
    },
}

/// Health check state of a running container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// The container has no health check.
    None,
    /// The health check has not succeeded since the container was started or resumed.
    Starting,
    /// The health check succeeds.
    Healthy,
    /// The health check failed too many times in a row.
    Unhealthy,
    /// The container has lost one of its networks, whatever its health check reports.
    Disconnected,
    /// The container is paused, so no health check runs. It need not have one.
    Paused,
}

/// The containers of some tasks. A task without containers has an empty list.
pub type ContainersByTask = BTreeMap<TaskId, Vec<ObservedContainer>>;

/// Groups a list of containers by task.
pub fn group_by_task(containers: impl IntoIterator<Item = ObservedContainer>) -> ContainersByTask {
    let mut groups = ContainersByTask::new();
    for container in containers {
        groups
            .entry(container.task)
            .or_insert_with(|| Vec::with_capacity(1))
            .push(container);
    }
    groups
}

/// The last list that a driver has reported. It converts the next list into an
/// [`super::EngineEvent::Changed`].
#[derive(Debug, Default)]
pub struct LastListing(ContainersByTask);

impl LastListing {
    /// Stores a new list, and returns its difference from the previous one.
    pub fn replace(
        &mut self,
        containers: impl IntoIterator<Item = ObservedContainer>,
    ) -> ContainersByTask {
        let previous = std::mem::replace(&mut self.0, group_by_task(containers));
        let mut previous = previous.into_iter().peekable();
        let mut changes = ContainersByTask::new();

        // Both lists are sorted by task, so one pass over each finds all differences.
        for (task, current) in &self.0 {
            while let Some((gone, _)) = previous.next_if(|(other, _)| other < task) {
                changes.insert(gone, Vec::new());
            }

            let before = previous.next_if(|(other, _)| other == task);
            let is_unchanged = before.is_some_and(|(_, containers)| containers == *current);
            if !is_unchanged {
                changes.insert(*task, current.clone());
            }
        }

        // The remaining tasks sort after the last current one, so they are gone too.
        for (gone, _) in previous {
            changes.insert(gone, Vec::new());
        }

        changes
    }
}
