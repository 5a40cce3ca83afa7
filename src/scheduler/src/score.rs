//! Node scoring.
//!
//! Scores are integers with a total order, so every machine selects the same node.

use super::reservations::Along;
use super::{Demand, Placer};
use peer_model::ids::{NodeId, ServiceId};
use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// A node's score for one request. Fields are compared in order, and lower is better.
#[derive(Debug, Clone, Copy)]
pub struct Rank {
    /// Number of recent failures of this revision on the node.
    pub failures: u32,
    /// Offset of the node's path in the [`SpreadTree`]. The task counts along that path are
    /// compared.
    pub branch: usize,
    /// Number of the service's tasks on the node.
    pub of_service: u32,
    /// The node's load, including the new task's reservation.
    pub load: u64,
    /// Hash of the service and node ids. See [`tie_breaker`].
    pub tie: u64,
}

/// Tree of spread preferences, with one level per preference and one branch per attribute value.
///
/// Nodes without the attribute share the branch of the empty value. Each branch counts the
/// service's tasks below it. The branch with the fewest tasks is filled first.
pub struct Branches {
    levels: usize,
    /// Branch indices: `levels` consecutive entries for each node.
    path: Vec<u32>,
    /// Number of the service's tasks below each branch.
    tasks: Vec<u32>,
}

impl Branches {
    /// Builds the tree for the spread preferences of `request`.
    pub fn grow(placer: &Placer<'_>, demand: &Demand<'_>) -> Self {
        let preferences = &demand.spec.task.placement.spread;
        let mut tree = Self { levels: preferences.len(), path: Vec::new(), tasks: Vec::new() };
        if tree.levels == 0 {
            return tree;
        }
        let mut known: BTreeMap<(u32, Cow<'_, str>), u32> = BTreeMap::new();
        let mut held = Along::new(placer.held.get(&demand.service));
        tree.path.reserve(placer.seats.len() * tree.levels);
        for seat in &placer.seats {
            let here = seat.room(demand, held.at(seat.node.id)).of_service;
            let mut parent = u32::MAX;
            for attribute in preferences {
                // The number of branches is at most nodes times levels.
                let fresh = u32::try_from(tree.tasks.len()).unwrap_or(u32::MAX - 1);
                let branch = *known.entry((parent, seat.node.attribute(attribute))).or_insert(fresh);
                if branch == fresh {
                    tree.tasks.push(0);
                }
                tree.tasks[branch as usize] += here;
                tree.path.push(branch);
                parent = branch;
            }
        }
        tree
    }

    /// Returns the [`Score::path_offset`] of the node at `node_index`.
    pub fn rank_of(&self, at: usize) -> usize {
        at * self.levels
    }

    fn fill(&self, branch: usize) -> impl Iterator<Item = u32> {
        let path = self.path.get(branch..branch + self.levels).unwrap_or_default();
        path.iter().map(|b| self.tasks.get(*b as usize).copied().unwrap_or(0))
    }

    /// Compares two scored nodes. `Less` means that `a` is better. The node id breaks any remaining
    /// tie.
    pub fn compare(&self, a: &Rank, a_id: NodeId, b: &Rank, b_id: NodeId) -> Ordering {
        let inner = |r: &Rank, id: NodeId| (r.of_service, r.load, r.tie, id);
        a.failures
            .cmp(&b.failures)
            .then_with(|| self.fill(a.branch).cmp(self.fill(b.branch)))
            .then_with(|| inner(a, a_id).cmp(&inner(b, b_id)))
    }
}

/// Returns a deterministic hash that breaks ties, so that different services start on different
/// nodes.
pub fn shuffle(service: ServiceId, node: NodeId) -> u64 {
    mix(mix(fold(service.as_u128())) ^ fold(node.as_u128()))
}

fn fold(id: u128) -> u64 {
    // Mix the high half first, so that ids with swapped halves do not collide.
    mix((id >> 64) as u64) ^ (id as u64)
}

/// The finalizer of splitmix64.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
