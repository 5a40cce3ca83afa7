//! The durations of the lease protocol, and the timeouts for changes of the voter set.
//!
//! A grant lasts for a fixed time. The lease is slightly shorter, so that it ends before the grants
//! do.

use peer_model::injected_bugs::{Bug, is_injected};
use std::time::Duration;

/// The durations of the lease protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// How long a voter's grant lasts, measured from when the voter receives the proposal.
    pub grant_duration: Duration,
    /// How long the leader's lease lasts, measured from before it sends the proposal.
    ///
    /// If clock rates are within 1 ± r, this must be at most `grant_duration * (1 - r) / (1 + r)`.
    /// It is capped at 94% of `grant_duration`, which allows r = 3%.
    pub lease_duration: Duration,
    /// How often the leader renews its lease. Capped at half of `lease_duration`. That is often
    /// enough, because unanswered proposals are resent long before the next renewal.
    pub renew_interval: Duration,
}

impl Timing {
    /// Limits the durations to values that keep the protocol safe.
    pub(super) fn clamped(self) -> Self {
        let grant_duration = self.grant_duration.max(Duration::from_millis(10));
        let mut lease_duration = self
            .lease_duration
            .min(grant_duration * 94 / 100)
            .max(Duration::from_millis(6));
        let renew_interval = self
            .renew_interval
            .clamp(Duration::from_millis(1), lease_duration / 2);

        if is_injected(Bug::ActsAfterLeaseExpiry) {
            lease_duration = grant_duration * 2;
        }
        if is_injected(Bug::NoDriftMargin) {
            lease_duration = grant_duration;
        }

        Self {
            grant_duration,
            lease_duration,
            renew_interval,
        }
    }

    /// Returns how long before the end of its lease the leader stops acting. This gives its last
    /// decisions time to be sent.
    pub(super) fn safety_margin(self) -> Duration {
        self.lease_duration / 18
    }

    /// Returns the delay between successive candidates, so that the first usually wins before the
    /// second starts.
    pub(super) fn candidate_stagger(self) -> Duration {
        self.lease_duration / 28
    }

    /// Returns how long to wait for a response before resending a message.
    pub(super) fn resend_interval(self) -> Duration {
        self.lease_duration / 10
    }

    /// Returns how long a candidate whose log is behind lets the other voters campaign. It covers
    /// the stagger of five voters and one election.
    pub(super) fn behind_candidate_delay(self) -> Duration {
        self.lease_duration / 4
    }

    /// Returns how long a change of the voter set may stay uncommitted before it is reverted.
    pub(super) fn commit_timeout(self) -> Duration {
        self.lease_duration / 3
    }
}

/// The timeouts after which the leader changes the voter set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReconfigTimeouts {
    /// How long a voter must be both down and silent towards the leader before it is replaced. A
    /// value that is too short replaces voters that are only restarting.
    pub replace_after: Duration,
    /// How long a live voter may ignore lease messages (for example, because its disk is stalled)
    /// before it is replaced. Replacement requires another node that does respond.
    pub replace_unresponsive_after: Duration,
    /// How long a node must have been alive before it can become a voter.
    pub admit_after: Duration,
    /// Replaces `admit_after` while there are fewer than three voters. It is short because losing a
    /// single voter then loses the quorum and possibly all cluster state.
    pub bootstrap_admit_after: Duration,
}

impl Default for ReconfigTimeouts {
    fn default() -> Self {
        Self {
            replace_after: Duration::from_secs(10),
            replace_unresponsive_after: Duration::from_secs(30),
            admit_after: Duration::from_secs(2),
            bootstrap_admit_after: Duration::from_millis(200),
        }
    }
}
