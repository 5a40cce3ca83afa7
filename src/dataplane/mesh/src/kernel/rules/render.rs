//! The `nft` script for the whole table, and the base chains that all ports share.
//!
//! A port's [standby targets](super::published) get the clients that a local replica has refused.
//! Counters exist only during a canary release.

use super::ingress::write_ingress_filter;
use super::syntax::{from_container_bridges, has_mark, write_chain, write_collection};
use super::{RuleConfig, Rules, TABLE};
use peer_linux::conntrack::MARK;
use peer_model::networks::{INGRESS_INTERFACE, Ipv4Net};
use std::fmt::Write;

/// The type of the set `refused_clients`, which has the sources of refused connections. An element
/// lasts for the first retransmissions of a SYN.
const REFUSED_CLIENTS_TYPE: &str =
    "ipv4_addr . inet_service; size 65536; flags dynamic, timeout; timeout 5s";

impl Rules {
    /// Renders an `nft` script that replaces the mesh's table with these rules in one transaction.
    pub fn render(&self, config: &RuleConfig) -> String {
        let mut text = format!("add table ip {TABLE}\ndelete table ip {TABLE}\n");
        if self.is_empty() {
            return text;
        }

        // Writing to a String can't fail.
        let _ = self.write(&mut text, config);
        text
    }

    fn write(&self, out: &mut String, config: &RuleConfig) -> std::fmt::Result {
        writeln!(out, "table ip {TABLE} {{")?;

        let internal = self.subnets.internal.iter().map(Ipv4Net::to_string);
        write_collection(
            out,
            "set internal_subnets",
            "ipv4_addr; flags interval",
            internal,
        )?;
        self.write_counters(out)?;

        if self.has_standby() {
            write_collection(out, "set refused_clients", REFUSED_CLIENTS_TYPE, [""; 0])?;
        }

        self.write_published_ports(out, config)?;
        if let Some(subnet) = self.subnets.ingress {
            self.write_ingress_targets(out, subnet)?;
            write_ingress_filter(out, subnet)?;
        }
        self.write_destination_nat(out)?;
        self.write_source_nat(out)?;

        if self.has_counters() {
            self.write_count_refused(out)?;
            self.write_retry_refused(out, "goto count_refused")?;
            self.write_count_unfinished(out)?;
        } else {
            self.write_retry_refused(out, "drop")?;
        }

        writeln!(out, "}}")
    }

    /// Writes the base chains that pass new connections to `published` and `ingress`.
    fn write_destination_nat(&self, out: &mut String) -> std::fmt::Result {
        let mut prerouting = vec!["type nat hook prerouting priority dstnat - 5".to_owned()];
        let mut output = vec!["type nat hook output priority -105".to_owned()];

        if let Some(subnet) = self.subnets.ingress {
            // With `goto`, traffic from the ingress network never reaches a published port, which
            // could send it back.
            prerouting.push(format!("iifname \"{INGRESS_INTERFACE}\" goto ingress"));

            // Containers and the host itself may also connect to ingress addresses.
            for bridge in from_container_bridges() {
                prerouting.push(format!(
                    "ip daddr {subnet} {bridge} ip saddr != @internal_subnets jump ingress"
                ));
            }
            output.push(format!("ip daddr {subnet} jump ingress"));
        }

        for (name, mut rules) in [("prerouting", prerouting), ("output", output)] {
            rules.push("goto published".to_owned());
            write_chain(out, name, rules)?;
        }
        Ok(())
    }

    /// Writes the chain that masquerades connections whose replies would not return to this host.
    fn write_source_nat(&self, out: &mut String) -> std::fmt::Result {
        let mut rules = vec![
            "type nat hook postrouting priority srcnat - 5".to_owned(),
            format!("oifname \"{INGRESS_INTERFACE}\" masquerade"),
            format!("ct mark & {MARK:#x} != {MARK:#x} return"),
            // A container on an internal network has no default route.
            "ip daddr @internal_subnets masquerade".to_owned(),
        ];

        if !self.direct_peers.is_empty() {
            rules.push("ip daddr @direct_peers masquerade".to_owned());
        }
        if let Some(subnet) = self.subnets.ingress {
            // Until the ingress interface exists, these packets would follow the default route.
            rules.push(format!("ip daddr {subnet} drop"));
        }
        for subnet in &self.hairpin_subnets {
            rules.push(format!("ip saddr {subnet} ip daddr {subnet} masquerade"));
        }

        write_chain(out, "postrouting", rules)
    }

    /// Writes the chain that drops the reset from a replica that has stopped or is not listening
    /// yet. The client retransmits its SYN a second later. The kernel has deleted the entry by
    /// then, so the retry goes to another replica.
    ///
    /// `verdict` drops the reset, or passes it to a chain that does.
    fn write_retry_refused(&self, out: &mut String, verdict: &str) -> std::fmt::Result {
        const REFUSAL: &str =
            "tcp flags & (syn | rst | ack) == (rst | ack) tcp sequence 0 ct direction reply";

        let mut rule = format!("{REFUSAL} {}", has_mark());
        if let Some(subnet) = self.subnets.ingress {
            // An ingress address has one replica. The reset must reach the node that selected it.
            write!(rule, " ct original ip daddr != {subnet}")?;
        }

        let mut rules = vec!["type filter hook prerouting priority mangle".to_owned()];
        if self.has_standby() {
            // This is a rule of its own, because it ends early if the set is full.
            let client = "ct original ip saddr . ct original proto-src";
            rules.push(format!("{rule} add @refused_clients {{ {client} }}"));
        }

        rules.push(format!("{rule} {verdict}"));
        write_chain(out, "retry_refused", rules)
    }

    /// Returns true if any port has standby targets.
    fn has_standby(&self) -> bool {
        self.ports.values().any(|rule| !rule.standby().is_empty())
    }
}
