//! The nftables chains that match a connection to a published port, and select its replica.
//!
//! *Standby* targets are remote replicas, for the clients that a local one has refused.

use super::port_rule::{PortRule, Selection};
use super::syntax::{
    comma_separated, format_port, format_target, from_container_bridges, match_range, set_mark,
    write_chain, write_collection,
};
use super::{RuleConfig, Rules};
use crate::kernel::split::Group;
use peer_linux::nft_share::match_share;
use peer_model::spec::Protocol;
use peer_routing::Port;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

/// The type of a map from a published port to its chain.
const PORT_VERDICT_TYPE: &str = "inet_proto . inet_service : verdict";

impl Rules {
    /// Writes the chain `published`, and one chain per port or range that selects a replica.
    pub(super) fn write_published_ports(
        &self,
        out: &mut String,
        config: &RuleConfig,
    ) -> std::fmt::Result {
        let verdicts = self
            .ports
            .iter()
            .filter(|(_, rule)| !rule.is_range())
            .map(|(port, _)| port_verdict(port, &port_chain(port)));
        write_collection(out, "map published_ports", PORT_VERDICT_TYPE, verdicts)?;

        for (port, rule) in &self.ports {
            self.write_port_chain(out, port, rule)?;
        }

        let mut rules = Vec::new();
        if !self.direct_peers.is_empty() {
            self.write_direct_ports(out)?;
            let from_direct_peer = "ip saddr @direct_peers fib daddr type local";
            rules.push(format!(
                "{from_direct_peer} meta l4proto . th dport vmap @direct_ports"
            ));
        }

        // The *gate* admits only the clients that ufw or firewalld accepts. It also covers
        // host-mode ports, which the engine binds on all addresses. Its rule must therefore come
        // before the one that skips all addresses other than `publish_on`.
        if let Some(gate) = &self.gate {
            write_chain(out, "firewall", gate.statements(&from_container_bridges()))?;
            rules.push("fib daddr type local jump firewall".to_owned());
        }

        if let Some(address) = config.publish_on {
            rules.push(format!("ip daddr != {address} return"));
        }
        rules.push("fib daddr type != local return".to_owned());
        // The userspace listener handles loopback. DNAT would require enabling routing of loopback
        // addresses on the host.
        rules.push("ip daddr 127.0.0.0/8 return".to_owned());

        rules.push("meta l4proto . th dport vmap @published_ports".to_owned());
        for (port, rule) in &self.ports {
            if let Some(last) = rule.last_port {
                let in_range = match_range(port, last);
                rules.push(format!("{in_range} goto {}", port_chain(port)));
            }
        }

        write_chain(out, "published", rules)
    }

    /// Writes the chain that selects a replica for one port or range.
    fn write_port_chain(&self, out: &mut String, port: &Port, rule: &PortRule) -> std::fmt::Result {
        let mut rules = Vec::new();

        // A bridge does not send a packet back through the port on which it arrived. So
        // connections from this port's own local replicas go to the userspace listener.
        let ips = rule.targets.iter().map(SocketAddrV4::ip);
        let local_ips = comma_separated(ips.filter(|ip| self.is_local(ip)));
        if !local_ips.is_empty() {
            rules.push(format!("ip saddr {{ {local_ips} }} return"));
        }

        rules.extend(self.select_replica(port, rule));
        write_chain(out, &port_chain(port), rules)
    }

    /// Writes the set `direct_peers`, and the map `direct_ports` for their connections. The map
    /// leads to one chain per port, which selects a local replica.
    ///
    /// A port without a local replica has no such chain, so a connection from a peer with an
    /// outdated table is forwarded again.
    fn write_direct_ports(&self, out: &mut String) -> std::fmt::Result {
        write_collection(out, "set direct_peers", "ipv4_addr", &self.direct_peers)?;

        let mut verdicts = Vec::new();
        for (port, rule) in &self.ports {
            let (protocol, _) = port;
            if rule.is_range() || *protocol != Protocol::Tcp {
                continue;
            }

            // The local replicas alone would not get the right shares, so use the normal chain.
            if let Selection::Split(_) = rule.selection {
                verdicts.push(port_verdict(port, &port_chain(port)));
                continue;
            }

            let mut local_targets = rule.targets.clone();
            local_targets.retain(|addr| self.is_local(addr.ip()));
            if !local_targets.is_empty() {
                let chain = format!("direct_{}", port_chain(port));
                let local_rule = PortRule::round_robin(local_targets);
                write_chain(out, &chain, self.select_replica(port, &local_rule))?;
                verdicts.push(port_verdict(port, &chain));
            }
        }

        write_collection(out, "map direct_ports", PORT_VERDICT_TYPE, verdicts)
    }

    /// Returns the statements that select a replica for a port or a range.
    fn select_replica(&self, port: &Port, rule: &PortRule) -> Vec<String> {
        let mut statements = self.skip_host_ports(port, rule);

        // Without a replica, drop the packet, so that it leaves no conntrack entry. Such an entry
        // would keep a UDP flow untranslated even after the first replica has started.
        if rule.targets.is_empty() {
            statements.push("drop".to_owned());
            return statements;
        }

        statements.push(set_mark());
        match &rule.selection {
            Selection::RoundRobin => statements.push(round_robin(port, rule, &rule.targets)),
            Selection::WithStandby(standby) => {
                // `refused_clients` has the clients whose last attempt a local replica has refused.
                let select = round_robin(port, rule, standby);
                statements.push(format!("ip saddr . tcp sport @refused_clients {select}"));
                statements.push(round_robin(port, rule, &rule.targets));
            }
            Selection::Split(groups) => {
                for group in groups {
                    statements.push(select_in_group(port, rule, group));
                }
            }
        }
        statements
    }

    /// Returns the statements that exclude [`Self::host_ports`] from a port or a range, so that
    /// other programs keep their traffic.
    fn skip_host_ports(&self, port: &Port, rule: &PortRule) -> Vec<String> {
        let (protocol, first) = *port;
        let last = rule.last_port.unwrap_or(first);
        // `host_ports` is sorted by port and then address. These are the lowest and highest
        // address.
        let inside = (*port, Ipv4Addr::UNSPECIFIED)..=((protocol, last), Ipv4Addr::BROADCAST);

        let mut numbers_by_ip: BTreeMap<Ipv4Addr, Vec<u16>> = BTreeMap::new();
        for ((_, number), ip) in self.host_ports.range(inside) {
            numbers_by_ip.entry(*ip).or_default().push(*number);
        }

        let mut statements = Vec::new();
        for (ip, numbers) in numbers_by_ip {
            let skip = format!("th dport {{ {} }} return", comma_separated(numbers));
            if ip.is_unspecified() {
                statements.push(skip);
            } else {
                statements.push(format!("ip daddr {ip} {skip}"));
            }
        }
        statements
    }

    /// Returns true if the target address `ip` belongs to a container on this node.
    fn is_local(&self, ip: &Ipv4Addr) -> bool {
        !self.is_ingress_address(ip) && !self.direct_peers.contains(ip)
    }
}

/// Returns the statement that counts a group's share of the connections and sends it there.
fn select_in_group(port: &Port, rule: &PortRule, group: &Group) -> String {
    let mut parts = Vec::new();
    if let Some(percent) = group.percent {
        parts.push(match_share(percent));
    }
    if let Some(names) = group.counters(*port) {
        parts.push(format!("counter name \"{}\"", names.attempts));
    }
    parts.push(round_robin(port, rule, &group.targets));

    parts.join(" ")
}

/// Returns the statement that translates each new connection to the next of `targets`.
fn round_robin(port: &Port, rule: &PortRule, targets: &[SocketAddrV4]) -> String {
    // A range keeps the connection's port, because nftables cannot add an offset to it.
    let is_range = rule.is_range();
    let slots = comma_separated(targets.iter().enumerate().map(|(index, addr)| {
        if is_range {
            format!("{index} : {}", addr.ip())
        } else {
            format!("{index} : {}", format_target(addr))
        }
    }));

    let (protocol, _) = port;
    format!(
        "meta l4proto {} dnat to numgen inc mod {} map {{ {slots} }}",
        protocol.as_str(),
        targets.len()
    )
}

fn port_chain((protocol, number): &Port) -> String {
    format!("{}_{number}", protocol.as_str())
}

/// Returns an element of a map with the type [`PORT_VERDICT_TYPE`].
fn port_verdict(port: &Port, chain: &str) -> String {
    format!("{} : goto {chain}", format_port(port))
}
