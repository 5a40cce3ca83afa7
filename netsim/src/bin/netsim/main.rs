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

use anyhow::Result;
use clap::Parser;
use cli::{Cli, Command};
use netsim::sim::scale::{Options, lifecycle};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> Result<()> {
    exit_on_closed_stdout();

    match Cli::parse().command {
        Command::Run { seed, plan_args } => plans::run_seed(seed, &plan_args),
        Command::Sweep(args) => sweep::sweep(&args),
        Command::Replay {
            plan,
            plan_args,
            verbose,
        } => plans::replay(&plans::load_plan(&plan, &plan_args)?, verbose),
        Command::Shrink {
            plan,
            plan_args,
            out,
            runs,
        } => plans::shrink_plan(&plans::load_plan(&plan, &plan_args)?, out.as_deref(), runs),
        Command::Show {
            plan,
            plan_args,
            html,
        } => plans::show(&plan, &plan_args, html.as_deref()),
        Command::Injected { bug, seeds, jobs } => {
            injected_bugs::print_detection_rates(bug.as_deref(), seeds, jobs)
        }
        Command::Detect {
            bug,
            file,
            save,
            jobs,
        } => match bug {
            Some(bug) => injected_bugs::detect_bug(&bug, &file),
            None => injected_bugs::detect_all_bugs(&file, save, jobs),
        },
        Command::Model(model) => {
            if let Some(name) = &model.inject {
                injected_bugs::inject_bug(name)?;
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
        } => {
            let options = Options {
                seed,
                rows,
                hours,
                crashes,
                leader_crashes,
                losses,
            };
            scale::run_benchmark(&nodes, &options, json)
        }
    }
}

/// Installs a panic hook that exits quietly when stdout is closed, as with `netsim ... | head`.
/// Other panics go to the default hook. It prints their location, which a violation does not
/// include.
fn exit_on_closed_stdout() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let text = panic.payload_as_str();
        if text.is_some_and(|text| text.starts_with("failed printing to stdout")) {
            std::process::exit(1);
        }
        default_hook(panic);
    }));
}

/// Ends the process with the status 1 unless `success` is true. The caller has printed the reason.
fn exit_if_failed(success: bool) -> Result<()> {
    if success {
        Ok(())
    } else {
        std::process::exit(1)
    }
}

/// Returns the CPU time used by all threads of this process, or 0 if it cannot be read.
fn cpu_seconds() -> f64 {
    // The positions of `utime` and `stime` among the fields that follow the command name.
    const USER_TIME: usize = 11;
    const SYSTEM_TIME: usize = 12;
    const TICKS_PER_SECOND: f64 = 100.0;

    let Ok(file) = std::fs::File::open("/proc/self/stat") else {
        return 0.0;
    };
    let Ok(text) = std::io::read_to_string(file) else {
        return 0.0;
    };

    // The command name is in parentheses, and may contain spaces.
    let fields = text.rsplit(')').next().unwrap_or_default();
    let ticks = |position: usize| -> f64 {
        let field = fields.split_whitespace().nth(position);
        field.and_then(|field| field.parse().ok()).unwrap_or(0.0)
    };
    (ticks(USER_TIME) + ticks(SYSTEM_TIME)) / TICKS_PER_SECOND
}
