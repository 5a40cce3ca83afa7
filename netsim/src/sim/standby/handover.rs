//! A simulated move or planned failover of standby volumes.
//!
//! The coordinator makes the destination the standby, waits for its copy, and holds the volumes.
//! Once the source has stopped using them, the standby receives the last snapshot and is promoted.
//! A volume without a standby is copied in full.

use super::agent::{can_stream, new_snapshot, serve, store_snapshot};
use super::conversion::is_in_use;
use super::request::OpenRequest;
use super::{Work, work_of};
use crate::sim::clock::SECOND;
use crate::sim::cluster::Cluster;
use crate::sim::context::Context;
use crate::sim::node::{AgentProcess, Node};
use crate::sim::volumes::{is_saved, view_of};
use peer_core::io::VolumeChange;
use peer_model::ids::NodeId;
use peer_model::record::Hlc;
use peer_model::volumes::HoldPurpose;
use peer_model::volumes::standby::{CompleteStandby, StandbyChange};

/// A handover is abandoned after this time.
const TIMEOUT_US: u64 = 45 * SECOND;

/// A handover in progress.
pub struct Handover {
    coordinator: AgentProcess,
    volumes: Vec<String>,
    source: NodeId,
    target: NodeId,
    /// How long the last copy takes.
    copy_us: u64,
    deadline: u64,
    request: Option<OpenRequest>,
    /// The version of the bindings that have the hold. `None` until the hold is acknowledged.
    hold: Option<Hlc>,
    phase: Phase,
}

enum Phase {
    /// The destination receives its first snapshot.
    AwaitStandby,
    /// The hold was requested, and the source stops the tasks.
    AwaitStop,
    /// The destination receives the rest until this time.
    LastCopy {
        until: u64,
        standbys: Vec<CompleteStandby>,
    },
    /// The hold is cancelled, if it still exists.
    End,
}

impl Handover {
    /// Starts to move `volume` and the other simulated volumes of its node, through node `n`.
    /// Returns `None` if the volume is unbound, held or already on `target`.
    pub fn start(
        ctx: &mut Context,
        cluster: &mut Cluster,
        n: usize,
        volume: &str,
        target: NodeId,
        copy_us: u64,
    ) -> Option<Self> {
        let mut work = work_of(&cluster.nodes[n]);
        let source = work.get(volume)?.binding.node;
        work.retain(|_, item| item.binding.node == source);
        if source == target || work.values().any(|item| item.binding.hold.is_some()) {
            return None;
        }

        let mut replications = work.values().filter_map(|item| item.binding.replication);
        let mut request = None;
        if replications.any(|replication| replication.standby != Some(target)) {
            let assign = StandbyChange::Assign(target);
            request = Some(OpenRequest::update_standby(ctx, cluster, n, &work, assign));
        }

        Some(Self {
            coordinator: cluster.nodes[n].process(),
            volumes: work.into_keys().collect(),
            source,
            target,
            copy_us,
            deadline: ctx.now + TIMEOUT_US,
            request,
            hold: None,
            phase: Phase::AwaitStandby,
        })
    }

    /// Takes the next step. Returns false when the handover has ended.
    pub fn advance(&mut self, ctx: &mut Context, cluster: &mut Cluster) -> bool {
        let n = self.coordinator.node;
        if !cluster.nodes[n].is_running(self.coordinator.generation) {
            return false;
        }
        if cluster.nodes[n].is_paused(ctx.now) {
            return true;
        }

        if let Some(request) = &mut self.request {
            let Some(reply) = request.poll(ctx, cluster) else {
                return true;
            };
            self.request = None;

            match (&self.phase, reply) {
                (Phase::AwaitStop, Ok(receipt)) => self.hold = Some(receipt.index),
                (Phase::AwaitStandby | Phase::AwaitStop, Err(_)) => return false,
                _ => {}
            }
        }

        if ctx.now >= self.deadline {
            self.phase = Phase::End;
        }
        match &self.phase {
            Phase::AwaitStandby => self.hold_if_copied(ctx, cluster),
            Phase::AwaitStop => self.copy_if_stopped(ctx, cluster),
            Phase::LastCopy { until, .. } if *until > ctx.now => {}
            Phase::LastCopy { standbys, .. } => self.hand_over(ctx, cluster, standbys.clone()),
            Phase::End => return self.cancel_hold(ctx, cluster),
        }
        true
    }

    /// Requests the hold once the destination has reported a snapshot of each set.
    fn hold_if_copied(&mut self, ctx: &mut Context, cluster: &mut Cluster) {
        let n = self.coordinator.node;
        let work = self.work_on(&cluster.nodes[n]);
        if work.len() != self.volumes.len() {
            self.phase = Phase::End;
            return;
        }

        let views = work
            .keys()
            .filter_map(|name| view_of(&cluster.nodes[n], name));
        let mut standbys = views.filter_map(|view| view.standby);
        if !standbys.all(|view| view.usable.iter().any(|copy| copy.node == self.target)) {
            return;
        }

        let hold = VolumeChange::Hold(HoldPurpose::Move);
        self.request = Some(OpenRequest::update_volumes(ctx, cluster, n, &work, hold));
        self.phase = Phase::AwaitStop;
    }

    /// Sends the rest of the data, if both ends have the hold and the source no longer writes.
    fn copy_if_stopped(&mut self, ctx: &mut Context, cluster: &mut Cluster) {
        let nodes = &cluster.nodes;
        let (Some(source), Some(target)) =
            (nodes.index_of(self.source), nodes.index_of(self.target))
        else {
            return;
        };
        if !can_stream(cluster, source, target, ctx.now) || self.held(&nodes[target]).is_none() {
            return;
        }
        let Some(work) = self.held(&nodes[source]) else {
            return;
        };

        let mut views = work.keys().filter_map(|name| view_of(&nodes[source], name));
        if views.any(|view| !view.tasks.is_empty()) || is_in_use(&nodes[source], &work) {
            return;
        }
        if !is_saved(&nodes[source]) {
            return;
        }

        self.phase = match copy_rest(ctx, cluster, source, target, &work) {
            Some(standbys) => Phase::LastCopy {
                until: ctx.now + self.copy_us,
                standbys,
            },
            None => Phase::End,
        };
    }

    /// Requests the promotion with the version of the hold. The leader checks that it still exists.
    fn hand_over(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        standbys: Vec<CompleteStandby>,
    ) {
        self.phase = Phase::End;

        let n = self.coordinator.node;
        let mut work = self.work_on(&cluster.nodes[n]);
        let Some(hold) = self.hold.filter(|_| work.len() == self.volumes.len()) else {
            return;
        };
        for item in work.values_mut() {
            item.version = hold;
        }

        let change = StandbyChange::HandOver {
            node: self.target,
            standbys,
        };
        self.request = Some(OpenRequest::update_standby(ctx, cluster, n, &work, change));
    }

    /// Ends the hold. Returns false if it no longer exists.
    fn cancel_hold(&mut self, ctx: &mut Context, cluster: &mut Cluster) -> bool {
        let n = self.coordinator.node;
        let Some(work) = self.held(&cluster.nodes[n]) else {
            return false;
        };

        let resume = VolumeChange::Resume;
        self.request = Some(OpenRequest::update_volumes(ctx, cluster, n, &work, resume));
        true
    }

    /// Returns a node's view of the volumes that are still on the source.
    fn work_on(&self, node: &Node) -> Work {
        let mut work = work_of(node);
        work.retain(|name, item| self.volumes.contains(name) && item.binding.node == self.source);
        work
    }

    /// Returns a node's view of the volumes, if it has the versions with this handover's hold.
    fn held(&self, node: &Node) -> Option<Work> {
        let mut work = self.work_on(node);
        work.retain(|_, item| Some(item.version) == self.hold);
        (work.len() == self.volumes.len()).then_some(work)
    }
}

/// Copies the volumes, and returns the standbys that are now complete. Returns `None` if a standby
/// is missing, or a volume is not in the primary that its binding names.
fn copy_rest(
    ctx: &Context,
    cluster: &mut Cluster,
    source: usize,
    target: usize,
    work: &Work,
) -> Option<Vec<CompleteStandby>> {
    let nodes = &mut cluster.nodes;

    let mut standbys = Vec::new();
    for (name, item) in work {
        let has_data = nodes[source].standby.follow(item);
        if !has_data {
            return None;
        }

        let Some(replication) = item.binding.replication else {
            let data = nodes[source].standby.data(name).to_vec();
            nodes[target].standby.receive_plain(name, data);
            continue;
        };

        let volumes = serve(&nodes[source], item).filter(|volumes| volumes.contains_key(name))?;
        let (copy, _) = nodes[target].standby.standby_of(replication.primary)?;
        let snapshot = new_snapshot(&nodes[target], volumes, ctx.now);
        store_snapshot(&mut nodes[target], copy, snapshot);

        standbys.push(CompleteStandby {
            copy,
            source: replication.primary,
        });
    }
    Some(standbys)
}
