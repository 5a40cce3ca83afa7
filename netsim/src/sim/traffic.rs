//! Simulated load on the ports and routes whose traffic a canary release splits.
//!
//! The analysis needs hundreds of requests per second, which would be too many events. Each node
//! therefore routes the requests of a whole second at once, and reports their counts to its core
//! as the data plane does. `clients` sends the individual requests, which are not counted.

use super::check::canary_analysis::AnalysisChecker;
use super::clock::MS;
use super::context::Context;
use super::engine::ImageBehavior;
use super::event::SimEvent;
use super::net::Net;
use super::node::Nodes;
use super::plan::Plan;
use crate::rng::Rng;
use peer_core::io::{Event, MeshEvent};
use peer_model::canary::traffic::TrafficCounts;
use peer_model::ids::TaskId;
use peer_routing::{Backend, Backends};
use std::collections::BTreeMap;
use std::time::Duration;

/// The requests per second that each node receives on each split port.
const REQUESTS_PER_SECOND: usize = 40;
/// The real data plane reports its counts at this interval.
const REPORT_DELAY_US: u64 = 500 * MS;
/// The share of the requests that a `-flaky` container fails.
const FLAKY_PERMILLE: u32 = 200;
/// How many times slower a `-sluggish` container responds.
const SLUGGISH_FACTOR: u64 = 5;

/// The two groups of backends of a split port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Group {
    Stable,
    Canary,
}

/// A backend as one node experiences it during one second.
#[derive(Debug)]
pub struct Target {
    /// The backend's task.
    pub task: TaskId,
    /// Whether the route table has it in the canary group.
    pub is_canary: bool,
    /// The behaviour of its container, or `None` if the node cannot connect to it.
    pub behavior: Option<ImageBehavior>,
    /// The attempts that it has received.
    pub counts: TrafficCounts,
}

/// The clients that cause the load.
#[derive(Debug)]
pub struct Traffic {
    rng: Rng,
    has_clients: bool,
}

impl Traffic {
    /// Creates the load of a plan.
    pub fn new(plan: &Plan) -> Self {
        Self {
            rng: Rng::for_purpose(plan.seed, "traffic"),
            has_clients: plan.conditions.client_interval_ms > 0,
        }
    }

    /// Sends the requests of one second through node `n`.
    pub fn send(
        &mut self,
        ctx: &mut Context,
        nodes: &mut Nodes,
        net: &Net,
        check: &mut AnalysisChecker,
        n: usize,
    ) {
        let node = &nodes[n];
        if !self.has_clients || !node.mesh.table.has_splits() {
            return;
        }
        if !node.is_awake(ctx.now) {
            return;
        }

        let table = node.mesh.table.clone();
        let generation = node.generation;
        let mut report: BTreeMap<TaskId, TrafficCounts> = BTreeMap::new();
        for (frontend, _) in table.frontends() {
            let Some(split) = table.split(frontend) else {
                continue;
            };

            let mut stable = targets(nodes, net, ctx.now, n, &split.stable, Group::Stable);
            let mut canary = targets(nodes, net, ctx.now, n, &split.canary, Group::Canary);

            let is_http = table.options(frontend).is_http();
            for _ in 0..REQUESTS_PER_SECOND {
                let groups = if nodes[n].mesh.next_is_canary(frontend, split.percent) {
                    [&mut canary, &mut stable]
                } else {
                    [&mut stable, &mut canary]
                };
                self.send_request(groups, is_http);
            }

            for target in stable.iter().chain(&canary) {
                if target.counts != TrafficCounts::default() {
                    check.record_traffic(ctx, &nodes[n], target);
                    report.entry(target.task).or_default().add(&target.counts);
                }
            }
        }

        if !report.is_empty() {
            let counts = report.into_iter().collect();
            let event = Box::new(Event::Mesh(MeshEvent::Traffic(counts)));
            let delay = self.rng.below(REPORT_DELAY_US);
            ctx.schedule_in(
                delay,
                SimEvent::Report {
                    node: n,
                    generation,
                    event,
                },
            );
        }
    }

    /// Tries the backends of both groups in order until one accepts the connection.
    fn send_request(&mut self, groups: [&mut Vec<Target>; 2], is_http: bool) {
        for group in groups {
            let len = group.len();
            let first = self.rng.index(len);
            for index in first..first + len {
                let target = &mut group[index % len];
                self.count_attempt(target, is_http);
                if target.behavior.is_some() {
                    return;
                }
            }
        }
    }

    /// Adds one attempt to the counts of a backend: a request on an HTTP port, or else a
    /// connection.
    fn count_attempt(&mut self, target: &mut Target, is_http: bool) {
        let fails = match target.behavior {
            None => true,
            Some(ImageBehavior::Flaky) => self.rng.permille(FLAKY_PERMILLE),
            Some(_) => false,
        };

        let counts = &mut target.counts;
        if is_http {
            let mut latency_us = self.rng.between(10 * MS, 30 * MS);
            if target.behavior == Some(ImageBehavior::Sluggish) {
                latency_us *= SLUGGISH_FACTOR;
            }
            counts.requests += 1;
            counts.errors += u64::from(fails);
            counts.latency.record(Duration::from_micros(latency_us));
        } else {
            counts.connections += 1;
            counts.failed_connections += u64::from(fails);
        }
    }
}

/// Returns the backends of a group as node `n` finds them, with empty counts.
fn targets(
    nodes: &Nodes,
    net: &Net,
    now: u64,
    n: usize,
    backends: &Backends,
    group: Group,
) -> Vec<Target> {
    backends
        .iter()
        .map(|backend| Target {
            task: backend.task,
            is_canary: group == Group::Canary,
            behavior: connect(nodes, net, now, n, backend),
            counts: TrafficCounts::default(),
        })
        .collect()
}

/// Returns the behaviour of a backend's container if node `n` can connect to it.
fn connect(
    nodes: &Nodes,
    net: &Net,
    now: u64,
    n: usize,
    backend: &Backend,
) -> Option<ImageBehavior> {
    let host = nodes.index_of(backend.node)?;
    let is_connected = !net.is_cut_any(n, host) && nodes[host].is_awake(now);
    if host != n && !is_connected {
        return None;
    }

    nodes[host]
        .engine
        .running(backend.task)
        .find(|container| !container.stopping && container.opens_at(backend.target) <= now)
        .map(|container| container.behavior)
}
