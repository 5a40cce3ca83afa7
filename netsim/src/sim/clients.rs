//! Simulated clients of the published ports.
//!
//! A request enters at a random node. It retries another backend after a refusal, and waits briefly
//! if the port has no backends.

use super::check::mesh::{RequestFailure, check_failed_request};
use super::clock::{MS, SECOND};
use super::context::Context;
use super::event::SimEvent;
use super::net::Net;
use super::node::Nodes;
use super::plan::Plan;
use crate::rng::Rng;
use peer_model::ids::{NodeId, TaskId};
use peer_model::spec::Protocol;
use std::collections::{BTreeMap, BTreeSet};

// These limits match those of the agent's real data plane.
const MAX_TRIES: usize = 4;
const NO_BACKEND_TIMEOUT_US: u64 = 5 * SECOND;
const CONNECT_TIMEOUT_US: u64 = SECOND;

/// A client request in progress.
#[derive(Debug)]
struct ClientRequest {
    port: u16,
    node: usize,
    generation: u32,
    tried: BTreeSet<TaskId>,
    started_at: u64,
    /// The errors of the attempts so far.
    errors: Vec<String>,
    /// The backend that is serving the request: node index, container name and start count.
    backend: Option<(usize, String, u32)>,
}

/// The simulated clients of the published ports.
#[derive(Debug)]
pub struct Clients {
    rng: Rng,
    /// Mean time between requests, or 0 for no requests.
    interval_us: u64,
    /// Requests in progress, by id.
    open: BTreeMap<u64, ClientRequest>,
    last_id: u64,
    /// Number of requests that were served.
    pub served: u64,
    /// Number of requests that failed.
    pub failed: u64,
}

impl Clients {
    /// Creates the clients of a plan.
    pub fn new(plan: &Plan) -> Self {
        Self {
            rng: Rng::for_purpose(plan.seed, "clients"),
            interval_us: plan.conditions.client_interval_ms * MS,
            open: BTreeMap::new(),
            last_id: 0,
            served: 0,
            failed: 0,
        }
    }

    /// Sends a request to a random port on a random node, and schedules the next request.
    pub fn start_request(&mut self, ctx: &mut Context, nodes: &mut Nodes, net: &mut Net) {
        if self.interval_us == 0 {
            return;
        }
        let wait = self.rng.exponential(self.interval_us).max(50);
        ctx.schedule_in(wait, SimEvent::NewClientRequest);
        let up: Vec<usize> = (0..nodes.len())
            .filter(|n| nodes[*n].core.is_some() && nodes[*n].paused_until <= ctx.now)
            .collect();
        let Some(node) = self.rng.pick(&up).copied() else {
            return;
        };
        let ports: Vec<u16> = nodes[node]
            .mesh
            .table
            .ports
            .keys()
            .filter(|(p, _)| *p == Protocol::Tcp)
            .map(|(_, n)| *n)
            .collect();
        let Some(port) = self.rng.pick(&ports).copied() else {
            return;
        };
        self.last_id += 1;
        let id = self.last_id;
        let request = ClientRequest {
            port,
            node,
            generation: nodes[node].generation,
            tried: BTreeSet::new(),
            started_at: ctx.now,
            errors: Vec::new(),
            backend: None,
        };
        self.open.insert(id, request);
        self.try_backend(ctx, nodes, net, id);
    }

    /// Retries or times out the requests that are waiting for a backend on this node.
    pub fn retry_waiting(&mut self, ctx: &mut Context, nodes: &mut Nodes, node: usize) {
        for id in std::mem::take(&mut nodes[node].mesh.waiting) {
            let has_timed_out = |request: &ClientRequest| {
                nodes[node].is_running(request.generation)
                    && request.started_at + NO_BACKEND_TIMEOUT_US < ctx.now
            };
            if self.open.get(&id).is_some_and(has_timed_out) {
                self.fail(ctx, id, RequestFailure::NoBackend);
            } else {
                ctx.schedule_in(0, SimEvent::ClientTry(id));
            }
        }
    }

    /// Sends the request to the next backend. If there is none, the request waits or times out.
    pub fn try_backend(&mut self, ctx: &mut Context, nodes: &mut Nodes, net: &mut Net, id: u64) {
        let now = ctx.now;
        let Some(request) = self.open.get_mut(&id) else {
            return;
        };
        let node = request.node;
        if !nodes[node].is_running(request.generation) {
            // The entry node has stopped. No guarantee covers this, so it does not count as a
            // failure.
            self.open.remove(&id);
            return;
        }
        let mesh = &mut nodes[node].mesh;
        let table = mesh.table.clone();
        let Some(backends) = mesh.next_backends(&table, (Protocol::Tcp, request.port)) else {
            self.open.remove(&id);
            return;
        };
        let chosen = backends.iter().find(|b| !request.tried.contains(&b.task));
        let Some(backend) = chosen.filter(|_| request.tried.len() < MAX_TRIES) else {
            if now >= request.started_at + NO_BACKEND_TIMEOUT_US {
                self.fail(ctx, id, RequestFailure::NoBackend);
                return;
            }
            if request.tried.len() >= backends.len() {
                request.tried.clear();
            }
            if backends.is_empty() {
                mesh.waiting.push(id);
            } else {
                ctx.schedule_in(50 * MS, SimEvent::ClientTry(id));
            }
            return;
        };
        request.tried.insert(backend.task);
        let target = nodes.index_of(backend.node);
        let delay = if target == Some(node) {
            100
        } else {
            net.latency() * 2
        };
        nodes[node].mesh.track_in_transit(now + delay);
        ctx.schedule_in(
            delay,
            SimEvent::ClientArrive {
                id,
                task: backend.task,
                at: backend.node,
                port: backend.target,
            },
        );
    }

    /// Handles a request that reaches its backend, which accepts or refuses it.
    pub fn arrive(
        &mut self,
        ctx: &mut Context,
        nodes: &mut Nodes,
        net: &Net,
        id: u64,
        (task, backend_node, port): (TaskId, NodeId, u16),
    ) {
        let now = ctx.now;
        let Some(request) = self.open.get(&id) else {
            return;
        };
        let from = request.node;
        let Some(target) = nodes.index_of(backend_node) else {
            return;
        };
        let reachable =
            from == target || (!net.is_cut_any(from, target) && nodes[target].core.is_some());
        if !reachable || nodes[target].paused_until > now {
            self.refuse(
                ctx,
                id,
                CONNECT_TIMEOUT_US,
                format!("n{target} is unreachable"),
            );
            return;
        }
        let node = &mut nodes[target];
        let admitted = from == target
            || node
                .mesh
                .table
                .local_targets
                .contains_key(&(task, (Protocol::Tcp, port)));
        if !admitted
            && !node
                .mesh
                .table
                .ports
                .contains_key(&(Protocol::Tcp, request.port))
        {
            // An operator has just added or removed the port, and only one of the two nodes has the
            // change. This is no error of a replica: the port has no backend here.
            return ctx.schedule_in(MS, SimEvent::ClientTry(id));
        }
        let serving = node
            .engine
            .containers
            .iter_mut()
            .find(|(_, c)| c.plan.task == task && c.is_running());
        let Some((name, container)) =
            serving.filter(|(_, c)| admitted && c.opens_at(port) <= now && !c.stopping)
        else {
            let reason = if admitted {
                "refused the connection"
            } else {
                "is not in its node's route table"
            };
            self.refuse(ctx, id, MS, format!("task {task} on n{target} {reason}"));
            return;
        };
        container.requests += 1;
        let (name, start_count) = (name.clone(), container.start_count);
        node.mesh.open_connection(task, id, now);
        if let Some(request) = self.open.get_mut(&id) {
            request.backend = Some((target, name, start_count));
        }
        let delay = MS + self.rng.exponential(30 * MS);
        ctx.schedule_in(delay, SimEvent::ClientDone { id, task });
    }

    fn refuse(&mut self, ctx: &mut Context, id: u64, after: u64, reason: String) {
        if let Some(request) = self.open.get_mut(&id) {
            request.errors.push(reason);
            ctx.schedule_in(after, SimEvent::ClientTry(id));
        }
    }

    /// Ends a request that its backend has finished. It fails if the container exited meanwhile.
    pub fn finish(&mut self, ctx: &mut Context, nodes: &mut Nodes, id: u64, task: TaskId) {
        let Some((target, name, start_count)) = self.open.get(&id).and_then(|r| r.backend.clone())
        else {
            return;
        };
        let node = &mut nodes[target];
        node.mesh.close_connection(task, id);
        let container = node
            .engine
            .containers
            .get_mut(&name)
            .filter(|c| c.start_count == start_count);
        let (alive, killed) = match container {
            Some(c) => {
                c.requests = c.requests.saturating_sub(1);
                (c.is_running(), c.killed)
            }
            None => (false, false),
        };
        if alive {
            self.served += 1;
            self.open.remove(&id);
        } else if killed {
            self.open.remove(&id);
        } else {
            self.fail(ctx, id, RequestFailure::ContainerExited);
        }
    }

    fn fail(&mut self, ctx: &mut Context, id: u64, reason: RequestFailure) {
        let Some(request) = self.open.remove(&id) else {
            return;
        };
        self.failed += 1;
        check_failed_request(
            ctx,
            request.node,
            request.port,
            request.started_at,
            reason,
            &request.errors,
        );
    }
}
