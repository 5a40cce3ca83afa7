//! The benchmarks of real agents. `scripts/bench` builds and runs this program.
//!
//! Each benchmark starts its own cluster, prints its tables, and stores them for the reference page.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the benchmarks use real clocks and files"
)]

mod commands;
mod deploy;
mod engines;
mod network;
mod ports;
mod routes;
mod scale;
mod standby;
mod swarm;
mod target;
mod usage;
mod volumes;

use anyhow::{Result, ensure};
use clap::builder::RangedU64ValueParser;
use clap::{Parser, Subcommand};
use netsim_lab::Lab;
use std::path::PathBuf;
use std::time::Instant;
use target::Target;

/// Measure peer, and replace the results in docs/reference/benchmarks.md
#[derive(Debug, Parser)]
#[command(bin_name = "scripts/bench")]
struct Cli {
    /// Absolute path of the peer binary
    #[arg(long, env = "PEER_BIN")]
    peer: PathBuf,
    /// `cargo bench` adds this flag.
    #[arg(long = "bench", global = true, hide = true)]
    _bench: bool,
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Debug, Subcommand)]
enum Benchmark {
    /// Compare with Docker Swarm on the same engines
    Swarm(swarm::Options),
    /// Compare a published port with a direct connection and with Docker's own port (needs ab and
    /// wrk)
    Ports(ports::Options),
    /// Compare a route with nginx, HAProxy, Traefik and Caddy (needs wrk, h2load and all but Caddy)
    Routes(routes::Options),
    /// Measure how long a removed task stays in the cluster's DNS
    Dns(Rounds),
    /// Compare the move of a volume with tar over TCP
    Move(volumes::Options),
    /// Compare the backup of a volume with restic on its files (needs restic and rclone)
    Backup(volumes::Options),
    /// Compare PostgreSQL on a standby volume with a plain one, and measure its failovers (needs
    /// btrfs-progs)
    Standby(standby::Options),
    /// Compare deploys on three nodes with Compose on one engine, and with docker save (needs
    /// docker-compose)
    Deploy(Rounds),
    /// Time the daily commands through each interface, at two sizes
    Commands,
    /// Measure many agents on loopback with the built-in engine (needs neither root nor Docker)
    Scale(scale::Options),
}

/// How often a benchmark repeats its measurements.
#[derive(Debug, Clone, Copy, clap::Args)]
struct Rounds {
    /// Number of measured rounds
    #[arg(
        long = "rounds",
        default_value_t = 5,
        value_parser = RangedU64ValueParser::<usize>::new().range(1..)
    )]
    count: usize,
}

fn main() -> Result<()> {
    let cli = Cli::parse();
    let target = Target::new(cli.peer)?;

    match cli.benchmark {
        Benchmark::Swarm(options) => swarm::run(&target, &options),
        Benchmark::Ports(options) => ports::run(&target, &options),
        Benchmark::Routes(options) => routes::run(&target, &options),
        Benchmark::Dns(rounds) => network::run_dns(&target, rounds),
        Benchmark::Move(options) => volumes::run_move(&target, &options),
        Benchmark::Backup(options) => volumes::run_backup(&target, &options),
        Benchmark::Standby(options) => standby::run(&target, &options),
        Benchmark::Deploy(rounds) => deploy::run(&target, rounds),
        Benchmark::Commands => commands::run(&target),
        Benchmark::Scale(options) => scale::run(&target, &options),
    }
}

/// Runs a bash script on a node, and returns its trimmed output. It stops at the first error.
fn run_on(lab: &Lab, node: usize, script: &str) -> Result<String> {
    let output = lab.exec(node, &["bash", "-ec", script].map(str::to_owned))?;
    let stdout = String::from_utf8_lossy(&output.stdout);

    ensure!(
        output.status.success(),
        "{script}: {stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(stdout.trim().to_owned())
}

/// Returns the seconds that [`run_on`] takes.
fn time_on(lab: &Lab, node: usize, script: &str) -> Result<f64> {
    let started_at = Instant::now();
    run_on(lab, node, script)?;
    Ok(started_at.elapsed().as_secs_f64())
}
