//! The steps of the benchmark. Each step is one function that runs on both orchestrators.

mod create;
mod faults;
mod network;
mod overhead;
mod update;
mod writes;

use super::cluster::{Cluster, TIMEOUT};
use super::metrics::Sample;
use super::orchestrator::MANAGERS;
use anyhow::Result;
use std::time::Duration;

/// One benchmark step, which produces samples of one or more metrics.
pub struct Step {
    /// The name that selects this step in `--steps`.
    pub name: &'static str,
    /// Required cluster size.
    pub nodes: usize,
    /// True if the cluster cannot be reused after this step.
    pub destructive: bool,
    /// Runs the step.
    pub measure: fn(&Cluster) -> Result<Vec<Sample>>,
}

const fn step(name: &'static str, measure: fn(&Cluster) -> Result<Vec<Sample>>) -> Step {
    Step {
        name,
        nodes: 5,
        destructive: false,
        measure,
    }
}

const fn destructive_step(
    name: &'static str,
    nodes: usize,
    measure: fn(&Cluster) -> Result<Vec<Sample>>,
) -> Step {
    Step {
        name,
        nodes,
        destructive: true,
        measure,
    }
}

/// All steps, in execution order.
pub const ALL: &[Step] = &[
    step("create", create::create),
    step("scale", create::scale),
    step("rolling", update::rolling),
    step("rollback", update::rollback),
    step("commands", update::commands),
    step("drain", faults::drain),
    step("requests", overhead::requests),
    Step {
        nodes: MANAGERS,
        ..step("writes", writes::writes)
    },
    destructive_step("network", 3, network::between_tasks),
    destructive_step("worker-power", 5, faults::worker_power),
    destructive_step("worker-engine", 5, faults::worker_engine),
    destructive_step("worker-crash", 5, faults::worker_crash),
    destructive_step("leader-power", 5, faults::leader_power),
    destructive_step("leader-crash", 5, faults::leader_crash),
    destructive_step("restart", 5, faults::restart),
    destructive_step("partition", 5, faults::partition),
    destructive_step("two-lost", 3, faults::two_managers_lost),
    destructive_step("idle", 5, overhead::idle),
];

/// Returns the value of a [`Sample`] that did not time out.
fn seconds(elapsed: Duration) -> Option<f64> {
    Some(elapsed.as_secs_f64())
}
