//! Dials: the attempts to open a link to a peer.
//!
//! This file starts a dial, and handles one that yields no link: the peer is unreachable, rejects
//! this node, or reports that this node was removed or is a duplicate. A peer has at most one dial.

use super::NetState;
use crate::close_reason::{self, ConnectFailure};
use crate::links::Peer;
use crate::{NetEvent, Refusal, dial};
use peer_model::ids::NodeId;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Delay before the next message may trigger a new dial, after the peer was unreachable.
const RETRY_AFTER_UNREACHABLE: Duration = Duration::from_millis(100);
/// The same delay after a rejection. It is longer, because a rejection rarely changes quickly.
const RETRY_AFTER_REJECTION: Duration = Duration::from_secs(1);
/// Minimum interval between dials to a node's new address while its old link is still open.
const REDIAL_INTERVAL: Duration = Duration::from_secs(5);

impl NetState {
    /// Dials `node`. The returned channel signals when the dial has ended or a link exists. Returns
    /// `None` during shutdown, or if `node` was removed from the cluster or is this node.
    pub fn connect(
        self: &Arc<Self>,
        node: NodeId,
        addr: SocketAddr,
    ) -> Option<watch::Receiver<()>> {
        let mut peer_table = self.peer_table();
        if peer_table.closing || self.is_self_or_banned(node) {
            return None;
        }

        let peer = peer_table.peer(node);
        peer.addr = Some(addr);
        self.start_dial(peer, node)
    }

    /// Records the peer's address, and dials the new address if the address changed. After a node
    /// moves, its old link can still appear live to both sides.
    pub(super) fn update_addr(self: &Arc<Self>, peer: &mut Peer, node: NodeId, addr: SocketAddr) {
        let old_addr = peer.addr.replace(addr);
        if old_addr.is_none_or(|old| old == addr) {
            return;
        }

        let has_link_to_addr = peer.links.iter().any(|link| link.remote_addr() == addr);
        let redialed_recently = peer
            .redialed_at
            .is_some_and(|at| at.elapsed() < REDIAL_INTERVAL);

        if !peer.links.is_empty() && !has_link_to_addr && !redialed_recently {
            peer.redialed_at = Some(Instant::now());
            self.start_dial(peer, node);
        }
    }

    /// Dials the peer unless a dial is in progress. Returns a channel that signals the end of the
    /// dial or a change of the links, or `None` if the peer has no address.
    pub(super) fn start_dial(
        self: &Arc<Self>,
        peer: &mut Peer,
        node: NodeId,
    ) -> Option<watch::Receiver<()>> {
        let addr = peer.addr?;
        let changed = peer.changed.subscribe();

        if !peer.dialing {
            peer.dialing = true;
            self.spawn(dial::run(self.clone(), node, addr));
        }
        Some(changed)
    }

    /// Records a failed dial. Unless another link exists, drops the queue, delays the next dial and
    /// reports the failure.
    pub fn dial_failed(&self, node: NodeId, addr: SocketAddr, failure: ConnectFailure) {
        let mut peer_table = self.peer_table();
        let closing = peer_table.closing;
        let Some(peer) = peer_table.peers.get_mut(&node) else {
            return;
        };

        peer.end_dial();

        if closing || peer.preferred_link().is_some() {
            return;
        }

        if failure == ConnectFailure::PortClosed {
            self.emit(NetEvent::PortClosed { node });
        }

        let is_unreachable = matches!(
            failure,
            ConnectFailure::Unreachable(_) | ConnectFailure::PortClosed
        );
        let retry_delay = if is_unreachable {
            RETRY_AFTER_UNREACHABLE
        } else {
            RETRY_AFTER_REJECTION
        };
        peer.retry_at = Some(Instant::now() + retry_delay);
        let dropped = peer.queue.clear();

        // Only a new kind of failure is worth a warning and a `Rejected` event.
        if peer.failure.as_ref() == Some(&failure) {
            tracing::debug!(%node, %addr, dropped, "still failing to connect: {failure}");
            return;
        }

        tracing::warn!(%node, %addr, dropped, "failed to connect: {failure}");
        peer.failure = Some(failure.clone());
        if !is_unreachable {
            self.emit(NetEvent::Rejected {
                by: node,
                reason: failure.to_string(),
            });
        }
    }

    /// Ends a dial to which `node` responded with this node's removal record.
    pub fn removal_received(&self, node: NodeId, addr: SocketAddr, record: Vec<u8>) {
        self.emit(NetEvent::RemovalRecord {
            from: node,
            bytes: record,
        });
        self.dial_failed(
            node,
            addr,
            ConnectFailure::Rejected("this node was removed from the cluster".to_owned()),
        );
    }

    /// Ends a dial that `by` refused, because an older agent at `active` runs as this node. Closes
    /// all links and permits no new ones.
    pub fn refusal_received(&self, by: NodeId, active: SocketAddr) {
        self.start_closing();

        let refusal = Refusal { by, active };
        let is_first_refusal = self.refusal.set(refusal).is_ok();
        if is_first_refusal {
            self.emit(NetEvent::Refused(refusal));
        }

        self.close_links(close_reason::DUPLICATE_NODE);
        if let Some(peer) = self.peer_table().peers.get_mut(&by) {
            peer.end_dial();
        }
    }
}
