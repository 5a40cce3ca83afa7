//! Gossip: received packets on their way to foca, and foca's effects on their way to the member
//! table and the caller.
//!
//! foca applies every update in a packet. If this node does not accept some of the updates, foca
//! therefore gets the packet's header and the accepted updates separately.
//!
//! foca is the library that implements SWIM. To *admit* a member here is only to add it to the
//! member table.
//!
//! The [crate's documentation](crate#terms) defines *gossip*, *direct message*, *generation*,
//! *rejoin*, *suspicion* and *worker*.

use super::foca_adapter::FocaEffects;
use super::identity::{self, Identity, Member as FocaMember, PacketView};
use super::neighbors::is_probe_packet;
use super::table::LivenessChange;
use super::{Membership, Output, SyncScope};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MEMBERS;
use peer_model::nodes::Liveness;
use peer_model::time::{MonoTime, earlier_deadline};
use peer_model::wire::message::Message;
use std::time::Duration;

/// The delay before a change is gossiped. It batches changes that arrive together.
const GOSSIP_DELAY: Duration = Duration::from_millis(10);
/// The gossip period while any update has not been retransmitted often enough.
const GOSSIP_PERIOD: Duration = Duration::from_millis(200);

/// The sender of a packet could not be added to the table, so the packet was dropped.
struct SenderNotAdmitted;

// Received packets.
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

        self.withdraw_verdict(&header.src, header.src_incarnation);
        if let foca::Message::ForwardedAck { origin, .. } = &header.message {
            self.checks.record_indirect_answer(origin.node);
        }

        // The local disk lost a generation, or the sender's table is corrupt. Jump above that
        // generation in one step.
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

        // The packet itself can change the sender's state, unless that is already alive.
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
            let is_accepted = if reports_other_down {
                self.accept_down_report(id.node, id.generation)
            } else {
                true
            };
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

// Calls to foca, and their effects.
impl Membership {
    /// Announces this node to `member`.
    pub(super) fn announce_to(&mut self, member: Identity) {
        let effects = self.swim.announce(member);
        self.apply_effects(effects, SyncScope::NoMembers, None);
    }

    /// Sends one round of gossip.
    pub(super) fn send_gossip(&mut self) {
        let effects = self.swim.gossip();
        self.apply_effects(effects, SyncScope::NoMembers, None);
    }

    /// Sends one round of gossip if it is due and there are updates left.
    pub(super) fn gossip_if_due(&mut self, now: MonoTime) {
        let is_due = self.gossip_at.is_some_and(|at| at <= now);
        if !is_due {
            return;
        }

        self.gossip_at = None;
        if self.swim.has_pending_updates() {
            self.send_gossip();
        }
    }

    /// Ensures that the next round of gossip starts within `wait`.
    fn gossip_within(&mut self, wait: Duration) {
        self.gossip_at = earlier_deadline(self.gossip_at, Some(self.now + wait));
    }

    /// Executes foca's effects and updates the table. `sender` is the member whose direct message
    /// caused the effects, if any.
    pub(super) fn apply_effects(
        &mut self,
        effects: FocaEffects,
        scope: SyncScope,
        sender: Option<NodeId>,
    ) {
        if effects.failed {
            self.reject();
        }

        for (to, packet) in effects.sends {
            self.send_foca_packet(to, packet);
        }

        let subset = scope.including(effects.changed);
        let has_nothing_to_sync = subset.as_ref().is_some_and(Vec::is_empty);
        if !has_nothing_to_sync {
            self.sync_table(subset, sender);
        }

        if self.swim.has_pending_updates() && self.swim.active_count() > 0 {
            self.gossip_within(GOSSIP_PERIOD * self.load.slowdown());
        }

        // If all members seem to be down, this node is probably the one that is partitioned.
        if effects.idle {
            self.table.presume_down_members_alive();
        }

        // `defunct` means that other members have marked this node as down.
        if effects.defunct {
            self.rejoin(self.me.generation.saturating_add(1), sender);
        } else if effects.idle {
            self.rejoin(self.me.generation.saturating_add(1), None);
        }
    }

    fn send_foca_packet(&mut self, to: Identity, packet: Vec<u8>) {
        let (to, packet) = self.redirect_gossip(&packet).unwrap_or((to, packet));
        if self.is_valid_peer(to.node) {
            self.outputs.push_back(Output::Send {
                to: to.node,
                addr: to.addr,
                message: Message::Gossip(packet),
                datagram: true,
            });
        }
    }

    /// Updates the table from foca's list for the members in `subset`, or for all members if
    /// `None`.
    pub(super) fn sync_table(&mut self, subset: Option<Vec<NodeId>>, sender: Option<NodeId>) {
        let members: Vec<FocaMember> = match subset {
            Some(nodes) => self.swim.find_all(&nodes).cloned().collect(),
            None => {
                self.swim.rebuild_positions();
                self.swim.members().cloned().collect()
            }
        };

        let mut changes = Vec::new();
        for member in &members {
            if let Some(change) = self.sync_member(member) {
                changes.push(change);
            }
        }

        if !changes.is_empty() {
            self.gossip_within(GOSSIP_DELAY);
            self.refresh_dependents();
            self.ensure_neighbors();
        }
        for change in changes {
            self.report_change(change, sender);
        }

        self.swim.resize_config();
    }

    /// Copies one of foca's entries to the table. Returns the change of liveness, if any.
    fn sync_member(&mut self, member: &FocaMember) -> Option<LivenessChange> {
        let identity = member.id();
        if !self.is_valid_peer(identity.node) {
            return None;
        }

        // This compares the entry with the table, so it must come before the update.
        self.queue_for_dependents(member);

        let (change, addr_changed) = self.table.observe(member, self.now);
        if addr_changed {
            self.outputs.push_back(Output::AddrChanged {
                node: identity.node,
                addr: identity.addr,
            });
        }
        change
    }

    /// Reports a change of liveness to the caller and reacts to the change. `sender` is the member
    /// whose direct message caused the change, if any.
    pub(super) fn report_change(&mut self, change: LivenessChange, sender: Option<NodeId>) {
        let LivenessChange { node, from, to } = change;
        self.outputs.push_back(Output::Changed { node, from, to });

        match to {
            Liveness::Alive => {
                self.heartbeats.restart_wait(node, self.detector_now());
                self.ping_if_unresponsive(node);

                let is_new_or_returning = from != Some(Liveness::Suspect);
                if is_new_or_returning && sender == Some(node) {
                    self.send_full_table(node);
                }
            }
            Liveness::Suspect => self.on_member_suspected(node),
            Liveness::Away => self.refresh_dependents(),
            Liveness::Down => {}
        }
    }
}
