//! Push-pull synchronization of member tables between two nodes. Push-pull delivers the updates
//! that gossip missed.
//!
//! Sending whole tables would cost each node traffic proportional to the cluster size. A node
//! therefore divides its members into *buckets* by a hash of their ids. It sends one short hash per
//! bucket, and only the buckets that differ are exchanged. Nodes send whole tables only on first
//! contact.
//!
//! This file exchanges the buckets. `entry_lists` handles the messages that carry plain lists of
//! entries, and `merge` applies received entries to the table.

mod entry_lists;
mod merge;

use super::{Delivery, Membership, Reply};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MEMBERS;
use peer_model::time::MonoTime;
use peer_model::wire::message::{MemberEntry, MemberState, Message};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The approximate number of members per bucket.
const MEMBERS_PER_BUCKET: usize = 16;
/// The maximum number of bucket hashes, chosen to fit in one datagram.
const MAX_BUCKETS: usize = 128;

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

    // Down is final until the member restarts or rejoins. Nodes may record different incarnations
    // (SWIM's refutation counter) for it, so the hash omits the incarnation.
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
