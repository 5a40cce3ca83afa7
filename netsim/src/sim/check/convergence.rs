//! Convergence checks. After the faults end, these conditions must hold within a time limit:
//!
//! - L5: the cluster has a leader.
//! - M4, M5: every node sees stopped nodes as down and running nodes as alive.
//! - S1: all nodes have the same records.
//! - P7: after that, no record or container changes.
//! - S3: no acknowledged write is lost.
//!
//! The conditions for services, drains and routes are in `desired_state`.

use super::World;
use crate::sim::engine::Kind;
use crate::sim::world::{QUIET_US, SETTLE_US};
use peer_core::Core;
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use peer_model::record::{Log, Record};
use peer_model::spec::ServiceSpec;
use peer_model::time::Wall;
use peer_model::wire::message::Digest;
use std::collections::BTreeSet;
use std::time::Duration;

/// A node collects an expired tombstone within this time, because collection runs periodically.
const TIDIED: Duration = Duration::from_secs(20);

impl World {
    pub(in crate::sim) fn look_whether_settled(&mut self) {
        let since_heal = self.now.saturating_sub(self.plan.secs * 1_000_000);
        self.note_digests();
        let pending = self.pending();
        // Keep the maximum, so that the extra time still applies after the failing rollout has
        // ended.
        self.check.trials_us = self.check.trials_us.max(self.trials_us());
        match pending {
            Some(reason) => {
                self.check.quiet_since = None;
                let id = reason.0;
                self.check.pending.insert(id, since_heal / 1_000_000);
                if since_heal > SETTLE_US && since_heal > SETTLE_US + self.check.trials_us {
                    self.violate(id, || {
                        format!("not converged {} s after the faults ended: {}", since_heal / 1_000_000, reason.1)
                    });
                }
                self.check.reason = reason.1;
            }
            None => {
                self.check.alike = self.versions_of_all();
                self.look_whether_quiet();
            }
        }
    }

    /// Returns each node's generation and change counter. The result changes whenever a record
    /// changes on any node.
    fn versions_of_all(&self) -> Vec<(u32, u64)> {
        self.nodes.iter().map(|n| (n.life, n.core.as_ref().map_or(0, Core::changes))).collect()
    }

    /// Checks that the converged cluster stays unchanged (P7), and ends the run once it has for
    /// long enough.
    fn look_whether_quiet(&mut self) {
        let mark: Vec<(u64, u64)> = self
            .nodes
            .iter()
            .map(|n| (n.core.as_ref().map_or(0, |c| c.store().own_seq()), n.engine.operations))
            .collect();
        let began = *self.check.quiet_since.get_or_insert(self.now);
        let moved = self.check.quiet_mark != mark;
        self.check.quiet_mark = mark;
        if moved && !self.has_restless() {
            self.check.rest_since = self.now;
            if self.now - began > SETTLE_US {
                self.violate("P7", || "records or containers keep changing after convergence".to_owned());
            }
            return;
        }
        if self.now - self.check.rest_since.max(began) >= QUIET_US {
            self.settled = Some(began);
            if let Some(lost) = self.lost_write() {
                self.violate("S3", || lost);
            }
            self.done = true;
        }
    }

    /// Returns whether a service uses a broken image, so that its tasks are expected to restart
    /// forever.
    fn has_restless(&self) -> bool {
        let fails =
            |spec: &ServiceSpec| matches!(Kind::of(&spec.task.container.image), Kind::Bad | Kind::Sick | Kind::Missing);
        let runs = |core: &Core| {
            let mut tasks = core.store().tasks().filter(|t| t.desired.is_live());
            tasks.any(|t| core.parsed(t.revision).is_some_and(|spec| fails(spec)))
        };
        // Check one node only: all nodes have the same services by now, and service views are
        // expensive to build.
        let wants = |core: &Core| core.services().iter().any(|service| fails(&service.spec));
        self.live().any(|(_, core)| runs(core)) || self.live().next().is_some_and(|(_, core)| wants(core))
    }

    /// Returns the first convergence condition that does not hold yet, as an invariant id and a
    /// description.
    pub(in crate::sim) fn pending(&self) -> Option<(&'static str, String)> {
        if let Some(n) = (0..self.nodes.len()).find(|n| !self.nodes[*n].gone && self.nodes[*n].core.is_none()) {
            return Some(("boot", format!("n{n} is not up")));
        }
        let live: Vec<(usize, &Core)> = self.live().collect();
        let ids: BTreeSet<NodeId> = live.iter().map(|(n, _)| self.nodes[*n].id).collect();
        let Some(holder) = self.holder() else { return Some(("L5", self.why_no_holder(&live))) };
        for (n, core) in &live {
            let nodes = core.nodes();
            for view in &nodes {
                let other = self.index_of(view.id);
                if ids.contains(&view.id) && view.liveness != Liveness::Alive {
                    return Some(("M5", format!("n{n} sees the running node n{other:?} as {:?}", view.liveness)));
                }
                if !ids.contains(&view.id) && view.liveness < Liveness::Away {
                    return Some(("M4", format!("n{n} sees the stopped node n{other:?} as {:?}", view.liveness)));
                }
            }
            let seen: BTreeSet<NodeId> = nodes.iter().map(|v| v.id).collect();
            if let Some(missing) = ids.iter().find(|id| !seen.contains(id)) {
                return Some(("M5", format!("{} is missing from the member list of n{n}", self.name(*missing))));
            }
        }
        if let Some(apart) = self.apart(&live) {
            return Some(("S1", apart));
        }
        let core = self.nodes[holder].core.as_ref()?;
        self.pending_services(core).or_else(|| self.pending_drains(core)).or_else(|| self.pending_routes(core))
    }

    /// Describes the voting state of each node, to explain why there is no leader.
    fn why_no_holder(&self, live: &[(usize, &Core)]) -> String {
        let mut text = "the cluster has no leader".to_owned();
        for (n, core) in live {
            let electorate = core.electorate();
            let voters: Vec<_> = electorate.voters.iter().map(|id| self.name(*id)).collect();
            let doubt = if core.is_in_doubt() { ", recovering" } else { "" };
            text += &format!(
                "; n{n} uses voters [{}] of {:?}, promised round {}{doubt}",
                voters.join(", "),
                electorate.id,
                core.promised().round
            );
        }
        text
    }

    /// Describes a difference between the replicas (S1). While a failing service keeps producing
    /// writes, recent writes may still be in transit, so only older ones are compared.
    fn apart(&self, live: &[(usize, &Core)]) -> Option<String> {
        let (first, core) = live.first()?;
        // A log with no remaining records is in no node's version vector.
        let union = self.held_by_anybody();
        let waning = if live.iter().all(|(_, other)| other.store().digest() == core.store().digest()) {
            BTreeSet::new()
        } else {
            self.waning(live)
        };
        let before = self.check.digest_before.iter().filter(|(log, _)| union.contains_key(log));
        let before = before.filter(|(log, _)| !waning.contains(log));
        let before: Vec<(&Log, &u32)> = before.collect();
        let were_alike = self.check.alike == self.versions_of_all();
        for (n, other) in live {
            let held = other.store().digest();
            let lacks = before.iter().find(|(log, number)| held.get(log).is_none_or(|h| h < number));
            if let Some((log, number)) = lacks {
                let (author, life) = (self.name(log.author), log.life);
                let has = held.get(log).copied().unwrap_or(0);
                let text = format!("n{n} has {has} of the {number} writes of {author} in generation {life:x}");
                return Some(text + &self.left_of(live, **log, has));
            }
            if were_alike && core.store().digest() == held || self.has_restless() {
                continue;
            }
            let judged = |digest: &Digest| -> Vec<(Log, u32)> {
                digest.iter().filter(|(log, _)| !waning.contains(log)).map(|(log, number)| (*log, *number)).collect()
            };
            if judged(core.store().digest()) != judged(held) {
                return Some(format!("n{first} and n{n} have different digests"));
            }
            // One node may have collected a tombstone that the other still has.
            let one_lacks = |a: &Core, b: &Core| {
                a.store().records().any(|r| match b.store().record(&r.key) {
                    Some(held) => held != r,
                    None => r.value.is_some(),
                })
            };
            if one_lacks(core, other) || one_lacks(other, core) {
                return Some(format!("n{first} and n{n} have equal digests and different records"));
            }
        }
        None
    }

    /// Describes which nodes still have records of `log` with a sequence number greater than
    /// `above`.
    fn left_of(&self, live: &[(usize, &Core)], log: Log, above: u32) -> String {
        let mut text = String::new();
        for (n, core) in live {
            let is_left = |r: &&Record| r.place().0 == log && r.place().1 > above;
            for record in core.store().records().filter(is_left).take(3) {
                let what = if record.value.is_some() { "" } else { " (removed)" };
                let age = self.nodes[*n].clock.now(self.now).wall.since(record.stamp.hlc.wall()).as_secs();
                text += &format!("; n{n} has {:?}{what}, {age} s old by its clock", record.key);
            }
        }
        text
    }

    /// Returns the logs that contain only tombstones on whose expiry the clocks disagree.
    ///
    /// A node whose clock is ahead, or was ahead earlier (seed 20148, profile swarm, 600 s), has
    /// already collected them. The other nodes will do so later. The clocks of stopped nodes count
    /// too: a new node that copied the log from such a node never receives the tombstones.
    fn waning(&self, live: &[(usize, &Core)]) -> BTreeSet<Log> {
        let retention = self.timing().tombstone_retention;
        let wall = |n: usize| self.nodes[n].clock.now(self.now).wall;
        let latest = self.nodes.iter().map(|node| node.clock.latest_wall(self.now)).max().unwrap_or(Wall(0));
        let mut alive = BTreeSet::new();
        let mut disputed = BTreeSet::new();
        for (n, core) in live {
            for record in core.store().records() {
                let (log, at) = (record.place().0, record.stamp.hlc.wall());
                if record.value.is_some() || latest.since(at) < retention {
                    alive.insert(log);
                } else if wall(*n).since(at) < retention + TIDIED {
                    disputed.insert(log);
                }
            }
        }
        &disputed - &alive
    }

    /// Samples the merged version vector every ten seconds. Every node must catch up with a sample
    /// before the next one.
    fn note_digests(&mut self) {
        if !(self.now / 1_000_000).is_multiple_of(10) {
            return;
        }
        let latest = std::mem::take(&mut self.check.digest_now);
        self.check.digest_before = latest;
        self.check.digest_now = self.held_by_anybody();
    }

    fn held_by_anybody(&self) -> Digest {
        let mut union = Digest::new();
        for (_, core) in self.live() {
            for (log, number) in core.store().digest() {
                let held = union.entry(*log).or_default();
                *held = (*held).max(*number);
            }
        }
        union
    }
}
