//! Neighbors: the bounded set of members that this node exchanges regular messages with.
//!
//! Every message needs a QUIC connection. If probes and gossip went to random members, each node
//! would need a connection to every member, or a TLS handshake for every probe.
//!
//! In a small cluster (up to `MAX_DIRECT_PUSH_NODES` other members), all live members are
//! neighbors. In a large cluster, the alive members are placed on [`RINGS`] hash rings, as in Rapid
//! (Suresh et al., 2018). A node's neighbors are its predecessor and its successor on each ring.
//! This has three results:
//!
//! - Nodes with the same member table select each other, so both directions share a connection.
//! - Each ring connects all members, so a message that every node relays reaches every node.
//! - Each member is probed as often as with random probes. When a neighbor is suspect, the next
//!   member on its ring replaces it, so the failure of many members is detected too.
//!
//! foca cannot restrict its choice of members. This file therefore redirects foca's gossip, and the
//! module `probing` sends the probes.

mod probing;

pub(crate) use probing::is_probe_packet;

use super::identity::{self, Header, Identity};
use super::push_pull::mix_wide;
use super::{Membership, workers};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_DIRECT_PUSH_NODES;
use peer_model::nodes::Liveness;
use rand::rngs::ChaCha8Rng;
use rand::seq::SliceRandom;
use std::collections::{BTreeSet, VecDeque};

/// The number of hash rings. A node has up to two neighbors on each.
const RINGS: u64 = 3;

/// Returns the neighbors of `me` in a cluster whose other live members are `members`.
pub fn select_neighbors(me: NodeId, members: &[NodeId]) -> BTreeSet<NodeId> {
    if members.len() <= MAX_DIRECT_PUSH_NODES {
        members.iter().copied().collect()
    } else {
        ring_neighbors(me, members)
    }
}

/// Returns the successor and the predecessor of `me` on each ring.
fn ring_neighbors(me: NodeId, members: &[NodeId]) -> BTreeSet<NodeId> {
    let mut neighbors = BTreeSet::new();
    for ring in 0..RINGS {
        let own_position = ring_position(ring, me);
        let distances = members.iter().map(|node| {
            let distance = ring_position(ring, *node).wrapping_sub(own_position);
            (distance, *node)
        });

        // Distances are measured in one direction, so the predecessor is the farthest member.
        if let Some((_, successor)) = distances.clone().min() {
            neighbors.insert(successor);
        }
        if let Some((_, predecessor)) = distances.max() {
            neighbors.insert(predecessor);
        }
    }
    neighbors
}

/// Hashes the ring's number and the node's id, so that each ring has its own order.
fn ring_position(ring: u64, node: NodeId) -> u64 {
    mix_wide(mix_wide(0, ring.into()), node.as_u128())
}

/// The order in which the neighbors receive probes and gossip.
#[derive(Debug, Default)]
pub(super) struct Neighbors {
    /// The neighbors in the order of their next probes. They are selected again before each probe.
    queue: VecDeque<NodeId>,
    /// The number of gossip packets so far. It selects the next recipient.
    gossip_count: usize,
}

impl Neighbors {
    /// Returns the selected neighbors, some of which may have failed since.
    fn selected(&self) -> impl Iterator<Item = NodeId> {
        self.queue.iter().copied()
    }

    /// Replaces the neighbors with `selected`, and returns those that are new. The others keep
    /// their order, and the new ones are probed last.
    fn replace(&mut self, mut selected: BTreeSet<NodeId>, rng: &mut ChaCha8Rng) -> Vec<NodeId> {
        self.queue.retain(|node| selected.contains(node));
        for kept in &self.queue {
            selected.remove(kept);
        }

        // Nodes that start together must not all probe the same member at the same time.
        let mut added = Vec::from_iter(selected);
        added.shuffle(rng);
        self.queue.extend(&added);
        added
    }

    /// Returns the neighbor whose turn it is to be probed, and moves it to the end of the queue.
    fn next_to_probe(&mut self) -> Option<NodeId> {
        let node = self.queue.pop_front()?;
        self.queue.push_back(node);
        Some(node)
    }

    /// Returns the one of `live_neighbors` whose turn it is to receive gossip.
    fn next_to_gossip_to(&mut self, live_neighbors: &[NodeId]) -> Option<NodeId> {
        self.gossip_count = self.gossip_count.wrapping_add(1);
        let index = self.gossip_count.checked_rem(live_neighbors.len())?;
        live_neighbors.get(index).copied()
    }
}

impl Membership {
    /// Returns true if there are too many live members for all of them to be neighbors.
    pub fn is_large_cluster(&self) -> bool {
        self.table.live_count() > MAX_DIRECT_PUSH_NODES
    }

    /// Returns the live members that receive this node's regular messages, sorted by id.
    pub fn neighbors(&self) -> Vec<NodeId> {
        if !self.is_large_cluster() {
            return self.live_members();
        }

        let mut neighbors: Vec<NodeId> = self
            .neighbors
            .selected()
            .filter(|node| self.table.is_live(*node))
            .collect();
        neighbors.sort_unstable();
        neighbors
    }

    /// Returns true if [`Membership::neighbors`] contains `node`.
    pub fn is_neighbor(&self, node: NodeId) -> bool {
        if !self.table.is_live(node) {
            return false;
        }

        !self.is_large_cluster() || self.neighbors.queue.contains(&node)
    }

    fn live_members(&self) -> Vec<NodeId> {
        self.table
            .iter()
            .filter(|(_, info)| info.is_live())
            .map(|(node, _)| node)
            .collect()
    }

    /// Starts the probes after a change of the members. Selects the neighbors at once if this node
    /// has none left.
    pub(super) fn ensure_neighbors(&mut self) {
        let has_live_neighbor = self
            .neighbors
            .selected()
            .any(|node| self.table.is_live(node));
        if !has_live_neighbor {
            self.refresh_neighbors();
        }

        self.schedule_probe();
    }

    /// Selects the neighbors again. A new neighbor is pinged now and probed last, so that the TLS
    /// handshake does not count against a probe's timeout.
    fn refresh_neighbors(&mut self) {
        let selected = if self.is_large_cluster() {
            self.select_in_large_cluster()
        } else {
            self.live_members().into_iter().collect()
        };

        let added = self.neighbors.replace(selected, &mut self.rng);
        for node in added {
            self.send_ping(node);
        }
    }

    fn select_in_large_cluster(&self) -> BTreeSet<NodeId> {
        let me = self.me.node;

        // A suspect needs no more probes, and would probably not relay gossip.
        let alive: Vec<NodeId> = self.table.nodes_with(Liveness::Alive).collect();
        let mut selected = ring_neighbors(me, &alive);

        // Workers are not trusted and relay nothing, so the other (full) nodes need their own
        // rings. Each worker also selects two full nodes, its uplinks.
        if self.is_worker(me) {
            selected.extend(workers::uplinks(me, &self.alive_full_nodes()));
        } else if self.worker_count() > 0 {
            selected.extend(ring_neighbors(me, &self.alive_full_nodes()));
        }

        selected
    }

    /// Returns a new recipient and new bytes for one of foca's packets, or `None` if the packet
    /// must be sent unchanged.
    ///
    /// In a large cluster, gossip goes to the neighbors in turn. An update is sent more often than
    /// there are neighbors, so each of them receives it.
    pub(super) fn redirect_gossip(&mut self, packet: &[u8]) -> Option<(Identity, Vec<u8>)> {
        if !self.is_large_cluster() {
            return None;
        }

        let view = identity::peek(packet).ok()?;
        if view.header.message != foca::Message::Gossip {
            return None;
        }

        let live_neighbors = self.neighbors();
        let recipient = self.neighbors.next_to_gossip_to(&live_neighbors)?;
        let header = Header {
            dst: self.table.identity(recipient)?,
            ..view.header.clone()
        };

        let redirected = identity::encode_packet(&header, &view.updates());
        Some((header.dst, redirected))
    }

    /// Returns the header for a packet in foca's format that this node builds without foca.
    pub(super) fn packet_header(&self, dst: Identity, message: foca::Message<Identity>) -> Header {
        Header {
            src: self.me.clone(),
            src_incarnation: self.swim.incarnation(),
            dst,
            message,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::harness::{SEC, Sim, id};
    use super::probing::ACK;
    use super::*;

    #[test]
    fn neighbors_are_bounded_mutual_and_connect_all_members() {
        for count in [34, 100, 500] {
            let neighbors_of = |me| {
                select_neighbors(
                    me,
                    &(0..count).map(id).filter(|n| *n != me).collect::<Vec<_>>(),
                )
            };
            let mut reached = BTreeSet::from([id(0)]);
            let mut hops = 0;
            while reached.len() < count {
                reached.extend(reached.clone().into_iter().flat_map(neighbors_of));
                hops += 1;
                assert!(hops <= 6, "{count} nodes");
            }
            for node in reached {
                let neighbors = neighbors_of(node);
                assert!((2..=6).contains(&neighbors.len()));
                assert!(
                    neighbors
                        .into_iter()
                        .all(|neighbor| neighbors_of(neighbor).contains(&node))
                );
            }
        }
    }

    fn neighbor_indexes(sim: &Sim, node: usize) -> Vec<usize> {
        let neighbors = sim.nodes[node].membership.neighbors();
        (0..sim.nodes.len())
            .filter(|n| neighbors.contains(&id(*n)))
            .collect()
    }

    #[test]
    fn node_that_crashes_with_all_its_neighbors_is_detected() {
        let mut sim = Sim::joined(60, 1);
        let mut crashed = neighbor_indexes(&sim, 0);
        crashed.push(0);
        for n in &crashed {
            sim.crash(*n);
        }
        let survivors: Vec<usize> = (0..60).filter(|n| !crashed.contains(n)).collect();
        let is_known = |sim: &Sim, n: &usize| {
            survivors
                .iter()
                .all(|s| sim.liveness(*s, *n) == Some(Liveness::Down))
        };
        assert!(sim.run_until(10 * SEC, |sim| crashed.iter().all(|n| is_known(sim, n))));
        assert!(
            sim.reports
                .iter()
                .all(|report| crashed.contains(&report.target))
        );
    }

    #[test]
    fn node_that_loses_all_its_neighbors_stays_in_the_cluster() {
        for seed in 0..3 {
            let mut sim = Sim::joined(60, seed);
            let crashed = neighbor_indexes(&sim, 0);
            for n in &crashed {
                sim.crash(*n);
            }
            sim.run(20 * SEC);
            assert!(sim.all_alive() && sim.nodes[0].rejoins == 0, "seed {seed}");
            assert!(
                sim.reports
                    .iter()
                    .all(|report| crashed.contains(&report.target)),
                "seed {seed}"
            );
        }
    }

    #[test]
    fn sides_of_large_cluster_detect_partition_and_merge() {
        let mut sim = Sim::joined(50, 1);
        (35..50).for_each(|n| sim.side[n] = 1);
        sim.run(10 * SEC);
        assert!(
            (0..50).all(|n| sim.nodes[n].membership.live_count() == if n < 35 { 34 } else { 14 })
        );
        assert!(
            sim.reports
                .iter()
                .all(|r| r.to != Liveness::Down || sim.side[r.observer] != sim.side[r.target])
        );
        sim.side.fill(0);
        sim.run(10 * SEC);
        assert!(sim.all_alive());
        let is_responsive = |sim: &Sim| {
            sim.nodes
                .iter()
                .all(|n| n.membership.member_health().all(|m| !m.unresponsive))
        };
        assert!(sim.run_until(10 * SEC, is_responsive));
    }

    #[test]
    fn answer_that_predates_its_probe_is_not_slow() {
        let mut sim = Sim::joined(3, 1);
        let now = sim.now;
        let membership = &mut sim.nodes[0].membership;
        membership.record_message(id(1), now);
        let [high, low] = membership.timestamp().wrapping_add(15).to_be_bytes();
        (1..3).for_each(|n| membership.handle_gossip(id(n), &[ACK, high, low], now));
        assert_eq!(membership.local_health_multiplier(), 1);
    }

    #[test]
    fn indirect_probes_prevent_suspicion_of_unreachable_neighbor() {
        let mut sim = Sim::joined(40, 1);
        let neighbor = neighbor_indexes(&sim, 0)[0];
        sim.cut = vec![(0, neighbor), (neighbor, 0)];
        sim.run(20 * SEC);
        assert!(sim.reports.is_empty());
        assert!(sim.nodes[0].membership.is_unresponsive(id(neighbor)));
    }
}
