//! Dispatch of the messages from other nodes to the components.
//!
//! A *worker* is a node that may only run tasks. All other nodes are *full nodes*.
//!
//! Records travel in two ways. Their author *pushes* them at once. In *anti-entropy*, two nodes
//! compare their version vectors, first by a hash, and send each other a *delta* with the missing
//! records. The *nonce* of a delta request is 0, except in a new leader's catch-up and in a
//! worker's request for a snapshot.
//!
//! A *snapshot* is a delta with all records of the leader. A node is *outdated* if it last ran more
//! than a day ago. It then replaces its records with a snapshot instead of merging deltas.
//!
//! # Invariants
//!
//! - Messages from a removed node are dropped unread.
//! - A component sees a message from a worker only after `trust::worker_filter` has admitted it.
//! - Only an exchange with a full node counts as being in sync, because a worker relays no records
//!   of other nodes.

use crate::controller::Notification;
use crate::https::key_holders;
use crate::local::PermitGrant;
use crate::trust::worker_filter;
use crate::{Core, replication};
use peer_membership::MembersPart;
use peer_model::ids::NodeId;
use peer_model::limits;
use peer_model::record::LogId;
use peer_model::time::Now;
use peer_model::trust::sealed::DataKey;
use peer_model::wire::codec;
use peer_model::wire::message::{Message, Scope, VersionVector, is_from_later_version};
use peer_store::Delta;

/// The reason that is logged when a worker's records are refused.
const REFUSAL_REASON: &str = "a worker may write only its own description and the statuses of its \
    own tasks, with a correct clock";

impl Core {
    /// Decodes and handles a message from the member `from`.
    pub(crate) fn receive(&mut self, from: NodeId, bytes: &[u8], now: Now) {
        if self.cluster.members.is_removed(from) || from == self.cluster.me() {
            return;
        }

        match codec::decode::<Message>(bytes, limits::MAX_MESSAGE_BYTES) {
            Ok(message) => {
                self.cluster.members.detector.record_message(from, now.mono);
                if self.cluster.is_worker(from) {
                    self.dispatch_from_worker(from, message, now);
                } else {
                    self.dispatch(from, message, now);
                }
            }
            // This agent cannot read a message of a later release, but the sender is alive.
            Err(_) if is_from_later_version(bytes) => {
                self.cluster.members.detector.record_message(from, now.mono);
            }
            Err(error) => self
                .outbox
                .warn(format!("dropped a message from node {from}: {error}")),
        }
    }

    /// Handles the part of a message that a worker is permitted to send.
    fn dispatch_from_worker(&mut self, from: NodeId, message: Message, now: Now) {
        let verdict =
            worker_filter::admit(from, message, &self.cluster, &self.deregistrations, now);
        self.cluster
            .store
            .report_refused(from, verdict.refused_records, REFUSAL_REASON, now.mono);

        if let Some(message) = verdict.message {
            self.dispatch(from, message, now);
        }
    }

    /// Ends the membership if `bytes` is this node's removal record.
    pub(crate) fn receive_removal(&mut self, from: NodeId, bytes: &[u8], now: Now) {
        // A correct worker sends the record too, but only a full node is trusted with it.
        if self.cluster.is_worker(from) {
            return;
        }

        let is_valid = self.cluster.is_own_removal_record(from, bytes);
        if !is_valid {
            self.outbox.warn(format!(
                "ignored an invalid removal record from node {from}"
            ));
            return;
        }

        if !self.cluster.members.is_removed(self.cluster.me()) {
            self.end_membership_without_entry(now);
        }
    }

    /// Sends a message, or handles it immediately if it is for this node.
    pub(crate) fn deliver(&mut self, to: NodeId, message: Message, now: Now) {
        if to == self.cluster.me() {
            self.dispatch(to, message, now);
        } else {
            self.cluster.members.send(to, &message, &mut self.outbox);
        }
    }

    /// Reports a failed write to the leader, which then assigns no tasks to this node. A leader
    /// with a failing disk loses its lease instead.
    pub(crate) fn report_failing_disk(&mut self, now: Now) {
        if let Some((leader, _)) = self.cluster.leader(now.mono)
            && leader != self.cluster.me()
        {
            let bytes = codec::encode(&Message::DiskFailing);
            let members = &self.cluster.members;
            members.send_bytes_now(leader, bytes, &mut self.outbox);
        }
    }

    /// Passes a message to the component that handles it.
    fn dispatch(&mut self, from: NodeId, message: Message, now: Now) {
        let Self {
            cluster, outbox, ..
        } = self;
        let is_blocked = self.disk_age.blocks(from, &message, cluster, outbox);
        if is_blocked {
            return;
        }

        let store = &mut cluster.store;
        let detector = &mut cluster.members.detector;

        match message {
            // Membership.
            Message::Gossip(packet) => detector.handle_gossip(from, &packet, now.mono),
            Message::Members {
                members,
                reply_requested,
            } => detector.handle_members(from, members, reply_requested, now.mono),
            Message::MemberHashes { buckets } => {
                detector.handle_members_hash(from, &buckets, now.mono)
            }
            Message::MemberBuckets {
                bucket_count,
                buckets,
                members,
                reply_requested,
            } => {
                let part = MembersPart {
                    bucket_count,
                    buckets,
                    members,
                    reply: reply_requested,
                };
                detector.handle_members_part(from, part, now.mono);
            }
            Message::Leaving => detector.handle_leaving(from, now.mono),
            Message::MemberLeaving { node, generation } => {
                detector.handle_relayed_leaving(node, generation, now.mono)
            }

            // Replication.
            Message::CompareHash { hash, log_hash } => {
                if log_hash != cluster.log.applied_hash() {
                    cluster.log.synchronize_with(from, now.mono);
                }
                if !self.disk_age.is_outdated() {
                    store.handle_compare_hash(from, hash, now.mono);
                }
            }
            Message::HashMatch { hash } => self.on_hash_match(from, hash, now),
            Message::HashMismatch { buckets } => {
                store.handle_hash_mismatch(from, &buckets, now.mono)
            }
            Message::DeltaRequest {
                nonce,
                scope,
                versions,
                is_reverse,
            } => self.on_delta_request(from, nonce, scope, versions, is_reverse, now),
            Message::Delta {
                nonce,
                scope,
                base,
                records,
                up_to,
                has_more,
            } => {
                let page = Delta {
                    nonce,
                    scope,
                    base,
                    records,
                    up_to,
                    has_more,
                };
                self.on_delta(from, page, now);
            }
            Message::NextPageRequest {
                nonce,
                scope,
                received,
            } => store.handle_next_page_request(from, nonce, scope, &received),
            Message::Push { mut records } => {
                replication::drop_forged_records(from, &mut records, None, cluster, outbox);
                let new_records = cluster.store.handle_push(from, records, now);
                self.pusher
                    .queue_relay(new_records, &cluster.members, now.mono);
            }
            Message::PushAck { versions } => store.handle_push_ack(from, &versions),
            Message::TombstonesCollected { positions } => {
                store.handle_tombstones_collected(&positions)
            }

            // Deregistration of tasks before they stop.
            Message::RoutesAppliedRequest { author, seq } => {
                let position = LogId::from_seq(author, seq);
                self.deregistrations.handle_request(
                    from,
                    position,
                    store,
                    &cluster.members,
                    now.mono,
                );
            }
            Message::RoutesApplied { author, seq } => {
                let position = LogId::from_seq(author, seq);
                self.deregistrations.handle_confirmation(from, position);
            }

            // The election, and exchanges with the leader.
            Message::Lease(message) => cluster.handle_lease_message(from, message, now.mono),
            Message::Log(message) => cluster.handle_log_message(from, message, now.mono),
            Message::RequestPermits { .. } | Message::ClockResponse { .. } => {
                if let Some(reply) = self.leader.handle_message(from, message, cluster, now) {
                    self.deliver(from, reply, now);
                }
            }
            Message::GrantPermits {
                number,
                leadership_id,
                tasks,
            } => {
                let grant = PermitGrant {
                    number,
                    leadership_id,
                    tasks,
                };
                self.permits
                    .handle_grant(from, grant, &mut self.local.executor, outbox, now);
            }
            Message::CanaryTraffic(report) => {
                self.leader
                    .notify(Notification::CanaryTraffic { from, report });
            }
            Message::DiskFailing => self.leader.notify(Notification::DiskFailing {
                node: from,
                at: now.mono,
            }),
            Message::ClockRequest => {
                let response = Message::ClockResponse { wall: now.wall };
                cluster.members.send(from, &response, outbox);
            }

            // Keys.
            Message::DataKeyRequest { tasks } => {
                let keys = cluster.data_keys_for(from, &tasks);
                self.send_data_keys(from, keys);
            }
            Message::CertificateKeyRequest { certificates } => {
                let keys = key_holders::data_keys_for(from, &certificates, cluster);
                self.send_data_keys(from, keys);
            }
            Message::DataKeys { keys } => {
                if cluster.is_full_member(from) {
                    self.certificates.add_data_keys(&keys);
                    self.local
                        .add_data_keys(keys, &cluster.store, &cluster.specs);
                }
            }
        }
    }

    /// Responds to a request for data keys, unless there is no key to send.
    fn send_data_keys(&mut self, to: NodeId, keys: Vec<DataKey>) {
        if !keys.is_empty() {
            let response = Message::DataKeys { keys };
            self.cluster.members.send(to, &response, &mut self.outbox);
        }
    }

    /// Handles the response that `from` has the same version vector as this node.
    fn on_hash_match(&mut self, from: NodeId, hash: u64, now: Now) {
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
    /// `is_reverse` is true if the request is itself the response to a request of this node. It
    /// then causes no further request.
    fn on_delta_request(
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

        // A request with a nonce needs all records, but a worker sends only its own. A new leader
        // that has missed this node's demotion would wrongly count the response as a catch-up.
        if is_worker && nonce != 0 {
            return;
        }

        // The requester of a snapshot reverts what it lacks, so a new leader must catch up first.
        // Such a request has a nonce, and also sets `is_reverse`.
        let is_snapshot = nonce != 0 && is_reverse;
        let holds_lease = self.cluster.lease.held_term(now.mono).is_some();
        if is_snapshot && holds_lease && !self.leader.is_ready() {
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
    fn on_delta(&mut self, from: NodeId, mut page: Delta, now: Now) {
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
