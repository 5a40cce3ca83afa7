//! Announcements: packets that introduce this node to a member with which it has no contact.
//!
//! They go periodically to the members that are down or away, and on request to an address that an
//! operator has given. Two kinds of members are preferred: full nodes, because a worker's table is
//! not trusted, and members that are presumed alive, because they were alive before this node
//! restarted or lost contact.

use super::{ANNOUNCE_PERIOD, ANNOUNCE_PERIOD_ALONE, jittered};
use crate::identity::Identity;
use crate::{Membership, Reply};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::MAX_DIRECT_PUSH_NODES;
use peer_model::time::MonoTime;
use peer_model::wire::message::{MemberEntry, MemberState};
use rand::seq::SliceRandom;
use std::net::SocketAddr;

/// The number of announcements at a time if more members are missing than a small cluster has. Each
/// one needs a TLS handshake, and one response is enough to receive the whole table.
const ANNOUNCES_IN_LARGE_CLUSTER: usize = 8;

/// A member that is down or away, and that may receive an announcement.
struct AbsentMember {
    identity: Identity,
    presumed_alive: bool,
}

impl Membership {
    pub(super) fn announce_to_down_and_away(&mut self) {
        for member in self.select_announcement_recipients() {
            self.announce_to(member.identity);
        }

        let is_alone = self.swim.active_count() == 0;
        let period = if is_alone && self.schedule.is_starting_up(self.now) {
            ANNOUNCE_PERIOD_ALONE
        } else {
            ANNOUNCE_PERIOD
        };
        self.schedule.announce_at = self.now + jittered(period, &mut self.rng);
    }

    /// Selects the members for one round of announcements, with the most useful ones first.
    fn select_announcement_recipients(&mut self) -> Vec<AbsentMember> {
        let mut absent = self.absent_members();
        absent.shuffle(&mut self.rng);

        // The sorts are stable, so the last one has the highest priority.
        if self.schedule.presumed_alive_first {
            absent.sort_by_key(|member| !member.presumed_alive);
        }
        self.schedule.presumed_alive_first = !self.schedule.presumed_alive_first;

        // Only a full node can provide the member table.
        absent.sort_by_key(|member| self.is_worker(member.identity.node));

        if absent.len() > MAX_DIRECT_PUSH_NODES {
            absent.truncate(ANNOUNCES_IN_LARGE_CLUSTER);
        }
        absent
    }

    fn absent_members(&self) -> Vec<AbsentMember> {
        if is_injected(Bug::NoReannounce) {
            return Vec::new();
        }

        self.table
            .iter()
            .filter(|(_, info)| !info.is_live())
            .map(|(node, info)| AbsentMember {
                identity: Identity::new(node, info.addr, info.generation),
                presumed_alive: info.presumed_alive,
            })
            .collect()
    }

    /// Announces this node to a *seed*: a member at an address that an operator has given. Its
    /// response corrects the table, whose addresses may all be outdated.
    pub fn contact_seed(&mut self, node: NodeId, addr: SocketAddr, now: MonoTime) {
        if !self.begin_input(now) || !self.is_valid_peer(node) {
            return;
        }

        self.seed_member = Some(node);
        self.announce_at_address(node, addr);

        // A worker sends its table only on request.
        if self.is_worker(node) {
            self.send_entries(node, vec![self.own_entry()], Reply::Requested);
        }
    }

    /// Announces this node to the missing full nodes that a worker lists as alive, if that worker
    /// is the seed. The entries are not stored, because only the members' responses are trusted.
    pub(crate) fn follow_seed_hints(&mut self, from: NodeId, entries: &[MemberEntry]) {
        if self.seed_member != Some(from) {
            return;
        }

        let hints: Vec<&MemberEntry> = entries
            .iter()
            .filter(|entry| entry.state == MemberState::Alive && !self.is_worker(entry.node))
            .filter(|entry| self.is_valid_peer(entry.node) && !self.table.is_live(entry.node))
            .take(ANNOUNCES_IN_LARGE_CLUSTER)
            .collect();
        for entry in hints {
            self.announce_at_address(entry.node, entry.addr);
        }
    }

    /// Announces this node to `node` at `addr`, unless that member is live.
    fn announce_at_address(&mut self, node: NodeId, addr: SocketAddr) {
        if self.table.is_live(node) {
            return;
        }

        // An unknown member is addressed with the lowest generation (restart counter).
        let generation = self.table.get(node).map_or(0, |info| info.generation);
        self.announce_to(Identity::new(node, addr, generation));
    }
}
