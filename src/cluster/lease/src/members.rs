//! The lease's view of the cluster's members.
//!
//! Any member may become a voter, except for nodes that an operator has removed, or demoted to a
//! worker. A voter leaves the voter set before either happens, so only an outdated set lists such a
//! node.

use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::time::MonoTime;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The liveness and roles of the cluster's members, as reported by the caller.
#[derive(Debug, Clone, Default)]
pub(super) struct Members {
    /// The members that can vote, including this node.
    pub states: BTreeMap<NodeId, MemberState>,
    /// The nodes that operators are known to have removed from the cluster. Removal is permanent.
    pub removed: BTreeSet<NodeId>,
    /// The workers, which may include this node. They are not in `states`.
    pub workers: BTreeSet<NodeId>,
    /// The members that this node must not add to the voter set.
    pub ineligible: BTreeSet<NodeId>,
}

/// A member's liveness and the time at which it last changed.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemberState {
    pub liveness: Liveness,
    pub since: MonoTime,
}

impl Members {
    /// Records the liveness of one member, which may be new. `None` records its departure.
    pub fn update(&mut self, node: NodeId, liveness: Option<Liveness>, now: MonoTime) {
        match liveness {
            Some(liveness) if !self.is_excluded(node) => self.set_liveness(node, liveness, now),
            _ => {
                self.states.remove(&node);
            }
        }
    }

    fn set_liveness(&mut self, node: NodeId, liveness: Liveness, now: MonoTime) {
        if self.liveness(node) != Some(liveness) {
            let state = MemberState {
                liveness,
                since: now,
            };
            self.states.insert(node, state);
        }
    }

    /// Records that `node` was removed from the cluster. It never becomes a member again.
    pub fn remove(&mut self, node: NodeId) {
        self.removed.insert(node);
        self.states.remove(&node);
    }

    /// Records that `node` is a worker. For the lease, it is then no longer a member.
    pub fn demote(&mut self, node: NodeId) {
        self.workers.insert(node);
        self.states.remove(&node);
    }

    /// Records that `node` is not a worker. Returns true if it was one.
    pub fn promote(&mut self, node: NodeId) -> bool {
        self.workers.remove(&node)
    }

    /// Returns the ids of all members, regardless of liveness.
    pub fn all(&self) -> impl Iterator<Item = NodeId> {
        self.states.keys().copied()
    }

    /// Returns true once any member has been reported since the agent started, even if only this
    /// node.
    pub fn are_known(&self) -> bool {
        !self.states.is_empty()
    }

    pub fn contains(&self, node: NodeId) -> bool {
        self.states.contains_key(&node)
    }

    pub fn liveness(&self, node: NodeId) -> Option<Liveness> {
        self.states.get(&node).map(|state| state.liveness)
    }

    pub fn is_worker(&self, node: NodeId) -> bool {
        self.workers.contains(&node)
    }

    /// Returns true if `node` was removed or is a worker. Members ignore its lease messages.
    pub fn is_excluded(&self, node: NodeId) -> bool {
        self.removed.contains(&node) || self.is_worker(node)
    }

    /// Returns true unless `node` is known to be down, stopped or a worker.
    pub fn may_be_up(&self, node: NodeId) -> bool {
        let is_absent = matches!(self.liveness(node), Some(Liveness::Down | Liveness::Away));
        !is_absent && !self.is_worker(node)
    }

    /// Returns true if `node` has had this liveness without interruption for `at_least`.
    pub fn has_been(
        &self,
        node: NodeId,
        liveness: Liveness,
        at_least: Duration,
        now: MonoTime,
    ) -> bool {
        self.states
            .get(&node)
            .is_some_and(|state| state.liveness == liveness && now.since(state.since) >= at_least)
    }
}
