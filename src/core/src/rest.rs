//! What a cluster does less often while nothing happens in it, so that it costs next to nothing: nodes compare what they hold,
//! and ask each other whether they live.

use super::*;
use peer_membership::Regulars;

/// One random live node is asked for what we lack this often.
pub(super) const EXCHANGE_EVERY: Duration = Duration::from_millis(1_000);
/// And this often where nothing has changed for a while: whoever has something new isn't at rest, and asks. Each node has compared
/// ten times by then since it heard of the last change.
const EXCHANGE_EVERY_AT_REST: Duration = Duration::from_secs(30);
const AT_REST_AFTER: Duration = Duration::from_secs(10);
/// In a big cluster, for a while after the start: when many start at once nobody is there yet to be pushed to, and all that
/// all hold spreads by comparing.
const EXCHANGE_EVERY_YOUNG: Duration = Duration::from_millis(300);

/// When something last happened.
#[derive(Debug)]
pub(super) struct Stir {
    changes: u64,
    at: Mono,
}

impl Stir {
    pub fn new(now: Mono) -> Self {
        Self { changes: 0, at: now }
    }
}

impl Core {
    pub(super) fn notice_stir(&mut self, now: Now) {
        if self.stir.changes == self.changes {
            return;
        }
        self.stir = Stir { changes: self.changes, at: now.mono };
        self.next_exchange = self.next_exchange.min(now.mono + EXCHANGE_EVERY);
        self.listen_to_the_lease(now);
    }

    pub(super) fn listen_to_the_lease(&mut self, now: Now) {
        let regulars = self.regulars();
        self.membership.listen_to(regulars, now.mono);
    }

    pub(super) fn exchange_every(&self, now: Now) -> Duration {
        if self.membership.live_count() > limits::PUSH_TO_ALL_NODES {
            // What was pushed to a few has to reach everybody.
            return if now.mono < self.young_until { EXCHANGE_EVERY_YOUNG } else { EXCHANGE_EVERY };
        }
        let is_waited_for = !self.pending.is_empty() || !self.voters_behind().is_empty();
        let rests = !is_waited_for && now.mono.since(self.stir.at) >= AT_REST_AFTER;
        if rests { EXCHANGE_EVERY_AT_REST } else { EXCHANGE_EVERY }
    }

    /// The holder of the lease hears each voter whenever it renews, and they hear it.
    fn regulars(&self) -> Regulars {
        let voters = &self.lease.electorate().voters;
        let Some((holder, _)) = self.holder() else { return Regulars::default() };
        if !voters.contains(&self.me) || !voters.contains(&holder) {
            return Regulars::default();
        }
        let nodes = if holder == self.me {
            voters.iter().copied().filter(|voter| *voter != self.me).collect()
        } else {
            vec![holder]
        };
        let are_all_missed = self.reachable().all(|node| voters.contains(&node));
        Regulars { nodes, every: self.lease.renews_every(), are_all_missed }
    }
}
