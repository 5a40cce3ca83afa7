//! The loss of a majority of the voters, and the operator who runs `peer cluster recover`.

use super::clock::SECOND;
use super::cluster::Cluster;
use super::context::Context;
use super::coverage::CLUSTER_RECOVERED;
use super::event::SimEvent;
use super::exemptions::Exemption;
use peer_core::io::{Request, RequestId};

/// How long operators wait after the faults, before they force a recovery.
pub const PATIENCE_US: u64 = 90 * SECOND;

/// A recovery that has not succeeded yet.
#[derive(Debug)]
pub struct Recovery {
    /// The node on which the operator runs the command. It is the same one for every attempt.
    node: usize,
    /// When the operator makes the first attempt.
    starts_at: u64,
    /// The latest attempt.
    request: Option<RequestId>,
}

impl Recovery {
    /// Destroys a majority of the voters, and plans the recovery through the first full node from
    /// index `survivor` on. New machines join afterwards. Does nothing if no other node is a voter.
    pub fn destroy_quorum(
        ctx: &mut Context,
        cluster: &mut Cluster,
        survivor: usize,
        after_us: u64,
    ) -> Option<Self> {
        let nodes = &cluster.nodes;
        let node = nodes
            .responsive(survivor, ctx.now)
            .find(|n| !nodes[*n].is_worker() && !nodes[*n].removal_noticed)?;

        let majority = cluster.voters.len() / 2 + 1;
        let victims: Vec<usize> = cluster
            .voters
            .iter()
            .filter_map(|voter| nodes.index_of(*voter))
            .filter(|n| *n != node)
            .take(majority)
            .collect();
        if victims.len() < majority {
            return None;
        }

        Some(Self::after_destroying(
            ctx, cluster, victims, node, after_us,
        ))
    }

    /// Starts a recovery if there is no leader because a restored voter waits for machines that are
    /// destroyed or stay down. Without a quorum, operators cannot remove those.
    pub fn unblock_restored_voter(ctx: &mut Context, cluster: &Cluster) -> Option<Self> {
        let nodes = &cluster.nodes;
        let has_lost_voter = cluster.voters.iter().any(|id| nodes.is_lost(*id));
        let has_lost_machine = has_lost_voter || !nodes.replaced.is_empty();
        if !has_lost_machine || nodes.leader(ctx.now).is_some() {
            return None;
        }

        let (node, _) = nodes.running_cores().find(|(n, core)| {
            let lease = core.inspect().lease();
            nodes[*n].was_restored && lease.is_voter() && lease.is_recovering()
        })?;
        if !ctx.is_exempt(Exemption::LostMachinesAfterRestore) {
            return None;
        }

        Some(Self {
            node,
            starts_at: ctx.now,
            request: None,
        })
    }

    /// Replaces the voters whose clocks were days ahead and starts a recovery, if they are the
    /// majority. They outvote the correct voters about the time, so they cannot be removed.
    pub fn replace_majority_ahead(ctx: &mut Context, cluster: &mut Cluster) -> Option<Self> {
        let nodes = &cluster.nodes;
        let ahead: Vec<usize> = cluster
            .voters
            .iter()
            .filter_map(|voter| nodes.index_of(*voter))
            .filter(|n| nodes[*n].writes_rejected)
            .collect();
        if ahead.len() * 2 <= cluster.voters.len() {
            return None;
        }

        let node = nodes
            .responsive(0, ctx.now)
            .find(|n| !nodes[*n].is_worker() && !nodes[*n].writes_rejected)?;
        if !ctx.is_exempt(Exemption::ClockWasAhead) {
            return None;
        }

        Some(Self::after_destroying(ctx, cluster, ahead, node, SECOND))
    }

    /// Destroys the machines `victims`, and plans a recovery through `node` after `after_us`.
    fn after_destroying(
        ctx: &mut Context,
        cluster: &mut Cluster,
        victims: Vec<usize>,
        node: usize,
        after_us: u64,
    ) -> Self {
        for n in victims {
            ctx.log(Some(n), || "DESTROYED".to_owned());
            cluster.replace_machine(ctx, n);
            ctx.schedule_in(after_us, SimEvent::Start { node: n });
        }

        Self {
            node,
            starts_at: ctx.now + after_us,
            request: None,
        }
    }

    /// Makes the next attempt if one is due. Returns true once the recovery has succeeded. Must be
    /// called once per second.
    pub fn advance(&mut self, ctx: &mut Context, cluster: &mut Cluster) -> bool {
        ctx.mark_disturbed(SECOND);
        if ctx.now < self.starts_at || !cluster.nodes[self.node].is_awake(ctx.now) {
            return false;
        }

        if let Some(id) = self.request {
            if cluster.requests.is_open(id) {
                return false;
            }
            if let Some(Ok(_)) = cluster.requests.reply(id) {
                ctx.coverage.hit(CLUSTER_RECOVERED);
                return true;
            }
        }

        ctx.log(Some(self.node), || "operator: recovers".to_owned());
        self.request = Some(cluster.request(ctx, self.node, Request::Recover));
        false
    }
}
