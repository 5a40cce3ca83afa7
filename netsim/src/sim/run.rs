//! Runs a plan and collects the result.

use super::clock::SECOND;
use super::coverage::Coverage;
use super::exemptions::Exemption;
use super::node::Nodes;
use super::plan::Plan;
use super::trace::Trace;
use super::world::World;
use peer_model::jobs::Run;
use peer_model::probes;
use peer_model::stacks::Release;
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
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
    pub recovery_secs: BTreeMap<&'static str, u64>,
    /// Number of client requests that were served.
    pub requests: u64,
    /// Number of client requests that failed. A failure during a fault is not a violation.
    pub failed_requests: u64,
    /// The number of containers of each image that were running at the end.
    pub running_images: BTreeMap<String, usize>,
    /// The last committed runs of each job, by its name.
    pub job_runs: BTreeMap<String, Vec<Run>>,
    /// The kept releases of each stack, oldest first, by its name.
    pub releases: BTreeMap<String, Vec<Release>>,
    /// Number of messages sent between nodes.
    pub messages: u64,
    /// Number of bytes sent between nodes.
    pub bytes: u64,
    /// The coverage probes that the run reached.
    pub coverage: Coverage,
    /// The exemptions that the run used.
    pub exemptions: BTreeSet<Exemption>,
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
    /// Also records each record write, each failed client request and the coverage probes.
    Verbose,
}

/// Runs a plan until the cluster converges or an invariant is violated. A panic counts as a
/// violation.
pub fn run(plan: &Plan, trace_level: TraceLevel) -> Outcome {
    // Discard the hits of other code that ran on this thread.
    probes::take_hits();

    let mut world = World::new(plan);
    world.ctx.trace.enabled = trace_level != TraceLevel::Off;
    world.ctx.trace.verbose = trace_level == TraceLevel::Verbose;

    let result = catch_unwind(AssertUnwindSafe(|| world.run()));
    if let Err(panic) = result {
        world
            .ctx
            .report_violation("panic", || panic_message(&*panic));
    }

    collect_outcome(plan, world)
}

/// Returns the text of a panic, or an empty string if its payload is not a string.
fn panic_message(payload: &(dyn Any + Send)) -> String {
    if let Some(text) = payload.downcast_ref::<String>() {
        text.clone()
    } else if let Some(text) = payload.downcast_ref::<&str>() {
        (*text).to_owned()
    } else {
        String::new()
    }
}

fn collect_outcome(plan: &Plan, world: World) -> Outcome {
    let World {
        ctx,
        cluster,
        clients,
        convergence,
        events,
        ..
    } = world;

    let violation = ctx.violation.map(|violation| ViolationReport {
        invariant: violation.invariant.to_owned(),
        at_us: violation.at,
        message: violation.message,
    });
    let converged_at_secs = convergence.converged_at.map_or(0, |at| at / SECOND);
    let mut trace_text = if ctx.trace.enabled {
        ctx.trace.render(cluster.nodes.len())
    } else {
        String::new()
    };

    let mut coverage = ctx.coverage;
    coverage.add(&Coverage(probes::take_hits()));
    if ctx.trace.verbose {
        for (probe, count) in &coverage.0 {
            trace_text += &format!("probe: {probe} ({count})\n");
        }
    }

    Outcome {
        violation,
        hash: cluster.hash.0,
        events,
        node_secs: ctx.now / SECOND * cluster.nodes.len() as u64,
        convergence_secs: converged_at_secs.saturating_sub(plan.secs),
        recovery_secs: convergence.recovery_secs,
        requests: clients.served,
        failed_requests: clients.failed,
        running_images: count_running_images(&cluster.nodes),
        job_runs: cluster.check.runs.runs_by_name(),
        releases: cluster.check.stack_releases(),
        messages: cluster.net.sent,
        bytes: cluster.net.bytes,
        trace_text,
        coverage,
        exemptions: ctx.exemptions,
        trace: ctx.trace,
    }
}

/// Returns the number of running containers of each image.
fn count_running_images(nodes: &Nodes) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for container in nodes
        .iter()
        .flat_map(|node| node.engine.containers.values())
    {
        if container.is_running() {
            let image = container.plan.spec.container.image.clone();
            *counts.entry(image).or_default() += 1;
        }
    }

    counts
}
