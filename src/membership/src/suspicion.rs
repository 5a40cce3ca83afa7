//! Suspicion handling: Lifeguard (Dadgar, Phillips and Currey, 2018) on top of foca.
//!
//! Additional rules prevent a partitioned node from marking healthy members as down.
//!
//! - **Suspicion.** An unanswered probe, a late heartbeat or a broken connection triggers a direct
//!   check and an indirect probe. The member is suspected if both fail. The suspect is notified
//!   repeatedly over a stream. A few other members, the confirmers, check the suspect themselves
//!   and report the result.
//! - **Dynamic timeout.** An unconfirmed suspicion lasts three times as long as a fully confirmed
//!   suspicion. In between, the timeout falls with the logarithm of the number of confirmations.
//!   The timeout restarts if the suspect has sent a message since the suspicion began.
//! - **Reference round trip.** A suspicion expires only after another member has answered a probe
//!   that was sent during the suspicion. If all answers are slow, the timeout grows. The suspect's
//!   answer could otherwise still be waiting in a queue of this node or of the network.
//! - **Isolation.** A node that receives no messages at all may be partitioned itself, so it defers
//!   expired suspicions. When messages arrive again, the node resends each suspicion and allows
//!   time for a refutation. If the suspicions of all members expire, or the isolation lasts too
//!   long, the node marks all members as down together and rejoins.
//! - **Verification.** A report that a member is down triggers a direct check first if the member
//!   was seen recently or had no time to refute a suspicion, and always by its neighbors. The two
//!   sides of a healed partition therefore do not mark live members as down.
//! - **Local health.** A node probes more slowly if its probes fail while it receives nothing, or
//!   if it has to refute suspicions.

use super::identity::{self, Member as FocaMember};
use super::timers::TimerEvent;
use super::{Membership, Output, SyncScope};
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use peer_model::time::MonoTime;
use rand::seq::IteratorRandom;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Lifeguard's K: the number of members that are requested to confirm a suspicion.
const CONFIRMERS: usize = 3;
/// The timeout of an unconfirmed suspicion, as a multiple of `suspect_to_down`.
const MAX_TIMEOUT_MULTIPLIER: u32 = 3;
/// The multiple of `suspect_to_down` after which most suspicions are resolved and the suspect has
/// had time to refute.
const UNRESOLVED_SUSPICION_MULTIPLIER: u32 = 2;
/// A node is isolated after this many probe periods without a message from any member.
const ISOLATION_PERIODS: u32 = 3;
/// After being isolated for this long, a node concludes that it is partitioned from the cluster.
const MAX_ISOLATION: Duration = Duration::from_secs(6);
/// The upper limit of the local health score. The probe period is multiplied by the score plus one.
const MAX_HEALTH_SCORE: u32 = 4;

/// This node's open suspicions and checks, and its local health. All times are in detector time.
#[derive(Debug, Default)]
pub(super) struct SuspicionTable {
    open: BTreeMap<NodeId, Suspicion>,
    checks: BTreeMap<NodeId, Check>,
    last_message_at: MonoTime,
    /// Lifeguard's local health score. Zero is healthy.
    health_score: u32,
}

#[derive(Debug)]
struct Suspicion {
    /// The suspected generation and incarnation. The suspicion ends when foca's entry changes.
    member: FocaMember,
    since: MonoTime,
    expires_at: MonoTime,
    confirmers: BTreeSet<NodeId>,
    confirmed: BTreeSet<NodeId>,
    /// The slowdown that the fastest reference round trip requires, or `None` until the first one.
    reference_slowdown: Option<u32>,
}

/// A direct liveness check in progress.
#[derive(Debug)]
pub(super) struct Check {
    /// The member's state when the check started. A failed check does not apply to a newer
    /// generation, or after the member has refuted with a newer incarnation.
    member_at_start: FocaMember,
    started_at: MonoTime,
    responded: bool,
    /// If true, a failed check raises a suspicion. An answer to an indirect probe clears the flag.
    suspect_on_failure: bool,
    /// True if another node reported the member as down. A failed check then marks the member as
    /// down.
    reported_down: bool,
    /// The members that requested this check and receive its result.
    requesters: BTreeSet<NodeId>,
}

impl SuspicionTable {
    /// Creates an empty table for a healthy node.
    pub fn new(now: MonoTime) -> Self {
        Self {
            last_message_at: now,
            ..Self::default()
        }
    }

    /// Returns when this node's suspicion of `node` times out, or `None` without a suspicion.
    pub fn expires_at(&self, node: NodeId) -> Option<MonoTime> {
        self.open.get(&node).map(|suspicion| suspicion.expires_at)
    }

    /// Drops all suspicions. They are unreliable once this node has had to rejoin.
    pub fn clear_suspicions(&mut self) {
        self.open.clear();
    }

    /// Drops the suspicion and the check of `node`.
    pub fn forget_member(&mut self, node: NodeId) {
        self.open.remove(&node);
        self.checks.remove(&node);
    }

    /// Returns true if `node` is being checked or is suspected by this node.
    pub fn is_investigating(&self, node: NodeId) -> bool {
        self.checks.contains_key(&node) || self.open.contains_key(&node)
    }

    /// Returns the number of checks in progress.
    pub fn check_count(&self) -> usize {
        self.checks.len()
    }

    /// Returns true if `node` is being checked and has not responded yet.
    fn awaits_response(&self, node: NodeId) -> bool {
        self.checks.get(&node).is_some_and(|check| !check.responded)
    }

    /// Returns true if there are no checks or suspicions and the local health score is zero.
    pub fn is_idle(&self) -> bool {
        self.checks.is_empty() && self.open.is_empty() && self.health_score == 0
    }

    /// Returns the factor by which this node slows its probes.
    pub fn local_health_multiplier(&self) -> u32 {
        1 + self.health_score
    }

    /// Records that `node` answered an indirect probe, so it is unreachable only from this node.
    pub fn record_indirect_answer(&mut self, node: NodeId) {
        if let Some(check) = self.checks.get_mut(&node) {
            check.suspect_on_failure = false;
        }
    }

    /// Records the answer to a probe that was sent at `sent_at` and that requires `slowdown`.
    pub fn record_answer(&mut self, sent_at: MonoTime, slowdown: u32) {
        self.health_score = self.health_score.saturating_sub(1);
        for suspicion in self
            .open
            .values_mut()
            .filter(|suspicion| suspicion.since <= sent_at)
        {
            suspicion.reference_slowdown =
                Some(slowdown.min(suspicion.reference_slowdown.unwrap_or(slowdown)));
        }
    }

    fn raise_health_score(&mut self) {
        self.health_score = (self.health_score + 1).min(MAX_HEALTH_SCORE);
    }
}

/// Returns Lifeguard's suspicion timeout when `confirmed` of `requested` members have confirmed.
fn suspicion_timeout(min_timeout: Duration, confirmed: usize, requested: usize) -> Duration {
    let max_timeout = min_timeout * MAX_TIMEOUT_MULTIPLIER;
    if requested == 0 || confirmed >= requested {
        return min_timeout;
    }
    let share = (confirmed as f64 + 1.0).ln() / (requested as f64 + 1.0).ln();
    max_timeout - (max_timeout - min_timeout).mul_f64(share)
}

// Received messages, isolation and local health.
impl Membership {
    /// Records a direct message from `node`.
    pub(super) fn on_direct_message(&mut self, node: NodeId) {
        let now = self.timers.detector_time(self.now);
        if self.table.record_message(node, now) {
            self.outputs.push_back(Output::ReachabilityChanged(node));
        }
        self.timers.cancel(TimerEvent::ProbeTimeout(node));
        if let Some(check) = self.suspicions.checks.get_mut(&node) {
            check.responded = true;
        }
        let silence = now.since(self.suspicions.last_message_at);
        self.suspicions.last_message_at = now;
        if silence > self.isolation_threshold() {
            self.resend_suspicions();
        }
    }

    fn isolation_threshold(&self) -> Duration {
        self.timing().probe_period * ISOLATION_PERIODS
    }

    pub(super) fn is_isolated(&self) -> bool {
        self.timers
            .detector_time(self.now)
            .since(self.suspicions.last_message_at)
            > self.isolation_threshold()
    }

    /// Resends and extends all suspicions after isolation ends. The earlier notifications were
    /// probably lost, so the suspects could not refute them.
    fn resend_suspicions(&mut self) {
        let now = self.timers.detector_time(self.now);
        let min_timeout = self.config.suspect_to_down;
        let mut extended = Vec::new();
        for (node, suspicion) in &mut self.suspicions.open {
            suspicion.since = now;
            suspicion.expires_at = suspicion.expires_at.max(now + min_timeout);
            extended.push((*node, suspicion.expires_at));
        }
        for (node, expires_at) in extended {
            self.timers.schedule(
                TimerEvent::SuspicionTimeout(node),
                expires_at.since(now),
                self.now,
            );
            self.send_member_its_entry(node, true);
            self.request_confirmations(node);
        }
    }

    /// Handles the checks and suspicions whose timers have fired, but whose timeouts the load has
    /// extended. They have no further timers, because the load may rise or fall at any time.
    pub(super) fn handle_extended_timeouts(&mut self) {
        Vec::from_iter(self.suspicions.checks.keys().copied())
            .into_iter()
            .for_each(|node| self.finish_check(node));
        for node in Vec::from_iter(self.suspicions.open.keys().copied()) {
            self.handle_suspicion_timeout(node);
        }
    }

    /// Raises the local health score, because another member suspects this node.
    pub(super) fn on_self_suspected(&mut self) {
        self.suspicions.raise_health_score();
    }
}

// Direct checks.
impl Membership {
    /// Reports that a connection to `node` broke. The member is suspected unless it responds within
    /// two round-trip times.
    pub fn hint_unreachable(&mut self, node: NodeId, now: MonoTime) {
        if !self.begin_input(now) || self.table.liveness(node) != Some(Liveness::Alive) {
            return;
        }
        self.check_and_suspect(node);
    }

    /// Checks `node` and probes it indirectly. Raises a suspicion if both fail. Does nothing if a
    /// check is already in progress.
    pub(super) fn check_and_suspect(&mut self, node: NodeId) {
        if self.is_live(node)
            && !self.suspicions.checks.contains_key(&node)
            && let Some(check) = self.start_check(node)
        {
            check.suspect_on_failure = true;
            let target = check.member_at_start.id().clone();
            self.probe_indirectly(&target);
        }
    }

    /// Starts a direct check of `node` unless one is in progress. Returns `None` if foca has no
    /// entry for the member.
    pub(super) fn start_check(&mut self, node: NodeId) -> Option<&mut Check> {
        if !self.suspicions.checks.contains_key(&node) {
            let member_at_start = self.swim.find(node)?.clone();
            self.timers.schedule(
                TimerEvent::CheckTimeout(node),
                2 * self.config.probe_rtt,
                self.now,
            );
            self.send_member_its_entry(node, true);
            let effects = self.swim.announce(member_at_start.id().clone());
            self.apply_effects(effects, SyncScope::NoMembers, None);
            let check = Check {
                member_at_start,
                started_at: self.timers.detector_time(self.now),
                responded: false,
                suspect_on_failure: false,
                reported_down: false,
                requesters: BTreeSet::new(),
            };
            self.suspicions.checks.insert(node, check);
            self.schedule_probe();
        }
        self.suspicions.checks.get_mut(&node)
    }

    /// Ends the direct check of `node` if it has timed out. If the check failed, marks the member as
    /// unresponsive, and possibly as suspect or down. Sends the result to the requesters.
    pub(super) fn finish_check(&mut self, node: NodeId) {
        let (now, timeout) = (
            self.timers.detector_time(self.now),
            2 * self.timing().probe_rtt,
        );
        let is_over = |_: &NodeId, check: &mut Check| now.since(check.started_at) >= timeout;
        let Some((_, check)) = self
            .suspicions
            .checks
            .extract_if(node..=node, is_over)
            .next()
        else {
            return;
        };
        let member = self
            .swim
            .find(node)
            .filter(|member| !check.responded && member.id() == check.member_at_start.id());
        let (is_unresponsive, is_unrefuted) = (
            member.is_some(),
            member.is_some_and(|m| m.incarnation() == check.member_at_start.incarnation()),
        );
        if is_unresponsive && self.table.mark_unresponsive(node) {
            self.outputs.push_back(Output::ReachabilityChanged(node));
        }
        let is_live = self
            .table
            .liveness(node)
            .is_some_and(|liveness| liveness < Liveness::Away);
        if is_unrefuted && check.reported_down && is_live && !self.is_isolated() {
            self.mark_down(node);
        } else if is_unrefuted && check.suspect_on_failure {
            if self.suspicions.last_message_at <= check.started_at {
                self.suspicions.raise_health_score();
            }
            self.mark_suspect(node);
        }
        if let Some(entry) = self.swim.find(node).map(identity::to_entry) {
            for requester in check.requesters {
                self.send_entries(requester, vec![entry.clone()], false);
            }
        }
    }

    /// Handles a request to confirm a suspicion: checks `suspect` and sends the result to
    /// `requester`.
    pub(super) fn handle_confirm_request(&mut self, requester: NodeId, suspect: NodeId) {
        if self
            .table
            .liveness(suspect)
            .is_some_and(|liveness| liveness < Liveness::Away)
            && let Some(check) = self.start_check(suspect)
        {
            check.requesters.insert(requester);
        } else if let Some(entry) = self.swim.find(suspect).map(identity::to_entry) {
            self.send_entries(requester, vec![entry], false);
        }
    }

    /// Reacts to a member becoming suspect: schedules [`TimerEvent::UnresolvedSuspicionTimeout`],
    /// and checks the member if it is a neighbor.
    pub(super) fn on_member_suspected(&mut self, node: NodeId) {
        self.timers.schedule(
            TimerEvent::UnresolvedSuspicionTimeout(node),
            self.unresolved_suspicion_timeout(),
            self.now,
        );
        if self.is_neighbor(node) {
            self.start_check(node);
        }
    }

    /// Starts a push-pull if another node's suspicion of `node` is still unresolved.
    ///
    /// Either the suspicion has not timed out yet, or the gossip that resolved the suspicion did
    /// not reach this node. Gossip can miss nodes, and the regular push-pull is infrequent.
    pub(super) fn handle_unresolved_suspicion(&mut self, node: NodeId) {
        if self.table.liveness(node) == Some(Liveness::Suspect)
            && self.suspicions.expires_at(node).is_none()
        {
            self.schedule.push_pull_now(self.now);
            self.timers.schedule(
                TimerEvent::UnresolvedSuspicionTimeout(node),
                self.timing().probe_period,
                self.now,
            );
        }
    }

    pub(super) fn unresolved_suspicion_timeout(&self) -> Duration {
        UNRESOLVED_SUSPICION_MULTIPLIER * self.timing().suspect_to_down
    }

    /// Returns true if a gossiped report that this generation of `node` is down can be accepted.
    /// Otherwise starts a direct check.
    pub(super) fn accept_down_report(&mut self, node: NodeId, generation: u64) -> bool {
        let Some(info) = self.table.get(node) else {
            return true;
        };
        if info.liveness >= Liveness::Away || info.generation != generation || info.unresponsive {
            return true;
        }
        let (last_seen, recent_window) = (
            info.last_seen,
            self.timing().probe_period + self.timing().suspect_to_down,
        );
        let seen_recently = last_seen.is_some_and(|at| {
            self.timers.detector_time(self.now).since(at) + self.timing().probe_rtt < recent_window
        });
        // A crashed member is suspect for a while first. Any other report may be an old one from the
        // other side of a partition.
        let could_refute = info.liveness == Liveness::Suspect
            && self.now.since(info.since) >= self.timing().suspect_to_down / 2;
        if could_refute && !seen_recently && !self.is_neighbor(node) {
            return true;
        }
        match self.start_check(node) {
            Some(check) => {
                check.reported_down = true;
                false
            }
            None => true,
        }
    }

    /// Handles a live member that another node's table lists as down. The entry may be old, so this
    /// node first checks a neighbor, and suspects any other member.
    pub(super) fn verify_down_entry(&mut self, node: NodeId) {
        if !self.is_neighbor(node) {
            self.mark_suspect(node);
        } else if self.table.get(node).is_some_and(|info| info.unresponsive) {
            self.mark_down(node);
        } else if let Some(check) = self.start_check(node) {
            check.reported_down = true;
        }
    }

    /// Returns true if another down entry for `node` would change nothing. The member is already
    /// suspect, and will either refute or time out.
    pub(super) fn is_down_entry_redundant(&self, node: NodeId) -> bool {
        !self.is_neighbor(node) && self.table.liveness(node) == Some(Liveness::Suspect)
    }

    /// Marks a member as down and gossips the change.
    fn mark_down(&mut self, node: NodeId) {
        let down = self
            .swim
            .find(node)
            .map(|m| FocaMember::new(m.id().clone(), m.incarnation(), foca::State::Down));
        let effects = self.swim.apply(down.into_iter().collect(), true);
        self.apply_effects(effects, SyncScope::Members(vec![node]), None);
    }
}

// Suspicions.
impl Membership {
    /// Marks a live member as suspect, starts the timeout of the suspicion, and notifies the suspect
    /// and the confirmers.
    pub(super) fn mark_suspect(&mut self, node: NodeId) {
        let Some(member) = self
            .swim
            .find(node)
            .filter(|member| member.state() != foca::State::Down)
        else {
            return;
        };
        let suspect = FocaMember::new(
            member.id().clone(),
            member.incarnation(),
            foca::State::Suspect,
        );
        let effects = self.swim.apply(vec![suspect.clone()], true);
        self.apply_effects(effects, SyncScope::Members(vec![node]), None);
        if self
            .suspicions
            .open
            .get(&node)
            .is_some_and(|suspicion| suspicion.member == suspect)
        {
            return;
        }
        // A member that has not yet responded to a check by this node is not used as a confirmer.
        let can_confirm = |n: &NodeId| {
            *n != node
                && self.table.liveness(*n) == Some(Liveness::Alive)
                && !self.suspicions.awaits_response(*n)
        };
        let others = self.full_neighbors().into_iter().filter(can_confirm);
        let confirmers: BTreeSet<NodeId> = others
            .sample(&mut self.rng, CONFIRMERS)
            .into_iter()
            .collect();
        let now = self.timers.detector_time(self.now);
        let wait = suspicion_timeout(self.config.suspect_to_down, 0, confirmers.len());
        let suspicion = Suspicion {
            member: suspect,
            since: now,
            expires_at: now + wait,
            confirmers,
            confirmed: BTreeSet::new(),
            reference_slowdown: None,
        };
        self.suspicions.open.insert(node, suspicion);
        self.schedule_probe();
        self.timers
            .schedule(TimerEvent::SuspicionTimeout(node), wait, self.now);
        self.timers.schedule(
            TimerEvent::RenotifySuspect(node),
            self.timing().probe_period,
            self.now,
        );
        self.send_member_its_entry(node, true);
        self.request_confirmations(node);
    }

    fn request_confirmations(&mut self, node: NodeId) {
        let Some(entry) = self.swim.find(node).map(identity::to_entry) else {
            return;
        };
        let Some(suspicion) = self.suspicions.open.get(&node) else {
            return;
        };
        let unconfirmed: Vec<NodeId> = suspicion
            .confirmers
            .difference(&suspicion.confirmed)
            .copied()
            .collect();
        for confirmer in unconfirmed {
            self.send_probe(confirmer);
            self.send_entries(confirmer, vec![entry.clone()], true);
        }
    }

    /// Records that `confirmer` could not reach `node` either, which shortens the timeout.
    pub(super) fn record_confirmation(&mut self, node: NodeId, confirmer: NodeId) {
        let now = self.timers.detector_time(self.now);
        let min_timeout = self.config.suspect_to_down;
        let Some(suspicion) = self
            .suspicions
            .open
            .get_mut(&node)
            .filter(|suspicion| suspicion.confirmers.contains(&confirmer))
        else {
            return;
        };
        suspicion.confirmed.insert(confirmer);
        let expires_at = suspicion.since
            + suspicion_timeout(
                min_timeout,
                suspicion.confirmed.len(),
                suspicion.confirmers.len(),
            );
        if expires_at < suspicion.expires_at {
            suspicion.expires_at = expires_at;
            self.timers.schedule(
                TimerEvent::SuspicionTimeout(node),
                expires_at.since(now),
                self.now,
            );
        }
    }

    /// Notifies the suspect again, once per probe period until the suspicion ends.
    pub(super) fn renotify_suspect(&mut self, node: NodeId) {
        let Some(suspicion) = self.suspicions.open.get(&node) else {
            return;
        };
        if self.swim.find(node) != Some(&suspicion.member) {
            self.suspicions.open.remove(&node);
            return;
        }
        self.timers.schedule(
            TimerEvent::RenotifySuspect(node),
            self.timing().probe_period,
            self.now,
        );
        self.send_member_its_entry(node, true);
    }

    /// Marks the suspect as down, unless the suspect has sent a message since the suspicion began
    /// or this node is isolated.
    pub(super) fn handle_suspicion_timeout(&mut self, node: NodeId) {
        let now = self.timers.detector_time(self.now);
        let Some(suspicion) = self
            .suspicions
            .open
            .get_mut(&node)
            .filter(|suspicion| suspicion.expires_at <= now)
        else {
            return;
        };
        if self.swim.find(node) != Some(&suspicion.member) {
            self.suspicions.open.remove(&node);
            return;
        }
        if self
            .table
            .get(node)
            .and_then(|info| info.last_seen)
            .is_some_and(|at| at > suspicion.since)
        {
            suspicion.since = now;
            suspicion.expires_at = now + self.config.suspect_to_down;
            suspicion.confirmed.clear();
            suspicion.reference_slowdown = None;
            self.timers.schedule(
                TimerEvent::SuspicionTimeout(node),
                self.config.suspect_to_down,
                self.now,
            );
            self.request_confirmations(node);
            return;
        }
        let reference_slowdown = suspicion.reference_slowdown;
        let slowdown = self
            .load
            .slowdown_of(node)
            .max(reference_slowdown.unwrap_or(1));
        let min_timeout = self.config.suspect_to_down * slowdown;
        let timeout = suspicion_timeout(
            min_timeout,
            suspicion.confirmed.len(),
            suspicion.confirmers.len(),
        );
        if slowdown > 1 && now < suspicion.since + timeout {
            return;
        }
        if !self.is_isolated() {
            if reference_slowdown.is_some() {
                self.expire_suspicion(node);
            }
        } else if self.all_suspicions_expired(now) {
            let all: Vec<NodeId> = self.suspicions.open.keys().copied().collect();
            all.into_iter().for_each(|node| self.expire_suspicion(node));
        } else if now.since(self.suspicions.last_message_at) > MAX_ISOLATION * self.load.slowdown()
        {
            self.mark_all_down();
        } else {
            self.timers.schedule_within(
                TimerEvent::SuspicionTimeout(node),
                self.timing().probe_period,
                self.now,
            );
        }
    }

    fn all_suspicions_expired(&self, now: MonoTime) -> bool {
        let is_expired = |node| {
            self.suspicions
                .open
                .get(&node)
                .is_some_and(|suspicion| suspicion.expires_at <= now)
        };
        self.swim
            .active()
            .all(|member| is_expired(member.id().node))
    }

    fn expire_suspicion(&mut self, node: NodeId) {
        let Some(suspicion) = self.suspicions.open.remove(&node) else {
            return;
        };
        if self.swim.find(node) == Some(&suspicion.member) {
            self.mark_down(node);
            // A member that is running rejoins when it receives this entry.
            self.send_member_its_entry(node, false);
        }
    }

    /// Marks all members as down after a long isolation. foca then reports that it is idle, which
    /// triggers a rejoin.
    fn mark_all_down(&mut self) {
        let down_updates = self
            .swim
            .active()
            .map(|m| FocaMember::new(m.id().clone(), m.incarnation(), foca::State::Down));
        let down_updates = down_updates.collect();
        let effects = self.swim.apply(down_updates, false);
        self.apply_effects(effects, SyncScope::All, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspicion_timeout_shrinks_with_each_confirmation() {
        let min_timeout = Duration::from_secs(1);
        assert_eq!(suspicion_timeout(min_timeout, 0, 3), 3 * min_timeout);
        assert_eq!(suspicion_timeout(min_timeout, 3, 3), min_timeout);
        assert_eq!(
            suspicion_timeout(min_timeout, 0, 0),
            min_timeout,
            "no other member is available to confirm"
        );
        let steps: Vec<Duration> = (0..=3)
            .map(|n| suspicion_timeout(min_timeout, n, 3))
            .collect();
        assert!(steps.is_sorted_by(|a, b| a > b));
        assert!(
            steps[0] - steps[1] > steps[1] - steps[2],
            "the first confirmation has the largest effect"
        );
    }
}
