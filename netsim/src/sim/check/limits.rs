//! Checks of size limits and duplicates.
//!
//! - `limit`: every queue, table and message stays within its bound.
//! - `once`: a core never reuses an operation id and never replies twice to a request.

use super::World;
use peer_core::Core;
use peer_core::io::{PersistId, RequestId};
use peer_model::engine::OpId;
use peer_model::limits::{MAX_GOSSIP_PACKET_BYTES, MAX_MESSAGE_BYTES, MAX_REVISIONS};
use std::collections::{BTreeMap, BTreeSet};

/// Size of the message envelope around a gossip packet.
const ENVELOPE_BYTES: usize = 16;

/// Returns the largest number of revisions that one service keeps and that no task uses.
fn max_unused_revisions(core: &Core) -> usize {
    let store = core.inspect().store();
    let in_use: BTreeSet<_> = store.tasks().map(|task| task.revision).collect();
    let mut counts: BTreeMap<_, usize> = BTreeMap::new();
    // Skip the revisions of an earlier service with the same name. They are deleted with its last
    // tasks.
    let is_own = |service, revision| store.service(service).is_none_or(|s| !s.is_revision_of_predecessor(revision));
    for (service, _) in store.all_revisions().filter(|(service, id)| is_own(*service, *id) && !in_use.contains(id)) {
        *counts.entry(service).or_default() += 1;
    }
    counts.into_values().max().unwrap_or(0)
}

impl World {
    pub(super) fn check_sizes(&mut self, n: usize) {
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let exceeded = core.inspect().bounded_sizes().into_iter().find(|(_, size, limit)| size > limit);
        // Check only the leader: it prunes revisions, and the other nodes converge to its state
        // (S1). The factor of two allows for revisions added since its last plan.
        let limit = 2 * MAX_REVISIONS;
        let is_active_leader = core.inspect().is_active_leader(self.nodes[n].clock.now(self.now).mono);
        let revisions = is_active_leader.then(|| max_unused_revisions(core)).filter(|count| *count > limit);
        if let Some((name, size, limit)) = exceeded.or(revisions.map(|count| ("revisions of a service", count, limit)))
        {
            self.report_violation("limit", || format!("n{n}: {size} {name}, at most {limit} are allowed"));
        }
    }

    pub(in crate::sim) fn check_message_size(&mut self, n: usize, datagram: bool, bytes: usize) {
        let limit = if datagram { MAX_GOSSIP_PACKET_BYTES + ENVELOPE_BYTES } else { MAX_MESSAGE_BYTES };
        if bytes > limit {
            self.report_violation("limit", || {
                format!("n{n} sent a message of {bytes} bytes, but the limit is {limit}")
            });
        }
    }

    /// Checks that the ids of disk writes increase within a generation.
    pub(in crate::sim) fn check_persist_id(&mut self, n: usize, id: PersistId) {
        let last = self.nodes[n].last_persist.replace(id);
        if last.is_some_and(|last| last >= id) {
            self.report_violation("once", || format!("n{n} issued disk write {id:?} after {last:?}"));
        }
    }

    pub(in crate::sim) fn check_op_id(&mut self, n: usize, op: OpId) {
        if !self.nodes[n].ops.insert(op) {
            self.report_violation("once", || format!("n{n} reused the engine operation id {op:?}"));
        }
    }

    pub(in crate::sim) fn check_single_reply(&mut self, n: usize, id: RequestId) {
        if !self.check.replied.insert(id) {
            self.report_violation("once", || format!("n{n} replied twice to {id:?}"));
        }
    }
}
