//! Canonical hash of a lease's state, for the model checker.
//!
//! The hash covers exactly the state that affects future behaviour, so that equivalent states are
//! explored only once. It assumes a lease built with [`Lease::without_optional_delays`].
//!
//! Instants are hashed relative to now, in steps of the checker's clock. Their age is capped where
//! it no longer matters. Every struct is destructured in full, so that a new field does not compile
//! until it is hashed or explicitly ignored.
//!
//! The *model checker* is `netsim model`, which explores all orders of the messages and timers of a
//! few nodes. Each hashed field is documented where its struct is defined.

use super::acceptor::Acceptor;
use super::members::{MemberState, Members};
use super::proposer::{CampaignSchedule, Leading, PendingChange, Preparing, Proposal, Role};
use super::reconfiguration::{ChangeGate, Retirement};
use super::recovery::{Recovery, RecoveryResponse};
use super::{DurableState, Lease};
use peer_model::time::MonoTime;
use std::hash::{Hash, Hasher};
use std::time::Duration;

/// Converts instants to a number of clock steps from now.
#[derive(Clone, Copy)]
struct StepClock {
    now: MonoTime,
    step_us: u64,
}

impl StepClock {
    fn new(now: MonoTime, step: Duration) -> Self {
        let step_us = u64::try_from(step.as_micros()).unwrap_or(u64::MAX).max(1);
        Self { now, step_us }
    }

    /// Returns the number of steps until `at`, rounded up.
    fn until(self, at: MonoTime) -> u64 {
        at.0.saturating_sub(self.now.0).div_ceil(self.step_us)
    }

    /// Returns the number of steps since `at`. All ages above `max_age` give the same result.
    fn since(self, at: MonoTime, max_age: Duration) -> u64 {
        let steps = self.now.0.saturating_sub(at.0) / self.step_us;
        let max_steps = u64::try_from(max_age.as_micros()).unwrap_or(u64::MAX) / self.step_us;
        steps.min(max_steps.saturating_add(1))
    }
}

impl Lease {
    /// Writes the canonical state to `hasher`.
    ///
    /// The clock must advance in multiples of `step`, and the outputs must have been drained. The
    /// timing, the reconfiguration timeouts and the gating of changes must stay constant.
    pub fn fingerprint(&self, now: MonoTime, step: Duration, hasher: &mut impl Hasher) {
        let Self {
            me: _,
            timing: _,
            reconfig_timeouts: _,
            durable,
            members,
            log,
            acceptor: Acceptor { grant, released },
            recovery,
            disk_unverified,
            role,
            campaign:
                CampaignSchedule {
                    next_at: campaign_at,
                    // Only affects the jitter.
                    failures: _,
                    is_disabled: is_shutting_down,
                    // Only delays campaigns, and the model has no resignations.
                    resigned_until: _,
                    // Only causes an optional delay.
                    awaits_successor: _,
                },
            highest_round,
            change_gate:
                ChangeGate {
                    is_open: changes_allowed,
                    closes_after_change: _,
                },
            // Informational only.
            leader_hint: _,
            jitter: _,
            outputs,
        } = self;
        debug_assert!(outputs.is_empty());
        let clock = StepClock::new(now, step);

        fingerprint_durable(durable, hasher);
        (disk_unverified, log).hash(hasher);
        if let Some(recovery) = recovery {
            fingerprint_recovery(recovery, clock, hasher);
        }
        recovery.is_some().hash(hasher);
        (released, highest_round, is_shutting_down, changes_allowed).hash(hasher);

        // An expired grant is the same as none.
        let active_grant = grant
            .filter(|grant| grant.expires > now)
            .map(|grant| (grant.ballot, clock.until(grant.expires)));
        active_grant.hash(hasher);
        campaign_at.map(|at| clock.until(at)).hash(hasher);

        self.fingerprint_members(members, clock, hasher);
        match role {
            // Each role first hashes a tag: 0 here, and 1 and 2 in the two functions.
            Role::Follower => 0u8.hash(hasher),
            Role::Preparing(preparing) => fingerprint_preparing(preparing, clock, hasher),
            Role::Leading(leading) => self.fingerprint_leading(leading, clock, hasher),
        }
    }

    fn fingerprint_members(&self, members: &Members, clock: StepClock, hasher: &mut impl Hasher) {
        let Members {
            states,
            removed,
            // In the model, every node may become a voter.
            workers: _,
            ineligible: _,
        } = members;

        // The age of a member's liveness affects only reconfiguration.
        let timeouts = self.reconfig_timeouts;
        let max_age = timeouts
            .replace_after
            .max(timeouts.admit_after)
            .max(timeouts.bootstrap_admit_after);
        let may_reconfigure = self.change_gate.is_open;
        for (node, MemberState { liveness, since }) in states {
            let age = may_reconfigure.then(|| clock.since(*since, max_age));
            (node, *liveness as u8, age).hash(hasher);
        }

        removed.hash(hasher);
    }

    fn fingerprint_leading(&self, leading: &Leading, clock: StepClock, hasher: &mut impl Hasher) {
        let Leading {
            ballot,
            started_at,
            seq,
            proposals,
            lease_end,
            committed,
            log_at_commit,
            retirement,
            change,
            fallback,
            no_change_before,
            last_accepted,
            promised_higher,
            renew_at,
            resend_at,
        } = leading;
        let lease_duration = self.timing.lease_duration;

        (2u8, ballot, seq, committed, promised_higher).hash(hasher);
        (log_at_commit, fallback).hash(hasher);
        if let Some(Retirement {
            node,
            wait_for_spare_until,
        }) = retirement
        {
            (node, clock.until(*wait_for_spare_until)).hash(hasher);
        }
        lease_end.map(|at| clock.until(at)).hash(hasher);
        clock.until(*renew_at).hash(hasher);
        resend_at.map(|at| clock.until(at)).hash(hasher);

        for (seq, proposal) in proposals {
            let Proposal {
                started_at,
                accepted,
            } = proposal;
            (seq, clock.since(*started_at, lease_duration), accepted).hash(hasher);
        }

        // The times of the last acceptances affect only reconfiguration and the choice of spares.
        let voters = &self.durable.voter_set.voters;
        let has_spares = self.members.all().any(|node| !voters.contains(&node));
        if self.change_gate.is_open || has_spares {
            let replace_timeout = self
                .reconfig_timeouts
                .replace_after
                .max(self.reconfig_timeouts.replace_unresponsive_after);
            let max_age = self.timing.grant_duration.max(replace_timeout);
            clock.since(*started_at, max_age).hash(hasher);
            clock.until(*no_change_before).hash(hasher);
            for (node, at) in last_accepted {
                (node, clock.since(*at, max_age)).hash(hasher);
            }
        }

        // Until the lease is acquired, the start of the term determines when the proposer gives up.
        if lease_end.is_none() {
            clock.since(*started_at, lease_duration).hash(hasher);
        }
        if let Some(PendingChange { since, previous }) = change {
            (clock.since(*since, self.timing.commit_timeout()), previous).hash(hasher);
        }
    }
}

fn fingerprint_durable(durable: &DurableState, hasher: &mut impl Hasher) {
    let DurableState {
        promised,
        voter_set,
        round_used,
        promise_floor,
        log_floor,
        restored,
    } = durable;

    (promised, voter_set.id, &voter_set.voters).hash(hasher);
    (round_used, promise_floor, log_floor, restored).hash(hasher);
}

fn fingerprint_preparing(preparing: &Preparing, clock: StepClock, hasher: &mut impl Hasher) {
    let Preparing {
        ballot,
        promised,
        sent_to_self,
        granted_until,
        // Only affects an optional delay.
        attempts: _,
        resend_at,
    } = preparing;

    (1u8, ballot, promised, sent_to_self, clock.until(*resend_at)).hash(hasher);

    for (node, until) in granted_until {
        let left = clock.until(*until);
        if left > 0 {
            (node, left).hash(hasher);
        }
    }
}

fn fingerprint_recovery(recovery: &Recovery, clock: StepClock, hasher: &mut impl Hasher) {
    let Recovery {
        nonce,
        responses,
        old_grants_expire_at,
        trust_disk_at,
        next_query_at,
        // Only affects an optional delay.
        attempts: _,
    } = recovery;

    nonce.hash(hasher);
    clock.until(*old_grants_expire_at).hash(hasher);
    trust_disk_at.map(|at| clock.until(at)).hash(hasher);
    clock.until(*next_query_at).hash(hasher);

    for (
        node,
        RecoveryResponse {
            promised,
            state,
            log,
        },
    ) in responses
    {
        (node, promised, state, log).hash(hasher);
    }
}
