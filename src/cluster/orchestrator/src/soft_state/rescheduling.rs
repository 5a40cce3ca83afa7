//! The limits on *rescheduling*, which replaces the tasks of failed nodes: a rate limit, and a
//! delay after many nodes have failed at once.

use super::SoftState;
use crate::{Records, TaskFilter};
use peer_model::ids::NodeId;
use peer_model::time::MonoTime;
use peer_scheduler::NodeInfo;
use std::collections::BTreeMap;
use std::time::Duration;

/// Losing more than a third of the nodes within this window is a mass failure. A problem on the
/// leader itself is then more likely than real failures.
const MASS_FAILURE_WINDOW: Duration = Duration::from_secs(10);
/// Delay before tasks are rescheduled after a mass failure. If this node is still the leader
/// afterwards, a majority has granted or renewed its lease in the meantime, so the problem is not
/// local.
const MASS_FAILURE_DELAY: Duration = Duration::from_millis(750);
/// Rate limit for rescheduling tasks from lost nodes. The limit is a tenth of all live tasks if
/// that is higher.
const RESCHEDULES_PER_SECOND: usize = 5;
const RESCHEDULE_PERIOD: Duration = Duration::from_secs(1);

/// Rate limiter for rescheduling the tasks of lost nodes.
#[derive(Debug, Default, Clone)]
pub(crate) struct RescheduleLimiter {
    /// The end of the current period, in which `tokens` more tasks may be rescheduled.
    period_end: MonoTime,
    tokens: usize,
    /// No task is rescheduled before this time, because of a mass failure.
    suspended_until: Option<MonoTime>,
}

impl RescheduleLimiter {
    /// Takes the token for one task, or returns the time at which to retry.
    pub fn take_token(&mut self, records: &dyn Records, now: MonoTime) -> Result<(), MonoTime> {
        if let Some(until) = self.suspended_until
            && until > now
        {
            return Err(until);
        }

        if now >= self.period_end {
            let live_tasks = records
                .tasks(TaskFilter::All)
                .filter(|task| task.desired.is_live())
                .count();
            self.period_end = now + RESCHEDULE_PERIOD;
            self.tokens = RESCHEDULES_PER_SECOND.max(live_tasks / 10);
        }

        if self.tokens == 0 {
            return Err(self.period_end);
        }
        self.tokens -= 1;
        Ok(())
    }
}

impl SoftState {
    /// Suspends rescheduling after a mass failure. Returns true if the suspension has changed.
    pub(crate) fn update_reschedule_suspension(
        &mut self,
        nodes: &BTreeMap<NodeId, NodeInfo>,
        now: MonoTime,
    ) -> bool {
        let suspended_until = self
            .latest_mass_failure(nodes, now)
            .map(|at| at + MASS_FAILURE_DELAY);

        let has_changed = self.reschedule_limiter.suspended_until != suspended_until;
        self.reschedule_limiter.suspended_until = suspended_until;
        has_changed
    }

    /// Returns when the last node went down, if the recent failures amount to a mass failure.
    fn latest_mass_failure(
        &self,
        nodes: &BTreeMap<NodeId, NodeInfo>,
        now: MonoTime,
    ) -> Option<MonoTime> {
        let recent_failures: Vec<MonoTime> = self
            .down
            .values()
            .copied()
            .filter(|since| now.since(*since) < MASS_FAILURE_WINDOW)
            .collect();

        // A single failed node is never a mass failure, even in a small cluster.
        if recent_failures.len() < 2 {
            return None;
        }

        let members = nodes.values().filter(|node| !node.spec.removed).count();
        if recent_failures.len() * 3 <= members {
            return None;
        }

        recent_failures.into_iter().max()
    }
}
