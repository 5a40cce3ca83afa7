//! Cluster membership and failure detection, based on SWIM (the foca crate) and Lifeguard.
//!
//! This crate owns the member table. It detects failures, repairs the table after lost gossip or a
//! partition, and handles joins and graceful leaves. It is independent of records, the lease,
//! connections and disks. The caller authenticates senders, executes each [`Output`], and persists
//! [`Output::NewGeneration`].
//!
//! Invariants:
//!
//! - A member is keyed by its stable id and not by foca's identity, so a quick restart does not
//!   mark the member as down.
//! - A node never accepts gossip about itself. A suspected node refutes the suspicion. A node that
//!   is reported as down, or with a generation above its own, rejoins under a higher generation.
//! - A report that a live member is down is normally verified first, by a request to that member or
//!   by a suspicion that it can refute. The two sides of a healed partition therefore do not mark
//!   each other's members as down.
//!
//! # Modules
//!
//! - `table` holds the members, `gossip` applies the updates that arrive in packets, and
//!   `push_pull` synchronizes the tables of two nodes.
//! - `neighbors` bounds the number of members that this node exchanges regular messages with, and
//!   probes them. `heartbeat` reduces probing.
//! - `checks` tests whether one member responds, and `suspicion` decides when a suspect is down.
//! - `timers` compensates for local stalls, `local_health` slows the probes of an unhealthy node,
//!   and `load` extends the timeouts under load.
//! - `rejoin` repairs partitions, and `workers` limits the trust in reports from workers.
//! - `snapshot` saves and restores the members, and `leaving` handles leaves and removals.
//! - `foca_adapter` and `identity` connect this crate to foca.
//!
//! # Terms
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms. This crate adds these:
//!
//! - **Member**: another node in this node's member table. An **entry** is the description of one
//!   node that is sent to other nodes.
//! - **Liveness**: a member's state. **Alive** is the normal state. A **suspect** member may have
//!   failed. An **away** member is expected to return within a grace period, because the member
//!   left gracefully or this node has just started. A **down** member is considered failed.
//!   **Live** means alive or suspect.
//! - **Presumed alive**: a flag on an away or down member that is probably running, although this
//!   node has had no contact with the member since this node started or was partitioned.
//! - **Incarnation**: SWIM's counter within one generation. A node **refutes** a suspicion of
//!   itself by gossiping a higher incarnation.
//! - **Gossip**: member updates that foca's packets pass from node to node. A **direct message**
//!   comes from the member itself. A member is **seen** when a direct message arrives.
//! - **Small cluster**: all live members are neighbors. In a **large cluster**, at most six are.
//! - **Probe**: SWIM's periodic ping of one neighbor. An unanswered probe leads to a check and to
//!   an **indirect probe**, which repeats the ping through other members.
//! - **Direct check**, or **check**: a request to one specific member, outside the probe schedule.
//!   The check fails if no direct message arrives within twice [`Config::probe_rtt`]. The member is
//!   then **unresponsive** until its next direct message.
//! - **Suspicion**: the period in which a member is suspect. A suspicion is **resolved** when the
//!   suspect refutes it or is marked as down. A **confirmer** is a member that checks the suspect
//!   on request.
//! - **Heartbeat**: a regular message of another protocol, which shows that the sender is running.
//! - **Announcement**: foca's `Announce` packet, with which this node introduces itself to a
//!   member. The member responds with part of its member list.
//! - **Push-pull**: an exchange in which two nodes compare their tables and send each other the
//!   entries that differ.
//! - **Rejoin**: a restart of the membership protocol with a higher generation, while the agent
//!   keeps running.
//! - **Isolated**: this node has received no message from any member for several probe periods.
//! - **Stall**: a period in which this node's process does not run, for example due to swapping.
//!   **Detector time** is the failure detector's clock, which pauses during stalls.

mod checks;
mod foca_adapter;
mod gossip;
#[cfg(test)]
mod harness;
mod heartbeat;
mod identity;
mod leaving;
mod load;
mod local_health;
mod neighbors;
mod push_pull;
mod rejoin;
mod snapshot;
#[cfg(test)]
mod statistical_tests;
mod suspicion;
mod table;
#[cfg(test)]
mod tests;
mod timers;
#[cfg(test)]
mod worker_tests;
mod workers;

use checks::Checks;
use foca_adapter::FocaAdapter;
use heartbeat::HeartbeatMonitor;
pub use heartbeat::HeartbeatPeers;
use identity::{Identity, Member as FocaMember};
use load::LoadMonitor;
use local_health::LocalHealth;
use neighbors::Neighbors;
pub use neighbors::select_neighbors;
use peer_model::ids::NodeId;
use peer_model::limits::{self, MAX_MEMBERS};
use peer_model::nodes::Liveness;
use peer_model::time::{MonoTime, earlier_deadline};
use peer_model::wire::message::{MemberEntry, Message};
pub use push_pull::MembersPart;
use rand::SeedableRng;
use rand::rngs::ChaCha8Rng;
use rejoin::{FullSyncLimiter, RejoinLimiter, Schedule};
use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;
use suspicion::Suspicions;
use table::MemberTable;
use timers::{TimerEvent, Timers};
use workers::Workers;

/// The timing of the failure detector. A crash is detected after about two probe periods plus
/// `suspect_to_down`.
#[derive(Debug, Clone, Copy)]
pub struct Config {
    /// How often each node probes one neighbor.
    pub probe_period: Duration,
    /// A high percentile of the round-trip time. A member that takes longer to answer a probe is
    /// checked.
    pub probe_rtt: Duration,
    /// The minimum suspicion timeout, which applies once other members have confirmed a suspicion.
    ///
    /// An unconfirmed suspicion lasts longer. If this timeout is shorter than typical stalls,
    /// stalls are mistaken for crashes.
    pub suspect_to_down: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            probe_period: Duration::from_millis(450),
            probe_rtt: Duration::from_millis(200),
            suspect_to_down: Duration::from_millis(1_400),
        }
    }
}

/// This node's view of another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// The member's stable id.
    pub node: NodeId,
    /// The member's latest known address.
    pub addr: SocketAddr,
    /// The member's current state.
    pub liveness: Liveness,
    /// When `liveness` last changed, or when the member was first seen.
    pub since: MonoTime,
    /// True if the member is away or down only because this node has had no contact with it since
    /// this node started or was partitioned.
    pub is_presumed_alive: bool,
}

/// The failure detector's current evidence about another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemberHealth {
    /// The member's stable id.
    pub node: NodeId,
    /// The member's current state.
    pub liveness: Liveness,
    /// The time since `liveness` last changed.
    pub state_age: Duration,
    /// The time since the member's last direct message, or `None` if there was none since this
    /// agent started.
    pub last_seen_ago: Option<Duration>,
    /// True if the member failed a direct check and has sent nothing since.
    pub unresponsive: bool,
    /// The time until this node's suspicion of the member times out, or `None` without a suspicion.
    pub suspicion_remaining: Option<Duration>,
}

/// An action or notification for the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(
    clippy::large_enum_variant,
    reason = "most outputs are messages, so a box would only add an allocation"
)]
pub enum Output {
    /// Send a message to a member.
    Send {
        /// The recipient.
        to: NodeId,
        /// The recipient's address.
        addr: SocketAddr,
        /// The message to send.
        message: Message,
        /// If true, send an unreliable datagram. Otherwise use a reliable stream.
        datagram: bool,
    },
    /// A member's liveness changed.
    Changed {
        /// The member.
        node: NodeId,
        /// The previous state, or `None` for a new member. A member that was added by
        /// [`Membership::restore`] counts as down or away until it is seen.
        from: Option<Liveness>,
        /// The new state.
        to: Liveness,
    },
    /// This node rejoined with a new generation, which the caller must persist.
    NewGeneration(u64),
    /// A member's address changed.
    AddrChanged {
        /// The member.
        node: NodeId,
        /// The new address.
        addr: SocketAddr,
    },
    /// This member stopped or resumed responding to this node, regardless of its liveness. See
    /// [`Membership::is_unresponsive`].
    ReachabilityChanged(NodeId),
}

/// The members whose state an input may have changed without a notification from foca.
enum SyncScope {
    NoMembers,
    Members(Vec<NodeId>),
    All,
}

impl SyncScope {
    /// Returns the members in this scope and those in `changed`. `None` stands for all members.
    fn including(self, mut changed: Vec<NodeId>) -> Option<Vec<NodeId>> {
        match self {
            Self::NoMembers => Some(changed),
            Self::Members(nodes) => {
                changed.extend(nodes);
                Some(changed)
            }
            Self::All => None,
        }
    }
}

/// Whether the recipient of member entries must respond.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reply {
    Requested,
    NotRequested,
}

/// How a message is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    /// As a datagram, which may be lost.
    Datagram,
    /// Over a reliable stream.
    Stream,
}

/// One node's sans-IO state machine for membership and failure detection.
pub struct Membership {
    me: Identity,
    config: Config,
    /// The seed from which the seed of each foca instance is derived.
    seed: u64,
    rng: ChaCha8Rng,
    /// The latest time that the caller passed in.
    now: MonoTime,
    /// The foca instance, which runs the SWIM protocol. A rejoin replaces it.
    swim: FocaAdapter,
    timers: Timers,
    table: MemberTable,
    neighbors: Neighbors,
    workers: Workers,
    /// The member whose address an operator has given. See [`Membership::contact_seed`].
    seed_member: Option<NodeId>,
    /// The nodes that an operator has removed. They can never become members again.
    removed: BTreeSet<NodeId>,
    checks: Checks,
    suspicions: Suspicions,
    local_health: LocalHealth,
    heartbeats: HeartbeatMonitor,
    load: LoadMonitor,
    /// When the next round of gossip is due, if any.
    gossip_at: Option<MonoTime>,
    schedule: Schedule,
    rejoin_limiter: RejoinLimiter,
    full_sync_limiter: FullSyncLimiter,
    /// True after [`Membership::leave`]. This node then sends nothing and ignores messages.
    has_left: bool,
    /// The cached result of [`Membership::deadline`]. Every input clears it.
    deadline: Cell<Option<MonoTime>>,
    /// The number of inputs that were dropped as invalid.
    rejected: u64,
    outputs: VecDeque<Output>,
}

impl Membership {
    /// Creates the state machine with no other members. `generation` must be higher than any that
    /// this node has used before.
    pub fn new(
        me: NodeId,
        addr: SocketAddr,
        generation: u64,
        config: Config,
        seed: u64,
        now: MonoTime,
    ) -> Self {
        let me = Identity::new(me, addr, generation.min(identity::MAX_GENERATION));

        Self {
            swim: FocaAdapter::new(me.clone(), seed),
            me,
            config,
            seed,
            // The constant ("member" in ASCII) makes this sequence differ from foca's.
            rng: ChaCha8Rng::seed_from_u64(seed ^ 0x6d65_6d62_6572),
            now,
            timers: Timers::default(),
            table: MemberTable::default(),
            neighbors: Neighbors::default(),
            workers: Workers::default(),
            seed_member: None,
            removed: BTreeSet::new(),
            checks: Checks::default(),
            suspicions: Suspicions::default(),
            local_health: LocalHealth::new(now),
            heartbeats: HeartbeatMonitor::default(),
            load: LoadMonitor::new(config.probe_rtt),
            gossip_at: None,
            schedule: Schedule::new(now),
            rejoin_limiter: RejoinLimiter::default(),
            full_sync_limiter: FullSyncLimiter::new(now),
            has_left: false,
            deadline: Cell::new(None),
            rejected: 0,
            outputs: VecDeque::new(),
        }
    }

    /// Returns all other known members, including those that are down.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.table.iter().map(|(node, info)| info.as_member(node))
    }

    /// Returns Lifeguard's local health multiplier, by which this node slows its probes. It is 1 on
    /// a healthy node in a cluster that is not overloaded.
    pub fn local_health_multiplier(&self) -> u32 {
        self.local_health.multiplier().max(self.load.slowdown())
    }

    /// Returns the failure detector's evidence about every other member.
    pub fn member_health(&self) -> impl Iterator<Item = MemberHealth> {
        // Message times and suspicion deadlines use detector time, which pauses during local
        // stalls.
        let clock = self.detector_now();

        self.table.iter().map(move |(node, info)| MemberHealth {
            node,
            liveness: info.liveness,
            state_age: self.now.since(info.since),
            last_seen_ago: info.last_seen.map(|at| clock.since(at)),
            unresponsive: info.unresponsive,
            suspicion_remaining: self.suspicions.expires_at(node).map(|at| at.since(clock)),
        })
    }

    /// Returns true if `node` failed a direct check and has sent nothing to this node since. Other
    /// members may still be able to reach it.
    pub fn is_unresponsive(&self, node: NodeId) -> bool {
        self.table.get(node).is_some_and(|info| info.unresponsive)
    }

    /// Returns the member with this id, or `None` if it is unknown, removed or this node.
    pub fn member(&self, node: NodeId) -> Option<Member> {
        self.table.get(node).map(|info| info.as_member(node))
    }

    /// Returns the number of other members that are alive or suspect.
    pub fn live_count(&self) -> usize {
        self.table.live_count()
    }

    /// Returns the members that were added or removed since the last call, regardless of liveness.
    pub fn take_added_or_removed(&mut self) -> BTreeSet<NodeId> {
        self.table.take_added_or_removed()
    }

    /// Returns this node's current generation.
    pub fn generation(&self) -> u64 {
        self.me.generation
    }

    /// Returns the latest known generation of `node` and its liveness.
    pub fn member_generation(&self, node: NodeId) -> Option<(u64, Liveness)> {
        self.table
            .get(node)
            .map(|info| (info.generation, info.liveness))
    }

    /// Returns the time of the next announcements to members that are down or away.
    pub fn next_announce_at(&self) -> MonoTime {
        self.schedule.next_announce_at()
    }

    /// Returns the number of inputs that were dropped as malformed, misaddressed or over a limit.
    pub fn rejected(&self) -> u64 {
        self.rejected
    }

    /// Returns the entries that this node shares with other nodes: its own entry and the entries in
    /// foca's list.
    fn shared_entries(&self) -> Vec<MemberEntry> {
        let others = self
            .swim
            .members()
            .filter(|member| self.is_valid_peer(member.id().node));

        std::iter::once(self.own_entry())
            .chain(others.map(identity::to_entry))
            .take(MAX_MEMBERS)
            .collect()
    }

    fn own_entry(&self) -> MemberEntry {
        let me = FocaMember::new(self.me.clone(), self.swim.incarnation(), foca::State::Alive);
        identity::to_entry(&me)
    }

    /// Returns true unless `node` is this node or was removed from the cluster.
    fn is_valid_peer(&self, node: NodeId) -> bool {
        node != self.me.node && !self.removed.contains(&node)
    }

    /// Returns when [`Membership::handle_deadline`] must be called next, or `None` after leaving.
    pub fn deadline(&self) -> Option<MonoTime> {
        if self.has_left {
            return None;
        }

        if self.deadline.get().is_none() {
            self.deadline.set(self.earliest_deadline());
        }
        self.deadline.get()
    }

    fn earliest_deadline(&self) -> Option<MonoTime> {
        let deadlines = [
            self.timers.deadline(),
            self.next_heartbeat_deadline(),
            self.table.next_grace_end(),
            self.gossip_at,
            self.workers.deadline(),
            Some(self.schedule.deadline()),
            self.rejoin_limiter.deadline(),
        ];
        deadlines.into_iter().fold(None, earlier_deadline)
    }

    /// Runs the work that is due at `now`: probes, timeouts, gossip, announcements and push-pull.
    pub fn handle_deadline(&mut self, now: MonoTime) {
        if !self.begin_input(now) {
            return;
        }

        // Detect failures first, so that the messages below carry the results.
        while let Some(event) = self.timers.pop_due(now) {
            match event {
                TimerEvent::Probe => self.probe_next_neighbor(),
                TimerEvent::ProbeTimeout(node) => self.check_and_suspect(node),
                TimerEvent::CheckTimeout(node) => self.finish_check(node),
                TimerEvent::SuspicionTimeout(node) => self.handle_suspicion_timeout(node),
                TimerEvent::RenotifySuspect(node) => self.renotify_suspect(node),
                TimerEvent::UnresolvedSuspicionTimeout(node) => {
                    self.handle_unresolved_suspicion(node)
                }
            }
        }
        self.check_late_heartbeats();

        // These members were away, and have not returned within their grace period.
        while let Some(node) = self.table.overdue(now) {
            if let Some(change) = self.table.set_down(node, now) {
                self.report_change(change, None);
            }
        }

        self.gossip_if_due(now);
        self.forward_to_dependents();
        self.run_scheduled_work();
    }

    /// Removes and returns the next output. Drain the outputs after every input.
    pub fn poll_output(&mut self) -> Option<Output> {
        limits::shrink_if_empty(&mut self.outputs);
        self.outputs.pop_front()
    }

    /// Advances the time and detects local stalls before an input. Returns false if this node has
    /// left.
    fn begin_input(&mut self, now: MonoTime) -> bool {
        let deadline = self.deadline.take();
        let since_last_input = now.since(self.now);
        self.now = self.now.max(now);
        if self.has_left {
            return false;
        }

        if since_last_input > self.config.probe_rtt {
            self.compensate_for_stall(now);
        }

        // The caller follows every input with `handle_deadline` at the same instant. All work that
        // was due at the last call is therefore done, and no deadline can be overdue by more than
        // the time since that call.
        let delay = deadline.map_or(Duration::ZERO, |at| now.since(at).min(since_last_input));
        let previous_slowdown = self.load.slowdown();
        self.load.advance(self.now, delay);
        if self.load.slowdown() != previous_slowdown {
            self.schedule_probe();
        }

        true
    }

    /// Pauses detector time if this node has missed a deadline by more than a round trip.
    fn compensate_for_stall(&mut self, now: MonoTime) {
        let heartbeat_deadline = self.next_heartbeat_deadline();
        let tolerance = self.config.probe_rtt;
        let stall = self.timers.detect_stall(heartbeat_deadline, now, tolerance);

        // Other members may have marked this node as down. Start a push-pull to find out.
        if stall.is_some_and(|stall| stall > self.config.suspect_to_down) {
            self.schedule.push_pull_now(now);
        }
    }

    /// Returns the current detector time.
    fn detector_now(&self) -> MonoTime {
        self.timers.detector_time(self.now)
    }

    /// Drops this node's check and suspicion of `node`.
    fn stop_investigating(&mut self, node: NodeId) {
        self.suspicions.cancel(node);
        self.checks.cancel(node);
    }

    /// Counts an input that is dropped as invalid.
    fn reject(&mut self) {
        self.rejected += 1;
    }

    /// Records that `from` sent a message of another protocol, which shows that `from` is running.
    pub fn record_message(&mut self, from: NodeId, now: MonoTime) {
        if self.begin_input(now) && self.is_valid_peer(from) {
            self.on_direct_message(from);
        }
    }

    /// Pings `node`. The response needs no disk write, so a caller that waits for a slower response
    /// can detect early that the member is unreachable.
    pub fn ping(&mut self, node: NodeId, now: MonoTime) {
        if self.begin_input(now) {
            self.send_member_its_entry(node, Reply::Requested);
        }
    }

    /// Returns true if `node` has sent a direct message at or after `since`.
    pub fn was_seen_since(&self, node: NodeId, since: MonoTime) -> bool {
        let since = self.timers.detector_time(since);
        self.table
            .get(node)
            .and_then(|info| info.last_seen)
            .is_some_and(|at| at >= since)
    }

    fn send_entries(&mut self, to: NodeId, members: Vec<MemberEntry>, reply: Reply) {
        let message = Message::Members {
            members,
            reply_requested: reply == Reply::Requested,
        };
        self.send_message(to, message, Delivery::Stream);
    }

    /// Sends `message` to the address that the table has for `to`, if any.
    fn send_message(&mut self, to: NodeId, message: Message, delivery: Delivery) {
        let Some(info) = self.table.get(to) else {
            return;
        };

        self.outputs.push_back(Output::Send {
            to,
            addr: info.addr,
            message,
            datagram: delivery == Delivery::Datagram,
        });
    }

    /// Sends this node's entry for `node` to `node` itself, over a reliable stream.
    ///
    /// A suspect refutes the suspicion, and a member that is marked down rejoins. If a reply is
    /// requested, the member responds with its own entry.
    fn send_member_its_entry(&mut self, node: NodeId, reply: Reply) {
        if let Some(entry) = self.swim.find(node).map(identity::to_entry) {
            self.send_entries(node, vec![entry, self.own_entry()], reply);
        }
    }
}
