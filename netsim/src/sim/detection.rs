//! Detection of injected bugs: finds a seed that detects a bug, and measures how many seeds do.

use super::generate::{Profile, RunSize, generate_plan};
use super::plan::Plan;
use super::run::{TraceLevel, run};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt;

/// The size of each run.
pub const SIZE: RunSize = RunSize {
    nodes: 5,
    secs: 100,
};

/// Detection results for the bug that is injected in this process.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct DetectionRates {
    /// Number of seeds run for each profile.
    pub seeds_per_profile: u64,
    /// Number of seeds that detected the bug, for each profile.
    pub detections: Vec<(Profile, u64)>,
    /// Number of detections by invariant id.
    pub invariants: BTreeMap<String, u64>,
}

impl DetectionRates {
    /// Runs the seeds from 1 to `seeds_per_profile` for each profile.
    pub fn measure(seeds_per_profile: u64) -> Self {
        let mut rates = Self {
            seeds_per_profile,
            ..Self::default()
        };

        for profile in Profile::ALL {
            let mut detections = 0;
            for seed in 1..=seeds_per_profile {
                if let Some(invariant) = violated_invariant(&generate_plan(seed, profile, SIZE)) {
                    detections += 1;
                    *rates.invariants.entry(invariant).or_default() += 1;
                }
            }
            rates.detections.push((profile, detections));
        }

        rates
    }
}

/// A run that detects an injected bug.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Detection {
    /// The name of the fault profile, or `written` for a plan in a file.
    pub profile: String,
    /// The seed from which the plan is generated.
    pub seed: u64,
    /// The id of the invariant that the bug violates.
    pub invariant: String,
}

impl Detection {
    /// The last seed to try before a bug counts as not detected.
    pub const MAX_SEED: u64 = 200;

    /// Returns the first run that detects the bug that is injected in this process.
    pub fn search() -> Option<Self> {
        for seed in 1..=Self::MAX_SEED {
            for profile in Profile::ALL {
                if let Some(invariant) = violated_invariant(&generate_plan(seed, profile, SIZE)) {
                    return Some(Self {
                        profile: profile.name().to_owned(),
                        seed,
                        invariant,
                    });
                }
            }
        }

        None
    }

    /// Returns the detection by a written plan, for a bug that generated plans rarely trigger.
    pub fn by_plan(plan: &Plan) -> Option<Self> {
        Some(Self {
            profile: "written".to_owned(),
            seed: plan.seed,
            invariant: violated_invariant(plan)?,
        })
    }

    /// Repeats the run, and returns whether it still violates the same invariant. A change to the
    /// core can shift the run so that it no longer does.
    pub fn is_reproducible(&self) -> bool {
        let Some(profile) = Profile::parse(&self.profile) else {
            return false;
        };

        let plan = generate_plan(self.seed, profile, SIZE);
        violated_invariant(&plan).is_some_and(|invariant| invariant == self.invariant)
    }
}

/// Formats the detection as an inline TOML table.
impl fmt::Display for Detection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            profile,
            seed,
            invariant,
        } = self;
        write!(
            f,
            "{{ profile = {profile:?}, seed = {seed}, invariant = {invariant:?} }}"
        )
    }
}

/// Returns the id of the invariant that the injected bug violates in this plan. Ignores a violation
/// that also occurs without the bug.
fn violated_invariant(plan: &Plan) -> Option<String> {
    use peer_model::injected_bugs::{Bug, inject, is_injected};

    let invariant = run(plan, TraceLevel::Off).violation?.invariant;

    // Repeat the run without the bug.
    let injected = Bug::ALL.iter().copied().find(|bug| is_injected(*bug));
    inject(None);
    let baseline = run(plan, TraceLevel::Off).violation;
    inject(injected);

    baseline
        .is_none_or(|baseline| baseline.invariant != invariant)
        .then_some(invariant)
}

/// Formats the results like `L1 7, L3 2; in 0 of 20 calm, 3 of 20 one, ... seeds`.
impl fmt::Display for DetectionRates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let invariants: Vec<String> = self
            .invariants
            .iter()
            .map(|(invariant, count)| format!("{invariant} {count}"))
            .collect();
        let detections: Vec<String> = self
            .detections
            .iter()
            .map(|(profile, count)| {
                format!("{count} of {} {}", self.seeds_per_profile, profile.name())
            })
            .collect();

        let invariants = if invariants.is_empty() {
            "NOT DETECTED".to_owned()
        } else {
            invariants.join(", ")
        };
        write!(f, "{invariants}; in {} seeds", detections.join(", "))
    }
}
