//! Deletion of the conntrack entries that would keep clients on a replica that is gone.
//!
//! A client that reuses its source port matches the old entry and goes to the old target, even if
//! that replica is gone. The kernel drops the entry of a refused attempt only if the entry never
//! saw a reply. Deleting the entry lets the client's next attempt reach another replica.
//!
//! An entry is *stuck* if its connection makes no progress.
//!
//! There are three kinds of deletion:
//!
//! - [`StaleEntryCleaner::delete_dead`] runs once for each new route table. It covers the
//!   containers that have just stopped and the nodes that have just gone down.
//! - [`StaleEntryCleaner::delete_stale`] runs repeatedly. It covers the entries of removed targets
//!   as their connections end, and those that become stuck on a node that is down.
//! - [`StaleEntryCleaner::delete_private`] covers the ports that have become private, which the
//!   kernel no longer forwards.

use super::netfilter::Netfilter;
use super::rules::{self, Rules, Target};
use peer_linux::conntrack::{
    ConnectionState, ConntrackDump, ConntrackEntry, EntryFilter, Timeouts,
};
use peer_linux::removal::REROUTE_AFTER;
use peer_model::ids::NodeId;
use peer_model::limits::DRAIN_GRACE;
use peer_routing::{BackendAddress, Port, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum time for which a removed target is scanned on every check. Scanning ends earlier if it
/// has no entries left.
const REMOVED_TARGET_MAX_AGE: Duration = Duration::from_secs(130);
/// Minimum time for which a removed target is scanned. By then, connections that matched the old
/// rules have entries.
const REMOVED_TARGET_MIN_AGE: Duration = Duration::from_secs(1);

/// The entries that [`StaleEntryCleaner::delete_stale`] examines.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scan {
    /// All entries.
    Full,
    /// The entries of recently removed targets, and of targets on nodes that are down.
    Recent,
    /// The same entries as `Recent`, but connection attempts to removed targets are deleted at
    /// once, without time for an answer. It is used after the rules have stopped sending to nodes
    /// whose published ports this node cannot reach.
    Unreachable,
}

/// Remembers the targets that may have stale entries, and deletes those entries.
#[derive(Default)]
pub struct StaleEntryCleaner {
    /// Targets that were removed from the rules, with the time of removal. Each is kept while it
    /// has conntrack entries.
    removed_targets: BTreeMap<Target, Instant>,
    /// The node behind each remote target in the route table, the rules and `removed_targets`.
    nodes_by_target_ip: BTreeMap<Ipv4Addr, NodeId>,
    has_stale_udp_flows: bool,
    /// The private ports whose entries have been deleted.
    private_ports: BTreeSet<Port>,
}

impl StaleEntryCleaner {
    /// Records that `target` was removed from the rules.
    pub fn record_removal(&mut self, target: Target) {
        self.removed_targets.insert(target, Instant::now());
    }

    /// Returns true if the last scan left UDP flows (one client's traffic each) to removed targets.
    ///
    /// Each must be deleted as soon as it is idle, before its replica is stopped for being idle.
    /// Otherwise, the next client with the same source port would be sent to the stopped replica.
    pub fn has_stale_udp_flows(&self) -> bool {
        self.has_stale_udp_flows
    }

    /// Returns the node behind a current or recent remote target.
    pub fn node_of(&self, ip: &Ipv4Addr) -> Option<NodeId> {
        self.nodes_by_target_ip.get(ip).copied()
    }

    /// Returns the addresses of the installed and the recently removed targets.
    pub fn ips_in_use(&self, installed: &Rules) -> BTreeSet<Ipv4Addr> {
        let removed = self.removed_targets.keys().copied();
        let targets = installed.targets().chain(removed);
        targets.map(|(_, addr)| *addr.ip()).collect()
    }

    /// Records the nodes of the remote backends in `table`. Of the addresses from earlier tables,
    /// it keeps only those `in_use`.
    pub fn record_remote_nodes(&mut self, table: &RouteTable, in_use: &BTreeSet<Ipv4Addr>) {
        self.nodes_by_target_ip.retain(|ip, _| in_use.contains(ip));

        for backend in table.ports.values().flat_map(|backends| backends.iter()) {
            let BackendAddress::Remote { ingress_ip, agent } = &backend.address else {
                continue;
            };

            // A remote replica is reached at its node's own address if that node is a *direct
            // peer*, or else at its address on the ingress network between the nodes.
            if let Some(agent) = rules::as_ipv4(agent)
                && table.direct_peers.contains(agent.ip())
            {
                self.nodes_by_target_ip.insert(*agent.ip(), backend.node);
            }
            if let Some(ip) = ingress_ip {
                self.nodes_by_target_ip.insert(*ip, backend.node);
            }
        }
    }

    /// Returns the addresses of the current and recent targets on `nodes`.
    fn target_ips_on(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<Ipv4Addr> {
        self.nodes_by_target_ip
            .iter()
            .filter(|(_, node)| nodes.contains(node))
            .map(|(ip, _)| *ip)
            .collect()
    }

    /// Deletes ended connections to targets that are not `installed`, and stuck connections to
    /// `down_nodes`.
    pub fn delete_stale(
        &mut self,
        netfilter: &mut Netfilter,
        installed: &Rules,
        down_nodes: &BTreeSet<NodeId>,
        scan: Scan,
    ) {
        self.has_stale_udp_flows = false;
        let targets: BTreeSet<Target> = installed.targets().collect();

        // Stop scanning for old removed targets, except on a node that is down. A connection to it
        // can become stuck at any later time.
        let down_ips = self.target_ips_on(down_nodes);
        self.removed_targets.retain(|(_, addr), since| {
            since.elapsed() < REMOVED_TARGET_MAX_AGE || down_ips.contains(addr.ip())
        });

        // If the dump fails, the removed targets stay for the next scan.
        let Some(dump) = self.dump(netfilter, scan, &targets, &down_ips) else {
            return;
        };

        let mut targets_with_entries = BTreeSet::new();
        for entry in &dump.entries {
            targets_with_entries.insert(entry.target());

            let is_removed = !targets.contains(&entry.target());
            let is_obsolete = is_removed && self.is_obsolete(entry, scan, &netfilter.timeouts);
            if is_obsolete || is_stuck_on(&down_ips, entry, &netfilter.timeouts) {
                netfilter.delete(entry);
            } else if is_removed && entry.state == ConnectionState::Udp {
                self.has_stale_udp_flows = true;
            }
        }

        self.removed_targets.retain(|target, since| {
            // A target without entries needs no further scan, unless it was only just removed.
            targets_with_entries.contains(target) || since.elapsed() < REMOVED_TARGET_MIN_AGE
        });
    }

    /// Lists the entries that `scan` examines. `installed` has the targets of the rules.
    fn dump(
        &self,
        netfilter: &mut Netfilter,
        scan: Scan,
        installed: &BTreeSet<Target>,
        down_ips: &BTreeSet<Ipv4Addr>,
    ) -> Option<ConntrackDump> {
        match scan {
            Scan::Full => netfilter.dump(EntryFilter::All),
            Scan::Recent | Scan::Unreachable => {
                let down = installed
                    .iter()
                    .filter(|(_, addr)| down_ips.contains(addr.ip()));
                let scanned = down.chain(self.removed_targets.keys());
                netfilter.dump_for(&scanned.map(|(_, addr)| *addr.ip()).collect())
            }
        }
    }

    /// Returns true if `entry`, whose target is no longer in the rules, must be deleted.
    fn is_obsolete(&self, entry: &ConntrackEntry, scan: Scan, timeouts: &Timeouts) -> bool {
        match entry.state {
            ConnectionState::SynSent => !self.may_still_answer(entry.target(), scan),
            ConnectionState::Reset => true,
            ConnectionState::Finished => !timeouts.recently_finished(entry),
            // Delete an idle flow, because a new client may reuse its source port. Delete a busy
            // flow after the drain grace period, because it would otherwise keep sending to the
            // stopped replica forever.
            ConnectionState::Udp => {
                let removed_at = self.removed_targets.get(&entry.target());
                let grace_expired = removed_at.is_none_or(|at| at.elapsed() >= DRAIN_GRACE);
                grace_expired || timeouts.is_idle(entry)
            }
            ConnectionState::SynReceived
            | ConnectionState::Established
            | ConnectionState::FinWait
            | ConnectionState::CloseWait => false,
        }
    }

    /// Returns true if a removed target's answer to a SYN may be on its way. If it arrived between
    /// the dump and the deletion, the deletion would reset an established connection.
    fn may_still_answer(&self, target: Target, scan: Scan) -> bool {
        if scan == Scan::Unreachable {
            return false;
        }

        let removed_at = self.removed_targets.get(&target);
        removed_at.is_some_and(|at| at.elapsed() < REROUTE_AFTER)
    }

    /// Deletes all entries of the ports that have become private in `table`. Their connections
    /// would otherwise continue without a rule. After a failed dump, the next call tries again.
    pub fn delete_private(
        &mut self,
        netfilter: &mut Netfilter,
        installed: &Rules,
        table: &RouteTable,
    ) {
        self.private_ports
            .retain(|port| table.access.contains_key(port));
        // `table.access` has one entry for each private port. `private_ports` is now a subset of
        // them, so equal sizes mean equal sets.
        let are_all_ports_done = self.private_ports.len() == table.access.len();
        if are_all_ports_done {
            return;
        }
        let Some(dump) = netfilter.dump(EntryFilter::All) else {
            return;
        };

        for entry in &dump.entries {
            if let Some(port) = installed.port_of(entry)
                && table.access.contains_key(&port)
            {
                netfilter.delete(entry);
            }
        }
        // Only now are the ports done: a failed dump has returned above.
        self.private_ports = table.access.keys().copied().collect();
    }

    /// Deletes the entries for containers that have stopped and for nodes that have gone down since
    /// `previous`. The client's next packet is then rerouted or rejected.
    pub fn delete_dead(
        &self,
        netfilter: &mut Netfilter,
        previous: &RouteTable,
        table: &RouteTable,
    ) {
        let stopped = &container_addrs(previous) - &container_addrs(table);
        let newly_down = &*table.down_nodes - &*previous.down_nodes;
        let down_ips = self.target_ips_on(&newly_down);

        let stopped_ips = stopped.iter().map(SocketAddrV4::ip);
        let ips = stopped_ips.chain(&down_ips).copied().collect();
        let Some(dump) = netfilter.dump_for(&ips) else {
            return;
        };

        for entry in &dump.entries {
            let has_stopped = stopped.contains(&entry.backend_addr);
            if has_stopped || is_stuck_on(&down_ips, entry, &netfilter.timeouts) {
                netfilter.delete(entry);
            }
        }
    }
}

/// Returns true if `entry` leads to one of `down_ips` and makes no progress.
///
/// The other connections to a node that is down are kept, because its containers may still run
/// while only its agent is down. Later scans check them again.
fn is_stuck_on(down_ips: &BTreeSet<Ipv4Addr>, entry: &ConntrackEntry, timeouts: &Timeouts) -> bool {
    down_ips.contains(entry.backend_addr.ip()) && timeouts.is_stuck(entry)
}

/// Returns the target addresses of the local containers that are running.
fn container_addrs(table: &RouteTable) -> BTreeSet<SocketAddrV4> {
    table
        .local_targets
        .values()
        .chain(table.draining_targets.values())
        .filter_map(rules::as_ipv4)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::spec::Protocol;

    #[tokio::test(start_paused = true)]
    async fn removed_target_gets_time_to_answer_unless_it_is_unreachable() {
        let target = (Protocol::Tcp, "10.0.0.2:80".parse().unwrap());
        let mut cleaner = StaleEntryCleaner::default();
        cleaner.record_removal(target);

        assert!(cleaner.may_still_answer(target, Scan::Recent));
        assert!(!cleaner.may_still_answer(target, Scan::Unreachable));

        tokio::time::advance(REROUTE_AFTER).await;
        assert!(!cleaner.may_still_answer(target, Scan::Recent));
    }
}
