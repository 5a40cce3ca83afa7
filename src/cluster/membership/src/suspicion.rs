//! Suspicions: the time that a silent member gets to show that it is running, before it is marked
//! as down. They follow Lifeguard (Dadgar, Phillips and Currey, 2018), on top of foca.
//!
//! 1. This node suspects a member that answers neither directly nor through other members.
//! 2. It notifies the suspect repeatedly. A running suspect refutes the suspicion.
//! 3. It requests a few confirmers to check the suspect. Each one that gets no response shortens
//!    the timeout, down to a third.
//! 4. At the timeout, the module `expiry` marks the suspect as down or gives it more time.
//!
//! The fault may be this node's own, so this file also collects two kinds of evidence for `expiry`:
//!
//! - A *reference round trip* is any member's answer to a probe that was sent during the suspicion.
//!   Without one, the suspect's answer could still be waiting in a queue.
//! - This node may be isolated. When messages arrive again, it resends and extends its suspicions.
//!
//! Finally, this file follows up on other nodes' suspicions whose outcome never arrives.

mod expiry;

use super::identity::{self, Member as FocaMember};
use super::timers::TimerEvent;
use super::{Membership, Output, Reply, SyncScope};
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::time::MonoTime;
use rand::seq::IteratorRandom;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Lifeguard's K: the number of members that are requested to confirm a suspicion.
const CONFIRMERS: usize = 3;
/// The timeout of an unconfirmed suspicion, as a multiple of `suspect_to_down`.
const MAX_TIMEOUT_MULTIPLIER: u32 = 3;
/// The multiple of `suspect_to_down` after which most suspicions are resolved and the suspect has
/// had time to refute.
const UNRESOLVED_SUSPICION_MULTIPLIER: u32 = 2;
/// A node is isolated after this many probe periods without a message from any member.
const ISOLATION_PERIODS: u32 = 3;

/// This node's suspicion of one member. All times are in detector time, a clock that pauses while
/// this node is stalled.
#[derive(Debug)]
struct Suspicion {
    /// foca's entry for the suspect. The suspicion ends when the entry changes, for example because
    /// the suspect has refuted it or restarted.
    member: FocaMember,
    /// When the suspicion began or was last restarted.
    since: MonoTime,
    /// When the suspicion times out, unless load extends the timeout.
    expires_at: MonoTime,
    /// The members that were requested to check the suspect.
    confirmers: BTreeSet<NodeId>,
    /// The confirmers that could not reach the suspect either.
    confirmed: BTreeSet<NodeId>,
    /// The factor by which the timeout must grow, judging by the fastest reference round trip.
    /// `None` until the first one, and 1 if it was fast enough.
    reference_slowdown: Option<u32>,
}

impl Suspicion {
    /// Returns when the suspicion times out with its current confirmations, if a fully confirmed
    /// suspicion lasts for `min_timeout`.
    fn deadline(&self, min_timeout: Duration) -> MonoTime {
        self.since + suspicion_timeout(min_timeout, self.confirmed.len(), self.confirmers.len())
    }

    /// Discards the evidence so far and starts a new timeout.
    fn restart(&mut self, timeout: Duration, now: MonoTime) {
        self.since = now;
        self.expires_at = now + timeout;
        self.confirmed.clear();
        self.reference_slowdown = None;
    }
}

/// Returns Lifeguard's suspicion timeout when `confirmed` of `requested` members have confirmed.
/// The first confirmation shortens it the most. Without confirmers, it is `min_timeout`.
fn suspicion_timeout(min_timeout: Duration, confirmed: usize, requested: usize) -> Duration {
    if requested == 0 || confirmed >= requested {
        return min_timeout;
    }

    let max_timeout = min_timeout * MAX_TIMEOUT_MULTIPLIER;
    let share = (confirmed as f64 + 1.0).ln() / (requested as f64 + 1.0).ln();
    max_timeout - (max_timeout - min_timeout).mul_f64(share)
}

/// The suspicions for which this node runs a timeout. A member can also be suspect without one,
/// because of another node's gossip. All times are in detector time.
#[derive(Debug, Default)]
pub(super) struct Suspicions {
    open: BTreeMap<NodeId, Suspicion>,
}

impl Suspicions {
    /// Returns true if this node suspects no member.
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns true if this node suspects `node`.
    pub fn contains(&self, node: NodeId) -> bool {
        self.open.contains_key(&node)
    }

    /// Returns when this node's suspicion of `node` times out, or `None` without a suspicion.
    pub fn expires_at(&self, node: NodeId) -> Option<MonoTime> {
        self.open.get(&node).map(|suspicion| suspicion.expires_at)
    }

    /// Drops the suspicion of `node`.
    pub fn cancel(&mut self, node: NodeId) {
        self.open.remove(&node);
    }

    /// Drops all suspicions. They are unreliable once this node has had to rejoin.
    pub fn clear(&mut self) {
        self.open.clear();
    }

    /// Records the answer to a probe that was sent at `sent_at` and that was slow enough to
    /// multiply timeouts by `slowdown`. It is a reference round trip for every suspicion that had
    /// begun by then.
    pub fn record_answer(&mut self, sent_at: MonoTime, slowdown: u32) {
        for suspicion in self.open.values_mut() {
            if suspicion.since <= sent_at {
                let fastest_so_far = suspicion.reference_slowdown.unwrap_or(slowdown);
                suspicion.reference_slowdown = Some(fastest_so_far.min(slowdown));
            }
        }
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.open.keys().copied().collect()
    }

    fn is_expired(&self, node: NodeId, now: MonoTime) -> bool {
        self.expires_at(node).is_some_and(|at| at <= now)
    }

    /// Makes all suspicions begin at `now` and last for at least `min_timeout`. Returns the
    /// suspects with their deadlines.
    fn extend_all(&mut self, min_timeout: Duration, now: MonoTime) -> Vec<(NodeId, MonoTime)> {
        let mut deadlines = Vec::new();
        for (node, suspicion) in &mut self.open {
            suspicion.since = now;
            suspicion.expires_at = suspicion.expires_at.max(now + min_timeout);
            deadlines.push((*node, suspicion.expires_at));
        }
        deadlines
    }

    /// Records that `confirmer` could not reach `node` either. Returns the new deadline of the
    /// suspicion, or `None` if it has not become earlier.
    fn confirm(
        &mut self,
        node: NodeId,
        confirmer: NodeId,
        min_timeout: Duration,
    ) -> Option<MonoTime> {
        let suspicion = self.open.get_mut(&node)?;
        if !suspicion.confirmers.contains(&confirmer) {
            return None;
        }
        suspicion.confirmed.insert(confirmer);

        let deadline = suspicion.deadline(min_timeout);
        if deadline >= suspicion.expires_at {
            return None;
        }

        suspicion.expires_at = deadline;
        Some(deadline)
    }
}

// Received messages and isolation.
impl Membership {
    /// Records a direct message from `node`.
    pub(super) fn on_direct_message(&mut self, node: NodeId) {
        let now = self.detector_now();

        let was_unresponsive = self.table.record_message(node, now);
        if was_unresponsive {
            self.outputs.push_back(Output::ReachabilityChanged(node));
        }

        // Any message counts as the answer to a probe or a check.
        self.timers.cancel(TimerEvent::ProbeTimeout(node));
        self.checks.record_response(node);

        let was_isolated = self.is_isolated();
        self.local_health.record_message(now);
        if was_isolated {
            self.resend_suspicions();
        }
    }

    /// Returns true if this node has received no message from any member for several probe periods.
    pub(super) fn is_isolated(&self) -> bool {
        let silence = self.local_health.silence(self.detector_now());
        silence > self.timing().probe_period * ISOLATION_PERIODS
    }

    /// Resends and extends all suspicions after isolation ends. The earlier notifications were
    /// probably lost, so the suspects could not refute them.
    fn resend_suspicions(&mut self) {
        let now = self.detector_now();
        let deadlines = self.suspicions.extend_all(self.config.suspect_to_down, now);

        for (node, deadline) in deadlines {
            self.schedule_suspicion_timeout(node, deadline.since(now));
            self.send_member_its_entry(node, Reply::Requested);
            self.request_confirmations(node);
        }
    }
}

// Suspicions that any node has raised.
impl Membership {
    /// Reacts to a member becoming suspect: schedules [`TimerEvent::UnresolvedSuspicionTimeout`],
    /// and checks the member if it is a neighbor (one that this node probes).
    pub(super) fn on_member_suspected(&mut self, node: NodeId) {
        self.timers.schedule(
            TimerEvent::UnresolvedSuspicionTimeout(node),
            self.unresolved_suspicion_timeout(),
            self.now,
        );

        if self.is_neighbor(node) {
            self.start_check(node);
        }
    }

    /// Starts a push-pull (a comparison of member tables with a neighbor) if another node's
    /// suspicion of `node` is still unresolved.
    ///
    /// Either the suspicion has not timed out yet, or the gossip that resolved the suspicion did
    /// not reach this node. Gossip can miss nodes, and the regular push-pull is infrequent.
    pub(super) fn handle_unresolved_suspicion(&mut self, node: NodeId) {
        if self.table.liveness(node) != Some(Liveness::Suspect) {
            return;
        }
        // This node's own timeout resolves the suspicion.
        if self.suspicions.contains(node) {
            return;
        }

        self.schedule.push_pull_now(self.now);
        self.timers.schedule(
            TimerEvent::UnresolvedSuspicionTimeout(node),
            self.timing().probe_period,
            self.now,
        );
    }

    /// Returns the time after which a suspicion should have been resolved.
    pub(super) fn unresolved_suspicion_timeout(&self) -> Duration {
        UNRESOLVED_SUSPICION_MULTIPLIER * self.timing().suspect_to_down
    }
}

// This node's own suspicions.
impl Membership {
    /// Marks a live member as suspect, starts the timeout of the suspicion, and notifies the
    /// suspect and the confirmers.
    pub(super) fn mark_suspect(&mut self, node: NodeId) {
        let Some(member) = self.swim.find(node) else {
            return;
        };
        if member.state() == foca::State::Down {
            return;
        }

        let suspect = identity::with_state(member, foca::State::Suspect);
        let effects = self.swim.apply_and_gossip(vec![suspect.clone()]);
        self.apply_effects(effects, SyncScope::Members(vec![node]), None);

        // An open suspicion of the same incarnation keeps its timeout and its confirmations.
        let existing = self.suspicions.open.get(&node);
        if existing.is_some_and(|suspicion| suspicion.member == suspect) {
            return;
        }

        let confirmers = self.select_confirmers(node);
        let now = self.detector_now();
        // No member has confirmed yet, so this is the longest timeout.
        let timeout = suspicion_timeout(self.config.suspect_to_down, 0, confirmers.len());
        let suspicion = Suspicion {
            member: suspect,
            since: now,
            expires_at: now + timeout,
            confirmers,
            confirmed: BTreeSet::new(),
            reference_slowdown: None,
        };
        self.suspicions.open.insert(node, suspicion);

        self.schedule_probe();
        self.schedule_suspicion_timeout(node, timeout);
        self.notify_suspect(node);
        self.request_confirmations(node);
    }

    /// Selects the confirmers at random among the neighbors that are not workers. Skips neighbors
    /// that may have failed themselves.
    fn select_confirmers(&mut self, suspect: NodeId) -> BTreeSet<NodeId> {
        let candidates = self
            .full_neighbors()
            .into_iter()
            .filter(|node| *node != suspect)
            .filter(|node| self.table.liveness(*node) == Some(Liveness::Alive))
            .filter(|node| !self.checks.awaits_response(*node));

        BTreeSet::from_iter(candidates.sample(&mut self.rng, CONFIRMERS))
    }

    fn schedule_suspicion_timeout(&mut self, node: NodeId, after: Duration) {
        self.timers
            .schedule(TimerEvent::SuspicionTimeout(node), after, self.now);
    }

    /// Notifies the suspect, so that it can refute, and schedules the next notification.
    fn notify_suspect(&mut self, node: NodeId) {
        let period = self.timing().probe_period;
        self.timers
            .schedule(TimerEvent::RenotifySuspect(node), period, self.now);
        self.send_member_its_entry(node, Reply::Requested);
    }

    /// Notifies the suspect again, once per probe period until the suspicion ends.
    pub(super) fn renotify_suspect(&mut self, node: NodeId) {
        let Some(suspicion) = self.suspicions.open.get(&node) else {
            return;
        };

        if self.is_resolved(suspicion) {
            self.suspicions.cancel(node);
        } else {
            self.notify_suspect(node);
        }
    }

    /// Returns true if foca's entry for the suspect has changed, for example by a refutation.
    fn is_resolved(&self, suspicion: &Suspicion) -> bool {
        self.swim.find(suspicion.member.id().node) != Some(&suspicion.member)
    }

    /// Requests a check of `node` from each confirmer that has not confirmed yet.
    fn request_confirmations(&mut self, node: NodeId) {
        let Some(entry) = self.swim.find(node).map(identity::to_entry) else {
            return;
        };
        let Some(suspicion) = self.suspicions.open.get(&node) else {
            return;
        };

        let unconfirmed: Vec<NodeId> = suspicion
            .confirmers
            .difference(&suspicion.confirmed)
            .copied()
            .collect();
        for confirmer in unconfirmed {
            // The answer to this probe is a reference round trip.
            self.send_probe(confirmer);
            self.send_entries(confirmer, vec![entry.clone()], Reply::Requested);
        }
    }

    /// Records that `confirmer` could not reach `node` either, which shortens the timeout.
    pub(super) fn record_confirmation(&mut self, node: NodeId, confirmer: NodeId) {
        let min_timeout = self.config.suspect_to_down;
        if let Some(deadline) = self.suspicions.confirm(node, confirmer, min_timeout) {
            self.schedule_suspicion_timeout(node, deadline.since(self.detector_now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspicion_timeout_shrinks_with_each_confirmation() {
        let min_timeout = Duration::from_secs(1);
        assert_eq!(suspicion_timeout(min_timeout, 0, 3), 3 * min_timeout);
        assert_eq!(suspicion_timeout(min_timeout, 3, 3), min_timeout);
        assert_eq!(
            suspicion_timeout(min_timeout, 0, 0),
            min_timeout,
            "no other member is available to confirm"
        );
        let steps: Vec<Duration> = (0..=3)
            .map(|n| suspicion_timeout(min_timeout, n, 3))
            .collect();
        assert!(steps.is_sorted_by(|a, b| a > b));
        assert!(
            steps[0] - steps[1] > steps[1] - steps[2],
            "the first confirmation has the largest effect"
        );
    }
}
