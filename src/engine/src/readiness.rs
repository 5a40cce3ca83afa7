//! TCP readiness probe for containers that have no health check.

use super::refused;
use peer_model::engine::OpError;
use std::future::Future;
use std::net::IpAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

const FIRST_PAUSE: Duration = Duration::from_millis(25);
const LONGEST_PAUSE: Duration = Duration::from_millis(100);
const CONNECT_LIMIT: Duration = Duration::from_millis(500);
/// Connection attempts between two checks of the container's state.
const TRIES_PER_LOOK: u32 = 4;

/// The state of the container being probed.
pub(super) enum Seen {
    /// The container has not started yet.
    NotYet,
    /// The container is running at this address.
    At(IpAddr),
    /// The container can never become ready, for this reason.
    Never(String),
}

/// Waits up to `max_wait` for the container to accept a connection on `port`. `inspect` returns the
/// container's current state.
pub(super) async fn probe<F, L>(port: u16, within: Duration, mut look: F) -> Result<(), OpError>
where
    F: FnMut() -> L + Send,
    L: Future<Output = Result<Seen, OpError>> + Send,
{
    let deadline = Instant::now() + within;
    let mut pause = FIRST_PAUSE;
    let mut last = "the container has not started".to_owned();
    loop {
        match look().await? {
            Seen::Never(why) => return Err(refused(why)),
            Seen::NotYet => sleep(pause).await,
            Seen::At(ip) => {
                for _ in 0..TRIES_PER_LOOK {
                    match knock(ip, port).await {
                        Ok(()) => return Ok(()),
                        Err(why) => last = why,
                    }
                    if Instant::now() >= deadline {
                        break;
                    }
                    sleep(pause).await;
                }
            }
        }
        if Instant::now() >= deadline {
            return Err(OpError::TimedOut(format!("port {port} accepted no connection within {within:?}: {last}")));
        }
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

async fn knock(ip: IpAddr, port: u16) -> Result<(), String> {
    match timeout(CONNECT_LIMIT, TcpStream::connect((ip, port))).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("connection timed out".to_owned()),
    }
}
