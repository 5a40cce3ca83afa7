//! Tests of the rules against a real kernel.
//!
//! Each test creates network namespaces for a node, containers behind its bridges, a client on its
//! LAN, and one that stands for the rest of the ingress network. The tests need root, `ip`,
//! `unshare`, `nsenter`, `nft` and `iptables`. Without them, they print a notice and are skipped.

mod canary;
mod connections;
mod direct_ports;
mod gate;
mod ingress;
mod ranges;

use super::*;
use crate::{ReplicaState, TunnelFuture};
use peer_linux::conntrack::{ConnectionState, ConntrackEntry};
use peer_model::ids::NodeId;
use peer_model::spec::Protocol;
use peer_routing::{BackendAddress, MeshEvent, Subnets};
use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc as channel;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(30);
const WEB: Port = (Protocol::Tcp, 9000);
const DNS: Port = (Protocol::Udp, 5353);
const NODE: Ipv4Addr = Ipv4Addr::new(10, 88, 0, 1);
const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 88, 0, 9);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 1);
const ONE: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 2);
const TWO: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 3);
const THREE: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 4);
/// The ingress addresses of the node, of a replica on another node, and of the replica [`ONE`].
const NODE_INGRESS: Ipv4Addr = Ipv4Addr::new(10, 192, 0, 2);
const OTHER: Ipv4Addr = Ipv4Addr::new(10, 192, 0, 9);
const ONE_INGRESS: Ipv4Addr = Ipv4Addr::new(10, 192, 0, 11);
const OTHER_NODE: NodeId = NodeId::from_u128(2);

/// A network namespace, kept alive by a child process.
struct Namespace(Child);

impl Namespace {
    fn new() -> Self {
        let mut command = Command::new("unshare");
        command
            .args(["-n", "sh", "-c", "echo; exec sleep 600"])
            .stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        // The child prints a line once it is inside the new namespace.
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let namespace = Self(child);
        namespace.sh("ip link set lo up");
        namespace
    }

    fn pid(&self) -> u32 {
        self.0.id()
    }

    fn sh(&self, script: &str) {
        let mut shell = Command::new("nsenter");
        let full_script = format!("PATH=$PATH:/usr/sbin:/sbin; {script}");
        let output = shell
            .args([
                "-t",
                &self.pid().to_string(),
                "-n",
                "sh",
                "-ec",
                &full_script,
            ])
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{script}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }

    /// Runs `work` on a thread in this namespace. Threads and processes that it starts inherit the
    /// namespace.
    fn spawn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> std::thread::JoinHandle<T> {
        let namespace = std::fs::File::open(format!("/proc/{}/ns/net", self.pid())).unwrap();
        std::thread::spawn(move || {
            use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
            use std::os::fd::AsFd;
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            work()
        })
    }

    fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.spawn(work).join().unwrap()
    }

    /// Connects `bridge` in this namespace to `eth0` in `other` with a veth pair.
    fn attach(&self, bridge: &str, other: &Namespace, address: Ipv4Addr, gateway: Ipv4Addr) {
        let veth = format!("v{}", other.pid());
        let pid = other.pid();
        self.sh(&format!(
            "ip link add {veth} type veth peer name eth0 netns {pid}; ip link set {veth} master {bridge} up"
        ));
        other
            .sh(&format!("ip addr add {address}/24 dev eth0; ip link set eth0 up; ip route add default via {gateway}"));
    }

    /// Connects and returns the greeting, which contains the replica's name and the client address
    /// that it sees.
    fn read_greeting(&self, ip: Ipv4Addr, port: u16) -> Result<String, ErrorKind> {
        self.run(move || read_greeting(SocketAddr::new(ip.into(), port)))
    }

    /// Connects `times` times and returns the sorted names of the replicas that responded.
    #[track_caller]
    fn responders(&self, times: usize, ip: Ipv4Addr, port: u16) -> Vec<String> {
        let mut names = Vec::new();
        for _ in 0..times {
            let greeting = self.read_greeting(ip, port).unwrap();
            names.push(greeting.split(' ').next().unwrap_or_default().to_owned());
        }

        names.sort();
        names
    }

    /// Starts a replica that greets each connection. Sending on the returned channel, or dropping
    /// it, closes the replica's port.
    fn replica(&self, name: &'static str, port: u16) -> channel::Sender<()> {
        let (stop_sender, stop_receiver) = channel::channel::<()>();
        let (ready_sender, ready_receiver) = channel::channel::<()>();
        self.spawn(move || {
            let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
            listener.set_nonblocking(true).unwrap();
            ready_sender.send(()).unwrap();
            let mut open = Vec::new();
            // Run until a stop message arrives or the sender is dropped.
            while let Err(channel::TryRecvError::Empty) = stop_receiver.try_recv() {
                match listener.accept() {
                    Ok((mut client, from)) => {
                        // The client may already have reset the connection.
                        let _ = client.write_all(format!("{name} {}", from.ip()).as_bytes());
                        open.push(client);
                    }
                    Err(_) => std::thread::park_timeout(Duration::from_millis(1)),
                }
            }
        });
        ready_receiver.recv().unwrap();
        stop_sender
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // The namespace has the only evidence of where a packet was lost.
        if std::thread::panicking() {
            let script = "PATH=$PATH:/usr/sbin:/sbin; ip -br addr; ip -br link; ip neigh; ss -tan; \
                          nstat -as; cat /proc/net/nf_conntrack; nft list sets";
            let _ = Command::new("nsenter")
                .args(["-t", &self.pid().to_string(), "-n", "sh", "-c", script])
                .status();
        }

        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the namespaces of the node, three containers, the other node and the client.
fn create_namespaces() -> [Namespace; 6] {
    if let Some(reason) = missing_prerequisite() {
        panic!("this machine cannot test the kernel data plane: {reason}");
    }

    let [node, one, two, three, other, client] = std::array::from_fn(|_| Namespace::new());
    node.sh(&format!(
        "echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter; \
         ip link add lan type bridge; ip addr add {NODE}/24 dev lan; ip link set lan up; \
         ip link add docker0 type bridge; ip addr add {GATEWAY}/24 dev docker0; ip link set docker0 up; \
         ip link add peer-ingress mtu 1400 type veth peer name eth0 mtu 1400 netns {}; \
         ip addr add {NODE_INGRESS}/24 dev peer-ingress; ip link set peer-ingress up",
        other.pid()
    ));

    // A bridge would otherwise use the lowest address of its ports. That changes when the kernel
    // removes a dropped namespace, and the neighbours' packets are then lost for several seconds.
    node.sh("ip link set lan address 02:00:00:00:00:01");
    node.sh("ip link set docker0 address 02:00:00:00:00:02");

    other.sh(&format!(
        "ip addr add {OTHER}/32 dev eth0; ip link set eth0 up; ip route add default via {NODE_INGRESS} dev eth0 onlink"
    ));
    node.attach("docker0", &one, ONE, GATEWAY);
    node.attach("docker0", &two, TWO, GATEWAY);
    node.attach("docker0", &three, THREE, GATEWAY);
    node.attach("lan", &client, CLIENT, NODE);
    [node, one, two, three, other, client]
}

fn read_greeting(addr: SocketAddr) -> Result<String, ErrorKind> {
    let mut client =
        TcpStream::connect_timeout(&addr, Duration::from_secs(5)).map_err(|e| e.kind())?;
    client
        .set_read_timeout(Some(Duration::from_secs(5)))
        .unwrap();
    let mut greeting = [0; 64];
    let length = client.read(&mut greeting).map_err(|e| e.kind())?;
    Ok(String::from_utf8_lossy(&greeting[..length]).into_owned())
}

struct NoTunnels;

impl TunnelOpener for NoTunnels {
    fn open(&self, _: NodeId, _: SocketAddr) -> TunnelFuture {
        Box::pin(async { Err(ErrorKind::Unsupported.into()) })
    }
}

fn missing_prerequisite() -> Option<String> {
    let succeeds = |script: &str| {
        let path = format!(
            "{}:/usr/sbin:/sbin",
            std::env::var("PATH").unwrap_or_default()
        );
        let output = Command::new("sh")
            .args(["-c", script])
            .env("PATH", path)
            .output();
        output.is_ok_and(|output| output.status.success())
    };
    if !succeeds("test \"$(id -u)\" = 0") {
        return Some("root is required".to_owned());
    }
    let tools = ["ip", "unshare", "nsenter", "nft", "iptables"];
    let missing_tool = tools
        .iter()
        .find(|tool| !succeeds(&format!("command -v {tool}")))
        .map(|tool| format!("{tool} is not installed"));
    missing_tool.or_else(|| {
        (!succeeds("unshare -n nft list ruleset"))
            .then(|| "the kernel does not support nftables".to_owned())
    })
}

fn task(ip: Ipv4Addr) -> TaskId {
    TaskId::from_u128(u128::from(u32::from(ip)))
}

fn backend(ip: Ipv4Addr, target: u16) -> Backend {
    let remote = BackendAddress::Remote {
        agent: SocketAddr::from(([10, 88, 0, 2], 7373)),
        ingress_ip: Some(ip),
    };
    let (node, address) = match ip {
        OTHER => (OTHER_NODE, remote),
        _ => (NodeId::from_u128(1), BackendAddress::Local(ip.into())),
    };
    Backend {
        task: task(ip),
        node,
        target,
        address,
    }
}

fn table(replicas: &[Ipv4Addr]) -> Arc<RouteTable> {
    let local = [
        (ONE, Protocol::Tcp, 80),
        (TWO, Protocol::Tcp, 80),
        (ONE, Protocol::Udp, 53),
    ];
    let local = local.map(|(ip, protocol, target)| {
        (
            (task(ip), (protocol, target)),
            SocketAddr::new(ip.into(), target),
        )
    });
    Arc::new(RouteTable {
        ports: BTreeMap::<_, peer_routing::Backends>::from([
            (WEB, replicas.iter().map(|ip| backend(*ip, 80)).collect()),
            (DNS, [backend(ONE, 53)].into()),
        ])
        .into(),
        local_targets: local.into_iter().collect(),
        ingress_targets: [(
            (Protocol::Tcp, SocketAddrV4::new(ONE_INGRESS, 80)),
            SocketAddr::new(ONE.into(), 80),
        )]
        .into_iter()
        .collect(),
        subnets: Subnets {
            ingress: "10.192.0.0/24".parse().ok(),
            internal: BTreeSet::new(),
        },
        ..RouteTable::default()
    })
}

/// The data plane under test, running in the node's namespace.
struct Node {
    plane: Option<Arc<KernelDataPlane>>,
    events: mpsc::Receiver<MeshEvent>,
    stop: CancellationToken,
    runtime: tokio::runtime::Runtime,
}

impl Node {
    /// Must be called in the node's namespace, so that all runtime threads inherit it.
    fn start() -> Self {
        Self::start_on(Ipv4Addr::UNSPECIFIED)
    }

    /// Like [`Self::start`], but listens only on `address`.
    fn start_on(address: Ipv4Addr) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()
            .unwrap();
        let (event_sender, events) = mpsc::channel(16);
        let stop = CancellationToken::new();
        let config = RuleConfig::default();
        let plane = runtime.block_on(async {
            let access = acquire(config.clone()).await.unwrap();
            let second = acquire(config).await.err().unwrap();
            assert!(matches!(second, AcquireError::InUse), "{second}");
            KernelDataPlane::start(
                access,
                address.into(),
                Default::default(),
                Arc::new(NoTunnels),
                event_sender,
                stop.clone(),
            )
            .await
            .unwrap()
        });
        Self {
            plane: Some(Arc::new(plane)),
            events,
            stop,
            runtime,
        }
    }

    fn await_event(&mut self, expected: &MeshEvent) {
        let events = &mut self.events;
        let result = self.runtime.block_on(async {
            tokio::time::timeout(DEADLINE, async {
                while events.recv().await.expect("the data plane is running") != *expected {}
            })
            .await
        });
        result.unwrap_or_else(|_| panic!("timed out waiting for {expected:?}"));
    }

    fn apply(&mut self, version: u64, replicas: &[Ipv4Addr]) {
        self.apply_table(version, table(replicas));
    }

    fn apply_table(&mut self, version: u64, table: Arc<RouteTable>) {
        self.plane.as_ref().unwrap().apply(version, table);
        self.await_event(&MeshEvent::Applied { version });
    }

    /// Returns the state and the number of open connections of each replica, sorted by task.
    fn replica_states(&self) -> Vec<(TaskId, ReplicaState, u64)> {
        let plane = self.plane.clone().unwrap();
        // Run on a runtime thread, because those are in the namespace.
        let view = self
            .runtime
            .block_on(self.runtime.spawn(async move { plane.view() }))
            .unwrap();
        let web = view
            .ports
            .iter()
            .find(|port| (port.protocol, port.port) == WEB)
            .unwrap();
        assert_eq!((view.plane, web.path), ("kernel", "kernel"));
        let mut states: Vec<_> = web
            .replicas
            .iter()
            .map(|r| (r.task, r.state, r.open))
            .collect();
        states.sort_by_key(|(task, ..)| *task);
        states
    }

    /// Simulates a process exit, which leaves the rules installed.
    fn exit(self) {
        self.stop.cancel();
        drop(self.plane);
        self.runtime.shutdown_timeout(DEADLINE);
    }
}

fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = std::time::Instant::now() + DEADLINE;
    while !condition() {
        assert!(
            std::time::Instant::now() < deadline,
            "timed out waiting until {description}"
        );
        std::thread::park_timeout(Duration::from_millis(20));
    }
}

fn has_table(node: &Namespace) -> bool {
    node.run(|| {
        let mut nft = Command::new("nft");
        nft.env("PATH", "/usr/sbin:/sbin:/usr/bin:/bin").args([
            "list",
            "table",
            "ip",
            rules::TABLE,
        ]);
        nft.output().unwrap().status.success()
    })
}

#[test]
fn kernel_data_plane_forwards_drains_and_survives_restart() {
    let [node, one, two, three, other, client] = create_namespaces();
    let _one = one.replica("one", 80);
    let stop_two = two.replica("two", 80);
    let _other = other.replica("other", 80);

    let mut agent = node.run(Node::start);
    agent.apply(1, &[ONE, TWO, OTHER]);
    let all_replicas = ["one", "one", "other", "other", "two", "two"];
    assert_eq!(
        client.responders(6, NODE, WEB.1),
        all_replicas,
        "from outside"
    );
    assert_eq!(
        node.responders(6, NODE, WEB.1),
        all_replicas,
        "from the machine itself"
    );
    assert_eq!(
        three.responders(6, NODE, WEB.1),
        all_replicas,
        "from a container"
    );
    assert_eq!(
        three.responders(6, GATEWAY, WEB.1),
        all_replicas,
        "through another address of the machine"
    );
    let greetings: BTreeSet<String> = (0..3)
        .map(|_| client.read_greeting(NODE, WEB.1).unwrap())
        .collect();
    let expected = [
        format!("one {CLIENT}"),
        format!("two {CLIENT}"),
        format!("other {NODE_INGRESS}"),
    ];
    assert_eq!(
        greetings,
        expected.into(),
        "client addresses seen by the replicas"
    );
    // The userspace listener handles these connections. It has no tunnels in this test, so it
    // reaches only local replicas.
    let local = ["one", "one", "two", "two"];
    assert_eq!(
        one.responders(4, NODE, WEB.1),
        local,
        "from a replica, which can also reach itself"
    );
    for loopback in ["127.0.0.1:9000", "[::1]:9000"] {
        let greeting = node
            .run(move || read_greeting(loopback.parse().unwrap()))
            .unwrap();
        assert!(
            local.iter().any(|name| greeting.starts_with(name)),
            "{loopback}: {greeting}"
        );
    }

    // A deregistered replica gets no new connections. It is drained once its existing ones are
    // idle.
    let mut existing_connection = client.run(|| {
        let mut stream_to_one = None;
        while stream_to_one.is_none() {
            let mut stream = TcpStream::connect((NODE, WEB.1)).unwrap();
            let mut name = [0; 3];
            stream.read_exact(&mut name).unwrap();
            stream_to_one = (&name == b"one").then_some(stream);
        }
        stream_to_one.unwrap()
    });
    let state_of_one = agent
        .replica_states()
        .into_iter()
        .find(|(task_id, ..)| *task_id == task(ONE))
        .unwrap();
    assert!(
        state_of_one.1 == ReplicaState::Routable && state_of_one.2 >= 1,
        "{state_of_one:?}"
    );
    // Create an ended connection. Its entry must be deleted before the container stops.
    client.run(|| {
        for _ in 0..3 {
            let stream = TcpStream::connect((NODE, WEB.1)).unwrap();
            socket2::SockRef::from(&stream)
                .set_linger(Some(Duration::ZERO))
                .unwrap();
        }
    });
    let ended_entries_of_one = || {
        node.run(|| {
            let mut netlink = Netlink::open().unwrap();
            // The kernel's filters must give the same result as filtering here.
            let all = conntrack::list(&mut netlink, EntryFilter::All).unwrap();
            let entries_of_one: Vec<&ConntrackEntry> =
                all.iter().filter(|e| *e.backend_addr.ip() == ONE).collect();
            assert_eq!(
                conntrack::list(&mut netlink, EntryFilter::BackendIp(ONE))
                    .unwrap()
                    .len(),
                entries_of_one.len()
            );
            let unreplied = all.iter().filter(|e| !e.replied).count();
            assert_eq!(
                conntrack::list(&mut netlink, EntryFilter::Unreplied)
                    .unwrap()
                    .len(),
                unreplied
            );
            entries_of_one.iter().filter(|e| e.has_ended()).count()
        })
    };
    assert_eq!(
        ended_entries_of_one(),
        1,
        "round robin sends one of three connections to this replica"
    );
    agent.apply(2, &[TWO, OTHER]);
    let drain_started = std::time::Instant::now();
    agent.plane.as_ref().unwrap().await_drained(task(ONE), true);
    assert_eq!(
        client.responders(4, NODE, WEB.1),
        ["other", "other", "two", "two"]
    );
    let draining = agent
        .replica_states()
        .into_iter()
        .filter(|(_, state, _)| *state == ReplicaState::Draining);
    assert_eq!(
        draining.map(|(task, ..)| task).collect::<Vec<_>>(),
        [task(ONE)],
        "a replica is listed as draining while it has connections"
    );
    agent.await_event(&MeshEvent::Drained { task: task(ONE) });
    assert!(
        drain_started.elapsed() > Duration::from_secs(2),
        "recent traffic must delay the drain"
    );
    assert_eq!(ended_entries_of_one(), 0);
    existing_connection.write_all(b"still there?").unwrap();
    assert_eq!(existing_connection.peer_addr().unwrap().port(), WEB.1);

    // The connection survives unpublishing the port. Its entry is deleted when the container stops.
    let is_established = || {
        let is_open = |e: &ConntrackEntry| {
            e.backend_addr == SocketAddrV4::new(ONE, 80) && e.state == ConnectionState::Established
        };
        node.run(move || {
            conntrack::list(&mut Netlink::open().unwrap(), EntryFilter::BackendIp(ONE))
                .unwrap()
                .iter()
                .any(is_open)
        })
    };
    let mut unpublished = RouteTable::clone(&table(&[]));
    unpublished.ports.remove(&WEB);
    let target = (task(ONE), (Protocol::Tcp, 80));
    unpublished.draining_targets.extend(
        unpublished
            .local_targets
            .remove(&target)
            .map(|addr| (target, addr)),
    );
    agent.apply_table(3, unpublished.clone().into());
    assert!(is_established());
    unpublished.draining_targets.clear();
    agent.apply_table(4, unpublished.into());
    assert!(!is_established());
    agent.apply(5, &[TWO, OTHER]);

    // A refused connection is retried on another replica, and the client sees no error.
    stop_two.send(()).unwrap();
    wait_until("the replica has closed its port", || {
        two.read_greeting(TWO, 80) == Err(ErrorKind::ConnectionRefused)
    });
    assert_eq!(client.responders(2, NODE, WEB.1), ["other", "other"]);

    let echo = one.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53)).unwrap());
    let udp_client = client.run(|| UdpSocket::bind((CLIENT, 0)).unwrap());
    udp_client
        .set_read_timeout(Some(Duration::from_secs(5)))
        .unwrap();
    let mut buffer = [0; 5];
    for _ in 0..2 {
        udp_client.send_to(b"hello", (NODE, DNS.1)).unwrap();
        let (_, from) = echo.recv_from(&mut buffer).unwrap();
        echo.send_to(&buffer, from).unwrap();
        assert_eq!(
            udp_client.recv_from(&mut buffer).unwrap().1,
            SocketAddr::new(NODE.into(), DNS.1)
        );
        assert_eq!(from.ip(), IpAddr::V4(CLIENT));
    }

    // A UDP flow that is never idle is eventually moved off a deregistered remote replica, although
    // this node gets no notice that the replica stopped.
    let remote_replica = other.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53)).unwrap());
    let mut remote_only = RouteTable::clone(&table(&[TWO, OTHER]));
    remote_only.ports.insert(DNS, [backend(OTHER, 53)].into());
    agent.apply_table(6, remote_only.into());
    let busy_client = client.run(|| UdpSocket::bind((CLIENT, 0)).unwrap());
    busy_client.send_to(b"hello", (NODE, DNS.1)).unwrap();
    assert_eq!(
        remote_replica.recv_from(&mut buffer).unwrap().1.ip(),
        IpAddr::V4(NODE_INGRESS)
    );
    agent.apply(7, &[TWO, OTHER]);
    echo.set_read_timeout(Some(Duration::from_millis(100)))
        .unwrap();
    wait_until("the flow is rerouted", || {
        busy_client.send_to(b"hello", (NODE, DNS.1)).unwrap();
        echo.recv_from(&mut buffer).is_ok()
    });
    echo.set_read_timeout(None).unwrap();

    // The userspace listener handles IPv6.
    if three.run(|| UdpSocket::bind("[::1]:0").is_ok()) {
        let ipv6_client = node.run(|| {
            let socket = UdpSocket::bind("[::1]:0").unwrap();
            socket.connect(("::1", DNS.1)).unwrap();
            socket
                .set_read_timeout(Some(Duration::from_secs(5)))
                .unwrap();
            socket.send(b"hello").unwrap();
            socket
        });
        let (_, from) = echo.recv_from(&mut buffer).unwrap();
        echo.send_to(&buffer, from).unwrap();
        assert_eq!(
            (ipv6_client.recv(&mut [0; 5]).unwrap(), from.ip()),
            (5, IpAddr::V4(GATEWAY))
        );
    }

    node.sh("nft flush ruleset");
    wait_until("the flushed rules are restored", || has_table(&node));
    assert_eq!(client.responders(2, NODE, WEB.1), ["other", "other"]);

    // The rules survive an agent exit. The restarted agent adopts them, and removes them when the
    // node leaves.
    agent.exit();
    assert_eq!(
        client.responders(2, NODE, WEB.1),
        ["other", "other"],
        "without an agent"
    );
    let mut agent = node.run(Node::start);
    assert!(has_table(&node));
    agent.apply(1, &[ONE]);
    assert_eq!(client.responders(2, NODE, WEB.1), ["one", "one"]);
    // Run on a runtime thread, because the test thread is not in the namespace.
    let uninstalling = agent
        .runtime
        .spawn(agent.plane.as_ref().unwrap().uninstall());
    agent.runtime.block_on(uninstalling).unwrap();
    assert!(!has_table(&node));
    agent.exit();
}
