//! Checks of provisional replicas.
//!
//! - R1: only a stateless service gets a provisional replica, on a node that may run it.
//! - R2: if a third of the machines survives a power failure, every stateless service has a task on
//!   a survivor within 10 s. One survivor must be an active full node.
//! - R3: the leader adopts or stops every provisional replica.

use super::canary_routes::{RouteKind, may_route};
use super::desired_state::{fits_anywhere, is_plainly_stateless};
use super::tasks::check_placement;
use super::{live_tasks, live_tasks_of};
use crate::invariants::Violation;
use crate::sim::clock::SECOND;
use crate::sim::context::Context;
use crate::sim::node::Nodes;
use peer_core::Core;
use peer_core::view::NodeView;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::nodes::Availability;
use peer_model::tasks::{DesiredState, Task};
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
        self.window = match outage_us {
            Some(outage_us) => now + REACTION_US..now + outage_us,
            // Any other fault ends the check.
            None => 0..0,
        };
        self.misses = 0;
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
        let Some(name) = service else {
            self.misses = 0;
            return;
        };

        self.misses += 1;
        if self.misses >= MAX_MISSES {
            ctx.report_violation("R2", || {
                format!("no surviving node runs a task of service {name}")
            });
        }
    }
}

fn is_survivor(nodes: &Nodes, id: NodeId) -> bool {
    nodes.index_of(id).is_some_and(|n| nodes[n].core.is_some())
}

/// Returns the name of a service that violates R2 in the records of a survivor's `core`.
fn service_without_task(nodes: &Nodes, core: &Core) -> Option<String> {
    let members = core.query().nodes();
    let survivors: Vec<&NodeView> = members
        .iter()
        .filter(|member| is_survivor(nodes, member.id))
        .collect();
    let can_start_tasks = survivors
        .iter()
        .any(|node| node.spec.availability == Availability::Active && node.role == Role::Full);
    if survivors.len() * 3 < members.len() || !can_start_tasks {
        return None;
    }

    core.query()
        .services()
        .into_iter()
        .filter(|view| is_plainly_stateless(&view.spec) && fits_anywhere(core, &view.spec))
        .find(|view| has_lost_all_tasks(nodes, core, view.service.id))
        .map(|view| view.service.name)
}

/// Returns whether a service has tasks that should serve clients, and all of them are on failed
/// machines although any node could run them.
fn has_lost_all_tasks(nodes: &Nodes, core: &Core, service: ServiceId) -> bool {
    // A canary task without a share serves no client.
    let tasks: Vec<&Task> = live_tasks_of(core, service)
        .filter(|task| task.desired == DesiredState::Running && task.node.is_some())
        .filter(|task| may_route(core, task, RouteKind::Ordinary))
        .collect();
    if tasks.is_empty() {
        return false;
    }

    tasks.iter().all(|task| {
        let has_survived = task.node.is_some_and(|node| is_survivor(nodes, node));
        let spec = core.inspect().parsed_spec(task.revision);
        !has_survived && spec.is_some_and(|spec| fits_anywhere(core, spec))
    })
}

/// Checks R1 for a provisional task that node `n` has just written.
pub fn check_provisional(ctx: &mut Context, nodes: &Nodes, n: usize, core: &Core, task: &Task) {
    ctx.coverage.hit("a provisional replica was started");

    let service = core.query().service(task.service);
    let is_stateless = service.is_some_and(|service| is_plainly_stateless(&service.spec));
    let problem = if !is_stateless {
        Some("its service is not stateless".to_owned())
    } else if nodes[n].is_worker() {
        Some("it is a worker".to_owned())
    } else {
        check_placement(ctx, core, task, nodes[n].id).map(|violation| violation.message)
    };

    if let Some(problem) = problem {
        ctx.report_violation("R1", || {
            format!("n{n} started the provisional {:?}, but {problem}", task.id)
        });
    }
}

/// Describes a task that is still provisional (R3).
pub fn remaining_provisional(core: &Core) -> Option<Violation> {
    // A second task in a slot stays until the first one serves.
    let is_alone = |task: &Task| {
        live_tasks_of(core, task.service)
            .all(|other| other.id == task.id || other.slot != task.slot)
    };

    let task = live_tasks(core).find(|task| task.is_provisional && is_alone(task))?;
    let message = format!("{:?} is still provisional", task.id);
    Some(Violation::new("R3", message))
}
