//! Chaos testing on real agents, engines and connections: `lab chaos`.
//!
//! Each round has two phases. In the fault-free phase, operators make planned changes under load,
//! and no request may fail. In the fault phase, faults generated from a seed hit the nodes while
//! operators and clients keep working. All faults are then healed and the cluster must converge. At
//! the end, the agents' traces are checked against the simulator's invariants.

mod clients;
mod engines;
mod faults;
mod operators;
mod plan;
mod convergence;
mod event_log;
mod traces;
mod harness;

pub(super) use self::clients::request;
pub(super) use self::engines::LIST_RUNNING;
pub(super) use self::operators::{Answer, SERVICES};
pub(super) use self::event_log::Story;
pub(super) use self::harness::{PATIENCE, Trial};

use super::agent::AgentSize;
use super::{Agents, Lab, LabConfig};
use crate::invariants::replay::Replay;
use crate::sim::rng::Rng;
use anyhow::{Result, ensure};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Maximum duration of one round: a fault-free phase plus a fault phase.
const ROUND: Duration = Duration::from_secs(180);
const CALM: Range<Duration> = Duration::from_secs(12)..Duration::from_secs(45);
/// Duration of the final phase of planned changes on the healed cluster.
const LAST_CALM: Duration = Duration::from_secs(12);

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
    pub lasts: Duration,
    /// Seed for the fault plan and the operators' commands.
    pub seed: u64,
    /// Directory that receives traces and logs if the run fails or an engine hangs.
    pub out: Option<PathBuf>,
}

/// Result of a chaos run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verdict {
    /// One message per invariant violation. Empty if the run passed.
    pub breaches: Vec<String>,
    /// Statistics of the run, as printed at its end.
    pub summary: String,
}

/// Runs a chaos test in a new lab and prints events as they occur.
pub fn run(config: &ChaosConfig) -> Result<Verdict> {
    ensure!((3..=9).contains(&config.nodes), "--nodes {}: must be 3 to 9", config.nodes);
    println!("Chaos with seed {} for {} s on {} nodes ...", config.seed, config.lasts.as_secs(), config.nodes);
    let peer = Some(config.peer.clone());
    let agents = Agents { traced: true, ..Agents::default() };
    let mut lab = Lab::up_with(LabConfig { nodes: config.nodes, dir: config.dir.clone(), peer }, agents)?;
    let story = Story::begin();
    let mut trial = Trial::new(&lab, &story);
    let verdict = judged(config, &mut trial);
    if let Some(out) = &config.out
        && (!trial.hung.is_empty() || verdict.as_ref().map_or(true, |verdict| !verdict.breaches.is_empty()))
    {
        trial.keep(out)?;
    }
    drop(trial);
    lab.down()?;
    verdict
}

fn judged(config: &ChaosConfig, trial: &mut Trial<'_>) -> Result<Verdict> {
    trial.prepare()?;
    let faults = trial.watched(|trial| rounds(config, trial))?;
    let replay = trial.judge()?;
    for (wall, n, term) in &replay.terms {
        let since = wall.saturating_sub(trial.began()) / 1_000;
        println!("          term {} of n{} from about {since} s on", term.round, n + 1);
    }
    let breaches = trial.story.breaches();
    let summary = summary(config, trial, &replay, faults, breaches.is_empty());
    println!("{summary}");
    Ok(Verdict { breaches, summary })
}

/// Runs all rounds and returns the number of faults injected.
fn rounds(config: &ChaosConfig, trial: &mut Trial<'_>) -> Result<usize> {
    let count = config.lasts.as_millis().div_ceil(ROUND.as_millis()).max(1) as u32;
    let round = config.lasts / count;
    let calm = (round / 4).clamp(CALM.start, CALM.end);
    let mut faults = Rng::of(config.seed, "lab faults");
    let mut words = Rng::of(config.seed, "lab operators");
    let mut happened = 0;
    for _ in 0..count {
        trial.calm(&mut words, calm);
        let storm = round.saturating_sub(calm);
        let plan = plan::draw(&mut faults, config.nodes, storm);
        trial.story.say("all", &format!("fault phase of {} s starts", storm.as_secs()));
        happened += trial.busy(&mut words, true, |trial| trial.field.storm(&plan));
        trial.settle()?;
    }
    trial.calm(&mut words, LAST_CALM);
    trial.settle()?;
    Ok(happened)
}

/// Describes the peak resource use across all agents at the first and the last convergence.
fn growth(sizes: &[Vec<AgentSize>]) -> String {
    let largest = |sizes: &Vec<AgentSize>| {
        let most = |of: fn(&AgentSize) -> u64| sizes.iter().map(of).max().unwrap_or_default();
        let (resident_mib, open_files) = (most(|s| s.resident_mib), most(|s| s.open_files));
        AgentSize { resident_mib, open_files, disk_kib: most(|s| s.disk_kib) }
    };
    match sizes {
        [first, .., last] => format!("; largest agent: {} at the start, {} at the end", largest(first), largest(last)),
        _ => String::new(),
    }
}

fn hung(engines: usize) -> String {
    if engines == 0 {
        String::new()
    } else {
        format!("; {engines} engines hung without an injected fault and were restarted")
    }
}

fn summary(config: &ChaosConfig, trial: &Trial<'_>, replay: &Replay, faults: usize, whole: bool) -> String {
    let (ops, clients) = (&trial.operators, &trial.clients);
    let slowest = trial.settled.iter().max().map_or(0.0, Duration::as_secs_f64);
    let count = |n: &std::sync::atomic::AtomicU64| n.load(Ordering::Relaxed);
    format!(
        "seed {}: {} faults in {} s; operators: {} acknowledged, {} pending, {} rejected; clients: {} requests succeeded, {} failed during faults; {} terms; {} engine polls; {} planned stops checked; {} acknowledged writes; converged within {slowest:.1} s{}{}\n{}",
        config.seed,
        faults,
        config.lasts.as_secs(),
        count(&ops.accepted),
        count(&ops.pending),
        count(&ops.refused),
        count(&clients.answered),
        trial.failed_in_storms(),
        replay.terms.len(),
        count(&trial.watch.looks),
        replay.planned_stops,
        replay.acknowledged(),
        growth(&trial.sizes),
        hung(trial.hung.len()),
        if whole { "ALL INVARIANTS HELD" } else { "INVARIANTS WERE VIOLATED" }
    )
}
