//! The packet that the filter is evaluated for, and what is known about its origin.
//!
//! firewalld applies the rules of one zone, which it selects by the packet's source or interface.
//! A port that is open in another zone is still closed, so the interface must be known there.

use super::{Match, Port, Sources};
use peer_linux::tool::{ToolError, run};
use peer_model::networks::{BRIDGE_PREFIX, INGRESS_INTERFACE};
use std::net::{IpAddr, Ipv4Addr};

/// The first packet of a connection or a flow.
#[derive(Debug, Clone, Copy)]
pub struct Packet<'a> {
    /// Its destination.
    pub port: Port,
    /// Its origin.
    pub sender: Sender<'a>,
    /// The interface on which packets from other machines arrive, if it is known.
    pub uplink: Option<&'a Uplink>,
}

/// The origin of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sender<'a> {
    /// Another node. The firewall may list its address.
    Node,
    /// Any other machine. No zone of firewalld lists its address.
    Client,
    /// A container of this machine.
    Container,
    /// Any machine whose packets arrive at this entrance.
    At(&'a Entrance),
}

/// A way on which packets from other machines reach this machine.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entrance {
    /// The interface on which they arrive.
    pub interface: String,
    /// Their destination, which may be an address of another interface.
    pub address: Ipv4Addr,
}

impl<'a> Packet<'a> {
    /// Returns the packet's entrance, if it is known.
    pub(super) fn entrance(self) -> Option<&'a Entrance> {
        match self.sender {
            Sender::At(entrance) => Some(entrance),
            Sender::Node | Sender::Client | Sender::Container => None,
        }
    }

    /// Returns whether the packet's destination is among `addresses`, which may be unknown.
    pub(super) fn is_addressed_to(self, addresses: Option<Sources>) -> Match {
        match (self.entrance(), addresses) {
            (Some(entrance), Some(addresses)) => {
                Match::of(addresses.contains(&entrance.address.to_bits()))
            }
            _ => Match::Maybe,
        }
    }

    /// Returns whether the packet arrives on the interface `pattern`, which can end in a wildcard.
    pub(super) fn arrives_on(self, pattern: &str) -> Match {
        let prefix = pattern.strip_suffix(['+', '*']);
        if self.sender == Sender::Container {
            if prefix.is_some() || is_container_bridge(pattern) {
                return Match::Maybe;
            }
            return Match::No;
        }

        let interface = match (self.entrance(), self.uplink) {
            (Some(entrance), _) => &entrance.interface,
            (None, Some(uplink)) => &uplink.name,
            (None, None) => return Match::unless(is_local_interface(pattern)),
        };
        match prefix {
            Some(prefix) => Match::of(interface.starts_with(prefix)),
            // A name that starts with `@` refers to a set, whose elements are not read.
            None if pattern.starts_with('@') => Match::Maybe,
            None => Match::of(interface == pattern),
        }
    }

    /// Returns whether a rule in `chain` applies, given the result of its conditions.
    pub(super) fn meets_rule(self, chain: &str, conditions: Match) -> Match {
        if self.sender != Sender::Client || self.uplink.is_none() {
            return conditions;
        }

        // The interface is known, so an undecided rule in these chains selects a zone by source. No
        // zone lists the address of a `Sender::Client`, so that rule does not match.
        if selects_zone(chain) && conditions == Match::Maybe {
            return Match::No;
        }
        conditions
    }

    /// Returns how to open the port in firewalld.
    pub(super) fn firewalld_fix(self) -> String {
        let port = self.port;
        let command = |zone_flag: &str| {
            format!(
                "firewall-cmd --permanent {zone_flag}--add-port={port} && firewall-cmd --reload"
            )
        };

        let uplink = self.uplink.filter(|_| self.sender != Sender::Container);
        let Some(Uplink { name, zone }) = uplink else {
            return format!("run `{}`", command(""));
        };

        match zone {
            Zone::Named(zone) => {
                let zone_flag = format!("--zone={zone} ");
                format!("run `{}` to open it on {name}", command(&zone_flag))
            }
            Zone::Default => format!("run `{}` to open it on {name}", command("")),
            Zone::Unknown => format!(
                "run `{}`; the zone of {name} is unknown because `firewall-cmd \
                 --get-zone-of-interface={name}` failed, so replace ZONE with it",
                command("--zone=ZONE ")
            ),
        }
    }
}

/// Returns true for the chains in which firewalld selects a zone or a policy, with either backend.
pub(super) fn selects_zone(chain: &str) -> bool {
    let name = chain.strip_prefix("filter_").unwrap_or(chain);
    let prefixes = ["INPUT_ZONES", "INPUT_POLICIES", "INPUT_dispatch"];
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// The interface that leads to other machines.
#[derive(Debug, PartialEq)]
pub struct Uplink {
    /// The name of the device.
    pub name: String,
    /// Its zone in firewalld.
    pub zone: Zone,
}

/// The zone of an interface in firewalld.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Zone {
    /// The interface is bound to this zone.
    Named(String),
    /// The interface is bound to no zone, so the default zone applies.
    Default,
    /// The query failed.
    Unknown,
}

impl Zone {
    /// Interprets the result of `firewall-cmd --get-zone-of-interface`.
    fn from_query(result: Result<String, ToolError>) -> Self {
        match result {
            Ok(name) => Self::Named(name.trim().to_owned()),
            // Usage errors have the same exit code, 2. The text is not translated, but some
            // versions put colour codes around it.
            Err(ToolError::Failed { stderr: Some(line) }) if line.contains("no zone") => {
                Self::Default
            }
            Err(_) => Self::Unknown,
        }
    }
}

impl Uplink {
    /// Finds the interface that receives the packets for `ip`, and its zone.
    pub async fn find(ip: IpAddr, default_interface: Option<&str>) -> Option<Self> {
        let name = receiving_interface(ip, default_interface)?;

        let query = format!("--get-zone-of-interface={name}");
        let output = run("firewall-cmd", &[query.as_str()], "").await;
        let zone = Zone::from_query(output);
        Some(Self { name, zone })
    }
}

/// Returns the interface that has `ip`, or else that of the default route, or else the first one.
fn receiving_interface(ip: IpAddr, default_interface: Option<&str>) -> Option<String> {
    let mut interfaces = if_addrs::get_if_addrs().ok()?;
    interfaces.retain(|interface| !is_local_interface(&interface.name));

    let with_ip = interfaces.iter().find(|interface| interface.ip() == ip);
    let name = match (with_ip, default_interface) {
        (Some(interface), _) => interface.name.as_str(),
        (None, Some(name)) => name,
        (None, None) => interfaces.first()?.name.as_str(),
    };

    // An address can have a label, such as `eth0:1`.
    name.split(':').next().map(str::to_owned)
}

/// Returns true for the interfaces on which no packet from another machine arrives.
pub fn is_local_interface(name: &str) -> bool {
    is_container_bridge(name) || ["lo", INGRESS_INTERFACE].contains(&name)
}

/// Returns true for the bridges to which the engine attaches containers.
pub fn is_container_bridge(name: &str) -> bool {
    // Docker appends a network's short id. Another bridge, such as `br-lan`, can be the uplink.
    if let Some(id) = name.strip_prefix("br-") {
        return id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    }

    name.starts_with(BRIDGE_PREFIX) || ["docker0", "docker_gwbridge"].contains(&name)
}

#[cfg(test)]
mod tests {
    use super::super::{Firewall, parse_nftables};
    use super::*;
    use serde_json::{Value, json};

    /// firewalld's iptables backend. Port 9001 is open only in the default zone, 9002 in the zone
    /// of eth0, and every port for one subnet.
    const IPTABLES_BACKEND: &str = "-P INPUT ACCEPT
-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -j ACCEPT
-A INPUT -i lo -j ACCEPT
-A INPUT -j INPUT_ZONES
-A INPUT -j REJECT --reject-with icmp-host-prohibited
-A INPUT_ZONES -s 10.9.0.0/24 -g IN_trusted
-A INPUT_ZONES -i wg+ -g IN_trusted
-A INPUT_ZONES -i eth0 -g IN_external
-A INPUT_ZONES -g IN_public
-A IN_trusted -j ACCEPT
-A IN_external -p tcp -m tcp --dport 9002 -j ACCEPT
-A IN_public -p tcp -m tcp --dport 9001 -j ACCEPT
";

    /// Returns the same zones for the nftables backend.
    fn nftables_backend() -> String {
        let rule = |chain: &str, expr: Value| {
            json!({ "rule": {
                "family": "inet", "table": "firewalld", "chain": chain, "expr": expr,
            } })
        };
        let equals = |left: Value, right: Value| json!({ "match": { "op": "==", "left": left, "right": right } });
        let header = |protocol: &str, field: &str| json!({ "payload": { "protocol": protocol, "field": field } });
        let interface = |name: &str| equals(json!({ "meta": { "key": "iifname" } }), json!(name));
        let port = |number: u16| equals(header("tcp", "dport"), json!(number));
        let goto = |zone: &str| json!({ "goto": { "target": zone } });

        let subnet = json!({ "prefix": { "addr": "10.9.0.0", "len": 24 } });
        let source = equals(header("ip", "saddr"), subnet);
        let accept = json!({ "accept": null });
        let zones = "filter_INPUT_ZONES";
        let objects = [
            json!({ "chain": {
                "family": "inet", "table": "firewalld", "name": "filter_INPUT", "hook": "input",
            } }),
            rule("filter_INPUT", json!([{ "jump": { "target": zones } }])),
            rule("filter_INPUT", json!([{ "reject": null }])),
            rule(zones, json!([source, goto("trusted")])),
            rule(zones, json!([interface("wg*"), goto("trusted")])),
            rule(zones, json!([interface("eth0"), goto("external")])),
            rule(zones, json!([goto("public")])),
            rule("trusted", json!([accept])),
            rule("external", json!([port(9002), accept])),
            rule("public", json!([port(9001), accept])),
        ];
        json!({ "nftables": objects }).to_string()
    }

    /// Returns firewalld with each of its backends, on a machine with this uplink. Newer versions
    /// have another name for the chain that selects the zone.
    fn firewalls(name: &str, zone: &Zone) -> [Firewall; 4] {
        let firewall = |iptables: &str, nftables: &str| Firewall {
            tool: "iptables",
            family: "ip",
            iptables: iptables.to_owned(),
            nftables: parse_nftables(nftables),
            uplink: Some(Uplink {
                name: name.to_owned(),
                zone: zone.clone(),
            }),
        };
        let newer = |rules: &str| rules.replace("INPUT_ZONES", "INPUT_dispatch");
        [
            firewall(IPTABLES_BACKEND, ""),
            firewall("", &nftables_backend()),
            firewall(&newer(IPTABLES_BACKEND), ""),
            firewall("", &newer(&nftables_backend())),
        ]
    }

    fn tcp(number: u16) -> Port {
        Port {
            protocol: "tcp",
            number,
        }
    }

    #[test]
    fn port_that_is_open_only_in_other_zones_gets_command_for_zone_of_uplink() {
        for firewall in firewalls("eth0", &Zone::Named("external".to_owned())) {
            assert!(firewall.has_firewalld());
            assert_eq!(
                firewall.fix(tcp(9001), Sender::Client).unwrap(),
                "run `firewall-cmd --permanent --zone=external --add-port=9001/tcp && firewall-cmd \
                 --reload` to open it on eth0"
            );
            assert_eq!(firewall.fix(tcp(9002), Sender::Client), None);
        }
    }

    #[test]
    fn uplink_without_zone_is_in_default_zone() {
        for firewall in firewalls("eth1", &Zone::Default) {
            assert_eq!(firewall.fix(tcp(9001), Sender::Client), None);

            let fix = firewall.fix(tcp(9002), Sender::Client).unwrap();
            assert!(fix.contains("--permanent --add-port=9002/tcp"), "{fix}");
        }
    }

    #[test]
    fn only_the_answer_no_zone_means_default_zone() {
        for (stderr, zone) in [
            ("no zone", Zone::Default),
            ("\x1b[91mno zone\x1b[00m", Zone::Default),
            ("FirewallD is not running", Zone::Unknown),
        ] {
            let error = ToolError::Failed {
                stderr: Some(stderr.to_owned()),
            };
            assert_eq!(Zone::from_query(Err(error)), zone, "{stderr}");
        }

        let missing = ToolError::NotInstalled("firewall-cmd");
        assert_eq!(Zone::from_query(Err(missing)), Zone::Unknown);

        let bound = Zone::from_query(Ok("external\n".to_owned()));
        assert_eq!(bound, Zone::Named("external".to_owned()));
    }

    #[test]
    fn fix_reports_unknown_zone() {
        for firewall in firewalls("eth0", &Zone::Unknown) {
            let fix = firewall.fix(tcp(9001), Sender::Client).unwrap();
            assert!(fix.contains("--zone=ZONE --add-port=9001/tcp"), "{fix}");
            assert!(fix.contains("the zone of eth0 is unknown"), "{fix}");
        }
    }

    #[test]
    fn wildcard_selects_zone_of_uplink() {
        for firewall in firewalls("wg0", &Zone::Default) {
            assert_eq!(firewall.fix(tcp(80), Sender::Client), None);
        }
    }

    #[test]
    fn zone_with_sources_may_admit_other_nodes() {
        for firewall in firewalls("eth0", &Zone::Named("external".to_owned())) {
            assert_eq!(firewall.fix(tcp(7373), Sender::Node), None);
        }
    }

    #[test]
    fn container_is_admitted_only_by_rule_for_its_bridge() {
        for (interface, is_admitted) in [("pb-+", true), ("docker0", true), ("eth0", false)] {
            let firewall = Firewall {
                tool: "iptables",
                family: "ip",
                iptables: format!("-P INPUT DROP\n-A INPUT -i {interface} -j ACCEPT"),
                nftables: Vec::new(),
                uplink: None,
            };

            let fix = firewall.fix(tcp(80), Sender::Container);
            assert_eq!(fix.is_none(), is_admitted, "{interface}");
        }
    }
}
