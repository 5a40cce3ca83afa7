//! The command `netsim sweep`, which runs many seeds and prints statistics.

use crate::cli::{PlanArgs, SweepArgs};
use crate::plans::{generate_plan, summarize};
use crate::{cpu_seconds, exit_if_failed};
use anyhow::{Context, Result, bail};
use netsim::sim::coverage::Coverage;
use netsim::sim::exemptions::Exemption;
use netsim::sim::generate::Profile;
use netsim::sim::plan::Plan;
use netsim::sim::run::{Outcome, TraceLevel, run};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{IsTerminal as _, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// A sweep prints its progress once per this many runs.
const PROGRESS_INTERVAL_RUNS: u64 = 100;

/// Runs each seed with each selected profile, and prints the failures and the totals.
pub fn sweep(args: &SweepArgs) -> Result<()> {
    let seeds = parse_seed_range(&args.seeds)?;
    let profiles = args_per_profile(&args.plan_args);

    // Report invalid arguments here, because the threads do not.
    generate_plan(0, &profiles[0])?;

    let names: Vec<&str> = profiles.iter().map(|args| args.profile.as_str()).collect();
    println!(
        "seeds {}..{} (end excluded), profiles: {}",
        seeds.start,
        seeds.end,
        names.join(", ")
    );

    let sweep = Sweep {
        args,
        seeds,
        profiles: &profiles,
        cpu_start: cpu_seconds(),
        next_run: AtomicU64::new(0),
        failures: AtomicU64::new(0),
        nondeterministic: AtomicU64::new(0),
        totals: Mutex::default(),
    };
    sweep.run_all();

    let cpu_secs = (cpu_seconds() - sweep.cpu_start).max(0.01);
    let failures = sweep.failures.into_inner();
    let nondeterministic = sweep.nondeterministic.into_inner();
    let mut totals = sweep
        .totals
        .into_inner()
        .unwrap_or_else(PoisonError::into_inner);
    let unreached = totals.probes.unreached(&names);

    totals.print_runs(&args.plan_args.profile, failures, cpu_secs);
    totals.print_convergence();
    totals.print_exemptions();
    totals.print_probes(&unreached);

    let lacks_probes = args.probes && !unreached.is_empty();
    exit_if_failed(failures == 0 && nondeterministic == 0 && !lacks_probes)
}

fn parse_seed_range(text: &str) -> Result<Range<u64>> {
    let (from, to) = text
        .split_once("..")
        .context("--seeds must have the form A..B (B is excluded)")?;

    let range = parse_seed(from)?..parse_seed(to)?;
    if range.is_empty() {
        bail!("the range {text} is empty: A..B excludes B");
    }

    Ok(range)
}

fn parse_seed(text: &str) -> Result<u64> {
    text.parse()
        .with_context(|| format!("{text:?} is not a seed: --seeds must have the form A..B"))
}

/// Expands `--profile all` into one set of arguments for each profile.
fn args_per_profile(plan_args: &PlanArgs) -> Vec<PlanArgs> {
    if plan_args.profile != "all" {
        return vec![plan_args.clone()];
    }

    Profile::ALL
        .iter()
        .map(|profile| PlanArgs {
            profile: profile.name().to_owned(),
            ..plan_args.clone()
        })
        .collect()
}

/// The state that the threads of a sweep share.
struct Sweep<'a> {
    args: &'a SweepArgs,
    seeds: Range<u64>,
    profiles: &'a [PlanArgs],
    /// The CPU seconds that the process had used before the sweep.
    cpu_start: f64,
    /// The number of the next run. The runs of one seed have consecutive numbers.
    next_run: AtomicU64,
    failures: AtomicU64,
    /// The number of runs whose repetition had a different hash.
    nondeterministic: AtomicU64,
    totals: Mutex<Totals>,
}

impl Sweep<'_> {
    fn planned_runs(&self) -> u64 {
        (self.seeds.end - self.seeds.start) * self.profiles.len() as u64
    }

    fn run_all(&self) {
        // The allocator is faster in a process that has never had a second thread.
        if self.args.jobs <= 1 {
            self.work();
            return;
        }

        std::thread::scope(|scope| {
            for _ in 0..self.args.jobs {
                scope.spawn(|| self.work());
            }
        });
    }

    /// Runs plans until none is left, or the sweep has reached one of its limits.
    fn work(&self) {
        let profile_count = self.profiles.len() as u64;
        loop {
            let number = self.next_run.fetch_add(1, Ordering::Relaxed);
            if number >= self.planned_runs() || self.has_reached_limit() {
                return;
            }

            let seed = self.seeds.start + number / profile_count;
            let plan_args = &self.profiles[(number % profile_count) as usize];
            let Ok(plan) = generate_plan(seed, plan_args) else {
                return;
            };
            self.run_plan(&plan);
        }
    }

    /// Returns whether the sweep has used up its CPU time or has had enough failures.
    fn has_reached_limit(&self) -> bool {
        if self.failures.load(Ordering::Relaxed) >= self.args.failures {
            return true;
        }

        let max_secs = self.args.cpu_secs;
        max_secs.is_some_and(|max_secs| cpu_seconds() - self.cpu_start >= max_secs)
    }

    fn run_plan(&self, plan: &Plan) {
        let seed = plan.seed;
        let outcome = run(plan, TraceLevel::Off);
        if outcome.violation.is_some() {
            self.failures.fetch_add(1, Ordering::Relaxed);
            println!(
                "seed {seed} {} ({})",
                summarize(&outcome),
                replay_command(plan)
            );

            match save_plan(plan, &self.args.out) {
                Ok(path) => println!("its plan is in {}", path.display()),
                Err(error) => eprintln!("warning: cannot save the plan of seed {seed}: {error:#}"),
            }
        }

        let recheck_every = self.args.recheck_every;
        if recheck_every > 0 && seed.is_multiple_of(recheck_every) {
            self.check_determinism(plan, outcome.hash);
        }

        let mut totals = self.totals.lock().unwrap_or_else(PoisonError::into_inner);
        totals.add(plan, outcome);
        if totals.runs.is_multiple_of(PROGRESS_INTERVAL_RUNS) && std::io::stderr().is_terminal() {
            eprintln!(
                "{} of {} runs, {} failed",
                totals.runs,
                self.planned_runs(),
                self.failures.load(Ordering::Relaxed)
            );
        }
    }

    /// Runs a plan again, and reports it if the hash differs from that of its first run.
    fn check_determinism(&self, plan: &Plan, first_hash: u64) {
        if run(plan, TraceLevel::Off).hash != first_hash {
            self.nondeterministic.fetch_add(1, Ordering::Relaxed);
            println!(
                "seed {} is not deterministic: a second run had a different hash ({})",
                plan.seed,
                replay_command(plan)
            );
        }
    }
}

/// Writes a plan to a file in `dir`, and returns the file's path.
///
/// A seed generates another plan as soon as the generator changes. The file keeps the faults and
/// the requests of the run.
fn save_plan(plan: &Plan, dir: &Path) -> Result<PathBuf> {
    let path = dir.join(format!("{}-{}.toml", plan.profile, plan.seed));
    let text = plan.to_toml()?;

    fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
    let mut file = File::create(&path).with_context(|| path.display().to_string())?;
    file.write_all(text.as_bytes())?;
    Ok(path)
}

/// Returns the command that repeats the run of a generated plan.
fn replay_command(plan: &Plan) -> String {
    let mut command = format!(
        "netsim replay {} --profile {} --nodes {} --secs {}",
        plan.seed, plan.profile, plan.nodes, plan.secs
    );
    if let Some(exemption) = plan.without_exemption {
        command += &format!(" --without-exemption {}", exemption.name());
    }

    command
}

/// The runs that have used one exemption.
struct ExemptionUse {
    runs: u64,
    /// The seed and the profile of the first of them.
    first: String,
}

/// The run with the highest number of events. The order of the fields defines the ordering.
#[derive(Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LargestRun {
    events: u64,
    seed: u64,
}

/// The statistics of all finished runs.
#[derive(Default)]
struct Totals {
    node_secs: u64,
    runs: u64,
    probes: Coverage,
    exemptions: BTreeMap<Exemption, ExemptionUse>,
    largest_run: LargestRun,
    convergence_secs: Vec<u64>,
    /// For each invariant, the seconds it needed to hold again after the faults. Contains one entry
    /// per run in which it did not hold immediately.
    recovery_secs: BTreeMap<&'static str, Vec<u64>>,
    requests: u64,
    failed_requests: u64,
}

impl Totals {
    fn add(&mut self, plan: &Plan, outcome: Outcome) {
        self.runs += 1;
        self.node_secs += outcome.node_secs;
        self.requests += outcome.requests;
        self.failed_requests += outcome.failed_requests;
        self.probes.add(&outcome.coverage);
        self.largest_run = self.largest_run.max(LargestRun {
            events: outcome.events,
            seed: plan.seed,
        });

        for exemption in outcome.exemptions {
            let uses = self
                .exemptions
                .entry(exemption)
                .or_insert_with(|| ExemptionUse {
                    runs: 0,
                    first: format!("seed {} of {}", plan.seed, plan.profile),
                });
            uses.runs += 1;
        }

        self.convergence_secs.push(outcome.convergence_secs);
        for (invariant, secs) in outcome.recovery_secs {
            self.recovery_secs.entry(invariant).or_default().push(secs);
        }
    }

    fn print_runs(&self, profile: &str, failures: u64, cpu_secs: f64) {
        println!(
            "{} runs of profile {profile}: {failures} failed; \
             simulated {} node-seconds in {cpu_secs:.1} CPU-seconds ({:.0} per CPU-second)",
            self.runs,
            self.node_secs,
            self.node_secs as f64 / cpu_secs
        );
    }

    fn print_convergence(&mut self) {
        self.convergence_secs.sort_unstable();
        println!(
            "converged after {} s (p50), {} s (p99); \
             {} client requests served, {} unserved (allowed); most events: seed {} with {}",
            percentile(&self.convergence_secs, 0.5),
            percentile(&self.convergence_secs, 0.99),
            self.requests,
            self.failed_requests,
            self.largest_run.seed,
            self.largest_run.events
        );

        for (invariant, secs) in &mut self.recovery_secs {
            secs.sort_unstable();
            let runs = secs.len();
            let median = secs[runs / 2];
            let max = secs[runs - 1];
            println!(
                "recovery time after the faults: \
                 {invariant} took {median} s (p50), {max} s (max) in {runs} runs"
            );
        }
    }

    fn print_exemptions(&self) {
        println!(
            "runs that used an exemption (each is a known limitation; \
             see netsim/seeds/limitations):"
        );
        for exemption in Exemption::ALL {
            let uses = self.exemptions.get(exemption);
            let runs = uses.map_or(0, |uses| uses.runs);
            let first = uses.map_or("none", |uses| uses.first.as_str());
            println!("{runs:>8} {} (first: {first})", exemption.name());
        }
    }

    fn print_probes(&self, unreached: &[&str]) {
        println!("coverage probes:");
        for (name, count) in &self.probes.0 {
            println!("{count:>8} {name}");
        }
        for name in unreached {
            println!("       0 {name} (not reached; this fails the sweep only with --probes)");
        }
    }
}

/// Returns the value below which this share of the sorted values lies, or 0 if there are none.
fn percentile(sorted: &[u64], share: f64) -> u64 {
    let index = (sorted.len() as f64 * share) as usize;
    sorted.get(index).copied().unwrap_or(0)
}
