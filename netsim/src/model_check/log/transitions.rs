//! The global state of the log's model, its actions and its properties.

use super::history::{self, Goal, History, command_id};
use super::node::{Envelope, Environment, Node, Payload};
use super::{Budget, LogModel, Scenario, Start, liveness};
use crate::hash::Hash as Digest;
use crate::model_check::properties::LIVENESS;
use crate::model_check::state::node_id;
use peer_model::command_log::LogMessage;
use stateright::{Model, Property};
use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// Liveness is checked for one in this many states, because a check costs hundreds of transitions.
const LIVENESS_SAMPLE_INTERVAL: u64 = 2_048;

/// One transition of the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Delivers the oldest message on its way.
    Deliver,
    /// Loses that message.
    Lose,
    /// Holds that message back.
    Delay,
    /// Delivers that message, and holds a copy back.
    Duplicate,
    /// Delivers the message at this position in `State::delayed`.
    DeliverDelayed(usize),
    /// Cuts the node off. The messages to and from it are lost, including those on their way.
    Isolate(usize),
    /// Ends the partition.
    Heal,
    /// The node starts a campaign.
    Campaign(usize),
    /// The node resends its `Prepare` or its recovery queries.
    Resend(usize),
    /// The node renews its lease.
    Renew(usize),
    /// The node renews its lease so late that it reverts its change of the voter set.
    Revert(usize),
    /// The node's lease expires.
    Expire(usize),
    /// All timers of the node's log fire.
    LogTimers(usize),
    /// A node passes its latest committed entries to a node that is behind.
    Gossip { from: usize, to: usize },
    /// A client submits the next command on the node.
    Submit(usize),
    /// A client submits the first command again on the node.
    Retry(usize),
    /// A barrier starts on the node.
    Barrier(usize),
    /// The leader starts to retire a node.
    Retire { leader: usize, node: usize },
    /// The node's disk stops completing writes.
    Stall(usize),
    /// The node crashes and starts again from its disk.
    Restart(usize),
}

impl Action {
    /// Returns the relative probability in a random walk. Most messages must arrive for a walk to
    /// commit anything.
    pub fn weight(self) -> u64 {
        match self {
            Self::Deliver => 400,
            Self::Lose => 60,
            Self::Delay => 30,
            Self::Duplicate | Self::Renew(_) | Self::LogTimers(_) | Self::Resend(_) => 8,
            Self::Heal | Self::Submit(_) | Self::Revert(_) | Self::Retire { .. } => 3,
            Self::DeliverDelayed(_) | Self::Campaign(_) | Self::Barrier(_) => 2,
            _ => 1,
        }
    }
}

/// The state of all nodes, the network and the history.
#[derive(Clone)]
pub struct State {
    pub nodes: Vec<Arc<Node>>,
    /// The messages on their way, oldest first.
    pub network: VecDeque<Arc<Envelope>>,
    /// The messages that are held back.
    pub delayed: Vec<Arc<Envelope>>,
    /// The node that is cut off.
    isolated: Option<usize>,
    /// What is left of the scenario's budget.
    pub budget: Budget,
    pub history: History,
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.digest().hash(hasher);
    }
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        self.digest() == other.digest()
    }
}

impl State {
    fn initial(scenario: &Scenario) -> Self {
        let mut history = History::default();
        let mut network = VecDeque::new();
        let mut env = Environment {
            scenario,
            history: &mut history,
            network: &mut network,
        };
        let nodes = (0..scenario.nodes)
            .map(|node| Arc::new(Node::create(node, &mut env)))
            .collect();

        let mut state = Self {
            nodes,
            network,
            delayed: Vec::new(),
            isolated: None,
            budget: scenario.budget,
            history,
        };
        if scenario.start != Start::NoLeader {
            state.elect_first_leader(scenario);
        }
        if scenario.start == Start::ConflictingEntries {
            state.create_conflicting_entries(scenario);
        }
        state
    }

    fn elect_first_leader(&mut self, scenario: &Scenario) {
        self.run(scenario, 0, Node::fire_lease_timer);
        self.deliver_all(scenario, None);

        for to in 1..scenario.nodes {
            self.gossip(scenario, 0, to);
            self.deliver_all(scenario, None);
        }
    }

    /// Lets node 0 append an entry, and elects node 1, while all messages of the log are lost.
    fn create_conflicting_entries(&mut self, scenario: &Scenario) {
        self.run(scenario, 0, |node| node.log.append(Vec::new(), node.now));
        self.run(scenario, 0, Node::expire_lease);

        self.run(scenario, 1, Node::fire_lease_timer);
        while let Some(envelope) = self.network.pop_front() {
            if matches!(envelope.payload, Payload::Lease(_)) {
                self.deliver(scenario, &envelope);
            }
        }
        self.run(scenario, 1, Node::expire_lease);
    }

    fn digest(&self) -> u64 {
        let mut hasher = Digest::default();
        for node in &self.nodes {
            node.hash.hash(&mut hasher);
        }
        for envelope in self.network.iter().chain(&self.delayed) {
            envelope.hash.hash(&mut hasher);
        }

        (
            self.network.len(),
            self.isolated,
            self.budget,
            &self.history,
        )
            .hash(&mut hasher);
        hasher.finish()
    }

    /// Runs one event on `node`.
    pub fn run(&mut self, scenario: &Scenario, node: usize, event: impl FnOnce(&mut Node)) {
        let mut env = Environment {
            scenario,
            history: &mut self.history,
            network: &mut self.network,
        };
        Arc::make_mut(&mut self.nodes[node]).run(&mut env, event);
    }

    fn deliver(&mut self, scenario: &Scenario, envelope: &Envelope) {
        self.run(scenario, envelope.to, |node| {
            node.receive(envelope.from, envelope.payload.clone());
        });
    }

    /// Delivers messages until none is on its way. Those to the node `down` are lost.
    pub fn deliver_all(&mut self, scenario: &Scenario, down: Option<usize>) {
        while let Some(envelope) = self.network.pop_front() {
            if Some(envelope.to) != down {
                self.deliver(scenario, &envelope);
            }
        }
    }

    /// Pushes the last applied entry of `from`. Without one in memory, it starts anti-entropy.
    pub fn gossip(&mut self, scenario: &Scenario, from: usize, to: usize) {
        let log = &self.nodes[from].log;
        let mut pushes = log.push_messages(log.applied().index - 1);

        match pushes.pop() {
            Some(push) => self
                .network
                .push_back(Envelope::new(from, to, Payload::Log(push))),
            None => self.run(scenario, from, |node| {
                node.log.synchronize_with(node_id(to), node.now);
            }),
        }
    }

    pub fn restart(&mut self, scenario: &Scenario, node: usize) {
        self.run(scenario, node, |node| *node = node.restarted(scenario));
    }

    fn submit(&mut self, scenario: &Scenario, node: usize, number: u8) {
        let token = u64::from(number);
        self.run(scenario, node, |node| {
            node.log
                .submit(token, command_id(token), 0, Vec::new(), node.now);
        });
    }

    /// Applies `action`. Returns `None` if that would exceed the budget.
    fn apply(&mut self, scenario: &Scenario, action: Action) -> Option<()> {
        match action {
            Action::Deliver => {
                let envelope = self.network.pop_front()?;
                self.deliver(scenario, &envelope);
            }
            Action::Lose => {
                self.network.pop_front();
            }
            Action::Delay => {
                spend(&mut self.budget.delays)?;
                self.delayed.extend(self.network.pop_front());
            }
            Action::Duplicate => {
                spend(&mut self.budget.delays)?;
                let envelope = self.network.pop_front()?;
                self.deliver(scenario, &envelope);
                self.delayed.push(envelope);
            }
            Action::DeliverDelayed(position) => {
                let envelope = self.delayed.remove(position);
                self.deliver(scenario, &envelope);
            }
            Action::Isolate(node) => {
                spend(&mut self.budget.partitions)?;
                self.isolated = Some(node);
            }
            Action::Heal => self.isolated = None,
            Action::Campaign(node) | Action::Resend(node) => {
                self.run_lease_timer(scenario, node, Node::fire_lease_timer)?;
            }
            Action::Renew(node) => {
                spend(&mut self.budget.renewals)?;
                self.run_lease_timer(scenario, node, Node::fire_lease_timer)?;
            }
            Action::Revert(node) => {
                spend(&mut self.budget.renewals)?;
                self.run_lease_timer(scenario, node, Node::miss_commit_timeout)?;
            }
            Action::Expire(node) => self.run(scenario, node, Node::expire_lease),
            Action::LogTimers(node) => self.run(scenario, node, Node::fire_log_timers),
            Action::Gossip { from, to } => self.gossip(scenario, from, to),
            Action::Submit(node) => {
                let number = scenario.budget.commands - self.budget.commands;
                spend(&mut self.budget.commands)?;
                self.submit(scenario, node, number);
            }
            Action::Retry(node) => {
                spend(&mut self.budget.retries)?;
                self.submit(scenario, node, 0);
            }
            Action::Barrier(node) => {
                spend(&mut self.budget.barriers)?;
                let token = self.history.start_barrier(self.budget.barriers);
                self.run(scenario, node, |node| node.log.barrier(token, node.now));
            }
            Action::Retire { leader, node } => self.run(scenario, leader, |leader| {
                leader.lease.retire(Some(node_id(node)), leader.now);
            }),
            Action::Stall(node) => {
                spend(&mut self.budget.restarts)?;
                self.run(scenario, node, Node::stall_disk);
            }
            Action::Restart(node) => {
                // The stall has already paid for this restart.
                if !self.nodes[node].is_stalled() {
                    spend(&mut self.budget.restarts)?;
                }
                self.restart(scenario, node);
            }
        }

        if let Some(node) = self.isolated {
            self.network
                .retain(|envelope| envelope.from != node && envelope.to != node);
        }
        Some(())
    }

    /// Runs a timer of the lease, and pays for the campaign that it may start.
    fn run_lease_timer(
        &mut self,
        scenario: &Scenario,
        node: usize,
        timer: fn(&mut Node),
    ) -> Option<()> {
        let ballot = self.nodes[node].lease.ballot();
        self.run(scenario, node, timer);

        if self.nodes[node].lease.ballot() > ballot {
            spend(&mut self.budget.elections)?;
        }
        Some(())
    }

    /// Returns true if a leader has started more rounds than there are barriers. Every resent
    /// request can start a round, so a search needs this limit.
    fn has_too_many_rounds(&self, scenario: &Scenario) -> bool {
        self.network.iter().any(|envelope| match envelope.payload {
            Payload::Log(LogMessage::Confirm { round, .. }) => {
                round > u64::from(scenario.budget.barriers)
            }
            _ => false,
        })
    }

    fn record_goals(&mut self) {
        let mut leaders = 0;
        for node in &self.nodes {
            if node.lease.elected_term().is_some() {
                leaders += 1;
            }
            if node.has_restarted() && node.log.is_leading() {
                self.history.reach(Goal::RestartedNodeLeads);
            }
        }

        if leaders > 1 {
            self.history.reach(Goal::LeasesOverlap);
        }
    }
}

/// Takes one from `budget`. Returns `None` if nothing is left.
fn spend(budget: &mut u8) -> Option<()> {
    *budget = budget.checked_sub(1)?;
    Some(())
}

impl LogModel {
    /// Adds the actions of the lease on the node at `index`.
    fn lease_actions(&self, index: usize, node: &Node, budget: Budget, actions: &mut Vec<Action>) {
        if node.is_proposing() {
            actions.push(Action::Expire(index));
            if budget.renewals > 0 {
                actions.push(Action::Renew(index));
            }
            if budget.renewals > 0 && node.is_changing_voters() {
                actions.push(Action::Revert(index));
            }
        } else if node.lease.ballot().is_some() || node.lease.is_recovering() {
            actions.push(Action::Resend(index));
        } else if budget.elections > 0 && self.scenario.candidates.contains(&index) {
            actions.push(Action::Campaign(index));
        }

        if node.log.is_leading() {
            for &node in self.scenario.retiring {
                actions.push(Action::Retire {
                    leader: index,
                    node,
                });
            }
        }
    }

    fn client_actions(&self, budget: Budget, actions: &mut Vec<Action>) {
        let has_submitted = budget.commands < self.scenario.budget.commands;

        for &client in self.scenario.clients {
            if budget.commands > 0 {
                actions.push(Action::Submit(client));
            }
            if budget.retries > 0 && has_submitted {
                actions.push(Action::Retry(client));
            }
            if budget.barriers > 0 {
                actions.push(Action::Barrier(client));
            }
        }
    }
}

/// Adds the log's timers, the gossip and the faults of the node at `index`.
fn other_node_actions(scenario: &Scenario, state: &State, index: usize, actions: &mut Vec<Action>) {
    let node = &state.nodes[index];
    if node.log.deadline().is_some() {
        actions.push(Action::LogTimers(index));
    }

    for (to, other) in state.nodes.iter().enumerate() {
        if other.log.applied() < node.log.applied() {
            actions.push(Action::Gossip { from: index, to });
        }
    }

    if node.is_stalled() {
        actions.push(Action::Restart(index));
    } else if state.budget.restarts > 0 {
        actions.push(Action::Restart(index));
        if node.is_proposing() || scenario.is_asynchronous {
            actions.push(Action::Stall(index));
        }
    }
}

impl Model for LogModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::initial(&self.scenario)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        // States after a violation are not worth exploring.
        if state.history.violation.is_some() || self.timer.is_timed_out() {
            return;
        }

        if state.budget.partitions > 0 {
            let connected = (0..state.nodes.len()).filter(|node| Some(*node) != state.isolated);
            actions.extend(connected.map(Action::Isolate));
        }

        if !state.network.is_empty() {
            actions.push(Action::Deliver);
            if self.scenario.loses_any_message {
                actions.push(Action::Lose);
            }
            if state.budget.delays > 0 {
                actions.extend([Action::Delay, Action::Duplicate]);
            }
            if !self.scenario.is_asynchronous {
                return;
            }
        }

        if state.isolated.is_some() {
            actions.push(Action::Heal);
        }
        actions.extend((0..state.delayed.len()).map(Action::DeliverDelayed));
        for (index, node) in state.nodes.iter().enumerate() {
            self.lease_actions(index, node, state.budget, actions);
            other_node_actions(&self.scenario, state, index, actions);
        }
        self.client_actions(state.budget, actions);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut next = last.clone();
        next.apply(&self.scenario, action)?;
        if !self.scenario.is_asynchronous && next.has_too_many_rounds(&self.scenario) {
            return None;
        }

        next.record_goals();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        // A property is a function pointer, so it cannot capture its name.
        macro_rules! invariant {
            ($name:ident) => {
                Property::always(history::$name, |_, state: &State| {
                    state.history.satisfies(history::$name)
                })
            };
        }
        macro_rules! goals {
            ($($goal:ident),*) => {
                [$((Goal::$goal, Property::sometimes(stringify!($goal), |_, state: &State| {
                    state.history.has_reached(Goal::$goal)
                }))),*]
            };
        }

        let mut properties = vec![
            invariant!(ONE_LEADER_PER_TERM),
            invariant!(SAME_ENTRIES),
            invariant!(LEADER_HAS_ENTRIES),
            invariant!(AT_MOST_ONCE),
            invariant!(DECIDED_ON_PREDECESSOR),
            invariant!(OUTCOME_IS_TRUE),
            invariant!(BARRIER_COVERS_COMMITS),
            invariant!(VOTER_SETS_INTERSECT),
            Property::always(LIVENESS, |model: &Self, state: &State| {
                let is_sampled = state.digest().is_multiple_of(LIVENESS_SAMPLE_INTERVAL);
                !is_sampled || liveness::commits_entry(&model.scenario, state)
            }),
        ];

        let goals = goals![
            LeasesOverlap,
            InheritedEntryCommitted,
            CommandRefused,
            ReplyAcrossTerms,
            BarrierPassed,
            SnapshotInstalled,
            RevertCommitted,
            ShrunkToOneVoter,
            FirstLeaderRetired,
            RestartedNodeLeads
        ];
        for (goal, property) in goals {
            if self.scenario.goals.contains(&goal) {
                properties.push(property);
            }
        }
        properties
    }
}
