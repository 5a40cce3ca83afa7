//! Membership checks.
//!
//! - M1 to M3: see [`crate::invariants::members`].
//! - M5 (safety part): no running node is marked down during a fault-free period.
//! - M6: an isolated node remembers the other members and keeps announcing itself to them.

use crate::invariants::members::GenerationHistory;
use crate::sim::context::Context;
use crate::sim::node::{Node, Nodes};
use peer_core::Core;
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use std::collections::BTreeMap;
use std::time::Duration;

/// Upper bound on the delay between two announcements.
const MAX_ANNOUNCE_DELAY: Duration = Duration::from_secs(7);

/// What a node reports about another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LivenessNotice {
    /// The other node is up.
    Up,
    /// The other node is down.
    Down,
}

/// The membership generations that the nodes have seen. Vectors are indexed by node.
#[derive(Debug)]
pub struct MembershipChecker {
    histories: Vec<GenerationHistory>,
    /// Each node's own generation after its last event.
    own_generations: Vec<u64>,
    /// The latest generation that each node had when its process ended.
    last_generations: BTreeMap<NodeId, u64>,
}

impl MembershipChecker {
    /// Creates the checker for a cluster of `nodes` nodes.
    pub fn new(nodes: usize) -> Self {
        let histories = (0..nodes).map(|_| GenerationHistory::default()).collect();
        Self {
            histories,
            own_generations: vec![0; nodes],
            last_generations: BTreeMap::new(),
        }
    }

    /// Records node `n`'s own generation, as the baseline for its next event.
    pub fn record_generation(&mut self, n: usize, core: &Core) {
        self.own_generations[n] = core.inspect().membership().generation();
    }

    /// Forgets the view of a node whose process is about to end.
    pub fn on_process_end(&mut self, node: &Node) {
        let core = node.core.as_ref();
        let generation = core.map_or(0, |core| core.inspect().membership().generation());
        let latest = self.last_generations.entry(node.id).or_default();
        *latest = generation.max(*latest);

        self.histories[node.index].clear();
    }

    /// Checks M2 and M5 when node `n` reports `node` as up or down.
    pub fn check_liveness_notice(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        n: usize,
        node: NodeId,
        notice: LivenessNotice,
    ) {
        let Some(core) = nodes[n].core.as_ref() else {
            return;
        };

        // Read the current state, because the notice may have become outdated within the same
        // event.
        let membership = core.inspect().membership();
        let Some((generation, liveness)) = membership.member_generation(node) else {
            return;
        };

        // No node rejoins because of a worker's verdict, so the worker withdraws that verdict
        // instead.
        let is_final = !nodes[n].is_worker();
        let history = &mut self.histories[n];
        match notice {
            LivenessNotice::Up if liveness <= Liveness::Suspect => {
                let violation = history.check_up(membership.generation(), node, generation);
                history.mark_seen_up(node);
                if is_final {
                    ctx.report_for_node(n, violation);
                }
            }
            LivenessNotice::Up => {}
            LivenessNotice::Down => {
                // The decision belongs to the generation that `n` had before this event. If the
                // event made `n` rejoin, the decision no longer counts.
                if is_final && liveness == Liveness::Down && history.was_seen_up(node) {
                    history.mark_down(self.own_generations[n], node, generation);
                }
                check_false_positive(ctx, nodes, n, node);
            }
        }
    }

    /// Checks M1, M3 and M6 for node `n`'s view of all other nodes.
    pub fn check_generations(&mut self, ctx: &mut Context, nodes: &Nodes, n: usize) {
        let Some(core) = nodes[n].core.as_ref() else {
            return;
        };

        let membership = core.inspect().membership();
        let mut first_violation = None;
        let mut refuted = false;
        for member in membership.members() {
            let Some((generation, liveness)) = membership.member_generation(member.node) else {
                continue;
            };

            let actual = self.actual_generation(nodes, member.node);
            let history = &mut self.histories[n];
            refuted |= history.track_suspicion(member.node, generation, liveness);
            let violation = history.observe(member.node, generation, actual);
            first_violation = first_violation.or(violation);
        }

        if refuted {
            ctx.coverage.hit("a false suspicion was refuted");
        }
        ctx.report_for_node(n, first_violation);

        if membership.live_count() == 0 {
            self.check_isolated(ctx, &nodes[n], core);
        }
    }

    /// Returns the latest generation that a node has really had.
    fn actual_generation(&self, nodes: &Nodes, id: NodeId) -> u64 {
        let core = nodes.index_of(id).and_then(|n| nodes[n].core.as_ref());
        let current = core.map_or(0, |core| core.inspect().membership().generation());
        let ended = self.last_generations.get(&id).copied().unwrap_or(0);
        current.max(ended)
    }

    /// Checks M6 for a node that sees no other member as up.
    fn check_isolated(&self, ctx: &mut Context, node: &Node, core: &Core) {
        let n = node.index;
        let membership = core.inspect().membership();
        let forgotten = self.histories[n].known_nodes().find(|id| {
            !core.query().is_removed(*id) && membership.member_generation(*id).is_none()
        });
        let now = node.clock.now(ctx.now).mono;
        let late = membership.next_announce_at() > now + MAX_ANNOUNCE_DELAY;

        if forgotten.is_some() || late {
            ctx.report_violation("M6", || {
                format!(
                    "n{n} is isolated and cannot rejoin; forgotten member: {forgotten:?}, \
                     next announcement too late: {late}"
                )
            });
        }
    }
}

/// Checks M5 when node `n` has marked `node` down.
fn check_false_positive(ctx: &mut Context, nodes: &Nodes, n: usize, node: NodeId) {
    if !ctx.is_fault_free() || !is_running_member(&nodes[n]) {
        return;
    }

    let other = nodes.index_of(node);
    if other.is_some_and(|other| is_running_member(&nodes[other])) {
        ctx.report_violation("M5", || {
            format!("n{n} marked the running node n{other:?} down during a fault-free period")
        });
    }
}

/// Returns whether the node is running, is still a member, and is not shutting down.
fn is_running_member(node: &Node) -> bool {
    node.core.is_some() && !node.gone && node.restart_at.is_none()
}
