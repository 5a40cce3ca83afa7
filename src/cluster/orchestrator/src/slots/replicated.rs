//! The desired slots of a replicated service, and the choice of those that a scale-down removes.

use crate::ServiceReconciler;
use peer_model::ids::NodeId;
use peer_model::tasks::Slot;
use std::collections::{BTreeMap, BTreeSet};

/// The rank of a slot in a scale-down. The highest value is removed first, and the fields are
/// compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RemovalRank {
    /// True if the slot still has only old tasks after a canary release.
    is_obsolete: bool,
    /// True if no task of the slot is on the node that has its bound volumes.
    lacks_data: bool,
    is_not_serving: bool,
    /// The number of the service's slots that stay on the node when this slot is removed. The
    /// maximum for a slot that has no node.
    crowding: usize,
    slot: Slot,
}

impl ServiceReconciler<'_> {
    /// Returns `replicas` slots that are not canary slots. Scaling down keeps the best slots, and
    /// scaling up uses the lowest free numbers. Slots that completed before a restore count, but
    /// are not returned.
    pub(super) fn replica_slots(&self, replicas: u32) -> BTreeSet<Slot> {
        let replicas = (replicas as usize).saturating_sub(self.restored_slot_count());
        let mut desired: BTreeSet<Slot> = self
            .tasks
            .live()
            .map(|task| task.slot)
            .filter(|slot| matches!(slot, Slot::Replica(_)) && !self.is_canary_slot(*slot))
            .collect();

        if desired.len() > replicas {
            // The slots to keep sort first.
            let mut ranks = self.rank_for_removal(&desired);
            ranks.sort_unstable();
            for rank in &ranks[replicas..] {
                desired.remove(&rank.slot);
            }
        }

        let mut number = 1;
        while desired.len() < replicas {
            let slot = Slot::Replica(number);
            if !self.is_canary_slot(slot) && !self.ended_before_restore(slot) {
                desired.insert(slot);
            }
            number += 1;
        }

        desired
    }

    /// Returns the number of slots that need no task, because they completed before a restore.
    pub(crate) fn restored_slot_count(&self) -> usize {
        let run = self.service.restored_progress();
        run.map_or(0, |run| run.completed.len())
    }

    /// Returns one rank for each of `slots`. Every slot must have a live task.
    fn rank_for_removal(&self, slots: &BTreeSet<Slot>) -> Vec<RemovalRank> {
        let mut by_node: BTreeMap<Option<NodeId>, Vec<RemovalRank>> = BTreeMap::new();
        for &slot in slots {
            let has_data = self
                .tasks
                .live_in_slot(slot)
                .any(|task| self.is_with_data(task));
            let rank = RemovalRank {
                is_obsolete: self.is_obsolete_after_canary(slot),
                lacks_data: !has_data,
                is_not_serving: !self.is_slot_serving(slot),
                crowding: 0,
                slot,
            };
            by_node
                .entry(self.node_of_slot(slot))
                .or_default()
                .push(rank);
        }

        // A node loses its slots from the end, so a slot's position is the number of slots that the
        // node still has when that slot is removed.
        for (node, ranks) in &mut by_node {
            ranks.sort_unstable();
            for (position, rank) in ranks.iter_mut().enumerate() {
                rank.crowding = if node.is_some() { position } else { usize::MAX };
            }
        }
        let mut ranks: Vec<RemovalRank> = by_node.into_values().flatten().collect();

        // If each slot has its own volume, the lowest numbers stay, as in a Kubernetes StatefulSet.
        if self.slots_have_own_volumes() {
            for rank in &mut ranks {
                rank.lacks_data = false;
                rank.is_not_serving = false;
                rank.crowding = 0;
            }
        }

        ranks
    }

    /// Returns the node of one of the slot's live tasks. A serving task is preferred.
    fn node_of_slot(&self, slot: Slot) -> Option<NodeId> {
        let live = self.tasks.live_in_slot(slot);
        let preferred = live.min_by_key(|task| (!self.is_serving(task), task.id))?;
        preferred.node
    }

    /// Returns whether the live tasks do not all claim the same volumes.
    fn slots_have_own_volumes(&self) -> bool {
        let mut distinct_claims: BTreeSet<Vec<String>> = BTreeSet::new();
        for task in self.tasks.live() {
            let names = self.claims(task).into_iter().map(|claim| claim.name);
            distinct_claims.insert(names.collect());
        }
        distinct_claims.len() > 1
    }

    /// Returns whether the rollout began with a canary release, and all live tasks of the slot must
    /// be replaced. Such slots are removed first, so that the former canary slots stay after a
    /// promotion.
    fn is_obsolete_after_canary(&self, slot: Slot) -> bool {
        let has_canary = self
            .rollout
            .as_ref()
            .is_some_and(|rollout| rollout.canary.is_some());
        if !has_canary {
            return false;
        }

        let revision = self.revision_for_new_tasks(slot);
        self.tasks
            .live_in_slot(slot)
            .all(|task| self.needs_replacement(task, revision))
    }
}
