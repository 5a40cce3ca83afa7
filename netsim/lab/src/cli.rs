//! Command line of the lab.
//!
//! The arguments come first, and their doc comments are the help text. [`run`] dispatches to one
//! function per command.

use super::chaos::{self, ChaosConfig};
use super::consistency::{self, ConsistencyConfig};
use super::faults::{self, FaultsConfig, Scenario};
use super::load::faults::{self as mesh_faults, Fault};
use super::load::scenarios::{self, LoadScenario, ScenarioConfig};
use super::load::{self, Load, LoadConfig, Mode};
use super::machines::{self, Machines};
use super::soak::{self, SoakConfig};
use super::{Lab, LabConfig, address, image};
use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, Subcommand, ValueEnum};
use std::path::{Path, PathBuf};
use std::time::Duration;

const DEFAULT_DIR: &str = "/tmp/peerlab";

/// Arguments of the `lab` program.
#[derive(Debug, Parser)]
#[command(
    name = "lab",
    about = "Run real nodes on one machine, each with a network namespace, a Docker Engine \
             and a peer agent"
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
    Up(UpArgs),
    /// Start a lab of fresh Debian machines with systemd, sshd and Docker, but without peer
    Machines {
        /// Number of machines
        #[arg(long, default_value_t = 3)]
        nodes: usize,
    },
    /// Run a command in a node's network namespace, with PEER_HOST and DOCKER_HOST set to its
    /// agent's socket; on a machine, run it as root in /root
    Exec(ExecArgs),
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
    /// Send load to a published port of the running lab, and classify failed requests
    Load(LoadArgs),
    /// Run routine operations under load and check that no request fails (starts its own lab)
    Scenarios(ScenariosArgs),
    /// Fail a replica, a node and an agent under load; report how many requests fail and for how
    /// long (starts its own lab)
    MeshFaults(MeshFaultsArgs),
    /// Inject random faults under load, heal them, and check the simulator's invariants (starts its
    /// own lab)
    Chaos(ChaosArgs),
    /// Run named fault scenarios under load and check the simulator's invariants (starts one lab
    /// per scenario)
    Faults(FaultsArgs),
    /// Check that the API is linearizable and its replies are true under faults (needs neither root
    /// nor Docker)
    Consistency(ConsistencyArgs),
    /// Run real applications through random changes and faults, and check their data and the
    /// agents' resources (starts its own lab)
    Soak(SoakArgs),
}

/// Arguments of `lab up`.
#[derive(Debug, clap::Args)]
pub struct UpArgs {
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
}

/// Arguments of `lab exec`.
#[derive(Debug, clap::Args)]
pub struct ExecArgs {
    /// Set DOCKER_HOST to the engine's socket instead (always the case in a lab without agents)
    #[arg(long)]
    engine: bool,
    /// Node number
    node: usize,
    /// Command and arguments
    #[arg(trailing_var_arg = true, required = true)]
    command: Vec<String>,
}

/// Arguments of `lab load`.
#[derive(Debug, clap::Args)]
pub struct LoadArgs {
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
}

/// Arguments of `lab scenarios`.
#[derive(Debug, clap::Args)]
pub struct ScenariosArgs {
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
}

/// Arguments of `lab mesh-faults`.
#[derive(Debug, clap::Args)]
pub struct MeshFaultsArgs {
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
}

/// Arguments of `lab chaos`.
#[derive(Debug, clap::Args)]
pub struct ChaosArgs {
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
    #[arg(long, default_value = "target/chaos")]
    out: PathBuf,
}

/// Arguments of `lab soak`.
#[derive(Debug, clap::Args)]
pub struct SoakArgs {
    /// Duration of the random events, which follow one event of each kind
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// Seed for the changes and the faults
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Path of the peer binary (default: next to this program)
    #[arg(long, env = "PEER_BIN")]
    peer: Option<PathBuf>,
    /// Save logs in this directory if the run fails
    #[arg(long, default_value = "target/soak")]
    out: PathBuf,
}

/// Arguments of `lab faults`.
#[derive(Debug, clap::Args)]
pub struct FaultsArgs {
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
    #[arg(long, default_value = "target/faults")]
    out: PathBuf,
}

/// Arguments of `lab consistency`.
#[derive(Debug, clap::Args)]
pub struct ConsistencyArgs {
    /// Number of rounds, each with a new cluster and the next seed
    #[arg(long, default_value_t = 1)]
    rounds: u64,
    /// Seed of the first round, for the cluster's size, the faults and the requests
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Faults in each round; any three include a kill, a partition and a pause
    #[arg(long, default_value_t = 6)]
    faults: usize,
    /// Path of the peer binary (default: next to this program)
    #[arg(long, visible_alias = "binary", env = "PEER_BIN")]
    peer: Option<PathBuf>,
    /// Save the history and the logs of each failed round in this directory
    #[arg(long, default_value = "target/consistency")]
    out: PathBuf,
}

/// Runs a `lab` command.
pub fn run(Cli { dir, command }: Cli) -> Result<()> {
    match command {
        // Commands that create or remove a lab.
        LabCommand::Check => run_check(),
        LabCommand::Up(args) => run_up(dir, args),
        LabCommand::Machines { nodes } => run_machines(&dir, nodes),
        LabCommand::Watchdog => run_watchdog(&dir),
        LabCommand::Down => run_down(&dir),

        // Commands that act on the running lab.
        LabCommand::Status => run_status(dir),
        LabCommand::Exec(args) => run_exec(dir, args),
        LabCommand::Load(args) => run_load(dir, args),
        LabCommand::PowerOff { node } => run_power_off(dir, node),
        LabCommand::PowerOn { node } => run_power_on(dir, node),
        LabCommand::Start { node } => run_start(dir, node),
        LabCommand::Stop { node } => attach_bare_node(dir, node)?.stop_agent(node),
        LabCommand::Kill { node } => attach_bare_node(dir, node)?.kill_agent(node),
        LabCommand::EngineKill { node } => attach_bare_node(dir, node)?.kill_engine(node),
        LabCommand::EngineStart { node } => attach_bare_node(dir, node)?.start_engine(node),
        LabCommand::Link { node, state } => run_link(dir, node, &state),
        LabCommand::Cut { a, b } => attach(dir, &[a, b])?.cut(a, b),
        LabCommand::Heal => Lab::attach(dir)?.heal(),

        // Tests that start their own clusters.
        LabCommand::Scenarios(args) => run_scenarios(dir, args),
        LabCommand::MeshFaults(args) => run_mesh_faults(dir, args),
        LabCommand::Chaos(args) => run_chaos(dir, args),
        LabCommand::Soak(args) => run_soak(dir, args),
        LabCommand::Faults(args) => run_faults(dir, args),
        LabCommand::Consistency(args) => run_consistency(&dir, args),
    }
}

fn run_check() -> Result<()> {
    if let Some(reason) = Lab::missing_prerequisite() {
        bail!("the lab cannot run here: {reason}");
    }

    println!("The lab can run here.");
    Ok(())
}

fn run_up(dir: PathBuf, args: UpArgs) -> Result<()> {
    let has_agents = !args.no_agents;
    let peer = if has_agents {
        Some(peer_binary(args.peer)?)
    } else {
        None
    };

    let nodes = args.nodes;
    println!("Starting {nodes} nodes in {} ...", dir.display());
    let dir_arg = dir_arg(&dir);
    let config = LabConfig { nodes, dir, peer };
    let lab = match args.mesh {
        Some(mesh) => Lab::up_with_mesh(config, &mesh)?,
        None => Lab::up(config)?,
    };
    let socket = lab.socket(1);
    lab.detach();

    let first_image = image("1");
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
    Ok(())
}

fn run_machines(dir: &Path, nodes: usize) -> Result<()> {
    println!("Starting {nodes} machines in {} ...", dir.display());
    let machines = Machines::up(dir.to_owned(), nodes)?;
    machines.lab.detach();

    let dir_arg = dir_arg(dir);
    println!(
        "The machines are up. Log in with: {}/bin/ssh root@{}",
        dir.display(),
        address(1)
    );
    println!("Try: lab{dir_arg} exec 1 systemctl status. To stop: lab{dir_arg} down");
    Ok(())
}

/// Runs the watchdog. Tears down the lab if stdin closes before the creating process dismisses the
/// watchdog.
fn run_watchdog(dir: &Path) -> Result<()> {
    let mut message = String::new();
    // A read error is treated like end of file.
    let _ = std::io::stdin().read_line(&mut message);

    if message != "dismissed\n" && dir.exists() {
        eprintln!("lab: the process that created the lab has exited; tearing the lab down");
        Lab::remove(dir)?;
    }
    Ok(())
}

fn run_down(dir: &Path) -> Result<()> {
    Lab::remove(dir).context("teardown was incomplete")
}

fn run_status(dir: PathBuf) -> Result<()> {
    print!("{}", Lab::attach(dir)?.status());
    Ok(())
}

fn run_power_off(dir: PathBuf, node: usize) -> Result<()> {
    let lab = attach(dir, &[node])?;
    if machines::is_machine(&lab, node) {
        return Machines { lab }.power_off(node);
    }

    lab.power_off(node)
}

fn run_power_on(dir: PathBuf, node: usize) -> Result<()> {
    let lab = attach(dir, &[node])?;
    if machines::is_machine(&lab, node) {
        return Machines { lab }.power_on(node);
    }

    lab.power_on(node)
}

/// Runs a command on a node, and exits this process with the command's status.
fn run_exec(dir: PathBuf, args: ExecArgs) -> Result<()> {
    let ExecArgs {
        engine,
        node,
        command,
    } = args;
    let lab = attach(dir, &[node])?;

    let mut process = if machines::is_machine(&lab, node) {
        let mut on_machine = machines::enter(&lab, node)?;
        on_machine.args(&command);
        on_machine
    } else {
        lab.command(node, &command)
    };

    // `Lab::command` points `DOCKER_HOST` to the engine.
    if !engine && lab.config.peer.is_some() {
        let agent = format!("unix://{}", lab.socket(node).display());
        process.env("DOCKER_HOST", agent);
    }

    let status = process.status()?;
    std::process::exit(status.code().unwrap_or(1));
}

fn run_load(dir: PathBuf, args: LoadArgs) -> Result<()> {
    let lab = attach(dir, &args.nodes)?;
    match args.idle {
        Some(count) => hold_idle_connections(&lab, &args, count),
        None => send_requests(&lab, args),
    }
}

fn hold_idle_connections(lab: &Lab, args: &LoadArgs, count: usize) -> Result<()> {
    let node = args.nodes.first().copied().unwrap_or(1);
    let (before, after) = scenarios::measure_idle_connections(lab, node, args.port, count)?;

    let growth = after.saturating_sub(before);
    println!(
        "node {node}: {count} idle connections: \
         resident memory grew from {before} KiB to {after} KiB (+{growth} KiB)"
    );
    Ok(())
}

fn send_requests(lab: &Lab, args: LoadArgs) -> Result<()> {
    let all_nodes: Vec<usize> = (1..=lab.config.nodes).collect();
    let nodes = selected_or_all(args.nodes, &all_nodes);

    let load = Load::start(LoadConfig {
        targets: load::targets(&nodes, args.port)?,
        mode: args.mode,
        clients: args.clients,
        timeout: Duration::from_secs(10),
        think_time: Duration::ZERO,
        expected_prefix: "Hello from greeter ".to_owned(),
    })?;
    while load.completed() < args.requests {
        std::thread::sleep(Duration::from_millis(20));
    }
    let report = load.stop();

    println!("{}\n{report}", load::header());
    for line in &report.failure_messages {
        println!("    {line}");
    }

    ensure!(
        report.failures() == 0,
        "{} requests failed",
        report.failures()
    );
    Ok(())
}

fn run_start(dir: PathBuf, node: usize) -> Result<()> {
    let lab = attach(dir, &[node])?;
    lab.start_agent(node, None)?;

    println!(
        "The agent of node {node} is running (pid {}); log: {}",
        lab.agent_pid(node)?,
        lab.log_file(node).display()
    );
    Ok(())
}

fn run_link(dir: PathBuf, node: usize, state: &str) -> Result<()> {
    let lab = attach(dir, &[node])?;
    let up = match state {
        "up" => true,
        "down" => false,
        other => bail!("link {node} {other}: expected up or down"),
    };
    lab.set_link(node, up)
}

fn run_scenarios(dir: PathBuf, args: ScenariosArgs) -> Result<()> {
    let nodes = args.nodes;
    ensure!(nodes >= 2, "--nodes {nodes}: must be at least 2");

    let selected = selected_or_all(args.scenarios, &LoadScenario::ALL);
    let config = ScenarioConfig {
        tag: args.tag,
        stop_grace: None,
        clients: args.clients,
        think_time: Duration::from_millis(args.think_time),
        requests: args.requests,
        max_duration: Duration::from_secs(args.at_most),
    };

    let peer = Some(peer_binary(args.peer)?);
    let mut lab = Lab::up_with_mesh(LabConfig { nodes, dir, peer }, &args.mesh)?;
    let results = scenarios::run(&lab, &selected, &config)?;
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
    Ok(())
}

fn run_mesh_faults(dir: PathBuf, args: MeshFaultsArgs) -> Result<()> {
    let nodes = args.nodes;
    ensure!(nodes >= 3, "--nodes {nodes}: must be at least 3");

    let selected = selected_or_all(args.faults, &Fault::ALL);
    let config = ScenarioConfig {
        tag: "1".to_owned(),
        stop_grace: None,
        clients: args.clients,
        think_time: Duration::from_millis(args.think_time),
        // These two limits are unused, because the load around a fault has a fixed duration.
        requests: 0,
        max_duration: Duration::ZERO,
    };

    let peer = Some(peer_binary(args.peer)?);
    let mut lab = Lab::up_with_mesh(LabConfig { nodes, dir, peer }, &args.mesh)?;
    let results = mesh_faults::run(&lab, &selected, &config)?;
    lab.down()?;

    let missed = results.iter().filter(|result| !result.meets_goal()).count();
    ensure!(
        missed == 0,
        "requests failed too late after the fault in {missed} of {} loads",
        results.len()
    );
    Ok(())
}

fn run_soak(dir: PathBuf, args: SoakArgs) -> Result<()> {
    soak::run(&SoakConfig {
        dir,
        peer: peer_binary(args.peer)?,
        duration: Duration::from_secs(60 * args.minutes),
        seed: args.seed,
        artifacts_dir: args.out,
    })
}

fn run_chaos(dir: PathBuf, args: ChaosArgs) -> Result<()> {
    let outcome = chaos::run(&ChaosConfig {
        dir,
        peer: peer_binary(args.peer)?,
        nodes: args.nodes,
        duration: Duration::from_secs(60 * args.minutes),
        seed: args.seed,
        artifacts_dir: args.out,
    })?;

    let violations = outcome.violations.len();
    ensure!(violations == 0, "{violations} invariant violations");
    Ok(())
}

fn run_faults(dir: PathBuf, args: FaultsArgs) -> Result<()> {
    // Each scenario runs at most once, in the order of the enum.
    let selected: Vec<Scenario> = Scenario::value_variants()
        .iter()
        .copied()
        .filter(|scenario| args.scenarios.is_empty() || args.scenarios.contains(scenario))
        .collect();

    let old_binary = match args.old {
        Some(old) => Some(peer_binary(Some(old))?),
        None => None,
    };
    let config = FaultsConfig {
        dir,
        peer: peer_binary(args.peer)?,
        seed: args.seed,
        times: args.times,
        old_binary,
        artifacts_dir: args.out,
    };
    let results = faults::run(&config, &selected)?;

    let violations: usize = results.iter().map(|result| result.violations.len()).sum();
    ensure!(violations == 0, "{violations} invariant violations");
    Ok(())
}

/// Runs the consistency test. Its directory is beside `dir`, so that a lab can exist at the same
/// time.
fn run_consistency(dir: &Path, args: ConsistencyArgs) -> Result<()> {
    let config = ConsistencyConfig {
        dir: format!("{}-consistency-{}", dir.display(), std::process::id()).into(),
        peer: std::path::absolute(peer_binary(args.peer)?)?,
        faults: args.faults,
        artifacts_dir: args.out,
    };

    let mut failed_seeds = Vec::new();
    for round in 0..args.rounds {
        let seed = args.seed.wrapping_add(round);
        if !consistency::run_round(&config, seed)?.is_empty() {
            failed_seeds.push(seed);
        }
    }

    ensure!(
        failed_seeds.is_empty(),
        "{} of {} rounds failed, with the seeds {failed_seeds:?}",
        failed_seeds.len(),
        args.rounds
    );
    println!("No violation in {} rounds.", args.rounds);
    Ok(())
}

/// Returns a handle to the running lab in `dir`. Fails if it lacks one of `nodes`.
fn attach(dir: PathBuf, nodes: &[usize]) -> Result<Lab> {
    let lab = Lab::attach(dir)?;
    for node in nodes {
        lab.check_node(*node)?;
    }
    Ok(lab)
}

/// Like [`attach`], for a command that controls a node's engine or agent. Fails for a machine.
fn attach_bare_node(dir: PathBuf, node: usize) -> Result<Lab> {
    let lab = attach(dir, &[node])?;
    ensure!(
        !machines::is_machine(&lab, node),
        "node {node} is a machine: use `lab exec {node} systemctl` instead"
    );
    Ok(lab)
}

/// Returns the values of a list argument whose default is "all".
fn selected_or_all<T: Clone>(selected: Vec<T>, all: &[T]) -> Vec<T> {
    if selected.is_empty() {
        all.to_vec()
    } else {
        selected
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

/// Returns the `--dir` argument that selects this lab, or an empty string for the default
/// directory.
fn dir_arg(dir: &Path) -> String {
    if dir == Path::new(DEFAULT_DIR) {
        String::new()
    } else {
        format!(" --dir {}", dir.display())
    }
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
