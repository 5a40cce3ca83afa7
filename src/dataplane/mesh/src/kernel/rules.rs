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
//! Neither does UDP.
//!
//! During a canary release, a port's chain has one rule for each [`Group`] of replicas.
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
//! A *target* here is the address and port to which a rule translates a connection (DNAT). An
//! *ingress address* is a replica's address on the ingress network.
//!
//! The [crate's documentation](crate#terms) defines *route table*, *backend*, *ingress network*,
//! *direct peer*, *range* and *split*.

use super::gate::{Gate, PortSet};
use super::ranges::{self, HostPort};
use super::split::{CounterNames, Group};
use peer_linux::conntrack::ConntrackEntry;
pub use peer_linux::conntrack::{MARK, Target};
use peer_linux::forwarding_probe;
use peer_linux::nft_share::match_share;
use peer_model::ids::TaskId;
use peer_model::networks::{BRIDGE_PREFIX, INGRESS_INTERFACE, Ipv4Net};
use peer_model::spec::{PortOptions, Protocol};
use peer_routing::{Backend, BackendAddress, Backends, Port, RouteTable, Split, Subnets};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

/// Name of the mesh's nftables table.
pub const TABLE: &str = "peer";
/// Name of the set that holds the keys of [`Rules::ingress_targets`].
pub const INGRESS_PORTS: &str = "ingress_ports";
/// The engine's default bridge, to which a task without networks is attached.
const DEFAULT_BRIDGE: &str = "docker0";
/// The type of the set `refused_clients`, which has the sources of refused connections. An element
/// lasts for the first retransmissions of a SYN.
const REFUSED_CLIENTS_TYPE: &str =
    "ipv4_addr . inet_service; size 65536; flags dynamic, timeout; timeout 5s";
/// The type of a map from a published port to its chain.
const PORT_VERDICT_TYPE: &str = "inet_proto . inet_service : verdict";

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
    /// The remote targets of the TCP ports that prefer a local replica. They receive only the
    /// connections that a local replica has refused.
    pub standby: BTreeMap<Port, Vec<SocketAddrV4>>,
    /// The groups of the ports that have a split. Together they have the port's targets.
    pub splits: BTreeMap<Port, Vec<Group>>,
    /// See [`RouteTable::ranges`]. Each range is in `ports`, even if it has no target.
    pub ranges: BTreeMap<Port, u16>,
    /// The addresses and published ports that other programs use. They are not forwarded.
    pub host_ports: BTreeSet<HostPort>,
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
    /// Limits [`Self::forwarded_ports`] to the clients that ufw or firewalld admits. `None` if
    /// neither is active.
    pub gate: Option<Gate>,
}

/// Returns the DNAT targets for `port`, or `None` if the userspace listener must handle it. That is
/// the case for SCTP, for a port without replicas, and if the kernel cannot reach every replica,
/// for example because one needs a tunnel.
pub fn dnat_targets(
    port: Port,
    backends: &Backends,
    direct_peers: &BTreeSet<Ipv4Addr>,
) -> Option<Vec<SocketAddrV4>> {
    let (protocol, _) = port;
    if protocol == Protocol::Sctp || backends.is_empty() {
        return None;
    }

    let mut targets = Vec::new();
    for backend in backends.iter() {
        let target = match direct_target(port, backend) {
            Some(addr) if direct_peers.contains(addr.ip()) => addr,
            _ => dnat_target(backend)?,
        };
        targets.push(target);
    }
    Some(targets)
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

    // UDP has no handshake, so a firewall that blocks the port between nodes would go unnoticed.
    let (Protocol::Tcp, published_port) = port else {
        return None;
    };
    Some(SocketAddrV4::new(*as_ipv4(agent)?.ip(), published_port))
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
    /// The single ports that may get rules: see `SwarmPorts::usable_ports`.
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
    /// The replicas.
    pub group: &'a Group,
    /// The names of their counters.
    pub names: CounterNames,
}

/// Returns the DNAT targets of a port or a range, or `None` if it gets no rule.
fn forwarded_targets(
    table: &RouteTable,
    port: Port,
    backends: &Backends,
    open_ports: &BTreeSet<Port>,
    direct_peers: &BTreeSet<Ipv4Addr>,
) -> Option<Vec<SocketAddrV4>> {
    // Only the userspace proxy enforces `listen` and `allow`.
    if table.access.contains_key(&port) {
        return None;
    }

    // No listener can take over a range, so use the replicas that the kernel can reach.
    if table.ranges.contains_key(&port) {
        return Some(backends.iter().filter_map(dnat_target).collect());
    }

    if !open_ports.contains(&port) {
        return None;
    }

    let options = table.options(port);
    if options.is_http() || options.proxy_protocol.is_some() {
        return None;
    }

    // A split never uses direct ports. See `Group::from_split`.
    if table.splits.contains_key(&port) {
        if options.sticky_source {
            return None;
        }
        return dnat_targets(port, backends, &BTreeSet::new());
    }

    // `sticky_source` needs rendezvous hashing, which the kernel lacks. The exception is a port
    // that sends every connection to its single local replica.
    let backends = preferred(backends, options);
    let is_one_local = backends.len() == 1 && backends.iter().all(is_local_backend);
    if options.sticky_source && !(options.prefer_local && is_one_local) {
        return None;
    }

    dnat_targets(port, &backends, direct_peers)
}

/// Returns the backends that receive connections: only the local ones if the port prefers them and
/// has any.
fn preferred(backends: &Backends, options: PortOptions) -> Backends {
    if !options.prefer_local || !backends.iter().any(is_local_backend) {
        return backends.clone();
    }

    let local = backends.iter().filter(|backend| is_local_backend(backend));
    local.cloned().collect()
}

/// Returns the value of [`Rules::standby`] for a port without a split. It may be empty.
fn standby_targets(table: &RouteTable, port: Port, backends: &Backends) -> Vec<SocketAddrV4> {
    let (protocol, _) = port;
    if protocol != Protocol::Tcp || table.ranges.contains_key(&port) {
        return Vec::new();
    }

    if !table.options(port).prefer_local || !backends.iter().any(is_local_backend) {
        return Vec::new();
    }

    let remote = backends.iter().filter(|backend| !is_local_backend(backend));
    remote.filter_map(dnat_target).collect()
}

fn is_local_backend(backend: &Backend) -> bool {
    matches!(backend.address, BackendAddress::Local(_))
}

/// Makes a round robin over `targets` start at [`RuleConfig::round_robin_offset`].
fn rotate(targets: &mut [SocketAddrV4], config: &RuleConfig) {
    if !targets.is_empty() {
        targets.rotate_left(config.round_robin_offset % targets.len());
    }
}

impl Rules {
    /// Builds the rules for `table`.
    pub fn from_table(table: &RouteTable, config: &RuleConfig, host: HostState) -> Self {
        let usable_peers = &*table.direct_peers - &host.blocked_peers;

        let mut ports = BTreeMap::new();
        let mut splits = BTreeMap::new();
        let mut standby = BTreeMap::new();
        for (&port, backends) in &table.ports {
            let targets = forwarded_targets(table, port, backends, &host.open_ports, &usable_peers);
            let Some(mut targets) = targets else {
                continue;
            };

            // With a split, the only targets are those of the groups that receive connections.
            if let Some(split) = table.splits.get(&port) {
                let mut groups = Group::from_split(&Split {
                    percent: split.percent,
                    stable: preferred(&split.stable, table.options(port)),
                    canary: preferred(&split.canary, table.options(port)),
                });
                targets.clear();
                for group in &mut groups {
                    targets.extend_from_slice(&group.targets);
                    rotate(&mut group.targets, config);
                }
                splits.insert(port, groups);
            } else {
                let mut remote = standby_targets(table, port, backends);
                rotate(&mut remote, config);
                if !remote.is_empty() {
                    standby.insert(port, remote);
                }
            }

            rotate(&mut targets, config);
            ports.insert(port, targets);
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
            standby,
            splits,
            ranges: table.ranges.clone(),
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
        for port @ (_, number) in self.ports.keys() {
            ports.insert(*port, *self.ranges.get(port).unwrap_or(number));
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
        let has_ports = self.has_targets() || !self.ranges.is_empty() || self.gate.is_some();
        !has_ports && self.subnets.ingress.is_none()
    }

    /// Returns all DNAT targets of published ports and ingress addresses.
    pub fn targets(&self) -> impl Iterator<Item = Target> {
        let published = self
            .ports
            .iter()
            .chain(&self.standby)
            .flat_map(|((protocol, _), addrs)| addrs.iter().map(|addr| (*protocol, *addr)));
        let ingress = self
            .ingress_targets
            .iter()
            .map(|((protocol, _), addr)| (*protocol, *addr));
        published.chain(ingress)
    }

    /// Returns the last port of each target that stands for a range.
    pub fn range_targets(&self) -> ranges::RangeTargets {
        let mut last_ports = ranges::RangeTargets::new();

        for (&port, &last) in &self.ranges {
            let (protocol, _) = port;
            for addr in self.ports.get(&port).into_iter().flatten() {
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
        self.splits.iter().flat_map(|(&port, groups)| {
            groups.iter().filter_map(move |group| {
                let names = group.counters(port)?;
                Some(CountedGroup { port, group, names })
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
        Some(ranges::range_of(&self.ranges, port).unwrap_or(port))
    }

    /// Returns the group that a connection was sent to, if its port has a split.
    pub fn group_of(&self, entry: &ConntrackEntry) -> Option<&Group> {
        let groups = self.splits.get(&self.port_of(entry)?)?;
        groups
            .iter()
            .find(|group| group.targets.contains(&entry.backend_addr))
    }

    fn is_ingress_address(&self, ip: &Ipv4Addr) -> bool {
        self.subnets
            .ingress
            .is_some_and(|subnet| subnet.contains(ip))
    }

    /// Returns true if the target address `ip` belongs to a container on this node.
    fn is_local(&self, ip: &Ipv4Addr) -> bool {
        !self.is_ingress_address(ip) && !self.direct_peers.contains(ip)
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
        for CountedGroup { names, .. } in self.counted_groups() {
            writeln!(out, "\tcounter {} {{}}", names.attempts)?;
            writeln!(out, "\tcounter {} {{}}", names.refused)?;
            writeln!(out, "\tcounter {} {{}}", names.unfinished)?;
        }

        if !self.standby.is_empty() {
            write_collection(out, "set refused_clients", REFUSED_CLIENTS_TYPE, [""; 0])?;
        }

        self.write_published_ports(out, config)?;
        if let Some(subnet) = self.subnets.ingress {
            self.write_ingress_targets(out, subnet)?;
            write_ingress_filter(out, subnet)?;
        }
        self.write_destination_nat(out)?;
        self.write_source_nat(out)?;
        self.write_retry_refused(out)?;
        if self.has_counters() {
            self.write_count_unfinished(out)?;
        }

        writeln!(out, "}}")
    }

    /// Returns the statements that select one of `targets` for a port or a range. A connection that
    /// was refused goes to one of `standby`, if there is any.
    fn select_replica(
        &self,
        port: &Port,
        targets: &[SocketAddrV4],
        standby: &[SocketAddrV4],
    ) -> Vec<String> {
        let mut statements = self.skip_host_ports(port);

        // A dropped packet leaves no conntrack entry, which would keep a UDP flow away from the
        // first replica.
        if targets.is_empty() {
            statements.push("drop".to_owned());
            return statements;
        }

        statements.push(set_mark());
        if !standby.is_empty() {
            let select = self.round_robin(port, standby);
            statements.push(format!("ip saddr . tcp sport @refused_clients {select}"));
        }

        match self.splits.get(port) {
            Some(groups) => {
                for group in groups {
                    statements.push(self.select_in_group(port, group));
                }
            }
            None => statements.push(self.round_robin(port, targets)),
        }
        statements
    }

    /// Returns the statements that exclude [`Self::host_ports`] from a port or a range, so that
    /// other programs keep their traffic.
    fn skip_host_ports(&self, port: &Port) -> Vec<String> {
        let (protocol, first) = *port;
        let last = self.ranges.get(port).copied().unwrap_or(first);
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

    /// Returns the statement that counts a group's share of the connections and sends it there.
    fn select_in_group(&self, port: &Port, group: &Group) -> String {
        let mut parts = Vec::new();
        if let Some(percent) = group.percent {
            parts.push(match_share(percent));
        }
        if let Some(names) = group.counters(*port) {
            parts.push(format!("counter name \"{}\"", names.attempts));
        }
        parts.push(self.round_robin(port, &group.targets));

        parts.join(" ")
    }

    /// Returns the statement that translates each new connection to the next of `targets`.
    fn round_robin(&self, port: &Port, targets: &[SocketAddrV4]) -> String {
        // A range keeps the connection's port, because nftables cannot add an offset to it.
        let is_range = self.ranges.contains_key(port);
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

    /// Writes the chain `published`, and one chain per port or range that selects a replica.
    fn write_published_ports(&self, out: &mut String, config: &RuleConfig) -> std::fmt::Result {
        let verdicts = self
            .ports
            .keys()
            .filter(|port| !self.ranges.contains_key(port))
            .map(|port| port_verdict(port, &port_chain(port)));
        write_collection(out, "map published_ports", PORT_VERDICT_TYPE, verdicts)?;

        for (port, targets) in &self.ports {
            self.write_port_chain(out, port, targets)?;
        }

        let mut rules = Vec::new();
        if !self.direct_peers.is_empty() {
            self.write_direct_ports(out)?;
            let from_direct_peer = "ip saddr @direct_peers fib daddr type local";
            rules.push(format!(
                "{from_direct_peer} meta l4proto . th dport vmap @direct_ports"
            ));
        }

        // The engine binds host-mode ports on all addresses, so this precedes `publish_on`.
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
        for (port, last) in &self.ranges {
            let in_range = match_range(port, *last);
            rules.push(format!("{in_range} goto {}", port_chain(port)));
        }

        write_chain(out, "published", rules)
    }

    /// Writes the chain that selects a replica for one port or range.
    fn write_port_chain(
        &self,
        out: &mut String,
        port: &Port,
        targets: &[SocketAddrV4],
    ) -> std::fmt::Result {
        let mut rules = Vec::new();

        // A bridge does not send a packet back through the port on which it arrived. So
        // connections from this port's own local replicas go to the userspace listener.
        let ips = targets.iter().map(SocketAddrV4::ip);
        let local_ips = comma_separated(ips.filter(|ip| self.is_local(ip)));
        if !local_ips.is_empty() {
            rules.push(format!("ip saddr {{ {local_ips} }} return"));
        }

        let standby = self.standby.get(port).map(Vec::as_slice);
        rules.extend(self.select_replica(port, targets, standby.unwrap_or_default()));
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
        for (port, targets) in &self.ports {
            let (protocol, _) = port;
            if self.ranges.contains_key(port) || *protocol != Protocol::Tcp {
                continue;
            }

            // The local replicas alone would not get the right shares, so use the normal chain.
            if self.splits.contains_key(port) {
                verdicts.push(port_verdict(port, &port_chain(port)));
                continue;
            }

            let mut local_targets = targets.clone();
            local_targets.retain(|addr| self.is_local(addr.ip()));
            if !local_targets.is_empty() {
                let chain = format!("direct_{}", port_chain(port));
                write_chain(out, &chain, self.select_replica(port, &local_targets, &[]))?;
                verdicts.push(port_verdict(port, &chain));
            }
        }

        write_collection(out, "map direct_ports", PORT_VERDICT_TYPE, verdicts)
    }

    /// Writes the chain `ingress`, which translates ingress addresses to local replicas.
    fn write_ingress_targets(&self, out: &mut String, subnet: Ipv4Net) -> std::fmt::Result {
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
    fn write_retry_refused(&self, out: &mut String) -> std::fmt::Result {
        const REFUSAL: &str =
            "tcp flags & (syn | rst | ack) == (rst | ack) tcp sequence 0 ct direction reply";

        let mut rule = format!("{REFUSAL} {}", has_mark());
        if let Some(subnet) = self.subnets.ingress {
            // An ingress address has one replica. The reset must reach the node that selected it.
            write!(rule, " ct original ip daddr != {subnet}")?;
        }

        let mut rules = vec!["type filter hook prerouting priority mangle".to_owned()];
        if !self.standby.is_empty() {
            // This is a rule of its own, because it ends early if the set is full.
            let client = "ct original ip saddr . ct original proto-src";
            rules.push(format!("{rule} add @refused_clients {{ {client} }}"));
        }

        if self.has_counters() {
            self.write_count_refused(out)?;
            rule.push_str(" goto count_refused");
        } else {
            rule.push_str(" drop");
        }

        rules.push(rule);
        write_chain(out, "retry_refused", rules)
    }

    /// Returns the match for the connections of one group of `port`.
    fn match_group(&self, port: Port, group: &Group) -> String {
        let (_, first) = port;
        let ports = match self.ranges.get(&port) {
            Some(last) => format!("{first}-{last}"),
            None => first.to_string(),
        };
        let ips = comma_separated(group.targets.iter().map(SocketAddrV4::ip));

        format!("meta l4proto tcp ct original proto-dst {ports} ct reply ip saddr {{ {ips} }}")
    }

    /// Writes the chains that count the connections that a replica resets, and those that either
    /// side closes before the replica has sent data. Each connection counts at most once.
    fn write_count_unfinished(&self, out: &mut String) -> std::fmt::Result {
        /// The bit of the conntrack mark for a connection on which the replica has sent data.
        const RESPONDED: u32 = MARK >> 1;
        /// The bit for a connection that needs no further attention.
        const JUDGED: u32 = MARK >> 2;
        let set_judged = format!("ct mark set ct mark | {JUDGED:#x}");

        // Chain `watch_connections` passes each packet of a group's connections to
        // `judge_connection`, which passes the failures to `count_unfinished`.
        let mut counting = Vec::new();
        let mut watching = vec!["type filter hook prerouting priority mangle + 1".to_owned()];
        watching.push(format!(
            "ct mark & {:#x} != {MARK:#x} return",
            MARK | JUDGED
        ));
        if let Some(subnet) = self.subnets.ingress {
            // These are probes, or connections that the sending node counts.
            watching.push(format!("ct original ip daddr {subnet} return"));
        }
        for CountedGroup { port, group, names } in self.counted_groups() {
            let matches = self.match_group(port, group);
            watching.push(format!("{matches} goto judge_connection"));
            counting.push(format!(
                "{matches} {set_judged} counter name \"{}\"",
                names.unfinished
            ));
        }

        // The last segment of a response has the flag PSH. After a response, a client's own reset
        // or a regular close is no fault of the replica.
        let judging = [
            format!(
                "ct direction reply tcp flags & psh == psh ct mark set ct mark | {RESPONDED:#x}"
            ),
            "tcp flags & (fin | rst) == 0 return".to_owned(),
            format!("ct mark & {RESPONDED:#x} == 0 goto count_unfinished"),
            "ct direction reply tcp flags & rst == rst goto count_unfinished".to_owned(),
            set_judged,
        ];

        write_chain(out, "count_unfinished", counting)?;
        write_chain(out, "judge_connection", judging)?;
        write_chain(out, "watch_connections", watching)
    }

    /// Writes the chain that counts each group's refusals, and then drops them.
    fn write_count_refused(&self, out: &mut String) -> std::fmt::Result {
        let mut rules = Vec::new();
        for CountedGroup { port, group, names } in self.counted_groups() {
            let matches = self.match_group(port, group);
            rules.push(format!("{matches} counter name \"{}\"", names.refused));
        }

        rules.push("drop".to_owned());
        write_chain(out, "count_refused", rules)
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
        standby: BTreeMap::from([((Protocol::Tcp, 80), vec![addr])]),
        splits: BTreeMap::from([(
            (Protocol::Tcp, 80),
            vec![group(true, Some(10)), group(false, None)],
        )]),
        ranges: BTreeMap::from([((Protocol::Udp, 80), 400)]),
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

fn port_chain((protocol, number): &Port) -> String {
    format!("{}_{number}", protocol.as_str())
}

/// Returns an element of a map with the type [`PORT_VERDICT_TYPE`].
fn port_verdict(port: &Port, chain: &str) -> String {
    format!("{} : goto {chain}", format_port(port))
}

fn match_range((protocol, first): &Port, last: u16) -> String {
    format!("{} dport {first}-{last}", protocol.as_str())
}

fn format_port((protocol, number): &Port) -> String {
    format!("{} . {number}", protocol.as_str())
}

fn format_ingress_key((protocol, addr): &Target) -> String {
    format!("{} . {}", addr.ip(), format_port(&(*protocol, addr.port())))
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

fn comma_separated(items: impl IntoIterator<Item: Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(", ")
}

/// Writes a set or a map. `name` starts with that keyword.
fn write_collection(
    out: &mut String,
    name: &str,
    kind: &str,
    elements: impl IntoIterator<Item: Display>,
) -> std::fmt::Result {
    writeln!(out, "\t{name} {{\n\t\ttype {kind}")?;

    let elements = comma_separated(elements);
    if !elements.is_empty() {
        writeln!(out, "\t\telements = {{ {elements} }}")?;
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
    routes
        .lines()
        .filter_map(parse_connected_route)
        .filter(|subnet| subnet.contains(&address))
        .max_by_key(Ipv4Net::prefix_len)
}

/// Parses a line of `/proc/net/route`. Returns `None` for a default route or one with a gateway.
fn parse_connected_route(line: &str) -> Option<Ipv4Net> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, destination, gateway, _, _, _, _, mask, ..] = fields[..] else {
        return None;
    };

    let mask = parse_hex_address(mask)?;
    if mask.is_unspecified() || !parse_hex_address(gateway)?.is_unspecified() {
        return None;
    }
    Ipv4Net::with_netmask(parse_hex_address(destination)?, mask).ok()
}

/// Parses an address in `/proc/net/route`, which prints the bytes in network order as one number.
fn parse_hex_address(hex: &str) -> Option<Ipv4Addr> {
    let number = u32::from_str_radix(hex, 16).ok()?;
    Some(u32::from_be(number).into())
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
