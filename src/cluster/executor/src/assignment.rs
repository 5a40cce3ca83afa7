//! The description of a task that the executor must run.
//!
//! An assignment combines the leader's task record with the spec, files and networks that it refers
//! to.

use super::ReadinessPorts;
use peer_model::ids::{PublicId, ServiceId};
use peer_model::secrets::{ResolvedFile, ResolvedNetwork};
use peer_model::spec::{EarlierVolumes, ServiceSpec};
use peer_model::tasks::{Task, TaskStatus};
use std::sync::Arc;

/// A task assigned to this node, with everything needed to run it.
#[derive(Debug, Clone, PartialEq)]
pub struct Assignment {
    /// The task record written by the leader.
    pub task: Task,
    /// The service's id, used in the container's labels and templates.
    pub service_id: PublicId,
    /// The service's name, used in the container's name and labels.
    pub service_name: String,
    /// The spec of the task's revision. `None` until that record has been replicated, and the task
    /// waits until then.
    pub spec: Option<Arc<ServiceSpec>>,
    /// The `X-Registry-Auth` header for pulling the image.
    pub auth: Option<String>,
    /// Whether the service currently has ports or routes that lead to the task through the routing
    /// mesh. The task's own revision may differ.
    pub ingress: bool,
    /// The ports that must accept connections before the task counts as ready.
    pub readiness: ReadinessPorts,
    /// The secrets and configs to provide to the container.
    pub files: Vec<ResolvedFile>,
    /// The networks to attach the container to.
    pub networks: Vec<ResolvedNetwork>,
    /// The node-local volumes that only this replica may use, and that it writes to.
    pub volumes: Vec<String>,
    /// What becomes of the container's anonymous volumes.
    pub anonymous_volumes: AnonymousVolumes,
    /// The data of the service's last task that has run, which may be this one.
    pub earlier_volumes: EarlierVolumes,
    /// For a one-off task that must not share `volumes` with its owner, that service.
    pub volume_owner: Option<ServiceId>,
    /// If set, no image is pulled and no container is created, and the task's status shows this
    /// reason. The spec, `auth` and `files` may then still be encrypted. An existing container is
    /// not affected.
    pub create_blocked: Option<String>,
    /// If set, no container is started, and the task's status shows this reason. A container that
    /// is already running continues.
    pub start_blocked: Option<String>,
    /// The status that this node last stored. It is read only when the task is first assigned after
    /// the agent's start.
    pub stored_status: Option<TaskStatus>,
}

/// The treatment of a task's anonymous volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AnonymousVolumes {
    /// They are deleted with their container.
    Disposable,
    /// They pass from one container to the next.
    Kept {
        /// The paths from the task's status that [`Assignment::start_blocked`] and
        /// [`Assignment::volumes`] already cover. A container with another one does not start.
        known_paths: Vec<String>,
    },
}
