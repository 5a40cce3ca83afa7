//! Periodic repair of the member list, and rejoining after a partition. foca, the library that
//! implements SWIM, does neither.
//!
//! - **Announcements.** foca stops when it has no live members and never contacts down members.
//!   This node announces itself to some of the down or away (temporarily absent) members every few
//!   seconds, forever. Announcements are more frequent while a recently started node is alone.
//! - **Push-pull.** Gossip can miss some nodes. Every few seconds this node compares its table with
//!   a random neighbor (see `push_pull`). A member that becomes alive receives the whole table
//!   at once.
//! - **Rejoin.** If all members appear to be down, or a member reports this node as down, then this
//!   node was probably partitioned or stalled. This node's list of down members is then unreliable,
//!   and gossiping that list would force each listed member to rejoin too. This node therefore
//!   starts a new foca instance with a higher generation (its restart counter), keeps the live
//!   members, and announces itself to the other members.
//!
//! This file has the schedule and the rejoin. `announcements` and `table_sync` have the other two.

mod announcements;
mod table_sync;

use super::identity::{self, Identity, Member as FocaMember};
use super::{FocaAdapter, Membership, Output, Reply, SyncScope};
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::time::MonoTime;
use peer_model::wire::message::MemberState;
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use std::net::SocketAddr;
use std::time::Duration;

/// How often this node announces itself to members that are down or away.
const ANNOUNCE_PERIOD: Duration = Duration::from_secs(5);
/// The announcement period while this node is alone, for [`STARTUP_PHASE`] after a start.
const ANNOUNCE_PERIOD_ALONE: Duration = Duration::from_secs(1);
/// For how long after a start this node repairs its member table more often.
const STARTUP_PHASE: Duration = Duration::from_secs(10);
/// How often this node compares its table with a neighbor.
const PUSH_PULL_PERIOD: Duration = Duration::from_secs(5);
/// The push-pull period while heartbeats replace most probes.
const PUSH_PULL_PERIOD_IDLE: Duration = Duration::from_secs(10);
/// The push-pull period for [`STARTUP_PHASE`] after a start, when many nodes may be starting.
const PUSH_PULL_PERIOD_STARTUP: Duration = Duration::from_millis(700);
/// The rate limit for sending the whole table to members that become alive.
const FULL_SYNCS_PER_SECOND: u32 = 4;
/// The minimum time between rejoins. Two agents with the same id would otherwise supersede each
/// other in a tight loop.
const MIN_REJOIN_INTERVAL: Duration = Duration::from_millis(200);

/// The deadlines for announcements and push-pull.
#[derive(Debug)]
pub(super) struct Schedule {
    announce_at: MonoTime,
    push_pull_at: MonoTime,
    /// The end of the startup phase. A rejoin without any live member starts a new one.
    startup_until: MonoTime,
    /// If true, the next announcements go first to members with the `presumed_alive` flag. They
    /// were alive before this node restarted or lost contact, so they are the most likely to
    /// respond. The value alternates, so that the other down members also get announcements.
    presumed_alive_first: bool,
}

impl Schedule {
    /// Creates a schedule whose first announcements are due immediately.
    pub fn new(now: MonoTime) -> Self {
        Self {
            announce_at: now,
            push_pull_at: now + PUSH_PULL_PERIOD_STARTUP,
            startup_until: now + STARTUP_PHASE,
            presumed_alive_first: true,
        }
    }

    /// Returns the time of the next scheduled action.
    pub fn deadline(&self) -> MonoTime {
        self.announce_at.min(self.push_pull_at)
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

    fn is_starting_up(&self, now: MonoTime) -> bool {
        now < self.startup_until
    }
}

/// Limits how often this node sends its whole table to members that become alive.
#[derive(Debug)]
pub(super) struct FullSyncLimiter {
    /// The start of the current window of one second.
    window_start: MonoTime,
    attempts_in_window: u32,
}

impl FullSyncLimiter {
    /// Creates a limiter whose first window starts at `now`.
    pub fn new(now: MonoTime) -> Self {
        Self {
            window_start: now,
            attempts_in_window: 0,
        }
    }

    /// Counts one attempt, and returns true if it is within the limit.
    fn try_acquire(&mut self, now: MonoTime) -> bool {
        if now.since(self.window_start) >= Duration::from_secs(1) {
            *self = Self::new(now);
        }

        self.attempts_in_window += 1;
        self.attempts_in_window <= FULL_SYNCS_PER_SECOND
    }
}

/// A rejoin that the rate limit has delayed.
#[derive(Debug, Clone, Copy)]
struct PendingRejoin {
    due_at: MonoTime,
    /// The lowest generation that the rejoin may use.
    generation: u64,
    /// The member that triggered the rejoin.
    reported_by: Option<NodeId>,
}

/// Enforces [`MIN_REJOIN_INTERVAL`]. The rejoins that come too early are combined into one.
#[derive(Debug, Default)]
pub(super) struct RejoinLimiter {
    last_rejoin_at: Option<MonoTime>,
    pending: Option<PendingRejoin>,
}

impl RejoinLimiter {
    /// Returns when the delayed rejoin is due, if there is one.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.pending.map(|pending| pending.due_at)
    }

    /// Returns the generation that the delayed rejoin requires, or zero if there is none.
    fn pending_generation(&self) -> u64 {
        self.pending.map_or(0, |pending| pending.generation)
    }

    /// Returns true if this node may rejoin now. Otherwise stores the rejoin for later.
    fn start_or_delay(
        &mut self,
        generation: u64,
        reported_by: Option<NodeId>,
        now: MonoTime,
    ) -> bool {
        if let Some(last_rejoin_at) = self.last_rejoin_at {
            let due_at = last_rejoin_at + MIN_REJOIN_INTERVAL;
            if due_at > now {
                self.pending = Some(PendingRejoin {
                    due_at,
                    generation: generation.max(self.pending_generation()),
                    reported_by,
                });
                return false;
            }
        }

        self.last_rejoin_at = Some(now);
        self.pending = None;
        true
    }

    /// Removes and returns the delayed rejoin if it is due.
    fn take_due(&mut self, now: MonoTime) -> Option<PendingRejoin> {
        if self.deadline()? > now {
            return None;
        }

        self.pending.take()
    }

    /// Exempts the next rejoin from the limit.
    fn allow_next(&mut self) {
        self.last_rejoin_at = None;
    }
}

fn jittered(period: Duration, rng: &mut ChaCha8Rng) -> Duration {
    period.mul_f64(rng.random_range(0.8..1.2))
}

impl Membership {
    /// Runs the delayed rejoin, the announcements and the push-pull, each if it is due.
    pub(super) fn run_scheduled_work(&mut self) {
        if let Some(pending) = self.rejoin_limiter.take_due(self.now) {
            self.rejoin(pending.generation, pending.reported_by);
        }
        if self.schedule.announce_at <= self.now {
            self.announce_to_down_and_away();
        }
        if self.schedule.push_pull_at <= self.now {
            self.start_push_pull();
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
        self.send_entries(
            node,
            vec![newer_entry, self.own_entry()],
            Reply::NotRequested,
        );
    }

    /// Announces this node's new address. A generation has only one address, so the node rejoins at
    /// once, regardless of the rate limit.
    pub fn set_address(&mut self, addr: SocketAddr, now: MonoTime) {
        if !self.begin_input(now) {
            return;
        }

        self.me = Identity::new(self.me.node, addr, self.me.generation);
        self.rejoin_limiter.allow_next();
        self.rejoin(self.rejoin_limiter.pending_generation(), None);
    }

    /// Restarts the protocol with at least `generation`, and always above the current generation.
    /// `reported_by` is the member whose message made the rejoin necessary, if any.
    pub(super) fn rejoin(&mut self, generation: u64, reported_by: Option<NodeId>) {
        let generation = generation.max(self.me.generation.saturating_add(1));
        if generation > identity::MAX_GENERATION {
            return self.reject();
        }

        let may_start = self
            .rejoin_limiter
            .start_or_delay(generation, reported_by, self.now);
        if !may_start {
            return;
        }

        self.me.generation = generation;
        self.outputs.push_back(Output::NewGeneration(generation));

        self.restart_foca();
        self.announce_rejoin(reported_by);
    }

    /// Replaces the foca instance with one for this node's current generation.
    fn restart_foca(&mut self) {
        let retained = self.members_to_retain();
        self.suspicions.clear();
        self.table.clear_foca_state();

        // The odd constant spreads the generations, so that each instance has its own random seed.
        let seed_offset = self.me.generation.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.swim = FocaAdapter::new(self.me.clone(), self.seed.wrapping_add(seed_offset));

        let effects = self.swim.apply_without_gossip(retained);
        self.apply_effects(effects, SyncScope::All, None);
    }

    /// Returns the members that a new foca instance starts with: live, away and removed members.
    fn members_to_retain(&self) -> Vec<FocaMember> {
        let mut retained = Vec::new();
        for member in self.swim.members() {
            let node = member.id().node;
            if !self.is_valid_peer(node) {
                continue;
            }

            match self.table.liveness(node) {
                // This node's suspicions are as unreliable as its list of down members.
                Some(Liveness::Alive | Liveness::Suspect) => {
                    retained.push(identity::with_state(member, foca::State::Alive));
                }
                // foca has no state for away, and lists such a member as down.
                Some(Liveness::Away) => retained.push(FocaMember::down(member.id().clone())),
                Some(Liveness::Down) | None => {}
            }
        }

        for node in &self.removed {
            retained.push(FocaMember::down(Identity::tombstone(*node)));
        }
        retained
    }

    /// Spreads the new generation, and exchanges whole tables with one member.
    fn announce_rejoin(&mut self, reported_by: Option<NodeId>) {
        self.schedule.announce_now(self.now);
        if self.swim.active_count() == 0 {
            self.schedule.startup_until = self.now + STARTUP_PHASE;
        } else {
            self.send_gossip();
        }

        let partner = match reported_by {
            Some(node) if self.is_valid_peer(node) => Some(node),
            _ => self.random_neighbor(),
        };
        if let Some(node) = partner {
            self.send_entries(node, self.shared_entries(), Reply::Requested);
        }
    }
}
