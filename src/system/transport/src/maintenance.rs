//! Periodic maintenance of the links.
//!
//! A link that is no longer needed is first retired, and later closed. If a peer has stopped
//! responding, a probe tests whether its port is closed.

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
    state.retire_unneeded_links();

    let mut current = BTreeMap::new();
    for link in state.all_links() {
        if link.is_retired() {
            advance_retirement(state, &link);
        }

        let stats = link.conn.stats();
        let traffic = Traffic {
            sent: stats.udp_tx.datagrams,
            received: stats.udp_rx.datagrams,
        };
        current.insert(link.id, traffic);

        let before = previous.get(&link.id).copied().unwrap_or_default();
        let is_unresponsive = traffic.sent > before.sent && traffic.received == before.received;
        if is_unresponsive {
            let was_probing = link.probing.swap(true, Ordering::Relaxed);
            if !was_probing {
                state.spawn(probe_port(link));
            }
        }
    }

    current
}

/// Takes this node's next step in closing a retired link, as [`super::links`] describes.
///
/// The node that opened the link requests the close, and the other node closes it. If the peer's
/// key was replaced, this node has both roles.
fn advance_retirement(state: &NetState, link: &Link) {
    let is_opener = link.opened_by == state.local_id;
    let may_close = !is_opener || link.is_key_replaced();
    let requests_close = is_opener || link.is_key_replaced();

    if may_close && link.is_idle_for(state.timing.linger) {
        close_reason::close(&link.conn, close_reason::RETIRED);
    } else if requests_close {
        // If the request is lost, the next check repeats it.
        let _ = link.conn.send_datagram(Bytes::new());
    }
}

/// Closes `link` if the peer's host reports that the agent's port is closed.
async fn probe_port(link: Arc<Link>) {
    if port_probe::is_closed(link.remote_addr()).await {
        close_reason::close(&link.conn, close_reason::PORT_CLOSED);
    }
    link.probing.store(false, Ordering::Relaxed);
}
