//! Routing mesh checks.
//!
//! - E1: a planned stop fails no request. Every node stops routing to a task before the task gets
//!   SIGTERM.
//! - E4: a port never loses all its backends while one of them is serving and reachable, unless a
//!   canary release excludes it from the port.
//! - E5: without a health check, a port is routed only to a task that has opened it.
//!
//! All three apply to the target of an HTTP route as they do to a port.

use super::canary_routes::{RouteKind, may_route};
use super::is_reported_running;
use crate::sim::clock::SECOND;
use crate::sim::context::Context;
use crate::sim::net::Net;
use crate::sim::node::{Node, Nodes};
use peer_model::engine::{ContainerState, Health};
use peer_model::tasks::Task;
use peer_routing::{Backend, Frontend, RouteTable};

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

    for other in nodes.iter().filter(|other| other.core.is_some()) {
        let mut frontends = other.mesh.table.frontends();
        if frontends.any(|(_, backends)| backends.contains(task.id)) {
            ctx.report_violation("E1", || {
                format!(
                    "n{n} stops task {:?} while n{} still routes to it",
                    task.id, other.index
                )
            });
            return;
        }
    }
}

/// Checks E4 when node `n` publishes the route table `next`. By the time the mesh applies it, the
/// node can have later records, by which the table must not be judged.
pub fn check_not_emptied(ctx: &mut Context, nodes: &Nodes, net: &Net, n: usize, next: &RouteTable) {
    for (frontend, backends) in nodes[n].mesh.published.frontends() {
        let is_emptied = next
            .backends(frontend)
            .is_some_and(|after| after.is_empty());
        if !is_emptied {
            continue;
        }

        let kind = RouteKind::of(next, frontend);
        let usable = backends.iter().find(|backend| {
            is_serving_and_reachable(ctx, nodes, net, n, backend)
                && records_allow_route(&nodes[n], backend, kind)
        });
        if let Some(Backend { task, .. }) = usable {
            ctx.report_violation("E4", || {
                format!(
                    "n{n} removed all backends of {frontend}, \
                     but {task:?} is serving and reachable"
                )
            });
            return;
        }
    }
}

/// Checks E5 before node `n` applies the route table `next`.
pub fn check_ports_open(ctx: &mut Context, nodes: &Nodes, n: usize, next: &RouteTable) {
    let closed = next
        .frontends()
        .flat_map(|(_, backends)| backends.iter())
        .find(|backend| has_never_opened(nodes, backend, ctx.now));

    if let Some(Backend { task, target, .. }) = closed {
        ctx.report_violation("E5", || {
            format!("n{n} routes to port {target} of {task:?}, which is closed")
        });
    }
}

/// Returns whether a backend runs without a health check, and has not opened its port yet.
///
/// A route can outlive the attempt that opened the port, so only first attempts are checked.
fn has_never_opened(nodes: &Nodes, backend: &Backend, now: u64) -> bool {
    let Some(host) = nodes.index_of(backend.node) else {
        return false;
    };

    nodes[host].engine.running(backend.task).any(|container| {
        let is_first_run = container.plan.attempt == 0 && container.start_count == 1;
        let has_no_health_check = container.state
            == ContainerState::Running {
                health: Health::None,
            };
        is_first_run && has_no_health_check && container.opens_at(backend.target) > now
    })
}

/// Returns whether a backend really serves its port, and node `n` has no reason to consider the
/// backend's node down.
fn is_serving_and_reachable(
    ctx: &Context,
    nodes: &Nodes,
    net: &Net,
    n: usize,
    backend: &Backend,
) -> bool {
    let Some(host) = nodes.index_of(backend.node) else {
        return false;
    };

    let now = ctx.now;
    let is_warmed_up =
        |node: &Node| node.is_awake(now) && now >= node.started_at + STARTUP_GRACE_US;
    if !is_warmed_up(&nodes[n]) || !is_warmed_up(&nodes[host]) {
        return false;
    }
    if net.is_cut_any(n, host) || now < ctx.disconnected_until {
        return false;
    }

    let mut containers = nodes[host].engine.running(backend.task);
    containers.any(|container| container.serves(now) && container.opens_at(backend.target) <= now)
}

/// Returns whether a node's own records show that it should route to a backend.
fn records_allow_route(node: &Node, backend: &Backend, kind: RouteKind) -> bool {
    let Some(core) = &node.core else {
        return false;
    };

    // All other nodes reject connections from a removed node.
    if core.query().is_removed(backend.node) || core.query().is_removed(node.id) {
        return false;
    }

    let Some(task) = core.inspect().store().task(backend.task) else {
        return false;
    };
    !task.must_stop() && is_reported_running(core, task.id) && may_route(core, task, kind)
}

/// Checks E1 for a client request that failed.
pub fn check_failed_request(
    ctx: &mut Context,
    node: usize,
    frontend: Frontend,
    started_at: u64,
    reason: RequestFailure,
    errors: &[String],
) {
    ctx.log_verbose(Some(node), || {
        format!("request to {frontend} failed: {reason}; {errors:?}")
    });

    let was_fault_free = started_at >= ctx.disturbed_until && ctx.is_fault_free();
    if !was_fault_free {
        return;
    }

    // It is not a violation if the port had no backend to try.
    if reason == RequestFailure::NoBackend && errors.is_empty() {
        return;
    }

    let errors = errors.join("; ");
    ctx.report_violation("E1", || {
        format!("a client request to {frontend} on n{node} failed: {reason}; {errors}")
    });
}
