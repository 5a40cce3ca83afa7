//! The member list: the failure detector's view, combined with the removals by operators. Messages
//! to members are sent through [`sending`], because the list has their addresses.
//!
//! # Terms
//!
//! - A member's [`Liveness`] is *alive*, *suspect* (it has missed a probe), *away* (its agent
//!   stopped gracefully, or this agent has just started) or *down*. It is *reachable* if it is
//!   alive or suspect, and *present* unless it is down.
//! - To *ban* a removed node is to make the transport refuse its connections.
//!
//! # Invariants
//!
//! - The set of removed nodes only grows. Each of them, except this node, is banned exactly once
//!   in each generation.
//! - Gossip carries this node's generation number, so that other nodes notice a restart. No other
//!   node sees that number before it is durable.
//!
//! `Liveness` is ordered from alive to down.

mod sending;

use crate::state::io::{Effect, PersistId};
use crate::state::outbox::Outbox;
use peer_lease::Lease;
use peer_membership::{Member, Membership};
use peer_model::ids::NodeId;
use peer_model::nodes::{Liveness, NodeSpec};
use peer_model::record::{Hlc, Key, Record, Stamp, Term, Value};
use peer_model::time::MonoTime;
use peer_model::wire::codec;
use peer_model::wire::message::MemberEntry;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// The members of the cluster, with their addresses and liveness.
pub struct Members {
    /// The failure detector and its member table.
    pub detector: Membership,
    me: NodeId,
    addr: SocketAddr,
    /// The write of the generation number. Gossip is held back until this write is durable, so that
    /// other nodes never see a number that a crash could reuse.
    generation_persist: PersistId,
    /// The nodes that were removed from the cluster, possibly including this node.
    removed: BTreeSet<NodeId>,
    /// The other nodes that were removed since the last [`Effect::Ban`].
    not_yet_banned: Vec<NodeId>,
    /// Nodes whose liveness changed since the lease was last updated.
    liveness_changed: BTreeSet<NodeId>,
    /// How often this node has suspected another member.
    suspicions: u64,
    /// How often a suspected member turned out to be alive.
    refuted: u64,
}

impl Members {
    /// Creates the list for the local node `me`, which other members reach at `addr`.
    pub fn new(me: NodeId, addr: SocketAddr, detector: Membership) -> Self {
        Self {
            detector,
            me,
            addr,
            generation_persist: PersistId(0),
            removed: BTreeSet::new(),
            not_yet_banned: Vec::new(),
            liveness_changed: BTreeSet::from([me]),
            suspicions: 0,
            refuted: 0,
        }
    }

    /// Adds the members from the disk or from the join response.
    pub fn restore(&mut self, members: Vec<MemberEntry>, now: MonoTime) {
        self.detector.restore(members, now);
    }

    /// Sets whether a node is a worker. Returns true if that is a change.
    pub fn set_worker(&mut self, node: NodeId, is_worker: bool) -> bool {
        let changed = self.detector.set_worker(node, is_worker);
        if changed {
            self.liveness_changed.insert(node);
        }
        changed
    }

    /// Returns the other full nodes that are alive or suspect, sorted by id.
    pub fn reachable_full_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.reachable()
            .filter(|node| !self.detector.is_worker(*node))
    }

    /// Returns the other full nodes that are not down, sorted by id.
    pub fn present_full_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.others()
            .map(|member| member.node)
            .filter(|node| self.is_present(*node) && !self.detector.is_worker(*node))
    }

    /// Returns this node's id.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Returns a member's last known address.
    pub fn address(&self, node: NodeId) -> Option<SocketAddr> {
        if node == self.me {
            Some(self.addr)
        } else {
            self.detector.member(node).map(|member| member.addr)
        }
    }

    /// Changes this node's address and announces it.
    pub fn set_address(&mut self, addr: SocketAddr, now: MonoTime) {
        self.addr = addr;
        self.detector.set_address(addr, now);
    }

    /// Returns the other members that have not been removed, sorted by id.
    pub fn others(&self) -> impl Iterator<Item = Member> {
        self.detector.members()
    }

    /// Returns the other members that are alive or suspect, sorted by id.
    pub fn reachable(&self) -> impl Iterator<Item = NodeId> {
        self.others()
            .filter(|member| member.liveness <= Liveness::Suspect)
            .map(|member| member.node)
    }

    /// Returns this node and the other members that have not been removed.
    pub fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.others().map(|member| member.node).chain([self.me])
    }

    /// Returns a node's liveness. Another node that is unknown or removed counts as down.
    pub fn liveness(&self, node: NodeId) -> Liveness {
        if node == self.me {
            Liveness::Alive
        } else {
            self.detector
                .member(node)
                .map_or(Liveness::Down, |member| member.liveness)
        }
    }

    /// Returns true if the node is away only because this agent has just started, and has had no
    /// contact with it yet.
    pub fn awaits_contact(&self, node: NodeId) -> bool {
        let member = self.detector.member(node);
        member.is_some_and(|member| member.liveness == Liveness::Away && member.is_presumed_alive)
    }

    /// Returns true if the node is alive or suspect.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.liveness(node) <= Liveness::Suspect
    }

    /// Returns true unless the node is down. A node whose agent was stopped gracefully is present,
    /// because its containers keep running.
    pub fn is_present(&self, node: NodeId) -> bool {
        self.liveness(node) != Liveness::Down
    }

    /// Returns true if the node is alive, and not even suspect.
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.liveness(node) == Liveness::Alive
    }

    /// Returns how often this node has suspected another member.
    pub fn suspicions(&self) -> u64 {
        self.suspicions
    }

    /// Returns how often a suspected member turned out to be alive.
    pub fn refuted(&self) -> u64 {
        self.refuted
    }

    /// Records a liveness change that the failure detector has reported. `from` is `None` for a new
    /// member.
    pub fn liveness_changed(&mut self, node: NodeId, from: Option<Liveness>, to: Liveness) {
        self.liveness_changed.insert(node);

        let was_suspect = from == Some(Liveness::Suspect);
        match to {
            Liveness::Suspect if !was_suspect => self.suspicions += 1,
            Liveness::Alive if was_suspect => self.refuted += 1,
            _ => {}
        }
    }

    /// Passes the members that were added, removed or changed to the lease. Returns true if there
    /// were any.
    pub fn update_lease(&mut self, lease: &mut Lease, store: &Store, now: MonoTime) -> bool {
        let mut changed = std::mem::take(&mut self.liveness_changed);
        changed.append(&mut self.detector.take_added_or_removed());
        if changed.is_empty() {
            return false;
        }

        for node in &changed {
            update_eligibility(*node, store, lease);
        }

        let updates = changed.into_iter().map(|node| {
            // The lease receives `None` for a node that is no member any more.
            let is_member = self.address(node).is_some();
            (node, is_member.then(|| self.liveness(node)))
        });
        lease.update_members(updates, now);
        true
    }

    /// Returns true if the node is known to be removed from the cluster.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.removed.contains(&node)
    }

    /// Marks a node, possibly this node, as removed. Returns false if the node was already marked.
    pub fn remove(&mut self, node: NodeId) -> bool {
        let is_new = self.removed.insert(node);
        if is_new && node != self.me {
            self.detector.remove(node);
            self.not_yet_banned.push(node);
        }
        is_new
    }

    /// Returns the other nodes that were removed, sorted by id.
    pub fn removed(&self) -> impl Iterator<Item = NodeId> {
        self.removed.iter().copied().filter(|node| *node != self.me)
    }

    /// Bans the nodes that were removed since the last ban. The ban follows the messages that
    /// were queued before it, which include the reply to a node that leaves.
    pub fn ban_removed(&mut self, store: &Store, outbox: &mut Outbox) {
        if self.not_yet_banned.is_empty() {
            return;
        }

        let removal_records = std::mem::take(&mut self.not_yet_banned)
            .into_iter()
            .map(|node| (node, self.removal_record(node, store)))
            .collect();
        outbox.push(Effect::Ban(removal_records));
    }

    /// Returns the encoded removal record of each other node that was removed.
    pub fn removal_records(&self, store: &Store) -> BTreeMap<NodeId, Vec<u8>> {
        self.removed()
            .map(|node| (node, self.removal_record(node, store)))
            .collect()
    }

    /// Returns the encoded removal record of a node, or an equivalent if it has been deleted.
    fn removal_record(&self, node: NodeId, store: &Store) -> Vec<u8> {
        let key = Key::NodeSpec(node);
        if let Some(record) = store.record(&key)
            && matches!(&record.value, Some(Value::NodeSpec(spec)) if spec.removed)
        {
            return codec::encode(record);
        }

        // The removed node checks only the key and the value, so the other fields are placeholders.
        let value = Some(Value::NodeSpec(NodeSpec {
            removed: true,
            ..NodeSpec::new(node)
        }));
        let stamp = Stamp {
            term: Term::ZERO,
            hlc: Hlc(0),
            author: self.me,
        };
        codec::encode(&Record {
            key,
            value,
            stamp,
            seq: 0,
            extension: None,
        })
    }
}

/// Lets a node become a voter only if it has an `Admission`, the record of its join. A forced
/// recovery can discard that record. Such a node can still connect, but gets no new cluster key.
pub(super) fn update_eligibility(node: NodeId, store: &Store, lease: &mut Lease) {
    let is_admitted = store.get(&Key::Admission(node)).is_some();
    lease.set_eligible(node, is_admitted);
}
