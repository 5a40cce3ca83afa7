//! Message dispatch and record replication between members.
//!
//! New records are pushed to all nodes in a small cluster. In a large cluster they go to the voters
//! and a few random nodes, which relay them. Periodic anti-entropy with a random node repairs any
//! gaps.

use super::*;
use peer_membership::MembersPart;
use peer_model::record::{Log, Record};
use peer_model::wire::message::{Digest, LeaseMessage};
use peer_store::Delta;
use rand::RngExt;
use rand::seq::IteratorRandom;

/// How long records from other nodes are batched before they are relayed.
const PASS_ON_AFTER: Duration = Duration::from_millis(5);
/// The approximate number of nodes in a large cluster that start anti-entropy with a node that has
/// just come up.
const GREETERS: usize = 4;
/// The maximum number of such rounds that one node starts per second.
const GREETINGS_PER_SECOND: usize = 4;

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
        self.membership.heard_from(from, now.mono);
        match message {
            Message::Gossip(packet) => self.membership.handle_gossip(from, &packet, now.mono),
            Message::Members { members, reply } => self.membership.handle_members(from, members, reply, now.mono),
            Message::MembersHash { buckets } => self.membership.handle_members_hash(from, &buckets, now.mono),
            Message::MembersPart { of, buckets, members, reply } => {
                self.membership.handle_members_part(from, MembersPart { of, buckets, members, reply }, now.mono);
            }
            Message::Leaving { for_good } => self.membership.handle_leaving(from, for_good, now.mono),
            Message::Compare { hash } => self.store.handle_compare(from, hash, now.mono),
            Message::Same { hash } => {
                if self.store.handle_same(from, hash) {
                    self.note_same(now);
                }
            }
            Message::Differs { buckets } => self.store.handle_differs(from, &buckets, now.mono),
            Message::Ask { nonce, scope, digest, in_return } => {
                self.store.handle_ask(from, nonce, scope, &digest, in_return, now.mono);
            }
            Message::Delta { nonce, scope, base, mut records, mut upto, more } => {
                self.refuse_in_our_name(from, &mut records, Some(&mut upto));
                let whole = self.store.handle_delta(from, Delta { nonce, scope, base, records, upto, more }, now);
                if whole {
                    self.note_answer(from, nonce);
                }
            }
            Message::AskOn { nonce, scope, read } => self.store.handle_ask_on(from, nonce, scope, &read),
            Message::Push { mut records } => {
                self.refuse_in_our_name(from, &mut records, None);
                let fresh = self.store.handle_push(from, records, now);
                self.pass_on(fresh, now);
            }
            Message::PushAck { held } => self.store.handle_push_ack(from, &held),
            Message::Collected { places } => self.store.handle_collected(&places),
            Message::SeenAsk { author, seq } => self.handle_seen_ask(from, author, seq),
            Message::Seen { author, seq } => self.handle_seen(from, author, seq),
            Message::Lease(message) => self.lease.handle(from, message, now.mono),
            Message::PermitAsk { number, office, wishes } => self.handle_permit_ask(from, number, office, wishes, now),
            Message::Permit { number, office, tasks } => self.handle_permit(from, number, office, &tasks, now),
            Message::OldAsk { .. } | Message::OldDelta { .. } | Message::OldPushAck { .. } => {}
        }
    }

    /// Drops forged records and version claims in this generation's log. Only this process writes
    /// to that log, so an entry beyond its last write must be forged. The logs of earlier
    /// generations cannot be checked, because the disk may have been restored from a snapshot.
    fn refuse_in_our_name(&mut self, from: NodeId, records: &mut Vec<Record>, upto: Option<&mut Digest>) {
        if is_planted(Bug::OneLogForAllLives) {
            return;
        }
        let (log, last) = Log::of(self.me, self.store.own_seq());
        let count = records.len();
        records.retain(|record| record.place().0 != log || record.place().1 <= last);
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
            Message::Compare { .. }
                | Message::Same { .. }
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
    pub(super) fn exchange_with_someone(&mut self, now: Now) {
        // Sorted by id, as the binary search requires.
        let live: Vec<NodeId> = self.reachable().collect();
        let lives = |n: &NodeId| live.binary_search(n).is_ok();
        let owing: Vec<NodeId> = self.voters_owing().chain(self.voters_behind()).filter(lives).collect();
        let chosen = if !owing.is_empty() {
            owing.into_iter().choose(&mut self.rng)
        } else if self.store.is_reading(now.mono) {
            None
        } else {
            live.into_iter().choose(&mut self.rng)
        };
        if let Some(node) = chosen {
            self.store.compare(node);
        }
    }

    /// Pushes new local records to all nodes. In a large cluster, pushes them to the voters and a
    /// few random nodes, which relay them.
    pub(super) fn push_records(&mut self, records: Vec<Record>) {
        let live: Vec<NodeId> = self.reachable().collect();
        let mut targets: BTreeSet<NodeId> = if live.len() <= limits::PUSH_TO_ALL_NODES {
            live.into_iter().collect()
        } else {
            let few = fan_out(live.len());
            live.into_iter().sample(&mut self.rng, few).into_iter().collect()
        };
        targets.extend(self.lease.electorate().voters.iter().filter(|v| **v != self.me));
        self.push_to(&targets, records);
    }

    /// Queues newly received records to be relayed once, in a batch. Does nothing in a small
    /// cluster.
    fn pass_on(&mut self, records: Vec<Arc<Record>>, now: Now) {
        if records.is_empty() || self.membership.live_count() <= limits::PUSH_TO_ALL_NODES {
            return;
        }
        self.passing.at.get_or_insert(now.mono + PASS_ON_AFTER);
        self.passing.records.extend(records.into_iter().map(Arc::unwrap_or_clone));
    }

    pub(super) fn pass_on_what_came(&mut self, now: Now) {
        if self.passing.at.take_if(|at| *at <= now.mono).is_none() {
            return;
        }
        let records = std::mem::take(&mut self.passing.records);
        let live: Vec<NodeId> = self.reachable().collect();
        let few = fan_out(live.len());
        let targets = live.into_iter().sample(&mut self.rng, few).into_iter().collect();
        self.push_to(&targets, records);
    }

    /// Returns true if this node should start anti-entropy with a node that has just come up. In a
    /// large cluster only a few random nodes do so, and each is rate limited.
    pub(super) fn greets(&mut self, now: Now) -> bool {
        let live = self.membership.live_count();
        let chosen = live <= limits::PUSH_TO_ALL_NODES || self.rng.random_range(0..live) < GREETERS;
        if now.mono.since(self.greeted.0) >= Duration::from_secs(1) {
            self.greeted = (now.mono, 0);
        }
        self.greeted.1 += usize::from(chosen);
        chosen && (live <= limits::PUSH_TO_ALL_NODES || self.greeted.1 <= GREETINGS_PER_SECOND)
    }

    fn push_to(&mut self, targets: &BTreeSet<NodeId>, records: Vec<Record>) {
        if targets.is_empty() {
            return;
        }
        let mut rest = records.into_iter();
        while rest.len() > 0 {
            let count = peer_store::fits_one_message(rest.as_slice());
            let bytes = codec::encode(&Message::Push { records: rest.by_ref().take(count).collect() });
            for node in targets {
                self.send_bytes(*node, false, bytes.clone());
            }
        }
    }
}

/// Records that a node of a large cluster will relay.
#[derive(Default)]
pub(super) struct Passing {
    /// When the batch is sent.
    pub at: Option<Mono>,
    records: Vec<Record>,
}

/// Returns ln(n), rounded up. If each node relays a new record to that many others, all but about
/// one node receive it. Anti-entropy covers the rest.
fn fan_out(nodes: usize) -> usize {
    (nodes.max(2) as f64).ln().ceil() as usize
}
