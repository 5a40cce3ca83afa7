//! Interface between the executor and a container engine: operations and events as plain data.
//!
//! The *executor* is the state machine that decides how to run a node's tasks. The drivers that
//! execute its operations on an engine, such as Docker, are in `peer-engine`.

mod observed;
mod plan;

pub use observed::{
    BoundPort, ContainerState, ContainersByTask, Health, LastListing, ObservedContainer,
    group_by_task,
};
pub use plan::ContainerPlan;

use crate::ids::{ClusterId, NodeId, TaskId};
use std::collections::{BTreeMap, BTreeSet};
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
    /// Starts the container. Succeeds without an effect if it is running or has exited, because an
    /// earlier start may have taken effect since the last list. A job would otherwise run twice.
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
