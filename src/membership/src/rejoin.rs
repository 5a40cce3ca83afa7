//! Periodic repair of the member list, and rejoining after a partition. foca does neither.
//!
//! - **Announcements.** foca stops when it has no live members and never contacts dead ones. This
//!   module announces to some of the down or away members every few seconds, forever. It does so
//!   more often while a recently started node is alone.
//! - **Push-pull.** Gossip can miss some nodes. Every few seconds this node compares its table with
//!   a random live member (see `push_pull`). A member that comes up receives the whole table at
//!   once.
//! - **Rejoin.** If all members appear dead, or a member reports this node as down, then this node
//!   was probably partitioned or stalled. Its list of down members is then unreliable, and
//!   spreading it would force each of them to rejoin too. The node starts a new foca instance with
//!   a higher generation. It keeps the live members and announces to the rest.

use super::identity::{self, Identity, Member as FocaMember};
use super::{Membership, Output, Scope, Swim};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::node::Liveness;
use peer_model::time::Mono;
use peer_model::wire::message::MemberState;
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use rand::seq::{IteratorRandom, SliceRandom};
use std::time::Duration;

const ANNOUNCE_PERIOD: Duration = Duration::from_secs(5);
/// The announcement period while this node is alone, for [`STARTUP_PHASE`] after a start.
const ANNOUNCE_PERIOD_ALONE: Duration = Duration::from_secs(1);
const YOUTH: Duration = Duration::from_secs(10);
const ANNOUNCES_PER_TICK: usize = 32;
const EXCHANGE_PERIOD: Duration = Duration::from_secs(5);
/// The push-pull period while heartbeats replace most probes.
const EXCHANGE_PERIOD_AT_LEISURE: Duration = Duration::from_secs(10);
/// The push-pull period for [`STARTUP_PHASE`] after a start, when many nodes may be starting.
const EXCHANGE_PERIOD_YOUNG: Duration = Duration::from_millis(700);
/// The rate limit for sending the whole table to members that come up.
const MEETINGS_PER_SECOND: u32 = 4;
/// The maximum number of stale suspicions that are reopened per push-pull.
const REMINDERS_PER_TICK: usize = 8;
/// A suspicion is stale after this multiple of the minimum suspicion timeout. The node that raised
/// it has probably failed.
const STUCK_AFTER: u32 = 4;
/// The minimum time between rejoins. Two agents with the same id would otherwise supersede each
/// other in a tight loop.
const RENEW_GAP: Duration = Duration::from_millis(200);

/// The deadlines and rate limits for announcements, push-pull and rejoins.
#[derive(Debug)]
pub(super) struct Schedule {
    announce_at: Mono,
    exchange_at: Mono,
    young_until: Mono,
    /// If true, the next announcements prefer members that are presumed alive. Alternates each
    /// time.
    hopeful_first: bool,
    renewed_at: Option<Mono>,
    /// A rejoin delayed by the rate limit: its time, its generation and the member that triggered
    /// it.
    renew_due: Option<(Mono, u64, Option<NodeId>)>,
    meeting_window: Mono,
    meetings: u32,
}

impl Schedule {
    /// Creates a schedule whose first announcements are due immediately.
    pub fn new(now: Mono) -> Self {
        Self {
            announce_at: now,
            exchange_at: now + EXCHANGE_PERIOD_YOUNG,
            young_until: now + YOUTH,
            hopeful_first: true,
            renewed_at: None,
            renew_due: None,
            meeting_window: now,
            meetings: 0,
        }
    }

    /// Returns the time of the next scheduled action.
    pub fn deadline(&self) -> Mono {
        let next = self.announce_at.min(self.exchange_at);
        self.renew_due.as_ref().map_or(next, |(at, ..)| next.min(*at))
    }

    /// Returns the time of the next announcements.
    pub fn announces_at(&self) -> Mono {
        self.announce_at
    }

    /// Makes announcements due now, starting with the members that are presumed alive.
    pub fn announce_now(&mut self, now: Mono) {
        self.announce_at = now;
        self.hopeful_first = true;
    }

    /// Makes a push-pull due now.
    pub fn exchange_now(&mut self, now: Mono) {
        self.exchange_at = now;
    }

    fn may_meet(&mut self, now: Mono) -> bool {
        if now.since(self.meeting_window) >= Duration::from_secs(1) {
            (self.meeting_window, self.meetings) = (now, 0);
        }
        self.meetings += 1;
        self.meetings <= MEETINGS_PER_SECOND
    }
}

fn jittered(period: Duration, rng: &mut ChaCha8Rng) -> Duration {
    period.mul_f64(rng.random_range(0.8..1.2))
}

impl Membership {
    pub(super) fn keep_schedule(&mut self) {
        if let Some((_, bump, told_by)) = self.schedule.renew_due.take_if(|(at, ..)| *at <= self.now) {
            self.renew(bump, told_by);
        }
        if self.schedule.announce_at <= self.now {
            self.announce_to_the_lost();
        }
        if self.schedule.exchange_at <= self.now {
            self.exchange_with_one();
        }
    }

    fn announce_to_the_lost(&mut self) {
        let hopeful_first = self.schedule.hopeful_first;
        self.schedule.hopeful_first = !hopeful_first;
        let lost = self.table.iter().filter(|(_, known)| known.liveness >= Liveness::Away);
        let lost = lost.filter(|_| !is_planted(Bug::NoReannounce));
        let mut lost: Vec<(bool, Identity)> =
            lost.map(|(node, known)| (known.hopeful, Identity::new(node, known.addr, known.bump))).collect();
        lost.shuffle(&mut self.rng);
        if hopeful_first {
            lost.sort_by_key(|(hopeful, _)| !hopeful);
        }
        for (_, identity) in lost.into_iter().take(ANNOUNCES_PER_TICK) {
            let wanted = self.swim.announce(identity);
            self.settle(wanted, Scope::Nobody, None);
        }
        let alone = self.swim.active_count() == 0 && self.now < self.schedule.young_until;
        let period = if alone { ANNOUNCE_PERIOD_ALONE } else { ANNOUNCE_PERIOD };
        self.schedule.announce_at = self.now + jittered(period, &mut self.rng);
    }

    fn exchange_with_one(&mut self) {
        let period = match self.now < self.schedule.young_until {
            true => EXCHANGE_PERIOD_YOUNG,
            false if self.is_at_leisure() => EXCHANGE_PERIOD_AT_LEISURE,
            false => EXCHANGE_PERIOD,
        };
        self.schedule.exchange_at = self.now + jittered(period, &mut self.rng);
        // Also repair any difference between foca's list and the table that was missed.
        self.compare(None, None);
        self.remind_old_suspects();
        if let Some(node) = self.random_live() {
            self.offer_table(node);
            self.ask_after_the_missed(node);
        }
    }

    fn random_live(&mut self) -> Option<NodeId> {
        self.swim.active().map(|member| member.id().node).choose(&mut self.rng)
    }

    /// Takes over stale suspicions. Only the node that raises a suspicion has a timer for it. If
    /// that node fails or the refutation is lost, the member would stay suspect forever.
    fn remind_old_suspects(&mut self) {
        let old = STUCK_AFTER * self.config.suspect_to_down;
        let suspects = self.table.iter().filter(|(_, known)| known.liveness == Liveness::Suspect);
        let stuck = suspects.filter(|(_, known)| self.now.since(known.since) > old).map(|(node, _)| node);
        let stuck: Vec<NodeId> = stuck.take(REMINDERS_PER_TICK).collect();
        for node in stuck {
            self.accuse(node);
        }
    }

    /// Sends the whole table to a member that came up and contacted this node directly.
    pub(super) fn meet(&mut self, node: NodeId) {
        if self.schedule.may_meet(self.now) {
            self.tell(node, self.spoken(), true);
        }
    }

    /// Sends a member its latest known generation, after it sent a message with an older one.
    ///
    /// Either the message was delayed or the member's disk lost the newer generation. In the second
    /// case the member rejoins with a generation above both. Until then its gossip is ignored.
    pub(super) fn tell_of_a_later_life(&mut self, node: NodeId) {
        let Some(known) = self.table.get(node) else { return };
        // Report it as alive, so that a member which is running that generation ignores the entry.
        let later = known.as_entry(node, MemberState::Alive);
        self.tell(node, vec![later, self.own_entry()], false);
    }

    /// Restarts the protocol with at least `generation`, and always above the current generation.
    pub(super) fn renew(&mut self, bump: u64, told_by: Option<NodeId>) {
        let bump = bump.max(self.me.bump.saturating_add(1));
        if bump > identity::MAX_BUMP {
            self.rejected += 1;
            return;
        }
        if let Some(free) = self.schedule.renewed_at.map(|at| at + RENEW_GAP).filter(|free| *free > self.now) {
            let bump = self.schedule.renew_due.as_ref().map_or(bump, |(_, due, _)| bump.max(*due));
            self.schedule.renew_due = Some((free, bump, told_by));
            return;
        }
        self.schedule.renewed_at = Some(self.now);
        self.schedule.renew_due = None;
        self.me.bump = bump;
        self.out.push_back(Output::Bump(bump));

        let carried = self.carried_over();
        self.timers.drop_focas();
        self.docket.dismiss();
        self.table.forget_held();
        let seed = self.seed.wrapping_add(bump.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        self.swim = Swim::new(self.me.clone(), self.config, seed);
        let wanted = self.swim.apply(carried, false);
        self.settle(wanted, Scope::All, None);
        self.introduce_ourselves(told_by);
    }

    /// Returns the members that a new foca instance starts with: live, away and removed ones.
    fn carried_over(&self) -> Vec<FocaMember> {
        let kept = self.swim.members().filter(|member| self.concerns_another(member.id().node));
        let kept = kept.filter_map(|member| match self.table.liveness(member.id().node)? {
            // This node's suspicions are as unreliable as its list of down members.
            Liveness::Alive | Liveness::Suspect => {
                Some(FocaMember::new(member.id().clone(), member.incarnation(), foca::State::Alive))
            }
            Liveness::Away => Some(FocaMember::down(member.id().clone())),
            Liveness::Down => None,
        });
        kept.chain(self.removed.iter().map(|node| FocaMember::down(Identity::tombstone(*node)))).collect()
    }

    fn introduce_ourselves(&mut self, told_by: Option<NodeId>) {
        self.schedule.announce_now(self.now);
        if self.swim.active_count() == 0 {
            self.schedule.young_until = self.now + YOUTH;
        } else {
            let wanted = self.swim.gossip();
            self.settle(wanted, Scope::Nobody, None);
        }
        if let Some(node) = told_by.filter(|node| self.concerns_another(*node)).or_else(|| self.random_live()) {
            self.tell(node, self.spoken(), true);
        }
    }
}
