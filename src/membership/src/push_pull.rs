//! Push-pull synchronization of member tables between two nodes. It repairs what gossip missed.
//!
//! Sending whole tables would cost each node traffic proportional to the cluster size. A node
//! therefore sends one short hash per bucket of its table, and only the buckets that differ are
//! exchanged. Nodes send whole tables only on first contact.

use super::identity::{self, Member as FocaMember};
use super::table::Known;
use super::{Membership, Scope};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MEMBERS;
use peer_model::node::Liveness;
use peer_model::time::Mono;
use peer_model::wire::message::{MemberEntry, MemberState, Message};
use rand::seq::IteratorRandom;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The approximate number of members per bucket.
const PER_BUCKET: usize = 16;
/// The maximum number of down entries from one message that are verified.
const ACCUSED_AT_ONCE: usize = 8;
/// The maximum number of missing members that are queried per push-pull.
const ASKED_AFTER: usize = 8;
/// The maximum number of bucket hashes, chosen to fit in one datagram.
const MAX_BUCKETS: usize = 128;

fn mix(state: u64, word: u64) -> u64 {
    let product = u128::from(state ^ word) * 0x9e37_79b9_7f4a_7c15_u128;
    (product as u64) ^ (product >> 64) as u64 ^ 0x2545_f491_4f6c_dd1d
}

fn mix_wide(state: u64, word: u128) -> u64 {
    mix(mix(state, word as u64), (word >> 64) as u64)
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
    mix(mix(state, entry.bump), u64::from(entry.addr.port()) << 16 | u64::from(incarnation))
}

/// Returns one hash per bucket. The order of the entries does not matter.
fn hashes(entries: &[MemberEntry], buckets: usize) -> Vec<u32> {
    let mut sums = vec![0u64; buckets];
    for entry in entries {
        if let Some(sum) = sums.get_mut(bucket_of(entry.node, buckets)) {
            *sum = sum.wrapping_add(fingerprint(entry));
        }
    }
    sums.into_iter().map(|sum| (sum ^ sum >> 32) as u32).collect()
}

/// The maximum number of updates from one message that are also gossiped.
///
/// Larger batches, as after a join or a healed partition, spread by push-pull only. Gossip would be
/// expensive, because every node retransmits each update several times.
const RUMOURS_AT_ONCE: usize = 32;

impl Membership {
    /// Starts a push-pull by sending the bucket hashes of the local table.
    pub(super) fn offer_table(&mut self, to: NodeId) {
        let entries = self.spoken();
        let buckets = hashes(&entries, entries.len().div_ceil(PER_BUCKET).clamp(1, MAX_BUCKETS));
        self.tell_message(to, Message::MembersHash { buckets }, true);
    }

    /// Handles another node's bucket hashes. Sends the local entries of the buckets that differ,
    /// and requests that node's entries in return.
    pub fn handle_members_hash(&mut self, from: NodeId, buckets: &[u32], now: Mono) {
        if !self.enter(now) || !self.concerns_another(from) {
            return;
        }
        if buckets.is_empty() || buckets.len() > MAX_BUCKETS {
            return self.reject();
        }
        self.heard(from);
        self.tell_if_dead(from);
        let entries = self.spoken();
        let ours = hashes(&entries, buckets.len());
        let differs = (0u8..).zip(buckets.iter().zip(&ours)).filter(|(_, (a, b))| a != b).map(|(n, _)| n);
        let differs: BTreeSet<u8> = differs.collect();
        if !differs.is_empty() {
            self.show_buckets(from, buckets.len(), differs, entries, true);
        }
    }

    /// Merges another node's entries for some buckets, and responds with the local ones if
    /// requested.
    pub fn handle_members_part(&mut self, from: NodeId, part: MembersPart, now: Mono) {
        let MembersPart { of, buckets, members, reply } = part;
        if !self.enter(now) || !self.concerns_another(from) {
            return;
        }
        if members.len() > MAX_MEMBERS || usize::from(of) > MAX_BUCKETS {
            return self.reject();
        }
        self.heard(from);
        self.merge_members(from, &members);
        if reply {
            let entries = self.spoken();
            self.show_buckets(from, usize::from(of), buckets, entries, false);
        }
        self.tell_if_dead(from);
    }

    fn show_buckets(&mut self, to: NodeId, of: usize, which: BTreeSet<u8>, mut entries: Vec<MemberEntry>, reply: bool) {
        entries.retain(|entry| which.contains(&(bucket_of(entry.node, of) as u8)));
        let message = Message::MembersPart { of: of as u8, buckets: which, members: entries, reply };
        self.tell_message(to, message, false);
    }

    /// Handles a list of member entries: a whole table, a direct check, or a request or response
    /// about a third member.
    pub fn handle_members(&mut self, from: NodeId, members: Vec<MemberEntry>, reply: bool, now: Mono) {
        if !self.enter(now) || !self.concerns_another(from) {
            return;
        }
        if members.len() > MAX_MEMBERS {
            return self.reject();
        }
        self.heard(from);
        if let ([one], true) = (members.as_slice(), reply)
            && one.state == MemberState::Down
            && one.node != from
        {
            return self.tell_of_its_death(one.node, from);
        }
        self.merge_members(from, &members);
        match (members.as_slice(), reply) {
            ([us, asker], true) if us.node == self.me.node && asker.node == from => {
                self.tell(from, vec![self.own_entry()], false);
            }
            ([one], true) if one.node != from && self.concerns_another(one.node) => self.bear_witness(from, one.node),
            ([one], false) if one.node != from && one.state != MemberState::Alive => self.confirm(one.node, from),
            (_, true) => self.tell(from, self.spoken(), false),
            (_, false) => self.tell_if_dead(from),
        }
    }

    /// Queries `to` about members that were alive before this node restarted and have not been seen
    /// since.
    ///
    /// That node may have seen them fail. A normal push-pull may not show this, because a node that
    /// was left alone rejoins and drops its down entries.
    pub(super) fn ask_after_the_missed(&mut self, to: NodeId) {
        let is_missed = |(_, known): &(NodeId, &Known)| known.hopeful && known.liveness == Liveness::Away;
        let as_dead = |(node, known): (NodeId, &Known)| known.as_entry(node, MemberState::Down);
        let missed: Vec<MemberEntry> = self.table.iter().filter(is_missed).map(as_dead).take(ASKED_AFTER).collect();
        for entry in missed {
            self.tell(to, vec![entry], true);
        }
    }

    /// Responds to a query about a missing member if it is down and this agent saw it alive. A node
    /// that has just restarted has no better information than the requester.
    fn tell_of_its_death(&mut self, node: NodeId, to: NodeId) {
        let has_died = |known: &&Known| known.liveness == Liveness::Down && known.heard.is_some();
        if let Some(known) = self.table.get(node).filter(has_died) {
            let entry = known.as_entry(node, MemberState::Down);
            self.tell(to, vec![entry], false);
        }
    }

    /// Notifies `node` if it is marked as down or away here. Only that node can correct this, by
    /// rejoining.
    fn tell_if_dead(&mut self, node: NodeId) {
        if self.table.liveness(node).is_some_and(|liveness| liveness >= Liveness::Away) {
            self.tell_of_itself(node, false);
        }
    }

    fn merge_members(&mut self, from: NodeId, members: &[MemberEntry]) {
        let mut news = self.take_what_concerns_us(members, from);
        let mut accused = Vec::new();
        for entry in members {
            let stale = self.table.get(entry.node).is_some_and(|known| known.bump > entry.bump);
            if stale || !self.concerns_another(entry.node) || self.table.holds(entry) {
                continue;
            }
            if entry.state == MemberState::Down && self.lives_on_our_word(entry) {
                if !self.is_being_judged(entry.node) {
                    accused.push(entry.node);
                }
                continue;
            }
            let member = identity::from_entry(entry);
            if entry.bump > identity::MAX_BUMP || !self.admit(&member) {
                self.reject();
            } else {
                news.push(member);
            }
        }
        if !news.is_empty() {
            let about = news.iter().map(|member| member.id().node).collect();
            let spread = news.len() <= RUMOURS_AT_ONCE;
            let wanted = self.swim.apply(news, spread);
            self.settle(wanted, Scope::These(about), None);
        }
        // Many down entries suggest that the sender or this node was partitioned. Verifying all of
        // them at once would overload the cluster. Later push-pulls cover the rest.
        for node in accused.into_iter().sample(&mut self.rng, ACCUSED_AT_ONCE) {
            self.take_for_dead(node);
        }
    }

    /// Handles the entries about this node. Rejoins if one marks it as down or has a newer
    /// generation. Otherwise returns any suspicion, for foca to refute.
    fn take_what_concerns_us(&mut self, members: &[MemberEntry], from: NodeId) -> Vec<FocaMember> {
        let mut suspected = None;
        let mut highest = self.me.bump;
        let mut dead = false;
        for entry in members.iter().filter(|entry| entry.node == self.me.node && entry.bump <= identity::MAX_BUMP) {
            if entry.bump > highest {
                (highest, dead) = (entry.bump, true);
            } else if entry.bump == self.me.bump && entry.state == MemberState::Down {
                dead = true;
            } else if entry.bump == self.me.bump && entry.state == MemberState::Suspect {
                suspected = Some(FocaMember::new(self.me.clone(), entry.incarnation, foca::State::Suspect));
            }
        }
        if dead {
            self.renew(highest.saturating_add(1), Some(from));
            return Vec::new();
        }
        if suspected.as_ref().is_some_and(|s| s.incarnation() >= self.swim.incarnation()) {
            self.was_suspected();
        }
        suspected.into_iter().collect()
    }

    /// Returns true if the generation in `entry` is alive in the local table, or has been suspect
    /// for too short a time to have timed out.
    fn lives_on_our_word(&self, entry: &MemberEntry) -> bool {
        self.table.get(entry.node).is_some_and(|known| {
            let lives = match known.liveness {
                Liveness::Alive => true,
                Liveness::Suspect => self.now.since(known.since) < self.outcome_after(),
                Liveness::Away | Liveness::Down => false,
            };
            lives && known.bump == entry.bump
        })
    }
}

/// The fields of a `Message::MembersPart`: a node's entries for some buckets of its table.
#[derive(Debug)]
pub struct MembersPart {
    /// The total number of buckets that the table is divided into.
    pub of: u8,
    /// The indices of the included buckets.
    pub buckets: BTreeSet<u8>,
    /// The sender's entries in those buckets.
    pub members: Vec<MemberEntry>,
    /// If true, the receiver responds with its own entries in those buckets.
    pub reply: bool,
}

#[cfg(test)]
mod tests {
    use super::super::harness::list;
    use super::*;

    #[test]
    fn equal_tables_have_equal_hashes_whatever_their_order() {
        let table = list(1_000);
        let mut other = table.clone();
        other.reverse();
        assert_eq!(hashes(&table, 63), hashes(&other, 63));
        other[3].incarnation = 1;
        let (a, b) = (hashes(&table, 63), hashes(&other, 63));
        assert_eq!(a.iter().zip(&b).filter(|(a, b)| a != b).count(), 1);
        assert!(table.iter().all(|entry| bucket_of(entry.node, MAX_BUCKETS) < 256));
    }
}
