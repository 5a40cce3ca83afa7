//! The validated template of a service's tasks: resources, restarts and placement.

use super::ContainerSpec;
use crate::nodes::generic_resources::GenericResources;
use std::collections::BTreeMap;
use std::time::Duration;

/// Docker's `TaskTemplate`: what a task runs and where. Changing it replaces the tasks. A change of
/// `placement` alone keeps the tasks whose node is still eligible.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskSpec {
    /// The container to run.
    pub container: ContainerSpec,
    /// Resource limits and reservations.
    pub resources: Resources,
    /// When to restart the container after it exits.
    pub restart: RestartPolicy,
    /// Rules for selecting a node.
    pub placement: Placement,
    /// Logging driver. `None` uses the engine's default.
    pub log_driver: Option<LogDriver>,
    /// Counter that `--force` increases to replace tasks whose spec is otherwise unchanged.
    pub force_update: u64,
}

/// The logging driver of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogDriver {
    /// Driver name. If empty, the engine's default driver is used.
    pub name: String,
    /// Driver options.
    pub options: BTreeMap<String, String>,
}

/// Resource limits and reservations. The engine enforces limits. Reservations only affect
/// scheduling. Zero means none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Resources {
    /// CPU limit in billionths of a CPU.
    pub limit_nano_cpus: u64,
    /// Memory limit in bytes.
    pub limit_memory: u64,
    /// Maximum number of processes.
    pub limit_pids: u64,
    /// Reserved CPU in billionths of a CPU.
    pub reserve_nano_cpus: u64,
    /// Reserved memory in bytes.
    pub reserve_memory: u64,
    /// Reserved generic resources.
    pub reserve_generic: GenericResources,
}

/// Policy for restarting a container that has exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestartPolicy {
    /// Which exits cause a restart.
    pub condition: RestartCondition,
    /// Time to wait before a restart.
    pub delay: Duration,
    /// Maximum number of restarts. 0 means unlimited.
    pub max_attempts: u64,
    /// Only attempts within this period count for `max_attempts`. Zero means that all attempts
    /// count.
    pub window: Duration,
}

impl RestartPolicy {
    /// Returns true if each slot runs only once for a spec. Its task is neither restarted nor
    /// replaced, unless the service is updated.
    pub fn never_restarts(&self) -> bool {
        self.condition == RestartCondition::None
    }
}

/// The exits that cause a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartCondition {
    /// Never restart.
    None,
    /// Restart only after a failure.
    OnFailure,
    /// Restart after every exit.
    Any,
}

/// Rules for selecting the node of a task.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Placement {
    /// Constraints. A node must satisfy all of them.
    pub constraints: Vec<Constraint>,
    /// Node attributes, such as `node.labels.zone`, over whose values the tasks are spread evenly.
    /// The first has the highest priority.
    pub spread: Vec<NodeAttribute>,
    /// Maximum number of replicas on one node. 0 means unlimited.
    pub max_replicas: u64,
    /// Pairs of operating system and architecture that the image supports. An empty list or an
    /// empty string matches any node.
    pub platforms: Vec<(String, String)>,
}

/// A placement constraint such as `node.labels.zone == east`. As in Swarm, the comparison ignores
/// case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Constraint {
    /// The node attribute to compare.
    pub attribute: NodeAttribute,
    /// True for `==`, false for `!=`.
    pub equal: bool,
    /// The value to compare with.
    pub value: String,
}

/// A node attribute that constraints and spread preferences can use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeAttribute {
    /// `node.id`
    Id,
    /// `node.hostname`
    Hostname,
    /// `node.ip`
    Ip,
    /// `node.role`
    Role,
    /// `node.platform.os`
    Os,
    /// `node.platform.arch`
    Arch,
    /// `node.labels.KEY`
    Label(String),
    /// `engine.labels.KEY`
    EngineLabel(String),
    /// Any other name. As in Swarm, no node satisfies a constraint on it.
    Unknown(String),
}
