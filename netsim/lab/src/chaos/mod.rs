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
pub(super) use self::event_log::EventLog;
pub(super) use self::harness::{Harness, TIMEOUT};
pub(super) use self::operators::{CommandOutcome, SERVICES};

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
    pub artifacts_dir: Option<PathBuf>,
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
    let peer = Some(config.peer.clone());
    let agents = AgentOptions {
        traced: true,
        ..AgentOptions::default()
    };
    let mut lab = Lab::up_with(
        LabConfig {
            nodes: config.nodes,
            dir: config.dir.clone(),
            peer,
        },
        agents,
    )?;
    let events = EventLog::start();
    let mut harness = Harness::new(&lab, &events);
    let outcome = run_and_check(config, &mut harness);
    if let Some(artifacts_dir) = &config.artifacts_dir
        && (!harness.hung_engines.is_empty()
            || outcome
                .as_ref()
                .map_or(true, |outcome| !outcome.violations.is_empty()))
    {
        harness.save_artifacts(artifacts_dir)?;
    }
    drop(harness);
    lab.down()?;
    outcome
}

fn run_and_check(config: &ChaosConfig, harness: &mut Harness<'_>) -> Result<ChaosOutcome> {
    harness.prepare()?;
    let fault_count = harness.with_load(|harness| run_rounds(config, harness))?;
    let replay = harness.check_invariants()?;
    for (wall, n, term) in &replay.terms {
        let since = wall.saturating_sub(harness.start_ms()) / 1_000;
        println!(
            "          term {} of n{} from about {since} s on",
            term.round,
            n + 1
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
    let count = config
        .duration
        .as_millis()
        .div_ceil(MAX_ROUND_DURATION.as_millis())
        .max(1) as u32;
    let round = config.duration / count;
    let fault_free_duration = (round / 4).clamp(FAULT_FREE_DURATION.start, FAULT_FREE_DURATION.end);
    let mut fault_rng = Rng::for_purpose(config.seed, "lab faults");
    let mut operator_rng = Rng::for_purpose(config.seed, "lab operators");
    let mut injected = 0;
    for _ in 0..count {
        harness.run_fault_free_phase(&mut operator_rng, fault_free_duration);
        let fault_duration = round.saturating_sub(fault_free_duration);
        let plan = plan::generate(&mut fault_rng, config.nodes, fault_duration);
        harness.events.log(
            "all",
            &format!("fault phase of {} s starts", fault_duration.as_secs()),
        );
        injected += harness.with_operators(&mut operator_rng, true, |harness| {
            harness.injector.run_plan(&plan)
        });
        harness.heal_and_converge()?;
    }
    harness.run_fault_free_phase(&mut operator_rng, FINAL_FAULT_FREE_DURATION);
    harness.heal_and_converge()?;
    Ok(injected)
}

/// Describes the peak resource use across all agents at the first and the last convergence.
fn describe_growth(usage: &[Vec<AgentUsage>]) -> String {
    let largest = |usage: &Vec<AgentUsage>| {
        let max_of =
            |field: fn(&AgentUsage) -> u64| usage.iter().map(field).max().unwrap_or_default();
        let (resident_mib, open_files) = (max_of(|u| u.resident_mib), max_of(|u| u.open_files));
        AgentUsage {
            resident_mib,
            open_files,
            disk_kib: max_of(|u| u.disk_kib),
        }
    };
    match usage {
        [first, .., last] => format!(
            "; largest agent: {} at the start, {} at the end",
            largest(first),
            largest(last)
        ),
        _ => String::new(),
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
    let (ops, clients) = (&harness.operators, &harness.clients);
    let slowest = harness
        .convergence_times
        .iter()
        .max()
        .map_or(0.0, Duration::as_secs_f64);
    let count = |n: &std::sync::atomic::AtomicU64| n.load(Ordering::Relaxed);
    format!(
        "seed {}: {} faults in {} s; operators: {} acknowledged, {} pending, {} rejected; clients: {} requests succeeded, {} failed during faults; {} terms; {} engine polls; {} planned stops checked; {} acknowledged writes; converged within {slowest:.1} s{}{}\n{}",
        config.seed,
        fault_count,
        config.duration.as_secs(),
        count(&ops.accepted),
        count(&ops.pending),
        count(&ops.rejected),
        count(&clients.succeeded),
        harness.failures_during_faults(),
        replay.terms.len(),
        count(&harness.monitor.polls),
        replay.planned_stops,
        replay.acknowledged(),
        describe_growth(&harness.agent_usage),
        describe_hung_engines(harness.hung_engines.len()),
        if passed {
            "ALL INVARIANTS HELD"
        } else {
            "INVARIANTS WERE VIOLATED"
        }
    )
}
