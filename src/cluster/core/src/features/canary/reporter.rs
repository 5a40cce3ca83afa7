//! The node's cumulative counts of the traffic of canary releases.
//!
//! The routing mesh counts the traffic of published ports for each task. This node sends its sums
//! to the leader, which compares the canary with the stable revision.

use super::{INTERVAL, active_canary};
use crate::state::cluster::ClusterState;
use peer_model::canary::Canary;
use peer_model::canary::traffic::TrafficCounts;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::nodes::Liveness;
use peer_model::tasks::Task;
use peer_model::time::MonoTime;
use peer_model::wire::message::{Message, TrafficReport};
use std::collections::BTreeMap;

/// Adds up the data plane's counts, and sends the sums to the leader until the release ends. It has
/// no state and no timer on a node that carries no traffic of a release.
#[derive(Default)]
pub struct TrafficReporter {
    /// The sums for each service's active release.
    releases: BTreeMap<ServiceId, TrafficReport>,
    send_at: Option<MonoTime>,
}

impl TrafficReporter {
    /// Returns when [`TrafficReporter::poll_messages`] must next run.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.send_at
    }

    /// Adds the traffic that tasks have served since the last call.
    pub fn record(
        &mut self,
        increments: &[(TaskId, TrafficCounts)],
        cluster: &ClusterState,
        now: MonoTime,
    ) {
        for (task, increment) in increments {
            let Some(task) = cluster.store.task(*task) else {
                continue;
            };
            let Some(canary) = active_canary(task.service, &cluster.store) else {
                continue;
            };
            if !is_representative(task, canary, cluster) {
                continue;
            }

            let report = self.report_for(task.service, canary, cluster, now);
            let counts = report.counts.entry(canary.percent).or_default();
            // The new revision runs in additional replica slots, so the slot shows a task's side.
            if canary.has_slot(task.slot) {
                counts.canary.add(increment);
            } else {
                counts.stable.add(increment);
            }

            self.send_at.get_or_insert(now);
        }
    }

    /// Returns the sums for a release. They start at zero, and replace those of an earlier release.
    fn report_for(
        &mut self,
        service: ServiceId,
        canary: &Canary,
        cluster: &ClusterState,
        now: MonoTime,
    ) -> &mut TrafficReport {
        let stored = self.releases.get(&service);
        if stored.is_some_and(|report| report.canary != canary.id) {
            self.releases.remove(&service);
        }

        self.releases
            .entry(service)
            .or_insert_with(|| TrafficReport {
                service,
                canary: canary.id,
                generation: cluster.members.detector.generation(),
                started_us: now.0,
                sent_us: now.0,
                counts: BTreeMap::new(),
            })
    }

    /// Returns the messages that are due, each with its recipient.
    pub fn poll_messages(
        &mut self,
        cluster: &ClusterState,
        now: MonoTime,
    ) -> Vec<(NodeId, Message)> {
        if self.send_at.is_none_or(|at| now < at) {
            return Vec::new();
        }

        // Forget the releases that have ended. The timer stops with the last one.
        self.releases.retain(|service, report| {
            active_canary(*service, &cluster.store).is_some_and(|canary| canary.id == report.canary)
        });
        self.send_at = (!self.releases.is_empty()).then_some(now + INTERVAL);

        let Some((leader, _)) = cluster.leader(now) else {
            return Vec::new();
        };
        let mut messages = Vec::new();
        for report in self.releases.values() {
            let report = TrafficReport {
                sent_us: now.0,
                ..report.clone()
            };
            messages.push((leader, Message::CanaryTraffic(report)));
        }
        messages
    }
}

/// Returns true if the task's current traffic shows how its revision performs in this release.
fn is_representative(task: &Task, canary: &Canary, cluster: &ClusterState) -> bool {
    // Errors that a failing node causes are not the fault of the revision that runs on it.
    let is_node_alive = task
        .node
        .is_some_and(|node| cluster.members.liveness(node) == Liveness::Alive);
    if !is_node_alive {
        return false;
    }

    // Without a share, a canary task serves only the last requests of a superseded release.
    let is_leftover = canary.has_slot(task.slot) && canary.percent == 0;
    !is_leftover
}
