//! Simulated load on the ports whose traffic a canary release splits.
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
use peer_model::ids::TaskId;
use peer_model::traffic::TrafficCounts;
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
        if !self.has_clients
            || node.mesh.table.splits.is_empty()
            || node.core.is_none()
            || node.paused_until > ctx.now
        {
            return;
        }
        let (table, generation) = (node.mesh.table.clone(), node.generation);
        let mut report: BTreeMap<TaskId, TrafficCounts> = BTreeMap::new();
        for (port, split) in &table.splits {
            let targets = |backends: &Backends, is_canary| -> Vec<Target> {
                let target = |backend: &Backend| {
                    let behavior = connect(nodes, net, ctx.now, n, backend);
                    Target {
                        task: backend.task,
                        is_canary,
                        behavior,
                        counts: TrafficCounts::default(),
                    }
                };
                backends.iter().map(target).collect()
            };
            let (mut stable, mut canary) =
                (targets(&split.stable, false), targets(&split.canary, true));
            let is_http = table.options(*port).is_http();
            for _ in 0..REQUESTS_PER_SECOND {
                let is_canary = nodes[n].mesh.next_is_canary(*port, split.percent);
                self.send_request(
                    if is_canary {
                        [&mut canary, &mut stable]
                    } else {
                        [&mut stable, &mut canary]
                    },
                    is_http,
                );
            }
            for target in stable
                .iter()
                .chain(&canary)
                .filter(|target| target.counts != TrafficCounts::default())
            {
                check.record_traffic(ctx, &nodes[n], target);
                report.entry(target.task).or_default().add(&target.counts);
            }
        }
        if !report.is_empty() {
            let event = Box::new(Event::Mesh(MeshEvent::Traffic(
                report.into_iter().collect(),
            )));
            ctx.schedule_in(
                self.rng.below(REPORT_DELAY_US),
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
            let (first, len) = (self.rng.index(group.len()), group.len());
            for index in first..first + len {
                let target = &mut group[index % len];
                self.count_attempt(target, is_http);
                if target.behavior.is_some() {
                    return;
                }
            }
        }
    }

    fn count_attempt(
        &mut self,
        Target {
            behavior, counts, ..
        }: &mut Target,
        is_http: bool,
    ) {
        let fails = behavior.is_none_or(|behavior| {
            behavior == ImageBehavior::Flaky && self.rng.permille(FLAKY_PERMILLE)
        });
        if is_http {
            let factor = if *behavior == Some(ImageBehavior::Sluggish) {
                SLUGGISH_FACTOR
            } else {
                1
            };
            counts.requests += 1;
            counts.errors += u64::from(fails);
            counts.latency.record(Duration::from_micros(
                factor * self.rng.between(10 * MS, 30 * MS),
            ));
        } else {
            counts.connections += 1;
            counts.failed_connections += u64::from(fails);
        }
    }
}

/// Returns the behaviour of a backend's container if node `n` can connect to it.
fn connect(
    nodes: &Nodes,
    net: &Net,
    now: u64,
    n: usize,
    backend: &Backend,
) -> Option<ImageBehavior> {
    let o = nodes.index_of(backend.node)?;
    let is_reachable =
        o == n || !net.is_cut_any(n, o) && nodes[o].core.is_some() && nodes[o].paused_until <= now;
    let mut containers = nodes[o]
        .engine
        .running(backend.task)
        .filter(|_| is_reachable);
    containers
        .find(|c| !c.stopping && c.opens_at(backend.target) <= now)
        .map(|container| container.behavior)
}
