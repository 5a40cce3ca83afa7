//! Periodic link maintenance: closes links that are no longer needed, and sends port probes to
//! peers that have stopped responding.

use super::links::Link;
use super::state::NetState;
use super::{close_reason, port_probe};
use bytes::Bytes;
use peer_io_util::clock::aligned_interval;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Cumulative UDP datagram counts of one link.
#[derive(Clone, Copy, Default)]
struct Traffic {
    sent: u64,
    received: u64,
}

/// Checks all links periodically until the transport state is dropped.
pub async fn run(state: Weak<NetState>) {
    let mut interval = aligned_interval(CHECK_INTERVAL);
    let mut previous = BTreeMap::new();
    loop {
        interval.tick().await;
        let Some(state) = state.upgrade() else { return };
        previous = check_links(&state, &previous);
    }
}

/// Checks all links once. `previous` contains the counts from the last check, by link id. Returns
/// the current counts.
fn check_links(state: &NetState, previous: &BTreeMap<u64, Traffic>) -> BTreeMap<u64, Traffic> {
    let mut current = BTreeMap::new();
    state.retire_unneeded_links();
    for link in state.all_links() {
        let is_opener = link.opened_by == state.local_id;
        if link.is_retired()
            && (!is_opener || link.is_key_replaced())
            && link.is_idle_for(state.timing.linger)
        {
            close_reason::close(&link.conn, close_reason::RETIRED);
        } else if link.is_retired() && (is_opener || link.is_key_replaced()) {
            // If the request is lost, the next check repeats it.
            let _ = link.conn.send_datagram(Bytes::new());
        }
        let stats = link.conn.stats();
        let traffic = Traffic {
            sent: stats.udp_tx.datagrams,
            received: stats.udp_rx.datagrams,
        };
        let before = previous.get(&link.id).copied().unwrap_or_default();
        let is_unresponsive = traffic.sent > before.sent && traffic.received == before.received;
        current.insert(link.id, traffic);
        if is_unresponsive && !link.probing.swap(true, Ordering::Relaxed) {
            state.spawn(probe_port(link));
        }
    }
    current
}

/// Closes `link` if the peer's host reports that the agent's port is closed.
async fn probe_port(link: Arc<Link>) {
    if port_probe::is_closed(link.remote_addr()).await {
        close_reason::close(&link.conn, close_reason::PORT_CLOSED);
    }
    link.probing.store(false, Ordering::Relaxed);
}
