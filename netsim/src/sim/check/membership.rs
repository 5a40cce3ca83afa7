//! Membership checks.
//!
//! - M1 to M3: see [`crate::invariants::members`].
//! - M5 (safety part): no running node is marked down during a fault-free period.
//! - M6: an isolated node remembers the other members and keeps announcing itself to them.

use super::World;
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use std::time::Duration;

/// Upper bound on the delay between two announcements.
const MAX_ANNOUNCE_DELAY: Duration = Duration::from_secs(7);

impl World {
    /// Checks M2 and M5 when node `n` reports `node` as up or down.
    pub(in crate::sim) fn check_liveness_notice(&mut self, n: usize, node: NodeId, up: bool) {
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        // A "down" decision belongs to the generation that `n` had before this event. If the event
        // made `n` rejoin, the decision no longer counts.
        let (own_generation, previous_generation) = (core.inspect().generation(), self.nodes[n].membership_generation);
        // Read the current state, because the notice may have become outdated within the same
        // event.
        let Some((generation, liveness)) = core.inspect().member_generation(node) else { return };
        let history = &mut self.check.generation_histories[n];
        let mut violation = None;
        if up && liveness <= Liveness::Suspect {
            violation = history.check_up(own_generation, node, generation);
            history.mark_seen_up(node);
        } else if !up && liveness == Liveness::Down && history.was_seen_up(node) {
            history.mark_down(previous_generation, node, generation);
        }
        self.report_for_node(n, violation);
        if !up
            && self.is_fault_free()
            && self.is_running_member(n)
            && self.index_of(node).is_some_and(|o| self.is_running_member(o))
        {
            let other = self.index_of(node);
            self.report_violation("M5", || {
                format!("n{n} marked the running node n{other:?} down during a fault-free period")
            });
        }
    }

    /// Returns whether the node is running, is still a member, and is not shutting down.
    fn is_running_member(&self, n: usize) -> bool {
        let node = &self.nodes[n];
        node.core.is_some() && !node.gone && node.restart_at.is_none()
    }

    /// Checks M1, M3 and M6 for node `n`'s view of all other nodes.
    pub(super) fn check_generations(&mut self, n: usize) {
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let history = &mut self.check.generation_histories[n];
        let mut violation = None;
        let mut refuted = false;
        for member in core.inspect().members() {
            let Some((generation, liveness)) = core.inspect().member_generation(member.node) else { continue };
            let actual = self.by_id.get(&member.node).map(|o| &self.nodes[*o]);
            let actual = actual.and_then(|node| node.core.as_ref()).map_or(0, |core| core.inspect().generation());
            let actual = self.check.last_generations.get(&member.node).copied().unwrap_or(0).max(actual);
            refuted |= history.track_suspicion(member.node, generation, liveness);
            violation = violation.or(history.observe(member.node, generation, actual));
        }
        let alone = core.inspect().live_peer_count() == 0;
        if refuted {
            self.coverage.hit("a false suspicion was refuted");
        }
        if violation.is_some() || !alone {
            return self.report_for_node(n, violation);
        }
        let (history, Some(core)) = (&self.check.generation_histories[n], self.nodes[n].core.as_ref()) else { return };
        let forgotten = history
            .known_nodes()
            .find(|node| !core.inspect().is_removed(*node) && core.inspect().member_generation(*node).is_none());
        let now = self.nodes[n].clock.now(self.now).mono;
        let late = core.inspect().next_announcement() > now + MAX_ANNOUNCE_DELAY;
        if forgotten.is_some() || late {
            self.report_violation("M6", || format!("n{n} is isolated and cannot rejoin; forgotten member: {forgotten:?}, next announcement too late: {late}"));
        }
    }
}
