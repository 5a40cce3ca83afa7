//! Graceful leaves, after which a member is expected to return, and permanent removals.
//!
//! A member that has left gracefully is away for a grace period, and down after it. In a large
//! cluster, a node has connections only to its neighbors, so the nodes that receive a leave message
//! relay it. Worker nodes relay nothing, because they are not trusted.

use super::identity::{Identity, Member as FocaMember};
use super::{Delivery, Membership, Output, SyncScope};
use peer_model::ids::NodeId;
use peer_model::limits::RESTART_GRACE;
use peer_model::nodes::Liveness;
use peer_model::time::MonoTime;
use peer_model::wire::message::Message;
use std::collections::BTreeSet;

impl Membership {
    /// Sends a leave message to all live members. Afterwards this node sends nothing and ignores
    /// messages.
    ///
    /// The members in `first` come first, because the agent of a large cluster may exit before it
    /// has connected to all members.
    pub fn leave(&mut self, first: &BTreeSet<NodeId>, now: MonoTime) {
        if !self.begin_input(now) {
            return;
        }

        let mut live: Vec<Identity> = self
            .swim
            .active()
            .map(|member| member.id().clone())
            .collect();
        live.sort_by_key(|member| !first.contains(&member.node));

        for Identity { node, addr, .. } in live {
            self.outputs.push_back(Output::Send {
                to: node,
                addr,
                message: Message::Leaving,
                datagram: false,
            });
        }

        self.has_left = true;
        self.timers.clear();
    }

    /// Handles a member's graceful leave. The member is away for the restart grace period.
    pub fn handle_leaving(&mut self, from: NodeId, now: MonoTime) {
        if !self.begin_input(now) || !self.is_valid_peer(from) {
            return;
        }

        self.stop_investigating(from);
        if !self.table.is_live(from) {
            return;
        }

        self.relay_leaving(from);
        if let Some(change) = self.table.set_away(from, now + RESTART_GRACE, now) {
            self.report_change(change, None);
        }

        // foca, the SWIM library, has no state for away, so it lists the member as down. Do not
        // gossip that. A node that missed the leave message would mark the member as down sooner
        // than its failure detector would.
        let member = self.swim.find(from);
        let update = member.map(|member| FocaMember::down(member.id().clone()));
        let effects = self.swim.apply_without_gossip(Vec::from_iter(update));
        self.apply_effects(effects, SyncScope::Members(vec![from]), None);
    }

    /// Handles the graceful leave of `node`, which another node has relayed. `generation` is its
    /// restart counter, so a leave from before a restart is ignored.
    pub fn handle_relayed_leaving(&mut self, node: NodeId, generation: u64, now: MonoTime) {
        let known = self.table.get(node);
        if known.is_some_and(|info| info.generation == generation) {
            self.handle_leaving(node, now);
        }
    }

    /// Passes the leave of `node` on to this node's neighbors and to the workers that it keeps up
    /// to date. In a large cluster, the member's agent may exit before it has connected to all
    /// members.
    fn relay_leaving(&mut self, node: NodeId) {
        if !self.is_large_cluster() || self.is_worker(self.me.node) {
            return;
        }
        let Some(Identity { generation, .. }) = self.table.identity(node) else {
            return;
        };

        let mut recipients = BTreeSet::from_iter(self.neighbors());
        recipients.extend(self.dependents());
        recipients.remove(&node);

        for to in recipients {
            let message = Message::MemberLeaving { node, generation };
            self.send_message(to, message, Delivery::Stream);
        }
    }

    /// Permanently removes a member on an operator's command. This node stops contacting the
    /// member, and no gossip can add the member again.
    pub fn remove(&mut self, node: NodeId) {
        if !self.is_valid_peer(node) {
            return;
        }

        self.removed.insert(node);
        // Clear the cached deadline, which may belong to this member.
        self.deadline.take();
        self.set_worker(node, false);
        self.stop_investigating(node);

        if let Some(info) = self.table.remove(node)
            && info.liveness != Liveness::Down
        {
            self.outputs.push_back(Output::Changed {
                node,
                from: Some(info.liveness),
                to: Liveness::Down,
            });
        }

        // The tombstone is an entry in foca's list that no gossip can override.
        let tombstone = FocaMember::down(Identity::tombstone(node));
        let effects = self.swim.apply_without_gossip(vec![tombstone]);
        self.apply_effects(effects, SyncScope::Members(vec![node]), None);
    }
}
