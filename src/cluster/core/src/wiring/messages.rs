//! Dispatch of the messages from other nodes to the components.
//!
//! Records travel in two ways. Their author pushes them at once. Anti-entropy repairs lost pushes,
//! and [`deltas`] handles its responses.
//!
//! # Invariants
//!
//! - Messages from a removed node are dropped unread.
//! - A component sees a message from a worker only after `crate::wiring::worker_filter` has admitted it.

mod deltas;

use crate::Core;
use crate::features::https::key_holders;
use crate::machinery::controller::Notification;
use crate::wiring::local::PermitGrant;
use crate::wiring::replication;
use crate::wiring::worker_filter;
use peer_membership::MembersPart;
use peer_model::ids::NodeId;
use peer_model::limits;
use peer_model::record::LogId;
use peer_model::time::Now;
use peer_model::trust::sealed::DataKey;
use peer_model::wire::codec;
use peer_model::wire::message::{Message, is_from_later_version};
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

    /// Makes this node leave the cluster if `bytes` is the record of its removal.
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
        // A node whose disk is more than a day old drops most replication messages until it has
        // fetched the leader's records.
        let flow = self.disk_age.screen(from, &message, cluster, outbox);
        if flow.is_break() {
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
                // One message compares two things: the command log, and the records outside of it.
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
                // A push has no version vector to check, so that argument is `None`.
                replication::drop_forged_records(from, &mut records, None, cluster, outbox);
                // Only the records that were new to this node are offered for relaying.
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
            Message::StandbyReports(standbys) => cluster
                .standby_reports
                .record(from, standbys, outbox, now.mono),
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
            Message::RouteKeyRequest { objects } => {
                let keys = crate::features::https::files::data_keys_for(from, &objects, cluster);
                self.send_data_keys(from, keys);
            }
            Message::DataKeys { keys } => {
                if cluster.is_full_member(from) {
                    self.certificates.add_data_keys(&keys);
                    self.route_files.add_data_keys(&keys);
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
}
