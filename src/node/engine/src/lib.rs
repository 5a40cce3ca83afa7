//! Container engine drivers, behind the [`Engine`] trait.
//!
//! - [`docker`] drives a Docker Engine over its Unix socket.
//! - [`demo`] simulates an engine in this process.
//! - `runner` executes the core's operations and reports the results as events.
//! - `watch` keeps the core's view of the containers current. Lists are authoritative, and change
//!   notifications only trigger a new list.
//! - `readiness` probes the port of a container that has no health check.
//! - `connect` opens a connection to a port of a task.
//! - [`logs`] defines requests for container logs and their lines.
//! - [`usage`] reads the CPU time and memory of a container.
//! - [`images`] defines how images are copied between engines.
//! - [`volumes`] lists named volumes and copies their content.
//!
//! This code is independent of services, slots and policies. It never modifies a container that
//! lacks any of the owner's labels, except for the helper containers that it creates for volumes.
//!
//! # Terms
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms.
//!
//! - **Engine**: the program that runs containers. A **driver** implements [`Engine`] for one kind
//!   of engine.
//! - **Core**: the agent's sans-IO state machine, which requests **operations** such as pull,
//!   create, start and stop.
//! - **Owner**: the cluster and node that a container belongs to. The container's **ownership
//!   labels** record the owner, the task and the attempt.
//! - **Attempt**: the number of one of a task's successive containers, starting at 0.
//! - **Plan**: the core's description of a container to create.
//! - **List**: one query for all containers of an owner, or the result of that query.
//! - **Change notification**: a signal from the driver that a container may have changed. The
//!   notification contains no details.
//! - **Probe**: repeated TCP connection attempts to a container's ports. A **ping** checks the
//!   engine itself.
//! - **Bridge**: the engine's network that implements a cluster network on this node.
//! - **Standalone** container: one that belongs to no task.
//! - **Refused**: the engine responded with an error. In contrast, an **unreachable** engine did
//!   not respond, so the outcome of the operation is unknown.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

mod connect;
pub mod demo;
pub mod docker;
pub mod images;
pub mod logs;
mod processes;
mod readiness;
mod runner;
#[cfg(test)]
mod runner_tests;
pub mod usage;
pub mod volumes;
mod watch;

pub use connect::TaskPortError;
pub use demo::DemoEngine;
pub use docker::DockerEngine;
pub use docker::networks::Bridges;
pub use runner::{EngineHandle, spawn};

use crate::logs::{LogItem, LogRequest};
use futures_util::stream::BoxStream;
use peer_model::engine::{
    ContainerOwner, EngineInfo, EngineOp, LABEL_ATTEMPT, LABEL_CLUSTER, LABEL_NODE, LABEL_TASK,
    ObservedContainer, OpError,
};
use peer_model::ids::TaskId;
use peer_model::limits::MAX_ERROR_CHARS;
use std::future::Future;
use std::path::Path;
use tokio::sync::mpsc;

/// Notifications that the owner's containers may have changed. The stream ends or yields an error
/// when the engine's event stream breaks.
pub type ChangeStream = BoxStream<'static, Result<(), OpError>>;

/// The value of the engine's `live-restore` setting after each reload of its configuration.
pub type LiveRestoreStream = BoxStream<'static, bool>;

/// A container engine. The caller is responsible for timeouts. All calls are cancel-safe.
pub trait Engine: Send + Sync + 'static {
    /// Checks that the engine responds. Must be cheap.
    fn ping(&self) -> impl Future<Output = Result<(), OpError>> + Send;

    /// Returns the engine's version, platform, resources and labels.
    fn info(&self) -> impl Future<Output = Result<EngineInfo, OpError>> + Send;

    /// Executes an operation. For `List`, use [`Engine::list`] instead.
    fn execute(
        &self,
        owner: ContainerOwner,
        op: EngineOp,
    ) -> impl Future<Output = Result<(), OpError>> + Send;

    /// Lists the owner's containers. The result reflects every operation that completed before this
    /// call.
    fn list(
        &self,
        owner: ContainerOwner,
    ) -> impl Future<Output = Result<Vec<ObservedContainer>, OpError>> + Send;

    /// Subscribes to changes from this call onwards, even if the stream is first polled later.
    fn changes(&self, owner: ContainerOwner) -> ChangeStream;

    /// Subscribes to reloads of the configuration. The stream ends when the engine stops.
    fn live_restore_changes(&self) -> LiveRestoreStream {
        Box::pin(futures_util::stream::empty::<bool>())
    }

    /// Describes the progress of a running pull of `image`, if the driver reports any.
    fn pull_progress(&self, _image: &str) -> Option<String> {
        None
    }
}

/// The engine selected by `--engine`.
#[derive(Clone)]
pub enum AnyEngine {
    /// A Docker Engine.
    Docker(DockerEngine),
    /// The built-in engine.
    Demo(DemoEngine),
}

/// The error for a value that [`AnyEngine::parse`] does not accept.
#[derive(Debug, thiserror::Error)]
#[error("invalid engine {0:?}: expected unix:///path/to/docker.sock or demo")]
pub struct InvalidEngine(String);

impl AnyEngine {
    /// Parses `demo`, `unix:///path/to/docker.sock` or an absolute path. The socket does not have
    /// to exist yet.
    pub fn parse(text: &str, hostname: &str) -> Result<Self, InvalidEngine> {
        if text == "demo" {
            return Ok(Self::Demo(DemoEngine::new().on_host(hostname)));
        }

        let path = text.strip_prefix("unix://").unwrap_or(text);
        if !Path::new(path).is_absolute() {
            return Err(InvalidEngine(text.to_owned()));
        }
        Ok(Self::Docker(DockerEngine::new(path)))
    }

    /// Returns the handle for managing networks, or `None` if the engine has no networks.
    pub fn bridges(&self, owner: ContainerOwner) -> Option<Bridges> {
        match self {
            Self::Docker(engine) => Some(Bridges::new(engine.clone(), owner)),
            Self::Demo(_) => None,
        }
    }

    /// Returns the counters of the container `id`, whose main process is `pid`. Blocks while it
    /// reads them. The built-in engine simulates them.
    pub fn container_usage(&self, id: &str, pid: i64) -> usage::ContainerUsage {
        match self {
            Self::Docker(_) => usage::read(Path::new("/"), id, pid),
            Self::Demo(engine) => engine.container_usage(id),
        }
    }

    /// Like [`Self::container_usage`], but sends a request to the engine. That costs more, and also
    /// works if the engine has another pid namespace.
    pub async fn request_usage(&self, id: &str) -> usage::ContainerUsage {
        match self {
            Self::Docker(engine) => engine.request_usage(id).await.unwrap_or_default(),
            Self::Demo(engine) => engine.container_usage(id),
        }
    }

    /// Yields the id of the container each time that the kernel kills a process in one of `owner`
    /// for lack of memory. It ends when the engine fails.
    pub fn memory_kills(&self, owner: ContainerOwner) -> BoxStream<'static, String> {
        match self {
            Self::Docker(engine) => engine.memory_kills(owner),
            Self::Demo(_) => Box::pin(futures_util::stream::pending()),
        }
    }

    /// Sends the container's log lines that match `query` to `out`. In follow mode, continues until
    /// the log ends.
    pub async fn container_logs(
        &self,
        owner: ContainerOwner,
        container: &ObservedContainer,
        query: &LogRequest,
        out: &mpsc::Sender<LogItem>,
    ) -> Result<(), OpError> {
        match self {
            Self::Docker(engine) => engine.container_logs(container, query, out).await,
            Self::Demo(engine) => engine.container_logs(owner, container, query, out).await,
        }
    }
}

impl Engine for AnyEngine {
    async fn ping(&self) -> Result<(), OpError> {
        match self {
            Self::Docker(engine) => engine.ping().await,
            Self::Demo(engine) => engine.ping().await,
        }
    }

    async fn info(&self) -> Result<EngineInfo, OpError> {
        match self {
            Self::Docker(engine) => engine.info().await,
            Self::Demo(engine) => engine.info().await,
        }
    }

    async fn execute(&self, owner: ContainerOwner, op: EngineOp) -> Result<(), OpError> {
        match self {
            Self::Docker(engine) => engine.execute(owner, op).await,
            Self::Demo(engine) => engine.execute(owner, op).await,
        }
    }

    async fn list(&self, owner: ContainerOwner) -> Result<Vec<ObservedContainer>, OpError> {
        match self {
            Self::Docker(engine) => engine.list(owner).await,
            Self::Demo(engine) => engine.list(owner).await,
        }
    }

    fn changes(&self, owner: ContainerOwner) -> ChangeStream {
        match self {
            Self::Docker(engine) => engine.changes(owner),
            Self::Demo(engine) => engine.changes(owner),
        }
    }

    fn live_restore_changes(&self) -> LiveRestoreStream {
        match self {
            Self::Docker(engine) => engine.live_restore_changes(),
            Self::Demo(engine) => engine.live_restore_changes(),
        }
    }

    fn pull_progress(&self, image: &str) -> Option<String> {
        match self {
            Self::Docker(engine) => engine.pull_progress(image),
            Self::Demo(engine) => engine.pull_progress(image),
        }
    }
}

/// Returns the task id and attempt from a container's labels, if the container belongs to `owner`.
fn owned_task<'a>(
    owner: ContainerOwner,
    label: impl Fn(&str) -> Option<&'a str>,
) -> Option<(TaskId, u32)> {
    let is_owned = label(LABEL_CLUSTER) == Some(&owner.cluster.to_string())
        && label(LABEL_NODE) == Some(&owner.node.to_string());
    if !is_owned {
        return None;
    }

    let task = label(LABEL_TASK)?.parse().ok()?;
    let attempt = label(LABEL_ATTEMPT)?.parse().ok()?;
    Some((task, attempt))
}

/// Builds a refusal whose message is short enough to store in a task status.
fn refused(message: impl ToString) -> OpError {
    OpError::Refused(truncate_message(&message.to_string()))
}

/// Omits the middle of a long message. The engine puts the cause at the end.
fn truncate_message(message: &str) -> String {
    const GAP: &str = " ... ";

    let message = message.trim();
    let length = message.chars().count();
    if length <= MAX_ERROR_CHARS {
        return message.to_owned();
    }

    let start_chars = MAX_ERROR_CHARS / 2;
    let end_chars = MAX_ERROR_CHARS - start_chars - GAP.len();
    let start: String = message.chars().take(start_chars).collect();
    let end: String = message.chars().skip(length - end_chars).collect();
    format!("{start}{GAP}{end}")
}

fn not_owned_error(name: &str) -> OpError {
    refused(format!(
        "container {name:?} does not belong to this node: its ownership labels are missing or \
         different"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::{ClusterId, NodeId};
    use std::collections::BTreeMap;

    #[test]
    fn long_message_keeps_its_start_and_its_cause() {
        let short = truncate_message(&format!("symlink {}: too long", "ä".repeat(5_000)));

        assert_eq!(short.chars().count(), MAX_ERROR_CHARS);
        assert!(short.starts_with("symlink ä") && short.ends_with("ä: too long"));
    }

    #[test]
    fn engine_flag_accepts_demo_and_unix_socket() {
        assert!(matches!(
            AnyEngine::parse("demo", "a"),
            Ok(AnyEngine::Demo(_))
        ));
        assert!(matches!(
            AnyEngine::parse("unix:///run/docker.sock", "a"),
            Ok(AnyEngine::Docker(_))
        ));
        assert!(matches!(
            AnyEngine::parse("/run/docker.sock", "a"),
            Ok(AnyEngine::Docker(_))
        ));
        assert!(AnyEngine::parse("tcp://1.2.3.4:2375", "a").is_err());
        assert!(AnyEngine::parse("", "a").is_err());
    }

    #[test]
    fn ownership_requires_all_labels() {
        let owner = ContainerOwner {
            cluster: ClusterId::from_u128(1),
            node: NodeId::from_u128(2),
        };
        let labels: BTreeMap<&str, String> = BTreeMap::from([
            (LABEL_CLUSTER, owner.cluster.to_string()),
            (LABEL_NODE, owner.node.to_string()),
            (LABEL_TASK, TaskId::from_u128(3).to_string()),
            (LABEL_ATTEMPT, "4".to_owned()),
        ]);
        assert_eq!(
            owned_task(owner, |k| labels.get(k).map(String::as_str)),
            Some((TaskId::from_u128(3), 4))
        );
        for missing in labels.keys() {
            let remaining = |k: &str| labels.get(k).filter(|_| k != *missing).map(String::as_str);
            assert_eq!(owned_task(owner, remaining), None, "without {missing}");
        }
        let other = ContainerOwner {
            node: NodeId::from_u128(9),
            ..owner
        };
        assert_eq!(
            owned_task(other, |k| labels.get(k).map(String::as_str)),
            None
        );
    }
}
