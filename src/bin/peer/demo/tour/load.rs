//! A client that sends requests during a step of the tour, and counts the failed ones.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// A request that takes longer than this counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// Sends requests to the sample service in a loop, each over a new connection.
pub(super) struct LoadGenerator {
    stop_flag: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<RequestCounts>,
}

#[derive(Default)]
pub(super) struct RequestCounts {
    /// All requests, including those that failed.
    pub(super) sent: u64,
    pub(super) failed: u64,
}

impl LoadGenerator {
    pub(super) fn start(addr: SocketAddr) -> Self {
        let stop_flag = Arc::new(AtomicBool::new(false));
        let task = tokio::spawn(send_requests(addr, stop_flag.clone()));
        Self { stop_flag, task }
    }

    /// Stops sending after the request in progress.
    pub(super) async fn stop(self) -> RequestCounts {
        self.stop_flag.store(true, Ordering::Relaxed);

        // The task cannot fail.
        self.task.await.unwrap_or_default()
    }
}

async fn send_requests(addr: SocketAddr, stop_flag: Arc<AtomicBool>) -> RequestCounts {
    let mut counts = RequestCounts::default();
    while !stop_flag.load(Ordering::Relaxed) {
        let result = timeout(REQUEST_TIMEOUT, send_request(addr)).await;

        counts.sent += 1;
        if !matches!(result, Ok(Ok(true))) {
            counts.failed += 1;
        }

        sleep(REQUEST_INTERVAL).await;
    }
    counts
}

/// Sends one request, and returns true if the response has status 200.
async fn send_request(addr: SocketAddr) -> std::io::Result<bool> {
    let host = match addr.ip() {
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => format!("[{ip}]"),
    };
    let request = format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");

    let mut stream = TcpStream::connect(addr).await?;
    stream.write_all(request.as_bytes()).await?;

    let mut response = Vec::new();
    stream.take(64 * 1024).read_to_end(&mut response).await?;
    Ok(response.starts_with(b"HTTP/1.1 200"))
}
