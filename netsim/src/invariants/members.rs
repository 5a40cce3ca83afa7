//! Invariants of cluster membership.
//!
//! - M1: a node's view of another node's generation never decreases.
//! - M2: a generation that a node has marked down is never up again in that node's view.
//! - M3: no node reports a generation that never started.

use super::Breach;
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use std::collections::{BTreeMap, BTreeSet};

/// The generations of other nodes that one node (the observer) has seen since its process started.
#[derive(Debug, Default)]
pub struct Lives {
    latest: BTreeMap<NodeId, u64>,
    /// For each node marked down: the observer's own generation at that time, and the generation
    /// that it marked down. An observer that was partitioned or paused rejoins with a new
    /// generation, which correctly cancels its earlier decisions.
    buried: BTreeMap<NodeId, (u64, u64)>,
    suspected: BTreeMap<NodeId, u64>,
    met: BTreeSet<NodeId>,
}

impl Lives {
    /// Records the generation of `node` in the observer's view, and checks M1 and M3. `actual` is
    /// the latest generation that has really started.
    pub fn know(&mut self, node: NodeId, bump: u64, real: u64) -> Option<Breach> {
        if bump > real {
            return Some(Breach::of(
                "M3",
                format!("reports generation {bump} of {node:?}, whose latest generation is {real}"),
            ));
        }
        let latest = self.latest.entry(node).or_insert(bump);
        if *latest > bump {
            return Some(Breach::of("M1", format!("reports generation {bump} of {node:?} after generation {latest}")));
        }
        *latest = bump;
        None
    }

    /// Records that the observer, in `own_generation`, marked this generation of `node` down.
    pub fn bury(&mut self, own: u64, node: NodeId, bump: u64) {
        self.buried.insert(node, (own, bump));
    }

    /// Checks M2 when the observer reports this generation of `node` as up.
    pub fn see_up(&self, own: u64, node: NodeId, bump: u64) -> Option<Breach> {
        let (then, buried) = *self.buried.get(&node)?;
        let text = || format!("{node:?} is up in generation {bump} after generation {buried} was marked down");
        (then == own && bump <= buried).then(|| Breach::of("M2", text()))
    }

    /// Records that the observer has seen `node` up.
    pub fn meet(&mut self, node: NodeId) {
        self.met.insert(node);
    }

    /// Returns whether the observer has ever seen `node` up. If not, "down" only means that the
    /// observer has stopped waiting for the node.
    pub fn has_met(&self, node: NodeId) -> bool {
        self.met.contains(&node)
    }

    /// Records the liveness of `node`. Returns true if a suspected generation is alive again.
    pub fn refutes(&mut self, node: NodeId, bump: u64, liveness: Liveness) -> bool {
        match liveness {
            Liveness::Suspect => {
                self.suspected.insert(node, bump);
                false
            }
            Liveness::Alive => self.suspected.remove(&node) == Some(bump),
            Liveness::Away | Liveness::Down => {
                self.suspected.remove(&node);
                false
            }
        }
    }

    /// Returns every node for which the observer has reported a generation.
    pub fn has_known(&self) -> impl Iterator<Item = NodeId> {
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
    fn lives_only_grow_and_the_buried_stay_buried() {
        let node = NodeId::from_u128(1);
        let law = |breach: Option<Breach>| breach.map(|b| b.law);
        let mut lives = Lives::default();
        assert_eq!(law(lives.know(node, 3, 3)), None);
        assert_eq!(law(lives.know(node, 4, 3)), Some("M3"));
        assert_eq!(law(lives.know(node, 2, 3)), Some("M1"));
        lives.bury(1, node, 3);
        assert_eq!(law(lives.see_up(1, node, 3)), Some("M2"));
        assert_eq!(law(lives.see_up(1, node, 4)), None, "a later generation may be up");
        assert_eq!(law(lives.see_up(2, node, 3)), None, "the observer has rejoined, which cancels its decision");
    }
}
