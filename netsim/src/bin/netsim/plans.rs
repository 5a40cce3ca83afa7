//! The commands that work on a single plan: `run`, `replay`, `shrink` and `show`.

use crate::cli::PlanArgs;
use crate::exit_if_failed;
use crate::injected_bugs::inject_bug;
use anyhow::{Context, Result, bail};
use netsim::sim::generate::{self, Profile, RunSize};
use netsim::sim::plan::Plan;
use netsim::sim::run::{Outcome, TraceLevel, run};
use netsim::sim::shrink::shrink;
use netsim::sim::timeline;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;

/// Returns the plan for `source`, which is a seed or the path of a plan file. Also injects the bug
/// that the arguments name.
pub fn load_plan(source: &str, plan_args: &PlanArgs) -> Result<Plan> {
    if let Ok(seed) = source.parse() {
        return generate_plan(seed, plan_args);
    }

    if let Some(name) = &plan_args.inject {
        inject_bug(name)?;
    }

    let mut plan = read_plan(source)
        .with_context(|| format!("{source} is neither a seed nor a readable plan file"))?;
    plan.without_exemption = plan_args.without_exemption.or(plan.without_exemption);
    Ok(plan)
}

fn read_plan(path: &str) -> Result<Plan> {
    let text = std::io::read_to_string(File::open(path)?)?;
    Ok(Plan::parse(&text)?)
}

/// Returns the plan for a seed. Also injects the bug that the arguments name.
pub fn generate_plan(seed: u64, plan_args: &PlanArgs) -> Result<Plan> {
    if let Some(name) = &plan_args.inject {
        inject_bug(name)?;
    }

    let Some(profile) = Profile::parse(&plan_args.profile) else {
        bail!(
            "--profile {} only works with `netsim sweep`: choose a single profile",
            plan_args.profile
        )
    };
    let size = RunSize {
        nodes: plan_args.nodes as usize,
        secs: plan_args.secs,
    };

    let mut plan = generate::generate_plan(seed, profile, size);
    plan.without_exemption = plan_args.without_exemption;
    Ok(plan)
}

/// Describes the result of a run in one line.
pub fn summarize(outcome: &Outcome) -> String {
    match &outcome.violation {
        Some(violation) => format!(
            "VIOLATION {} at {:.6} s: {}",
            violation.invariant,
            violation.at_us as f64 / 1e6,
            violation.message
        ),
        None => format!(
            "ok: converged {} s after the faults ended; {} events, \
             {} client requests served, {} unserved (allowed), {} messages",
            outcome.convergence_secs,
            outcome.events,
            outcome.requests,
            outcome.failed_requests,
            outcome.messages
        ),
    }
}

/// Runs the plan of a seed, and prints its hash and its result.
pub fn run_seed(seed: u64, plan_args: &PlanArgs) -> Result<()> {
    let outcome = run(&generate_plan(seed, plan_args)?, TraceLevel::Off);
    println!(
        "seed {seed} hash {:016x} {}",
        outcome.hash,
        summarize(&outcome)
    );

    exit_if_failed(outcome.violation.is_none())
}

/// Runs a plan, and prints its event log, its hash and its result.
pub fn replay(plan: &Plan, verbose: bool) -> Result<()> {
    let trace_level = if verbose {
        TraceLevel::Verbose
    } else {
        TraceLevel::Events
    };

    let outcome = run(plan, trace_level);
    print!("{}", outcome.trace_text);
    println!("hash {:016x} {}", outcome.hash, summarize(&outcome));

    exit_if_failed(outcome.violation.is_none())
}

/// Reduces a failing plan in at most `max_runs` runs. Writes the result to `out` or to stdout.
pub fn shrink_plan(plan: &Plan, out: Option<&Path>, max_runs: usize) -> Result<()> {
    let Some(violation) = run(plan, TraceLevel::Off).violation else {
        bail!("nothing to shrink: this plan violates no invariant")
    };

    // Create the file first, so that a bad path fails before minutes of work.
    let file = match out {
        Some(path) => Some(File::create(path).with_context(|| path.display().to_string())?),
        None => None,
    };

    let (mut shrunk, runs) = shrink(plan, &violation.invariant, max_runs, &mut print_size);
    shrunk.invariant = violation.invariant;
    let last_violation = run(&shrunk, TraceLevel::Off).violation;
    shrunk.description = last_violation.map(|last| last.message).unwrap_or_default();
    eprintln!("{runs} runs");

    let text = shrunk.to_toml()?;
    match file {
        Some(mut file) => file.write_all(text.as_bytes())?,
        None => print!("{text}"),
    }
    Ok(())
}

fn print_size(plan: &Plan) {
    eprintln!(
        "{} faults, {} operations, {} nodes, {} s",
        plan.faults.len(),
        plan.ops.len(),
        plan.nodes,
        plan.secs
    );
}

/// Prints a plan as TOML. With `html`, runs it and writes its timeline to that file instead.
pub fn show(source: &str, plan_args: &PlanArgs, html: Option<&Path>) -> Result<()> {
    let plan = load_plan(source, plan_args)?;
    let Some(path) = html else {
        print!("{}", plan.to_toml()?);
        return Ok(());
    };

    let outcome = run(&plan, TraceLevel::Events);
    let title = format!(
        "netsim {source}, profile {}, {} nodes",
        plan.profile, plan.nodes
    );
    let has_failed = outcome.violation.is_some();
    let page = timeline::render_html(&outcome.trace, &title, &summarize(&outcome), has_failed);

    File::create(path)?.write_all(page.as_bytes())?;
    Ok(())
}
