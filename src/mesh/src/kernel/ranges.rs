//! Support for ranges of published ports, which have rules but no sockets.

use super::rules::{Target, dnat_target};
use peer_linux::conntrack::ConntrackEntry;
use peer_model::spec::Protocol;
use peer_routing::{Port, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;

/// The last port of each target that stands for a range. The target has the range's first port.
pub type RangeTargets = BTreeMap<Target, u16>;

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
        self.earlier_ranges
            .extend(std::mem::replace(&mut self.installed_ranges, ranges));
    }

    /// Forgets the earlier ranges of all addresses except `in_use`.
    pub fn retain(&mut self, in_use: &BTreeSet<Ipv4Addr>) {
        self.earlier_ranges
            .retain(|(_, addr), _| in_use.contains(addr.ip()));
    }

    /// Sets the backend port of each connection through a range to the range's first port.
    pub fn normalize(&self, entries: &mut [ConntrackEntry]) {
        for entry in entries
            .iter_mut()
            .filter(|entry| !self.installed.contains(&entry.target()))
        {
            let ranges = [&self.installed_ranges, &self.earlier_ranges];
            if let Some(first) = ranges
                .into_iter()
                .find_map(|ranges| first_port(ranges, entry.target()))
            {
                entry.backend_addr.set_port(first);
            }
        }
    }
}

/// Returns the first port of the range that includes `target`, if there is one.
fn first_port(ranges: &RangeTargets, target: Target) -> Option<u16> {
    let (((protocol, first), last), addr) = (ranges.range(..=target).next_back()?, target.1);
    (*protocol == target.0 && first.ip() == addr.ip() && addr.port() <= *last)
        .then_some(first.port())
}

/// Returns the ranges that have replicas but none that the kernel can reach, each with the reason.
pub fn unreachable(table: &RouteTable) -> BTreeMap<Port, String> {
    let reason = |(port, last): (&Port, &u16)| {
        let backends = table
            .ports
            .get(port)
            .filter(|backends| !backends.is_empty())?;
        let reason = format!(
            "the range {}-{last}/{} needs a replica on this node, or on a reachable node with the kernel data plane and the cluster network",
            port.1,
            port.0.as_str()
        );
        backends
            .iter()
            .all(|backend| dnat_target(backend).is_none())
            .then_some((*port, reason))
    };
    table.ranges.iter().filter_map(reason).collect()
}

/// Returns the ports inside `ranges` on which a program on this machine listens. For a single port,
/// the listener's failure to bind shows the same.
pub fn host_ports(ranges: &BTreeMap<Port, u16>) -> BTreeSet<Port> {
    let mut ports = BTreeSet::new();
    for (protocol, open_state) in [
        (Protocol::Tcp, TCP_LISTEN),
        (Protocol::Udp, UDP_UNCONNECTED),
    ] {
        if !ranges.keys().any(|first| first.0 == protocol) {
            continue;
        }
        // The second file is missing if IPv6 is disabled.
        let files = ["", "6"].map(|family| {
            File::open(format!(
                "/proc/thread-self/net/{}{family}",
                protocol.as_str()
            ))
        });
        for file in files.into_iter().flatten() {
            for line in BufReader::new(file).lines().skip(1).map_while(Result::ok) {
                let [_, local, _, state, ..] = line.split_whitespace().collect::<Vec<_>>()[..]
                else {
                    continue;
                };
                if state == open_state {
                    let number = local
                        .rsplit(':')
                        .next()
                        .and_then(|hex| u16::from_str_radix(hex, 16).ok());
                    ports.extend(number.map(|number| (protocol, number)));
                } else if protocol == Protocol::Tcp {
                    break; // The kernel lists all listeners before the connections.
                }
            }
        }
    }
    ports.retain(|port| {
        ranges
            .range(..=*port)
            .next_back()
            .is_some_and(|(first, last)| *port <= (first.0, *last))
    });
    ports
}
