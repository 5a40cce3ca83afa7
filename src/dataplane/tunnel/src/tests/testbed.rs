//! Nodes in network namespaces, connected by a bridge.

use crate::{PrivateKey, Tunnel, TunnelChanges, TunnelConfig};
use ipnet::Ipv4Net;
use peer_linux::namespace::Namespace;
use peer_linux::tool;
use peer_model::ids::NodeId;
use peer_network::table::{Peer, Transport};
use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// The time limit for something that must happen.
pub const DEADLINE: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap()
});

/// An implementation of the tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Vxlan,
    Userspace,
    Kernel,
}

/// Runs a shell script in `namespace` and returns its output.
pub fn sh(namespace: &Namespace, script: &str) -> String {
    let output = RUNTIME.block_on(tool::run_in(Some(namespace), "sh", &["-e"], script));
    output.unwrap_or_else(|error| panic!("{script}: {error}"))
}

/// Returns a path that `ip` accepts as the name of `namespace`.
pub fn path(namespace: &Namespace) -> String {
    format!(
        "/proc/{}/fd/{}",
        std::process::id(),
        namespace.as_fd().as_raw_fd()
    )
}

/// Opens a UDP socket in `namespace`.
pub fn bind(namespace: &Namespace, address: impl Into<SocketAddr>) -> UdpSocket {
    let address = address.into();
    let socket = namespace.run(|| UdpSocket::bind(address)).unwrap();
    socket.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
    socket
}

/// Returns the next datagram, or `None` if none arrives soon.
pub fn receive(socket: &UdpSocket) -> Option<Vec<u8>> {
    let mut buffer = vec![0; 65_536];
    socket
        .recv(&mut buffer)
        .ok()
        .map(|length| buffer[..length].to_vec())
}

/// Sends `payload` until `to` receives it. Returns the other datagrams that arrived before.
pub fn deliver(from: &UdpSocket, to: &UdpSocket, payload: &[u8]) -> Vec<Vec<u8>> {
    let start = Instant::now();
    let mut others = Vec::new();
    while start.elapsed() < DEADLINE {
        from.send_to(payload, to.local_addr().unwrap()).unwrap();
        while let Some(datagram) = receive(to) {
            if datagram == payload {
                return others;
            }
            others.push(datagram);
        }
    }
    panic!("nothing from {from:?} reached {to:?}");
}

/// The network between the nodes.
pub struct Lan(pub Namespace);

impl Lan {
    /// Creates the network. Needs root, `ip`, `nft` and `/dev/net/tun`.
    pub fn create() -> Self {
        let namespace = Namespace::create().expect("this test needs root");
        sh(
            &namespace,
            "ip link add lan up type bridge; nft list ruleset; test -c /dev/net/tun",
        );
        Self(namespace)
    }

    /// Adds a node without a tunnel. Its firewall admits only the agent's port and replies.
    pub fn add_node(&self, number: u8, kind: Kind) -> Node {
        let host = Namespace::create().unwrap();
        let router = Namespace::create().unwrap();
        let endpoint = SocketAddr::from(([192, 0, 2, number], 7_000 + u16::from(number)));
        sh(
            &self.0,
            &format!(
                "ip link add n{number} up master lan type veth peer name eth0 netns {}",
                path(&host)
            ),
        );
        let node = Node {
            number,
            kind,
            endpoint,
            host,
            router,
            tunnel: None,
        };
        let ip = endpoint.ip();
        let ipv6 = node.ipv6();
        let port = endpoint.port();
        let script = format!(
            "ip link set lo up; ip link set eth0 up; ip addr add {ip}/24 dev eth0
             ip addr add {ipv6}/64 dev eth0 nodad
             nft 'table inet firewall {{
                 chain input {{
                     type filter hook input priority 0; policy drop
                     ct state established,related accept; meta l4proto ipv6-icmp accept; udp dport {port} accept
                 }}
                 chain output {{
                     type filter hook output priority 0
                     ct state new udp dport != 7000-7255 drop
                 }}
             }}'"
        );
        sh(&node.host, &script);
        sh(
            &node.router,
            &format!(
                "ip link set lo up; ip addr add {}/32 dev lo",
                node.address()
            ),
        );
        node
    }

    /// Adds nodes that are each other's peers.
    pub fn add_cluster<const N: usize>(&self, kinds: [Kind; N]) -> [Node; N] {
        let mut nodes = std::array::from_fn(|i| self.add_node(i as u8 + 1, kinds[i]));
        connect(&mut nodes);
        nodes
    }

    /// Calls `work`, and returns the frames that crossed the network in the meantime.
    pub fn capture(&self, work: impl FnOnce()) -> Vec<u8> {
        use socket2::{Domain, Socket, Type};
        let all_protocols = i32::from(3u16.to_be()).into();
        let mut socket = self
            .0
            .run(|| Socket::new(Domain::PACKET, Type::RAW, Some(all_protocols)))
            .unwrap();
        socket.set_nonblocking(true).unwrap();
        work();
        let mut frames = Vec::new();
        let mut buffer = vec![0; 65_536];
        while let Ok(length) = socket.read(&mut buffer) {
            frames.extend(&buffer[..length]);
        }
        frames
    }
}

/// Opens the tunnel of each node, with all the others as its peers.
pub fn connect(nodes: &mut [Node]) {
    for i in 0..nodes.len() {
        let changes = adding(nodes.iter().filter(|node| node.number != nodes[i].number));
        nodes[i].open(changes);
    }
}

/// Returns the changes that add `nodes` as peers.
pub fn adding<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> TunnelChanges {
    let mut changes = TunnelChanges::default();
    for node in nodes {
        let peer = Peer {
            endpoint: node.endpoint,
            public_key: node.key().public_key(),
            router: None,
            is_down: false,
        };
        changes.peers.insert(node.id(), Some(peer));
        changes.routes.insert(node.prefix(), Some(node.id()));
    }
    changes
}

/// A host with its router.
pub struct Node {
    number: u8,
    pub kind: Kind,
    pub endpoint: SocketAddr,
    pub host: Namespace,
    pub router: Namespace,
    pub tunnel: Option<Tunnel>,
}

impl Node {
    pub fn id(&self) -> NodeId {
        NodeId::from_u128(self.number.into())
    }

    pub fn key(&self) -> PrivateKey {
        PrivateKey([self.number; 32])
    }

    /// Returns the host's IPv6 address.
    pub fn ipv6(&self) -> IpAddr {
        Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, self.number.into()).into()
    }

    /// Returns the router's address.
    pub fn address(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 9, self.number, 1)
    }

    /// Returns the prefix that other nodes route to this node.
    pub fn prefix(&self) -> Ipv4Net {
        Ipv4Net::new_assert(self.address(), 24).trunc()
    }

    /// Opens a socket in the router.
    pub fn socket(&self) -> UdpSocket {
        bind(&self.router, (self.address(), 0))
    }

    /// Opens the tunnel as a new process would.
    pub fn open(&mut self, initial: TunnelChanges) {
        self.tunnel = None;
        if self.kind == Kind::Userspace {
            // An existing TUN device is adopted even if the kernel has WireGuard.
            let script = "if ip link add probe type wireguard; then
                              ip link del probe
                              ip -d link show tunnel | grep -q 'tun type' || ip link del tunnel || true
                              ip link show tunnel || ip tuntap add tunnel mode tun
                          fi";
            sh(&self.router, script);
        }
        let (transport, name) = match self.kind {
            Kind::Vxlan => (Transport::Vxlan, "vxlan"),
            Kind::Userspace => (Transport::WireGuard, "wireguard-userspace"),
            Kind::Kernel => (Transport::WireGuard, "wireguard"),
        };
        let any: IpAddr = if self.endpoint.is_ipv6() {
            Ipv6Addr::UNSPECIFIED.into()
        } else {
            [0; 4].into()
        };
        let config = TunnelConfig {
            transport,
            node: self.id(),
            listen: SocketAddr::new(any, self.endpoint.port()),
            advertise: self.endpoint,
            private_key: self.key(),
            router: self.router.clone(),
        };
        let opening = Tunnel::open(config, initial);
        let tunnel = self.host.run(|| RUNTIME.block_on(opening)).unwrap();
        assert_eq!(tunnel.kind(), name);
        self.tunnel = Some(tunnel);
    }

    pub fn apply(&mut self, changes: TunnelChanges) {
        self.host
            .run(|| RUNTIME.block_on(self.tunnel.as_mut().unwrap().apply(changes)))
            .unwrap();
    }

    pub fn repair(&mut self) {
        let repairing = self.tunnel.as_mut().unwrap().repair();
        self.host.run(|| RUNTIME.block_on(repairing)).unwrap();
    }

    pub fn uninstall(&self) {
        self.host
            .run(|| RUNTIME.block_on(Tunnel::uninstall()))
            .unwrap();
    }

    /// Returns the port that the tunnel's socket is bound to.
    pub fn private_port(&self) -> u16 {
        let rules = sh(&self.host, "nft list table inet peer-tunnel");
        rules
            .split("udp dport set ")
            .nth(1)
            .unwrap()
            .split_whitespace()
            .next()
            .unwrap()
            .parse()
            .unwrap()
    }

    /// Waits until datagrams pass in both directions between the routers.
    pub fn exchange_with(&self, other: &Self) {
        let here = self.socket();
        let there = other.socket();
        deliver(&here, &there, b"request");
        deliver(&there, &here, b"response");
    }
}
