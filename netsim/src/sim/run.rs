//! Runs a plan and collects the result.

use super::plan::Plan;
use super::coverage::Probes;
use super::trace::Trace;
use super::world::World;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The result and the statistics of one run.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// The violation that ended the run. `None` if the run passed.
    pub violation: Option<Broken>,
    /// Hash of the run's event times, messages and disk writes. Equal plans must produce equal
    /// hashes.
    pub hash: u64,
    /// Number of simulator events processed.
    pub events: u64,
    /// Number of nodes multiplied by the simulated seconds.
    pub node_secs: u64,
    /// Seconds from the end of the faults until the cluster converged.
    pub settle_secs: u64,
    /// For each invariant, the last time it did not hold yet, in seconds after the faults ended.
    pub pending: std::collections::BTreeMap<&'static str, u64>,
    /// Number of client requests that were served.
    pub requests: u64,
    /// Number of client requests that failed. A failure during a fault is not a violation.
    pub failed_requests: u64,
    /// Number of messages sent between nodes.
    pub messages: u64,
    /// Number of bytes sent between nodes.
    pub bytes: u64,
    /// The coverage probes that the run reached.
    pub probes: Probes,
    /// The event log as text. Empty with [`TraceLevel::Off`].
    pub trace: String,
    /// The structured event log, from which the timeline is drawn. Empty with [`TraceLevel::Off`].
    pub story: Trace,
}

/// The violation that ended a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Broken {
    /// Id of the violated invariant, or `panic`.
    pub law: String,
    /// True time of the violation.
    pub at_us: u64,
    /// Human-readable description of what happened.
    pub text: String,
}

/// How much of a run is recorded in its event log. This does not affect the run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tell {
    /// Records nothing.
    Nothing,
    /// Records faults, operator requests and the notices of the cores.
    Story,
    /// Also records each record write and each failed client request.
    Everything,
}

/// Runs a plan until the cluster converges or an invariant is violated. A panic counts as a
/// violation.
pub fn run(plan: &Plan, tell: Tell) -> Outcome {
    let mut world = World::new(plan.clone());
    world.trace.on = tell != Tell::Nothing;
    world.trace.verbose = tell == Tell::Everything;
    let ended = catch_unwind(AssertUnwindSafe(|| world.run()));
    if let Err(panic) = ended {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).to_owned())).unwrap_or_default();
        world.violate("panic", || text);
    }
    let violation = world.violation.take().map(|v| Broken { law: v.id.to_owned(), at_us: v.at, text: v.text });
    let secs = world.now / 1_000_000;
    Outcome {
        violation,
        hash: world.hash.0,
        events: world.events,
        node_secs: secs * world.nodes.len() as u64,
        settle_secs: world.settled.map_or(0, |at| at / 1_000_000).saturating_sub(plan.secs),
        pending: std::mem::take(&mut world.check.pending),
        requests: world.clients.answered,
        failed_requests: world.clients.failed,
        messages: world.net.sent,
        bytes: world.net.bytes,
        trace: if world.trace.on { world.trace.render(world.nodes.len()) } else { String::new() },
        probes: std::mem::take(&mut world.probes),
        story: std::mem::take(&mut world.trace),
    }
}
