//! The commands that work on a single plan.

use crate::cli::PlanArgs;
use crate::injected_bugs::inject_bug;
use anyhow::{Context, Result, bail};
use netsim::sim::generate::{self, Profile, RunSize};
use netsim::sim::plan::Plan;
use netsim::sim::run::Outcome;

pub fn load_plan(text: &str, plan_args: &PlanArgs) -> Result<Plan> {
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

pub fn summarize(outcome: &Outcome) -> String {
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
