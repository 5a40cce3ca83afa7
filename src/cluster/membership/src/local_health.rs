//! Local health: the signs that this node itself is the cause of failed probes.
//!
//! As in Lifeguard, a node probes more slowly if its probes fail while it receives nothing, or if
//! it has to refute suspicions.

use peer_model::time::MonoTime;
use std::time::Duration;

/// The upper limit of the local health score. The probe period is multiplied by the score plus one.
const MAX_SCORE: u32 = 4;

/// Lifeguard's local health score, and the time of the last message. Times are on the failure
/// detector's clock, which pauses while this node is stalled.
#[derive(Debug)]
pub(super) struct LocalHealth {
    /// Zero is healthy, and higher is worse.
    score: u32,
    /// When the last direct message from any member arrived.
    last_message_at: MonoTime,
}

impl LocalHealth {
    /// Creates the state of a healthy node.
    pub fn new(now: MonoTime) -> Self {
        Self {
            score: 0,
            last_message_at: now,
        }
    }

    /// Returns true if there is no sign of a problem with this node.
    pub fn is_healthy(&self) -> bool {
        self.score == 0
    }

    /// Returns the factor by which this node slows its probes.
    pub fn multiplier(&self) -> u32 {
        1 + self.score
    }

    /// Returns for how long this node has received no message from any member.
    pub fn silence(&self, now: MonoTime) -> Duration {
        now.since(self.last_message_at)
    }

    /// Records a direct message from any member.
    pub fn record_message(&mut self, now: MonoTime) {
        self.last_message_at = now;
    }

    /// Records that a member answered a probe, which improves the score.
    pub fn record_answer(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Records that a check failed. The failure counts against this node only if no message from
    /// any other member arrived during the check either.
    pub fn record_failed_check(&mut self, started_at: MonoTime) {
        if self.last_message_at <= started_at {
            self.worsen();
        }
    }

    /// Records that another member suspects this node.
    pub fn record_being_suspected(&mut self) {
        self.worsen();
    }

    fn worsen(&mut self) {
        self.score = (self.score + 1).min(MAX_SCORE);
    }
}
