//! Checks of the routes during canary releases.
//!
//! - C1: a node's published ports, HTTP routes and virtual IPs split the traffic as its records
//!   specify.
//! - C2: until its release is promoted, a canary task receives traffic only as part of a canary
//!   group with a share above 0, or on a preview port before the node has the abort.
//!
//! C1 takes the groups from the node's records. C2 takes them from the history of all leaders.

use super::canary::CanaryChecker;
use crate::invariants::Violation;
use crate::sim::context::Context;
use crate::sim::node::{Node, Nodes};
use peer_core::Core;
use peer_model::canary::{Canary, CanaryPhase};
use peer_model::ids::{ObjectId, ServiceId};
use peer_model::record::{Key, Value};
use peer_model::services::Service;
use peer_model::tasks::{Task, TaskPhase};
use peer_network::NetworkTable;
use peer_network::table::{Name, Target};
use peer_routing::{Backends, Frontend, RouteTable, RouteTarget};
use std::net::Ipv4Addr;

/// The split of a service's traffic that one node's records specify. It is computed without the
/// product's own functions.
#[derive(Debug, Clone, Copy)]
struct ExpectedSplit<'a> {
    canary: &'a Canary,
    is_aborted: bool,
    percent: u8,
}

impl<'a> ExpectedSplit<'a> {
    /// Returns `None` if the service has no canary slots.
    fn of(core: &'a Core, service: ServiceId) -> Option<Self> {
        let store = core.inspect().store();
        let canary = store
            .rollout(service)?
            .canary
            .as_ref()
            .filter(|canary| !canary.slots.is_empty())?;
        let has_abort = store
            .canary_command(service)
            .is_some_and(|command| command.abort && command.canary == canary.id);
        let is_aborted = has_abort || canary.phase == CanaryPhase::Aborted;

        Some(Self {
            canary,
            is_aborted,
            percent: if is_aborted { 0 } else { canary.percent },
        })
    }
}

/// The two kinds of routes, for which a release has different rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteKind {
    /// A port, virtual IP or name that follows the release's share.
    Ordinary,
    /// A preview port, which leads to the canary tasks until the release is aborted.
    Preview,
}

impl RouteKind {
    /// Returns the kind of a published port or an HTTP route.
    pub fn of(table: &RouteTable, frontend: Frontend) -> Self {
        if table.options(frontend).preview {
            Self::Preview
        } else {
            Self::Ordinary
        }
    }
}

/// Returns whether a node's records allow it to route to a ready task.
pub fn may_route(core: &Core, task: &Task, kind: RouteKind) -> bool {
    if task.is_stray_canary(core.inspect().store().rollout(task.service)) {
        return false;
    }
    let Some(split) = ExpectedSplit::of(core, task.service) else {
        return true;
    };

    let is_canary = split.canary.has_slot(task.slot);
    match kind {
        RouteKind::Preview if split.is_aborted => !is_canary,
        RouteKind::Preview => is_canary,
        RouteKind::Ordinary => !is_canary || split.percent > 0,
    }
}

/// Checks C1 and C2 for the tables that node `n`'s core has just computed.
pub fn check_routes(
    ctx: &mut Context,
    nodes: &Nodes,
    n: usize,
    core: &Core,
    history: &CanaryChecker,
) {
    let store = core.inspect().store();
    for service in history.services.iter().filter_map(|id| store.service(*id)) {
        let split = ExpectedSplit::of(core, service.id);
        let routes = ServiceRoutes {
            nodes,
            core,
            history,
            service: service.id,
            split,
        };
        if let Some(Violation { invariant, message }) = routes.check(ctx, &nodes[n], service) {
            ctx.report_violation(invariant, || {
                format!("on n{n}, {message}; its records specify {split:?}")
            });
        }
    }
}

/// Checks that a router without pending updates has the splits of its core's table (C1).
pub fn check_router(ctx: &mut Context, node: &Node) {
    let table = node
        .core
        .as_ref()
        .and_then(|core| core.query().network_table());
    let is_idle = node.router.busy_until().is_none();
    let applied = &node.router.table.splits;

    if is_idle && table.is_some_and(|table| table.splits != *applied) {
        ctx.report_violation("C1", || {
            format!(
                "the router of n{} has the outdated splits {applied:?}",
                node.index
            )
        });
    }
}

/// One service in the view of one node.
struct ServiceRoutes<'a> {
    nodes: &'a Nodes,
    core: &'a Core,
    history: &'a CanaryChecker,
    service: ServiceId,
    split: Option<ExpectedSplit<'a>>,
}

impl ServiceRoutes<'_> {
    /// Returns the first violation in the frontends or the virtual IPs of the service.
    fn check(&self, ctx: &mut Context, node: &Node, service: &Service) -> Option<Violation> {
        let ports = self.core.inspect().ports(service);
        let routed_ports = ports.into_iter().filter(peer_routing::is_routed);
        let routes = self.core.inspect().routes(service).iter();
        let route_targets = routes.filter_map(|route| RouteTarget::of(service.id, route));

        let frontends = routed_ports
            .map(|port| Frontend::Port((port.protocol, port.published)))
            .chain(route_targets.map(Frontend::Route));
        for frontend in frontends {
            if let Some(violation) = self.check_frontend(ctx, &node.mesh.published, frontend) {
                return Some(violation);
            }
        }

        let table = self.core.query().network_table()?;
        let store = self.core.inspect().store();
        let Value::VirtualIps(record) = store.get(&Key::VirtualIps(service.id))? else {
            return None;
        };
        for (network, ip) in &record.addresses {
            if let Some(violation) = self.check_virtual_ip(ctx, table, &service.name, *network, *ip)
            {
                return Some(violation);
            }
        }

        None
    }

    fn is_canary(&self, task: &Task) -> bool {
        self.split
            .is_some_and(|split| split.canary.has_slot(task.slot))
    }

    fn live_tasks(&self) -> impl Iterator<Item = &Task> {
        self.core
            .inspect()
            .store()
            .tasks_of(self.service)
            .filter(|task| task.desired.is_live())
    }

    /// Returns whether the task's container would accept a connection.
    fn serves(&self, task: &Task, now: u64) -> bool {
        let node = task.node.and_then(|node| self.nodes.index_of(node));
        node.is_some_and(|n| {
            self.nodes[n]
                .engine
                .running(task.id)
                .any(|container| container.serves(now))
        })
    }

    /// Iterates over the ready tasks. During a fault, a node may have reason to avoid any task, so
    /// there are none.
    fn ready_tasks(&self, ctx: &Context) -> impl Iterator<Item = &Task> {
        let is_fault_free = ctx.is_fault_free();
        let now = ctx.now;
        self.live_tasks()
            .filter(move |task| is_fault_free && self.is_ready(task, now))
    }

    /// Returns whether a task is reported as running, and really serves on an intact node.
    fn is_ready(&self, task: &Task, now: u64) -> bool {
        let status = self.core.inspect().store().status_of(task);
        let is_reported = status.is_some_and(|status| status.phase == TaskPhase::Running);
        let is_up = task.node.is_some_and(|node| self.nodes.is_intact(node));
        is_reported && is_up && self.serves(task, now)
    }

    /// Returns whether a route of this kind may lead to `task` (C2).
    fn may_receive(&self, ctx: &Context, task: &Task, kind: RouteKind) -> bool {
        // The node treats the task as stable, although no leader has promoted its release.
        let is_stray = !self.is_canary(task)
            && self.history.is_unpromoted(task.id)
            && self.serves(task, ctx.now);
        if is_stray {
            return false;
        }

        may_route(self.core, task, kind)
    }

    /// Checks C2 and C1 for a published port or an HTTP route.
    fn check_frontend(
        &self,
        ctx: &mut Context,
        table: &RouteTable,
        frontend: Frontend,
    ) -> Option<Violation> {
        let store = self.core.inspect().store();
        let backends = table.backends(frontend)?;
        let kind = RouteKind::of(table, frontend);

        for task in backends
            .iter()
            .filter_map(|backend| store.task(backend.task))
        {
            if !self.may_receive(ctx, task, kind) {
                return Some(forbidden_route(&frontend.to_string(), task));
            }
        }

        let actual = table.split(frontend);
        let Some(expected) = self.split else {
            return actual.map(|actual| Violation::new("C1", format!("{frontend} has {actual:?}")));
        };
        if kind == RouteKind::Preview && !expected.is_aborted && !backends.is_empty() {
            ctx.coverage.hit("a preview port led to a canary task");
        }

        // A preview port has no split.
        let split = peer_routing::Split {
            percent: expected.percent,
            stable: self.select_backends(backends, |task| !self.is_canary(task)),
            canary: self.select_backends(backends, |task| self.is_canary(task)),
        };
        if actual != (kind == RouteKind::Ordinary).then_some(&split) {
            let message = format!("{frontend} has {actual:?} instead of {split:?}");
            return Some(Violation::new("C1", message));
        }

        let missing = self
            .ready_tasks(ctx)
            .find(|task| may_route(self.core, task, kind) && !backends.contains(task.id))?;
        let message = format!("{frontend} lacks the ready {:?}", missing.id);
        Some(Violation::new("C1", message))
    }

    /// Returns the backends whose tasks match a predicate.
    fn select_backends(&self, all: &Backends, is_selected: impl Fn(&Task) -> bool) -> Backends {
        let store = self.core.inspect().store();
        all.iter()
            .filter(|backend| store.task(backend.task).is_some_and(&is_selected))
            .cloned()
            .collect()
    }

    /// Returns whether `addresses` includes the task's address on `network`, and no other live task
    /// has that address. Two tasks can have one address until the leader repairs that (N1). It then
    /// leads to both.
    fn owns_one_of(&self, task: &Task, network: ObjectId, addresses: &[Ipv4Addr]) -> bool {
        let Some(own) = task.addresses.get(&network) else {
            return false;
        };
        if !addresses.contains(own) {
            return false;
        }

        self.live_tasks()
            .all(|other| other.id == task.id || other.addresses.get(&network) != Some(own))
    }

    /// Checks C2 and C1 for a virtual IP, and C2 for `tasks.NAME` on its network.
    fn check_virtual_ip(
        &self,
        ctx: &mut Context,
        table: &NetworkTable,
        name: &str,
        network: ObjectId,
        ip: Ipv4Addr,
    ) -> Option<Violation> {
        let entry = table.address(ip).filter(|entry| entry.network == network)?;
        let Target::Virtual(backends) = &entry.target else {
            return None;
        };

        let tasks_name = Name::new(network, &format!("tasks.{name}"));
        let listed = table.names.get(&tasks_name).map_or(&[][..], Vec::as_slice);
        for task in self.live_tasks() {
            let is_recipient = self.owns_one_of(task, network, backends)
                || self.owns_one_of(task, network, listed);
            if is_recipient && !self.may_receive(ctx, task, RouteKind::Ordinary) {
                let route = format!("the virtual IP {ip} or tasks.{name}");
                return Some(forbidden_route(&route, task));
            }
        }

        self.check_virtual_split(ctx, table, network, ip, backends)
    }

    /// Checks C1 for a virtual IP with these backends.
    fn check_virtual_split(
        &self,
        ctx: &mut Context,
        table: &NetworkTable,
        network: ObjectId,
        ip: Ipv4Addr,
        backends: &[Ipv4Addr],
    ) -> Option<Violation> {
        let address = |task: &Task| task.addresses.get(&network).copied();
        let (canary, stable): (Vec<&Task>, Vec<&Task>) = self
            .live_tasks()
            .filter(|task| self.owns_one_of(task, network, backends))
            .partition(|task| self.is_canary(task));

        // The groups are unknown if a backend does not belong to exactly one live task.
        if canary.len() + stable.len() < backends.len() {
            return None;
        }

        // Only a virtual IP with both groups has a split. At 100%, it must have no stable backend.
        let percent = self.split.map_or(0, |split| split.percent);
        let has_both = !canary.is_empty() && !stable.is_empty();
        let mut addresses: Vec<Ipv4Addr> = canary.iter().copied().filter_map(address).collect();
        addresses.sort_unstable();
        let expected = has_both.then_some(peer_network::table::Split {
            percent,
            canary: addresses,
        });
        let actual = table.splits.get(&ip);
        if actual != expected.as_ref() || (has_both && percent == 100) {
            let message = format!(
                "the virtual IP {ip} has {backends:?} and {actual:?} instead of {expected:?}"
            );
            return Some(Violation::new("C1", message));
        }
        if has_both {
            ctx.coverage.hit("a virtual IP split its connections");
        }

        // During a release, every ready task of a group with a share must be a backend.
        self.split?;
        let canary_has_share = percent > 0;
        let stable_has_share = percent < 100 || canary.is_empty();
        let missing = self.ready_tasks(ctx).find(|task| {
            let has_share = if self.is_canary(task) {
                canary_has_share
            } else {
                stable_has_share
            };
            has_share && address(task).is_some_and(|own| !backends.contains(&own))
        })?;
        let message = format!("the virtual IP {ip} lacks the ready {:?}", missing.id);
        Some(Violation::new("C1", message))
    }
}

/// Returns the violation of C2 for a route that leads to `task`.
fn forbidden_route(route: &str, task: &Task) -> Violation {
    let message = format!("{route} leads to {:?} in {:?}", task.id, task.slot);
    Violation::new("C2", message)
}
