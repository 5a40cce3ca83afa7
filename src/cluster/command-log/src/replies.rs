//! The table of replies, which makes a command take effect at most once (Ongaro's Raft
//! dissertation, 6.3).
//!
//! Invariant: the table has the replies of exactly the last [`REPLY_WINDOW`] applied entries. It is
//! therefore the same on all nodes that have applied the same entries.

use crate::{Writes, disk};
use peer_model::command_log::{Entry, StoredReply};
use peer_model::ids::CommandId;
use peer_model::limits::REPLY_WINDOW;
use std::collections::VecDeque;

/// The recent replies, oldest first. Every node keeps them, so they have no index by id: a search
/// takes microseconds, and an index would double the memory.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Replies(VecDeque<StoredReply>);

impl Replies {
    pub fn new(replies: Vec<StoredReply>) -> Self {
        Self(replies.into())
    }

    pub fn iter(&self) -> impl Iterator<Item = &StoredReply> {
        self.0.iter()
    }

    pub fn find(&self, id: CommandId) -> Option<&StoredReply> {
        self.find_after(id, 0)
    }

    /// Searches only the entries after `index`.
    pub fn find_after(&self, id: CommandId, index: u64) -> Option<&StoredReply> {
        self.0
            .iter()
            .rev()
            .take_while(|reply| reply.index > index)
            .find(|reply| reply.decision.command == id)
    }

    /// Adds the reply of a newly applied entry, and drops the one that leaves the window.
    pub fn record(&mut self, entry: &Entry, writes: &mut Writes) {
        let index = entry.position.index;

        while let Some(oldest) = self.0.front()
            && oldest.index <= last_forgotten(index)
        {
            disk::delete(writes, disk::reply_key(oldest.index));
            self.0.pop_front();
        }

        if let Some(decision) = entry.decision.clone() {
            let reply = StoredReply { index, decision };
            disk::put(writes, disk::reply_key(index), &reply);
            self.0.push_back(reply);
        }
    }

    /// Replaces the table with that of a snapshot. No key is written twice.
    pub fn replace(&mut self, replies: Vec<StoredReply>, writes: &mut Writes) {
        for old in &self.0 {
            let search = replies.binary_search_by_key(&old.index, |reply| reply.index);
            if search.is_err() {
                disk::delete(writes, disk::reply_key(old.index));
            }
        }

        for reply in &replies {
            disk::put(writes, disk::reply_key(reply.index), reply);
        }
        self.0 = replies.into();
    }
}

/// Returns the highest index whose reply is no longer kept once entry `applied` is applied.
pub(crate) fn last_forgotten(applied: u64) -> u64 {
    applied.saturating_sub(REPLY_WINDOW)
}
