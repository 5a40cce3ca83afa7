//! Membership with workers, whose reports about other nodes are not trusted.
//!
//! - **Hints.** A worker is the authority only on its own entry. Its report that another member has
//!   failed starts the receiver's own check, and everything else that it reports is dropped. Only
//!   full nodes relay indirect probes and confirm suspicions.
//! - **Uplinks.** Gossip does not spread through workers. Each worker therefore has two full nodes
//!   as *uplinks*, selected by rendezvous hashing, and is a *dependent* of both. A full node sends
//!   every change of its table to its dependents.
//! - **Local verdicts.** A worker still probes its neighbors, and requests confirmations from full
//!   nodes, so failures are detected as fast in a large cluster as in a small one. No node refutes a
//!   worker's suspicion or rejoins because of it. The worker instead withdraws its verdict when the
//!   member responds.
//!
//! In a cluster without workers, this module has no effect.

use super::Membership;
use super::identity::{self, Header, Identity, Member as FocaMember};
use super::push_pull::mix_wide;
use super::{Output, SyncScope};
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use peer_model::time::MonoTime;
use peer_model::wire::message::{MemberEntry, MemberState, Message};
use rand::seq::IteratorRandom;
use std::collections::BTreeSet;
use std::time::Duration;

/// The number of uplinks of each worker.
const UPLINKS: usize = 2;
/// Hints are ignored while this many checks are in progress, because each needs a connection.
const MAX_CHECKS: usize = 32;
/// How long changes are batched before they are sent to the dependents.
const FORWARD_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of changes in one batch. Push-pull delivers the others.
const MAX_FORWARDED_CHANGES: usize = 128;
/// The number of updates that always fit in one packet.
const UPDATES_PER_PACKET: usize = 16;

/// The known workers, and this node's duties towards them.
#[derive(Debug, Default)]
pub(super) struct Workers {
    /// The ids of all workers, which may include this node.
    pub ids: BTreeSet<NodeId>,
    /// The live workers that have this node as an uplink, sorted by id.
    dependents: Vec<NodeId>,
    /// The members whose entries have not been sent to the dependents since they changed.
    changed: BTreeSet<NodeId>,
    /// When those entries are sent.
    pub forward_at: Option<MonoTime>,
}

/// Returns the uplinks of `worker` among `full_nodes`.
pub(super) fn uplinks(
    worker: NodeId,
    full_nodes: &[NodeId],
) -> impl Iterator<Item = NodeId> + use<> {
    let seed = mix_wide(0, worker.as_u128());
    let mut scored: Vec<_> = full_nodes
        .iter()
        .map(|node| (mix_wide(seed, node.as_u128()), *node))
        .collect();
    if scored.len() > UPLINKS {
        scored.select_nth_unstable(UPLINKS);
    }
    scored.into_iter().take(UPLINKS).map(|(_, node)| node)
}

impl Membership {
    /// Sets whether `node`, which may be this node, is a worker. Returns true if that is a change.
    pub fn set_worker(&mut self, node: NodeId, is_worker: bool) -> bool {
        let ids = &mut self.workers.ids;
        let changed = if is_worker && !self.removed.contains(&node) {
            ids.insert(node)
        } else {
            ids.remove(&node)
        };
        if changed {
            self.refresh_dependents();
        }
        changed
    }

    /// Returns true if `node` is a worker that has not been removed.
    pub fn is_worker(&self, node: NodeId) -> bool {
        self.workers.ids.contains(&node)
    }

    /// Returns the number of workers that have not been removed.
    pub fn worker_count(&self) -> usize {
        self.workers.ids.len()
    }

    /// Returns the live workers that depend on this node for records and member updates.
    pub fn dependents(&self) -> &[NodeId] {
        &self.workers.dependents
    }

    /// Returns the neighbors that are full nodes, sorted by id.
    pub fn full_neighbors(&self) -> Vec<NodeId> {
        let mut neighbors = self.neighbors();
        neighbors.retain(|node| !self.is_worker(*node));
        neighbors
    }

    /// Returns the neighbors that are full nodes, or all neighbors if there is none.
    pub fn preferred_neighbors(&self) -> Vec<NodeId> {
        Some(self.full_neighbors())
            .filter(|full| !full.is_empty())
            .unwrap_or_else(|| self.neighbors())
    }

    /// Returns the other full nodes that are alive.
    pub(super) fn alive_full_nodes(&self) -> Vec<NodeId> {
        let alive = self
            .table
            .iter()
            .filter(|(_, info)| info.liveness == Liveness::Alive);
        alive
            .map(|(node, _)| node)
            .filter(|node| !self.is_worker(*node))
            .collect()
    }

    /// Selects the dependents again, after a change of the members or their roles.
    pub(super) fn refresh_dependents(&mut self) {
        let me = self.me.node;
        if self.workers.ids.is_empty() || self.is_worker(me) {
            return self.workers.dependents.clear();
        }
        let mut full_nodes = self.alive_full_nodes();
        full_nodes.push(me);
        let is_dependent = |worker: &NodeId| {
            self.is_live(*worker) && uplinks(*worker, &full_nodes).any(|n| n == me)
        };
        self.workers.dependents = self
            .workers
            .ids
            .iter()
            .copied()
            .filter(is_dependent)
            .collect();
    }

    /// Queues `member` for the dependents if the table does not have this state yet.
    pub(super) fn queue_for_dependents(&mut self, member: &FocaMember) {
        if !self.workers.dependents.is_empty()
            && self.workers.changed.len() < MAX_FORWARDED_CHANGES
            && !self.table.foca_has_entry(&identity::to_entry(member))
        {
            self.workers.changed.insert(member.id().node);
            self.workers
                .forward_at
                .get_or_insert(self.now + FORWARD_DELAY);
        }
    }

    /// Sends the queued changes to the dependents if they are due.
    pub(super) fn forward_to_dependents(&mut self) {
        if self
            .workers
            .forward_at
            .take_if(|at| *at <= self.now)
            .is_none()
        {
            return;
        }
        // A graceful leave is not gossiped, because it would look like a failure.
        let is_shared = |node: &NodeId| {
            self.table
                .liveness(*node)
                .is_some_and(|state| state != Liveness::Away)
        };
        let changed = std::mem::take(&mut self.workers.changed)
            .into_iter()
            .filter(is_shared);
        let updates: Vec<FocaMember> = changed
            .filter_map(|node| self.swim.find(node).cloned())
            .collect();
        for dst in Vec::from_iter(
            self.workers
                .dependents
                .iter()
                .filter_map(|node| self.identity_of(*node)),
        ) {
            let (to, addr, src_incarnation) = (dst.node, dst.addr, self.swim.incarnation());
            let header = Header {
                src: self.me.clone(),
                src_incarnation,
                dst,
                message: foca::Message::Gossip,
            };
            for updates in updates.chunks(UPDATES_PER_PACKET) {
                let message = Message::Gossip(identity::encode_packet(&header, updates));
                self.outputs.push_back(Output::Send {
                    to,
                    addr,
                    message,
                    datagram: false,
                });
            }
        }
    }

    /// Returns false if the foca message of a worker's packet is a statement about another node, or
    /// would make this node contact an address that the worker has chosen.
    pub(super) fn is_allowed_from_worker(&self, message: &foca::Message<Identity>) -> bool {
        use foca::Message::{Announce, Feed, Gossip, IndirectAck, IndirectPing, PingReq};
        match message {
            Announce | Feed | Gossip | IndirectPing { .. } => true,
            PingReq { target, .. } | IndirectAck { target, .. } => {
                self.identity_of(target.node).as_ref() == Some(target)
            }
            _ => false,
        }
    }

    /// Checks the members that are alive here, but that a worker reports as suspect or down.
    pub(super) fn take_hints(&mut self, reports: impl Iterator<Item = MemberEntry>) {
        // Otherwise every worker of a large cluster would check every failed member.
        if self.is_worker(self.me.node) && self.is_large_cluster() {
            return;
        }
        let is_news = |entry: &MemberEntry| {
            let info = self.table.get(entry.node);
            entry.state != MemberState::Alive
                && info.is_some_and(|info| {
                    info.liveness == Liveness::Alive && info.generation == entry.generation
                })
        };
        let nodes: Vec<NodeId> = reports.filter(is_news).map(|entry| entry.node).collect();
        let room = MAX_CHECKS.saturating_sub(self.suspicions.check_count());
        for node in nodes.into_iter().sample(&mut self.rng, room) {
            self.check_and_suspect(node);
        }
    }

    /// If this node is a worker, withdraws its verdict on a member that has sent its own identity.
    pub(super) fn withdraw_verdict(&mut self, sender: &Identity, incarnation: u16) {
        let node = sender.node;
        if !self.is_worker(self.me.node) {
            return;
        }
        let has_verdict = match self.table.liveness(node) {
            Some(Liveness::Down) => true,
            Some(Liveness::Suspect) => self.suspicions.expires_at(node).is_some(),
            // The leave of an earlier process has arrived late. Soon after a real leave, a message
            // may have been overtaken instead.
            Some(Liveness::Away) => self
                .table
                .get(node)
                .is_some_and(|info| self.now.since(info.since) > self.config.suspect_to_down),
            _ => false,
        };
        if !has_verdict
            || self
                .swim
                .find(node)
                .is_none_or(|member| member.id() != sender)
        {
            return;
        }
        self.suspicions.forget_member(node);
        // foca accepts a lower state only for a member that it has forgotten. The effects of these
        // intermediate steps must not be applied.
        self.swim
            .apply(vec![FocaMember::down(sender.clone())], false);
        self.swim.forget_down(node);
        let effects = self.swim.apply(
            vec![FocaMember::new(
                sender.clone(),
                incarnation,
                foca::State::Alive,
            )],
            false,
        );
        self.apply_effects(effects, SyncScope::Members(vec![node]), None);
    }
}
