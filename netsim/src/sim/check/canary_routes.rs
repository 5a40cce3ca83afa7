//! Checks of the routes during canary releases.
//!
//! - C1: a node's published ports and virtual IPs split the traffic as its records specify.
//! - C2: until its release is promoted, a canary task receives traffic only as part of a canary
//!   group with a share above 0, or on a preview port before the node has the abort.
//!
//! C1 takes the groups from the node's records. C2 takes them from the history of all leaders.

use super::canary::CanaryChecker;
use crate::sim::context::Context;
use crate::sim::exemptions::Exemption;
use crate::sim::node::{Node, Nodes};
use peer_core::Core;
use peer_model::canary::{Canary, CanaryPhase};
use peer_model::ids::{ObjectId, ServiceId};
use peer_model::record::{Key, Value};
use peer_model::task::{Task, TaskPhase};
use peer_network::NetworkTable;
use peer_network::table::{Name, Target};
use peer_routing::{Backends, Port, RouteTable};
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

/// Returns whether a node's records allow it to route an ordinary or a preview port to a ready task.
pub fn may_route(core: &Core, task: &Task, is_preview: bool) -> bool {
    let Some(split) = ExpectedSplit::of(core, task.service) else {
        return true;
    };
    let is_canary = split.canary.has_slot(task.slot);
    if is_preview {
        is_canary != split.is_aborted
    } else {
        !is_canary || split.percent > 0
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
        if split.is_some_and(|split| split.is_aborted && split.canary.phase.is_active())
            && nodes.leader(ctx.now).is_none()
        {
            ctx.coverage.hit("a node applied an abort without a leader");
        }
        let routes = ServiceRoutes {
            nodes,
            core,
            history,
            service: service.id,
            split,
        };
        let mut ports = core
            .inspect()
            .ports(service)
            .into_iter()
            .filter(peer_routing::is_routed);
        let problem = ports.find_map(|port| {
            routes.check_port(
                ctx,
                &nodes[n].mesh.published,
                (port.protocol, port.published),
            )
        });
        let problem = problem.or_else(|| {
            let table = core.query().network_table()?;
            let Value::VirtualIps(record) = store.get(&Key::VirtualIps(service.id))? else {
                return None;
            };
            record.addresses.iter().find_map(|(network, ip)| {
                routes.check_virtual_ip(ctx, table, &service.name, *network, *ip)
            })
        });
        if let Some((invariant, text)) = problem {
            ctx.report_violation(invariant, || {
                format!("on n{n}, {text}; its records specify {split:?}")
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
    let (applied, is_idle) = (
        &node.router.table.splits,
        node.router.busy_until().is_none(),
    );
    if table.is_some_and(|table| is_idle && table.splits != *applied) {
        ctx.report_violation("C1", || {
            format!(
                "the router of n{} has the outdated splits {applied:?}",
                node.index
            )
        });
    }
}

/// An invariant's id and a description of its violation.
type Problem = (&'static str, String);

/// One service in the view of one node.
struct ServiceRoutes<'a> {
    nodes: &'a Nodes,
    core: &'a Core,
    history: &'a CanaryChecker,
    service: ServiceId,
    split: Option<ExpectedSplit<'a>>,
}

impl ServiceRoutes<'_> {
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
        let (store, is_fault_free, now) =
            (self.core.inspect().store(), ctx.is_fault_free(), ctx.now);
        let is_reported = move |task: &Task| {
            store
                .status_of(task)
                .is_some_and(|s| s.phase == TaskPhase::Running)
        };
        let is_up = |task: &Task| task.node.is_some_and(|node| self.nodes.is_intact(node));
        self.live_tasks().filter(move |task| {
            is_fault_free && is_reported(task) && is_up(task) && self.serves(task, now)
        })
    }

    /// Checks C2 for a task to which `route` leads.
    fn check_recipient(
        &self,
        ctx: &mut Context,
        task: &Task,
        is_preview: bool,
        route: impl Fn() -> String,
    ) -> Option<Problem> {
        let is_stray = !self.is_canary(task)
            && self.history.is_unpromoted(task.id)
            && self.serves(task, ctx.now);
        let is_exempt = |ctx: &mut Context| {
            let rollout = self
                .core
                .inspect()
                .store()
                .record(&Key::Rollout(self.service));
            rollout.is_some_and(|record| self.history.is_unknown_in(task.id, record.stamp.term))
                && !ctx.is_fault_free()
                && ctx.is_exempt(Exemption::CanaryOfDeposedLeader)
        };
        (is_stray && !is_exempt(ctx) || !may_route(self.core, task, is_preview)).then(|| {
            (
                "C2",
                format!("{} leads to {:?} in {:?}", route(), task.id, task.slot),
            )
        })
    }

    fn check_port(&self, ctx: &mut Context, table: &RouteTable, port: Port) -> Option<Problem> {
        let (store, all) = (self.core.inspect().store(), table.ports.get(&port)?);
        let is_preview = table.options(port).preview;
        let mut tasks = all.iter().filter_map(|backend| store.task(backend.task));
        if let Some(problem) = tasks.find_map(|task| {
            self.check_recipient(ctx, task, is_preview, || format!("port {}", port.1))
        }) {
            return Some(problem);
        }
        let actual = table.splits.get(&port);
        let Some(expected) = self.split else {
            return actual.map(|actual| ("C1", format!("port {} has {actual:?}", port.1)));
        };
        if is_preview && !expected.is_aborted && !all.is_empty() {
            ctx.coverage.hit("a preview port led to a canary task");
        }
        let group = |is_canary: bool| -> Backends {
            let members = all.iter().filter(|b| {
                store
                    .task(b.task)
                    .is_some_and(|task| self.is_canary(task) == is_canary)
            });
            members.cloned().collect()
        };
        let split = peer_routing::Split {
            percent: expected.percent,
            stable: group(false),
            canary: group(true),
        };
        if actual != (!is_preview).then_some(&split) {
            return Some((
                "C1",
                format!("port {} has {actual:?} instead of {split:?}", port.1),
            ));
        }
        let missing = self
            .ready_tasks(ctx)
            .find(|task| may_route(self.core, task, is_preview) && !all.contains(task.id))?;
        Some((
            "C1",
            format!("port {} lacks the ready {:?}", port.1, missing.id),
        ))
    }

    fn check_virtual_ip(
        &self,
        ctx: &mut Context,
        table: &NetworkTable,
        name: &str,
        network: ObjectId,
        ip: Ipv4Addr,
    ) -> Option<Problem> {
        let Target::Virtual(backends) = &table
            .address(ip)
            .filter(|entry| entry.network == network)?
            .target
        else {
            return None;
        };
        let address = |task: &Task| task.addresses.get(&network).copied();
        // Two tasks can have one address until the leader repairs that (N1). It then leads to both.
        let owns = |task: &Task, all: &[Ipv4Addr]| {
            address(task).is_some_and(|own| all.contains(&own))
                && self
                    .live_tasks()
                    .all(|other| other.id == task.id || address(other) != address(task))
        };
        let listed = table
            .names
            .get(&Name::new(network, &format!("tasks.{name}")))
            .map_or(&[][..], Vec::as_slice);
        let mut recipients = self
            .live_tasks()
            .filter(|task| owns(task, backends) || owns(task, listed));
        let route = || format!("the virtual IP {ip} or tasks.{name}");
        if let Some(problem) =
            recipients.find_map(|task| self.check_recipient(ctx, task, false, route))
        {
            return Some(problem);
        }
        let (canary, stable): (Vec<&Task>, Vec<&Task>) = self
            .live_tasks()
            .filter(|task| owns(task, backends))
            .partition(|task| self.is_canary(task));
        if canary.len() + stable.len() < backends.len() {
            return None;
        }
        let percent = self.split.map_or(0, |split| split.percent);
        let mut addresses: Vec<Ipv4Addr> = canary.iter().copied().filter_map(address).collect();
        addresses.sort_unstable();
        let has_both = !canary.is_empty() && !stable.is_empty();
        let expected = has_both.then_some(peer_network::table::Split {
            percent,
            canary: addresses,
        });
        let actual = table.splits.get(&ip);
        if actual != expected.as_ref() || has_both && percent == 100 {
            return Some((
                "C1",
                format!(
                    "the virtual IP {ip} has {backends:?} and {actual:?} instead of {expected:?}"
                ),
            ));
        }
        if has_both {
            ctx.coverage.hit("a virtual IP split its connections");
        }
        let has_share = |task: &Task| {
            if self.is_canary(task) {
                percent > 0
            } else {
                percent < 100 || canary.is_empty()
            }
        };
        let is_missing = |task: &&Task| {
            has_share(task) && address(task).is_some_and(|own| !backends.contains(&own))
        };
        let missing = self
            .split
            .and_then(|_| self.ready_tasks(ctx).find(is_missing))?;
        Some((
            "C1",
            format!("the virtual IP {ip} lacks the ready {:?}", missing.id),
        ))
    }
}
