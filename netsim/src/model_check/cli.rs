//! The `netsim model` command.

use super::random_walk::run_walks;
use super::scenarios::{elections_with_restart, exhaustive, large, replacement};
use super::{Scenario, SearchLimits, search};
use anyhow::{Result, ensure};
use std::time::Duration;

/// Model-check the lease protocol
#[derive(Debug, clap::Args)]
pub struct Cli {
    /// Scenario group: 3 runs exhaustive searches; 5 runs time-limited searches and random walks
    /// with wider bounds
    #[arg(long, default_value_t = 3)]
    voters: usize,
    /// Run only this scenario
    #[arg(long)]
    scenario: Option<String>,
    /// Maximum search depth
    #[arg(long)]
    depth: Option<usize>,
    /// Time limit in seconds for each search and each set of walks (default with 5 voters: 60)
    #[arg(long)]
    secs: Option<u64>,
    /// Number of random walks per scenario
    #[arg(long)]
    walks: Option<u64>,
    /// Seed of the first random walk
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of search threads
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    /// Known bug to inject (requires the Cargo feature for injected bugs)
    #[arg(long)]
    pub inject: Option<String>,
    /// Override whether clocks drift
    #[arg(long)]
    fast: Option<bool>,
    /// Override the maximum number of campaigns
    #[arg(long)]
    elections: Option<u8>,
    /// Override the number of nodes that may campaign
    #[arg(long)]
    candidates: Option<usize>,
    /// Override the maximum number of proposals per ballot
    #[arg(long)]
    proposals: Option<u64>,
    /// Override the maximum number of restarts
    #[arg(long)]
    restarts: Option<u8>,
}

impl Cli {
    fn override_bounds(&self, mut scenario: Scenario) -> Scenario {
        let bounds = &mut scenario.bounds;
        bounds.clock_drift = self.fast.unwrap_or(bounds.clock_drift);
        bounds.elections = self.elections.unwrap_or(bounds.elections);
        bounds.candidates = self.candidates.unwrap_or(bounds.candidates);
        bounds.proposals = self.proposals.unwrap_or(bounds.proposals);
        bounds.restarts = self.restarts.unwrap_or(bounds.restarts);
        scenario
    }
}

/// Runs the selected scenarios and prints their reports. Returns true if no invariant was violated.
///
/// Fails if `--voters` is invalid or the scenario does not exist.
pub fn run(cli: &Cli) -> Result<bool> {
    ensure!(matches!(cli.voters, 3 | 5), "--voters must be 3 or 5");
    let (scenarios, secs, walks) = match (&cli.scenario, cli.voters) {
        (Some(_), _) => (
            exhaustive()
                .into_iter()
                .chain([elections_with_restart(), replacement()])
                .chain(large())
                .collect(),
            cli.secs,
            cli.walks,
        ),
        (None, 3) => (exhaustive(), cli.secs, cli.walks),
        (None, _) => (large(), cli.secs.or(Some(60)), cli.walks.or(Some(u64::MAX))),
    };
    let selected: Vec<Scenario> = scenarios
        .into_iter()
        .filter(|s| cli.scenario.as_ref().is_none_or(|name| name == s.name))
        .collect();
    ensure!(!selected.is_empty(), "no such scenario");
    let time_limit = secs.map(Duration::from_secs);
    let mut passed = true;
    for scenario in selected {
        let scenario = cli.override_bounds(scenario);
        println!(
            "{}: {}; {:?}",
            scenario.name, scenario.description, scenario.bounds
        );
        let report = search(
            scenario.clone(),
            SearchLimits {
                depth: cli.depth,
                time_limit,
                threads: cli.jobs,
            },
        );
        println!("{report}");
        passed &= report.violation.is_none();
        if let Some(walks) = walks {
            let walk_report = run_walks(
                scenario,
                cli.seed..cli.seed.saturating_add(walks),
                time_limit,
            );
            println!("{walk_report}");
            passed &= walk_report.violation.is_none();
        }
    }
    Ok(passed)
}
