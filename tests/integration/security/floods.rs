//! Connection flood tests. With 10,000 silent connections, an agent's resource use must stay
//! bounded and legitimate clients must still be served.

use crate::support::agent::start;
use crate::support::agent_process::AgentProcess;
use crate::support::cli::CliCommand;
use crate::support::net::{self, RogueClient, closed, founder, loopback, member_of};
use crate::support::{TIMEOUT, free_tcp_addr, http, wait_until};
use peer_identity::Token;
use peer_model::ids::NodeId;
use quinn::ConnectionError;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

const FLOOD_SIZE: usize = 10_000;
/// Limits concurrent handshakes, because the test process must also keep state for each one.
const BATCH_SIZE: usize = 500;
/// More than a few hundred half-open connections use in a debug build, and far less than 10,000
/// would use.
const MAX_GROWTH_KIB: u64 = 96 * 1024;

/// Raises this process's file descriptor limit to the maximum. Returns how many connections the
/// flood can use.
fn max_flood_size() -> usize {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    );

    let descriptor_limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let flood_size = FLOOD_SIZE.min(
        usize::try_from(descriptor_limit)
            .unwrap_or(FLOOD_SIZE)
            .saturating_sub(1_000),
    );
    if flood_size < FLOOD_SIZE {
        println!(
            "the descriptor limit is {descriptor_limit}: \
             using {flood_size} connections instead of {FLOOD_SIZE}"
        );
    }
    flood_size
}

/// Starts a UDP proxy that leaves every QUIC handshake with `server` half-open.
///
/// For each connection, the proxy forwards the client's first packet, the server's Retry packet and
/// the client's reply to it. It drops all other packets. Returns the proxy's address and a counter
/// of Retry packets.
async fn start_stalling_proxy(server: SocketAddr) -> (SocketAddr, Arc<AtomicUsize>) {
    const PACKETS_PER_CONNECTION: u32 = 2;
    let downstream = UdpSocket::bind(loopback()).await.unwrap();
    let upstream = UdpSocket::bind(loopback()).await.unwrap();
    let addr = downstream.local_addr().unwrap();
    let retries = Arc::new(AtomicUsize::new(0));
    let count = retries.clone();

    tokio::spawn(async move {
        let mut client = None;
        let mut packet_counts: BTreeMap<Vec<u8>, u32> = BTreeMap::new();
        let mut client_buf = vec![0; 65_536];
        let mut server_buf = vec![0; 65_536];
        loop {
            tokio::select! {
                Ok((len, from)) = downstream.recv_from(&mut client_buf) => {
                    client = Some(from);
                    let Some(id) = source_id(&client_buf[..len]) else { continue };
                    let sent = packet_counts.entry(id).or_default();
                    *sent += 1;
                    if *sent <= PACKETS_PER_CONNECTION {
                        let _ = upstream.send_to(&client_buf[..len], server).await;
                    }
                }
                Ok((len, _)) = upstream.recv_from(&mut server_buf) => {
                    // Match long-header packets of type Retry (RFC 9000, section 17.2.5).
                    if let Some(client) = client.filter(|_| server_buf[0] & 0xf0 == 0xf0) {
                        count.fetch_add(1, Ordering::Relaxed);
                        let _ = downstream.send_to(&server_buf[..len], client).await;
                    }
                }
            }
        }
    });
    (addr, retries)
}

/// Returns the source connection id of a long-header packet, which distinguishes the connections of
/// one client.
fn source_id(packet: &[u8]) -> Option<Vec<u8>> {
    let is_long_header = packet.first()? & 0x80 != 0;
    let destination_len = usize::from(*packet.get(5)?);
    let source = packet.get(6 + destination_len..)?;
    let source_len = usize::from(*source.first()?);
    is_long_header.then(|| source.get(1..=source_len).map(<[u8]>::to_vec))?
}

#[tokio::test(flavor = "multi_thread")]
async fn half_open_connection_flood_does_not_block_members_or_joins() {
    let dir = tempfile::tempdir().unwrap();
    let first = AgentProcess::start(dir.path(), 1, "--dashboard none").await;
    let join_addr = first.join_addr().await;
    let token = first.join_token().await;

    let spawn_member = async |number: usize| {
        let mut command = AgentProcess::command(
            dir.path(),
            number,
            &format!("--dashboard none --join {join_addr}"),
        );
        AgentProcess::spawn(command.env("PEER_TOKEN", &token), dir.path(), number).await
    };
    let second = spawn_member(2).await;
    first.wait_for_ready_nodes(2).await;
    let before = first.resident_kib();
    let mut halfway_kib = 0;
    let mut peak_kib = 0;

    let (proxy_addr, retries) = start_stalling_proxy(join_addr.parse().unwrap()).await;
    let rogue = RogueClient::new(None, b"peer-join/1");

    let start_handshake = || {
        let rogue = rogue.clone();
        tokio::spawn(async move {
            let result = timeout(
                Duration::from_secs(1),
                rogue.dial(NodeId::from_u128(1), proxy_addr),
            )
            .await;
            assert!(
                result.is_err(),
                "the proxy must not let a handshake finish: {result:?}"
            );
        })
    };

    let mut third = None;
    for round in 0..FLOOD_SIZE / BATCH_SIZE {
        let handshakes: Vec<_> = (0..BATCH_SIZE).map(|_| start_handshake()).collect();
        if round == 5 {
            // During the flood, a node joins from the address that the flood comes from.
            third = Some(spawn_member(3).await);
        }
        for handshake in handshakes {
            handshake.await.unwrap();
        }

        peak_kib = peak_kib.max(first.resident_kib());
        if round == FLOOD_SIZE / BATCH_SIZE / 2 {
            halfway_kib = peak_kib;
        }
        assert!(
            first.get("/peer/status").await["Nodes"]["Ready"].as_u64() >= Some(2),
            "the members must stay connected"
        );
    }

    first.wait_for_ready_nodes(3).await;

    // The number of Retry packets depends on the speed of this machine, so it is only printed.
    // `handshake_flood_triggers_address_validation_and_member_still_connects` checks that they are
    // sent.
    let growth = peak_kib.saturating_sub(before);
    let retries = retries.load(Ordering::Relaxed);
    let second_half_growth = peak_kib - halfway_kib;
    println!(
        "{FLOOD_SIZE} half-open connections, {retries} Retry packets: {before} KiB before, \
         peak growth {growth} KiB, {second_half_growth} KiB of it in the second half"
    );
    assert!(
        growth < MAX_GROWTH_KIB && second_half_growth < MAX_GROWTH_KIB / 4,
        "memory grew by {growth} KiB, {second_half_growth} KiB of it in the second half"
    );
    drop((second, third));
}

#[tokio::test(flavor = "multi_thread")]
async fn handshake_flood_triggers_address_validation_and_member_still_connects() {
    let founder = founder();
    // This server's handshake timeout is longer than the test.
    let server = net::start(&founder);
    let (proxy_addr, retries) = start_stalling_proxy(server.addr).await;
    let rogue = RogueClient::new(None, b"peer-join/1");
    let server_id = server.id();

    for _ in 0..BATCH_SIZE {
        let rogue = rogue.clone();
        tokio::spawn(async move { rogue.dial(server_id, proxy_addr).await });
    }
    wait_until("the server requires address validation", async || {
        retries.load(Ordering::Relaxed) > 0
    })
    .await;

    RogueClient::new(Some(&member_of(&founder)), b"peer/1")
        .connect_as_member(&server)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_join_connections_are_evicted_for_client_with_valid_token() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 1, None).await;
    let rogue = RogueClient::new(None, b"peer-join/1");

    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(rogue.dial(node.id(), node.agent.addr).await.unwrap());
    }
    node.try_join(&node.token().await).await.unwrap();

    // The server closed the oldest connection and sent a reason.
    match closed(&silent[0]).await {
        ConnectionError::ApplicationClosed(close) => {
            assert_eq!(close.reason, b"busy, try again"[..])
        }
        other => panic!("{other:?}"),
    }

    // The rate limit for wrong tokens also applies during a flood.
    let guess = Token::generate(node.agent.identity.cluster()).unwrap().0;
    for _ in 0..5 {
        node.try_join(&guess).await.unwrap_err();
    }
    assert!(
        node.try_join(&node.token().await)
            .await
            .unwrap_err()
            .to_string()
            .contains("too many wrong tokens")
    );
}

/// Requests `/_ping` with a client certificate, as the Docker CLI does.
async fn ping_with_certificate(certs: &Path, addr: SocketAddr) -> u16 {
    crate::support::tls::Credentials::read(certs)
        .send(addr, http::get("/_ping"))
        .await
        .unwrap()
        .status
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connection_flood_does_not_block_api_or_dashboard() {
    let dir = tempfile::tempdir().unwrap();
    let api = free_tcp_addr(1);
    let dashboard = free_tcp_addr(1);
    let agent = AgentProcess::start(
        dir.path(),
        1,
        &format!("--dashboard {dashboard} --api tcp://{api}"),
    )
    .await;

    let certs = dir.path().join("ann");
    agent
        .peer("cert issue --client ann --role admin --out")
        .arg(&certs)
        .run()
        .await
        .expect_success();
    assert_eq!(ping_with_certificate(&certs, api).await, 200);

    let before = agent.resident_kib();
    let flood_size = max_flood_size();
    for addr in [api, dashboard] {
        let mut silent = Vec::new();
        for number in 0..flood_size {
            silent.push(TcpStream::connect(addr).await.unwrap());
            if number % 1_000 == 999 {
                assert_eq!(
                    timeout(TIMEOUT, ping_with_certificate(&certs, api))
                        .await
                        .expect("the request timed out"),
                    200
                );
                assert_eq!(http::get("/metrics").send(dashboard).await.status, 200);
            }
        }

        let open = agent.descriptors();
        let growth = agent.resident_kib().saturating_sub(before);
        println!(
            "{flood_size} silent connections to {addr}: {open} descriptors, \
             memory grew by {growth} KiB"
        );
        assert!(open < 1_000, "{open} descriptors");
        assert!(growth < MAX_GROWTH_KIB, "memory grew by {growth} KiB");
    }
}
