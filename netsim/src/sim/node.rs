//! Simulated machines. Each has clocks, a disk, a Docker Engine, a data plane, a router and an
//! agent process.

use super::clock::Clock;
use super::context::Context;
use super::disk::Disk;
use super::engine::{Engine, Host};
use super::event::SimEvent;
use super::identity::{Identity, Roster};
use super::mesh::Mesh;
use super::plan::{Fault, Plan};
use super::releases::NEXT_RELEASE;
use super::router::Router;
use super::standalone::Standalone;
use super::standby::storage::Storage;
use crate::rng::Rng;
use peer_core::Core;
use peer_core::io::{Event, FirstBoot};
use peer_model::https::{CertificateTable, JobId};
use peer_model::ids::NodeId;
use peer_model::record::Term;
use peer_model::trust::Role;
use peer_model::wire::version::VersionRange;
use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// A node that handles more events than this in one second is in a busy loop (violation `storm`).
const MAX_EVENTS_PER_SECOND: u32 = 60_000;

/// The minimum delay of a core's timer.
const MIN_TIMER_DELAY_US: u64 = 100;

/// The way in which an agent's process ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessEnd {
    /// The agent shuts down and closes its connections.
    Graceful,
    /// The process is killed. The machine and its containers keep running.
    Crash,
    /// The machine reboots, which also kills its containers.
    PowerLoss,
}

/// One run of a node's agent, from its start until its process ends.
#[derive(Debug, Clone, Copy)]
pub struct AgentProcess {
    /// The node's index.
    pub node: usize,
    /// The node's [`Node::generation`] during that run.
    pub generation: u32,
}

/// A simulated machine and its agent. All times are true time in microseconds.
pub struct Node {
    /// The node's position in [`Nodes`].
    pub index: usize,
    /// The node's id. It changes when the machine is replaced.
    pub id: NodeId,
    /// The agent's core. `None` while the process is not running.
    pub core: Option<Core>,
    /// Number of times the simulator has started the agent. This is separate from the generation in
    /// the membership protocol.
    pub generation: u32,
    /// When the agent last started.
    pub started_at: u64,
    /// The protocol versions of the release that the agent runs after its next start.
    pub installed_release: VersionRange,
    /// The protocol versions of the release with which the agent last started.
    running_release: VersionRange,
    /// The machine's clocks.
    pub clock: Clock,
    /// The machine's disk.
    pub disk: Disk,
    /// The machine's Docker Engine.
    pub engine: Engine,
    /// The process that enforces run permits without the agent.
    pub watchdog: super::watchdog::Watchdog,
    /// The node's data plane.
    pub mesh: Mesh,
    /// The certificates that the data plane serves.
    pub certificates: Arc<CertificateTable>,
    /// The jobs that the agent's issuer should run. Dropping a value cancels that job's run.
    pub acme_jobs: BTreeMap<JobId, Arc<()>>,
    /// The node's router on the cluster network.
    pub router: Router,
    /// The node's containers that are not tasks.
    pub standalone: Standalone,
    /// The data of the standby volumes.
    pub standby: Storage,
    /// The role that the plan gives to this machine and to its replacements.
    pub planned_role: Role,
    /// The node's keys and credential.
    pub identity: Identity,
    /// Whether the founder's first write admits the node, so that it needs no token.
    pub is_founding_member: bool,
    /// The members whose connections this node accepts.
    pub roster: Roster,
    /// The nodes whose connections this node rejects, each with its removal record.
    pub banned: BTreeMap<NodeId, Vec<u8>>,
    /// The settings for the agent's first boot on this machine.
    pub first_boot: Option<FirstBoot>,
    /// The process is frozen until this time.
    pub paused_until: u64,
    /// The process is slow until this time.
    pub slow_until: u64,
    /// Processing time of each event while the process is slow.
    pub slow_cost_us: u64,
    /// When a slow process has finished its current event.
    busy_until: u64,
    /// When the deferred events are retried. Later events queue behind them, even if the pause has
    /// been extended since.
    queued_until: u64,
    /// When the core's timer expires, or `u64::MAX` if it is not set.
    wake_at: u64,
    /// Whether the node is outside the cluster: it has not joined yet, was removed, or stays down
    /// permanently.
    pub gone: bool,
    /// Whether the agent has reported that it was removed from the cluster.
    pub removal_noticed: bool,
    /// When the agent starts again after a graceful stop.
    pub restart_at: Option<u64>,
    /// The offset of an active large clock jump, or 0.
    pub clock_jump_ms: i64,
    /// Whether other nodes reject this node's writes because its clock was days ahead. Replacing
    /// the machine resets it.
    pub writes_rejected: bool,
    /// Whether the machine has lost its power, and has not started since.
    pub is_off: bool,
    /// How often the machine has been powered off.
    pub reboots: u32,
    /// Whether the node's disk has ever been restored from a snapshot.
    pub was_restored: bool,
    /// Whether the next start is the first one from a restored disk.
    pub starts_from_snapshot: bool,
    /// When a disk write last failed.
    pub write_failed_at: u64,
    /// The engine's file system is nearly full until this time. `None` if it has never been.
    pub short_of_space_until: Option<u64>,
    events_this_second: u32,
}

impl Node {
    fn new(index: usize, plan: &Plan, rng: &mut Rng) -> Self {
        let conditions = &plan.conditions;
        let ppm = random_error(rng, u64::from(conditions.drift_ppm));
        let start_ms = i64::from(conditions.wall_start_s.unwrap_or(0)) * 1_000;
        let offset_ms = start_ms + random_error(rng, conditions.wall_offset_ms);
        let id = NodeId::from_u128(rng.next_u128());

        let restores_disks = plan
            .faults
            .iter()
            .any(|planned| matches!(planned.fault, Fault::DiskRollback { .. }));
        let standby = conditions.standby.as_ref();
        let planned_role = if index > 0 && conditions.workers.contains(&index) {
            Role::Worker
        } else {
            Role::Full
        };

        Self {
            index,
            id,
            core: None,
            generation: 0,
            started_at: 0,
            installed_release: VersionRange::CURRENT,
            running_release: VersionRange::CURRENT,
            clock: Clock::new(ppm, offset_ms),
            disk: Disk::new(restores_disks),
            engine: Engine::new(plan.seed, index, conditions.engine_latency_us),
            mesh: Mesh::default(),
            certificates: Arc::default(),
            acme_jobs: BTreeMap::new(),
            router: Router::new(plan, index),
            standalone: Standalone::default(),
            standby: Storage::new(standby.map_or_else(Vec::new, |all| all.volumes.clone())),
            planned_role,
            identity: Identity::new(id, planned_role),
            is_founding_member: index < plan.nodes,
            roster: Roster::default(),
            banned: BTreeMap::new(),
            first_boot: None,
            watchdog: super::watchdog::Watchdog::default(),
            paused_until: 0,
            slow_until: 0,
            slow_cost_us: 0,
            busy_until: 0,
            queued_until: 0,
            wake_at: u64::MAX,
            // Nodes that join later are not in the cluster yet.
            gone: index >= plan.nodes,
            removal_noticed: false,
            restart_at: None,
            clock_jump_ms: 0,
            writes_rejected: false,
            is_off: false,
            reboots: 0,
            was_restored: false,
            starts_from_snapshot: false,
            write_failed_at: 0,
            short_of_space_until: None,
            events_this_second: 0,
        }
    }

    /// Returns whether this generation of the agent is still running.
    pub fn is_running(&self, generation: u32) -> bool {
        self.generation == generation && self.core.is_some()
    }

    /// Returns the agent's latest run.
    pub fn process(&self) -> AgentProcess {
        AgentProcess {
            node: self.index,
            generation: self.generation,
        }
    }

    /// Returns whether the process is frozen at the true time `now`.
    pub fn is_paused(&self, now: u64) -> bool {
        self.paused_until > now
    }

    /// Returns whether the agent is running and is not frozen.
    pub fn is_awake(&self, now: u64) -> bool {
        self.core.is_some() && !self.is_paused(now)
    }

    /// Returns whether the agent is running, and is a worker according to its own records.
    pub fn is_worker(&self) -> bool {
        self.core
            .as_ref()
            .is_some_and(|core| core.query().role(self.id) == Role::Worker)
    }

    /// Returns whether this node's transport accepts the credential of `peer`.
    pub fn accepts(&self, peer: &Node) -> bool {
        self.roster
            .accepts(&peer.identity, |node| self.banned.contains_key(&node))
    }

    /// Returns whether the agent last started as the next release.
    pub fn runs_next_release(&self) -> bool {
        self.running_release == NEXT_RELEASE
    }

    /// Returns the term in which the node holds the lease according to its own clock.
    pub fn held_term(&self, now: u64) -> Option<Term> {
        self.core
            .as_ref()?
            .inspect()
            .lease()
            .held_term(self.clock.now(now).mono)
    }

    /// Returns the engine, and the parts of the machine that the engine reads.
    pub fn engine_and_host(&mut self) -> (&mut Engine, Host<'_>) {
        let host = Host {
            node: self.index,
            generation: self.generation,
            core: self.core.as_ref(),
            clock: &self.clock,
        };
        (&mut self.engine, host)
    }

    /// Prepares for a new agent process. The caller boots the core.
    pub fn begin_generation(&mut self, ctx: &mut Context) {
        self.generation += 1;
        self.started_at = ctx.now;
        self.is_off = false;
        self.running_release = self.installed_release;
        self.roster = Roster::new(&self.identity);
        self.busy_until = 0;
        self.wake_at = u64::MAX;
        self.restart_at = None;
        self.mesh.restart(ctx, self.index, self.generation);
        self.certificates = Arc::default();
        self.acme_jobs.clear();
    }

    /// Pauses the process. Never shortens an existing pause, so that the deferred events keep their
    /// order.
    pub fn pause(&mut self, until: u64) {
        self.paused_until = self.paused_until.max(until);
    }

    /// Undoes a large clock jump.
    pub fn correct_clock(&mut self) {
        self.clock.jump(-self.clock_jump_ms);
        self.clock_jump_ms = 0;
    }

    /// Offers an event to the process. Returns the time at which to offer it again if the process
    /// is paused or busy.
    pub fn defer(&mut self, event: &SimEvent, now: u64) -> Option<u64> {
        let free_at = self.paused_until.max(self.busy_until);
        if free_at <= now {
            if self.slow_until > now {
                self.busy_until = now + self.slow_cost_us;
            }
            return None;
        }

        if matches!(event, SimEvent::LinkTimeout { .. }) {
            return None;
        }

        self.queued_until = if self.queued_until > now {
            self.queued_until.min(free_at)
        } else {
            free_at
        };
        Some(self.queued_until)
    }

    /// Passes an event to the core. Returns false if the agent is not running.
    pub fn handle(&mut self, event: Event, now: u64) -> bool {
        let Some(core) = self.core.as_mut() else {
            return false;
        };

        self.events_this_second += 1;
        core.handle(event, self.clock.now(now));
        true
    }

    /// Reports a busy loop. Must be called once per second.
    pub fn check_event_rate(&mut self, ctx: &mut Context) {
        let count = std::mem::take(&mut self.events_this_second);
        if count > MAX_EVENTS_PER_SECOND {
            ctx.report_violation("storm", || {
                format!("n{} handled {count} events within a second", self.index)
            });
        }
    }

    /// Handles an expired timer. Returns the event for the core if its deadline has been reached.
    pub fn wake(&mut self, ctx: &mut Context, generation: u32) -> Option<Event> {
        if !self.is_running(generation) || self.wake_at > ctx.now {
            return None;
        }

        self.wake_at = u64::MAX;

        if self.deadline().is_some_and(|due| due <= ctx.now) {
            return Some(Event::Wake);
        }

        self.schedule_wake(ctx);
        None
    }

    /// Sets the timer to the core's deadline, unless it already expires earlier.
    pub fn schedule_wake(&mut self, ctx: &mut Context) {
        let Some(at) = self.deadline() else { return };
        let at = at.max(ctx.now + MIN_TIMER_DELAY_US);

        if at < self.wake_at {
            self.wake_at = at;
            ctx.schedule_at(
                at,
                SimEvent::Wake {
                    node: self.index,
                    generation: self.generation,
                },
            );
        }
    }

    /// Returns the core's deadline in true time.
    fn deadline(&self) -> Option<u64> {
        let deadline = self.core.as_ref()?.deadline()?;
        Some(self.clock.true_time_of(deadline))
    }
}

/// Returns a random clock error in `-max..=max`.
fn random_error(rng: &mut Rng, max: u64) -> i64 {
    rng.below(2 * max + 1) as i64 - max as i64
}

/// All machines, including those that join later. Dereferences to a slice.
pub struct Nodes {
    nodes: Vec<Node>,
    by_id: BTreeMap<NodeId, usize>,
    /// The former ids of machines that were replaced.
    pub replaced: Vec<NodeId>,
}

impl Nodes {
    /// Creates the machines of a plan, with random ids and clock errors. No agent is running yet.
    pub fn new(plan: &Plan, rng: &mut Rng) -> Self {
        let nodes: Vec<Node> = (0..plan.total_nodes())
            .map(|index| Node::new(index, plan, rng))
            .collect();
        let by_id = nodes.iter().map(|node| (node.id, node.index)).collect();

        Self {
            nodes,
            by_id,
            replaced: Vec::new(),
        }
    }

    /// Returns whether a node is a running member that has its original disk, and whose writes are
    /// not rejected.
    pub fn is_intact(&self, id: NodeId) -> bool {
        let Some(n) = self.index_of(id) else {
            return false;
        };

        let node = &self[n];
        let is_running_member = node.core.is_some() && !node.gone;
        is_running_member && !node.was_restored && !node.writes_rejected
    }

    /// Returns whether the machine of a node was replaced, or is outside the cluster.
    pub fn is_lost(&self, id: NodeId) -> bool {
        self.index_of(id).is_none_or(|n| self[n].gone)
    }

    /// Returns whether the machine of a node has no power, or was replaced.
    pub fn is_off(&self, id: NodeId) -> bool {
        self.index_of(id).is_none_or(|n| self[n].is_off)
    }

    /// Returns the index of the node with this id, or `None` if its machine was replaced.
    pub fn index_of(&self, node: NodeId) -> Option<usize> {
        self.by_id.get(&node).copied()
    }

    /// Returns a node's name for log messages, such as `n3`.
    pub fn name(&self, node: NodeId) -> String {
        self.index_of(node)
            .map_or_else(|| "a replaced machine".to_owned(), |n| format!("n{n}"))
    }

    /// Returns the index and the core of each member whose agent is running.
    pub fn running_cores(&self) -> impl Iterator<Item = (usize, &Core)> {
        self.nodes
            .iter()
            .enumerate()
            .filter(|(_, node)| !node.gone)
            .filter_map(|(n, node)| Some((n, node.core.as_ref()?)))
    }

    /// Returns the node that holds the lease according to its own clock. After a pause that stopped
    /// its clocks, a deposed leader does so too, so the highest term counts.
    pub fn leader(&self, now: u64) -> Option<usize> {
        self.iter()
            .filter(|node| !node.gone && !node.clock.is_stopped(now))
            .filter_map(|node| Some((node.held_term(now)?, node.index)))
            .max()
            .map(|(_, n)| n)
    }

    /// Like [`Nodes::leader`], but also returns the leader's core.
    pub fn leader_core(&self, now: u64) -> Option<(usize, &Core)> {
        let leader = self.leader(now)?;
        Some((leader, self[leader].core.as_ref()?))
    }

    /// Returns the nodes that can respond to a client, starting at index `from` and wrapping
    /// around.
    pub fn responsive(&self, from: usize, now: u64) -> impl Iterator<Item = usize> {
        (0..self.len())
            .map(move |n| (from + n) % self.len())
            .filter(move |n| self[*n].is_awake(now) && self[*n].restart_at.is_none())
    }

    /// Changes the id of machine `n`, which has not joined yet. Returns the previous id.
    pub fn set_id(&mut self, n: usize, id: NodeId) -> NodeId {
        let old = std::mem::replace(&mut self.nodes[n].id, id);
        self.by_id.remove(&old);
        self.by_id.insert(id, n);
        old
    }

    /// Replaces machine `n` with an empty one that has the given id.
    pub fn replace(&mut self, n: usize, id: NodeId) {
        let old = self.set_id(n, id);
        self.replaced.push(old);

        let node = &mut self.nodes[n];
        node.is_founding_member = false;
        node.first_boot = None;
        node.banned.clear();

        node.correct_clock();
        node.clock.reset_max_offset();

        node.writes_rejected = false;
        node.was_restored = false;
        node.starts_from_snapshot = false;

        node.disk.wipe();
        node.engine.wipe();
        node.standby.wipe();
        node.router.reset();
        node.standalone = Standalone::default();
    }
}

impl Deref for Nodes {
    type Target = [Node];

    fn deref(&self) -> &[Node] {
        &self.nodes
    }
}

impl DerefMut for Nodes {
    fn deref_mut(&mut self) -> &mut [Node] {
        &mut self.nodes
    }
}
