//! Periodic repair of the member list, and rejoining after a partition. foca does neither.
//!
//! - **Announcements.** foca stops when it has no live members and never contacts down members.
//!   This module announces this node to some of the down or away members every few seconds,
//!   forever. Announcements are more frequent while a recently started node is alone.
//! - **Push-pull.** Gossip can miss some nodes. Every few seconds this node compares its table with
//!   a random neighbor (see `push_pull`). A member that becomes alive receives the whole table
//!   at once.
//! - **Rejoin.** If all members appear to be down, or a member reports this node as down, then this
//!   node was probably partitioned or stalled. This node's list of down members is then unreliable,
//!   and gossiping that list would force each listed member to rejoin too. This node therefore
//!   starts a new foca instance with a higher generation, keeps the live members, and announces
//!   itself to the other members.

use super::identity::{self, Identity, Member as FocaMember};
use super::{FocaAdapter, Membership, Output, SyncScope};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::MAX_DIRECT_PUSH_NODES;
use peer_model::node::Liveness;
use peer_model::time::MonoTime;
use peer_model::wire::message::MemberState;
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use rand::seq::{IteratorRandom, SliceRandom};
use std::net::SocketAddr;
use std::time::Duration;

const ANNOUNCE_PERIOD: Duration = Duration::from_secs(5);
/// The announcement period while this node is alone, for [`STARTUP_PHASE`] after a start.
const ANNOUNCE_PERIOD_ALONE: Duration = Duration::from_secs(1);
const STARTUP_PHASE: Duration = Duration::from_secs(10);
/// The number of announcements at a time if more members are missing than a small cluster has. Each
/// one needs a TLS handshake, and one response is enough to receive the whole table.
const ANNOUNCES_IN_LARGE_CLUSTER: usize = 8;
const PUSH_PULL_PERIOD: Duration = Duration::from_secs(5);
/// The push-pull period while heartbeats replace most probes.
const PUSH_PULL_PERIOD_IDLE: Duration = Duration::from_secs(10);
/// The push-pull period for [`STARTUP_PHASE`] after a start, when many nodes may be starting.
const PUSH_PULL_PERIOD_STARTUP: Duration = Duration::from_millis(700);
/// The rate limit for sending the whole table to members that become alive.
const FULL_SYNCS_PER_SECOND: u32 = 4;
/// The maximum number of stale suspicions that this node takes over per push-pull.
const STALE_SUSPECTS_PER_TICK: usize = 8;
/// A suspicion is stale after this multiple of the minimum suspicion timeout. The node that raised
/// the suspicion has probably failed.
const STALE_SUSPICION_MULTIPLIER: u32 = 4;
/// The minimum time between rejoins. Two agents with the same id would otherwise supersede each
/// other in a tight loop.
const MIN_REJOIN_INTERVAL: Duration = Duration::from_millis(200);

/// The deadlines and rate limits for announcements, push-pull and rejoins.
#[derive(Debug)]
pub(super) struct Schedule {
    announce_at: MonoTime,
    push_pull_at: MonoTime,
    startup_until: MonoTime,
    /// If true, the next announcements go first to members with the `presumed_alive` flag, which
    /// are the most likely to respond. The value alternates, so that the other down members also
    /// get announcements.
    presumed_alive_first: bool,
    last_rejoin_at: Option<MonoTime>,
    /// A rejoin delayed by the rate limit: the due time, the new generation and the member that
    /// triggered the rejoin.
    pending_rejoin: Option<(MonoTime, u64, Option<NodeId>)>,
    full_sync_window_start: MonoTime,
    full_syncs_in_window: u32,
}

impl Schedule {
    /// Creates a schedule whose first announcements are due immediately.
    pub fn new(now: MonoTime) -> Self {
        Self {
            announce_at: now,
            push_pull_at: now + PUSH_PULL_PERIOD_STARTUP,
            startup_until: now + STARTUP_PHASE,
            presumed_alive_first: true,
            last_rejoin_at: None,
            pending_rejoin: None,
            full_sync_window_start: now,
            full_syncs_in_window: 0,
        }
    }

    /// Returns the time of the next scheduled action.
    pub fn deadline(&self) -> MonoTime {
        let next = self.announce_at.min(self.push_pull_at);
        self.pending_rejoin
            .as_ref()
            .map_or(next, |(at, ..)| next.min(*at))
    }

    /// Returns the time of the next announcements.
    pub fn next_announce_at(&self) -> MonoTime {
        self.announce_at
    }

    /// Makes announcements due now, starting with the members that are presumed alive.
    pub fn announce_now(&mut self, now: MonoTime) {
        self.announce_at = now;
        self.presumed_alive_first = true;
    }

    /// Makes a push-pull due now.
    pub fn push_pull_now(&mut self, now: MonoTime) {
        self.push_pull_at = now;
    }

    fn allow_full_sync(&mut self, now: MonoTime) -> bool {
        if now.since(self.full_sync_window_start) >= Duration::from_secs(1) {
            (self.full_sync_window_start, self.full_syncs_in_window) = (now, 0);
        }
        self.full_syncs_in_window += 1;
        self.full_syncs_in_window <= FULL_SYNCS_PER_SECOND
    }
}

fn jittered(period: Duration, rng: &mut ChaCha8Rng) -> Duration {
    period.mul_f64(rng.random_range(0.8..1.2))
}

impl Membership {
    pub(super) fn run_scheduled_work(&mut self) {
        if let Some((_, generation, reported_by)) = self
            .schedule
            .pending_rejoin
            .take_if(|(at, ..)| *at <= self.now)
        {
            self.rejoin(generation, reported_by);
        }
        if self.schedule.announce_at <= self.now {
            self.announce_to_down_and_away();
        }
        if self.schedule.push_pull_at <= self.now {
            self.start_push_pull();
        }
    }

    fn announce_to_down_and_away(&mut self) {
        let presumed_alive_first = self.schedule.presumed_alive_first;
        self.schedule.presumed_alive_first = !presumed_alive_first;
        let unreachable = self
            .table
            .iter()
            .filter(|(_, info)| info.liveness >= Liveness::Away);
        let unreachable = unreachable.filter(|_| !is_injected(Bug::NoReannounce));
        let mut unreachable: Vec<(bool, Identity)> = unreachable
            .map(|(node, info)| {
                (
                    info.presumed_alive,
                    Identity::new(node, info.addr, info.generation),
                )
            })
            .collect();
        unreachable.shuffle(&mut self.rng);
        if presumed_alive_first {
            unreachable.sort_by_key(|(presumed_alive, _)| !presumed_alive);
        }
        // Only a full node can provide the member table.
        unreachable.sort_by_key(|(_, identity)| self.is_worker(identity.node));
        if unreachable.len() > MAX_DIRECT_PUSH_NODES {
            unreachable.truncate(ANNOUNCES_IN_LARGE_CLUSTER);
        }
        for (_, identity) in unreachable {
            let effects = self.swim.announce(identity);
            self.apply_effects(effects, SyncScope::NoMembers, None);
        }
        let alone = self.swim.active_count() == 0 && self.now < self.schedule.startup_until;
        let period = if alone {
            ANNOUNCE_PERIOD_ALONE
        } else {
            ANNOUNCE_PERIOD
        };
        self.schedule.announce_at = self.now + jittered(period, &mut self.rng);
    }

    fn start_push_pull(&mut self) {
        let period = match self.now < self.schedule.startup_until {
            true => PUSH_PULL_PERIOD_STARTUP,
            false if self.can_probe_slowly() => PUSH_PULL_PERIOD_IDLE,
            false => PUSH_PULL_PERIOD,
        };
        self.schedule.push_pull_at =
            self.now + jittered(period * self.load.slowdown(), &mut self.rng);
        // Also repair any difference between foca's list and the table that was missed.
        self.sync_table(None, None);
        self.take_over_stale_suspicions();
        self.ping_unresponsive_members();
        if let Some(node) = self.random_neighbor() {
            self.send_table_hashes(node);
            self.query_missing_members(node);
        }
    }

    fn random_neighbor(&mut self) -> Option<NodeId> {
        let neighbors = self.preferred_neighbors();
        self.swim
            .active()
            .map(|member| member.id().node)
            .filter(|node| neighbors.contains(node))
            .choose(&mut self.rng)
    }

    /// Takes over stale suspicions by starting this node's own timeout for each suspect. Normally
    /// only the node that raises a suspicion has a timeout. If that node failed or the refutation
    /// was lost, the member would otherwise stay suspect forever.
    fn take_over_stale_suspicions(&mut self) {
        let max_age = STALE_SUSPICION_MULTIPLIER * self.timing().suspect_to_down;
        let suspects = self
            .table
            .iter()
            .filter(|(_, info)| info.liveness == Liveness::Suspect);
        let stale = suspects
            .filter(|(_, info)| self.now.since(info.since) > max_age)
            .map(|(node, _)| node);
        let stale: Vec<NodeId> = stale.take(STALE_SUSPECTS_PER_TICK).collect();
        for node in stale {
            self.mark_suspect(node);
        }
    }

    /// Sends the whole table to a member that became alive and contacted this node directly.
    pub(super) fn send_full_table(&mut self, node: NodeId) {
        if !self.is_worker(self.me.node) && self.schedule.allow_full_sync(self.now) {
            self.send_entries(node, self.shared_entries(), true);
        }
    }

    /// Sends `node` the highest generation of `node` that the table contains. Called when a message
    /// from `node` carries a lower generation.
    ///
    /// Either the message was delayed or the member's disk lost the newer generation. In the second
    /// case the member rejoins with a generation above the lost generation. Until then this node
    /// ignores the member's gossip.
    pub(super) fn notify_of_newer_generation(&mut self, node: NodeId) {
        let Some(info) = self.table.get(node) else {
            return;
        };
        // Report the newer generation as alive, so that a member which is running that generation
        // ignores the entry.
        let newer_entry = info.as_entry(node, MemberState::Alive);
        self.send_entries(node, vec![newer_entry, self.own_entry()], false);
    }

    /// Announces this node's new address. A generation has only one address, so the node rejoins at
    /// once, regardless of the rate limit.
    pub fn set_address(&mut self, addr: SocketAddr, now: MonoTime) {
        if !self.begin_input(now) {
            return;
        }
        self.me = Identity::new(self.me.node, addr, self.me.generation);
        self.schedule.last_rejoin_at = None;
        self.rejoin(
            self.schedule
                .pending_rejoin
                .map_or(0, |(_, generation, _)| generation),
            None,
        );
    }

    /// Restarts the protocol with at least `generation`, and always above the current generation.
    pub(super) fn rejoin(&mut self, generation: u64, reported_by: Option<NodeId>) {
        let generation = generation.max(self.me.generation.saturating_add(1));
        if generation > identity::MAX_GENERATION {
            self.rejected += 1;
            return;
        }
        if let Some(allowed_at) = self
            .schedule
            .last_rejoin_at
            .map(|at| at + MIN_REJOIN_INTERVAL)
            .filter(|allowed_at| *allowed_at > self.now)
        {
            let generation = self
                .schedule
                .pending_rejoin
                .as_ref()
                .map_or(generation, |(_, pending_generation, _)| {
                    generation.max(*pending_generation)
                });
            self.schedule.pending_rejoin = Some((allowed_at, generation, reported_by));
            return;
        }
        self.schedule.last_rejoin_at = Some(self.now);
        self.schedule.pending_rejoin = None;
        self.me.generation = generation;
        self.outputs.push_back(Output::NewGeneration(generation));

        let retained = self.members_to_retain();
        self.suspicions.clear_suspicions();
        self.table.clear_foca_state();
        let seed = self
            .seed
            .wrapping_add(generation.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        self.swim = FocaAdapter::new(self.me.clone(), seed);
        let effects = self.swim.apply(retained, false);
        self.apply_effects(effects, SyncScope::All, None);
        self.announce_rejoin(reported_by);
    }

    /// Returns the members that a new foca instance starts with: live, away and removed members.
    fn members_to_retain(&self) -> Vec<FocaMember> {
        let retained = self
            .swim
            .members()
            .filter(|member| self.is_valid_peer(member.id().node));
        let retained =
            retained.filter_map(|member| match self.table.liveness(member.id().node)? {
                // This node's suspicions are as unreliable as its list of down members.
                Liveness::Alive | Liveness::Suspect => Some(FocaMember::new(
                    member.id().clone(),
                    member.incarnation(),
                    foca::State::Alive,
                )),
                Liveness::Away => Some(FocaMember::down(member.id().clone())),
                Liveness::Down => None,
            });
        retained
            .chain(
                self.removed
                    .iter()
                    .map(|node| FocaMember::down(Identity::tombstone(*node))),
            )
            .collect()
    }

    fn announce_rejoin(&mut self, reported_by: Option<NodeId>) {
        self.schedule.announce_now(self.now);
        if self.swim.active_count() == 0 {
            self.schedule.startup_until = self.now + STARTUP_PHASE;
        } else {
            let effects = self.swim.gossip();
            self.apply_effects(effects, SyncScope::NoMembers, None);
        }
        if let Some(node) = reported_by
            .filter(|node| self.is_valid_peer(*node))
            .or_else(|| self.random_neighbor())
        {
            self.send_entries(node, self.shared_entries(), true);
        }
    }
}
