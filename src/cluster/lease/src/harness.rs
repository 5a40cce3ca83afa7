//! Discrete-event test harness for the lease protocol.
//!
//! It simulates clock drift, slow disks, and a network that loses, duplicates and delays messages.
//! It checks the invariants after every event.
//!
//! The harness guarantees only what the real caller does: a send waits for all earlier writes. A
//! run is fully determined by its seed.

use super::{DurableState, Lease, LogState, Output, ReconfigTimeouts, Timing};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::invariants::majorities_intersect;
use peer_model::nodes::Liveness;
use peer_model::record::Term;
use peer_model::time::MonoTime;
use peer_model::voter_set::{Epoch, VoterSet, VoterSetId};
use peer_model::wire::message::LeaseMessage;
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// One millisecond in simulated time, which is counted in microseconds.
pub const MS: u64 = 1_000;
/// One second in simulated time.
pub const SECOND: u64 = 1_000_000;

/// The fault rates of the network and the disks.
#[derive(Debug, Clone, Copy, Default)]
pub struct Conditions {
    /// The share of messages that are lost.
    pub loss_percent: u32,
    /// The share of messages that are delivered twice.
    pub duplicate_percent: u32,
    /// The share of messages that take up to `max_delay_us` instead of LAN latency.
    pub slow_percent: u32,
    /// The maximum latency of a slow message.
    pub max_delay_us: u64,
    /// The share of writes that take up to a second instead of a few milliseconds.
    pub slow_disk_percent: u32,
}

#[derive(Debug)]
enum Event {
    Wake {
        node: usize,
        generation: u32,
    },
    Deliver {
        from: usize,
        to: usize,
        message: Box<LeaseMessage>,
    },
    WriteCompleted {
        node: usize,
        generation: u32,
    },
    MembershipUpdate {
        node: usize,
    },
}

/// A simulated machine.
pub struct Node {
    /// The node's id.
    pub id: NodeId,
    /// The running state machine, or `None` while the node is down.
    pub lease: Option<Lease>,
    /// The state that is durable on disk.
    pub disk: DurableState,
    /// The positions of the command log. Only the test changes them.
    log: LogState,
    /// Earlier contents of the disk, oldest first.
    snapshots: Vec<DurableState>,
    /// True if the node was removed from the cluster.
    pub removed: bool,
    generation: u32,
    /// How much faster than true time the node's clock runs, in parts per million.
    drift_ppm: i64,
    /// The true time of the latest start.
    booted_at: u64,
    /// The node's own clock at that start.
    booted_local: u64,
    paused_until: u64,
    /// The first unfinished write, followed by the outputs that wait for it.
    pending_outputs: VecDeque<Output>,
    /// True while the first of `pending_outputs` is being written.
    writing: bool,
    wake_at: Option<u64>,
}

impl Node {
    /// Converts the true time to the node's drifting clock. `true_time` is the inverse.
    fn local_time(&self, now: u64) -> MonoTime {
        let rate = (1_000_000 + self.drift_ppm) as u128;
        MonoTime(self.booted_local + (u128::from(now - self.booted_at) * rate / 1_000_000) as u64)
    }

    fn true_time(&self, local: MonoTime) -> u64 {
        let rate = (1_000_000 + self.drift_ppm) as u128;
        let elapsed = u128::from(local.0.saturating_sub(self.booted_local));
        self.booted_at + (elapsed * 1_000_000).div_ceil(rate) as u64
    }
}

/// Checks the invariants with a global view of all nodes.
#[derive(Debug, Default)]
pub struct Checker {
    /// The index and term of the current leader.
    pub leader: Option<(usize, Term)>,
    /// The index and term of the most recent leader, even if its lease has ended.
    pub last_leader: Option<(usize, Term)>,
    /// All committed voter sets, in order.
    pub committed: Vec<VoterSet>,
    /// The voters of each voter set id that any node has written.
    written: BTreeMap<VoterSetId, BTreeSet<NodeId>>,
    /// The first invariant violation.
    pub violation: Option<String>,
    /// The number of terms in which a node held the lease.
    pub terms: u32,
}

impl Checker {
    fn fail(&mut self, message: String) {
        self.violation.get_or_insert(message);
    }

    fn check_leaders(&mut self, now: u64, leaders: &[(usize, Term)]) {
        if leaders.len() > 1 {
            self.fail(format!("two leaders at {now}: {leaders:?}"));
        }
        self.leader = leaders.first().copied();
        let Some(new) = self.leader else { return };
        if self.last_leader == Some(new) {
            return;
        }
        if self.last_leader.is_some_and(|(_, term)| term >= new.1) {
            self.fail(format!(
                "term did not increase at {now}: {:?} then {new:?}",
                self.last_leader
            ));
        }
        self.last_leader = Some(new);
        self.terms += 1;
    }

    fn check_stored(&mut self, voter_set: &VoterSet) {
        let known = self
            .written
            .entry(voter_set.id)
            .or_insert_with(|| voter_set.voters.clone());
        if *known != voter_set.voters {
            self.violation.get_or_insert(format!(
                "two voter sets share one id: {voter_set:?} and {known:?}"
            ));
        }
    }

    fn check_committed(&mut self, voter_set: VoterSet) {
        if let Some(last) = self.committed.last() {
            if voter_set.id <= last.id {
                let message = format!("voter set {:?} committed after {:?}", voter_set.id, last.id);
                self.violation.get_or_insert(message);
            } else if voter_set.id.epoch == last.id.epoch
                && !majorities_intersect(&last.voters, &voter_set.voters)
            {
                let message = format!(
                    "majorities of successive voter sets may not intersect: {last:?} {voter_set:?}"
                );
                self.violation.get_or_insert(message);
            }
        }
        self.committed.push(voter_set);
    }
}

/// A simulated cluster with its event queue.
pub struct World {
    /// The true time in microseconds.
    pub now: u64,
    /// The source of all randomness in the run.
    pub rng: ChaCha8Rng,
    /// The machines, by index.
    pub nodes: Vec<Node>,
    /// The current fault rates.
    pub conditions: Conditions,
    /// The invariant checker.
    pub checker: Checker,
    /// The lease durations for nodes that start from now on.
    pub timing: Timing,
    /// The reconfiguration timeouts for nodes that start from now on.
    pub reconfig_timeouts: ReconfigTimeouts,
    /// If true, membership sometimes reports wrong liveness.
    pub unreliable_membership: bool,
    /// The blocked links, as (sender, receiver).
    pub blocked_links: BTreeSet<(usize, usize)>,
    /// The scheduled events, by their time and then by the order of scheduling.
    events: BTreeMap<(u64, u64), Event>,
    next_event_id: u64,
}

/// Returns the id of the node at `index`.
pub fn node_id(index: usize) -> NodeId {
    NodeId::from_u128(index as u128 + 1)
}

/// Returns the lease durations that the agent uses by default.
pub fn timing() -> Timing {
    Timing {
        grant_duration: Duration::from_millis(3_000),
        lease_duration: Duration::from_millis(2_700),
        renew_interval: Duration::from_millis(1_250),
    }
}

impl World {
    /// Creates `size` stopped nodes, of which the first `voters` form the initial voter set.
    pub fn new(seed: u64, size: usize, voters: usize) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let initial_voters = VoterSet {
            id: VoterSetId {
                epoch: Epoch::FIRST,
                term: Term::ZERO,
                version: 0,
            },
            voters: (0..voters).map(node_id).collect(),
        };
        let nodes = (0..size).map(|index| Node {
            id: node_id(index),
            lease: None,
            disk: DurableState::new(initial_voters.clone()),
            log: LogState::EMPTY,
            snapshots: Vec::new(),
            removed: false,
            generation: 0,
            drift_ppm: rng.random_range(-30_000..=30_000),
            booted_at: 0,
            booted_local: 0,
            paused_until: 0,
            pending_outputs: VecDeque::new(),
            writing: false,
            wake_at: None,
        });
        let nodes = nodes.collect();
        Self {
            now: 0,
            rng,
            nodes,
            conditions: Conditions::default(),
            checker: Checker::default(),
            timing: timing(),
            reconfig_timeouts: ReconfigTimeouts::default(),
            unreliable_membership: false,
            blocked_links: BTreeSet::new(),
            events: BTreeMap::new(),
            next_event_id: 0,
        }
    }

    /// Like [`World::new`], but also starts all nodes.
    pub fn all_up(seed: u64, size: usize, voters: usize) -> Self {
        let mut world = Self::new(seed, size, voters);
        for node in 0..size {
            world.start(node);
        }
        world
    }

    /// Returns true with the given probability.
    pub fn chance(&mut self, percent: u32) -> bool {
        self.rng.random_range(0..100) < percent
    }

    fn schedule(&mut self, time: u64, event: Event) {
        self.next_event_id += 1;
        self.events
            .insert((time.max(self.now), self.next_event_id), event);
    }

    // Fault injection.

    /// Starts the node from its disk, unless it is already running.
    pub fn start(&mut self, index: usize) {
        let seed = self.rng.random();
        let offset = self.rng.random_range(0..1_000 * SECOND);
        let now = self.now;
        let timing = self.timing;
        let reconfig_timeouts = self.reconfig_timeouts;
        let node = &mut self.nodes[index];
        if node.lease.is_some() {
            return;
        }
        let is_first_start = node.generation == 0;
        node.generation += 1;
        (node.booted_at, node.booted_local) = (now, offset);
        let mut lease = Lease::new(
            node.id,
            timing,
            node.disk.clone(),
            is_first_start,
            seed,
            MonoTime(offset),
        );
        lease.set_log(node.log, MonoTime(offset));
        node.lease = Some(lease.with_reconfig_timeouts(reconfig_timeouts));
        self.update_membership(index);
        self.schedule_membership_updates();
    }

    /// Crashes the node. Completed writes survive, and a write in progress may or may not.
    pub fn crash(&mut self, index: usize) {
        let write_lost = self.chance(50);
        let node = &mut self.nodes[index];
        // A write that is in progress and is not lost still reaches the disk.
        if let (true, false, Some(Output::Persist(durable))) =
            (node.writing, write_lost, node.pending_outputs.front())
        {
            node.disk = durable.clone();
        }
        node.lease = None;
        node.pending_outputs.clear();
        (node.writing, node.wake_at, node.paused_until) = (false, None, 0);
        self.schedule_membership_updates();
        self.check_now();
    }

    /// Crashes the node and restores its disk from a random snapshot. The node is not notified.
    pub fn restore_disk(&mut self, index: usize) {
        self.crash(index);
        let node = &mut self.nodes[index];
        // The index after the last snapshot leaves the disk as it is.
        let snapshot_index = self.rng.random_range(0..=node.snapshots.len());
        if let Some(disk) = node.snapshots.get(snapshot_index) {
            node.disk = disk.clone();
            node.snapshots.truncate(snapshot_index);
        }
    }

    /// Notifies the node that its disk was restored, as the store would.
    pub fn notify_disk_restored(&mut self, index: usize) {
        self.call(index, Lease::on_disk_restored);
    }

    /// Suspends the node for `duration` microseconds. Its clock keeps running.
    pub fn pause(&mut self, index: usize, duration: u64) {
        self.nodes[index].paused_until = self.now + duration;
    }

    /// Runs `action` on the node's lease, if the node is up, and processes the outputs.
    pub fn call(&mut self, index: usize, action: impl FnOnce(&mut Lease, MonoTime)) {
        let now = self.now;
        let node = &mut self.nodes[index];
        let local = node.local_time(now);
        if let Some(lease) = &mut node.lease {
            action(lease, local);
        }
        self.process_outputs(index);
    }

    /// Crashes the node and removes it from the cluster.
    pub fn remove(&mut self, index: usize) {
        self.crash(index);
        self.nodes[index].removed = true;

        for other in 0..self.nodes.len() {
            self.call(other, |lease, now| lease.forget_voter(node_id(index), now));
        }
    }

    /// Sets the positions of the node's command log, which survive a restart.
    pub fn set_log(&mut self, index: usize, log: LogState) {
        self.nodes[index].log = log;
        self.call(index, |lease, now| lease.set_log(log, now));
    }

    /// Partitions the nodes in `side` from all others.
    pub fn partition(&mut self, side: &[usize]) {
        for a in 0..self.nodes.len() {
            for b in 0..self.nodes.len() {
                if side.contains(&a) != side.contains(&b) {
                    self.blocked_links.insert((a, b));
                }
            }
        }
        self.schedule_membership_updates();
    }

    /// Unblocks all links.
    pub fn heal(&mut self) {
        self.blocked_links.clear();
        self.schedule_membership_updates();
    }

    /// Schedules a membership update on every node in one to three seconds.
    pub fn schedule_membership_updates(&mut self) {
        for node in 0..self.nodes.len() {
            let at = self.now + self.rng.random_range(SECOND..3 * SECOND);
            self.schedule(at, Event::MembershipUpdate { node });
        }
    }

    fn update_membership(&mut self, index: usize) {
        let misreports = self.unreliable_membership && self.chance(60);
        let mut live = BTreeMap::new();
        for other in 0..self.nodes.len() {
            let reachable = other == index
                || (self.nodes[other].lease.is_some()
                    && !self.blocked_links.contains(&(index, other))
                    && !self.blocked_links.contains(&(other, index)));
            let mut state = if reachable {
                Liveness::Alive
            } else {
                Liveness::Down
            };
            if misreports && other != index && self.chance(40) {
                state = [
                    Liveness::Alive,
                    Liveness::Suspect,
                    Liveness::Away,
                    Liveness::Down,
                ][self.rng.random_range(0..4)];
            }
            if !self.nodes[other].removed {
                live.insert(node_id(other), state);
            }
        }
        self.call(index, |lease, now| lease.set_members(&live, now));
    }

    // Event processing.

    /// Drains the node's outputs, sends the messages that wait for no write, and schedules the
    /// node's next deadline.
    fn process_outputs(&mut self, index: usize) {
        while let Some(output) = self.nodes[index]
            .lease
            .as_mut()
            .and_then(Lease::poll_output)
        {
            match output {
                Output::Acquired(_) | Output::Lost(_) => {}
                Output::VoterSetCommitted(voter_set) => {
                    self.checker.check_committed(voter_set.clone());
                    self.replicate_voter_set(index, &voter_set);
                }
                Output::Persist(durable) => {
                    self.checker.check_stored(&durable.voter_set);
                    self.nodes[index]
                        .pending_outputs
                        .push_back(Output::Persist(durable));
                }
                Output::Send { to, message } => {
                    if is_injected(Bug::AckBeforeFsync)
                        || self.nodes[index].pending_outputs.is_empty()
                    {
                        self.transmit(index, to, message);
                    } else {
                        self.nodes[index]
                            .pending_outputs
                            .push_back(Output::Send { to, message });
                    }
                }
            }
        }
        self.flush_pending_outputs(index);
        self.schedule_wake(index);
        self.check_now();
    }

    /// Simulates replication of the voter set by the store. It reaches only some of the nodes.
    fn replicate_voter_set(&mut self, from: usize, voter_set: &VoterSet) {
        for to in 0..self.nodes.len() {
            if to != from && self.chance(50) {
                let at = self.now + self.rng.random_range(MS..3 * SECOND);
                // This message stands in for the store, because its handler only adopts the set.
                let message = LeaseMessage::StaleVoterSet {
                    voter_set: voter_set.clone(),
                };
                let message = Box::new(message);
                self.schedule(at, Event::Deliver { from, to, message });
            }
        }
    }

    fn flush_pending_outputs(&mut self, index: usize) {
        loop {
            let node = &mut self.nodes[index];
            match node.pending_outputs.front() {
                Some(Output::Persist(_)) if !node.writing => {
                    node.writing = true;
                    let generation = node.generation;
                    let slow = self.conditions.slow_disk_percent;
                    let max_latency = if self.chance(slow) { SECOND } else { 8 * MS };
                    let latency = self.rng.random_range(MS..max_latency);
                    self.schedule(
                        self.now + latency,
                        Event::WriteCompleted {
                            node: index,
                            generation,
                        },
                    );
                    return;
                }
                Some(Output::Send { .. }) => {
                    if let Some(Output::Send { to, message }) = node.pending_outputs.pop_front() {
                        self.transmit(index, to, message);
                    }
                }
                _ => return,
            }
        }
    }

    fn transmit(&mut self, from: usize, to: NodeId, message: LeaseMessage) {
        // This is the inverse of `node_id`.
        let to = to.as_u128() as usize - 1;
        let message = Box::new(message);
        if to == from {
            self.schedule(self.now, Event::Deliver { from, to, message });
            return;
        }
        let Conditions {
            loss_percent,
            duplicate_percent,
            slow_percent,
            max_delay_us,
            ..
        } = self.conditions;
        if self.blocked_links.contains(&(from, to)) || self.chance(loss_percent) {
            return;
        }
        let copies = if self.chance(duplicate_percent) { 2 } else { 1 };
        for _ in 0..copies {
            let slow = self.chance(slow_percent);
            let latency = if slow {
                self.rng.random_range(0..max_delay_us.max(1))
            } else {
                self.rng.random_range(200..5 * MS)
            };
            self.schedule(
                self.now + latency,
                Event::Deliver {
                    from,
                    to,
                    message: message.clone(),
                },
            );
        }
    }

    fn schedule_wake(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        let Some(deadline) = node.lease.as_ref().and_then(Lease::deadline) else {
            return;
        };
        let at = node.true_time(deadline).max(self.now);
        if node
            .wake_at
            .is_none_or(|planned| at < planned || planned < self.now)
        {
            node.wake_at = Some(at);
            let generation = node.generation;
            self.schedule(
                at,
                Event::Wake {
                    node: index,
                    generation,
                },
            );
        }
    }

    fn check_now(&mut self) {
        let held = |(index, node): (usize, &Node)| {
            let term = node.lease.as_ref()?.held_term(node.local_time(self.now))?;
            Some((index, term))
        };
        let leaders: Vec<(usize, Term)> = self.nodes.iter().enumerate().filter_map(held).collect();
        self.checker.check_leaders(self.now, &leaders);
    }

    /// Runs for `duration` microseconds or until `done` returns true. Returns the result of `done`.
    pub fn run_until(&mut self, duration: u64, done: impl Fn(&World) -> bool) -> bool {
        let end = self.now + duration;
        while self.checker.violation.is_none() {
            if done(self) {
                return true;
            }
            let Some((&(at, order), _)) = self.events.first_key_value() else {
                break;
            };
            if at > end {
                break;
            }
            self.now = at;
            if let Some(event) = self.events.remove(&(at, order)) {
                self.dispatch(event);
            }
        }
        self.now = self.now.max(end);
        self.check_now();
        done(self)
    }

    /// Runs for `duration` microseconds.
    pub fn run(&mut self, duration: u64) {
        self.run_until(duration, |_| false);
    }

    fn dispatch(&mut self, event: Event) {
        let index = match &event {
            Event::Wake { node, .. }
            | Event::WriteCompleted { node, .. }
            | Event::MembershipUpdate { node } => *node,
            Event::Deliver { to, .. } => *to,
        };
        if self.nodes[index].paused_until > self.now {
            let at = self.nodes[index].paused_until;
            self.schedule(at, event);
            return;
        }
        match event {
            Event::Wake { node, generation } => self.wake(node, generation),
            Event::Deliver { from, to, message } => {
                let from = node_id(from);
                self.call(to, |lease, now| lease.handle(from, *message, now));
            }
            Event::WriteCompleted {
                node: index,
                generation,
            } => {
                let node = &mut self.nodes[index];
                if node.generation == generation && node.writing {
                    node.writing = false;
                    if let Some(Output::Persist(durable)) = node.pending_outputs.pop_front() {
                        node.snapshots
                            .push(std::mem::replace(&mut node.disk, durable));
                    }
                    self.flush_pending_outputs(index);
                }
            }
            Event::MembershipUpdate { node } => self.update_membership(node),
        }
    }

    fn wake(&mut self, index: usize, generation: u32) {
        let now = self.now;
        let node = &mut self.nodes[index];
        if node.generation != generation {
            return;
        }
        node.wake_at = None;
        let local = node.local_time(now);
        if node
            .lease
            .as_ref()
            .and_then(Lease::deadline)
            .is_some_and(|at| at <= local)
        {
            self.call(index, Lease::handle_deadline);
        } else {
            self.schedule_wake(index);
        }
    }

    // Queries for tests.

    /// Returns the index of the current leader.
    pub fn leader(&self) -> Option<usize> {
        self.checker.leader.map(|(index, _)| index)
    }

    /// Returns the indices in the last committed voter set.
    pub fn voters(&self) -> BTreeSet<usize> {
        let last = self.checker.committed.last();
        last.map(|set| {
            set.voters
                .iter()
                .map(|n| n.as_u128() as usize - 1)
                .collect()
        })
        .unwrap_or_default()
    }

    /// Returns the indices of the running nodes.
    pub fn running_nodes(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|i| self.nodes[*i].lease.is_some())
            .collect()
    }

    /// Panics if an invariant was violated.
    #[track_caller]
    pub fn assert_no_violation(&self) {
        assert_eq!(self.checker.violation, None);
    }
}
