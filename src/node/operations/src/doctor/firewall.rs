//! The findings about a machine's packet filter and peer's own ports.

use peer_api_types::{Check, Finding};
use peer_mesh::firewall::{Firewall, Port, Sender};
use std::net::IpAddr;

/// Reads this machine's rules for packets to `ip`. With firewalld, only the zone of one interface
/// is evaluated, so a port that is closed on another interface is not reported.
pub async fn read(ip: IpAddr) -> Firewall {
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    Firewall::read(ip, peer_netd::uplink(&routes)).await
}

/// Returns a finding if this machine drops new connections to a port of the edge.
pub fn check_edge_port(firewall: &Firewall, number: u16) -> Option<Finding> {
    let port = Port {
        protocol: "tcp",
        number,
    };
    let fix = firewall.fix(port, Sender::Client)?;

    let problem = format!(
        "this machine's firewall drops incoming packets to port {port}, which serves the routes"
    );
    Some(Finding::warning(Check::Firewall, problem, fix))
}

/// Returns a finding if this machine drops new UDP packets to the agent's port.
pub fn check_agent_port(firewall: &Firewall, number: u16) -> Option<Finding> {
    let port = Port {
        protocol: "udp",
        number,
    };
    let fix = firewall.fix(port, Sender::Node)?;

    let problem = format!(
        "this machine's firewall drops incoming packets to UDP port {number}, which other nodes use"
    );
    Some(Finding::warning(Check::Firewall, problem, fix))
}
