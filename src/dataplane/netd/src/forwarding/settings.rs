//! The kernel settings in the node's namespace that containers depend on.

use super::DEFAULT_BRIDGE;
use super::engine_rules::Bridge;
use peer_model::networks::INGRESS_INTERFACE;
use std::fs;

/// The setting under `/proc/sys/net/ipv4` that enables forwarding for the whole node.
pub const IP_FORWARD: &str = "ip_forward";

/// How long the node trusts the ARP entry of a container, in milliseconds. The agent detects a
/// broken link by that entry, and the kernel's default hides it for up to 45 s.
const ARP_REACHABLE_MS: &str = "2000";

/// Returns the setting that enables forwarding for the packets from `interface`.
pub fn forwarding_of(interface: &str) -> String {
    format!("conf/{interface}/forwarding")
}

/// Returns true if `setting` exists and is 0.
pub fn is_off(setting: &str) -> bool {
    fs::read_to_string(path(setting)).is_ok_and(|value| value.trim() == "0")
}

/// Restores the settings of the node and of peer's own devices. If that fails, so do the probes.
pub fn repair(bridges: &[Bridge]) {
    // The engine also does this when it starts.
    enable(IP_FORWARD);
    enable(&forwarding_of(INGRESS_INTERFACE));

    for Bridge { name, .. } in bridges {
        if name != DEFAULT_BRIDGE {
            enable(&forwarding_of(name));
        }

        let reachable_time = path(&format!("neigh/{name}/base_reachable_time_ms"));
        if fs::read_to_string(&reachable_time).is_ok_and(|value| value.trim() != ARP_REACHABLE_MS) {
            let _ = fs::write(reachable_time, ARP_REACHABLE_MS);
        }
    }
}

fn enable(setting: &str) {
    if !is_off(setting) {
        return;
    }

    if fs::write(path(setting), "1").is_ok() {
        let name = setting.replace('/', ".");
        tracing::warn!("net.ipv4.{name} was 0; set it to 1, because containers need it");
    }
}

fn path(setting: &str) -> String {
    format!("/proc/sys/net/ipv4/{setting}")
}
