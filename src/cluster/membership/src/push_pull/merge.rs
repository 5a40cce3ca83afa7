//! The merge of another node's member entries into this node's table.
//!
//! The merge has four steps:
//!
//! 1. If the sender is a worker, which is not trusted, keep only its own entry.
//! 2. Handle the entries about this node, which may have to rejoin or refute a suspicion.
//! 3. Pass the other new entries to foca.
//! 4. Verify the entries that list a live member as down, instead of applying them.

use crate::identity::{self, Member as FocaMember};
use crate::{Membership, SyncScope};
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::wire::message::{MemberEntry, MemberState};
use rand::seq::IteratorRandom;

/// The maximum number of down entries from one message that are verified.
const MAX_DOWN_ENTRIES_VERIFIED: usize = 8;

/// The maximum number of updates from one message that are also gossiped.
///
/// Larger batches, as after a join or a healed partition, spread by push-pull only. Gossip would be
/// expensive, because every node retransmits each update several times.
const MAX_GOSSIPED_UPDATES: usize = 32;

impl Membership {
    /// Merges entries that `from` has sent into the local table.
    pub(super) fn merge_members(&mut self, from: NodeId, members: &[MemberEntry]) {
        // The sender is running. If this node is a worker, it stops listing the sender as failed.
        let sender_entry = members.iter().find(|entry| entry.node == from);
        if let Some(entry) = sender_entry
            && entry.state == MemberState::Alive
        {
            self.withdraw_verdict(identity::from_entry(entry).id(), entry.incarnation);
        }

        // A worker is the authority only on its own entry.
        if self.is_worker(from) {
            // Its other entries are only hints: they can make this node contact those members.
            self.take_hints(members.iter().cloned());
            self.follow_seed_hints(from, members);
            self.merge_trusted_entries(from, sender_entry.cloned().as_slice());
        } else {
            self.merge_trusted_entries(from, members);
        }
    }

    /// Applies the entries that are new to this node. An entry that lists a live member as down is
    /// verified instead.
    fn merge_trusted_entries(&mut self, from: NodeId, entries: &[MemberEntry]) {
        let mut updates = Vec::new();
        if let Some(suspicion) = self.handle_own_entries(entries, from) {
            updates.push(suspicion);
        }

        let mut reported_down = Vec::new();
        for entry in entries {
            if !self.is_new_about_peer(entry) {
                continue;
            }

            if entry.state == MemberState::Down && self.is_live_locally(entry) {
                // The entry is redundant if the member is already suspect, and is not one that this
                // node probes.
                if !self.is_down_entry_redundant(entry.node) {
                    reported_down.push(entry.node);
                }
                continue;
            }

            if entry.generation > identity::MAX_GENERATION {
                self.reject();
                continue;
            }

            let member = identity::from_entry(entry);
            let is_in_table = self.admit(&member);
            if is_in_table {
                updates.push(member);
            } else {
                self.reject();
            }
        }

        self.apply_merged_updates(updates);

        // Many down entries suggest that the sender or this node was partitioned. Verifying all the
        // entries at once would overload the cluster. Later push-pulls cover the rest.
        let to_verify = reported_down
            .into_iter()
            .sample(&mut self.rng, MAX_DOWN_ENTRIES_VERIFIED);
        for node in to_verify {
            self.verify_down_entry(node);
        }
    }

    /// Returns true if `entry` describes another member, and is neither outdated nor known already.
    fn is_new_about_peer(&self, entry: &MemberEntry) -> bool {
        self.is_valid_peer(entry.node)
            && !self
                .table
                .has_newer_generation(entry.node, entry.generation)
            && !self.table.foca_has_entry(entry)
    }

    fn apply_merged_updates(&mut self, updates: Vec<FocaMember>) {
        if updates.is_empty() {
            return;
        }

        let affected = updates.iter().map(|member| member.id().node).collect();
        let effects = if updates.len() <= MAX_GOSSIPED_UPDATES {
            self.swim.apply_and_gossip(updates)
        } else {
            self.swim.apply_without_gossip(updates)
        };
        self.apply_effects(effects, SyncScope::Members(affected), None);
    }

    /// Handles the entries about this node. Rejoins if an entry marks this node as down or has a
    /// newer generation. Otherwise returns any suspicion, for foca to refute.
    fn handle_own_entries(&mut self, entries: &[MemberEntry], from: NodeId) -> Option<FocaMember> {
        let mut highest_generation = self.me.generation;
        let mut is_marked_down = false;
        let mut suspected_incarnation = None;
        for entry in entries {
            if entry.node != self.me.node || entry.generation > identity::MAX_GENERATION {
                continue;
            }

            highest_generation = highest_generation.max(entry.generation);
            if entry.generation == self.me.generation {
                match entry.state {
                    MemberState::Alive => {}
                    MemberState::Suspect => suspected_incarnation = Some(entry.incarnation),
                    MemberState::Down => is_marked_down = true,
                }
            }
        }

        if is_marked_down || highest_generation > self.me.generation {
            self.rejoin(highest_generation.saturating_add(1), Some(from));
            return None;
        }

        let incarnation = suspected_incarnation?;
        let suspicion = FocaMember::new(self.me.clone(), incarnation, foca::State::Suspect);
        if self.requires_refutation(&suspicion) {
            self.local_health.record_being_suspected();
        }
        Some(suspicion)
    }

    /// Returns true if the generation in `entry` is alive in the local table, or has been suspect
    /// for too short a time to have timed out.
    fn is_live_locally(&self, entry: &MemberEntry) -> bool {
        let Some(info) = self.table.get(entry.node) else {
            return false;
        };
        if info.generation != entry.generation {
            return false;
        }

        match info.liveness {
            Liveness::Alive => true,
            Liveness::Suspect => self.now.since(info.since) < self.unresolved_suspicion_timeout(),
            Liveness::Away | Liveness::Down => false,
        }
    }
}
