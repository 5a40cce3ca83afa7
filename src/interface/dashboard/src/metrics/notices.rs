//! Counters for the core's notices.
//!
//! A [`Notice`] is an occurrence on this node that the agent writes to its log. It is unrelated to
//! the cluster events that `docker events` shows.

use super::scrape::Scrape;
use peer_core::io::Notice;
use peer_model::tasks::TaskPhase;
use prometheus_client::metrics::counter::Counter;

/// Counts of the core's notices since the agent started.
#[derive(Debug, Default)]
pub struct NoticeCounters {
    nodes_up: Counter,
    nodes_down: Counter,
    leases_acquired: Counter,
    leases_lost: Counter,
    voter_set_changes: Counter,
    tasks_failed: Counter,
    tasks_rejected: Counter,
    rollouts_completed: Counter,
    rollouts_paused: Counter,
    rollbacks: Counter,
    warnings: Counter,
}

impl NoticeCounters {
    /// Increments the counter for `notice`, if it has one.
    pub fn count(&self, notice: &Notice) {
        let counter = match notice {
            Notice::NodeUp(_) => &self.nodes_up,
            Notice::NodeDown(_) => &self.nodes_down,
            Notice::LeaseAcquired { .. } => &self.leases_acquired,
            Notice::LeaseLost { .. } => &self.leases_lost,
            Notice::VoterSetChanged { .. } => &self.voter_set_changes,
            Notice::TaskStatus { phase, .. } if *phase == TaskPhase::Failed.as_str() => {
                &self.tasks_failed
            }
            Notice::TaskStatus { phase, .. } if *phase == TaskPhase::Rejected.as_str() => {
                &self.tasks_rejected
            }
            Notice::RolloutState {
                state: "completed", ..
            } => &self.rollouts_completed,
            Notice::RolloutState {
                state: "paused" | "rollback_paused",
                ..
            } => &self.rollouts_paused,
            Notice::RolloutState {
                state: "rollback_started",
                ..
            } => &self.rollbacks,
            Notice::TaskStatus { .. }
            | Notice::RolloutState { .. }
            | Notice::RebalanceStarted { .. }
            | Notice::Info(_)
            | Notice::Removed => return,
            Notice::RecordsDiscarded { .. } | Notice::Warning(_) => &self.warnings,
        };

        counter.inc();
    }

    /// Adds all counters to the response for Prometheus.
    pub(super) fn add_to(&self, scrape: &mut Scrape) {
        scrape.add(
            "nodes_up",
            "Times this node saw a node come up",
            self.nodes_up.clone(),
        );
        scrape.add(
            "nodes_down",
            "Times this node saw a node go down",
            self.nodes_down.clone(),
        );

        scrape.add(
            "leases_acquired",
            "Times this node acquired the lease",
            self.leases_acquired.clone(),
        );
        scrape.add(
            "leases_lost",
            "Times this node lost or released the lease",
            self.leases_lost.clone(),
        );
        scrape.add(
            "voter_set_changes",
            "Voter set changes that this node observed",
            self.voter_set_changes.clone(),
        );

        scrape.add(
            "tasks_failed",
            "Failed task attempts on this node",
            self.tasks_failed.clone(),
        );
        scrape.add(
            "tasks_rejected",
            "Tasks on this node that could not be started",
            self.tasks_rejected.clone(),
        );

        scrape.add(
            "rollouts_completed",
            "Updates completed while this node was the leader",
            self.rollouts_completed.clone(),
        );
        scrape.add(
            "rollouts_paused",
            "Updates and rollbacks paused while this node was the leader",
            self.rollouts_paused.clone(),
        );
        scrape.add(
            "rollbacks",
            "Automatic rollbacks started while this node was the leader",
            self.rollbacks.clone(),
        );

        scrape.add(
            "warnings",
            "Warnings in this agent's log",
            self.warnings.clone(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notices_are_counted_by_kind() {
        let counters = NoticeCounters::default();
        counters.count(&Notice::LeaseAcquired { term: 1 });
        counters.count(&Notice::LeaseAcquired { term: 2 });
        let mut scrape = Scrape::new();
        counters.add_to(&mut scrape);
        let text = scrape.encode();
        assert!(text.contains("\npeer_leases_acquired_total 2\n"), "{text}");
        assert!(text.contains("\npeer_leases_lost_total 0\n"), "{text}");
    }
}
