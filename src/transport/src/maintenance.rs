//! Periodic link maintenance: closes duplicate links and probes peers that have stopped responding.

use super::links::Link;
use super::state::Shared;
use super::{port_probe, close_reason};
use peer_runtime::clock::beat;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Cumulative UDP datagram counts of one link.
#[derive(Clone, Copy, Default)]
struct Traffic {
    sent: u64,
    received: u64,
}

/// Checks all links periodically until the transport state is dropped.
pub async fn run(shared: Weak<Shared>) {
    let mut look = beat(LOOK_EVERY);
    let mut seen = BTreeMap::new();
    loop {
        look.tick().await;
        let Some(shared) = shared.upgrade() else { return };
        seen = look_after(&shared, &seen);
    }
}

/// Checks all links once. `previous` contains the counts from the last check, by link id. Returns
/// the current counts.
fn look_after(shared: &Shared, seen: &BTreeMap<u64, Traffic>) -> BTreeMap<u64, Traffic> {
    let mut now = BTreeMap::new();
    for (link, is_redundant) in shared.all_links() {
        if is_redundant {
            close_reason::close(&link.conn, close_reason::SETTLED);
        }
        let stats = link.conn.stats();
        let traffic = Traffic { sent: stats.udp_tx.datagrams, received: stats.udp_rx.datagrams };
        let before = seen.get(&link.number).copied().unwrap_or_default();
        let is_unanswered = traffic.sent > before.sent && traffic.received == before.received;
        now.insert(link.number, traffic);
        if is_unanswered && !link.knocking.swap(true, Ordering::Relaxed) {
            shared.tasks.spawn(ask_after(link));
        }
    }
    now
}

/// Closes `link` if the peer's host reports that the agent's port is closed.
async fn ask_after(link: Arc<Link>) {
    if port_probe::is_shut(link.remote()).await {
        close_reason::close(&link.conn, close_reason::GONE);
    }
    link.knocking.store(false, Ordering::Relaxed);
}
