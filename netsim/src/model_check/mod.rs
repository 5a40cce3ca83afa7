//! Model checker for the lease protocol. It explores every order of events within given bounds.
//!
//! It runs the production `Lease` state machine without jitter. The environment guarantees only
//! that a send happens after all earlier writes are durable:
//!
//! - A sent message may arrive at any time, in any order, any number of times, or never.
//! - A node may restart at any moment, including before a write becomes durable. A node that stays
//!   down is equivalent to one that restarts and is never scheduled again.
//! - Each node has its own clock. A tick advances each clock by one or two steps, and all
//!   combinations are explored.
//! - A node may handle a deadline arbitrarily late. This covers jitter, stalls and slow disks.
//!
//! `state` defines the global state, `transitions` the possible actions, `properties` the
//! invariants, and `scenarios` the initial states and bounds. `liveness` checks that a leader is
//! elected once faults stop. `random_walk` samples state spaces that are too large to search.
// The duration of a search is measured and limited with the real clock.
#![allow(clippy::disallowed_methods)]

mod liveness;
pub mod cli;
pub mod injected_bugs;
mod properties;
pub mod scenarios;
mod state;
mod transitions;
pub mod random_walk;

use peer_lease::{Timing, Upkeep};
use peer_model::voter_set::Electorate;
use peer_model::node::Liveness;
use peer_model::time::Mono;
use stateright::{Checker, HasDiscoveries, Model};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

pub use state::State;
pub use transitions::Action;

/// The resolution of every clock in the model. Only the ratios of the lease's durations to it
/// matter.
pub const STEP: Duration = Duration::from_secs(1);
/// The initial time of all clocks. It is far from zero so that no subtraction saturates.
const DAWN: Mono = Mono(1_000_000_000_000);

/// Limits that keep the state space finite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// If true, any subset of the clocks may advance by two steps in a tick instead of one.
    pub fast: bool,
    /// The maximum number of campaigns, summed over all nodes.
    pub elections: u8,
    /// Only nodes with an index below this value may campaign.
    pub candidates: usize,
    /// The maximum number of proposals per ballot, including renewals and changes of the voter set.
    pub proposals: u64,
    /// The maximum number of restarts, summed over all nodes.
    pub restarts: u8,
}

/// The initial state and the allowed events of one model check.
#[derive(Debug, Clone)]
pub struct Scenario {
    /// The name that selects the scenario on the command line.
    pub name: &'static str,
    /// A one-line description for the report.
    pub about: &'static str,
    /// The number of nodes, including non-voters.
    pub nodes: usize,
    /// The voter set that all nodes start with.
    pub first: Electorate,
    /// The lease durations.
    pub timing: Timing,
    /// The timeouts for changing the voter set.
    pub upkeep: Upkeep,
    /// If true, the leader may change the voter set.
    pub changes: bool,
    /// `views[a][b]` is the liveness of node `b` as seen by node `a`. It is constant and may be
    /// wrong.
    pub views: Vec<Vec<Liveness>>,
    /// If true, refusal messages may be delivered. Otherwise they are all lost.
    pub refusals: bool,
    /// The limits of the state space.
    pub bounds: Bounds,
}

/// The stateright model of one scenario.
pub struct World {
    /// The scenario that is being explored.
    pub scenario: Scenario,
    until: Option<Instant>,
    /// True if the time limit ended the search early.
    cut: AtomicBool,
    /// True once the search has ended. Disables the time limit so that traces can be reconstructed.
    found: AtomicBool,
}

impl World {
    /// Creates the model. Exploration stops after `time_limit`, if given.
    pub fn new(scenario: Scenario, time: Option<Duration>) -> Self {
        Self {
            scenario,
            until: time.map(|time| Instant::now() + time),
            cut: AtomicBool::new(false),
            found: AtomicBool::new(false),
        }
    }

    fn is_over(&self) -> bool {
        let over = !self.found.load(Ordering::Relaxed) && self.until.is_some_and(|until| Instant::now() >= until);
        if over {
            self.cut.store(true, Ordering::Relaxed);
        }
        over
    }
}

/// The resource limits of a search.
#[derive(Debug, Clone, Copy, Default)]
pub struct Reach {
    /// The maximum number of transitions from the initial state.
    pub depth: Option<usize>,
    /// The maximum real time.
    pub time: Option<Duration>,
    /// The number of worker threads. Zero means one.
    pub threads: usize,
}

/// The result of a search.
#[derive(Debug, Clone)]
pub struct Report {
    /// The name of the scenario.
    pub scenario: &'static str,
    /// The number of distinct states visited.
    pub states: usize,
    /// The number of states generated, including duplicates.
    pub steps: usize,
    /// The greatest depth reached.
    pub depth: usize,
    /// The real time that the search took.
    pub took: Duration,
    /// True if every state within the bounds was visited.
    pub exhaustive: bool,
    /// The violated invariant and the shortest trace that leads to the violation.
    pub violation: Option<(&'static str, Vec<String>)>,
    /// The reachability properties that no visited state satisfied.
    pub never: Vec<&'static str>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scenario, states, steps, depth, took, exhaustive, .. } = self;
        let how = if *exhaustive { "exhaustive" } else { "not exhaustive" };
        let secs = took.as_secs_f64();
        write!(f, "{scenario}: {states} states, {steps} steps, depth {depth}, {secs:.1} s, {how}")?;
        for name in &self.never {
            write!(f, "\n  NEVER {name}")?;
        }
        if let Some((law, story)) = &self.violation {
            write!(f, "\n  VIOLATION of {law:?}, {} steps:", story.len())?;
            for line in story {
                write!(f, "\n    {line}")?;
            }
        }
        Ok(())
    }
}

/// Searches the scenario breadth first, so that the trace of a violation is as short as possible.
pub fn search(scenario: Scenario, reach: Reach) -> Report {
    let name = scenario.name;
    let began = Instant::now();
    let world = World::new(scenario, reach.time);
    let mut builder = world.checker().threads(reach.threads.max(1)).finish_when(HasDiscoveries::AnyFailures);
    if let Some(depth) = reach.depth {
        builder = builder.target_max_depth(depth);
    }
    let checker = builder.spawn_bfs().join();
    checker.model().found.store(true, Ordering::Relaxed);
    let cut = checker.model().cut.load(Ordering::Relaxed);
    let mut discoveries = checker.discoveries();
    let mut never = Vec::new();
    let mut violation = None;
    for property in checker.model().properties() {
        let found = discoveries.remove(property.name);
        if !property.expectation.discovery_is_failure() {
            never.extend(found.is_none().then_some(property.name));
        } else if let Some(path) = found {
            violation.get_or_insert((property.name, transitions::story(path.into_vec())));
        }
    }
    let depth = checker.max_depth();
    Report {
        scenario: name,
        states: checker.unique_state_count(),
        steps: checker.state_count(),
        depth,
        took: began.elapsed(),
        exhaustive: !cut && violation.is_none() && reach.depth.is_none_or(|limit| depth < limit),
        violation,
        never,
    }
}
