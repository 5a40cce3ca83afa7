//! The addresses on which each port should have a socket.
//!
//! A long range of ports gets none, because only the kernel forwards it. A port's `listen` option
//! restricts it to some of the machine's addresses.

use super::socket_set::Addresses;
use crate::https;
use peer_model::spec::PortAccess;
use peer_routing::{Port, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Returns the addresses on which each port should have a socket. `machine` has the machine's
/// addresses, and `bind` is the agent's `--publish-addr`.
pub(super) fn desired_sockets(
    table: &RouteTable,
    bind: IpAddr,
    machine: &BTreeSet<IpAddr>,
) -> BTreeMap<Port, Addresses> {
    let mut desired = BTreeMap::new();

    for port in table.ports.keys() {
        if table.ranges.contains_key(port) {
            continue;
        }

        let addresses = match table.access.get(port) {
            Some(access) if !access.listen.is_empty() => {
                Addresses::Only(listen_addresses(access, bind, machine))
            }
            _ => Addresses::Published,
        };
        desired.insert(*port, addresses);
    }

    for port in https::ports(table).into_keys() {
        desired.insert(port, Addresses::Published);
    }

    desired
}

/// Returns the addresses of this node that a port's `listen` selects.
pub(super) fn listen_addresses(
    access: &PortAccess,
    bind: IpAddr,
    machine: &BTreeSet<IpAddr>,
) -> BTreeSet<IpAddr> {
    // A service must not open an outside address that the node's operator has excluded.
    let is_permitted = |ip: &IpAddr| bind.is_unspecified() || *ip == bind || ip.is_loopback();

    let mut selected: BTreeSet<IpAddr> = machine
        .iter()
        .copied()
        .filter(|ip| is_permitted(ip) && access.listens_on(*ip))
        .collect();

    // Every address in 127.0.0.0/8 can be bound, although the interface lists only one.
    for network in &access.listen {
        let ip = network.addr();
        if ip.is_ipv4() && ip.is_loopback() && network.prefix_len() == network.max_prefix_len() {
            selected.insert(ip);
        }
    }

    selected
}

/// Returns true if any port has the option `listen`.
pub(super) fn has_listen_option(table: &RouteTable) -> bool {
    table
        .access
        .values()
        .any(|access| !access.listen.is_empty())
}
