//! Lifecycle of the agent process. With `--standby`, it alternates between standby and membership.
//!
//! The identity file alone determines whether the node is a member. It is written last on init or
//! join, and removed first on leave. After a crash during any of these, the node is either on
//! standby or a full member.
//!
//! A locked node serves its socket in the same way as a node on standby, until it is unlocked.

use super::autolock::{self, Unlocked};
use super::options::{check_address_family, follow_port};
use super::{Agent, AgentConfig, EngineChoice, ExitReason, JoinTarget};
use anyhow::Context;
use futures_util::future::BoxFuture;
use peer_api::{BootstrapParams, ModeSwitch, SWARM_SUBNET_SIZE, StandbyCommand, StandbyRequest};
use peer_engine::AnyEngine;
use peer_identity::DataDir;
use peer_identity::data_dir::MEMBER;
use peer_io_util::task;
use peer_model::ids::NodeId;
use peer_model::networks::{NetworkSettingsChange, SWARM_POOL};
use peer_model::nodes::Availability;
use peer_transport::JoinError;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use std::io::{IsTerminal, Write};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// How long `docker swarm join` waits for the other nodes to register this node.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long systemd may take to report whether the machine is shutting down.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(10);

/// A future that completes when the process should shut down.
type Shutdown<'a> = Pin<&'a mut (dyn Future<Output = ()> + Send)>;

/// Runs an agent until it is stopped or its node is removed from the cluster.
///
/// SIGTERM, Ctrl-C and `shutdown` stop it gracefully. With `--standby`, a removed node returns to
/// standby.
// The boxed futures make this function non-generic. The agent's code is then compiled once, in this
// crate, and not again in each caller.
#[inline(never)]
pub fn run(
    config: AgentConfig,
    shutdown: BoxFuture<'static, ()>,
) -> BoxFuture<'static, anyhow::Result<ExitReason>> {
    Box::pin(run_process(config, shutdown))
}

async fn run_process(
    config: AgentConfig,
    shutdown: BoxFuture<'static, ()>,
) -> anyhow::Result<ExitReason> {
    raise_descriptor_limit();
    keep_memory_private();

    let engine = match &config.engine {
        EngineChoice::Docker(socket) => {
            AnyEngine::parse(&socket.display().to_string(), &config.hostname)?
        }
        EngineChoice::Demo => AnyEngine::parse("demo", &config.hostname)?,
    };

    let mut term = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let shutdown = async move {
        tokio::select! {
            () = shutdown => {}
            _ = term.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    let mut shutdown = pin!(shutdown);

    autolock::check_source(&config)?;
    if !config.standby && !DataDir::open(&config.data_dir)?.is_locked()? {
        let agent = start_member(with_saved_overrides(&config)?, engine, None).await?;
        return Ok(run_until_shutdown(agent, shutdown.as_mut()).await);
    }

    run_with_standby(config, engine, shutdown.as_mut()).await
}

/// Starts the agent, and prints the next steps after a first start.
async fn start_member(
    config: AgentConfig,
    engine: AnyEngine,
    api_socket: Option<Arc<ModeSwitch>>,
) -> anyhow::Result<Agent> {
    let socket = config.socket.clone();
    let host = config.join.as_ref().map(|join| join.host.clone());

    let agent = Agent::start_with_socket(config, engine, api_socket)
        .await
        .map_err(|error| match host {
            Some(host) if error.is::<JoinError>() => error.context(format!("--join {host}")),
            _ => error,
        })?;
    tracing::info!(
        node = %agent.node,
        addr = %agent.addr,
        socket = %socket.display(),
        "this node is up"
    );

    let message = welcome_message(&agent).await? + &autolock_message(&agent).await?;
    // A closed stdout must not stop the agent.
    let _ = std::io::stdout().write_all(message.as_bytes());
    Ok(agent)
}

/// Returns the instructions for a new cluster with autolock, or an empty string.
async fn autolock_message(agent: &Agent) -> anyhow::Result<String> {
    if !agent.created_cluster {
        return Ok(String::new());
    }
    let autolock = agent.handle.query(|core| core.query().autolock()).await?;
    let Some(key) = autolock.key() else {
        return Ok(String::new());
    };

    let advice = "Store it outside the cluster. Without it, a restarted node cannot start.";
    if !std::io::stdout().is_terminal() {
        // Redirected output may end up in a log, so it must not contain the key.
        return Ok(format!(
            "Autolock is on. Get the unlock key now with: peer unlock-key\n{advice}\n"
        ));
    }
    Ok(format!(
        "Autolock is on. The unlock key is:\n\n    {}\n\n{advice}\n",
        key.to_text()
    ))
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

/// Drops the requests that arrived while the agent was starting. Their clients receive an error.
fn discard_queued(requests: &mut mpsc::Receiver<StandbyRequest>) {
    while requests.try_recv().is_ok() {}
}

/// Returns the next steps to print after a first start, or an empty string.
async fn welcome_message(agent: &Agent) -> anyhow::Result<String> {
    if !agent.first_start {
        return Ok(String::new());
    }
    if !agent.created_cluster {
        return Ok(
            "This node has joined the cluster. See its nodes with: peer node ls\n".to_owned(),
        );
    }

    let addr = agent.addr;
    if !std::io::stdout().is_terminal() {
        // Redirected output may end up in a log, so it must not contain the token.
        return Ok(format!(
            "A new cluster of one node, {addr}, is up.\n\
             To add a node, get the join command with: peer token\n\
             To see the cluster: peer dashboard\n"
        ));
    }

    let token = agent.token().await?;
    let dashboard_hint = match &agent.dashboard_url {
        Some(link) => format!("To see the cluster, open:\n\n    {link}\n\n"),
        None => String::new(),
    };
    Ok(format!(
        "A new cluster of one node, {addr}, is up.\n\n\
         To add a node within the next hour, run on it:\n\n    \
         peer start --join {addr} --token {token}\n\n\
         {dashboard_hint}"
    ))
}

/// Raises the open file limit to its maximum. Each proxied connection uses two descriptors, and the
/// usual default is 1,024.
fn raise_descriptor_limit() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: maximum,
        maximum,
    };

    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::debug!(%error, "cannot raise the open file limit");
    }
}

/// Disables core dumps and non-root access to this process's memory, which holds the node's keys
/// and plaintext secrets.
fn keep_memory_private() {
    #[cfg(target_os = "linux")]
    if let Err(error) =
        rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)
    {
        tracing::warn!(%error, "cannot disable core dumps");
    }

    let zero = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    if let Err(error) = setrlimit(Resource::Core, zero) {
        tracing::warn!(%error, "cannot disable core dumps");
    }
}

async fn run_until_shutdown(mut agent: Agent, shutdown: Shutdown<'_>) -> ExitReason {
    tokio::select! {
        exit_reason = agent.wait_for_exit() => return exit_reason,
        () = shutdown => {}
    }

    if is_machine_shutting_down().await {
        agent.stop_with_machine().await
    } else {
        agent.stop().await
    }
}

/// Returns true if systemd is shutting the machine down, or rebooting it.
async fn is_machine_shutting_down() -> bool {
    if !std::path::Path::new("/run/systemd/system").exists() {
        return false;
    }

    match query_system_shutdown().await {
        Ok(is_shutting_down) => is_shutting_down,
        Err(error) => {
            tracing::warn!(
                "cannot check whether the machine is shutting down, so its tasks are neither \
                 moved nor stopped: {error:#}"
            );
            false
        }
    }
}

async fn query_system_shutdown() -> anyhow::Result<bool> {
    let command = tokio::process::Command::new("systemctl")
        .arg("is-system-running")
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(SYSTEMCTL_TIMEOUT, command)
        .await
        .context("systemctl did not respond")?
        .context("cannot run systemctl")?;

    is_stopping_state(&output.stdout).with_context(|| {
        let error = String::from_utf8_lossy(&output.stderr);
        format!("systemctl reported no state: {}", error.trim())
    })
}

/// Interprets the output of `systemctl is-system-running`. Returns `None` if the command has
/// failed. Its exit status does not show that, because it is zero only for the state `running`.
fn is_stopping_state(output: &[u8]) -> Option<bool> {
    match output.trim_ascii() {
        b"" | b"unknown" | b"offline" => None,
        state => Some(state == b"stopping"),
    }
}

/// Runs a node that is locked or has `--standby`. The API socket stays bound while the node is
/// unlocked, and while it joins and leaves clusters.
async fn run_with_standby(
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
                // There is no node id to return. Here and below, sending the reply fails only if
                // the client has disconnected.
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
                reopened.remove_private(MEMBER)?;
                dir = Some(reopened);
                let _ = reply.send(Err(error));
            }
        }
    }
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
    if params.join.is_none() && config.network.address_pools.is_none() {
        use_swarm_address_pool(&mut config.network, config.listen);
    }
    if let Some(pools) = params.network.address_pools {
        config.network.address_pools = Some(pools);
    }
    if let Some(length) = params.network.subnet_prefix_len {
        config.network.subnet_prefix_len = Some(length);
    }

    let Some((hosts, token)) = params.join else {
        return Agent::start_with_socket(config, engine.clone(), Some(api_socket.clone())).await;
    };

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

/// Gives a cluster that `docker swarm init` creates the default addresses of Swarm.
fn use_swarm_address_pool(network: &mut NetworkSettingsChange, listen: SocketAddr) {
    if network.subnet_prefix_len.is_none() {
        network.subnet_prefix_len = Some(SWARM_SUBNET_SIZE);
    }

    // A machine whose own network overlaps Swarm's pool gets peer's defaults.
    if super::address_pools::suits_preferred_pool(listen.ip()) {
        network.address_pools = Some(vec![SWARM_POOL]);
    }
}

/// Settings from `docker swarm init` or `join` that override the agent's options. They are saved
/// before the identity, and are ignored without it.
#[derive(Debug, Serialize, Deserialize)]
struct MemberOverrides {
    version: u32,
    listen: Option<SocketAddr>,
    advertise: Option<SocketAddr>,
    availability: Option<Availability>,
}

const MEMBER_VERSION: u32 = 1;

/// Saves the overrides in `params`, and returns `config` with them applied.
fn save_overrides(params: &BootstrapParams, config: &AgentConfig) -> anyhow::Result<AgentConfig> {
    let port = params.listen.unwrap_or(config.listen).port();
    let overrides = MemberOverrides {
        version: MEMBER_VERSION,
        listen: params.listen,
        advertise: params
            .advertise
            .map(|(ip, explicit_port)| SocketAddr::new(ip, explicit_port.unwrap_or(port))),
        availability: params.availability,
    };

    let config = overrides.apply_to(config.clone());
    check_address_family(&config)?;

    DataDir::open(&config.data_dir)?
        .write_private(MEMBER, &serde_json::to_vec_pretty(&overrides)?)?;
    Ok(config)
}

impl MemberOverrides {
    fn apply_to(&self, config: AgentConfig) -> AgentConfig {
        AgentConfig {
            listen: self.listen.unwrap_or(config.listen),
            advertise: self.advertise.or(config.advertise),
            availability: self.availability.or(config.availability),
            ..config
        }
    }
}

/// Drops the saved overrides that new flags replace. `old_listen` is the previous `--listen-addr`.
pub(super) fn replace_overrides(
    dir: &DataDir,
    old_listen: SocketAddr,
    new_listen: Option<SocketAddr>,
    has_new_advertise: bool,
) -> anyhow::Result<()> {
    if new_listen.is_none() && !has_new_advertise {
        return Ok(());
    }

    // `with_saved_overrides` reports a file that cannot be used.
    let bytes = dir.read_private(MEMBER)?.unwrap_or_default();
    let parsed = serde_json::from_slice::<MemberOverrides>(&bytes).ok();
    let Some(mut overrides) = parsed.filter(|saved| saved.version == MEMBER_VERSION) else {
        return Ok(());
    };

    if has_new_advertise {
        overrides.advertise = None;
    }
    if let Some(listen) = new_listen {
        let old_port = overrides.listen.take().unwrap_or(old_listen).port();
        if let Some(advertise) = &mut overrides.advertise {
            follow_port(advertise, old_port, listen.port());
        }
    }

    Ok(dir.write_private(MEMBER, &serde_json::to_vec_pretty(&overrides)?)?)
}

/// Returns `config` with the saved init or join overrides applied.
fn with_saved_overrides(config: &AgentConfig) -> anyhow::Result<AgentConfig> {
    let dir = DataDir::open(&config.data_dir)?;
    if !dir.is_member() {
        // The overrides are left over from an init or join that did not complete.
        dir.remove_private(MEMBER)?;
        return Ok(config.clone());
    }
    let Some(bytes) = dir.read_private(MEMBER)? else {
        return Ok(config.clone());
    };

    let error_context = || {
        format!(
            "cannot use {}; it was not modified",
            dir.path().join(MEMBER).display()
        )
    };
    let overrides: MemberOverrides = serde_json::from_slice(&bytes).with_context(error_context)?;
    if overrides.version != MEMBER_VERSION {
        let age = if overrides.version > MEMBER_VERSION {
            "newer"
        } else {
            "older"
        };
        return Err(anyhow::anyhow!(
            "its version {} is {age} than the version this build supports",
            overrides.version
        )
        .context(error_context()));
    }

    let applied = overrides.apply_to(config.clone());
    if applied.listen != config.listen || applied.advertise != config.advertise {
        tracing::info!(
            listen = %applied.listen,
            advertise = applied.advertise.map(|addr| addr.to_string()),
            "keeping the addresses of `docker swarm init` or `join`; to change them, pass a new \
             --listen-addr or --advertise-addr, or delete {}",
            dir.path().join(MEMBER).display()
        );
    }
    Ok(applied)
}

#[cfg(test)]
mod tests {
    use super::is_stopping_state;

    #[test]
    fn failure_of_systemctl_differs_from_a_running_system() {
        assert_eq!(is_stopping_state(b"stopping\n"), Some(true));
        assert_eq!(is_stopping_state(b"degraded\n"), Some(false));
        assert_eq!(is_stopping_state(b"unknown\n"), None);
        assert_eq!(is_stopping_state(b""), None);
    }
}
