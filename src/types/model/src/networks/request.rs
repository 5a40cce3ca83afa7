//! The settings in a request that creates a network.

use super::OVERLAY;
use peer_api_types::{IpamConfig, NetworkCreateRequest, Scope};

/// The driver option with a network's MTU.
pub const MTU: &str = "com.docker.network.driver.mtu";
/// A service's fixed address is an auxiliary address, whose name is this prefix and the service's.
pub const RESERVATION_PREFIX: &str = "service:";

/// Docker's predefined network names. A cluster network cannot use them.
pub const PREDEFINED_NETWORKS: &[&str] = &[
    "bridge",
    "default",
    "docker_gwbridge",
    "host",
    "ingress",
    "none",
];

/// Returns whether a request is for a cluster network.
pub fn is_for_cluster(spec: &NetworkCreateRequest) -> bool {
    // A network that only holds settings always belongs to one engine.
    if spec.config_only == Some(true) {
        return false;
    }

    spec.driver.as_deref() == Some(OVERLAY) || spec.scope == Some(Scope::Swarm)
}

/// Returns the name of the IPAM driver that a request selects.
pub fn ipam_driver(spec: &NetworkCreateRequest) -> &str {
    spec.ipam
        .as_ref()
        .and_then(|ipam| ipam.driver.as_deref())
        .filter(|name| !name.is_empty())
        .unwrap_or("default")
}

/// Returns the subnets that a request names. Some clients send an entry without a subnet.
pub fn requested_subnets(spec: &NetworkCreateRequest) -> Vec<IpamConfig> {
    let configs = spec
        .ipam
        .iter()
        .flat_map(|ipam| ipam.config.iter().flatten());
    configs
        .filter(|config| !config.subnet.as_deref().unwrap_or_default().is_empty())
        .cloned()
        .collect()
}
