//! The latest report about each node's standbys.
//!
//! A standby's lag changes every few seconds, so it travels in messages and is never stored. Every
//! full node receives them, so a new leader can fail over at once. A report that is not repeated
//! keeps ageing.

use crate::state::cluster::ClusterState;
use crate::state::outbox::Outbox;
use crate::state::work::Change;
use peer_model::ids::NodeId;
use peer_model::limits::STANDBY_BEHIND_LAG;
use peer_model::time::MonoTime;
use peer_model::volumes::standby::{CopyId, StandbyFault, StandbyReport};
use peer_model::wire::codec;
use peer_model::wire::message::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long after its last report a node still counts as having its standbys. A node reports the
/// deletion of its last one only once, and that message can be lost.
const REPORT_LIFETIME: Duration = Duration::from_secs(10);

/// The reports of all nodes, as this node has received them.
pub struct StandbyReports {
    by_node: BTreeMap<NodeId, NodeReports>,
    started: MonoTime,
}

struct NodeReports {
    received: MonoTime,
    standbys: Vec<StandbyReport>,
}

impl NodeReports {
    /// Returns the source and the volumes of each standby that is neither behind nor full.
    fn current(&self, now: MonoTime) -> Vec<(CopyId, &BTreeSet<String>)> {
        let mut current = Vec::new();
        for report in &self.standbys {
            let Some(snapshot) = &report.snapshot else {
                continue;
            };

            let lag = snapshot.age.saturating_add(now.since(self.received));
            if lag <= STANDBY_BEHIND_LAG && report.fault != Some(StandbyFault::Full) {
                current.push((report.source, &snapshot.volumes));
            }
        }
        current
    }
}

impl StandbyReports {
    /// Creates the empty table of an agent that starts at `now`.
    pub fn new(now: MonoTime) -> Self {
        Self {
            by_node: BTreeMap::new(),
            started: now,
        }
    }

    /// Replaces the reports of `node`. Announces work if a standby has become current, or no longer
    /// is, because that decides whether older copies are still needed.
    pub fn record(
        &mut self,
        node: NodeId,
        standbys: Vec<StandbyReport>,
        outbox: &mut Outbox,
        now: MonoTime,
    ) {
        let new = NodeReports {
            received: now,
            standbys,
        };
        let old = self.by_node.remove(&node);

        let was_current = old.as_ref().map(|old| old.current(now));
        if was_current.unwrap_or_default() != new.current(now) {
            outbox.announce_change(Change::StandbyState);
        }

        if !new.standbys.is_empty() {
            self.by_node.insert(node, new);
        }
    }

    /// Returns the report of each node that has a standby of `source`, with its age as of `now`.
    pub fn of_source(&self, source: CopyId, now: MonoTime) -> BTreeMap<NodeId, StandbyReport> {
        let mut reports = BTreeMap::new();
        for (node, NodeReports { received, standbys }) in &self.by_node {
            let Some(report) = standbys.iter().find(|report| report.source == source) else {
                continue;
            };

            let mut report = report.clone();
            if let Some(snapshot) = &mut report.snapshot {
                snapshot.age = snapshot.age.saturating_add(now.since(*received));
            }
            reports.insert(*node, report);
        }
        reports
    }

    /// Returns true if `node` has recently confirmed that it still has its standbys.
    pub fn is_confirmed(&self, node: NodeId, now: MonoTime) -> bool {
        let reports = self.by_node.get(&node);
        reports.is_some_and(|reports| now.since(reports.received) <= REPORT_LIFETIME)
    }

    /// Returns for how long this agent has been able to receive reports.
    pub fn uptime(&self, now: MonoTime) -> Duration {
        now.since(self.started)
    }
}

/// Records the reports about this node's own `standbys`, and sends them to the other full nodes.
pub fn publish(
    standbys: Vec<StandbyReport>,
    cluster: &mut ClusterState,
    outbox: &mut Outbox,
    now: MonoTime,
) {
    let me = cluster.me();
    let bytes = codec::encode(&Message::StandbyReports(standbys.clone()));

    // A report must not wait for this node's disk, because the delay would hide a part of the lag.
    for node in cluster.members.reachable_full_nodes() {
        if node != me {
            cluster.members.send_bytes_now(node, bytes.clone(), outbox);
        }
    }
    cluster.standby_reports.record(me, standbys, outbox, now);
}
