//! Connection flood tests. With 10,000 silent connections, an agent's resource use must stay
//! bounded and legitimate clients must still be served.

use crate::harness::{Process, command, spawn, start};
use crate::net_support::{self, DEADLINE, Rogue, closed, founder, loopback, member_of, until};
use peer_demo::address;
use peer_identity::{Token, token::generate_secret};
use peer_model::ids::NodeId;
use quinn::ConnectionError;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, sleep, timeout};

const CROWD: usize = 10_000;
/// Limits concurrent handshakes, because the test process must also keep state for each one.
const AT_ONCE: usize = 500;
/// More than a few hundred half-open connections use in a debug build, and far less than 10,000
/// would use.
const MAX_GROWTH_KIB: u64 = 96 * 1024;

/// Raises this process's file descriptor limit to the maximum. Returns how many connections the
/// flood can use.
fn crowd_of_descriptors() -> usize {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let most = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let crowd = CROWD.min(usize::try_from(most).unwrap_or(CROWD).saturating_sub(1_000));
    if crowd < CROWD {
        println!("the descriptor limit is {most}: using {crowd} connections instead of {CROWD}");
    }
    crowd
}

/// Starts a UDP proxy that leaves every QUIC handshake with `server` half-open.
///
/// For each connection, the proxy forwards the client's first packet, the server's Retry packet and
/// the client's reply to it. It drops all other packets. Returns the proxy's address and a counter
/// of Retry packets.
async fn black_hole_before(server: SocketAddr) -> (SocketAddr, Arc<AtomicUsize>) {
    const PER_CONNECTION: u32 = 2;
    let front = UdpSocket::bind(loopback()).await.unwrap();
    let upstream = UdpSocket::bind(loopback()).await.unwrap();
    let (addr, proven) = (front.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
    let count = proven.clone();
    tokio::spawn(async move {
        let mut client = None;
        let mut begun: BTreeMap<Vec<u8>, u32> = BTreeMap::new();
        let (mut there, mut back) = (vec![0; 65_536], vec![0; 65_536]);
        loop {
            tokio::select! {
                Ok((len, from)) = front.recv_from(&mut there) => {
                    client = Some(from);
                    let Some(id) = source_id(&there[..len]) else { continue };
                    let sent = begun.entry(id).or_default();
                    *sent += 1;
                    if *sent <= PER_CONNECTION {
                        let _ = upstream.send_to(&there[..len], server).await;
                    }
                }
                Ok((len, _)) = upstream.recv_from(&mut back) => {
                    // Match long-header packets of type Retry (RFC 9000, section 17.2.5).
                    if let Some(client) = client.filter(|_| back[0] & 0xf0 == 0xf0) {
                        count.fetch_add(1, Ordering::Relaxed);
                        let _ = front.send_to(&back[..len], client).await;
                    }
                }
            }
        }
    });
    (addr, proven)
}

/// Returns the source connection id of a long-header packet, which distinguishes the connections of
/// one client.
fn source_id(packet: &[u8]) -> Option<Vec<u8>> {
    let long = packet.first()? & 0x80 != 0;
    let their_len = usize::from(*packet.get(5)?);
    let own = packet.get(6 + their_len..)?;
    let own_len = usize::from(*own.first()?);
    long.then(|| own.get(1..=own_len).map(<[u8]>::to_vec))?
}

fn ready(agent: &Process) -> usize {
    agent.get("/peer/status")["Nodes"]["Ready"].as_u64().unwrap_or(0) as usize
}

async fn until_ready(agent: &Process, nodes: usize) {
    let deadline = Instant::now() + DEADLINE;
    while ready(agent) != nodes {
        assert!(Instant::now() < deadline, "timed out waiting for {nodes} ready nodes: {}", agent.get("/peer/status"));
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_half_open_connections_keep_nobody_out() {
    let dir = tempfile::tempdir().unwrap();
    let first = spawn(command(dir.path(), 1, &["--dashboard", "none"]), dir.path().join("1.sock")).await;
    let at = first.get("/peer/status")["Node"]["Addr"].as_str().unwrap().to_owned();
    let token = first.get("/peer/token")["Token"].as_str().unwrap().to_owned();
    let member = |number: usize| {
        let mut command = command(dir.path(), number, &["--dashboard", "none", "--join", &at]);
        command.env("PEER_TOKEN", &token);
        spawn(command, dir.path().join(format!("{number}.sock")))
    };
    let second = member(2).await;
    until_ready(&first, 2).await;
    let (before, mut half, mut most) = (first.resident_kib(), 0, 0);

    let (way, proven) = black_hole_before(at.parse().unwrap()).await;
    let rogue = Rogue::new(None, b"peer-join/1");
    let begins = || {
        let rogue = rogue.clone();
        tokio::spawn(async move {
            let begun = timeout(Duration::from_secs(1), rogue.call(NodeId::from_u128(1), way)).await;
            assert!(begun.is_err(), "the proxy must not let a handshake finish: {begun:?}");
        })
    };
    let mut third = None;
    for round in 0..CROWD / AT_ONCE {
        let crowd: Vec<_> = (0..AT_ONCE).map(|_| begins()).collect();
        if round == 5 {
            // During the flood, a node joins from the address that the flood comes from.
            third = Some(member(3).await);
        }
        for one in crowd {
            one.await.unwrap();
        }
        most = most.max(first.resident_kib());
        if round == CROWD / AT_ONCE / 2 {
            half = most;
        }
        assert!(ready(&first) >= 2, "the members must stay connected");
    }
    until_ready(&first, 3).await;
    // The number of Retry packets depends on the speed of this machine, so it is only printed.
    // `handshake_flood_triggers_address_validation_and_member_still_connects` checks that they are
    // sent.
    let (growth, proven) = (most.saturating_sub(before), proven.load(Ordering::Relaxed));
    let later = most - half;
    println!(
        "{CROWD} half-open connections, {proven} Retry packets: {before} KiB before, peak growth {growth} KiB, {later} KiB of it in the second half"
    );
    assert!(
        growth < MAX_GROWTH_KIB && later < MAX_GROWTH_KIB / 4,
        "memory grew by {growth} KiB, {later} KiB of it in the second half"
    );
    drop((second, third));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crowd_has_to_prove_its_address_and_leaves_room_for_a_member() {
    let founder = founder();
    // This server's handshake timeout is longer than the test.
    let server = net_support::start(&founder);
    let (way, proven) = black_hole_before(server.addr).await;
    let (rogue, to) = (Rogue::new(None, b"peer-join/1"), server.id());
    for _ in 0..AT_ONCE {
        let rogue = rogue.clone();
        tokio::spawn(async move { rogue.call(to, way).await });
    }
    until("the server requires address validation", || proven.load(Ordering::Relaxed) > 0).await;
    Rogue::new(Some(&member_of(&founder)), b"peer/1").connect_as_member(&server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_joiners_make_way_for_one_who_has_the_token() {
    let dir = tempfile::tempdir().unwrap();
    let one = start(dir.path(), 1, None).await;
    let rogue = Rogue::new(None, b"peer-join/1");
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(rogue.call(one.id(), one.agent.addr).await.unwrap());
    }
    one.joined_with(&one.token().await).await.unwrap();
    // The server closed the oldest connection and sent a reason.
    match closed(&silent[0]).await {
        ConnectionError::ApplicationClosed(close) => assert_eq!(close.reason, b"busy, try again"[..]),
        other => panic!("{other:?}"),
    }
    // The rate limit for wrong tokens also applies during a flood.
    let guess = Token::new(*one.token().await.ca(), &generate_secret().unwrap()).unwrap();
    for _ in 0..5 {
        one.joined_with(&guess).await.unwrap_err();
    }
    assert!(one.joined_with(&one.token().await).await.unwrap_err().to_string().contains("too many wrong tokens"));
}

/// Sends a GET request and returns the HTTP version and status code, such as "HTTP/1.1 200".
async fn ask(mut stream: impl AsyncReadExt + AsyncWriteExt + Unpin, path: &str, host: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = vec![0; 12];
    stream.read_exact(&mut answer).await.unwrap();
    String::from_utf8(answer).unwrap()
}

/// Requests `/_ping` with a client certificate, as the Docker CLI does.
async fn asked_with_certificate(certs: &Path, addr: SocketAddr) -> String {
    let read = |file: &str| std::fs::read(certs.join(file)).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&read("ca.pem")).unwrap()).unwrap();
    let chain = vec![CertificateDer::from_pem_slice(&read("cert.pem")).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(&read("key.pem")).unwrap();
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .unwrap();
    let tcp = TcpStream::connect(addr).await.unwrap();
    let name = ServerName::IpAddress(addr.ip().into());
    let tls = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, tcp).await.unwrap();
    ask(tls, "/_ping", "peer").await
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_silent_clients_of_the_api_and_the_page_keep_nobody_out() {
    let dir = tempfile::tempdir().unwrap();
    let free = || TcpListener::bind((address(1), 0)).unwrap().local_addr().unwrap();
    let (api, page) = (free(), free());
    let more = ["--dashboard", &page.to_string(), "--api", &format!("tcp://{api}")];
    let agent = spawn(command(dir.path(), 1, &more), dir.path().join("1.sock")).await;
    let certs = dir.path().join("ann");
    let (done, text) = agent.peer(&["cert", "issue", "--client", "ann", "--out", certs.to_str().unwrap()]);
    assert!(done, "{text}");
    assert_eq!(asked_with_certificate(&certs, api).await, "HTTP/1.1 200");
    let (before, crowd) = (agent.resident_kib(), crowd_of_descriptors());
    for addr in [api, page] {
        let mut silent = Vec::new();
        for number in 0..crowd {
            silent.push(TcpStream::connect(addr).await.unwrap());
            if number % 1_000 == 999 {
                assert_eq!(
                    timeout(DEADLINE, asked_with_certificate(&certs, api)).await.expect("the request timed out"),
                    "HTTP/1.1 200"
                );
                let host = page.to_string();
                let looked = ask(TcpStream::connect(page).await.unwrap(), "/metrics", &host);
                assert_eq!(timeout(DEADLINE, looked).await.expect("the request timed out"), "HTTP/1.1 200");
            }
        }
        let (open, growth) = (agent.descriptors(), agent.resident_kib().saturating_sub(before));
        println!("{crowd} silent connections to {addr}: {open} descriptors, memory grew by {growth} KiB");
        assert!(open < 1_000, "{open} descriptors");
        assert!(growth < MAX_GROWTH_KIB, "memory grew by {growth} KiB");
    }
}
