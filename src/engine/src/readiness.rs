//! TCP readiness probe for containers that have no health check.

use super::refused;
use peer_model::engine::OpError;
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

const INITIAL_BACKOFF: Duration = Duration::from_millis(25);
const MAX_BACKOFF: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Connection attempts between two checks of the container's state.
const ATTEMPTS_PER_INSPECTION: u32 = 4;

/// The state of the container being probed.
pub(super) enum ProbeTarget {
    /// The container has not started yet.
    NotStarted,
    /// The container is running at this address.
    Running(IpAddr),
    /// The container can never become ready, for this reason.
    Failed(String),
}

/// Waits up to `max_wait` for the container to accept a connection on `port`. `inspect` returns the
/// container's current state.
pub(super) async fn probe<F, L>(port: u16, max_wait: Duration, mut inspect: F) -> Result<(), OpError>
where
    F: FnMut() -> L + Send,
    L: Future<Output = Result<ProbeTarget, OpError>> + Send,
{
    let deadline = Instant::now() + max_wait;
    let mut backoff = INITIAL_BACKOFF;
    let mut last_error = "the container has not started".to_owned();
    loop {
        match inspect().await? {
            ProbeTarget::Failed(reason) => return Err(refused(reason)),
            ProbeTarget::NotStarted => sleep(backoff).await,
            ProbeTarget::Running(ip) => {
                for _ in 0..ATTEMPTS_PER_INSPECTION {
                    match try_connect(ip, port).await {
                        Ok(()) => return Ok(()),
                        Err(error) => last_error = error.to_string(),
                    }
                    if Instant::now() >= deadline {
                        break;
                    }
                    sleep(backoff).await;
                }
            }
        }
        if Instant::now() >= deadline {
            return Err(OpError::TimedOut(format!(
                "port {port} accepted no connection within {max_wait:?}: {last_error}"
            )));
        }
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}

async fn try_connect(ip: IpAddr, port: u16) -> io::Result<()> {
    match timeout(CONNECT_TIMEOUT, TcpStream::connect((ip, port))).await {
        Ok(result) => result.map(drop),
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "connection timed out")),
    }
}
