//! Selection of the data plane (kernel or userspace) for this node's published ports.
//!
//! This file also starts that data plane, and reports if Docker later switches to a firewall
//! backend that breaks the kernel's forwarding.

use super::StartError;
use super::options::{AgentConfig, EngineChoice, MeshChoice};
use anyhow::Context;
use peer_io_util::clock::aligned_interval;
use peer_io_util::held_sockets::SocketHolder;
use peer_io_util::problems::ProblemReporter;
use peer_mesh::kernel::{self, KernelAccess, KernelDataPlane, RuleConfig};
use peer_mesh::{DataPlane, MeshEventSender, TunnelOpener, UserspaceDataPlane};
use peer_model::problem::{ConditionKind, NodeProblem};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Interval between checks of the engine's firewall backend. Each check runs `nft`.
const BACKEND_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The data plane that this agent will start.
pub enum DataPlaneSelection {
    /// nftables rules forward the connections.
    Kernel(KernelAccess),
    /// The agent proxies the connections. Holds the reason why the kernel is not used.
    Userspace(UserspaceReason),
}

/// The reason why the kernel data plane is not used.
#[derive(Debug, thiserror::Error)]
pub enum UserspaceReason {
    #[error("--mesh userspace")]
    Configured,
    #[error("the demo engine has no container network for the kernel to route to")]
    DemoEngine,
    #[error("ports are published on loopback only")]
    LoopbackOnly,
    #[error("ports are published on an IPv6 address only")]
    Ipv6Only,
    #[error(transparent)]
    Unsupported(#[from] kernel::AcquireError),
}

/// Selects the configured data plane, or the best available one. If that is userspace, removes the
/// nftables rules that an earlier agent left behind.
pub async fn choose(config: &AgentConfig, addr: SocketAddr) -> anyhow::Result<DataPlaneSelection> {
    let kernel_support = match config.mesh {
        MeshChoice::Userspace => Err(UserspaceReason::Configured),
        MeshChoice::Auto | MeshChoice::Kernel => check_kernel_support(config, addr).await,
    };

    match kernel_support {
        Ok(support) => {
            tracing::info!(
                "using the kernel data plane for published ports (nftables, table ip peer)"
            );
            Ok(DataPlaneSelection::Kernel(support))
        }
        Err(reason) if config.mesh == MeshChoice::Kernel => Err(StartError {
            reason: format!("--mesh kernel: {reason}"),
            hint: "use --mesh auto to fall back to the userspace proxy",
        }
        .into()),
        Err(reason) => {
            tracing::info!(%reason, "using the userspace data plane for published ports");

            // A demo node shares the machine with other agents, so it must not remove their rules.
            if matches!(config.engine, EngineChoice::Docker(_)) {
                kernel::remove_stale_rules().await;
            }
            Ok(DataPlaneSelection::Userspace(reason))
        }
    }
}

/// Acquires access to nftables, or returns the reason why this agent cannot use the kernel.
async fn check_kernel_support(
    config: &AgentConfig,
    addr: SocketAddr,
) -> Result<KernelAccess, UserspaceReason> {
    if config.engine == EngineChoice::Demo {
        return Err(UserspaceReason::DemoEngine);
    }

    let publish_on = match config.publish_on {
        IpAddr::V4(ip) if ip.is_loopback() => return Err(UserspaceReason::LoopbackOnly),
        IpAddr::V4(ip) => Some(ip).filter(|ip| !ip.is_unspecified()),
        IpAddr::V6(ip) if ip.is_unspecified() => None,
        IpAddr::V6(_) => return Err(UserspaceReason::Ipv6Only),
    };

    // The offset should differ between nodes, as the last byte of their addresses usually does.
    let last_byte = match addr.ip() {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(ip) => ip.octets()[15],
    };
    let rules = RuleConfig {
        publish_on,
        // The replica at which this node starts each round robin.
        round_robin_offset: last_byte.into(),
    };
    Ok(kernel::acquire(rules).await?)
}

/// Reports while the Docker Engine uses its nftables backend, which drops the connections that the
/// kernel data plane forwards to local replicas.
///
/// [`choose`] sees that backend only if the engine has started with it before the agent.
pub async fn watch_firewall_backend(reporter: ProblemReporter) {
    let mut ticks = aligned_interval(BACKEND_CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        report_firewall_backend(&reporter, kernel::docker_uses_nftables().await);
    }
}

fn report_firewall_backend(reporter: &ProblemReporter, uses_nftables: bool) {
    let problem = NodeProblem::error(
        ConditionKind::PortBlocked,
        "the Docker Engine now uses its nftables backend, which drops the connections that the \
         kernel forwards from published ports to the node's replicas",
        "on the node, run `systemctl restart peer` to switch to the userspace proxy (remove \
         `--mesh kernel` first if it is set), or set \"firewall-backend\": \"iptables\" in \
         /etc/docker/daemon.json and restart Docker",
    );
    reporter.set(ConditionKind::PortBlocked, uses_nftables.then_some(problem));
}

impl DataPlaneSelection {
    /// Returns whether the kernel forwards traffic from the ingress network to local replicas.
    pub fn accepts_ingress(&self) -> bool {
        matches!(self, DataPlaneSelection::Kernel(_))
    }

    /// Returns a short description for status output.
    pub fn describe(&self) -> String {
        match self {
            DataPlaneSelection::Kernel(_) => "in the kernel".to_owned(),
            DataPlaneSelection::Userspace(reason) => format!("in userspace ({reason})"),
        }
    }

    /// Starts the data plane. `holder` has the listening sockets of the previous agent process, and
    /// `tunnels` opens streams to other nodes.
    pub async fn start(
        self,
        publish_on: IpAddr,
        holder: SocketHolder,
        tunnels: Arc<dyn TunnelOpener>,
        events: MeshEventSender,
        stop: CancellationToken,
    ) -> anyhow::Result<Arc<dyn DataPlane>> {
        Ok(match self {
            DataPlaneSelection::Kernel(support) => {
                let plane =
                    KernelDataPlane::start(support, publish_on, holder, tunnels, events, stop)
                        .await;
                Arc::new(plane.context("cannot start the kernel data plane")?)
            }
            DataPlaneSelection::Userspace(_) => Arc::new(UserspaceDataPlane::start(
                publish_on, holder, tunnels, events, stop,
            )),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nftables_backend_is_reported_until_engine_leaves_it() {
        let reporter = ProblemReporter::default();

        report_firewall_backend(&reporter, true);
        let reports = reporter.take();
        let problem = &reports[&ConditionKind::PortBlocked][0];
        assert!(problem.fix.contains("systemctl restart peer"));

        report_firewall_backend(&reporter, false);
        let reports = reporter.take();
        assert!(reports[&ConditionKind::PortBlocked].is_empty());
    }
}
