//! Startup of the dashboard's server.
//!
//! If no address is configured, the chosen one is saved, so that open browser tabs find the agent
//! after a restart. The token is new at every start: while the agent is down, any local process can
//! bind the port and capture the token from an open tab.

use crate::{AgentConfig, DashboardChoice, api_tls};
use peer_api::Dashboard;
use peer_api::relay::Relay;
use peer_api::server_tls::DashboardTls;
use peer_dashboard::{DashboardServer, DashboardSources};
use peer_identity::{DataDir, random};
use peer_io_util::task;
use peer_operations::agent_handle::AgentHandle;
use std::net::SocketAddr;
use std::sync::Arc;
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

    let token = random::secret()?;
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

    let serve_on = |addr| {
        peer_dashboard::serve(
            addr,
            token.clone(),
            sources.clone(),
            tls.clone(),
            stop.clone(),
        )
    };

    if config.dashboard != DashboardChoice::Default {
        return serve_on(addr).await.map(Some);
    }

    // Try the saved port, then the default port, and then any free port.
    let saved = read_saved_addr(dir)?.filter(|saved| saved.ip() == addr.ip());
    let mut served = serve_on(saved.unwrap_or(addr)).await;
    for fallback in [addr, SocketAddr::new(addr.ip(), 0)] {
        if served.is_err() {
            served = serve_on(fallback).await;
        }
    }
    let dashboard = served?;

    if let Err(error) = dir.write_private(ADDR_FILE, dashboard.addr.to_string().as_bytes()) {
        tracing::warn!(
            "cannot save the dashboard address, so it may change at the next start: {error}"
        );
    }
    Ok(Some(dashboard))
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
