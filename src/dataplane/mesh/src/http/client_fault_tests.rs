//! Tests that a client's faults affect neither the record of a replica nor other clients.

use super::tests::{Client, http_table, server, table_with_protocol};
use crate::DataPlane;
use crate::tests::{LOCALHOST, Mesh, free_port, with_split, within};
use bytes::Bytes;
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use peer_model::spec::{AppProtocol, Protocol};
use peer_routing::{Frontend, RouteTable};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

const PARTIAL_UPLOAD: &str = "POST / HTTP/1.1\r\nhost: shop\r\ncontent-length: 100\r\n\r\npart";

async fn send(port: u16, request: &str) -> TcpStream {
    let mut client = TcpStream::connect((LOCALHOST, port)).await.unwrap();
    client.write_all(request.as_bytes()).await.unwrap();
    client
}

async fn read_status(client: &mut TcpStream) -> String {
    let mut start = [0; "HTTP/1.1 200".len()];
    let read = client.read_exact(&mut start);
    within("a response", read).await.unwrap();

    String::from_utf8_lossy(&start["HTTP/1.1 ".len()..]).into_owned()
}

fn replica_failures(mesh: &Mesh) -> u64 {
    mesh.plane.view().ports[0].replicas[0].failures
}

#[tokio::test]
async fn aborted_upload_is_no_failure_of_the_replica() {
    for protocol in [AppProtocol::Http, AppProtocol::H2c] {
        let replica = server("a").await;
        let port = free_port();
        let mut mesh = Mesh::start();
        let table = table_with_protocol(protocol, port, &[replica.port]);
        mesh.activate(1, with_split(table, 1, 100)).await;

        let mut client = send(port, PARTIAL_UPLOAD).await;
        client.shutdown().await.unwrap();
        assert_eq!(read_status(&mut client).await, "400", "{protocol:?}");
        assert_eq!(replica_failures(&mesh), 0, "{protocol:?}");

        // Only this request is counted.
        Client::connect(port).await.get("/").await;
        let counts = mesh.traffic(1).await[0];
        let counted = [counts.requests, counts.errors, counts.unfinished];
        assert_eq!(counted, [1, 0, 0], "{protocol:?}");
    }
}

#[tokio::test]
async fn replica_that_drops_a_stalled_upload_has_not_failed() {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let target = listener.local_addr().unwrap().port();
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.activate(1, http_table(port, &[target])).await;

    let mut client = send(port, PARTIAL_UPLOAD).await;
    let (mut replica, _) = within("the proxy", listener.accept()).await.unwrap();
    let mut received = Vec::new();
    while !received.ends_with(b"part") {
        received.push(within("the upload", replica.read_u8()).await.unwrap());
    }
    drop(replica);

    assert_eq!(read_status(&mut client).await, "502");
    assert_eq!(replica_failures(&mesh), 0);
}

#[tokio::test]
async fn replica_that_stops_after_the_clients_fin_has_no_error() {
    const PARTIAL_RESPONSE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\npart";

    for response in ["", PARTIAL_RESPONSE] {
        let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
        let target = listener.local_addr().unwrap().port();
        let port = free_port();
        let mut mesh = Mesh::start();
        let table = http_table(port, &[target]);
        mesh.activate(1, with_split(table, 1, 100)).await;

        let mut client = send(port, "GET / HTTP/1.1\r\nhost: shop\r\n\r\n").await;
        let (mut replica, _) = within("the proxy", listener.accept()).await.unwrap();
        client.shutdown().await.unwrap();

        let mut request = Vec::new();
        let read = replica.read_to_end(&mut request);
        within("the FIN", read).await.unwrap();
        replica.write_all(response.as_bytes()).await.unwrap();
        drop(replica);

        let counts = mesh.traffic(1).await[0];
        assert_eq!((counts.errors, counts.unfinished), (0, 1), "{response:?}");
        assert_eq!(mesh.plane.view().ports[0].totals.failures, 0);
    }
}

/// A request that has reached an h2c replica.
struct Arrival {
    /// Identifies the connection from the proxy.
    connection: SocketAddr,
    /// Makes the replica respond. It is closed if the stream is reset.
    respond: oneshot::Sender<()>,
}

async fn serve_h2c(listener: TcpListener, arrivals: mpsc::UnboundedSender<Arrival>) {
    while let Ok((stream, connection)) = listener.accept().await {
        let arrivals = arrivals.clone();
        let service = service_fn(move |_: Request<Incoming>| {
            let (respond, may_respond) = oneshot::channel();
            let _ = arrivals.send(Arrival {
                connection,
                respond,
            });

            async move {
                let permission = may_respond.await;
                permission.map(|()| Response::new(Empty::<Bytes>::new()))
            }
        });

        let server = Builder::new(TokioExecutor::new());
        tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
    }
}

async fn connect_h2c(port: u16) -> SendRequest<Empty<Bytes>> {
    let stream = TokioIo::new(send(port, "").await);
    let (sender, connection) = handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    sender
}

/// Both ends of a request that waits for its response.
struct Call {
    client: JoinHandle<StatusCode>,
    replica: Arrival,
}

impl Call {
    async fn start(
        sender: &SendRequest<Empty<Bytes>>,
        arrivals: &mut mpsc::UnboundedReceiver<Arrival>,
    ) -> Self {
        let mut sender = sender.clone();
        let request = Request::get("http://shop/").body(Empty::new()).unwrap();
        let client = tokio::spawn(async move {
            let response = sender.send_request(request).await;
            response.unwrap().status()
        });

        let replica = within("the request", arrivals.recv()).await.unwrap();
        Self { client, replica }
    }

    async fn cancel(mut self) {
        self.client.abort();
        within("the reset", self.replica.respond.closed()).await;
    }

    async fn finish(self) {
        self.replica.respond.send(()).unwrap();
        let status = within("the response", self.client).await.unwrap();
        assert_eq!(status, StatusCode::OK);
    }
}

#[tokio::test]
async fn h2c_connection_passes_to_another_client_only_when_idle_and_never_reset() {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let target = listener.local_addr().unwrap().port();
    let (sender, mut arrivals) = mpsc::unbounded_channel();
    tokio::spawn(serve_h2c(listener, sender));

    let port = free_port();
    let mut mesh = Mesh::start();
    let table = table_with_protocol(AppProtocol::H2c, port, &[target]);
    mesh.activate(1, table).await;
    let honest = connect_h2c(port).await;
    let hostile = connect_h2c(port).await;

    // Only the requests of one client share a connection.
    let first = Call::start(&honest, &mut arrivals).await;
    let second = Call::start(&honest, &mut arrivals).await;
    let cancelled = Call::start(&hostile, &mut arrivals).await;
    let clean_connection = first.replica.connection;
    assert_eq!(second.replica.connection, clean_connection);
    assert_ne!(cancelled.replica.connection, clean_connection);

    // The pool prefers the connection that was used last, unless it has had a reset.
    first.finish().await;
    second.finish().await;
    cancelled.cancel().await;

    let next = Call::start(&connect_h2c(port).await, &mut arrivals).await;
    assert_eq!(next.replica.connection, clean_connection);
}

#[tokio::test]
async fn busy_h2c_connection_gets_no_request_once_keep_alive_is_off() {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let target = listener.local_addr().unwrap().port();
    let (sender, mut arrivals) = mpsc::unbounded_channel();
    tokio::spawn(serve_h2c(listener, sender));

    let port = free_port();
    let mut mesh = Mesh::start();
    let table = table_with_protocol(AppProtocol::H2c, port, &[target]);
    mesh.activate(1, table.clone()).await;
    let client = connect_h2c(port).await;
    let first = Call::start(&client, &mut arrivals).await;

    let frontend = Frontend::Port((Protocol::Tcp, port));
    let mut restarting = RouteTable::clone(&table);
    restarting.no_keep_alive.insert(frontend);
    mesh.activate(2, Arc::new(restarting)).await;

    let second = Call::start(&client, &mut arrivals).await;
    assert_ne!(second.replica.connection, first.replica.connection);
    first.finish().await;
    second.finish().await;
}
