//! Push-pull synchronization of member tables between two nodes. Push-pull delivers the updates
//! that gossip missed.
//!
//! Sending whole tables would cost each node traffic proportional to the cluster size. A node
//! therefore sends one short hash per bucket of its table, and only the buckets that differ are
//! exchanged. Nodes send whole tables only on first contact.
//!
//! A *bucket* is a group of members whose ids share a hash. foca is the library that implements
//! SWIM.
//!
//! The [crate's documentation](crate#terms) defines *entry*, *gossip*, *away*, *presumed alive*,
//! *generation*, *incarnation*, *rejoin* and *worker*.

use super::identity::{self, Member as FocaMember};
use super::{Delivery, Membership, Reply, SyncScope};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MEMBERS;
use peer_model::nodes::Liveness;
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
/// The maximum number of updates from one message that are also gossiped.
///
/// Larger batches, as after a join or a healed partition, spread by push-pull only. Gossip would be
/// expensive, because every node retransmits each update several times.
const MAX_GOSSIPED_UPDATES: usize = 32;

/// Adds `value` to the hash `state`. Nodes compare the results, so all must use the same function.
fn mix(state: u64, value: u64) -> u64 {
    let product = u128::from(state ^ value) * 0x9e37_79b9_7f4a_7c15_u128;
    (product as u64) ^ (product >> 64) as u64 ^ 0x2545_f491_4f6c_dd1d
}

/// Like [`mix`], for a 128-bit value.
pub(super) fn mix_wide(state: u64, value: u128) -> u64 {
    mix(mix(state, value as u64), (value >> 64) as u64)
}

fn bucket_of(node: NodeId, buckets: usize) -> usize {
    (mix_wide(0, node.as_u128()) % buckets.max(1) as u64) as usize
}

/// Returns the hash of one entry.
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
    let port_and_incarnation = u64::from(entry.addr.port()) << 16 | u64::from(incarnation);

    let mut hash = mix_wide(state, entry.node.as_u128());
    hash = mix_wide(hash, ip);
    hash = mix(hash, entry.generation);
    mix(hash, port_and_incarnation)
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

impl Membership {
    /// Starts a push-pull by sending the bucket hashes of the local table.
    pub(super) fn send_table_hashes(&mut self, to: NodeId) {
        let entries = self.shared_entries();
        let bucket_count = entries
            .len()
            .div_ceil(MEMBERS_PER_BUCKET)
            .clamp(1, MAX_BUCKETS);

        let buckets = bucket_hashes(&entries, bucket_count);
        self.send_message(to, Message::MemberHashes { buckets }, Delivery::Datagram);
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
        let mut differing = BTreeSet::new();
        for (index, (remote, local)) in buckets.iter().zip(&local_hashes).enumerate() {
            if remote != local {
                differing.insert(index as u8);
            }
        }

        if !differing.is_empty() {
            self.send_buckets(from, buckets.len(), differing, entries, Reply::Requested);
        }
    }

    /// Merges another node's entries for some buckets, and responds with the local entries if
    /// requested.
    pub fn handle_members_part(&mut self, from: NodeId, part: MembersPart, now: MonoTime) {
        if !self.begin_input(now) || !self.is_valid_peer(from) {
            return;
        }
        let bucket_count = usize::from(part.bucket_count);
        if part.members.len() > MAX_MEMBERS || bucket_count > MAX_BUCKETS {
            return self.reject();
        }

        self.on_direct_message(from);
        self.merge_members(from, &part.members);

        if part.reply {
            let entries = self.shared_entries();
            self.send_buckets(
                from,
                bucket_count,
                part.buckets,
                entries,
                Reply::NotRequested,
            );
        }

        self.notify_if_marked_down(from);
    }

    /// Sends those of `entries` that are in the `selected` buckets.
    fn send_buckets(
        &mut self,
        to: NodeId,
        bucket_count: usize,
        selected: BTreeSet<u8>,
        mut entries: Vec<MemberEntry>,
        reply: Reply,
    ) {
        entries.retain(|entry| selected.contains(&(bucket_of(entry.node, bucket_count) as u8)));

        let message = Message::MemberBuckets {
            bucket_count: bucket_count as u8,
            buckets: selected,
            members: entries,
            reply_requested: reply == Reply::Requested,
        };
        self.send_message(to, message, Delivery::Stream);
    }

    /// Handles a list of member entries: a whole table, a direct check, or a request or response
    /// about a third member. `reply` is true if the sender requests a response.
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

        // A request with a single down entry of a third member comes from `query_missing_members`.
        // It is not a report that the member is down, so it is not merged.
        if reply
            && let [entry] = members.as_slice()
            && entry.state == MemberState::Down
            && entry.node != from
        {
            return self.answer_missing_query(entry.node, from);
        }

        self.merge_members(from, &members);

        if reply {
            self.handle_members_request(from, &members);
        } else {
            self.handle_members_notification(from, &members);
        }
    }

    /// Responds to a list of entries. The shape of the list identifies the kind of request.
    fn handle_members_request(&mut self, from: NodeId, members: &[MemberEntry]) {
        match members {
            // A direct check, or the notification of a suspicion.
            [recipient, sender] if recipient.node == self.me.node && sender.node == from => {
                self.send_entries(from, vec![self.own_entry()], Reply::NotRequested);
            }
            // A request to confirm the suspicion of a third member.
            [suspect] if suspect.node != from && self.is_valid_peer(suspect.node) => {
                self.handle_confirm_request(from, suspect.node);
            }
            // The sender's whole table.
            _ => self.send_entries(from, self.shared_entries(), Reply::NotRequested),
        }
    }

    /// Handles a list of entries that requests no response.
    fn handle_members_notification(&mut self, from: NodeId, members: &[MemberEntry]) {
        match members {
            // The sender could not reach a third member either.
            [suspect] if suspect.node != from && suspect.state != MemberState::Alive => {
                self.record_confirmation(suspect.node, from);
            }
            _ => self.notify_if_marked_down(from),
        }
    }

    /// Queries `to` about members that were alive before this node restarted and have not been seen
    /// since.
    ///
    /// `to` may have detected that those members failed. A normal push-pull may not reveal the
    /// failures, because a node that was left alone rejoins and drops its down entries.
    pub(super) fn query_missing_members(&mut self, to: NodeId) {
        let missing: Vec<MemberEntry> = self
            .table
            .iter()
            .filter(|(_, info)| info.presumed_alive && info.liveness == Liveness::Away)
            .map(|(node, info)| info.as_entry(node, MemberState::Down))
            .take(MAX_MISSING_QUERIES)
            .collect();

        for entry in missing {
            self.send_entries(to, vec![entry], Reply::Requested);
        }
    }

    /// Responds to a query about the missing member `node`, if `node` is down and has been seen
    /// since this agent started. A node that has just restarted has no better information than the
    /// requester.
    fn answer_missing_query(&mut self, node: NodeId, to: NodeId) {
        let Some(info) = self.table.get(node) else {
            return;
        };

        let was_seen_failing = info.liveness == Liveness::Down && info.last_seen.is_some();
        if was_seen_failing {
            let entry = info.as_entry(node, MemberState::Down);
            self.send_entries(to, vec![entry], Reply::NotRequested);
        }
    }

    /// Notifies `node` if the local table lists `node` as down or away. Only `node` can correct
    /// that state, by rejoining.
    pub(super) fn notify_if_marked_down(&mut self, node: NodeId) {
        if let Some(Liveness::Away | Liveness::Down) = self.table.liveness(node) {
            self.send_member_its_entry(node, Reply::NotRequested);
        }
    }

    /// Merges entries that `from` has sent into the local table.
    fn merge_members(&mut self, from: NodeId, members: &[MemberEntry]) {
        let sender_entry = members.iter().find(|entry| entry.node == from);
        if let Some(entry) = sender_entry
            && entry.state == MemberState::Alive
        {
            self.withdraw_verdict(identity::from_entry(entry).id(), entry.incarnation);
        }

        // A worker is the authority only on its own entry.
        if self.is_worker(from) {
            self.take_hints(members.iter().cloned());
            self.follow_seed_hints(from, members);
            self.merge_trusted_entries(from, sender_entry.cloned().as_slice());
        } else {
            self.merge_trusted_entries(from, members);
        }
    }

    /// Applies the entries that are new to this node. An entry that lists a live member as down is
    /// verified instead.
    fn merge_trusted_entries(&mut self, from: NodeId, entries: &[MemberEntry]) {
        let mut updates = Vec::new();
        if let Some(suspicion) = self.handle_own_entries(entries, from) {
            updates.push(suspicion);
        }

        let mut reported_down = Vec::new();
        for entry in entries {
            if !self.is_new_about_peer(entry) {
                continue;
            }

            if entry.state == MemberState::Down && self.is_live_locally(entry) {
                if !self.is_down_entry_redundant(entry.node) {
                    reported_down.push(entry.node);
                }
                continue;
            }

            if entry.generation > identity::MAX_GENERATION {
                self.reject();
                continue;
            }

            let member = identity::from_entry(entry);
            let is_in_table = self.admit(&member);
            if is_in_table {
                updates.push(member);
            } else {
                self.reject();
            }
        }

        self.apply_merged_updates(updates);

        // Many down entries suggest that the sender or this node was partitioned. Verifying all the
        // entries at once would overload the cluster. Later push-pulls cover the rest.
        let to_verify = reported_down
            .into_iter()
            .sample(&mut self.rng, MAX_DOWN_ENTRIES_VERIFIED);
        for node in to_verify {
            self.verify_down_entry(node);
        }
    }

    /// Returns true if `entry` describes another member, and is neither outdated nor known already.
    fn is_new_about_peer(&self, entry: &MemberEntry) -> bool {
        self.is_valid_peer(entry.node)
            && !self
                .table
                .has_newer_generation(entry.node, entry.generation)
            && !self.table.foca_has_entry(entry)
    }

    fn apply_merged_updates(&mut self, updates: Vec<FocaMember>) {
        if updates.is_empty() {
            return;
        }

        let affected = updates.iter().map(|member| member.id().node).collect();
        let effects = if updates.len() <= MAX_GOSSIPED_UPDATES {
            self.swim.apply_and_gossip(updates)
        } else {
            self.swim.apply_without_gossip(updates)
        };
        self.apply_effects(effects, SyncScope::Members(affected), None);
    }

    /// Handles the entries about this node. Rejoins if an entry marks this node as down or has a
    /// newer generation. Otherwise returns any suspicion, for foca to refute.
    fn handle_own_entries(&mut self, entries: &[MemberEntry], from: NodeId) -> Option<FocaMember> {
        let mut highest_generation = self.me.generation;
        let mut is_marked_down = false;
        let mut suspected_incarnation = None;
        for entry in entries {
            if entry.node != self.me.node || entry.generation > identity::MAX_GENERATION {
                continue;
            }

            highest_generation = highest_generation.max(entry.generation);
            if entry.generation == self.me.generation {
                match entry.state {
                    MemberState::Alive => {}
                    MemberState::Suspect => suspected_incarnation = Some(entry.incarnation),
                    MemberState::Down => is_marked_down = true,
                }
            }
        }

        if is_marked_down || highest_generation > self.me.generation {
            self.rejoin(highest_generation.saturating_add(1), Some(from));
            return None;
        }

        let incarnation = suspected_incarnation?;
        let suspicion = FocaMember::new(self.me.clone(), incarnation, foca::State::Suspect);
        if self.requires_refutation(&suspicion) {
            self.local_health.record_being_suspected();
        }
        Some(suspicion)
    }

    /// Returns true if the generation in `entry` is alive in the local table, or has been suspect
    /// for too short a time to have timed out.
    fn is_live_locally(&self, entry: &MemberEntry) -> bool {
        let Some(info) = self.table.get(entry.node) else {
            return false;
        };
        if info.generation != entry.generation {
            return false;
        }

        match info.liveness {
            Liveness::Alive => true,
            Liveness::Suspect => self.now.since(info.since) < self.unresolved_suspicion_timeout(),
            Liveness::Away | Liveness::Down => false,
        }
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
        let a = bucket_hashes(&table, 63);
        let b = bucket_hashes(&other, 63);
        assert_eq!(a.iter().zip(&b).filter(|(a, b)| a != b).count(), 1);
        assert!(
            table
                .iter()
                .all(|entry| bucket_of(entry.node, MAX_BUCKETS) < 256)
        );
    }
}
