//! The `netsim model` command.

use super::random_walk::run_walks;
use super::scenarios::{exhaustive, large, named};
use super::{Scenario, SearchLimits, injected_bugs, log, search};
use anyhow::{Result, ensure};
use std::time::Duration;

/// The number of random walks per scenario of the log, unless an option limits them.
const DEFAULT_LOG_WALKS: u64 = 10_000;

/// Model-check the lease protocol and the command log
#[derive(Debug, clap::Args)]
pub struct Cli {
    /// Scenario group: 3 runs exhaustive searches; 5 runs time-limited searches and random walks
    /// with wider bounds
    #[arg(long, default_value_t = 3)]
    voters: usize,
    /// Run the command log's larger searches and its random walks
    #[arg(long, conflicts_with_all = ["voters", "scenario"])]
    long: bool,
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
    /// Known bug to inject
    #[arg(long)]
    pub inject: Option<String>,
    /// Inject each known bug of the lease and the command log, and check that a search detects it
    #[arg(long, exclusive = true)]
    detect: bool,
    /// Override whether clocks drift (lease only)
    #[arg(long)]
    fast: Option<bool>,
    /// Override the maximum number of campaigns
    #[arg(long)]
    elections: Option<u8>,
    /// Override the number of nodes that may campaign (lease only)
    #[arg(long)]
    candidates: Option<usize>,
    /// Override the maximum number of proposals per ballot (lease only)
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

    /// Returns true if `--voters` selects the scenarios that cannot be searched exhaustively.
    fn runs_large_group(&self) -> bool {
        self.scenario.is_none() && self.voters == 5
    }

    fn scenarios(&self) -> Vec<Scenario> {
        match &self.scenario {
            Some(name) => named(name),
            None if self.long => Vec::new(),
            None if self.runs_large_group() => large(),
            None => exhaustive(),
        }
    }

    fn log_scenarios(&self) -> Vec<log::Scenario> {
        match &self.scenario {
            Some(name) => log::scenarios::named(name).into_iter().collect(),
            None if self.long => [log::scenarios::long(), log::scenarios::walks()].concat(),
            None if self.runs_large_group() => Vec::new(),
            None => log::scenarios::quick(),
        }
    }

    /// Checks one scenario of the log and prints the reports. Returns true if no invariant was
    /// violated.
    fn check_log(&self, mut scenario: log::Scenario, limits: SearchLimits) -> bool {
        let budget = &mut scenario.budget;
        budget.elections = self.elections.unwrap_or(budget.elections);
        budget.restarts = self.restarts.unwrap_or(budget.restarts);
        println!(
            "{}: {}; {:?}",
            scenario.name, scenario.description, scenario.budget
        );

        let mut passed = true;
        let mut walks = self.walks;
        if scenario.is_asynchronous {
            walks.get_or_insert(DEFAULT_LOG_WALKS);
        } else {
            let report = log::search(scenario.clone(), limits);
            println!("{report}");
            passed &= report.violation.is_none();
        }

        if let Some(walks) = walks {
            let seeds = self.seed..self.seed.saturating_add(walks);
            let report = log::run_walks(scenario, seeds, limits.time_limit);
            println!("{report}");
            passed &= report.violation.is_none();
        }
        passed
    }
}

/// Runs the selected scenarios and prints their reports. Returns true if no invariant was violated.
///
/// Fails if `--voters` is invalid or the scenario does not exist.
pub fn run(cli: &Cli) -> Result<bool> {
    if cli.detect {
        return Ok(injected_bugs::detect_all());
    }

    ensure!(matches!(cli.voters, 3 | 5), "--voters must be 3 or 5");
    let scenarios = cli.scenarios();
    let log_scenarios = cli.log_scenarios();
    ensure!(
        scenarios.len() + log_scenarios.len() > 0,
        "no such scenario"
    );

    // By default, the large scenarios are searched and then walked until the time limit.
    let mut secs = cli.secs;
    let mut walks = cli.walks;
    if cli.runs_large_group() {
        secs.get_or_insert(60);
        walks.get_or_insert(u64::MAX);
    }
    let limits = SearchLimits {
        depth: cli.depth,
        time_limit: secs.map(Duration::from_secs),
        threads: cli.jobs,
    };

    let mut passed = true;
    for scenario in scenarios {
        let scenario = cli.override_bounds(scenario);
        println!(
            "{}: {}; {:?}",
            scenario.name, scenario.description, scenario.bounds
        );

        let report = search(scenario.clone(), limits);
        println!("{report}");
        passed &= report.violation.is_none();

        if let Some(walks) = walks {
            let seeds = cli.seed..cli.seed.saturating_add(walks);
            let walk_report = run_walks(scenario, seeds, limits.time_limit);
            println!("{walk_report}");
            passed &= walk_report.violation.is_none();
        }
    }

    for scenario in log_scenarios {
        passed &= cli.check_log(scenario, limits);
    }
    Ok(passed)
}
