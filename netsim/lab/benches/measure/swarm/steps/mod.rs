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
    /// The name in the report of a failure.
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

// The steps of each topic, in execution order.
pub const SERVICES: &[Step] = &[step("create", create::create), step("scale", create::scale)];
pub const WRITES: &[Step] = &[Step {
    nodes: MANAGERS,
    ..step("writes", writes::writes)
}];
pub const UPDATES: &[Step] = &[
    step("rolling", update::rolling),
    step("rollback", update::rollback),
    step("commands", update::commands),
];
pub const FAULTS: &[Step] = &[
    step("drain", faults::drain),
    destructive_step("worker-power", 5, faults::worker_power),
    destructive_step("worker-engine", 5, faults::worker_engine),
    destructive_step("worker-crash", 5, faults::worker_crash),
    destructive_step("leader-power", 5, faults::leader_power),
    destructive_step("leader-crash", 5, faults::leader_crash),
    destructive_step("restart", 5, faults::restart),
    destructive_step("partition", 5, faults::partition),
    destructive_step("two-lost", 3, faults::two_managers_lost),
];
pub const REQUESTS: &[Step] = &[step("requests", overhead::requests)];
pub const NETWORK: &[Step] = &[destructive_step("network", 3, network::between_tasks)];
pub const IDLE: &[Step] = &[destructive_step("idle", 5, overhead::idle)];

/// Returns the value of a [`Sample`] that did not time out.
fn seconds(elapsed: Duration) -> Option<f64> {
    Some(elapsed.as_secs_f64())
}
