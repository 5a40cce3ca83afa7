//! The mesh's readers of others' bytes, for fuzz targets, with what must hold whatever they read.

use super::table::Shared;
use super::tunnel::{self, Kind};
use super::{datagrams, proxy_header};
use peer_model::ids::TaskId;
use peer_model::spec::{Protocol, ProxyProtocol};
use peer_routing::RouteTable;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};
use tokio_util::sync::CancellationToken;

/// The one task that is published in [`tunnel`], on this target, over TCP and UDP.
pub const TASK: u128 = 0x7065_6572;
pub const TARGET: u16 = 80;

/// A hostile member opens a tunnel with these bytes: whatever they are, it ends at the published target or nowhere.
pub async fn tunnel(bytes: &[u8]) {
    let Some((&first, rest)) = bytes.split_first() else { return };
    let Some(kind) = Kind::of(first) else { return };
    let any = (Ipv4Addr::LOCALHOST, 0);
    let (tcp, udp) = (TcpListener::bind(any).await.expect("a port"), UdpSocket::bind(any).await.expect("a port"));
    let (task, at) = (TaskId::from_u128(TASK), |at: std::io::Result<SocketAddr>| at.expect("its own address"));
    let local = BTreeMap::from([
        ((task, (Protocol::Tcp, TARGET)), at(tcp.local_addr())),
        ((task, (Protocol::Udp, TARGET)), at(udp.local_addr())),
    ]);
    let shared = Shared::new();
    drop(shared.swap(std::sync::Arc::new(RouteTable { local, ..RouteTable::default() })));
    let (mut peer, ours) = tokio::io::duplex(1 << 17);
    let (recv, send) = tokio::io::split(ours);
    let talk = async {
        // It may have been turned away before it has said all.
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

/// Datagrams out of a tunnel: what is read is written the same again.
pub async fn framing(bytes: &[u8]) {
    let (mut from, mut datagram, mut again) = (bytes, Vec::new(), Vec::new());
    while let Ok(true) = datagrams::read(&mut from, &mut datagram).await {
        datagrams::write(&mut again, &datagram).await.expect("memory takes it");
    }
    assert!(bytes.starts_with(&again));
}

/// What is read as a header of the PROXY protocol says the same when it is written anew.
pub fn proxy_header(bytes: &[u8]) {
    let Some((from, to, length)) = proxy_header::decode(bytes) else { return };
    assert!(length <= bytes.len());
    for version in [ProxyProtocol::V1, ProxyProtocol::V2] {
        let header = proxy_header::encode(version, from, to);
        let (same_from, same_to, length) = proxy_header::decode(&header).expect("what we wrote ourselves");
        let plain = |at: SocketAddr| (at.ip().to_canonical(), at.port());
        assert_eq!((plain(same_from), plain(same_to), length), (plain(from), plain(to), header.len()));
    }
}
