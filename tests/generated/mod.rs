//! Generated tests of three promises: data stays, stacks stay apart, and success is true.
//!
//! A seed generates a Compose `project`, and a `sequence` of steps that run the `peer` program on
//! it. After each step, the `oracles` examine the cluster and the containers. No oracle predicts
//! whether peer accepts a step, so the `report` fails a run in which it accepts too few.
//!
//! The integration tests and the lab share this code. Each implements [`Backend`].
//!
//! # Terms
//!
//! - **Marker**: a file with a unique name, which a task has written below a mount.
//! - **Secret value**: a unique text that belongs to one stack, such as the value of a variable.
//! - **Accepted**: the step's command has exited with 0. Otherwise, the step has **failed** if the
//!   cluster began to carry it out, and was **refused** if not.

mod api;
mod files;
mod generator;
mod oracles;
mod project;
mod report;
#[allow(dead_code, reason = "the simulator uses the other methods")]
#[path = "../../netsim/src/rng.rs"]
mod rng;
mod sequence;
mod steps;

pub use oracles::markers::MARKER_PREFIX;
pub use oracles::secrets::SECRET_PREFIX;
pub use project::{IMAGE_VOLUME, Image};

use report::Report;
use sequence::Sequence;
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

/// After this many sequences, a cluster is replaced, because their host directories remain.
const SEQUENCES_PER_CLUSTER: usize = 25;

/// A cluster that runs one sequence at a time. Its nodes are `node1`, `node2` and so on.
pub trait Backend {
    /// The number of nodes.
    const NODES: usize = 2;
    /// Whether the engines have builds and folders, and the cluster a repository for backups.
    const HAS_REAL_ENGINES: bool;
    /// How long a command or a task may take.
    const TIMEOUT: Duration;

    /// Starts the cluster.
    fn start() -> Self;

    /// Stops the cluster, and removes its files.
    fn stop(self);

    /// Returns the reference of an image.
    fn image(image: Image) -> String;

    /// Returns a `peer` command of an administrator.
    fn peer(&self) -> Command;

    /// Returns the API socket that this command uses.
    fn socket(&self) -> PathBuf;

    /// Returns the data directories of all agents.
    fn data_dirs(&self) -> Vec<PathBuf>;

    /// Sends a `GET` request with the role `read`, and returns the body, whatever the status.
    fn get_as_reader(&self, path: &str) -> String;

    /// Returns what a container has, or `None` if it does not run.
    fn examine(&self, container: &Container) -> Option<Contents>;

    /// Creates empty files and their directories in a container. Returns the created paths.
    fn create_files(&self, container: &Container, paths: &[String]) -> Vec<String>;

    /// Deletes files in a container, as far as it can.
    fn delete_files(&self, container: &Container, paths: &[String]);
}

/// The container of a task.
#[derive(Debug, Clone, PartialEq)]
pub struct Container {
    /// The number of its node, from 1.
    pub node: usize,
    pub id: String,
}

/// What the process in a container can read.
#[derive(Debug, Clone, Default)]
pub struct Contents {
    /// The environment, as `NAME=VALUE`.
    pub environment: Vec<String>,
    /// The paths of all markers.
    pub markers: BTreeSet<String>,
    /// Text with all secret values of the command and the files.
    pub text: String,
    /// Text with all secret values of the image.
    pub image_text: String,
}

/// Runs the sequences of `seeds` on several clusters at once. Panics if a promise is broken.
///
/// `PEER_SEEDS`, as in `7` or `0..1000`, replaces the seeds, and `PEER_CLUSTERS` the number.
pub fn run<B: Backend>(seeds: Range<u64>, clusters: usize) {
    let seeds = match std::env::var("PEER_SEEDS") {
        Ok(text) => parse_seeds(&text).expect("PEER_SEEDS should be like 7 or 0..1000"),
        Err(_) => seeds,
    };
    let clusters = match std::env::var("PEER_CLUSTERS") {
        Ok(text) => text.parse().expect("PEER_CLUSTERS should be a number"),
        Err(_) => clusters,
    };

    let seeds = Mutex::new(seeds);
    let report = Mutex::new(Report::new(B::HAS_REAL_ENGINES));
    std::thread::scope(|scope| {
        for _ in 0..clusters {
            scope.spawn(|| run_remaining::<B>(&seeds, &report));
        }
    });

    report.into_inner().unwrap().conclude();
}

/// Takes seeds and runs their sequences, until none is left.
fn run_remaining<B: Backend>(seeds: &Mutex<Range<u64>>, report: &Mutex<Report>) {
    let next_seed = || seeds.lock().unwrap().next();

    while let Some(first) = next_seed() {
        let backend = B::start();
        let batch = std::iter::once(first).chain(std::iter::from_fn(next_seed));

        for seed in batch.take(SEQUENCES_PER_CLUSTER) {
            let record = Sequence::new(seed, &backend).run();
            report.lock().unwrap().add(record);
        }
        backend.stop();
    }
}

fn parse_seeds(text: &str) -> Option<Range<u64>> {
    if let Some((start, end)) = text.split_once("..") {
        return Some(start.parse().ok()?..end.parse().ok()?);
    }

    let seed: u64 = text.parse().ok()?;
    Some(seed..seed + 1)
}
