//! Detection of two agents that run as the same node, which happens if a data directory is copied.
//!
//! Of two instances, the one that has been running longer keeps the identity. All members apply
//! this rule, so they agree without communicating. A member refuses a younger instance only if the
//! older instance acknowledges a liveness check, so a node can restart on a new address.
//!
//! A refused agent never requests a link again. It would otherwise take over at the next restart of
//! the original. It only sends reports, so that other nodes can show it in their status.

use super::close_reason;
use super::links::Link;
use super::port_probe;
use super::state::NetState;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MEMBERS;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// How often a refused agent should call [`super::Net::report_duplicate`] for each member.
pub const DUPLICATE_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// A duplicate is considered stopped after this time without a report.
const REPORT_LIFETIME: Duration = DUPLICATE_REPORT_INTERVAL.saturating_mul(3);
/// How long a link may take to acknowledge a liveness check. This delays a node that has moved, if
/// nothing responds at its old address. It must be well below the handshake timeout.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// One agent process.
#[derive(Debug, Clone, Copy)]
pub struct Instance {
    /// The instance id.
    pub id: u64,
    /// The uptime at `measured_at`. Uptimes are compared, because wall clocks may differ.
    uptime: Duration,
    measured_at: Instant,
}

impl Instance {
    /// Describes a process that has been running for `uptime_ms`.
    pub fn new(id: u64, uptime_ms: u64) -> Self {
        Self {
            id,
            uptime: Duration::from_millis(uptime_ms),
            measured_at: Instant::now(),
        }
    }

    /// Returns how long the process has been running.
    pub fn uptime_ms(&self) -> u64 {
        let uptime = self.uptime + self.measured_at.elapsed();
        u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX)
    }
}

/// The refused agents that were recently seen, each with its address.
#[derive(Debug, Default)]
pub struct DuplicateTable {
    last_seen: BTreeMap<(NodeId, SocketAddr), Instant>,
}

impl DuplicateTable {
    /// Records that a refused agent of `node` runs at `addr`.
    pub fn record(&mut self, node: NodeId, addr: SocketAddr) {
        if self.last_seen.len() < MAX_MEMBERS {
            self.last_seen.insert((node, addr), Instant::now());
        }
    }

    /// Drops the expired entries and returns the others.
    pub fn current(&mut self) -> Vec<(NodeId, SocketAddr)> {
        self.last_seen
            .retain(|_, seen_at| seen_at.elapsed() < REPORT_LIFETIME);
        self.last_seen.keys().copied().collect()
    }
}

/// Decides whether `instance` of `node`, which is connected from `addr`, may have a link. Returns
/// the address of an older instance that is still running, or `None` if there is none.
///
/// Also closes the node's links to other addresses if they no longer work.
pub async fn find_older_instance(
    state: &NetState,
    node: NodeId,
    instance: Instance,
    addr: SocketAddr,
) -> Option<SocketAddr> {
    let mut checks = JoinSet::new();
    for link in state.links_to(node) {
        // Two processes cannot have the same address, so a restart in place needs no check.
        if link.remote_addr() != addr {
            checks.spawn(close_unless_responsive(link));
        }
    }

    while let Some(checked) = checks.join_next().await {
        let Ok(Some(link)) = checked else { continue };

        let is_other_process = link.instance.id != instance.id;
        if is_other_process && link.instance.uptime_ms() > instance.uptime_ms() {
            state.duplicates().record(node, addr);
            return Some(link.remote_addr());
        }
    }

    None
}

/// Returns `link` if its peer acknowledges an empty stream. Otherwise closes the link.
async fn close_unless_responsive(link: Arc<Link>) -> Option<Arc<Link>> {
    let acknowledged = async {
        let mut stream = link.conn.open_uni().await.ok()?;
        stream.finish().ok()?;
        stream.stopped().await.ok()
    };
    let is_responsive = tokio::select! {
        result = timeout(CHECK_TIMEOUT, acknowledged) => {
            matches!(result, Ok(Some(_))) && link.is_live()
        }
        () = port_probe::complete_if_closed(link.remote_addr()) => false,
    };

    if !is_responsive {
        close_reason::close(&link.conn, close_reason::SUPERSEDED);
        return None;
    }
    Some(link)
}
