//! Checks of provisional replicas.
//!
//! - R1: only a stateless service gets a provisional replica, on a node that may run it.
//! - R2: if a third of the machines survives a power failure, every stateless service has a task on
//!   a survivor within 10 s. One survivor must be an active full node.
//! - R3: the leader adopts or stops every provisional replica.

use super::canary_routes::may_route;
use super::desired_state::{fits_anywhere, is_plainly_stateless};
use super::tasks::check_placement;
use crate::sim::clock::SECOND;
use crate::sim::context::Context;
use crate::sim::node::Nodes;
use peer_core::Core;
use peer_core::view::NodeView;
use peer_model::ids::NodeId;
use peer_model::node::Availability;
use peer_model::task::{DesiredState, Task};
use peer_model::trust::Role;
use std::ops::Range;

/// Time that the survivors get to assign a task.
const REACTION_US: u64 = 10 * SECOND;
/// R2 fails at this many consecutive checks, because an operator's pending change takes time too.
const MAX_MISSES: u32 = 3;

/// The power failure that R2 applies to.
#[derive(Debug, Default)]
pub struct SurvivorChecker {
    /// The true times at which R2 must hold.
    window: Range<u64>,
    misses: u32,
}

impl SurvivorChecker {
    /// Records a fault. `outage_us` is set if the fault is a power failure in a healthy cluster.
    pub fn record_fault(&mut self, now: u64, outage_us: Option<u64>) {
        *self = Self {
            window: outage_us.map_or(0..0, |outage| now + REACTION_US..now + outage),
            misses: 0,
        };
    }

    /// Checks R2. Must be called once per second.
    pub fn check(&mut self, ctx: &mut Context, nodes: &Nodes) {
        if !self.window.contains(&ctx.now) || ctx.faults_ended {
            return;
        }
        let service = nodes
            .running_cores()
            .next()
            .and_then(|(_, core)| service_without_task(nodes, core));
        self.misses = if service.is_some() {
            self.misses + 1
        } else {
            0
        };
        if let Some(name) = service.filter(|_| self.misses >= MAX_MISSES) {
            ctx.report_violation("R2", || {
                format!("no surviving node runs a task of service {name}")
            });
        }
    }
}

fn service_without_task(nodes: &Nodes, core: &Core) -> Option<String> {
    let is_survivor = |id: NodeId| nodes.index_of(id).is_some_and(|n| nodes[n].core.is_some());
    let members = core.query().nodes();
    let survivors = || members.iter().filter(|member| is_survivor(member.id));
    let may_start =
        |s: &NodeView| s.spec.availability == Availability::Active && s.role == Role::Full;
    if survivors().count() * 3 < members.len() || !survivors().any(may_start) {
        return None;
    }
    let services = core
        .query()
        .services()
        .into_iter()
        .filter(|s| is_plainly_stateless(&s.spec));
    services
        .filter(|service| fits_anywhere(core, &service.spec))
        .find_map(|service| {
            let is_assigned = |t: &&Task| {
                t.service == service.service.id
                    && t.desired == DesiredState::Running
                    && t.node.is_some()
            };
            // A canary task without a share serves no client.
            let tasks = core
                .inspect()
                .store()
                .tasks()
                .filter(is_assigned)
                .filter(|task| may_route(core, task, false));
            let tasks: Vec<&Task> = tasks.collect();
            let is_lost = |task: &&Task| {
                !task.node.is_some_and(is_survivor)
                    && core
                        .inspect()
                        .parsed_spec(task.revision)
                        .is_some_and(|spec| fits_anywhere(core, spec))
            };
            (!tasks.is_empty() && tasks.iter().all(is_lost)).then_some(service.service.name)
        })
}

/// Checks R1 for a provisional task that node `n` has just written.
pub fn check_provisional(ctx: &mut Context, nodes: &Nodes, n: usize, core: &Core, task: &Task) {
    ctx.coverage.hit("a provisional replica was started");
    let problem = if !core
        .query()
        .service(task.service)
        .is_some_and(|service| is_plainly_stateless(&service.spec))
    {
        Some("its service is not stateless".to_owned())
    } else if nodes[n].is_worker() {
        Some("it is a worker".to_owned())
    } else {
        check_placement(ctx, core, task, nodes[n].id).map(|(_, text)| text)
    };
    if let Some(problem) = problem {
        ctx.report_violation("R1", || {
            format!("n{n} started the provisional {:?}, but {problem}", task.id)
        });
    }
}

/// Describes a task that is still provisional (R3).
pub fn remaining_provisional(core: &Core) -> Option<(&'static str, String)> {
    // A second task in a slot stays until the first one serves.
    let tasks = || {
        core.inspect()
            .store()
            .tasks()
            .filter(|task| task.desired.is_live())
    };
    let is_alone = |task: &Task| {
        tasks().all(|t| t.id == task.id || (t.service, t.slot) != (task.service, task.slot))
    };
    let task = tasks().find(|task| task.is_provisional && is_alone(task))?;
    Some(("R3", format!("{:?} is still provisional", task.id)))
}
