//! Routing mesh checks.
//!
//! - E1: a planned stop fails no request. Every node stops routing to a task before the task gets
//!   SIGTERM.
//! - E4: a port never loses all its backends while one of them is serving and reachable, unless a
//!   canary release excludes it from the port.
//! - E5: without a health check, a port is routed only to a task that has opened it.

use super::canary_routes::may_route;
use crate::sim::clock::SECOND;
use crate::sim::context::Context;
use crate::sim::net::Net;
use crate::sim::node::Nodes;
use peer_model::engine::{ContainerState, Health};
use peer_model::task::{Task, TaskPhase};
use peer_routing::{Backend, RouteTable};

/// Time that a node gets after its start to learn the cluster state, before E4 applies to it.
const STARTUP_GRACE_US: u64 = 15 * SECOND;

/// The reason why a client request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RequestFailure {
    /// No backend accepted the request in time.
    #[error("no replica answered")]
    NoBackend,
    /// The backend's container exited while it served the request.
    #[error("the container exited during the request")]
    ContainerExited,
}

/// Checks E1 before node `n` stops `task`.
pub fn check_deregistered(ctx: &mut Context, nodes: &Nodes, n: usize, task: &Task) {
    if !ctx.is_fault_free() {
        return;
    }
    let routes_to_task = |o: &usize| {
        let node = &nodes[*o];
        node.core.is_some()
            && node
                .mesh
                .table
                .ports
                .values()
                .any(|backends| backends.contains(task.id))
    };
    if let Some(other) = (0..nodes.len()).find(routes_to_task) {
        ctx.report_violation("E1", || {
            format!(
                "n{n} stops task {:?} while n{other} still routes to it",
                task.id
            )
        });
    }
}

/// Checks E4 before node `n` applies the route table `next`.
pub fn check_not_emptied(ctx: &mut Context, nodes: &Nodes, net: &Net, n: usize, next: &RouteTable) {
    let before = &nodes[n].mesh.table.ports;
    let emptied = before
        .iter()
        .filter(|(port, _)| next.ports.get(*port).is_some_and(|b| b.is_empty()));
    let lost = emptied.flat_map(|(port, backends)| backends.iter().map(move |b| (*port, b)));
    let mut lost = lost
        .filter(|(port, b)| is_usable_backend(ctx, nodes, net, n, b, next.options(*port).preview));
    if let Some(((_, port), Backend { task, .. })) = lost.next() {
        ctx.report_violation("E4", || {
            format!(
                "n{n} removed all backends of port {port}, but {task:?} is serving and reachable"
            )
        });
    }
}

/// Checks E5 before node `n` applies the route table `next`.
///
/// A route can outlive the attempt that opened the port, so only first attempts are checked.
pub fn check_ports_open(ctx: &mut Context, nodes: &Nodes, n: usize, next: &RouteTable) {
    let is_closed = |backend: &&Backend| {
        let mut containers = nodes
            .index_of(backend.node)
            .into_iter()
            .flat_map(|o| nodes[o].engine.running(backend.task));
        containers.any(|c| {
            (c.plan.attempt, c.start_count) == (0, 1)
                && c.state
                    == ContainerState::Running {
                        health: Health::None,
                    }
                && c.opens_at(backend.target) > ctx.now
        })
    };
    if let Some(Backend { task, target, .. }) =
        next.ports.values().flat_map(|b| b.iter()).find(is_closed)
    {
        ctx.report_violation("E5", || {
            format!("n{n} routes to port {target} of {task:?}, which is closed")
        });
    }
}

fn is_usable_backend(
    ctx: &Context,
    nodes: &Nodes,
    net: &Net,
    n: usize,
    backend: &Backend,
    is_preview: bool,
) -> bool {
    let Some(o) = nodes.index_of(backend.node) else {
        return false;
    };
    let is_warmed_up = |n: usize| {
        let node = &nodes[n];
        node.core.is_some()
            && node.paused_until <= ctx.now
            && ctx.now >= node.started_at + STARTUP_GRACE_US
    };
    let reachable = is_warmed_up(n)
        && is_warmed_up(o)
        && !net.is_cut_any(n, o)
        && ctx.now >= ctx.disconnected_until;
    // All other nodes reject connections from a removed node.
    let known_running = nodes[n].core.as_ref().is_some_and(|core| {
        !core.query().is_removed(backend.node)
            && !core.query().is_removed(nodes[n].id)
            && core
                .inspect()
                .store()
                .task(backend.task)
                .is_some_and(|t| t.desired.is_live() && may_route(core, t, is_preview))
            && core
                .inspect()
                .store()
                .status(backend.task)
                .is_some_and(|s| s.phase == TaskPhase::Running)
    });
    reachable
        && known_running
        && nodes[o]
            .engine
            .running(backend.task)
            .any(|c| c.serves(ctx.now) && c.opens_at(backend.target) <= ctx.now)
}

/// Checks E1 for a client request that failed.
pub fn check_failed_request(
    ctx: &mut Context,
    node: usize,
    port: u16,
    started_at: u64,
    reason: RequestFailure,
    errors: &[String],
) {
    ctx.log_verbose(Some(node), || {
        format!("request to port {port} failed: {reason}; {errors:?}")
    });
    // It is not a violation if the port had no backend to try.
    let was_fault_free = started_at >= ctx.disturbed_until && ctx.is_fault_free();
    if !was_fault_free || reason == RequestFailure::NoBackend && errors.is_empty() {
        return;
    }
    let errors = errors.join("; ");
    ctx.report_violation("E1", || {
        format!("a client request to port {port} on n{node} failed: {reason}; {errors}")
    });
}
