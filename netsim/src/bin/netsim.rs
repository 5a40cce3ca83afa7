//! Command line of the simulator and the model checker.

#![allow(
    clippy::disallowed_types,
    reason = "the program reads plans and writes reports"
)]

use anyhow::{Context, Result, bail};
use clap::{Parser, Subcommand};
use netsim::sim::coverage::Coverage;
use netsim::sim::detection::{Detection, DetectionRates};
use netsim::sim::exemptions::Exemption;
use netsim::sim::generate::{self, Profile, RunSize};
use netsim::sim::plan::{MAX_NODES, MAX_SECS, Plan};
use netsim::sim::run::{Outcome, TraceLevel, run};
use netsim::sim::scale;
use netsim::sim::shrink::shrink;
use netsim::sim::timeline;
use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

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
#[command(name = "netsim", about = "Deterministic cluster simulator for peer", after_help = OVERVIEW)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Args, Clone)]
struct PlanArgs {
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
    #[arg(long, default_value = "swarm", value_parser = ["calm", "one", "swarm", "storm", "rewind", "all"])]
    profile: String,
    /// Number of nodes at the start of the run
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=MAX_NODES as u64))]
    nodes: u64,
    /// Simulated seconds during which faults occur; the run then continues until the cluster
    /// converges
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..=MAX_SECS))]
    secs: u64,
    /// Inject the known bug with this name (requires `--features inject-bugs`)
    #[arg(long, value_name = "BUG")]
    inject: Option<String>,
    /// Switch off one exemption, so that its known limitation causes a violation
    #[arg(long, value_name = "EXEMPTION")]
    without_exemption: Option<Exemption>,
}

#[derive(clap::Args)]
struct SweepArgs {
    /// Seeds to run, from A up to but not including B
    #[arg(long, value_name = "A..B")]
    seeds: String,
    #[command(flatten)]
    plan_args: PlanArgs,
    /// Number of threads
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// Start no new run after this many CPU seconds
    #[arg(long)]
    cpu_secs: Option<f64>,
    /// Run every Nth seed twice to check determinism; 0 disables the check
    #[arg(long, value_name = "N", default_value_t = 50)]
    recheck_every: u64,
    /// Stop after this many failed runs
    #[arg(long, default_value_t = 10)]
    failures: u64,
    /// Fail if a coverage probe (a named rare code path) was not reached in any run
    #[arg(long)]
    probes: bool,
}

#[derive(Subcommand)]
enum Command {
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
    /// Inject each known bug and count the seeds that detect it (requires `--features inject-bugs`)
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
    /// Check that some seed detects each known bug (requires `--features inject-bugs`)
    ///
    /// Tries the bug's stored seed first. If that seed no longer detects the bug, searches the seeds
    /// up to 200 in each profile.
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

#[cfg(feature = "inject-bugs")]
fn inject_bug(name: &str) -> Result<()> {
    use peer_model::injected_bugs::{Bug, inject};
    let Some(bug) = Bug::ALL.iter().find(|bug| bug.name() == name) else {
        let names: Vec<&str> = Bug::ALL.iter().map(|bug| bug.name()).collect();
        bail!(
            "unknown bug name {name:?}; valid names: {}",
            names.join(", ")
        );
    };
    inject(Some(*bug));
    Ok(())
}

#[cfg(not(feature = "inject-bugs"))]
fn inject_bug(name: &str) -> Result<()> {
    bail!("cannot inject {name}: rebuild netsim with `--features inject-bugs`")
}

fn load_plan(text: &str, plan_args: &PlanArgs) -> Result<Plan> {
    if let Ok(seed) = text.parse() {
        return generate_plan(seed, plan_args);
    }
    if let Some(name) = &plan_args.inject {
        inject_bug(name)?;
    }
    let read = || -> Result<Plan> {
        Ok(Plan::parse(&std::io::read_to_string(
            std::fs::File::open(text)?,
        )?)?)
    };
    let plan =
        read().with_context(|| format!("{text} is neither a seed nor a readable plan file"))?;
    Ok(Plan {
        without_exemption: plan_args.without_exemption.or(plan.without_exemption),
        ..plan
    })
}

fn generate_plan(seed: u64, plan_args: &PlanArgs) -> Result<Plan> {
    if let Some(name) = &plan_args.inject {
        inject_bug(name)?;
    }
    let Some(profile) = Profile::parse(&plan_args.profile) else {
        bail!(
            "--profile {} only works with `netsim sweep`: choose a single profile",
            plan_args.profile
        )
    };
    let plan = generate::generate_plan(
        seed,
        profile,
        RunSize {
            nodes: plan_args.nodes as usize,
            secs: plan_args.secs,
        },
    );
    Ok(Plan {
        without_exemption: plan_args.without_exemption,
        ..plan
    })
}

fn summarize(outcome: &Outcome) -> String {
    match &outcome.violation {
        Some(v) => format!(
            "VIOLATION {} at {:.6} s: {}",
            v.invariant,
            v.at_us as f64 / 1e6,
            v.message
        ),
        None => format!(
            "ok: converged {} s after the faults ended; {} events, {} client requests served, {} unserved (allowed), {} messages",
            outcome.convergence_secs,
            outcome.events,
            outcome.requests,
            outcome.failed_requests,
            outcome.messages
        ),
    }
}

/// Installs a panic hook that exits quietly when stdout is closed, as with `netsim ... | head`.
/// Other panics go to the default hook. It prints their location, which a violation does not
/// include.
fn exit_on_closed_stdout() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if panic
            .payload_as_str()
            .is_some_and(|text| text.starts_with("failed printing to stdout"))
        {
            std::process::exit(1);
        }
        default_hook(panic);
    }));
}

fn main() -> Result<()> {
    exit_on_closed_stdout();
    match Cli::parse().command {
        Command::Run { seed, plan_args } => {
            let outcome = run(&generate_plan(seed, &plan_args)?, TraceLevel::Off);
            println!(
                "seed {seed} hash {:016x} {}",
                outcome.hash,
                summarize(&outcome)
            );
            exit_if_failed(outcome.violation.is_none())
        }
        Command::Sweep(args) => sweep(&args),
        Command::Replay {
            plan,
            plan_args,
            verbose,
        } => {
            let trace_level = if verbose {
                TraceLevel::Verbose
            } else {
                TraceLevel::Events
            };
            let outcome = run(&load_plan(&plan, &plan_args)?, trace_level);
            print!("{}", outcome.trace_text);
            println!("hash {:016x} {}", outcome.hash, summarize(&outcome));
            exit_if_failed(outcome.violation.is_none())
        }
        Command::Shrink {
            plan,
            plan_args,
            out,
            runs,
        } => {
            let plan = load_plan(&plan, &plan_args)?;
            let first = run(&plan, TraceLevel::Off);
            let Some(violation) = first.violation else {
                bail!("nothing to shrink: this plan violates no invariant")
            };
            // Create the file first, so that a bad path fails before minutes of work.
            let out = out
                .map(|path| {
                    std::fs::File::create(&path).with_context(|| path.display().to_string())
                })
                .transpose()?;
            let mut on_progress = |p: &Plan| {
                eprintln!(
                    "{} faults, {} operations, {} nodes, {} s",
                    p.faults.len(),
                    p.ops.len(),
                    p.nodes,
                    p.secs
                );
            };
            let (mut shrunk, runs_used) =
                shrink(&plan, &violation.invariant, runs, &mut on_progress);
            shrunk.invariant.clone_from(&violation.invariant);
            shrunk.description = run(&shrunk, TraceLevel::Off)
                .violation
                .map(|v| v.message)
                .unwrap_or_default();
            eprintln!("{runs_used} runs");
            let text = shrunk.to_toml()?;
            match out {
                Some(mut file) => std::io::Write::write_all(&mut file, text.as_bytes())?,
                None => print!("{text}"),
            }
            Ok(())
        }
        Command::Model(model) => {
            if let Some(name) = &model.inject {
                inject_bug(name)?;
            }
            exit_if_failed(netsim::model_check::cli::run(&model)?)
        }
        Command::Lifecycle { services, replicas } => Ok(scale::lifecycle::run(services, replicas)?),
        Command::Scale {
            nodes,
            rows,
            seed,
            hours,
            crashes,
            leader_crashes,
            losses,
            json,
        } => run_scale_benchmark(
            &nodes,
            &scale::Options {
                seed,
                rows,
                hours,
                crashes,
                leader_crashes,
                losses,
            },
            json,
        ),
        Command::Injected {
            bug: Some(bug),
            seeds,
            ..
        } => {
            inject_bug(&bug)?;
            println!("{bug}: {}", DetectionRates::measure(seeds));
            Ok(())
        }
        Command::Injected {
            bug: None,
            seeds,
            jobs,
        } => run_for_each_bug(&["injected", "--seeds", &seeds.to_string()], jobs).map(drop),
        Command::Detect {
            bug: Some(bug),
            file,
            ..
        } => detect_bug(&bug, &file),
        Command::Detect {
            bug: None,
            file,
            save,
            jobs,
        } => detect_all_bugs(&file, save, jobs),
        Command::Show {
            plan,
            plan_args,
            html: Some(path),
        } => {
            let (name, plan) = (plan.clone(), load_plan(&plan, &plan_args)?);
            let outcome = run(&plan, TraceLevel::Events);
            let title = format!(
                "netsim {name}, profile {}, {} nodes",
                plan.profile, plan.nodes
            );
            let html_page = timeline::render_html(
                &outcome.trace,
                &title,
                &summarize(&outcome),
                outcome.violation.is_some(),
            );
            use std::io::Write as _;
            std::fs::File::create(path)?.write_all(html_page.as_bytes())?;
            Ok(())
        }
        Command::Show {
            plan,
            plan_args,
            html: None,
        } => {
            print!("{}", load_plan(&plan, &plan_args)?.to_toml()?);
            Ok(())
        }
    }
}

fn run_scale_benchmark(
    sizes: &[scale::ClusterSize],
    options: &scale::Options,
    json: bool,
) -> Result<()> {
    let mut rows = sizes
        .iter()
        .flat_map(|size| &size.rows)
        .chain(&options.rows);
    if let Some(row) = rows.find(|row| !scale::ROWS.contains(&row.as_str())) {
        bail!(
            "unknown row {row:?}; valid rows: {}",
            scale::ROWS.join(", ")
        );
    }
    let mut measurements = Vec::new();
    for scale::ClusterSize { nodes, rows } in sizes {
        let rows = if rows.is_empty() { &options.rows } else { rows };
        let options = &scale::Options {
            rows: rows.clone(),
            ..options.clone()
        };
        let cpu_start = cpu_seconds();
        let mut on_progress = |f: &scale::Measurement| {
            eprintln!(
                "{:>7.1} CPU-s  {} nodes, {}: {}",
                cpu_seconds() - cpu_start,
                f.nodes,
                f.row,
                f.text
            );
        };
        if options.rows.is_empty() || options.rows.iter().any(|row| row != "schedule") {
            measurements.extend(scale::measure(*nodes, options, &mut on_progress));
        }
        if options.rows.is_empty() || options.rows.iter().any(|row| row == "schedule") {
            let measurement = scale::measure_scheduling(*nodes, cpu_seconds)
                .context("scheduler benchmark: a core failed to boot")?;
            on_progress(&measurement);
            measurements.push(measurement);
        }
    }
    if json {
        println!("{}", serde_json::to_string_pretty(&measurements)?);
    } else {
        print!("{}", scale::table(&measurements));
    }
    exit_if_failed(
        measurements
            .iter()
            .all(|measurement| measurement.row != "VIOLATION"),
    )
}

/// Returns the injected bugs that the simulator is expected to detect.
///
/// The model checker (`netsim model`) covers some lease bugs, and the lease's unit tests cover
/// `NoPromiseRecovery`. The core's unit tests cover `DeletedStatusNotRewritten`, because no known
/// seed triggers it.
fn detectable_bugs() -> impl Iterator<Item = peer_model::injected_bugs::Bug> {
    use peer_model::injected_bugs::Bug::{DeletedStatusNotRewritten, NoPromiseRecovery};
    let is_covered_elsewhere = |bug| {
        netsim::model_check::injected_bugs::needs_model_checker(bug)
            || matches!(bug, NoPromiseRecovery | DeletedStatusNotRewritten)
    };
    peer_model::injected_bugs::Bug::ALL
        .iter()
        .copied()
        .filter(move |bug| !is_covered_elsewhere(*bug))
}

/// Runs this program with `args` and `--bug NAME` for each detectable bug, in up to `jobs` processes
/// at a time. Each bug needs its own process, because an injected bug is process-wide.
///
/// Prints the output of the processes, and also returns it. Fails if any process fails.
fn run_for_each_bug(args: &[&str], jobs: usize) -> Result<String> {
    if !cfg!(feature = "inject-bugs") {
        bail!("cannot inject bugs: rebuild netsim with `--features inject-bugs`");
    }

    let bugs: Vec<&str> = detectable_bugs().map(|bug| bug.name()).collect();
    let next_index = AtomicUsize::new(0);
    let (sender, receiver) = std::sync::mpsc::channel();

    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some(bug) = bugs.get(next_index.fetch_add(1, Ordering::Relaxed)) {
                    let result = run_for_bug(args, bug);
                    sender
                        .send((*bug, result))
                        .expect("the receiver outlives the threads");
                }
            });
        }
    });

    let results: BTreeMap<&str, Result<String>> = receiver.try_iter().collect();
    let mut output = String::new();
    let mut errors = Vec::new();
    for (bug, result) in results {
        match result {
            Ok(text) => output.push_str(&text),
            Err(error) => errors.push(format!("{bug}: {error:#}")),
        }
    }

    if !errors.is_empty() {
        bail!(
            "{} of {} bugs failed:\n{}",
            errors.len(),
            bugs.len(),
            errors.join("\n")
        );
    }
    Ok(output)
}

/// Runs this program with `args` and `--bug`. Prints its output, and also returns it.
fn run_for_bug(args: &[&str], bug: &str) -> Result<String> {
    let output = std::process::Command::new(std::env::current_exe()?)
        .args(args)
        .args(["--bug", bug])
        .output()?;

    // An injected bug can make a core panic, so stderr matters only if the process has failed.
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let reason = stderr.lines().find_map(|line| line.strip_prefix("Error: "));
        bail!("{}", reason.unwrap_or(&stderr));
    }

    let text = String::from_utf8(output.stdout)?;
    print!("{text}");
    Ok(text)
}

/// Prints a run that detects `bug`, as a line of the file of stored seeds.
fn detect_bug(bug: &str, file: &Path) -> Result<()> {
    inject_bug(bug)?;

    let text = std::io::read_to_string(
        std::fs::File::open(file).with_context(|| file.display().to_string())?,
    )?;
    let stored: BTreeMap<String, Detection> =
        toml::from_str(&text).with_context(|| file.display().to_string())?;
    if let Some(detection) = stored.get(bug)
        && detection.is_reproducible()
    {
        println!("{bug} = {detection}");
        return Ok(());
    }

    let Some(detection) = Detection::search() else {
        bail!("no seed up to {} detects the bug", Detection::MAX_SEED);
    };
    println!("{bug} = {detection}");
    Ok(())
}

/// Checks that some seed detects each bug. With `save`, stores these seeds in `file`.
fn detect_all_bugs(file: &Path, save: bool, jobs: usize) -> Result<()> {
    const HEADER: &str =
        "# A run that detects each injected bug. Update this file with `netsim detect --save`.\n\n";

    let path = file.to_str().context("--file must be valid UTF-8")?;
    let lines = run_for_each_bug(&["detect", "--file", path], jobs)?;

    if save {
        let mut output = std::fs::File::create(file).with_context(|| path.to_owned())?;
        std::io::Write::write_all(&mut output, format!("{HEADER}{lines}").as_bytes())?;
    }
    Ok(())
}

fn exit_if_failed(success: bool) -> Result<()> {
    if success {
        Ok(())
    } else {
        std::process::exit(1)
    }
}

fn parse_seed_range(text: &str) -> Result<Range<u64>> {
    let (from, to) = text
        .split_once("..")
        .context("--seeds must have the form A..B (B is excluded)")?;
    let seed = |text: &str| {
        text.parse::<u64>()
            .with_context(|| format!("{text:?} is not a seed: --seeds must have the form A..B"))
    };
    let range = seed(from)?..seed(to)?;
    if range.is_empty() {
        bail!("the range {text} is empty: A..B excludes B");
    }
    Ok(range)
}

/// A sweep prints its progress once per this many runs.
const PROGRESS_INTERVAL_RUNS: u64 = 100;

#[derive(Default)]
struct SweepTotals {
    node_secs: u64,
    runs: u64,
    probes: Coverage,
    /// For each exemption, the number of runs that used it, and the first of them.
    exemptions: BTreeMap<Exemption, (u64, String)>,
    /// The highest number of events in one run, and the seed of that run.
    most_events: (u64, u64),
    convergence_secs: Vec<u64>,
    /// For each invariant, the seconds it needed to hold again after the faults. Contains one entry
    /// per run in which it did not hold immediately.
    recovery_secs: BTreeMap<&'static str, Vec<u64>>,
    requests: u64,
    failed_requests: u64,
}

fn sweep(args: &SweepArgs) -> Result<()> {
    let range = parse_seed_range(&args.seeds)?;
    let plan_args = &args.plan_args;
    let profiles: Vec<String> = match plan_args.profile.as_str() {
        "all" => Profile::ALL.iter().map(|p| p.name().to_owned()).collect(),
        name => vec![name.to_owned()],
    };
    let args_per_profile: Vec<PlanArgs> = profiles
        .iter()
        .map(|p| PlanArgs {
            profile: p.clone(),
            ..plan_args.clone()
        })
        .collect();
    generate_plan(0, &args_per_profile[0])?;
    println!(
        "seeds {}..{} (end excluded), profiles: {}",
        range.start,
        range.end,
        profiles.join(", ")
    );
    let next = AtomicU64::new(0);
    let runs = (range.end.saturating_sub(range.start)) * args_per_profile.len() as u64;
    let failures = AtomicU64::new(0);
    let nondeterministic = AtomicU64::new(0);
    let total = Mutex::new(SweepTotals::default());
    let cpu_start = cpu_seconds();
    let work = || {
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            let out_of_time = args
                .cpu_secs
                .is_some_and(|max_secs| cpu_seconds() - cpu_start >= max_secs);
            if number >= runs || out_of_time || failures.load(Ordering::Relaxed) >= args.failures {
                return;
            }
            let seed = range.start + number / args_per_profile.len() as u64;
            let plan_args = &args_per_profile[(number % args_per_profile.len() as u64) as usize];
            let Ok(plan) = generate_plan(seed, plan_args) else {
                return;
            };
            let outcome = run(&plan, TraceLevel::Off);
            let replay = || {
                let PlanArgs {
                    profile,
                    nodes,
                    secs,
                    ..
                } = plan_args;
                let without = plan
                    .without_exemption
                    .map(|e| format!(" --without-exemption {}", e.name()))
                    .unwrap_or_default();
                format!(
                    "netsim replay {seed} --profile {profile} --nodes {nodes} --secs {secs}{without}"
                )
            };
            if outcome.violation.is_some() {
                failures.fetch_add(1, Ordering::Relaxed);
                println!("seed {seed} {} ({})", summarize(&outcome), replay());
            }
            if args.recheck_every > 0
                && seed.is_multiple_of(args.recheck_every)
                && run(&plan, TraceLevel::Off).hash != outcome.hash
            {
                nondeterministic.fetch_add(1, Ordering::Relaxed);
                println!(
                    "seed {seed} is not deterministic: a second run had a different hash ({})",
                    replay()
                );
            }
            let mut total = total
                .lock()
                .unwrap_or_else(std::sync::PoisonError::into_inner);
            total.runs += 1;
            if total.runs.is_multiple_of(PROGRESS_INTERVAL_RUNS) && std::io::stderr().is_terminal()
            {
                eprintln!(
                    "{} of {runs} runs, {} failed",
                    total.runs,
                    failures.load(Ordering::Relaxed)
                );
            }
            total.node_secs += outcome.node_secs;
            total.requests += outcome.requests;
            total.failed_requests += outcome.failed_requests;
            total.probes.add(&outcome.coverage);
            for exemption in outcome.exemptions {
                total
                    .exemptions
                    .entry(exemption)
                    .or_insert_with(|| (0, format!("seed {seed} of {}", plan.profile)))
                    .0 += 1;
            }
            total.most_events = total.most_events.max((outcome.events, seed));
            total.convergence_secs.push(outcome.convergence_secs);
            for (invariant, secs) in outcome.recovery_secs {
                total.recovery_secs.entry(invariant).or_default().push(secs);
            }
        }
    };
    if args.jobs <= 1 {
        // The allocator is faster in a process that has never had a second thread.
        work();
    } else {
        std::thread::scope(|scope| {
            for _ in 0..args.jobs {
                scope.spawn(work);
            }
        });
    }
    let mut total = total
        .into_inner()
        .unwrap_or_else(std::sync::PoisonError::into_inner);
    let cpu = (cpu_seconds() - cpu_start).max(0.01);
    total.convergence_secs.sort_unstable();
    let percentile = |share: f64| {
        total
            .convergence_secs
            .get((total.convergence_secs.len() as f64 * share) as usize)
            .copied()
            .unwrap_or(0)
    };
    let (failed, nondeterministic) = (failures.into_inner(), nondeterministic.into_inner());
    println!(
        "{} runs of profile {}: {failed} failed; simulated {} node-seconds in {cpu:.1} CPU-seconds ({:.0} per CPU-second)",
        total.runs,
        plan_args.profile,
        total.node_secs,
        total.node_secs as f64 / cpu
    );
    println!(
        "converged after {} s (p50), {} s (p99); {} client requests served, {} unserved (allowed); most events: seed {} with {}",
        percentile(0.5),
        percentile(0.99),
        total.requests,
        total.failed_requests,
        total.most_events.1,
        total.most_events.0
    );
    for (invariant, secs) in &mut total.recovery_secs {
        secs.sort_unstable();
        let (runs, median, max_secs) = (secs.len(), secs[secs.len() / 2], secs[secs.len() - 1]);
        println!(
            "recovery time after the faults: {invariant} took {median} s (p50), {max_secs} s (max) in {runs} runs"
        );
    }
    println!(
        "runs that used an exemption (each is a known limitation; see netsim/seeds/limitations):"
    );
    for exemption in Exemption::ALL {
        let (runs, first) = total
            .exemptions
            .get(exemption)
            .map_or((0, "none"), |(runs, first)| (*runs, first.as_str()));
        println!("{runs:>8} {} (first: {first})", exemption.name());
    }
    println!("coverage probes:");
    for (name, count) in &total.probes.0 {
        println!("{count:>8} {name}");
    }
    let unreached = total
        .probes
        .unreached(profiles.iter().any(|p| p == "rewind"));
    for name in &unreached {
        println!("       0 {name} (not reached; this fails the sweep only with --probes)");
    }
    exit_if_failed(failed == 0 && nondeterministic == 0 && (unreached.is_empty() || !args.probes))
}

/// Returns the CPU time used by all threads of this process, or 0 if it cannot be read.
fn cpu_seconds() -> f64 {
    let Ok(file) = std::fs::File::open("/proc/self/stat") else {
        return 0.0;
    };
    let Ok(text) = std::io::read_to_string(file) else {
        return 0.0;
    };
    let fields = text.rsplit(')').next().unwrap_or_default();
    let ticks = |n: usize| {
        fields
            .split_whitespace()
            .nth(n)
            .and_then(|t| t.parse::<f64>().ok())
            .unwrap_or(0.0)
    };
    (ticks(11) + ticks(12)) / 100.0
}
