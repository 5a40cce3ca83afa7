//! The voter's role: it stores the leader's entries (Ongaro's Raft dissertation, 3.5).
//!
//! Invariant: a voter acknowledges an entry only after its disk has the leader's log up to that
//! entry, and never for a leader whose term is below its fence.

use crate::batch;
use crate::outbox::Outbox;
use crate::storage::Storage;
use peer_model::command_log::{Append, LeaderTerm, LogMessage, LogPosition};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};

/// The terms whose leaders this node may support.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fence {
    pub lowest_term: LeaderTerm,
    /// False on a worker, and on a voter that is still recovering the votes that it has cast.
    pub may_vote: bool,
}

impl Fence {
    pub fn admits(self, term: LeaderTerm) -> bool {
        self.may_vote && term >= self.lowest_term
    }
}

/// The voter's state, apart from its copy of the log.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Follower {
    /// A request that arrived before the committed entries that precede it. Keeping it saves the
    /// wait for the leader's resend.
    deferred: Option<Append>,
}

impl Follower {
    /// Handles a request of the leader. If this node first needs committed entries, it returns the
    /// position up to which it must fetch them. `None` means that the entries were stored or
    /// ignored.
    pub fn handle_append(
        &mut self,
        append: Append,
        fence: Fence,
        storage: &mut Storage,
        outbox: &mut Outbox,
    ) -> Option<LogPosition> {
        let term = append.term;
        // A deliberate bug, which only tests enable.
        let ignores_term = fence.may_vote && is_injected(Bug::AppendIgnoresTerm);
        if !fence.admits(term) && !ignores_term {
            return None;
        }

        storage.raise_term(term, outbox);
        storage.commit_through(append.committed, outbox);

        let is_stored = storage.merge(&append.batch, outbox);
        if is_stored {
            let position = append.batch.end();
            outbox.send_when_durable(term.leader(), LogMessage::Appended { term, position });
            return None;
        }

        // The batch does not fit this log. Fetching helps only if committed entries are missing.
        let committed = append.committed;
        if committed <= storage.applied() {
            return None;
        }

        self.deferred = Some(append);
        Some(committed)
    }

    /// Returns the deferred request, once the entries that precede it are applied.
    pub fn take_ready(&mut self, applied: LogPosition) -> Option<Append> {
        if self.deferred.as_ref()?.committed > applied {
            return None;
        }
        self.deferred.take()
    }

    pub fn drop_deferred(&mut self) {
        self.deferred = None;
    }
}

/// Returns true if `from` could have sent `append` as a correct leader.
pub(crate) fn is_valid(from: NodeId, append: &Append) -> bool {
    if append.term.leader() != from || append.batch.end().term > append.term {
        return false;
    }

    append.committed <= append.batch.previous && batch::is_valid(&append.batch)
}
