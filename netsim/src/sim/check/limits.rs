//! Checks of size limits and duplicates.
//!
//! - `limit`: every queue, table and message stays within its bound.
//! - `once`: a core never reuses an operation id and never replies twice to a request.

use crate::sim::context::Context;
use crate::sim::node::Nodes;
use peer_core::Core;
use peer_core::io::{PersistId, RequestId};
use peer_model::engine::OpId;
use peer_model::limits::{MAX_GOSSIP_PACKET_BYTES, MAX_MESSAGE_BYTES, MAX_REVISIONS};
use peer_model::record::RevisionId;
use std::collections::{BTreeMap, BTreeSet};

/// Size of the message envelope around a gossip packet.
const ENVELOPE_BYTES: usize = 16;

/// Returns the largest number of revisions that one service keeps and that no task uses.
fn max_unused_revisions(core: &Core) -> usize {
    let tasks = core.inspect().store().tasks();
    let in_use = tasks.map(|task| task.revision).collect();
    max_revisions(core, &in_use)
}

/// Returns the largest number of revisions that one service keeps, apart from the `ignored` ones.
fn max_revisions(core: &Core, ignored: &BTreeSet<RevisionId>) -> usize {
    let store = core.inspect().store();

    let mut counts: BTreeMap<_, usize> = BTreeMap::new();
    for (id, revision) in store.all_revisions() {
        // Skip the revisions of an earlier service with the same name. They are deleted with its
        // last tasks.
        let service = store.service(id);
        let is_own = service.is_none_or(|service| !service.is_revision_of_predecessor(revision));
        if is_own && !ignored.contains(&revision) {
            *counts.entry(id).or_default() += 1;
        }
    }

    counts.into_values().max().unwrap_or(0)
}

/// Checks the sizes of node `n`'s queues and tables.
pub fn check_sizes(ctx: &mut Context, nodes: &Nodes, n: usize) {
    let Some(core) = nodes[n].core.as_ref() else {
        return;
    };

    for (name, size, limit) in core.inspect().bounded_sizes() {
        check_size(ctx, n, name, size, limit);
    }

    // The factor of two allows for revisions added since the leader's last collection.
    let limit = 2 * MAX_REVISIONS;
    let now = nodes[n].clock.now(ctx.now).mono;
    if !core.inspect().is_active_leader(now) {
        return;
    }

    let count = max_unused_revisions(core);
    check_size(ctx, n, "revisions of a service", count, limit);
    if max_revisions(core, &BTreeSet::new()) > limit {
        ctx.coverage.hit("tasks kept more revisions than the limit");
    }
}

fn check_size(ctx: &mut Context, n: usize, name: &str, size: usize, limit: usize) {
    if size > limit {
        ctx.report_violation("limit", || {
            format!("n{n}: {size} {name}, at most {limit} are allowed")
        });
    }
}

/// Checks the size of a message that node `n` sends.
pub fn check_message_size(ctx: &mut Context, n: usize, datagram: bool, bytes: usize) {
    let limit = if datagram {
        MAX_GOSSIP_PACKET_BYTES + ENVELOPE_BYTES
    } else {
        MAX_MESSAGE_BYTES
    };
    if bytes > limit {
        ctx.report_violation("limit", || {
            format!("n{n} sent a message of {bytes} bytes, but the limit is {limit}")
        });
    }
}

/// The ids that the cores have used. Vectors are indexed by node.
#[derive(Debug)]
pub struct IdChecker {
    /// The id of each node's latest disk write in this generation.
    last_persist: Vec<Option<PersistId>>,
    /// The ids of each node's engine operations in this generation.
    ops: Vec<BTreeSet<OpId>>,
    replied: BTreeSet<RequestId>,
}

impl IdChecker {
    /// Creates the checker for a cluster of `nodes` nodes.
    pub fn new(nodes: usize) -> Self {
        Self {
            last_persist: vec![None; nodes],
            ops: vec![BTreeSet::new(); nodes],
            replied: BTreeSet::new(),
        }
    }

    /// Forgets the ids of node `n`, whose process is about to end.
    pub fn on_process_end(&mut self, n: usize) {
        self.last_persist[n] = None;
        self.ops[n].clear();
    }

    /// Checks that the ids of disk writes increase within a generation.
    pub fn check_persist_id(&mut self, ctx: &mut Context, n: usize, id: PersistId) {
        let last = self.last_persist[n].replace(id);
        if last.is_some_and(|last| last >= id) {
            ctx.report_violation("once", || {
                format!("n{n} issued disk write {id:?} after {last:?}")
            });
        }
    }

    /// Checks that the id of an engine operation is unique within a generation.
    pub fn check_op_id(&mut self, ctx: &mut Context, n: usize, op: OpId) {
        let is_new = self.ops[n].insert(op);
        if !is_new {
            ctx.report_violation("once", || {
                format!("n{n} reused the engine operation id {op:?}")
            });
        }
    }

    /// Checks that this is the first reply to the request.
    pub fn check_single_reply(&mut self, ctx: &mut Context, n: usize, id: RequestId) {
        let is_first = self.replied.insert(id);
        if !is_first {
            ctx.report_violation("once", || format!("n{n} replied twice to {id:?}"));
        }
    }
}
