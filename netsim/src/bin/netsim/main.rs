//! Command line of the simulator and the model checker.

#![allow(
    clippy::disallowed_types,
    reason = "the program reads plans and writes reports"
)]

mod cli;
mod injected_bugs;
mod plans;
mod scale;
mod sweep;

use anyhow::{Context, Result, bail};
use clap::Parser;
use cli::{Cli, Command};
use injected_bugs::{detect_all_bugs, detect_bug, inject_bug, run_for_each_bug};
use netsim::sim::detection::DetectionRates;
use netsim::sim::plan::Plan;
use netsim::sim::run::{TraceLevel, run};
use netsim::sim::scale::{Options, lifecycle};
use netsim::sim::shrink::shrink;
use netsim::sim::timeline;
use plans::{generate_plan, load_plan, summarize};
use scale::run_scale_benchmark;
use sweep::sweep;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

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
        Command::Lifecycle { services, replicas } => Ok(lifecycle::run(services, replicas)?),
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
            &Options {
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

fn exit_if_failed(success: bool) -> Result<()> {
    if success {
        Ok(())
    } else {
        std::process::exit(1)
    }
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
