//! Test harness for membership: a simulated network on virtual time.
//!
//! It has seeded latency and loss, partitions, crashes and stalls. Messages are sent in encoded
//! form. A stream survives packet loss, at the cost of a retransmission delay, but not a partition.
//!
//! The *hub* stands for the leader, whose lease renewals are the heartbeats of a real cluster.

use super::{Config, HeartbeatPeers, Membership, Output};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::nodes::Liveness;
use peer_model::time::MonoTime;
use peer_model::wire::codec;
use peer_model::wire::message::{MemberEntry, MemberState, Message};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// One second.
pub const SEC: Duration = Duration::from_secs(1);
/// One millisecond.
pub const MS: Duration = Duration::from_millis(1);

/// How often the hub exchanges heartbeats with all other nodes.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(1_250);

/// The size of the largest datagram that fits in one packet of a new QUIC connection.
const MAX_DATAGRAM_BYTES: usize = 1_160;

/// Returns the stand-in for a renewal of the lease. Any message of another protocol would do,
/// because membership only records that it has arrived.
fn heartbeat() -> Message {
    Message::HashMatch { hash: 0 }
}

/// Something that happens to one node.
enum Event {
    Deliver { from: usize, bytes: Vec<u8> },
    Wake,
    Heartbeat,
}

/// A simulated machine.
pub struct Node {
    /// The state machine under test.
    pub membership: Membership,
    up: bool,
    stalled_until: MonoTime,
    next_wake: Option<MonoTime>,
    /// The persisted generation. It increases with every restart, and with every rejoin of a
    /// running node.
    pub generation: u64,
    /// How many times the node has rejoined.
    pub rejoins: u32,
}

/// A liveness change that one node reported about another.
pub struct LivenessReport {
    /// When the change was reported.
    pub at: MonoTime,
    /// The index of the reporting node.
    pub observer: usize,
    /// The index of the node whose liveness changed.
    pub target: usize,
    /// The new state.
    pub to: Liveness,
}

/// A simulated cluster with its event queue.
pub struct Sim {
    /// The current virtual time.
    pub now: MonoTime,
    /// The machines, by index.
    pub nodes: Vec<Node>,
    /// All liveness changes, in order.
    pub reports: Vec<LivenessReport>,
    /// The probability that a packet is lost.
    pub loss: f64,
    /// An additional delay of every packet.
    pub extra_latency: Duration,
    /// Each node's side of a partition. Nodes on different sides cannot communicate.
    pub side: Vec<u8>,
    /// Pairs of sender and recipient whose messages are lost.
    pub cut: Vec<(usize, usize)>,
    /// The new addresses of nodes that have moved. Messages to their first addresses are lost.
    pub moved: BTreeMap<usize, SocketAddr>,
    /// The nodes that are workers.
    workers: Vec<usize>,
    /// The node that exchanges heartbeats with all others, as the leader does.
    hub: Option<usize>,
    /// The number of messages sent.
    pub packets: u64,
    /// The number of bytes sent.
    pub bytes: u64,
    /// The pending events by time and serial number, each with the index of its node.
    events: BTreeMap<(MonoTime, u64), (usize, Event)>,
    /// The serial number of the latest event.
    serial: u64,
    rng: ChaCha8Rng,
}

/// Returns the agent's default failure detector timing.
pub fn timing() -> Config {
    Config::default()
}

/// Returns the id of the node at `index`.
pub fn id(index: usize) -> NodeId {
    NodeId::from_u128(1_000 + index as u128)
}

/// Returns the address of the node at `index`.
pub fn addr(index: usize) -> SocketAddr {
    ([10, 0, (index >> 8) as u8, index as u8], 7946).into()
}

fn index(node: NodeId) -> usize {
    (node.as_u128() - 1_000) as usize
}

/// Returns entries for the first `count` nodes, all alive in generation 1.
pub fn member_entries(count: usize) -> Vec<MemberEntry> {
    let entry = |i| MemberEntry {
        node: id(i),
        addr: addr(i),
        generation: 1,
        incarnation: 0,
        state: MemberState::Alive,
    };
    (0..count).map(entry).collect()
}

impl Sim {
    /// Starts `count` nodes at the same time, each with the full member list.
    pub fn new(count: usize, seed: u64) -> Self {
        let mut sim = Self {
            now: MonoTime(1_000_000),
            nodes: Vec::new(),
            reports: Vec::new(),
            loss: 0.0,
            extra_latency: Duration::ZERO,
            side: Vec::new(),
            cut: Vec::new(),
            moved: BTreeMap::new(),
            workers: Vec::new(),
            hub: None,
            packets: 0,
            bytes: 0,
            events: BTreeMap::new(),
            serial: 0,
            rng: ChaCha8Rng::seed_from_u64(seed),
        };
        for _ in 0..count {
            sim.add(count);
        }
        sim
    }

    /// Starts one more node with a list of the first `known_count` nodes. Returns its index.
    pub fn add(&mut self, known_count: usize) -> usize {
        let i = self.nodes.len();
        let mut membership =
            // A new node starts in generation 1.
            Membership::new(id(i), addr(i), 1, timing(), self.rng.random(), self.now);
        membership.restore(member_entries(known_count), self.now);
        let node = Node {
            membership,
            up: true,
            stalled_until: MonoTime(0),
            next_wake: None,
            generation: 1,
            rejoins: 0,
        };
        self.nodes.push(node);
        self.side.push(0);
        self.drain(i);
        i
    }

    /// Returns a converged cluster whose nodes started at different times, so that their probes are
    /// not synchronized.
    pub fn joined(count: usize, seed: u64) -> Self {
        let mut sim = Self::new(1, seed);
        for _ in 1..count {
            let pause = Duration::from_micros(sim.rng.random_range(0..50_000));
            sim.run(pause);
            sim.add(sim.nodes.len());
        }
        assert!(
            sim.run_until(10 * SEC, |sim| sim.all_alive()),
            "{count} nodes did not join"
        );
        sim.run(10 * SEC);
        assert!(sim.all_alive());
        sim.reports.clear();
        sim
    }

    /// Starts heartbeats between `hub` and all other nodes, independently of membership.
    pub fn set_hub(&mut self, hub: usize) {
        self.hub = Some(hub);
        for i in 0..self.nodes.len() {
            let nodes = if i == hub {
                (0..self.nodes.len()).filter(|n| *n != i).map(id).collect()
            } else {
                vec![id(hub)]
            };
            self.with_node(i, |membership, now| {
                membership.set_heartbeat_peers(
                    HeartbeatPeers {
                        nodes,
                        interval: HEARTBEAT_INTERVAL,
                        // This describes the cluster, not this node's peers: every node exchanges
                        // heartbeats with some node.
                        covers_all_members: true,
                    },
                    now,
                );
            });
        }
        self.push(self.now, hub, Event::Heartbeat);
    }

    /// Makes all nodes from index `first` on workers. Other nodes then do not trust their reports
    /// about third nodes, and gossip does not spread through them.
    pub fn set_workers(&mut self, first: usize) {
        self.workers = (first..self.nodes.len()).collect();
        for node in &mut self.nodes {
            self.workers
                .iter()
                .for_each(|worker| _ = node.membership.set_worker(id(*worker), true));
        }
    }

    /// Returns the liveness of `target` as seen by `observer`.
    pub fn liveness(&self, observer: usize, target: usize) -> Option<Liveness> {
        self.nodes[observer]
            .membership
            .member(id(target))
            .map(|member| member.liveness)
    }

    /// Returns true if all running nodes see each other as alive.
    pub fn all_alive(&self) -> bool {
        let up: Vec<usize> = (0..self.nodes.len())
            .filter(|i| self.nodes[*i].up)
            .collect();
        up.iter().all(|a| {
            up.iter()
                .all(|b| a == b || self.liveness(*a, *b) == Some(Liveness::Alive))
        })
    }

    /// Stops the node without a leave message.
    pub fn crash(&mut self, i: usize) {
        self.nodes[i].up = false;
    }

    /// Restarts the node from its persisted member table, with the next generation.
    pub fn restart(&mut self, i: usize) {
        let members = self.nodes[i].membership.snapshot();
        let generation = self.nodes[i].generation + 1;
        let mut membership = Membership::new(
            id(i),
            addr(i),
            generation,
            timing(),
            self.rng.random(),
            self.now,
        );
        self.workers
            .iter()
            .for_each(|worker| _ = membership.set_worker(id(*worker), true));
        membership.restore(members, self.now);
        let node = &mut self.nodes[i];
        (node.membership, node.up, node.generation, node.next_wake) =
            (membership, true, generation, None);
        self.drain(i);
    }

    /// Restarts the node if it is not running.
    pub fn revive(&mut self, i: usize) {
        if !self.nodes[i].up {
            self.restart(i);
        }
    }

    /// Suspends the node for `duration`.
    pub fn stall(&mut self, i: usize, duration: Duration) {
        self.nodes[i].stalled_until = self.now + duration;
    }

    /// Runs `action` on the node's state machine and processes the outputs.
    pub fn with_node(&mut self, i: usize, action: impl FnOnce(&mut Membership, MonoTime)) {
        action(&mut self.nodes[i].membership, self.now);
        self.drain(i);
    }

    /// Advances virtual time by `duration`.
    pub fn run(&mut self, duration: Duration) {
        self.run_until(duration, |_| false);
    }

    /// Runs until `done` returns true. Returns false if that does not happen within `limit`.
    pub fn run_until(&mut self, limit: Duration, done: impl Fn(&Sim) -> bool) -> bool {
        let end = self.now + limit;
        while self.now < end {
            if done(self) {
                return true;
            }
            // Evaluate the condition every 10 ms.
            let next_check = (self.now + 10 * MS).min(end);
            while self
                .events
                .first_key_value()
                .is_some_and(|((at, _), _)| *at <= next_check)
            {
                self.step();
            }
            self.now = next_check;
        }
        done(self)
    }

    /// Runs the next event. A crashed node loses it, and a stalled node gets it later.
    fn step(&mut self) {
        let Some(((at, _), (i, event))) = self.events.pop_first() else {
            return;
        };
        self.now = at;
        let node = &mut self.nodes[i];
        if !node.up {
            return;
        }
        if node.stalled_until > at {
            // A stall delays events but loses none. Timers fire before the socket is read.
            let wake = matches!(event, Event::Wake);
            let until = node.stalled_until + if wake { Duration::ZERO } else { MS };
            node.next_wake = if wake { Some(until) } else { node.next_wake };
            return self.push(until, i, event);
        }
        match event {
            Event::Wake => {
                // Skip this wakeup if an earlier deadline has replaced it.
                if node.next_wake != Some(at) {
                    return;
                }
                node.next_wake = None;
                if node
                    .membership
                    .deadline()
                    .is_some_and(|deadline| deadline <= at)
                {
                    node.membership.handle_deadline(at);
                }
            }
            Event::Heartbeat => {
                self.push(at + HEARTBEAT_INTERVAL, i, Event::Heartbeat);
                for to in (0..self.nodes.len()).filter(|to| *to != i) {
                    self.send(i, to, &heartbeat(), false);
                }
            }
            Event::Deliver { from, bytes } => self.deliver(from, i, &bytes),
        }
        self.drain(i);
    }

    /// Passes a message from the node `from` to the node `i`, which answers the hub's heartbeats.
    fn deliver(&mut self, from: usize, i: usize, bytes: &[u8]) {
        let at = self.now;
        let node = &mut self.nodes[i];
        let message = codec::decode(bytes, MAX_MESSAGE_BYTES).unwrap();
        node.membership.record_message(id(from), at);

        match message {
            Message::HashMatch { .. } if self.hub == Some(from) => {
                self.send(i, from, &heartbeat(), false)
            }
            Message::HashMatch { .. } => {}
            Message::Gossip(packet) => node.membership.handle_gossip(id(from), &packet, at),
            Message::Members {
                members,
                reply_requested: reply,
            } => {
                node.membership.handle_members(id(from), members, reply, at);
            }
            Message::MemberHashes { buckets } => {
                node.membership.handle_members_hash(id(from), &buckets, at)
            }
            Message::MemberBuckets {
                bucket_count,
                buckets,
                members,
                reply_requested: reply,
            } => {
                let part = super::MembersPart {
                    bucket_count,
                    buckets,
                    members,
                    reply,
                };
                node.membership.handle_members_part(id(from), part, at);
            }
            Message::Leaving => node.membership.handle_leaving(id(from), at),
            Message::MemberLeaving {
                node: member,
                generation,
            } => node
                .membership
                .handle_relayed_leaving(member, generation, at),
            _ => unreachable!(),
        }
    }

    /// Schedules an event for the node `i`. Events with the same time run in the order of the
    /// calls.
    fn push(&mut self, at: MonoTime, i: usize, event: Event) {
        self.serial += 1;
        self.events.insert((at, self.serial), (i, event));
    }

    /// Executes the outputs of the node `i`, and schedules its next wakeup.
    fn drain(&mut self, i: usize) {
        while let Some(output) = self.nodes[i].membership.poll_output() {
            match output {
                Output::Send {
                    to,
                    addr: to_addr,
                    message,
                    datagram,
                } => {
                    let current = self
                        .moved
                        .get(&index(to))
                        .copied()
                        .unwrap_or(addr(index(to)));
                    assert!(
                        [current, addr(index(to))].contains(&to_addr),
                        "message sent to the wrong address"
                    );
                    if to_addr == current {
                        self.send(i, index(to), &message, datagram);
                    }
                }
                Output::Changed { node, from, to } => {
                    assert_ne!(from, Some(to));
                    self.reports.push(LivenessReport {
                        at: self.now,
                        observer: i,
                        target: index(node),
                        to,
                    });
                }
                Output::NewGeneration(generation) => {
                    let node = &mut self.nodes[i];
                    assert!(generation > node.generation, "the generation must increase");
                    node.generation = generation;
                    node.rejoins += 1;
                }
                Output::AddrChanged { .. } | Output::ReachabilityChanged(_) => {}
            }
        }
        let node = &mut self.nodes[i];
        if let Some(deadline) = node.membership.deadline()
            && node.next_wake.is_none_or(|wake| wake > deadline)
        {
            let at = deadline.max(self.now);
            node.next_wake = Some(at);
            self.push(at, i, Event::Wake);
        }
    }

    /// Schedules the delivery of a message, unless it is lost. With `datagram`, packet loss drops
    /// the message. Otherwise it uses a stream, and packet loss only delays it.
    fn send(&mut self, from: usize, to: usize, message: &Message, datagram: bool) {
        let bytes = codec::encode(message);
        self.packets += 1;
        self.bytes += bytes.len() as u64;
        let mut delay =
            self.extra_latency + Duration::from_micros(self.rng.random_range(200..1_500));
        if datagram {
            assert!(bytes.len() <= MAX_DATAGRAM_BYTES, "does not fit a datagram");
            if self.loss > 0.0 && self.rng.random_bool(self.loss) {
                return;
            }
        } else {
            while self.loss > 0.0 && self.rng.random_bool(self.loss) {
                delay += 100 * MS;
            }
        }
        if self.side[from] == self.side[to] && !self.cut.contains(&(from, to)) {
            let at = self.now + delay;
            self.push(at, to, Event::Deliver { from, bytes });
        }
    }
}
