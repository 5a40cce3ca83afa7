//! Validation of received gossip packets, before they go to foca. The module `effects` handles
//! foca's results.
//!
//! foca applies every update in a packet. If this node does not accept some of the updates, foca
//! therefore gets the packet's header and the accepted updates separately.
//!
//! A packet names a generation of its sender and of its recipient. To *admit* a member is to add it
//! to the member table.

mod effects;

use super::identity::{self, Member as FocaMember, PacketView};
use super::neighbors::is_probe_packet;
use super::{Membership, SyncScope};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MEMBERS;
use peer_model::time::MonoTime;

/// The sender of a packet could not be added to the table, so the packet was dropped.
struct SenderNotAdmitted;

impl Membership {
    /// Handles a foca packet or a direct probe. The caller must have authenticated `from`.
    pub fn handle_gossip(&mut self, from: NodeId, packet: &[u8], now: MonoTime) {
        if !self.begin_input(now) || !self.is_valid_peer(from) {
            return;
        }
        if is_probe_packet(packet) {
            return self.handle_probe_packet(from, packet);
        }

        let Ok(view) = identity::peek(packet) else {
            return self.reject();
        };
        let header = &view.header;
        if header.src.node != from || header.dst.node != self.me.node {
            return self.reject();
        }

        self.on_direct_message(from);

        let is_from_worker = self.is_worker(from);
        if is_from_worker && !self.is_allowed_from_worker(&header.message) {
            return;
        }

        // The sender is running. If this node is a worker, it stops listing the sender as failed.
        self.withdraw_verdict(&header.src, header.src_incarnation);
        if let foca::Message::ForwardedAck { origin, .. } = &header.message {
            self.checks.record_indirect_answer(origin.node);
        }

        // If the sender addresses a generation above the current one, the local disk lost that
        // generation, or the sender's table is corrupt. Jump above it in one step.
        let has_lost_generation = if is_from_worker {
            self.accept_generation_from_worker(from, header.dst.generation)
        } else {
            header.dst.generation > self.me.generation
        };
        if has_lost_generation {
            self.rejoin(header.dst.generation.saturating_add(1), Some(from));
        }

        if self.table.has_newer_generation(from, header.src.generation) {
            return self.notify_of_newer_generation(from);
        }

        if let Err(SenderNotAdmitted) = self.apply_packet(packet, &view) {
            return self.reject();
        }

        // The sender addresses an old generation of this node and would mark this node as down for
        // not responding.
        if header.dst.generation < self.me.generation && header.message != foca::Message::Announce {
            self.announce_to(header.src.clone());
        }
    }

    /// Passes `packet` to foca, without the updates that this node does not accept.
    fn apply_packet(
        &mut self,
        packet: &[u8],
        view: &PacketView<'_>,
    ) -> Result<(), SenderNotAdmitted> {
        let sender = &view.header.src;

        // `affected` lists the members whose entries are copied from foca to the table afterwards.
        // Any packet can make its sender alive, so the sender is listed unless it already is alive.
        let is_known_alive = self.table.is_alive_in(sender.node, sender.generation);
        let mut affected = Vec::new();
        if !is_known_alive {
            affected.push(sender.node);
        }

        let updates = view.updates();

        // A worker's updates are not applied. They only start this node's own checks.
        if self.is_worker(sender.node) {
            self.take_hints(updates.iter().map(identity::to_entry));
            return self.apply_packet_in_parts(view, affected, Vec::new());
        }

        let accepted = self.filter_updates(&updates);
        // Near the limit, each new member must be admitted individually.
        let may_fill_table = self.table.len() + updates.len() >= MAX_MEMBERS;
        if accepted.len() < updates.len() || may_fill_table {
            return self.apply_packet_in_parts(view, affected, accepted);
        }

        affected.extend(updates.iter().map(|member| member.id().node));
        let effects = self.swim.handle_packet(packet);
        self.apply_effects(effects, SyncScope::Members(affected), Some(sender.node));
        Ok(())
    }

    /// Passes the packet's header to foca, and then those of `updates` that fit in the table.
    fn apply_packet_in_parts(
        &mut self,
        view: &PacketView<'_>,
        affected_by_header: Vec<NodeId>,
        updates: Vec<FocaMember>,
    ) -> Result<(), SenderNotAdmitted> {
        let sender = &view.header.src;
        if !self.admit(&FocaMember::alive(sender.clone())) {
            return Err(SenderNotAdmitted);
        }

        let effects = self.swim.handle_packet(view.without_updates());
        self.apply_effects(
            effects,
            SyncScope::Members(affected_by_header),
            Some(sender.node),
        );

        // Like foca, ignore the updates from a member that is marked as down.
        if !self.table.is_live(sender.node) {
            return Ok(());
        }

        let mut admitted = Vec::new();
        for update in updates {
            if self.admit(&update) {
                admitted.push(update);
            }
        }

        let affected = admitted.iter().map(|member| member.id().node).collect();
        let effects = self.swim.apply_and_gossip(admitted);
        self.apply_effects(effects, SyncScope::Members(affected), None);
        Ok(())
    }

    /// Returns the gossip updates that can be applied now. Starts a check for each report of a down
    /// member that must be verified first.
    pub(super) fn filter_updates(&mut self, updates: &[FocaMember]) -> Vec<FocaMember> {
        let mut accepted = Vec::new();
        for update in updates {
            if self.requires_refutation(update) {
                self.local_health.record_being_suspected();
            }

            // The state of an old generation does not apply to a newer one. foca cannot enforce
            // this, because it may have forgotten the newer generation that the table has.
            let id = update.id();
            if self.table.has_newer_generation(id.node, id.generation) {
                continue;
            }

            let reports_other_down = update.state() == foca::State::Down && id.node != self.me.node;
            if !reports_other_down {
                accepted.push(update.clone());
                continue;
            }

            // This may start a check instead.
            let is_accepted = self.accept_down_report(id.node, id.generation);
            if is_accepted {
                accepted.push(update.clone());
            }
        }
        accepted
    }

    /// Returns true if `update` is a suspicion of this node that this node has not refuted yet.
    pub(super) fn requires_refutation(&self, update: &FocaMember) -> bool {
        *update.id() == self.me
            && update.state() == foca::State::Suspect
            && update.incarnation() >= self.swim.incarnation()
    }

    /// Adds `member` to the table if necessary, and returns false if that is not possible. If the
    /// table is full, a live member evicts the member that has been down the longest.
    pub(super) fn admit(&mut self, member: &FocaMember) -> bool {
        let node = member.id().node;
        if node == self.me.node || self.table.get(node).is_some() {
            return true;
        }
        if !self.is_valid_peer(node) {
            return false;
        }

        let is_full = self.table.len() >= MAX_MEMBERS;
        if is_full && member.state() != foca::State::Down {
            self.evict_longest_down();
        }

        // The member counts as down, and is not presumed alive (`false`), until foca reports its
        // state.
        self.table.add_candidate(member.id(), false, self.now)
    }

    fn evict_longest_down(&mut self) {
        let Some(evicted) = self.table.longest_down() else {
            return;
        };

        self.table.remove(evicted);
        let effects = self.swim.forget_down(evicted);
        self.apply_effects(effects, SyncScope::NoMembers, None);
    }
}
