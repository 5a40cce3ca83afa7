//! Coverage probes. A probe is a named counter on a rare code path. A sweep reports the probes that
//! no run reached.

use std::collections::BTreeMap;

/// The names of all probes. Each must match the string passed to [`Coverage::hit`] exactly.
pub const ALL: &[&str] = &[
    "a drain used start-first for a service that updates stop-first",
    "the leader lost its lease during a drain",
    "a duplicate task in a slot was stopped",
    "a false suspicion was refuted",
    "a leader lost its lease",
    "a write from a later term overrode a newer write from an earlier term",
    "a link was half-open",
    "a machine was suspended",
    "a message was redelivered later",
    "a bandwidth limit dropped a datagram",
    "a node acquired the lease",
    "a node joined a running cluster",
    "a machine was replaced by one with an empty disk",
    "a node was marked down",
    "a removed node had its connection rejected",
    "a replacement used start-first",
    DISK_ROLLBACK_DETECTED,
    "a rollback started automatically",
    "a rollback completed",
    "another leader continued a rollout",
    "a task was waiting for a node",
    "a tombstone was collected",
    "a voter was removed from the voter set",
    "a wall clock was days ahead",
    "a wall clock was days behind",
    "a write was rejected",
    "a write lost a race",
    "a request found no quorum",
    "the outcome of a request was unknown",
    "a retried request succeeded",
    "a read passed its barrier",
    CLUSTER_RECOVERED,
    "a machine was paused with its clocks",
    "a paused machine received an outdated update",
    LEADER_RESIGNED,
    "an operator retried a request",
    "an operator rolled back",
    "an update completed",
    "an update paused",
    "containers outlived an agent restart or an engine outage",
    "a disk was full",
    "a task was placed while a node was short of disk space",
    "an engine response was lost",
    "the voter set changed",
    "a container queried the names of another network",
    "a container was restarted with its address",
    "a router drained a task",
    "a router reported an unreachable peer",
    "a router was slow to apply an update",
    "a router's table outlived an agent restart",
    "a standalone container got an address",
    "a subnet was released",
    "a task was replaced because it lost its address",
    "a task was waiting for an address",
    "an address was reused by another task",
    "a volume was copied to another node",
    "a volume was released",
    "a task started on moved data",
    "a volume was converted into a primary",
    "a volume was converted back",
    "a conversion failed",
    "a task started on a standby volume",
    "the transfer of a snapshot was interrupted",
    "a standby took over without a loss",
    "an operator forced a failover",
    "the leader failed over",
    "a failover lost the last writes",
    "a provisional replica was started",
    "a provisional replica was adopted",
    "the leader rebalanced a service by itself",
    "an operator rebalanced a service",
    "a new feature was refused",
    "a new feature was accepted",
    "a cluster converged with all members upgraded",
    "an outdated agent stopped",
    "an outdated agent refused to start",
    "a node sent a message with an unknown tag",
    "an older leader decided an unknown record",
    "an older node restarted with an unknown record on its disk",
    "the tombstone of an unknown record was collected",
    "a full node was admitted",
    "a worker was admitted",
    "a join was interrupted and repeated",
    "an unknown token was refused",
    "an expired token was refused",
    "a used-up token was refused",
    "a revoked or rotated token was refused",
    "an unlisted node had its connection rejected",
    "a node accepted an unlisted node because of its endorsement",
    "a node replaced its signing key",
    "the cluster key was replaced",
    "a node received a data key",
    "a worker opened the values of its task",
    "a worker discarded records that no full node has",
    "a worker requested the keys of other nodes' tasks",
    "the CA issued a host another certificate",
    "a pending order was resumed",
    "an attempt followed a backoff",
    "a node received the data key of a certificate",
    "a canary release was promoted",
    "a canary release was aborted",
    "a canary release was superseded",
    "the abort of a canary release was committed",
    "a failed canary task caused a rollback",
    "another leader continued a starting canary step",
    "another leader continued a running canary step",
    "scaling changed the canary slots",
    "a canary task was moved",
    "a stable task was moved during a release",
    "a canary step waited for more requests",
    "a preview port led to a canary task",
    "a virtual IP split its connections",
    "the analysis accepted a release",
    "the analysis found more errors",
    "the analysis found a higher latency",
    "the analysis found more failed connections",
    "a release was refused",
    "a release waited for another",
    "another leader continued a release",
    "a deploy succeeded",
    "a release of variables succeeded",
    "a stack returned to an earlier release",
    "a release was undone",
    "a detached release was applied",
    "a release failed",
    "a release rolled back",
    "a release was cancelled",
    "a waiting release was replaced",
    "a release was overridden",
];

/// The probe for a detected disk rollback. Only the `rewind` profile can reach it.
pub const DISK_ROLLBACK_DETECTED: &str = "a disk rollback was detected";

/// The probe for a forced recovery. Only the `one` profile plans the loss of the quorum.
pub const CLUSTER_RECOVERED: &str = "an operator recovered the cluster";

/// The probe for a leader that gave up the lease.
pub const LEADER_RESIGNED: &str = "a leader resigned because of its clock";

/// Hit counts by probe name.
#[derive(Debug, Clone, Default)]
pub struct Coverage(pub BTreeMap<&'static str, u64>);

impl Coverage {
    /// Increments the count of a probe.
    pub fn hit(&mut self, name: &'static str) {
        *self.0.entry(name).or_default() += 1;
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        for (name, count) in &other.0 {
            *self.0.entry(name).or_default() += count;
        }
    }

    /// Returns the probes that were not hit, although the named `profiles` plan for them.
    pub fn unreached(&self, profiles: &[&str]) -> Vec<&'static str> {
        let expected = ALL.iter().copied().filter(|name| match *name {
            DISK_ROLLBACK_DETECTED => profiles.contains(&"rewind"),
            CLUSTER_RECOVERED => profiles.contains(&"one"),
            _ => true,
        });
        expected.filter(|name| !self.0.contains_key(name)).collect()
    }
}
