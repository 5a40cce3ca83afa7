//! The agent: an event loop around the sans-IO core, and the I/O drivers that it controls.
//!
//! The *core* is the agent's state machine, and a *driver* carries out its effects. The glossary in
//! `ARCHITECTURE.md` defines the common terms.
//!
//! The loop owns the core, and all other tasks reach it through channels. The core therefore needs
//! no lock and never awaits while it handles an event.
//!
//! The loop and the transport run on the `cluster_runtime`. Everything else runs on the runtime
//! that starts the agent, so its load cannot delay gossip or the lease.
//!
//! - `run` is the lifecycle of the process, and `options` holds its configuration.
//! - `startup` creates the core and the drivers. `preflight`, `bootstrap`, `data_plane`,
//!   `cluster_network`, `dashboard` and `api_tls` are steps of the startup.
//! - `event_loop` passes events to the core and executes its effects. `inbox` orders the
//!   transport's events for it.
//! - `admission` handles other nodes' requests to join.
//! - `issuer` orders certificates, and `notifier` sends alerts. Both subscribe to their
//!   [work](peer_core::work).
//! - `seed` finds the cluster of a member through `--join`.
//! - `address` follows changes of the machine's address, and `duplicate` handles a copied data
//!   directory.
//! - `autolock` unlocks the node's keys, and keeps them encrypted with the current unlock key.
//! - `disk_space` measures the engine's disk, and removes unused images.
//! - `watchdog` stops at-most-once tasks while the agent is dead or frozen.
//! - `doctor` checks a machine whose agent is not running.
//! - `restore` creates a cluster from a backup.
//! - [`trace`] records the agent's events in a file.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

mod address;
mod address_pools;
mod admission;
mod api_tls;
mod autolock;
mod bootstrap;
mod cluster_network;
mod cluster_runtime;
mod dashboard;
mod data_disk;
mod data_plane;
mod disk_space;
mod doctor;
mod duplicate;
mod event_loop;
mod inbox;
mod issuer;
mod leftovers;
mod notifier;
mod open_files;
mod options;
mod preflight;
mod restore;
mod run;
mod seed;
mod startup;
#[cfg(test)]
mod tests;
pub mod trace;
mod watchdog;

pub use autolock::{AutolockOptions, KeySource};
pub use doctor::check_machine;
pub use options::{
    AUTO, AgentConfig, DashboardChoice, EngineChoice, InterfaceNames, JoinTarget, MeshChoice,
    StartOptions,
};
pub use peer_api::server_tls::CertificateFiles;
pub use peer_mesh::flush_access_log;
pub use preflight::{DataDirBaseline, ping_engine};
pub use restore::Restore;
pub use run::run;
pub use watchdog::run_watchdog;

use crate::cluster_runtime::ClusterRuntime;
use peer_api::ModeSwitch;
use peer_core::io::Request;
use peer_engine::AnyEngine;
use peer_identity::{DataDir, Identity, Token};
use peer_io_util::clock::Clock;
use peer_model::ids::NodeId;
use peer_model::trust::{DEFAULT_TOKEN_LIFETIME, Role};
use peer_operations::agent_handle::AgentHandle;
use peer_transport::Net;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// How often a newly joined node checks whether the other nodes have registered it.
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An agent running in this process. Dropping it aborts its event loop and its transport.
pub struct Agent {
    /// Sends requests and queries to the agent's event loop.
    pub handle: AgentHandle,
    /// This node's id.
    pub node: NodeId,
    /// This node's identity at startup. Later key rotations do not update it.
    pub identity: Arc<Identity>,
    /// The address that was advertised to other nodes at startup.
    pub addr: SocketAddr,
    /// Whether this is the node's first start.
    pub first_start: bool,
    /// Whether this start created a new cluster.
    pub created_cluster: bool,
    /// The dashboard's URL, or `None` if the dashboard is disabled.
    pub dashboard_url: Option<String>,
    net: Net,
    stop: CancellationToken,
    task: JoinHandle<ExitReason>,
    machine_shutdown: tokio::sync::mpsc::Sender<()>,
    _runtime: ClusterRuntime,
}

/// A startup failure that comes with advice for the operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct StartError {
    /// What failed, and why.
    pub reason: String,
    /// What the operator can do about it.
    pub hint: &'static str,
}

impl StartError {
    /// The likely causes of a file in the data directory that cannot be decoded, and the ways out.
    pub const UNREADABLE_DATA_HINT: &str = "\
        the data directory is damaged, or is from a build before 1.0.0-rc.2, which cannot be upgraded\n\
        to keep using it, run the build that wrote it\n\
        otherwise move the directory away, which keeps the volumes, and then run `peer start` to \
        create a cluster, with --join to join one, or with --restore to restore a backup";
}

/// The reason an agent exited. Unless it was stopped, it has erased the node's keys and state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitReason {
    /// The agent was stopped. The node is still a cluster member.
    Stopped,
    /// The node was removed from the cluster through another node.
    Removed,
    /// The node left the cluster: it received the request to remove itself.
    Left,
}

impl Agent {
    /// Starts an agent. On return, its API socket accepts requests and it is announcing itself to
    /// its peers.
    pub async fn start(config: AgentConfig, engine: AnyEngine) -> anyhow::Result<Self> {
        Self::start_with_socket(config, engine, None).await
    }

    /// Like [`Self::start`], but serves the API on an already bound socket, if one is given. That
    /// socket outlives the agent.
    pub async fn start_with_socket(
        config: AgentConfig,
        engine: AnyEngine,
        api_socket: Option<Arc<ModeSwitch>>,
    ) -> anyhow::Result<Self> {
        let clock = Clock::new();
        let dir = DataDir::open(&config.data_dir)?;
        let bootstrap = bootstrap::load_or_create_identity(&dir, &config, clock.now().wall).await?;
        let first_start = bootstrap.first_start;
        let path = dir.path().to_owned();

        let started = startup::start(dir, bootstrap, clock, config, engine, api_socket).await;
        if started.is_err() && first_start {
            // The node has not announced itself yet, so the next attempt can be a clean first
            // start.
            bootstrap::undo(&path);
        }
        started
    }

    /// Stops gracefully: hands over the lease, notifies the peers and leaves the containers
    /// running.
    pub async fn stop(self) -> ExitReason {
        // The request fails only if the agent has already exited.
        let _ = self.handle.request(Request::Stop).await;
        self.wait().await
    }

    /// Like [`Self::stop`], but first moves or stops the node's tasks, because the machine is
    /// shutting down.
    pub async fn stop_with_machine(self) -> ExitReason {
        // Sending fails only if the agent has already exited.
        let _ = self.machine_shutdown.send(()).await;
        self.wait().await
    }

    /// Stops immediately, without notifying peers or handing over the lease. Unlike a real crash,
    /// this closes the connections, so peers detect it slightly sooner.
    pub async fn kill(self) {
        self.task.abort();
        let _ = self.task.await;

        self.stop.cancel();
        self.net.close().await;
    }

    /// Waits until the agent exits.
    pub async fn wait(self) -> ExitReason {
        self.task.await.unwrap_or(ExitReason::Stopped)
    }

    /// Waits until the agent exits, without consuming it. Cancel-safe. Must not be called again
    /// after it has returned.
    pub async fn wait_for_exit(&mut self) -> ExitReason {
        (&mut self.task).await.unwrap_or(ExitReason::Stopped)
    }

    /// Waits until the other nodes have registered this node, for at most `max_wait`.
    pub async fn wait_until_registered(&self, max_wait: Duration) {
        let registered = async {
            loop {
                let query = self
                    .handle
                    .query(|core| core.query().is_description_replicated());
                // The query fails if the agent has exited.
                if !matches!(query.await, Ok(false)) {
                    return;
                }

                // Pause between queries, because each one runs in the agent's event loop.
                tokio::time::sleep(REGISTRATION_POLL_INTERVAL).await;
            }
        };

        // A timeout is not an error: the node has joined anyway.
        let _ = tokio::time::timeout(max_wait, registered).await;
    }

    /// Issues a token for full nodes, which is valid for an hour.
    pub async fn token(&self) -> anyhow::Result<String> {
        let (token, secret) = Token::generate(self.identity.cluster())?;
        let request = Request::CreateToken {
            secret,
            role: Role::Full,
            lifetime: DEFAULT_TOKEN_LIFETIME,
            max_uses: None,
        };

        self.handle.request(request).await?;
        Ok(token.to_string())
    }
}
