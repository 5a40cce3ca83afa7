//! Node scoring.
//!
//! Scores are integers with a total order, so every machine selects the same node.

use super::reservations::NodeMapCursor;
use super::{PlacementRequest, Scheduler};
use peer_model::ids::{NodeId, ServiceId};
use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// A node's score for one request. [`SpreadTree::compare`] applies the criteria in the order of the
/// fields, and lower is better.
#[derive(Debug, Clone, Copy)]
pub struct Score {
    /// True if the node reports a problem that may keep the task from working.
    pub is_impaired: bool,
    /// Number of recent failures of this revision on the node.
    pub failures: u32,
    /// Where the node's path starts in the [`SpreadTree`]. The offset itself is not compared, but
    /// the task counts along that path are.
    pub path_offset: usize,
    /// Number of the service's tasks on the node.
    pub service_tasks: u32,
    /// The node's load, including the new task. Each task adds 1,000. The reserved share of the
    /// CPUs or of the memory, whichever is larger, adds up to 10,000.
    pub load: u64,
    /// Hash of the service and node ids. See [`rendezvous_hash`].
    pub tie_breaker: u64,
}

/// Tree of spread preferences, with one level per preference and one branch per attribute value.
///
/// Nodes without the attribute share the branch of the empty value. Each branch counts the
/// service's tasks below it. The branch with the fewest tasks is filled first.
pub struct SpreadTree {
    levels: usize,
    /// Branch indices: `levels` consecutive entries for each node.
    path: Vec<usize>,
    /// Number of the service's tasks below each branch.
    tasks: Vec<u32>,
}

impl SpreadTree {
    /// Builds the tree for the spread preferences of `request`.
    pub fn build(scheduler: &Scheduler, request: &PlacementRequest<'_>) -> Self {
        let preferences = &request.spec.task.placement.spread;
        let mut tree = Self {
            levels: preferences.len(),
            path: Vec::new(),
            tasks: Vec::new(),
        };
        if tree.levels == 0 {
            return tree;
        }

        // A branch is identified by its parent and by its value of the level's attribute. The
        // branches of the outermost level have no parent.
        let mut branch_ids: BTreeMap<(Option<usize>, Cow<'_, str>), usize> = BTreeMap::new();

        // There is one allocation for each node, sorted by id. The cursor therefore finds the
        // service's tasks on all nodes in a single pass.
        let mut service_reservations =
            NodeMapCursor::new(scheduler.by_service.get(&request.service));
        tree.path.reserve(scheduler.allocations.len() * tree.levels);

        for allocation in &scheduler.allocations {
            let tasks_on_node = allocation
                .usage_for(request, service_reservations.get(allocation.node.id))
                .service_tasks;

            let mut parent = None;
            for attribute in preferences {
                let next_branch = tree.tasks.len();
                let branch = *branch_ids
                    .entry((parent, allocation.node.attribute(attribute)))
                    .or_insert(next_branch);
                if branch == next_branch {
                    tree.tasks.push(0);
                }

                tree.tasks[branch] += tasks_on_node;
                tree.path.push(branch);
                parent = Some(branch);
            }
        }

        tree
    }

    /// Returns the [`Score::path_offset`] of the node at `node_index`.
    pub fn path_offset(&self, node_index: usize) -> usize {
        node_index * self.levels
    }

    /// Returns the number of the service's tasks below each branch of a path, outermost first.
    pub fn task_counts(&self, path_offset: usize) -> impl Iterator<Item = u32> {
        let path = self
            .path
            .get(path_offset..path_offset + self.levels)
            .unwrap_or_default();
        path.iter()
            .map(|branch| self.tasks.get(*branch).copied().unwrap_or(0))
    }

    /// Compares two scored nodes. `Less` means that `a` is better. The node id breaks any remaining
    /// tie.
    pub fn compare(&self, a: &Score, a_id: NodeId, b: &Score, b_id: NodeId) -> Ordering {
        let node_key =
            |score: &Score, id: NodeId| (score.service_tasks, score.load, score.tie_breaker, id);

        a.is_impaired
            .cmp(&b.is_impaired)
            .then(a.failures.cmp(&b.failures))
            .then_with(|| {
                self.task_counts(a.path_offset)
                    .cmp(self.task_counts(b.path_offset))
            })
            .then_with(|| node_key(a, a_id).cmp(&node_key(b, b_id)))
    }
}

/// Returns a deterministic hash that gives each service its own order of the nodes (Thaler and
/// Ravishankar, 1998). It breaks ties, so that different services start on different nodes.
pub fn rendezvous_hash(service: ServiceId, node: NodeId) -> u64 {
    mix(mix(fold_to_u64(service.as_u128())) ^ fold_to_u64(node.as_u128()))
}

fn fold_to_u64(id: u128) -> u64 {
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
