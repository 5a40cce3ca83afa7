//! Scheduler benchmark: the leader's CPU time for tens of thousands of tasks.
//!
//! One real core is the leader. Every other node boots only long enough to send its records. A full
//! simulation with this many tasks would not fit in one process, and the leader does the same work
//! either way.

use super::super::spec;
use crate::sim::plan::SpecKnobs;
use peer_core::Core;
use peer_core::io::*;
use peer_model::engine::{EngineEvent, EngineInfo};
use peer_model::ids::{ClusterId, NodeId};
use peer_model::node::Availability;
use peer_model::time::{Mono, Now, Wall};
use peer_model::wire::codec;
use peer_model::wire::message::{MemberEntry, MemberState, Message};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

const MS: u64 = 1_000;

/// The result of the scheduler benchmark.
pub struct Placing {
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

struct Holder {
    core: Core,
    now: u64,
}

fn at(us: u64) -> Now {
    Now { mono: Mono(us), wall: Wall(1_767_225_600_000 + us / 1_000) }
}

fn id(n: usize) -> NodeId {
    NodeId::from_u128(0x5eed_0000 + ((n as u128) << 64))
}

fn addr(n: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, (n >> 8) as u8, n as u8], 7_373))
}

fn boot(n: usize, members: Option<Vec<MemberEntry>>) -> Boot {
    let join_secret = if members.is_none() { "secret".to_owned() } else { String::new() };
    let first = FirstBoot { members, join_secret, availability: Availability::Active, labels: BTreeMap::new() };
    Boot {
        cluster: ClusterId::from_u128(7),
        node: id(n),
        boot: n as u64 + 1,
        hostname: format!("n{n}"),
        addr: addr(n),
        agent_version: "sim".to_owned(),
        timing: Timing::default(),
        delivers: false,
        durable: BTreeMap::new(),
        first: Some(first),
        keep: Arc::new,
    }
}

fn entry(n: usize) -> MemberEntry {
    MemberEntry { node: id(n), addr: addr(n), bump: 1, incarnation: 0, state: MemberState::Alive }
}

fn engine() -> EngineInfo {
    EngineInfo {
        version: "28.2".into(),
        os: "linux".into(),
        arch: "x86_64".into(),
        nano_cpus: 64_000_000_000,
        memory_bytes: 256 << 30,
        labels: BTreeMap::new(),
    }
}

impl Holder {
    fn feed(&mut self, event: Event) {
        self.core.handle(event, at(self.now));
        self.carry_out();
    }

    /// Executes the core's effects. Disk writes complete immediately, and messages are dropped.
    fn carry_out(&mut self) {
        while let Some(effect) = self.core.poll_effect() {
            if let Effect::Persist { id, .. } = effect {
                self.core.handle(Event::Persisted(id), at(self.now));
            }
        }
    }

    fn hear_records(&mut self, other: &Self, from: NodeId) {
        let records = other.core.store().records().cloned().collect();
        self.feed(Event::Message { from, bytes: codec::encode(&Message::Push { records }) });
    }

    fn wake_until(&mut self, end: u64) {
        while let Some(due) = self.core.deadline().filter(|due| due.0 <= end) {
            self.now = due.0.max(self.now);
            self.feed(Event::Wake);
        }
        self.now = end.max(self.now);
    }
}

/// Returns a request that creates service number `n` with this many replicas.
fn create(n: usize, replicas: u64) -> Event {
    let knobs = SpecKnobs::plain(replicas, 0);
    let spec_json = spec::spec_json(&format!("s{n}"), &knobs);
    Event::Request { id: RequestId(n as u64), request: Request::CreateService { spec_json, auth: None } }
}

/// Schedules `tasks` tasks of ten services on `nodes` nodes. `cpu` returns the CPU seconds used by
/// this process. Returns `None` if a core fails to boot.
pub fn place(nodes: usize, tasks: usize, cpu: fn() -> f64) -> Option<Placing> {
    let mut holder = Holder { core: Core::boot(boot(0, None), at(0)).ok()?, now: 0 };
    holder.carry_out();
    holder.feed(Event::Engine(EngineEvent::Reachable(engine())));
    holder.wake_until(200 * MS);
    for n in 1..nodes {
        let mut other =
            Holder { core: Core::boot(boot(n, Some(vec![entry(0)])), at(holder.now)).ok()?, now: holder.now };
        other.carry_out();
        // Push the records before and after the engine event, as a real node would, so that no
        // sequence number is missing.
        holder.hear_records(&other, id(n));
        other.feed(Event::Engine(EngineEvent::Reachable(engine())));
        holder.hear_records(&other, id(n));
    }
    let members = (1..nodes).map(entry).collect();
    let told = codec::encode(&Message::Members { members, reply: false });
    holder.feed(Event::Message { from: id(1), bytes: told });

    let (start, before) = (holder.now, cpu());
    let services = 10.min(tasks);
    for n in 0..services {
        holder.feed(create(n, (tasks / services) as u64));
    }
    let placed = |holder: &Holder| holder.core.store().tasks().filter(|t| t.node.is_some()).count();
    // No node responds to the leader's probes, so the measurement must end before the leader
    // suspects them.
    while placed(&holder) < tasks / services * services && holder.now < start + 400 * MS {
        let next = holder.now + MS;
        holder.wake_until(next);
    }
    let (end, after) = (holder.now, cpu());
    // Trigger exactly one more planning pass with a small change.
    holder.now += 300 * MS;
    holder.feed(Event::Wake);
    let replan = cpu();
    holder.feed(create(services, 1));
    let next = holder.now + 300 * MS;
    holder.wake_until(next);
    let replan = cpu() - replan;
    let used = holder.core.store().tasks().filter_map(|t| t.node).collect::<std::collections::BTreeSet<_>>().len();
    Some(Placing {
        placed: placed(&holder).min(tasks),
        nodes_used: used,
        took_ms: (end - start) as f64 / 1e3,
        cpu_secs: after - before,
        replan_ms: replan * 1e3,
    })
}
