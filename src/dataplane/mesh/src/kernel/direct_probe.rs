//! Detection of firewalls that block direct ports between nodes.
//!
//! A direct peer is suspected when a client's connection attempt to it is unanswered. The agent
//! then connects to the same port itself, and repeats that for as long as it fails. A working port
//! is never probed continuously, because each probe is a connection to a replica. UDP has no
//! handshake, so it never uses direct ports.

use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// Covers the first retransmission of a SYN, so that one lost packet does not fail a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Maximum number of concurrent probes.
const MAX_PROBES: usize = 256;

/// The direct ports that do not accept connections, and the probes that are in progress.
#[derive(Default)]
pub struct DirectProbe {
    blocked: BTreeSet<SocketAddrV4>,
    /// The round of probes that is in progress, if any. It returns the addresses that failed.
    round: JoinSet<BTreeSet<SocketAddrV4>>,
}

impl DirectProbe {
    /// Returns the addresses whose latest probe failed.
    pub fn blocked(&self) -> &BTreeSet<SocketAddrV4> {
        &self.blocked
    }

    /// Returns the peers with a blocked port.
    pub fn blocked_peers(&self) -> BTreeSet<Ipv4Addr> {
        self.blocked.iter().map(|addr| *addr.ip()).collect()
    }

    /// Probes the blocked and the `unanswered` addresses for which `is_direct` returns true, and
    /// forgets the others. Does nothing while earlier probes are in progress.
    pub fn start(
        &mut self,
        unanswered: impl Iterator<Item = SocketAddrV4>,
        is_direct: impl Fn(&SocketAddrV4) -> bool,
    ) {
        if !self.round.is_empty() {
            return;
        }

        let suspects: BTreeSet<SocketAddrV4> = self
            .blocked
            .iter()
            .copied()
            .chain(unanswered)
            .filter(is_direct)
            .take(MAX_PROBES)
            .collect();

        // A round without suspects is still needed to forget the blocked addresses.
        if suspects.is_empty() && self.blocked.is_empty() {
            return;
        }

        self.round.spawn(async {
            let failures = join_all(suspects.into_iter().map(probe)).await;
            failures.into_iter().flatten().collect()
        });
    }

    /// Completes when a round of probes has changed [`Self::blocked`]. It is cancel safe.
    pub async fn changed(&mut self) {
        while let Some(result) = self.round.join_next().await {
            if let Ok(blocked) = result
                && blocked != self.blocked
            {
                self.blocked = blocked;
                return;
            }
        }

        std::future::pending().await
    }
}

/// Returns `addr` if it does not accept a connection.
async fn probe(addr: SocketAddrV4) -> Option<SocketAddrV4> {
    match tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(addr)).await {
        Ok(Ok(_stream)) => None,
        Ok(Err(_)) | Err(_) => Some(addr),
    }
}
