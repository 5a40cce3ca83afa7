//! Simulated routing mesh and its clients.
//!
//! A route table takes effect after a short delay. Requests go round-robin to the backends of a
//! port, retry another backend after a refusal, and wait briefly if the port has no backends. Open
//! connections are tracked for draining.

use super::world::{MS, SECOND, SimEvent, World};
use peer_core::io::{Event, MeshEvent};
use peer_model::ids::{NodeId, TaskId};
use peer_model::spec::Protocol;
use peer_routing::RouteTable;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

// These limits match those of the agent's real data plane.
const MAX_TRIES: usize = 4;
const EMPTY_WAIT_US: u64 = 5 * SECOND;
const DRAIN_IDLE_US: u64 = 3 * SECOND;
const MAX_IN_TRANSIT_WAIT_US: u64 = 2 * SECOND;
const CONNECT_US: u64 = SECOND;

/// One node's data plane.
#[derive(Debug, Default)]
pub struct Mesh {
    /// The active route table.
    pub table: Arc<RouteTable>,
    round_robin: usize,
    /// Ids of the requests that are waiting for their port to get a backend.
    waiting: Vec<u64>,
    /// Open connections to local tasks, by request id, with the time of their last activity.
    open: BTreeMap<TaskId, BTreeMap<u64, u64>>,
    applies_at: u64,
    /// Until this time, requests routed with the active table may still be in transit.
    in_transit_until: u64,
}

/// A scheduled event of the simulated data plane.
#[derive(Debug)]
pub enum MeshSimEvent {
    /// Activates the route table with this version.
    Apply(u64, Arc<RouteTable>),
    /// Reports to the core that no request uses a table older than this version.
    Applied(u64),
    /// Checks whether a task's connections have drained. Includes the time at which the wait began.
    CheckDrained(TaskId, u64),
}

/// A client request in progress.
#[derive(Debug)]
pub struct ClientRequest {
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
#[derive(Debug, Default)]
pub struct Clients {
    /// Requests in progress, by id.
    pub open: BTreeMap<u64, ClientRequest>,
    next: u64,
    /// Number of requests that were served.
    pub served: u64,
    /// Number of requests that failed.
    pub failed: u64,
}

impl World {
    fn schedule_mesh_event(&mut self, node: usize, after: u64, ev: MeshSimEvent) {
        let generation = self.nodes[node].generation;
        self.schedule_in(after, SimEvent::Mesh { node, generation, event: ev });
    }

    pub(super) fn mesh_publish(&mut self, node: usize, version: u64, table: Arc<RouteTable>) {
        let delay = 200 + self.rng.exponential(2 * MS);
        let mesh = &mut self.nodes[node].mesh;
        // Tables are applied in order.
        mesh.applies_at = (self.now + delay).max(mesh.applies_at);
        let after = mesh.applies_at - self.now;
        self.schedule_mesh_event(node, after, MeshSimEvent::Apply(version, table));
    }

    pub(super) fn mesh_await_drained(&mut self, node: usize, task: TaskId) {
        let began = self.now;
        self.schedule_mesh_event(node, MS, MeshSimEvent::CheckDrained(task, began));
    }

    pub(super) fn mesh_event(&mut self, node: usize, ev: MeshSimEvent) {
        let now = self.now;
        let mesh = &mut self.nodes[node].mesh;
        match ev {
            MeshSimEvent::Apply(version, table) => {
                self.check_not_emptied(node, &table);
                let mesh = &mut self.nodes[node].mesh;
                mesh.table = table;
                let wait = mesh.in_transit_until.saturating_sub(now).min(MAX_IN_TRANSIT_WAIT_US);
                self.retry_waiting_clients(node);
                self.schedule_mesh_event(node, wait + 50, MeshSimEvent::Applied(version));
            }
            MeshSimEvent::Applied(version) => self.dispatch(node, Event::Mesh(MeshEvent::Applied { version })),
            MeshSimEvent::CheckDrained(task, began) => {
                let quiet =
                    mesh.open.get(&task).is_none_or(|open| open.values().all(|last| now - last >= DRAIN_IDLE_US));
                if quiet {
                    self.dispatch(node, Event::Mesh(MeshEvent::Drained { task }));
                } else {
                    self.schedule_mesh_event(node, 20 * MS, MeshSimEvent::CheckDrained(task, began));
                }
            }
        }
    }

    // Simulated clients.

    pub(super) fn start_client_request(&mut self) {
        let interval_us = self.plan.conditions.client_interval_ms * MS;
        if interval_us == 0 {
            return;
        }
        let wait = self.clients_rng.exponential(interval_us).max(50);
        self.schedule_in(wait, SimEvent::NewClientRequest);
        let up: Vec<usize> = (0..self.nodes.len())
            .filter(|n| self.nodes[*n].core.is_some() && self.nodes[*n].paused_until <= self.now)
            .collect();
        let Some(node) = self.clients_rng.pick(&up).copied() else { return };
        let ports: Vec<u16> =
            self.nodes[node].mesh.table.ports.keys().filter(|(p, _)| *p == Protocol::Tcp).map(|(_, n)| *n).collect();
        let Some(port) = self.clients_rng.pick(&ports).copied() else { return };
        self.clients.next += 1;
        let id = self.clients.next;
        let request = ClientRequest {
            port,
            node,
            generation: self.nodes[node].generation,
            tried: BTreeSet::new(),
            started_at: self.now,
            errors: Vec::new(),
            backend: None,
        };
        self.clients.open.insert(id, request);
        self.client_try(id);
    }

    /// Retries or times out the requests that are waiting for a backend on this node.
    pub(super) fn retry_waiting_clients(&mut self, node: usize) {
        for id in std::mem::take(&mut self.nodes[node].mesh.waiting) {
            let is_node_up = |request: &ClientRequest| {
                self.nodes[node].core.is_some() && self.nodes[node].generation == request.generation
            };
            let has_timed_out =
                |request: &ClientRequest| is_node_up(request) && request.started_at + EMPTY_WAIT_US < self.now;
            if self.clients.open.get(&id).is_some_and(has_timed_out) {
                self.client_failed(id, "no replica answered");
            } else {
                self.schedule_in(0, SimEvent::ClientTry(id));
            }
        }
    }

    /// Sends the request to the next backend. If there is none, the request waits or times out.
    pub(super) fn client_try(&mut self, id: u64) {
        let now = self.now;
        let Some(request) = self.clients.open.get_mut(&id) else { return };
        let node = request.node;
        if self.nodes[node].core.is_none() || self.nodes[node].generation != request.generation {
            // The entry node has stopped. No guarantee covers this, so it does not count as a
            // failure.
            self.clients.open.remove(&id);
            return;
        }
        let mesh = &mut self.nodes[node].mesh;
        let backends = mesh.table.ports.get(&(Protocol::Tcp, request.port));
        let Some(backends) = backends else {
            self.clients.open.remove(&id);
            return;
        };
        mesh.round_robin = mesh.round_robin.wrapping_add(1);
        let round_robin = mesh.round_robin;
        let order = (0..backends.len()).map(|n| &backends[round_robin.wrapping_add(n) % backends.len()]);
        let chosen = order.into_iter().find(|b| !request.tried.contains(&b.task)).cloned();
        let Some(backend) = chosen.filter(|_| request.tried.len() < MAX_TRIES) else {
            if now >= request.started_at + EMPTY_WAIT_US {
                self.client_failed(id, "no replica answered");
                return;
            }
            if request.tried.len() >= backends.len() {
                request.tried.clear();
            }
            if backends.is_empty() {
                mesh.waiting.push(id);
            } else {
                self.schedule_in(50 * MS, SimEvent::ClientTry(id));
            }
            return;
        };
        request.tried.insert(backend.task);
        let target = self.index_of(backend.node);
        let delay = if target == Some(node) { 100 } else { self.latency() * 2 };
        let mesh = &mut self.nodes[node].mesh;
        mesh.in_transit_until = mesh.in_transit_until.max(now + delay);
        self.schedule_in(
            delay,
            SimEvent::ClientArrive { id, task: backend.task, at: backend.node, port: backend.target },
        );
    }

    pub(super) fn client_arrives(&mut self, id: u64, task: TaskId, backend_node: NodeId, port: u16) {
        let now = self.now;
        let Some(request) = self.clients.open.get(&id) else { return };
        let from = request.node;
        let Some(target) = self.index_of(backend_node) else { return };
        let reachable = from == target || (!self.net.is_cut_any(from, target) && self.nodes[target].core.is_some());
        if !reachable || self.nodes[target].paused_until > now {
            self.client_refused(id, CONNECT_US, format!("n{target} is unreachable"));
            return;
        }
        let node = &mut self.nodes[target];
        let admitted = from == target || node.mesh.table.local_targets.contains_key(&(task, (Protocol::Tcp, port)));
        let serving = node.engine.containers.iter_mut().find(|(_, c)| c.plan.task == task && c.is_running());
        let Some((name, container)) = serving.filter(|(_, c)| admitted && c.accepts_at <= now && !c.stopping) else {
            let reason = if admitted { "refused the connection" } else { "is not in its node's route table" };
            self.client_refused(id, MS, format!("task {task} on n{target} {reason}"));
            return;
        };
        container.requests += 1;
        let (name, run) = (name.clone(), container.start_count);
        node.mesh.open.entry(task).or_default().insert(id, now);
        if let Some(request) = self.clients.open.get_mut(&id) {
            request.backend = Some((target, name, run));
        }
        let delay = MS + self.clients_rng.exponential(30 * MS);
        self.schedule_in(delay, SimEvent::ClientDone { id, task });
    }

    fn client_refused(&mut self, id: u64, after: u64, reason: String) {
        if let Some(request) = self.clients.open.get_mut(&id) {
            request.errors.push(reason);
            self.schedule_in(after, SimEvent::ClientTry(id));
        }
    }

    pub(super) fn client_done(&mut self, id: u64, task: TaskId) {
        let Some((target, name, run)) = self.clients.open.get(&id).and_then(|r| r.backend.clone()) else { return };
        let node = &mut self.nodes[target];
        if let Some(open) = node.mesh.open.get_mut(&task) {
            open.remove(&id);
            if open.is_empty() {
                node.mesh.open.remove(&task);
            }
        }
        let container = node.engine.containers.get_mut(&name).filter(|c| c.start_count == run);
        let (alive, killed) = match container {
            Some(c) => {
                c.requests = c.requests.saturating_sub(1);
                (c.is_running(), c.killed)
            }
            None => (false, false),
        };
        if alive {
            self.clients.served += 1;
            self.clients.open.remove(&id);
        } else if killed {
            self.clients.open.remove(&id);
        } else {
            self.client_failed(id, "the container exited during the request");
        }
    }

    fn client_failed(&mut self, id: u64, reason: &str) {
        let Some(request) = self.clients.open.remove(&id) else { return };
        self.clients.failed += 1;
        self.check_failed_request(request.node, request.port, request.started_at, reason, &request.errors);
    }

    pub(super) fn mesh_reset(&mut self, node: usize) {
        self.retry_waiting_clients(node);
        self.nodes[node].mesh = Mesh::default();
    }
}
