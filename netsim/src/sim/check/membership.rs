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
use peer_model::node::Liveness;
use std::collections::BTreeMap;
use std::time::Duration;

/// Upper bound on the delay between two announcements.
const MAX_ANNOUNCE_DELAY: Duration = Duration::from_secs(7);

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
        let latest = self.last_generations.entry(node.id).or_default();
        *latest = node
            .core
            .as_ref()
            .map_or(0, |core| core.inspect().membership().generation())
            .max(*latest);
        self.histories[node.index].clear();
    }

    /// Checks M2 and M5 when node `n` reports `node` as up or down.
    pub fn check_liveness_notice(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        n: usize,
        node: NodeId,
        up: bool,
    ) {
        let Some(core) = nodes[n].core.as_ref() else {
            return;
        };
        // A "down" decision belongs to the generation that `n` had before this event. If the event
        // made `n` rejoin, the decision no longer counts.
        let (own_generation, previous_generation) = (
            core.inspect().membership().generation(),
            self.own_generations[n],
        );
        // Read the current state, because the notice may have become outdated within the same
        // event.
        let Some((generation, liveness)) = core.inspect().membership().member_generation(node)
        else {
            return;
        };
        let history = &mut self.histories[n];
        let mut violation = None;
        // No node rejoins because of a worker's verdict, so the worker withdraws that verdict instead.
        let is_final = !nodes[n].is_worker();
        if up && liveness <= Liveness::Suspect {
            violation = history
                .check_up(own_generation, node, generation)
                .filter(|_| is_final);
            history.mark_seen_up(node);
        } else if !up && liveness == Liveness::Down && history.was_seen_up(node) && is_final {
            history.mark_down(previous_generation, node, generation);
        }
        ctx.report_for_node(n, violation);
        if !up
            && ctx.is_fault_free()
            && is_running_member(nodes, n)
            && nodes
                .index_of(node)
                .is_some_and(|o| is_running_member(nodes, o))
        {
            let other = nodes.index_of(node);
            ctx.report_violation("M5", || {
                format!("n{n} marked the running node n{other:?} down during a fault-free period")
            });
        }
    }

    /// Checks M1, M3 and M6 for node `n`'s view of all other nodes.
    pub fn check_generations(&mut self, ctx: &mut Context, nodes: &Nodes, n: usize) {
        let Some(core) = nodes[n].core.as_ref() else {
            return;
        };
        let history = &mut self.histories[n];
        let mut violation = None;
        let mut refuted = false;
        for member in core.inspect().membership().members() {
            let Some((generation, liveness)) =
                core.inspect().membership().member_generation(member.node)
            else {
                continue;
            };
            let actual = nodes.index_of(member.node).map(|o| &nodes[o]);
            let actual = actual
                .and_then(|node| node.core.as_ref())
                .map_or(0, |core| core.inspect().membership().generation());
            let actual = self
                .last_generations
                .get(&member.node)
                .copied()
                .unwrap_or(0)
                .max(actual);
            refuted |= history.track_suspicion(member.node, generation, liveness);
            violation = violation.or(history.observe(member.node, generation, actual));
        }
        let alone = core.inspect().membership().live_count() == 0;
        if refuted {
            ctx.coverage.hit("a false suspicion was refuted");
        }
        if violation.is_some() || !alone {
            return ctx.report_for_node(n, violation);
        }
        let forgotten = history.known_nodes().find(|node| {
            !core.query().is_removed(*node)
                && core
                    .inspect()
                    .membership()
                    .member_generation(*node)
                    .is_none()
        });
        let now = nodes[n].clock.now(ctx.now).mono;
        let late = core.inspect().membership().next_announce_at() > now + MAX_ANNOUNCE_DELAY;
        if forgotten.is_some() || late {
            ctx.report_violation("M6", || format!("n{n} is isolated and cannot rejoin; forgotten member: {forgotten:?}, next announcement too late: {late}"));
        }
    }
}

/// Returns whether the node is running, is still a member, and is not shutting down.
fn is_running_member(nodes: &Nodes, n: usize) -> bool {
    let node = &nodes[n];
    node.core.is_some() && !node.gone && node.restart_at.is_none()
}
