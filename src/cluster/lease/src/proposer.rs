//! The Paxos proposer: a node's way from follower to candidate to leader, and back.
//!
//! This file has the roles and the transitions back to a follower. `scheduling` decides when to
//! campaign, `promises` is Paxos phase 1, `proposals` is phase 2, and `voter_changes` stores and
//! reverts changes of the voter set.
//!
//! A proposer abandons its ballot as soon as this node promises a higher ballot or adopts a newer
//! voter set from another node.
//!
//! A candidate sends `Prepare` to itself last, when its own promise would complete the majority. A
//! partitioned voter therefore does not promise ballots that no other node has seen, and it can
//! still accept the leader's renewals after the partition heals. For the same reason, a candidate
//! retries with the same ballot until a voter reports a higher promise.

mod promises;
mod proposals;
mod scheduling;
mod voter_changes;

use super::reconfiguration::Retirement;
use super::{LeaderHint, Lease, Output, Timing};
use peer_model::command_log::LogPosition;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::Term;
use peer_model::time::MonoTime;
use peer_model::voter_set::{VoterSet, VoterSetId};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of proposals in flight. It is reached only if responses take this many
/// renewal intervals.
const MAX_PROPOSALS_IN_FLIGHT: usize = 8;

/// Determines when this node campaigns.
#[derive(Debug, Clone, Default)]
pub(super) struct CampaignSchedule {
    /// When to start the next election, unless an event postpones it.
    pub next_at: Option<MonoTime>,
    /// The number of failed campaigns since the last successful election. Used for backoff.
    pub failures: u32,
    /// True while the agent is shutting down. The node still votes but does not campaign.
    pub is_disabled: bool,
    /// Until this time the node campaigns late, because it resigned.
    pub resigned_until: MonoTime,
    /// True from the handover of a leader that is to leave the voter set until the next election.
    /// The node campaigns late.
    pub awaits_successor: bool,
}

impl CampaignSchedule {
    pub fn is_due(&self, now: MonoTime) -> bool {
        self.next_at.is_some_and(|at| at <= now)
    }

    fn record_failure(&mut self) {
        self.failures = self.failures.saturating_add(1);
    }

    /// Moves a scheduled campaign to `until` if it is earlier.
    fn postpone(&mut self, until: MonoTime) {
        if let Some(at) = &mut self.next_at {
            *at = until.max(*at);
        }
    }
}

/// The state of this node as a proposer.
#[derive(Debug, Clone)]
pub(super) enum Role {
    /// Has no ballot of its own.
    Follower,
    /// Is collecting promises (Paxos phase 1).
    Preparing(Preparing),
    /// Has promises from a majority and is sending proposals (Paxos phase 2).
    Leading(Box<Leading>),
}

/// The state of a candidate that is collecting promises.
///
/// Promises are counted against the voter set that the campaign started with. The campaign ends if
/// this node adopts another set.
#[derive(Debug, Clone)]
pub(super) struct Preparing {
    /// The ballot of this campaign.
    pub ballot: Term,
    /// The voters that have promised `ballot`.
    pub promised: BTreeSet<NodeId>,
    /// True once the candidate has sent `Prepare` to itself.
    pub sent_to_self: bool,
    /// The voters that refused because of a grant, with the expiry time of that grant.
    pub granted_until: BTreeMap<NodeId, MonoTime>,
    /// How many times `Prepare` has been sent. Used for backoff.
    pub attempts: u32,
    /// When to send `Prepare` again.
    pub resend_at: MonoTime,
}

/// The state of a proposer that has promises from a majority. It holds the lease once a majority
/// has accepted a proposal.
#[derive(Debug, Clone)]
pub(super) struct Leading {
    /// The ballot, which is also the leader's term.
    pub ballot: Term,
    /// When the majority of promises was reached.
    pub started_at: MonoTime,
    /// The sequence number of the latest proposal.
    pub seq: u64,
    /// The proposals in flight, by sequence number. All of them carry the current voter set.
    pub proposals: BTreeMap<u64, Proposal>,
    /// The end of the lease, or `None` until the first proposal succeeds.
    pub lease_end: Option<MonoTime>,
    /// The id of the last voter set that a majority of that set accepted in this term.
    pub committed: Option<VoterSetId>,
    /// The last position of this node's log when `committed` last changed.
    pub log_at_commit: LogPosition,
    /// The node that is to leave the voter set, or to stay out of it.
    pub retirement: Option<Retirement>,
    /// The change of the voter set that is not committed yet.
    pub change: Option<PendingChange>,
    /// The voters to restore if the lease expires. Set while the latest committed change has left
    /// an even number of voters by adding one, which needs a larger majority but tolerates no more
    /// failures.
    pub fallback: Option<BTreeSet<NodeId>>,
    /// The earliest time for the next change. Set after a change is reverted.
    pub no_change_before: MonoTime,
    /// When each voter, or candidate for the voter set, last accepted a proposal in this term.
    pub last_accepted: BTreeMap<NodeId, MonoTime>,
    /// The nodes that have promised a higher ballot. They refuse every proposal of this term.
    pub promised_higher: BTreeSet<NodeId>,
    /// When to send the next proposal.
    pub renew_at: MonoTime,
    /// When to resend the latest proposal to the voters that have not accepted it.
    pub resend_at: Option<MonoTime>,
}

/// A proposal that is collecting acceptances.
#[derive(Debug, Clone)]
pub(super) struct Proposal {
    /// A time before the proposal was first sent. No grant for it can have started earlier.
    pub started_at: MonoTime,
    /// The nodes that have accepted it.
    pub accepted: BTreeSet<NodeId>,
}

/// A change of the voter set that is proposed, but that no majority of the new set has accepted.
#[derive(Debug, Clone)]
pub(super) struct PendingChange {
    /// When the change was proposed.
    pub since: MonoTime,
    /// The committed voters from before the change, or `None` if this change is itself a revert.
    pub previous: Option<BTreeSet<NodeId>>,
}

impl Leading {
    fn new(ballot: Term, now: MonoTime) -> Self {
        Self {
            ballot,
            started_at: now,
            seq: 0,
            proposals: BTreeMap::new(),
            lease_end: None,
            committed: None,
            log_at_commit: LogPosition::START,
            retirement: None,
            change: None,
            fallback: None,
            no_change_before: now,
            last_accepted: BTreeMap::new(),
            promised_higher: BTreeSet::new(),
            renew_at: now,
            resend_at: None,
        }
    }

    /// Returns true if a proposal has succeeded in this term, even if the lease has ended since.
    pub fn has_acquired_lease(&self) -> bool {
        self.lease_end.is_some()
    }

    /// Returns true if the lease is held at `now` with more than the safety margin left.
    pub fn holds_lease(&self, now: MonoTime, timing: Timing) -> bool {
        self.lease_end
            .is_some_and(|lease_end| now + timing.safety_margin() < lease_end)
    }

    /// Returns when this node steps down unless a proposal succeeds.
    ///
    /// That is the end of the lease minus the safety margin. A proposer that has not acquired the
    /// lease yet gets one lease duration to do so.
    pub fn expires_at(&self, timing: Timing) -> MonoTime {
        match self.lease_end {
            Some(lease_end) => lease_end - timing.safety_margin(),
            None => self.started_at + timing.lease_duration,
        }
    }

    /// Returns the time of the next renewal, resend or expiry, whichever is first.
    pub fn deadline(&self, timing: Timing) -> MonoTime {
        let next = self.expires_at(timing).min(self.renew_at);
        self.resend_at.map_or(next, |at| at.min(next))
    }

    /// Returns the number of proposals made in this term.
    pub fn proposal_count(&self) -> usize {
        usize::try_from(self.seq).unwrap_or(0)
    }

    /// Returns true if so many voters have promised a higher ballot that no proposal can succeed.
    fn is_preempted(&self, voter_set: &VoterSet) -> bool {
        !voter_set.is_majority(voter_set.voters.difference(&self.promised_higher))
    }

    /// Starts the proposal with the next sequence number.
    fn add_proposal(&mut self, now: MonoTime) {
        self.seq += 1;
        let proposal = Proposal {
            started_at: now,
            accepted: BTreeSet::new(),
        };
        self.proposals.insert(self.seq, proposal);

        while self.proposals.len() > MAX_PROPOSALS_IN_FLIGHT {
            self.proposals.pop_first();
        }
    }

    /// Records that `from` has accepted the proposal `seq`. If the proposal has thereby succeeded,
    /// returns the end of the lease that it grants.
    fn record_acceptance(
        &mut self,
        from: NodeId,
        seq: u64,
        voter_set: &VoterSet,
        timing: Timing,
        now: MonoTime,
    ) -> Option<MonoTime> {
        self.last_accepted.insert(from, now);
        self.promised_higher.remove(&from);

        let proposal = self.proposals.get_mut(&seq)?;
        proposal.accepted.insert(from);
        if !voter_set.is_majority(&proposal.accepted) {
            return None;
        }

        // Acceptances do not count if the lease that they would grant has already ended.
        let lease_end = proposal.started_at + timing.lease_duration;
        if now + timing.safety_margin() >= lease_end {
            return None;
        }

        // Earlier proposals could grant only a shorter lease.
        self.proposals = self.proposals.split_off(&seq);
        Some(lease_end)
    }
}

impl Role {
    /// Returns this node's own ballot, or `None` for a follower.
    pub fn ballot(&self) -> Option<Term> {
        match self {
            Role::Follower => None,
            Role::Preparing(preparing) => Some(preparing.ballot),
            Role::Leading(leading) => Some(leading.ballot),
        }
    }
}

// Role transitions.
impl Lease {
    /// Abandons this node's campaign or lease and becomes a follower.
    pub(super) fn step_down(&mut self, now: MonoTime) {
        if let Role::Leading(leading) = &self.role
            && leading.has_acquired_lease()
        {
            self.outputs.push_back(Output::Lost(leading.ballot));
        }

        self.role = Role::Follower;
        self.schedule_campaign(now);
    }

    /// Steps down if the lease is about to end, or was not acquired in time.
    pub(super) fn step_down_if_expired(&mut self, now: MonoTime) {
        let Role::Leading(leading) = &self.role else {
            return;
        };
        if now < leading.expires_at(self.timing) {
            return;
        }

        if !leading.has_acquired_lease() {
            self.campaign.record_failure();
        }
        // A change of the voter set may have cost the majority, so return to the earlier voters.
        self.revert_pending_change();
        self.restore_fallback();
        self.step_down(now);
    }

    /// Abandons a lower ballot of this node after it promised `ballot` to another candidate.
    /// Delays the next campaign so that the other candidate can finish.
    pub(super) fn yield_to(&mut self, ballot: Term, now: MonoTime) {
        if is_injected(Bug::NoStepDown) {
            return;
        }

        // A candidate whose log is behind gives up a higher ballot too.
        let has_higher_ballot = self.role.ballot().is_some_and(|own| own > ballot);
        if has_higher_ballot && !self.log.is_behind() {
            return;
        }

        let wait = self
            .jitter
            .optional_delay(self.timing.resend_interval() * 2);
        // `step_down` schedules the next campaign from the time that it is given.
        self.step_down(now + wait);
    }

    /// Becomes a follower after accepting another node's proposal. That node has promises from
    /// a majority.
    pub(super) fn follow(&mut self, ballot: Term, now: MonoTime) {
        if is_injected(Bug::NoStepDown) {
            return;
        }

        self.campaign.failures = 0;
        self.campaign.awaits_successor = false;
        self.log.required = None;
        self.leader_hint = Some(LeaderHint {
            term: ballot,
            expires: now + self.timing.grant_duration,
        });
        self.step_down(now);
    }

    /// Updates the proposer state after the node `by` released its lease.
    pub(super) fn on_lease_released(&mut self, by: NodeId, now: MonoTime) {
        match &mut self.role {
            Role::Follower => self.schedule_campaign(now),
            Role::Preparing(preparing) => {
                // The grants that blocked this campaign are gone, so retry soon.
                let soon = now + self.timing.candidate_stagger();
                preparing.granted_until.clear();
                preparing.resend_at = preparing.resend_at.min(soon);
            }
            Role::Leading(leading) => {
                leading.last_accepted.remove(&by);
            }
        }
    }

    /// Returns the state of phase 2, if this node is in it.
    pub(super) fn leading(&mut self) -> Option<&mut Leading> {
        match &mut self.role {
            Role::Leading(leading) => Some(leading),
            _ => None,
        }
    }
}
