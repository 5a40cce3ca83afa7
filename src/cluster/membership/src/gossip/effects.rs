//! Calls to foca, and their effects on the member table and the caller.
//!
//! This node forwards the changes of its table to its [dependents](crate::workers). A rejoin
//! overrides all earlier reports about this node.

use crate::foca_adapter::FocaEffects;
use crate::identity::{Identity, Member as FocaMember};
use crate::table::LivenessChange;
use crate::{Membership, Output, SyncScope};
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::time::{MonoTime, earlier_deadline};
use peer_model::wire::message::Message;
use std::time::Duration;

/// The delay before a change is gossiped. It batches changes that arrive together.
const GOSSIP_DELAY: Duration = Duration::from_millis(10);

/// The gossip period while any update has not been retransmitted often enough.
const GOSSIP_PERIOD: Duration = Duration::from_millis(200);

impl Membership {
    /// Executes foca's effects and updates the table. `scope` lists the members that may have
    /// changed without a notification from foca. `sender` is the member whose message caused the
    /// effects, if any.
    pub(crate) fn apply_effects(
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

        // `None` stands for all members, and an empty list for none.
        let subset = scope.including(effects.changed);
        let has_nothing_to_sync = subset.as_ref().is_some_and(Vec::is_empty);
        if !has_nothing_to_sync {
            self.sync_table(subset, sender);
        }

        if self.swim.has_pending_updates() && self.swim.active_count() > 0 {
            self.gossip_within(GOSSIP_PERIOD * self.load.slowdown());
        }

        // `idle` means that all members seem to be down. This node is then probably the one that is
        // partitioned.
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
        // In a large cluster, gossip goes to a member to which this node has a connection, instead
        // of foca's random choice.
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
    pub(crate) fn sync_table(&mut self, subset: Option<Vec<NodeId>>, sender: Option<NodeId>) {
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
    pub(crate) fn report_change(&mut self, change: LivenessChange, sender: Option<NodeId>) {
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

    /// Introduces this node to `member`, which responds with part of its member list.
    pub(crate) fn announce_to(&mut self, member: Identity) {
        let effects = self.swim.announce(member);
        self.apply_effects(effects, SyncScope::NoMembers, None);
    }

    /// Sends one round of gossip.
    pub(crate) fn send_gossip(&mut self) {
        let effects = self.swim.gossip();
        self.apply_effects(effects, SyncScope::NoMembers, None);
    }

    /// Sends one round of gossip if it is due and there are updates left.
    pub(crate) fn gossip_if_due(&mut self, now: MonoTime) {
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
}
