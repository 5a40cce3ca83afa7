//! Suspicion handling: Lifeguard (Dadgar, Phillips and Currey, 2018) on top of foca.
//!
//! Additional rules prevent a partitioned node from marking healthy members as down.
//!
//! - **Suspicion.** A failed probe raises a suspicion. A broken connection or another node's report
//!   is only a hint. It triggers a direct check, and the member is suspected only if it does not
//!   respond. The suspect is notified repeatedly over a stream. A few other members, the
//!   confirmers, check the suspect themselves and report the result.
//! - **Dynamic timeout.** An unconfirmed suspicion lasts three times as long as a fully confirmed
//!   one. In between, the timeout falls with the logarithm of the number of confirmations. It
//!   restarts if the suspect has sent a message since the suspicion began.
//! - **Isolation.** A node that receives no messages at all may be partitioned itself, so it defers
//!   expired suspicions. When messages arrive again, it resends each suspicion and allows time for
//!   a refutation. If the suspicions of all members expire, or the isolation lasts too long, it
//!   marks all members as down together and rejoins.
//! - **Verification.** A report that a member is down is checked first if the member was seen
//!   recently, and always in a small cluster. The two sides of a healed partition therefore do not
//!   mark live members as down.
//! - **Local health.** A node probes more slowly if its probes fail while it receives nothing, or
//!   if it has to refute suspicions.

use super::identity::{self, Member as FocaMember, Timer};
use super::timers::Pending;
use super::{Membership, Output, Scope};
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use peer_model::time::Mono;
use rand::RngExt;
use rand::seq::IteratorRandom;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Lifeguard's K: the number of members that are requested to confirm a suspicion.
const WITNESSES: usize = 3;
/// The timeout of an unconfirmed suspicion, as a multiple of `suspect_to_down`.
const UNCONFIRMED: u32 = 3;
/// The multiple of `suspect_to_down` after which most suspicions are resolved and the suspect has
/// had time to refute.
const OUTCOME_AFTER: u32 = 2;
/// With at most this many live members, every node that learns of a suspicion checks the suspect.
const ALL_ASK: usize = 32;
/// The expected number of nodes that check a suspect in a larger cluster.
const FEW: u32 = 4;
/// A node is isolated after this many probe periods without a message from any member.
const SILENT_PERIODS: u32 = 3;
/// After being isolated for this long, a node concludes that it is partitioned from the cluster.
const ALONE_AFTER: Duration = Duration::from_secs(6);
/// The upper limit of the local health score. The probe period is multiplied by the score plus one.
const MAX_DOUBT: u32 = 4;

/// This node's open suspicions and checks, and its local health. All times are in detector time.
#[derive(Debug, Default)]
pub(super) struct Docket {
    accusations: BTreeMap<NodeId, Accusation>,
    checks: BTreeMap<NodeId, Check>,
    last_heard: Mono,
    /// When the current probe started.
    probed: Mono,
    /// Lifeguard's local health score. Zero is healthy.
    doubt: u32,
}

#[derive(Debug)]
struct Accusation {
    /// The foca timer that marks the suspect as down when it is passed to foca.
    verdict: Timer,
    since: Mono,
    due: Mono,
    asked: BTreeSet<NodeId>,
    confirmed: BTreeSet<NodeId>,
}

/// A direct liveness check in progress.
#[derive(Debug)]
pub(super) struct Check {
    /// The member's state when the check started. A failed check does not apply to a newer
    /// generation, or after the member has refuted with a newer incarnation.
    asked: FocaMember,
    answered: bool,
    /// If true, a failed check raises a suspicion.
    doubted: bool,
    /// True if another node reported the member as down. A failed check then marks it as down.
    condemned: bool,
    /// The members that requested this check and receive its result.
    asked_by: BTreeSet<NodeId>,
}

impl Docket {
    /// Creates an empty table for a healthy node.
    pub fn new(now: Mono) -> Self {
        Self { last_heard: now, probed: now, ..Self::default() }
    }

    /// Returns when this node's suspicion of `node` times out, if it has one.
    pub fn due(&self, node: NodeId) -> Option<Mono> {
        self.accusations.get(&node).map(|accusation| accusation.due)
    }

    /// Drops all suspicions. They are unreliable once this node has had to rejoin.
    pub fn dismiss(&mut self) {
        self.accusations.clear();
    }

    /// Drops the suspicion and the check of `node`.
    pub fn drop_all_about(&mut self, node: NodeId) {
        self.accusations.remove(&node);
        self.checks.remove(&node);
    }

    /// Returns true if `node` is being checked or is suspected by this node.
    pub fn is_asking(&self, node: NodeId) -> bool {
        self.checks.contains_key(&node) || self.accusations.contains_key(&node)
    }

    /// Returns true if `node` is being checked and has not responded yet.
    fn awaits(&self, node: NodeId) -> bool {
        self.checks.get(&node).is_some_and(|check| !check.answered)
    }

    /// Returns true if there are no checks or suspicions and the local health score is zero.
    pub fn is_at_peace(&self) -> bool {
        self.checks.is_empty() && self.accusations.is_empty() && self.doubt == 0
    }

    /// Returns the factor by which this node slows its probes.
    pub fn patience(&self) -> u32 {
        1 + self.doubt
    }

    fn doubt_more(&mut self) {
        self.doubt = (self.doubt + 1).min(MAX_DOUBT);
    }
}

/// Returns Lifeguard's suspicion timeout when `confirmed` of `requested` members have confirmed.
fn patience_with(least: Duration, confirmed: usize, asked: usize) -> Duration {
    let most = least * UNCONFIRMED;
    if asked == 0 || confirmed >= asked {
        return least;
    }
    let share = (confirmed as f64 + 1.0).ln() / (asked as f64 + 1.0).ln();
    most - (most - least).mul_f64(share)
}

// Received messages, isolation and local health.
impl Membership {
    /// Records a direct message from `node`.
    pub(super) fn heard(&mut self, node: NodeId) {
        let now = self.timers.clock(self.now);
        if self.table.hear(node, now) {
            self.out.push_back(Output::Reach(node));
        }
        if let Some(check) = self.docket.checks.get_mut(&node) {
            check.answered = true;
        }
        let silence = now.since(self.docket.last_heard);
        self.docket.last_heard = now;
        if silence > self.silence() {
            self.reopen();
        }
    }

    fn silence(&self) -> Duration {
        self.config.probe_period * SILENT_PERIODS
    }

    fn is_silent(&self) -> bool {
        self.timers.clock(self.now).since(self.docket.last_heard) > self.silence()
    }

    /// Resends and extends all suspicions after isolation ends. The earlier notifications were
    /// probably lost, so the suspects could not refute them.
    fn reopen(&mut self) {
        let now = self.timers.clock(self.now);
        let least = self.config.suspect_to_down;
        let mut open = Vec::new();
        for (node, accusation) in &mut self.docket.accusations {
            accusation.since = now;
            accusation.due = accusation.due.max(now + least);
            open.push((*node, accusation.due));
        }
        for (node, due) in open {
            self.timers.put(Pending::Verdict(node), due.since(now), self.now);
            self.tell_of_itself(node, true);
            self.ask_witnesses(node);
        }
    }

    /// Updates the local health score when foca ends a probe and starts the next one.
    pub(super) fn judge_ourselves(&mut self, failed: bool) {
        let heard_nobody = self.docket.last_heard <= self.docket.probed;
        if failed && heard_nobody {
            self.docket.doubt_more();
        } else if !failed {
            self.docket.doubt = self.docket.doubt.saturating_sub(1);
        }
        self.docket.probed = self.timers.clock(self.now);
    }

    /// Raises the local health score, because another member suspects this node.
    pub(super) fn was_suspected(&mut self) {
        self.docket.doubt_more();
    }
}

// Direct checks.
impl Membership {
    /// Reports that a connection to `node` broke. The member is suspected unless it responds within
    /// two round-trip times.
    pub fn hint_unreachable(&mut self, node: NodeId, now: Mono) {
        if !self.enter(now) || self.table.liveness(node) != Some(Liveness::Alive) {
            return;
        }
        self.doubt(node);
    }

    /// Checks `node` and suspects it if it does not respond.
    pub(super) fn doubt(&mut self, node: NodeId) {
        if let Some(check) = self.check(node) {
            check.doubted = true;
        }
    }

    /// Starts a direct check of `node` unless one is in progress. Returns `None` if foca has no
    /// entry for the member.
    pub(super) fn check(&mut self, node: NodeId) -> Option<&mut Check> {
        if !self.docket.checks.contains_key(&node) {
            let asked = self.swim.find(node)?.clone();
            self.timers.put(Pending::Check(node), 2 * self.config.probe_rtt, self.now);
            self.tell_of_itself(node, true);
            let wanted = self.swim.announce(asked.id().clone());
            self.settle(wanted, Scope::Nobody, None);
            let check = Check { asked, answered: false, doubted: false, condemned: false, asked_by: BTreeSet::new() };
            self.docket.checks.insert(node, check);
            self.quicken();
        }
        self.docket.checks.get_mut(&node)
    }

    pub(super) fn end_check(&mut self, node: NodeId) {
        let Some(check) = self.docket.checks.remove(&node) else { return };
        let member = self.swim.find(node).filter(|member| !check.answered && member.id() == check.asked.id());
        let (is_mute, stands) =
            (member.is_some(), member.is_some_and(|m| m.incarnation() == check.asked.incarnation()));
        if is_mute && self.table.found_mute(node) {
            self.out.push_back(Output::Reach(node));
        }
        let lives = self.table.liveness(node).is_some_and(|liveness| liveness < Liveness::Away);
        if stands && check.condemned && lives && !self.is_silent() {
            self.bring_down(node);
        } else if stands && check.doubted {
            self.accuse(node);
        }
        if let Some(entry) = self.swim.find(node).map(identity::to_entry) {
            for by in check.asked_by {
                self.tell(by, vec![entry.clone()], false);
            }
        }
    }

    /// Handles a request to confirm a suspicion: checks `suspect` and sends the result to
    /// `requester`.
    pub(super) fn bear_witness(&mut self, to: NodeId, about: NodeId) {
        if self.table.liveness(about).is_some_and(|liveness| liveness < Liveness::Away)
            && let Some(check) = self.check(about)
        {
            check.asked_by.insert(to);
        } else if let Some(entry) = self.swim.find(about).map(identity::to_entry) {
            self.tell(to, vec![entry], false);
        }
    }

    /// Reacts to a member becoming suspect: schedules a follow-up, and may check the member
    /// directly.
    pub(super) fn look_into(&mut self, node: NodeId) {
        self.timers.put(Pending::Outcome(node), self.outcome_after(), self.now);
        let live = u32::try_from(self.table.live()).unwrap_or(u32::MAX).max(1);
        if self.table.live() <= ALL_ASK || self.rng.random_range(0..live) < FEW {
            self.check(node);
        }
    }

    /// Starts a push-pull if another node's suspicion of `node` is still unresolved.
    ///
    /// Either that node is still waiting, or the gossip with the outcome did not arrive. Gossip can
    /// miss nodes, and the regular push-pull is infrequent.
    pub(super) fn miss_the_outcome(&mut self, node: NodeId) {
        if self.table.liveness(node) == Some(Liveness::Suspect) && self.docket.due(node).is_none() {
            self.schedule.exchange_now(self.now);
            self.timers.put(Pending::Outcome(node), self.config.probe_period, self.now);
        }
    }

    pub(super) fn outcome_after(&self) -> Duration {
        OUTCOME_AFTER * self.config.suspect_to_down
    }

    /// Returns true if a gossiped report that this generation of `node` is down can be accepted.
    /// Otherwise starts a direct check.
    pub(super) fn believes_in_the_death_of(&mut self, node: NodeId, bump: u64) -> bool {
        let Some(known) = self.table.get(node) else { return true };
        if known.liveness >= Liveness::Away || known.bump != bump || known.mute {
            return true;
        }
        let (heard, fresh) = (known.heard, self.config.probe_period + self.config.suspect_to_down);
        let fresh = heard.is_some_and(|at| self.timers.clock(self.now).since(at) + self.config.probe_rtt < fresh);
        if !fresh && self.table.live() > ALL_ASK {
            return true;
        }
        match self.check(node) {
            Some(check) => {
                check.condemned = true;
                false
            }
            None => true,
        }
    }

    /// Handles a live member that another node's table lists as down. The entry may be old, so a
    /// small cluster checks the member and a large cluster suspects it.
    pub(super) fn take_for_dead(&mut self, node: NodeId) {
        if self.table.live() > ALL_ASK {
            self.accuse(node);
        } else if self.table.get(node).is_some_and(|known| known.mute) {
            self.bring_down(node);
        } else if let Some(check) = self.check(node) {
            check.condemned = true;
        }
    }

    /// Returns true if another down report for `node` would change nothing. The member is already
    /// suspect, and will either refute or time out.
    pub(super) fn is_being_judged(&self, node: NodeId) -> bool {
        self.table.live() > ALL_ASK && self.table.liveness(node) == Some(Liveness::Suspect)
    }

    fn bring_down(&mut self, node: NodeId) {
        let down = self.swim.find(node).map(|m| FocaMember::new(m.id().clone(), m.incarnation(), foca::State::Down));
        let wanted = self.swim.apply(down.into_iter().collect(), true);
        self.settle(wanted, Scope::These(vec![node]), None);
    }
}

// Suspicions.
impl Membership {
    /// Marks a live member as suspect, as a failed probe would.
    pub(super) fn accuse(&mut self, node: NodeId) {
        let Some(member) = self.swim.find(node).filter(|member| member.state() != foca::State::Down) else { return };
        let suspect = FocaMember::new(member.id().clone(), member.incarnation(), foca::State::Suspect);
        let verdict = self.swim.verdict_on(&suspect);
        let wanted = self.swim.apply(vec![suspect], true);
        self.settle(wanted, Scope::These(vec![node]), None);
        self.open(node, verdict);
    }

    /// Starts the timeout of a suspicion, and notifies the suspect and the confirmers.
    pub(super) fn open(&mut self, node: NodeId, verdict: Timer) {
        if self.docket.accusations.get(&node).is_some_and(|open| open.verdict == verdict) {
            return; // foca repeats the suspicion after every failed probe.
        }
        // A member with an unanswered check of its own is not used as a confirmer.
        let can_tell =
            |n: &NodeId| *n != node && self.table.liveness(*n) == Some(Liveness::Alive) && !self.docket.awaits(*n);
        let others = self.swim.active().map(|member| member.id().node).filter(can_tell);
        let asked: BTreeSet<NodeId> = others.sample(&mut self.rng, WITNESSES).into_iter().collect();
        let now = self.timers.clock(self.now);
        let wait = patience_with(self.config.suspect_to_down, 0, asked.len());
        let accusation = Accusation { verdict, since: now, due: now + wait, asked, confirmed: BTreeSet::new() };
        self.docket.accusations.insert(node, accusation);
        self.quicken();
        self.timers.put(Pending::Verdict(node), wait, self.now);
        self.timers.put(Pending::Remind(node), self.config.probe_period, self.now);
        self.tell_of_itself(node, true);
        self.ask_witnesses(node);
    }

    fn ask_witnesses(&mut self, node: NodeId) {
        let Some(entry) = self.swim.find(node).map(identity::to_entry) else { return };
        let Some(open) = self.docket.accusations.get(&node) else { return };
        let silent: Vec<NodeId> = open.asked.difference(&open.confirmed).copied().collect();
        for witness in silent {
            self.tell(witness, vec![entry.clone()], true);
        }
    }

    /// Records that `confirmer` could not reach `node` either, which shortens the timeout.
    pub(super) fn confirm(&mut self, node: NodeId, by: NodeId) {
        let now = self.timers.clock(self.now);
        let least = self.config.suspect_to_down;
        let Some(open) = self.docket.accusations.get_mut(&node).filter(|open| open.asked.contains(&by)) else { return };
        open.confirmed.insert(by);
        let due = open.since + patience_with(least, open.confirmed.len(), open.asked.len());
        if due < open.due {
            open.due = due;
            self.timers.put(Pending::Verdict(node), due.since(now), self.now);
        }
    }

    /// Notifies the suspect again, once per probe period until the suspicion ends.
    pub(super) fn remind(&mut self, node: NodeId) {
        let Some(open) = self.docket.accusations.get(&node) else { return };
        if self.swim.is_moot(&open.verdict) {
            self.docket.accusations.remove(&node);
            return;
        }
        self.timers.put(Pending::Remind(node), self.config.probe_period, self.now);
        self.tell_of_itself(node, true);
    }

    pub(super) fn reach_verdict(&mut self, node: NodeId) {
        let now = self.timers.clock(self.now);
        let Some(open) = self.docket.accusations.get_mut(&node).filter(|open| open.due <= now) else { return };
        if self.swim.is_moot(&open.verdict) {
            self.docket.accusations.remove(&node);
            return;
        }
        if self.table.get(node).and_then(|known| known.heard).is_some_and(|at| at > open.since) {
            open.since = now;
            open.due = now + self.config.suspect_to_down;
            open.confirmed.clear();
            self.timers.put(Pending::Verdict(node), self.config.suspect_to_down, self.now);
            self.ask_witnesses(node);
            return;
        }
        if !self.is_silent() {
            return self.deliver(node);
        }
        if self.all_are_due(now) {
            let all: Vec<NodeId> = self.docket.accusations.keys().copied().collect();
            all.into_iter().for_each(|node| self.deliver(node));
        } else if now.since(self.docket.last_heard) > ALONE_AFTER {
            self.be_alone();
        } else {
            self.timers.put(Pending::Verdict(node), self.config.probe_period, self.now);
        }
    }

    fn all_are_due(&self, now: Mono) -> bool {
        let due = |node| self.docket.accusations.get(&node).is_some_and(|open| open.due <= now);
        self.swim.active().all(|member| due(member.id().node))
    }

    fn deliver(&mut self, node: NodeId) {
        let Some(open) = self.docket.accusations.remove(&node) else { return };
        if self.swim.is_moot(&open.verdict) {
            return;
        }
        let wanted = self.swim.timer(open.verdict);
        self.settle(wanted, Scope::Nobody, None);
    }

    /// Marks all members as down after a long isolation. foca then reports that it is idle, which
    /// triggers a rejoin.
    fn be_alone(&mut self) {
        let dead = self.swim.active().map(|m| FocaMember::new(m.id().clone(), m.incarnation(), foca::State::Down));
        let dead = dead.collect();
        let wanted = self.swim.apply(dead, false);
        self.settle(wanted, Scope::All, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patience_shrinks_with_each_witness() {
        let least = Duration::from_secs(1);
        assert_eq!(patience_with(least, 0, 3), 3 * least);
        assert_eq!(patience_with(least, 3, 3), least);
        assert_eq!(patience_with(least, 0, 0), least, "no other member is available to confirm");
        let steps: Vec<Duration> = (0..=3).map(|n| patience_with(least, n, 3)).collect();
        assert!(steps.is_sorted_by(|a, b| a > b));
        assert!(steps[0] - steps[1] > steps[1] - steps[2], "the first confirmation has the largest effect");
    }
}
