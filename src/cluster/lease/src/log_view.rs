//! The lease's view of the command log, which decides whether a candidate can be elected.
//!
//! A voter refuses a candidate whose log is behind its own. A committed entry is on a majority
//! of the voters, so every later leader has it (Ongaro, "Consensus: Bridging Theory and Practice",
//! section 3.6.1).
//!
//! A refused candidate lets the other voters go first: it stops sending, yields to any other
//! candidate, and starts its later campaigns late. Votes that are already on their way still count,
//! because the voter that is ahead may be unable to campaign. The voter with the most up-to-date
//! log is never delayed, so two voters cannot wait for each other.
//!
//! A restarted voter's disk may have lost entries. In its recovery, it therefore queries the other
//! voters for their log positions. The result is its [log floor](crate::recovery): it also refuses
//! a candidate whose log is behind that position, even itself.

use super::Lease;
use super::proposer::Role;
use peer_model::command_log::{LeaderTerm, LogPosition};
use peer_model::ids::NodeId;
use peer_model::record::Term;
use peer_model::time::MonoTime;

/// The positions of one node's command log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LogState {
    /// The last entry, which may be uncommitted.
    pub last: LogPosition,
    /// The last entry that the node has applied. It is committed.
    pub applied: LogPosition,
}

impl LogState {
    /// The state of an empty log.
    pub const EMPTY: Self = Self {
        last: LogPosition::START,
        applied: LogPosition::START,
    };
}

/// What this node knows about its own log and about logs that are ahead of it.
#[derive(Debug, Clone, Hash)]
pub(super) struct LogView {
    /// The positions of this node's log.
    pub own: LogState,
    /// The highest term that this node's log has seen. The node never leads below it.
    pub term: LeaderTerm,
    /// The position that a voter required of this candidate, until the log reaches it or an
    /// election succeeds.
    pub required: Option<LogPosition>,
    /// The log floor that applies if the disk turns out to be restored after the last recovery.
    pub floor_if_restored: LogPosition,
    /// The node that reported the highest applied position during the last recovery.
    pub floor_source: Option<NodeId>,
    /// A node that may have committed entries that this candidate needs.
    pub fetch_from: Option<NodeId>,
}

impl Default for LogView {
    fn default() -> Self {
        Self {
            own: LogState::EMPTY,
            term: LeaderTerm::ZERO,
            required: None,
            floor_if_restored: LogPosition::START,
            floor_source: None,
            fetch_from: None,
        }
    }
}

impl LogView {
    /// Returns true if a voter has refused this node because of its log.
    pub fn is_behind(&self) -> bool {
        self.required.is_some()
    }

    /// Forgets what other nodes have reported about their logs.
    pub fn forget_reports(&mut self) {
        *self = Self {
            own: self.own,
            term: self.term,
            ..Self::default()
        };
    }
}

impl Lease {
    /// Sets the positions of this node's command log. The lease must have the current ones before
    /// it handles a message or a deadline.
    pub fn set_log(&mut self, log: LogState, now: MonoTime) {
        if log == self.log.own {
            return;
        }

        self.log.own = log;
        self.observe_log_term(log.last.term, now);
        self.resume_campaign_if_caught_up(now);

        // A retiring leader, which is to leave the voter set, waits for its last entry to be
        // committed.
        if self.is_retiring() {
            self.reconfigure(now);
        }
    }

    /// Records that the command log has seen a leader of `term`, and steps down if this node's own
    /// term is lower.
    pub fn observe_log_term(&mut self, term: LeaderTerm, now: MonoTime) {
        if term <= self.log.term {
            return;
        }

        self.log.term = term;
        self.observe_round(term.ballot.round);

        let own_term = self.role.ballot().map(|ballot| self.in_own_epoch(ballot));
        if own_term.is_some_and(|own| own < term) {
            self.step_down(now);
        }
    }

    /// Returns a node whose committed entries this node needs in order to be elected. The caller
    /// should fetch them. Each refusal of this candidate is reported once.
    pub fn take_log_source(&mut self) -> Option<NodeId> {
        self.log.fetch_from.take()
    }

    /// Returns the position that a candidate's log must have reached for this voter's promise.
    pub(super) fn required_log(&self) -> LogPosition {
        self.log.own.last.max(self.durable.log_floor)
    }

    /// Handles a voter's refusal of `ballot` because this node's log has not reached `required`.
    pub(super) fn on_log_behind(
        &mut self,
        from: NodeId,
        ballot: Term,
        required: LogPosition,
        now: MonoTime,
    ) {
        let Role::Preparing(preparing) = &mut self.role else {
            return;
        };
        if preparing.ballot != ballot {
            return;
        }

        let delay = self.timing.behind_candidate_delay();
        preparing.resend_at = now + self.jitter.optional_delay(delay);
        self.log.required = Some(required);

        // This node refuses itself only because of its log floor.
        self.log.fetch_from = if from == self.me {
            self.log.floor_source
        } else {
            Some(from)
        };

        // The log may have grown since the `Prepare` was sent.
        self.resume_campaign_if_caught_up(now);
    }

    /// Ends the delay of a refused candidate once its log has reached the required position.
    fn resume_campaign_if_caught_up(&mut self, now: MonoTime) {
        let Some(required) = self.log.required else {
            return;
        };
        if self.log.own.last < required {
            return;
        }

        self.log.required = None;
        self.log.fetch_from = None;
        match &mut self.role {
            Role::Follower => self.advance_campaign(now),
            Role::Preparing(preparing) => preparing.resend_at = now,
            Role::Leading(_) => {}
        }
    }
}
