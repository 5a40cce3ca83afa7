//! Gossip: received packets on their way to foca, and foca's effects on their way to the member
//! table and the caller.

use super::foca_adapter::FocaEffects;
use super::identity::{self, Member as FocaMember};
use super::table::LivenessChange;
use super::{Membership, Output, SyncScope};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MEMBERS;
use peer_model::node::Liveness;
use peer_model::time::MonoTime;
use peer_model::wire::message::Message;
use std::time::Duration;

/// The delay before a change is gossiped. It batches changes that arrive together.
const GOSSIP_DELAY: Duration = Duration::from_millis(10);
/// The gossip period while any update has not been retransmitted often enough.
const GOSSIP_PERIOD: Duration = Duration::from_millis(200);

impl Membership {
    /// Handles a foca packet. The caller must have authenticated `from`.
    pub fn handle_gossip(&mut self, from: NodeId, packet: &[u8], now: MonoTime) {
        if !self.begin_input(now)
            || !self.is_valid_peer(from)
            || self.handle_probe_packet(from, packet)
        {
            return;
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
            self.suspicions.record_indirect_answer(origin.node);
        }
        if header.dst.generation > self.me.generation && !is_from_worker {
            // The local disk lost a generation, or the sender's table is corrupt. Jump above that
            // generation in one step.
            self.rejoin(header.dst.generation.saturating_add(1), Some(from));
        }
        if self
            .table
            .get(from)
            .is_some_and(|info| info.generation > header.src.generation)
        {
            return self.notify_of_newer_generation(from);
        }
        let info = self.table.get(from);
        let sender_unchanged = info.is_some_and(|info| {
            info.liveness == Liveness::Alive && info.generation == header.src.generation
        });
        let mut scope = if sender_unchanged {
            Vec::new()
        } else {
            vec![from]
        };
        let updates = view.updates();
        let (accepted, all_accepted) = if is_from_worker {
            self.take_hints(updates.iter().map(identity::to_entry));
            (Vec::new(), false)
        } else {
            self.filter_updates(&updates)
        };
        let effects = if all_accepted {
            scope.extend(updates.iter().map(|member| member.id().node));
            self.swim.handle_packet(packet)
        } else if self.admit(&FocaMember::alive(header.src.clone())) {
            self.swim.handle_packet(view.without_updates())
        } else {
            return self.reject();
        };
        self.apply_effects(effects, SyncScope::Members(scope), Some(from));
        if !all_accepted
            && self
                .table
                .liveness(from)
                .is_some_and(|liveness| liveness < Liveness::Away)
        {
            let accepted: Vec<FocaMember> = accepted
                .into_iter()
                .filter(|member| self.admit(member))
                .collect();
            let affected = accepted.iter().map(|member| member.id().node).collect();
            let effects = self.swim.apply(accepted, true);
            self.apply_effects(effects, SyncScope::Members(affected), None);
        }
        if header.dst.generation < self.me.generation && header.message != foca::Message::Announce {
            // The sender addresses an old generation of this node and would mark this node as down
            // for not responding.
            let effects = self.swim.announce(header.src.clone());
            self.apply_effects(effects, SyncScope::NoMembers, None);
        }
    }

    /// Returns the gossip updates that can be applied, and whether the whole packet can be passed
    /// to foca.
    ///
    /// Drops updates about outdated generations. foca may have forgotten the newer generation that
    /// the table has, and the state of an old generation does not apply to the newer generation.
    pub(super) fn filter_updates(&mut self, updates: &[FocaMember]) -> (Vec<FocaMember>, bool) {
        let mut accepted = Vec::new();
        for member in updates {
            let (id, state) = (member.id(), member.state());
            if *id == self.me
                && state == foca::State::Suspect
                && member.incarnation() >= self.swim.incarnation()
            {
                self.on_self_suspected();
            }
            if self
                .table
                .get(id.node)
                .is_some_and(|info| info.generation > id.generation)
            {
                continue;
            }
            let needs_no_check = state != foca::State::Down || id.node == self.me.node;
            if needs_no_check || self.accept_down_report(id.node, id.generation) {
                accepted.push(member.clone());
            }
        }
        let all_accepted =
            accepted.len() == updates.len() && self.table.len() + updates.len() < MAX_MEMBERS;
        (accepted, all_accepted)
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
        if self.table.len() >= MAX_MEMBERS
            && member.state() != foca::State::Down
            && let Some(evicted) = self.table.longest_down()
        {
            self.table.remove(evicted);
            let effects = self.swim.forget_down(evicted);
            self.apply_effects(effects, SyncScope::NoMembers, None);
        }
        self.table.add_candidate(member.id(), false, self.now)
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
            self.rejected += 1;
        }
        for (to, packet) in effects.sends {
            let (to, packet) = self.redirect_gossip(to, packet);
            if self.is_valid_peer(to.node) {
                let message = Message::Gossip(packet);
                self.outputs.push_back(Output::Send {
                    to: to.node,
                    addr: to.addr,
                    message,
                    datagram: true,
                });
            }
        }
        let mut changed = effects.changed;
        match scope {
            SyncScope::All => self.sync_table(None, sender),
            SyncScope::NoMembers if changed.is_empty() => {}
            SyncScope::NoMembers => self.sync_table(Some(changed), sender),
            SyncScope::Members(nodes) => {
                changed.extend(nodes);
                if !changed.is_empty() {
                    self.sync_table(Some(changed), sender);
                }
            }
        }
        if self.swim.has_pending_updates() && self.swim.active_count() > 0 {
            self.gossip_within(GOSSIP_PERIOD * self.load.slowdown());
        }
        if effects.idle {
            self.table.presume_down_members_alive();
        }
        if effects.idle || effects.defunct {
            self.rejoin(
                self.me.generation.saturating_add(1),
                sender.filter(|_| effects.defunct),
            );
        }
    }

    fn gossip_within(&mut self, wait: Duration) {
        let at = self.now + wait;
        self.gossip_at = Some(self.gossip_at.map_or(at, |earlier| earlier.min(at)));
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
            let identity = member.id();
            if identity.node == self.me.node || self.removed.contains(&identity.node) {
                continue;
            }
            self.queue_for_dependents(member);
            let (change, addr_changed) = self.table.observe(member, self.now);
            changes.extend(change);
            if addr_changed {
                self.outputs.push_back(Output::AddrChanged {
                    node: identity.node,
                    addr: identity.addr,
                });
            }
        }
        if !changes.is_empty() {
            self.gossip_within(GOSSIP_DELAY);
            self.refresh_dependents();
            self.ensure_neighbors();
        }
        for change in changes {
            self.report_change(Some(change), sender);
        }
        self.swim.resize_config();
    }

    pub(super) fn report_change(&mut self, change: Option<LivenessChange>, sender: Option<NodeId>) {
        let Some(LivenessChange { node, from, to }) = change else {
            return;
        };
        self.outputs.push_back(Output::Changed { node, from, to });
        if to == Liveness::Alive {
            self.reset_heartbeat_wait(node);
            self.ping_if_unresponsive(node);
        }
        match to {
            Liveness::Alive if from != Some(Liveness::Suspect) && sender == Some(node) => {
                self.send_full_table(node)
            }
            Liveness::Away => self.refresh_dependents(),
            Liveness::Suspect => self.on_member_suspected(node),
            _ => {}
        }
    }
}
