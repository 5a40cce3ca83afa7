//! Model of the command log with the lease as its election, under arbitrary clocks.
//!
//! It runs the production `Lease`, `Log` and `peer_core::consensus`.
//!
//! - Clocks: a voter's grant expires at once, and a leader's lease lasts until an action ends it.
//!   Leases therefore overlap freely. Any timer may fire at any time.
//! - Network: any message may be lost or, in the scenarios with more terms, a node may be cut off
//!   at any point. A bounded number of messages is delayed or duplicated for any length of time.
//!   The others arrive in the order in which they were sent.
//! - Disks: a disk may stall, and the writes from then on are lost when the node restarts. In a
//!   search, only a leader's disk stalls, because a follower then acknowledges nothing.
//! - Clients: commands and barriers start on given nodes. A command is a compare-and-set that only
//!   the first one wins, so the leader refuses the others.
//!
//! In a search, timers, clients, faults and delayed messages act only while no other message is on
//! its way. Losses and resends produce most other orders. This keeps the network out of the state,
//! without which no search reaches a second term. Random walks do not have this restriction.
//!
//! A search does not distinguish states that differ only in how often the log has resent a message.
//!
//! `node` runs one node, `history` has the invariants, `transitions` the possible actions, and
//! `scenarios` the initial states and bounds.

mod history;
mod liveness;
mod node;
pub mod scenarios;
mod trace;
mod transitions;

use super::random_walk::{WalkReport, walk_model};
use super::{ProtocolModel, Report, SearchLimits, SearchTimer, search_model};
use crate::rng::Rng;
use std::ops::Range;
use std::time::Duration;
use transitions::{Action, State};

pub use history::Goal;

/// How often each kind of event may occur on one path, summed over all nodes. Losses, resends,
/// gossip and the expiry of leases are not limited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Budget {
    /// Campaigns, each with a new ballot.
    pub elections: u8,
    /// Renewals of a lease. They also revert an overdue change of the voter set.
    pub renewals: u8,
    /// Different commands.
    pub commands: u8,
    /// Submissions of the first command's id by a client that retries, possibly on another node.
    pub retries: u8,
    /// Read barriers.
    pub barriers: u8,
    /// Restarts, with or without a stalled disk before them.
    pub restarts: u8,
    /// Messages that are delayed or duplicated.
    pub delays: u8,
    /// Partitions, each of which cuts off one node and ends the previous partition.
    pub partitions: u8,
}

/// The state in which a scenario starts. Every node has applied the cluster's first entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// No election has happened.
    NoLeader,
    /// Node 0 is the leader, and every node has applied the first entry of its term.
    Leader,
    /// Node 0 and then node 1 have led. Each has an entry at the same index that no other node has.
    /// This is step (b) of figure 3.7 in Ongaro's dissertation.
    ConflictingEntries,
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
    /// The number of initial voters, which have the lowest indexes.
    pub voters: usize,
    /// The initial state.
    pub start: Start,
    /// The nodes that may campaign.
    pub candidates: &'static [usize],
    /// The nodes on which commands and barriers start.
    pub clients: &'static [usize],
    /// The nodes that a leader may retire.
    pub retiring: &'static [usize],
    /// The maximum number of changes of the voter set in one term.
    pub changes_per_term: u32,
    /// If true, nodes keep no applied entries, so a node that is behind needs a snapshot.
    pub forces_snapshots: bool,
    /// If true, any single message may be lost. Otherwise only partitions lose messages.
    pub loses_any_message: bool,
    /// If true, every action is possible while messages are on their way. Such a scenario is too
    /// large to search.
    pub is_asynchronous: bool,
    /// The limits of the state space.
    pub budget: Budget,
    /// What a search must reach, which shows that the bounds are not too narrow.
    pub goals: &'static [Goal],
}

/// The stateright model of one scenario.
struct LogModel {
    scenario: Scenario,
    timer: SearchTimer,
}

impl LogModel {
    fn new(scenario: Scenario, time_limit: Option<Duration>) -> Self {
        Self {
            scenario,
            timer: SearchTimer::new(time_limit),
        }
    }
}

impl ProtocolModel for LogModel {
    const WALK_LENGTH: usize = 1_000;

    fn name(&self) -> &'static str {
        self.scenario.name
    }

    fn timer(&self) -> &SearchTimer {
        &self.timer
    }

    fn format_trace(&self, path: Vec<(State, Option<Action>)>) -> Vec<String> {
        trace::format(&path)
    }

    fn pick_action(&self, actions: &[Action], rng: &mut Rng) -> Option<Action> {
        let total = actions.iter().map(|action| action.weight()).sum::<u64>();
        let mut choice = rng.below(total.max(1));

        for action in actions {
            if choice < action.weight() {
                return Some(*action);
            }
            choice -= action.weight();
        }
        None
    }

    fn has_new_leader(&self, before: &State, after: &State) -> bool {
        before.history.terms() != after.history.terms()
    }

    fn is_live(&self, state: &State) -> bool {
        liveness::commits_entry(&self.scenario, state)
    }
}

/// Searches the scenario breadth first, so that the trace of a violation is as short as possible.
pub fn search(scenario: Scenario, limits: SearchLimits) -> Report {
    search_model(LogModel::new(scenario, limits.time_limit), limits)
}

/// Runs one walk per seed, until a walk violates an invariant or the time limit is reached.
pub fn run_walks(
    scenario: Scenario,
    seeds: Range<u64>,
    time_limit: Option<Duration>,
) -> WalkReport {
    let scenario = Scenario {
        is_asynchronous: true,
        ..scenario
    };
    walk_model(&LogModel::new(scenario, None), seeds, time_limit)
}
