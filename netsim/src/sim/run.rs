//! Runs a plan and collects the result.

use super::coverage::Coverage;
use super::exemptions::Exemption;
use super::plan::Plan;
use super::trace::Trace;
use super::world::World;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The result and the statistics of one run.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// The violation that ended the run. `None` if the run passed.
    pub violation: Option<ViolationReport>,
    /// Hash of the run's event times, messages and disk writes. Equal plans must produce equal
    /// hashes.
    pub hash: u64,
    /// Number of simulator events processed.
    pub events: u64,
    /// Number of nodes multiplied by the simulated seconds.
    pub node_secs: u64,
    /// Seconds from the end of the faults until the cluster converged.
    pub convergence_secs: u64,
    /// For each invariant, the last time it did not hold yet, in seconds after the faults ended.
    pub recovery_secs: std::collections::BTreeMap<&'static str, u64>,
    /// Number of client requests that were served.
    pub requests: u64,
    /// Number of client requests that failed. A failure during a fault is not a violation.
    pub failed_requests: u64,
    /// The number of containers of each image that were running at the end.
    pub running_images: std::collections::BTreeMap<String, usize>,
    /// Number of messages sent between nodes.
    pub messages: u64,
    /// Number of bytes sent between nodes.
    pub bytes: u64,
    /// The coverage probes that the run reached.
    pub coverage: Coverage,
    /// The exemptions that the run used.
    pub exemptions: std::collections::BTreeSet<Exemption>,
    /// The event log as text. Empty with [`TraceLevel::Off`].
    pub trace_text: String,
    /// The structured event log, from which the timeline is drawn. Empty with [`TraceLevel::Off`].
    pub trace: Trace,
}

/// The violation that ended a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ViolationReport {
    /// Id of the violated invariant, or `panic`.
    pub invariant: String,
    /// True time of the violation.
    pub at_us: u64,
    /// Human-readable description of what happened.
    pub message: String,
}

/// How much of a run is recorded in its event log. This does not affect the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TraceLevel {
    /// Records nothing.
    Off,
    /// Records faults, operator requests and the notices of the cores.
    Events,
    /// Also records each record write and each failed client request.
    Verbose,
}

/// Runs a plan until the cluster converges or an invariant is violated. A panic counts as a
/// violation.
pub fn run(plan: &Plan, trace_level: TraceLevel) -> Outcome {
    let mut world = World::new(plan);
    world.ctx.trace.enabled = trace_level != TraceLevel::Off;
    world.ctx.trace.verbose = trace_level == TraceLevel::Verbose;
    let result = catch_unwind(AssertUnwindSafe(|| world.run()));
    if let Err(panic) = result {
        let message = panic.downcast_ref::<String>().cloned();
        let message = message
            .or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned()))
            .unwrap_or_default();
        world.ctx.report_violation("panic", || message);
    }
    let violation = world.ctx.violation.take().map(|v| ViolationReport {
        invariant: v.invariant.to_owned(),
        at_us: v.at,
        message: v.message,
    });
    let secs = world.ctx.now / 1_000_000;
    let mut running_images = std::collections::BTreeMap::new();
    let containers = world
        .cluster
        .nodes
        .iter()
        .flat_map(|node| node.engine.containers.values());
    for container in containers.filter(|container| container.is_running()) {
        *running_images
            .entry(container.plan.spec.container.image.clone())
            .or_default() += 1;
    }
    Outcome {
        violation,
        hash: world.cluster.hash.0,
        events: world.events,
        node_secs: secs * world.cluster.nodes.len() as u64,
        convergence_secs: world
            .convergence
            .converged_at
            .map_or(0, |at| at / 1_000_000)
            .saturating_sub(plan.secs),
        recovery_secs: std::mem::take(&mut world.convergence.recovery_secs),
        requests: world.clients.served,
        failed_requests: world.clients.failed,
        running_images,
        messages: world.cluster.net.sent,
        bytes: world.cluster.net.bytes,
        trace_text: if world.ctx.trace.enabled {
            world.ctx.trace.render(world.cluster.nodes.len())
        } else {
            String::new()
        },
        coverage: std::mem::take(&mut world.ctx.coverage),
        exemptions: std::mem::take(&mut world.ctx.exemptions),
        trace: std::mem::take(&mut world.ctx.trace),
    }
}
