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
use crate::sim::engine::ImageBehavior;
use crate::sim::world::{CONVERGENCE_TIMEOUT_US, QUIET_PERIOD_US};
use peer_core::Core;
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use peer_model::record::{LogId, Record};
use peer_model::spec::ServiceSpec;
use peer_model::time::WallTime;
use peer_model::wire::message::VersionVector;
use std::collections::BTreeSet;
use std::time::Duration;

/// A node collects an expired tombstone within this time, because collection runs periodically.
const COLLECTION_DELAY: Duration = Duration::from_secs(20);

impl World {
    pub(in crate::sim) fn check_convergence(&mut self) {
        let since_faults_ended = self.now.saturating_sub(self.plan.secs * 1_000_000);
        self.sample_digests();
        let unmet = self.unmet_condition();
        // Keep the maximum, so that the extra time still applies after the failing rollout has
        // ended.
        self.check.extra_convergence_us = self.check.extra_convergence_us.max(self.failing_rollout_allowance_us());
        match unmet {
            Some(reason) => {
                self.check.converged_since = None;
                let id = reason.0;
                self.check.recovery_secs.insert(id, since_faults_ended / 1_000_000);
                if since_faults_ended > CONVERGENCE_TIMEOUT_US
                    && since_faults_ended > CONVERGENCE_TIMEOUT_US + self.check.extra_convergence_us
                {
                    self.report_violation(id, || {
                        format!(
                            "not converged {} s after the faults ended: {}",
                            since_faults_ended / 1_000_000,
                            reason.1
                        )
                    });
                }
                self.check.reason = reason.1;
            }
            None => {
                self.check.converged_versions = self.store_versions();
                self.check_quiescence();
            }
        }
    }

    /// Returns each node's generation and change counter. The result changes whenever a record
    /// changes on any node.
    fn store_versions(&self) -> Vec<(u32, u64)> {
        self.nodes.iter().map(|n| (n.generation, n.core.as_ref().map_or(0, Core::change_count))).collect()
    }

    /// Checks that the converged cluster stays unchanged (P7), and ends the run once it has for
    /// long enough.
    fn check_quiescence(&mut self) {
        let counters: Vec<(u64, u64)> = self
            .nodes
            .iter()
            .map(|n| (n.core.as_ref().map_or(0, |c| c.inspect().store().own_seq()), n.engine.operations))
            .collect();
        let converged_at = *self.check.converged_since.get_or_insert(self.now);
        let changed = self.check.activity_counters != counters;
        self.check.activity_counters = counters;
        if changed && !self.has_failing_service() {
            self.check.last_activity_at = self.now;
            if self.now - converged_at > CONVERGENCE_TIMEOUT_US {
                self.report_violation("P7", || "records or containers keep changing after convergence".to_owned());
            }
            return;
        }
        if self.now - self.check.last_activity_at.max(converged_at) >= QUIET_PERIOD_US {
            self.converged_at = Some(converged_at);
            if let Some(lost) = self.find_lost_write() {
                self.report_violation("S3", || lost);
            }
            self.done = true;
        }
    }

    /// Returns whether a service uses a broken image, so that its tasks are expected to restart
    /// forever.
    fn has_failing_service(&self) -> bool {
        let fails = |spec: &ServiceSpec| {
            matches!(
                ImageBehavior::from_name(&spec.task.container.image),
                ImageBehavior::Crashing | ImageBehavior::NeverReady | ImageBehavior::Missing
            )
        };
        let has_failing_task = |core: &Core| {
            let mut tasks = core.inspect().store().tasks().filter(|t| t.desired.is_live());
            tasks.any(|t| core.inspect().parsed_spec(t.revision).is_some_and(|spec| fails(spec)))
        };
        // Check one node only: all nodes have the same services by now, and service views are
        // expensive to build.
        let has_failing_spec = |core: &Core| core.query().services().iter().any(|service| fails(&service.spec));
        self.running_cores().any(|(_, core)| has_failing_task(core))
            || self.running_cores().next().is_some_and(|(_, core)| has_failing_spec(core))
    }

    /// Returns the first convergence condition that does not hold yet, as an invariant id and a
    /// description.
    pub(in crate::sim) fn unmet_condition(&self) -> Option<(&'static str, String)> {
        if let Some(n) = (0..self.nodes.len()).find(|n| !self.nodes[*n].gone && self.nodes[*n].core.is_none()) {
            return Some(("boot", format!("n{n} is not up")));
        }
        let live: Vec<(usize, &Core)> = self.running_cores().collect();
        let ids: BTreeSet<NodeId> = live.iter().map(|(n, _)| self.nodes[*n].id).collect();
        let Some(leader) = self.leader() else { return Some(("L5", self.describe_missing_leader(&live))) };
        for (n, core) in &live {
            let nodes = core.query().nodes();
            for view in &nodes {
                let other = self.index_of(view.id);
                if ids.contains(&view.id) && view.liveness != Liveness::Alive {
                    return Some(("M5", format!("n{n} sees the running node n{other:?} as {:?}", view.liveness)));
                }
                if !ids.contains(&view.id) && view.liveness < Liveness::Away {
                    return Some(("M4", format!("n{n} sees the stopped node n{other:?} as {:?}", view.liveness)));
                }
            }
            let listed: BTreeSet<NodeId> = nodes.iter().map(|v| v.id).collect();
            if let Some(missing) = ids.iter().find(|id| !listed.contains(id)) {
                return Some(("M5", format!("{} is missing from the member list of n{n}", self.name(*missing))));
            }
        }
        if let Some(divergence) = self.find_divergence(&live) {
            return Some(("S1", divergence));
        }
        let core = self.nodes[leader].core.as_ref()?;
        self.unconverged_service(core).or_else(|| self.unfinished_drain(core)).or_else(|| self.stale_route(core))
    }

    /// Describes the voting state of each node, to explain why there is no leader.
    fn describe_missing_leader(&self, live: &[(usize, &Core)]) -> String {
        let mut text = "the cluster has no leader".to_owned();
        for (n, core) in live {
            let voter_set = core.inspect().voter_set();
            let voters: Vec<_> = voter_set.voters.iter().map(|id| self.name(*id)).collect();
            let recovering = if core.inspect().is_recovering() { ", recovering" } else { "" };
            text += &format!(
                "; n{n} uses voters [{}] of {:?}, promised round {}{recovering}",
                voters.join(", "),
                voter_set.id,
                core.inspect().promised().round
            );
        }
        text
    }

    /// Describes a difference between the replicas (S1). While a failing service keeps producing
    /// writes, recent writes may still be in transit, so only older ones are compared.
    fn find_divergence(&self, live: &[(usize, &Core)]) -> Option<String> {
        let (first, core) = live.first()?;
        // A log with no remaining records is in no node's version vector.
        let union = self.merged_digest();
        let expiring = if live
            .iter()
            .all(|(_, other)| other.inspect().store().version_vector() == core.inspect().store().version_vector())
        {
            BTreeSet::new()
        } else {
            self.expiring_logs(live)
        };
        let before = self.check.older_digest.iter().filter(|(log, _)| union.contains_key(log));
        let before = before.filter(|(log, _)| !expiring.contains(log));
        let before: Vec<(&LogId, &u32)> = before.collect();
        let unchanged_since_converged = self.check.converged_versions == self.store_versions();
        for (n, other) in live {
            let other_digest = other.inspect().store().version_vector();
            let missing = before.iter().find(|(log, number)| other_digest.get(log).is_none_or(|h| h < number));
            if let Some((log, number)) = missing {
                let (author, generation) = (self.name(log.author), log.generation);
                let received = other_digest.get(log).copied().unwrap_or(0);
                let text =
                    format!("n{n} has {received} of the {number} writes of {author} in generation {generation:x}");
                return Some(text + &self.describe_remaining_records(live, **log, received));
            }
            if unchanged_since_converged && core.inspect().store().version_vector() == other_digest
                || self.has_failing_service()
            {
                continue;
            }
            let comparable = |digest: &VersionVector| -> Vec<(LogId, u32)> {
                digest.iter().filter(|(log, _)| !expiring.contains(log)).map(|(log, number)| (*log, *number)).collect()
            };
            if comparable(core.inspect().store().version_vector()) != comparable(other_digest) {
                return Some(format!("n{first} and n{n} have different digests"));
            }
            // One node may have collected a tombstone that the other still has.
            let has_unmatched_record = |a: &Core, b: &Core| {
                a.inspect().store().records().any(|r| match b.inspect().store().record(&r.key) {
                    Some(stored) => stored != r,
                    None => r.value.is_some(),
                })
            };
            if has_unmatched_record(core, other) || has_unmatched_record(other, core) {
                return Some(format!("n{first} and n{n} have equal digests and different records"));
            }
        }
        None
    }

    /// Describes which nodes still have records of `log` with a sequence number greater than
    /// `above`.
    fn describe_remaining_records(&self, live: &[(usize, &Core)], log: LogId, above: u32) -> String {
        let mut text = String::new();
        for (n, core) in live {
            let is_remaining = |r: &&Record| r.position().0 == log && r.position().1 > above;
            for record in core.inspect().store().records().filter(is_remaining).take(3) {
                let suffix = if record.value.is_some() { "" } else { " (removed)" };
                let age = self.nodes[*n].clock.now(self.now).wall.since(record.stamp.hlc.wall()).as_secs();
                text += &format!("; n{n} has {:?}{suffix}, {age} s old by its clock", record.key);
            }
        }
        text
    }

    /// Returns the logs that contain only tombstones on whose expiry the clocks disagree.
    ///
    /// A node whose clock is ahead, or was ahead earlier (seed 20148, profile swarm, 600 s), has
    /// already collected them. The other nodes will do so later. The clocks of stopped nodes count
    /// too: a new node that copied the log from such a node never receives the tombstones.
    fn expiring_logs(&self, live: &[(usize, &Core)]) -> BTreeSet<LogId> {
        let retention = self.timing().tombstone_retention;
        let wall = |n: usize| self.nodes[n].clock.now(self.now).wall;
        let latest = self.nodes.iter().map(|node| node.clock.latest_wall(self.now)).max().unwrap_or(WallTime(0));
        let mut alive = BTreeSet::new();
        let mut disputed = BTreeSet::new();
        for (n, core) in live {
            for record in core.inspect().store().records() {
                let (log, at) = (record.position().0, record.stamp.hlc.wall());
                if record.value.is_some() || latest.since(at) < retention {
                    alive.insert(log);
                } else if wall(*n).since(at) < retention + COLLECTION_DELAY {
                    disputed.insert(log);
                }
            }
        }
        &disputed - &alive
    }

    /// Samples the merged version vector every ten seconds. Every node must catch up with a sample
    /// before the next one.
    fn sample_digests(&mut self) {
        if !(self.now / 1_000_000).is_multiple_of(10) {
            return;
        }
        let latest = std::mem::take(&mut self.check.latest_digest);
        self.check.older_digest = latest;
        self.check.latest_digest = self.merged_digest();
    }

    fn merged_digest(&self) -> VersionVector {
        let mut union = VersionVector::new();
        for (_, core) in self.running_cores() {
            for (log, number) in core.inspect().store().version_vector() {
                let highest = union.entry(*log).or_default();
                *highest = (*highest).max(*number);
            }
        }
        union
    }
}
