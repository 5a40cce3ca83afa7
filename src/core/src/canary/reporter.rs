//! The node's cumulative counts of the traffic of canary releases.

use super::{INTERVAL, active_canary};
use crate::cluster::ClusterState;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::node::Liveness;
use peer_model::time::MonoTime;
use peer_model::traffic::TrafficCounts;
use peer_model::wire::message::{Message, TrafficReport};
use std::collections::BTreeMap;

/// Adds up the data plane's counts, and sends the sums to the leader until the release ends. It has
/// no state and no timer on a node that carries no traffic of a release.
#[derive(Default)]
pub struct TrafficReporter {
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
            // The failure of a node says nothing about the revision that ran on it.
            if task
                .node
                .is_none_or(|node| cluster.members.liveness(node) != Liveness::Alive)
            {
                continue;
            }
            let is_canary = canary.has_slot(task.slot);
            // Without a share, these are the last requests of a release that was superseded.
            if is_canary && canary.percent == 0 {
                continue;
            }
            let new = || TrafficReport {
                service: task.service,
                canary: canary.id,
                generation: cluster.members.detector.generation(),
                started_us: now.0,
                sent_us: now.0,
                counts: BTreeMap::new(),
            };
            let release = self.releases.entry(task.service).or_insert_with(new);
            if release.canary != canary.id {
                *release = new();
            }
            let counts = release.counts.entry(canary.percent).or_default();
            if is_canary {
                &mut counts.canary
            } else {
                &mut counts.stable
            }
            .add(increment);
            self.send_at.get_or_insert(now);
        }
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
        self.releases.retain(|service, release| {
            active_canary(*service, &cluster.store)
                .is_some_and(|canary| canary.id == release.canary)
        });
        self.send_at = (!self.releases.is_empty()).then_some(now + INTERVAL);
        let Some((leader, _)) = cluster.leader(now) else {
            return Vec::new();
        };
        let message = |release: &TrafficReport| {
            Message::CanaryTraffic(TrafficReport {
                sent_us: now.0,
                ..release.clone()
            })
        };
        self.releases
            .values()
            .map(|release| (leader, message(release)))
            .collect()
    }
}
