//! Tests of how connections end through a tunnel, over real QUIC on loopback.
//!
//! They rely on Linux, where the bytes that precede a TCP reset stay readable.

use super::copy::reset_on_close;
use super::http::tests::http_table;
use super::tests::{LOCALHOST, Mesh, free_port, table, within};
use super::{DataPlane, TunnelFuture, TunnelKind, TunnelOpener};
use peer_identity::{Enrollment, Identity, PrivateKeys, node_id_from_key, random};
use peer_io_util::clock::wall;
use peer_io_util::held_sockets::SocketHolder;
use peer_model::ids::NodeId;
use peer_model::spec::Protocol;
use peer_model::trust::Role;
use peer_routing::{Backend, BackendAddress, RouteTable};
use peer_transport::{JoinService, Net, NetConfig, NetEvent};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

/// The transport of one node.
struct Transport {
    net: Net,
    events: mpsc::Receiver<NetEvent>,
}

impl Transport {
    fn start(identity: Identity) -> Self {
        let members = BTreeMap::from([(identity.node(), identity.roster_entry())]);
        let mut config = NetConfig::new(SocketAddr::new(LOCALHOST, 0), Arc::new(identity));
        config.members = members;
        config.timing.handshake = Duration::from_secs(60);

        let no_joins: JoinService = Arc::new(|_| Box::pin(std::future::pending()));
        let (net, events) = Net::start(config, no_joins).unwrap();
        Self { net, events }
    }

    /// Passes the incoming tunnels to `mesh`, as the agent does.
    async fn serve(mut self, mesh: Mesh) {
        while let Some(event) = self.events.recv().await {
            if let NetEvent::Tunnel { send, mut recv, .. } = event {
                let kind = TunnelKind::from_byte(recv.read_u8().await.unwrap()).unwrap();
                mesh.plane.accept_tunnel(kind, send, recv);
            }
        }
    }
}

impl TunnelOpener for Transport {
    fn open(&self, to: NodeId, addr: SocketAddr) -> TunnelFuture {
        let net = self.net.clone();
        Box::pin(async move { net.open_tunnel(to, addr).await.map_err(io::Error::other) })
    }
}

fn admitted_by(sponsor: &Identity) -> Identity {
    let keys = PrivateKeys::generate().unwrap();
    let key = keys.public().signing;
    let enrollment = Enrollment {
        credential: sponsor.endorse(node_id_from_key(&key), key, Role::Full),
        full_nodes: BTreeMap::from([(sponsor.node(), sponsor.credential().key())]),
        key_generation: 0,
    };
    Identity::new(keys, enrollment, wall()).unwrap()
}

/// A client of a published port, and the listener of that port's only replica on another node.
struct TwoNodes {
    client: TcpStream,
    listener: TcpListener,
    _entry: Mesh,
}

/// Starts both nodes. `local_table` returns a table for a port and its targets on one node.
async fn start(local_table: fn(u16, &[u16]) -> Arc<RouteTable>) -> TwoNodes {
    let founder = Identity::new_cluster(random::cluster_id().unwrap(), wall()).unwrap();
    let node = founder.node();
    let near = Transport::start(admitted_by(&founder));
    let far = Transport::start(founder);
    let agent = far.net.local_addr().unwrap();
    within("the link", near.net.introduce([(node, agent)])).await;

    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let port = free_port();
    let mut routes = RouteTable::clone(&local_table(port, &[address.port()]));
    let backends = &routes.ports[&(Protocol::Tcp, port)];
    let backend = Backend {
        node,
        address: BackendAddress::Remote {
            agent,
            ingress_ip: None,
        },
        ..backends.iter().next().unwrap().clone()
    };

    let targets = BTreeMap::from([((backend.task, (Protocol::Tcp, backend.target)), address)]);
    let far_routes = RouteTable {
        local_targets: targets.into(),
        ..RouteTable::default()
    };
    let mut far_mesh = Mesh::start();
    far_mesh.activate(1, Arc::new(far_routes)).await;
    tokio::spawn(far.serve(far_mesh));

    let backends = std::iter::once(backend).collect();
    routes.ports.insert((Protocol::Tcp, port), backends);
    let mut entry = Mesh::start_with_tunnels(LOCALHOST, SocketHolder::default(), Arc::new(near));
    entry.activate(1, Arc::new(routes)).await;

    TwoNodes {
        client: TcpStream::connect((LOCALHOST, port)).await.unwrap(),
        listener,
        _entry: entry,
    }
}

async fn accept(listener: &TcpListener) -> TcpStream {
    let (replica, _) = within("the connection", listener.accept()).await.unwrap();
    replica.set_nodelay(true).unwrap();
    replica
}

async fn read_until(stream: &mut (impl AsyncRead + Unpin), end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        text.push(within(end, stream.read_u8()).await.unwrap().into());
    }
    text
}

/// Sends `bytes` and a reset. No other task runs in between, so the proxy finds both together.
async fn send_and_reset(mut stream: TcpStream, bytes: &[u8]) {
    stream.write_all(bytes).await.unwrap();
    reset_on_close(&stream);
}

async fn assert_bytes_and_reset(stream: &mut TcpStream, expected: &[u8]) {
    let mut received = Vec::new();
    let result = within("the reset", stream.read_to_end(&mut received)).await;

    assert_eq!(received, expected);
    assert_eq!(result.unwrap_err().kind(), ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn bytes_before_the_replicas_reset_reach_the_client() {
    let mut nodes = start(table).await;
    nodes.client.write_all(b"hello").await.unwrap();
    let mut replica = accept(&nodes.listener).await;
    read_until(&mut replica, "hello").await;

    send_and_reset(replica, b"refused").await;
    assert_bytes_and_reset(&mut nodes.client, b"refused").await;
}

#[tokio::test]
async fn bytes_before_the_clients_reset_reach_the_replica() {
    let nodes = start(table).await;
    let mut replica = accept(&nodes.listener).await;

    send_and_reset(nodes.client, b"goodbye").await;
    assert_bytes_and_reset(&mut replica, b"goodbye").await;
}

#[tokio::test]
async fn early_response_reaches_a_client_that_is_still_uploading() {
    const REQUEST: &[u8] = b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 1000000000\r\n\r\n";
    const RESPONSE: &[u8] = b"HTTP/1.1 413 Payload Too Large\r\ncontent-length: 4\r\n\r\nstop";

    for local_table in [http_table, table] {
        let nodes = start(local_table).await;
        let (mut download, mut upload) = nodes.client.into_split();
        upload.write_all(REQUEST).await.unwrap();
        let uploading =
            tokio::spawn(async move { while upload.write_all(&[0; 4096]).await.is_ok() {} });

        let mut replica = accept(&nodes.listener).await;
        read_until(&mut replica, "\r\n\r\n").await;
        send_and_reset(replica, RESPONSE).await;

        let head = read_until(&mut download, "\r\n\r\n").await;
        assert!(head.starts_with("HTTP/1.1 413"), "{head}");
        assert_eq!(read_until(&mut download, "stop").await, "stop");
        uploading.abort();
    }
}

#[tokio::test]
async fn truncated_response_without_a_length_ends_with_a_reset() {
    let mut nodes = start(http_table).await;
    let request = b"GET / HTTP/1.1\r\nhost: a\r\n\r\n";
    nodes.client.write_all(request).await.unwrap();

    let mut replica = accept(&nodes.listener).await;
    read_until(&mut replica, "\r\n\r\n").await;
    let response = b"HTTP/1.1 200 OK\r\n\r\nhalf";
    replica.write_all(response).await.unwrap();
    read_until(&mut nodes.client, "half\r\n").await;

    send_and_reset(replica, b"").await;
    assert_bytes_and_reset(&mut nodes.client, b"").await;
}

#[tokio::test]
async fn upload_above_the_window_and_both_half_closes_arrive() {
    let mut nodes = start(table).await;
    let mut replica = accept(&nodes.listener).await;
    let sent: Vec<u8> = (0..=250).cycle().take(1_500_000).collect();

    let upload = async {
        nodes.client.write_all(&sent).await?;
        nodes.client.shutdown().await
    };
    let mut received = Vec::new();
    let transfer = async { tokio::try_join!(upload, replica.read_to_end(&mut received)) };
    within("the upload", transfer).await.unwrap();
    assert!(received == sent);

    replica.write_all(b"done").await.unwrap();
    drop(replica);
    let mut response = Vec::new();
    let download = nodes.client.read_to_end(&mut response);
    within("the response", download).await.unwrap();
    assert_eq!(response, b"done");
}
