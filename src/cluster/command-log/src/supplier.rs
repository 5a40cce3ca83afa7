//! Supplying snapshots to the nodes that are too far behind for the entries that this node keeps.
//!
//! The log's caller creates the snapshot on request. It stays on *offer* while nodes fetch its
//! pages.

use crate::outbox::Outbox;
use crate::snapshot;
use crate::storage::Storage;
use crate::timer::Timer;
use peer_model::command_log::{LogMessage, LogPosition, SnapshotPage};
use peer_model::ids::NodeId;
use peer_model::time::MonoTime;
use std::collections::BTreeSet;
use std::mem;
use std::time::Duration;

/// Maximum number of nodes that wait for the caller's snapshot. Further nodes must resend.
const MAX_WAITING_NODES: usize = 1_024;
/// A snapshot is dropped if no node has requested a page for this long.
const SNAPSHOT_EXPIRY: Duration = Duration::from_secs(5);

/// The snapshot that this node offers, and the nodes that wait for one.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Supplier {
    offer: Option<Offer>,
    waiting: BTreeSet<NodeId>,
    /// True until the caller has been notified that a node waits.
    needs_snapshot: bool,
}

#[derive(Debug, Clone, Hash)]
struct Offer {
    position: LogPosition,
    pages: Vec<SnapshotPage>,
    expiry: Timer,
}

impl Offer {
    /// Returns true if this snapshot should be sent to a node that has applied `after`.
    fn serves(&self, after: LogPosition, applied: LogPosition) -> bool {
        if self.position == applied {
            return true;
        }

        // Replacing a snapshot of several pages would abort the transfers that are running.
        self.pages.len() > 1 && self.position > after
    }

    fn send_page(&mut self, to: NodeId, number: u32, now: MonoTime, outbox: &mut Outbox) {
        if let Some(page) = self.pages.get(number as usize) {
            self.expiry = Timer::at(now + SNAPSHOT_EXPIRY);
            outbox.send_now(to, LogMessage::Snapshot(page.clone()));
        }
    }
}

impl Supplier {
    /// Starts to send a snapshot to a node that has applied only `after`.
    pub fn send_snapshot(
        &mut self,
        to: NodeId,
        after: LogPosition,
        storage: &Storage,
        now: MonoTime,
        outbox: &mut Outbox,
    ) {
        if let Some(offer) = &mut self.offer
            && offer.serves(after, storage.applied())
        {
            offer.send_page(to, 0, now, outbox);
            return;
        }

        if self.waiting.len() < MAX_WAITING_NODES {
            self.waiting.insert(to);
        }
        self.needs_snapshot = true;
    }

    /// Returns true once for each time that the caller must provide a snapshot.
    pub fn take_snapshot_need(&mut self) -> bool {
        mem::take(&mut self.needs_snapshot)
    }

    pub fn provide_snapshot(
        &mut self,
        state: Vec<Vec<u8>>,
        storage: &Storage,
        now: MonoTime,
        outbox: &mut Outbox,
    ) {
        // The state is older than the applied position, so the caller must provide another one.
        if outbox.has_state_change() {
            self.needs_snapshot = !self.waiting.is_empty();
            return;
        }

        let offer = self.offer.insert(Offer {
            position: storage.applied(),
            pages: snapshot::split(state, storage),
            expiry: Timer::at(now + SNAPSHOT_EXPIRY),
        });
        for node in mem::take(&mut self.waiting) {
            offer.send_page(node, 0, now, outbox);
        }
        self.needs_snapshot = false;
    }

    pub fn handle_page_request(
        &mut self,
        from: NodeId,
        checksum: u64,
        number: u32,
        now: MonoTime,
        outbox: &mut Outbox,
    ) {
        let Some(offer) = &mut self.offer else {
            return;
        };

        // If the snapshot has been replaced, the node starts again with the new one.
        let is_current = offer.pages.iter().any(|page| page.checksum == checksum);
        let number = if is_current { number } else { 0 };
        offer.send_page(from, number, now, outbox);
    }

    pub fn deadline(&self) -> Option<MonoTime> {
        self.offer.as_ref().map(|offer| offer.expiry.at)
    }

    pub fn handle_deadline(&mut self, now: MonoTime) {
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            self.offer = None;
        }
    }
}
