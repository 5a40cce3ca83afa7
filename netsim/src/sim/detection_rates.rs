//! Measures how often the simulator detects an injected bug, over a fixed number of seeds per
//! profile.

use super::generate::{Profile, Size, draw};
use super::run::{Tell, run};
use std::collections::BTreeMap;
use std::fmt;

/// The size of each run.
pub const SIZE: Size = Size { nodes: 5, secs: 100 };

/// Detection results for the bug that is injected in this process.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Rates {
    /// Number of seeds run for each profile.
    pub of_each: u64,
    /// Number of seeds that detected the bug, for each profile.
    pub caught: Vec<(Profile, u64)>,
    /// Number of detections by invariant id.
    pub laws: BTreeMap<String, u64>,
    /// If none of those seeds detected the bug: the first later profile and seed that did, and the
    /// invariant id.
    pub later: Option<(Profile, u64, String)>,
}

/// The last seed to try before a bug counts as not detected.
const FURTHEST: u64 = 200;

impl Rates {
    /// Runs the seeds from 1 to `seeds_per_profile` for each profile. If none detects the bug,
    /// tries later seeds until one does.
    pub fn measure(of_each: u64) -> Self {
        let mut rates = Self { of_each, ..Self::default() };
        for profile in Profile::ALL {
            let mut caught = 0;
            for seed in 1..=of_each {
                if let Some(law) = violated_invariant(profile, seed) {
                    caught += 1;
                    *rates.laws.entry(law).or_default() += 1;
                }
            }
            rates.caught.push((profile, caught));
        }
        if !rates.is_caught() {
            let further = (of_each + 1..=FURTHEST).flat_map(|seed| Profile::ALL.map(|profile| (profile, seed)));
            rates.later =
                further.filter_map(|(profile, seed)| Some((profile, seed, violated_invariant(profile, seed)?))).next();
        }
        rates
    }

    /// Returns whether any seed detected the bug.
    pub fn is_caught(&self) -> bool {
        self.later.is_some() || self.caught.iter().any(|(_, caught)| *caught > 0)
    }
}

/// Returns the id of the invariant that the injected bug violates in this seed. Ignores a violation
/// that also occurs without the bug.
#[cfg(feature = "inject-bugs")]
fn violated_invariant(profile: Profile, seed: u64) -> Option<String> {
    use peer_model::injected_bugs::{Bug, is_planted, plant};
    let plan = draw(seed, profile, SIZE);
    let law = run(&plan, Tell::Nothing).violation?.law;
    let planted = Bug::ALL.iter().copied().find(|bug| is_planted(*bug));
    plant(None);
    let without = run(&plan, Tell::Nothing).violation;
    plant(planted);
    without.is_none_or(|without| without.law != law).then_some(law)
}

/// Fallback without the `plant` feature. `netsim injected` fails before it reaches this.
#[cfg(not(feature = "inject-bugs"))]
fn violated_invariant(profile: Profile, seed: u64) -> Option<String> {
    run(&draw(seed, profile, SIZE), Tell::Nothing).violation.map(|violation| violation.law)
}

/// Formats the results like `L1 7, L3 2; in 0 of 20 calm, 3 of 20 one, ... seeds`.
impl fmt::Display for Rates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let laws: Vec<String> = self.laws.iter().map(|(law, count)| format!("{law} {count}")).collect();
        let caught: Vec<String> =
            self.caught.iter().map(|(profile, n)| format!("{n} of {} {}", self.of_each, profile.name())).collect();
        if let Some((profile, seed, law)) = &self.later {
            return write!(f, "{law}; first detected by seed {seed} of profile {}", profile.name());
        }
        let laws = if laws.is_empty() { "NOT DETECTED".to_owned() } else { laws.join(", ") };
        write!(f, "{laws}; in {} seeds", caught.join(", "))
    }
}
