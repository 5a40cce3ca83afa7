//! Idle backoff: slows anti-entropy and failure detection while nothing changes, so that an idle
//! cluster sends very little traffic.

use super::*;
use peer_membership::Regulars;

/// The normal interval between anti-entropy rounds, each with one random live node.
pub(super) const EXCHANGE_EVERY: Duration = Duration::from_millis(1_000);
/// The interval on an idle node. It is safe to be slow: a node with new records is not idle and
/// starts rounds itself, and each node runs about ten rounds after the last change before it
/// becomes idle.
const EXCHANGE_EVERY_AT_REST: Duration = Duration::from_secs(30);
const AT_REST_AFTER: Duration = Duration::from_secs(10);
/// The interval in a large cluster shortly after startup. When many nodes start at once, they have
/// no peers to push to yet, so their records spread only by anti-entropy.
const EXCHANGE_EVERY_YOUNG: Duration = Duration::from_millis(300);

/// The time of the last change to a record, a node's liveness or the lease.
#[derive(Debug)]
pub(super) struct Stir {
    changes: u64,
    at: Mono,
}

impl Stir {
    /// Treats `now` as the time of the last change.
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

    /// Updates the set of members whose lease messages serve as heartbeats, so that they need not
    /// be probed.
    pub(super) fn listen_to_the_lease(&mut self, now: Now) {
        let regulars = self.regulars();
        self.membership.listen_to(regulars, now.mono);
    }

    pub(super) fn exchange_every(&self, now: Now) -> Duration {
        if self.membership.live_count() > limits::PUSH_TO_ALL_NODES {
            // Pushes reach only some nodes, so anti-entropy must cover the rest.
            return if now.mono < self.young_until { EXCHANGE_EVERY_YOUNG } else { EXCHANGE_EVERY };
        }
        let is_waited_for = !self.pending.is_empty() || !self.voters_behind().is_empty();
        let rests = !is_waited_for && now.mono.since(self.stir.at) >= AT_REST_AFTER;
        if rests { EXCHANGE_EVERY_AT_REST } else { EXCHANGE_EVERY }
    }

    /// Returns the members that this node exchanges lease renewals with: all other voters if it is
    /// the leader, or the leader if it is a voter.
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
