//! Detection of foreign routes and policy rules that hide containers, as a VPN client adds them.
//!
//! The node itself cannot reach such a container either. A failed probe then looks like a container
//! that has not started, so this module checks the routes instead.

use super::DEFAULT_BRIDGE;
use super::engine_rules::Bridge;
use peer_linux::forwarding_probe::PORT;
use peer_model::networks::bridge_name;
use peer_network::NetworkTable;
use peer_network::table::Target;
use socket2::{Domain, SockAddr, Socket, Type};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::{fs, io};

/// The number of addresses that one round looks up. A route usually hides many.
const MAX_LOOKUPS: usize = 64;
/// The flags of an entry in `/proc/net/arp` that has been answered.
const RESOLVED: &str = "0x2";

/// Returns some of the local containers' addresses that the node does not route to their bridge.
pub fn hidden_addresses(table: &NetworkTable, bridges: &[Bridge]) -> Vec<Ipv4Addr> {
    let mut devices = BTreeMap::new();
    for (prefix, entry) in &table.addresses {
        if !matches!(entry.target, Target::Container(_)) {
            continue;
        }

        let name = bridge_name(entry.network);
        if let Some(bridge) = bridges.iter().find(|bridge| bridge.name == name) {
            devices.insert(prefix.addr(), bridge.name.as_str());
        }
    }
    for address in default_bridge_neighbors() {
        devices.insert(address, DEFAULT_BRIDGE);
    }

    let step = devices.len().div_ceil(MAX_LOOKUPS).max(1);
    devices
        .into_iter()
        .step_by(step)
        .filter(|(address, device)| is_hidden(*address, device))
        .map(|(address, _)| address)
        .collect()
}

/// Returns the containers on the engine's default bridge. The table does not have their addresses.
fn default_bridge_neighbors() -> Vec<Ipv4Addr> {
    let entries = fs::read_to_string("/proc/thread-self/net/arp").unwrap_or_default();

    let mut addresses = Vec::new();
    for line in entries.lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        if let [address, _, RESOLVED, _, _, DEFAULT_BRIDGE] = fields[..] {
            addresses.extend(address.parse::<Ipv4Addr>().ok());
        }
    }
    addresses
}

/// Returns true if the node's route to `address` does not lead through `device`. A route through
/// another device has another source address.
fn is_hidden(address: Ipv4Addr, device: &str) -> bool {
    let Ok(Some(expected)) = source_address(address, Some(device)) else {
        return false;
    };

    source_address(address, None).is_ok_and(|actual| actual != Some(expected))
}

/// Returns the source address of the node's packets to `address`, or `None` without a route. It
/// sends nothing.
fn source_address(address: Ipv4Addr, device: Option<&str>) -> io::Result<Option<Ipv4Addr>> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    if let Some(device) = device {
        socket.bind_device(Some(device.as_bytes()))?;
    }

    let destination = SockAddr::from(SocketAddr::from((address, PORT)));
    if socket.connect(&destination).is_err() {
        return Ok(None);
    }

    let source = socket.local_addr()?.as_socket_ipv4();
    Ok(source.map(|source| *source.ip()))
}
