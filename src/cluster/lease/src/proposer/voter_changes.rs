//! The leader's changes of the voter set (the nodes that elect it), and their reverts.
//!
//! A change is persisted locally and proposed immediately. It is committed when a majority of the
//! new set accepts it. `reconfiguration` decides which change to make.

use super::{PendingChange, Role};
use crate::Lease;
use peer_model::ids::NodeId;
use peer_model::time::MonoTime;
use std::collections::BTreeSet;

impl Lease {
    /// Stores `voters` as the next voter set, and proposes it. Does nothing unless this node leads.
    pub(crate) fn change_voter_set(
        &mut self,
        voters: BTreeSet<NodeId>,
        change: PendingChange,
        now: MonoTime,
    ) {
        let Some(leading) = self.leading() else {
            return;
        };

        // The acceptances of the proposals in flight must not count for the changed voter set.
        leading.proposals.clear();
        leading.change = Some(change);
        leading.fallback = None;

        self.store_next_voter_set(voters);
        self.propose(now);
    }

    /// Reverts an uncommitted change at the end of a term, so that the next campaign counts votes
    /// against the last committed voters.
    pub(crate) fn revert_pending_change(&mut self) {
        if let Role::Leading(leading) = &self.role
            && let Some(change) = &leading.change
            && let Some(previous) = &change.previous
        {
            self.store_next_voter_set(previous.clone());
        }
    }

    /// Drops the voter that was added last, if the set has an even size because of it.
    ///
    /// A set passes through such a size on its way from one voter to three. If the second voter
    /// fails just then, the third can no longer be added. The revert is safe for the same reason as
    /// that of an uncommitted change, which may also have been accepted by a majority.
    pub(super) fn restore_fallback(&mut self) {
        if let Some(voters) = self.leading().and_then(|leading| leading.fallback.take()) {
            self.store_next_voter_set(voters);
        }
    }

    /// Stores `voters` under the next version of the id. The id is unique because it contains this
    /// node's own ballot, which no other node uses.
    fn store_next_voter_set(&mut self, voters: BTreeSet<NodeId>) {
        let voter_set = &mut self.durable.voter_set;
        voter_set.id.version = voter_set.id.version.saturating_add(1);
        voter_set.voters = voters;
        self.change_gate.record_change();
        self.save();
    }
}
