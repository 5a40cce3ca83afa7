//! Lease checks.
//!
//! - L1 to L3: see [`crate::invariants::lease`].
//! - L4: a voter sends a promise only after it is on disk.
//! - L5 (safety part): the leader does not lose the lease during a fault-free period.
//! - L7: three voters become fewer only if an operator removes or demotes one of them, or
//!   recovers the cluster.

use crate::invariants::lease::{GrantHistory, LeaderHistory};
use crate::sim::context::Context;
use crate::sim::exemptions::Exemption;
use crate::sim::node::{Node, Nodes};
use crate::sim::trace::TimelineEvent;
use peer_core::inspect::PersistedState;
use peer_model::ids::NodeId;
use peer_model::record::Term;
use std::collections::BTreeSet;
use std::time::Duration;

/// The history of leaders and grants. Vectors are indexed by node.
#[derive(Debug)]
pub struct LeaseChecker {
    /// How long a leader relies on a grant.
    hold_duration: Duration,
    leaders: LeaderHistory,
    grants: Vec<GrantHistory>,
    /// The term in which each node held the lease after its last event.
    terms: Vec<Option<Term>>,
}

impl LeaseChecker {
    /// Creates the checker for a cluster of `nodes` nodes.
    pub fn new(nodes: usize, hold_duration: Duration) -> Self {
        let grants = (0..nodes).map(|_| GrantHistory::default()).collect();
        Self {
            hold_duration,
            leaders: LeaderHistory::default(),
            grants,
            terms: vec![None; nodes],
        }
    }

    /// Returns the term and the index of the most recent leader.
    pub fn last_leader(&self) -> Option<(Term, usize)> {
        self.leaders.last()
    }

    /// Returns the term in which node `n` held the lease after its last event.
    pub fn term(&self, n: usize) -> Option<Term> {
        self.terms[n]
    }

    /// Records that node `n` holds no lease, because its process has ended.
    pub fn on_process_end(&mut self, n: usize) {
        self.terms[n] = None;
    }

    /// Records that node `n` may have forgotten its promises.
    pub fn on_disk_restored(&mut self, n: usize) {
        self.grants[n].on_disk_lost();
    }

    /// Forgets the grants of node `n`'s previous machine.
    pub fn on_machine_replaced(&mut self, n: usize) {
        self.grants[n] = GrantHistory::default();
    }

    /// Checks L1 to L3 after node `n` handled an event.
    pub fn check_after_event(&mut self, ctx: &mut Context, nodes: &Nodes, n: usize) {
        self.check_grant(ctx, nodes, n);

        let leader_term = nodes[n].held_term(ctx.now);
        if leader_term == self.terms[n] {
            return;
        }

        let before = std::mem::replace(&mut self.terms[n], leader_term);
        ctx.mark(|| TimelineEvent::Lease(n, leader_term.map(|term| term.round)));
        let Some(term) = leader_term else { return };
        if before.is_none() {
            ctx.coverage.hit("a node acquired the lease");
        }

        // The responses that complete an election may have waited for the end of a pause.
        let is_deposed = self.leaders.last().is_some_and(|(last, _)| last > term);
        if is_deposed && self.is_lease_exempt(ctx, &nodes[n]) {
            return;
        }

        // Include every node whose lease is valid by its own clock at this instant, even a paused
        // node.
        let mut others = Vec::new();
        for (other, _) in nodes.running_cores().filter(|(other, _)| *other != n) {
            if let Some(other_term) = nodes[other].held_term(ctx.now)
                && !self.is_lease_exempt(ctx, &nodes[other])
            {
                others.push((other, other_term));
            }
        }

        let violation = self.leaders.check_acquired(n, term, others);
        ctx.report(violation);
    }

    /// Returns whether a node's lease rests on grants that it requested before its clocks stood
    /// still. A lease that it has renewed since is not exempt.
    pub fn is_lease_exempt(&self, ctx: &mut Context, node: &Node) -> bool {
        let now = node.clock.now(ctx.now).mono;
        let core = node.core.as_ref();
        let Some((_, until)) = core.and_then(|core| core.inspect().lease().held_until(now)) else {
            return false;
        };

        node.clock.spans_pause(until, self.hold_duration) && ctx.is_exempt(Exemption::StoppedClocks)
    }

    /// Checks L3 for the grant and the promise that node `n` has now.
    fn check_grant(&mut self, ctx: &mut Context, nodes: &Nodes, n: usize) {
        let node = &nodes[n];
        let Some(core) = node.core.as_ref() else {
            return;
        };

        let grant = core.inspect().lease().granted(node.clock.now(ctx.now).mono);
        // Convert the expiry from the voter's clock to true time, with a 10 µs margin for rounding.
        let grant = grant
            .map(|(ballot, until)| (ballot, node.clock.true_time_of(until).saturating_sub(10)));

        let violation = self.grants[n].observe(
            n,
            node.generation,
            ctx.now,
            grant,
            core.inspect().lease().promised(),
        );
        ctx.report(violation);
    }

    /// Checks the lease invariants if the message that node `n` sends to `to` is a promise.
    pub fn check_promise_sent(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        n: usize,
        to: NodeId,
        bytes: &[u8],
    ) {
        let Some(ballot) = peer_core::inspect::promise_in(to, bytes) else {
            return;
        };

        let violation = self.grants[n].check_promise_sent(n, ballot);
        ctx.report(violation);

        let promised = nodes[n]
            .disk
            .image()
            .lease()
            .map(|durable| durable.promised);
        if promised.is_none_or(|promised| promised < ballot) {
            ctx.report_violation("L4", || {
                format!(
                    "n{n} sent a promise for round {}, but its disk has {promised:?}",
                    ballot.round
                )
            });
        }
    }
}

/// Checks L5 when node `n` reports that it lost the lease.
pub fn check_lease_lost(ctx: &mut Context, nodes: &Nodes, n: usize) {
    let node = &nodes[n];
    let core = node.core.as_ref();
    let is_removed = node.gone || core.is_none_or(|core| core.query().is_removed(node.id));
    let is_stopping = is_removed || node.restart_at.is_some();

    if ctx.is_fault_free() && !is_stopping {
        ctx.report_violation("L5", || {
            format!("n{n} lost the lease during a fault-free period")
        });
    }
}

/// Checks L7 when node `n` reports that the voters changed from `old` to `new`.
pub fn check_voter_count(
    ctx: &mut Context,
    nodes: &Nodes,
    n: usize,
    departing: &BTreeSet<NodeId>,
    old: &[NodeId],
    new: &[NodeId],
) {
    let Some(core) = nodes[n].core.as_ref() else {
        return;
    };

    // A forced recovery starts with a single voter.
    if core.inspect().lease().voter_set().id.version == 0 && new == [nodes[n].id] {
        return;
    }

    // A voter leaves the set before the entry that removes or demotes it.
    let is_departing = |voter: &NodeId| departing.contains(voter);
    if old.len() >= 3 && new.len() < 3 && !old.iter().any(is_departing) {
        ctx.report_violation("L7", || {
            format!(
                "n{n} reduced {} voters to {} without a removal",
                old.len(),
                new.len()
            )
        });
    }
}
