//! Operator requests that are waiting for a reply.

use super::check::Checkers;
use super::context::Context;
use super::node::Nodes;
use peer_core::io::{Reply, RequestId};
use peer_model::record::Key;
use std::collections::BTreeMap;

/// An operator request that has no reply yet.
#[derive(Debug, Clone)]
pub struct PendingRequest {
    /// Index of the node that received the request.
    pub node: usize,
    /// Index of the operation in the plan.
    pub op: usize,
    /// True time at which the request was sent.
    pub sent_at: u64,
    /// The key that the request writes.
    pub key: Key,
}

/// Allocates request ids and matches replies to requests.
#[derive(Debug, Default)]
pub struct Requests {
    pending: BTreeMap<RequestId, PendingRequest>,
    last_id: u64,
}

impl Requests {
    /// Returns the id for a new request. The reply is ignored if `request` is `None`.
    pub fn register(&mut self, request: Option<PendingRequest>) -> RequestId {
        self.last_id += 1;
        let id = RequestId(self.last_id);
        self.pending.extend(request.map(|request| (id, request)));
        id
    }

    /// Forgets the requests to a node whose process has ended.
    pub fn abandon(&mut self, node: usize) {
        self.pending.retain(|_, request| request.node != node);
    }

    /// Handles the reply of a core, and checks that an accepted write is durable.
    pub fn handle_reply(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        check: &mut Checkers,
        node: usize,
        id: RequestId,
        reply: Reply,
    ) {
        check.ids.check_single_reply(ctx, node, id);
        let Some(request) = self.pending.remove(&id) else { return };
        match reply {
            Ok(accepted) => {
                let pending = accepted.pending().is_some();
                ctx.log(Some(node), || {
                    let warnings: Vec<_> = accepted.warnings.iter().map(|warning| &warning.message).collect();
                    format!("op {} accepted, warnings: {warnings:?}", request.op)
                });
                if pending {
                    ctx.coverage.hit("a write was accepted as pending");
                    check.records.check_pending_write(ctx, nodes, node, request.key, accepted.index);
                } else {
                    if nodes[node].write_failed_at > request.sent_at {
                        ctx.coverage.hit("a write was acknowledged after a full disk had failed it");
                    }
                    check.records.check_committed_write(ctx, nodes, node, request.key, accepted.index);
                }
            }
            Err(error) => {
                ctx.coverage.hit("a write was rejected");
                let text = error.to_string();
                ctx.log(Some(node), || format!("op {} rejected: {text}", request.op));
            }
        }
    }
}
