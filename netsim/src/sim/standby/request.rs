//! A request of an agent or an operator that is repeated until its outcome is known.

use super::Work;
use crate::sim::cluster::Cluster;
use crate::sim::context::Context;
use crate::sim::requests::Attempt;
use peer_core::io::{Reply, Request, RequestError, RequestId, VolumeChange};
use peer_model::volumes::standby::StandbyChange;

/// A request that waits for its reply.
#[derive(Debug)]
pub struct OpenRequest {
    node: usize,
    id: RequestId,
    request: Request,
}

impl OpenRequest {
    /// Sends a change of the copies of all volumes in `work` to `node`.
    pub fn update_standby(
        ctx: &mut Context,
        cluster: &mut Cluster,
        node: usize,
        work: &Work,
        change: StandbyChange,
    ) -> Self {
        let versions = work.iter().map(|(name, item)| (name.clone(), item.version));
        let volumes = versions.collect();
        Self::send(
            ctx,
            cluster,
            node,
            Request::UpdateStandby { volumes, change },
        )
    }

    /// Sends a change of the bindings of all volumes in `work` to `node`.
    pub fn update_volumes(
        ctx: &mut Context,
        cluster: &mut Cluster,
        node: usize,
        work: &Work,
        change: VolumeChange,
    ) -> Self {
        let volumes = work
            .iter()
            .map(|(name, item)| (name.clone(), Some(item.version)))
            .collect();
        Self::send(
            ctx,
            cluster,
            node,
            Request::UpdateVolumes { volumes, change },
        )
    }

    fn send(ctx: &mut Context, cluster: &mut Cluster, node: usize, request: Request) -> Self {
        ctx.log(Some(node), || format!("standby: {request:?}"));

        let id = cluster.request(ctx, node, request.clone());
        Self { node, id, request }
    }

    /// Returns the reply once it is final. Repeats the request while its outcome is unknown.
    pub fn poll(&mut self, ctx: &mut Context, cluster: &mut Cluster) -> Option<Reply> {
        let reply = cluster.requests.reply(self.id)?.clone();
        let Err(RequestError::OutcomeUnknown { ticket }) = reply else {
            return Some(reply);
        };

        let attempt = Attempt {
            node: self.node,
            request: self.request.clone(),
            ticket,
            op: None,
        };
        self.id = cluster.send_attempt(ctx, attempt);
        None
    }
}
