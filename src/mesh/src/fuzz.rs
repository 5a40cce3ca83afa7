//! Fuzz entry points for the mesh's parsers. Each asserts a property that must hold for any input.

use super::routing::Shared;
use super::tunnel::{self, Kind};
use super::{udp_framing, proxy_protocol};
use peer_model::ids::TaskId;
use peer_model::spec::{Protocol, ProxyProtocol};
use peer_routing::RouteTable;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};
use tokio_util::sync::CancellationToken;

/// Id of the only task that [`tunnel`] publishes.
pub const TASK: u128 = 0x7065_6572;
/// The target port on which [`TASK`] is published, for both TCP and UDP.
pub const TARGET: u16 = 80;

/// Sends `bytes` as a tunnel from a malicious member. Asserts that the tunnel connects only if its
/// header names the published target.
pub async fn tunnel(bytes: &[u8]) {
    let Some((&first, rest)) = bytes.split_first() else { return };
    let Some(kind) = Kind::of(first) else { return };
    let any = (Ipv4Addr::LOCALHOST, 0);
    let (tcp, udp) = (
        TcpListener::bind(any).await.expect("failed to bind a loopback port"),
        UdpSocket::bind(any).await.expect("failed to bind a loopback port"),
    );
    let (task, at) =
        (TaskId::from_u128(TASK), |at: std::io::Result<SocketAddr>| at.expect("a bound socket has an address"));
    let local = BTreeMap::from([
        ((task, (Protocol::Tcp, TARGET)), at(tcp.local_addr())),
        ((task, (Protocol::Udp, TARGET)), at(udp.local_addr())),
    ]);
    let shared = Shared::new();
    drop(shared.swap(std::sync::Arc::new(RouteTable { local, ..RouteTable::default() })));
    let (mut peer, ours) = tokio::io::duplex(1 << 17);
    let (recv, send) = tokio::io::split(ours);
    let talk = async {
        // The server may reject the tunnel before all bytes are written.
        let _ = peer.write_all(rest).await;
        let _ = peer.shutdown().await;
        peer.read_u8().await.ok()
    };
    let echo = async {
        if let Ok((mut replica, _)) = tcp.accept().await {
            let _ = replica.read_to_end(&mut Vec::new()).await;
        }
        std::future::pending::<()>().await;
    };
    let serving = async { drop(tunnel::serve(shared, CancellationToken::new(), kind, send, recv).await) };
    let answer = tokio::select! {
        (answer, ()) = async { tokio::join!(talk, serving) } => answer,
        () = echo => None,
    };
    let honest = tunnel::encode(kind, task, TARGET);
    assert_eq!(answer == Some(0), bytes.starts_with(&honest), "connected: {answer:?}");
}

/// Asserts that decoding framed datagrams and encoding them again reproduces the input.
pub async fn framing(bytes: &[u8]) {
    let (mut from, mut datagram, mut again) = (bytes, Vec::new(), Vec::new());
    while let Ok(true) = udp_framing::read(&mut from, &mut datagram).await {
        udp_framing::write(&mut again, &datagram).await.expect("writing to a Vec cannot fail");
    }
    assert!(bytes.starts_with(&again));
}

/// Asserts that a decoded PROXY protocol header yields the same addresses after it is encoded and
/// decoded again.
pub fn proxy_header(bytes: &[u8]) {
    let Some((from, to, length)) = proxy_protocol::decode(bytes) else { return };
    assert!(length <= bytes.len());
    for version in [ProxyProtocol::V1, ProxyProtocol::V2] {
        let header = proxy_protocol::encode(version, from, to);
        let (same_from, same_to, length) = proxy_protocol::decode(&header).expect("an encoded header must decode");
        let plain = |at: SocketAddr| (at.ip().to_canonical(), at.port());
        assert_eq!((plain(same_from), plain(same_to), length), (plain(from), plain(to), header.len()));
    }
}
