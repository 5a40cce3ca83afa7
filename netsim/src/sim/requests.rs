//! Operator requests that are waiting for a reply.

use super::check::Checkers;
use super::check::history::{OperatorWrite, Response};
use super::check::releases::check_refusal;
use super::context::Context;
use super::node::Nodes;
use peer_core::inspect::PersistedState;
use peer_core::io::{Reply, RequestError, RequestId, WriteReceipt};
use peer_model::lineage::WriteId;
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
    /// The proposals that the pending requests have made.
    writes: BTreeMap<RequestId, OperatorWrite>,
    last_id: u64,
}

impl Requests {
    /// Returns the id that the next request will get.
    pub fn next_id(&self) -> RequestId {
        RequestId(self.last_id + 1)
    }

    /// Returns the id for a new request. The reply is ignored if `request` is `None`.
    pub fn register(&mut self, request: Option<PendingRequest>) -> RequestId {
        self.last_id += 1;
        let id = RequestId(self.last_id);
        if let Some(request) = request {
            self.pending.insert(id, request);
        }

        id
    }

    /// Records the proposal of a request that its node has just handled, if it made one. `base` is
    /// the version that the node had before.
    pub fn record_proposal(&mut self, id: RequestId, nodes: &Nodes, base: Option<WriteId>) {
        let Some(PendingRequest { node, key, .. }) = self.pending.get(&id) else {
            return;
        };

        let record = nodes[*node]
            .core
            .as_ref()
            .and_then(|core| core.inspect().store().record(key));
        if let Some(write) = record
            .and_then(|record| record.lineage.head())
            .filter(|write| Some(*write) != base)
        {
            self.writes.insert(
                id,
                OperatorWrite {
                    key: key.clone(),
                    base,
                    id: write,
                },
            );
        }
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
        check.tokens.record_reply(id, &reply);

        let Some(request) = self.pending.remove(&id) else {
            return;
        };
        let write = self.writes.remove(&id);

        let response = match reply {
            Ok(receipt) => Some(check_accepted(
                ctx,
                nodes,
                check,
                node,
                request,
                write.as_ref(),
                &receipt,
            )),
            Err(error) => {
                ctx.coverage.hit("a write was rejected");
                check_refusal(ctx, &nodes[node], &error);
                ctx.log(Some(node), || {
                    format!("op {} rejected: {error}", request.op)
                });

                match error {
                    // A write that was not saved is applied when the disk recovers.
                    RequestError::NotSaved { .. } => None,
                    _ => Some(Response::Rejected),
                }
            }
        };

        let (Some(write), Some(response)) = (write, response) else {
            return;
        };
        match response {
            Response::Rejected => ctx.coverage.hit("a write lost a race"),
            Response::Acknowledged => check.canaries.record_acknowledgement(ctx, write.id),
            Response::Pending => {}
        }
        check.history.check_response(ctx, write, response);
    }
}

/// Checks that an accepted write is as durable as its receipt states. `write` is the proposal that
/// the request has made, if any.
fn check_accepted(
    ctx: &mut Context,
    nodes: &Nodes,
    check: &mut Checkers,
    node: usize,
    request: PendingRequest,
    write: Option<&OperatorWrite>,
    receipt: &WriteReceipt,
) -> Response {
    ctx.log(Some(node), || {
        let warnings: Vec<_> = receipt
            .warnings
            .iter()
            .map(|warning| &warning.message)
            .collect();
        format!("op {} accepted, warnings: {warnings:?}", request.op)
    });

    if receipt.pending().is_some() {
        ctx.coverage.hit("a write was accepted as pending");
        match write {
            Some(write) => {
                let on_disk = nodes[node].disk.image().record(&write.key);
                check
                    .history
                    .check_pending_write(ctx, node, write, on_disk.as_ref());
            }
            None => {
                check
                    .records
                    .check_pending_unordered(ctx, nodes, node, request.key, receipt.index)
            }
        }
        return Response::Pending;
    }

    if nodes[node].write_failed_at > request.sent_at {
        ctx.coverage
            .hit("a write was acknowledged after a full disk had failed it");
    }
    check
        .records
        .check_committed_write(ctx, nodes, &request, receipt.index);
    Response::Acknowledged
}
