//! The lifecycle of a node that is locked or has `--standby`.
//!
//! Such a node serves its API socket before it runs an agent. On *standby*, it has no cluster, and
//! waits for `docker swarm init` or `join`. A [locked](crate::autolock) node has one, and waits for
//! the unlock key.

use super::overrides::{save_overrides, with_saved_overrides};
use super::{Shutdown, run_until_shutdown, start_member};
use crate::autolock::Unlocked;
use crate::{Agent, AgentConfig, ExitReason, JoinTarget, autolock};
use peer_api::{BootstrapParams, ModeSwitch, SWARM_SUBNET_SIZE, StandbyCommand, StandbyRequest};
use peer_engine::AnyEngine;
use peer_identity::DataDir;
use peer_identity::data_dir::MEMBER;
use peer_io_util::task;
use peer_model::ids::NodeId;
use peer_model::networks::{NetworkSettingsChange, SWARM_POOL};
use peer_transport::JoinError;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// How long `docker swarm join` waits for the other nodes to register this node.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a node that is locked or has `--standby`. The API socket stays bound while the node is
/// unlocked, and while it joins and leaves clusters.
pub(super) async fn run_with_standby(
    config: AgentConfig,
    engine: AnyEngine,
    shutdown: Shutdown<'_>,
) -> anyhow::Result<ExitReason> {
    let stop = CancellationToken::new();
    let (api_socket, mut requests, serving) =
        ModeSwitch::bind(config.api_config(), config.hostname.clone(), stop.clone()).await?;
    api_socket.set_locked(DataDir::open(&config.data_dir)?.is_locked()?);
    let serving = task::spawn(serving);

    let exit_reason = run_memberships(&config, &engine, &api_socket, &mut requests, shutdown).await;

    stop.cancel();
    // Wait for the server to remove its socket file.
    serving.await??;
    exit_reason
}

/// Runs one agent for each cluster that this node is a member of, until the process must exit.
async fn run_memberships(
    config: &AgentConfig,
    engine: &AnyEngine,
    api_socket: &Arc<ModeSwitch>,
    requests: &mut mpsc::Receiver<StandbyRequest>,
    mut shutdown: Shutdown<'_>,
) -> anyhow::Result<ExitReason> {
    loop {
        let agent =
            start_next_agent(config, engine, api_socket, requests, shutdown.as_mut()).await?;
        let Some(agent) = agent else {
            return Ok(ExitReason::Stopped);
        };

        let exit_reason = run_until_shutdown(agent, shutdown.as_mut()).await;
        if exit_reason == ExitReason::Stopped {
            return Ok(exit_reason);
        }

        // The node has left its cluster or was removed.
        let is_erased = !DataDir::open(&config.data_dir)?.is_member();
        anyhow::ensure!(
            is_erased,
            "cannot return to standby: this node's keys and state were not erased"
        );
        // This also completes the request that made the node leave.
        api_socket.set_standby();

        // `--join` ties this node to one cluster, so it does not return to standby.
        if config.join.is_some() || !config.standby {
            return Ok(exit_reason);
        }
    }
}

/// Starts an agent once the node is unlocked and has a cluster. Returns `None` on shutdown.
async fn start_next_agent(
    config: &AgentConfig,
    engine: &AnyEngine,
    api_socket: &Arc<ModeSwitch>,
    requests: &mut mpsc::Receiver<StandbyRequest>,
    shutdown: Shutdown<'_>,
) -> anyhow::Result<Option<Agent>> {
    let dir = DataDir::open(&config.data_dir)?;
    if dir.is_locked()? {
        return unlock_and_start(dir, config, engine, api_socket, requests, shutdown).await;
    }

    if dir.is_member() || config.join.is_some() {
        // Release the directory lock, because the agent acquires it itself.
        drop(dir);
        let config = with_saved_overrides(config)?;
        let agent = start_member(config, engine.clone(), Some(api_socket.clone())).await?;
        return Ok(Some(agent));
    }

    tracing::info!(
        socket = %config.socket.display(),
        "on standby: waiting for docker swarm init or join"
    );
    wait_for_membership(dir, config, engine, api_socket, requests, shutdown).await
}

/// Waits for the unlock key, and starts the agent with it. Returns `None` on shutdown.
async fn unlock_and_start(
    dir: DataDir,
    config: &AgentConfig,
    engine: &AnyEngine,
    api_socket: &Arc<ModeSwitch>,
    requests: &mut mpsc::Receiver<StandbyRequest>,
    shutdown: Shutdown<'_>,
) -> anyhow::Result<Option<Agent>> {
    let source = config.autolock.source.as_ref();
    let unlocked = tokio::select! {
        unlocked = autolock::wait_for_key(&dir, source, requests) => unlocked,
        () = shutdown => None,
    };
    let Some(Unlocked { key, reply }) = unlocked else {
        return Ok(None);
    };

    // Release the directory lock, because the agent acquires it itself.
    drop(dir);
    let mut config = with_saved_overrides(config)?;
    config.autolock.key = Some(key);
    let started = start_member(config, engine.clone(), Some(api_socket.clone())).await;

    if let Some(reply) = reply {
        let result = match &started {
            Ok(agent) => Ok(agent.node),
            Err(error) => Err(anyhow::anyhow!("{error:#}")),
        };
        // The client may have disconnected.
        let _ = reply.send(result);
    }

    discard_queued(requests);
    api_socket.set_locked(false);
    started.map(Some)
}

/// Handles standby requests until an init or join succeeds. Returns `None` on shutdown.
async fn wait_for_membership(
    dir: DataDir,
    config: &AgentConfig,
    engine: &AnyEngine,
    api_socket: &Arc<ModeSwitch>,
    requests: &mut mpsc::Receiver<StandbyRequest>,
    mut shutdown: Shutdown<'_>,
) -> anyhow::Result<Option<Agent>> {
    // The open directory holds its lock. It is `None` only during an init or join.
    let mut dir = Some(dir);
    loop {
        let request = tokio::select! {
            request = requests.recv() => request,
            () = shutdown.as_mut() => None,
        };
        let Some(StandbyRequest { command, reply }) = request else {
            return Ok(None);
        };

        let params = match command {
            StandbyCommand::InitOrJoin(params) => params,
            // A node on standby has no keys to unlock.
            StandbyCommand::Unlock(_) => continue,
            StandbyCommand::Stop => {
                // The reply's type requires a node id. A stop has none, so 0 is a placeholder. Here
                // and below, sending the reply fails only if the client has disconnected.
                let _ = reply.send(Ok(NodeId::from_u128(0)));
                return Ok(None);
            }
        };

        let is_join = params.join.is_some();
        // Release the directory lock, because the agent acquires it itself.
        drop(dir.take());
        let result = tokio::select! {
            result = become_member(params, config, engine, api_socket) => result,
            () = shutdown.as_mut() => return Ok(None),
        };

        match result {
            Ok(agent) => {
                if is_join {
                    // A script's next command may refer to this node through another node.
                    agent.wait_until_registered(REGISTRATION_TIMEOUT).await;
                }
                let _ = reply.send(Ok(agent.node));
                discard_queued(requests);
                return Ok(Some(agent));
            }
            Err(error) => {
                tracing::warn!("still on standby: {error:#}");
                let reopened = DataDir::open(&config.data_dir)?;
                // This file has the overrides that the failed init or join has saved.
                reopened.remove_private(MEMBER)?;
                dir = Some(reopened);
                let _ = reply.send(Err(error));
            }
        }
    }
}

/// Drops the requests that arrived while the agent was starting. Their clients receive an error.
fn discard_queued(requests: &mut mpsc::Receiver<StandbyRequest>) {
    while requests.try_recv().is_ok() {}
}

/// Carries out `docker swarm init` or `join`, and returns the started agent.
async fn become_member(
    params: BootstrapParams,
    config: &AgentConfig,
    engine: &AnyEngine,
    api_socket: &Arc<ModeSwitch>,
) -> anyhow::Result<Agent> {
    DataDir::open(&config.data_dir)?.allow_new_membership()?;
    let mut config = save_overrides(&params, config)?;
    config.autolock.for_new_cluster |= params.autolock;
    // These settings are part of the cluster's state, so they are not saved with the overrides.
    apply_network_params(&mut config, &params);

    let Some((hosts, token)) = params.join else {
        return Agent::start_with_socket(config, engine.clone(), Some(api_socket.clone())).await;
    };

    // Try the next host only if this one is unreachable.
    let mut last_error = None;
    for host in hosts {
        let join = Some(JoinTarget {
            host,
            token: token.clone(),
        });
        let config = AgentConfig {
            join,
            ..config.clone()
        };

        match Agent::start_with_socket(config, engine.clone(), Some(api_socket.clone())).await {
            Ok(agent) => return Ok(agent),
            Err(error) if matches!(error.downcast_ref(), Some(JoinError::Unreachable { .. })) => {
                last_error = Some(error)
            }
            Err(error) => return Err(error),
        }
    }

    Err(last_error.unwrap_or_else(|| JoinError::NoAddress.into()))
}

/// Copies the network settings of `docker swarm init` or `join` into `config`.
fn apply_network_params(config: &mut AgentConfig, params: &BootstrapParams) {
    if params.join.is_none() && config.network.address_pools.is_none() {
        use_swarm_address_pool(&mut config.network, config.listen);
    }

    if let Some(pools) = &params.network.address_pools {
        config.network.address_pools = Some(pools.clone());
    }
    if let Some(length) = params.network.subnet_prefix_len {
        config.network.subnet_prefix_len = Some(length);
    }
}

/// Gives a cluster that `docker swarm init` creates the default addresses of Swarm.
fn use_swarm_address_pool(network: &mut NetworkSettingsChange, listen: SocketAddr) {
    if network.subnet_prefix_len.is_none() {
        network.subnet_prefix_len = Some(SWARM_SUBNET_SIZE);
    }

    // A machine whose own network overlaps Swarm's pool gets peer's defaults.
    if crate::address_pools::suits_preferred_pool(listen.ip()) {
        network.address_pools = Some(vec![SWARM_POOL]);
    }
}
