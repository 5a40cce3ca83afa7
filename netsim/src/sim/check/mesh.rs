//! Routing mesh checks.
//!
//! - E1: a planned stop fails no request. Every node stops routing to a task before the task gets
//!   SIGTERM.
//! - E4: a port never loses all its backends while one of them is serving and reachable.

use super::World;
use crate::sim::world::SECOND;
use peer_model::task::{Task, TaskPhase};
use peer_routing::{Backend, RouteTable};

/// Time that a node gets after its start to learn the cluster state, before E4 applies to it.
const BEARINGS_US: u64 = 15 * SECOND;

impl World {
    pub(super) fn check_withdrawn(&mut self, n: usize, task: &Task) {
        if !self.is_calm() {
            return;
        }
        let leads = |o: &usize| {
            let node = &self.nodes[*o];
            node.core.is_some() && node.mesh.table.ports.values().flat_map(|b| b.iter()).any(|b| b.task == task.id)
        };
        if let Some(other) = (0..self.nodes.len()).find(leads) {
            self.violate("E1", || format!("n{n} stops task {:?} while n{other} still routes to it", task.id));
        }
    }

    /// Checks E4 before node `n` applies the route table `next`.
    pub(in crate::sim) fn check_not_emptied(&mut self, n: usize, next: &RouteTable) {
        let before = &self.nodes[n].mesh.table.ports;
        let emptied = before.iter().filter(|(port, _)| next.ports.get(port).is_some_and(|b| b.is_empty()));
        let lost = emptied.flat_map(|(port, backends)| backends.iter().map(move |b| (port.1, b)));
        let lost = lost.filter(|(_, b)| self.is_good_backend(n, b)).map(|(port, b)| (port, b.task)).next();
        if let Some((port, task)) = lost {
            self.violate("E4", || {
                format!("n{n} removed all backends of port {port}, but {task:?} is serving and reachable")
            });
        }
    }

    fn is_good_backend(&self, n: usize, backend: &Backend) -> bool {
        let Some(o) = self.index_of(backend.node) else { return false };
        let settled = |n: usize| {
            let node = &self.nodes[n];
            node.core.is_some() && node.paused_until <= self.now && self.now >= node.started_at + BEARINGS_US
        };
        let there = settled(n) && settled(o) && !self.net.is_cut_any(n, o) && self.now >= self.shaken_until;
        // All other nodes reject connections from a removed node.
        let known = self.nodes[n].core.as_ref().is_some_and(|core| {
            !core.is_removed(backend.node)
                && !core.is_removed(self.nodes[n].id)
                && core.store().task(backend.task).is_some_and(|t| t.desired.is_live())
                && core.store().status(backend.task).is_some_and(|s| s.phase == TaskPhase::Running)
        });
        there && known && self.nodes[o].engine.running(backend.task).any(|c| c.serves(self.now))
    }

    /// Checks E1 for a client request that failed.
    pub(in crate::sim) fn check_request(&mut self, node: usize, port: u16, came: u64, why: &str, trouble: &[String]) {
        self.trace.say_more(self.now, Some(node), || format!("request to port {port} failed: {why}; {trouble:?}"));
        // It is not a violation if the port had no backend to try.
        let calm_then = came >= self.disturbed_until && self.is_calm();
        if !calm_then || why == "no replica answered" && trouble.is_empty() {
            return;
        }
        let trouble = trouble.join("; ");
        self.violate("E1", || format!("a client request to port {port} on n{node} failed: {why}; {trouble}"));
    }
}
