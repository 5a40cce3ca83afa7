//! The `netsim model` command.

use super::scenarios::{closed, of_rivals, open};
use super::random_walk::walk;
use super::{Reach, Scenario, search};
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
    pub plant: Option<String>,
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
    fn bounded(&self, mut scenario: Scenario) -> Scenario {
        let bounds = &mut scenario.bounds;
        bounds.fast = self.fast.unwrap_or(bounds.fast);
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
        (Some(_), _) => (closed().into_iter().chain([of_rivals()]).chain(open()).collect(), cli.secs, cli.walks),
        (None, 3) => (closed(), cli.secs, cli.walks),
        (None, _) => (open(), cli.secs.or(Some(60)), cli.walks.or(Some(u64::MAX))),
    };
    let wanted: Vec<Scenario> =
        scenarios.into_iter().filter(|s| cli.scenario.as_ref().is_none_or(|name| name == s.name)).collect();
    ensure!(!wanted.is_empty(), "no such scenario");
    let time = secs.map(Duration::from_secs);
    let mut good = true;
    for scenario in wanted {
        let scenario = cli.bounded(scenario);
        println!("{}: {}; {:?}", scenario.name, scenario.about, scenario.bounds);
        let report = search(scenario.clone(), Reach { depth: cli.depth, time, threads: cli.jobs });
        println!("{report}");
        good &= report.violation.is_none();
        if let Some(walks) = walks {
            let walked = walk(scenario, cli.seed..cli.seed.saturating_add(walks), time);
            println!("{walked}");
            good &= walked.violation.is_none();
        }
    }
    Ok(good)
}
