//! Command line of the lab, available as `lab` and as `netsim lab`.

use super::swarm_bench::{self, AgainstConfig};
use super::bench::{self, BenchConfig};
use super::chaos::{self, ChaosConfig};
use super::faults::{self as fault_scenarios, FaultsConfig, Scenario};
use super::load::faults::{self, Fault};
use super::load::scenarios::{self, Story, StoryConfig};
use super::load::{self, Load, LoadConfig, Mode};
use super::mesh_bench::{self, MeshBenchConfig};
use super::{Lab, LabConfig, address, image};
use anyhow::{Context, Result, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Parser, Subcommand, ValueEnum};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

const USUAL_DIR: &str = "/tmp/peerlab";

/// Arguments of the `lab` program.
#[derive(Debug, Parser)]
#[command(
    name = "lab",
    about = "Run real nodes on one machine, each with a network namespace, a Docker Engine and a peer agent"
)]
pub struct Cli {
    /// Directory for the lab's files (keep the path short: it contains Unix sockets)
    #[arg(long, global = true, default_value = USUAL_DIR)]
    dir: PathBuf,
    #[command(subcommand)]
    command: Task,
}

/// Subcommands of the `lab` program.
#[derive(Debug, Subcommand)]
pub enum Task {
    /// Start a lab with N nodes, test images and agents
    Up {
        /// Number of nodes
        #[arg(long, default_value_t = 4)]
        nodes: usize,
        /// Start only the engines
        #[arg(long)]
        no_agents: bool,
        /// Data plane of the mesh: kernel or userspace (default: the agents choose)
        #[arg(long)]
        mesh: Option<String>,
        /// Path of the peer binary (default: next to this program)
        #[arg(long, env = "PEER_BIN")]
        peer: Option<PathBuf>,
    },
    /// Run a command in a node's network namespace, with PEER_HOST and DOCKER_HOST set to its
    /// agent's socket
    Exec {
        /// Set DOCKER_HOST to the engine's socket instead (always the case in a lab without agents)
        #[arg(long)]
        engine: bool,
        /// Node number
        node: usize,
        /// Command and arguments
        #[arg(trailing_var_arg = true, required = true)]
        command: Vec<String>,
    },
    /// Check that this machine can run a lab, and report what is missing
    Check,
    /// Tear down the lab if the process that created it dies
    #[command(hide = true)]
    Guard,
    /// Show the state of each node's engine, agent and link
    Status,
    /// Cut a node's power: take its link down and kill its agent, engine and containers
    PowerOff {
        /// Node number
        node: usize,
    },
    /// Restore a node's power
    PowerOn {
        /// Node number
        node: usize,
    },
    /// Start a node's agent
    Start {
        /// Node number
        node: usize,
    },
    /// Stop a node's agent (SIGTERM)
    Stop {
        /// Node number
        node: usize,
    },
    /// Kill a node's agent (SIGKILL)
    Kill {
        /// Node number
        node: usize,
    },
    /// Kill a node's engine with all its containers
    EngineKill {
        /// Node number
        node: usize,
    },
    /// Start a node's engine
    EngineStart {
        /// Node number
        node: usize,
    },
    /// Set a node's network link up or down
    Link {
        /// Node number
        node: usize,
        /// Either "up" or "down"
        state: String,
    },
    /// Drop all packets between two nodes
    Cut {
        /// First node
        a: usize,
        /// Second node
        b: usize,
    },
    /// Remove all partitions and packet loss, and bring all links up
    Heal,
    /// Stop the lab and remove everything that it created
    Down,
    /// Measure service creation and idle overhead, or compare with Docker Swarm (starts its own
    /// lab)
    Bench {
        /// Compare with another orchestrator on the same engines; writes benchmarks.md and
        /// benchmarks.json
        #[arg(long, value_enum, conflicts_with_all = ["nodes", "replicas", "idle", "json"])]
        against: Option<Against>,
        /// With --against: steps to run (default: all); other rows keep their previous results
        #[arg(long, requires = "against", value_delimiter = ',', value_parser = PossibleValuesParser::new(swarm_bench::step_names()))]
        steps: Vec<String>,
        /// With --against: directory of benchmarks.md and benchmarks.json
        #[arg(long, requires = "against", default_value = "docs")]
        docs: PathBuf,
        /// Number of nodes
        #[arg(long, default_value_t = 3)]
        nodes: usize,
        /// Replicas of the created service
        #[arg(long, default_value_t = 5)]
        replicas: usize,
        /// Number of measured rounds
        #[arg(long, default_value_t = 7)]
        rounds: usize,
        /// Duration of the idle measurement, in seconds
        #[arg(long, default_value_t = 60)]
        idle: u64,
        /// Path of the peer binary (default: next to this program)
        #[arg(long, env = "PEER_BIN")]
        peer: Option<PathBuf>,
        /// Also write the results to this JSON file
        #[arg(long)]
        json: Option<PathBuf>,
    },
    /// Send load to a published port of the running lab, and classify failed requests
    Load {
        /// Nodes to send requests to (default: all)
        #[arg(long, value_delimiter = ',')]
        nodes: Vec<usize>,
        /// Published port
        #[arg(long, default_value_t = 9_000)]
        port: u16,
        /// How clients use connections
        #[arg(long, value_enum, default_value_t = Mode::New)]
        mode: Mode,
        /// Concurrent clients per node
        #[arg(long, default_value_t = 10)]
        clients: usize,
        /// Total number of requests
        #[arg(long, default_value_t = 20_000)]
        requests: u64,
        /// Instead, hold this many idle connections through the first node and report its agent's
        /// memory growth
        #[arg(long, conflicts_with_all = ["mode", "clients", "requests"])]
        idle: Option<usize>,
    },
    /// Run routine operations under load and check that no request fails (starts its own lab)
    Stories {
        /// Number of nodes
        #[arg(long, default_value_t = 3)]
        nodes: usize,
        /// Scenarios to run (default: all)
        #[arg(value_enum)]
        stories: Vec<Story>,
        /// Image tag: "1" finishes requests on SIGTERM, "exit" exits immediately
        #[arg(long, default_value = "1")]
        tag: String,
        /// Data plane of the mesh
        #[arg(long, default_value = "kernel", value_parser = ["kernel", "userspace"])]
        mesh: String,
        /// Clients per mode, port and node
        #[arg(long, default_value_t = 2)]
        clients: usize,
        /// Requests per scenario
        #[arg(long, default_value_t = 200_000)]
        requests: u64,
        /// Pause after each response, in milliseconds; with 0 the load uses all available CPU
        #[arg(long, default_value_t = 0)]
        rest: u64,
        /// Stop a scenario's load after this many seconds, even if --requests is not reached
        #[arg(long, default_value_t = 1_800)]
        at_most: u64,
        /// Path of the peer binary (default: next to this program)
        #[arg(long, env = "PEER_BIN")]
        peer: Option<PathBuf>,
    },
    /// Fail a replica, a node and an agent under load; report how many requests fail and for how
    /// long (starts its own lab)
    MeshFaults {
        /// Number of nodes
        #[arg(long, default_value_t = 3)]
        nodes: usize,
        /// Faults to inject (default: all)
        #[arg(value_enum)]
        faults: Vec<Fault>,
        /// Data plane of the mesh
        #[arg(long, default_value = "kernel", value_parser = ["kernel", "userspace"])]
        mesh: String,
        /// Clients per mode, port and node
        #[arg(long, default_value_t = 2)]
        clients: usize,
        /// Pause after each response, in milliseconds
        #[arg(long, default_value_t = 5)]
        rest: u64,
        /// Path of the peer binary (default: next to this program)
        #[arg(long, env = "PEER_BIN")]
        peer: Option<PathBuf>,
    },
    /// Compare a published port with a direct connection and with Docker's own port (starts its own
    /// labs; needs ab and wrk)
    MeshBench {
        /// Data planes to measure, in order
        #[arg(long, value_delimiter = ',', default_value = "kernel,userspace", value_parser = ["kernel", "userspace"])]
        mesh: Vec<String>,
        /// Number of measured rounds
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// Requests per measurement with new connections
        #[arg(long, default_value_t = 20_000)]
        requests: u64,
        /// Duration of each keep-alive measurement
        #[arg(long, default_value_t = 5)]
        seconds: u64,
        /// Path of the peer binary (default: next to this program)
        #[arg(long, env = "PEER_BIN")]
        peer: Option<PathBuf>,
        /// Also write all rounds to this JSON file
        #[arg(long)]
        json: Option<PathBuf>,
    },
    /// Inject random faults under load, heal them, and check the simulator's invariants (starts its
    /// own lab)
    Chaos {
        /// Number of nodes
        #[arg(long, default_value_t = 5)]
        nodes: usize,
        /// Duration of the run, excluding startup and convergence
        #[arg(long, default_value_t = 5)]
        minutes: u64,
        /// Seed for the faults, the operators' commands and their timing
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Path of the peer binary (default: next to this program)
        #[arg(long, env = "PEER_BIN")]
        peer: Option<PathBuf>,
        /// Save traces and logs in this directory if an invariant is violated
        #[arg(long)]
        out: Option<PathBuf>,
    },
    /// Run named fault scenarios under load and check the simulator's invariants (starts one lab
    /// per scenario)
    Faults {
        /// Scenarios to run (default: all; upgrade only with --old)
        #[arg(value_enum)]
        scenarios: Vec<Scenario>,
        /// Seed for the affected nodes, the timing and the operators' commands
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Repetitions in the kills and joins scenarios
        #[arg(long, default_value_t = 200)]
        times: usize,
        /// Path of the peer binary to upgrade from
        #[arg(long, env = "PEER_OLD_BIN")]
        old: Option<PathBuf>,
        /// Path of the peer binary (default: next to this program)
        #[arg(long, env = "PEER_BIN")]
        peer: Option<PathBuf>,
        /// Save traces and logs in this directory if an invariant is violated
        #[arg(long)]
        out: Option<PathBuf>,
    },
}

/// An orchestrator to compare peer with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Against {
    /// Docker Swarm
    Swarm,
}

impl Task {
    /// Returns the node numbers in the command's arguments, for validation.
    fn nodes(&self) -> Vec<usize> {
        match self {
            Task::Exec { node, .. }
            | Task::PowerOff { node }
            | Task::PowerOn { node }
            | Task::Start { node }
            | Task::Stop { node }
            | Task::Kill { node }
            | Task::EngineKill { node }
            | Task::EngineStart { node }
            | Task::Link { node, .. } => vec![*node],
            Task::Cut { a, b } => vec![*a, *b],
            Task::Load { nodes, .. } => nodes.clone(),
            Task::Up { .. }
            | Task::Bench { .. }
            | Task::Chaos { .. }
            | Task::Faults { .. }
            | Task::Stories { .. }
            | Task::MeshFaults { .. }
            | Task::MeshBench { .. }
            | Task::Check
            | Task::Guard
            | Task::Status
            | Task::Heal
            | Task::Down => Vec::new(),
        }
    }
}

/// Returns the given `peer` binary, or by default the one next to this program. Fails if it does
/// not exist.
fn binary(named: Option<PathBuf>) -> Result<PathBuf> {
    let peer = named.unwrap_or(std::env::current_exe()?.with_file_name("peer"));
    ensure!(peer.exists(), "{} does not exist: build it, or pass its path with --peer", peer.display());
    Ok(peer)
}

/// Runs the watchdog. Tears down the lab if stdin closes before the creating process dismisses the
/// watchdog.
fn guard(dir: PathBuf) -> Result<()> {
    let mut word = String::new();
    // A read error is treated like end of file.
    let _ = std::io::stdin().read_line(&mut word);
    if word != "dismissed\n" && dir.exists() {
        eprintln!("lab: the process that created the lab has exited; tearing the lab down");
        Lab::attach(dir)?.down()?;
    }
    Ok(())
}

/// Returns the `--dir` argument that selects this lab, or an empty string for the default
/// directory.
fn place(dir: &Path) -> String {
    if dir == Path::new(USUAL_DIR) { String::new() } else { format!(" --dir {}", dir.display()) }
}

/// Runs a `lab` command.
pub fn run(Cli { dir, command }: Cli) -> Result<()> {
    if let Task::Chaos { nodes, minutes, seed, peer, out } = command {
        let (peer, lasts) = (binary(peer)?, Duration::from_secs(60 * minutes));
        let verdict = chaos::run(&ChaosConfig { dir, peer, nodes, lasts, seed, out })?;
        ensure!(verdict.breaches.is_empty(), "{} invariant violations", verdict.breaches.len());
        return Ok(());
    }
    if let Task::Faults { scenarios, seed, times, old, peer, out } = command {
        let named = |scenario: &Scenario| scenarios.is_empty() || scenarios.contains(scenario);
        let can = |scenario: &Scenario| !scenarios.is_empty() || *scenario != Scenario::Upgrade || old.is_some();
        let played: Vec<Scenario> =
            Scenario::value_variants().iter().copied().filter(|scenario| named(scenario) && can(scenario)).collect();
        let old = old.map(|old| binary(Some(old))).transpose()?;
        let rows = fault_scenarios::run(&FaultsConfig { dir, peer: binary(peer)?, seed, times, old, out }, &played)?;
        let breaches: usize = rows.iter().map(|row| row.breaches.len()).sum();
        ensure!(breaches == 0, "{breaches} invariant violations");
        return Ok(());
    }
    if let Task::Bench { against: Some(Against::Swarm), steps, docs, rounds, peer, .. } = command {
        return swarm_bench::run(&AgainstConfig { dir, peer: binary(peer)?, rounds, steps, docs });
    }
    if let Task::Bench { nodes, replicas, rounds, idle, peer, json, .. } = command {
        let (peer, idle) = (binary(peer)?, Duration::from_secs(idle));
        let report = bench::run(BenchConfig { dir, peer, nodes, replicas, rounds, idle })?;
        print!("{}", report.table());
        if let Some(path) = json {
            std::fs::write(&path, format!("{:#}\n", report.json())).with_context(|| path.display().to_string())?;
        }
        return Ok(());
    }
    if let Task::Stories { nodes, stories, tag, mesh, clients, requests, rest, at_most, peer } = command {
        let stories = if stories.is_empty() { Story::ALL.to_vec() } else { stories };
        let (rest, at_most) = (Duration::from_millis(rest), Duration::from_secs(at_most));
        let config = StoryConfig { tag, clients, rest, requests, at_most };
        ensure!(nodes >= 2, "--nodes {nodes}: must be at least 2");
        let mut lab = Lab::up_on(LabConfig { nodes, dir, peer: Some(binary(peer)?) }, &mesh)?;
        let rows = scenarios::run(&lab, &stories, &config)?;
        lab.down()?;
        let broken = rows.iter().filter(|row| row.is_broken()).count();
        ensure!(broken == 0, "requests failed in {broken} of {} loads", rows.len());
        return Ok(());
    }
    if let Task::MeshFaults { nodes, faults, mesh, clients, rest, peer } = command {
        ensure!(nodes >= 3, "--nodes {nodes}: must be at least 3");
        let faults = if faults.is_empty() { Fault::ALL.to_vec() } else { faults };
        let rest = Duration::from_millis(rest);
        let config = StoryConfig { tag: "1".to_owned(), clients, rest, requests: 0, at_most: Duration::ZERO };
        let mut lab = Lab::up_on(LabConfig { nodes, dir, peer: Some(binary(peer)?) }, &mesh)?;
        let rows = faults::run(&lab, &faults, &config)?;
        lab.down()?;
        let missed = rows.iter().filter(|row| !row.is_reached()).count();
        ensure!(missed == 0, "requests failed too late after the fault in {missed} of {} loads", rows.len());
        return Ok(());
    }
    if let Task::MeshBench { mesh, rounds, requests, seconds, peer, json } = command {
        let peer = binary(peer)?;
        let mut all = Vec::new();
        for mesh in mesh {
            let (dir, peer) = (dir.clone(), peer.clone());
            let report = mesh_bench::run(MeshBenchConfig { dir, peer, mesh, rounds, requests, seconds })?;
            println!("{}", report.table());
            all.push(report.json());
        }
        if let Some(path) = json {
            let text = format!("{:#}\n", serde_json::Value::Array(all));
            std::fs::write(&path, text).with_context(|| path.display().to_string())?;
        }
        return Ok(());
    }
    if let Task::Up { nodes, no_agents, mesh, peer } = command {
        let peer = if no_agents { None } else { Some(binary(peer)?) };
        println!("Starting {nodes} nodes in {} ...", dir.display());
        let place = place(&dir);
        let config = LabConfig { nodes, dir, peer };
        let lab = match mesh {
            Some(mesh) => Lab::up_on(config, &mesh)?,
            None => Lab::up(config)?,
        };
        let (images, has_agents, socket) = (image("1"), lab.config.peer.is_some(), lab.socket(1));
        lab.keep();
        let ask = if has_agents { "peer node ls" } else { "docker info" };
        println!("The lab is up. Images: {images}, and the tags :2, :crash, :sick, :exit, :slow-stop.");
        println!("Try: lab{place} exec 1 {ask}. To stop: lab{place} down");
        if has_agents {
            println!("To use a Docker client with node 1: export DOCKER_HOST=unix://{}", socket.display());
        }
        return Ok(());
    }
    if let Task::Guard = command {
        return guard(dir);
    }
    if let Task::Check = command {
        if let Some(why) = Lab::missing() {
            anyhow::bail!("the lab can't run here: {why}");
        }
        println!("The lab can run here.");
        return Ok(());
    }
    let mut lab = Lab::attach(dir)?;
    for node in command.nodes() {
        lab.check(node)?;
    }
    match command {
        Task::Up { .. }
        | Task::Bench { .. }
        | Task::Chaos { .. }
        | Task::Faults { .. }
        | Task::Stories { .. }
        | Task::MeshFaults { .. }
        | Task::MeshBench { .. }
        | Task::Check
        | Task::Guard => {}
        Task::Load { nodes, port, idle: Some(count), .. } => {
            let node = nodes.first().copied().unwrap_or(1);
            let (before, after) = scenarios::idle(&lab, node, port, count)?;
            let grown = after.saturating_sub(before);
            println!(
                "node {node}: {count} idle connections: resident memory grew from {before} KiB to {after} KiB (+{grown} KiB)"
            );
        }
        Task::Load { nodes, port, mode, clients, requests, idle: None } => {
            let nodes = if nodes.is_empty() { (1..=lab.config.nodes).collect() } else { nodes };
            let target = |node: &usize| Ok(SocketAddr::new(address(*node).parse()?, port));
            let targets = nodes.iter().map(target).collect::<Result<Vec<_>>>()?;
            let (patience, expect) = (Duration::from_secs(10), "Hello from greeter ".to_owned());
            let load = Load::start(LoadConfig { targets, mode, clients, patience, rest: Duration::ZERO, expect })?;
            while load.made() < requests {
                std::thread::sleep(Duration::from_millis(20));
            }
            let report = load.end();
            println!("{}\n{report}", load::header());
            report.told.iter().for_each(|line| println!("    {line}"));
            ensure!(report.failures() == 0, "{} requests failed", report.failures());
        }
        Task::Status => print!("{}", lab.status()),
        Task::PowerOff { node } => lab.power_off(node)?,
        Task::PowerOn { node } => lab.power_on(node)?,
        Task::Exec { engine, node, command } => {
            let mut run = lab.command(node, &command);
            if !engine && lab.config.peer.is_some() {
                run.env("DOCKER_HOST", format!("unix://{}", lab.socket(node).display()));
            }
            let status = run.status()?;
            std::process::exit(status.code().unwrap_or(1));
        }
        Task::Start { node } => {
            lab.start_agent(node, None)?;
            println!(
                "The agent of node {node} is running (pid {}); log: {}",
                lab.agent_pid(node)?,
                lab.log_file(node).display()
            );
        }
        Task::Stop { node } => lab.stop_agent(node)?,
        Task::Kill { node } => lab.kill_agent(node)?,
        Task::EngineKill { node } => lab.kill_engine(node)?,
        Task::EngineStart { node } => lab.start_engine(node)?,
        Task::Link { node, state } => {
            let up = match state.as_str() {
                "up" => true,
                "down" => false,
                other => anyhow::bail!("link {node} {other}: expected up or down"),
            };
            lab.set_link(node, up)?;
        }
        Task::Cut { a, b } => lab.cut(a, b)?,
        Task::Heal => lab.heal()?,
        Task::Down => lab.down().context("teardown was incomplete")?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lab_elsewhere_is_named_in_what_to_try() {
        assert_eq!(place(Path::new(USUAL_DIR)), "");
        assert_eq!(place(Path::new("/tmp/other")), " --dir /tmp/other");
    }
}
