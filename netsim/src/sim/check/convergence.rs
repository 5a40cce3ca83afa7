//! Convergence checks. After the faults end, these conditions must hold within a time limit:
//!
//! - L5: the cluster has a leader.
//! - M4, M5: every node sees stopped nodes as down and running nodes as alive.
//! - S1: all nodes have the same records.
//! - P7: after that, no record or container changes.
//! - S3: no acknowledged write is lost.
//! - S7: the final records agree with the responses that operators received.
//!
//! The conditions for services, drains and routes are in `desired_state`. Those for the cluster
//! network are in `addresses` and `network`, and those for workers and keys are in `keys`.

use super::Checkers;
use super::addresses::unsettled_address;
use super::desired_state::{
    failing_rollout_allowance_us, stale_route, unconverged_service, unfinished_drain,
};
use super::network::stale_table;
use super::survivors::remaining_provisional;
use super::volumes::remaining_hold;
use crate::sim::clock::SECOND;
use crate::sim::context::Context;
use crate::sim::disk_space::remaining_pressure;
use crate::sim::engine::ImageBehavior;
use crate::sim::node::Nodes;
use peer_core::Core;
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use peer_model::record::{LogId, Record};
use peer_model::spec::ServiceSpec;
use peer_model::time::WallTime;
use peer_model::wire::message::VersionVector;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The cluster must converge within this time after the faults end.
const CONVERGENCE_TIMEOUT_US: u64 = 240 * SECOND;
/// After it has converged, the cluster must stay unchanged for this long.
const QUIET_PERIOD_US: u64 = 25 * SECOND;
/// A node collects an expired tombstone within this time, because collection runs periodically.
const COLLECTION_DELAY: Duration = Duration::from_secs(20);

/// The cluster's progress towards convergence. All times are true time in microseconds.
#[derive(Debug, Default)]
pub struct ConvergenceChecker {
    faults_end_at: u64,
    tombstone_retention: Duration,
    /// Extra time allowed for convergence, because a rollout is trying a broken image.
    extra_convergence_us: u64,
    converged_since: Option<u64>,
    /// Each node's number of writes and of engine operations at the previous check.
    activity_counters: Vec<(u64, u64)>,
    /// Each node's generation and change counter when the cluster was last found converged.
    converged_versions: Vec<(u32, u64)>,
    /// Each router's change counter at that time.
    converged_tables: Vec<u64>,
    last_activity_at: u64,
    /// The merged version vector of all nodes, sampled 10 to 20 seconds ago.
    older_vector: VersionVector,
    /// The most recent sample of the merged version vector.
    latest_vector: VersionVector,
    /// For each invariant, the last time it did not hold yet, in seconds after the faults ended.
    pub recovery_secs: BTreeMap<&'static str, u64>,
    /// When the cluster converged. Set once it has stayed unchanged for long enough, which ends the
    /// run.
    pub converged_at: Option<u64>,
}

impl ConvergenceChecker {
    /// Creates the checker for a run whose fault phase ends at `faults_end_at`.
    pub fn new(faults_end_at: u64, tombstone_retention: Duration) -> Self {
        Self {
            faults_end_at,
            tombstone_retention,
            ..Self::default()
        }
    }

    /// Checks all conditions. Must be called once per second after the fault phase.
    pub fn check(&mut self, ctx: &mut Context, nodes: &Nodes, check: &Checkers) {
        let since_faults_ended = ctx.now.saturating_sub(self.faults_end_at);
        let now = ctx.now;
        self.sample_version_vectors(nodes, now);
        let unmet = self.unmet_condition(nodes, check, now);
        // Keep the maximum, so that the extra time still applies after the failing rollout has
        // ended.
        self.extra_convergence_us = self
            .extra_convergence_us
            .max(failing_rollout_allowance_us(nodes, now));
        match unmet {
            Some((id, reason)) => {
                self.converged_since = None;
                self.recovery_secs
                    .insert(id, since_faults_ended / 1_000_000);
                if since_faults_ended > CONVERGENCE_TIMEOUT_US + self.extra_convergence_us {
                    ctx.report_violation(id, || {
                        format!(
                            "not converged {} s after the faults ended: {}",
                            since_faults_ended / 1_000_000,
                            reason
                        )
                    });
                }
            }
            None => {
                self.converged_versions = store_versions(nodes);
                self.converged_tables = table_versions(nodes);
                self.check_quiescence(ctx, nodes, check);
            }
        }
    }

    /// Checks that the converged cluster stays unchanged (P7), and ends the run once it has for
    /// long enough.
    fn check_quiescence(&mut self, ctx: &mut Context, nodes: &Nodes, check: &Checkers) {
        let counters: Vec<(u64, u64)> = nodes
            .iter()
            .map(|n| {
                (
                    n.core.as_ref().map_or(0, |c| c.inspect().store().own_seq()),
                    n.engine.operations,
                )
            })
            .collect();
        let converged_at = *self.converged_since.get_or_insert(ctx.now);
        let changed = self.activity_counters != counters;
        self.activity_counters = counters;
        if changed && !has_failing_service(nodes) {
            self.last_activity_at = ctx.now;
            if ctx.now - converged_at > CONVERGENCE_TIMEOUT_US {
                ctx.report_violation("P7", || {
                    "records or containers keep changing after convergence".to_owned()
                });
            }
            return;
        }
        if ctx.now - self.last_activity_at.max(converged_at) >= QUIET_PERIOD_US {
            self.converged_at = Some(converged_at);
            if let Some(lost) = check.records.find_lost_write(nodes) {
                ctx.report_violation("S3", || lost);
            }
            if let Some(lost) = check.history.find_lost_update(nodes) {
                ctx.report_violation("S7", || lost);
            }
        }
    }

    /// Returns the first convergence condition that does not hold yet, as an invariant id and a
    /// description.
    fn unmet_condition(
        &self,
        nodes: &Nodes,
        check: &Checkers,
        now: u64,
    ) -> Option<(&'static str, String)> {
        let live: Vec<(usize, &Core)> = nodes.running_cores().collect();
        let ids: BTreeSet<NodeId> = live.iter().map(|(n, _)| nodes[*n].id).collect();
        let Some(leader) = nodes.leader(now) else {
            return Some(("L5", describe_missing_leader(nodes, &live)));
        };
        // A new machine cannot join without a leader, so this is checked second.
        if let Some(n) = (0..nodes.len()).find(|n| !nodes[*n].gone && nodes[*n].core.is_none()) {
            return Some(("boot", format!("n{n} is not up")));
        }
        for (n, core) in &live {
            let views = core.query().nodes();
            for view in &views {
                let other = nodes.index_of(view.id);
                if ids.contains(&view.id) && view.liveness != Liveness::Alive {
                    return Some((
                        "M5",
                        format!(
                            "n{n} sees the running node n{other:?} as {:?}",
                            view.liveness
                        ),
                    ));
                }
                if !ids.contains(&view.id) && view.liveness < Liveness::Away {
                    return Some((
                        "M4",
                        format!(
                            "n{n} sees the stopped node n{other:?} as {:?}",
                            view.liveness
                        ),
                    ));
                }
            }
            let listed: BTreeSet<NodeId> = views.iter().map(|v| v.id).collect();
            if let Some(missing) = ids.iter().find(|id| !listed.contains(id)) {
                return Some((
                    "M5",
                    format!(
                        "{} is missing from the member list of n{n}",
                        nodes.name(*missing)
                    ),
                ));
            }
        }
        if let Some(divergence) = self.find_divergence(nodes, now, &live) {
            return Some(("S1", divergence));
        }
        let core = nodes[leader].core.as_ref()?;
        self.unconverged_keys(nodes, check, core)
            .or_else(|| remaining_pressure(nodes, core))
            .or_else(|| unconverged_service(nodes, now, core))
            .or_else(|| unfinished_drain(nodes, core))
            .or_else(|| remaining_hold(core))
            .or_else(|| remaining_provisional(core))
            .or_else(|| check.rebalance.unfinished(core))
            .or_else(|| stale_route(nodes, now, core))
            .or_else(|| self.unconverged_network(nodes, core))
    }

    /// Checks W1, K2 and K3, unless no record has changed since they last held.
    fn unconverged_keys(
        &self,
        nodes: &Nodes,
        check: &Checkers,
        leader: &Core,
    ) -> Option<(&'static str, String)> {
        (self.converged_versions != store_versions(nodes))
            .then(|| check.keys.unmet_condition(nodes, leader))?
    }

    /// Checks N1 and N4, unless no record and no table has changed since they last held.
    fn unconverged_network(&self, nodes: &Nodes, leader: &Core) -> Option<(&'static str, String)> {
        if self.converged_versions == store_versions(nodes)
            && self.converged_tables == table_versions(nodes)
        {
            return None;
        }
        let mut members = nodes.iter().filter(|node| !node.gone);
        unsettled_address(nodes, leader)
            .or_else(|| Some(("N4", members.find_map(|node| stale_table(nodes, node))?)))
    }

    /// Describes a difference between the replicas (S1). While a failing service keeps producing
    /// writes, recent writes may still be in transit, so only older ones are compared.
    fn find_divergence(&self, nodes: &Nodes, now: u64, live: &[(usize, &Core)]) -> Option<String> {
        let (first, core) = live.first()?;
        // A log with no remaining records is in no node's version vector.
        let union = merged_version_vector(nodes);
        let expiring = if live.iter().all(|(_, other)| {
            other.inspect().store().version_vector() == core.inspect().store().version_vector()
        }) {
            BTreeSet::new()
        } else {
            self.expiring_logs(nodes, now, live)
        };
        let before = self
            .older_vector
            .iter()
            .filter(|(log, _)| union.contains_key(log));
        let before = before.filter(|(log, _)| !expiring.contains(log));
        let before: Vec<(&LogId, &u32)> = before.collect();
        let unchanged_since_converged = self.converged_versions == store_versions(nodes);
        for (n, other) in live {
            let other_vector = other.inspect().store().version_vector();
            let missing = before.iter().find(|(log, number)| {
                other_vector
                    .get(log)
                    .is_none_or(|received| received < number)
            });
            if let Some((log, number)) = missing {
                let (author, generation) = (nodes.name(log.author), log.generation);
                let received = other_vector.get(log).copied().unwrap_or(0);
                let text = format!(
                    "n{n} has {received} of the {number} writes of {author} in generation {generation:x}"
                );
                return Some(text + &describe_remaining_records(nodes, now, live, **log, received));
            }
            if unchanged_since_converged && core.inspect().store().version_vector() == other_vector
                || has_failing_service(nodes)
            {
                continue;
            }
            let comparable = |vector: &VersionVector| -> Vec<(LogId, u32)> {
                vector
                    .iter()
                    .filter(|(log, _)| !expiring.contains(log))
                    .map(|(log, number)| (*log, *number))
                    .collect()
            };
            if comparable(core.inspect().store().version_vector()) != comparable(other_vector) {
                return Some(format!("n{first} and n{n} have different digests"));
            }
            // One node may have collected a tombstone that the other still has.
            let has_unmatched_record = |a: &Core, b: &Core| {
                a.inspect()
                    .store()
                    .records()
                    .any(|r| match b.inspect().store().record(&r.key) {
                        Some(stored) => stored != r,
                        None => r.value.is_some(),
                    })
            };
            if has_unmatched_record(core, other) || has_unmatched_record(other, core) {
                return Some(format!(
                    "n{first} and n{n} have equal digests and different records"
                ));
            }
        }
        None
    }

    /// Returns the logs that contain only tombstones, which have expired by some nodes' clocks but
    /// not yet by others.
    ///
    /// A node whose clock is ahead, or was ahead earlier (seed 20148, profile swarm, 600 s), has
    /// already collected them. The other nodes will do so later. The clocks of stopped nodes count
    /// too: a new node that copied the log from such a node never receives the tombstones.
    fn expiring_logs(&self, nodes: &Nodes, now: u64, live: &[(usize, &Core)]) -> BTreeSet<LogId> {
        let retention = self.tombstone_retention;
        let wall = |n: usize| nodes[n].clock.now(now).wall;
        let latest = nodes
            .iter()
            .map(|node| node.clock.latest_wall(now))
            .max()
            .unwrap_or(WallTime(0));
        let mut unexpired = BTreeSet::new();
        let mut disputed = BTreeSet::new();
        for (n, core) in live {
            for record in core.inspect().store().records() {
                let (log, at) = (record.position().0, record.latest_timestamp().wall());
                if record.value.is_some() || latest.since(at) < retention {
                    unexpired.insert(log);
                } else if wall(*n).since(at) < retention + COLLECTION_DELAY {
                    disputed.insert(log);
                }
            }
        }
        &disputed - &unexpired
    }

    /// Samples the merged version vector every ten seconds. Every node must catch up with a sample
    /// before the next one.
    fn sample_version_vectors(&mut self, nodes: &Nodes, now: u64) {
        if !(now / 1_000_000).is_multiple_of(10) {
            return;
        }
        let latest = std::mem::take(&mut self.latest_vector);
        self.older_vector = latest;
        self.latest_vector = merged_version_vector(nodes);
    }
}

/// Returns each node's generation and change counter. The result changes whenever a record
/// changes on any node.
fn store_versions(nodes: &Nodes) -> Vec<(u32, u64)> {
    nodes
        .iter()
        .map(|n| (n.generation, n.core.as_ref().map_or(0, Core::change_count)))
        .collect()
}

fn table_versions(nodes: &Nodes) -> Vec<u64> {
    nodes.iter().map(|node| node.router.change_count).collect()
}

/// Returns whether a service uses a broken image, so that its tasks are expected to restart
/// forever.
fn has_failing_service(nodes: &Nodes) -> bool {
    let fails = |spec: &ServiceSpec| {
        matches!(
            ImageBehavior::from_name(&spec.task.container.image),
            ImageBehavior::Crashing | ImageBehavior::NeverReady | ImageBehavior::Missing
        )
    };
    let has_failing_task = |core: &Core| {
        let mut tasks = core
            .inspect()
            .store()
            .tasks()
            .filter(|t| t.desired.is_live());
        tasks.any(|t| {
            core.inspect()
                .parsed_spec(t.revision)
                .is_some_and(|spec| fails(spec))
        })
    };
    // Check one node only: all nodes have the same services by now, and service views are
    // expensive to build.
    let has_failing_spec = |core: &Core| {
        core.query()
            .services()
            .iter()
            .any(|service| fails(&service.spec))
    };
    nodes
        .running_cores()
        .any(|(_, core)| has_failing_task(core))
        || nodes
            .running_cores()
            .next()
            .is_some_and(|(_, core)| has_failing_spec(core))
}

/// Describes the voting state of each node, to explain why there is no leader.
fn describe_missing_leader(nodes: &Nodes, live: &[(usize, &Core)]) -> String {
    let mut text = "the cluster has no leader".to_owned();
    for (n, core) in live {
        let voter_set = core.inspect().lease().voter_set();
        let voters: Vec<_> = voter_set.voters.iter().map(|id| nodes.name(*id)).collect();
        let recovering = if core.inspect().lease().is_recovering() {
            ", recovering"
        } else {
            ""
        };
        text += &format!(
            "; n{n} uses voters [{}] of {:?}, promised round {}{recovering}",
            voters.join(", "),
            voter_set.id,
            core.inspect().lease().promised().round
        );
    }
    text
}

/// Describes which nodes still have records of `log` with a sequence number greater than
/// `above`.
fn describe_remaining_records(
    nodes: &Nodes,
    now: u64,
    live: &[(usize, &Core)],
    log: LogId,
    above: u32,
) -> String {
    let mut text = String::new();
    for (n, core) in live {
        let is_remaining = |r: &&Record| r.position().0 == log && r.position().1 > above;
        for record in core
            .inspect()
            .store()
            .records()
            .filter(is_remaining)
            .take(3)
        {
            let suffix = if record.value.is_some() {
                ""
            } else {
                " (removed)"
            };
            let age = nodes[*n]
                .clock
                .now(now)
                .wall
                .since(record.stamp.hlc.wall())
                .as_secs();
            text += &format!(
                "; n{n} has {:?}{suffix}, {age} s old by its clock",
                record.key
            );
        }
    }
    text
}

fn merged_version_vector(nodes: &Nodes) -> VersionVector {
    let mut union = VersionVector::new();
    for (_, core) in nodes.running_cores() {
        for (log, number) in core.inspect().store().version_vector() {
            let highest = union.entry(*log).or_default();
            *highest = (*highest).max(*number);
        }
    }
    union
}
