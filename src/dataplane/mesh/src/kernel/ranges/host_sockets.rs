//! The sockets of other programs inside a range of published ports, as listed in `/proc/net`.
//!
//! The mesh binds no socket for such a range, so no failed bind would reveal these programs.

use peer_model::spec::Protocol;
use peer_routing::Port;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, Ipv6Addr};

/// A port on which another program listens, and its address. `0.0.0.0` stands for all.
pub type HostPort = (Port, Ipv4Addr);

/// The states of a listening TCP socket and of an unconnected UDP socket in `/proc/net`.
const TCP_LISTEN: &str = "0A";
const UDP_UNCONNECTED: &str = "07";

/// Returns the ports inside `ranges` on which a program on this machine listens. Here, "host" means
/// this machine, and not the host mode of published ports. A single published port needs no such
/// lookup, because the mesh fails to bind it if another program has it.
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

/// Returns the first port of the published range that includes `port`, if there is one. `ranges`
/// maps each first port to the last.
fn range_of(ranges: &BTreeMap<Port, u16>, port: Port) -> Option<Port> {
    let (protocol, number) = port;
    let (&(range_protocol, first), &last) = ranges.range(..=port).next_back()?;
    (range_protocol == protocol && number <= last).then_some((protocol, first))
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
