//! Measures how often the simulator detects an injected bug, over a fixed number of seeds per
//! profile.

use super::generate::{Profile, RunSize, generate_plan};
use super::run::{TraceLevel, run};
use std::collections::BTreeMap;
use std::fmt;

/// The size of each run.
pub const SIZE: RunSize = RunSize { nodes: 5, secs: 100 };

/// Detection results for the bug that is injected in this process.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct DetectionRates {
    /// Number of seeds run for each profile.
    pub seeds_per_profile: u64,
    /// Number of seeds that detected the bug, for each profile.
    pub detections: Vec<(Profile, u64)>,
    /// Number of detections by invariant id.
    pub invariants: BTreeMap<String, u64>,
    /// If none of those seeds detected the bug: the first later profile and seed that did, and the
    /// invariant id.
    pub first_later_detection: Option<(Profile, u64, String)>,
}

/// The last seed to try before a bug counts as not detected.
const MAX_SEED: u64 = 200;

impl DetectionRates {
    /// Runs the seeds from 1 to `seeds_per_profile` for each profile. If none detects the bug,
    /// tries later seeds until one does.
    pub fn measure(seeds_per_profile: u64) -> Self {
        let mut rates = Self { seeds_per_profile, ..Self::default() };
        for profile in Profile::ALL {
            let mut detections = 0;
            for seed in 1..=seeds_per_profile {
                if let Some(invariant) = violated_invariant(profile, seed) {
                    detections += 1;
                    *rates.invariants.entry(invariant).or_default() += 1;
                }
            }
            rates.detections.push((profile, detections));
        }
        if !rates.is_detected() {
            let further =
                (seeds_per_profile + 1..=MAX_SEED).flat_map(|seed| Profile::ALL.map(|profile| (profile, seed)));
            rates.first_later_detection =
                further.filter_map(|(profile, seed)| Some((profile, seed, violated_invariant(profile, seed)?))).next();
        }
        rates
    }

    /// Returns whether any seed detected the bug.
    pub fn is_detected(&self) -> bool {
        self.first_later_detection.is_some() || self.detections.iter().any(|(_, detections)| *detections > 0)
    }
}

/// Returns the id of the invariant that the injected bug violates in this seed. Ignores a violation
/// that also occurs without the bug.
#[cfg(feature = "inject-bugs")]
fn violated_invariant(profile: Profile, seed: u64) -> Option<String> {
    use peer_model::injected_bugs::{Bug, inject, is_injected};
    let plan = generate_plan(seed, profile, SIZE);
    let invariant = run(&plan, TraceLevel::Off).violation?.invariant;
    let injected = Bug::ALL.iter().copied().find(|bug| is_injected(*bug));
    inject(None);
    let baseline = run(&plan, TraceLevel::Off).violation;
    inject(injected);
    baseline.is_none_or(|baseline| baseline.invariant != invariant).then_some(invariant)
}

/// Fallback without the `inject-bugs` feature. `netsim injected` fails before it reaches this.
#[cfg(not(feature = "inject-bugs"))]
fn violated_invariant(profile: Profile, seed: u64) -> Option<String> {
    run(&generate_plan(seed, profile, SIZE), TraceLevel::Off).violation.map(|violation| violation.invariant)
}

/// Formats the results like `L1 7, L3 2; in 0 of 20 calm, 3 of 20 one, ... seeds`.
impl fmt::Display for DetectionRates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let invariants: Vec<String> =
            self.invariants.iter().map(|(invariant, count)| format!("{invariant} {count}")).collect();
        let detections: Vec<String> = self
            .detections
            .iter()
            .map(|(profile, n)| format!("{n} of {} {}", self.seeds_per_profile, profile.name()))
            .collect();
        if let Some((profile, seed, invariant)) = &self.first_later_detection {
            return write!(f, "{invariant}; first detected by seed {seed} of profile {}", profile.name());
        }
        let invariants = if invariants.is_empty() { "NOT DETECTED".to_owned() } else { invariants.join(", ") };
        write!(f, "{invariants}; in {} seeds", detections.join(", "))
    }
}
