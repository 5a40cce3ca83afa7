//! Interface between the executor and a container engine: operations and events as plain data.
//!
//! The drivers that execute the operations are in `peer-engine`.
//!
//! The [crate's documentation](crate#terms) defines *executor*, *engine*, *attempt* and *cluster
//! network*.

use crate::ids::{ClusterId, NodeId, ServiceId, TaskId};
use crate::secrets::{ResolvedFile, ResolvedNetwork};
use crate::spec::template::TemplateContext;
use crate::spec::{Mount, MountKind, Protocol, PublishedPort, TaskSpec};
use crate::time::WallTime;
use crate::volumes::names::{anonymous_volume, clean_path, is_anonymous_volume, is_temporary_path};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// Identifies one engine operation. An id is never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(pub u64);

/// Container label that holds the cluster id. The agent recognizes its containers by this label and
/// the four that follow. It never modifies a container that lacks one of them.
pub const LABEL_CLUSTER: &str = "peer.cluster";
/// Container label that holds the node id.
pub const LABEL_NODE: &str = "peer.node";
/// Container label that holds the task id.
pub const LABEL_TASK: &str = "peer.task";
/// Container label that holds the attempt number.
pub const LABEL_ATTEMPT: &str = "peer.attempt";
/// Container label that holds the service id.
pub const LABEL_SERVICE: &str = "peer.service";
/// Label on a local bridge network. It holds the id of the cluster network that the bridge
/// represents.
pub const LABEL_NETWORK: &str = "peer.network";

/// The cluster and node whose containers an agent manages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContainerOwner {
    /// Value of the [`LABEL_CLUSTER`] label.
    pub cluster: ClusterId,
    /// Value of the [`LABEL_NODE`] label.
    pub node: NodeId,
}

/// An operation that the executor requests from the engine.
#[derive(Debug, Clone, PartialEq)]
pub enum EngineOp {
    /// Ensures that the image is present. A local image is sufficient if it is referenced by
    /// digest, or if the registry is unreachable.
    Pull {
        /// Image reference.
        image: String,
        /// The `X-Registry-Auth` header, as the client sent it.
        auth: Option<String>,
    },
    /// Creates the container. Succeeds if this agent already has a container with that name.
    Create(Box<ContainerPlan>),
    /// Starts the container. Succeeds if it is already running.
    Start {
        /// Container name.
        name: String,
    },
    /// Stops the container. Completes when the container is no longer running.
    Stop {
        /// Container name.
        name: String,
        /// Signal to send first. `None` means the image's stop signal, or SIGTERM.
        signal: Option<String>,
        /// How long to wait before sending SIGKILL.
        grace: Duration,
    },
    /// Removes the container and the anonymous volumes that its service does not keep, and kills it
    /// first if necessary. Succeeds if the container does not exist.
    Remove {
        /// Container name.
        name: String,
    },
    /// Waits until the container accepts a TCP connection on one of the ports. Succeeds if it does
    /// so on all of them, and returns [`OpError::PortsClosed`] otherwise.
    Probe {
        /// Container name.
        name: String,
        /// Container ports to connect to.
        ports: BTreeSet<u16>,
        /// How long to wait. Each port is tried at least once.
        timeout: Duration,
    },
    /// Lists all containers of the [`ContainerOwner`] in an [`EngineEvent::Observed`].
    List,
}

/// Everything an engine needs to create a task's container.
#[derive(Debug, Clone, PartialEq)]
pub struct ContainerPlan {
    /// Container name: `service.slot.task`, followed by `.attempt` for a restart. The name is
    /// deterministic, which makes creation idempotent.
    pub name: String,
    /// The task's service.
    pub service: ServiceId,
    /// The task that the container belongs to.
    pub task: TaskId,
    /// Attempt number of the task, starting at 0.
    pub attempt: u32,
    /// Container labels from the spec, plus Swarm's `com.docker.swarm.*` labels and the `peer.*`
    /// labels.
    pub labels: BTreeMap<String, String>,
    /// The task's spec.
    pub spec: Arc<TaskSpec>,
    /// Hostname with templates expanded. With `None`, the engine chooses it.
    pub hostname: Option<String>,
    /// Environment as `KEY=value` entries, with templates expanded.
    pub env: Vec<String>,
    /// Whether standard input closes when the first attached client ends its input.
    pub stdin_once: bool,
    /// Whether [`ContainerPlan::name_anonymous_volumes`] has an effect.
    pub keeps_anonymous_volumes: bool,
    /// Host-mode ports to bind on this node.
    pub host_ports: Vec<PublishedPort>,
    /// Secret and config files, with their content.
    pub files: Vec<ResolvedFile>,
    /// Networks to attach. If empty, the container uses the engine's default network.
    pub networks: Vec<ResolvedNetwork>,
    /// Hostnames on the container's overlays that the engine's resolver must leave to the router.
    /// The engine would answer with any local container, whatever its stack.
    pub hidden_hostnames: BTreeSet<String>,
    /// Values for expanding the templates in `files`.
    pub context: TemplateContext,
}

impl ContainerPlan {
    /// Returns the volume names of the volumes and host directories that the container may write
    /// to, sorted.
    pub fn written_volumes(&self) -> Vec<String> {
        let mounts = self.spec.container.mounts.iter();
        let names: BTreeSet<String> = mounts
            .filter(|mount| !mount.read_only)
            .filter_map(Mount::volume_name)
            .collect();
        names.into_iter().collect()
    }

    /// Gives the anonymous volumes their lasting names, if the service keeps them. `image_volumes`
    /// are the paths that the image declares as volumes.
    pub fn name_anonymous_volumes(&mut self, image_volumes: &[String]) {
        if !self.keeps_anonymous_volumes {
            return;
        }
        let mounts = &mut Arc::make_mut(&mut self.spec).container.mounts;

        for path in image_volumes {
            let is_covered = mounts.iter().any(|mount| mount.is_at(path));
            if !is_covered && !is_temporary_path(path) {
                mounts.push(Mount {
                    kind: MountKind::Volume,
                    source: None,
                    target: clean_path(path),
                    read_only: false,
                    options: BTreeMap::new(),
                });
            }
        }

        for mount in mounts {
            if mount.is_anonymous_data() {
                mount.source = Some(anonymous_volume(&self.context.service_name, &mount.target));
            }
        }
    }

    /// Returns [`ObservedContainer::anonymous_volumes`] for an engine that has only the plan.
    pub fn anonymous_volumes(&self) -> Vec<String> {
        let mounts = self.spec.container.mounts.iter();
        let paths: BTreeSet<String> = mounts
            .filter(|mount| mount.kind == MountKind::Volume && !mount.read_only)
            .filter(|mount| mount.source.as_deref().is_none_or(is_anonymous_volume))
            .map(|mount| clean_path(&mount.target))
            .collect();
        paths.into_iter().collect()
    }
}

/// Failure of an engine operation, with the engine's message shortened for storage.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpError {
    /// The engine rejected the operation, for example because of a missing image, a port in use or
    /// an invalid mount. An immediate retry will fail again.
    #[error("{0}")]
    Refused(String),
    /// Other containers hold something that the operation needs. They may be stopping, so a retry
    /// may succeed.
    #[error("{0}")]
    Busy(String),
    /// The engine did not respond, or the connection broke. The outcome is unknown, so the executor
    /// must list the containers before its next step.
    #[error("engine unreachable: {0}")]
    Unreachable(String),
    /// The operation exceeded its timeout.
    #[error("timed out: {0}")]
    TimedOut(String),
    /// These ports of a probe accepted no connection. The probe's other ports are open.
    #[error("closed ports: {0:?}")]
    PortsClosed(BTreeSet<u16>),
}

/// An event that the engine driver reports to the executor.
#[derive(Debug, Clone, PartialEq)]
pub enum EngineEvent {
    /// An operation has finished.
    Done {
        /// The operation.
        op: OpId,
        /// Its outcome.
        result: Result<(), OpError>,
    },
    /// A pull has made progress.
    Progress {
        /// The operation.
        op: OpId,
        /// The text for the task's status.
        message: String,
    },
    /// The current state of all of this agent's containers. This list is authoritative. Docker's
    /// own events are only hints that it has changed.
    Observed(Vec<ObservedContainer>),
    /// A list like `Observed`, given as its difference from the previous list. It has the current
    /// containers of each task whose containers have changed, and may be empty.
    Changed(ContainersByTask),
    /// The main process of a listed container has exited. The driver learns this from the kernel,
    /// so it does not depend on the engine. A later list has the exit code.
    ProcessExited {
        /// The container's task.
        task: TaskId,
        /// The id of the process.
        pid: i64,
    },
    /// The engine has become reachable, and an `Observed` event follows. The event is repeated,
    /// without `Observed`, if a reload of the engine's configuration changes `live-restore`.
    Reachable(EngineInfo),
    /// The engine has become unreachable, for the given reason.
    Unreachable(String),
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
/// [`EngineEvent::Changed`].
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

/// Information that the engine reports about itself and its host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EngineInfo {
    /// Engine version.
    pub version: String,
    /// Operating system, such as "linux".
    pub os: String,
    /// CPU architecture in Swarm's spelling, such as "x86_64" or "aarch64".
    pub arch: String,
    /// CPU capacity in billionths of a CPU.
    pub nano_cpus: u64,
    /// Total memory in bytes.
    pub memory_bytes: u64,
    /// True if containers keep running while the engine restarts.
    pub has_live_restore: bool,
    /// Engine labels.
    pub labels: BTreeMap<String, String>,
}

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
    /// The volume names of the volumes and host directories that the container may write to, sorted.
    pub written_volumes: Vec<String>,
    /// The paths in the container of its writable anonymous volumes, sorted. This includes those
    /// that [`ContainerPlan::name_anonymous_volumes`] has named.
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
        /// When the container stopped.
        at: WallTime,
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
