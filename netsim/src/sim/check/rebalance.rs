//! Checks of rebalancing. The checks of updates and drains cover how the moves are carried out.
//!
//! - B1: a rebalancing makes no unnecessary move.
//! - B2: the leader moves tasks by itself only as the policy allows, and only to nodes that have
//!   been up for the rebalancing delay.
//! - B3: every rebalancing ends, and no stateless service stays on a single node.

use super::desired_state::{fits_anywhere, is_plainly_stateless};
use crate::sim::context::Context;
use peer_core::Core;
use peer_core::view::ServiceView;
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits::REBALANCE_DELAY;
use peer_model::node::{Availability, Liveness};
use peer_model::rebalance::{Rebalance, RebalancePolicy};
use peer_model::task::{Task, TaskPhase};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The history of the planned moves and of the nodes' returns.
#[derive(Debug)]
pub struct RebalanceChecker {
    delay: Duration,
    /// The true time at which each observer last saw each node come up.
    came_up: BTreeMap<(usize, NodeId), u64>,
    /// The moves that were already checked.
    checked: BTreeSet<(TaskId, NodeId)>,
}

impl RebalanceChecker {
    /// Creates the checker for a cluster with this rebalancing delay.
    pub fn new(delay: Duration) -> Self {
        Self {
            delay,
            came_up: BTreeMap::new(),
            checked: BTreeSet::new(),
        }
    }

    /// Records that node `n` reported `node` as up.
    pub fn record_node_up(&mut self, n: usize, node: NodeId, now: u64) {
        self.came_up.insert((n, node), now);
    }

    /// Checks B1 and B2 if `rebalance`, which node `n` has just written, is a new rebalancing.
    pub fn check_record(
        &mut self,
        ctx: &mut Context,
        n: usize,
        core: &Core,
        rebalance: &Rebalance,
    ) {
        let known = self.checked.len();
        self.checked
            .extend(rebalance.moves.iter().map(|(task, node)| (*task, *node)));
        if self.checked.len() == known {
            return;
        }
        let store = core.inspect().store();
        // The leader may already have created the first successors.
        let is_successor = |t: &Task| {
            t.desired.is_live()
                && t.replaces
                    .is_some_and(|old| rebalance.moves.contains_key(&old))
        };
        let tasks = || {
            let tasks = store.tasks().filter(|t| t.service == rebalance.service);
            tasks.filter(|t| !t.is_finished(store.status_of(t)) && !is_successor(t))
        };
        let count_after = |node: NodeId| {
            tasks()
                .filter(|t| rebalance.moves.get(&t.id).copied().or(t.node) == Some(node))
                .count()
        };
        for (task, target) in &rebalance.moves {
            if store
                .task(*task)
                .and_then(|task| task.node)
                .is_some_and(|source| count_after(source) < count_after(*target))
            {
                ctx.report_violation("B1", || {
                    format!("n{n} plans an unnecessary move of {task:?}: {rebalance:?}")
                });
            }
        }
        if !rebalance.is_automatic {
            return ctx.coverage.hit("an operator rebalanced a service");
        }
        ctx.coverage
            .hit("the leader rebalanced a service by itself");
        let nodes: BTreeSet<_> = tasks()
            .filter(|task| task.desired.is_live())
            .map(|task| task.node)
            .collect();
        let is_allowed = match core.query().cluster().rebalance_policy {
            RebalancePolicy::Off => false,
            RebalancePolicy::Spread => nodes.len() == 1,
            RebalancePolicy::Even => true,
        };
        // The leader's clock may run up to 3% fast.
        let delay_us = self.delay.as_micros() as u64 * 96 / 100;
        let is_stable = |node: &NodeId| {
            self.came_up.get(&(n, *node)).copied().unwrap_or(0) + delay_us <= ctx.now
        };
        let is_stateless = core
            .query()
            .service(rebalance.service)
            .is_some_and(|s| is_plainly_stateless(&s.spec));
        if !is_allowed || !is_stateless || !rebalance.moves.values().all(is_stable) {
            ctx.report_violation("B2", || format!("n{n} must not start {rebalance:?}"));
        }
    }

    /// Describes a rebalancing that has not ended, or one that is missing (B3). A run with the
    /// production delay ends too early for the second check.
    pub fn unfinished(&self, core: &Core) -> Option<(&'static str, String)> {
        let store = core.inspect().store();
        if let Some(rebalance) = store
            .rebalances()
            .find(|rebalance| !rebalance.moves.is_empty())
        {
            return Some(("B3", format!("{rebalance:?} has not ended")));
        }
        if self.delay >= REBALANCE_DELAY
            || core.query().cluster().rebalance_policy == RebalancePolicy::Off
        {
            return None;
        }
        let members = core.query().nodes();
        let is_concentrated = |service: &ServiceView| {
            let tasks = || {
                store
                    .tasks()
                    .filter(|task| task.service == service.service.id)
            };
            let has_failed = |task: &Task| {
                store
                    .status_of(task)
                    .is_some_and(|status| status.phase >= TaskPhase::Failed)
            };
            let used: BTreeSet<_> = tasks()
                .filter(|task| task.desired.is_live())
                .map(|task| task.node)
                .collect();
            let mut free = members.iter().filter(|member| {
                (member.liveness, member.spec.availability)
                    == (Liveness::Alive, Availability::Active)
                    && !tasks().any(|t| {
                        t.node == Some(member.id) && (t.desired.is_live() || has_failed(t))
                    })
            });
            is_plainly_stateless(&service.spec)
                && fits_anywhere(core, &service.spec)
                && service.running == service.desired
                && service.rollout.as_ref().is_none_or(|rollout| !rollout.state.is_paused())
                // An update that continues after failures keeps its failing tasks beside the old ones.
                && tasks().filter(|task| task.desired.is_live()).count() == service.desired as usize
                && used.len() == 1
                && free.next().is_some()
        };
        let service = core.query().services().into_iter().find(is_concentrated)?;
        Some((
            "B3",
            format!(
                "all replicas of service {} stay on one node",
                service.service.name
            ),
        ))
    }
}
