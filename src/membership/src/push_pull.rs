//! Push-pull synchronization of member tables between two nodes. Push-pull delivers the updates
//! that gossip missed.
//!
//! Sending whole tables would cost each node traffic proportional to the cluster size. A node
//! therefore sends one short hash per bucket of its table, and only the buckets that differ are
//! exchanged. Nodes send whole tables only on first contact.

use super::identity::{self, Member as FocaMember};
use super::table::MemberInfo;
use super::{Membership, SyncScope};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MEMBERS;
use peer_model::node::Liveness;
use peer_model::time::MonoTime;
use peer_model::wire::message::{MemberEntry, MemberState, Message};
use rand::seq::IteratorRandom;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The approximate number of members per bucket.
const MEMBERS_PER_BUCKET: usize = 16;
/// The maximum number of down entries from one message that are verified.
const MAX_DOWN_ENTRIES_VERIFIED: usize = 8;
/// The maximum number of queries per push-pull about missing members: those that are away and
/// presumed alive.
const MAX_MISSING_QUERIES: usize = 8;
/// The maximum number of bucket hashes, chosen to fit in one datagram.
const MAX_BUCKETS: usize = 128;

fn mix(state: u64, value: u64) -> u64 {
    let product = u128::from(state ^ value) * 0x9e37_79b9_7f4a_7c15_u128;
    (product as u64) ^ (product >> 64) as u64 ^ 0x2545_f491_4f6c_dd1d
}

pub(super) fn mix_wide(state: u64, value: u128) -> u64 {
    mix(mix(state, value as u64), (value >> 64) as u64)
}

fn bucket_of(node: NodeId, buckets: usize) -> usize {
    (mix_wide(0, node.as_u128()) % buckets.max(1) as u64) as usize
}

fn fingerprint(entry: &MemberEntry) -> u64 {
    let ip = match entry.addr.ip() {
        IpAddr::V4(ip) => u128::from(u32::from(ip)),
        IpAddr::V6(ip) => u128::from(ip),
    };
    // Down is final for a generation, and nodes may record different incarnations for it.
    let (state, incarnation) = match entry.state {
        MemberState::Alive => (1, entry.incarnation),
        MemberState::Suspect => (2, entry.incarnation),
        MemberState::Down => (3, 0),
    };
    let state = mix_wide(mix_wide(state, entry.node.as_u128()), ip);
    mix(
        mix(state, entry.generation),
        u64::from(entry.addr.port()) << 16 | u64::from(incarnation),
    )
}

/// Returns one hash per bucket. The order of the entries does not matter.
fn bucket_hashes(entries: &[MemberEntry], buckets: usize) -> Vec<u32> {
    let mut sums = vec![0u64; buckets];
    for entry in entries {
        if let Some(sum) = sums.get_mut(bucket_of(entry.node, buckets)) {
            *sum = sum.wrapping_add(fingerprint(entry));
        }
    }
    sums.into_iter()
        .map(|sum| (sum ^ sum >> 32) as u32)
        .collect()
}

/// The maximum number of updates from one message that are also gossiped.
///
/// Larger batches, as after a join or a healed partition, spread by push-pull only. Gossip would be
/// expensive, because every node retransmits each update several times.
const MAX_GOSSIPED_UPDATES: usize = 32;

impl Membership {
    /// Starts a push-pull by sending the bucket hashes of the local table.
    pub(super) fn send_table_hashes(&mut self, to: NodeId) {
        let entries = self.shared_entries();
        let buckets = bucket_hashes(
            &entries,
            entries
                .len()
                .div_ceil(MEMBERS_PER_BUCKET)
                .clamp(1, MAX_BUCKETS),
        );
        self.send_message(to, Message::MemberHashes { buckets }, true);
    }

    /// Handles another node's bucket hashes. Sends the local entries of the buckets that differ,
    /// and requests that node's entries in return.
    pub fn handle_members_hash(&mut self, from: NodeId, buckets: &[u32], now: MonoTime) {
        if !self.begin_input(now) || !self.is_valid_peer(from) {
            return;
        }
        if buckets.is_empty() || buckets.len() > MAX_BUCKETS {
            return self.reject();
        }
        self.on_direct_message(from);
        self.notify_if_marked_down(from);
        let entries = self.shared_entries();
        let local_hashes = bucket_hashes(&entries, buckets.len());
        let differing = (0u8..)
            .zip(buckets.iter().zip(&local_hashes))
            .filter(|(_, (a, b))| a != b)
            .map(|(n, _)| n);
        let differing: BTreeSet<u8> = differing.collect();
        if !differing.is_empty() {
            self.send_buckets(from, buckets.len(), differing, entries, true);
        }
    }

    /// Merges another node's entries for some buckets, and responds with the local entries if
    /// requested.
    pub fn handle_members_part(&mut self, from: NodeId, part: MembersPart, now: MonoTime) {
        let MembersPart {
            bucket_count,
            buckets,
            members,
            reply,
        } = part;
        if !self.begin_input(now) || !self.is_valid_peer(from) {
            return;
        }
        if members.len() > MAX_MEMBERS || usize::from(bucket_count) > MAX_BUCKETS {
            return self.reject();
        }
        self.on_direct_message(from);
        self.merge_members(from, &members);
        if reply {
            let entries = self.shared_entries();
            self.send_buckets(from, usize::from(bucket_count), buckets, entries, false);
        }
        self.notify_if_marked_down(from);
    }

    fn send_buckets(
        &mut self,
        to: NodeId,
        bucket_count: usize,
        selected: BTreeSet<u8>,
        mut entries: Vec<MemberEntry>,
        reply: bool,
    ) {
        entries.retain(|entry| selected.contains(&(bucket_of(entry.node, bucket_count) as u8)));
        let message = Message::MemberBuckets {
            bucket_count: bucket_count as u8,
            buckets: selected,
            members: entries,
            reply_requested: reply,
        };
        self.send_message(to, message, false);
    }

    /// Handles a list of member entries: a whole table, a direct check, or a request or response
    /// about a third member.
    pub fn handle_members(
        &mut self,
        from: NodeId,
        members: Vec<MemberEntry>,
        reply: bool,
        now: MonoTime,
    ) {
        if !self.begin_input(now) || !self.is_valid_peer(from) {
            return;
        }
        if members.len() > MAX_MEMBERS {
            return self.reject();
        }
        self.on_direct_message(from);
        if let ([entry], true) = (members.as_slice(), reply)
            && entry.state == MemberState::Down
            && entry.node != from
        {
            return self.answer_missing_query(entry.node, from);
        }
        self.merge_members(from, &members);
        match (members.as_slice(), reply) {
            ([local_entry, sender_entry], true)
                if local_entry.node == self.me.node && sender_entry.node == from =>
            {
                self.send_entries(from, vec![self.own_entry()], false);
            }
            ([entry], true) if entry.node != from && self.is_valid_peer(entry.node) => {
                self.handle_confirm_request(from, entry.node)
            }
            ([entry], false) if entry.node != from && entry.state != MemberState::Alive => {
                self.record_confirmation(entry.node, from)
            }
            (_, true) => self.send_entries(from, self.shared_entries(), false),
            (_, false) => self.notify_if_marked_down(from),
        }
    }

    /// Queries `to` about members that were alive before this node restarted and have not been seen
    /// since.
    ///
    /// `to` may have detected that those members failed. A normal push-pull may not reveal the
    /// failures, because a node that was left alone rejoins and drops its down entries.
    pub(super) fn query_missing_members(&mut self, to: NodeId) {
        let is_missing = |(_, info): &(NodeId, &MemberInfo)| {
            info.presumed_alive && info.liveness == Liveness::Away
        };
        let as_down_entry =
            |(node, info): (NodeId, &MemberInfo)| info.as_entry(node, MemberState::Down);
        let missing: Vec<MemberEntry> = self
            .table
            .iter()
            .filter(is_missing)
            .map(as_down_entry)
            .take(MAX_MISSING_QUERIES)
            .collect();
        for entry in missing {
            self.send_entries(to, vec![entry], true);
        }
    }

    /// Responds to a query about the missing member `node`, if `node` is down and has been seen
    /// since this agent started. A node that has just restarted has no better information than the
    /// requester.
    fn answer_missing_query(&mut self, node: NodeId, to: NodeId) {
        let was_seen_failing =
            |info: &&MemberInfo| info.liveness == Liveness::Down && info.last_seen.is_some();
        if let Some(info) = self.table.get(node).filter(was_seen_failing) {
            let entry = info.as_entry(node, MemberState::Down);
            self.send_entries(to, vec![entry], false);
        }
    }

    /// Notifies `node` if the local table lists `node` as down or away. Only `node` can correct
    /// that state, by rejoining.
    pub(super) fn notify_if_marked_down(&mut self, node: NodeId) {
        if self
            .table
            .liveness(node)
            .is_some_and(|liveness| liveness >= Liveness::Away)
        {
            self.send_member_its_entry(node, false);
        }
    }

    fn merge_members(&mut self, from: NodeId, members: &[MemberEntry]) {
        let own_entry = members.iter().find(|entry| entry.node == from);
        if let Some(entry) = own_entry.filter(|entry| entry.state == MemberState::Alive) {
            self.withdraw_verdict(identity::from_entry(entry).id(), entry.incarnation);
        }
        let members = if self.is_worker(from) {
            self.take_hints(members.iter().cloned());
            own_entry.map(std::slice::from_ref).unwrap_or_default()
        } else {
            members
        };
        let mut updates = self.handle_own_entries(members, from);
        let mut reported_down = Vec::new();
        for entry in members {
            let stale = self
                .table
                .get(entry.node)
                .is_some_and(|info| info.generation > entry.generation);
            if stale || !self.is_valid_peer(entry.node) || self.table.foca_has_entry(entry) {
                continue;
            }
            if entry.state == MemberState::Down && self.is_live_locally(entry) {
                if !self.is_down_entry_redundant(entry.node) {
                    reported_down.push(entry.node);
                }
                continue;
            }
            let member = identity::from_entry(entry);
            if entry.generation > identity::MAX_GENERATION || !self.admit(&member) {
                self.reject();
            } else {
                updates.push(member);
            }
        }
        if !updates.is_empty() {
            let affected = updates.iter().map(|member| member.id().node).collect();
            let broadcast = updates.len() <= MAX_GOSSIPED_UPDATES;
            let effects = self.swim.apply(updates, broadcast);
            self.apply_effects(effects, SyncScope::Members(affected), None);
        }
        // Many down entries suggest that the sender or this node was partitioned. Verifying all the
        // entries at once would overload the cluster. Later push-pulls cover the rest.
        for node in reported_down
            .into_iter()
            .sample(&mut self.rng, MAX_DOWN_ENTRIES_VERIFIED)
        {
            self.verify_down_entry(node);
        }
    }

    /// Handles the entries about this node. Rejoins if an entry marks this node as down or has a
    /// newer generation. Otherwise returns any suspicion, for foca to refute.
    fn handle_own_entries(&mut self, members: &[MemberEntry], from: NodeId) -> Vec<FocaMember> {
        let mut suspected = None;
        let mut highest = self.me.generation;
        let mut must_rejoin = false;
        for entry in members.iter().filter(|entry| {
            entry.node == self.me.node && entry.generation <= identity::MAX_GENERATION
        }) {
            if entry.generation > highest {
                (highest, must_rejoin) = (entry.generation, true);
            } else if entry.generation == self.me.generation && entry.state == MemberState::Down {
                must_rejoin = true;
            } else if entry.generation == self.me.generation && entry.state == MemberState::Suspect
            {
                suspected = Some(FocaMember::new(
                    self.me.clone(),
                    entry.incarnation,
                    foca::State::Suspect,
                ));
            }
        }
        if must_rejoin {
            self.rejoin(highest.saturating_add(1), Some(from));
            return Vec::new();
        }
        if suspected
            .as_ref()
            .is_some_and(|s| s.incarnation() >= self.swim.incarnation())
        {
            self.on_self_suspected();
        }
        suspected.into_iter().collect()
    }

    /// Returns true if the generation in `entry` is alive in the local table, or has been suspect
    /// for too short a time to have timed out.
    fn is_live_locally(&self, entry: &MemberEntry) -> bool {
        self.table.get(entry.node).is_some_and(|info| {
            let is_live = match info.liveness {
                Liveness::Alive => true,
                Liveness::Suspect => {
                    self.now.since(info.since) < self.unresolved_suspicion_timeout()
                }
                Liveness::Away | Liveness::Down => false,
            };
            is_live && info.generation == entry.generation
        })
    }
}

/// The fields of a [`Message::MemberBuckets`]: a node's entries for some buckets of its table.
#[derive(Debug)]
pub struct MembersPart {
    /// The total number of buckets that the table is divided into.
    pub bucket_count: u8,
    /// The indices of the included buckets.
    pub buckets: BTreeSet<u8>,
    /// The sender's entries in those buckets.
    pub members: Vec<MemberEntry>,
    /// If true, the receiver responds with its own entries in those buckets.
    pub reply: bool,
}

#[cfg(test)]
mod tests {
    use super::super::harness::member_entries;
    use super::*;

    #[test]
    fn bucket_hashes_ignore_entry_order() {
        let table = member_entries(1_000);
        let mut other = table.clone();
        other.reverse();
        assert_eq!(bucket_hashes(&table, 63), bucket_hashes(&other, 63));
        other[3].incarnation = 1;
        let (a, b) = (bucket_hashes(&table, 63), bucket_hashes(&other, 63));
        assert_eq!(a.iter().zip(&b).filter(|(a, b)| a != b).count(), 1);
        assert!(
            table
                .iter()
                .all(|entry| bucket_of(entry.node, MAX_BUCKETS) < 256)
        );
    }
}
