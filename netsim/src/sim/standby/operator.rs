//! The simulated operator of standby volumes.
//!
//! The operator forces the failover of a volume with `peer.standby=manual` only while its machine
//! is off, as the manual requires. With `auto`, the operator forces it at any time, because the run
//! permits must then prevent a second writer.

use super::handover::Handover;
use super::request::OpenRequest;
use super::work_of;
use crate::sim::check::standby::missing_advice;
use crate::sim::clock::{MS, SECOND};
use crate::sim::cluster::Cluster;
use crate::sim::context::Context;
use crate::sim::volumes::{release, view_of};
use peer_model::ids::NodeId;
use peer_model::spec::StandbyMode;
use peer_model::volumes::standby::StandbyChange;

/// How long after the faults the operator waits for an automatic failover.
const PATIENCE_US: u64 = 60 * SECOND;
/// How long the last snapshot of a planned failover takes.
const LAST_SNAPSHOT_US: u64 = 500 * MS;

/// The commands that the operator has started.
#[derive(Default)]
pub struct Operator {
    handovers: Vec<Handover>,
}

impl Operator {
    /// Runs `peer volume move` through node `n`.
    pub fn move_volume(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        n: usize,
        volume: &str,
        target: usize,
        copy_ms: u64,
    ) {
        if let Some(target) = cluster.nodes.get(target).map(|node| node.id) {
            let handover = Handover::start(ctx, cluster, n, volume, target, copy_ms * MS);
            self.handovers.extend(handover);
        }
    }

    /// Runs `peer volume failover --force` through node `n`. It is a handover if that node reaches
    /// the primary.
    pub fn fail_over(&mut self, ctx: &mut Context, cluster: &mut Cluster, n: usize, volume: &str) {
        let Some(view) = view_of(&cluster.nodes[n], volume) else {
            return;
        };
        let Some(standby) = view.standby else {
            return;
        };
        let Some(target) = standby.usable.first().map(|copy| copy.node) else {
            return;
        };

        if !standby.is_primary_lost {
            let handover = Handover::start(ctx, cluster, n, volume, target, LAST_SNAPSHOT_US);
            self.handovers.extend(handover);
            return;
        }

        if standby.mode == Some(StandbyMode::Auto) || cluster.nodes.is_off(view.binding.node) {
            let mut work = work_of(&cluster.nodes[n]);
            work.retain(|name, _| name == volume);
            OpenRequest::update_standby(ctx, cluster, n, &work, StandbyChange::FailOver(target));
        }
    }

    /// Advances all handovers.
    pub(super) fn advance(&mut self, ctx: &mut Context, cluster: &mut Cluster) {
        for mut handover in std::mem::take(&mut self.handovers) {
            let continues = handover.advance(ctx, cluster);
            if continues {
                self.handovers.push(handover);
            }
        }
    }

    /// Follows the advice for a volume whose machine is permanently lost: fails over if there is a
    /// standby, and otherwise gives up the data. Must be called once per second after the faults.
    pub fn repair_lost(&mut self, ctx: &mut Context, cluster: &mut Cluster) {
        let Some((leader, _)) = cluster.nodes.leader_core(ctx.now) else {
            return;
        };
        if !cluster.nodes[leader].standby.is_used() || !ctx.is_calm_for(PATIENCE_US) {
            return;
        }

        let work = work_of(&cluster.nodes[leader]);
        let Some(item) = work
            .values()
            .find(|item| cluster.nodes.is_lost(item.binding.node) && item.binding.hold.is_none())
        else {
            return;
        };

        let violation = missing_advice(&cluster.nodes, leader, item);
        ctx.report(violation);

        let lost = &item.binding;
        switch_off(ctx, cluster, lost.node);

        let standby = view_of(&cluster.nodes[leader], &lost.name).and_then(|view| view.standby);
        if standby.is_some_and(|standby| !standby.usable.is_empty()) {
            self.fail_over(ctx, cluster, leader, &lost.name);
        } else {
            release(ctx, cluster, leader, &lost.name);
        }
    }
}

/// Cuts the power of a machine that is outside the cluster. Its containers may still be running.
fn switch_off(ctx: &mut Context, cluster: &mut Cluster, node: NodeId) {
    let Some(n) = cluster.nodes.index_of(node) else {
        return;
    };

    cluster.nodes[n].is_off = true;
    let (engine, host) = cluster.nodes[n].engine_and_host();
    engine.power_cut(ctx, host);
}
