//! Convergence checks. After the faults end, these conditions must hold within a time limit:
//!
//! - L5: the cluster has a leader.
//! - M4, M5: every node sees stopped nodes as down and running nodes as alive.
//! - S1: all nodes have applied the same entries, and have the same records.
//! - P7: after that, no record or container changes.
//! - S3: no acknowledged write is lost.
//!
//! The conditions for services, drains and routes are in `desired_state`. Those for the cluster
//! network are in `addresses` and `network`, and those for workers and keys are in `keys`.
//! `certificates` checks what the nodes serve, and `conditions` what they report about the final
//! state. `stacks` checks the releases.

use super::addresses::unsettled_address;
use super::certificates::wrong_certificate;
use super::conditions::wrong_conditions;
use super::desired_state::{
    failing_rollout_allowance_us, has_broken_image, stale_route, unconverged_service,
    unfinished_drain,
};
use super::network::stale_table;
use super::runs::unfinished_job;
use super::standby::{replacement_allowance_us, unprotected_volume};
use super::survivors::remaining_provisional;
use super::volumes::remaining_hold;
use super::{Checkers, live_tasks};
use crate::invariants::Violation;
use crate::sim::clock::SECOND;
use crate::sim::context::Context;
use crate::sim::disk_space::remaining_pressure;
use crate::sim::node::Nodes;
use peer_core::Core;
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::record::{LogId, Record};
use peer_model::time::WallTime;
use peer_model::wire::message::VersionVector;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The cluster must converge within this time after the faults end.
const CONVERGENCE_TIMEOUT_US: u64 = 240 * SECOND;
/// After it has converged, the cluster must stay unchanged for this long.
const QUIET_PERIOD_US: u64 = 25 * SECOND;
/// In a cluster at rest, the grace periods of all conditions end within this time.
const CONDITION_DELAY_US: u64 = 200 * SECOND;
/// A node collects an expired tombstone within this time, because collection runs periodically.
const COLLECTION_DELAY: Duration = Duration::from_secs(20);

/// The counters of a node that must stay the same in a converged cluster (P7).
#[derive(Debug, PartialEq, Eq)]
struct Activity {
    writes: u64,
    applied_index: u64,
    engine_operations: u64,
}

/// A value that changes whenever one of a node's records changes.
#[derive(Debug, PartialEq, Eq)]
struct StoreVersion {
    generation: u32,
    changes: u64,
}

/// The cluster's progress towards convergence. All times are true time in microseconds.
#[derive(Debug, Default)]
pub struct ConvergenceChecker {
    faults_end_at: u64,
    tombstone_retention: Duration,
    /// Extra time allowed for convergence, because a rollout is trying a broken image, or the
    /// leader waits for the node of a standby.
    extra_convergence_us: u64,
    /// Since when all conditions have held.
    converged_since: Option<u64>,
    /// Each node's counters at the previous check.
    activity: Vec<Activity>,
    /// The version of each node's store when the cluster was last found converged.
    converged_versions: Vec<StoreVersion>,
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
        self.sample_version_vectors(nodes, ctx.now);

        // Keep the maximum, so that the extra time still applies after the failing rollout has
        // ended.
        let allowance_us =
            failing_rollout_allowance_us(nodes, ctx.now) + replacement_allowance_us(nodes, ctx.now);
        self.extra_convergence_us = self.extra_convergence_us.max(allowance_us);

        let Some(Violation { invariant, message }) = self.unmet_condition(nodes, check, ctx.now)
        else {
            self.converged_versions = store_versions(nodes);
            self.converged_tables = table_versions(nodes);
            self.check_quiescence(ctx, nodes, check);
            return;
        };

        let elapsed_us = ctx.now.saturating_sub(self.faults_end_at);
        let elapsed_secs = elapsed_us / SECOND;
        self.converged_since = None;
        self.recovery_secs.insert(invariant, elapsed_secs);

        if elapsed_us > CONVERGENCE_TIMEOUT_US + self.extra_convergence_us {
            ctx.report_violation(invariant, || {
                format!("not converged {elapsed_secs} s after the faults ended: {message}")
            });
        }
    }

    /// Checks that the converged cluster stays unchanged (P7), and ends the run once it has for
    /// long enough.
    fn check_quiescence(&mut self, ctx: &mut Context, nodes: &Nodes, check: &Checkers) {
        let converged_at = *self.converged_since.get_or_insert(ctx.now);
        let activity = activity_of(nodes);
        let changed = self.activity != activity;
        self.activity = activity;

        if changed && !has_failing_service(nodes) {
            self.last_activity_at = ctx.now;
            if ctx.now - converged_at > CONVERGENCE_TIMEOUT_US {
                ctx.report_violation("P7", || {
                    "records or containers keep changing after convergence".to_owned()
                });
            }
            return;
        }

        let quiet_since = self.last_activity_at.max(converged_at);
        if ctx.now - quiet_since < QUIET_PERIOD_US {
            return;
        }

        if let Some(violation) = wrong_conditions(nodes, &check.runs, ctx.now) {
            if ctx.now - quiet_since > CONDITION_DELAY_US {
                ctx.report(Some(violation));
            }
            return;
        }

        // The state is final, so it can be compared with the responses to the operators.
        self.converged_at = Some(converged_at);
        for (n, core) in nodes.running_cores() {
            let applied = core.inspect().log().applied();
            let acknowledged = check.history.acknowledged();
            if Some(applied) < acknowledged {
                ctx.report_violation("S3", || {
                    format!("n{n} ends at {applied:?}, but {acknowledged:?} was acknowledged")
                });
            }
        }
    }

    /// Returns the first convergence condition that does not hold yet.
    fn unmet_condition(&self, nodes: &Nodes, check: &Checkers, now: u64) -> Option<Violation> {
        let live: Vec<(usize, &Core)> = nodes.running_cores().collect();
        let Some((leader, core)) = nodes.leader_core(now) else {
            return Some(Violation::new("L5", describe_missing_leader(nodes, &live)));
        };

        // A new machine cannot join without a leader, so this is checked second.
        if let Some(node) = nodes.iter().find(|node| !node.gone && node.core.is_none()) {
            return Some(Violation::new("boot", format!("n{} is not up", node.index)));
        }
        if let Some(violation) = wrong_member_view(nodes, &live) {
            return Some(violation);
        }
        if let Some(divergence) = self.find_divergence(nodes, now, &live) {
            return Some(Violation::new("S1", divergence));
        }

        // The nodes agree on the records, so the remaining conditions use those of the leader.
        let leader_time = nodes[leader].clock.now(now).wall;
        self.unconverged_keys(nodes, check, core)
            .or_else(|| remaining_pressure(nodes, core))
            .or_else(|| check.stacks.unsettled_stack(&check.log, core))
            .or_else(|| unfinished_job(core, leader_time))
            .or_else(|| unconverged_service(nodes, now, core))
            .or_else(|| unfinished_drain(nodes, core))
            .or_else(|| remaining_hold(core))
            .or_else(|| unprotected_volume(nodes, core, now))
            .or_else(|| remaining_provisional(core))
            .or_else(|| check.rebalance.unfinished(core))
            .or_else(|| stale_route(nodes, now, core))
            .or_else(|| self.unconverged_network(nodes, core))
            .or_else(|| wrong_certificate(nodes, &check.log, core, leader_time))
    }

    /// Checks W1, K2 and K3, unless no record has changed since they last held.
    fn unconverged_keys(
        &self,
        nodes: &Nodes,
        check: &Checkers,
        leader: &Core,
    ) -> Option<Violation> {
        if self.converged_versions == store_versions(nodes) {
            return None;
        }

        check.keys.unmet_condition(nodes, leader)
    }

    /// Checks N1 and N4, unless no record and no table has changed since they last held.
    fn unconverged_network(&self, nodes: &Nodes, leader: &Core) -> Option<Violation> {
        if self.converged_versions == store_versions(nodes)
            && self.converged_tables == table_versions(nodes)
        {
            return None;
        }

        if let Some(violation) = unsettled_address(nodes, leader) {
            return Some(violation);
        }

        let mut members = nodes.iter().filter(|node| !node.gone);
        let difference = members.find_map(|node| stale_table(nodes, node))?;
        Some(Violation::new("N4", difference))
    }

    /// Describes a difference between the replicas (S1). While a failing service keeps producing
    /// writes, recent writes may still be in transit, so only older ones are compared.
    fn find_divergence(&self, nodes: &Nodes, now: u64, live: &[(usize, &Core)]) -> Option<String> {
        let (first, first_core) = live.first()?;
        let first_applied = first_core.inspect().log().applied();
        for (n, core) in live {
            let applied = core.inspect().log().applied();
            if applied != first_applied {
                return Some(format!(
                    "n{first} is at {first_applied:?}, and n{n} at {applied:?}"
                ));
            }
        }

        let first_vector = version_vector(first_core);
        let are_vectors_equal = live
            .iter()
            .all(|(_, core)| version_vector(core) == first_vector);
        let expiring = if are_vectors_equal {
            BTreeSet::new()
        } else {
            self.expiring_logs(nodes, now, live)
        };

        // Every node must have the writes of the older sample. A log with no remaining records is
        // in no node's version vector.
        let merged = merged_version_vector(nodes);
        let mut required = without_logs(&self.older_vector, &expiring);
        required.retain(|(log, _)| merged.contains_key(log));

        let is_unchanged = self.converged_versions == store_versions(nodes);
        for (n, core) in live {
            let vector = version_vector(core);
            let missing = required
                .iter()
                .find(|(log, number)| vector.get(log).is_none_or(|received| received < number));
            if let Some((log, number)) = missing {
                let received = vector.get(log).copied().unwrap_or(0);
                let text = format!(
                    "n{n} has {received} of the {number} writes of {} in generation {:x}",
                    nodes.name(log.author),
                    log.generation
                );
                return Some(text + &describe_remaining_records(nodes, now, live, *log, received));
            }

            // These records were already compared.
            if is_unchanged && vector == first_vector {
                continue;
            }
            if has_failing_service(nodes) {
                continue;
            }

            if without_logs(first_vector, &expiring) != without_logs(vector, &expiring) {
                return Some(format!("n{first} and n{n} have different digests"));
            }

            let unmatched =
                unmatched_record(first_core, core).or_else(|| unmatched_record(core, first_core));
            if let Some(Record { key, .. }) = unmatched {
                return Some(format!(
                    "n{first} and n{n} have equal digests, but the records {:?} and {:?}",
                    first_core.inspect().store().record(key),
                    core.inspect().store().record(key)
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
        let latest = latest_wall_time(nodes, now);

        let mut unexpired = BTreeSet::new();
        let mut disputed = BTreeSet::new();
        for (n, core) in live {
            let own_time = nodes[*n].clock.now(now).wall;
            for record in unordered_records(core) {
                let (log, _) = record.position();
                let written_at = record.stamp.hlc.wall();
                if record.value.is_some() || latest.since(written_at) < retention {
                    unexpired.insert(log);
                } else if own_time.since(written_at) < retention + COLLECTION_DELAY {
                    disputed.insert(log);
                }
            }
        }

        &disputed - &unexpired
    }

    /// Samples the merged version vector every ten seconds. Every node must catch up with a sample
    /// before the next one.
    fn sample_version_vectors(&mut self, nodes: &Nodes, now: u64) {
        if !(now / SECOND).is_multiple_of(10) {
            return;
        }

        self.older_vector =
            std::mem::replace(&mut self.latest_vector, merged_version_vector(nodes));
    }
}

/// Describes a node that sees a stopped node as up (M4), or a running node as anything but alive
/// (M5).
fn wrong_member_view(nodes: &Nodes, live: &[(usize, &Core)]) -> Option<Violation> {
    let running: BTreeSet<NodeId> = live.iter().map(|(n, _)| nodes[*n].id).collect();

    for (n, core) in live {
        let views = core.query().nodes();
        for view in &views {
            let other = nodes.index_of(view.id);
            let liveness = view.liveness;
            let is_running = running.contains(&view.id);
            if is_running && liveness != Liveness::Alive {
                let message = format!("n{n} sees the running node n{other:?} as {liveness:?}");
                return Some(Violation::new("M5", message));
            }
            if !is_running && liveness < Liveness::Away {
                let message = format!("n{n} sees the stopped node n{other:?} as {liveness:?}");
                return Some(Violation::new("M4", message));
            }
        }

        let listed: BTreeSet<NodeId> = views.iter().map(|view| view.id).collect();
        if let Some(missing) = running.difference(&listed).next() {
            let name = nodes.name(*missing);
            let message = format!("{name} is missing from the member list of n{n}");
            return Some(Violation::new("M5", message));
        }
    }

    None
}

/// Returns an upper bound on the wall times that any node has seen, whether or not it is running.
fn latest_wall_time(nodes: &Nodes, now: u64) -> WallTime {
    nodes
        .iter()
        .map(|node| node.clock.latest_wall(now))
        .max()
        .unwrap_or(WallTime(0))
}

fn unordered_records(core: &Core) -> impl Iterator<Item = &Record> {
    let records = core.inspect().store().records();
    records.filter(|record| !record.key.is_ordered())
}

fn version_vector(core: &Core) -> &VersionVector {
    core.inspect().store().version_vector()
}

/// Returns the entries of a version vector, except those of the `ignored` logs.
fn without_logs(vector: &VersionVector, ignored: &BTreeSet<LogId>) -> Vec<(LogId, u32)> {
    vector
        .iter()
        .filter(|(log, _)| !ignored.contains(log))
        .map(|(log, number)| (*log, *number))
        .collect()
}

/// Returns a record of `core` that `other` lacks or has in another version.
fn unmatched_record<'a>(core: &'a Core, other: &Core) -> Option<&'a Record> {
    let other_store = other.inspect().store();
    core.inspect()
        .store()
        .records()
        .find(|record| match other_store.record(&record.key) {
            Some(stored) => stored != *record,
            // One node may have collected a tombstone that the other still has.
            None => record.value.is_some(),
        })
}

fn activity_of(nodes: &Nodes) -> Vec<Activity> {
    nodes
        .iter()
        .map(|node| Activity {
            writes: node
                .core
                .as_ref()
                .map_or(0, |core| core.inspect().store().own_seq()),
            applied_index: node
                .core
                .as_ref()
                .map_or(0, |core| core.inspect().log().applied().index),
            engine_operations: node.engine.operations,
        })
        .collect()
}

fn store_versions(nodes: &Nodes) -> Vec<StoreVersion> {
    nodes
        .iter()
        .map(|node| StoreVersion {
            generation: node.generation,
            changes: node.core.as_ref().map_or(0, Core::change_count),
        })
        .collect()
}

fn table_versions(nodes: &Nodes) -> Vec<u64> {
    nodes.iter().map(|node| node.router.change_count).collect()
}

/// Returns whether a service uses a broken image, so that its tasks are expected to restart
/// forever.
fn has_failing_service(nodes: &Nodes) -> bool {
    for (_, core) in nodes.running_cores() {
        let mut specs =
            live_tasks(core).filter_map(|task| core.inspect().parsed_spec(task.revision));
        if specs.any(|spec| has_broken_image(spec)) {
            return true;
        }
    }

    // Check one node only: all nodes have the same services by now, and service views are
    // expensive to build.
    let Some((_, core)) = nodes.running_cores().next() else {
        return false;
    };
    let services = core.query().services();
    services
        .iter()
        .any(|service| has_broken_image(&service.spec))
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
        let is_remaining = |record: &&Record| {
            let (record_log, number) = record.position();
            record_log == log && number > above
        };
        let records = unordered_records(core);
        for record in records.filter(is_remaining).take(3) {
            let suffix = if record.value.is_some() {
                ""
            } else {
                " (removed)"
            };
            let own_time = nodes[*n].clock.now(now).wall;
            let age = own_time.since(record.stamp.hlc.wall()).as_secs();
            text += &format!(
                "; n{n} has {:?}{suffix}, {age} s old by its clock",
                record.key
            );
        }
    }

    text
}

/// Returns the highest number of each log that any running node has.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::cluster::Cluster;
    use crate::sim::generate::{Profile, RunSize, generate_plan};

    const HOUR_MS: i64 = 3_600_000;

    /// Returns nodes whose agents are not running.
    fn stopped_nodes() -> Nodes {
        Cluster::new(&generate_plan(1, Profile::Calm, RunSize::default())).nodes
    }

    #[test]
    fn latest_wall_time_includes_clock_of_lost_node() {
        let mut nodes = stopped_nodes();
        nodes[0].clock.jump(HOUR_MS);
        nodes[0].gone = true;

        assert_eq!(latest_wall_time(&nodes, 0), nodes[0].clock.now(0).wall);
    }

    #[test]
    fn latest_wall_time_stays_after_clock_is_set_back() {
        let mut nodes = stopped_nodes();
        nodes[0].clock.jump(HOUR_MS);
        let ahead = nodes[0].clock.now(0).wall;
        nodes[0].clock.jump(-HOUR_MS);

        assert_eq!(latest_wall_time(&nodes, 0), ahead);
    }
}
