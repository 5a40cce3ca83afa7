//! The end of a suspicion that has timed out: the suspect is marked as down, or gets more time.
//!
//! The suspect gets more time in these cases:
//!
//! - It has sent a message since the suspicion began.
//! - Load has extended the timeout.
//! - This node is isolated, and may be partitioned itself. If that lasts, it marks all members as
//!   down together and rejoins.
//! - There is no [reference round trip](crate::suspicion) yet. The suspect's answer could then
//!   still be waiting in a queue.

use crate::identity;
use crate::timers::TimerEvent;
use crate::{Membership, Reply, SyncScope};
use peer_model::ids::NodeId;
use std::time::Duration;

/// After being isolated for this long, a node concludes that it is partitioned from the cluster.
const MAX_ISOLATION: Duration = Duration::from_secs(6);

impl Membership {
    /// Marks the suspect as down if the suspicion has timed out, unless one of the cases in the
    /// module's documentation applies.
    pub(crate) fn handle_suspicion_timeout(&mut self, node: NodeId) {
        let now = self.detector_now();
        let Some(suspicion) = self.suspicions.open.get(&node) else {
            return;
        };
        if now < suspicion.expires_at {
            return;
        }

        if self.is_resolved(suspicion) {
            self.suspicions.cancel(node);
            return;
        }

        // The suspect is running, although its refutation has not arrived.
        let last_seen = self.table.get(node).and_then(|info| info.last_seen);
        if last_seen.is_some_and(|at| at > suspicion.since) {
            self.restart_suspicion(node);
            return;
        }

        // Load extends the timeout. `handle_extended_timeouts` tries again at the next probe.
        let reference_slowdown = suspicion.reference_slowdown.unwrap_or(1);
        let slowdown = self.load.slowdown_of(node).max(reference_slowdown);
        if slowdown > 1 && now < suspicion.deadline(self.config.suspect_to_down * slowdown) {
            return;
        }

        // Without a reference round trip, the suspicion stays open until a later probe.
        let has_reference_round_trip = suspicion.reference_slowdown.is_some();
        if self.is_isolated() {
            self.handle_timeout_while_isolated(node);
        } else if has_reference_round_trip {
            self.expire_suspicion(node);
        }
    }

    /// Handles the checks and suspicions whose timers have fired, but whose timeouts the load has
    /// extended. They have no further timers, because the load may rise or fall at any time.
    pub(crate) fn handle_extended_timeouts(&mut self) {
        for node in self.checks.nodes() {
            self.finish_check(node);
        }
        for node in self.suspicions.nodes() {
            self.handle_suspicion_timeout(node);
        }
    }

    /// Starts a new timeout for `node`, and requests all confirmations again.
    fn restart_suspicion(&mut self, node: NodeId) {
        let now = self.detector_now();
        let timeout = self.config.suspect_to_down;
        if let Some(suspicion) = self.suspicions.open.get_mut(&node) {
            suspicion.restart(timeout, now);
        }

        self.schedule_suspicion_timeout(node, timeout);
        self.request_confirmations(node);
    }

    /// Defers the expired suspicion of `node`, or marks all members as down together. An isolated
    /// node cannot distinguish the failure of one member from its own partition.
    fn handle_timeout_while_isolated(&mut self, node: NodeId) {
        let now = self.detector_now();

        let all_members_expired = self
            .swim
            .active()
            .all(|member| self.suspicions.is_expired(member.id().node, now));
        if all_members_expired {
            for suspect in self.suspicions.nodes() {
                self.expire_suspicion(suspect);
            }
            return;
        }

        if self.local_health.silence(now) > MAX_ISOLATION * self.load.slowdown() {
            self.mark_all_down();
            return;
        }

        let retry_after = self.timing().probe_period;
        self.timers
            .schedule_within(TimerEvent::SuspicionTimeout(node), retry_after, self.now);
    }

    /// Ends the suspicion of `node`, and marks the member as down unless it has refuted.
    fn expire_suspicion(&mut self, node: NodeId) {
        let Some(suspicion) = self.suspicions.open.remove(&node) else {
            return;
        };
        if self.is_resolved(&suspicion) {
            return;
        }

        self.mark_down(node);

        // A member that is running rejoins when it receives this entry.
        self.send_member_its_entry(node, Reply::NotRequested);
    }

    /// Marks all members as down after a long isolation. foca, the SWIM library, then reports that
    /// no member is left, which triggers a rejoin.
    fn mark_all_down(&mut self) {
        let updates = self
            .swim
            .active()
            .map(|member| identity::with_state(member, foca::State::Down))
            .collect();

        let effects = self.swim.apply_without_gossip(updates);
        self.apply_effects(effects, SyncScope::All, None);
    }
}
