//! The restart policy, with backoff for crash loops.
//!
//! Each node applies the policy locally, so restarts need no leader (see ARCHITECTURE.md).
//!
//! A *short run* is an attempt that ends within ten seconds. The policy's delay applies to the
//! first three consecutive short runs. After that the delay doubles up to one minute, but is never
//! shorter than the policy's delay. A run of ten seconds resets the backoff.
//!
//! An attempt that ended during an outage restarts immediately, unless the backoff is already
//! active.
//!
//! As in Swarm, `max_attempts` counts restarts, but restarts after an outage are exempt. Only a job
//! that has used up its restarts stays down even after an outage. If the policy has no window, the
//! count is in the task's status, which survives an agent restart. With a window, only the restarts
//! since the agent's start count.

use peer_model::backoff::Backoff;
use peer_model::spec::{RestartCondition, RestartPolicy};
use peer_model::tasks::TaskPhase;
use peer_model::time::MonoTime;
use std::collections::VecDeque;
use std::time::Duration;

/// An attempt that ends sooner than this after its start is a short run.
const SHORT_RUN: Duration = Duration::from_secs(10);
/// Number of consecutive short runs before the backoff starts.
const BACKOFF_THRESHOLD: u32 = 3;
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Maximum number of restart times kept for a policy with a window.
const MAX_RECORDED_RESTARTS: usize = 4_096;

/// The outcome of applying the restart policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RestartDecision {
    RestartAfter(Duration),
    GiveUp,
}

/// The result of an ended attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AttemptOutcome {
    /// The number of earlier restarts that count toward `max_attempts`.
    pub restarts: u32,
    /// The attempt's terminal phase.
    pub phase: TaskPhase,
    /// Whether the attempt ended during an engine or agent outage. The task then restarts without
    /// the policy's delay, unless the backoff is active.
    pub during_outage: bool,
    /// Whether the task restarts even if it has used up `max_attempts`.
    pub ignores_limit: bool,
}

/// A task's restart history since the agent's start.
#[derive(Debug, Default)]
pub(super) struct RestartHistory {
    /// The times of the restarts that count toward `max_attempts`, oldest first.
    restarts: VecDeque<MonoTime>,
    consecutive_short_runs: u32,
}

impl RestartHistory {
    /// Records the end of an attempt. `run_time` is `None` for an attempt that began before the
    /// agent's start, which never counts as a short run.
    pub fn record_end(&mut self, run_time: Option<Duration>) {
        match run_time {
            Some(run_time) if run_time < SHORT_RUN => {
                self.consecutive_short_runs = self.consecutive_short_runs.saturating_add(1)
            }
            _ => self.consecutive_short_runs = 0,
        }
    }

    /// Records a restart that counts toward `max_attempts`.
    pub fn record_restart(&mut self, now: MonoTime) {
        self.restarts.push_back(now);
        if self.restarts.len() > MAX_RECORDED_RESTARTS {
            self.restarts.pop_front();
        }
    }

    /// Decides whether to restart the task, and after what delay.
    pub fn decide(
        &self,
        policy: &RestartPolicy,
        outcome: AttemptOutcome,
        now: MonoTime,
    ) -> RestartDecision {
        let allowed = match policy.condition {
            RestartCondition::None => false,
            RestartCondition::OnFailure => outcome.phase != TaskPhase::Complete,
            RestartCondition::Any => true,
        };
        if !allowed {
            return RestartDecision::GiveUp;
        }
        if !outcome.ignores_limit && self.attempts_exhausted(policy, outcome.restarts, now) {
            return RestartDecision::GiveUp;
        }

        RestartDecision::RestartAfter(self.delay(policy.delay, outcome.during_outage))
    }

    fn attempts_exhausted(&self, policy: &RestartPolicy, restarts: u32, now: MonoTime) -> bool {
        // Zero means no limit.
        if policy.max_attempts == 0 {
            return false;
        }

        // A window of zero means no window, so all restarts count.
        let used = if policy.window.is_zero() {
            u64::from(restarts)
        } else {
            self.restarts
                .iter()
                .filter(|at| now.since(**at) <= policy.window)
                .count() as u64
        };
        used >= policy.max_attempts
    }

    fn delay(&self, policy_delay: Duration, during_outage: bool) -> Duration {
        if self.consecutive_short_runs <= BACKOFF_THRESHOLD {
            return if during_outage {
                Duration::ZERO
            } else {
                policy_delay
            };
        }

        // A policy without a delay must also back off.
        let backoff = Backoff {
            first: policy_delay.max(Duration::from_millis(500)),
            max: policy_delay.max(MAX_BACKOFF),
        };
        backoff.delay(self.consecutive_short_runs - BACKOFF_THRESHOLD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: MonoTime = MonoTime(1_000_000_000);

    fn failed(restarts: u32) -> AttemptOutcome {
        AttemptOutcome {
            restarts,
            phase: TaskPhase::Failed,
            during_outage: false,
            ignores_limit: false,
        }
    }

    fn delays(policy: &RestartPolicy, ends: usize) -> Vec<u64> {
        let mut history = RestartHistory::default();
        (0..ends)
            .map(|_| {
                history.record_end(Some(Duration::from_secs(1)));
                match history.decide(policy, failed(0), NOW) {
                    RestartDecision::RestartAfter(delay) => delay.as_secs(),
                    RestartDecision::GiveUp => panic!("gave up"),
                }
            })
            .collect()
    }

    #[test]
    fn delay_doubles_after_three_short_runs_up_to_a_minute() {
        assert_eq!(
            delays(&RestartPolicy::default(), 8),
            [5, 5, 5, 10, 20, 40, 60, 60]
        );
        let no_delay = RestartPolicy {
            delay: Duration::ZERO,
            ..RestartPolicy::default()
        };
        assert_eq!(delays(&no_delay, 8), [0, 0, 0, 1, 2, 4, 8, 16]);
        let long_delay = RestartPolicy {
            delay: Duration::from_secs(90),
            ..RestartPolicy::default()
        };
        assert_eq!(delays(&long_delay, 6), [90; 6]);
    }

    #[test]
    fn long_run_resets_backoff() {
        let mut history = RestartHistory::default();
        for _ in 0..6 {
            history.record_end(Some(Duration::from_secs(1)));
        }
        history.record_end(Some(SHORT_RUN));
        let decision = history.decide(&RestartPolicy::default(), failed(7), NOW);
        assert_eq!(
            decision,
            RestartDecision::RestartAfter(Duration::from_secs(5))
        );
    }

    #[test]
    fn restart_after_outage_is_immediate_unless_crash_looping() {
        let mut history = RestartHistory::default();
        let outcome = AttemptOutcome {
            during_outage: true,
            ..failed(0)
        };
        history.record_end(None);
        assert_eq!(
            history.decide(&RestartPolicy::default(), outcome, NOW),
            RestartDecision::RestartAfter(Duration::ZERO)
        );
        for _ in 0..4 {
            history.record_end(Some(Duration::ZERO));
        }
        assert_eq!(
            history.decide(&RestartPolicy::default(), outcome, NOW),
            RestartDecision::RestartAfter(Duration::from_secs(10))
        );
    }

    #[test]
    fn restart_condition_selects_which_exits_restart() {
        let history = RestartHistory::default();
        let complete = AttemptOutcome {
            phase: TaskPhase::Complete,
            ..failed(0)
        };
        for (condition, after_failure, after_success) in [
            (RestartCondition::None, false, false),
            (RestartCondition::OnFailure, true, false),
            (RestartCondition::Any, true, true),
        ] {
            let policy = RestartPolicy {
                condition,
                ..RestartPolicy::default()
            };
            assert_eq!(
                history.decide(&policy, failed(0), NOW) != RestartDecision::GiveUp,
                after_failure
            );
            assert_eq!(
                history.decide(&policy, complete, NOW) != RestartDecision::GiveUp,
                after_success
            );
        }
    }

    #[test]
    fn max_attempts_applies_in_total_or_per_window() {
        let without_window = RestartPolicy {
            max_attempts: 2,
            ..RestartPolicy::default()
        };
        let history = RestartHistory::default();
        assert_ne!(
            history.decide(&without_window, failed(1), NOW),
            RestartDecision::GiveUp
        );
        assert_eq!(
            history.decide(&without_window, failed(2), NOW),
            RestartDecision::GiveUp
        );

        let windowed = RestartPolicy {
            window: Duration::from_secs(60),
            ..without_window
        };
        let mut history = RestartHistory::default();
        history.record_restart(NOW);
        history.record_restart(NOW + Duration::from_secs(30));
        assert_eq!(
            history.decide(&windowed, failed(2), NOW + Duration::from_secs(31)),
            RestartDecision::GiveUp
        );
        assert_ne!(
            history.decide(&windowed, failed(2), NOW + Duration::from_secs(61)),
            RestartDecision::GiveUp
        );
    }
}
