//! Tests of the edge's connections over loopback: TLS, PROXY headers, relays and the ports.

use super::request::tests::table_of;
use super::tls::Hello;
use super::*;
use crate::tests::{LOCALHOST, Mesh, free_port, replica, round_trip, table, within};
use crate::{DataPlane, TunnelFuture};
use futures_util::FutureExt;
use parking_lot::Mutex;
use peer_io_util::tls::crypto_provider;
use peer_model::https::edge::EdgeSettings;
use peer_model::https::host::HostName;
use peer_model::https::{CertificateChain, SecretText, UnsealedCertificate};
use peer_model::ids::NodeId;
use peer_model::time::WallTime;
use peer_routing::{Frontend, MeshEvent};
use rustls::pki_types::ServerName;
use rustls::version::{TLS12, TLS13};
use rustls::{
    AlertDescription, ClientConfig, HandshakeKind, RootCertStore, SupportedProtocolVersion,
};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

const HOST: &str = "shop.test";
const REQUEST: &str = "GET / HTTP/1.1\r\nhost: shop.test\r\nconnection: close\r\n\
                       x-forwarded-for: 203.0.113.66\r\n\r\n";
const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\n";
const PROXY_HEADER: &[u8] = b"PROXY TCP4 192.0.2.7 192.0.2.1 5000 443\r\n";

/// A data plane with a route and a certificate for [`HOST`].
struct Node {
    mesh: Mesh,
    routes: RouteTable,
    roots: RootCertStore,
}

impl Node {
    /// Starts a node whose only trusted proxies are in `trusted`.
    async fn start(trusted: &str) -> Self {
        let mut routes = table_of(&["host=shop.test,target=80,http=allow"]);
        let Some(Frontend::Route(target)) = routes.hosts.iter().next().unwrap().frontend() else {
            panic!("the route has no target")
        };
        let backends = table(1, &[echo_server().await]).ports[&(Protocol::Tcp, 1)].clone();
        routes.route_backends.insert(target, backends);

        let reserved = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
        routes.edge = Arc::new(EdgeSettings {
            http_port: reserved.local_addr().unwrap().port(),
            https_port: free_port(),
            trusted_proxies: vec![trusted.parse().unwrap()],
            accept_proxy_protocol: false,
            access_log: false,
        });
        drop(reserved);

        let mut node = Self {
            mesh: Mesh::start(),
            routes,
            roots: RootCertStore::empty(),
        };
        node.replace_certificate();
        node.mesh.activate(1, Arc::new(node.routes.clone())).await;
        node
    }

    async fn enable_proxy_protocol(&mut self) {
        Arc::make_mut(&mut self.routes.edge).accept_proxy_protocol = true;
        self.mesh.activate(2, Arc::new(self.routes.clone())).await;
    }

    /// Gives the node a new certificate, and makes new clients trust only that one.
    fn replace_certificate(&mut self) {
        let generated = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
        self.roots = RootCertStore::empty();
        self.roots.add(generated.cert.der().clone()).unwrap();

        let host = HostName::parse(HOST).unwrap();
        let certificate = UnsealedCertificate {
            chain: CertificateChain {
                pem: generated.cert.pem(),
                hosts: [host.clone()].into(),
                serial: "01".to_owned(),
                not_before: WallTime(0),
                not_after: WallTime(1),
            },
            key: SecretText(generated.signing_key.serialize_pem()),
        };
        self.mesh.plane.set_certificates(Arc::new(CertificateTable {
            certificates: [(host, Arc::new(certificate))].into(),
            ..CertificateTable::default()
        }));
    }

    fn client(&self, version: &'static SupportedProtocolVersion, alpn: &str) -> TlsConnector {
        let provider = crypto_provider();
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])
            .unwrap()
            .with_root_certificates(self.roots.clone())
            .with_no_client_auth();
        config.alpn_protocols = vec![alpn.as_bytes().to_vec()];

        TlsConnector::from(Arc::new(config))
    }

    async fn connect_https(&self) -> TcpStream {
        connect(self.routes.edge.https_port).await
    }
}

async fn connect(port: u16) -> TcpStream {
    TcpStream::connect((LOCALHOST, port)).await.unwrap()
}

/// Returns both ends of a new connection.
async fn socket_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let near = connect(listener.local_addr().unwrap().port()).await;
    let (far, _) = listener.accept().await.unwrap();
    (near, far)
}

/// Starts a replica that responds with the request's head. For `/broken`, it closes the connection
/// before the end of the body. It accepts WebSockets, and sends nothing on them.
async fn echo_server() -> u16 {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();

    tokio::spawn(async move {
        let mut websockets = Vec::new();

        while let Ok((mut stream, _)) = listener.accept().await {
            let head = read_head(&mut stream).await;
            if head.contains("websocket") {
                let response = format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
                websockets.push(stream);
                continue;
            }

            let length = head.len() + usize::from(head.contains("/broken"));
            let response = format!(
                "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{head}"
            );
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    port
}

async fn read_head(stream: &mut TcpStream) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(char::from(stream.read_u8().await.unwrap()));
    }
    head
}

async fn handshake<S>(client: &TlsConnector, name: &str, stream: S) -> io::Result<TlsStream<S>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let name = ServerName::try_from(name.to_owned()).unwrap();
    within("the handshake", client.connect(name, stream)).await
}

/// Sends `request` and reads to the end. With TLS, that fails without a `close_notify`.
async fn exchange<S>(stream: &mut S, request: &str) -> io::Result<String>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;

    let mut response = String::new();
    within("the response", stream.read_to_string(&mut response)).await?;
    Ok(response)
}

fn assert_client_is(response: &str, address: &str) {
    let line = format!("x-forwarded-for: {address}\r\n");
    assert!(response.contains(&line), "{response}");
}

#[tokio::test]
async fn tls_12_and_13_serve_requests_end_cleanly_and_resume() {
    let node = Node::start("10.0.0.0/8").await;

    for version in [&TLS12, &TLS13] {
        let client = node.client(version, "http/1.1");

        for kind in [HandshakeKind::Full, HandshakeKind::Resumed] {
            let tcp = node.connect_https().await;
            let mut stream = handshake(&client, HOST, tcp).await.unwrap();
            let response = exchange(&mut stream, REQUEST).await.unwrap();

            assert_client_is(&response, "127.0.0.1");
            assert!(response.contains("x-forwarded-proto: https"), "{response}");
            assert_eq!(stream.get_ref().1.handshake_kind(), Some(kind));
        }
    }
}

#[tokio::test]
async fn new_connection_gets_replaced_certificate_and_h2() {
    let mut node = Node::start("10.0.0.0/8").await;

    for _ in 0..2 {
        let tcp = node.connect_https().await;
        let stream = handshake(&node.client(&TLS13, "h2"), HOST, tcp)
            .await
            .unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));

        node.replace_certificate();
    }
}

#[tokio::test]
async fn unknown_or_missing_server_name_gets_an_alert() {
    let node = Node::start("10.0.0.0/8").await;
    let client = node.client(&TLS13, "http/1.1");

    // A client sends no server name for an IP address.
    for name in ["other.test", "127.0.0.1"] {
        let tcp = node.connect_https().await;
        let error = handshake(&client, name, tcp).await.unwrap_err();

        let expected = rustls::Error::AlertReceived(AlertDescription::UnrecognisedName);
        let cause = error.get_ref().unwrap().downcast_ref::<rustls::Error>();
        assert_eq!(cause, Some(&expected));
    }
}

#[tokio::test]
async fn truncated_response_ends_without_close_notify() {
    let node = Node::start("10.0.0.0/8").await;
    let client = node.client(&TLS13, "http/1.1");
    let tcp = node.connect_https().await;
    let mut stream = handshake(&client, HOST, tcp).await.unwrap();

    let request = REQUEST.replace("GET /", "GET /broken");
    assert!(exchange(&mut stream, &request).await.is_err());
}

#[tokio::test]
async fn proxy_header_counts_only_from_a_trusted_proxy() {
    let mut node = Node::start("127.0.0.0/8").await;
    node.enable_proxy_protocol().await;
    let client = node.client(&TLS13, "http/1.1");

    let mut tcp = node.connect_https().await;
    tcp.write_all(PROXY_HEADER).await.unwrap();
    let mut stream = handshake(&client, HOST, tcp).await.unwrap();
    assert_client_is(&exchange(&mut stream, REQUEST).await.unwrap(), "192.0.2.7");

    let mut node = Node::start("10.0.0.0/8").await;
    node.enable_proxy_protocol().await;
    let client = node.client(&TLS13, "http/1.1");
    let mut tcp = node.connect_https().await;
    tcp.write_all(PROXY_HEADER).await.unwrap();
    assert!(handshake(&client, HOST, tcp).await.is_err());

    // Other addresses need no header.
    let mut plain = connect(node.routes.edge.http_port).await;
    assert_client_is(&exchange(&mut plain, REQUEST).await.unwrap(), "127.0.0.1");
}

#[tokio::test]
async fn trusted_proxy_without_header_is_reset_once_proxy_protocol_is_on() {
    let mut node = Node::start("127.0.0.0/8").await;
    let port = node.routes.edge.http_port;

    let response = exchange(&mut connect(port).await, REQUEST).await.unwrap();
    assert!(response.contains("203.0.113.66"), "{response}");

    node.enable_proxy_protocol().await;
    let result = exchange(&mut connect(port).await, REQUEST).await;
    assert_eq!(result.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}

/// Passes each line of the log to a test.
struct LogWriter(mpsc::UnboundedSender<String>);

impl io::Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let _ = self.0.send(String::from_utf8_lossy(line).into_owned());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn unexpected_proxy_header_is_in_the_access_log() {
    // The access log has its own thread, so the subscriber must be global.
    let (sender, mut lines) = mpsc::unbounded_channel();
    let writer = move || LogWriter(sender.clone());
    tracing_subscriber::fmt().with_writer(writer).init();

    let mut node = Node::start("127.0.0.0/8").await;
    Arc::make_mut(&mut node.routes.edge).access_log = true;
    node.mesh.activate(2, Arc::new(node.routes.clone())).await;

    for port in [node.routes.edge.http_port, node.routes.edge.https_port] {
        let mut stream = connect(port).await;
        stream.write_all(PROXY_HEADER).await.unwrap();

        let mut line = String::new();
        while !line.contains("refused a connection") {
            line = within("a line in the log", lines.recv()).await.unwrap();
        }
        assert!(line.contains("127.0.0.1"), "{line}");
    }
}

fn relayed_addresses() -> ClientAddresses {
    ClientAddresses {
        from: "10.0.0.7:5000".parse().unwrap(),
        to: "10.0.0.1:443".parse().unwrap(),
    }
}

/// Opens a worker's stream to `node`, and waits until `message` is accepted.
async fn request_as_worker(node: &Node, message: RelayRequest) -> RawStream {
    let (to_full_node, from_worker) = socket_pair().await;
    let relays = node.mesh.plane.relays();
    relays.accept(NodeId::from_u128(1), RawStream::tcp(from_worker));

    let mut server = RawStream::tcp(to_full_node);
    relay::request(&mut server, message).await.unwrap();
    server
}

/// Returns the connection of a client that reaches `node` through a worker.
async fn connect_through_worker(node: &Node) -> TlsStream<TcpStream> {
    let server = request_as_worker(node, RelayRequest::Https(relayed_addresses())).await;

    let (to_worker, from_client) = socket_pair().await;
    tokio::spawn(async move {
        let hello = Hello::read(RawStream::tcp(from_client)).await.unwrap();
        let stop = CancellationToken::new();
        relay::copy(hello.into_raw(), server, &new_usage(), &stop).await;
    });

    let client = node.client(&TLS13, "http/1.1");
    handshake(&client, HOST, to_worker).await.unwrap()
}

#[tokio::test]
async fn relayed_client_keeps_its_address_and_is_no_trusted_proxy() {
    let node = Node::start("10.0.0.0/8").await;
    let mut stream = connect_through_worker(&node).await;
    assert_client_is(&exchange(&mut stream, REQUEST).await.unwrap(), "10.0.0.7");
}

#[tokio::test]
async fn relayed_keep_alive_connection_ends_cleanly_when_worker_requests_it() {
    let node = Node::start("10.0.0.0/8").await;
    let mut stream = connect_through_worker(&node).await;

    let request = REQUEST.replace("connection: close", "connection: keep-alive");
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    within("the response", stream.read_u8()).await.unwrap();

    let _close = request_as_worker(&node, RelayRequest::Close(relayed_addresses())).await;
    assert_client_is(&exchange(&mut stream, "").await.unwrap(), "10.0.0.7");
}

#[tokio::test]
async fn edge_that_has_only_websockets_resets_one_to_make_room() {
    let node = Node::start("10.0.0.0/8").await;
    let request = format!("GET / HTTP/1.1\r\nhost: {HOST}\r\n{UPGRADE}\r\n");

    let mut clients = Vec::new();
    for _ in 0..3 {
        let mut client = connect(node.routes.edge.http_port).await;
        client.write_all(request.as_bytes()).await.unwrap();

        let head = within("the response", read_head(&mut client)).await;
        assert!(head.starts_with("HTTP/1.1 101"), "{head}");
        clients.push(client);
    }

    node.mesh.plane.edge().make_room(Shortage::Connections);

    let error = within("the reset", clients[1].read_u8()).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
}

fn new_usage() -> Arc<http::ConnectionUsage> {
    http::ConnectionUsage::new(http::PortBudget::new(Arc::default()))
}

#[tokio::test]
async fn many_small_tls_records_leave_no_charge() {
    const RECORDS: usize = 5_000;

    let node = Node::start("10.0.0.0/8").await;
    let tls = &node.mesh.plane.edge().tls;
    let site = tls.site(HOST).unwrap();
    let connector = node.client(&TLS13, "http/1.1");

    let (to_edge, from_client) = socket_pair().await;
    let usage = new_usage();
    let mut raw = RawStream::tcp(from_client);
    raw.start_tls(usage.clone());

    let send = async {
        let mut stream = handshake(&connector, HOST, to_edge).await.unwrap();
        for _ in 0..RECORDS {
            stream.write_all(b"x").await.unwrap();
        }
        stream.flush().await.unwrap();
        stream
    };
    let receive = async {
        let hello = Hello::read(raw).await.unwrap();
        let mut stream = tls.accept(hello, &site).await.unwrap();
        stream.read_exact(&mut [0; RECORDS]).await.unwrap();
        stream
    };
    let _streams = within("the records", async { tokio::join!(send, receive) }).await;

    let summary = usage.summary(tokio::time::Instant::now());
    assert_eq!(summary.charged_bytes, 0);
}

#[tokio::test]
async fn relayed_client_that_does_not_read_is_charged_for_its_window() {
    let node = Node::start("10.0.0.0/8").await;
    let (_client, from_client) = socket_pair().await;
    let (to_full_node, mut full_node) = socket_pair().await;
    tokio::spawn(async move { while full_node.write_all(&[0; 4096]).await.is_ok() {} });

    let usage = new_usage();
    let stop = CancellationToken::new();
    let from_client = RawStream::tcp(from_client);
    let to_full_node = RawStream::tcp(to_full_node);
    let charged = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(10));
        while usage.summary(ticks.tick().await).charged_bytes < 1_000_000 {}
    };

    tokio::select! {
        () = within("the charge", charged) => {}
        () = relay::copy(from_client, to_full_node, &usage, &stop) => panic!("the copy has ended"),
        () = usage.watch(node.mesh.plane.routing(), (Protocol::Tcp, 443)) => panic!("evicted"),
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn last_bytes_of_relayed_client_arrive_although_the_download_fails() {
    // The relay polls its two directions in a random order.
    for _ in 0..16 {
        let (mut client, from_client) = socket_pair().await;
        let (to_full_node, mut full_node) = socket_pair().await;
        full_node.write_all(b"response").await.unwrap();
        client.write_all(b"last").await.unwrap();
        crate::copy::reset_on_close(&client);
        drop(client);
        from_client.readable().await.unwrap();
        to_full_node.readable().await.unwrap();

        let usage = new_usage();
        let stop = CancellationToken::new();
        let from_client = RawStream::tcp(from_client);
        let to_full_node = RawStream::tcp(to_full_node);
        let copy = relay::copy(from_client, to_full_node, &usage, &stop);
        within("the copy", copy).await;

        let mut received = Vec::new();
        let result = within("the reset", full_node.read_to_end(&mut received)).await;
        assert_eq!(received, b"last");
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }
}

#[tokio::test]
async fn idle_relayed_connection_ends_at_once_when_worker_stops() {
    let (_client, from_client) = socket_pair().await;
    let (to_full_node, _full_node) = socket_pair().await;
    tokio::time::pause();

    let usage = new_usage();
    let stop = CancellationToken::new();
    let from_client = RawStream::tcp(from_client);
    let to_full_node = RawStream::tcp(to_full_node);
    let mut copy = Box::pin(relay::copy(from_client, to_full_node, &usage, &stop));
    assert!(timeout(Duration::from_secs(600), &mut copy).await.is_err());

    stop.cancel();
    assert!(copy.now_or_never().is_some());
}

#[tokio::test]
async fn shutdown_ends_silent_handshake() {
    let node = Node::start("10.0.0.0/8").await;
    let silent = node.connect_https().await;

    // The edge accepts connections in order, so it has the silent one after this.
    let client = node.client(&TLS13, "http/1.1");
    let tcp = node.connect_https().await;
    drop(handshake(&client, HOST, tcp).await.unwrap());

    // The shutdown returns after its timeout even if a connection is still open.
    within("the shutdown", node.mesh.plane.close()).await;
    let error = silent.into_std().unwrap().peek(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
}

/// Records the nodes to which streams are opened, and reaches none.
#[derive(Default)]
struct UnreachableNodes(Mutex<BTreeSet<NodeId>>);

impl TunnelOpener for UnreachableNodes {
    fn open(&self, to: NodeId, _: SocketAddr) -> TunnelFuture {
        self.0.lock().insert(to);
        Box::pin(async { Err(io::ErrorKind::HostUnreachable.into()) })
    }
}

#[tokio::test]
async fn relay_tries_three_different_nodes() {
    let addr = SocketAddr::new(LOCALHOST, 1);
    let relays: BTreeMap<_, _> = (1..=5).map(|n| (NodeId::from_u128(n), addr)).collect();
    let client = ClientAddresses {
        from: addr,
        to: addr,
    };

    let nodes = UnreachableNodes::default();
    assert!(relay::connect(&nodes, &relays, client).await.is_none());
    assert_eq!(nodes.0.lock().len(), 3);
}

#[tokio::test]
async fn taken_edge_port_is_reported_until_the_edge_leaves_it() {
    let mut node = Node::start("10.0.0.0/8").await;
    let other_program = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let taken = other_program.local_addr().unwrap().port();

    let mut routes = node.routes.clone();
    Arc::make_mut(&mut routes.edge).http_port = taken;
    node.mesh.plane.apply(2, Arc::new(routes));

    let reason = format!("{taken}/tcp is in use by another program");
    let blocked = MeshEvent::EdgePortsBlocked([(taken, reason)].into());
    assert_eq!(node.mesh.event().await, blocked);
    assert_eq!(node.mesh.event().await, MeshEvent::Applied { version: 2 });

    node.mesh.plane.apply(3, Arc::default());
    let cleared = MeshEvent::EdgePortsBlocked(BTreeMap::new());
    assert_eq!(node.mesh.event().await, cleared);
}

#[tokio::test]
async fn port_changes_between_edge_and_published() {
    let mut node = Node::start("10.0.0.0/8").await;
    let port = node.routes.edge.http_port;

    let published = table(port, &[replica("a").await]);
    node.mesh.activate(2, published).await;
    assert_eq!(round_trip(port, "hello").await, "a:hello");

    node.mesh.activate(3, Arc::new(node.routes.clone())).await;
    let response = exchange(&mut connect(port).await, REQUEST).await.unwrap();
    assert_client_is(&response, "127.0.0.1");
}
