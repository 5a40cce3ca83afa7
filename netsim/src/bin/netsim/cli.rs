//! The commands and their arguments. The doc comments on them are the help text.

use clap::{Parser, Subcommand};
use netsim::sim::exemptions::Exemption;
use netsim::sim::plan::{MAX_NODES, MAX_SECS};
use netsim::sim::scale;
use std::path::PathBuf;

/// Text at the end of `netsim --help`.
const OVERVIEW: &str = "\
Plans:
  A plan describes one run: the cluster size, the operator requests and the faults.
  PLAN is either a seed (a number), from which a plan is generated, or the path of a TOML plan
  file such as those in netsim/seeds/. The same plan always produces the same run.

Profiles (--profile) select the faults of a generated plan:
  calm    no faults
  one     one kind of fault, repeated
  swarm   a random subset of the fault kinds (\"swarm testing\", unrelated to Docker Swarm)
  storm   all fault kinds except disk rollback
  rewind  disks restored from old snapshots, plus a few other fault kinds
  all     each of the above (sweep only)

Examples:
  netsim sweep --seeds 1..100      Run seeds 1 to 99 (B of A..B is excluded)
  netsim replay 42                 Print the event log of seed 42
  netsim shrink 42 --runs 400 --out small.toml
                                   Minimize a failing plan in at most 400 runs and save it
  netsim model --restarts 1        Model-check the lease with at most one node restart

A simulated run has failed only if it prints VIOLATION, followed by the id of the invariant.";

#[derive(Parser)]
#[command(name = "netsim", about = "Deterministic cluster simulator for peer")]
#[command(after_help = OVERVIEW)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(clap::Args, Clone)]
pub struct PlanArgs {
    /// Which faults a plan generated from a seed contains
    ///
    /// calm:   no faults
    /// one:    one kind of fault, repeated
    /// swarm:  a random subset of the fault kinds
    /// storm:  all fault kinds except disk rollback
    /// rewind: disks restored from old snapshots, plus a few other fault kinds
    /// all:    each of the above (sweep only)
    ///
    /// A plan file overrides --profile, --nodes and --secs.
    #[arg(verbatim_doc_comment)]
    #[arg(long, default_value = "swarm")]
    #[arg(value_parser = ["calm", "one", "swarm", "storm", "rewind", "all"])]
    pub profile: String,
    /// Number of nodes at the start of the run
    #[arg(long, default_value_t = 5)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=MAX_NODES as u64))]
    pub nodes: u64,
    /// Simulated seconds during which faults occur; the run then continues until the cluster
    /// converges
    #[arg(long, default_value_t = 300)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=MAX_SECS))]
    pub secs: u64,
    /// Inject the known bug with this name
    #[arg(long, value_name = "BUG")]
    pub inject: Option<String>,
    /// Switch off one exemption, so that its known limitation causes a violation
    #[arg(long, value_name = "EXEMPTION")]
    pub without_exemption: Option<Exemption>,
}

#[derive(clap::Args)]
pub struct SweepArgs {
    /// Seeds to run, from A up to but not including B
    #[arg(long, value_name = "A..B")]
    pub seeds: String,
    #[command(flatten)]
    pub plan_args: PlanArgs,
    /// Number of threads
    #[arg(long, default_value_t = 1)]
    pub jobs: usize,
    /// Start no new run after this many CPU seconds
    #[arg(long)]
    pub cpu_secs: Option<f64>,
    /// Run every Nth seed twice to check determinism; 0 disables the check
    #[arg(long, value_name = "N", default_value_t = 50)]
    pub recheck_every: u64,
    /// Stop after this many failed runs
    #[arg(long, default_value_t = 10)]
    pub failures: u64,
    /// Save the plan of each failed run in this directory
    #[arg(long, default_value = "target/failed-plans")]
    pub out: PathBuf,
    /// Fail if a coverage probe (a named rare code path) was not reached in any run
    #[arg(long)]
    pub probes: bool,
}

#[derive(Subcommand)]
pub enum Command {
    /// Run one seed and print a one-line summary
    Run {
        /// Seed from which the plan is generated
        seed: u64,
        #[command(flatten)]
        plan_args: PlanArgs,
    },
    /// Run many seeds and print statistics and coverage
    Sweep(SweepArgs),
    /// Run a seed or a plan file and print its event log
    Replay {
        /// A seed, or the path of a TOML plan file
        plan: String,
        #[command(flatten)]
        plan_args: PlanArgs,
        /// Also print each record write and each failed client request
        #[arg(long)]
        verbose: bool,
    },
    /// Reduce a failing plan to a small one that violates the same invariant
    Shrink {
        /// A seed, or the path of a TOML plan file
        plan: String,
        #[command(flatten)]
        plan_args: PlanArgs,
        /// Write the reduced plan to this file instead of standard output
        #[arg(long)]
        out: Option<PathBuf>,
        /// Maximum number of simulator runs to spend on the search
        #[arg(long, default_value_t = 400)]
        runs: usize,
    },
    /// Print a plan as TOML, or draw its run as an HTML timeline
    Show {
        /// A seed, or the path of a TOML plan file
        plan: String,
        #[command(flatten)]
        plan_args: PlanArgs,
        /// Run the plan and write its timeline to this self-contained HTML file
        #[arg(long)]
        html: Option<PathBuf>,
    },
    /// Inject each known bug and count the seeds that detect it
    Injected {
        /// Inject only the bug with this name
        #[arg(long)]
        bug: Option<String>,
        /// Number of seeds to run for each profile
        #[arg(long, default_value_t = 20)]
        seeds: u64,
        /// Number of child processes
        #[arg(long, default_value_t = 2)]
        jobs: usize,
    },
    /// Check that some seed detects each known bug
    ///
    /// Tries the bug's stored seed first. If that seed no longer detects the bug, searches the
    /// seeds up to 200 in each profile.
    Detect {
        /// Inject only the bug with this name
        #[arg(long, conflicts_with = "save")]
        bug: Option<String>,
        /// File with the stored seeds
        #[arg(long, default_value = "netsim/seeds/injected/detections.toml")]
        file: PathBuf,
        /// Write the detecting seeds to the file
        #[arg(long)]
        save: bool,
        /// Number of child processes
        #[arg(long, default_value_t = 2)]
        jobs: usize,
    },
    /// Model-check the lease protocol: explore every order of events within a bound
    Model(netsim::model_check::cli::Cli),
    /// Deploy, update, drain and remove services on three cores, as a workload for a profiler
    Lifecycle {
        /// Number of services
        #[arg(long, default_value_t = 1)]
        services: usize,
        /// Number of replicas of each service
        #[arg(long, default_value_t = 1_000)]
        replicas: usize,
    },
    /// Benchmark large simulated clusters and print a table
    Scale {
        /// Cluster sizes, each optionally with its own rows, for example 100,3000:idle+update
        #[arg(long, value_delimiter = ',', default_value = "100,1000")]
        nodes: Vec<scale::ClusterSize>,
        /// Measure only these rows (default: all)
        ///
        /// idle:            traffic of an idle cluster
        /// update:          time for a write to reach every node
        /// detect:          time to detect a crashed node
        /// false-positives: healthy nodes that are marked down
        /// stalls:          effect of short process pauses
        /// overload:        false positives while every node is slow
        /// partition:       recovery after a split into two halves
        /// failover:        time to replace a crashed leader
        /// schedule:        time to schedule 50 tasks per node
        #[arg(long, verbatim_doc_comment, value_delimiter = ',')]
        rows: Vec<String>,
        /// Seed for all random choices
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Node-hours to simulate for the false-positives row, at each loss rate
        #[arg(long, default_value_t = 20.0)]
        hours: f64,
        /// Number of crashes for the detect row, and of pauses for the stalls row
        #[arg(long, default_value_t = 20)]
        crashes: usize,
        /// Number of leader crashes for the failover row
        #[arg(long, default_value_t = 20)]
        leader_crashes: usize,
        /// Packet loss rates in permille, for the detect and false-positives rows
        #[arg(long, value_delimiter = ',', default_value = "0,10,50,100")]
        losses: Vec<u32>,
        /// Print JSON instead of a Markdown table
        #[arg(long)]
        json: bool,
    },
}
