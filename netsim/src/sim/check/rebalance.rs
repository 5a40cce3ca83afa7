//! Checks of rebalancing. The checks of updates and drains cover how the moves are carried out.
//!
//! - B1: a rebalancing makes no unnecessary move.
//! - B2: the leader moves tasks by itself only as the policy allows, and only to nodes that have
//!   been up for the rebalancing delay.
//! - B3: every rebalancing ends, and no stateless service stays on a single node.

use super::desired_state::{fits_anywhere, is_paused, is_plainly_stateless};
use crate::invariants::Violation;
use crate::sim::context::Context;
use peer_core::Core;
use peer_core::view::{NodeView, ServiceView};
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits::REBALANCE_DELAY;
use peer_model::networks::NetworkSupport;
use peer_model::nodes::{Availability, Liveness};
use peer_model::services::rebalance::{Rebalance, RebalancePolicy};
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{Task, TaskPhase};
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
        // The record of a running rebalancing is written again with the same or fewer moves.
        let known = self.checked.len();
        self.checked
            .extend(rebalance.moves.iter().map(|(task, node)| (*task, *node)));
        if self.checked.len() == known {
            return;
        }

        let tasks = tasks_before_moves(core, rebalance);
        check_moves_needed(ctx, n, core, rebalance, &tasks);

        if !rebalance.is_automatic {
            ctx.coverage.hit("an operator rebalanced a service");
            return;
        }

        ctx.coverage
            .hit("the leader rebalanced a service by itself");
        let is_allowed = match core.query().cluster().rebalance_policy {
            RebalancePolicy::Off => false,
            RebalancePolicy::Spread => is_on_single_node(&tasks),
            RebalancePolicy::Even => true,
        };
        let service = core.query().service(rebalance.service);
        let is_stateless = service.is_some_and(|service| is_plainly_stateless(&service.spec));
        let are_targets_stable = rebalance
            .moves
            .values()
            .all(|target| self.is_stable(n, *target, ctx.now));

        if !is_allowed || !is_stateless || !are_targets_stable {
            ctx.report_violation("B2", || format!("n{n} must not start {rebalance:?}"));
        }
    }

    /// Returns whether the leader `n` has seen `node` as up for the rebalancing delay.
    fn is_stable(&self, n: usize, node: NodeId, now: u64) -> bool {
        // The leader's clock may run up to 3% fast.
        let delay_us = self.delay.as_micros() as u64 * 96 / 100;
        let came_up_at = self.came_up.get(&(n, node)).copied().unwrap_or(0);
        came_up_at + delay_us <= now
    }

    /// Describes a rebalancing that has not ended, or one that is missing (B3).
    pub fn unfinished(&self, core: &Core) -> Option<Violation> {
        let store = core.inspect().store();
        if let Some(rebalance) = store
            .rebalances()
            .find(|rebalance| !rebalance.moves.is_empty())
        {
            return Some(Violation::new("B3", format!("{rebalance:?} has not ended")));
        }

        // A run with the production delay ends before an automatic rebalancing is due.
        if self.delay >= REBALANCE_DELAY {
            return None;
        }
        if core.query().cluster().rebalance_policy == RebalancePolicy::Off {
            return None;
        }

        let members = core.query().nodes();
        let services = core.query().services();
        let service = services
            .iter()
            .find(|service| needs_spreading(core, service, &members))?;
        let name = &service.service.name;
        let message = format!("all replicas of service {name} stay on one node");
        Some(Violation::new("B3", message))
    }
}

/// Returns the live tasks of a service as they were when its rebalancing was planned.
fn tasks_before_moves<'a>(core: &'a Core, rebalance: &Rebalance) -> Vec<&'a Task> {
    // The leader may already have created the first successors, and stopped the first moved tasks.
    let was_live = |task: &Task| task.desired.is_live() || rebalance.moves.contains_key(&task.id);
    let is_successor = |task: &Task| {
        task.desired.is_live()
            && task
                .replaces
                .is_some_and(|old| rebalance.moves.contains_key(&old))
    };

    let store = core.inspect().store();
    store
        .tasks()
        .filter(|task| task.service == rebalance.service)
        .filter(|task| was_live(task) && !is_successor(task))
        .collect()
}

/// Checks B1: after all moves, the source of each move has at least as many `tasks` as its target.
fn check_moves_needed(
    ctx: &mut Context,
    n: usize,
    core: &Core,
    rebalance: &Rebalance,
    tasks: &[&Task],
) {
    let node_after = |task: &Task| rebalance.moves.get(&task.id).copied().or(task.node);
    let count_after = |node: NodeId| {
        tasks
            .iter()
            .filter(|task| node_after(task) == Some(node))
            .count()
    };

    let store = core.inspect().store();
    for (task, target) in &rebalance.moves {
        let source = store.task(*task).and_then(|task| task.node);
        if source.is_some_and(|source| count_after(source) < count_after(*target)) {
            ctx.report_violation("B1", || {
                format!("n{n} plans an unnecessary move of {task:?}: {rebalance:?}")
            });
        }
    }
}

/// Returns whether the live ones among `tasks` all have the same node.
fn is_on_single_node(tasks: &[&Task]) -> bool {
    let live = tasks.iter().filter(|task| task.desired.is_live());
    let nodes: BTreeSet<_> = live.map(|task| task.node).collect();
    nodes.len() == 1
}

/// Returns whether all tasks of a settled, stateless service are on one node while another is free.
fn needs_spreading(core: &Core, service: &ServiceView, members: &[NodeView]) -> bool {
    if !is_plainly_stateless(&service.spec) || !fits_anywhere(core, &service.spec) {
        return false;
    }
    if service.running != service.desired || is_paused(service) {
        return false;
    }

    // An update that continues after failures keeps its failing tasks beside the old ones.
    let tasks: Vec<&Task> = core
        .inspect()
        .store()
        .tasks()
        .filter(|task| task.service == service.service.id)
        .collect();
    let live_count = tasks.iter().filter(|task| task.desired.is_live()).count();
    if live_count != service.desired as usize {
        return false;
    }

    let is_target =
        |node: &NodeView| is_free(core, node, &tasks) && has_networks(node, &service.spec);
    is_on_single_node(&tasks) && members.iter().any(is_target)
}

/// Returns whether a node can attach a task of `spec` to its networks.
fn has_networks(node: &NodeView, spec: &ServiceSpec) -> bool {
    if spec.task.container.networks.is_empty() {
        return true;
    }

    let support = node.description.as_ref().map(|node| &node.network);
    !matches!(support, Some(NetworkSupport::Unavailable(_)))
}

/// Returns whether a node accepts new tasks, and none of `tasks` is live on it or has failed on it.
fn is_free(core: &Core, node: &NodeView, tasks: &[&Task]) -> bool {
    if node.liveness != Liveness::Alive || node.spec.availability != Availability::Active {
        return false;
    }

    let has_failed = |task: &Task| {
        let status = core.inspect().store().status_of(task);
        status.is_some_and(|status| status.phase >= TaskPhase::Failed)
    };
    !tasks
        .iter()
        .filter(|task| task.node == Some(node.id))
        .any(|task| task.desired.is_live() || has_failed(task))
}
