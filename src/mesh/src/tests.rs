//! Tests of the userspace data plane over loopback, including tunnel requests from a malicious
//! member.

use super::copy::{IDLE_TIMEOUT, copy_for};
use super::connector::Ways;
use super::routing::Shared;
use super::tunnel::Kind;
use super::{DataPlane, ReplicaState, TunnelFuture, Tunnels, Userspace, udp_framing, tunnel};
use peer_model::ids::{NodeId, TaskId};
use peer_model::spec::{PortOptions, Protocol, ProxyProtocol};
use peer_routing::MeshEvent;
use peer_routing::{Backend, Reach, RouteTable};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

pub const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// Time limit for operations that complete immediately unless there is a bug.
const DEADLINE: Duration = Duration::from_secs(30);

pub async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

struct NoTunnels;

impl Tunnels for NoTunnels {
    fn open(&self, _: NodeId, _: SocketAddr) -> TunnelFuture {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
}

pub struct Mesh {
    pub plane: Userspace,
    events: mpsc::Receiver<MeshEvent>,
    _stop: DropGuard,
}

impl Mesh {
    pub fn start() -> Self {
        Self::start_on(HERE)
    }

    fn start_on(bind: IpAddr) -> Self {
        Self::start_with(bind, None)
    }

    fn start_with(bind: IpAddr, plain: Option<SocketAddr>) -> Self {
        let (sink, events) = mpsc::channel(16);
        let stop = CancellationToken::new();
        let plane = Userspace::start(bind, plain, Arc::new(NoTunnels), sink, stop.clone());
        Self { plane, events, _stop: stop.drop_guard() }
    }

    pub async fn event(&mut self) -> MeshEvent {
        within("a mesh event", self.events.recv()).await.expect("the mesh is running")
    }
}

/// Returns a TCP port that has no listener.
pub async fn free_port() -> u16 {
    TcpListener::bind((HERE, 0)).await.unwrap().local_addr().unwrap().port()
}

pub fn table(published: u16, targets: &[u16]) -> Arc<RouteTable> {
    let backend = |(n, target): (usize, &u16)| Backend {
        task: TaskId::from_u128(n as u128 + 1),
        node: NodeId::from_u128(1),
        target: *target,
        reach: Reach::Local(HERE),
    };
    let backends = targets.iter().enumerate().map(backend).collect();
    let ports = BTreeMap::from([((Protocol::Tcp, published), backends)]);
    Arc::new(RouteTable { ports, ..RouteTable::default() })
}

/// Starts a replica that reads until the client's half-close, then responds with its name and the
/// data.
async fn replica(name: &'static str) -> u16 {
    let listener = TcpListener::bind((HERE, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut said = String::new();
            client.read_to_string(&mut said).await.unwrap();
            client.write_all(format!("{name}:{said}").as_bytes()).await.unwrap();
        }
    });
    port
}

async fn ask(port: u16, words: &str) -> String {
    let talk = async {
        let mut client = TcpStream::connect((HERE, port)).await.unwrap();
        client.write_all(words.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        answer
    };
    within("a response through the mesh", talk).await
}

#[tokio::test]
async fn connections_take_turns_a_refused_one_goes_to_another_replica_and_half_closes_are_passed_on() {
    let (a, b, refuses) = (replica("a").await, replica("b").await, free_port().await);
    let port = free_port().await;
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, table(port, &[a, refuses, b]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let mut answers = BTreeMap::<String, usize>::new();
    for _ in 0..6 {
        *answers.entry(ask(port, "hello").await).or_default() += 1;
    }
    // A refused attempt advances the round robin, so the next replica does not get extra load.
    assert_eq!(answers, BTreeMap::from([("a:hello".to_owned(), 3), ("b:hello".to_owned(), 3)]));
}

/// Regression test: after the only replica failed once, the client waited for a different one and
/// timed out. The replica's agent had only been starting.
#[tokio::test]
async fn the_only_replica_is_tried_again_while_the_client_waits() {
    let (port, target) = (free_port().await, free_port().await);
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, table(port, &[target]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let asked = tokio::spawn(async move { ask(port, "hello").await });
    let refused = || mesh.plane.view().ports.iter().flat_map(|port| &port.replicas).any(|replica| replica.failures > 0);
    within("the first attempt", async {
        while !refused() {
            tokio::task::yield_now().await
        }
    })
    .await;
    let listener = TcpListener::bind((HERE, target)).await.unwrap();
    let (mut client, _) = within("another attempt", listener.accept()).await.unwrap();
    client.write_all(b"here I am").await.unwrap();
    client.shutdown().await.unwrap();
    assert_eq!(asked.await.unwrap(), "here I am");
}

#[tokio::test]
async fn a_port_held_by_somebody_else_is_told_and_taken_when_it_is_free_while_others_serve() {
    let a = replica("a").await;
    let held = TcpListener::bind((HERE, 0)).await.unwrap();
    let (port, other) = (held.local_addr().unwrap().port(), free_port().await);
    let mut both = (*table(port, &[a])).clone();
    both.ports.extend(table(other, &[a]).ports.clone());
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, Arc::new(both));
    let MeshEvent::Blocked(blocked) = mesh.event().await else { panic!("the blocked port must be reported first") };
    assert_eq!(blocked.keys().copied().collect::<Vec<_>>(), [port]);
    assert!(blocked[&port].contains("in use"), "{blocked:?}");
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    assert_eq!(ask(other, "hi").await, "a:hi");
    drop(held);
    assert_eq!(mesh.event().await, MeshEvent::Blocked(BTreeMap::new()));
    assert_eq!(ask(port, "hi").await, "a:hi");
}

#[tokio::test]
async fn a_port_that_asks_for_it_tells_replicas_the_clients_address() {
    // The second address gives a dual-stack listener, which reports IPv4 clients as mapped
    // addresses.
    for bind in [HERE, Ipv4Addr::UNSPECIFIED.into()] {
        let port = free_port().await;
        let mut with = (*table(port, &[replica("a").await])).clone();
        let options = PortOptions { proxy_protocol: Some(ProxyProtocol::V1), ..PortOptions::default() };
        with.options = BTreeMap::from([((Protocol::Tcp, port), options)]);
        let mut mesh = Mesh::start_on(bind);
        mesh.plane.apply(1, Arc::new(with));
        assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
        let mut client = TcpStream::connect((HERE, port)).await.unwrap();
        let own = client.local_addr().unwrap().port();
        client.write_all(b"hello").await.unwrap();
        client.shutdown().await.unwrap();
        let mut answer = String::new();
        within("a response", client.read_to_string(&mut answer)).await.unwrap();
        assert_eq!(answer, format!("a:PROXY TCP4 127.0.0.1 127.0.0.1 {own} {port}\r\nhello"));
    }
}

#[tokio::test]
async fn what_breaks_at_the_replica_breaks_at_the_client() {
    let listener = TcpListener::bind((HERE, 0)).await.unwrap();
    let (port, target) = (free_port().await, listener.local_addr().unwrap().port());
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, table(port, &[target]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let mut client = TcpStream::connect((HERE, port)).await.unwrap();
    let (mut server, _) = within("the connection at the replica", listener.accept()).await.unwrap();
    server.write_all(b"half an ans").await.unwrap();
    let mut half = [0; 11];
    within("a partial response", client.read_exact(&mut half)).await.unwrap();
    socket2::SockRef::from(&server).set_linger(Some(Duration::ZERO)).unwrap();
    drop(server);
    let end = within("the connection to close", client.read_to_end(&mut Vec::new())).await;
    assert_eq!(end.unwrap_err().kind(), io::ErrorKind::ConnectionReset);

    // A reset by the client must reach the replica in the same way.
    let mut client = TcpStream::connect((HERE, port)).await.unwrap();
    let (mut server, _) = within("the connection at the replica", listener.accept()).await.unwrap();
    client.write_all(b"half a quest").await.unwrap();
    let mut half = [0; 12];
    within("a partial request", server.read_exact(&mut half)).await.unwrap();
    super::copy::break_off(&client);
    drop(client);
    let end = within("the connection to close", server.read_to_end(&mut Vec::new())).await;
    assert_eq!(end.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn the_view_is_what_is_really_there_while_a_replica_drains() {
    let listener = TcpListener::bind((HERE, 0)).await.unwrap();
    let (port, target) = (free_port().await, listener.local_addr().unwrap().port());
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, table(port, &[target, free_port().await]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let client = TcpStream::connect((HERE, port)).await.unwrap();
    let (server, _) = within("the connection at the replica", listener.accept()).await.unwrap();
    mesh.plane.apply(2, table(port, &[]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 2 });
    let view = mesh.plane.view();
    let seen = &view.ports[0];
    assert_eq!((view.plane, seen.port, seen.totals.open, seen.totals.connections), ("userspace", port, 1, 1));
    let shown: Vec<_> = seen.replicas.iter().map(|r| (r.task.as_u128(), r.state, r.open, r.total)).collect();
    assert_eq!(shown, [(1, ReplicaState::Draining, 1, 1)]);
    drop((client, server));
    within("the connection to close", async {
        while mesh.plane.view().ports[0].totals.open > 0 {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(mesh.plane.view().ports[0].replicas.is_empty(), "a fully drained replica must not be listed");
}

/// Uses tokio's paused clock, so that hours pass instantly.
#[tokio::test(start_paused = true)]
async fn a_connection_is_closed_after_an_hour_of_silence_and_not_before() {
    let shared = Shared::new();
    drop(shared.swap(table(80, &[1])));
    let counted = shared.pick((Protocol::Tcp, 80), HERE, &[]).unwrap().counted;
    let (mut client, near) = tokio::io::duplex(64);
    let (mut server, far) = tokio::io::duplex(64);
    let copying = tokio::spawn(async move { copy_for(&counted, near, far, IDLE_TIMEOUT, |_| ()).await });
    let began = tokio::time::Instant::now();
    for _ in 0..3 {
        tokio::time::sleep(IDLE_TIMEOUT / 2).await;
        client.write_all(b"x").await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), b'x');
    }
    let ended = copying.await.unwrap().unwrap_err();
    assert_eq!(ended.kind(), io::ErrorKind::TimedOut);
    assert!(began.elapsed() >= IDLE_TIMEOUT * 5 / 2 - Duration::from_secs(1), "{:?}", began.elapsed());
}

/// Starts a replica that responds to each datagram with its name and the payload.
async fn udp_replica(name: &'static str) -> u16 {
    let socket = UdpSocket::bind((HERE, 0)).await.unwrap();
    let port = socket.local_addr().unwrap().port();
    tokio::spawn(async move {
        let mut datagram = vec![0; 16_384];
        while let Ok((count, from)) = socket.recv_from(&mut datagram).await {
            let answer = [name.as_bytes(), b":", &datagram[..count]].concat();
            socket.send_to(&answer, from).await.unwrap();
        }
    });
    port
}

/// Returns a connected socket, which accepts replies only from the address that it sends to.
async fn udp_client(to: &str, port: u16) -> UdpSocket {
    let to = SocketAddr::new(to.parse().unwrap(), port);
    udp_framing::to(to).await.unwrap()
}

async fn say(client: &UdpSocket, words: &str) -> String {
    client.send(words.as_bytes()).await.unwrap();
    let answer = udp_framing::receive(client, |answer| String::from_utf8(answer.to_vec()).unwrap());
    within("a reply to a datagram", answer).await.unwrap()
}

fn udp_table(published: u16, targets: &[u16]) -> Arc<RouteTable> {
    let mut table = (*table(published, targets)).clone();
    let backends = table.ports.remove(&(Protocol::Tcp, published)).unwrap();
    let local = |b: &Backend| ((b.task, (Protocol::Udp, b.target)), SocketAddr::new(HERE, b.target));
    table.local = backends.iter().map(local).collect();
    table.ports.insert((Protocol::Udp, published), backends);
    Arc::new(table)
}

#[tokio::test]
async fn a_udp_client_keeps_its_replica_until_that_is_gone_and_hears_the_address_that_it_asked() {
    let (a, b) = (udp_replica("a").await, udp_replica("b").await);
    let port = UdpSocket::bind((HERE, 0)).await.unwrap().local_addr().unwrap().port();
    let mut mesh = Mesh::start_on(Ipv4Addr::UNSPECIFIED.into());
    mesh.plane.apply(1, udp_table(port, &[a, b]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let (one, two) = (udp_client("127.0.0.1", port).await, udp_client("127.0.0.9", port).await);
    for word in ["hello", "", "again"] {
        assert_eq!(say(&one, word).await, format!("a:{word}"));
        assert_eq!(say(&two, word).await, format!("b:{word}"));
    }
    let long = "x".repeat(9_000);
    assert_eq!(say(&two, &long).await, format!("b:{long}"));
    if UdpSocket::bind("[::1]:0").await.is_ok() {
        assert_eq!(say(&udp_client("::1", port).await, "over IPv6").await, "a:over IPv6");
    }
    assert!(!mesh.plane.is_quiet(TaskId::from_u128(1)), "the replica had recent traffic");
    let seen = &mesh.plane.view().ports[0];
    assert_eq!((seen.protocol, seen.port, seen.blocked.as_ref()), (Protocol::Udp, port, None));
    // A deregistered replica keeps its flow until the flow is idle.
    let table = |routed: &[u16], gone: Option<u128>| {
        let (mut table, all) = ((*udp_table(port, &[a, b])).clone(), udp_table(port, &[a, b]));
        let routed = all.ports[&(Protocol::Udp, port)].iter().filter(|of| routed.contains(&of.target));
        table.ports.insert((Protocol::Udp, port), routed.cloned().collect());
        table.local.retain(|(task, _), _| Some(task.as_u128()) != gone);
        Arc::new(table)
    };
    mesh.plane.apply(2, table(&[b], None));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 2 });
    assert_eq!(say(&one, "still").await, "a:still");
    let until_one_is_left = async |mesh: &Mesh| {
        within("the other replica's flows to end", async {
            while mesh.plane.view().ports[0].replicas.len() > 1 {
                tokio::task::yield_now().await;
            }
        })
        .await;
    };
    until_one_is_left(&mesh).await;
    assert_eq!(say(&one, "moved").await, "b:moved");
    // When a replica stops, its flows end immediately.
    mesh.plane.apply(3, table(&[a], Some(2)));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 3 });
    until_one_is_left(&mesh).await;
    assert_eq!(say(&one, "back").await, "a:back");
}

#[tokio::test]
async fn a_datagram_that_a_replica_refuses_goes_to_another_one() {
    let (refuses, b) = (free_port().await, udp_replica("b").await);
    let port = UdpSocket::bind((HERE, 0)).await.unwrap().local_addr().unwrap().port();
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, udp_table(port, &[refuses, b]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    assert_eq!(say(&udp_client("127.0.0.1", port).await, "hello").await, "b:hello");
    assert_eq!(mesh.plane.view().ports[0].totals.retries, 1);
}

/// Both nodes use `--mesh-transport tcp`, and QUIC tunnels are unavailable.
#[tokio::test]
async fn nodes_that_both_want_it_reach_each_other_plainly_and_strangers_reach_nobody() {
    let (tcp, udp) = (replica("far").await, udp_replica("far").await);
    let agent = SocketAddr::new(HERE, free_port().await);
    let (mut near, mut far) = (Mesh::start_with(HERE, Some((HERE, 0).into())), Mesh::start_with(HERE, Some(agent)));
    let ports = [free_port().await, free_port().await];
    let remote = |port: u16, protocol, target: u16| {
        let reach = Reach::Remote { agent, delivery: None };
        let backend = Backend { task: TaskId::from_u128(target.into()), node: NodeId::from_u128(2), target, reach };
        ((protocol, port), Arc::from([backend]))
    };
    let ports_of_near = [remote(ports[0], Protocol::Tcp, tcp), remote(ports[1], Protocol::Udp, udp)];
    near.plane.apply(1, Arc::new(RouteTable { ports: ports_of_near.into(), ..RouteTable::default() }));
    assert_eq!(near.event().await, MeshEvent::Applied { version: 1 });
    let local =
        |protocol, target: u16| ((TaskId::from_u128(target.into()), (protocol, target)), SocketAddr::new(HERE, target));
    let mut table =
        RouteTable { local: [local(Protocol::Tcp, tcp), local(Protocol::Udp, udp)].into(), ..RouteTable::default() };
    far.plane.apply(1, Arc::new(table.clone()));
    assert_eq!(far.event().await, MeshEvent::Applied { version: 1 });
    // The sender is not yet a member in the remote node's table.
    let mut stranger = TcpStream::connect(agent).await.unwrap();
    let asked = tunnel::encode(Kind::Connection, TaskId::from_u128(tcp.into()), tcp);
    let _ = stranger.write_all(&asked).await;
    assert!(within("a reset", stranger.read_u8()).await.is_err());
    table.members = Arc::new(BTreeMap::from([(HERE, true)]));
    far.plane.apply(2, Arc::new(table));
    assert_eq!(far.event().await, MeshEvent::Applied { version: 2 });
    assert_eq!(ask(ports[0], "hello").await, "far:hello");
    let client = udp_client("127.0.0.1", ports[1]).await;
    for word in ["hello", "", "again"] {
        assert_eq!(say(&client, word).await, format!("far:{word}"));
    }
}

/// Another program listens on the TCP port with the agent's port number.
#[tokio::test]
async fn what_answers_plainly_and_is_no_agent_is_left_for_a_tunnel() {
    let reach = Reach::Remote { agent: SocketAddr::new(HERE, replica("other program").await), delivery: None };
    let backend = Backend { task: TaskId::from_u128(1), node: NodeId::from_u128(2), target: 80, reach };
    let ways = Ways::new(Arc::new(NoTunnels), true);
    let asked = within("the connection attempt", ways.connect(&backend, Kind::Connection, true)).await;
    assert_eq!(
        asked.err().map(|error| error.kind()),
        Some(io::ErrorKind::Unsupported),
        "the connector must fall back to QUIC"
    );
}

/// Sends a tunnel `header` without its first byte, closes the stream, and returns the server's
/// response.
async fn answer_to(shared: &Arc<Shared>, header: &[u8]) -> Vec<u8> {
    answer_to_kind(shared, Kind::Connection, header).await
}

async fn answer_to_kind(shared: &Arc<Shared>, kind: Kind, header: &[u8]) -> Vec<u8> {
    let (mut peer, ours) = tokio::io::duplex(1024);
    let (recv, send) = tokio::io::split(ours);
    let talk = async {
        peer.write_all(header).await.unwrap();
        peer.shutdown().await.unwrap();
        let mut answer = Vec::new();
        peer.read_to_end(&mut answer).await.unwrap();
        answer
    };
    let serving = async { drop(tunnel::serve(shared.clone(), CancellationToken::new(), kind, send, recv).await) };
    within("the tunnel to close", async { tokio::join!(serving, talk).1 }).await
}

#[tokio::test]
async fn whatever_a_member_asks_its_tunnel_ends_at_a_published_target_or_nowhere() {
    let published = replica("published").await;
    let private = TcpListener::bind((HERE, 0)).await.unwrap();
    let private_port = private.local_addr().unwrap().port();
    let task = TaskId::from_u128(u128::from_be_bytes(*b"a published task"));
    let shared = Shared::new();
    let local = BTreeMap::from([((task, (Protocol::Tcp, published)), SocketAddr::new(HERE, published))]);
    drop(shared.swap(Arc::new(RouteTable { local, ..RouteTable::default() })));

    let asked = tunnel::encode(Kind::Connection, task, published);
    assert_eq!(answer_to(&shared, &asked[1..]).await, b"\0published:", "a valid request");
    // The task is correct, but the port is not published.
    assert_eq!(answer_to(&shared, &tunnel::encode(Kind::Connection, task, private_port)[1..]).await, [1]);
    // A target that is published for TCP is not reachable over UDP.
    assert_eq!(answer_to_kind(&shared, Kind::Datagrams, &asked[1..]).await, [1]);
    // Flipping any bit of the task or the port makes the request invalid.
    for bit in 0..(asked.len() - 1) * 8 {
        let mut header = asked[1..].to_vec();
        header[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(answer_to(&shared, &header).await, [1], "bit {bit}");
    }
    // A truncated header gets no response and opens no connection.
    for length in 0..asked.len() - 1 {
        assert_eq!(answer_to(&shared, &asked[1..=length]).await, b"", "{length} bytes");
    }
    // The unpublished port received no connection: the first one in its backlog is the test's own.
    let own = TcpStream::connect((HERE, private_port)).await.unwrap();
    let (_first, from) = within("the test's own connection", private.accept()).await.unwrap();
    assert_eq!(from, own.local_addr().unwrap());
}
