//! Splitting a snapshot into pages, and assembling it again (Ongaro's Raft dissertation, 5.1).
//!
//! A page has one part of the caller's state and one part of the replies, so the snapshot of a
//! small cluster is a single message.

use crate::batch::{MAX_INDEX, OVERHEAD_BYTES};
use crate::replies::last_forgotten;
use crate::storage::{Snapshot, Storage};
use peer_model::command_log::{LogMessage, LogPosition, SnapshotPage, StoredReply};
use peer_model::limits::{MAX_DELTA_BYTES, MAX_ENTRY_BYTES, MAX_REPLY_BYTES};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Maximum number of pages in a snapshot that a node accepts.
const MAX_PAGES: u32 = 65_536;
/// Maximum size of the state in a snapshot that a node accepts.
const MAX_STATE_BYTES: usize = 1024 * 1024 * 1024;

/// Returns the pages of the snapshot at the applied position. There is at least one.
pub(crate) fn split(state: Vec<Vec<u8>>, storage: &Storage) -> Vec<SnapshotPage> {
    let position = storage.applied();
    let replies = split_replies(storage);
    let count = u32::try_from(state.len().max(replies.len())).unwrap_or(u32::MAX);

    // Only this node computes the checksum, so the algorithm may differ between builds.
    let mut hasher = DefaultHasher::new();
    (position, &state).hash(&mut hasher);
    let checksum = hasher.finish();

    let mut state = state.into_iter();
    let mut replies = replies.into_iter();
    (0..count)
        .map(|number| SnapshotPage {
            position,
            checksum,
            number,
            count,
            replies: replies.next().unwrap_or_default(),
            state: state.next(),
        })
        .collect()
}

fn split_replies(storage: &Storage) -> Vec<Vec<StoredReply>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut bytes = 0;

    for reply in storage.replies().iter() {
        let reply_bytes = OVERHEAD_BYTES + reply.decision.reply.len();
        if bytes + reply_bytes > MAX_DELTA_BYTES {
            parts.push(part);
            part = Vec::new();
            bytes = 0;
        }
        part.push(reply.clone());
        bytes += reply_bytes;
    }

    parts.push(part);
    parts
}

/// The pages of one snapshot that have arrived so far. They are requested in order.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Download {
    snapshot: Snapshot,
    checksum: u64,
    count: u32,
    received: u32,
    state_bytes: usize,
}

impl Download {
    /// Returns an empty download of the snapshot to which `page` belongs.
    pub fn new(page: &SnapshotPage) -> Self {
        Self {
            snapshot: Snapshot {
                position: page.position,
                pages: Vec::new(),
                replies: Vec::new(),
            },
            checksum: page.checksum,
            count: page.count,
            received: 0,
            state_bytes: 0,
        }
    }

    pub fn position(&self) -> LogPosition {
        self.snapshot.position
    }

    /// Returns true if `page` is the next page of this snapshot.
    pub fn expects(&self, page: &SnapshotPage) -> bool {
        let is_same_snapshot = page.position == self.position() && page.checksum == self.checksum;
        is_same_snapshot && page.number == self.received
    }

    /// Adds the expected page. Returns false if the snapshot is invalid or too large.
    pub fn add(&mut self, page: SnapshotPage) -> bool {
        if !(1..=MAX_PAGES).contains(&self.count) || self.position().index > MAX_INDEX {
            return false;
        }

        if let Some(state) = page.state {
            self.state_bytes += state.len();
            if state.len() > MAX_ENTRY_BYTES || self.state_bytes > MAX_STATE_BYTES {
                return false;
            }
            self.snapshot.pages.push(state);
        }

        for reply in page.replies {
            if !self.is_next_reply(&reply) {
                return false;
            }
            self.snapshot.replies.push(reply);
        }

        self.received += 1;
        true
    }

    /// The replies must be in order and within the window, which also limits their number.
    fn is_next_reply(&self, reply: &StoredReply) -> bool {
        let applied = self.position().index;
        let previous = match self.snapshot.replies.last() {
            Some(previous) => previous.index,
            None => last_forgotten(applied),
        };

        (previous + 1..=applied).contains(&reply.index)
            && reply.decision.reply.len() <= MAX_REPLY_BYTES
    }

    pub fn next_request(&self) -> LogMessage {
        LogMessage::SnapshotRequest {
            checksum: self.checksum,
            number: self.received,
        }
    }

    pub fn is_complete(&self) -> bool {
        self.received == self.count
    }

    pub fn into_snapshot(self) -> Snapshot {
        self.snapshot
    }
}
