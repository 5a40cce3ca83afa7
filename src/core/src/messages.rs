//! Dispatch of the messages from other nodes to the components.

use crate::local::PermitGrant;
use crate::{Core, disk, replication, worker_filter};
use peer_membership::MembersPart;
use peer_model::ids::NodeId;
use peer_model::limits;
use peer_model::record::LogId;
use peer_model::time::Now;
use peer_model::wire::codec;
use peer_model::wire::message::Message;
use peer_store::Delta;

impl Core {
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
            Err(_) if peer_model::wire::message::is_from_later_version(bytes) => {
                self.cluster.members.detector.record_message(from, now.mono);
            }
            Err(error) => self
                .outbox
                .warn(format!("dropped a message from node {from}: {error}")),
        }
    }

    fn dispatch_from_worker(&mut self, from: NodeId, message: Message, now: Now) {
        let verdict =
            worker_filter::admit(from, message, &self.cluster, &self.deregistrations, now);
        let reason = "a worker may write only its own description and the statuses of its own tasks, with a correct clock";
        self.cluster
            .store
            .report_refused(from, verdict.refused_records, reason, now.mono);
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
        if !self.cluster.accept_removal_record(from, bytes) {
            return self.outbox.warn(format!(
                "ignored an invalid removal record from node {from}"
            ));
        }
        if !self.cluster.members.is_removed(self.cluster.me()) {
            // The store accepts the records of a log only in order, so it cannot hold this one.
            self.outbox
                .persist(vec![disk::put(disk::MEMBERSHIP_ENDED, &true)]);
            self.end_membership(now);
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

    fn dispatch(&mut self, from: NodeId, message: Message, now: Now) {
        let (is_worker, is_from_full_node) = (
            self.cluster.is_worker(self.cluster.me()),
            !self.cluster.is_worker(from),
        );
        let Self {
            cluster, outbox, ..
        } = self;
        let (store, detector) = (&mut cluster.store, &mut cluster.members.detector);
        match message {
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
                reply_requested: reply,
            } => {
                detector.handle_members_part(
                    from,
                    MembersPart {
                        bucket_count,
                        buckets,
                        members,
                        reply,
                    },
                    now.mono,
                );
            }
            Message::Leaving => detector.handle_leaving(from, now.mono),
            Message::CompareHash { hash } => store.handle_compare_hash(from, hash, now.mono),
            Message::HashMatch { hash } => {
                if store.handle_hash_match(from, hash) && is_from_full_node {
                    self.resync.mark_in_sync();
                    self.is_synchronized = true;
                    self.housekeeping.orphans.mark_in_sync(cluster, now.mono);
                }
            }
            Message::HashMismatch { buckets } => {
                store.handle_hash_mismatch(from, &buckets, now.mono)
            }
            // A new leader that has missed this node's demotion would take its logs for all records.
            Message::DeltaRequest { nonce: 1.., .. } if is_worker => {}
            Message::DeltaRequest {
                nonce,
                scope,
                versions,
                is_reverse,
            } => {
                store.handle_delta_request(
                    from,
                    nonce,
                    scope.clone(),
                    &versions,
                    is_reverse,
                    now.mono,
                );
                if is_worker && is_from_full_node {
                    self.resync
                        .compare(&scope, &versions, cluster, &mut self.rng, now.mono);
                }
            }
            Message::Delta {
                nonce,
                scope,
                base,
                mut records,
                mut up_to,
                has_more,
            } => {
                replication::drop_forged_records(
                    from,
                    &mut records,
                    Some(&mut up_to),
                    cluster,
                    outbox,
                );
                let page = Delta {
                    nonce,
                    scope,
                    base,
                    records,
                    up_to,
                    has_more,
                };
                if cluster.store.is_snapshot(from, nonce) {
                    return self.resync.handle_page(from, page, cluster, outbox, now);
                }
                if !page.records.is_empty() {
                    self.anti_entropy.record_delta();
                }
                let remote = is_worker.then(|| (page.scope.clone(), page.up_to.clone()));
                if cluster.store.handle_delta(from, page, now) && is_from_full_node {
                    self.is_synchronized = true;
                    self.leader.delta_merged(from, nonce);
                    if let Some((scope, versions)) = remote {
                        self.resync
                            .compare(&scope, &versions, cluster, &mut self.rng, now.mono);
                    }
                }
            }
            Message::NextPageRequest {
                nonce,
                scope,
                received,
            } => store.handle_next_page_request(from, nonce, scope, &received),
            Message::Push { mut records } => {
                replication::drop_forged_records(from, &mut records, None, cluster, outbox);
                let fresh = cluster.store.handle_push(from, records, now);
                self.pusher.queue_relay(fresh, &cluster.members, now.mono);
            }
            Message::PushAck { versions } => store.handle_push_ack(from, &versions),
            Message::TombstonesCollected { positions } => {
                store.handle_tombstones_collected(&positions)
            }
            Message::RoutesAppliedRequest { author, seq } => {
                self.deregistrations.handle_request(
                    from,
                    LogId::from_seq(author, seq),
                    store,
                    &cluster.members,
                    now.mono,
                );
            }
            Message::RoutesApplied { author, seq } => self
                .deregistrations
                .handle_confirmation(from, LogId::from_seq(author, seq)),
            Message::Lease(message) => cluster.lease.handle(from, message, now.mono),
            Message::RequestPermits { .. }
            | Message::CommitRequest { .. }
            | Message::ClockResponse { .. } => {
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
                    .handle_grant(from, grant, &mut self.local.worker, outbox, now);
            }
            Message::Committed(ref version) => {
                self.audit.handle_committed(version);
                self.pending_writes.handle_committed(
                    version,
                    (from == cluster.me()).then(|| outbox.last_persist()),
                );
                self.leader.handle_message(from, message, cluster, now);
            }
            Message::DataKeyRequest { tasks } => {
                let keys = cluster.data_keys_for(from, &tasks);
                if !keys.is_empty() {
                    cluster
                        .members
                        .send(from, &Message::DataKeys { keys }, outbox);
                }
            }
            Message::DataKeys { keys } => {
                if cluster.is_full_member(from) {
                    self.local
                        .add_data_keys(keys, &cluster.store, &cluster.specs);
                }
            }
            Message::CanaryTraffic(traffic) => self.leader.handle_traffic(from, traffic),
            Message::KeyGrantRequest => cluster.handle_key_grant_request(from, now),
            Message::ClockRequest => {
                cluster
                    .members
                    .send(from, &Message::ClockResponse { wall: now.wall }, outbox)
            }
        }
    }
}
