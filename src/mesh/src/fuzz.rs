//! Fuzz entry points for the mesh's parsers. Each asserts a property that must hold for any input.

use super::routing::RoutingState;
use super::tunnel::{self, TunnelKind};
use super::{proxy_protocol, udp_framing};
use peer_model::ids::TaskId;
use peer_model::spec::{Protocol, ProxyProtocol};
use peer_routing::RouteTable;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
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
    drop(routing.replace_table(std::sync::Arc::new(RouteTable {
        local_targets: local_targets.into(),
        ..RouteTable::default()
    })));

    let (mut peer, server_side) = tokio::io::duplex(1 << 17);
    let (recv, send) = tokio::io::split(server_side);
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
    let server =
        async { drop(tunnel::serve(routing, CancellationToken::new(), kind, send, recv).await) };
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

/// Asserts that a decoded PROXY protocol header yields the same addresses after it is encoded and
/// decoded again.
pub fn proxy_header(bytes: &[u8]) {
    let Some((from, to, length)) = proxy_protocol::decode(bytes) else {
        return;
    };
    assert!(length <= bytes.len());

    for version in [ProxyProtocol::V1, ProxyProtocol::V2] {
        let header = proxy_protocol::encode(version, from, to);
        let (decoded_from, decoded_to, length) =
            proxy_protocol::decode(&header).expect("an encoded header must decode");

        let canonical = |addr: SocketAddr| (addr.ip().to_canonical(), addr.port());
        assert_eq!(
            (canonical(decoded_from), canonical(decoded_to), length),
            (canonical(from), canonical(to), header.len())
        );
    }
}
