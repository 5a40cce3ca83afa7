//! The loss of a majority of the voters, and the operator who runs `peer cluster recover`.

use super::clock::SECOND;
use super::cluster::Cluster;
use super::context::Context;
use super::event::SimEvent;
use peer_core::io::{Request, RequestId};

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

        for n in victims {
            ctx.log(Some(n), || "DESTROYED".to_owned());
            cluster.replace_machine(ctx, n);
            ctx.schedule_in(after_us, SimEvent::Start { node: n });
        }

        Some(Self {
            node,
            starts_at: ctx.now + after_us,
            request: None,
        })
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
                ctx.coverage.hit("an operator recovered the cluster");
                return true;
            }
        }

        ctx.log(Some(self.node), || "operator: recovers".to_owned());
        self.request = Some(cluster.request(ctx, self.node, Request::Recover));
        false
    }
}
