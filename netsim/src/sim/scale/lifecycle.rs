//! A fixed workload for counting instructions (`netsim lifecycle`).
//!
//! Three real cores deploy services with a published port and a network, update and inspect them,
//! drain a node and remove the services. The drivers respond at once and check no invariant, so the
//! cores execute nearly all instructions. The number of concurrent updates is the same at every size.
//! The cost per task therefore grows only if handling one change visits other tasks or services.

use super::scheduler_bench::{boot_config, clock_at, engine_info, id};
use crate::sim::clock::{MS, SECOND};
use crate::sim::plan::{NetworkAttachment, NetworkParams, ServiceParams};
use crate::sim::spec;
use peer_core::Core;
use peer_core::io::{Effect, Event, MeshEvent, NetworkEvent, Request, RequestId};
use peer_model::engine::{
    ContainerState, ContainersByTask, EngineEvent, EngineOp, Health, ObservedContainer,
};
use peer_model::ids::{ClusterId, ServiceId};
use peer_model::network::{NetworkSupport, NodeNetwork};
use peer_model::node::Availability;
use peer_model::object::ObjectKind;
use std::collections::{BTreeMap, VecDeque};
use std::hint::black_box;
use std::net::IpAddr;

const NODES: usize = 3;
/// The number of tasks that change at the same time.
const BATCH: usize = 10;
/// The number of services that publish a port. The cluster has a limit.
const PUBLISHED_SERVICES: usize = 10;
/// The time from an engine operation to the next report of the containers, as in a real agent.
const LIST_DELAY_US: u64 = 25 * MS;
/// The simulated time that one step of the workload may take.
const TIMEOUT_US: u64 = 600 * SECOND;

/// The reason why the workload did not finish.
#[derive(Debug, thiserror::Error)]
pub enum LifecycleError {
    /// A core did not start.
    #[error(transparent)]
    Boot(#[from] peer_core::BootError),
    /// A core rejected a request.
    #[error(transparent)]
    Request(#[from] peer_core::io::RequestError),
    /// A step did not finish.
    #[error("timed out while {0}")]
    Timeout(&'static str),
}

struct Node {
    core: Core,
    /// The containers by name, each with its image.
    containers: BTreeMap<String, (ObservedContainer, String)>,
    /// When the engine's next listing is due.
    list_at: Option<u64>,
    /// The changes that the next listing reports. Each task has at most one container.
    changes: ContainersByTask,
    /// The number of running containers.
    running: usize,
}

struct Cluster {
    id: ClusterId,
    nodes: Vec<Node>,
    now: u64,
    /// The events that are delivered in the next millisecond.
    queue: VecDeque<(usize, Event)>,
    /// The number of running containers of each image.
    running: BTreeMap<String, usize>,
    requests: u64,
    open_requests: usize,
}

/// Runs the workload with `services` services of `replicas` replicas each.
///
/// # Errors
///
/// Fails if a size exceeds a limit of the cluster, or if the cores do not converge.
pub fn run(services: usize, replicas: usize) -> Result<(), LifecycleError> {
    let mut cluster = Cluster::form()?;
    let network = NetworkParams {
        subnet: Some("10.200.0.0/15".to_owned()),
        internal: false,
        attachable: false,
    };
    let spec_json = spec::network_json("net", &network);
    cluster.request(Request::CreateObject {
        kind: ObjectKind::Network,
        spec_json,
        data: Vec::new(),
    });
    cluster.run_until("creating the network", |_| true)?;

    let cluster_id = cluster.id;
    let service_id = |n: usize| ServiceId::from_name(cluster_id, &format!("s{n}"));
    let spec_json = |n: usize, image: &str| {
        let port = if n < PUBLISHED_SERVICES {
            8_000 + n as u16
        } else {
            0
        };
        let params = ServiceParams {
            image: image.to_owned(),
            parallelism: BATCH as u64,
            monitor_ms: 10,
            networks: vec![NetworkAttachment {
                network: "net".to_owned(),
                aliases: Vec::new(),
            }],
            ..ServiceParams::plain(replicas as u64, port)
        };
        spec::spec_json(&format!("s{n}"), &params)
    };
    let numbers: Vec<usize> = (0..services).collect();
    let batches = || {
        numbers
            .chunks((BATCH / replicas.max(1)).max(1))
            .map(|batch| (batch, batch[batch.len() - 1] + 1))
    };
    for (batch, done) in batches() {
        for n in batch {
            cluster.request(Request::CreateService {
                spec_json: spec_json(*n, "app:1"),
                auth: None,
            });
        }
        cluster.run_until("deploying", |cluster| {
            cluster.running("app:1") == done * replicas
        })?;
    }
    for (batch, done) in batches() {
        for n in batch {
            let (id, spec_json) = (service_id(*n), spec_json(*n, "app:2"));
            cluster.request(Request::UpdateService {
                id,
                version: None,
                spec_json,
                auth: None,
            });
        }
        cluster.run_until("updating", |cluster| {
            cluster.running("app:2") == done * replicas
        })?;
        batch
            .iter()
            .for_each(|n| cluster.inspect_service(&format!("s{n}")));
    }
    let (drained, availability) = (NODES - 1, Some(Availability::Drain));
    cluster.request(Request::UpdateNode {
        id: id(drained),
        version: None,
        availability,
        labels: None,
        name: None,
        role: None,
    });
    let is_drained = |cluster: &Cluster| cluster.nodes[drained].running == 0;
    cluster.run_until("draining", |cluster| {
        is_drained(cluster) && cluster.running("app:2") == services * replicas
    })?;
    for (batch, done) in batches() {
        batch
            .iter()
            .for_each(|n| cluster.request(Request::RemoveService { id: service_id(*n) }));
        cluster.run_until("removing", |cluster| {
            cluster.running("app:2") == (services - done) * replicas
        })?;
    }
    Ok(())
}

fn is_running(container: &ObservedContainer) -> bool {
    matches!(container.state, ContainerState::Running { .. })
}

impl Cluster {
    fn form() -> Result<Self, LifecycleError> {
        let (nodes, queue, running) = (Vec::new(), VecDeque::new(), BTreeMap::new());
        let id = boot_config(0, NODES).cluster;
        let mut cluster = Self {
            id,
            nodes,
            now: 0,
            queue,
            running,
            requests: 0,
            open_requests: 0,
        };
        for n in 0..NODES {
            let mut boot = boot_config(n, NODES);
            let network = NodeNetwork {
                public_key: [n as u8; 32],
                accepts_ingress: true,
                routes: Vec::new(),
            };
            boot.network = NetworkSupport::Available(network);
            let mut core = Core::boot(boot, clock_at(0))?;
            core.enable_event_recording(clock_at(0));
            cluster.nodes.push(Node {
                core,
                containers: BTreeMap::new(),
                list_at: None,
                changes: BTreeMap::new(),
                running: 0,
            });
            cluster
                .queue
                .push_back((n, Event::Engine(EngineEvent::Reachable(engine_info()))));
            cluster
                .queue
                .push_back((n, Event::Engine(EngineEvent::Observed(Vec::new()))));
        }
        cluster.run_until("forming", |cluster| cluster.now >= 2 * SECOND)?;
        Ok(cluster)
    }

    fn running(&self, image: &str) -> usize {
        self.running.get(image).copied().unwrap_or(0)
    }

    /// Runs the queries of a client that inspects a service and then each of its tasks.
    fn inspect_service(&self, name: &str) {
        let query = self.nodes[1].core.query();
        for service in query.find_services(name) {
            black_box(query.service(service));
            query
                .task_ids_of(service)
                .for_each(|task| drop(black_box(query.tasks_by_id([task]))));
        }
    }

    fn request(&mut self, request: Request) {
        self.requests += 1;
        self.open_requests += 1;
        self.queue.push_back((
            1,
            Event::Request {
                id: RequestId(self.requests),
                actor: None,
                request,
            },
        ));
    }

    /// Runs until all requests have a reply and `is_done` returns true.
    fn run_until(
        &mut self,
        step: &'static str,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<(), LifecycleError> {
        let end = self.now + TIMEOUT_US;
        while self.open_requests > 0 || !is_done(self) {
            if self.now >= end {
                return Err(LifecycleError::Timeout(step));
            }
            self.now += MS;
            for (n, event) in std::mem::take(&mut self.queue) {
                self.handle(n, event)?;
            }
            for n in 0..NODES {
                if self.nodes[n]
                    .core
                    .deadline()
                    .is_some_and(|at| at.0 <= self.now)
                {
                    self.handle(n, Event::Wake)?;
                }
                if self.nodes[n]
                    .list_at
                    .take_if(|at| *at <= self.now)
                    .is_some()
                {
                    let changes = std::mem::take(&mut self.nodes[n].changes);
                    self.queue
                        .push_back((n, Event::Engine(EngineEvent::Changed(changes))));
                }
            }
        }
        Ok(())
    }

    fn handle(&mut self, n: usize, event: Event) -> Result<(), LifecycleError> {
        let now = clock_at(self.now);
        self.nodes[n].core.handle(event, now);
        self.nodes[n].core.take_events(now);
        while let Some(effect) = self.nodes[n].core.poll_effect() {
            let response = match effect {
                Effect::Send { to, bytes, .. } => {
                    let receiver = (0..NODES).find(|other| id(*other) == to);
                    self.queue
                        .extend(receiver.map(|to| (to, Event::Message { from: id(n), bytes })));
                    continue;
                }
                Effect::Reply { reply, .. } => {
                    self.open_requests -= 1;
                    reply?;
                    continue;
                }
                Effect::Persist { id, .. } => Event::Persisted(id),
                Effect::Engine { op, operation } => {
                    self.execute(n, operation);
                    Event::Engine(EngineEvent::Done { op, result: Ok(()) })
                }
                Effect::Publish { version, .. } => Event::Mesh(MeshEvent::Applied { version }),
                Effect::AwaitDrained { task, .. } => Event::Mesh(MeshEvent::Drained { task }),
                Effect::UpdateNetwork { version, .. } => {
                    Event::Network(NetworkEvent::Applied { version })
                }
                Effect::AwaitNetworkDrained { task, .. } => {
                    Event::Network(NetworkEvent::Drained { task })
                }
                _ => continue,
            };
            self.queue.push_back((n, response));
        }
        Ok(())
    }

    fn execute(&mut self, n: usize, operation: EngineOp) {
        let node = &mut self.nodes[n];
        node.list_at.get_or_insert(self.now + LIST_DELAY_US);
        let (name, state) = match operation {
            EngineOp::Create(plan) => {
                let container = ObservedContainer {
                    name: plan.name.clone(),
                    id: plan.task.to_string(),
                    task: plan.task,
                    attempt: plan.attempt,
                    state: ContainerState::Created,
                    pid: None,
                    address: Some(IpAddr::from((plan.task.as_u128() as u32).to_be_bytes())),
                    named_resources: String::new(),
                    bound_ports: Vec::new(),
                };
                node.changes.insert(plan.task, vec![container.clone()]);
                node.containers.insert(
                    plan.name.clone(),
                    (container, plan.spec.container.image.clone()),
                );
                return;
            }
            EngineOp::Start { name } => (
                name,
                ContainerState::Running {
                    health: Health::None,
                },
            ),
            EngineOp::Stop { name, .. } => (
                name,
                ContainerState::Exited {
                    code: 0,
                    error: String::new(),
                    at: clock_at(self.now).wall,
                },
            ),
            EngineOp::Remove { name } => {
                node.changes.extend(
                    node.containers
                        .remove(&name)
                        .map(|(container, _)| (container.task, Vec::new())),
                );
                return;
            }
            EngineOp::Pull { .. } | EngineOp::Probe { .. } | EngineOp::List => return,
        };
        let Some((container, image)) = node.containers.get_mut(&name) else {
            return;
        };
        let was_running = is_running(container);
        container.state = state;
        node.changes.insert(container.task, vec![container.clone()]);
        for count in [
            self.running.entry(image.clone()).or_default(),
            &mut node.running,
        ] {
            *count = *count + usize::from(is_running(container)) - usize::from(was_running);
        }
    }
}
