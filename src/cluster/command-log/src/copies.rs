//! The entries that other nodes have reported as applied and durable.
//!
//! A cluster's only voter uses this table to wait until a second disk has an entry. No invariant
//! depends on it.

use peer_model::ids::NodeId;
use std::collections::BTreeMap;

/// Maximum number of nodes in the table. The node that is furthest behind is dropped first.
const MAX_NODES: usize = 16;

/// The highest index that each node has reported.
#[derive(Debug, Clone, Default)]
pub(crate) struct Copies(BTreeMap<NodeId, u64>);

impl Copies {
    pub fn has_applied(&self, node: NodeId, index: u64) -> bool {
        self.0.get(&node).is_some_and(|&known| known >= index)
    }

    pub fn record(&mut self, node: NodeId, index: u64) {
        let known = self.0.entry(node).or_default();
        *known = index.max(*known);

        if self.0.len() > MAX_NODES
            && let Some((&slowest, _)) = self.0.iter().min_by_key(|&(_, index)| index)
        {
            self.0.remove(&slowest);
        }
    }
}
