//! Support for ranges of published ports, which have rules but no sockets.
//!
//! A range is one entry of the route table, under its first port. Its chain translates only the
//! address, because nftables cannot add an offset to a port. No failed bind reveals a conflict with
//! another program, so the chain skips the listening ports that `/proc/net` shows.
//!
//! The [crate's documentation](crate#terms) defines *range*, *target* and *backend*.

use super::rules::{Target, dnat_target};
use peer_linux::conntrack::ConntrackEntry;
use peer_model::spec::Protocol;
use peer_routing::{Port, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, Ipv6Addr};

/// The last port of each target that stands for a range. The target has the range's first port.
pub type RangeTargets = BTreeMap<Target, u16>;

/// A port on which another program listens, and its address. `0.0.0.0` stands for all.
pub type HostPort = (Port, Ipv4Addr);

/// The states of a listening TCP socket and of an unconnected UDP socket in `/proc/net`.
const TCP_LISTEN: &str = "0A";
const UDP_UNCONNECTED: &str = "07";

/// Maps a connection to any port of a range to the one target that stands for the range.
#[derive(Default)]
pub struct TargetIndex {
    /// All targets of the installed rules.
    installed: BTreeSet<Target>,
    installed_ranges: RangeTargets,
    /// The ranges of earlier rules, whose connections may still exist.
    earlier_ranges: RangeTargets,
}

impl TargetIndex {
    /// Records the targets of newly installed rules.
    pub fn update(&mut self, targets: BTreeSet<Target>, ranges: RangeTargets) {
        self.installed = targets;
        let previous_ranges = std::mem::replace(&mut self.installed_ranges, ranges);
        self.earlier_ranges.extend(previous_ranges);
    }

    /// Forgets the earlier ranges of all addresses except `in_use`.
    pub fn retain(&mut self, in_use: &BTreeSet<Ipv4Addr>) {
        self.earlier_ranges
            .retain(|(_, addr), _| in_use.contains(addr.ip()));
    }

    /// Sets the backend port of each connection through a range to the range's first port.
    pub fn normalize(&self, entries: &mut [ConntrackEntry]) {
        for entry in entries {
            let target = entry.target();
            if self.installed.contains(&target) {
                continue;
            }

            let first = first_port(&self.installed_ranges, target)
                .or_else(|| first_port(&self.earlier_ranges, target));
            if let Some(first) = first {
                entry.backend_addr.set_port(first);
            }
        }
    }
}

/// Returns the first port of the range that includes `target`, if there is one.
fn first_port(ranges: &RangeTargets, target: Target) -> Option<u16> {
    let (protocol, addr) = target;
    let ((range_protocol, first), last) = ranges.range(..=target).next_back()?;

    let is_same_replica = *range_protocol == protocol && first.ip() == addr.ip();
    (is_same_replica && addr.port() <= *last).then_some(first.port())
}

/// Returns the first port of the published range that includes `port`, if there is one. `ranges`
/// maps each first port to the last.
pub fn range_of(ranges: &BTreeMap<Port, u16>, port: Port) -> Option<Port> {
    let (protocol, number) = port;
    let (&(range_protocol, first), &last) = ranges.range(..=port).next_back()?;
    (range_protocol == protocol && number <= last).then_some((protocol, first))
}

/// Returns the ranges that have replicas but none that the kernel can reach, each with the reason.
pub fn unreachable(table: &RouteTable) -> BTreeMap<Port, String> {
    let mut reasons = BTreeMap::new();
    for (port, last) in &table.ranges {
        let Some(backends) = table.ports.get(port) else {
            continue;
        };
        let is_reachable = backends
            .iter()
            .any(|backend| dnat_target(backend).is_some());
        if backends.is_empty() || is_reachable {
            continue;
        }

        let (protocol, first) = port;
        let reason = format!(
            "the range {first}-{last}/{} needs a replica on this node, or on a reachable node with \
             the kernel data plane and the cluster network",
            protocol.as_str()
        );
        reasons.insert(*port, reason);
    }

    reasons
}

/// Returns the ports inside `ranges` on which a program on this machine listens. They are unrelated
/// to ports that are published in host mode. For a single port, the listener's failure to bind
/// shows the same.
pub fn host_ports(ranges: &BTreeMap<Port, u16>) -> BTreeSet<HostPort> {
    let mut ports = BTreeSet::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let has_range = ranges
            .keys()
            .any(|(range_protocol, _)| *range_protocol == protocol);
        if !has_range {
            continue;
        }

        for family in ["", "6"] {
            // The second file is missing if IPv6 is disabled.
            let path = format!("/proc/thread-self/net/{}{family}", protocol.as_str());
            if let Ok(sockets) = File::open(path) {
                ports.extend(listening_ports(sockets, protocol));
            }
        }
    }

    ports.retain(|(port, ip)| range_of(ranges, *port).is_some() && !ip.is_loopback());
    ports
}

/// Parses an address in `/proc/net`, which prints each four bytes as one number. Returns `None` for
/// an IPv6 address that receives no IPv4 traffic.
fn parse_listen_address(hex: &str) -> Option<Ipv4Addr> {
    let mut bytes = Vec::new();
    for start in (0..hex.len()).step_by(8) {
        let word = u32::from_str_radix(hex.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }

    if let Ok(octets) = <[u8; 4]>::try_from(bytes.as_slice()) {
        return Some(octets.into());
    }

    let ip = Ipv6Addr::from(<[u8; 16]>::try_from(bytes.as_slice()).ok()?);
    if ip.is_unspecified() {
        return Some(Ipv4Addr::UNSPECIFIED);
    }
    ip.to_ipv4_mapped()
}

/// Returns the ports that accept traffic, from a list of `sockets` such as `/proc/net/tcp`.
fn listening_ports(sockets: File, protocol: Protocol) -> Vec<HostPort> {
    let is_tcp = protocol == Protocol::Tcp;
    let listening_state = if is_tcp { TCP_LISTEN } else { UDP_UNCONNECTED };

    // The first line is a header.
    let lines = BufReader::new(sockets).lines().skip(1);
    let mut ports = Vec::new();
    for line in lines.map_while(Result::ok) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local_address, _, state, ..] = fields[..] else {
            continue;
        };

        if state == listening_state {
            // The address has the form `IP:PORT`, in hexadecimal.
            if let Some((hex_ip, hex_port)) = local_address.split_once(':')
                && let Some(ip) = parse_listen_address(hex_ip)
                && let Ok(number) = u16::from_str_radix(hex_port, 16)
            {
                ports.push(((protocol, number), ip));
            }
        } else if is_tcp {
            // The kernel lists all listeners before the connections.
            break;
        }
    }

    ports
}
