//! Generator of the nftables table `ip peer`, as a pure function of the route table.
//!
//! The table has one chain for each published port that the kernel forwards, and one chain for node
//! ports. It covers IPv4 only. IPv6 connections match no rule and reach the userspace listener on
//! the same port.

use peer_model::spec::{PortOptions, Protocol};
use peer_routing::{Backend, Port, Reach, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

/// Name of the mesh's nftables table.
pub const TABLE: &str = "peer";
/// The conntrack mark bit that is set on every connection that the rules forward.
pub const MARK: u32 = 0x1000_0000;

/// A DNAT destination. Includes the protocol, because one port number can belong to different
/// replicas for TCP and UDP.
pub type Target = (Protocol, SocketAddrV4);

/// Node-wide settings for the rules, independent of the route table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Style {
    /// The address on which ports are published, or `None` for all local addresses.
    pub publish_on: Option<Ipv4Addr>,
    /// The source address for traffic to other nodes, by which they recognize this node. `None`
    /// uses the address of the outgoing interface.
    pub own: Option<Ipv4Addr>,
    /// Whether traffic to and from other nodes may bypass the encrypted tunnels.
    pub plain: bool,
}

/// The data from which the nftables table is rendered.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rules {
    /// The DNAT targets of each published port, in round-robin order.
    pub ports: BTreeMap<Port, Vec<SocketAddrV4>>,
    /// The local replica behind each node port.
    pub deliveries: BTreeMap<Port, SocketAddrV4>,
    /// The addresses of the other members. Only they may connect to node ports.
    pub members: BTreeSet<Ipv4Addr>,
    /// The subnets of local replicas. Traffic that is forwarded back into its own subnet is
    /// masqueraded, so that the replies also pass through this host (hairpin NAT).
    pub networks: BTreeSet<Network>,
}

/// An IPv4 subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network {
    /// The network address.
    pub address: Ipv4Addr,
    /// The prefix length in bits.
    pub prefix: u32,
}

/// Returns the DNAT targets for `port`, or `None` if the userspace listener must handle it. That is
/// the case for SCTP, for a port without replicas, and if the kernel cannot reach every replica,
/// for example because one needs a tunnel.
pub fn carried(port: Port, backends: &[Backend], plain: bool) -> Option<Vec<SocketAddrV4>> {
    let at = |backend: &Backend| led_to(backend, plain);
    if port.0 == Protocol::Sctp {
        return None;
    }
    let targets: Vec<SocketAddrV4> = backends.iter().map(at).collect::<Option<_>>()?;
    (!targets.is_empty()).then_some(targets)
}

/// Returns the DNAT target for `backend`, or `None` if the kernel cannot reach it directly.
pub fn led_to(backend: &Backend, plain: bool) -> Option<SocketAddrV4> {
    match &backend.reach {
        Reach::Local(IpAddr::V4(ip)) => Some(SocketAddrV4::new(*ip, backend.target)),
        Reach::Remote { agent: SocketAddr::V4(agent), delivery: Some(delivery) } if plain => {
            Some(SocketAddrV4::new(*agent.ip(), *delivery))
        }
        Reach::Local(_) | Reach::Remote { .. } => None,
    }
}

/// Returns `addr` if it is an IPv4 address. The rules support only IPv4.
pub fn v4(at: &SocketAddr) -> Option<SocketAddrV4> {
    match at {
        SocketAddr::V4(at) => Some(*at),
        SocketAddr::V6(_) => None,
    }
}

impl Rules {
    /// Builds the rules for those ports of `table` that are in `open_ports`. `routes` is the
    /// content of `/proc/net/route`.
    pub fn of(table: &RouteTable, style: &Style, open: &BTreeSet<Port>, routes: &str) -> Self {
        // Ports with options need features that only the userspace listener has.
        let plain = |port: &Port| table.options(*port) == PortOptions::default();
        let ports = table.ports.iter().filter(|(port, _)| open.contains(port) && plain(port));
        let mut ports: BTreeMap<_, _> =
            ports.filter_map(|(port, backends)| Some((*port, carried(*port, backends, style.plain)?))).collect();
        // Each node starts its round robin at a different replica. Otherwise, a few long-lived
        // connections through different nodes would all reach the same one.
        let first = style.own.map_or(0, |own| usize::from(own.octets()[3]));
        for targets in ports.values_mut() {
            let count = targets.len().max(1);
            targets.rotate_left(first % count);
        }
        let deliveries = table.deliveries.iter().filter(|_| style.plain);
        let deliveries = deliveries.filter_map(|(port, at)| Some((*port, v4(at)?))).collect();
        let members = table.members.keys().filter_map(|ip| match ip {
            IpAddr::V4(ip) => Some(*ip),
            IpAddr::V6(_) => None,
        });
        let networks =
            table.local.values().filter_map(v4).filter_map(|at| Network::holding(*at.ip(), routes)).collect();
        Self { ports, deliveries, members: members.collect(), networks }
    }

    /// Returns true if the rules forward nothing.
    pub fn is_empty(&self) -> bool {
        self.ports.is_empty() && self.deliveries.is_empty()
    }

    /// Returns all DNAT targets of published ports and node ports.
    pub fn targets(&self) -> impl Iterator<Item = Target> {
        let led = self.ports.iter().flat_map(|(port, at)| at.iter().map(|addr| (port.0, *addr)));
        led.chain(self.deliveries.iter().map(|(port, at)| (port.0, *at)))
    }

    /// Returns true if the rules can forward a new connection to `target`.
    pub fn leads_to(&self, target: Target) -> bool {
        self.targets().any(|led| led == target)
    }

    fn is_local(&self, ip: Ipv4Addr) -> bool {
        !self.members.contains(&ip)
    }

    /// Renders an `nft` script that replaces the mesh's table with these rules in one transaction.
    pub fn text(&self, style: &Style) -> String {
        let mut text = format!("add table ip {TABLE}\ndelete table ip {TABLE}\n");
        if self.is_empty() {
            return text;
        }
        // Writing to a String can't fail.
        let _ = self.write(&mut text, style);
        text
    }

    fn write(&self, out: &mut String, style: &Style) -> std::fmt::Result {
        writeln!(out, "table ip {TABLE} {{")?;
        let members: Vec<String> = self.members.iter().map(Ipv4Addr::to_string).collect();
        group(out, "set members", "ipv4_addr", &members)?;
        let chain = |port: &Port| format!("{}_{}", port.0.as_str(), port.1);
        let ports = self.ports.keys().map(|port| format!("{} : goto {}", element(port), chain(port)));
        group(out, "map ports", "inet_proto . inet_service : verdict", &ports.collect::<Vec<_>>())?;
        let deliveries = self.deliveries.keys().map(|port| format!("{} : goto deliver", element(port)));
        group(out, "map deliveries", "inet_proto . inet_service : verdict", &deliveries.collect::<Vec<_>>())?;
        let delivered = self.deliveries.iter().map(|(port, at)| format!("{} : {}", element(port), pair(at)));
        let kind = "inet_proto . inet_service : ipv4_addr . inet_service";
        group(out, "map delivered", kind, &delivered.collect::<Vec<_>>())?;

        for (port, targets) in &self.ports {
            let slots: Vec<String> = targets.iter().enumerate().map(|(n, at)| format!("{n} : {}", pair(at))).collect();
            let (count, slots) = (targets.len(), slots.join(", "));
            let dnat = format!("meta l4proto {} dnat to numgen inc mod {count} map {{ {slots} }}", port.0.as_str());
            // A bridge does not send a packet back through the port on which it arrived. So
            // connections from this port's own local replicas go to the userspace listener.
            let here: Vec<String> = targets
                .iter()
                .map(SocketAddrV4::ip)
                .filter(|ip| self.is_local(**ip))
                .map(Ipv4Addr::to_string)
                .collect();
            let own = format!("ip saddr {{ {} }} return", here.join(", "));
            let own = (!here.is_empty()).then_some(own.as_str());
            let (mark, dnat) = (set_mark(), dnat);
            lines(out, &chain(port), &own.into_iter().chain([mark.as_str(), &dnat]).collect::<Vec<_>>())?;
        }
        lines(out, "deliver", &[&set_mark(), "dnat to meta l4proto . th dport map @delivered"])?;

        let here = match style.publish_on {
            Some(address) => format!("ip daddr != {address} return"),
            None => "fib daddr type != local return".to_owned(),
        };
        // The userspace listener handles loopback. DNAT would require enabling routing of loopback
        // addresses on the host.
        let loopback = "ip daddr 127.0.0.0/8 return";
        let ports = "meta l4proto . th dport vmap @ports";
        lines(
            out,
            "prerouting",
            &[
                "type nat hook prerouting priority dstnat - 5",
                "fib daddr type != local return",
                loopback,
                "ip saddr @members meta l4proto . th dport vmap @deliveries",
                &here,
                ports,
            ],
        )?;
        lines(out, "output", &["type nat hook output priority -105", &here, loopback, ports])?;
        let mark = format!("ct mark & {MARK:#x} != {MARK:#x} return");
        let leave = match style.own {
            Some(own) => format!("ip daddr @members snat to {own}"),
            None => "ip daddr @members masquerade".to_owned(),
        };
        let turn = |n: &Network| {
            let Network { address, prefix } = n;
            format!("ip saddr {address}/{prefix} ip daddr {address}/{prefix} masquerade")
        };
        let turns: Vec<String> = self.networks.iter().map(turn).collect();
        let mut postrouting = vec!["type nat hook postrouting priority srcnat - 5", &mark, &leave];
        postrouting.extend(turns.iter().map(String::as_str));
        lines(out, "postrouting", &postrouting)?;
        // Drop the reset from a replica that has stopped or is not listening yet. The client
        // retransmits its SYN a second later. The kernel has deleted the entry by then, so the
        // retry goes to another replica.
        let refused = format!(
            "ct mark & {MARK:#x} == {MARK:#x} ct direction reply tcp flags & (syn | rst | ack) == (rst | ack) tcp sequence 0 drop"
        );
        lines(out, "refused", &["type filter hook prerouting priority mangle", &refused])?;
        writeln!(out, "}}")
    }
}

/// Parses the node ports from an `nft` listing of the mesh's table.
pub fn deliveries_in(listing: &str) -> BTreeSet<Port> {
    let words: Vec<&str> = listing.split([' ', '\t', '\n', ',']).filter(|word| !word.is_empty()).collect();
    let element = |words: &[&str]| match *words {
        [protocol, ".", number, ":", "goto", "deliver"] => {
            let protocol = [Protocol::Tcp, Protocol::Udp].into_iter().find(|p| p.as_str() == protocol)?;
            Some((protocol, number.parse().ok()?))
        }
        _ => None,
    };
    words.windows(6).filter_map(element).collect()
}

/// Parses the DNAT targets of each published port from an `nft` listing of the mesh's table.
pub fn ports_in(listing: &str) -> BTreeMap<Port, BTreeSet<SocketAddrV4>> {
    let mut ports = BTreeMap::new();
    let mut port = None;
    for line in listing.lines().map(str::trim) {
        if let Some(name) = line.strip_prefix("chain ") {
            let named = name.trim_end_matches(" {").split_once('_');
            port = named.and_then(|(protocol, number)| {
                let protocol = [Protocol::Tcp, Protocol::Udp].into_iter().find(|p| p.as_str() == protocol)?;
                Some((protocol, number.parse::<u16>().ok()?))
            });
        }
        let Some((port, (_, slots))) = port.zip(line.split_once("numgen").and_then(|(_, l)| l.split_once('{'))) else {
            continue;
        };
        let slot = |slot: &str| {
            let (ip, number) = slot.split_once(" : ")?.1.split_once(" . ")?;
            Some(SocketAddrV4::new(ip.trim().parse().ok()?, number.trim().parse().ok()?))
        };
        ports.insert(port, slots.trim_end_matches([' ', '}', ';']).split(',').filter_map(slot).collect());
    }
    ports
}

/// Returns rules that use every feature, for checking that the kernel supports them.
pub fn sample() -> Rules {
    let at = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 80);
    Rules {
        ports: BTreeMap::from([((Protocol::Tcp, 80), vec![at, at]), ((Protocol::Udp, 80), vec![at])]),
        deliveries: BTreeMap::from([((Protocol::Tcp, 61_000), at)]),
        members: BTreeSet::from([*at.ip()]),
        networks: BTreeSet::from([Network { address: *at.ip(), prefix: 32 }]),
    }
}

fn element(port: &Port) -> String {
    format!("{} . {}", port.0.as_str(), port.1)
}

fn pair(at: &SocketAddrV4) -> String {
    format!("{} . {}", at.ip(), at.port())
}

fn set_mark() -> String {
    format!("ct mark set ct mark | {MARK:#x}")
}

fn group(out: &mut String, name: &str, kind: &str, elements: &[String]) -> std::fmt::Result {
    writeln!(out, "\t{name} {{\n\t\ttype {kind}")?;
    if !elements.is_empty() {
        writeln!(out, "\t\telements = {{ {} }}", elements.join(", "))?;
    }
    writeln!(out, "\t}}")
}

fn lines(out: &mut String, name: &str, statements: &[&str]) -> std::fmt::Result {
    writeln!(out, "\tchain {name} {{")?;
    for line in statements {
        writeln!(out, "\t\t{line};")?;
    }
    writeln!(out, "\t}}")
}

impl Network {
    /// Returns the most specific directly connected subnet that contains `address`. `routes` is the
    /// content of `/proc/net/route`.
    pub fn holding(address: Ipv4Addr, routes: &str) -> Option<Self> {
        let line = |line: &str| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let hex = |n: usize| u32::from_str_radix(fields.get(n)?, 16).ok().map(u32::from_be);
            let (to, gateway, mask) = (hex(1)?, hex(2)?, hex(7)?);
            let holds = gateway == 0 && mask != 0 && u32::from(address) & mask == to;
            holds.then(|| Self { address: to.into(), prefix: mask.leading_ones() })
        };
        routes.lines().filter_map(line).max_by_key(|network| network.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::{NodeId, TaskId};
    use std::sync::Arc;

    const ROUTES: &str = "\
Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
eth0\t00000000\t010A000A\t0003\t0\t0\t0\t00000000\t0\t0\t0
eth0\t0000000A\t00000000\t0001\t0\t0\t0\t000000FF\t0\t0\t0
docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0
";

    fn style() -> Style {
        Style { publish_on: None, own: Some([10, 0, 0, 1].into()), plain: true }
    }

    fn local(n: u8) -> Backend {
        let reach = Reach::Local([172, 17, 0, n].into());
        Backend { task: TaskId::from_u128(n.into()), node: NodeId::from_u128(1), target: 80, reach }
    }

    fn remote(n: u8, delivery: Option<u16>) -> Backend {
        let reach = Reach::Remote { agent: SocketAddr::from(([10, 0, 0, n], 7373)), delivery };
        Backend { task: TaskId::from_u128(n.into()), node: NodeId::from_u128(n.into()), target: 80, reach }
    }

    const WEB: Port = (Protocol::Tcp, 9000);
    const DNS: Port = (Protocol::Udp, 53);

    #[test]
    fn a_port_is_the_kernels_only_if_it_reaches_every_replica() {
        let both = [local(2), remote(3, Some(61_000))];
        let at: Vec<SocketAddrV4> = ["172.17.0.2:80", "10.0.0.3:61000"].map(|at| at.parse().unwrap()).into();
        assert_eq!(carried(WEB, &both, true), Some(at));
        assert_eq!(carried(WEB, &both, false), None, "a remote replica needs a tunnel when plaintext is not allowed");
        assert_eq!(carried(WEB, &both[..1], false).map(|t| t.len()), Some(1));
        assert_eq!(carried(WEB, &[local(2), remote(3, None)], true), None);
        assert_eq!(carried(WEB, &[], true), None, "clients wait at the listener");
        assert_eq!(carried(DNS, &[local(2), remote(3, None)], true), None, "UDP can also need a tunnel");
        let sixth = Backend { reach: Reach::Local(std::net::Ipv6Addr::LOCALHOST.into()), ..local(2) };
        assert_eq!(carried(WEB, &[sixth], true), None);
    }

    #[test]
    fn the_whole_table() {
        let table = RouteTable {
            ports: BTreeMap::from([
                (WEB, [local(2), remote(3, Some(61_000))].into()),
                (DNS, [local(2)].into()),
                ((Protocol::Tcp, 9001), [local(2)].into()),
            ]),
            local: BTreeMap::from([(
                (TaskId::from_u128(2), (Protocol::Tcp, 80)),
                SocketAddr::from(([172, 17, 0, 2], 80)),
            )]),
            deliveries: BTreeMap::from([((Protocol::Tcp, 61_005), SocketAddr::from(([172, 17, 0, 2], 80)))]),
            members: Arc::new(BTreeMap::from([([10, 0, 0, 3].into(), true)])),
            ..RouteTable::default()
        };
        let rules = Rules::of(&table, &style(), &BTreeSet::from([WEB, DNS]), ROUTES);
        let at = |text: &str| text.parse().unwrap();
        assert!(rules.leads_to((Protocol::Tcp, at("10.0.0.3:61000"))));
        assert!(!rules.leads_to((Protocol::Udp, at("10.0.0.3:61000"))), "a target is specific to its protocol");
        assert!(!rules.leads_to((Protocol::Tcp, at("10.0.0.3:61005"))));
        assert_eq!(rules.text(&style()), include_str!("rules.nft"));
        assert_eq!(deliveries_in(&rules.text(&style())), BTreeSet::from([(Protocol::Tcp, 61_005)]));
        let led = rules.ports.iter().map(|(port, at)| (*port, at.iter().copied().collect())).collect();
        assert_eq!(ports_in(&rules.text(&style())), led);
        let sealed = Style { plain: false, ..style() };
        let rules = Rules::of(&table, &sealed, &BTreeSet::from([WEB, DNS]), ROUTES);
        assert_eq!(rules.ports.keys().collect::<Vec<_>>(), [&DNS]);
        assert!(rules.deliveries.is_empty());
        let text = Rules::default().text(&style());
        assert_eq!(text, "add table ip peer\ndelete table ip peer\n");
    }

    #[test]
    fn the_narrowest_network_without_a_gateway_holds_an_address() {
        let holding = |ip: [u8; 4]| Network::holding(ip.into(), ROUTES).map(|n| (n.address.octets(), n.prefix));
        assert_eq!(holding([172, 17, 3, 4]), Some(([172, 17, 0, 0], 16)));
        assert_eq!(holding([10, 1, 2, 3]), Some(([10, 0, 0, 0], 8)));
        assert_eq!(holding([192, 168, 0, 1]), None, "the default route does not count");
        assert_eq!(Network::holding([10, 0, 0, 1].into(), "garbage\nx y z 1 2 3 4 5"), None);
    }
}
