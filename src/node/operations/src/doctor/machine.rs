//! The checks of one machine: its engine, kernel, firewall and disks.
//!
//! An agent runs them for its own node. Without an agent, the `peer doctor` process runs them.

use super::engine::{ENGINE_TIMEOUT, get};
use crate::engine_proxy::{ApiVersion, EngineProxy, FALLBACK_API_VERSION};
use peer_api_types::{Check, Finding, SystemVersion};
use peer_engine::DockerEngine;
use peer_mesh::DataPlane;
use peer_model::nodes::disk::DiskSpace;
use peer_model::units::format_size;
use rustix::fs::StatVfsMountFlags;
use serde::Deserialize;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The agent's options that determine what it needs from its machine.
#[derive(Debug, Clone)]
pub struct Machine {
    /// The agent's data directory. It may not exist yet.
    pub data_dir: PathBuf,
    /// The socket of the Docker Engine, or `None` for the built-in engine.
    pub engine: Option<PathBuf>,
    /// The UDP address for traffic from other nodes. Only its port and its kind of address matter.
    pub addr: SocketAddr,
    /// Whether the agent uses the kernel data plane if the machine supports it.
    pub wants_kernel_mesh: bool,
}

/// The fields of the engine's `/info` that the checks use.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EngineInfo {
    memory_limit: Option<bool>,
}

impl Machine {
    /// Runs all checks, and returns the findings with errors first.
    pub async fn check(&self) -> Vec<Finding> {
        let engine = async {
            let Some(socket) = &self.engine else {
                return Vec::new();
            };

            let (result, note) = tokio::join!(check_engine(socket), super::systems::check(socket));
            let mut findings = result.unwrap_or_else(|finding| vec![finding]);
            findings.extend(note);
            findings
        };

        let (engine, network, units, disk) = tokio::join!(
            engine,
            self.check_network(),
            self.check_units(),
            check_data_disk(&self.data_dir)
        );
        let findings = engine.into_iter().chain(network).chain(units).chain(disk);
        super::group(findings.collect())
    }

    #[cfg(target_os = "linux")]
    async fn check_units(&self) -> Vec<Finding> {
        super::units::check(&self.data_dir, self.engine.as_deref()).await
    }

    #[cfg(not(target_os = "linux"))]
    async fn check_units(&self) -> Vec<Finding> {
        Vec::new()
    }

    /// Returns whether the node is meant to take part in the cluster network.
    pub(super) fn uses_network(&self) -> bool {
        self.engine.is_some() && !self.addr.ip().is_loopback()
    }

    #[cfg(target_os = "linux")]
    async fn check_network(&self) -> Vec<Finding> {
        if !self.uses_network() {
            return Vec::new();
        }

        let (features, firewall) = tokio::join!(
            kernel::check_features(self),
            super::firewall::read(self.addr.ip())
        );

        [
            features,
            kernel::check_tunnel(),
            kernel::check_conntrack(),
            super::firewall::check_agent_port(&firewall, self.addr.port()),
        ]
        .into_iter()
        .flatten()
        .collect()
    }

    #[cfg(not(target_os = "linux"))]
    async fn check_network(&self) -> Vec<Finding> {
        Vec::new()
    }

    /// Checks the firewall for `edge_ports` and the ports that `mesh` publishes. They listen on the
    /// address `publish_on`.
    #[cfg(target_os = "linux")]
    pub(super) async fn check_published_ports(
        &self,
        mesh: &dyn DataPlane,
        edge_ports: &[u16],
        publish_on: IpAddr,
    ) -> Vec<Finding> {
        // A node with the built-in engine is a demo, which needs no clients from other machines.
        if self.engine.is_none() {
            return Vec::new();
        }

        let view = mesh.view();
        super::published_ports::check(&view, edge_ports, publish_on).await
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) async fn check_published_ports(
        &self,
        _: &dyn DataPlane,
        _: &[u16],
        _: IpAddr,
    ) -> Vec<Finding> {
        Vec::new()
    }
}

/// Checks the engine and its disk. Fails if the engine cannot be used at all.
async fn check_engine(socket: &Path) -> Result<Vec<Finding>, Finding> {
    if peer_io_util::engine_socket::check(socket).is_err() {
        return Err(Finding::error(
            Check::Engine,
            "the Docker Engine is stopped".to_owned(),
            "run `systemctl start docker`",
        ));
    }
    if let Err(error) = tokio::net::UnixStream::connect(socket).await {
        return Err(connection_finding(socket, &error));
    }

    let engine = EngineProxy::new(socket.to_owned(), CancellationToken::new());
    let responses = tokio::try_join!(
        get::<SystemVersion>(&engine, "/version"),
        get::<EngineInfo>(&engine, "/info")
    );
    let (version, info) = responses.map_err(|error| {
        Finding::error(
            Check::Engine,
            format!("the Docker Engine does not work: {error}"),
            "read its log with `journalctl -u docker`, and then run `systemctl restart docker`",
        )
    })?;

    let mut findings = Vec::new();
    if let Some(version) = version.api_version.as_deref().and_then(ApiVersion::parse)
        && version < FALLBACK_API_VERSION
    {
        findings.push(Finding::error(
            Check::Engine,
            format!(
                "the Docker Engine has API version {version}, but peer needs {FALLBACK_API_VERSION}"
            ),
            "upgrade Docker to version 20.10 or later",
        ));
    }

    if info.memory_limit == Some(false) {
        findings.push(Finding::warning(
            Check::Kernel,
            "the engine cannot use the memory cgroup, so it ignores the memory limits of services",
            "add `cgroup_enable=memory` to the kernel's command line, and reboot",
        ));
    }

    // An engine in a virtual machine has a disk that cannot be measured.
    if let Ok(Ok(space)) =
        tokio::time::timeout(ENGINE_TIMEOUT, DockerEngine::new(socket).disk_space()).await
        && space.is_under_pressure(false)
    {
        findings.push(Finding::error(
            Check::Disk,
            format!("the node is {}", space.describe_pressure()),
            "see what uses the space with `docker system df`, and free it, for example with \
             `docker image prune -a` and `docker builder prune -a`",
        ));
    }

    Ok(findings)
}

/// Explains why the engine's socket refuses a connection.
fn connection_finding(socket: &Path, error: &std::io::Error) -> Finding {
    let reason = match error.kind() {
        ErrorKind::NotFound => "no such socket".to_owned(),
        _ => error.to_string(),
    };
    let fix = match error.kind() {
        ErrorKind::PermissionDenied => "run peer as root, or as a member of the group docker",
        _ => {
            "install Docker and run `systemctl enable --now docker`, or select another socket with \
             `peer start --engine unix:///PATH`"
        }
    };

    let path = socket.display();
    let problem = format!("cannot connect to the Docker Engine at {path}: {reason}");
    Finding::error(Check::Engine, problem, fix)
}

/// Checks the file system of the data directory, or of its closest ancestor that exists.
async fn check_data_disk(data_dir: &Path) -> Option<Finding> {
    let path = data_dir.to_owned();
    let measuring = tokio::task::spawn_blocking(move || {
        path.ancestors()
            .find_map(|dir| rustix::fs::statvfs(dir).ok())
    });
    let stats = measuring.await.ok()??;
    let path = data_dir.display();

    if stats.f_flag.contains(StatVfsMountFlags::RDONLY) {
        let fix = "look for disk errors with `dmesg` and remount it, or choose another `peer start \
            --data-dir`";
        return Some(Finding::error(
            Check::Disk,
            format!("the file system of {path} is read-only"),
            fix,
        ));
    }

    let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
    let space = DiskSpace {
        available_bytes: bytes(stats.f_bavail),
        total_bytes: bytes(stats.f_blocks),
    };
    let space = space.limited_by_inodes(stats.f_favail, stats.f_files);
    if !space.is_under_pressure(false) {
        return None;
    }

    let required = format_size(space.required_bytes());
    Some(Finding::warning(
        Check::Disk,
        format!(
            "the file system of {path} is nearly full, and an agent that cannot write starts no \
             tasks"
        ),
        format!("delete files until `df -h {path}` shows {required} free"),
    ))
}

#[cfg(target_os = "linux")]
mod kernel {
    use super::{Check, Duration, Finding, Machine, Path};
    use peer_mesh::kernel::{AcquireError, RuleConfig};
    use peer_netd::Unavailable;

    /// The share of the connection tracking table, in percent, from which it counts as nearly full.
    const CONNTRACK_PERCENT: u64 = 90;
    /// Time limit for all capability checks. Their own timeouts suit the agent's start, and would
    /// make the node miss the deadline for its whole report.
    const FEATURES_TIMEOUT: Duration = Duration::from_secs(20);
    const UPGRADE: &str = "run `modprobe -a nf_tables nf_conntrack nf_nat`, or upgrade the kernel \
        and the nftables package, and then start the agent again";

    /// Runs the capability checks, for at most [`FEATURES_TIMEOUT`].
    pub async fn check_features(machine: &Machine) -> Option<Finding> {
        limit_duration(find_missing_feature(machine)).await
    }

    /// Returns the result of `checks`, or a warning if they take too long.
    async fn limit_duration(checks: impl Future<Output = Option<Finding>>) -> Option<Finding> {
        if let Ok(finding) = tokio::time::timeout(FEATURES_TIMEOUT, checks).await {
            return finding;
        }

        let seconds = FEATURES_TIMEOUT.as_secs();
        Some(Finding::warning(
            Check::Kernel,
            format!("the checks of nft and iptables did not finish within {seconds} s"),
            "check the machine's load with `uptime`, and then run `peer doctor` again",
        ))
    }

    /// Runs the capability checks of the router and of the kernel data plane. They share most of
    /// their requirements, so only the first failure is reported.
    async fn find_missing_feature(machine: &Machine) -> Option<Finding> {
        if let Err(reason) = peer_netd::check_support().await {
            return Some(router_finding(reason));
        }

        if !machine.wants_kernel_mesh {
            return None;
        }
        let config = RuleConfig {
            publish_on: None,
            round_robin_offset: 0,
        };
        let reason = peer_mesh::kernel::check_support(&config).await.err()?;
        Some(data_plane_finding(reason))
    }

    /// Explains why the router cannot run on this machine.
    fn router_finding(reason: Unavailable) -> Finding {
        let (cause, fix) = match reason {
            Unavailable::NotPrivileged => (
                "this process lacks CAP_NET_ADMIN or CAP_SYS_ADMIN".to_owned(),
                "run the agent as root; without an agent, repeat this check with `sudo peer \
                 doctor`",
            ),
            Unavailable::NftNotInstalled => (
                "nft is not installed".to_owned(),
                "install the package nftables with apt-get or dnf, and then start the agent again",
            ),
            Unavailable::RulesRejected(error) => (
                format!("nftables rejects the router's rules ({error})"),
                UPGRADE,
            ),
            other => (other.to_string(), UPGRADE),
        };

        let problem = format!("networks cannot span nodes: {cause}");
        Finding::warning(Check::Kernel, problem, fix)
    }

    /// Explains why the kernel data plane cannot run on this machine.
    fn data_plane_finding(reason: AcquireError) -> Finding {
        let fix = match reason {
            AcquireError::Iptables(_) => {
                "install the package iptables with apt-get or dnf, and then start the agent again"
            }
            AcquireError::DockerUsesNftables => {
                "set \"firewall-backend\": \"iptables\" in /etc/docker/daemon.json, or accept the \
                 proxy with `peer start --mesh userspace`"
            }
            AcquireError::StrictForwarding => {
                "restart the agent if it started before that setting; to avoid the proxy, first \
                 set StrictForwardPorts=no in /etc/firewalld/firewalld.conf and run `firewall-cmd \
                 --reload`"
            }
            _ => UPGRADE,
        };

        let problem = format!("published ports need the slower userspace proxy: {reason}");
        Finding::warning(Check::Kernel, problem, fix)
    }

    /// Checks that the kernel has WireGuard, or the TUN device for the userspace tunnel.
    pub fn check_tunnel() -> Option<Finding> {
        let is_supported = ["/sys/module/wireguard", "/dev/net/tun"]
            .iter()
            .any(|path| Path::new(path).exists());
        if is_supported {
            return None;
        }

        Some(Finding::warning(
            Check::Kernel,
            "the encrypted tunnel needs the WireGuard module or /dev/net/tun, and neither is \
             present",
            "run `modprobe wireguard` or `modprobe tun`; in a container, pass /dev/net/tun to it",
        ))
    }

    /// Checks that the connection tracking table has room for new connections.
    pub fn check_conntrack() -> Option<Finding> {
        let count = read_conntrack("count")?;
        let max = read_conntrack("max")?;
        if max == 0 || count * 100 < max * CONNTRACK_PERCENT {
            return None;
        }

        Some(Finding::warning(
            Check::Kernel,
            "the connection tracking table is nearly full, and a full table drops new connections",
            format!(
                "run `sysctl net.netfilter.nf_conntrack_max={}`, and save it in /etc/sysctl.d",
                max * 2
            ),
        ))
    }

    /// Reads the kernel parameter `nf_conntrack_NAME`.
    fn read_conntrack(name: &str) -> Option<u64> {
        let path = format!("/proc/sys/net/netfilter/nf_conntrack_{name}");
        std::fs::read_to_string(path).ok()?.trim().parse().ok()
    }

    #[cfg(test)]
    mod tests {
        use super::limit_duration;

        #[tokio::test(start_paused = true)]
        async fn hanging_capability_check_becomes_warning() {
            assert_eq!(limit_duration(std::future::ready(None)).await, None);

            let finding = limit_duration(std::future::pending()).await.unwrap();
            assert!(finding.problem.contains("did not finish"));
        }
    }
}
