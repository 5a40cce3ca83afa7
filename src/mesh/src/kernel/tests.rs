//! Tests of the rules against a real kernel.
//!
//! The test creates network namespaces for a node, three containers behind its bridge, a second
//! node and a client. It needs root, `ip`, `unshare`, `nsenter`, `nft` and `iptables`. Without
//! them, it prints a notice and is skipped.

use super::*;
use crate::{ReplicaState, TunnelFuture};
use peer_model::spec::Protocol;
use peer_routing::{Backend, Reach};
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc as channel;

const DEADLINE: Duration = Duration::from_secs(30);
const WEB: Port = (Protocol::Tcp, 9000);
const DNS: Port = (Protocol::Udp, 5353);
const NODE: Ipv4Addr = Ipv4Addr::new(10, 88, 0, 1);
const OTHER: Ipv4Addr = Ipv4Addr::new(10, 88, 0, 2);
const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 88, 0, 9);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 1);
const ONE: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 2);
const TWO: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 3);
const THREE: Ipv4Addr = Ipv4Addr::new(172, 30, 0, 4);
const DELIVERY: u16 = 61_005;

/// A network namespace, kept alive by a child process.
struct Namespace(Child);

impl Namespace {
    fn new() -> Self {
        let mut holder = Command::new("unshare");
        holder.args(["-n", "sh", "-c", "echo; exec sleep 600"]).stdout(Stdio::piped());
        let mut child = holder.spawn().unwrap();
        // The child prints a line once it is inside the new namespace.
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let space = Self(child);
        space.sh("ip link set lo up");
        space
    }

    fn pid(&self) -> u32 {
        self.0.id()
    }

    fn sh(&self, script: &str) {
        let mut shell = Command::new("nsenter");
        let at = format!("PATH=$PATH:/usr/sbin:/sbin; {script}");
        let output = shell.args(["-t", &self.pid().to_string(), "-n", "sh", "-ec", &at]).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Runs `work` on a thread in this namespace. Threads and processes that it starts inherit the
    /// namespace.
    fn spawn<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> std::thread::JoinHandle<T> {
        let space = std::fs::File::open(format!("/proc/{}/ns/net", self.pid())).unwrap();
        std::thread::spawn(move || {
            use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
            use std::os::fd::AsFd;
            move_into_link_name_space(space.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            work()
        })
    }

    fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.spawn(work).join().unwrap()
    }

    /// Connects `bridge` in this namespace to `eth0` in `other` with a veth pair.
    fn plug(&self, bridge: &str, other: &Namespace, address: Ipv4Addr, gateway: Ipv4Addr) {
        let (cable, pid) = (format!("v{}", other.pid()), other.pid());
        self.sh(&format!(
            "ip link add {cable} type veth peer name eth0 netns {pid}; ip link set {cable} master {bridge} up"
        ));
        other
            .sh(&format!("ip addr add {address}/24 dev eth0; ip link set eth0 up; ip route add default via {gateway}"));
    }

    /// Connects and returns the greeting, which contains the replica's name and the client address
    /// that it sees.
    fn ask(&self, at: Ipv4Addr, port: u16) -> Result<String, ErrorKind> {
        self.run(move || ask(SocketAddr::new(at.into(), port)))
    }

    /// Connects `times` times and returns the sorted names of the replicas that responded.
    fn ask_times(&self, times: usize, at: Ipv4Addr, port: u16) -> Vec<String> {
        let name = |answer: String| answer.split(' ').next().unwrap_or_default().to_owned();
        let mut names: Vec<String> = (0..times).map(|_| name(self.ask(at, port).unwrap())).collect();
        names.sort();
        names
    }

    /// Starts a replica that greets each connection. Sending on the returned channel, or dropping
    /// it, closes the replica's port.
    fn replica(&self, name: &'static str, port: u16) -> channel::Sender<()> {
        let (end, ended) = channel::channel::<()>();
        let (up, is_up) = channel::channel::<()>();
        self.spawn(move || {
            let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
            listener.set_nonblocking(true).unwrap();
            up.send(()).unwrap();
            let mut open = Vec::new();
            // Run until a stop message arrives or the sender is dropped.
            while let Err(channel::TryRecvError::Empty) = ended.try_recv() {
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
        is_up.recv().unwrap();
        end
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn ask(at: SocketAddr) -> Result<String, ErrorKind> {
    let mut client = TcpStream::connect_timeout(&at, Duration::from_secs(5)).map_err(|e| e.kind())?;
    client.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    let mut answer = [0; 64];
    let got = client.read(&mut answer).map_err(|e| e.kind())?;
    Ok(String::from_utf8_lossy(&answer[..got]).into_owned())
}

struct NoTunnels;

impl Tunnels for NoTunnels {
    fn open(&self, _: NodeId, _: SocketAddr) -> TunnelFuture {
        Box::pin(async { Err(ErrorKind::Unsupported.into()) })
    }
}

fn missing() -> Option<String> {
    let ok = |script: &str| {
        let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default());
        let output = Command::new("sh").args(["-c", script]).env("PATH", path).output();
        output.is_ok_and(|output| output.status.success())
    };
    if !ok("test \"$(id -u)\" = 0") {
        return Some("root is required".to_owned());
    }
    let tools = ["ip", "unshare", "nsenter", "nft", "iptables"];
    let gone =
        tools.iter().find(|tool| !ok(&format!("command -v {tool}"))).map(|tool| format!("{tool} is not installed"));
    gone.or_else(|| (!ok("unshare -n nft list ruleset")).then(|| "the kernel does not support nftables".to_owned()))
}

fn task(ip: Ipv4Addr) -> TaskId {
    TaskId::from_u128(u128::from(u32::from(ip)))
}

fn backend(ip: Ipv4Addr, target: u16) -> Backend {
    let reach = match ip {
        OTHER => Reach::Remote { agent: SocketAddr::new(ip.into(), 7373), delivery: Some(61_000) },
        _ => Reach::Local(ip.into()),
    };
    Backend { task: task(ip), node: NodeId::from_u128(1), target, reach }
}

fn table(behind: &[Ipv4Addr]) -> Arc<RouteTable> {
    let local = [(ONE, Protocol::Tcp, 80), (TWO, Protocol::Tcp, 80), (ONE, Protocol::Udp, 53)];
    let local =
        local.map(|(ip, protocol, target)| ((task(ip), (protocol, target)), SocketAddr::new(ip.into(), target)));
    Arc::new(RouteTable {
        ports: BTreeMap::from([
            (WEB, behind.iter().map(|ip| backend(*ip, 80)).collect()),
            (DNS, [backend(ONE, 53)].into()),
        ]),
        local: local.into(),
        deliveries: BTreeMap::from([((Protocol::Tcp, DELIVERY), SocketAddr::new(ONE.into(), 80))]),
        members: Arc::new(BTreeMap::from([(OTHER.into(), true)])),
        ..RouteTable::default()
    })
}

/// The data plane under test, running in the node's namespace.
struct Node {
    plane: Option<Arc<Kernel>>,
    events: mpsc::Receiver<MeshEvent>,
    stop: CancellationToken,
    runtime: tokio::runtime::Runtime,
}

impl Node {
    /// Must be called in the node's namespace, so that all runtime threads inherit it.
    fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        let (sink, events) = mpsc::channel(16);
        let stop = CancellationToken::new();
        let style = Style { publish_on: None, own: Some(NODE), plain: true };
        let plane = runtime.block_on(async {
            let found = examine(style.clone()).await.unwrap();
            let second = examine(style).await.err().unwrap();
            assert!(second.contains("another agent"), "{second}");
            Kernel::start(found, Ipv4Addr::UNSPECIFIED.into(), None, Arc::new(NoTunnels), sink, stop.clone())
                .await
                .unwrap()
        });
        Self { plane: Some(Arc::new(plane)), events, stop, runtime }
    }

    fn await_event(&mut self, wanted: &MeshEvent) {
        let events = &mut self.events;
        let found = self.runtime.block_on(async {
            tokio::time::timeout(DEADLINE, async {
                while events.recv().await.expect("the data plane is running") != *wanted {}
            })
            .await
        });
        found.unwrap_or_else(|_| panic!("timed out waiting for {wanted:?}"));
    }

    fn apply(&mut self, version: u64, behind: &[Ipv4Addr]) {
        self.apply_table(version, table(behind));
    }

    fn apply_table(&mut self, version: u64, table: Arc<RouteTable>) {
        self.plane.as_ref().unwrap().apply(version, table);
        self.await_event(&MeshEvent::Applied { version });
    }

    /// Returns the state and the number of open connections of each replica, sorted by task.
    fn seen(&self) -> Vec<(TaskId, ReplicaState, u64)> {
        let plane = self.plane.clone().unwrap();
        // Run on a runtime thread, because those are in the namespace.
        let view = self.runtime.block_on(self.runtime.spawn(async move { plane.view() })).unwrap();
        let web = view.ports.iter().find(|port| (port.protocol, port.port) == WEB).unwrap();
        assert_eq!((view.plane, web.path), ("kernel", "kernel"));
        let mut seen: Vec<_> = web.replicas.iter().map(|r| (r.task, r.state, r.open)).collect();
        seen.sort_by_key(|(task, ..)| *task);
        seen
    }

    /// Simulates a process exit, which leaves the rules installed.
    fn end(self) {
        self.stop.cancel();
        drop(self.plane);
        self.runtime.shutdown_timeout(DEADLINE);
    }
}

fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = std::time::Instant::now() + DEADLINE;
    while !is_so() {
        assert!(std::time::Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::park_timeout(Duration::from_millis(20));
    }
}

fn has_table(node: &Namespace) -> bool {
    node.run(|| {
        let mut nft = Command::new("nft");
        nft.env("PATH", "/usr/sbin:/sbin:/usr/bin:/bin").args(["list", "table", "ip", rules::TABLE]);
        nft.output().unwrap().status.success()
    })
}

#[test]
fn the_story_of_a_node_whose_kernel_carries_the_mesh() {
    if let Some(why) = missing() {
        eprintln!("SKIPPED: the kernel data plane was not tested: {why}");
        return;
    }
    let [node, one, two, three, other, client] = std::array::from_fn(|_| Namespace::new());
    node.sh(&format!(
        "ip link add lan type bridge; ip addr add {NODE}/24 dev lan; ip link set lan up; \
         ip link add br0 type bridge; ip addr add {GATEWAY}/24 dev br0; ip link set br0 up"
    ));
    node.plug("br0", &one, ONE, GATEWAY);
    node.plug("br0", &two, TWO, GATEWAY);
    node.plug("br0", &three, THREE, GATEWAY);
    node.plug("lan", &other, OTHER, NODE);
    node.plug("lan", &client, CLIENT, NODE);
    let _one = one.replica("one", 80);
    let end_two = two.replica("two", 80);
    let _other = other.replica("other", 61_000);

    let mut here = node.run(Node::start);
    here.apply(1, &[ONE, TWO, OTHER]);
    let everybody = ["one", "one", "other", "other", "two", "two"];
    assert_eq!(client.ask_times(6, NODE, WEB.1), everybody, "from outside");
    assert_eq!(node.ask_times(6, NODE, WEB.1), everybody, "from the machine itself");
    assert_eq!(three.ask_times(6, NODE, WEB.1), everybody, "from a container");
    assert_eq!(three.ask_times(6, GATEWAY, WEB.1), everybody, "through another address of the machine");
    let seen: BTreeSet<String> = (0..3).map(|_| client.ask(NODE, WEB.1).unwrap()).collect();
    let wanted = [format!("one {CLIENT}"), format!("two {CLIENT}"), format!("other {NODE}")];
    assert_eq!(seen, wanted.into(), "client addresses seen by the replicas");
    // The userspace listener handles these connections. It has no tunnels in this test, so it
    // reaches only local replicas.
    let local = ["one", "one", "two", "two"];
    assert_eq!(one.ask_times(4, NODE, WEB.1), local, "from a replica, which can also reach itself");
    for loopback in ["127.0.0.1:9000", "[::1]:9000"] {
        let answer = node.run(move || ask(loopback.parse().unwrap())).unwrap();
        assert!(local.iter().any(|name| answer.starts_with(name)), "{loopback}: {answer}");
    }
    assert_eq!(other.ask(NODE, DELIVERY), Ok(format!("one {OTHER}")));
    assert_eq!(client.ask(NODE, DELIVERY), Err(ErrorKind::ConnectionRefused), "not a member");

    // A deregistered replica gets no new connections. It is drained once its existing ones are
    // idle.
    let mut old = client.run(|| {
        let mut of_one = None;
        while of_one.is_none() {
            let mut stream = TcpStream::connect((NODE, WEB.1)).unwrap();
            let mut name = [0; 3];
            stream.read_exact(&mut name).unwrap();
            of_one = (&name == b"one").then_some(stream);
        }
        of_one.unwrap()
    });
    let of_one = here.seen().into_iter().find(|(of, ..)| *of == task(ONE)).unwrap();
    assert!(of_one.1 == ReplicaState::Routable && of_one.2 >= 1, "{of_one:?}");
    // Create an ended connection. Its entry must be deleted before the container stops.
    client.run(|| {
        for _ in 0..3 {
            let stream = TcpStream::connect((NODE, WEB.1)).unwrap();
            socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
        }
    });
    let over_to_one = || {
        node.run(|| {
            let mut netlink = Netlink::open().unwrap();
            // The kernel's filters must give the same result as filtering here.
            let all = conntrack::ours(&mut netlink, Which::All).unwrap();
            let of_one: Vec<&Entry> = all.iter().filter(|e| *e.at.ip() == ONE).collect();
            assert_eq!(conntrack::ours(&mut netlink, Which::At(ONE)).unwrap().len(), of_one.len());
            let unanswered = all.iter().filter(|e| !e.replied).count();
            assert_eq!(conntrack::ours(&mut netlink, Which::Unanswered).unwrap().len(), unanswered);
            of_one.iter().filter(|e| e.is_over()).count()
        })
    };
    assert_eq!(over_to_one(), 1, "round robin sends one of three connections to this replica");
    here.apply(2, &[TWO, OTHER]);
    let asked = std::time::Instant::now();
    here.plane.as_ref().unwrap().await_drained(task(ONE), true);
    assert_eq!(client.ask_times(4, NODE, WEB.1), ["other", "other", "two", "two"]);
    let draining = here.seen().into_iter().filter(|(_, state, _)| *state == ReplicaState::Draining);
    assert_eq!(
        draining.map(|(task, ..)| task).collect::<Vec<_>>(),
        [task(ONE)],
        "a replica is listed as draining while it has connections"
    );
    here.await_event(&MeshEvent::Drained { task: task(ONE) });
    assert!(asked.elapsed() > Duration::from_secs(2), "recent traffic must delay the drain");
    assert_eq!(over_to_one(), 0);
    old.write_all(b"still there?").unwrap();
    assert_eq!(old.peer_addr().unwrap().port(), WEB.1);

    // The connection survives unpublishing the port. Its entry is deleted when the container stops.
    let goes_on = || {
        let is_open = |e: &Entry| e.at == SocketAddrV4::new(ONE, 80) && e.flow == Flow::Established;
        node.run(move || conntrack::ours(&mut Netlink::open().unwrap(), Which::At(ONE)).unwrap().iter().any(is_open))
    };
    let mut closed = RouteTable::clone(&table(&[]));
    closed.ports.remove(&WEB);
    let target = (task(ONE), (Protocol::Tcp, 80));
    closed.leaving.extend(closed.local.remove(&target).map(|at| (target, at)));
    here.apply_table(3, closed.clone().into());
    assert!(goes_on());
    closed.leaving.clear();
    here.apply_table(4, closed.into());
    assert!(!goes_on());
    here.apply(5, &[TWO, OTHER]);

    // A refused connection is retried on another replica, and the client sees no error.
    end_two.send(()).unwrap();
    until("the replica has closed its port", || two.ask(TWO, 80) == Err(ErrorKind::ConnectionRefused));
    assert_eq!(client.ask_times(2, NODE, WEB.1), ["other", "other"]);

    let echo = one.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53)).unwrap());
    let asks = client.run(|| UdpSocket::bind((CLIENT, 0)).unwrap());
    asks.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    let mut word = [0; 5];
    for _ in 0..2 {
        asks.send_to(b"hello", (NODE, DNS.1)).unwrap();
        let (_, from) = echo.recv_from(&mut word).unwrap();
        echo.send_to(&word, from).unwrap();
        assert_eq!(asks.recv_from(&mut word).unwrap().1, SocketAddr::new(NODE.into(), DNS.1));
        assert_eq!(from.ip(), IpAddr::V4(CLIENT));
    }

    // A UDP flow that is never idle is eventually moved off a deregistered remote replica, although
    // this node gets no notice that the replica stopped.
    let far = other.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 61_000)).unwrap());
    let mut elsewhere = RouteTable::clone(&table(&[TWO, OTHER]));
    elsewhere.ports.insert(DNS, [backend(OTHER, 53)].into());
    here.apply_table(6, elsewhere.into());
    let busy = client.run(|| UdpSocket::bind((CLIENT, 0)).unwrap());
    busy.send_to(b"hello", (NODE, DNS.1)).unwrap();
    assert_eq!(far.recv_from(&mut word).unwrap().1.ip(), IpAddr::V4(NODE));
    here.apply(7, &[TWO, OTHER]);
    echo.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    until("the flow is rerouted", || {
        busy.send_to(b"hello", (NODE, DNS.1)).unwrap();
        echo.recv_from(&mut word).is_ok()
    });
    echo.set_read_timeout(None).unwrap();

    // The userspace listener handles IPv6.
    if three.run(|| UdpSocket::bind("[::1]:0").is_ok()) {
        let sixth = node.run(|| {
            let socket = UdpSocket::bind("[::1]:0").unwrap();
            socket.connect(("::1", DNS.1)).unwrap();
            socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            socket.send(b"hello").unwrap();
            socket
        });
        let (_, from) = echo.recv_from(&mut word).unwrap();
        echo.send_to(&word, from).unwrap();
        assert_eq!((sixth.recv(&mut [0; 5]).unwrap(), from.ip()), (5, IpAddr::V4(GATEWAY)));
    }

    node.sh("nft flush ruleset");
    until("the flushed rules are restored", || has_table(&node));
    assert_eq!(client.ask_times(2, NODE, WEB.1), ["other", "other"]);

    // The rules survive an agent exit. The restarted agent adopts them, and removes them when the
    // node leaves.
    here.end();
    assert_eq!(client.ask_times(2, NODE, WEB.1), ["other", "other"], "without an agent");
    let mut here = node.run(Node::start);
    assert!(has_table(&node));
    here.apply(1, &[ONE]);
    assert_eq!(client.ask_times(2, NODE, WEB.1), ["one", "one"]);
    // Run on a runtime thread, because the test thread is not in the namespace.
    let retiring = here.runtime.spawn(here.plane.as_ref().unwrap().retire());
    here.runtime.block_on(retiring).unwrap();
    assert!(!has_table(&node));
    here.end();
}
