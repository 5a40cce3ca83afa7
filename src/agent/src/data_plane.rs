//! Selection of the data plane (kernel or userspace) for this node's published ports.

use super::StartError;
use super::bootstrap::is_here;
use super::options::{AgentConfig, EngineChoice, MeshChoice, MeshTransport};
use anyhow::Context;
use peer_mesh::kernel::{self, Found, Kernel, Style};
use peer_mesh::{DataPlane, Events, Tunnels, Userspace};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The data plane that this agent will start.
pub enum Plane {
    /// nftables rules forward the connections.
    Kernel {
        /// The result of the check for kernel support.
        found: Found,
        /// Whether traffic between nodes may bypass the encrypted tunnels.
        plain: bool,
    },
    /// The agent proxies the connections. Holds the reason why the kernel is not used.
    Userspace(String),
}

/// Selects the configured data plane, or the best available one. If that is userspace, removes the
/// nftables rules that an earlier agent left behind.
pub async fn choose(config: &AgentConfig, addr: SocketAddr) -> anyhow::Result<Plane> {
    let wanted = match config.mesh {
        MeshChoice::Userspace => Err("--mesh userspace".to_owned()),
        MeshChoice::Auto | MeshChoice::Kernel => find(config, addr).await,
    };
    match wanted {
        Ok(found) => {
            tracing::info!("using the kernel data plane for published ports (nftables, table ip peer)");
            Ok(Plane::Kernel { found, plain: is_plain(config) })
        }
        Err(why) if config.mesh == MeshChoice::Kernel => Err(StartError {
            why: format!("--mesh kernel: {why}"),
            hint: "use --mesh auto to fall back to the userspace proxy",
        }
        .into()),
        Err(why) => {
            tracing::info!(why, "using the userspace data plane for published ports");
            // A demo node shares the machine with other agents, so it must not remove their rules.
            if matches!(config.engine, EngineChoice::Docker(_)) {
                kernel::sweep().await;
            }
            Ok(Plane::Userspace(why))
        }
    }
}

fn is_plain(config: &AgentConfig) -> bool {
    config.mesh_transport != MeshTransport::Quic
}

async fn find(config: &AgentConfig, addr: SocketAddr) -> Result<Found, String> {
    if config.engine == EngineChoice::Demo {
        return Err("the demo engine has no container network for the kernel to route to".to_owned());
    }
    let publish_on = match config.publish_on {
        IpAddr::V4(ip) if ip.is_loopback() => return Err("ports are published on loopback only".to_owned()),
        IpAddr::V4(ip) => Some(ip).filter(|ip| !ip.is_unspecified()),
        IpAddr::V6(ip) if ip.is_unspecified() => None,
        IpAddr::V6(_) => return Err("ports are published on an IPv6 address only".to_owned()),
    };
    // Behind NAT, the advertised address is not assigned to a local interface.
    let own = match addr.ip() {
        IpAddr::V4(ip) => Some(ip).filter(|_| is_here(addr.ip())),
        IpAddr::V6(_) => None,
    };
    kernel::examine(Style { publish_on, own, plain: is_plain(config) }).await
}

impl Plane {
    /// Returns whether other nodes' kernels may send traffic directly to this node's node ports.
    pub fn delivers(&self, addr: SocketAddr) -> bool {
        matches!(self, Plane::Kernel { plain: true, .. }) && addr.is_ipv4()
    }

    /// Returns a short description for status output.
    pub fn in_words(&self) -> String {
        match self {
            Plane::Kernel { plain: true, .. } => "in the kernel".to_owned(),
            Plane::Kernel { plain: false, .. } => "in the kernel, except for traffic between nodes".to_owned(),
            Plane::Userspace(why) => format!("in userspace ({why})"),
        }
    }

    /// Starts the data plane. `plain_tcp_addr` enables unencrypted TCP between agents.
    pub async fn start(
        self,
        publish_on: IpAddr,
        plain: Option<SocketAddr>,
        tunnels: Arc<dyn Tunnels>,
        events: Events,
        stop: CancellationToken,
    ) -> anyhow::Result<Arc<dyn DataPlane>> {
        Ok(match self {
            Plane::Kernel { found, .. } => {
                let plane = Kernel::start(found, publish_on, plain, tunnels, events, stop).await;
                Arc::new(plane.context("cannot start the kernel data plane")?)
            }
            Plane::Userspace(_) => Arc::new(Userspace::start(publish_on, plain, tunnels, events, stop)),
        })
    }
}
