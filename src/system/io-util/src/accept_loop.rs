//! TCP accept loop that survives transient errors, such as running out of file descriptors.

use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

/// Delay after a failed accept. Clients wait in the backlog while other connections close.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts the next connection, and retries after errors. Returns `None` once `stop` is cancelled.
/// `server_name` identifies the listener in log messages.
pub async fn accept(
    listener: &TcpListener,
    server_name: &str,
    stop: &CancellationToken,
) -> Option<(TcpStream, SocketAddr)> {
    loop {
        match stop.run_until_cancelled(listener.accept()).await? {
            Ok((stream, address)) => {
                // Otherwise a response waits for the delayed acknowledgement of the TLS handshake.
                let _ = stream.set_nodelay(true);
                return Some((stream, address));
            }
            Err(error) => {
                tracing::warn!(%error, "{server_name} failed to accept a connection");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}
