//! The chains that connect the ingress network to the local replicas, and keep all other traffic
//! away from it.
//!
//! Other nodes send to a replica's ingress address. The container does not have that address, so
//! these chains translate it to the container's own.

use super::syntax::{
    comma_separated, format_port, format_target, from_container_bridges, has_mark, match_range,
    set_mark, write_chain, write_collection,
};
use super::{INGRESS_PORTS, Rules, Target};
use peer_linux::forwarding_probe;
use peer_model::networks::{INGRESS_INTERFACE, Ipv4Net};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

impl Rules {
    /// Writes the chain `ingress`, which translates ingress addresses to local replicas.
    pub(super) fn write_ingress_targets(
        &self,
        out: &mut String,
        subnet: Ipv4Net,
    ) -> std::fmt::Result {
        const KEY: &str = "ip daddr . meta l4proto . th dport";
        const KEY_TYPE: &str = "ipv4_addr . inet_proto . inet_service";

        // Older versions of nft cannot test whether a map has a key, so the keys are also in a set.
        let keys = self.ingress_targets.keys().map(format_ingress_key);
        write_collection(out, &format!("set {INGRESS_PORTS}"), KEY_TYPE, keys)?;

        let map_type = format!("{KEY_TYPE} : ipv4_addr . inet_service");
        let elements = self
            .ingress_targets
            .iter()
            .map(|(from, to)| format!("{} : {}", format_ingress_key(from), format_target(to)));
        write_collection(out, "map ingress_targets", &map_type, elements)?;

        let mut rules = self.probe_rules(subnet);

        // The map cannot match a range, so each range has a rule of its own.
        for (from, last) in &self.ingress_ranges {
            let Some(to) = self.ingress_targets.get(from) else {
                continue;
            };
            let (protocol, first) = from;
            let in_range = match_range(&(*protocol, first.port()), *last);
            rules.push(format!(
                "ip daddr {} {in_range} {} dnat to {}",
                first.ip(),
                set_mark(),
                to.ip()
            ));
        }

        rules.push(format!("{KEY} != @{INGRESS_PORTS} return"));
        rules.push(set_mark());
        rules.push(format!("dnat to {KEY} map @ingress_targets"));
        write_chain(out, "ingress", rules)
    }

    /// Returns the rules that forward this node's own probes like connections to a published port.
    /// A probe of the node's address goes back to the router, and any other goes to its replica.
    fn probe_rules(&self, subnet: Ipv4Net) -> Vec<String> {
        let is_probe = format!(
            "ip saddr {subnet} ip ttl {} meta l4proto tcp",
            forwarding_probe::TTL
        );
        let mark = set_mark();
        let mut rules = vec![format!(
            "{is_probe} fib daddr type local {mark} dnat to ip saddr"
        )];

        let replicas: BTreeMap<&Ipv4Addr, &Ipv4Addr> = self
            .ingress_targets
            .iter()
            .map(|((_, from), to)| (from.ip(), to.ip()))
            .collect();
        if !replicas.is_empty() {
            let keys = comma_separated(replicas.keys());
            let pairs = comma_separated(replicas.iter().map(|(from, to)| format!("{from} : {to}")));
            rules.push(format!(
                "{is_probe} ip daddr {{ {keys} }} {mark} dnat to ip daddr map {{ {pairs} }}"
            ));
        }
        rules
    }
}

/// Writes the chains that restrict the ingress interface.
///
/// Only connections to ingress targets may come from it. Only published ports, the host and its
/// containers may send to it.
pub(super) fn write_ingress_filter(out: &mut String, subnet: Ipv4Net) -> std::fmt::Result {
    let interface = format!("\"{INGRESS_INTERFACE}\"");
    let accept_forwarded = format!("{} accept", has_mark());

    // With a rejection, the sending node retries on another replica, or resets its client.
    let from_ingress = [
        &accept_forwarded,
        "ct direction reply accept",
        "meta l4proto tcp reject with tcp reset",
        "reject",
    ];
    write_chain(out, "from_ingress", from_ingress)?;

    let mut to_ingress = vec![accept_forwarded];
    for bridge in from_container_bridges() {
        to_ingress.push(format!("{bridge} accept"));
    }
    to_ingress.push("drop".to_owned());
    write_chain(out, "to_ingress", to_ingress)?;

    let check_incoming = format!("iifname {interface} goto from_ingress");
    let check_outgoing = format!("oifname {interface} goto to_ingress");
    let input_hook = "type filter hook input priority filter - 5";
    write_chain(out, "input", [input_hook, &check_incoming])?;
    let forward_hook = "type filter hook forward priority filter - 5";
    write_chain(
        out,
        "forward",
        [forward_hook, &check_incoming, &check_outgoing],
    )?;

    let drop_forged = format!("ip saddr {subnet} iifname != {{ {interface}, \"lo\" }} drop");
    let raw_hook = "type filter hook prerouting priority raw";
    write_chain(out, "drop_forged", [raw_hook, &drop_forged])
}

fn format_ingress_key((protocol, addr): &Target) -> String {
    format!("{} . {}", addr.ip(), format_port(&(*protocol, addr.port())))
}
