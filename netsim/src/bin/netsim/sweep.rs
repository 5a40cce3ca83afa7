//! The command `netsim sweep`, which runs many seeds and prints statistics.

use crate::cli::{PlanArgs, SweepArgs};
use crate::plans::{generate_plan, summarize};
use crate::{cpu_seconds, exit_if_failed};
use anyhow::{Context, Result, bail};
use netsim::sim::coverage::Coverage;
use netsim::sim::exemptions::Exemption;
use netsim::sim::generate::Profile;
use netsim::sim::run::{TraceLevel, run};
use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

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

pub fn sweep(args: &SweepArgs) -> Result<()> {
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
