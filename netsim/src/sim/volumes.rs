//! Simulated operators who move and release volumes.
//!
//! A move takes the same steps as `peer volume move`: hold the volume, wait until the source is no
//! longer using it, copy the data, and bind the volume to the destination.

use super::clock::{MS, SECOND};
use super::cluster::Cluster;
use super::context::Context;
use super::node::Node;
use super::requests::PendingRequest;
use peer_core::io::{Request, VolumeChange};
use peer_core::view::VolumeView;
use peer_model::ids::NodeId;
use peer_model::record::{Hlc, Key};
use peer_model::volume::HoldPurpose;

/// A move is abandoned after this time.
const MOVE_TIMEOUT_US: u64 = 45 * SECOND;

/// The moves in progress.
#[derive(Debug, Default)]
pub struct VolumeMoves {
    moves: Vec<Move>,
}

#[derive(Debug)]
struct Move {
    volume: String,
    /// The coordinating node's index, and the generation of its agent.
    coordinator: (usize, u32),
    source: NodeId,
    target: NodeId,
    /// The version of the binding that has the hold.
    hold: Hlc,
    copy_us: u64,
    /// When the copy is complete. `None` until it has begun.
    copied_at: Option<u64>,
    deadline: u64,
}

impl VolumeMoves {
    /// Starts a move through node `n`, unless the volume is unbound, held or already on `target`.
    pub fn start(
        &mut self,
        ctx: &mut Context,
        cluster: &mut Cluster,
        n: usize,
        volume: &str,
        target: usize,
        copy_ms: u64,
    ) {
        let Some(target) = cluster.nodes.get(target).map(|node| node.id) else {
            return;
        };
        let is_movable =
            |view: &VolumeView| view.binding.hold.is_none() && view.binding.node != target;
        let Some(old) = view_of(&cluster.nodes[n], volume).filter(is_movable) else {
            return;
        };
        submit(
            ctx,
            cluster,
            n,
            volume,
            old.index,
            VolumeChange::Hold(HoldPurpose::Move),
        );
        let Some(held) =
            view_of(&cluster.nodes[n], volume).filter(|view| view.binding.hold.is_some())
        else {
            return;
        };
        self.moves.push(Move {
            volume: volume.to_owned(),
            coordinator: (n, cluster.nodes[n].generation),
            source: held.binding.node,
            target,
            hold: held.index,
            copy_us: copy_ms * MS,
            copied_at: None,
            deadline: ctx.now + MOVE_TIMEOUT_US,
        });
    }

    /// Advances all moves. Must be called once per second.
    pub fn advance(&mut self, ctx: &mut Context, cluster: &mut Cluster) {
        self.moves
            .retain_mut(|running| running.advance(ctx, cluster));
    }
}

impl Move {
    /// Takes the next step. Returns false when the move has ended.
    fn advance(&mut self, ctx: &mut Context, cluster: &mut Cluster) -> bool {
        let (n, generation) = self.coordinator;
        if !cluster.nodes[n].is_running(generation) {
            return false;
        }
        if cluster.nodes[n].paused_until > ctx.now {
            return true;
        }
        // Both ends take part only while their own records show the hold.
        let with_hold = |id: NodeId| {
            let node = cluster.nodes.index_of(id)?;
            Some((
                node,
                view_of(&cluster.nodes[node], &self.volume)
                    .filter(|view| view.index == self.hold)?,
            ))
        };
        match (
            self.copied_at,
            with_hold(self.source),
            with_hold(self.target),
        ) {
            _ if ctx.now >= self.deadline => {
                submit(
                    ctx,
                    cluster,
                    n,
                    &self.volume,
                    self.hold,
                    VolumeChange::Resume,
                );
                // The node rejects the request while its disk is failing.
                return view_of(&cluster.nodes[n], &self.volume)
                    .is_some_and(|view| view.index == self.hold);
            }
            (None, Some((source, view)), Some((target, _))) => {
                let engine = &cluster.nodes[source].engine;
                if view.tasks.is_empty() && engine.users_of(&self.volume).next().is_none() {
                    let version = engine.volumes.get(&self.volume).copied().unwrap_or(0);
                    cluster.nodes[target]
                        .engine
                        .volumes
                        .insert(self.volume.clone(), version);
                    self.copied_at = Some(ctx.now + self.copy_us);
                }
            }
            (Some(copied_at), ..) if copied_at <= ctx.now => {
                ctx.coverage.hit("a volume was copied to another node");
                submit(
                    ctx,
                    cluster,
                    n,
                    &self.volume,
                    self.hold,
                    VolumeChange::Bind(self.target),
                );
                self.deadline = ctx.now;
            }
            _ => {}
        }
        true
    }
}

/// Releases a volume through node `n`.
pub fn release(ctx: &mut Context, cluster: &mut Cluster, n: usize, volume: &str) {
    if let Some(view) = view_of(&cluster.nodes[n], volume) {
        ctx.coverage.hit("a volume was released");
        cluster.check.volumes.record_release(volume);
        submit(ctx, cluster, n, volume, view.index, VolumeChange::Release);
    }
}

/// Releases the volumes whose machines are permanently lost, as the waiting tasks advise.
pub fn release_lost(ctx: &mut Context, cluster: &mut Cluster) {
    let Some(leader) = cluster.nodes.leader(ctx.now) else {
        return;
    };
    let Some(core) = cluster.nodes[leader].core.as_ref() else {
        return;
    };
    let is_lost = |node: NodeId| {
        cluster
            .nodes
            .index_of(node)
            .is_none_or(|n| cluster.nodes[n].gone)
    };
    let lost = core
        .inspect()
        .store()
        .volumes()
        .find(|binding| is_lost(binding.node) && binding.hold.is_none());
    if let Some(volume) = lost.map(|binding| binding.name.clone()) {
        release(ctx, cluster, leader, &volume);
    }
}

fn view_of(node: &Node, volume: &str) -> Option<VolumeView> {
    node.core
        .as_ref()?
        .query()
        .volumes()
        .into_iter()
        .find(|view| view.binding.name == volume)
}

fn submit(
    ctx: &mut Context,
    cluster: &mut Cluster,
    node: usize,
    volume: &str,
    version: Hlc,
    change: VolumeChange,
) {
    ctx.log(Some(node), || {
        format!("operator: {change:?} of volume {volume}")
    });
    let pending = PendingRequest {
        node,
        op: usize::MAX,
        sent_at: ctx.now,
        key: Key::Volume(volume.to_owned()),
    };
    let request = Request::UpdateVolumes {
        volumes: vec![(volume.to_owned(), Some(version))],
        change,
    };
    cluster.request(ctx, node, request, Some(pending));
}
