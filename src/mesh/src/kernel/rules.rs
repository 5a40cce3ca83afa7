//! Generator of the nftables table `ip peer`, as a pure function of the route table.
//!
//! The table has one chain for each published port that the kernel forwards. It also connects the
//! ingress network to the local replicas, and keeps everything else away from that network. It
//! covers IPv4 only. IPv6 connections match no rule and reach the userspace listener on the same
//! port.
//!
//! A range of ports has one chain too. It has no listener, so only the kernel forwards it.
//!
//! With *direct ports*, a connection to a remote replica goes to the same published port on that
//! replica's node. That node recognizes the sender's address and selects one of its own replicas.
//! A range never uses direct ports, because a program on that node may listen on one of its ports.
//!
//! During a canary release, a port's chain has one rule for each [`Group`] of replicas.

use super::ranges;
use super::split::{CounterNames, Group};
use peer_linux::conntrack::ConntrackEntry;
pub use peer_linux::conntrack::{MARK, Target};
use peer_linux::nft_share::match_share;
use peer_model::ids::TaskId;
use peer_model::network::{BRIDGE_PREFIX, INGRESS_INTERFACE, Ipv4Net};
use peer_model::spec::{PortOptions, Protocol};
use peer_routing::{Backend, BackendAddress, Backends, Port, RouteTable, Subnets};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

/// Name of the mesh's nftables table.
pub const TABLE: &str = "peer";
/// Name of the set that holds the keys of [`Rules::ingress_targets`].
pub const INGRESS_PORTS: &str = "ingress_ports";
/// The engine's default bridge, to which a task without networks is attached.
const DEFAULT_BRIDGE: &str = "docker0";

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
    /// The DNAT targets of each published port, in round-robin order.
    pub ports: BTreeMap<Port, Vec<SocketAddrV4>>,
    /// The groups of the ports that have a split. Together they have the port's targets.
    pub splits: BTreeMap<Port, Vec<Group>>,
    /// See [`RouteTable::ranges`]. Each range is in `ports`, even if it has no target.
    pub ranges: BTreeMap<Port, u16>,
    /// The ports inside `ranges` that other programs use. They are not forwarded.
    pub host_ports: BTreeSet<Port>,
    /// The local replica behind each ingress address and port.
    pub ingress_targets: BTreeMap<Target, SocketAddrV4>,
    /// See [`RouteTable::ingress_ranges`].
    pub ingress_ranges: BTreeMap<Target, u16>,
    /// See [`RouteTable::direct_peers`].
    pub direct_peers: BTreeSet<Ipv4Addr>,
    /// The ingress network and the internal networks.
    pub subnets: Subnets,
    /// The subnets of local replicas. Traffic that is forwarded back into its own subnet is
    /// masqueraded, so that the replies also pass through this host (hairpin NAT).
    pub hairpin_subnets: BTreeSet<Ipv4Net>,
}

/// Returns the DNAT targets for `port`, or `None` if the userspace listener must handle it. That is
/// the case for SCTP, for a port without replicas, and if the kernel cannot reach every replica,
/// for example because one needs a tunnel.
pub fn dnat_targets(
    port: Port,
    backends: &Backends,
    direct_peers: &BTreeSet<Ipv4Addr>,
) -> Option<Vec<SocketAddrV4>> {
    if port.0 == Protocol::Sctp {
        return None;
    }
    let target = |backend: &Backend| {
        direct_target(port, backend)
            .filter(|addr| direct_peers.contains(addr.ip()))
            .or_else(|| dnat_target(backend))
    };
    let targets: Vec<SocketAddrV4> = backends.iter().map(target).collect::<Option<_>>()?;
    (!targets.is_empty()).then_some(targets)
}

/// Returns the DNAT target for `backend`, or `None` if the kernel cannot reach it directly.
pub fn dnat_target(backend: &Backend) -> Option<SocketAddrV4> {
    match &backend.address {
        BackendAddress::Local(IpAddr::V4(ip)) => Some(SocketAddrV4::new(*ip, backend.target)),
        BackendAddress::Remote {
            ingress_ip: Some(ip),
            ..
        } => Some(SocketAddrV4::new(*ip, backend.target)),
        BackendAddress::Local(_) | BackendAddress::Remote { .. } => None,
    }
}

/// Returns the DNAT target for a remote `backend` of `port` if its node is a direct peer.
pub fn direct_target(port: Port, backend: &Backend) -> Option<SocketAddrV4> {
    let BackendAddress::Remote { agent, .. } = &backend.address else {
        return None;
    };
    Some(SocketAddrV4::new(*as_ipv4(agent)?.ip(), port.1))
}

/// Returns `addr` if it is an IPv4 address. The rules support only IPv4.
pub fn as_ipv4(addr: &SocketAddr) -> Option<SocketAddrV4> {
    match addr {
        SocketAddr::V4(addr) => Some(*addr),
        SocketAddr::V6(_) => None,
    }
}

/// The state of this machine that the rules depend on.
#[derive(Default)]
pub struct HostState {
    /// The ports that the userspace data plane could open. Only these get rules.
    pub open_ports: BTreeSet<Port>,
    /// See [`Rules::host_ports`].
    pub host_ports: BTreeSet<Port>,
    /// The direct peers that do not accept this node's connections.
    pub blocked_peers: BTreeSet<Ipv4Addr>,
    /// The content of `/proc/net/route`.
    pub routes: String,
}

impl Rules {
    /// Builds the rules for `table`.
    pub fn from_table(table: &RouteTable, config: &RuleConfig, host: HostState) -> Self {
        let HostState {
            open_ports,
            host_ports,
            blocked_peers,
            routes,
        } = host;
        let direct_peers = &*table.direct_peers - &blocked_peers;
        let targets = |port: &Port, backends: &Backends| {
            if table.ranges.contains_key(port) {
                // No listener can take over, so use the replicas that the kernel can reach.
                return Some(backends.iter().filter_map(dnat_target).collect());
            }
            // Ports with options need features that only the userspace listener has.
            let options = PortOptions {
                preview: false,
                ..table.options(*port)
            };
            let can_forward = open_ports.contains(port) && options == PortOptions::default();
            let direct_peers = if table.splits.contains_key(port) {
                &BTreeSet::new()
            } else {
                &direct_peers
            };
            dnat_targets(*port, backends, direct_peers).filter(|_| can_forward)
        };
        let mut ports: BTreeMap<Port, Vec<SocketAddrV4>> = table
            .ports
            .iter()
            .filter_map(|(port, backends)| Some((*port, targets(port, backends)?)))
            .collect();
        let mut splits = BTreeMap::new();
        for (port, split) in &table.splits {
            if let Some(targets) = ports.get_mut(port) {
                let groups = Group::from_split(split);
                *targets = groups
                    .iter()
                    .flat_map(|group| &group.targets)
                    .copied()
                    .collect();
                splits.insert(*port, groups);
            }
        }
        for targets in ports.values_mut().chain(
            splits
                .values_mut()
                .flatten()
                .map(|group| &mut group.targets),
        ) {
            let count = targets.len().max(1);
            targets.rotate_left(config.round_robin_offset % count);
        }
        let ingress_targets = table
            .ingress_targets
            .iter()
            .filter_map(|(from, to)| Some((*from, as_ipv4(to)?)));
        let local_addrs = table.local_targets.values().filter_map(as_ipv4);
        Self {
            ports,
            splits,
            ranges: table.ranges.clone(),
            host_ports,
            ingress_targets: ingress_targets.collect(),
            ingress_ranges: table.ingress_ranges.clone().into_iter().collect(),
            direct_peers: BTreeSet::clone(&table.direct_peers),
            subnets: table.subnets.clone(),
            hairpin_subnets: local_addrs
                .filter_map(|addr| connected_subnet(*addr.ip(), &routes))
                .collect(),
        }
    }

    /// Returns true if the rules forward any connection.
    pub fn has_targets(&self) -> bool {
        self.targets().next().is_some()
    }

    /// Returns true if no table is needed. The ingress interface needs its filter even if nothing is
    /// forwarded.
    pub fn is_empty(&self) -> bool {
        !self.has_targets() && self.ranges.is_empty() && self.subnets.ingress.is_none()
    }

    /// Returns all DNAT targets of published ports and ingress addresses.
    pub fn targets(&self) -> impl Iterator<Item = Target> {
        let port_targets = self
            .ports
            .iter()
            .flat_map(|(port, addrs)| addrs.iter().map(|addr| (port.0, *addr)));
        port_targets.chain(
            self.ingress_targets
                .iter()
                .map(|((protocol, _), addr)| (*protocol, *addr)),
        )
    }

    /// Returns the last port of each target that stands for a range.
    pub fn range_targets(&self) -> ranges::RangeTargets {
        let published = self.ranges.iter().flat_map(|(port, last)| {
            self.ports
                .get(port)
                .into_iter()
                .flatten()
                .map(move |addr| ((port.0, *addr), *last))
        });
        let ingress = self.ingress_ranges.iter();
        let ingress = ingress
            .filter_map(|(from, last)| Some(((from.0, *self.ingress_targets.get(from)?), *last)));
        published.chain(ingress).collect()
    }

    /// Iterates over the groups that have counters.
    pub fn counted_groups(&self) -> impl Iterator<Item = (Port, &Group, CounterNames)> {
        let groups = self
            .splits
            .iter()
            .flat_map(|(port, groups)| groups.iter().map(move |group| (*port, group)));
        groups.filter_map(|(port, group)| Some((port, group, group.counters(port)?)))
    }

    /// Returns true if the table has counters.
    pub fn has_counters(&self) -> bool {
        self.counted_groups().next().is_some()
    }

    /// Returns the published port or range that a connection was addressed to, or `None` if it was
    /// addressed to an ingress address.
    pub fn port_of(&self, entry: &ConntrackEntry) -> Option<Port> {
        let port = (entry.target().0, entry.destination.port());
        let range = self
            .ranges
            .range(..=port)
            .next_back()
            .filter(|(first, last)| port <= (first.0, **last));
        let is_ingress = self
            .subnets
            .ingress
            .is_some_and(|subnet| subnet.contains(entry.destination.ip()));
        (!is_ingress).then(|| range.map_or(port, |(first, _)| *first))
    }

    fn is_local(&self, ip: Ipv4Addr) -> bool {
        self.subnets
            .ingress
            .is_none_or(|subnet| !subnet.contains(&ip))
            && !self.direct_peers.contains(&ip)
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
        let internal = self.subnets.internal.iter().map(Ipv4Net::to_string);
        write_collection(
            out,
            "set internal_subnets",
            "ipv4_addr; flags interval",
            internal,
        )?;
        for (_, _, names) in self.counted_groups() {
            writeln!(
                out,
                "\tcounter {} {{}}\n\tcounter {} {{}}",
                names.attempts, names.refused
            )?;
        }
        self.write_published_ports(out, config)?;
        if let Some(subnet) = self.subnets.ingress {
            self.write_ingress_targets(out)?;
            write_ingress_filter(out, subnet)?;
        }
        self.write_destination_nat(out)?;
        self.write_source_nat(out)?;
        self.write_retry_refused(out)?;
        writeln!(out, "}}")
    }

    /// Returns the statements that select one of `targets` for a port or a range.
    fn select_replica(&self, port: &Port, targets: &[SocketAddrV4]) -> Vec<String> {
        let last = self.ranges.get(port);
        let host_ports = last
            .into_iter()
            .flat_map(|last| self.host_ports.range(*port..=(port.0, *last)));
        let host_ports: Vec<String> = host_ports.map(|port| port.1.to_string()).collect();
        let skip = (!host_ports.is_empty())
            .then(|| format!("th dport {{ {} }} return", host_ports.join(", ")));
        if targets.is_empty() {
            // A dropped packet leaves no conntrack entry, which would keep a UDP flow away from the
            // first replica.
            return skip.into_iter().chain(["drop".to_owned()]).collect();
        }
        let format = |addr: &SocketAddrV4| {
            if last.is_some() {
                addr.ip().to_string()
            } else {
                format_target(addr)
            }
        };
        let translate = |targets: &[SocketAddrV4]| round_robin(port.0, targets.iter().map(format));
        let select_group = |group: &Group| {
            let counter = group
                .counters(*port)
                .map(|names| format!("counter name \"{}\"", names.attempts));
            let parts = group
                .percent
                .map(match_share)
                .into_iter()
                .chain(counter)
                .chain([translate(&group.targets)]);
            parts.collect::<Vec<_>>().join(" ")
        };
        let forward = match self.splits.get(port) {
            Some(groups) => groups.iter().map(select_group).collect(),
            None => vec![translate(targets)],
        };
        skip.into_iter()
            .chain([set_mark()])
            .chain(forward)
            .collect()
    }

    /// Writes the chain `published`, and one chain per port or range that selects a replica.
    fn write_published_ports(&self, out: &mut String, config: &RuleConfig) -> std::fmt::Result {
        let ports = self
            .ports
            .keys()
            .filter(|port| !self.ranges.contains_key(port));
        let ports = ports.map(|port| format!("{} : goto {}", format_port(port), port_chain(port)));
        write_collection(
            out,
            "map published_ports",
            "inet_proto . inet_service : verdict",
            ports,
        )?;
        for (port, targets) in &self.ports {
            // A bridge does not send a packet back through the port on which it arrived. So
            // connections from this port's own local replicas go to the userspace listener.
            let local_ips = targets
                .iter()
                .map(SocketAddrV4::ip)
                .filter(|ip| self.is_local(**ip));
            let local_ips: Vec<String> = local_ips.map(Ipv4Addr::to_string).collect();
            let skip = (!local_ips.is_empty())
                .then(|| format!("ip saddr {{ {} }} return", local_ips.join(", ")));
            write_chain(
                out,
                &port_chain(port),
                skip.into_iter().chain(self.select_replica(port, targets)),
            )?;
        }
        let direct = self.write_direct_ports(out)?;
        let other_address = config
            .publish_on
            .map(|address| format!("ip daddr != {address} return"));
        let rules = [
            "fib daddr type != local return",
            // The userspace listener handles loopback. DNAT would require enabling routing of
            // loopback addresses on the host.
            "ip daddr 127.0.0.0/8 return",
            "meta l4proto . th dport vmap @published_ports",
        ];
        let ranges = self
            .ranges
            .iter()
            .map(|(port, last)| format!("{} goto {}", match_range(port, *last), port_chain(port)));
        let rules = rules.map(str::to_owned).into_iter().chain(ranges);
        write_chain(
            out,
            "published",
            direct
                .map(str::to_owned)
                .into_iter()
                .chain(other_address)
                .chain(rules),
        )
    }

    /// Writes one chain per port that selects a local replica, and returns the rule that passes the
    /// direct peers' connections to those chains. A port without a local replica has no such chain,
    /// so a connection from a peer with an outdated table is forwarded again. So is one to a port
    /// with a split, because the local replicas alone would not get the right shares.
    fn write_direct_ports(
        &self,
        out: &mut String,
    ) -> Result<Option<&'static str>, std::fmt::Error> {
        if self.direct_peers.is_empty() {
            return Ok(None);
        }
        write_collection(
            out,
            "set direct_peers",
            "ipv4_addr",
            self.direct_peers.iter().map(Ipv4Addr::to_string),
        )?;
        let mut verdicts = Vec::new();
        for (port, targets) in self
            .ports
            .iter()
            .filter(|(port, _)| !self.ranges.contains_key(port))
        {
            let local: Vec<SocketAddrV4> = targets
                .iter()
                .copied()
                .filter(|addr| self.is_local(*addr.ip()))
                .collect();
            if self.splits.contains_key(port) {
                verdicts.push(format!("{} : goto {}", format_port(port), port_chain(port)));
            } else if !local.is_empty() {
                let chain = format!("direct_{}", port_chain(port));
                write_chain(out, &chain, self.select_replica(port, &local))?;
                verdicts.push(format!("{} : goto {chain}", format_port(port)));
            }
        }
        write_collection(
            out,
            "map direct_ports",
            "inet_proto . inet_service : verdict",
            verdicts.into_iter(),
        )?;
        Ok(Some(
            "ip saddr @direct_peers fib daddr type local meta l4proto . th dport vmap @direct_ports",
        ))
    }

    /// Writes the chain `ingress`, which translates ingress addresses to local replicas.
    fn write_ingress_targets(&self, out: &mut String) -> std::fmt::Result {
        const KEY: &str = "ip daddr . meta l4proto . th dport";
        const KEY_TYPE: &str = "ipv4_addr . inet_proto . inet_service";
        let key = |(protocol, addr): &Target| {
            format!("{} . {}", addr.ip(), format_port(&(*protocol, addr.port())))
        };
        // Older versions of nft cannot test whether a map has a key, so the keys are also in a set.
        write_collection(
            out,
            &format!("set {INGRESS_PORTS}"),
            KEY_TYPE,
            self.ingress_targets.keys().map(key),
        )?;
        let targets = self
            .ingress_targets
            .iter()
            .map(|(from, to)| format!("{} : {}", key(from), format_target(to)));
        write_collection(
            out,
            "map ingress_targets",
            &format!("{KEY_TYPE} : ipv4_addr . inet_service"),
            targets,
        )?;
        let rules = [
            format!("{KEY} != @{INGRESS_PORTS} return"),
            set_mark(),
            format!("dnat to {KEY} map @ingress_targets"),
        ];
        let range = |(from, last): (&Target, &u16)| {
            let (ports, to) = (
                match_range(&(from.0, from.1.port()), *last),
                self.ingress_targets.get(from)?,
            );
            Some(format!(
                "ip daddr {} {ports} {} dnat to {}",
                from.1.ip(),
                set_mark(),
                to.ip()
            ))
        };
        write_chain(
            out,
            "ingress",
            self.ingress_ranges.iter().filter_map(range).chain(rules),
        )
    }

    /// Writes the base chains that pass new connections to `published` and `ingress`.
    fn write_destination_nat(&self, out: &mut String) -> std::fmt::Result {
        let mut prerouting = vec!["type nat hook prerouting priority dstnat - 5".to_owned()];
        let mut output = vec!["type nat hook output priority -105".to_owned()];
        if let Some(subnet) = self.subnets.ingress {
            // With `goto`, traffic from the ingress network never reaches a published port, which
            // could send it back.
            prerouting.push(format!("iifname \"{INGRESS_INTERFACE}\" goto ingress"));
            let from_container = |bridge| {
                format!("ip daddr {subnet} {bridge} ip saddr != @internal_subnets jump ingress")
            };
            prerouting.extend(from_container_bridges().map(from_container));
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
        rules.extend(
            (!self.direct_peers.is_empty()).then(|| "ip daddr @direct_peers masquerade".to_owned()),
        );
        // Until the ingress interface exists, these packets would follow the default route.
        rules.extend(
            self.subnets
                .ingress
                .map(|subnet| format!("ip daddr {subnet} drop")),
        );
        rules.extend(
            self.hairpin_subnets
                .iter()
                .map(|subnet| format!("ip saddr {subnet} ip daddr {subnet} masquerade")),
        );
        write_chain(out, "postrouting", rules)
    }

    /// Writes the chain that drops the reset from a replica that has stopped or is not listening
    /// yet. The client retransmits its SYN a second later. The kernel has deleted the entry by then,
    /// so the retry goes to another replica.
    fn write_retry_refused(&self, out: &mut String) -> std::fmt::Result {
        const REFUSAL: &str =
            "tcp flags & (syn | rst | ack) == (rst | ack) tcp sequence 0 ct direction reply";
        let mut rules = vec!["type filter hook prerouting priority mangle".to_owned()];
        // An ingress address has one replica. The reset must reach the node that selected it.
        let via_ingress = self
            .subnets
            .ingress
            .map(|subnet| format!(" ct original ip daddr != {subnet}"));
        let verdict = self.write_count_refused(out)?;
        rules.push(format!(
            "{REFUSAL} {}{} {verdict}",
            has_mark(),
            via_ingress.unwrap_or_default()
        ));
        write_chain(out, "retry_refused", rules)
    }

    /// Writes the chain that counts each group's refusals, if one is needed. Returns the verdict
    /// for a refusal.
    fn write_count_refused(&self, out: &mut String) -> Result<&'static str, std::fmt::Error> {
        if !self.has_counters() {
            return Ok("drop");
        }
        let count = |(port, group, names): (Port, &Group, CounterNames)| {
            let ports = self
                .ranges
                .get(&port)
                .map_or(port.1.to_string(), |last| format!("{}-{last}", port.1));
            let ips: Vec<String> = group
                .targets
                .iter()
                .map(|addr| addr.ip().to_string())
                .collect();
            let (ips, counter) = (ips.join(", "), names.refused);
            format!(
                "meta l4proto tcp ct original proto-dst {ports} ip saddr {{ {ips} }} counter name \"{counter}\""
            )
        };
        write_chain(
            out,
            "count_refused",
            self.counted_groups().map(count).chain(["drop".to_owned()]),
        )?;
        Ok("goto count_refused")
    }
}

/// Writes the chains that restrict the ingress interface.
///
/// Only connections to ingress targets may come from it. Only published ports, the host and its
/// containers may send to it.
fn write_ingress_filter(out: &mut String, subnet: Ipv4Net) -> std::fmt::Result {
    let interface = format!("\"{INGRESS_INTERFACE}\"");
    let accept_forwarded = format!("{} accept", has_mark());
    // With a rejection, the sending node retries on another replica, or resets its client.
    let reject = ["meta l4proto tcp reject with tcp reset", "reject"];
    write_chain(
        out,
        "from_ingress",
        [&accept_forwarded, "ct direction reply accept"]
            .into_iter()
            .chain(reject),
    )?;
    let accept_containers = from_container_bridges().map(|bridge| format!("{bridge} accept"));
    write_chain(
        out,
        "to_ingress",
        [accept_forwarded]
            .into_iter()
            .chain(accept_containers)
            .chain(["drop".to_owned()]),
    )?;

    let from_ingress = format!("iifname {interface} goto from_ingress");
    write_chain(
        out,
        "input",
        ["type filter hook input priority filter - 5", &from_ingress],
    )?;
    let to_ingress = format!("oifname {interface} goto to_ingress");
    write_chain(
        out,
        "forward",
        [
            "type filter hook forward priority filter - 5",
            &from_ingress,
            &to_ingress,
        ],
    )?;
    let forged = format!("ip saddr {subnet} iifname != {{ {interface}, \"lo\" }} drop");
    write_chain(
        out,
        "drop_forged",
        ["type filter hook prerouting priority raw", &forged],
    )
}

/// Returns one match for each kind of bridge that tasks are attached to.
fn from_container_bridges() -> [String; 2] {
    [
        format!("iifname \"{DEFAULT_BRIDGE}\""),
        format!("iifname \"{BRIDGE_PREFIX}*\""),
    ]
}

/// Returns rules that use every feature, for checking that the kernel supports them.
pub fn sample() -> Rules {
    let addr = SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 80);
    let subnet = Ipv4Net::from(*addr.ip());
    let group = |is_canary, percent| Group {
        is_canary,
        percent,
        targets: vec![addr],
        task: TaskId::from_u128(0),
    };
    Rules {
        ports: BTreeMap::from([
            ((Protocol::Tcp, 80), vec![addr, addr]),
            ((Protocol::Udp, 80), vec![addr]),
        ]),
        splits: BTreeMap::from([(
            (Protocol::Tcp, 80),
            vec![group(true, Some(10)), group(false, None)],
        )]),
        ranges: BTreeMap::from([((Protocol::Udp, 80), 400)]),
        host_ports: BTreeSet::from([(Protocol::Udp, 123)]),
        ingress_targets: BTreeMap::from([((Protocol::Tcp, addr), addr)]),
        ingress_ranges: BTreeMap::from([((Protocol::Tcp, addr), 400)]),
        direct_peers: BTreeSet::from([Ipv4Addr::new(192, 0, 2, 2)]),
        subnets: Subnets {
            ingress: Some(subnet),
            internal: BTreeSet::from([subnet]),
        },
        hairpin_subnets: BTreeSet::from([subnet]),
    }
}

/// Returns the statement that translates each new connection to the next of `targets`.
fn round_robin(protocol: Protocol, targets: impl Iterator<Item = String>) -> String {
    let slots: Vec<String> = targets
        .enumerate()
        .map(|(n, target)| format!("{n} : {target}"))
        .collect();
    let (count, slots) = (slots.len(), slots.join(", "));
    format!(
        "meta l4proto {} dnat to numgen inc mod {count} map {{ {slots} }}",
        protocol.as_str()
    )
}

fn port_chain(port: &Port) -> String {
    format!("{}_{}", port.0.as_str(), port.1)
}

fn match_range(first: &Port, last: u16) -> String {
    format!("{} dport {}-{last}", first.0.as_str(), first.1)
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

fn has_mark() -> String {
    format!("ct mark & {MARK:#x} == {MARK:#x}")
}

fn write_collection(
    out: &mut String,
    name: &str,
    kind: &str,
    elements: impl Iterator<Item = String>,
) -> std::fmt::Result {
    writeln!(out, "\t{name} {{\n\t\ttype {kind}")?;
    let elements: Vec<String> = elements.collect();
    if !elements.is_empty() {
        writeln!(out, "\t\telements = {{ {} }}", elements.join(", "))?;
    }
    writeln!(out, "\t}}")
}

fn write_chain(
    out: &mut String,
    name: &str,
    statements: impl IntoIterator<Item: Display>,
) -> std::fmt::Result {
    writeln!(out, "\tchain {name} {{")?;
    for line in statements {
        writeln!(out, "\t\t{line};")?;
    }
    writeln!(out, "\t}}")
}

/// Returns the most specific directly connected subnet that contains `address`. `routes` is the
/// content of `/proc/net/route`.
fn connected_subnet(address: Ipv4Addr, routes: &str) -> Option<Ipv4Net> {
    let parse_route = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let hex = |n: usize| {
            u32::from_str_radix(fields.get(n)?, 16)
                .ok()
                .map(u32::from_be)
        };
        let (destination, gateway, mask) = (hex(1)?, hex(2)?, hex(7)?);
        let subnet = Ipv4Net::with_netmask(destination.into(), mask.into()).ok()?;
        (gateway == 0 && mask != 0 && subnet.contains(&address)).then_some(subnet)
    };
    routes
        .lines()
        .filter_map(parse_route)
        .max_by_key(Ipv4Net::prefix_len)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::listing::Listing;
    use peer_model::ids::NodeId;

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
            .map(|(port, addrs)| (*port, addrs.iter().copied().collect()))
            .collect();
        assert_eq!(listing.ports, port_targets);
        let text = Rules::default().render(&config());
        assert_eq!(text, "add table ip peer\ndelete table ip peer\n");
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
