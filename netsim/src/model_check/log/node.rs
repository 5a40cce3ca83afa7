//! One node of the log's model. It drives the lease and the log in the way that the core does.

use super::Scenario;
use super::history::{Goal, History};
use crate::hash::Hash as Digest;
use crate::model_check::scenarios::initial_voter_set;
use crate::model_check::state::{index, node_id};
use peer_command_log::{Log, Writes};
use peer_core::consensus;
use peer_lease::{DurableState, Lease, ReconfigTimeouts, Timing};
use peer_model::command_log::{Entry, LogMessage};
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::record::Term;
use peer_model::time::MonoTime;
use peer_model::voter_set::VoterSet;
use peer_model::wire::codec;
use peer_model::wire::message::LeaseMessage;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

/// The unit of the lease's durations. It is so long that the log's timers never expire a lease.
const LEASE_STEP: Duration = Duration::from_secs(24 * 60 * 60);
/// A time after which all timers of the log are due.
const LOG_STEP: Duration = Duration::from_secs(10);
/// A message of either protocol.
#[derive(Debug, Clone, Hash)]
pub enum Payload {
    Lease(LeaseMessage),
    Log(LogMessage),
}

/// A message on its way.
#[derive(Debug)]
pub struct Envelope {
    pub from: usize,
    pub to: usize,
    pub payload: Payload,
    pub hash: u64,
}

impl Envelope {
    pub fn new(from: usize, to: usize, payload: Payload) -> Arc<Self> {
        let mut hasher = Digest::default();
        (from, to, &payload).hash(&mut hasher);

        Arc::new(Self {
            from,
            to,
            payload,
            hash: hasher.finish(),
        })
    }
}

/// What survives a restart.
#[derive(Clone)]
struct Disk {
    lease: DurableState,
    log: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The number of applied entries, which stands for the replicated state.
    applied: u64,
}

/// The writes that a stalled disk has not completed, and never will.
#[derive(Clone, Copy, Default, Hash)]
struct Stall {
    has_lease_write: bool,
    has_any_write: bool,
}

/// What a node's event can affect besides the node.
pub struct Environment<'a> {
    pub scenario: &'a Scenario,
    pub history: &'a mut History,
    pub network: &'a mut VecDeque<Arc<Envelope>>,
}

/// A running node with its own clock.
#[derive(Clone)]
pub struct Node {
    me: usize,
    pub lease: Lease,
    pub log: Log,
    pub now: MonoTime,
    /// The number of applied entries, including those that are not durable.
    applied: u64,
    disk: Arc<Disk>,
    stall: Option<Stall>,
    /// The number of restarts.
    generation: u8,
    /// Messages to this node whose writes are durable.
    loopback: VecDeque<Payload>,
    /// The fingerprint after the latest event.
    pub hash: u64,
}

impl Node {
    /// Starts the node at index `me` with a log that has the cluster's first entry.
    pub fn create(me: usize, env: &mut Environment) -> Self {
        let disk = Disk {
            lease: DurableState::new(initial_voter_set(0..env.scenario.voters)),
            log: BTreeMap::new(),
            applied: 0,
        };

        let mut node = Self::start(me, Arc::new(disk), 0, env.scenario);
        node.run(env, |node| node.log.found(1, Vec::new()));
        node
    }

    /// Returns this node after a crash. The caller must then run an event on it.
    pub fn restarted(&self, scenario: &Scenario) -> Self {
        Self::start(self.me, self.disk.clone(), self.generation + 1, scenario)
    }

    fn start(me: usize, disk: Arc<Disk>, generation: u8, scenario: &Scenario) -> Self {
        let now = MonoTime::default() + LEASE_STEP;
        let seed = u64::from(generation);
        let timing = Timing {
            grant_duration: LEASE_STEP * 3,
            lease_duration: LEASE_STEP * 2,
            renew_interval: LEASE_STEP,
        };
        let timeouts = ReconfigTimeouts {
            replace_after: Duration::ZERO,
            replace_unresponsive_after: LEASE_STEP * 100,
            admit_after: Duration::ZERO,
            bootstrap_admit_after: Duration::ZERO,
        };

        let members = (0..scenario.nodes).map(|node| (node_id(node), Some(Liveness::Alive)));
        let durable = disk.lease.clone();
        let mut lease = Lease::new(node_id(me), timing, durable, generation == 0, seed, now)
            .with_reconfig_timeouts(timeouts)
            .without_optional_delays(now);
        lease.forbid_changes();
        lease.update_members(members, now);

        let mut log = Log::load(node_id(me), seed, &disk.log).expect("the log wrote this disk");
        if scenario.forces_snapshots {
            log = log.with_tail_limit(0);
        }

        Self {
            me,
            lease,
            log,
            now,
            applied: disk.applied,
            disk,
            stall: None,
            generation,
            loopback: VecDeque::new(),
            hash: 0,
        }
    }

    pub fn has_restarted(&self) -> bool {
        self.generation > 0
    }

    pub fn is_stalled(&self) -> bool {
        self.stall.is_some()
    }

    /// Returns true if a majority has promised this node's ballot. Its clock then stands still.
    pub fn is_proposing(&self) -> bool {
        self.lease.proposing_ballot().is_some()
    }

    /// Returns true if this node is elected, and its change of the voter set is uncommitted.
    pub fn is_changing_voters(&self) -> bool {
        self.lease.elected_term().is_some() && self.lease.committed_voter_set().is_none()
    }

    // Events. Each must be passed to `run`.

    pub fn stall_disk(&mut self) {
        self.stall = Some(Stall::default());
    }

    pub fn receive(&mut self, from: usize, payload: Payload) {
        match payload {
            Payload::Lease(message) => self.lease.handle(node_id(from), message, self.now),
            Payload::Log(message) => self.log.handle(node_id(from), message, self.now),
        }
    }

    /// Campaigns, resends or renews, depending on the node's role.
    pub fn fire_lease_timer(&mut self) {
        self.lease.handle_deadline(self.now);
    }

    /// Renews the lease so late that the pending change of the voter set is reverted.
    pub fn miss_commit_timeout(&mut self) {
        self.now = self.now + LEASE_STEP;
        self.lease.handle_deadline(self.now);
    }

    /// Lets the lease expire without starting a campaign.
    pub fn expire_lease(&mut self) {
        self.skip_lease_timers();

        // A message that the lease ignores makes it read the clock.
        let ignored = LeaseMessage::Promise { ballot: Term::ZERO };
        self.lease.handle(node_id(self.me), ignored, self.now);
    }

    pub fn fire_log_timers(&mut self) {
        self.now = self.now + LOG_STEP;
        self.log.handle_deadline(self.now);
    }

    /// Runs `event`, and then everything that the node does without further input.
    pub fn run(&mut self, env: &mut Environment, event: impl FnOnce(&mut Self)) {
        event(self);

        loop {
            self.synchronize();

            // This precedes a new leader's first entry, which would hide what its log lacks.
            if let Some(term) = self.lease.elected_term() {
                env.history.check_leader(self.me, term, self.log.last());
            }

            if self.process_outputs(env) || self.lead(env) {
                continue;
            }
            let Some(payload) = self.loopback.pop_front() else {
                break;
            };
            self.receive(self.me, payload);
        }

        // A grant only withholds promises, as a lost message does, so it can expire at once.
        if !self.is_proposing() {
            self.skip_lease_timers();
        }
        self.hash = self.fingerprint();
    }

    fn skip_lease_timers(&mut self) {
        self.now = self.now + LEASE_STEP * 4;
    }

    fn synchronize(&mut self) {
        // The best guess of the leader is the author of the latest voter set.
        let term = self.lease.voter_set().id.term;
        let leader = (term != Term::ZERO).then_some(term.node);
        consensus::synchronize(&mut self.lease, &mut self.log, leader, self.now);
    }

    /// Takes the leader's next step. Returns false if there is none.
    fn lead(&mut self, env: &mut Environment) -> bool {
        if let Some(voter_set) = consensus::unrecorded_voter_set(&self.lease, &self.log) {
            self.log.append(codec::encode_nested(voter_set), self.now);
            return true;
        }

        let is_within_bounds = self.lease.voter_set().id.version < env.scenario.changes_per_term;
        if is_within_bounds && consensus::may_change_voters(&self.lease, &self.log) {
            let has_acted = self.lease.allow_changes(self.now);
            if has_acted {
                return true;
            }
        }

        if self.log.next_command().is_some() {
            let decision = env.history.decide(self.applied);
            self.log.decide(decision.reply, decision.changes, self.now);
            return true;
        }
        false
    }

    /// Carries out the queued outputs. Returns false if there were none.
    fn process_outputs(&mut self, env: &mut Environment) -> bool {
        let mut has_output = false;
        while let Some(output) = self.log.poll_output() {
            has_output = true;
            self.process_log_output(output, env);
        }
        while let Some(output) = self.lease.poll_output() {
            has_output = true;
            self.process_lease_output(output, env);
        }
        has_output
    }

    fn process_lease_output(&mut self, output: peer_lease::Output, env: &mut Environment) {
        use peer_lease::Output;

        match output {
            Output::Persist(durable) => self.write_lease(durable),
            Output::Send { to, message } => {
                // As in the core, proposals and acceptances wait only for the lease's own writes.
                let stall = self.stall.unwrap_or_default();
                let is_held = match message {
                    LeaseMessage::Propose { .. } | LeaseMessage::Accepted { .. } => {
                        stall.has_lease_write
                    }
                    _ => stall.has_any_write,
                };
                if !is_held {
                    self.send(to, Payload::Lease(message), env);
                }
            }
            Output::Acquired(term) => env.history.check_acquired(self.me, term),
            Output::VoterSetCommitted(voter_set) => env.history.check_voter_set(&voter_set),
            Output::Lost(_) => {}
        }
    }

    fn process_log_output(&mut self, output: peer_command_log::Output, env: &mut Environment) {
        use peer_command_log::Output;

        match output {
            Output::Persist(writes) => self.write_log(writes),
            Output::Send { to, message } => {
                if !self.stall.is_some_and(|stall| stall.has_any_write) {
                    self.send(to, Payload::Log(message), env);
                }
            }
            Output::SendNow { to, message } => self.send(to, Payload::Log(message), env),
            Output::Apply { entry, writes } => {
                let term = self.log.term();
                env.history
                    .check_applied(self.me, self.applied, &entry, term);
                self.applied += 1;
                self.write_log(writes);
                self.learn_voter_set(&entry);
            }
            Output::SnapshotNeeded => {
                let pages = snapshot(self.applied, env.scenario);
                self.log.provide_snapshot(pages, self.now);
            }
            Output::Install {
                position,
                pages,
                writes,
                ..
            } => {
                let expected = snapshot(position.index, env.scenario);
                env.history
                    .check_installed(self.me, position, pages == expected);
                env.history.reach(Goal::SnapshotInstalled);
                self.applied = position.index;
                self.write_log(writes);
                for entry in env.history.entries(self.applied) {
                    self.learn_voter_set(entry);
                }
            }
            Output::BarrierPassed { token } => {
                env.history.check_barrier(self.me, token, self.applied);
            }
            Output::Finished { token, outcome } => {
                env.history
                    .check_outcome(self.me, token, &outcome, self.applied);
            }
        }
    }

    /// Passes the voter set that `entry` records, if any, to the lease.
    fn learn_voter_set(&mut self, entry: &Entry) {
        if entry.decision.is_none()
            && let Ok(voter_set) = codec::decode_nested::<VoterSet>(&entry.changes)
        {
            self.lease.learn_voter_set(voter_set, self.now);
        }
    }

    fn send(&mut self, to: NodeId, payload: Payload, env: &mut Environment) {
        if index(to) == self.me {
            self.loopback.push_back(payload);
        } else {
            env.network
                .push_back(Envelope::new(self.me, index(to), payload));
        }
    }

    fn write_lease(&mut self, durable: DurableState) {
        if let Some(stall) = &mut self.stall {
            stall.has_lease_write = true;
            stall.has_any_write = true;
            return;
        }
        Arc::make_mut(&mut self.disk).lease = durable;
    }

    fn write_log(&mut self, writes: Writes) {
        if let Some(stall) = &mut self.stall {
            stall.has_any_write = true;
            return;
        }

        let disk = Arc::make_mut(&mut self.disk);
        disk.applied = self.applied;
        for (key, value) in writes {
            match value {
                Some(value) => disk.log.insert(key, value),
                None => disk.log.remove(&key),
            };
        }
    }

    fn fingerprint(&self) -> u64 {
        let mut hasher = Digest::default();
        self.lease.fingerprint(self.now, LEASE_STEP, &mut hasher);
        self.log.fingerprint(&mut hasher);
        (self.applied, self.stall, self.generation).hash(&mut hasher);

        // A working disk has the same state as the memory.
        if self.is_stalled() {
            (&self.disk.lease, &self.disk.log).hash(&mut hasher);
        }
        hasher.finish()
    }
}

/// Returns the snapshot of the state after `applied` entries. It has two pages only in the
/// scenarios that are about snapshots.
fn snapshot(applied: u64, scenario: &Scenario) -> Vec<Vec<u8>> {
    let pages = if scenario.forces_snapshots { 2 } else { 1 };
    vec![applied.to_le_bytes().to_vec(); pages]
}
