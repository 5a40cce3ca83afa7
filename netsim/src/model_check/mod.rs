//! Model checker for the lease protocol and the command log.
//!
//! There are two models. The one in [`log`] checks the command log together with the lease, with
//! arbitrary clocks. The one in this module checks the lease alone, with bounded clock drift.
//!
//! The lease's model explores every order of events within given bounds. It runs the production
//! `Lease` state machine without jitter. The environment guarantees only that a send happens after
//! all earlier writes are durable:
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
#![allow(
    clippy::disallowed_methods,
    reason = "the duration of a search is limited with the real clock"
)]

pub mod cli;
pub mod injected_bugs;
mod liveness;
pub mod log;
mod properties;
pub mod random_walk;
pub mod scenarios;
mod state;
mod transitions;

use crate::rng::Rng;
use peer_lease::{ReconfigTimeouts, Timing};
use peer_model::nodes::Liveness;
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use stateright::{Checker, HasDiscoveries, Model};
use std::fmt;
use std::hash::Hash;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

pub use state::State;
pub use transitions::Action;

/// The resolution of every clock in the model. Only the ratios of the lease's durations to this
/// step matter.
pub const STEP: Duration = Duration::from_secs(1);
/// The initial time of all clocks. It is far from zero so that no subtraction saturates.
const START_TIME: MonoTime = MonoTime(1_000_000_000_000);

/// Limits that keep the state space finite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// If true, any subset of the clocks may advance by two steps in a tick instead of one.
    pub clock_drift: bool,
    /// The maximum number of elections, summed over all nodes.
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
    pub description: &'static str,
    /// The number of nodes, including non-voters.
    pub nodes: usize,
    /// The voter set that all nodes start with.
    pub initial_voters: VoterSet,
    /// The lease durations.
    pub timing: Timing,
    /// The timeouts for changing the voter set.
    pub reconfig_timeouts: ReconfigTimeouts,
    /// If true, the leader may change the voter set.
    pub allow_reconfig: bool,
    /// `views[a][b]` is the liveness of node `b` as seen by node `a`. It is constant and may be
    /// wrong.
    pub views: Vec<Vec<Liveness>>,
    /// If true, each node treats the nodes that it sees as down as removed by an operator.
    pub down_nodes_are_removed: bool,
    /// If true, rejection messages may be delivered. Otherwise they are all lost.
    pub deliver_rejections: bool,
    /// The limits of the state space.
    pub bounds: Bounds,
}

/// The stateright model of one scenario.
pub struct LeaseModel {
    /// The scenario that is being explored.
    pub scenario: Scenario,
    timer: SearchTimer,
}

impl LeaseModel {
    /// Creates the model. Exploration stops after `time_limit`, if given.
    pub fn new(scenario: Scenario, time_limit: Option<Duration>) -> Self {
        Self {
            scenario,
            timer: SearchTimer::new(time_limit),
        }
    }
}

impl ProtocolModel for LeaseModel {
    fn name(&self) -> &'static str {
        self.scenario.name
    }

    fn timer(&self) -> &SearchTimer {
        &self.timer
    }

    fn format_trace(&self, path: Vec<(State, Option<Action>)>) -> Vec<String> {
        transitions::format_trace(path)
    }

    fn pick_action(&self, actions: &[Action], rng: &mut Rng) -> Option<Action> {
        random_walk::pick_lease_action(actions, rng)
    }

    fn has_new_leader(&self, before: &State, after: &State) -> bool {
        before.leaders != after.leaders
    }

    fn is_live(&self, state: &State) -> bool {
        liveness::elects_leader(self, state)
    }
}

/// What searches and random walks need from a model, in addition to its transitions.
trait ProtocolModel: Model<Action: Copy> {
    /// The maximum number of transitions in a random walk.
    const WALK_LENGTH: usize = 200;

    /// Returns the name of the scenario.
    fn name(&self) -> &'static str;

    fn timer(&self) -> &SearchTimer;

    /// Formats a path with one line per transition. Each state comes with the action that leads to
    /// the next state.
    fn format_trace(&self, path: Vec<(Self::State, Option<Self::Action>)>) -> Vec<String>;

    /// Picks the next action of a random walk. `None` means that the walk should try again.
    fn pick_action(&self, actions: &[Self::Action], rng: &mut Rng) -> Option<Self::Action>;

    fn has_new_leader(&self, before: &Self::State, after: &Self::State) -> bool;

    /// Returns true if a run without faults from `state` elects a leader.
    fn is_live(&self, state: &Self::State) -> bool;
}

/// The time limit of one search.
struct SearchTimer {
    deadline: Option<Instant>,
    /// True if the time limit ended the search early.
    timed_out: AtomicBool,
    /// True once the search has ended. Disables the time limit so that traces can be reconstructed.
    finished: AtomicBool,
}

impl SearchTimer {
    fn new(time_limit: Option<Duration>) -> Self {
        Self {
            deadline: time_limit.map(|time_limit| Instant::now() + time_limit),
            timed_out: AtomicBool::new(false),
            finished: AtomicBool::new(false),
        }
    }

    /// Returns true, and records it, if the time limit ends the search.
    fn is_timed_out(&self) -> bool {
        if self.finished.load(Ordering::Relaxed) {
            return false;
        }

        let expired = self
            .deadline
            .is_some_and(|deadline| Instant::now() >= deadline);
        if expired {
            self.timed_out.store(true, Ordering::Relaxed);
        }
        expired
    }
}

/// The resource limits of a search.
#[derive(Debug, Clone, Copy, Default)]
pub struct SearchLimits {
    /// The maximum number of transitions from the initial state.
    pub depth: Option<usize>,
    /// The maximum real time.
    pub time_limit: Option<Duration>,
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
    pub elapsed: Duration,
    /// True if every state within the bounds was visited.
    pub exhaustive: bool,
    /// The violated invariant and the shortest trace that leads to the violation.
    pub violation: Option<(&'static str, Vec<String>)>,
    /// The reachability properties that no visited state satisfied.
    pub unreached: Vec<&'static str>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            scenario,
            states,
            steps,
            depth,
            elapsed,
            exhaustive,
            ..
        } = self;

        let coverage = if *exhaustive {
            "exhaustive within the bounds"
        } else {
            "not exhaustive"
        };
        let secs = elapsed.as_secs_f64();
        write!(
            f,
            "{scenario}: {states} states, {steps} steps, depth {depth}, {secs:.1} s, {coverage}"
        )?;

        for name in &self.unreached {
            write!(f, "\n  NEVER {name}")?;
        }

        if let Some((invariant, trace)) = &self.violation {
            write!(f, "\n  VIOLATION of {invariant:?}, {} steps:", trace.len())?;
            for line in trace {
                write!(f, "\n    {line}")?;
            }
        }

        Ok(())
    }
}

/// Searches the scenario breadth first, so that the trace of a violation is as short as possible.
pub fn search(scenario: Scenario, limits: SearchLimits) -> Report {
    search_model(LeaseModel::new(scenario, limits.time_limit), limits)
}

fn search_model<M>(model: M, limits: SearchLimits) -> Report
where
    M: ProtocolModel + Send + Sync + 'static,
    M::State: Clone + Hash + PartialEq + Send + Sync,
    M::Action: PartialEq + Send + Sync,
{
    let name = model.name();
    let started_at = Instant::now();

    let mut builder = model
        .checker()
        .threads(limits.threads.max(1))
        .finish_when(HasDiscoveries::AnyFailures);
    if let Some(depth) = limits.depth {
        builder = builder.target_max_depth(depth);
    }
    let checker = builder.spawn_bfs().join();

    let model = checker.model();
    model.timer().finished.store(true, Ordering::Relaxed);
    let timed_out = model.timer().timed_out.load(Ordering::Relaxed);

    let mut discoveries = checker.discoveries();
    let mut unreached = Vec::new();
    let mut violation = None;
    for property in model.properties() {
        let is_invariant = property.expectation.discovery_is_failure();
        match discoveries.remove(property.name) {
            Some(path) if is_invariant && violation.is_none() => {
                violation = Some((property.name, model.format_trace(path.into_vec())));
            }
            None if !is_invariant => unreached.push(property.name),
            _ => {}
        }
    }

    let depth = checker.max_depth();
    let reached_depth_limit = limits.depth.is_some_and(|limit| depth >= limit);
    let ended_early = timed_out || reached_depth_limit || violation.is_some();

    Report {
        scenario: name,
        states: checker.unique_state_count(),
        steps: checker.state_count(),
        depth,
        elapsed: started_at.elapsed(),
        exhaustive: !ended_early,
        violation,
        unreached,
    }
}
