//! Limits on the number of TCP connections, for each port and for the node.

use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Maximum number of concurrent connections through this node's mesh.
pub const MAX_CONNECTIONS: usize = 16_384;
/// Maximum number of concurrent connections per port. It is below the node's limit, so that one
/// port cannot starve the others.
const MAX_PORT_CONNECTIONS: usize = 12_288;
/// A port may have this many connections for each one that the node has left, so that several full
/// ports cannot starve the others either.
const PORT_CONNECTIONS_PER_FREE: usize = 3;
/// The proxy for HTTP routes starts to evict (reset) connections when a port could grow by less
/// than one in this many. An evicted connection takes a moment to close, and new clients should not
/// wait for that.
const EDGE_HEADROOM_DIVISOR: usize = 16;
/// Interval between checks whether a port is below its share of the connections again.
pub const SHARE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Minimum interval between warnings that a port has reached a connection limit.
const LIMIT_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// What a port is running out of.
#[derive(Clone, Copy)]
pub enum Shortage {
    /// Connections or file descriptors.
    Connections,
    /// Its memory budget.
    Memory,
}

/// The per-port and per-node connection limits of one listener.
pub struct ConnectionLimits {
    port: u16,
    port_permits: Arc<Semaphore>,
    node_permits: Arc<Semaphore>,
    last_warning: Option<Instant>,
}

/// Counts one connection against both limits until it is dropped.
pub struct ConnectionPermits {
    _port: OwnedSemaphorePermit,
    _node: OwnedSemaphorePermit,
}

impl ConnectionLimits {
    /// Creates the limits of `port`. All ports share `node_permits`.
    pub fn new(port: u16, node_permits: Arc<Semaphore>) -> Self {
        Self {
            port,
            port_permits: Arc::new(Semaphore::new(MAX_PORT_CONNECTIONS)),
            node_permits,
            last_warning: None,
        }
    }

    /// Waits for a permit from both limits. Meanwhile, new clients wait in the listener's backlog.
    pub async fn acquire(&mut self) -> Option<ConnectionPermits> {
        self.warn_if_reached();
        while self.exceeds_share() {
            tokio::time::sleep(SHARE_POLL_INTERVAL).await;
        }

        Some(ConnectionPermits {
            _port: self.port_permits.clone().acquire_owned().await.ok()?,
            _node: self.node_permits.clone().acquire_owned().await.ok()?,
        })
    }

    /// Like [`Self::acquire`], but returns `None` instead of waiting.
    pub fn try_acquire(&self) -> Option<ConnectionPermits> {
        if self.exceeds_share() {
            return None;
        }

        Some(ConnectionPermits {
            _port: self.port_permits.clone().try_acquire_owned().ok()?,
            _node: self.node_permits.clone().try_acquire_owned().ok()?,
        })
    }

    /// Returns true if the port has little or no room left.
    pub fn is_nearly_reached(&self) -> bool {
        let open = MAX_PORT_CONNECTIONS - self.port_permits.available_permits();
        let share = PORT_CONNECTIONS_PER_FREE * self.node_permits.available_permits();

        open + open / EDGE_HEADROOM_DIVISOR >= share.min(MAX_PORT_CONNECTIONS)
    }

    /// Returns true if the port must leave the node's remaining connections to other ports.
    fn exceeds_share(&self) -> bool {
        let open = MAX_PORT_CONNECTIONS - self.port_permits.available_permits();
        open > PORT_CONNECTIONS_PER_FREE * self.node_permits.available_permits()
    }

    /// Logs that a limit is reached, at most once per [`LIMIT_WARNING_INTERVAL`].
    pub fn warn_if_reached(&mut self) {
        let scope = if self.port_permits.available_permits() == 0 {
            "this port"
        } else if self.node_permits.available_permits() == 0 || self.exceeds_share() {
            "this node's mesh"
        } else {
            return;
        };

        let since_warning = self.last_warning.map(|at| at.elapsed());
        if since_warning.is_some_and(|elapsed| elapsed < LIMIT_WARNING_INTERVAL) {
            return;
        }

        self.last_warning = Some(Instant::now());
        tracing::warn!(
            port = self.port,
            "{scope} has reached its connection limit ({MAX_PORT_CONNECTIONS} per port, \
             {MAX_CONNECTIONS} per node); new connections must wait"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    #[tokio::test(start_paused = true)]
    async fn full_ports_leave_connections_for_another_port() {
        let node_permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let mut held = Vec::new();

        for share in [12_288, 3_072, 768] {
            let mut limits = ConnectionLimits {
                port: 80,
                port_permits: Arc::new(Semaphore::new(MAX_PORT_CONNECTIONS)),
                node_permits: node_permits.clone(),
                last_warning: None,
            };

            let before = held.len();
            while let Ok(permits) = timeout(Duration::from_secs(1), limits.acquire()).await {
                held.push(permits);
            }

            let accepted = held.len() - before;
            assert!(accepted.abs_diff(share) <= 1, "{accepted} of {share}");
        }
    }

    #[test]
    fn port_is_nearly_full_shortly_before_clients_must_wait() {
        for node_limit in [MAX_CONNECTIONS, 1_000] {
            let limits = ConnectionLimits {
                port: 443,
                port_permits: Arc::new(Semaphore::new(MAX_PORT_CONNECTIONS)),
                node_permits: Arc::new(Semaphore::new(node_limit)),
                last_warning: None,
            };

            let mut held = Vec::new();
            while !limits.is_nearly_reached() {
                held.push(limits.try_acquire().unwrap());
            }

            let room: Vec<_> = std::iter::from_fn(|| limits.try_acquire()).collect();
            assert!((held.len() / 100..held.len() / 10).contains(&room.len()));
        }
    }
}
