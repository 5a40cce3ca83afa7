//! Membership with workers, whose reports about other nodes are not trusted.
//!
//! - **Hints.** A worker is the authority only on its own entry. Its report that another member has
//!   failed starts the receiver's own check, and everything else that it reports is dropped. Only
//!   full nodes relay indirect probes and confirm suspicions.
//! - **Uplinks.** Gossip does not spread through workers. Each worker therefore has two full nodes
//!   as *uplinks*, selected by rendezvous hashing, and is a *dependent* of both. A full node sends
//!   every change of its table to its dependents.
//! - **Local verdicts.** A worker still detects failures itself, but its *verdict* that a member is
//!   suspect or down stays local. The member therefore never refutes it. Instead, the worker
//!   withdraws the verdict when the member responds.
//! - **Lost generations.** After a restore of its disk, a node may run a lower generation than a
//!   worker has seen, and that worker ignores it. The node then rejoins above the generation that
//!   the worker reports. To limit abuse, it accepts one such report per worker and run, and none
//!   after the worker has used the current generation.
//!
//! In a cluster without workers, this module has no effect.

use super::Membership;
use super::identity::{self, Identity, Member as FocaMember};
use super::push_pull::mix_wide;
use super::{Output, SyncScope};
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::probes;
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
/// The maximum number of changes in one batch. The periodic comparison of tables delivers the
/// others.
const MAX_FORWARDED_CHANGES: usize = 128;
/// The number of updates that always fit in one packet.
const UPDATES_PER_PACKET: usize = 16;
/// By how much a worker can raise this node's generation. It must not exhaust the numbers.
const MAX_LOST_GENERATIONS: u64 = 1 << 16;

/// The known workers, and this node's duties towards them.
#[derive(Debug, Default)]
pub(super) struct Workers {
    /// The ids of all workers, which may include this node.
    ids: BTreeSet<NodeId>,
    /// The live workers that have this node as an uplink, sorted by id.
    dependents: Vec<NodeId>,
    /// The members whose entries have not been sent to the dependents since they changed.
    changed: BTreeSet<NodeId>,
    /// When those entries are sent.
    forward_at: Option<MonoTime>,
    /// The workers that can no longer report a lost generation of this node.
    up_to_date: BTreeSet<NodeId>,
}

impl Workers {
    /// Returns when the queued changes must be sent to the dependents.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.forward_at
    }

    /// Returns true if there are dependents and their batch of changes is not full.
    fn accepts_changes(&self) -> bool {
        !self.dependents.is_empty() && self.changed.len() < MAX_FORWARDED_CHANGES
    }

    /// Adds `node` to the batch of changes. The first change of a batch sets its deadline.
    fn queue_change(&mut self, node: NodeId, now: MonoTime) {
        self.changed.insert(node);
        self.forward_at.get_or_insert(now + FORWARD_DELAY);
    }

    /// Removes and returns the batch of changes if it is due.
    fn take_due_changes(&mut self, now: MonoTime) -> Option<BTreeSet<NodeId>> {
        if self.forward_at? > now {
            return None;
        }

        self.forward_at = None;
        Some(std::mem::take(&mut self.changed))
    }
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

    // Move the lowest scores to the front.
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
            self.workers.up_to_date.remove(&node);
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
        let full = self.full_neighbors();
        if full.is_empty() {
            self.neighbors()
        } else {
            full
        }
    }

    /// Returns the other full nodes that are alive.
    pub(super) fn alive_full_nodes(&self) -> Vec<NodeId> {
        self.table
            .nodes_with(Liveness::Alive)
            .filter(|node| !self.is_worker(*node))
            .collect()
    }

    /// Selects the dependents again, after a change of the members or their roles.
    pub(super) fn refresh_dependents(&mut self) {
        let me = self.me.node;
        if self.workers.ids.is_empty() || self.is_worker(me) {
            self.workers.dependents.clear();
            return;
        }

        let mut full_nodes = self.alive_full_nodes();
        full_nodes.push(me);

        self.workers.dependents = self
            .workers
            .ids
            .iter()
            .copied()
            .filter(|worker| self.table.is_live(*worker))
            .filter(|worker| uplinks(*worker, &full_nodes).any(|uplink| uplink == me))
            .collect();
    }

    /// Queues `member` for the dependents if the table does not have this state yet.
    pub(super) fn queue_for_dependents(&mut self, member: &FocaMember) {
        if !self.workers.accepts_changes() {
            return;
        }

        if !self.table.foca_has_entry(&identity::to_entry(member)) {
            self.workers.queue_change(member.id().node, self.now);
        }
    }

    /// Sends the queued changes to the dependents if they are due.
    pub(super) fn forward_to_dependents(&mut self) {
        let Some(changed) = self.workers.take_due_changes(self.now) else {
            return;
        };

        // A graceful leave is not gossiped, because it would look like a failure.
        let updates: Vec<FocaMember> = changed
            .into_iter()
            .filter(|node| !matches!(self.table.liveness(*node), None | Some(Liveness::Away)))
            .filter_map(|node| self.swim.find(node).cloned())
            .collect();

        for node in &self.workers.dependents {
            let Some(dependent) = self.table.identity(*node) else {
                continue;
            };

            let header = self.packet_header(dependent, foca::Message::Gossip);
            for chunk in updates.chunks(UPDATES_PER_PACKET) {
                self.outputs.push_back(Output::Send {
                    to: header.dst.node,
                    addr: header.dst.addr,
                    message: Message::Gossip(identity::encode_packet(&header, chunk)),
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
            // The caller treats the member updates in these packets only as hints.
            Announce | Feed | Gossip | IndirectPing { .. } => true,
            // This node would relay these to `target`, so its address must be the known one.
            PingReq { target, .. } | IndirectAck { target, .. } => {
                self.table.identity(target.node).as_ref() == Some(target)
            }
            _ => false,
        }
    }

    /// Records that `worker` has addressed this `generation` of this node. Returns true if that may
    /// be a lost generation, above which this node must rejoin.
    pub(super) fn accept_generation_from_worker(
        &mut self,
        worker: NodeId,
        generation: u64,
    ) -> bool {
        let Some(lead) = generation.checked_sub(self.me.generation) else {
            return false;
        };

        // `lead` is how far the worker's number is above this node's generation. Each worker may
        // report a lost generation only once. A `lead` of zero also uses up that report, because it
        // shows that the worker already has the current generation.
        let is_first_report = self.workers.up_to_date.insert(worker);
        if !is_first_report || !(1..=MAX_LOST_GENERATIONS).contains(&lead) {
            return false;
        }

        probes::hit("a worker reported a lost generation");
        true
    }

    /// Checks the members that are alive here, but that a worker reports as suspect or down.
    pub(super) fn take_hints(&mut self, reports: impl Iterator<Item = MemberEntry>) {
        // Otherwise every worker of a large cluster would check every failed member.
        if self.is_worker(self.me.node) && self.is_large_cluster() {
            return;
        }

        let reported: Vec<NodeId> = reports
            .filter(|entry| entry.state != MemberState::Alive)
            .filter(|entry| self.table.is_alive_in(entry.node, entry.generation))
            .map(|entry| entry.node)
            .collect();

        let room = MAX_CHECKS.saturating_sub(self.checks.len());
        for node in reported.into_iter().sample(&mut self.rng, room) {
            self.check_and_suspect(node);
        }
    }

    /// If this node is a worker, withdraws its verdict on a member that has sent its own identity.
    pub(super) fn withdraw_verdict(&mut self, sender: &Identity, incarnation: u16) {
        let node = sender.node;
        if !self.is_worker(self.me.node) || !self.has_verdict_on(node) {
            return;
        }

        let is_same_generation = self
            .swim
            .find(node)
            .is_some_and(|member| member.id() == sender);
        if !is_same_generation {
            return;
        }

        self.stop_investigating(node);

        // foca, the SWIM library, makes a member alive again without a refutation only after it has
        // forgotten the member, and it forgets only members that are down. The effects of these
        // intermediate steps must not be applied.
        self.swim
            .apply_without_gossip(vec![FocaMember::down(sender.clone())]);
        self.swim.forget_down(node);

        let alive = FocaMember::new(sender.clone(), incarnation, foca::State::Alive);
        let effects = self.swim.apply_without_gossip(vec![alive]);
        self.apply_effects(effects, SyncScope::Members(vec![node]), None);
    }

    /// Returns true if this node has a verdict on `node` that a message from `node` disproves.
    fn has_verdict_on(&self, node: NodeId) -> bool {
        let Some(info) = self.table.get(node) else {
            return false;
        };

        match info.liveness {
            Liveness::Alive => false,
            Liveness::Suspect => self.suspicions.contains(node),
            // Soon after a leave, the message may have been sent before the leave. Later, it shows
            // that the leave came from an earlier process.
            Liveness::Away => self.now.since(info.since) > self.config.suspect_to_down,
            Liveness::Down => true,
        }
    }
}
