//! Startup of the dashboard's server.
//!
//! If no address is configured, the chosen one is saved, so that open browser tabs find the agent
//! after a restart. The key with which they renew their login is saved too.

use crate::{AgentConfig, DashboardChoice, api_tls};
use anyhow::Context;
use peer_api::Dashboard;
use peer_api::server_tls::DashboardTls;
use peer_dashboard::{DashboardServer, DashboardSources};
use peer_identity::data_dir::DASHBOARD_KEY;
use peer_identity::{DataDir, random};
use peer_io_util::task;
use peer_operations::agent_handle::AgentHandle;
use peer_operations::relay::Relay;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// The file in the data directory that holds the address that was chosen last.
const ADDR_FILE: &str = "dashboard-addr";

/// Starts the dashboard server, unless it is disabled.
pub(super) async fn serve(
    config: &AgentConfig,
    advertised: SocketAddr,
    dir: &DataDir,
    sources: DashboardSources,
    relay: Relay,
    stop: CancellationToken,
) -> anyhow::Result<Option<DashboardServer>> {
    let addr = match config.dashboard {
        DashboardChoice::None => return Ok(None),
        DashboardChoice::Default => peer_dashboard::DEFAULT_ADDR,
        DashboardChoice::On(addr) => addr,
    };

    let listener = if config.dashboard == DashboardChoice::Default {
        bind_default(addr, dir).await?
    } else {
        bind(addr).await?
    };
    let login_key = login_key(listener.local_addr()?, dir)?;

    let names = api_tls::server_names(config, advertised, addr);
    let files = config.dashboard_certificate.clone();
    let tls = Arc::new(DashboardTls::new(
        sources.agent.clone(),
        relay,
        names,
        files,
    ));
    tls.load_files().await;
    task::spawn(
        stop.clone()
            .run_until_cancelled_owned(tls.clone().follow_files()),
    );

    peer_dashboard::serve(listener, login_key, sources, tls, stop).map(Some)
}

async fn bind(addr: SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(addr)
        .await
        .with_context(|| format!("--dashboard {addr}: cannot listen on this address"))
}

/// Tries the saved port, then the port of `addr`, and then any free port.
async fn bind_default(addr: SocketAddr, dir: &DataDir) -> anyhow::Result<TcpListener> {
    let saved = read_saved_addr(dir)?.filter(|saved| saved.ip() == addr.ip());
    let mut bound = bind(saved.unwrap_or(addr)).await;
    for fallback in [addr, SocketAddr::new(addr.ip(), 0)] {
        if bound.is_err() {
            bound = bind(fallback).await;
        }
    }

    let listener = bound?;
    if let Err(error) = dir.write_private(ADDR_FILE, listener.local_addr()?.to_string().as_bytes())
    {
        tracing::warn!(
            "cannot save the dashboard address, so it may change at the next start: {error}"
        );
    }
    Ok(listener)
}

/// Returns the login key for `addr`. Another address gets a new key, because the process that now
/// has the old address could pass the challenge on to an open tab.
fn login_key(addr: SocketAddr, dir: &DataDir) -> anyhow::Result<String> {
    let saved = dir.read_private(DASHBOARD_KEY)?.unwrap_or_default();
    let saved = String::from_utf8_lossy(&saved);
    if let Some(key) = saved.strip_suffix(&format!(" {addr}")) {
        return Ok(key.to_owned());
    }

    let key = random::secret()?;
    if let Err(error) = dir.write_private(DASHBOARD_KEY, format!("{key} {addr}").as_bytes()) {
        tracing::warn!("cannot save the dashboard's key, so a restart ends its logins: {error}");
    }
    Ok(key)
}

/// Returns the dashboard for the API. Its link has the node's current address.
pub(super) fn for_api(
    server: DashboardServer,
    initial: SocketAddr,
    agent: AgentHandle,
) -> Dashboard {
    let routes = server.routes_for_api.clone();
    let link = Arc::new(move || {
        let changed = agent.condition().changed_address();
        server.link(changed.unwrap_or(initial.ip()))
    });
    Dashboard { link, routes }
}

/// Returns `None` if the file is missing or holds no address.
fn read_saved_addr(dir: &DataDir) -> anyhow::Result<Option<SocketAddr>> {
    let bytes = dir.read_private(ADDR_FILE)?;
    Ok(bytes.and_then(|bytes| String::from_utf8(bytes).ok()?.parse().ok()))
}
