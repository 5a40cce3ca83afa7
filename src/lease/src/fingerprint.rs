//! Canonical hash of a lease's state, for the model checker.
//!
//! The hash covers exactly the state that affects future behaviour, so that equivalent states are
//! explored only once. It assumes a lease built with [`Lease::without_optional_delays`].
//!
//! Instants are hashed relative to now, in steps of the checker's clock. Their age is capped where
//! it no longer matters. Every struct is destructured in full, so that a new field does not compile
//! until it is hashed or explicitly ignored.

use super::recovery::{Answer, Doubt, MAX_BACKOFF};
use super::reconfiguration::Members;
use super::proposer::{Change, Leading, Preparing, Role, Round};
use super::{Durable, Lease};
use peer_model::time::Mono;
use std::hash::{Hash, Hasher};
use std::time::Duration;

/// Converts instants to a number of clock steps from now.
#[derive(Clone, Copy)]
struct Steps {
    now: Mono,
    step: u64,
}

impl Steps {
    /// Returns the number of steps until `at`, rounded up.
    fn until(self, at: Mono) -> u64 {
        at.0.saturating_sub(self.now.0).div_ceil(self.step)
    }

    /// Returns the number of steps since `at`. All ages above `max_age` give the same result.
    fn since(self, at: Mono, relevant: Duration) -> u64 {
        let relevant = u64::try_from(relevant.as_micros()).unwrap_or(u64::MAX) / self.step;
        (self.now.0.saturating_sub(at.0) / self.step).min(relevant.saturating_add(1))
    }
}

impl Lease {
    /// Writes the canonical state to `hasher`.
    ///
    /// The clock must advance in multiples of `step`, and the outputs must have been drained. The
    /// timing, the reconfiguration timeouts and the gating of changes must stay constant.
    pub fn outline(&self, now: Mono, step: Duration, into: &mut impl Hasher) {
        let Self {
            me: _,
            timing: _,
            upkeep: _,
            durable: Durable { promised, electorate, round_used, floor, put_back },
            unsaved,
            doubt,
            trusts_its_disk,
            grant,
            released,
            role,
            campaign_at,
            // Only affects the jitter.
            failures: _,
            highest_round,
            // Informational only.
            hearsay: _,
            retired,
            changes_allowed,
            gated: _,
            removed,
            members: Members { states, gone },
            chance: _,
            outputs,
        } = self;
        debug_assert!(outputs.is_empty());
        let steps = Steps { now, step: u64::try_from(step.as_micros()).unwrap_or(u64::MAX).max(1) };
        (promised, electorate.id, &electorate.voters, round_used, floor, put_back).hash(into);
        trusts_its_disk.hash(into);
        doubt.as_ref().map(|doubt| outline_doubt(doubt, steps, into)).is_some().hash(into);
        (unsaved, released, highest_round, retired, changes_allowed).hash(into);
        grant.filter(|g| g.expires > now).map(|g| (g.ballot, steps.until(g.expires))).hash(into);
        campaign_at.map(|at| steps.until(at)).hash(into);
        // The age of a member's liveness affects only reconfiguration.
        let relevant = self.upkeep.replace_after.max(self.upkeep.admit_after).max(self.upkeep.admit_first_after);
        for (node, (state, since)) in states {
            (node, *state as u8, changes_allowed.then(|| steps.since(*since, relevant))).hash(into);
        }
        (gone, removed).hash(into);
        match role {
            Role::Follower => 0u8.hash(into),
            Role::Preparing(preparing) => outline_preparing(preparing, steps, into),
            Role::Leading(leading) => self.outline_leading(leading, steps, into),
        }
    }

    fn outline_leading(&self, leading: &Leading, steps: Steps, into: &mut impl Hasher) {
        let Leading {
            ballot,
            began,
            seq,
            rounds,
            until,
            committed,
            change,
            no_change_before,
            heard,
            estranged,
            // Only selects between the compact and the full form of a proposal.
            unread: _,
            renew_at,
            resend_at,
        } = leading;
        let holder = self.timing.holder;
        (2u8, ballot, seq, committed, estranged).hash(into);
        (until.map(|at| steps.until(at)), steps.until(*renew_at), resend_at.map(|at| steps.until(at))).hash(into);
        for (seq, Round { began, accepted }) in rounds {
            (seq, steps.since(*began, holder), accepted).hash(into);
        }
        // The times of the last acceptances affect only reconfiguration and the choice of spares.
        let spares = self.members.states.keys().any(|n| !self.durable.electorate.voters.contains(n));
        if self.changes_allowed || spares {
            let upkeep = self.upkeep.replace_after.max(self.upkeep.replace_mute_after);
            let relevant = self.timing.acceptor.max(upkeep);
            steps.since(*began, relevant).hash(into);
            steps.until(*no_change_before).hash(into);
            for (node, at) in heard {
                (node, steps.since(*at, relevant)).hash(into);
            }
        }
        if until.is_none() {
            steps.since(*began, holder).hash(into);
        }
        if let Some(Change { since, previous }) = change {
            (steps.since(*since, holder / 3), previous).hash(into);
        }
    }
}

fn outline_preparing(preparing: &Preparing, steps: Steps, into: &mut impl Hasher) {
    let Preparing { ballot, promised, asked_self, granted_until, tries, resend_at } = preparing;
    (1u8, ballot, promised, asked_self, steps.until(*resend_at)).hash(into);
    // The backoff stops growing after the third attempt.
    (*tries).min(3).hash(into);
    for (node, until) in granted_until {
        let left = steps.until(*until);
        if left > 0 {
            (node, left).hash(into);
        }
    }
}

fn outline_doubt(doubt: &Doubt, steps: Steps, into: &mut impl Hasher) {
    let Doubt { nonce, answers, grants_end, trust_at, ask_at, tries } = doubt;
    (nonce, steps.until(*grants_end), trust_at.map(|at| steps.until(at)), steps.until(*ask_at)).hash(into);
    // The backoff stops growing at this limit.
    (*tries).min(MAX_BACKOFF).hash(into);
    for (node, Answer { promised, sure }) in answers {
        (node, promised, sure).hash(into);
    }
}
