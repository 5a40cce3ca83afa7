//! Tests of inherited sockets and of private ports, over loopback.

use super::desired::listen_addresses;
use super::*;
use crate::DataPlane;
use crate::tests::{
    LOCALHOST, Mesh, free_port, replica, round_trip, table, udp_client, udp_replica,
    udp_round_trip, udp_table, within,
};
use peer_io_util::held_sockets::{HeldSocket, SharedSocket};
use peer_model::spec::PortLabel;
use std::io;
use std::net::Ipv4Addr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

const WILDCARD: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
/// An address that only a wildcard socket serves, because no interface lists it.
const UNLISTED: &str = "127.0.0.9";

/// Returns `table` with the restrictions in `options` on all its ports.
fn private(table: &RouteTable, options: &str) -> Arc<RouteTable> {
    let access = PortLabel::parse(options).unwrap().access;
    let mut table = table.clone();
    table.access = table
        .ports
        .keys()
        .map(|port| (*port, access.clone()))
        .collect();
    Arc::new(table)
}

/// A data plane, and the sockets that it passes to the network daemon.
struct Agent {
    mesh: Mesh,
    held: watch::Receiver<Vec<SharedSocket>>,
}

impl Agent {
    /// Starts like a real agent, with the empty table of version 0.
    async fn start(bind: IpAddr, inherited: Vec<HeldSocket>) -> Self {
        let (current, held) = watch::channel(Vec::new());
        let mut mesh = Mesh::start_with(bind, SocketHolder { inherited, current });
        mesh.activate(0, Arc::default()).await;
        Self { mesh, held }
    }

    /// Returns the copies that the daemon would have.
    fn copies(&self) -> Vec<HeldSocket> {
        let copy = |held: &SharedSocket| HeldSocket {
            socket: held.socket.as_fd().try_clone_to_owned().unwrap(),
            is_split: held.is_split,
        };
        self.held.borrow().iter().map(copy).collect()
    }

    async fn stop(self) -> Vec<HeldSocket> {
        within("the shutdown", self.mesh.plane.close()).await;
        self.copies()
    }
}

/// Runs an agent with `table`, and returns the sockets that it leaves.
async fn sockets_left_by(bind: IpAddr, table: Arc<RouteTable>) -> Vec<HeldSocket> {
    let mut agent = Agent::start(bind, Vec::new()).await;
    agent.mesh.activate(1, table).await;
    agent.stop().await
}

async fn accepts(ip: &str, port: u16) -> bool {
    TcpStream::connect((ip, port)).await.is_ok()
}

async fn free_udp_port() -> u16 {
    let socket = UdpSocket::bind((WILDCARD, 0)).await.unwrap();
    socket.local_addr().unwrap().port()
}

#[tokio::test]
async fn next_agent_serves_clients_that_arrived_without_an_agent() {
    let port = free_port();
    let udp_port = free_udp_port().await;
    let mut routes = RouteTable::clone(&udp_table(udp_port, &[udp_replica("u").await]));
    routes
        .ports
        .extend(table(port, &[replica("a").await]).ports.clone());
    let routes = Arc::new(routes);
    let inherited = sockets_left_by(WILDCARD, routes.clone()).await;

    let mut client = TcpStream::connect((LOCALHOST, port)).await.unwrap();
    client.write_all(b"early").await.unwrap();
    client.shutdown().await.unwrap();
    let sender = udp_client(UNLISTED, udp_port).await;
    sender.send(b"early").await.unwrap();

    let mut agent = Agent::start(WILDCARD, inherited).await;
    agent.mesh.activate(1, routes).await;

    let mut response = String::new();
    let reading = client.read_to_string(&mut response);
    within("the response", reading).await.unwrap();
    assert_eq!(response, "a:early");

    let mut reply = [0; 7];
    within("the reply", sender.recv(&mut reply)).await.unwrap();
    assert_eq!(&reply, b"u:early");
    assert_eq!(agent.copies().len(), 2);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn removed_port_closes_although_the_daemon_keeps_its_copy() {
    let port = free_port();
    let mut agent = Agent::start(LOCALHOST, Vec::new()).await;
    agent.mesh.activate(1, table(port, &[])).await;
    let copies = agent.copies();

    agent.mesh.activate(2, Arc::default()).await;

    assert!(!accepts("127.0.0.1", port).await);
    assert_eq!((copies.len(), agent.copies().len()), (1, 0));
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn removed_node_refuses_clients_but_still_confirms_tables() {
    let port = free_port();
    let mut agent = Agent::start(LOCALHOST, Vec::new()).await;
    agent.mesh.activate(1, table(port, &[])).await;
    let copies = agent.copies();
    assert_eq!(copies.len(), 1);

    agent.mesh.plane.stop_listening();

    let released = agent.held.wait_for(Vec::is_empty);
    assert!(within("the release", released).await.is_ok());
    assert!(!accepts("127.0.0.1", port).await);

    agent.mesh.activate(2, table(port, &[])).await;
    assert!(!accepts("127.0.0.1", port).await);
}

#[tokio::test]
async fn port_that_was_opened_without_an_agent_gets_the_wildcard_address() {
    let port = free_port();
    let open = table(port, &[]);
    let inherited = sockets_left_by(WILDCARD, private(&open, "listen=127.0.0.1")).await;
    assert!(!accepts(UNLISTED, port).await);

    let mut agent = Agent::start(WILDCARD, inherited).await;
    agent.mesh.activate(1, open).await;

    assert!(accepts(UNLISTED, port).await);
}

#[tokio::test]
async fn changed_publish_address_replaces_inherited_socket() {
    let port = free_port();
    let routes = table(port, &[replica("a").await]);
    let inherited = sockets_left_by(WILDCARD, routes.clone()).await;

    let mut agent = Agent::start(LOCALHOST, inherited).await;
    agent.mesh.activate(1, routes).await;

    assert!(!accepts(UNLISTED, port).await);
    assert_eq!(round_trip(port, "hi").await, "a:hi");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn split_port_keeps_its_waiting_clients_across_restart() {
    let other_program = TcpListener::bind((UNLISTED, 0)).await.unwrap();
    let port = other_program.local_addr().unwrap().port();
    let routes = table(port, &[replica("a").await]);
    let inherited = sockets_left_by(WILDCARD, routes.clone()).await;

    let mut client = TcpStream::connect((LOCALHOST, port)).await.unwrap();
    client.shutdown().await.unwrap();
    let mut agent = Agent::start(WILDCARD, inherited).await;
    agent.mesh.activate(1, routes).await;

    let mut response = String::new();
    let reading = client.read_to_string(&mut response);
    within("the response", reading).await.unwrap();
    assert_eq!(response, "a:");
}

#[tokio::test]
async fn udp_port_is_not_split_because_of_a_copy_of_its_own_socket() {
    let port = free_udp_port().await;
    let open = udp_table(port, &[udp_replica("a").await]);
    let mut agent = Agent::start(WILDCARD, Vec::new()).await;
    agent
        .mesh
        .activate(1, private(&open, "listen=127.0.0.1"))
        .await;
    let copies_of_hung_daemon = agent.copies();

    agent.mesh.plane.apply(2, open);
    let event = agent.mesh.event().await;
    assert!(matches!(event, MeshEvent::PortsBlocked(ports) if ports.contains_key(&port)));

    drop(copies_of_hung_daemon);
    while agent.mesh.event().await != MeshEvent::PortsBlocked(BTreeMap::new()) {}
    let client = udp_client(UNLISTED, port).await;
    assert_eq!(udp_round_trip(&client, "hi").await, "a:hi");
}

#[tokio::test]
async fn allow_resets_only_the_connections_that_it_no_longer_admits() {
    let server = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let port = free_port();
    let open = table(port, &[server.local_addr().unwrap().port()]);
    let mut mesh = Mesh::start();
    mesh.activate(1, open.clone()).await;
    let mut client = TcpStream::connect((LOCALHOST, port)).await.unwrap();
    let (mut replica, _) = within("the connection", server.accept()).await.unwrap();

    mesh.activate(2, private(&open, "allow=127.0.0.0/8")).await;
    replica.write_u8(7).await.unwrap();
    assert_eq!(within("the byte", client.read_u8()).await.unwrap(), 7);

    mesh.activate(3, private(&open, "allow=10.0.0.0/8")).await;
    let error = within("the reset", client.read_u8()).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);

    let new_client = async { TcpStream::connect((LOCALHOST, port)).await?.read_u8().await };
    within("the refusal", new_client).await.unwrap_err();
    assert_eq!(mesh.plane.view().ports[0].totals.connections, 1);
}

#[tokio::test]
async fn allow_ends_udp_flow_and_drops_datagrams_of_other_clients() {
    let server = UdpSocket::bind((LOCALHOST, 0)).await.unwrap();
    let port = free_udp_port().await;
    let open = udp_table(port, &[server.local_addr().unwrap().port()]);
    let mut mesh = Mesh::start_on(WILDCARD);
    mesh.activate(1, open.clone()).await;

    let denied = UdpSocket::bind((LOCALHOST, 0)).await.unwrap();
    let allowed = UdpSocket::bind((UNLISTED, 0)).await.unwrap();
    let mut datagram = [0];
    denied.send_to(&[1], (LOCALHOST, port)).await.unwrap();
    within("the first flow", server.recv(&mut datagram))
        .await
        .unwrap();

    mesh.activate(2, private(&open, "allow=127.0.0.9")).await;
    denied.send_to(&[2], (LOCALHOST, port)).await.unwrap();
    allowed.send_to(&[3], (LOCALHOST, port)).await.unwrap();

    within("the second flow", server.recv(&mut datagram))
        .await
        .unwrap();
    assert_eq!(datagram, [3]);
    assert_eq!(mesh.plane.view().ports[0].totals.open, 1);
}

#[tokio::test]
async fn listen_without_match_opens_nothing_and_is_reported() {
    let port = free_port();
    let mut mesh = Mesh::start_on(WILDCARD);

    mesh.plane
        .apply(1, private(&table(port, &[]), "listen=203.0.113.77"));

    assert_eq!(mesh.event().await, MeshEvent::PortsUnmatched([port].into()));
    assert!(!accepts("127.0.0.1", port).await);
    assert!(mesh.plane.view().ports[0].is_unmatched);
}

#[test]
fn listen_selects_addresses_within_the_publish_address() {
    let parse =
        |ips: &[&str]| -> BTreeSet<IpAddr> { ips.iter().map(|ip| ip.parse().unwrap()).collect() };
    let machine = parse(&["127.0.0.1", "::1", "10.0.0.1", "10.0.1.1", "fd00::1"]);
    let select = |options: &str, bind: &str| {
        let access = PortLabel::parse(options).unwrap().access;
        listen_addresses(&access, bind.parse().unwrap(), &machine)
    };

    assert_eq!(
        select(
            "listen=10.0.0.0/8,listen=fd00::/8,listen=127.0.0.2",
            "0.0.0.0"
        ),
        parse(&["10.0.0.1", "10.0.1.1", "fd00::1", "127.0.0.2"])
    );
    assert_eq!(
        select("listen=10.0.0.0/8,listen=::1", "10.0.1.1"),
        parse(&["10.0.1.1", "::1"])
    );
}
