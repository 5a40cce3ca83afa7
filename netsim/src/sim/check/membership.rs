//! Membership checks.
//!
//! - M1 to M3: see [`crate::invariants::members`].
//! - M5 (safety part): no running node is marked down during a fault-free period.
//! - M6: an isolated node remembers the other members and keeps announcing itself to them.

use super::World;
use peer_core::Core;
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use std::time::Duration;

/// Upper bound on the delay between two announcements.
const ANNOUNCED_WITHIN: Duration = Duration::from_secs(7);

impl World {
    /// Checks M2 and M5 when node `n` reports `node` as up or down.
    pub(in crate::sim) fn check_seen(&mut self, n: usize, node: NodeId, up: bool) {
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        // A "down" decision belongs to the generation that `n` had before this event. If the event
        // made `n` rejoin, the decision no longer counts.
        let (own, was) = (core.bump(), self.nodes[n].seen_bump);
        // Read the current state, because the notice may have become outdated within the same
        // event.
        let Some((bump, liveness)) = core.life(node) else { return };
        let lives = &mut self.check.lives[n];
        let mut breach = None;
        if up && liveness <= Liveness::Suspect {
            breach = lives.see_up(own, node, bump);
            lives.meet(node);
        } else if !up && liveness == Liveness::Down && lives.has_met(node) {
            lives.bury(was, node, bump);
        }
        self.judge_of(n, breach);
        if !up && self.is_calm() && self.has_lived(n) && self.index_of(node).is_some_and(|o| self.has_lived(o)) {
            let other = self.index_of(node);
            self.violate("M5", || format!("n{n} marked the running node n{other:?} down during a fault-free period"));
        }
    }

    /// Returns whether the node is running, is still a member, and is not shutting down.
    fn has_lived(&self, n: usize) -> bool {
        let node = &self.nodes[n];
        node.core.is_some() && !node.gone && node.back_at.is_none()
    }

    /// Checks M1, M3 and M6 for node `n`'s view of all other nodes.
    pub(super) fn check_lives(&mut self, n: usize) {
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let lives = &mut self.check.lives[n];
        let mut wrong = None;
        let mut refuted = false;
        for member in core.members() {
            let Some((bump, liveness)) = core.life(member.node) else { continue };
            let real = self.by_id.get(&member.node).map(|o| &self.nodes[*o]);
            let real = real.and_then(|node| node.core.as_ref()).map_or(0, Core::bump);
            let real = self.check.bumps.get(&member.node).copied().unwrap_or(0).max(real);
            refuted |= lives.refutes(member.node, bump, liveness);
            wrong = wrong.or(lives.know(member.node, bump, real));
        }
        let alone = core.live_others() == 0;
        if refuted {
            self.probes.hit("a false suspicion was refuted");
        }
        if wrong.is_some() || !alone {
            return self.judge_of(n, wrong);
        }
        let (lives, Some(core)) = (&self.check.lives[n], self.nodes[n].core.as_ref()) else { return };
        let forgotten = lives.has_known().find(|node| !core.is_removed(*node) && core.life(*node).is_none());
        let now = self.nodes[n].clock.now(self.now).mono;
        let late = core.announces_at() > now + ANNOUNCED_WITHIN;
        if forgotten.is_some() || late {
            self.violate("M6", || format!("n{n} is isolated and cannot rejoin; forgotten member: {forgotten:?}, next announcement too late: {late}"));
        }
    }
}
