//! Across all areas: every queue and table stays within its bound, and nothing is asked or answered twice.

use super::World;
use peer_core::Core;
use peer_core::face::{PersistId, RequestId};
use peer_model::container::OpId;
use peer_model::limits::{MAX_GOSSIP_PACKET_BYTES, MAX_MESSAGE_BYTES, MAX_REVISIONS};
use std::collections::{BTreeMap, BTreeSet};

/// What a message adds around a packet of membership.
const ENVELOPE_BYTES: usize = 16;

/// The most revisions of one service that are kept though no task was made of them.
fn longest_history(core: &Core) -> usize {
    let store = core.store();
    let in_use: BTreeSet<_> = store.tasks().map(|task| task.revision).collect();
    let mut of_service: BTreeMap<_, usize> = BTreeMap::new();
    // Those of an earlier service of its name go when its last tasks have.
    let is_own = |service, revision| store.service(service).is_none_or(|s| !s.is_of_earlier(revision));
    for (service, _) in store.all_revisions().filter(|(service, id)| is_own(*service, *id) && !in_use.contains(id)) {
        *of_service.entry(service).or_default() += 1;
    }
    of_service.into_values().max().unwrap_or(0)
}

impl World {
    pub(super) fn check_sizes(&mut self, n: usize) {
        let Some(core) = self.nodes[n].core.as_ref() else { return };
        let over = core.sizes().into_iter().find(|(_, size, most)| size > most);
        // Only a holder clears away, and the others come to hold what it does (S1). What was added since its last plan comes on top.
        let most = 2 * MAX_REVISIONS;
        let decides = core.decides(self.nodes[n].clock.now(self.now).mono);
        let revisions = decides.then(|| longest_history(core)).filter(|count| *count > most);
        if let Some((what, size, most)) = over.or(revisions.map(|count| ("revisions of a service", count, most))) {
            self.violate("limit", || format!("n{n}: {size} {what}, at most {most} are allowed"));
        }
    }

    pub(in crate::sim) fn check_size_sent(&mut self, n: usize, datagram: bool, bytes: usize) {
        let most = if datagram { MAX_GOSSIP_PACKET_BYTES + ENVELOPE_BYTES } else { MAX_MESSAGE_BYTES };
        if bytes > most {
            self.violate("limit", || format!("n{n} sends {bytes} bytes at once, at most {most} are allowed"));
        }
    }

    /// The ids of a life's writes only rise, and no engine operation has another's.
    pub(in crate::sim) fn check_persist(&mut self, n: usize, id: PersistId) {
        let last = self.nodes[n].last_persist.replace(id);
        if last.is_some_and(|last| last >= id) {
            self.violate("once", || format!("n{n} writes {id:?} after {last:?}"));
        }
    }

    pub(in crate::sim) fn check_op(&mut self, n: usize, op: OpId) {
        if !self.nodes[n].ops.insert(op) {
            self.violate("once", || format!("n{n} asks its engine {op:?} again"));
        }
    }

    pub(in crate::sim) fn check_answered(&mut self, n: usize, id: RequestId) {
        if !self.check.answered.insert(id) {
            self.violate("once", || format!("n{n} answers {id:?} again"));
        }
    }
}
