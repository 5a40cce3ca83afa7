//! Lease checks.
//!
//! - L1 to L3: see [`crate::invariants::lease`].
//! - L4: a voter sends a promise only after it is on disk.
//! - L5 (safety part): the leader does not lose the lease during a fault-free period.

use super::World;
use crate::sim::trace::TimelineEvent;
use peer_core::inspect::PersistedState;
use peer_model::ids::NodeId;
use peer_model::record::Term;

impl World {
    pub(super) fn check_lease(&mut self, n: usize) {
        self.check_grant(n);
        let node = &self.nodes[n];
        let leader_term = node.core.as_ref().and_then(|core| core.inspect().held_term(node.clock.now(self.now).mono));
        if leader_term == node.leader_term {
            return;
        }
        let before = std::mem::replace(&mut self.nodes[n].leader_term, leader_term);
        self.trace.mark(self.now, || TimelineEvent::Lease(n, leader_term.map(|term| term.round)));
        let Some(term) = leader_term else { return };
        if before.is_none() {
            self.coverage.hit("a node acquired the lease");
        }
        // Include every node whose lease is valid by its own clock at this instant, even a paused
        // node.
        let others: Vec<(usize, Term)> = self
            .running_cores()
            .filter_map(|(o, core)| Some((o, core.inspect().held_term(self.nodes[o].clock.now(self.now).mono)?)))
            .collect();
        let violation = self.check.leaders.check_acquired(n, term, others);
        self.report(violation);
    }

    fn check_grant(&mut self, n: usize) {
        let node = &self.nodes[n];
        let Some(core) = node.core.as_ref() else { return };
        let grant = core.inspect().granted(node.clock.now(self.now).mono);
        // Convert the expiry from the voter's clock to true time, with a 10 µs margin for rounding.
        let grant = grant.map(|(ballot, until)| (ballot, node.clock.true_time_of(until).saturating_sub(10)));
        let violation = self.check.grants[n].observe(n, node.generation, self.now, grant, core.inspect().promised());
        self.report(violation);
    }

    pub(in crate::sim) fn check_promise_sent(&mut self, n: usize, to: NodeId, bytes: &[u8]) {
        let Some(ballot) = peer_core::inspect::promise_in(to, bytes) else { return };
        let violation = self.check.grants[n].check_promise_sent(n, ballot);
        self.report(violation);
        let promised = self.nodes[n].disk.image().lease().map(|durable| durable.promised);
        if promised.is_none_or(|promised| promised < ballot) {
            self.report_violation("L4", || {
                format!("n{n} sent a promise for round {}, but its disk has {promised:?}", ballot.round)
            });
        }
    }

    /// Checks L5 when node `n` reports that it lost the lease.
    pub(in crate::sim) fn check_lease_lost(&mut self, n: usize) {
        let node = &self.nodes[n];
        let is_stopping = node.restart_at.is_some()
            || node.gone
            || node.core.as_ref().is_none_or(|c| c.inspect().is_removed(node.id));
        if self.is_fault_free() && !is_stopping {
            self.report_violation("L5", || format!("n{n} lost the lease during a fault-free period"));
        }
    }
}
