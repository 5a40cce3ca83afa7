//! Lifecycle of the agent process. With `--standby`, it alternates between standby and membership.
//!
//! The identity file alone determines whether the node is a member. It is written last on init or
//! join, and removed first on leave. After a crash during any of these, the node is either on
//! standby or a full member.
//!
//! A locked node serves its socket in the same way as a node on standby, until it is unlocked.

mod overrides;
mod process;
mod standby;
mod systemd;
mod welcome;

use super::{Agent, AgentConfig, EngineChoice, ExitReason, autolock};
use futures_util::future::BoxFuture;
use overrides::with_saved_overrides;
use peer_api::ModeSwitch;
use peer_engine::AnyEngine;
use peer_identity::DataDir;
use peer_transport::JoinError;
use process::{keep_memory_private, raise_descriptor_limit};
use standby::run_with_standby;
use std::io::Write;
use std::pin::{Pin, pin};
use std::sync::Arc;
use systemd::is_machine_shutting_down;
use tokio::signal::unix::{SignalKind, signal};
use welcome::{autolock_message, welcome_message};

pub(crate) use overrides::replace_overrides;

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
