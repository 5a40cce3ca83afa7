//! Whether the voters are there at all: asked for a word, which takes no disk, they answer within a round trip. A voter whose
//! machine is gone isn't known to be down for some seconds; a write needn't wait that long for it.

use super::*;
use peer_model::lease::ElectorateId;

/// So long the voters have to say a word at all, if their last ones came quickly; else [`PATIENCE`] times as long as those took.
pub(super) const LEAST_SILENCE: Duration = Duration::from_millis(90);
const PATIENCE: u32 = 4;

/// How long it takes until a majority of the voters has said a word.
pub(super) struct WordTakes {
    lately: Duration,
    /// The electorate that was last asked only to learn it.
    learnt_of: Option<ElectorateId>,
    /// Since when, until it has answered.
    asked: Option<Mono>,
}

impl WordTakes {
    /// A little under a round trip of `rtt`, until the voters have shown how long it is.
    pub fn at_most(rtt: Duration) -> Self {
        Self { lately: rtt / PATIENCE, learnt_of: None, asked: None }
    }
}

impl Core {
    /// Returns until when a majority must have answered; `None` where this node is the only voter.
    pub(super) fn ask_voters_for_a_word(&mut self, now: Now) -> Option<Mono> {
        let others: Vec<NodeId> = self.lease.electorate().voters.iter().copied().filter(|v| *v != self.me).collect();
        others.iter().for_each(|voter| self.membership.ask_for_a_word(*voter, now.mono));
        (!others.is_empty()).then(|| now.mono + LEAST_SILENCE.max(self.word_takes.lately * PATIENCE))
    }

    /// Whether a majority of the voters was heard since it was asked, at `asked`. If so their next word is expected as soon.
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

    /// Asks each new electorate once, as soon as it can be reached, so that the first write already knows how long to wait. A word
    /// that was lost on the way says nothing about the next one. Where there are many they would all ask the same few at once.
    /// Returns whether it asked.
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
