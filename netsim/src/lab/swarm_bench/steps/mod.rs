//! The steps of the benchmark. Each step is one function that runs on both orchestrators.

mod overhead;
mod create;
mod faults;
mod update;

use super::cluster::{Cluster, PATIENCE};
use super::metrics::Figure;
use anyhow::Result;
use std::time::Duration;

/// One benchmark step, which produces samples of one or more metrics.
pub struct Step {
    /// The name that selects this step in `--steps`.
    pub name: &'static str,
    /// Required cluster size.
    pub nodes: usize,
    /// True if the cluster cannot be reused after this step.
    pub spoils: bool,
    /// Runs the step.
    pub take: fn(&Cluster) -> Result<Vec<Figure>>,
}

const fn step(name: &'static str, take: fn(&Cluster) -> Result<Vec<Figure>>) -> Step {
    Step { name, nodes: 5, spoils: false, take }
}

const fn spoiling(name: &'static str, nodes: usize, take: fn(&Cluster) -> Result<Vec<Figure>>) -> Step {
    Step { name, nodes, spoils: true, take }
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
    spoiling("worker-power", 5, faults::worker_power),
    spoiling("worker-engine", 5, faults::worker_engine),
    spoiling("worker-crash", 5, faults::worker_crash),
    spoiling("leader-power", 5, faults::leader_power),
    spoiling("leader-crash", 5, faults::leader_crash),
    spoiling("restart", 5, faults::restart),
    spoiling("partition", 5, faults::partition),
    spoiling("two-lost", 3, faults::two_lost),
    spoiling("idle", 5, overhead::idle),
];

fn seconds(took: Duration) -> Option<f64> {
    Some(took.as_secs_f64())
}
