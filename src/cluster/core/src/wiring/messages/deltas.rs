//! The messages of anti-entropy, in which two nodes compare their version vectors, first by a hash,
//! and send each other a [delta](crate::wiring::replication).
//!
//! An outdated node replaces its records with a snapshot instead of merging deltas.
//!
//! Invariant: only an exchange with a full node counts as being in sync, because a worker relays no
//! records of other nodes.

use crate::Core;
use crate::wiring::replication;
use crate::wiring::replication::DeltaPurpose;
use peer_model::ids::NodeId;
use peer_model::time::Now;
use peer_model::wire::message::{Scope, VersionVector};
use peer_store::Delta;

impl Core {
    /// Handles the response that `from` has the same version vector as this node.
    pub(super) fn on_hash_match(&mut self, from: NodeId, hash: u64, now: Now) {
        let is_from_full_node = !self.cluster.is_worker(from);
        let still_matches = self.cluster.store.handle_hash_match(from, hash);

        if still_matches && is_from_full_node {
            self.resync
                .mark_in_sync(&mut self.cluster, &mut self.rng, now.mono);
            self.is_synchronized = true;
            self.housekeeping
                .orphans
                .mark_in_sync(&self.cluster, now.mono);
        }
    }

    /// Sends `from` the records that it lacks, given its `versions` within `scope`.
    ///
    /// In anti-entropy, `is_reverse` is true if the request is itself the response to a request of
    /// this node. It then causes no further request. `DeltaPurpose::of` has its other meaning.
    pub(super) fn on_delta_request(
        &mut self,
        from: NodeId,
        nonce: u64,
        scope: Scope,
        versions: VersionVector,
        is_reverse: bool,
        now: Now,
    ) {
        let is_worker = self.cluster.is_worker(self.cluster.me());
        let is_from_full_node = !self.cluster.is_worker(from);

        // A worker sends only its own records. A new leader that has missed this node's demotion
        // would take the response for all records of a voter.
        let purpose = DeltaPurpose::of(nonce, is_reverse);
        if is_worker && purpose != DeltaPurpose::AntiEntropy {
            return;
        }

        // The requester discards its records that the snapshot lacks. A new leader therefore sends
        // none until it has read the records of a majority of the voters.
        let holds_lease = self.cluster.lease.held_term(now.mono).is_some();
        if purpose == DeltaPurpose::Snapshot && holds_lease && !self.leader.is_ready() {
            return;
        }

        self.cluster.store.handle_delta_request(
            from,
            nonce,
            scope.clone(),
            &versions,
            is_reverse,
            now.mono,
        );

        // The request also shows which of this worker's records the full node lacks. A reverse
        // request does not, because it lists the logs whose last tombstone was collected.
        if is_worker && is_from_full_node && !is_reverse {
            self.resync.compare(
                &scope,
                &versions,
                &mut self.cluster,
                &mut self.rng,
                now.mono,
            );
        }
    }

    /// Handles one page of the records that this node has requested from `from`.
    pub(super) fn on_delta(&mut self, from: NodeId, mut page: Delta, now: Now) {
        let Self {
            cluster, outbox, ..
        } = self;
        let is_worker = cluster.is_worker(cluster.me());
        let is_from_full_node = !cluster.is_worker(from);
        let nonce = page.nonce;

        replication::drop_forged_records(
            from,
            &mut page.records,
            Some(&mut page.up_to),
            cluster,
            outbox,
        );

        // An outdated node accepts only the snapshot that it has requested.
        if self.disk_age.is_outdated() {
            let me = cluster.me();
            if let Some(snapshot) = cluster.store.handle_snapshot_page(from, page, now) {
                self.disk_age
                    .resynchronize(&snapshot, me, &mut cluster.store, outbox, now);
                self.is_synchronized = true;
            }
            return;
        }

        // A snapshot is not merged. A worker uses it to revert the records that only it has.
        if cluster.store.is_snapshot(from, nonce) {
            self.resync.handle_page(from, page, cluster, outbox, now);
            return;
        }

        if !page.records.is_empty() {
            self.anti_entropy.record_delta();
        }

        // The merge consumes the page, and only a worker needs the sender's versions afterwards.
        let sender_versions = is_worker.then(|| (page.scope.clone(), page.up_to.clone()));
        let rejected_before = cluster.store.rejected_count();
        // A delta is incomplete while more pages follow, or if the store has rejected a record that
        // `from` had accepted from another node.
        let is_complete = cluster.store.handle_delta(from, page, now);

        // Only a complete delta from a full node counts as being in sync.
        if !is_from_full_node {
            return;
        }
        if !is_complete {
            if cluster.store.rejected_count() != rejected_before {
                self.leader.delta_rejected(from, nonce, now.mono);
            }
            return;
        }

        self.is_synchronized = true;
        self.leader.delta_merged(from, nonce);
        if let Some((scope, versions)) = sender_versions {
            self.resync
                .compare(&scope, &versions, cluster, &mut self.rng, now.mono);
        }
    }
}
