//! Quorum probe: pings the voters so that a write fails fast without a quorum.
//!
//! The failure detector needs several seconds to mark a voter down. A ping needs no disk write, so
//! it takes one round trip.

use super::*;
use peer_model::voter_set::ElectorateId;

/// The minimum ping timeout. The actual timeout is [`RTT_MULTIPLIER`] times the estimated round
/// trip, if that is longer.
pub(super) const LEAST_SILENCE: Duration = Duration::from_millis(90);
const PATIENCE: u32 = 4;

/// An estimate of the time in which a majority of the voters responds to a ping.
pub(super) struct WordTakes {
    lately: Duration,
    /// The last voter set that was pinged only to measure the round trip.
    learnt_of: Option<ElectorateId>,
    /// When that ping was sent, until a majority has responded.
    asked: Option<Mono>,
}

impl WordTakes {
    /// Creates an estimate that gives a ping timeout of about `rtt` until the first measurement.
    pub fn at_most(rtt: Duration) -> Self {
        Self { lately: rtt / PATIENCE, learnt_of: None, asked: None }
    }
}

impl Core {
    /// Pings the other voters and returns the deadline for a majority to respond. Returns `None` if
    /// there are no other voters.
    pub(super) fn ask_voters_for_a_word(&mut self, now: Now) -> Option<Mono> {
        let others: Vec<NodeId> = self.lease.electorate().voters.iter().copied().filter(|v| *v != self.me).collect();
        others.iter().for_each(|voter| self.membership.ask_for_a_word(*voter, now.mono));
        (!others.is_empty()).then(|| now.mono + LEAST_SILENCE.max(self.word_takes.lately * PATIENCE))
    }

    /// Returns true if a majority of the voters has responded since `sent_at`, and then updates the
    /// estimate.
    pub(super) fn voters_have_spoken(&mut self, asked: Mono, now: Now) -> bool {
        let speaks = self.a_majority_spoke_since(asked);
        if speaks {
            self.word_takes.lately = now.mono.since(asked).max(self.word_takes.lately * 3 / 4);
        }
        speaks
    }

    fn a_majority_spoke_since(&self, asked: Mono) -> bool {
        let electorate = self.lease.electorate();
        let speaks = |voter: &&NodeId| **voter == self.me || self.membership.was_heard_since(**voter, asked);
        electorate.is_majority(electorate.voters.iter().filter(speaks))
    }

    /// Pings each new voter set once, as soon as it is reachable, so that the first write already
    /// has a good timeout. Returns true if it sent pings.
    ///
    /// The measurement can only lower the estimate, because a lost ping would inflate it. Large
    /// clusters skip it, because all nodes would ping the same few voters at once.
    pub(super) fn time_a_word(&mut self, now: Now) -> bool {
        let current = Some(self.lease.electorate().id);
        let is_new = self.word_takes.learnt_of != current;
        let are_few = self.membership.live_count() <= limits::PUSH_TO_ALL_NODES;
        if is_new && are_few && self.a_majority_spoke_since(Mono(0)) {
            self.word_takes.learnt_of = current;
            self.word_takes.asked = self.ask_voters_for_a_word(now).map(|_| now.mono);
            return self.word_takes.asked.is_some();
        }
        if let Some(asked) = self.word_takes.asked.filter(|asked| self.a_majority_spoke_since(*asked)) {
            self.word_takes.lately = self.word_takes.lately.min(now.mono.since(asked));
            self.word_takes.asked = None;
        }
        false
    }
}
