//! The latest report about each node's standbys.
//!
//! A standby's lag changes every few seconds, so it travels in messages and is never stored. Every
//! full node receives them, so a new leader can fail over at once. A report that is not repeated
//! keeps ageing.

use crate::cluster::ClusterState;
use crate::outbox::Outbox;
use peer_model::ids::NodeId;
use peer_model::time::MonoTime;
use peer_model::volumes::standby::{CopyId, StandbyReport};
use peer_model::wire::codec;
use peer_model::wire::message::Message;
use std::collections::BTreeMap;
use std::time::Duration;

/// The reports of all nodes, as this node has received them.
pub struct StandbyReports {
    by_node: BTreeMap<NodeId, NodeReports>,
    started: MonoTime,
}

struct NodeReports {
    received: MonoTime,
    standbys: Vec<StandbyReport>,
}

impl StandbyReports {
    /// Creates the empty table of an agent that starts at `now`.
    pub fn new(now: MonoTime) -> Self {
        Self {
            by_node: BTreeMap::new(),
            started: now,
        }
    }

    /// Replaces the reports of `node`.
    pub fn record(&mut self, node: NodeId, standbys: Vec<StandbyReport>, now: MonoTime) {
        if standbys.is_empty() {
            self.by_node.remove(&node);
            return;
        }

        let received = now;
        self.by_node
            .insert(node, NodeReports { received, standbys });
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
    cluster.standby_reports.record(me, standbys, now);
}
