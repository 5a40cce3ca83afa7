//! A cluster of logs with disks, a network and a minimal election.
//!
//! The state of a node is the list of the changes that it has applied. A command's changes are its
//! own bytes. An election does not notify the previous leader, so leaders overlap.

use crate::{Election, Leadership, Log, Outcome, Output, Writes};
use peer_model::command_log::{LeaderTerm, LogMessage};
use peer_model::ids::{CommandId, NodeId};
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::record::Term;
use peer_model::time::MonoTime;
use peer_model::voter_set::{Epoch, VoterSet, VoterSetId};
use peer_model::wire::codec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

pub type Disk = BTreeMap<Vec<u8>, Vec<u8>>;

const STATE_KEY: &[u8] = b"state";

pub fn id(node: usize) -> NodeId {
    NodeId::from_u128(node as u128 + 1)
}

pub fn term(round: u64, leader: usize) -> LeaderTerm {
    LeaderTerm {
        epoch: Epoch::FIRST,
        ballot: Term {
            round,
            node: id(leader),
        },
    }
}

pub fn command_id(token: u64) -> CommandId {
    CommandId::from_u128(token.into())
}

/// A broken invariant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Violation {
    DifferentEntries,
    DecidedTwice,
    StaleBarrier,
    WrongOutcome,
}

#[derive(Debug, Clone)]
pub struct Packet {
    pub from: usize,
    pub to: usize,
    pub message: LogMessage,
}

/// A write that is not durable yet, or a message that waits for one.
enum Pending {
    Write(Writes),
    Send(Packet),
}

pub struct Node {
    pub log: Log,
    pub election: Election,
    pub disk: Disk,
    pending: VecDeque<Pending>,
    pub state: Vec<Vec<u8>>,
    pub installs: usize,
    pub is_worker: bool,
    /// Messages from and to this node are lost.
    pub is_isolated: bool,
    /// [`Cluster::settle`] does not complete this node's writes.
    pub is_disk_stalled: bool,
}

pub struct Cluster {
    pub nodes: Vec<Node>,
    pub network: VecDeque<Packet>,
    pub now: MonoTime,
    pub voter_set: VoterSet,
    pub outcomes: BTreeMap<u64, Outcome>,
    pub passed: BTreeSet<u64>,
    pub violation: Option<Violation>,
    /// If true, leaders decide their commands at once.
    pub decides: bool,
    /// The changes that any node has applied. A test that loses entries on purpose truncates it.
    pub history: Vec<Vec<u8>>,
    /// The length of the history at the start of each barrier.
    barriers: BTreeMap<u64, usize>,
    tail_limit: usize,
    /// The source of rounds, tokens and seeds.
    counter: u64,
}

impl Cluster {
    /// Returns `size` nodes that have the founder's entry. The first `voters` of them vote.
    pub fn new(size: usize, voters: usize, tail_limit: usize) -> Self {
        let mut cluster = Self {
            nodes: (0..size).map(|node| new_node(node, tail_limit)).collect(),
            network: VecDeque::new(),
            now: MonoTime(0),
            voter_set: VoterSet::initial(id(0)),
            outcomes: BTreeMap::new(),
            passed: BTreeSet::new(),
            violation: None,
            decides: true,
            history: Vec::new(),
            barriers: BTreeMap::new(),
            tail_limit,
            counter: 0,
        };
        cluster.voter_set.voters = (0..voters).map(id).collect();

        cluster.input(0, |log, _| log.found(1, b"founded".to_vec()));
        for node in 0..size {
            cluster.update_election(node);
            cluster.synchronize(node, 0);
        }
        cluster.settle();
        cluster
    }

    /// Returns a cluster that node 0 leads, and in which all nodes have applied two entries.
    pub fn led(size: usize, voters: usize, tail_limit: usize) -> Self {
        let mut cluster = Self::new(size, voters, tail_limit);
        let all: Vec<_> = (0..size).collect();
        assert!(cluster.elect(0, &all));
        cluster.start_term(0);
        cluster.settle();
        cluster.converge();
        cluster
    }

    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    pub fn log(&self, node: usize) -> &Log {
        &self.nodes[node].log
    }

    /// Elects `candidate` if a majority of the voters is among `reached` and accepts its log.
    pub fn elect(&mut self, candidate: usize, reached: &[usize]) -> bool {
        let term = LeaderTerm {
            epoch: self.voter_set.id.epoch,
            ..term(self.next_number(), candidate)
        };

        let mut promises = BTreeSet::new();
        for &node in reached.iter().chain([&candidate]) {
            if self.log(node).last() <= self.log(candidate).last() {
                promises.insert(id(node));
                self.flush(node);
                self.nodes[node].election.fence = term;
                self.nodes[node].election.leadership = None;
                self.nodes[node].election.leader = Some(id(candidate));
                self.update_election(node);
            }
        }
        if !self.voter_set.is_majority(&promises) {
            return false;
        }

        let voter_set = self.voter_set.clone();
        self.nodes[candidate].election.leadership = Some(Leadership { term, voter_set });
        self.update_election(candidate);
        true
    }

    /// Makes `node` the sole voter and the leader of a new epoch.
    pub fn force_recover(&mut self, node: usize) {
        let epoch = Epoch {
            number: self.voter_set.id.epoch.number + 1,
            node: id(node),
        };
        self.voter_set = VoterSet {
            id: VoterSetId {
                epoch,
                ..self.voter_set.id
            },
            voters: [id(node)].into(),
        };

        assert!(self.elect(node, &[]));
        self.start_term(node);
    }

    /// Appends an entry without a command, if `leader` may append.
    pub fn start_term(&mut self, leader: usize) {
        let changes = format!("own {}", self.next_number()).into_bytes();
        self.input(leader, |log, now| log.append(changes, now));
    }

    pub fn update_election(&mut self, node: usize) {
        let election = self.nodes[node].election.clone();
        self.input(node, |log, now| log.set_election(election, now));
    }

    pub fn synchronize(&mut self, node: usize, other: usize) {
        self.input(node, |log, now| log.synchronize_with(id(other), now));
    }

    /// Submits a new command, and returns its token.
    pub fn submit(&mut self, node: usize) -> u64 {
        self.submit_padded(node, 0)
    }

    /// Submits a new command of at least `size` bytes.
    pub fn submit_padded(&mut self, node: usize, size: usize) -> u64 {
        let token = self.next_number();
        let since = self.log(node).applied().index;
        let mut bytes = token.to_be_bytes().to_vec();
        bytes.resize(size.max(bytes.len()), 0);

        self.input(node, |log, now| {
            log.submit(token, command_id(token), since, bytes, now);
        });
        token
    }

    /// Submits the command of `token` again.
    pub fn retry(&mut self, node: usize, token: u64, since: u64) {
        let bytes = token.to_be_bytes().to_vec();
        self.outcomes.remove(&token);
        self.input(node, |log, now| {
            log.submit(token, command_id(token), since, bytes, now);
        });
    }

    /// Submits `count` commands one after the other, and waits for each.
    pub fn write(&mut self, node: usize, count: usize) {
        for _ in 0..count {
            let token = self.submit(node);
            self.settle();
            assert!(self.is_decided(token));
        }
    }

    pub fn is_decided(&self, token: u64) -> bool {
        matches!(self.outcomes.get(&token), Some(Outcome::Decided { .. }))
    }

    pub fn barrier(&mut self, node: usize) -> u64 {
        let token = self.next_number();
        self.barriers.insert(token, self.history.len());
        self.input(node, |log, now| log.barrier(token, now));
        token
    }

    /// Restarts a node, which loses the writes that are not durable. Its promise is durable.
    pub fn crash(&mut self, index: usize) {
        let seed = self.next_number();
        let node = &mut self.nodes[index];

        let log = Log::load(id(index), seed, &node.disk).unwrap();
        node.log = log.with_tail_limit(self.tail_limit);
        node.pending.clear();
        node.state = decode_state(node.disk.get(STATE_KEY).map_or(&[], Vec::as_slice));
        assert_eq!(node.state.len() as u64, node.log.applied().index);

        node.election.leadership = None;
        self.update_election(index);
    }

    /// Passes one input to a node's log, and carries out the outputs.
    pub fn input(&mut self, node: usize, input: impl FnOnce(&mut Log, MonoTime)) {
        input(&mut self.nodes[node].log, self.now);

        loop {
            while let Some(output) = self.nodes[node].log.poll_output() {
                self.carry_out(node, output);
            }

            let log = &mut self.nodes[node].log;
            let Some(command) = log.next_command().filter(|_| self.decides) else {
                return;
            };
            let changes = command.bytes.clone();
            log.decide(changes[..8].to_vec(), changes, self.now);
        }
    }

    fn carry_out(&mut self, index: usize, output: Output) {
        let node = &mut self.nodes[index];
        match output {
            Output::Persist(writes) => node.pending.push_back(Pending::Write(writes)),
            Output::Send { to, message } if !node.pending.is_empty() => {
                let packet = new_packet(index, to, message);
                node.pending.push_back(Pending::Send(packet));
            }
            Output::Send { to, message } | Output::SendNow { to, message } => {
                self.network.push_back(new_packet(index, to, message));
            }
            Output::Apply { entry, writes } => {
                if entry.decision.is_some() && node.state.contains(&entry.changes) {
                    self.violation.get_or_insert(Violation::DecidedTwice);
                }
                node.state.push(entry.changes.clone());
                assert_eq!(node.state.len() as u64, entry.position.index);
                self.save_state(index, writes);
            }
            Output::SnapshotNeeded => node.log.provide_snapshot(node.state.clone(), self.now),
            Output::Install {
                position,
                previous,
                pages,
                writes,
            } => {
                assert_eq!(node.state.len() as u64, previous.index);
                assert_eq!(pages.len() as u64, position.index);
                node.state = pages;
                node.installs += 1;
                self.save_state(index, writes);
            }
            Output::BarrierPassed { token } => {
                if node.state.len() < self.barriers[&token] {
                    self.violation.get_or_insert(Violation::StaleBarrier);
                }
                self.passed.insert(token);
            }
            Output::Finished { token, outcome } => {
                if let Outcome::Decided { index, reply } = &outcome {
                    let changes = &node.state[*index as usize - 1];
                    if *reply != token.to_be_bytes() || !changes.starts_with(reply) {
                        self.violation.get_or_insert(Violation::WrongOutcome);
                    }
                }
                self.outcomes.insert(token, outcome);
            }
        }
    }

    /// Writes a node's state together with `writes`, and compares it with the history.
    fn save_state(&mut self, index: usize, mut writes: Writes) {
        let node = &mut self.nodes[index];
        assert!(writes.iter().all(|(key, _)| key.starts_with(b"L")));
        writes.push((STATE_KEY.to_vec(), Some(encode_state(&node.state))));
        node.pending.push_back(Pending::Write(writes));

        if node.state.starts_with(&self.history) {
            let known = self.history.len();
            self.history.extend_from_slice(&node.state[known..]);
        } else if !self.history.starts_with(&node.state) {
            self.violation.get_or_insert(Violation::DifferentEntries);
        }
    }

    /// Completes a node's oldest write, and sends the messages that waited only for it.
    pub fn complete_write(&mut self, index: usize) {
        let node = &mut self.nodes[index];

        if let Some(Pending::Write(writes)) = node.pending.pop_front() {
            for (key, value) in writes {
                match value {
                    Some(value) => node.disk.insert(key, value),
                    None => node.disk.remove(&key),
                };
            }
        }

        while let Some(Pending::Send(packet)) = node.pending.front() {
            self.network.push_back(packet.clone());
            node.pending.pop_front();
        }
    }

    pub fn flush(&mut self, node: usize) {
        while !self.nodes[node].pending.is_empty() {
            self.complete_write(node);
        }
    }

    pub fn deliver(&mut self, packet: Packet) {
        let Packet { from, to, message } = packet;
        if from != to && (self.nodes[from].is_isolated || self.nodes[to].is_isolated) {
            return;
        }

        if self.nodes[from].is_worker {
            self.input(to, |log, now| {
                log.handle_from_worker(id(from), message, now)
            });
        } else {
            self.input(to, |log, now| log.handle(id(from), message, now));
        }
    }

    /// Delivers the messages that are in the network now, but not their responses.
    pub fn hop(&mut self) {
        for packet in std::mem::take(&mut self.network) {
            self.deliver(packet);
        }
    }

    /// Completes writes and delivers messages until none is left. No time passes.
    pub fn settle(&mut self) {
        self.settle_dropping(|_| false);
    }

    /// Like [`Self::settle`], but returns the matching messages instead of delivering them.
    pub fn settle_dropping(&mut self, is_lost: impl Fn(&Packet) -> bool) -> Vec<Packet> {
        let mut lost = Vec::new();

        for _ in 0..100_000 {
            for node in 0..self.nodes.len() {
                if !self.nodes[node].is_disk_stalled {
                    self.flush(node);
                }
            }

            match self.network.pop_front() {
                Some(packet) if is_lost(&packet) => lost.push(packet),
                Some(packet) => self.deliver(packet),
                None => return lost,
            }
        }
        panic!("the nodes never stop sending");
    }

    /// Advances the clock, and handles the deadlines that are due.
    pub fn tick(&mut self, duration: Duration) {
        self.now = self.now + duration;

        for node in 0..self.nodes.len() {
            if self.log(node).deadline().is_some_and(|at| at <= self.now) {
                self.input(node, Log::handle_deadline);
                assert!(self.log(node).deadline().is_none_or(|at| at > self.now));
            }
        }
    }

    pub fn run_seconds(&mut self, seconds: u64) {
        for _ in 0..seconds * 10 {
            self.settle();
            self.tick(Duration::from_millis(100));
        }
        self.settle();
    }

    /// Runs anti-entropy between all nodes, and checks that they then have the whole history.
    pub fn converge(&mut self) {
        for node in 0..self.nodes.len() {
            self.nodes[node].is_isolated = false;
        }
        for node in 0..self.nodes.len() {
            for other in 0..self.nodes.len() {
                self.synchronize(node, other);
                self.settle();
            }
        }

        assert_eq!(self.violation, None);
        for node in &self.nodes {
            assert!(node.state == self.history);
            assert_eq!(node.log.applied_hash(), self.log(0).applied_hash());
        }
    }
}

fn new_node(node: usize, tail_limit: usize) -> Node {
    let log = Log::load(id(node), 0, &Disk::new()).unwrap();

    Node {
        log: log.with_tail_limit(tail_limit),
        election: Election {
            fence: LeaderTerm::ZERO,
            may_vote: true,
            leadership: None,
            leader: None,
        },
        disk: Disk::new(),
        pending: VecDeque::new(),
        state: Vec::new(),
        installs: 0,
        is_worker: false,
        is_isolated: false,
        is_disk_stalled: false,
    }
}

fn new_packet(from: usize, to: NodeId, message: LogMessage) -> Packet {
    assert!(codec::nested_len(&message) < MAX_MESSAGE_BYTES - 1024);

    Packet {
        from,
        to: to.as_u128() as usize - 1,
        message,
    }
}

/// Writes each change after its length. It is much faster than the codec for large changes.
fn encode_state(state: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for changes in state {
        bytes.extend_from_slice(&changes.len().to_be_bytes());
        bytes.extend_from_slice(changes);
    }
    bytes
}

fn decode_state(mut bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut state = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk() {
        let (changes, rest) = rest.split_at(usize::from_be_bytes(*length));
        state.push(changes.to_vec());
        bytes = rest;
    }
    state
}
