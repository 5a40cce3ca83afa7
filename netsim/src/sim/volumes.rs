//! Simulated operators who move and release volumes.
//!
//! A move takes the same steps as `peer volume move`: hold the volume, wait until the source is no
//! longer using it, copy the data, and bind the volume to the destination.

use super::clock::{MS, SECOND};
use super::cluster::Cluster;
use super::context::Context;
use super::node::{AgentProcess, Node};
use super::requests::Attempt;
use peer_core::io::{Request, RequestError, RequestId, VolumeChange};
use peer_core::view::VolumeView;
use peer_model::ids::NodeId;
use peer_model::record::Hlc;
use peer_model::volumes::HoldPurpose;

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
    /// The agent that coordinates the move.
    coordinator: AgentProcess,
    source: NodeId,
    target: NodeId,
    /// The request that waits for its reply.
    open: Option<(RequestId, Request)>,
    /// The version of the binding that has the hold. `None` until the hold is acknowledged.
    hold: Option<Hlc>,
    copy_us: u64,
    /// When the copy is complete. `None` until it has begun.
    copied_at: Option<u64>,
    /// When the coordinator starts to cancel the hold, if the hold still exists.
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

        let change = VolumeChange::Hold(HoldPurpose::Move);
        let open = submit(ctx, cluster, n, volume, old.index, change);

        self.moves.push(Move {
            volume: volume.to_owned(),
            coordinator: cluster.nodes[n].process(),
            source: old.binding.node,
            target,
            open: Some(open),
            hold: None,
            copy_us: copy_ms * MS,
            copied_at: None,
            deadline: ctx.now + MOVE_TIMEOUT_US,
        });
    }

    /// Advances all moves. Must be called once per second.
    pub fn advance(&mut self, ctx: &mut Context, cluster: &mut Cluster) {
        for mut running in std::mem::take(&mut self.moves) {
            let continues = running.advance(ctx, cluster);
            if continues {
                self.moves.push(running);
            }
        }
    }
}

impl Move {
    /// Takes the next step. Returns false when the move has ended.
    fn advance(&mut self, ctx: &mut Context, cluster: &mut Cluster) -> bool {
        let n = self.coordinator.node;
        if !cluster.nodes[n].is_running(self.coordinator.generation) {
            return false;
        }
        if cluster.nodes[n].is_paused(ctx.now) {
            return true;
        }

        if !self.receive_reply(ctx, cluster) {
            return true;
        }

        // The hold was refused, or has ended.
        if self.held_view(&cluster.nodes[n]).is_none() {
            return false;
        }

        if ctx.now >= self.deadline {
            self.submit(ctx, cluster, VolumeChange::Resume);
            return true;
        }

        match self.copied_at {
            None => self.try_copy(ctx, cluster),
            Some(copied_at) if copied_at <= ctx.now => {
                ctx.coverage.hit("a volume was copied to another node");
                self.submit(ctx, cluster, VolumeChange::Bind(self.target));

                // The next step ends the move, and cancels the hold if this request has failed.
                self.deadline = ctx.now;
            }
            Some(_) => {}
        }

        true
    }

    /// Handles the reply to the open request, and repeats the request while its outcome is unknown.
    /// Returns true if no request is open any more.
    fn receive_reply(&mut self, ctx: &mut Context, cluster: &mut Cluster) -> bool {
        let Some((id, request)) = &mut self.open else {
            return true;
        };

        match cluster.requests.reply(*id) {
            None => return false,
            Some(Err(RequestError::OutcomeUnknown { ticket })) => {
                let attempt = Attempt {
                    node: self.coordinator.node,
                    request: request.clone(),
                    ticket: *ticket,
                    op: None,
                };
                *id = cluster.send_attempt(ctx, attempt);
                return false;
            }
            Some(Ok(receipt)) if self.hold.is_none() => self.hold = Some(receipt.index),
            Some(_) => {}
        }

        self.open = None;
        true
    }

    /// Begins the copy if both ends are ready and the source no longer uses the volume.
    fn try_copy(&mut self, ctx: &mut Context, cluster: &mut Cluster) {
        let nodes = &mut cluster.nodes;
        let (Some(source), Some(target)) =
            (nodes.index_of(self.source), nodes.index_of(self.target))
        else {
            return;
        };

        // Both ends take part only while their own records show the hold.
        let Some(source_view) = self.held_view(&nodes[source]) else {
            return;
        };
        if self.held_view(&nodes[target]).is_none() {
            return;
        }

        let engine = &nodes[source].engine;
        if !source_view.tasks.is_empty() || engine.users_of(&self.volume).next().is_some() {
            return;
        }

        if !is_saved(&nodes[source]) {
            ctx.coverage.hit("a move waited for the source's disk");
            return;
        }

        let version = engine.volumes.get(&self.volume).copied().unwrap_or(0);
        nodes[target]
            .engine
            .volumes
            .insert(self.volume.clone(), version);
        self.copied_at = Some(ctx.now + self.copy_us);
    }

    /// Returns a node's view of the volume, if it has the version with this move's hold.
    fn held_view(&self, node: &Node) -> Option<VolumeView> {
        view_of(node, &self.volume).filter(|view| Some(view.index) == self.hold)
    }

    /// Sends a change of the held binding to the coordinator.
    fn submit(&mut self, ctx: &mut Context, cluster: &mut Cluster, change: VolumeChange) {
        let n = self.coordinator.node;
        if let Some(hold) = self.hold {
            self.open = Some(submit(ctx, cluster, n, &self.volume, hold, change));
        }
    }
}

/// Releases a volume through node `n`.
pub fn release(ctx: &mut Context, cluster: &mut Cluster, n: usize, volume: &str) {
    if let Some(view) = view_of(&cluster.nodes[n], volume) {
        ctx.coverage.hit("a volume was released");
        cluster.check.volumes.record_release(volume);
        submit(ctx, cluster, n, volume, view.index, VolumeChange::Unbind);
    }
}

/// Releases the volumes whose machines are permanently lost, as the waiting tasks advise.
pub fn release_lost(ctx: &mut Context, cluster: &mut Cluster) {
    let Some((leader, core)) = cluster.nodes.leader_core(ctx.now) else {
        return;
    };

    let lost = core
        .inspect()
        .store()
        .volumes()
        // The operator of a standby volume first tries a failover.
        .filter(|binding| !cluster.nodes[leader].standby.is_simulated(&binding.name))
        .find(|binding| cluster.nodes.is_lost(binding.node) && binding.hold.is_none());
    if let Some(volume) = lost.map(|binding| binding.name.clone()) {
        release(ctx, cluster, leader, &volume);
    }
}

/// Returns true if everything that the node's queries show is durable.
pub fn is_saved(node: &Node) -> bool {
    node.core.as_ref().is_some_and(|core| {
        let query = core.query();
        query.is_durable(query.latest_write())
    })
}

/// Returns a node's view of a bound volume.
pub fn view_of(node: &Node, volume: &str) -> Option<VolumeView> {
    node.core
        .as_ref()?
        .query()
        .volumes()
        .into_iter()
        .find(|view| view.binding.name == volume)
}

/// Sends a change that is based on this version of a volume's binding to `node`. Returns the
/// request and its id.
fn submit(
    ctx: &mut Context,
    cluster: &mut Cluster,
    node: usize,
    volume: &str,
    version: Hlc,
    change: VolumeChange,
) -> (RequestId, Request) {
    ctx.log(Some(node), || {
        format!("operator: {change:?} of volume {volume}")
    });

    let request = Request::UpdateVolumes {
        volumes: vec![(volume.to_owned(), Some(version))],
        change,
    };
    (cluster.request(ctx, node, request.clone()), request)
}
