//! Generator of the nftables table `ip peer`, as a pure function of the route table.
//!
//! The table has one chain for each published port that the kernel forwards. It also connects the
//! ingress network to the local replicas, and keeps everything else away from that network. It
//! covers IPv4 only. IPv6 connections match no rule and reach the userspace listener on the same
//! port.
//!
//! A range of ports has one chain too. It has no listener, so only the kernel forwards it.
//!
//! With direct ports, a connection to a remote replica skips the ingress network, and goes to the
//! same published port on the direct peer. That node recognizes the sender's address and selects
//! one of its own replicas. A range never uses direct ports, because a program on that node may
//! listen on one of its ports. Neither does UDP.
//!
//! The chain of a port with a split has one rule for each [`Group`] of replicas, the old revision's
//! and the new one's.
//!
//! | Object | Purpose |
//! |---|---|
//! | `published`, `published_ports` | Match a new connection to a published port |
//! | `firewall` | Forward a connection only if ufw or firewalld would certainly accept it |
//! | `direct_peers`, `direct_ports` | Send a direct peer's connection to a local replica |
//! | `tcp_PORT`, `udp_PORT` | Select a replica |
//! | `ingress`, `ingress_ports`, `ingress_targets` | Translate an ingress address |
//! | `postrouting`, `internal_subnets` | Masquerade where replies would not return otherwise |
//! | `from_ingress`, `to_ingress`, `drop_forged` | Restrict the interface `peer-ingress` |
//! | `retry_refused` | Hide a refused connection from the client, which then retries |
//! | `count_refused`, `count_unfinished` | Count the failures of a canary release |
//! | `watch_connections`, `judge_connection` | Select the connections for `count_unfinished` |
//!
//! This module holds the data, [`Rules`]. `port_rule` decides how each port is forwarded, and
//! `render` writes the script.

mod canary_counters;
mod host_routes;
mod ingress;
mod port_rule;
mod published;
mod render;
mod syntax;

use super::gate::{Gate, PortSet};
use super::ranges::{self, HostPort};
use super::split::{CounterNames, Group};
use host_routes::connected_subnet;
use peer_linux::conntrack::ConntrackEntry;
pub use peer_linux::conntrack::Target;
use peer_model::ids::TaskId;
use peer_model::networks::Ipv4Net;
use peer_model::spec::Protocol;
use peer_routing::{Port, RouteTable, Subnets};
use port_rule::Selection;
pub use port_rule::{PortRule, as_ipv4, direct_target, dnat_target};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

/// Name of the mesh's nftables table.
pub const TABLE: &str = "peer";
/// Name of the set that holds the keys of [`Rules::ingress_targets`].
pub const INGRESS_PORTS: &str = "ingress_ports";

/// Node-wide settings for the rules, independent of the route table.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RuleConfig {
    /// The address on which ports are published, or `None` for all local addresses.
    pub publish_on: Option<Ipv4Addr>,
    /// The replica at which this node starts each round robin. It should differ between nodes.
    /// Otherwise, a few long-lived connections through different nodes all reach the same replica.
    pub round_robin_offset: usize,
}

/// The data from which the nftables table is rendered.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rules {
    /// The rule of each forwarded port. A range is listed under its first port, even if it has no
    /// target.
    pub ports: BTreeMap<Port, PortRule>,
    /// The addresses and published ports that other programs use. They are not forwarded.
    pub host_ports: BTreeSet<HostPort>,
    /// The local replica behind each ingress address and port.
    pub ingress_targets: BTreeMap<Target, SocketAddrV4>,
    /// The last port of each key of `ingress_targets` that starts a range.
    pub ingress_ranges: BTreeMap<Target, u16>,
    /// The addresses of the direct peers. Empty unless the cluster uses direct ports.
    pub direct_peers: BTreeSet<Ipv4Addr>,
    /// The ingress network and the internal networks.
    pub subnets: Subnets,
    /// The subnets of local replicas. Traffic that is forwarded back into its own subnet is
    /// masqueraded, so that the replies also pass through this host (hairpin NAT).
    pub hairpin_subnets: BTreeSet<Ipv4Net>,
    /// Limits [`Self::forwarded_ports`] to the clients that ufw or firewalld admits. `None` if
    /// neither is active.
    pub gate: Option<Gate>,
}

/// The state of this machine that the rules depend on.
#[derive(Default)]
pub struct HostState {
    /// The single ports that may get rules: those that the userspace listener has bound, with
    /// exceptions during a migration from or to Swarm.
    pub open_ports: BTreeSet<Port>,
    /// See [`Rules::host_ports`].
    pub host_ports: BTreeSet<HostPort>,
    /// The direct peers that do not accept this node's connections.
    pub blocked_peers: BTreeSet<Ipv4Addr>,
    /// The content of `/proc/net/route`.
    pub routes: String,
}

/// A group of replicas whose connections the rules count.
pub struct CountedGroup<'a> {
    /// The published port, or the first port of a range.
    pub port: Port,
    /// See [`PortRule::last_port`].
    pub last_port: Option<u16>,
    /// The replicas.
    pub group: &'a Group,
    /// The names of their counters.
    pub names: CounterNames,
}

impl Rules {
    /// Builds the rules for `table`.
    pub fn from_table(table: &RouteTable, config: &RuleConfig, host: HostState) -> Self {
        let usable_peers = &*table.direct_peers - &host.blocked_peers;

        let mut ports = BTreeMap::new();
        for (&port, backends) in &table.ports {
            // `None` means that the kernel does not forward this port.
            let rule = PortRule::new(table, port, backends, &host.open_ports, &usable_peers);
            if let Some(mut rule) = rule {
                rule.rotate(config.round_robin_offset);
                ports.insert(port, rule);
            }
        }

        let ingress_targets = table
            .ingress_targets
            .iter()
            .filter_map(|(from, to)| Some((*from, as_ipv4(to)?)))
            .collect();
        let hairpin_subnets = table
            .local_targets
            .values()
            .filter_map(as_ipv4)
            .filter_map(|addr| connected_subnet(*addr.ip(), &host.routes))
            .collect();

        Self {
            ports,
            host_ports: host.host_ports,
            ingress_targets,
            ingress_ranges: table.ingress_ranges.clone().into_iter().collect(),
            direct_peers: BTreeSet::clone(&table.direct_peers),
            subnets: table.subnets.clone(),
            hairpin_subnets,
            gate: None,
        }
    }

    /// Returns the ports that these rules or the engine forward past the input filter.
    pub fn forwarded_ports(&self, table: &RouteTable) -> PortSet {
        let mut ports = PortSet::default();
        for (port @ (_, number), rule) in &self.ports {
            ports.insert(*port, rule.last_port.unwrap_or(*number));
        }
        for port @ (_, number) in table.host_mode_ports.iter() {
            ports.insert(*port, *number);
        }
        ports
    }

    /// Returns true if the rules forward any connection.
    pub fn has_targets(&self) -> bool {
        self.targets().next().is_some()
    }

    /// Returns true if no table is needed. The ingress interface needs its filter even if nothing
    /// is forwarded.
    pub fn is_empty(&self) -> bool {
        let has_range = self.ports.values().any(PortRule::is_range);
        let has_ports = self.has_targets() || has_range || self.gate.is_some();
        !has_ports && self.subnets.ingress.is_none()
    }

    /// Returns all DNAT targets of published ports and ingress addresses.
    pub fn targets(&self) -> impl Iterator<Item = Target> {
        let published = self.ports.iter().flat_map(|((protocol, _), rule)| {
            // A standby target gets the connections that a local target has refused.
            let addrs = rule.targets.iter().chain(rule.standby());
            addrs.map(|addr| (*protocol, *addr))
        });
        let ingress = self
            .ingress_targets
            .iter()
            .map(|((protocol, _), addr)| (*protocol, *addr));
        published.chain(ingress)
    }

    /// Returns the last port of each target that stands for a range.
    pub fn range_targets(&self) -> ranges::RangeTargets {
        let mut last_ports = ranges::RangeTargets::new();

        for (&(protocol, _), rule) in &self.ports {
            let Some(last) = rule.last_port else {
                continue;
            };
            for addr in &rule.targets {
                last_ports.insert((protocol, *addr), last);
            }
        }

        for (&from, &last) in &self.ingress_ranges {
            let (protocol, _) = from;
            if let Some(addr) = self.ingress_targets.get(&from) {
                last_ports.insert((protocol, *addr), last);
            }
        }

        last_ports
    }

    /// Iterates over the groups that have counters.
    pub fn counted_groups(&self) -> impl Iterator<Item = CountedGroup<'_>> {
        self.ports.iter().flat_map(|(&port, rule)| {
            rule.groups().iter().filter_map(move |group| {
                let names = group.counters(port)?;
                Some(CountedGroup {
                    port,
                    last_port: rule.last_port,
                    group,
                    names,
                })
            })
        })
    }

    /// Returns true if the table has counters.
    pub fn has_counters(&self) -> bool {
        self.counted_groups().next().is_some()
    }

    /// Returns the published port or range that a connection was addressed to, or `None` if it was
    /// addressed to an ingress address.
    pub fn port_of(&self, entry: &ConntrackEntry) -> Option<Port> {
        let destination = entry.destination;
        if self.is_ingress_address(destination.ip()) {
            return None;
        }

        let (protocol, _) = entry.target();
        let port = (protocol, destination.port());
        Some(self.range_of(port).unwrap_or(port))
    }

    /// Returns the first port of the range that includes `port`, if there is one.
    fn range_of(&self, port: Port) -> Option<Port> {
        // No published port is inside a range, so only the nearest entry can include `port`.
        let (protocol, number) = port;
        let (&(range_protocol, first), rule) = self.ports.range(..=port).next_back()?;
        let last = rule.last_port?;
        (range_protocol == protocol && number <= last).then_some((protocol, first))
    }

    /// Returns the group that a connection was sent to, if its port has a split.
    pub fn group_of(&self, entry: &ConntrackEntry) -> Option<&Group> {
        let groups = self.ports.get(&self.port_of(entry)?)?.groups();
        groups
            .iter()
            .find(|group| group.targets.contains(&entry.backend_addr))
    }

    fn is_ingress_address(&self, ip: &Ipv4Addr) -> bool {
        self.subnets
            .ingress
            .is_some_and(|subnet| subnet.contains(ip))
    }
}

/// Returns rules that use every feature, for checking that the kernel supports them. Their
/// addresses, ports and task id are arbitrary.
pub fn sample() -> Rules {
    let addr = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 80);
    let subnet = Ipv4Net::from(*addr.ip());
    let group = |is_canary, percent| Group {
        is_canary,
        percent,
        targets: vec![addr],
        task: TaskId::from_u128(0),
    };

    let split = PortRule {
        selection: Selection::Split(vec![group(true, Some(10)), group(false, None)]),
        ..PortRule::round_robin(vec![addr, addr])
    };
    let with_standby = PortRule {
        selection: Selection::WithStandby(vec![addr]),
        ..PortRule::round_robin(vec![addr])
    };
    let range = PortRule {
        last_port: Some(400),
        ..PortRule::round_robin(vec![addr])
    };

    Rules {
        ports: BTreeMap::from([
            ((Protocol::Tcp, 80), split),
            ((Protocol::Tcp, 81), with_standby),
            ((Protocol::Udp, 80), range),
        ]),
        host_ports: BTreeSet::from([((Protocol::Udp, 123), *addr.ip())]),
        ingress_targets: BTreeMap::from([((Protocol::Tcp, addr), addr)]),
        ingress_ranges: BTreeMap::from([((Protocol::Tcp, addr), 400)]),
        direct_peers: BTreeSet::from([Ipv4Addr::new(192, 0, 2, 2)]),
        subnets: Subnets {
            ingress: Some(subnet),
            internal: BTreeSet::from([subnet]),
        },
        hairpin_subnets: BTreeSet::from([subnet]),
        gate: None,
    }
}

#[cfg(test)]
mod tests {
    use super::port_rule::dnat_targets;
    use super::*;
    use crate::kernel::listing::Listing;
    use peer_model::ids::NodeId;
    use peer_routing::{Backend, BackendAddress, Backends};
    use std::net::SocketAddr;

    const ROUTES: &str = "\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
eth0\t00000000\t010A000A\t0003\t0\t0\t0\t00000000\t0\t0\t0
eth0\t0000000A\t00000000\t0001\t0\t0\t0\t000000FF\t0\t0\t0
docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0
";

    fn config() -> RuleConfig {
        RuleConfig {
            publish_on: None,
            round_robin_offset: 1,
        }
    }

    fn local(n: u8) -> Backend {
        let address = BackendAddress::Local([172, 17, 0, n].into());
        Backend {
            task: TaskId::from_u128(n.into()),
            node: NodeId::from_u128(1),
            target: 80,
            address,
        }
    }

    fn remote(n: u8, ingress_ip: Option<Ipv4Addr>) -> Backend {
        let address = BackendAddress::Remote {
            agent: SocketAddr::from(([10, 0, 0, n], 7373)),
            ingress_ip,
        };
        Backend {
            task: TaskId::from_u128(n.into()),
            node: NodeId::from_u128(n.into()),
            target: 80,
            address,
        }
    }

    const REMOTE_IP: Option<Ipv4Addr> = Some(Ipv4Addr::new(10, 192, 0, 3));
    const WEB: Port = (Protocol::Tcp, 9000);
    const DNS: Port = (Protocol::Udp, 53);

    #[test]
    fn kernel_forwards_port_only_if_it_reaches_every_replica() {
        let dnat_targets = |port, backends: &[Backend]| {
            dnat_targets(port, &backends.iter().cloned().collect(), &BTreeSet::new())
        };
        let backends = [local(2), remote(3, REMOTE_IP)];
        let addrs: Vec<SocketAddrV4> = ["172.17.0.2:80", "10.192.0.3:80"]
            .map(|text| text.parse().unwrap())
            .into();
        assert_eq!(dnat_targets(WEB, &backends), Some(addrs));
        assert_eq!(dnat_targets(WEB, &[local(2), remote(3, None)]), None);
        assert_eq!(dnat_targets(WEB, &[]), None, "clients wait at the listener");
        assert_eq!(
            dnat_targets(DNS, &[local(2), remote(3, None)]),
            None,
            "UDP can also need a tunnel"
        );
        let ipv6 = Backend {
            address: BackendAddress::Local(std::net::Ipv6Addr::LOCALHOST.into()),
            ..local(2)
        };
        assert_eq!(dnat_targets(WEB, &[ipv6]), None);
    }

    #[test]
    fn rendered_rules_match_snapshot_and_parse_back() {
        let ingress_port = (
            Protocol::Tcp,
            SocketAddrV4::new(Ipv4Addr::new(10, 192, 0, 2), 80),
        );
        let table = RouteTable {
            ports: FromIterator::from_iter([
                (WEB, Backends::from([local(2), remote(3, REMOTE_IP)])),
                (DNS, [local(2)].into()),
                ((Protocol::Tcp, 9001), [local(2)].into()),
            ]),
            local_targets: BTreeMap::from([(
                (TaskId::from_u128(2), (Protocol::Tcp, 80)),
                SocketAddr::from(([172, 17, 0, 2], 80)),
            )])
            .into(),
            ingress_targets: BTreeMap::from([(
                ingress_port,
                SocketAddr::from(([172, 17, 0, 2], 80)),
            )])
            .into(),
            subnets: Subnets {
                ingress: "10.192.0.0/20".parse().ok(),
                internal: BTreeSet::from(["10.192.16.0/20".parse().unwrap()]),
            },
            ..RouteTable::default()
        };
        let host = HostState {
            open_ports: [WEB, DNS].into(),
            routes: ROUTES.to_owned(),
            ..HostState::default()
        };
        let rules = Rules::from_table(&table, &config(), host);
        let has_target = |target| rules.targets().any(|candidate| candidate == target);
        let parse_addr = |text: &str| text.parse().unwrap();
        assert!(has_target((Protocol::Tcp, parse_addr("10.192.0.3:80"))));
        assert!(
            !has_target((Protocol::Udp, parse_addr("10.192.0.3:80"))),
            "a target is specific to its protocol"
        );
        assert!(!has_target((Protocol::Tcp, parse_addr("10.192.0.3:81"))));
        assert_eq!(rules.render(&config()), include_str!("rules.nft"));
        // `rules.json` is the output of nft 1.0.6, with line breaks added, for:
        // unshare -n sh -c 'nft -f rules.nft && nft -j list table ip peer'
        let listing = Listing::parse(include_str!("rules.json")).unwrap();
        assert_eq!(listing.ingress_ports, BTreeSet::from([ingress_port]));
        let port_targets = rules
            .ports
            .iter()
            .map(|(port, rule)| (*port, rule.targets.iter().copied().collect()))
            .collect();
        assert_eq!(listing.ports, port_targets);
        let text = Rules::default().render(&config());
        assert_eq!(text, "add table ip peer\ndelete table ip peer\n");
    }

    #[test]
    fn udp_port_with_direct_peer_uses_the_ingress_network() {
        let peers = BTreeSet::from([Ipv4Addr::new(10, 0, 0, 3)]);
        let backends = Backends::from([remote(3, REMOTE_IP)]);
        let target = |port| dnat_targets(port, &backends, &peers).unwrap()[0].to_string();

        assert_eq!(target(WEB), "10.0.0.3:9000");
        assert_eq!(target(DNS), "10.192.0.3:80");
    }

    #[test]
    fn subnet_lookup_returns_most_specific_direct_route() {
        let containing = |ip: [u8; 4]| {
            connected_subnet(ip.into(), ROUTES).map(|n| (n.addr().octets(), n.prefix_len()))
        };
        assert_eq!(containing([172, 17, 3, 4]), Some(([172, 17, 0, 0], 16)));
        assert_eq!(containing([10, 1, 2, 3]), Some(([10, 0, 0, 0], 8)));
        assert_eq!(
            containing([192, 168, 0, 1]),
            None,
            "the default route does not count"
        );
        assert_eq!(
            connected_subnet([10, 0, 0, 1].into(), "garbage\nx y z 1 2 3 4 5"),
            None
        );
    }
}
