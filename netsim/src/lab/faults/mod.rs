//! Named fault scenarios: `lab faults`.
//!
//! Each scenario runs in its own lab, under client load. It ends like a chaos run: the cluster must
//! converge, planned changes must fail no request, and the agents' traces must satisfy the
//! invariants.

mod agents;
mod machine;
mod network;

use super::chaos::{Story, Trial};
use super::{Agents, Lab, LabConfig};
use crate::invariants::Breach;
use crate::sim::rng::Rng;
use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Duration of the planned changes on the healed cluster at the end of each scenario.
const LAST_CALM: Duration = Duration::from_secs(10);

/// A fault scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Scenario {
    /// Kill agents with SIGKILL at random times under load, including during startup
    Kills,
    /// Upgrade the agents from --old, one at a time, under load
    Upgrade,
    /// Set the leader's clock one hour ahead and another node's clock one hour behind, then reset
    /// them
    Clock,
    /// Fill an agent's disk, then free it
    DiskFull,
    /// Pause one engine, remove another's socket, and kill a third with its containers
    Engine,
    /// Restore an agent's data directory from an old snapshot
    Rewind,
    /// Drop a share of all packets between nodes, then create one-way partitions
    Loss,
    /// Make a node leave and join as a new node repeatedly
    Joins,
    /// Power off two of three nodes; a pending change must be applied when they return
    Quorum,
    /// Partition two of five nodes; both sides must keep serving and merge afterwards
    Minority,
}

/// Settings for the fault scenarios.
#[derive(Debug, Clone)]
pub struct FaultsConfig {
    /// The lab's directory.
    pub dir: PathBuf,
    /// Path of the `peer` binary.
    pub peer: PathBuf,
    /// Seed for the affected nodes, the timing and the operators' commands.
    pub seed: u64,
    /// Repetitions in [`Scenario::Kills`] and [`Scenario::Joins`].
    pub times: usize,
    /// Path of the binary to upgrade from. Required for [`Scenario::Upgrade`].
    pub old: Option<PathBuf>,
    /// Directory that receives traces and logs if a scenario fails.
    pub out: Option<PathBuf>,
}

/// Result of one scenario.
#[derive(Debug, Clone)]
pub struct Row {
    /// The scenario that was run.
    pub scenario: Scenario,
    /// One-line description of the injected faults.
    pub happened: String,
    /// Number of successful client requests.
    pub answered: u64,
    /// Number of client requests that failed during a fault.
    pub failed: usize,
    /// Numbers of acknowledged, pending and rejected operator commands.
    pub commands: [u64; 3],
    /// The longest time that the cluster needed to converge.
    pub settled: Duration,
    /// One message per invariant violation. Empty if the scenario passed.
    pub breaches: Vec<String>,
}

impl Scenario {
    /// Returns the scenario's name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    fn nodes(self) -> usize {
        match self {
            Self::Quorum => 3,
            Self::Joins => 4,
            _ => 5,
        }
    }

    /// Injects the scenario's faults and returns a description of them.
    fn play(self, trial: &mut Trial<'_>, rng: &mut Rng, config: &FaultsConfig) -> Result<String> {
        match self {
            Self::Kills => agents::kills(trial, rng, config.times),
            Self::Upgrade => agents::upgrade(trial, rng),
            Self::Rewind => agents::rewind(trial, rng),
            Self::Joins => agents::joins(trial, rng, config.times),
            Self::Clock => machine::clock(trial, rng),
            Self::DiskFull => machine::disk_full(trial, rng),
            Self::Engine => machine::engine(trial, rng),
            Self::Loss => network::loss(trial, rng),
            Self::Quorum => network::quorum(trial, rng),
            Self::Minority => network::minority(trial, rng),
        }
    }
}

/// Runs the scenarios in order. Prints events as they occur and a results table at the end.
pub fn run(config: &FaultsConfig, scenarios: &[Scenario]) -> Result<Vec<Row>> {
    let upgrades = scenarios.contains(&Scenario::Upgrade);
    ensure!(!upgrades || config.old.is_some(), "upgrade requires --old, the binary to upgrade from");
    let rows = scenarios.iter().map(|scenario| {
        println!("{} with seed {} ...", scenario.name(), config.seed);
        suffer(config, *scenario).with_context(|| format!("scenario {}", scenario.name()))
    });
    let rows: Vec<Row> = rows.collect::<Result<_>>()?;
    println!("\n{}", table(&rows, config.seed));
    Ok(rows)
}

fn suffer(config: &FaultsConfig, scenario: Scenario) -> Result<Row> {
    let nodes = scenario.nodes();
    let old = config.old.iter().filter(|_| scenario == Scenario::Upgrade);
    let programs = old.flat_map(|old| (1..=nodes).map(move |node| (node, old.clone()))).collect();
    let clocks = scenario == Scenario::Clock;
    let agents = Agents { traced: true, clocks, programs: Mutex::new(programs), ..Agents::default() };
    let mut lab = Lab::up_with(LabConfig { nodes, dir: config.dir.clone(), peer: Some(config.peer.clone()) }, agents)?;
    let story = Story::begin();
    let mut trial = Trial::new(&lab, &story);
    let row = judged(config, scenario, &mut trial);
    if let Some(out) = &config.out
        && row.as_ref().map_or(true, |row| !row.breaches.is_empty())
    {
        trial.keep(&out.join(scenario.name()))?;
    }
    drop(trial);
    lab.down()?;
    row
}

fn judged(config: &FaultsConfig, scenario: Scenario, trial: &mut Trial<'_>) -> Result<Row> {
    let mut rng = Rng::of(config.seed, &scenario.name());
    if scenario == Scenario::Joins {
        // The last node keeps leaving the cluster, so clients must not use its ports.
        trial.asked.pop();
    }
    trial.prepare()?;
    let happened = trial.watched(|trial| {
        let happened = scenario.play(trial, &mut rng, config).unwrap_or_else(|error| {
            // Record the error and continue, so that the remaining checks and scenarios still run.
            trial.story.broken(&Breach::of("scenario", format!("{error:#}")));
            "aborted".to_owned()
        });
        trial.settle()?;
        trial.calm(&mut rng, LAST_CALM);
        trial.settle()?;
        Ok(happened)
    })?;
    let replay = trial.judge()?;
    let count = |n: &AtomicU64| n.load(Ordering::Relaxed);
    let operators = &trial.operators;
    let row = Row {
        scenario,
        happened: format!("{happened}; {} terms", replay.terms.len()),
        answered: count(&trial.clients.answered),
        failed: trial.failed_in_storms(),
        commands: [&operators.accepted, &operators.pending, &operators.refused].map(count),
        settled: trial.settled.iter().max().copied().unwrap_or_default(),
        breaches: trial.story.breaches(),
    };
    let broken = if row.breaches.is_empty() { "all invariants held" } else { "INVARIANTS WERE VIOLATED" };
    println!("{}: {}; {broken}", scenario.name(), row.happened);
    Ok(row)
}

/// Renders the results as a Markdown table.
pub fn table(rows: &[Row], seed: u64) -> String {
    let mut table = format!(
        "| scenario (seed {seed}) | description | requests succeeded / failed during faults | commands acknowledged / pending / rejected | converged after | violations |\n|---|---|---|---|---|---|\n"
    );
    for row in rows {
        table += &line(row);
        table.push('\n');
    }
    table
}

fn line(row: &Row) -> String {
    let [accepted, pending, refused] = row.commands;
    let broken = if row.breaches.is_empty() { "none".to_owned() } else { row.breaches.len().to_string() };
    format!(
        "| {} | {} | {} / {} | {accepted} / {pending} / {refused} | {:.1} s | {broken} |",
        row.scenario.name(),
        row.happened,
        row.answered,
        row.failed,
        row.settled.as_secs_f64(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_says_what_happened_and_how_many_laws_were_broken() {
        let row = Row {
            scenario: Scenario::DiskFull,
            happened: "the disk of n5 full for 12 s".to_owned(),
            answered: 2_003,
            failed: 1,
            commands: [24, 2, 3],
            settled: Duration::from_millis(4_240),
            breaches: Vec::new(),
        };
        let broken = Row { breaches: vec!["S1: differ".to_owned()], ..row.clone() };
        let table = table(&[row, broken], 7);
        let lines: Vec<&str> = table.lines().collect();
        assert!(lines[0].starts_with("| scenario (seed 7) |"), "{table}");
        assert_eq!(lines[2], "| disk-full | the disk of n5 full for 12 s | 2003 / 1 | 24 / 2 / 3 | 4.2 s | none |");
        assert!(lines[3].ends_with("| 4.2 s | 1 |"), "{table}");
        let cells = |line: &str| line.matches('|').count();
        assert!(lines.iter().all(|line| cells(line) == cells(lines[0])), "{table}");
    }

    #[test]
    fn an_upgrade_wants_something_to_upgrade_from() {
        let (dir, peer) = (PathBuf::from("/tmp/never"), PathBuf::from("/bin/true"));
        let config = FaultsConfig { dir, peer, seed: 1, times: 1, old: None, out: None };
        let error = run(&config, &[Scenario::Kills, Scenario::Upgrade]).unwrap_err().to_string();
        assert!(error.starts_with("upgrade requires --old"), "{error}");
    }
}
