//! Forwarding of queries to other DNS servers.
//!
//! These are the container's own servers if it has any, or else those of the engine's `dns`
//! setting, or else those in `resolv.conf`.
//!
//! Every query tries the servers in their configured order, even after a failure, because the
//! first server may have private names that the others lack. Every exchange uses a random id and a
//! new socket, which makes responses hard to forge (RFC 5452).

use super::message::{Protocol, Request, read_frame, write_frame};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hickory_proto::op::ResponseCode;
use parking_lot::Mutex;
use peer_io_util::engine_config::EngineDns;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::PathBuf;
use std::time::Duration;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, interval, sleep, sleep_until};

/// How long forwarding may take. The engine's resolver waits four seconds.
const TIMEOUT: Duration = Duration::from_millis(3_500);
/// The delay before a query is repeated, and is also sent to the next server.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long the contents of `resolv.conf` are cached.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The number of servers that are used, as in glibc.
const MAX_SERVERS: usize = 3;
/// The servers that Docker uses on a node that has none.
const FALLBACK_SERVERS: [Ipv4Addr; 2] = [Ipv4Addr::new(8, 8, 8, 8), Ipv4Addr::new(8, 8, 4, 4)];

/// The node's DNS servers.
pub(super) struct Upstream {
    /// Reads the engine's settings.
    engine_dns: fn() -> EngineDns,
    /// The path of `resolv.conf`.
    path: PathBuf,
    /// The port on which every upstream server is contacted.
    port: u16,
    cache: Mutex<Option<CachedServers>>,
}

struct CachedServers {
    servers: Vec<SocketAddr>,
    /// When the file was read.
    read_at: Instant,
}

impl Upstream {
    pub(super) fn new(engine_dns: fn() -> EngineDns, path: PathBuf, port: u16) -> Self {
        Self {
            engine_dns,
            path,
            port,
            cache: Mutex::default(),
        }
    }

    /// Returns the first useful response, or else the last error response. Returns `None` if no
    /// server responds in time. The client's `own` servers, if it has any, replace the node's.
    pub(super) async fn forward(&self, request: &Request, own: &[IpAddr]) -> Option<Vec<u8>> {
        let mut servers: Vec<SocketAddr> = own
            .iter()
            .take(MAX_SERVERS)
            .map(|address| SocketAddr::new(*address, self.port))
            .collect();
        if servers.is_empty() {
            servers = self.servers();
        }

        let deadline = Instant::now() + TIMEOUT;
        let mut servers = servers.into_iter();
        let mut exchanges = FuturesUnordered::new();
        let mut error_response = None;

        // The next server is added when an exchange fails, or after a delay without a response.
        loop {
            if let Some(server) = servers.next() {
                exchanges.push(exchange(server, request));
            }

            tokio::select! {
                result = exchanges.next() => match result {
                    Some(Ok((code, response))) => {
                        if !is_server_failure(code) {
                            return Some(response);
                        }
                        error_response = Some(response);
                    }
                    Some(Err(error)) => tracing::debug!(%error, "failed to forward a DNS query"),
                    None => return error_response,
                },
                () = sleep(RETRY_DELAY) => {}
                () = sleep_until(deadline) => return error_response,
            }
        }
    }

    /// Returns the servers, and reads the file again if the cached ones are too old.
    fn servers(&self) -> Vec<SocketAddr> {
        let mut cache = self.cache.lock();
        let now = Instant::now();
        if let Some(cached) = &*cache
            && now < cached.read_at + RELOAD_INTERVAL
        {
            return cached.servers.clone();
        }

        let servers = match (self.read_config(), cache.take()) {
            (Ok(text), _) => parse_servers(&text, self.port),
            // A transient error must not send private names to the fallback servers.
            (Err(_), Some(previous)) => previous.servers,
            (Err(_), None) => fallback_servers(self.port),
        };

        *cache = Some(CachedServers {
            servers: servers.clone(),
            read_at: now,
        });
        servers
    }

    /// Returns the configured servers in the syntax of `resolv.conf`.
    fn read_config(&self) -> io::Result<String> {
        let engine = (self.engine_dns)();
        if engine.servers.is_empty() {
            let bytes = std::fs::read(&self.path)?;
            return Ok(String::from_utf8_lossy(&bytes).into_owned());
        }

        Ok(format!(
            "nameserver {}",
            engine.servers.join("\nnameserver ")
        ))
    }
}

/// Returns true if another server may have a better response than one with `code`.
fn is_server_failure(code: ResponseCode) -> bool {
    matches!(
        code,
        ResponseCode::ServFail | ResponseCode::Refused | ResponseCode::NotImp
    )
}

/// Returns the servers in the text of a `resolv.conf` file, or the fallback servers.
pub(super) fn parse_servers(text: &str, port: u16) -> Vec<SocketAddr> {
    let servers: Vec<SocketAddr> = text
        .lines()
        .filter_map(|line| parse_server(line, port))
        .take(MAX_SERVERS)
        .collect();

    if servers.is_empty() {
        return fallback_servers(port);
    }
    servers
}

fn fallback_servers(port: u16) -> Vec<SocketAddr> {
    FALLBACK_SERVERS
        .map(|address| (address, port).into())
        .into()
}

/// Parses a line such as `nameserver 10.0.0.1` or `nameserver fe80::1%eth0`.
fn parse_server(line: &str, port: u16) -> Option<SocketAddr> {
    let without_comment = line.split(['#', ';']).next()?;
    let mut words = without_comment.split_whitespace();
    if words.next()? != "nameserver" {
        return None;
    }

    let address = words.next()?;
    let Some((address, zone)) = address.split_once('%') else {
        return Some(SocketAddr::new(address.parse().ok()?, port));
    };

    // The zone is the name or the index of an interface.
    let index = std::fs::read_to_string(format!("/sys/class/net/{zone}/ifindex"));
    let scope = index.as_deref().unwrap_or(zone).trim().parse().ok()?;
    Some(SocketAddrV6::new(address.parse().ok()?, port, 0, scope).into())
}

/// Sends `request` to `server` over the client's protocol, and waits for a valid response.
async fn exchange(server: SocketAddr, request: &Request) -> io::Result<(ResponseCode, Vec<u8>)> {
    match request.protocol {
        Protocol::Tcp => exchange_over_tcp(server, request).await,
        Protocol::Udp => exchange_over_udp(server, request).await,
    }
}

async fn exchange_over_tcp(
    server: SocketAddr,
    request: &Request,
) -> io::Result<(ResponseCode, Vec<u8>)> {
    let id = rand::random();
    let query = request.with_id(id);

    let mut stream = TcpStream::connect(server).await?;
    write_frame(&mut stream, &query).await?;
    let response = read_frame(&mut stream, usize::MAX).await?;
    request
        .relay(id, &response)
        .ok_or_else(|| io::Error::other("the response does not match the query"))
}

/// Repeats the query until a valid response arrives.
async fn exchange_over_udp(
    server: SocketAddr,
    request: &Request,
) -> io::Result<(ResponseCode, Vec<u8>)> {
    let id = rand::random();
    let query = request.with_id(id);

    let any: IpAddr = if server.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;

    // The extra byte reveals a response that is too long.
    let mut buffer = vec![0; usize::from(request.max_response_bytes) + 1];

    // The first tick completes at once, and sends the query.
    let mut retries = interval(RETRY_DELAY);
    loop {
        tokio::select! {
            _ = retries.tick() => {
                socket.send(&query).await?;
            }
            length = socket.recv(&mut buffer) => {
                if let Some(response) = request.relay(id, &buffer[..length?]) {
                    return Ok(response);
                }
            }
        }
    }
}
