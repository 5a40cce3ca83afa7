//! The rule of one published port: whether the kernel forwards the port, and to which targets.
//!
//! The target of a backend on a direct peer is the same published port on that node.
//!
//! A single port without a rule is served by the userspace listener. A range of ports has no
//! listener, so it gets a rule even if the kernel cannot reach every backend.

use crate::kernel::split::Group;
use peer_model::spec::{PortOptions, Protocol};
use peer_routing::{Backend, BackendAddress, Backends, Port, RouteTable, Split};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

/// How the kernel forwards one published port or range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortRule {
    /// The last port, if this is a range.
    pub last_port: Option<u16>,
    /// The targets of new connections, in round-robin order. Only a range can have none.
    pub targets: Vec<SocketAddrV4>,
    /// How a connection gets its target.
    pub selection: Selection,
}

/// How a [`PortRule`] selects the target of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Selection {
    /// The targets take turns.
    RoundRobin,
    /// The targets are local, and take turns. A connection that one of them has refused goes to
    /// one of these remote *standby* targets. The list is not empty.
    WithStandby(Vec<SocketAddrV4>),
    /// Each group receives its share of the connections. Together they have the port's targets.
    Split(Vec<Group>),
}

impl PortRule {
    /// Returns the rule of a port or a range, or `None` if it gets no rule. A single port gets one
    /// only if it is in `open_ports`.
    pub(super) fn new(
        table: &RouteTable,
        port: Port,
        backends: &Backends,
        open_ports: &BTreeSet<Port>,
        direct_peers: &BTreeSet<Ipv4Addr>,
    ) -> Option<Self> {
        // Only the userspace proxy enforces `listen` and `allow`.
        if table.access.contains_key(&port) {
            return None;
        }

        let options = table.options(port);
        let split = table.splits.get(&port);

        // No listener can take over a range, so use the replicas that the kernel can reach.
        if let Some(&last) = table.ranges.get(&port) {
            // `dnat_target` is `None` for a replica that the kernel cannot reach.
            let mut rule = match split {
                Some(split) => Self::for_split(split, options),
                None => Self::round_robin(backends.iter().filter_map(dnat_target).collect()),
            };
            rule.last_port = Some(last);
            return Some(rule);
        }

        let needs_proxy = options.is_http() || options.proxy_protocol.is_some();
        if needs_proxy || !open_ports.contains(&port) {
            return None;
        }

        match split {
            // `sticky_source` needs rendezvous hashing, which the kernel lacks.
            Some(_) if options.sticky_source => None,
            Some(split) if reaches_all(port, backends) => Some(Self::for_split(split, options)),
            // The kernel cannot reach some replica, so the listener divides the traffic.
            Some(_) => None,
            None => Self::for_plain_port(port, backends, options, direct_peers),
        }
    }

    /// Returns the rule of a single port whose `targets` take turns.
    pub fn round_robin(targets: Vec<SocketAddrV4>) -> Self {
        Self {
            last_port: None,
            targets,
            selection: Selection::RoundRobin,
        }
    }

    /// Returns the rule for `split`. Its targets are those of the groups that receive connections.
    fn for_split(split: &Split, options: PortOptions) -> Self {
        let groups = Group::from_split(&Split {
            percent: split.percent,
            stable: preferred(&split.stable, options),
            canary: preferred(&split.canary, options),
        });
        let targets = groups
            .iter()
            .flat_map(|group| &group.targets)
            .copied()
            .collect();

        Self {
            last_port: None,
            targets,
            selection: Selection::Split(groups),
        }
    }

    /// Returns the rule of a single port without a split, or `None` if it gets no rule.
    fn for_plain_port(
        port: Port,
        backends: &Backends,
        options: PortOptions,
        direct_peers: &BTreeSet<Ipv4Addr>,
    ) -> Option<Self> {
        // `sticky_source` needs no hashing if every connection goes to the single local replica.
        let used = preferred(backends, options);
        let is_one_local = used.len() == 1 && used.iter().all(is_local_backend);
        // `sticky_source` keeps each client address on one replica.
        if options.sticky_source && !(options.prefer_local && is_one_local) {
            return None;
        }

        let mut rule = Self::round_robin(dnat_targets(port, &used, direct_peers)?);
        let standby = standby_targets(port, backends, options);
        if !standby.is_empty() {
            rule.selection = Selection::WithStandby(standby);
        }
        Some(rule)
    }

    /// Makes each round robin start at the target with the index `offset`.
    pub(super) fn rotate(&mut self, offset: usize) {
        rotate_targets(&mut self.targets, offset);

        match &mut self.selection {
            Selection::RoundRobin => {}
            Selection::WithStandby(standby) => rotate_targets(standby, offset),
            Selection::Split(groups) => {
                for group in groups {
                    rotate_targets(&mut group.targets, offset);
                }
            }
        }
    }

    /// Returns true if this is the rule of a range.
    pub fn is_range(&self) -> bool {
        self.last_port.is_some()
    }

    /// Returns the targets of [`Selection::WithStandby`]. Other rules have none.
    pub fn standby(&self) -> &[SocketAddrV4] {
        match &self.selection {
            Selection::WithStandby(standby) => standby.as_slice(),
            Selection::RoundRobin | Selection::Split(_) => &[],
        }
    }

    /// Returns the groups of [`Selection::Split`]. Other rules have none.
    pub fn groups(&self) -> &[Group] {
        match &self.selection {
            Selection::Split(groups) => groups.as_slice(),
            Selection::RoundRobin | Selection::WithStandby(_) => &[],
        }
    }
}

/// Returns true if the kernel can forward `port` to all `backends` without direct ports, which a
/// split never uses. See [`Group::from_split`].
fn reaches_all(port: Port, backends: &Backends) -> bool {
    dnat_targets(port, backends, &BTreeSet::new()).is_some()
}

/// Returns the remote targets of a TCP port that prefers its local replicas and has any.
fn standby_targets(port: Port, backends: &Backends, options: PortOptions) -> Vec<SocketAddrV4> {
    let (protocol, _) = port;
    let uses_only_local = options.prefer_local && backends.iter().any(is_local_backend);
    if protocol != Protocol::Tcp || !uses_only_local {
        return Vec::new();
    }

    let remote = backends.iter().filter(|backend| !is_local_backend(backend));
    remote.filter_map(dnat_target).collect()
}

fn rotate_targets(targets: &mut [SocketAddrV4], offset: usize) {
    if !targets.is_empty() {
        targets.rotate_left(offset % targets.len());
    }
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

fn is_local_backend(backend: &Backend) -> bool {
    matches!(backend.address, BackendAddress::Local(_))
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
