//! The timing of automatic rebalancing: its checks, and the pause after each rebalancing.
//!
//! The times here are derived from the [rebalancing delay](crate::rebalance).

use super::SoftState;
use crate::ReconcileInput;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::services::rebalance::Moves;
use peer_model::time::MonoTime;
use std::collections::BTreeSet;
use std::time::Duration;

/// Number of checks for automatic rebalancing per rebalancing delay.
const REBALANCE_CHECKS: u32 = 6;
/// A node is flapping if it needs a service's tasks again within this many rebalancing delays.
const FLAPPING_DELAYS: u32 = 20;
/// The longest pause between two automatic rebalancings of a service.
const MAX_REBALANCE_PAUSE: Duration = Duration::from_secs(6 * 60 * 60);

/// An automatic rebalancing, and the pause before the next one.
#[derive(Debug, Clone)]
pub(super) struct AutomaticRebalance {
    /// The tasks that were moved, each with its new node.
    moves: Moves,
    started: MonoTime,
    pause: Duration,
}

impl AutomaticRebalance {
    /// Returns whether the next `moves` show that this rebalancing has failed. `delay` is how long
    /// a node must have been ready before it receives tasks.
    fn has_failed(&self, moves: &Moves, delay: Duration, now: MonoTime) -> bool {
        // A move that succeeds replaces its task, so the same task cannot be moved again.
        if self.moves.keys().any(|task| moves.contains_key(task)) {
            return true;
        }

        // A node that recently received tasks and needs them again keeps failing.
        let is_recent = now.since(self.started) < self.pause + delay * FLAPPING_DELAYS;
        let targets: BTreeSet<&NodeId> = moves.values().collect();
        is_recent && self.moves.values().any(|node| targets.contains(node))
    }
}

impl SoftState {
    pub(crate) fn next_rebalance_check(&self) -> MonoTime {
        self.next_rebalance_check
    }

    /// Returns whether a check for automatic rebalancing is due, and schedules the next one if so.
    pub(crate) fn take_rebalance_check(&mut self, input: &ReconcileInput, now: MonoTime) -> bool {
        if now < self.next_rebalance_check {
            return false;
        }

        self.next_rebalance_check = now + input.rebalance_delay / REBALANCE_CHECKS;
        self.rebalanced
            .retain(|service, _| input.records.service(*service).is_some());
        true
    }

    /// Returns whether the node has been available, and able to run new tasks, for `delay`.
    pub(crate) fn is_stable(&self, node: NodeId, delay: Duration, now: MonoTime) -> bool {
        self.available.get(&node).is_some_and(|since| {
            now.since(*since) >= delay || is_injected(Bug::RebalancesToUnstableNode)
        })
    }

    /// Starts the pause before the service's next automatic rebalancing. The pause is `delay`, and
    /// doubles with each consecutive rebalancing that has failed.
    pub(crate) fn record_rebalance(
        &mut self,
        service: ServiceId,
        moves: &Moves,
        delay: Duration,
        now: MonoTime,
    ) {
        let pause = match self.rebalanced.get(&service) {
            Some(last) if last.has_failed(moves, delay, now) => {
                (last.pause * 2).min(MAX_REBALANCE_PAUSE)
            }
            _ => delay,
        };

        let rebalance = AutomaticRebalance {
            moves: moves.clone(),
            started: now,
            pause,
        };
        self.rebalanced.insert(service, rebalance);
    }

    /// Returns whether the pause after the service's last automatic rebalancing has ended.
    pub(crate) fn may_rebalance(&self, service: ServiceId, now: MonoTime) -> bool {
        self.rebalanced
            .get(&service)
            .is_none_or(|last| now.since(last.started) >= last.pause)
    }
}
