//! Named fault scenarios: `lab faults`.
//!
//! Each scenario runs in its own lab, under client load. A scenario ends like a chaos run: the
//! cluster must converge, planned changes must fail no request, and the agents' traces must satisfy
//! the invariants.

mod agents;
mod machine;
mod network;

pub(crate) use agents::write_next_release;

use super::chaos::{CommandCounts, EventLog, Harness};
use super::{AgentOptions, Lab, LabConfig};
use anyhow::{Context, Result};
use clap::ValueEnum;
use netsim::invariants::Violation;
use netsim::rng::Rng;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Duration of the planned changes on the healed cluster at the end of each scenario.
const FINAL_FAULT_FREE_DURATION: Duration = Duration::from_secs(10);

/// A fault scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Scenario {
    /// Kill agents with SIGKILL at random times under load, including during startup
    Kills,
    /// Upgrade the agents one at a time under load, then downgrade them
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
    /// Power off two of three nodes; the third must keep serving and refuse changes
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
    /// Path of the binary that [`Scenario::Upgrade`] starts with. Without it, the scenario upgrades
    /// from `peer` to a copy that announces the next protocol version.
    pub old_binary: Option<PathBuf>,
    /// Directory that receives traces and logs if a scenario fails.
    pub artifacts_dir: PathBuf,
}

/// Result of one scenario.
#[derive(Debug, Clone)]
pub struct ScenarioResult {
    /// The scenario that was run.
    pub scenario: Scenario,
    /// One-line description of the injected faults.
    pub description: String,
    /// Number of successful client requests.
    pub succeeded: u64,
    /// Number of client requests that failed during a fault.
    pub failed: usize,
    /// Outcomes of the operators' commands.
    pub commands: CommandCounts,
    /// The longest time that the cluster needed to converge.
    pub convergence_time: Duration,
    /// One message per invariant violation. Empty if the scenario passed.
    pub violations: Vec<String>,
}

impl Scenario {
    /// Returns the scenario's name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value()
            .map(|value| value.get_name().to_owned())
            .unwrap_or_default()
    }

    fn nodes(self) -> usize {
        match self {
            Self::Quorum | Self::Upgrade => 3,
            Self::Joins => 4,
            _ => 5,
        }
    }

    /// Injects the scenario's faults and returns a description of them.
    fn inject(
        self,
        harness: &mut Harness<'_>,
        rng: &mut Rng,
        config: &FaultsConfig,
    ) -> Result<String> {
        match self {
            Self::Kills => agents::kills(harness, rng, config.times),
            Self::Upgrade => agents::upgrade(harness, rng, config),
            Self::Rewind => agents::disk_rollback(harness, rng),
            Self::Joins => agents::joins(harness, rng, config.times),
            Self::Clock => machine::clock(harness, rng),
            Self::DiskFull => machine::disk_full(harness, rng),
            Self::Engine => machine::engine(harness, rng),
            Self::Loss => network::loss(harness, rng),
            Self::Quorum => network::quorum(harness, rng),
            Self::Minority => network::minority(harness, rng),
        }
    }
}

/// Returns a random node other than `excluded`. Nodes are numbered from 1 to `nodes`.
fn random_other_node(rng: &mut Rng, nodes: usize, excluded: usize) -> usize {
    let distance = rng.between(1, nodes as u64 - 1) as usize;
    1 + (excluded - 1 + distance) % nodes
}

/// Runs the scenarios in order. Prints events as they occur and a results table at the end.
pub fn run(config: &FaultsConfig, scenarios: &[Scenario]) -> Result<Vec<ScenarioResult>> {
    let mut results = Vec::new();
    for scenario in scenarios {
        println!("{} with seed {} ...", scenario.name(), config.seed);
        let result = run_scenario(config, *scenario)
            .with_context(|| format!("scenario {}", scenario.name()))?;
        results.push(result);
    }

    println!("\n{}", table(&results, config.seed));
    Ok(results)
}

/// Runs one scenario in a new lab, and tears the lab down.
fn run_scenario(config: &FaultsConfig, scenario: Scenario) -> Result<ScenarioResult> {
    let lab_config = LabConfig {
        nodes: scenario.nodes(),
        dir: config.dir.clone(),
        peer: Some(config.peer.clone()),
    };
    let mut lab = Lab::up_with(lab_config, agent_options(config, scenario))?;

    let events = EventLog::start();
    let mut harness = Harness::new(&lab, &events);
    let result = run_and_check(config, scenario, &mut harness);

    let passed = result
        .as_ref()
        .is_ok_and(|result| result.violations.is_empty());
    if !passed {
        harness.save_artifacts(&config.artifacts_dir.join(scenario.name()))?;
    }

    drop(harness);
    lab.down()?;
    result
}

fn agent_options(config: &FaultsConfig, scenario: Scenario) -> AgentOptions {
    // An upgrade starts with the old binary on every node.
    let mut binary_overrides = BTreeMap::new();
    if scenario == Scenario::Upgrade
        && let Some(old_binary) = &config.old_binary
    {
        for node in 1..=scenario.nodes() {
            binary_overrides.insert(node, old_binary.clone());
        }
    }

    AgentOptions {
        traced: true,
        adjustable_clocks: scenario == Scenario::Clock,
        binary_overrides: Mutex::new(binary_overrides),
        ..AgentOptions::default()
    }
}

/// Injects the scenario's faults under load, heals them, and checks the invariants.
fn run_and_check(
    config: &FaultsConfig,
    scenario: Scenario,
    harness: &mut Harness<'_>,
) -> Result<ScenarioResult> {
    let mut rng = Rng::for_purpose(config.seed, &scenario.name());
    if scenario == Scenario::Joins {
        // The last node keeps leaving the cluster, so clients must not use its ports.
        harness.client_targets.pop();
    }
    harness.prepare()?;

    let description = harness.with_load(|harness| {
        let description = match scenario.inject(harness, &mut rng, config) {
            Ok(description) => description,
            // Record the error and continue, so that the remaining checks and scenarios still run.
            Err(error) => {
                let violation = Violation::new("scenario", format!("{error:#}"));
                harness.events.record_violation(&violation);
                "aborted".to_owned()
            }
        };

        harness.heal_and_converge()?;
        harness.run_fault_free_phase(&mut rng, FINAL_FAULT_FREE_DURATION);
        harness.heal_and_converge()?;
        Ok(description)
    })?;

    let replay = harness.check_invariants()?;
    let result = ScenarioResult {
        scenario,
        description: format!("{description}; {} terms", replay.terms.len()),
        succeeded: harness.clients.succeeded.load(Ordering::Relaxed),
        failed: harness.failures_during_faults(),
        commands: harness.operators.counts(),
        convergence_time: harness.slowest_convergence(),
        violations: harness.events.violations(),
    };

    let status = if result.violations.is_empty() {
        "all invariants held"
    } else {
        "INVARIANTS WERE VIOLATED"
    };
    println!("{}: {}; {status}", scenario.name(), result.description);
    Ok(result)
}

/// Renders the results as a Markdown table.
pub fn table(results: &[ScenarioResult], seed: u64) -> String {
    let mut table = format!(
        "| scenario (seed {seed}) | description | requests succeeded / failed during faults \
         | commands acknowledged / rejected | converged after | violations |\n\
         |---|---|---|---|---|---|\n"
    );
    for result in results {
        table += &table_row(result);
        table.push('\n');
    }
    table
}

fn table_row(result: &ScenarioResult) -> String {
    let CommandCounts { accepted, rejected } = result.commands;
    let violations = if result.violations.is_empty() {
        "none".to_owned()
    } else {
        result.violations.len().to_string()
    };

    format!(
        "| {} | {} | {} / {} | {accepted} / {rejected} | {:.1} s | {violations} |",
        result.scenario.name(),
        result.description,
        result.succeeded,
        result.failed,
        result.convergence_time.as_secs_f64(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_shows_description_and_violation_count() {
        let result = ScenarioResult {
            scenario: Scenario::DiskFull,
            description: "the disk of n5 full for 12 s".to_owned(),
            succeeded: 2_003,
            failed: 1,
            commands: CommandCounts {
                accepted: 24,
                rejected: 3,
            },
            convergence_time: Duration::from_millis(4_240),
            violations: Vec::new(),
        };
        let failed_result = ScenarioResult {
            violations: vec!["S1: differ".to_owned()],
            ..result.clone()
        };
        let table = table(&[result, failed_result], 7);
        let lines: Vec<&str> = table.lines().collect();
        assert!(lines[0].starts_with("| scenario (seed 7) |"), "{table}");
        assert_eq!(
            lines[2],
            "| disk-full | the disk of n5 full for 12 s | 2003 / 1 | 24 / 3 | 4.2 s | none |"
        );
        assert!(lines[3].ends_with("| 4.2 s | 1 |"), "{table}");
        let cells = |line: &str| line.matches('|').count();
        assert!(
            lines.iter().all(|line| cells(line) == cells(lines[0])),
            "{table}"
        );
    }
}
