//! Checks that the Linux kernel has the features that the cluster network and the mesh need.

use super::Machine;
use peer_api_types::{Check, Finding};
use peer_mesh::kernel::{AcquireError, RuleConfig};
use peer_netd::Unavailable;
use std::path::Path;
use std::time::Duration;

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
