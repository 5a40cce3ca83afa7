//! Command line of the lab.

use super::bench::{self, BenchConfig};
use super::chaos::{self, ChaosConfig};
use super::faults::{self as fault_scenarios, FaultsConfig, Scenario};
use super::load::faults::{self, Fault};
use super::load::scenarios::{self, LoadScenario, ScenarioConfig};
use super::load::{self, Load, LoadConfig, Mode};
use super::machines::{self, Machines};
use super::mesh_bench::{self, MeshBenchConfig};
use super::network_bench;
use super::scale::{self, Benchmark, ScaleConfig};
use super::swarm_bench::{self, SwarmBenchConfig};
use super::{Lab, LabConfig, address, image};
use anyhow::{Context, Result, ensure};
use clap::builder::{PossibleValuesParser, RangedU64ValueParser};
use clap::{Parser, Subcommand, ValueEnum};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

const DEFAULT_DIR: &str = "/tmp/peerlab";

/// Arguments of the `lab` program.
#[derive(Debug, Parser)]
#[command(
    name = "lab",
    about = "Run real nodes on one machine, each with a network namespace, a Docker Engine and a peer agent"
)]
pub struct Cli {
    /// Directory for the lab's files (keep the path short: it contains Unix sockets)
    #[arg(long, global = true, default_value = DEFAULT_DIR)]
    dir: PathBuf,
    #[command(subcommand)]
    command: LabCommand,
}

/// Subcommands of the `lab` program.
#[derive(Debug, Subcommand)]
pub enum LabCommand {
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
    /// Start a lab of fresh Debian machines with systemd, sshd and Docker, but without peer
    Machines {
        /// Number of machines
        #[arg(long, default_value_t = 3)]
        nodes: usize,
    },
    /// Run a command in a node's network namespace, with PEER_HOST and DOCKER_HOST set to its
    /// agent's socket; on a machine, run it as root in /root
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
    Watchdog,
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
        against: Option<Competitor>,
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
    /// Measure many real agents on loopback with the built-in engine (needs neither root nor
    /// Docker)
    Scale(ScaleArgs),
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
    Scenarios {
        /// Number of nodes
        #[arg(long, default_value_t = 3)]
        nodes: usize,
        /// Scenarios to run (default: all)
        #[arg(value_enum)]
        scenarios: Vec<LoadScenario>,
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
        think_time: u64,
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
        think_time: u64,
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
        /// Encryption of the cluster network
        #[arg(long, default_value = "off", value_parser = ["on", "off"])]
        encryption: String,
        /// Forward published ports directly between the nodes (needs --encryption off)
        #[arg(long, default_value = "off", value_parser = ["on", "off"])]
        direct_ports: String,
        /// Number of measured rounds
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// Requests per measurement with new connections
        #[arg(long, default_value_t = 20_000)]
        requests: u64,
        /// Duration of each keep-alive and bulk measurement
        #[arg(long, default_value_t = 5)]
        seconds: u64,
        /// Path of the peer binary (default: next to this program)
        #[arg(long, env = "PEER_BIN")]
        peer: Option<PathBuf>,
        /// Also write all rounds to this JSON file
        #[arg(long)]
        json: Option<PathBuf>,
    },
    /// Compare the cluster network, plain and encrypted, with Swarm's overlay (starts its own lab)
    NetworkBench {
        /// Number of measured rounds
        #[arg(long, default_value_t = 5)]
        rounds: usize,
        /// Duration of each throughput measurement
        #[arg(long, default_value_t = 3)]
        seconds: u64,
        /// Path of the peer binary (default: next to this program)
        #[arg(long, env = "PEER_BIN")]
        peer: Option<PathBuf>,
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
        /// Scenarios to run (default: all)
        #[arg(value_enum)]
        scenarios: Vec<Scenario>,
        /// Seed for the affected nodes, the timing and the operators' commands
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Repetitions in the kills and joins scenarios
        #[arg(long, default_value_t = 200)]
        times: usize,
        /// Path of the peer binary to upgrade from (default: upgrade to a simulated next release)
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

/// Arguments of `lab scale`.
#[derive(Debug, clap::Args)]
pub struct ScaleArgs {
    /// Benchmarks to run (default: all; crash includes idle)
    #[arg(value_enum)]
    benchmarks: Vec<Benchmark>,
    /// Sizes of the updated service
    #[arg(long, value_delimiter = ',', default_value = "250,500,1000,4000,10000")]
    tasks: Vec<usize>,
    /// Numbers of tasks on the drained node
    #[arg(long, value_delimiter = ',', default_value = "1000")]
    drained_tasks: Vec<usize>,
    /// Numbers of small services
    #[arg(long, value_delimiter = ',', default_value = "2000")]
    services: Vec<usize>,
    /// Cluster sizes for idle and crash
    #[arg(long, value_delimiter = ',', default_value = "5,25,50,100,250", value_parser = RangedU64ValueParser::<usize>::new().range(3..=1_000))]
    nodes: Vec<usize>,
    /// Seconds for which a new cluster settles, and for which it is then measured
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
    idle: u64,
    /// Seconds after which a row is reported as not finished
    #[arg(long, default_value_t = 200)]
    time_limit: u64,
    /// Do not compare the results with the simulator's
    #[arg(long)]
    no_simulation: bool,
    /// Path of the peer binary (default: next to this program)
    #[arg(long, env = "PEER_BIN")]
    peer: Option<PathBuf>,
    /// Keep the agents' logs in this directory
    #[arg(long)]
    logs: Option<PathBuf>,
    /// Also write the results to this JSON file
    #[arg(long)]
    json: Option<PathBuf>,
}

/// An orchestrator to compare peer with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Competitor {
    /// Docker Swarm
    Swarm,
}

impl LabCommand {
    /// Returns the node numbers in the command's arguments, for validation.
    fn nodes(&self) -> Vec<usize> {
        match self {
            LabCommand::Exec { node, .. }
            | LabCommand::PowerOff { node }
            | LabCommand::PowerOn { node }
            | LabCommand::Start { node }
            | LabCommand::Stop { node }
            | LabCommand::Kill { node }
            | LabCommand::EngineKill { node }
            | LabCommand::EngineStart { node }
            | LabCommand::Link { node, .. } => vec![*node],
            LabCommand::Cut { a, b } => vec![*a, *b],
            LabCommand::Load { nodes, .. } => nodes.clone(),
            LabCommand::Up { .. }
            | LabCommand::Machines { .. }
            | LabCommand::Bench { .. }
            | LabCommand::Scale(_)
            | LabCommand::Chaos { .. }
            | LabCommand::Faults { .. }
            | LabCommand::Scenarios { .. }
            | LabCommand::MeshFaults { .. }
            | LabCommand::MeshBench { .. }
            | LabCommand::NetworkBench { .. }
            | LabCommand::Check
            | LabCommand::Watchdog
            | LabCommand::Status
            | LabCommand::Heal
            | LabCommand::Down => Vec::new(),
        }
    }
}

/// Returns the given `peer` binary, or by default the one next to this program. Fails if it does
/// not exist.
fn peer_binary(path: Option<PathBuf>) -> Result<PathBuf> {
    let peer = path.unwrap_or(std::env::current_exe()?.with_file_name("peer"));
    ensure!(
        peer.exists(),
        "{} does not exist: build it, or pass its path with --peer",
        peer.display()
    );
    Ok(peer)
}

/// Runs the watchdog. Tears down the lab if stdin closes before the creating process dismisses the
/// watchdog.
fn run_watchdog(dir: PathBuf) -> Result<()> {
    let mut message = String::new();
    // A read error is treated like end of file.
    let _ = std::io::stdin().read_line(&mut message);
    if message != "dismissed\n" && dir.exists() {
        eprintln!("lab: the process that created the lab has exited; tearing the lab down");
        Lab::attach(dir)?.down()?;
    }
    Ok(())
}

/// Returns the `--dir` argument that selects this lab, or an empty string for the default
/// directory.
fn dir_arg(dir: &Path) -> String {
    if dir == Path::new(DEFAULT_DIR) {
        String::new()
    } else {
        format!(" --dir {}", dir.display())
    }
}

/// Runs the scale benchmark. Its directory is beside `dir`, so that a lab can exist at the same
/// time.
fn run_scale(dir: &Path, args: ScaleArgs) -> Result<()> {
    let report = scale::run(&ScaleConfig {
        dir: format!("{}-scale-{}", dir.display(), std::process::id()).into(),
        peer: std::path::absolute(peer_binary(args.peer)?)?,
        benchmarks: if args.benchmarks.is_empty() {
            Benchmark::value_variants().to_vec()
        } else {
            args.benchmarks
        },
        tasks: args.tasks,
        drained_tasks: args.drained_tasks,
        services: args.services,
        nodes: args.nodes,
        idle: Duration::from_secs(args.idle),
        time_limit: Duration::from_secs(args.time_limit),
        simulate: !args.no_simulation,
        logs: args.logs,
    });
    print!("{}", report.markdown());
    if let Some(path) = args.json {
        let text = serde_json::to_string_pretty(&report)? + "\n";
        std::fs::write(&path, text).with_context(|| path.display().to_string())?;
    }
    ensure!(
        report.unfinished() == 0,
        "{} rows were not finished",
        report.unfinished()
    );
    Ok(())
}

/// Runs a `lab` command.
pub fn run(Cli { dir, command }: Cli) -> Result<()> {
    if let LabCommand::Scale(args) = command {
        return run_scale(&dir, args);
    }
    if let LabCommand::Chaos {
        nodes,
        minutes,
        seed,
        peer,
        out,
    } = command
    {
        let (peer, duration) = (peer_binary(peer)?, Duration::from_secs(60 * minutes));
        let outcome = chaos::run(&ChaosConfig {
            dir,
            peer,
            nodes,
            duration,
            seed,
            artifacts_dir: out,
        })?;
        ensure!(
            outcome.violations.is_empty(),
            "{} invariant violations",
            outcome.violations.len()
        );
        return Ok(());
    }
    if let LabCommand::Faults {
        scenarios,
        seed,
        times,
        old,
        peer,
        out,
    } = command
    {
        let is_selected =
            |scenario: &Scenario| scenarios.is_empty() || scenarios.contains(scenario);
        let selected: Vec<Scenario> = Scenario::value_variants()
            .iter()
            .copied()
            .filter(is_selected)
            .collect();
        let old = old.map(|old| peer_binary(Some(old))).transpose()?;
        let results = fault_scenarios::run(
            &FaultsConfig {
                dir,
                peer: peer_binary(peer)?,
                seed,
                times,
                old_binary: old,
                artifacts_dir: out,
            },
            &selected,
        )?;
        let violations: usize = results.iter().map(|result| result.violations.len()).sum();
        ensure!(violations == 0, "{violations} invariant violations");
        return Ok(());
    }
    if let LabCommand::Bench {
        against: Some(Competitor::Swarm),
        steps,
        docs,
        rounds,
        peer,
        ..
    } = command
    {
        return swarm_bench::run(&SwarmBenchConfig {
            dir,
            peer: peer_binary(peer)?,
            rounds,
            steps,
            docs,
        });
    }
    if let LabCommand::Bench {
        nodes,
        replicas,
        rounds,
        idle,
        peer,
        json,
        ..
    } = command
    {
        let (peer, idle) = (peer_binary(peer)?, Duration::from_secs(idle));
        let report = bench::run(BenchConfig {
            dir,
            peer,
            nodes,
            replicas,
            rounds,
            idle,
        })?;
        print!("{}", report.table());
        if let Some(path) = json {
            std::fs::write(&path, format!("{:#}\n", report.json()))
                .with_context(|| path.display().to_string())?;
        }
        return Ok(());
    }
    if let LabCommand::Scenarios {
        nodes,
        scenarios,
        tag,
        mesh,
        clients,
        requests,
        think_time,
        at_most,
        peer,
    } = command
    {
        let scenarios = if scenarios.is_empty() {
            LoadScenario::ALL.to_vec()
        } else {
            scenarios
        };
        let (think_time, at_most) = (
            Duration::from_millis(think_time),
            Duration::from_secs(at_most),
        );
        let config = ScenarioConfig {
            tag,
            clients,
            think_time,
            requests,
            max_duration: at_most,
        };
        ensure!(nodes >= 2, "--nodes {nodes}: must be at least 2");
        let mut lab = Lab::up_with_mesh(
            LabConfig {
                nodes,
                dir,
                peer: Some(peer_binary(peer)?),
            },
            &mesh,
        )?;
        let results = scenarios::run(&lab, &scenarios, &config)?;
        lab.down()?;
        let failed = results
            .iter()
            .filter(|result| result.has_unexpected_failures())
            .count();
        ensure!(
            failed == 0,
            "requests failed in {failed} of {} loads",
            results.len()
        );
        return Ok(());
    }
    if let LabCommand::MeshFaults {
        nodes,
        faults,
        mesh,
        clients,
        think_time,
        peer,
    } = command
    {
        ensure!(nodes >= 3, "--nodes {nodes}: must be at least 3");
        let faults = if faults.is_empty() {
            Fault::ALL.to_vec()
        } else {
            faults
        };
        let think_time = Duration::from_millis(think_time);
        let config = ScenarioConfig {
            tag: "1".to_owned(),
            clients,
            think_time,
            requests: 0,
            max_duration: Duration::ZERO,
        };
        let mut lab = Lab::up_with_mesh(
            LabConfig {
                nodes,
                dir,
                peer: Some(peer_binary(peer)?),
            },
            &mesh,
        )?;
        let results = faults::run(&lab, &faults, &config)?;
        lab.down()?;
        let missed = results.iter().filter(|result| !result.meets_goal()).count();
        ensure!(
            missed == 0,
            "requests failed too late after the fault in {missed} of {} loads",
            results.len()
        );
        return Ok(());
    }
    if let LabCommand::MeshBench {
        mesh,
        encryption,
        direct_ports,
        rounds,
        requests,
        seconds,
        peer,
        json,
    } = command
    {
        let peer = peer_binary(peer)?;
        let mut all = Vec::new();
        for mesh in mesh {
            let (dir, peer) = (dir.clone(), peer.clone());
            let (encryption, direct_ports) = (encryption.clone(), direct_ports.clone());
            let report = mesh_bench::run(MeshBenchConfig {
                dir,
                peer,
                mesh,
                encryption,
                direct_ports,
                rounds,
                requests,
                seconds,
            })?;
            println!("{}", report.table());
            all.push(report.json());
        }
        if let Some(path) = json {
            let text = format!("{:#}\n", serde_json::Value::Array(all));
            std::fs::write(&path, text).with_context(|| path.display().to_string())?;
        }
        return Ok(());
    }
    if let LabCommand::NetworkBench {
        rounds,
        seconds,
        peer,
    } = command
    {
        print!(
            "{}",
            network_bench::run(dir, peer_binary(peer)?, rounds, seconds)?
        );
        return Ok(());
    }
    if let LabCommand::Up {
        nodes,
        no_agents,
        mesh,
        peer,
    } = command
    {
        let peer = if no_agents {
            None
        } else {
            Some(peer_binary(peer)?)
        };
        println!("Starting {nodes} nodes in {} ...", dir.display());
        let dir_arg = dir_arg(&dir);
        let config = LabConfig { nodes, dir, peer };
        let lab = match mesh {
            Some(mesh) => Lab::up_with_mesh(config, &mesh)?,
            None => Lab::up(config)?,
        };
        let (first_image, has_agents, socket) =
            (image("1"), lab.config.peer.is_some(), lab.socket(1));
        lab.detach();
        let example = if has_agents {
            "peer node ls"
        } else {
            "docker info"
        };
        println!(
            "The lab is up. Images: {first_image}, and the tags :2, :crash, :sick, :exit, :slow-stop."
        );
        println!("Try: lab{dir_arg} exec 1 {example}. To stop: lab{dir_arg} down");
        if has_agents {
            println!(
                "To use a Docker client with node 1: export DOCKER_HOST=unix://{}",
                socket.display()
            );
        }
        return Ok(());
    }
    if let LabCommand::Machines { nodes } = command {
        println!("Starting {nodes} machines in {} ...", dir.display());
        let dir_arg = dir_arg(&dir);
        let machines = Machines::up(dir.clone(), nodes)?;
        machines.lab.detach();
        println!(
            "The machines are up. Log in with: {}/bin/ssh root@{}",
            dir.display(),
            address(1)
        );
        println!("Try: lab{dir_arg} exec 1 systemctl status. To stop: lab{dir_arg} down");
        return Ok(());
    }
    if let LabCommand::Watchdog = command {
        return run_watchdog(dir);
    }
    if let LabCommand::Check = command {
        if let Some(reason) = Lab::missing_prerequisite() {
            anyhow::bail!("the lab cannot run here: {reason}");
        }
        println!("The lab can run here.");
        return Ok(());
    }
    let mut lab = Lab::attach(dir)?;
    for node in command.nodes() {
        lab.check_node(node)?;
    }
    match command {
        LabCommand::Up { .. }
        | LabCommand::Machines { .. }
        | LabCommand::Bench { .. }
        | LabCommand::Scale(_)
        | LabCommand::Chaos { .. }
        | LabCommand::Faults { .. }
        | LabCommand::Scenarios { .. }
        | LabCommand::MeshFaults { .. }
        | LabCommand::MeshBench { .. }
        | LabCommand::NetworkBench { .. }
        | LabCommand::Check
        | LabCommand::Watchdog => {}
        LabCommand::Load {
            nodes,
            port,
            idle: Some(count),
            ..
        } => {
            let node = nodes.first().copied().unwrap_or(1);
            let (before, after) = scenarios::measure_idle_connections(&lab, node, port, count)?;
            let growth = after.saturating_sub(before);
            println!(
                "node {node}: {count} idle connections: resident memory grew from {before} KiB to {after} KiB (+{growth} KiB)"
            );
        }
        LabCommand::Load {
            nodes,
            port,
            mode,
            clients,
            requests,
            idle: None,
        } => {
            let nodes = if nodes.is_empty() {
                (1..=lab.config.nodes).collect()
            } else {
                nodes
            };
            let target = |node: &usize| Ok(SocketAddr::new(address(*node).parse()?, port));
            let targets = nodes.iter().map(target).collect::<Result<Vec<_>>>()?;
            let (timeout, expected_prefix) =
                (Duration::from_secs(10), "Hello from greeter ".to_owned());
            let load = Load::start(LoadConfig {
                targets,
                mode,
                clients,
                timeout,
                think_time: Duration::ZERO,
                expected_prefix,
            })?;
            while load.completed() < requests {
                std::thread::sleep(Duration::from_millis(20));
            }
            let report = load.stop();
            println!("{}\n{report}", load::header());
            report
                .failure_messages
                .iter()
                .for_each(|line| println!("    {line}"));
            ensure!(
                report.failures() == 0,
                "{} requests failed",
                report.failures()
            );
        }
        LabCommand::Status => print!("{}", lab.status()),
        LabCommand::PowerOff { node } => lab.power_off(node)?,
        LabCommand::PowerOn { node } => lab.power_on(node)?,
        LabCommand::Exec {
            engine,
            node,
            command,
        } => {
            let mut process = lab.command(node, &command);
            if let Some(on_machine) = machines::enter(&lab, node) {
                process = on_machine;
                process.args(&command);
            }
            if !engine && lab.config.peer.is_some() {
                process.env(
                    "DOCKER_HOST",
                    format!("unix://{}", lab.socket(node).display()),
                );
            }
            let status = process.status()?;
            std::process::exit(status.code().unwrap_or(1));
        }
        LabCommand::Start { node } => {
            lab.start_agent(node, None)?;
            println!(
                "The agent of node {node} is running (pid {}); log: {}",
                lab.agent_pid(node)?,
                lab.log_file(node).display()
            );
        }
        LabCommand::Stop { node } => lab.stop_agent(node)?,
        LabCommand::Kill { node } => lab.kill_agent(node)?,
        LabCommand::EngineKill { node } => lab.kill_engine(node)?,
        LabCommand::EngineStart { node } => lab.start_engine(node)?,
        LabCommand::Link { node, state } => {
            let up = match state.as_str() {
                "up" => true,
                "down" => false,
                other => anyhow::bail!("link {node} {other}: expected up or down"),
            };
            lab.set_link(node, up)?;
        }
        LabCommand::Cut { a, b } => lab.cut(a, b)?,
        LabCommand::Heal => lab.heal()?,
        LabCommand::Down => lab.down().context("teardown was incomplete")?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dir_arg_is_empty_only_for_default_dir() {
        assert_eq!(dir_arg(Path::new(DEFAULT_DIR)), "");
        assert_eq!(dir_arg(Path::new("/tmp/other")), " --dir /tmp/other");
    }
}
