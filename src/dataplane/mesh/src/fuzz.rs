//! Fuzz entry points for the mesh's parsers. Each asserts a property that must hold for any input.

mod edge_requests;

use super::https::proxy_header::{self as edge_header, ClientAddresses, Parsed, ProxyHeader};
use super::https::relay;
use super::routing::RoutingState;
use super::tcp::canonical;
use super::tunnel::{self, TunnelKind};
use super::tunnel_stream::TunnelStream;
use super::{proxy_protocol, udp_framing};
pub use edge_requests::{edge, forwarded};
use peer_model::ids::TaskId;
use peer_model::spec::{Protocol, ProxyProtocol};
use peer_routing::RouteTable;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};
use tokio_util::sync::CancellationToken;

/// Id of the only task that [`tunnel()`] publishes.
pub const TASK: u128 = 0x7065_6572;
/// The target port on which [`TASK`] is published, for both TCP and UDP.
pub const TARGET: u16 = 80;

/// Sends `bytes` as a tunnel from a malicious member. Asserts that the tunnel connects only if its
/// header names the published target.
pub async fn tunnel(bytes: &[u8]) {
    let Some((&first, rest)) = bytes.split_first() else {
        return;
    };
    let Some(kind) = TunnelKind::from_byte(first) else {
        return;
    };

    // The replica listens on loopback ports, and the route table publishes it.
    let bind_addr = (Ipv4Addr::LOCALHOST, 0);
    let tcp = TcpListener::bind(bind_addr)
        .await
        .expect("failed to bind a loopback port");
    let udp = UdpSocket::bind(bind_addr)
        .await
        .expect("failed to bind a loopback port");
    let tcp_addr = tcp.local_addr().expect("a bound socket has an address");
    let udp_addr = udp.local_addr().expect("a bound socket has an address");

    let task = TaskId::from_u128(TASK);
    let local_targets = BTreeMap::from([
        ((task, (Protocol::Tcp, TARGET)), tcp_addr),
        ((task, (Protocol::Udp, TARGET)), udp_addr),
    ]);
    let routing = RoutingState::new();
    drop(routing.replace_table(Arc::new(RouteTable {
        local_targets: local_targets.into(),
        ..RouteTable::default()
    })));

    let (mut peer, server_side) = tokio::io::duplex(1 << 17);
    let client = async {
        // The server may reject the tunnel before all bytes are written.
        let _ = peer.write_all(rest).await;
        let _ = peer.shutdown().await;
        peer.read_u8().await.ok()
    };
    let replica_task = async {
        if let Ok((mut replica, _)) = tcp.accept().await {
            let _ = replica.read_to_end(&mut Vec::new()).await;
        }
        std::future::pending::<()>().await;
    };
    let server = tunnel::serve(routing, CancellationToken::new(), kind, server_side);
    let status = tokio::select! {
        (status, ()) = async { tokio::join!(client, server) } => status,
        () = replica_task => None,
    };

    let valid_header = tunnel::encode_header(kind, task, TARGET);
    assert_eq!(
        status == Some(0),
        bytes.starts_with(&valid_header),
        "connected: {status:?}"
    );
}

/// Asserts that a tunnel's stream returns the data of its chunks, and that it ends without an error
/// only at an empty chunk.
pub async fn chunks(bytes: &[u8]) {
    let mut expected = Vec::new();
    let mut has_end = false;
    let mut rest = bytes;
    while !has_end && let Some((header, tail)) = rest.split_first_chunk::<2>() {
        let length = usize::from(u16::from_be_bytes(*header));
        let (data, next) = tail.split_at(length.min(tail.len()));
        expected.extend_from_slice(data);
        has_end = length == 0;
        rest = next;
    }

    let mut received = Vec::new();
    let result = TunnelStream::new(bytes).read_to_end(&mut received).await;
    assert_eq!(received, expected);
    assert_eq!(result.is_ok(), has_end);
}

/// Asserts that decoding framed datagrams and encoding them again reproduces the input.
pub async fn framing(bytes: &[u8]) {
    let mut reader = bytes;
    let mut datagram = Vec::new();
    let mut encoded = Vec::new();
    while let Ok(true) = udp_framing::read_frame(&mut reader, &mut datagram).await {
        udp_framing::write_frame(&mut encoded, &datagram)
            .await
            .expect("writing to a Vec cannot fail");
    }

    assert!(bytes.starts_with(&encoded));
}

/// Asserts that the edge finds the same PROXY protocol header however the bytes are split, and the
/// same addresses as the reference decoder. Asserts that both decode what the mesh encodes.
pub fn proxy_header(bytes: &[u8]) {
    let Parsed::Complete(header) = edge_header::parse(bytes) else {
        return;
    };

    for cut in 0..header.length {
        assert_eq!(edge_header::parse(&bytes[..cut]), Parsed::Incomplete);
    }
    if let Some(reference) = reference_header(bytes) {
        assert_eq!(header, reference);
    }

    let client = header.client;
    let without_payload = edge_header::parse(&bytes[..header.length]);
    assert_eq!(without_payload, Parsed::Complete(header));

    let Some(ClientAddresses { from, to }) = client else {
        return;
    };
    for version in [ProxyProtocol::V1, ProxyProtocol::V2] {
        let encoded = proxy_protocol::encode(version, from, to);
        let length = encoded.len();
        let expected = ProxyHeader { length, client };

        assert_eq!(reference_header(&encoded).as_ref(), Some(&expected));
        assert_eq!(edge_header::parse(&encoded), Parsed::Complete(expected));
    }
}

/// Decodes a header that names a client, without the edge's parser.
fn reference_header(bytes: &[u8]) -> Option<ProxyHeader> {
    let (from, to, length) = proxy_protocol::decode(bytes)?;
    let client = Some(ClientAddresses {
        from: canonical(from),
        to: canonical(to),
    });

    Some(ProxyHeader { length, client })
}

/// Sends `bytes` as the stream of a malicious worker. Asserts that the full node responds only to a
/// valid request, leaves the client's bytes unread, and reads the addresses that a worker writes.
pub async fn relay(bytes: &[u8]) {
    let mut stream = tokio::io::join(bytes, Vec::<u8>::new());
    let accepted = relay::accept(&mut stream).await;
    let (unread, response) = stream.into_inner();

    let Ok(message) = accepted else {
        assert!(response.is_empty());
        return;
    };
    let (length, rest) = bytes
        .split_first_chunk::<4>()
        .expect("a frame has a length");
    assert_eq!(unread, &rest[u32::from_be_bytes(*length) as usize..]);

    let mut worker = tokio::io::join(response.as_slice(), Vec::<u8>::new());
    let requested = relay::request(&mut worker, message).await;
    requested.expect("the response is valid");

    let (_, request) = worker.into_inner();
    let mut full_node = tokio::io::join(request.as_slice(), tokio::io::sink());
    assert_eq!(relay::accept(&mut full_node).await.ok(), Some(message));
}
