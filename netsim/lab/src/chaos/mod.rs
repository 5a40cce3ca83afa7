//! Chaos testing on real agents, engines and connections: `lab chaos`.
//!
//! Each round has two phases. In the fault-free phase, operators make planned changes under load,
//! and no request may fail. In the fault phase, faults generated from a seed hit the nodes while
//! operators and clients keep working. All faults are then healed and the cluster must converge. At
//! the end, the agents' traces are checked against the simulator's invariants.

mod clients;
mod convergence;
mod engines;
mod event_log;
mod faults;
mod harness;
mod operators;
mod plan;
mod traces;

pub(super) use self::clients::request;
pub(super) use self::engines::LIST_RUNNING;
pub(super) use self::event_log::{EventLog, locked};
pub(super) use self::harness::{Harness, TIMEOUT};
pub use self::operators::CommandCounts;
pub(super) use self::operators::{CommandMix, CommandOutcome, SERVICES, marker_service_args};

use super::agent::AgentUsage;
use super::{AgentOptions, Lab, LabConfig};
use anyhow::{Result, ensure};
use netsim::invariants::replay::Replay;
use netsim::rng::Rng;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Maximum duration of one round: a fault-free phase plus a fault phase.
const MAX_ROUND_DURATION: Duration = Duration::from_secs(180);
const FAULT_FREE_DURATION: Range<Duration> = Duration::from_secs(12)..Duration::from_secs(45);
/// Duration of the final phase of planned changes on the healed cluster.
const FINAL_FAULT_FREE_DURATION: Duration = Duration::from_secs(12);

/// Settings of a chaos run.
#[derive(Debug, Clone)]
pub struct ChaosConfig {
    /// The lab's directory.
    pub dir: PathBuf,
    /// Path of the `peer` binary.
    pub peer: PathBuf,
    /// Cluster size, from 3 to 9.
    pub nodes: usize,
    /// Total duration of the rounds, excluding startup and convergence.
    pub duration: Duration,
    /// Seed for the fault plan and the operators' commands.
    pub seed: u64,
    /// Directory that receives traces and logs if the run fails or an engine hangs.
    pub artifacts_dir: PathBuf,
}

/// Result of a chaos run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChaosOutcome {
    /// One message per invariant violation. Empty if the run passed.
    pub violations: Vec<String>,
    /// Statistics of the run, as printed at its end.
    pub summary: String,
}

/// Runs a chaos test in a new lab and prints events as they occur.
pub fn run(config: &ChaosConfig) -> Result<ChaosOutcome> {
    ensure!(
        (3..=9).contains(&config.nodes),
        "--nodes {}: must be 3 to 9",
        config.nodes
    );

    println!(
        "Chaos with seed {} for {} s on {} nodes ...",
        config.seed,
        config.duration.as_secs(),
        config.nodes
    );

    let lab_config = LabConfig {
        nodes: config.nodes,
        dir: config.dir.clone(),
        peer: Some(config.peer.clone()),
    };
    let agents = AgentOptions {
        traced: true,
        ..AgentOptions::default()
    };
    let mut lab = Lab::up_with(lab_config, agents)?;

    let events = EventLog::start();
    let mut harness = Harness::new(&lab, &events);
    let outcome = run_and_check(config, &mut harness);

    let passed = outcome
        .as_ref()
        .is_ok_and(|outcome| outcome.violations.is_empty());
    let needs_analysis = !passed || !harness.hung_engines.is_empty();
    if needs_analysis {
        harness.save_artifacts(&config.artifacts_dir.join(format!("seed-{}", config.seed)))?;
    }

    drop(harness);
    lab.down()?;
    outcome
}

fn run_and_check(config: &ChaosConfig, harness: &mut Harness<'_>) -> Result<ChaosOutcome> {
    harness.prepare()?;
    let fault_count = harness.with_load(|harness| run_rounds(config, harness))?;
    let replay = harness.check_invariants()?;

    for (wall, leader_index, term) in &replay.terms {
        let since = wall.saturating_sub(harness.start_ms()) / 1_000;
        println!(
            "          term {} of n{} from about {since} s on",
            term.round,
            leader_index + 1
        );
    }

    let violations = harness.events.violations();
    let summary = summary(config, harness, &replay, fault_count, violations.is_empty());
    println!("{summary}");
    Ok(ChaosOutcome {
        violations,
        summary,
    })
}

/// Runs all rounds and returns the number of faults injected.
fn run_rounds(config: &ChaosConfig, harness: &mut Harness<'_>) -> Result<usize> {
    let total_ms = config.duration.as_millis();
    let rounds = total_ms.div_ceil(MAX_ROUND_DURATION.as_millis()).max(1) as u32;
    let round_duration = config.duration / rounds;
    let fault_free_duration =
        (round_duration / 4).clamp(FAULT_FREE_DURATION.start, FAULT_FREE_DURATION.end);
    let fault_duration = round_duration.saturating_sub(fault_free_duration);

    let mut fault_rng = Rng::for_purpose(config.seed, "lab faults");
    let mut operator_rng = Rng::for_purpose(config.seed, "lab operators");

    let mut planned = 0;
    let mut injected = 0;
    for _ in 0..rounds {
        harness.run_fault_free_phase(&mut operator_rng, fault_free_duration);

        let plan = plan::generate(&mut fault_rng, config.nodes, fault_duration);
        planned += plan.len();
        harness.events.log(
            "all",
            &format!("fault phase of {} s starts", fault_duration.as_secs()),
        );
        injected += harness.with_operators(&mut operator_rng, CommandMix::Disruptive, |harness| {
            harness.injector.run_plan(&plan)
        });

        harness.heal_and_converge()?;
    }

    harness.run_fault_free_phase(&mut operator_rng, FINAL_FAULT_FREE_DURATION);
    harness.heal_and_converge()?;

    ensure!(
        planned == 0 || injected > 0,
        "none of the {planned} planned faults could be injected; see the event log"
    );
    Ok(injected)
}

/// Describes the peak resource use across all agents at the first and the last convergence.
fn describe_growth(usage: &[Vec<AgentUsage>]) -> String {
    match usage {
        [first, .., last] => format!(
            "; largest agent: {} at the start, {} at the end",
            peak_usage(first),
            peak_usage(last)
        ),
        _ => String::new(),
    }
}

/// Returns the maximum of each resource. The maxima may come from different agents.
fn peak_usage(agents: &[AgentUsage]) -> AgentUsage {
    let max_of = |field: fn(&AgentUsage) -> u64| agents.iter().map(field).max().unwrap_or_default();
    AgentUsage {
        resident_mib: max_of(|usage| usage.resident_mib),
        open_files: max_of(|usage| usage.open_files),
        disk_kib: max_of(|usage| usage.disk_kib),
    }
}

fn describe_hung_engines(engines: usize) -> String {
    if engines == 0 {
        String::new()
    } else {
        format!("; {engines} engines hung without an injected fault and were restarted")
    }
}

fn summary(
    config: &ChaosConfig,
    harness: &Harness<'_>,
    replay: &Replay,
    fault_count: usize,
    passed: bool,
) -> String {
    let CommandCounts { accepted, rejected } = harness.operators.counts();
    let verdict = if passed {
        "ALL INVARIANTS HELD"
    } else {
        "INVARIANTS WERE VIOLATED"
    };

    format!(
        "seed {seed}: {fault_count} faults in {seconds} s; \
         operators: {accepted} acknowledged, {rejected} rejected; \
         clients: {succeeded} requests succeeded, {failed} failed during faults; \
         {terms} terms; {polls} engine polls; {planned_stops} planned stops checked; \
         {writes} acknowledged writes; converged within {slowest:.1} s{growth}{hung_engines}\n\
         {verdict}",
        seed = config.seed,
        seconds = config.duration.as_secs(),
        succeeded = harness.clients.succeeded.load(Ordering::Relaxed),
        failed = harness.failures_during_faults(),
        terms = replay.terms.len(),
        polls = harness.monitor.polls.load(Ordering::Relaxed),
        planned_stops = replay.planned_stops,
        writes = replay.acknowledged(),
        slowest = harness.slowest_convergence().as_secs_f64(),
        growth = describe_growth(&harness.agent_usage),
        hung_engines = describe_hung_engines(harness.hung_engines.len()),
    )
}
