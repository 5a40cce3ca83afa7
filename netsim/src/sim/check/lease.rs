//! Lease checks.
//!
//! - L1 to L3: see [`crate::invariants::lease`].
//! - L4: a voter sends a promise only after it is on disk.
//! - L5 (safety part): the leader does not lose the lease during a fault-free period.

use super::World;
use crate::sim::trace::Mark;
use peer_core::Core;
use peer_core::inspect::OnDisk;
use peer_model::ids::NodeId;
use peer_model::record::Term;

impl World {
    pub(super) fn check_lease(&mut self, n: usize) {
        self.check_grant(n);
        let node = &self.nodes[n];
        let held = node.core.as_ref().and_then(|core| core.held(node.clock.now(self.now).mono));
        if held == node.held {
            return;
        }
        let before = std::mem::replace(&mut self.nodes[n].held, held);
        self.trace.mark(self.now, || Mark::Holds(n, held.map(|term| term.round)));
        let Some(term) = held else { return };
        if before.is_none() {
            self.probes.hit("a node acquired the lease");
        }
        // Include every node whose lease is valid by its own clock at this instant, even a paused
        // node.
        let others: Vec<(usize, Term)> =
            self.live().filter_map(|(o, core)| Some((o, core.held(self.nodes[o].clock.now(self.now).mono)?))).collect();
        let breach = self.check.holders.begins(n, term, others);
        self.judge(breach);
    }

    fn check_grant(&mut self, n: usize) {
        let node = &self.nodes[n];
        let Some(core) = node.core.as_ref() else { return };
        let grant = core.granted(node.clock.now(self.now).mono);
        // Convert the expiry from the voter's clock to true time, with a 10 µs margin for rounding.
        let grant = grant.map(|(ballot, until)| (ballot, node.clock.when(until).saturating_sub(10)));
        let breach = self.check.grants[n].see(n, node.life, self.now, grant, core.promised());
        self.judge(breach);
    }

    pub(in crate::sim) fn check_sent(&mut self, n: usize, to: NodeId, bytes: &[u8]) {
        let Some(ballot) = Core::promise_in(to, bytes) else { return };
        let breach = self.check.grants[n].sends(n, ballot);
        self.judge(breach);
        let promised = self.nodes[n].disk.image().lease().map(|durable| durable.promised);
        if promised.is_none_or(|promised| promised < ballot) {
            self.violate("L4", || {
                format!("n{n} sent a promise for round {}, but its disk has {promised:?}", ballot.round)
            });
        }
    }

    /// Checks L5 when node `n` reports that it lost the lease.
    pub(in crate::sim) fn check_lost(&mut self, n: usize) {
        let node = &self.nodes[n];
        let stops = node.back_at.is_some() || node.gone || node.core.as_ref().is_none_or(|c| c.is_removed(node.id));
        if self.is_calm() && !stops {
            self.violate("L5", || format!("n{n} lost the lease during a fault-free period"));
        }
    }
}
