//! Message dispatch and record replication between members.
//!
//! New records are pushed to all nodes in a small cluster. In a large cluster they go to the voters
//! and a few random nodes, which relay them. Periodic anti-entropy with a random node repairs any
//! gaps.

use super::*;
use peer_membership::MembersPart;
use peer_model::record::{LogId, Record};
use peer_model::wire::message::{LeaseMessage, VersionVector};
use peer_store::Delta;
use rand::RngExt;
use rand::seq::IteratorRandom;

/// How long records from other nodes are batched before they are relayed.
const RELAY_DELAY: Duration = Duration::from_millis(5);
/// The approximate number of nodes in a large cluster that start anti-entropy with a node that has
/// just come up.
const EAGER_SYNC_NODES: usize = 4;
/// The maximum number of such rounds that one node starts per second.
const MAX_EAGER_SYNCS_PER_SECOND: usize = 4;

impl Core {
    pub(super) fn handle_message(&mut self, from: NodeId, bytes: &[u8], now: Now) {
        if self.removed.contains(&from) || from == self.me {
            return;
        }
        let message = match codec::decode::<Message>(bytes, limits::MAX_MESSAGE_BYTES) {
            Ok(message) => message,
            Err(error) => {
                self.notice(Notice::Warning(format!("dropped a message from node {from}: {error}")));
                return;
            }
        };
        self.membership.record_message(from, now.mono);
        match message {
            Message::Gossip(packet) => self.membership.handle_gossip(from, &packet, now.mono),
            Message::Members { members, reply_requested: reply } => {
                self.membership.handle_members(from, members, reply, now.mono)
            }
            Message::MemberHashes { buckets } => self.membership.handle_members_hash(from, &buckets, now.mono),
            Message::MemberBuckets { bucket_count: of, buckets, members, reply_requested: reply } => {
                self.membership.handle_members_part(
                    from,
                    MembersPart { bucket_count: of, buckets, members, reply },
                    now.mono,
                );
            }
            Message::Leaving { permanent } => self.membership.handle_leaving(from, permanent, now.mono),
            Message::CompareHash { hash } => self.store.handle_compare_hash(from, hash, now.mono),
            Message::HashMatch { hash } => {
                if self.store.handle_hash_match(from, hash) {
                    self.mark_in_sync(now);
                }
            }
            Message::HashMismatch { buckets } => self.store.handle_hash_mismatch(from, &buckets, now.mono),
            Message::DeltaRequest { nonce, scope, versions: digest, is_reverse: in_return } => {
                self.store.handle_delta_request(from, nonce, scope, &digest, in_return, now.mono);
            }
            Message::Delta { nonce, scope, base, mut records, up_to: mut upto, has_more: more } => {
                self.drop_forged_records(from, &mut records, Some(&mut upto));
                let is_complete = self.store.handle_delta(
                    from,
                    Delta { nonce, scope, base, records, up_to: upto, has_more: more },
                    now,
                );
                if is_complete {
                    self.mark_caught_up(from, nonce);
                }
            }
            Message::NextPageRequest { nonce, scope, received: read } => {
                self.store.handle_next_page_request(from, nonce, scope, &read)
            }
            Message::Push { mut records } => {
                self.drop_forged_records(from, &mut records, None);
                let fresh = self.store.handle_push(from, records, now);
                self.queue_relay(fresh, now);
            }
            Message::PushAck { versions: held } => self.store.handle_push_ack(from, &held),
            Message::TombstonesCollected { positions: places } => self.store.handle_tombstones_collected(&places),
            Message::RoutesAppliedRequest { author, seq } => self.handle_confirmation_request(from, author, seq),
            Message::RoutesApplied { author, seq } => self.handle_route_confirmation(from, author, seq),
            Message::Lease(message) => self.lease.handle(from, message, now.mono),
            Message::RequestPermits { number, leadership_id, requests } => {
                self.handle_permit_request(from, number, leadership_id, requests, now)
            }
            Message::GrantPermits { number, leadership_id, tasks } => {
                self.handle_permit(from, number, leadership_id, &tasks, now)
            }
            Message::LegacyDeltaRequest { .. } | Message::LegacyDelta { .. } | Message::LegacyPushAck { .. } => {}
        }
    }

    /// Drops forged records and version claims in this generation's log. Only this process writes
    /// to that log, so an entry beyond its last write must be forged. The logs of earlier
    /// generations cannot be checked, because the disk may have been restored from a snapshot.
    fn drop_forged_records(&mut self, from: NodeId, records: &mut Vec<Record>, upto: Option<&mut VersionVector>) {
        if is_injected(Bug::ReusesLogAfterRestart) {
            return;
        }
        let (log, last) = LogId::from_seq(self.me, self.store.own_seq());
        let count = records.len();
        records.retain(|record| record.position().0 != log || record.position().1 <= last);
        let claimed = upto.filter(|upto| upto.get(&log).is_some_and(|number| *number > last));
        let is_claimed = claimed.is_some_and(|upto| upto.remove(&log).is_some());
        if records.len() < count || is_claimed {
            let text = format!(
                "rejected data from node {from}: it contains writes in this node's name that this node never made"
            );
            self.notice(Notice::Warning(text));
        }
    }

    /// Sends a message to a member once all earlier writes are durable. Drops it if the member's
    /// address is unknown.
    pub(super) fn send(&mut self, to: NodeId, message: &Message) {
        // These messages are repeated periodically, so losing one is harmless.
        let datagram = matches!(
            message,
            Message::CompareHash { .. }
                | Message::HashMatch { .. }
                | Message::Lease(
                    LeaseMessage::Propose { .. }
                        | LeaseMessage::Accepted { .. }
                        | LeaseMessage::Renew { .. }
                        | LeaseMessage::Renewed { .. }
                )
        );
        self.send_bytes(to, datagram, codec::encode(message));
    }

    fn send_bytes(&mut self, to: NodeId, datagram: bool, bytes: Vec<u8>) {
        if let Some(addr) = self.address(to) {
            self.outbox.push(Effect::Send { to, addr, datagram, bytes });
        }
    }

    pub(super) fn reachable(&self) -> impl Iterator<Item = NodeId> {
        let live = self.membership.members().filter(|m| m.liveness <= Liveness::Suspect);
        live.map(|m| m.node).filter(|n| *n != self.me && !self.removed.contains(n))
    }

    /// Starts anti-entropy with one live node. Prefers a voter whose acknowledgement is awaited.
    /// Otherwise selects a random node, unless a paged transfer is in progress.
    pub(super) fn start_anti_entropy(&mut self, now: Now) {
        // Sorted by id, as the binary search requires.
        let live: Vec<NodeId> = self.reachable().collect();
        let is_live = |n: &NodeId| live.binary_search(n).is_ok();
        let awaited: Vec<NodeId> = self.awaited_voters().chain(self.lagging_voters()).filter(is_live).collect();
        let chosen = if !awaited.is_empty() {
            awaited.into_iter().choose(&mut self.rng)
        } else if self.store.is_receiving_delta(now.mono) {
            None
        } else {
            live.into_iter().choose(&mut self.rng)
        };
        if let Some(node) = chosen {
            self.store.start_anti_entropy(node);
        }
    }

    /// Pushes new local records to all nodes. In a large cluster, pushes them to the voters and a
    /// few random nodes, which relay them.
    pub(super) fn push_records(&mut self, records: Vec<Record>) {
        let live: Vec<NodeId> = self.reachable().collect();
        let mut targets: BTreeSet<NodeId> = if live.len() <= limits::MAX_DIRECT_PUSH_NODES {
            live.into_iter().collect()
        } else {
            let sample_size = fan_out(live.len());
            live.into_iter().sample(&mut self.rng, sample_size).into_iter().collect()
        };
        targets.extend(self.lease.voter_set().voters.iter().filter(|v| **v != self.me));
        self.push_to(&targets, records);
    }

    /// Queues newly received records to be relayed once, in a batch. Does nothing in a small
    /// cluster.
    fn queue_relay(&mut self, records: Vec<Arc<Record>>, now: Now) {
        if records.is_empty() || self.membership.live_count() <= limits::MAX_DIRECT_PUSH_NODES {
            return;
        }
        self.relay_queue.send_at.get_or_insert(now.mono + RELAY_DELAY);
        self.relay_queue.records.extend(records.into_iter().map(Arc::unwrap_or_clone));
    }

    pub(super) fn flush_relay_queue(&mut self, now: Now) {
        if self.relay_queue.send_at.take_if(|at| *at <= now.mono).is_none() {
            return;
        }
        let records = std::mem::take(&mut self.relay_queue.records);
        let live: Vec<NodeId> = self.reachable().collect();
        let sample_size = fan_out(live.len());
        let targets = live.into_iter().sample(&mut self.rng, sample_size).into_iter().collect();
        self.push_to(&targets, records);
    }

    /// Returns true if this node should start anti-entropy with a node that has just come up. In a
    /// large cluster only a few random nodes do so, and each is rate limited.
    pub(super) fn should_sync_eagerly(&mut self, now: Now) -> bool {
        let live = self.membership.live_count();
        let chosen = live <= limits::MAX_DIRECT_PUSH_NODES || self.rng.random_range(0..live) < EAGER_SYNC_NODES;
        if now.mono.since(self.eager_sync_window.0) >= Duration::from_secs(1) {
            self.eager_sync_window = (now.mono, 0);
        }
        self.eager_sync_window.1 += usize::from(chosen);
        chosen && (live <= limits::MAX_DIRECT_PUSH_NODES || self.eager_sync_window.1 <= MAX_EAGER_SYNCS_PER_SECOND)
    }

    fn push_to(&mut self, targets: &BTreeSet<NodeId>, records: Vec<Record>) {
        if targets.is_empty() {
            return;
        }
        let mut remaining = records.into_iter();
        while remaining.len() > 0 {
            let count = peer_store::records_per_message(remaining.as_slice());
            let bytes = codec::encode(&Message::Push { records: remaining.by_ref().take(count).collect() });
            for node in targets {
                self.send_bytes(*node, false, bytes.clone());
            }
        }
    }
}

/// Records that a node of a large cluster will relay.
#[derive(Default)]
pub(super) struct RelayQueue {
    /// When the batch is sent.
    pub send_at: Option<MonoTime>,
    records: Vec<Record>,
}

/// Returns ln(n), rounded up. If each node relays a new record to that many others, all but about
/// one node receive it. Anti-entropy covers the rest.
fn fan_out(nodes: usize) -> usize {
    (nodes.max(2) as f64).ln().ceil() as usize
}
