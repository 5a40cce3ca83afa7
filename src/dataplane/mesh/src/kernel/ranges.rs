//! Support for ranges of published ports, which have rules but no sockets.
//!
//! A range is one entry of the route table, under its first port. Its chain translates only the
//! address, because nftables cannot add an offset to a port. No failed bind reveals a conflict with
//! another program, so the chain skips the listening ports that `/proc/net` shows.

mod host_sockets;

use super::rules::{Target, dnat_target};
pub use host_sockets::{HostPort, host_ports};
use peer_linux::conntrack::ConntrackEntry;
use peer_routing::{Port, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// The last port of each target that stands for a range. The target has the range's first port.
pub type RangeTargets = BTreeMap<Target, u16>;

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
