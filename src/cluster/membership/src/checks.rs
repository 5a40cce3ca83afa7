//! Direct checks: requests that test whether one specific member responds.
//!
//! A check fails if the member itself sends no message within two round trips. The member is then
//! unresponsive until its next message.
//!
//! A check starts for one of these reasons:
//!
//! - **A sign of failure.** An unanswered probe, a late heartbeat or a broken connection triggers a
//!   check and an indirect probe. The member is suspected if both fail.
//! - **Verification.** A report that a member is down triggers a direct check first if the member
//!   was seen recently, had no time to refute a suspicion, or is a neighbor. The two sides of a
//!   healed partition therefore do not mark live members as down.
//! - **Confirmation.** Another node suspects the member. If that node requested the check, it
//!   receives the result.
//!
//! A member has at most one check in progress, which may serve several of these purposes.
//!
//! `swim` holds foca's state, and `table` is this crate's member table.

use super::identity::{self, Member as FocaMember};
use super::table::MemberInfo;
use super::timers::TimerEvent;
use super::{Membership, Output, Reply, SyncScope};
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::time::MonoTime;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A direct check in progress.
#[derive(Debug)]
pub(super) struct Check {
    /// The member's state when the check started. A failed check does not apply to a newer
    /// generation, or after the member has refuted with a newer incarnation.
    member_at_start: FocaMember,
    /// When the check started, on the detector's clock, which pauses while this node is stalled.
    started_at: MonoTime,
    /// True if the member has sent a direct message since then.
    responded: bool,
    /// If true, a failed check raises a suspicion. An answer to an indirect probe clears the flag.
    suspect_on_failure: bool,
    /// True if another node reported the member as down. A failed check then marks the member as
    /// down.
    reported_down: bool,
    /// The members that requested this check and receive its result.
    requesters: BTreeSet<NodeId>,
}

impl Check {
    fn new(member_at_start: FocaMember, started_at: MonoTime) -> Self {
        Self {
            member_at_start,
            started_at,
            responded: false,
            suspect_on_failure: false,
            reported_down: false,
            requesters: BTreeSet::new(),
        }
    }
}

/// This node's direct checks in progress.
#[derive(Debug, Default)]
pub(super) struct Checks {
    by_member: BTreeMap<NodeId, Check>,
}

impl Checks {
    /// Returns the number of checks.
    pub fn len(&self) -> usize {
        self.by_member.len()
    }

    /// Returns true if no member is being checked.
    pub fn is_empty(&self) -> bool {
        self.by_member.is_empty()
    }

    /// Returns true if `node` is being checked.
    pub fn contains(&self, node: NodeId) -> bool {
        self.by_member.contains_key(&node)
    }

    /// Returns the members that are being checked.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.by_member.keys().copied().collect()
    }

    /// Returns true if `node` is being checked and has not responded yet.
    pub fn awaits_response(&self, node: NodeId) -> bool {
        self.by_member
            .get(&node)
            .is_some_and(|check| !check.responded)
    }

    /// Records a direct message from `node`, so that a check of `node` succeeds.
    pub fn record_response(&mut self, node: NodeId) {
        if let Some(check) = self.by_member.get_mut(&node) {
            check.responded = true;
        }
    }

    /// Records that `node` answered an indirect probe, so it is unreachable only from this node.
    pub fn record_indirect_answer(&mut self, node: NodeId) {
        if let Some(check) = self.by_member.get_mut(&node) {
            check.suspect_on_failure = false;
        }
    }

    /// Drops the check of `node` without a result.
    pub fn cancel(&mut self, node: NodeId) {
        self.by_member.remove(&node);
    }

    /// Removes and returns the check of `node` if it has lasted for at least `timeout`. Load can
    /// extend the timeout, so a check may outlast its timer.
    fn take_if_over(&mut self, node: NodeId, timeout: Duration, now: MonoTime) -> Option<Check> {
        let check = self.by_member.get(&node)?;
        if now.since(check.started_at) < timeout {
            return None;
        }

        self.by_member.remove(&node)
    }
}

impl Membership {
    /// Reports that a connection to `node` broke. The member is suspected unless it responds within
    /// two round-trip times.
    pub fn hint_unreachable(&mut self, node: NodeId, now: MonoTime) {
        if !self.begin_input(now) {
            return;
        }

        if self.table.liveness(node) == Some(Liveness::Alive) {
            self.check_and_suspect(node);
        }
    }

    /// Checks `node` and probes it indirectly. Raises a suspicion if both fail. Does nothing if a
    /// check is already in progress.
    pub(super) fn check_and_suspect(&mut self, node: NodeId) {
        if !self.table.is_live(node) || self.checks.contains(node) {
            return;
        }

        let Some(check) = self.start_check(node) else {
            return;
        };
        check.suspect_on_failure = true;

        let target = check.member_at_start.id().clone();
        self.probe_indirectly(&target);
    }

    /// Starts a direct check of `node` unless one is in progress, and returns the check. Returns
    /// `None` if foca has no entry for the member.
    pub(super) fn start_check(&mut self, node: NodeId) -> Option<&mut Check> {
        if !self.checks.contains(node) {
            let member = self.swim.find(node)?.clone();
            // The timer has the timeout without load. If load has extended the timeout when the
            // timer fires, `handle_extended_timeouts` ends the check at a later probe.
            let timeout = 2 * self.config.probe_rtt;
            self.timers
                .schedule(TimerEvent::CheckTimeout(node), timeout, self.now);

            // The member responds to both messages. One uses a stream, and the other a datagram.
            self.send_member_its_entry(node, Reply::Requested);
            self.announce_to(member.id().clone());

            let check = Check::new(member, self.detector_now());
            self.checks.by_member.insert(node, check);
            self.schedule_probe();
        }

        self.checks.by_member.get_mut(&node)
    }

    /// Ends the direct check of `node` if it has timed out, and sends the result to the requesters.
    pub(super) fn finish_check(&mut self, node: NodeId) {
        let now = self.detector_now();
        // Unlike `config`, `timing` includes the current extension for load.
        let timeout = 2 * self.timing().probe_rtt;
        let Some(check) = self.checks.take_if_over(node, timeout, now) else {
            return;
        };

        if !check.responded {
            self.handle_failed_check(node, &check);
        }

        for requester in check.requesters {
            self.send_check_result(requester, node);
        }
    }

    /// Marks a member that did not respond as unresponsive, and possibly as suspect or down.
    fn handle_failed_check(&mut self, node: NodeId, check: &Check) {
        let Some(member) = self.swim.find(node) else {
            return;
        };
        // The failure is no evidence about another generation.
        if member.id() != check.member_at_start.id() {
            return;
        }

        let became_unresponsive = self.table.mark_unresponsive(node);
        if became_unresponsive {
            self.outputs.push_back(Output::ReachabilityChanged(node));
        }

        // The member has refuted a suspicion during the check, so it is running.
        if member.incarnation() != check.member_at_start.incarnation() {
            return;
        }

        // This node is isolated if it has received no message from any member for a while. A check
        // that is only a confirmation takes neither branch.
        if check.reported_down && self.table.is_live(node) && !self.is_isolated() {
            self.mark_down(node);
        } else if check.suspect_on_failure {
            self.local_health.record_failed_check(check.started_at);
            self.mark_suspect(node);
        }
    }

    /// Sends this node's entry for `checked` to `requester`. Any state other than alive confirms
    /// the requester's suspicion. The request contains the suspect's entry. If the requester is a
    /// full node, this node has merged that entry before the check.
    fn send_check_result(&mut self, requester: NodeId, checked: NodeId) {
        if let Some(entry) = self.swim.find(checked).map(identity::to_entry) {
            self.send_entries(requester, vec![entry], Reply::NotRequested);
        }
    }

    /// Handles a request to confirm a suspicion: checks `suspect` and sends the result to
    /// `requester`. Responds at once if the suspect is no longer live.
    pub(super) fn handle_confirm_request(&mut self, requester: NodeId, suspect: NodeId) {
        if !self.table.is_live(suspect) {
            self.send_check_result(requester, suspect);
            return;
        }

        if let Some(check) = self.start_check(suspect) {
            check.requesters.insert(requester);
        }
    }

    /// Returns true if a gossiped report that this generation of `node` is down can be accepted
    /// now. Otherwise starts a direct check, which marks the member as down if it fails.
    pub(super) fn accept_down_report(&mut self, node: NodeId, generation: u64) -> bool {
        if !self.must_verify_down_report(node, generation) {
            return true;
        }

        match self.start_check(node) {
            Some(check) => {
                check.reported_down = true;
                false
            }
            // foca has no entry for the member, so no check is possible.
            None => true,
        }
    }

    /// Returns true if this node must check `node` itself before it accepts that this generation of
    /// the member is down.
    fn must_verify_down_report(&self, node: NodeId, generation: u64) -> bool {
        let Some(info) = self.table.get(node) else {
            return false;
        };
        // Only a report about a generation that is live here contradicts the table.
        if !info.is_live() || info.generation != generation {
            return false;
        }
        // The member has already failed a check by this node.
        if info.unresponsive {
            return false;
        }

        // A crashed member is suspect for a while first. Any other report may be an old one from
        // the other side of a partition. Half of the suspicion timeout counts as enough time.
        let had_time_to_refute = info.liveness == Liveness::Suspect
            && self.now.since(info.since) >= self.timing().suspect_to_down / 2;
        if !had_time_to_refute {
            return true;
        }

        self.was_seen_recently(info) || self.is_neighbor(node)
    }

    /// Returns true if the member's last message is too recent for a probe and a suspicion to have
    /// run their course since.
    fn was_seen_recently(&self, info: &MemberInfo) -> bool {
        let Some(last_seen) = info.last_seen else {
            return false;
        };

        let timing = self.timing();
        let silence = self.detector_now().since(last_seen);
        silence + timing.probe_rtt < timing.probe_period + timing.suspect_to_down
    }

    /// Handles a live member that another node's table lists as down. The entry may be old, so this
    /// node first checks a neighbor, and suspects any other member.
    pub(super) fn verify_down_entry(&mut self, node: NodeId) {
        if !self.is_neighbor(node) {
            self.mark_suspect(node);
        } else if self.is_unresponsive(node) {
            self.mark_down(node);
        } else if let Some(check) = self.start_check(node) {
            check.reported_down = true;
        }
    }

    /// Returns true if another table that lists `node` as down would change nothing. The member is
    /// already suspect, and will either refute or time out.
    pub(super) fn is_down_entry_redundant(&self, node: NodeId) -> bool {
        !self.is_neighbor(node) && self.table.liveness(node) == Some(Liveness::Suspect)
    }

    /// Marks a member as down and gossips the change.
    pub(super) fn mark_down(&mut self, node: NodeId) {
        let member = self.swim.find(node);
        let update = member.map(|member| identity::with_state(member, foca::State::Down));

        let effects = self.swim.apply_and_gossip(Vec::from_iter(update));
        self.apply_effects(effects, SyncScope::Members(vec![node]), None);
    }
}
