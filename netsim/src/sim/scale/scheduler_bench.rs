//! Scheduler benchmark: the leader's CPU time for tens of thousands of tasks.
//!
//! One real core is the leader. Every other node boots only long enough to send its records. A full
//! simulation with this many tasks would not fit in one process, and the leader does the same work
//! either way.

use crate::sim::clock::MS;
use crate::sim::identity::Identity;
use crate::sim::plan::ServiceParams;
use crate::sim::spec;
use peer_core::Core;
use peer_core::io::{Boot, Effect, Event, FirstBoot, Request, RequestId, Timing};
use peer_model::engine::{EngineEvent, EngineInfo};
use peer_model::ids::{ClusterId, NodeId};
use peer_model::limits::MAX_REPLICAS;
use peer_model::nodes::Availability;
use peer_model::time::{MonoTime, Now, WallTime};
use peer_model::trust::Role;
use peer_model::wire::codec;
use peer_model::wire::message::{MemberEntry, MemberState, Message};
use peer_model::wire::version::VersionRange;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

/// The result of the scheduler benchmark.
pub struct SchedulingResult {
    /// Number of tasks assigned to a node.
    pub placed: usize,
    /// Number of nodes that received a task.
    pub nodes_used: usize,
    /// Simulated time from the first operator request to the last assignment.
    pub took_ms: f64,
    /// CPU time that the leader used in that period.
    pub cpu_secs: f64,
    /// CPU time for one more planning pass after all tasks are assigned.
    pub replan_ms: f64,
}

struct BenchNode {
    core: Core,
    now: u64,
}

pub(super) fn clock_at(us: u64) -> Now {
    Now {
        mono: MonoTime(us),
        wall: WallTime(1_767_225_600_000 + us / 1_000),
    }
}

pub(super) fn id(n: usize) -> NodeId {
    NodeId::from_u128(0x5eed_0000 + ((n as u128) << 64))
}

fn addr(n: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, (n >> 8) as u8, n as u8], 7_373))
}

/// Returns the configuration of node `n`. Node 0 founds the cluster and admits the other `nodes`.
pub(super) fn boot_config(n: usize, nodes: usize) -> Boot {
    let identity = Identity::new(id(n), Role::Full);
    let admissions =
        |other| Identity::new(id(other), Role::Full).initial_values(format!("n{other}"), id(0));
    let first = FirstBoot {
        members: (n > 0).then(|| vec![member_entry(0)]),
        initial_values: if n == 0 {
            (1..nodes).flat_map(admissions).collect()
        } else {
            Vec::new()
        },
        network_settings: Default::default(),
        availability: Availability::Active,
        labels: BTreeMap::new(),
    };

    Boot {
        cluster: ClusterId::from_u128(7),
        node: id(n),
        role: Role::Full,
        signing_key: identity.signing_key(),
        secrets: identity.secrets([n as u8; 32]),
        boot_id: n as u64 + 1,
        machine_boot: None,
        hostname: format!("n{n}"),
        addr: addr(n),
        agent_version: "sim".to_owned(),
        protocol: VersionRange::CURRENT,
        timing: Timing::default(),
        network: peer_model::networks::NetworkSupport::Unavailable(String::new()),
        durable: BTreeMap::new(),
        first_boot: Some(first),
        alloc_record: Arc::new,
    }
}

fn member_entry(n: usize) -> MemberEntry {
    MemberEntry {
        node: id(n),
        addr: addr(n),
        generation: 1,
        incarnation: 0,
        state: MemberState::Alive,
    }
}

pub(super) fn engine_info() -> EngineInfo {
    EngineInfo {
        version: "28.2".into(),
        os: "linux".into(),
        arch: "x86_64".into(),
        nano_cpus: 64_000_000_000,
        memory_bytes: 256 << 30,
        has_live_restore: false,
        labels: BTreeMap::new(),
    }
}

impl BenchNode {
    /// Boots node `n` of a cluster with `nodes` nodes at the time `now`.
    fn boot(n: usize, nodes: usize, now: u64) -> Option<Self> {
        let core = Core::boot(boot_config(n, nodes), clock_at(now)).ok()?;
        let mut node = Self { core, now };
        node.execute_effects();
        Some(node)
    }

    /// Iterates over the node of each task that has one.
    fn assigned_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.core
            .inspect()
            .store()
            .tasks()
            .filter_map(|task| task.node)
    }

    fn dispatch(&mut self, event: Event) {
        self.core.handle(event, clock_at(self.now));
        self.execute_effects();
    }

    /// Executes the core's effects. Disk writes complete immediately, and messages are dropped.
    fn execute_effects(&mut self) {
        while let Some(effect) = self.core.poll_effect() {
            if let Effect::Persist { id, .. } = effect {
                self.core.handle(Event::Persisted(id), clock_at(self.now));
            }
        }
    }

    fn receive_records(&mut self, other: &Self, from: NodeId) {
        let records = other
            .core
            .inspect()
            .store()
            .records()
            .filter(|record| !record.key.is_ordered())
            .cloned()
            .collect();
        self.dispatch(Event::Message {
            from,
            bytes: codec::encode(&Message::Push { records }),
        });
    }

    /// Advances the time to `end`, and wakes the core at each of its deadlines.
    fn wake_until(&mut self, end: u64) {
        while let Some(due) = self.core.deadline().filter(|due| due.0 <= end) {
            self.now = due.0.max(self.now);
            self.dispatch(Event::Wake);
        }
        self.now = end.max(self.now);
    }
}

/// Returns a request that creates service number `n` with this many replicas.
fn create(n: usize, replicas: u64) -> Event {
    let params = ServiceParams::plain(replicas, 0);
    let spec_json = spec::spec_json(&format!("s{n}"), &params);
    Event::Request {
        id: RequestId(n as u64),
        options: Default::default(),
        request: Request::CreateService {
            spec_json,
            auth: None,
            existing_volumes: Vec::new(),
        },
    }
}

/// Returns a leader that has the records of `nodes` nodes and sees them all as alive.
fn leader_with_members(nodes: usize) -> Option<BenchNode> {
    let mut leader = BenchNode::boot(0, nodes, 0)?;
    leader.dispatch(Event::Engine(EngineEvent::Reachable(engine_info())));
    leader.wake_until(200 * MS);

    for n in 1..nodes {
        // Push the records before and after the engine event, as a real node would, so that no
        // sequence number is missing.
        let mut other = BenchNode::boot(n, nodes, leader.now)?;
        leader.receive_records(&other, id(n));
        other.dispatch(Event::Engine(EngineEvent::Reachable(engine_info())));
        leader.receive_records(&other, id(n));
    }

    let members = (1..nodes).map(member_entry).collect();
    let bytes = codec::encode(&Message::Members {
        members,
        reply_requested: false,
    });
    leader.dispatch(Event::Message { from: id(1), bytes });

    Some(leader)
}

/// Schedules `tasks` tasks of at least ten services on `nodes` nodes. `cpu` returns the CPU seconds
/// used by this process. Returns `None` if a core fails to boot.
pub fn run(nodes: usize, tasks: usize, cpu: fn() -> f64) -> Option<SchedulingResult> {
    let mut leader = leader_with_members(nodes)?;
    let services = tasks.min(10).max(tasks.div_ceil(MAX_REPLICAS as usize));
    let replicas = tasks / services;

    let start = leader.now;
    let cpu_at_start = cpu();
    for n in 0..services {
        leader.dispatch(create(n, replicas as u64));
    }

    // No node responds to the leader's probes, so the measurement must end before the leader
    // suspects them.
    while leader.assigned_nodes().count() < replicas * services && leader.now < start + 400 * MS {
        leader.wake_until(leader.now + MS);
    }
    let cpu_secs = cpu() - cpu_at_start;
    let took_us = leader.now - start;

    // Trigger exactly one more planning pass with a small change.
    leader.now += 300 * MS;
    leader.dispatch(Event::Wake);
    let cpu_before_replan = cpu();
    leader.dispatch(create(services, 1));
    leader.wake_until(leader.now + 300 * MS);
    let replan_secs = cpu() - cpu_before_replan;

    let used_nodes: BTreeSet<NodeId> = leader.assigned_nodes().collect();
    Some(SchedulingResult {
        placed: leader.assigned_nodes().count().min(tasks),
        nodes_used: used_nodes.len(),
        took_ms: took_us as f64 / 1e3,
        cpu_secs,
        replan_ms: replan_secs * 1e3,
    })
}
