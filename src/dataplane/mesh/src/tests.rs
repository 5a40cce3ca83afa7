//! Tests of the userspace data plane over loopback, including tunnel requests from a malicious
//! member.

use super::copy::{IDLE_TIMEOUT, copy_with_timeout};
use super::routing::RoutingState;
use super::tunnel::TunnelKind;
use super::{
    DataPlane, ReplicaState, TunnelFuture, TunnelOpener, UserspaceDataPlane, tunnel, udp_framing,
};
use peer_io_util::held_sockets::SocketHolder;
use peer_model::canary::traffic::TrafficCounts;
use peer_model::ids::{NodeId, TaskId};
use peer_model::spec::{PortOptions, Protocol, ProxyProtocol};
use peer_routing::MeshEvent;
use peer_routing::{Backend, BackendAddress, Backends, RouteTable, Split};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

pub const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// Time limit for operations that complete immediately unless there is a bug.
const DEADLINE: Duration = Duration::from_secs(30);

pub async fn within<T>(description: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for {description}"))
}

struct NoTunnels;

impl TunnelOpener for NoTunnels {
    fn open(&self, _: NodeId, _: SocketAddr) -> TunnelFuture {
        Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
    }
}

pub struct Mesh {
    pub plane: UserspaceDataPlane,
    events: mpsc::Receiver<MeshEvent>,
    _stop: DropGuard,
}

impl Mesh {
    pub fn start() -> Self {
        Self::start_on(LOCALHOST)
    }

    pub fn start_on(bind: IpAddr) -> Self {
        Self::start_with(bind, SocketHolder::default())
    }

    pub fn start_with(bind: IpAddr, holder: SocketHolder) -> Self {
        Self::start_with_tunnels(bind, holder, Arc::new(NoTunnels))
    }

    pub fn start_with_tunnels(
        bind: IpAddr,
        holder: SocketHolder,
        tunnels: Arc<dyn TunnelOpener>,
    ) -> Self {
        let (event_sender, events) = mpsc::channel(16);
        let stop = CancellationToken::new();
        let plane = UserspaceDataPlane::start(bind, holder, tunnels, event_sender, stop.clone());
        Self {
            plane,
            events,
            _stop: stop.drop_guard(),
        }
    }

    pub async fn event(&mut self) -> MeshEvent {
        within("a mesh event", self.events.recv())
            .await
            .expect("the mesh is running")
    }

    /// Applies `table` and waits until it is active. Discards other events.
    pub async fn activate(&mut self, version: u64, table: Arc<RouteTable>) {
        self.plane.apply(version, table);
        while self.event().await != (MeshEvent::Applied { version }) {}
    }

    /// Sums the traffic reports by task until they contain `total` requests and connections.
    pub async fn traffic(&mut self, total: u64) -> Vec<TrafficCounts> {
        let mut by_task = BTreeMap::<TaskId, TrafficCounts>::new();
        while by_task
            .values()
            .map(|counts| counts.requests + counts.connections)
            .sum::<u64>()
            < total
        {
            if let MeshEvent::Traffic(report) = self.event().await {
                for (task, counts) in &report {
                    by_task.entry(*task).or_default().add(counts);
                }
            }
        }
        by_task.into_values().collect()
    }
}

/// Returns a TCP port that has no listener, and reserves it until the process exits.
pub fn free_port() -> u16 {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([0, 0, 0, 0], 0).into()).unwrap();
    let port = socket.local_addr().unwrap().port();

    // While this socket is open, Linux assigns the port to no other socket, but lets a server with
    // `SO_REUSEADDR` listen on it.
    if cfg!(target_os = "linux") {
        std::mem::forget(socket);
    }
    port
}

pub fn table(published: u16, targets: &[u16]) -> Arc<RouteTable> {
    let backend = |(n, target): (usize, &u16)| Backend {
        task: TaskId::from_u128(n as u128 + 1),
        node: NodeId::from_u128(1),
        target: *target,
        address: BackendAddress::Local(LOCALHOST),
    };
    let backends: Backends = targets.iter().enumerate().map(backend).collect();
    let ports = BTreeMap::from([((Protocol::Tcp, published), backends)]).into();
    Arc::new(RouteTable {
        ports,
        ..RouteTable::default()
    })
}

/// Splits each port of `table`. Its last `canaries` backends are the canary group.
pub fn with_split(table: Arc<RouteTable>, canaries: usize, percent: u8) -> Arc<RouteTable> {
    let mut routes = RouteTable::clone(&table);
    for (port, backends) in &table.ports {
        let stable: Backends = backends
            .iter()
            .take(backends.len() - canaries)
            .cloned()
            .collect();
        let canary = backends
            .iter()
            .skip(stable.len())
            .filter(|_| percent > 0)
            .cloned()
            .collect();
        routes.ports.insert(*port, stable.union(&canary));
        routes.splits.insert(
            *port,
            Split {
                percent,
                stable,
                canary,
            },
        );
    }
    Arc::new(routes)
}

/// Starts a replica that reads until the client's half-close, then responds with its name and the
/// data.
pub async fn replica(name: &'static str) -> u16 {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut request = String::new();
            client.read_to_string(&mut request).await.unwrap();
            client
                .write_all(format!("{name}:{request}").as_bytes())
                .await
                .unwrap();
        }
    });
    port
}

pub async fn round_trip(port: u16, payload: &str) -> String {
    let exchange = async {
        let mut client = TcpStream::connect((LOCALHOST, port)).await.unwrap();
        client.write_all(payload.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        response
    };
    within("a response through the mesh", exchange).await
}

#[tokio::test]
async fn connections_are_balanced_retried_and_forward_half_close() {
    let a = replica("a").await;
    let b = replica("b").await;
    let closed_port = free_port();
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, table(port, &[a, closed_port, b]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let mut responses = BTreeMap::<String, usize>::new();
    for _ in 0..6 {
        *responses
            .entry(round_trip(port, "hello").await)
            .or_default() += 1;
    }
    // A refused attempt advances the round robin, so the next replica does not get extra load.
    assert_eq!(
        responses,
        BTreeMap::from([("a:hello".to_owned(), 3), ("b:hello".to_owned(), 3)])
    );
}

#[tokio::test]
async fn refused_canary_connections_are_counted_and_retried_on_stable_replica() {
    let stable = replica("stable").await;
    let closed_port = free_port();
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.activate(1, with_split(table(port, &[stable, closed_port]), 1, 25))
        .await;
    for _ in 0..8 {
        assert_eq!(round_trip(port, "hello").await, "stable:hello");
    }
    let counts = |connections, failed_connections| TrafficCounts {
        connections,
        failed_connections,
        ..Default::default()
    };
    assert_eq!(mesh.traffic(10).await, [counts(8, 0), counts(2, 2)]);
}

/// Regression test: after the only replica failed once, the client waited for a different one and
/// timed out. The replica's agent had only been starting.
#[tokio::test]
async fn only_replica_is_retried_while_client_waits() {
    let port = free_port();
    let target = free_port();
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, table(port, &[target]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let client_task = tokio::spawn(async move { round_trip(port, "hello").await });
    let refused = || {
        mesh.plane
            .view()
            .ports
            .iter()
            .flat_map(|port| &port.replicas)
            .any(|replica| replica.failures > 0)
    };
    within("the first attempt", async {
        while !refused() {
            tokio::task::yield_now().await
        }
    })
    .await;
    let listener = TcpListener::bind((LOCALHOST, target)).await.unwrap();
    let (mut client, _) = within("another attempt", listener.accept()).await.unwrap();
    client.write_all(b"here I am").await.unwrap();
    client.shutdown().await.unwrap();
    assert_eq!(client_task.await.unwrap(), "here I am");
}

#[tokio::test]
async fn occupied_port_is_reported_and_bound_once_free() {
    let a = replica("a").await;
    let occupied = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let port = occupied.local_addr().unwrap().port();
    let other = free_port();
    let mut routes = (*table(port, &[a])).clone();
    routes.ports.extend(table(other, &[a]).ports.clone());
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, Arc::new(routes));
    let MeshEvent::PortsBlocked(blocked) = mesh.event().await else {
        panic!("the blocked port must be reported first")
    };
    assert_eq!(blocked.keys().copied().collect::<Vec<_>>(), [port]);
    assert!(blocked[&port].contains("in use"), "{blocked:?}");
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    assert_eq!(round_trip(other, "hi").await, "a:hi");
    drop(occupied);
    assert_eq!(mesh.event().await, MeshEvent::PortsBlocked(BTreeMap::new()));
    assert_eq!(round_trip(port, "hi").await, "a:hi");
}

#[tokio::test]
async fn proxy_protocol_sends_client_address_to_replica() {
    // The second address gives a dual-stack listener, which reports IPv4 clients as mapped
    // addresses.
    for bind in [LOCALHOST, Ipv4Addr::UNSPECIFIED.into()] {
        let port = free_port();
        let mut routes = (*table(port, &[replica("a").await])).clone();
        let options = PortOptions {
            proxy_protocol: Some(ProxyProtocol::V1),
            ..PortOptions::default()
        };
        routes.options = BTreeMap::from([((Protocol::Tcp, port), options)]).into();
        let mut mesh = Mesh::start_on(bind);
        mesh.plane.apply(1, Arc::new(routes));
        assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
        let mut client = TcpStream::connect((LOCALHOST, port)).await.unwrap();
        let client_port = client.local_addr().unwrap().port();
        client.write_all(b"hello").await.unwrap();
        client.shutdown().await.unwrap();
        let mut response = String::new();
        within("a response", client.read_to_string(&mut response))
            .await
            .unwrap();
        assert_eq!(
            response,
            format!("a:PROXY TCP4 127.0.0.1 127.0.0.1 {client_port} {port}\r\nhello")
        );
    }
}

#[tokio::test]
async fn reset_is_forwarded_in_both_directions() {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let port = free_port();
    let target = listener.local_addr().unwrap().port();
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, table(port, &[target]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let mut client = TcpStream::connect((LOCALHOST, port)).await.unwrap();
    let (mut server, _) = within("the connection at the replica", listener.accept())
        .await
        .unwrap();
    server.write_all(b"half an ans").await.unwrap();
    let mut partial = [0; 11];
    within("a partial response", client.read_exact(&mut partial))
        .await
        .unwrap();
    socket2::SockRef::from(&server)
        .set_linger(Some(Duration::ZERO))
        .unwrap();
    drop(server);
    let result = within(
        "the connection to close",
        client.read_to_end(&mut Vec::new()),
    )
    .await;
    assert_eq!(result.unwrap_err().kind(), io::ErrorKind::ConnectionReset);

    // A reset by the client must reach the replica in the same way.
    let mut client = TcpStream::connect((LOCALHOST, port)).await.unwrap();
    let (mut server, _) = within("the connection at the replica", listener.accept())
        .await
        .unwrap();
    client.write_all(b"half a quest").await.unwrap();
    let mut partial = [0; 12];
    within("a partial request", server.read_exact(&mut partial))
        .await
        .unwrap();
    super::copy::reset_on_close(&client);
    drop(client);
    let result = within(
        "the connection to close",
        server.read_to_end(&mut Vec::new()),
    )
    .await;
    assert_eq!(result.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn view_lists_draining_replica_until_its_connections_close() {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let port = free_port();
    let target = listener.local_addr().unwrap().port();
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, table(port, &[target, free_port()]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let client = TcpStream::connect((LOCALHOST, port)).await.unwrap();
    let (server, _) = within("the connection at the replica", listener.accept())
        .await
        .unwrap();
    mesh.plane.apply(2, table(port, &[]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 2 });
    let view = mesh.plane.view();
    let port_view = &view.ports[0];
    assert_eq!(
        (
            view.plane,
            port_view.port,
            port_view.totals.open,
            port_view.totals.connections
        ),
        ("userspace", port, 1, 1)
    );
    let replicas: Vec<_> = port_view
        .replicas
        .iter()
        .map(|r| (r.task.as_u128(), r.state, r.open, r.total))
        .collect();
    assert_eq!(replicas, [(1, ReplicaState::Draining, 1, 1)]);
    drop((client, server));
    within("the connection to close", async {
        while mesh.plane.view().ports[0].totals.open > 0 {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(
        mesh.plane.view().ports[0].replicas.is_empty(),
        "a fully drained replica must not be listed"
    );
}

/// Uses tokio's paused clock, so that hours pass instantly.
#[tokio::test(start_paused = true)]
async fn idle_connection_times_out_only_when_half_closed() {
    let routing = RoutingState::new();
    drop(routing.replace_table(table(80, &[1])));
    let connection = routing
        .select((Protocol::Tcp, 80), LOCALHOST, &[])
        .unwrap()
        .connection;
    let (mut client, client_side) = tokio::io::duplex(64);
    let (mut server, replica_side) = tokio::io::duplex(64);
    let copying = tokio::spawn(async move {
        copy_with_timeout(&connection, client_side, replica_side, IDLE_TIMEOUT, |_| ()).await
    });
    tokio::time::sleep(IDLE_TIMEOUT * 48).await;
    assert!(!copying.is_finished());

    server.shutdown().await.unwrap();
    let started = tokio::time::Instant::now();
    for _ in 0..3 {
        tokio::time::sleep(IDLE_TIMEOUT / 2).await;
        client.write_all(b"x").await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), b'x');
    }
    let error = copying.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    assert!(
        started.elapsed() >= IDLE_TIMEOUT * 5 / 2 - Duration::from_secs(1),
        "{:?}",
        started.elapsed()
    );
}

/// Starts a replica that responds to each datagram with its name and the payload.
pub async fn udp_replica(name: &'static str) -> u16 {
    let socket = UdpSocket::bind((LOCALHOST, 0)).await.unwrap();
    let port = socket.local_addr().unwrap().port();
    tokio::spawn(async move {
        let mut datagram = vec![0; 16_384];
        while let Ok((count, from)) = socket.recv_from(&mut datagram).await {
            let response = [name.as_bytes(), b":", &datagram[..count]].concat();
            socket.send_to(&response, from).await.unwrap();
        }
    });
    port
}

/// Returns a connected socket, which accepts replies only from the address that it sends to.
pub async fn udp_client(to: &str, port: u16) -> UdpSocket {
    let to = SocketAddr::new(to.parse().unwrap(), port);
    udp_framing::connect(to).await.unwrap()
}

pub async fn udp_round_trip(client: &UdpSocket, payload: &str) -> String {
    client.send(payload.as_bytes()).await.unwrap();
    let response = udp_framing::receive(client, |response| {
        String::from_utf8(response.to_vec()).unwrap()
    });
    within("a reply to a datagram", response).await.unwrap()
}

pub fn udp_table(published: u16, targets: &[u16]) -> Arc<RouteTable> {
    let mut table = (*table(published, targets)).clone();
    let backends = table.ports.remove(&(Protocol::Tcp, published)).unwrap();
    let local = |b: &Backend| {
        (
            (b.task, (Protocol::Udp, b.target)),
            SocketAddr::new(LOCALHOST, b.target),
        )
    };
    table.local_targets = backends.iter().map(local).collect();
    table.ports.insert((Protocol::Udp, published), backends);
    Arc::new(table)
}

#[tokio::test]
async fn udp_flow_keeps_its_replica_and_replies_from_requested_address() {
    let a = udp_replica("a").await;
    let b = udp_replica("b").await;
    let port = UdpSocket::bind((LOCALHOST, 0))
        .await
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let mut mesh = Mesh::start_on(Ipv4Addr::UNSPECIFIED.into());
    mesh.plane.apply(1, udp_table(port, &[a, b]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let one = udp_client("127.0.0.1", port).await;
    let two = udp_client("127.0.0.9", port).await;
    for payload in ["hello", "", "again"] {
        assert_eq!(udp_round_trip(&one, payload).await, format!("a:{payload}"));
        assert_eq!(udp_round_trip(&two, payload).await, format!("b:{payload}"));
    }
    let long = "x".repeat(9_000);
    assert_eq!(udp_round_trip(&two, &long).await, format!("b:{long}"));
    if UdpSocket::bind("[::1]:0").await.is_ok() {
        assert_eq!(
            udp_round_trip(&udp_client("::1", port).await, "over IPv6").await,
            "a:over IPv6"
        );
    }
    assert!(
        !mesh.plane.is_idle(TaskId::from_u128(1)),
        "the replica had recent traffic"
    );
    let port_view = &mesh.plane.view().ports[0];
    assert_eq!(
        (
            port_view.protocol,
            port_view.port,
            port_view.blocked.as_ref()
        ),
        (Protocol::Udp, port, None)
    );
    // A deregistered replica keeps its flow until the flow is idle.
    let table = |routed: &[u16], stopped_task: Option<u128>| {
        let mut table = (*udp_table(port, &[a, b])).clone();
        let all = udp_table(port, &[a, b]);
        let routed = all.ports[&(Protocol::Udp, port)]
            .iter()
            .filter(|backend| routed.contains(&backend.target));
        table
            .ports
            .insert((Protocol::Udp, port), routed.cloned().collect());
        let targets = table.local_targets.into_iter();
        table.local_targets = targets
            .filter(|((task, _), _)| Some(task.as_u128()) != stopped_task)
            .collect();
        Arc::new(table)
    };
    mesh.plane.apply(2, table(&[b], None));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 2 });
    assert_eq!(udp_round_trip(&one, "still").await, "a:still");
    let wait_for_single_replica = async |mesh: &Mesh| {
        within("the other replica's flows to end", async {
            while mesh.plane.view().ports[0].replicas.len() > 1 {
                tokio::task::yield_now().await;
            }
        })
        .await;
    };
    wait_for_single_replica(&mesh).await;
    assert_eq!(udp_round_trip(&one, "moved").await, "b:moved");
    // When a replica stops, its flows end immediately.
    mesh.plane.apply(3, table(&[a], Some(2)));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 3 });
    wait_for_single_replica(&mesh).await;
    assert_eq!(udp_round_trip(&one, "back").await, "a:back");
}

#[tokio::test]
async fn refused_datagram_is_retried_on_another_replica() {
    let closed_port = free_port();
    let b = udp_replica("b").await;
    let port = UdpSocket::bind((LOCALHOST, 0))
        .await
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, udp_table(port, &[closed_port, b]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    assert_eq!(
        udp_round_trip(&udp_client("127.0.0.1", port).await, "hello").await,
        "b:hello"
    );
    assert_eq!(mesh.plane.view().ports[0].totals.retries, 1);
}

/// Sends a tunnel `header` without its first byte, closes the stream, and returns the server's
/// response.
async fn tunnel_response(routing: &Arc<RoutingState>, header: &[u8]) -> Vec<u8> {
    tunnel_response_for_kind(routing, TunnelKind::Connection, header).await
}

async fn tunnel_response_for_kind(
    routing: &Arc<RoutingState>,
    kind: TunnelKind,
    header: &[u8],
) -> Vec<u8> {
    let (mut peer, server_side) = tokio::io::duplex(1024);
    let exchange = async {
        peer.write_all(header).await.unwrap();
        peer.shutdown().await.unwrap();
        let mut response = Vec::new();
        peer.read_to_end(&mut response).await.unwrap();
        response
    };
    let serving = tunnel::serve(routing.clone(), CancellationToken::new(), kind, server_side);
    within("the tunnel to close", async {
        tokio::join!(serving, exchange).1
    })
    .await
}

#[tokio::test]
async fn tunnel_connects_only_to_published_targets() {
    let published = replica("published").await;
    let private = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let private_port = private.local_addr().unwrap().port();
    let task = TaskId::from_u128(u128::from_be_bytes(*b"a published task"));
    let routing = RoutingState::new();
    let local = BTreeMap::from([(
        (task, (Protocol::Tcp, published)),
        SocketAddr::new(LOCALHOST, published),
    )]);
    drop(routing.replace_table(Arc::new(RouteTable {
        local_targets: local.into(),
        ..RouteTable::default()
    })));

    let valid_header = tunnel::encode_header(TunnelKind::Connection, task, published);
    let header_and_end = [&valid_header[1..], &[0, 0][..]].concat();
    assert_eq!(
        tunnel_response(&routing, &header_and_end).await,
        b"\0\0\x0apublished:\0\0",
        "a valid request"
    );
    // The task is correct, but the port is not published.
    assert_eq!(
        tunnel_response(
            &routing,
            &tunnel::encode_header(TunnelKind::Connection, task, private_port)[1..]
        )
        .await,
        [1]
    );
    // A target that is published for TCP is not reachable over UDP.
    assert_eq!(
        tunnel_response_for_kind(&routing, TunnelKind::Datagrams, &valid_header[1..]).await,
        [1]
    );
    // Flipping any bit of the task or the port makes the request invalid.
    for bit in 0..(valid_header.len() - 1) * 8 {
        let mut header = valid_header[1..].to_vec();
        header[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(tunnel_response(&routing, &header).await, [1], "bit {bit}");
    }
    // A truncated header gets no response and opens no connection.
    for length in 0..valid_header.len() - 1 {
        assert_eq!(
            tunnel_response(&routing, &valid_header[1..=length]).await,
            b"",
            "{length} bytes"
        );
    }
    // The unpublished port received no connection: the first one in its backlog is the test's own.
    let own_connection = TcpStream::connect((LOCALHOST, private_port)).await.unwrap();
    let (_first, from) = within("the test's own connection", private.accept())
        .await
        .unwrap();
    assert_eq!(from, own_connection.local_addr().unwrap());
}

#[tokio::test]
async fn range_is_reported_with_the_limit_and_opens_no_socket() {
    let first = free_port();
    let mut routes = (*table(first, &[first])).clone();
    routes.ranges.insert((Protocol::Tcp, first), u16::MAX);
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, Arc::new(routes));
    let MeshEvent::PortsBlocked(blocked) = mesh.event().await else {
        panic!("the range must be reported first")
    };
    assert!(
        blocked.len() == 1 && blocked[&first].contains("at most 256 ports"),
        "{blocked:?}"
    );
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    TcpListener::bind((LOCALHOST, first)).await.unwrap();
}
