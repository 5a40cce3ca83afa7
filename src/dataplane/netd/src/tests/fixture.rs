//! Nodes and containers made of network namespaces, with a real daemon on each node.

use super::DAEMON_ARGS;
use crate::{RouterConfig, RouterHandle, Unavailable, process, router, supervisor};
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::RecordType;
use ipnet::Ipv4Net;
use peer_linux::namespace::Namespace;
use peer_model::ids::{NodeId, ObjectId};
use peer_model::networks::{Subnet, bridge_name};
use peer_model::time::WallTime;
use peer_network::table::{Address, DnsClient, Ingress, Peer, Target, Transport};
use peer_network::{Change, NetworkEvent, NetworkTable};
use rustix::process::{Pid, Signal};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// How long a test waits for something that must happen.
pub const DEADLINE: Duration = Duration::from_secs(30);
/// How long a test waits for something that must not happen.
pub const SILENCE: Duration = Duration::from_millis(400);
/// The port of the servers in the containers.
pub const PORT: u16 = 80;
/// The number of the ingress network.
pub const INGRESS: u8 = 0;

/// Panics with the reason if this machine cannot run routers.
pub fn require_router_support() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    if let Err(reason) = runtime.block_on(router::check_support()) {
        panic!("this machine cannot test the router: {reason}");
    }
}

/// Returns address number `host` on network number `network`.
pub fn ip(network: u8, host: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, network, 0, host)
}

pub fn network_id(network: u8) -> ObjectId {
    ObjectId::from_u128(u128::from(network) + 1)
}

pub fn subnet(network: u8) -> Subnet {
    let prefix = Ipv4Net::new_assert(ip(network, 0), 16);
    Subnet {
        network: network_id(network),
        name: format!("net{network}"),
        network_created: WallTime::default(),
        prefix,
        range: prefix,
        gateway: ip(network, 1),
        router: ip(network, 2),
        reserved: Default::default(),
        internal: false,
        attachable: false,
    }
}

/// Returns the change that gives `ip` a target.
pub fn address(ip: Ipv4Addr, target: Target) -> Change {
    Change::Address(
        ip.into(),
        Some(Address {
            network: network_id(ip.octets()[1]),
            name: None,
            target,
        }),
    )
}

/// Runs `script` in `namespace` and returns its output.
pub fn sh(namespace: &Namespace, script: &str) -> String {
    let script = format!("PATH=$PATH:/usr/sbin:/sbin; {script}");
    let output = namespace
        .run(|| {
            std::process::Command::new("sh")
                .args(["-ec", &script])
                .output()
        })
        .unwrap();
    assert!(
        output.status.success(),
        "{script}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

fn path_of(namespace: &Namespace) -> String {
    format!(
        "/proc/{}/fd/{}",
        std::process::id(),
        namespace.as_fd().as_raw_fd()
    )
}

/// Returns true if a thread of `process` has neither stopped nor exited. See proc_pid_status(5).
fn has_active_thread(process: Pid) -> bool {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{}/task", process.as_raw_pid())) else {
        return false;
    };

    let active_states = ["State:\tR", "State:\tS", "State:\tD"];
    threads
        .flatten()
        .filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok())
        .any(|status| active_states.iter().any(|state| status.contains(state)))
}

pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + DEADLINE;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A node with the part of an agent that uses the router.
pub struct Node {
    pub id: NodeId,
    pub namespace: Namespace,
    pub ingress: Ingress,
    pub data_dir: PathBuf,
    pub table: NetworkTable,
    endpoint: SocketAddr,
    agent: Option<(RouterHandle, mpsc::Receiver<NetworkEvent>)>,
    version: u64,
    runtime: tokio::runtime::Runtime,
    _root: tempfile::TempDir,
}

impl Node {
    /// Creates node number `number` and starts its agent.
    pub fn new(number: u8) -> Self {
        let namespace = Namespace::create().unwrap();
        let root = tempfile::tempdir().unwrap();
        sh(&namespace, "ip link set lo up");
        // This path is too long for a socket address.
        let data_dir = root.path().join("d".repeat(120));
        std::fs::create_dir(&data_dir).unwrap();
        let runtime = namespace.run(|| {
            tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
        });
        let mut node = Self {
            id: NodeId::from_u128(number.into()),
            namespace,
            ingress: Ingress::new(
                subnet(INGRESS).prefix,
                Ipv4Net::new_assert(ip(INGRESS, 2 * number), 31),
            ),
            data_dir,
            table: NetworkTable::default(),
            endpoint: SocketAddr::from(([192, 168, 0, number], 7373)),
            agent: None,
            version: 0,
            runtime: runtime.unwrap(),
            _root: root,
        };
        node.start_agent();
        node
    }

    /// Creates two connected nodes that have the networks 1 and 2.
    pub fn pair(transport: Transport) -> [Self; 2] {
        let mut nodes = [Self::new(1), Self::new(2)];
        sh(
            &nodes[0].namespace,
            &format!(
                "ip link add lan type veth peer lan netns {}",
                path_of(&nodes[1].namespace)
            ),
        );
        for (me, other) in [(0, 1), (1, 0)] {
            let Self {
                id,
                endpoint,
                ingress,
                ..
            } = nodes[other];
            let public_key = nodes[other].router().public_key();
            let peer = Peer {
                endpoint,
                public_key,
                router: Some(ingress.router),
                is_down: false,
            };
            let block = Address {
                network: network_id(INGRESS),
                name: None,
                target: Target::Node(id),
            };
            let node = &mut nodes[me];
            sh(
                &node.namespace,
                &format!(
                    "ip address add {}/24 dev lan; ip link set lan up",
                    node.endpoint.ip()
                ),
            );
            node.apply([
                Change::Transport(Some(transport)),
                Change::Ingress(Some(node.ingress)),
                Change::Peer(id, Some(peer)),
                Change::Address(Ipv4Net::new_assert(ingress.host, 31), Some(block)),
            ]);
            node.add_network(1);
            node.add_network(2);
        }
        nodes
    }

    /// Runs `future` in the node's namespace.
    pub fn run<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> T {
        self.runtime.block_on(self.runtime.spawn(future)).unwrap()
    }

    pub fn router(&self) -> RouterHandle {
        self.agent.as_ref().unwrap().0.clone()
    }

    pub fn try_start(
        &self,
        data_dir: PathBuf,
    ) -> Result<(RouterHandle, mpsc::Receiver<NetworkEvent>), Unavailable> {
        let config = RouterConfig {
            data_dir,
            listen: self.endpoint,
            advertise: self.endpoint,
            node: self.id,
            accepts_ingress: true,
        };
        let (sender, events) = mpsc::channel(10_000);
        let private_key =
            std::array::from_fn(|i| self.id.to_string().bytes().rev().nth(i % 16).unwrap());
        Ok((
            self.run(supervisor::start(
                config,
                private_key,
                DAEMON_ARGS,
                sender,
                CancellationToken::new(),
            ))?,
            events,
        ))
    }

    pub fn start_agent(&mut self) {
        (self.agent, self.version) = (Some(self.try_start(self.data_dir.clone()).unwrap()), 0);
    }

    pub fn stop_agent(&mut self) {
        let (router, _) = self.agent.take().unwrap();
        router.stop.cancel();
        self.run(async move { router.commands.closed().await });
    }

    /// Sends the whole table, as a new agent does.
    pub fn resend_table(&mut self) {
        self.apply(NetworkTable::default().changes_to(&self.table));
    }

    /// Changes the table and waits until the changes are in effect.
    pub fn apply(&mut self, changes: impl IntoIterator<Item = Change>) {
        let changes: Vec<Change> = changes.into_iter().collect();
        for change in &changes {
            self.table.apply(change.clone());
        }
        self.version += 1;
        self.router().update(self.version, changes);
        self.expect(&NetworkEvent::Applied {
            version: self.version,
        });
    }

    pub fn expect(&mut self, event: &NetworkEvent) {
        assert!(
            self.receives(event, DEADLINE),
            "the router did not report {event:?}"
        );
    }

    /// Returns true if the router reports `expected` within `limit`.
    pub fn receives(&mut self, expected: &NetworkEvent, limit: Duration) -> bool {
        let (_, events) = self.agent.as_mut().unwrap();
        let find = async {
            while let Some(event) = events.recv().await.filter(|event| event != expected) {
                if let NetworkEvent::Failure(Some(failure)) = event {
                    eprintln!("the router reports: {failure}");
                }
            }
        };
        self.runtime
            .block_on(async { tokio::time::timeout(limit, find).await.is_ok() })
    }

    pub fn create_bridge(&self, network: u8) {
        let name = bridge_name(network_id(network));
        let gateway = ip(network, 1);
        let script =
            format!("ip link add {name} up type bridge; ip address add {gateway}/16 dev {name}");
        sh(&self.namespace, &script);
    }

    pub fn add_network(&mut self, network: u8) {
        self.apply([Change::Network(network_id(network), Some(subnet(network)))]);
        self.create_bridge(network);
        let router = self.router();
        self.run(async move { router.connect(network_id(network)).await })
            .unwrap();
    }

    /// Starts a container without a server, and adds it to this node's table.
    pub fn add_container(&mut self, ip: Ipv4Addr) -> Container {
        let container = self.start_container(ip);
        self.route_to_container(ip);
        container
    }

    /// Starts a container without a server, of which the table knows nothing.
    pub fn start_container(&self, ip: Ipv4Addr) -> Container {
        let namespace = Namespace::create().unwrap();
        let [_, network, _, host] = ip.octets();
        let port = format!("c{network}-{host}");
        let bridge = bridge_name(network_id(network));
        let peer = format!("eth0 mtu 1400 netns {}", path_of(&namespace));
        sh(
            &self.namespace,
            &format!("ip link add {port} up mtu 1400 master {bridge} type veth peer {peer}"),
        );
        sh(
            &namespace,
            &format!("ip link set lo up; ip address add {ip}/16 dev eth0; ip link set eth0 up"),
        );
        Container { namespace, ip }
    }

    /// Adds the address of a local container to the table.
    pub fn route_to_container(&mut self, ip: Ipv4Addr) {
        self.apply([address(
            ip,
            Target::Container(DnsClient {
                networks: vec![network_id(ip.octets()[1])],
                has_own_servers: true,
                ..DnsClient::default()
            }),
        )]);
    }

    /// Returns the id of the daemon's process, if one runs in this node's namespace.
    pub fn daemon(&self) -> Option<Pid> {
        let namespace = std::fs::read_link(path_of(&self.namespace)).unwrap();
        let processes = std::fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .filter(|process| {
                std::fs::read_link(process.path().join("ns/net"))
                    .is_ok_and(|other| other == namespace)
                    && std::fs::read(process.path().join("cmdline"))
                        .is_ok_and(|line| line.starts_with(b"peer\0"))
            });
        processes
            .filter_map(|process| process.file_name().to_str()?.parse().ok())
            .min()
            .and_then(Pid::from_raw)
    }

    /// Sends `SIGKILL` or `SIGSTOP` to the daemon, and waits until the signal has taken effect.
    pub fn halt_daemon(&self, signal: Signal) {
        let daemon = self.daemon().unwrap();
        rustix::process::kill_process(daemon, signal).unwrap();

        // One thread receives the signal. The others continue until that thread is scheduled.
        wait_until("the daemon has halted", || !has_active_thread(daemon));
    }

    /// Runs `work` while the thread of the daemon's main loop cannot run, as in a slow system call.
    pub fn with_blocked_main_loop(&self, work: impl FnOnce()) {
        use nix::sys::{ptrace, wait};

        let threads = format!("/proc/{}/task", self.daemon().unwrap().as_raw_pid());
        let thread = std::fs::read_dir(threads)
            .unwrap()
            .flatten()
            .filter(|it| std::fs::read(it.path().join("comm")).is_ok_and(|it| it == b"peer-net\n"))
            .filter_map(|it| it.file_name().to_str()?.parse().ok())
            .min();
        let thread = nix::unistd::Pid::from_raw(thread.unwrap());

        ptrace::seize(thread, ptrace::Options::empty()).unwrap();
        ptrace::interrupt(thread).unwrap();
        wait::waitpid(thread, Some(wait::WaitPidFlag::__WALL)).unwrap();
        work();
        ptrace::detach(thread, None).expect("the daemon was killed");
    }

    /// Describes the node's links, routes and rules.
    pub fn kernel_state(&self) -> String {
        // The kernel sets this flag of a route some time after the link has changed.
        sh(
            &self.namespace,
            "ip -brief link | cut -d' ' -f1; ip route; nft list ruleset",
        )
        .replace("linkdown ", "")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some((router, _)) = self.agent.take() {
            self.run(async move { router.uninstall().await });
        }
        let data_dir = self.data_dir.clone();
        let _ = self.run(async move { process::uninstall(&data_dir).await });
    }
}

/// A namespace with an address.
#[derive(Clone)]
pub struct Container {
    pub namespace: Namespace,
    pub ip: Ipv4Addr,
}

impl Container {
    /// Starts TCP and UDP servers that respond to each line with `SERVER from CLIENT`.
    pub fn serve(self) -> Self {
        let address = (self.ip, PORT);
        let (tcp, udp) = self
            .namespace
            .run(|| Ok((TcpListener::bind(address)?, UdpSocket::bind(address)?)))
            .unwrap();
        let response = move |client: SocketAddr| format!("{} from {}\n", address.0, client.ip());
        std::thread::spawn(move || {
            while let Ok((stream, client)) = tcp.accept() {
                let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
                std::thread::spawn(move || {
                    lines.try_for_each(|_| (&stream).write_all(response(client).as_bytes()))
                });
            }
        });
        std::thread::spawn(move || {
            while let Ok((_, client)) = udp.recv_from(&mut [0; 16]) {
                let _ = udp.send_to(response(client).as_bytes(), client);
            }
        });
        self
    }

    pub fn connect(&self, to: Ipv4Addr, limit: Duration) -> io::Result<TcpStream> {
        self.namespace
            .run(|| TcpStream::connect_timeout(&(to, PORT).into(), limit))
    }

    /// Sends a request on a new connection, and returns the response.
    pub fn get(&self, to: Ipv4Addr) -> String {
        request(
            &self
                .connect(to, DEADLINE)
                .unwrap_or_else(|error| panic!("{} to {to}: {error}", self.ip)),
        )
    }

    /// Opens a UDP socket that may have any source address.
    pub fn udp(&self, source: Ipv4Addr, port: u16, limit: Duration) -> UdpSocket {
        let socket = self
            .namespace
            .run(|| socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None));
        let socket = socket.unwrap();
        socket.set_ip_transparent_v4(true).unwrap();
        socket.set_read_timeout(Some(limit)).unwrap();
        socket
            .bind(&SocketAddr::from((source, port)).into())
            .unwrap();
        socket.into()
    }

    /// Sends one query to the router, and returns the records of the response.
    pub fn resolve(&self, name: &str) -> Vec<String> {
        let mut query = Message::query();
        query.add_query(Query::query(
            hickory_proto::rr::Name::from_ascii(name).unwrap(),
            RecordType::A,
        ));
        let socket = self.udp(self.ip, 0, DEADLINE);
        let mut response = [0; 512];
        socket.connect((ip(self.ip.octets()[1], 2), 53)).unwrap();
        socket.send(&query.to_vec().unwrap()).unwrap();
        let length = socket.recv(&mut response).expect("no DNS response");
        Message::from_vec(&response[..length])
            .unwrap()
            .answers
            .iter()
            .map(|record| record.data.to_string())
            .collect()
    }
}

/// Sends a request that needs several packets, and returns the response.
pub fn request(mut stream: &TcpStream) -> String {
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream
        .write_all(format!("{:5000}\n", "").as_bytes())
        .unwrap();
    BufReader::new(stream).lines().next().unwrap().unwrap()
}
