//! The list of members that a node persists or sends in a join response, and its restoration.
//!
//! In this list, the state `Down` means that a member had failed, and any other state that it was
//! probably running. A restored member of the second kind is presumed alive. It is away for a grace
//! period, in which it can respond before it counts as down.

use super::identity::Identity;
use super::table::MemberInfo;
use super::{Membership, identity};
use peer_model::ids::NodeId;
use peer_model::limits::{MAX_MEMBERS, RESTART_GRACE};
use peer_model::nodes::Liveness;
use peer_model::time::MonoTime;
use peer_model::wire::message::{MemberEntry, MemberState};
use std::collections::BTreeSet;

impl Membership {
    /// Returns all known members, with this node first, for persisting or for a join response.
    ///
    /// The result is only suitable for [`Membership::restore`], which treats the entries as a list
    /// of addresses. The result includes members that have not been seen since this node started or
    /// rejoined.
    pub fn snapshot(&self) -> Vec<MemberEntry> {
        let mut entries = self.shared_entries();

        // A member that left gracefully is expected to return, even after this node restarts.
        for entry in &mut entries {
            if self.table.liveness(entry.node) == Some(Liveness::Away) {
                entry.state = MemberState::Suspect;
            }
        }

        // `shared_entries` has only the members that the SWIM library lists. Add the others.
        let listed: BTreeSet<NodeId> = entries.iter().map(|entry| entry.node).collect();
        for (node, info) in self.table.iter() {
            if !listed.contains(&node) {
                entries.push(info.as_entry(node, state_to_restore(info)));
            }
        }
        entries.truncate(MAX_MEMBERS);

        // The list of foca, the SWIM library, has a random order. Sort it, so that an unchanged
        // table is not persisted again.
        if let Some((_own_entry, others)) = entries.split_first_mut() {
            others.sort_by_key(|entry| entry.node);
        }
        entries
    }

    /// Adds members from the persisted table or from a join response, and starts announcing this
    /// node to those members.
    ///
    /// The added members are not alive yet. The first member that responds sends its whole table,
    /// which provides the liveness of the other members.
    pub fn restore(&mut self, members: Vec<MemberEntry>, now: MonoTime) {
        self.now = now;
        // Clear the cached deadline, because the new members add grace periods.
        self.deadline.take();

        for entry in members.iter().take(MAX_MEMBERS) {
            if entry.node != self.me.node {
                self.restore_member(entry, now);
            } else if entry.generation > self.me.generation {
                // The list has a later generation (restart counter) of this node, so this node must
                // continue above it.
                self.rejoin(entry.generation.saturating_add(1), None);
            }
        }

        self.schedule.announce_now(now);
    }

    fn restore_member(&mut self, entry: &MemberEntry, now: MonoTime) {
        if !self.is_valid_peer(entry.node) || entry.generation > identity::MAX_GENERATION {
            return;
        }

        let identity = Identity::new(entry.node, entry.addr, entry.generation);
        let presumed_alive = entry.state != MemberState::Down;
        let is_new = self.table.get(entry.node).is_none();
        let is_added = self.table.add_candidate(&identity, presumed_alive, now);

        // After a cluster-wide power failure, the machines start at different times.
        if is_new && is_added && presumed_alive {
            self.table.set_away(entry.node, now + RESTART_GRACE, now);
        }
    }
}

/// Returns the state in a snapshot of a member that foca does not list. [`Membership::restore`]
/// presumes that a member is alive unless its state is down.
fn state_to_restore(info: &MemberInfo) -> MemberState {
    if info.presumed_alive {
        MemberState::Suspect
    } else {
        MemberState::Down
    }
}
