//! Invariants of cluster membership.
//!
//! - M1: a node's view of another node's generation never decreases.
//! - M2: a generation that a node has marked down is never up again in that node's view.
//! - M3: no node reports a generation that never started.

use super::Violation;
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use std::collections::{BTreeMap, BTreeSet};

/// The generations of other nodes that one node (the observer) has seen since its process started.
#[derive(Debug, Default)]
pub struct GenerationHistory {
    /// The latest generation that the observer has reported for each node.
    latest: BTreeMap<NodeId, u64>,
    marked_down: BTreeMap<NodeId, DownDecision>,
    /// The generation of each node that is currently suspect.
    suspected: BTreeMap<NodeId, u64>,
    seen_up: BTreeSet<NodeId>,
}

/// The observer's latest decision that a node is down.
#[derive(Debug)]
struct DownDecision {
    /// The observer's own generation at that time.
    own_generation: u64,
    /// The generation that it marked down.
    generation: u64,
}

impl GenerationHistory {
    /// Records the generation of `node` in the observer's view, and checks M1 and M3. `actual` is
    /// the latest generation that has really started.
    pub fn observe(&mut self, node: NodeId, generation: u64, actual: u64) -> Option<Violation> {
        if generation > actual {
            let text = format!(
                "reports generation {generation} of {node:?}, whose latest generation is {actual}"
            );
            return Some(Violation::new("M3", text));
        }

        let latest = self.latest.entry(node).or_insert(generation);
        if *latest > generation {
            let text =
                format!("reports generation {generation} of {node:?} after generation {latest}");
            return Some(Violation::new("M1", text));
        }

        *latest = generation;
        None
    }

    /// Records that the observer, in `own_generation`, marked this generation of `node` down.
    pub fn mark_down(&mut self, own_generation: u64, node: NodeId, generation: u64) {
        let decision = DownDecision {
            own_generation,
            generation,
        };
        self.marked_down.insert(node, decision);
    }

    /// Checks M2 when the observer reports this generation of `node` as up.
    pub fn check_up(
        &self,
        own_generation: u64,
        node: NodeId,
        generation: u64,
    ) -> Option<Violation> {
        let decision = self.marked_down.get(&node)?;

        // An observer that was partitioned or paused rejoins with a new generation, which correctly
        // cancels its earlier decisions.
        if decision.own_generation != own_generation {
            return None;
        }
        if generation > decision.generation {
            return None;
        }

        let text = format!(
            "{node:?} is up in generation {generation} after generation {} was marked down",
            decision.generation
        );
        Some(Violation::new("M2", text))
    }

    /// Records that the observer has seen `node` up.
    pub fn mark_seen_up(&mut self, node: NodeId) {
        self.seen_up.insert(node);
    }

    /// Returns whether the observer has ever seen `node` up. If not, "down" only means that the
    /// observer has stopped waiting for the node.
    pub fn was_seen_up(&self, node: NodeId) -> bool {
        self.seen_up.contains(&node)
    }

    /// Records the liveness of `node`. Returns true if a suspected generation is alive again.
    pub fn track_suspicion(&mut self, node: NodeId, generation: u64, liveness: Liveness) -> bool {
        match liveness {
            Liveness::Suspect => {
                self.suspected.insert(node, generation);
                false
            }
            Liveness::Alive => self.suspected.remove(&node) == Some(generation),
            Liveness::Away | Liveness::Down => {
                self.suspected.remove(&node);
                false
            }
        }
    }

    /// Returns every node for which the observer has reported a generation.
    pub fn known_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.latest.keys().copied()
    }

    /// Forgets everything. Call this when the observer's process ends.
    pub fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_or_unknown_generation_is_a_violation() {
        let node = NodeId::from_u128(1);
        let invariant_id = |violation: Option<Violation>| violation.map(|v| v.invariant);
        let mut history = GenerationHistory::default();
        assert_eq!(invariant_id(history.observe(node, 3, 3)), None);
        assert_eq!(invariant_id(history.observe(node, 4, 3)), Some("M3"));
        assert_eq!(invariant_id(history.observe(node, 2, 3)), Some("M1"));
        history.mark_down(1, node, 3);
        assert_eq!(invariant_id(history.check_up(1, node, 3)), Some("M2"));
        assert_eq!(
            invariant_id(history.check_up(1, node, 4)),
            None,
            "a later generation may be up"
        );
        assert_eq!(
            invariant_id(history.check_up(2, node, 3)),
            None,
            "the observer has rejoined, which cancels its decision"
        );
    }
}
