//! Generator of the nftables table `ip peer`, as a pure function of the route table.
//!
//! The table has one chain for each published port that the kernel forwards, and one chain for node
//! ports. It covers IPv4 only. IPv6 connections match no rule and reach the userspace listener on
//! the same port.

pub use peer_linux::conntrack::{MARK, Target};
use peer_model::spec::{PortOptions, Protocol};
use peer_routing::{Backend, BackendAddress, Port, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

/// Name of the mesh's nftables table.
pub const TABLE: &str = "peer";

/// Node-wide settings for the rules, independent of the route table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleConfig {
    /// The address on which ports are published, or `None` for all local addresses.
    pub publish_on: Option<Ipv4Addr>,
    /// The source address for traffic to other nodes, by which they recognize this node. `None`
    /// uses the address of the outgoing interface.
    pub node_ip: Option<Ipv4Addr>,
    /// Whether traffic to and from other nodes may bypass the encrypted tunnels.
    pub allow_plaintext: bool,
}

/// The data from which the nftables table is rendered.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rules {
    /// The DNAT targets of each published port, in round-robin order.
    pub ports: BTreeMap<Port, Vec<SocketAddrV4>>,
    /// The local replica behind each node port.
    pub node_ports: BTreeMap<Port, SocketAddrV4>,
    /// The addresses of the other members. Only they may connect to node ports.
    pub members: BTreeSet<Ipv4Addr>,
    /// The subnets of local replicas. Traffic that is forwarded back into its own subnet is
    /// masqueraded, so that the replies also pass through this host (hairpin NAT).
    pub subnets: BTreeSet<Subnet>,
}

/// An IPv4 subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Subnet {
    /// The network address.
    pub address: Ipv4Addr,
    /// The prefix length in bits.
    pub prefix: u32,
}

/// Returns the DNAT targets for `port`, or `None` if the userspace listener must handle it. That is
/// the case for SCTP, for a port without replicas, and if the kernel cannot reach every replica,
/// for example because one needs a tunnel.
pub fn dnat_targets(port: Port, backends: &[Backend], allow_plaintext: bool) -> Option<Vec<SocketAddrV4>> {
    let target_of = |backend: &Backend| dnat_target(backend, allow_plaintext);
    if port.0 == Protocol::Sctp {
        return None;
    }
    let targets: Vec<SocketAddrV4> = backends.iter().map(target_of).collect::<Option<_>>()?;
    (!targets.is_empty()).then_some(targets)
}

/// Returns the DNAT target for `backend`, or `None` if the kernel cannot reach it directly.
pub fn dnat_target(backend: &Backend, allow_plaintext: bool) -> Option<SocketAddrV4> {
    match &backend.address {
        BackendAddress::Local(IpAddr::V4(ip)) => Some(SocketAddrV4::new(*ip, backend.target)),
        BackendAddress::Remote { ingress_ip: Some(ip), .. } if allow_plaintext => {
            Some(SocketAddrV4::new(*ip, backend.target))
        }
        BackendAddress::Local(_) | BackendAddress::Remote { .. } => None,
    }
}

/// Returns `addr` if it is an IPv4 address. The rules support only IPv4.
pub fn as_ipv4(addr: &SocketAddr) -> Option<SocketAddrV4> {
    match addr {
        SocketAddr::V4(addr) => Some(*addr),
        SocketAddr::V6(_) => None,
    }
}

impl Rules {
    /// Builds the rules for those ports of `table` that are in `open_ports`. `routes` is the
    /// content of `/proc/net/route`.
    pub fn from_table(table: &RouteTable, config: &RuleConfig, open_ports: &BTreeSet<Port>, routes: &str) -> Self {
        // Ports with options need features that only the userspace listener has.
        let has_default_options = |port: &Port| table.options(*port) == PortOptions::default();
        let ports = table.ports.iter().filter(|(port, _)| open_ports.contains(port) && has_default_options(port));
        let mut ports: BTreeMap<_, _> = ports
            .filter_map(|(port, backends)| Some((*port, dnat_targets(*port, backends, config.allow_plaintext)?)))
            .collect();
        // Each node starts its round robin at a different replica. Otherwise, a few long-lived
        // connections through different nodes would all reach the same one.
        let offset = config.node_ip.map_or(0, |node_ip| usize::from(node_ip.octets()[3]));
        for targets in ports.values_mut() {
            let count = targets.len().max(1);
            targets.rotate_left(offset % count);
        }
        let node_ports = BTreeMap::new();
        let members = std::iter::empty::<Ipv4Addr>();
        let subnets = table
            .local_targets
            .values()
            .filter_map(as_ipv4)
            .filter_map(|addr| Subnet::containing(*addr.ip(), routes))
            .collect();
        Self { ports, node_ports, members: members.collect(), subnets }
    }

    /// Returns true if the rules forward nothing.
    pub fn is_empty(&self) -> bool {
        self.ports.is_empty() && self.node_ports.is_empty()
    }

    /// Returns all DNAT targets of published ports and node ports.
    pub fn targets(&self) -> impl Iterator<Item = Target> {
        let port_targets = self.ports.iter().flat_map(|(port, addrs)| addrs.iter().map(|addr| (port.0, *addr)));
        port_targets.chain(self.node_ports.iter().map(|(port, addr)| (port.0, *addr)))
    }

    /// Returns true if the rules can forward a new connection to `target`.
    pub fn has_target(&self, target: Target) -> bool {
        self.targets().any(|candidate| candidate == target)
    }

    fn is_local(&self, ip: Ipv4Addr) -> bool {
        !self.members.contains(&ip)
    }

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
        let members: Vec<String> = self.members.iter().map(Ipv4Addr::to_string).collect();
        write_collection(out, "set members", "ipv4_addr", &members)?;
        let chain = |port: &Port| format!("{}_{}", port.0.as_str(), port.1);
        let ports = self.ports.keys().map(|port| format!("{} : goto {}", format_port(port), chain(port)));
        write_collection(out, "map ports", "inet_proto . inet_service : verdict", &ports.collect::<Vec<_>>())?;
        // The map `deliveries` matches the node ports, and `delivered` holds their DNAT targets.
        let node_ports = self.node_ports.keys().map(|port| format!("{} : goto deliver", format_port(port)));
        write_collection(
            out,
            "map deliveries",
            "inet_proto . inet_service : verdict",
            &node_ports.collect::<Vec<_>>(),
        )?;
        let node_port_targets =
            self.node_ports.iter().map(|(port, addr)| format!("{} : {}", format_port(port), format_target(addr)));
        let kind = "inet_proto . inet_service : ipv4_addr . inet_service";
        write_collection(out, "map delivered", kind, &node_port_targets.collect::<Vec<_>>())?;

        for (port, targets) in &self.ports {
            let slots: Vec<String> =
                targets.iter().enumerate().map(|(n, addr)| format!("{n} : {}", format_target(addr))).collect();
            let (count, slots) = (targets.len(), slots.join(", "));
            let dnat = format!("meta l4proto {} dnat to numgen inc mod {count} map {{ {slots} }}", port.0.as_str());
            // A bridge does not send a packet back through the port on which it arrived. So
            // connections from this port's own local replicas go to the userspace listener.
            let local_ips: Vec<String> = targets
                .iter()
                .map(SocketAddrV4::ip)
                .filter(|ip| self.is_local(**ip))
                .map(Ipv4Addr::to_string)
                .collect();
            let skip_local_sources = format!("ip saddr {{ {} }} return", local_ips.join(", "));
            let skip_local_sources = (!local_ips.is_empty()).then_some(skip_local_sources.as_str());
            let (mark, dnat) = (set_mark(), dnat);
            write_chain(
                out,
                &chain(port),
                &skip_local_sources.into_iter().chain([mark.as_str(), &dnat]).collect::<Vec<_>>(),
            )?;
        }
        write_chain(out, "deliver", &[&set_mark(), "dnat to meta l4proto . th dport map @delivered"])?;

        let match_publish_addr = match config.publish_on {
            Some(address) => format!("ip daddr != {address} return"),
            None => "fib daddr type != local return".to_owned(),
        };
        // The userspace listener handles loopback. DNAT would require enabling routing of loopback
        // addresses on the host.
        let loopback = "ip daddr 127.0.0.0/8 return";
        let ports = "meta l4proto . th dport vmap @ports";
        write_chain(
            out,
            "prerouting",
            &[
                "type nat hook prerouting priority dstnat - 5",
                "fib daddr type != local return",
                loopback,
                "ip saddr @members meta l4proto . th dport vmap @deliveries",
                &match_publish_addr,
                ports,
            ],
        )?;
        write_chain(out, "output", &["type nat hook output priority -105", &match_publish_addr, loopback, ports])?;
        let mark = format!("ct mark & {MARK:#x} != {MARK:#x} return");
        let snat_to_members = match config.node_ip {
            Some(node_ip) => format!("ip daddr @members snat to {node_ip}"),
            None => "ip daddr @members masquerade".to_owned(),
        };
        let hairpin_rule = |n: &Subnet| {
            let Subnet { address, prefix } = n;
            format!("ip saddr {address}/{prefix} ip daddr {address}/{prefix} masquerade")
        };
        let hairpin_rules: Vec<String> = self.subnets.iter().map(hairpin_rule).collect();
        let mut postrouting = vec!["type nat hook postrouting priority srcnat - 5", &mark, &snat_to_members];
        postrouting.extend(hairpin_rules.iter().map(String::as_str));
        write_chain(out, "postrouting", &postrouting)?;
        // Drop the reset from a replica that has stopped or is not listening yet. The client
        // retransmits its SYN a second later. The kernel has deleted the entry by then, so the
        // retry goes to another replica.
        let refused = format!(
            "ct mark & {MARK:#x} == {MARK:#x} ct direction reply tcp flags & (syn | rst | ack) == (rst | ack) tcp sequence 0 drop"
        );
        write_chain(out, "refused", &["type filter hook prerouting priority mangle", &refused])?;
        writeln!(out, "}}")
    }
}

/// Returns rules that use every feature, for checking that the kernel supports them.
pub fn sample() -> Rules {
    let addr = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 80);
    Rules {
        ports: BTreeMap::from([((Protocol::Tcp, 80), vec![addr, addr]), ((Protocol::Udp, 80), vec![addr])]),
        node_ports: BTreeMap::from([((Protocol::Tcp, 61_000), addr)]),
        members: BTreeSet::from([*addr.ip()]),
        subnets: BTreeSet::from([Subnet { address: *addr.ip(), prefix: 32 }]),
    }
}

fn format_port(port: &Port) -> String {
    format!("{} . {}", port.0.as_str(), port.1)
}

fn format_target(addr: &SocketAddrV4) -> String {
    format!("{} . {}", addr.ip(), addr.port())
}

fn set_mark() -> String {
    format!("ct mark set ct mark | {MARK:#x}")
}

fn write_collection(out: &mut String, name: &str, kind: &str, elements: &[String]) -> std::fmt::Result {
    writeln!(out, "\t{name} {{\n\t\ttype {kind}")?;
    if !elements.is_empty() {
        writeln!(out, "\t\telements = {{ {} }}", elements.join(", "))?;
    }
    writeln!(out, "\t}}")
}

fn write_chain(out: &mut String, name: &str, statements: &[&str]) -> std::fmt::Result {
    writeln!(out, "\tchain {name} {{")?;
    for line in statements {
        writeln!(out, "\t\t{line};")?;
    }
    writeln!(out, "\t}}")
}

impl Subnet {
    /// Returns the most specific directly connected subnet that contains `address`. `routes` is the
    /// content of `/proc/net/route`.
    pub fn containing(address: Ipv4Addr, routes: &str) -> Option<Self> {
        let parse_route = |line: &str| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let hex = |n: usize| u32::from_str_radix(fields.get(n)?, 16).ok().map(u32::from_be);
            let (destination, gateway, mask) = (hex(1)?, hex(2)?, hex(7)?);
            let contains = gateway == 0 && mask != 0 && u32::from(address) & mask == destination;
            contains.then(|| Self { address: destination.into(), prefix: mask.leading_ones() })
        };
        routes.lines().filter_map(parse_route).max_by_key(|network| network.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::listing::Listing;
    use peer_model::ids::{NodeId, TaskId};
    use std::sync::Arc;

    const ROUTES: &str = "\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
eth0\t00000000\t010A000A\t0003\t0\t0\t0\t00000000\t0\t0\t0
eth0\t0000000A\t00000000\t0001\t0\t0\t0\t000000FF\t0\t0\t0
docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0
";

    fn config() -> RuleConfig {
        RuleConfig { publish_on: None, node_ip: Some([10, 0, 0, 1].into()), allow_plaintext: true }
    }

    fn local(n: u8) -> Backend {
        let address = BackendAddress::Local([172, 17, 0, n].into());
        Backend { task: TaskId::from_u128(n.into()), node: NodeId::from_u128(1), target: 80, address }
    }

    fn remote(n: u8, node_port: Option<u16>) -> Backend {
        let address = BackendAddress::Remote { agent: SocketAddr::from(([10, 0, 0, n], 7373)), node_port };
        Backend { task: TaskId::from_u128(n.into()), node: NodeId::from_u128(n.into()), target: 80, address }
    }

    const WEB: Port = (Protocol::Tcp, 9000);
    const DNS: Port = (Protocol::Udp, 53);

    #[test]
    fn kernel_forwards_port_only_if_it_reaches_every_replica() {
        let backends = [local(2), remote(3, Some(61_000))];
        let addrs: Vec<SocketAddrV4> = ["172.17.0.2:80", "10.0.0.3:61000"].map(|text| text.parse().unwrap()).into();
        assert_eq!(dnat_targets(WEB, &backends, true), Some(addrs));
        assert_eq!(
            dnat_targets(WEB, &backends, false),
            None,
            "a remote replica needs a tunnel when plaintext is not allowed"
        );
        assert_eq!(dnat_targets(WEB, &backends[..1], false).map(|t| t.len()), Some(1));
        assert_eq!(dnat_targets(WEB, &[local(2), remote(3, None)], true), None);
        assert_eq!(dnat_targets(WEB, &[], true), None, "clients wait at the listener");
        assert_eq!(dnat_targets(DNS, &[local(2), remote(3, None)], true), None, "UDP can also need a tunnel");
        let ipv6 = Backend { address: BackendAddress::Local(std::net::Ipv6Addr::LOCALHOST.into()), ..local(2) };
        assert_eq!(dnat_targets(WEB, &[ipv6], true), None);
    }

    #[test]
    fn rendered_rules_match_snapshot_and_parse_back() {
        let table = RouteTable {
            ports: BTreeMap::from([
                (WEB, [local(2), remote(3, Some(61_000))].into()),
                (DNS, [local(2)].into()),
                ((Protocol::Tcp, 9001), [local(2)].into()),
            ]),
            local_targets: BTreeMap::from([(
                (TaskId::from_u128(2), (Protocol::Tcp, 80)),
                SocketAddr::from(([172, 17, 0, 2], 80)),
            )]),
            node_ports: BTreeMap::from([((Protocol::Tcp, 61_005), SocketAddr::from(([172, 17, 0, 2], 80)))]),
            members: Arc::new(BTreeMap::from([([10, 0, 0, 3].into(), true)])),
            ..RouteTable::default()
        };
        let rules = Rules::from_table(&table, &config(), &BTreeSet::from([WEB, DNS]), ROUTES);
        let parse_addr = |text: &str| text.parse().unwrap();
        assert!(rules.has_target((Protocol::Tcp, parse_addr("10.0.0.3:61000"))));
        assert!(
            !rules.has_target((Protocol::Udp, parse_addr("10.0.0.3:61000"))),
            "a target is specific to its protocol"
        );
        assert!(!rules.has_target((Protocol::Tcp, parse_addr("10.0.0.3:61005"))));
        assert_eq!(rules.render(&config()), include_str!("rules.nft"));
        // `rules.json` is the output of nft 1.0.6, with line breaks added, for:
        // unshare -n sh -c 'nft -f rules.nft && nft -j list table ip peer'
        let listing = Listing::parse(include_str!("rules.json")).unwrap();
        assert_eq!(listing.node_ports, BTreeSet::from([(Protocol::Tcp, 61_005)]));
        let port_targets = rules.ports.iter().map(|(port, addrs)| (*port, addrs.iter().copied().collect())).collect();
        assert_eq!(listing.ports, port_targets);
        let tunnels_only = RuleConfig { allow_plaintext: false, ..config() };
        let rules = Rules::from_table(&table, &tunnels_only, &BTreeSet::from([WEB, DNS]), ROUTES);
        assert_eq!(rules.ports.keys().collect::<Vec<_>>(), [&DNS]);
        assert!(rules.node_ports.is_empty());
        let text = Rules::default().render(&config());
        assert_eq!(text, "add table ip peer\ndelete table ip peer\n");
    }

    #[test]
    fn subnet_lookup_returns_most_specific_direct_route() {
        let containing = |ip: [u8; 4]| Subnet::containing(ip.into(), ROUTES).map(|n| (n.address.octets(), n.prefix));
        assert_eq!(containing([172, 17, 3, 4]), Some(([172, 17, 0, 0], 16)));
        assert_eq!(containing([10, 1, 2, 3]), Some(([10, 0, 0, 0], 8)));
        assert_eq!(containing([192, 168, 0, 1]), None, "the default route does not count");
        assert_eq!(Subnet::containing([10, 0, 0, 1].into(), "garbage\nx y z 1 2 3 4 5"), None);
    }
}
