//! Simulated clients of the published ports and the routes.
//!
//! A request enters at a random node. It retries another backend after a refusal, and waits briefly
//! if the port has no backends.

use super::check::mesh::{RequestFailure, check_failed_request};
use super::clock::{MS, SECOND};
use super::context::Context;
use super::event::{Destination, SimEvent};
use super::net::Net;
use super::node::Nodes;
use super::plan::Plan;
use crate::rng::Rng;
use peer_model::ids::TaskId;
use peer_model::spec::Protocol;
use peer_routing::Frontend;
use std::collections::{BTreeMap, BTreeSet};

// These limits match those of the agent's real data plane.
/// The maximum number of backends that a request tries.
const MAX_TRIES: usize = 4;
/// How long a request waits for a backend that accepts it.
const NO_BACKEND_TIMEOUT_US: u64 = 5 * SECOND;
/// How long a connection to an unreachable node takes to fail.
const CONNECT_TIMEOUT_US: u64 = SECOND;

/// A client request in progress.
#[derive(Debug)]
struct ClientRequest {
    /// The published port or the route.
    frontend: Frontend,
    /// The node at which the request entered the cluster.
    node: usize,
    /// The generation of that node's agent.
    generation: u32,
    tried: BTreeSet<TaskId>,
    started_at: u64,
    /// The errors of the attempts so far.
    errors: Vec<String>,
    /// The container that is serving the request.
    backend: Option<ServingContainer>,
}

/// One run of a container that has accepted a request.
#[derive(Debug, Clone)]
struct ServingContainer {
    node: usize,
    name: String,
    start_count: u32,
}

/// The simulated clients of the published ports and the routes.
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

    /// Sends a request to a random frontend on a random node, and schedules the next request.
    pub fn start_request(&mut self, ctx: &mut Context, nodes: &mut Nodes, net: &mut Net) {
        if self.interval_us == 0 {
            return;
        }

        let wait = self.rng.exponential(self.interval_us).max(50);
        ctx.schedule_in(wait, SimEvent::NewClientRequest);

        let up: Vec<usize> = (0..nodes.len())
            .filter(|n| nodes[*n].is_awake(ctx.now))
            .collect();
        let Some(node) = self.rng.pick(&up).copied() else {
            return;
        };

        let frontends: Vec<Frontend> = nodes[node]
            .mesh
            .table
            .frontends()
            .map(|(frontend, _)| frontend)
            .filter(|frontend| frontend.protocol() == Protocol::Tcp)
            .collect();
        let Some(frontend) = self.rng.pick(&frontends).copied() else {
            return;
        };

        self.last_id += 1;
        let id = self.last_id;
        let request = ClientRequest {
            frontend,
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
        let Some(backends) = mesh.next_backends(&table, request.frontend) else {
            // The port or the route was removed.
            self.open.remove(&id);
            return;
        };

        let chosen = backends
            .iter()
            .find(|backend| !request.tried.contains(&backend.task));
        let Some(backend) = chosen.filter(|_| request.tried.len() < MAX_TRIES) else {
            if now >= request.started_at + NO_BACKEND_TIMEOUT_US {
                self.fail(ctx, id, RequestFailure::NoBackend);
                return;
            }

            // Start another round once every backend has refused the request.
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

        let destination = Destination {
            task: backend.task,
            node: backend.node,
            port: backend.target,
        };
        ctx.schedule_in(delay, SimEvent::ClientArrive { id, destination });
    }

    /// Handles a request that reaches its backend, which accepts or refuses it.
    pub fn arrive(
        &mut self,
        ctx: &mut Context,
        nodes: &mut Nodes,
        net: &Net,
        id: u64,
        destination: Destination,
    ) {
        let Destination { task, port, .. } = destination;
        let now = ctx.now;
        let Some(request) = self.open.get(&id) else {
            return;
        };

        let Some(target) = nodes.index_of(destination.node) else {
            return;
        };

        let is_local = request.node == target;
        let is_connected = !net.is_cut_any(request.node, target) && nodes[target].core.is_some();
        let is_reachable = is_local || is_connected;
        if !is_reachable || nodes[target].is_paused(now) {
            let reason = format!("n{target} is unreachable");
            self.refuse(ctx, id, CONNECT_TIMEOUT_US, reason);
            return;
        }

        // A node accepts a request from another node only for a task in its own route table.
        let node = &mut nodes[target];
        let table = &node.mesh.table;
        if !is_local
            && !table
                .local_targets
                .contains_key(&(task, (Protocol::Tcp, port)))
        {
            if table.backends(request.frontend).is_some() {
                let reason = format!("task {task} on n{target} is not in its node's route table");
                self.refuse(ctx, id, MS, reason);
            } else {
                // An operator has just added or removed the port, and only one of the two nodes
                // has the change. The replica is not at fault, so no error is recorded.
                ctx.schedule_in(MS, SimEvent::ClientTry(id));
            }
            return;
        }

        let accepting = node
            .engine
            .containers
            .iter_mut()
            .find(|(_, container)| container.plan.task == task && container.is_running())
            .filter(|(_, container)| container.opens_at(port) <= now && !container.stopping);
        let Some((name, container)) = accepting else {
            let reason = format!("task {task} on n{target} refused the connection");
            self.refuse(ctx, id, MS, reason);
            return;
        };

        container.requests += 1;
        node.mesh.open_connection(task, id, now);
        if let Some(request) = self.open.get_mut(&id) {
            request.backend = Some(ServingContainer {
                node: target,
                name: name.clone(),
                start_count: container.start_count,
            });
        }

        let delay = MS + self.rng.exponential(30 * MS);
        ctx.schedule_in(delay, SimEvent::ClientDone { id, task });
    }

    /// Records a failed attempt, and tries the next backend `after` microseconds from now.
    fn refuse(&mut self, ctx: &mut Context, id: u64, after: u64, reason: String) {
        if let Some(request) = self.open.get_mut(&id) {
            request.errors.push(reason);
            ctx.schedule_in(after, SimEvent::ClientTry(id));
        }
    }

    /// Ends a request that its backend has finished. It fails if the container exited meanwhile.
    pub fn finish(&mut self, ctx: &mut Context, nodes: &mut Nodes, id: u64, task: TaskId) {
        let request = self.open.get(&id);
        let Some(backend) = request.and_then(|request| request.backend.clone()) else {
            return;
        };

        let node = &mut nodes[backend.node];
        node.mesh.close_connection(task, id);

        let container = node.engine.containers.get_mut(&backend.name);
        let Some(container) = container.filter(|c| c.start_count == backend.start_count) else {
            self.fail(ctx, id, RequestFailure::ContainerExited);
            return;
        };
        container.requests = container.requests.saturating_sub(1);

        if container.is_running() {
            self.served += 1;
            self.open.remove(&id);
        } else if container.killed {
            // A fault has killed the container, so the request does not count as a failure.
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
            request.frontend,
            request.started_at,
            reason,
            &request.errors,
        );
    }
}
