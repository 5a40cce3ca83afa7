//! A fixed workload for counting instructions (`netsim lifecycle`).
//!
//! Three real cores deploy services with a published port and a network, update and inspect them,
//! drain a node and remove the services. The drivers respond at once and check no invariant, so the
//! cores execute nearly all instructions. The number of concurrent updates is the same at every
//! size. The cost per task therefore grows only if handling one change visits other tasks or
//! services.

use super::scheduler_bench::{boot_config, clock_at, engine_info, id};
use crate::sim::clock::{MS, SECOND};
use crate::sim::plan::{NetworkAttachment, NetworkParams, ServiceParams};
use crate::sim::spec;
use peer_core::Core;
use peer_core::io::{Effect, Event, MeshEvent, NetworkEvent, Request, RequestId};
use peer_model::engine::{
    ContainerPlan, ContainerState, ContainersByTask, EngineEvent, EngineOp, Health,
    ObservedContainer,
};
use peer_model::ids::{ClusterId, ServiceId};
use peer_model::networks::{NetworkSupport, NodeNetwork};
use peer_model::nodes::Availability;
use peer_model::secrets::ObjectKind;
use std::collections::{BTreeMap, VecDeque};
use std::hint::black_box;
use std::net::IpAddr;
use std::ops::Range;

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
    let workload = Workload { services, replicas };
    let mut cluster = Cluster::form()?;

    create_network(&mut cluster)?;
    workload.deploy(&mut cluster)?;
    workload.update(&mut cluster)?;
    workload.drain(&mut cluster)?;
    workload.remove(&mut cluster)
}

fn create_network(cluster: &mut Cluster) -> Result<(), LifecycleError> {
    let network = NetworkParams {
        subnet: Some("10.200.0.0/15".to_owned()),
        internal: false,
        attachable: false,
    };
    cluster.request(Request::CreateObject {
        kind: ObjectKind::Network,
        spec_json: spec::network_json("net", &network),
        data: Vec::new(),
    });
    cluster.run_until("creating the network", |_| true)
}

/// The size of the workload. Services are numbered from 0.
struct Workload {
    services: usize,
    replicas: usize,
}

impl Workload {
    /// Iterates over the groups of services that change at the same time.
    fn batches(&self) -> impl Iterator<Item = Range<usize>> {
        let size = (BATCH / self.replicas.max(1)).max(1);
        (0..self.services)
            .step_by(size)
            .map(move |first| first..self.services.min(first + size))
    }

    fn spec_json(&self, n: usize, image: &str) -> String {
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
            ..ServiceParams::plain(self.replicas as u64, port)
        };

        spec::spec_json(&service_name(n), &params)
    }

    fn deploy(&self, cluster: &mut Cluster) -> Result<(), LifecycleError> {
        for batch in self.batches() {
            let deployed = batch.end * self.replicas;
            for n in batch {
                cluster.request(Request::CreateService {
                    spec_json: self.spec_json(n, "app:1"),
                    auth: None,
                    existing_volumes: Vec::new(),
                });
            }
            cluster.run_until("deploying", |cluster| cluster.running("app:1") == deployed)?;
        }

        Ok(())
    }

    /// Updates the image of each service, and then inspects that service.
    fn update(&self, cluster: &mut Cluster) -> Result<(), LifecycleError> {
        for batch in self.batches() {
            let updated = batch.end * self.replicas;
            for n in batch.clone() {
                cluster.request(Request::UpdateService {
                    id: ServiceId::from_name(cluster.id, &service_name(n)),
                    version: None,
                    spec_json: self.spec_json(n, "app:2"),
                    auth: None,
                });
            }
            cluster.run_until("updating", |cluster| cluster.running("app:2") == updated)?;

            for n in batch {
                cluster.inspect_service(&service_name(n));
            }
        }

        Ok(())
    }

    /// Drains the last node.
    fn drain(&self, cluster: &mut Cluster) -> Result<(), LifecycleError> {
        let drained = NODES - 1;
        cluster.request(Request::UpdateNode {
            id: id(drained),
            version: None,
            availability: Some(Availability::Drain),
            labels: None,
            name: None,
            role: None,
        });

        let tasks = self.services * self.replicas;
        cluster.run_until("draining", |cluster| {
            cluster.nodes[drained].running == 0 && cluster.running("app:2") == tasks
        })
    }

    fn remove(&self, cluster: &mut Cluster) -> Result<(), LifecycleError> {
        for batch in self.batches() {
            let remaining = (self.services - batch.end) * self.replicas;
            for n in batch {
                let id = ServiceId::from_name(cluster.id, &service_name(n));
                cluster.request(Request::RemoveService { id, created: None });
            }
            cluster.run_until("removing", |cluster| cluster.running("app:2") == remaining)?;
        }

        Ok(())
    }
}

fn service_name(n: usize) -> String {
    format!("s{n}")
}

fn is_running(container: &ObservedContainer) -> bool {
    matches!(container.state, ContainerState::Running { .. })
}

impl Node {
    /// Boots the core of node `n`, which has a router.
    fn boot(n: usize) -> Result<Self, LifecycleError> {
        let mut boot = boot_config(n, NODES);
        boot.network = NetworkSupport::Available(NodeNetwork {
            public_key: [n as u8; 32],
            accepts_ingress: true,
            routes: Vec::new(),
        });
        let mut core = Core::boot(boot, clock_at(0))?;
        core.enable_event_recording(clock_at(0));

        Ok(Self {
            core,
            containers: BTreeMap::new(),
            list_at: None,
            changes: BTreeMap::new(),
            running: 0,
        })
    }

    fn create_container(&mut self, plan: &ContainerPlan) {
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
            written_volumes: Vec::new(),
            anonymous_volumes: Vec::new(),
            failed_check: String::new(),
        };

        let image = plan.spec.container.image.clone();
        self.changes.insert(plan.task, vec![container.clone()]);
        self.containers
            .insert(plan.name.clone(), (container, image));
    }

    fn remove_container(&mut self, name: &str) {
        if let Some((container, _)) = self.containers.remove(name) {
            self.changes.insert(container.task, Vec::new());
        }
    }
}

impl Cluster {
    /// Boots the nodes and gives them two seconds to form a cluster.
    fn form() -> Result<Self, LifecycleError> {
        let mut cluster = Self {
            id: boot_config(0, NODES).cluster,
            nodes: Vec::new(),
            now: 0,
            queue: VecDeque::new(),
            running: BTreeMap::new(),
            requests: 0,
            open_requests: 0,
        };

        for n in 0..NODES {
            cluster.nodes.push(Node::boot(n)?);
            for event in [
                EngineEvent::Reachable(engine_info()),
                EngineEvent::Observed(Vec::new()),
            ] {
                cluster.queue.push_back((n, Event::Engine(event)));
            }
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
            for task in query.task_ids_of(service) {
                black_box(query.tasks_by_id([task]));
            }
        }
    }

    /// Sends an operator's request to node 1.
    fn request(&mut self, request: Request) {
        self.requests += 1;
        self.open_requests += 1;

        let event = Event::Request {
            id: RequestId(self.requests),
            options: Default::default(),
            request,
        };
        self.queue.push_back((1, event));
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
                self.run_timers(n)?;
            }
        }

        Ok(())
    }

    /// Wakes node `n`'s core and lists its containers, if these are due.
    fn run_timers(&mut self, n: usize) -> Result<(), LifecycleError> {
        let deadline = self.nodes[n].core.deadline();
        if deadline.is_some_and(|at| at.0 <= self.now) {
            self.handle(n, Event::Wake)?;
        }

        let node = &mut self.nodes[n];
        if node.list_at.is_some_and(|at| at <= self.now) {
            node.list_at = None;
            let event = EngineEvent::Changed(std::mem::take(&mut node.changes));
            self.queue.push_back((n, Event::Engine(event)));
        }

        Ok(())
    }

    /// Passes an event to node `n`'s core, and queues the result of each effect.
    fn handle(&mut self, n: usize, event: Event) -> Result<(), LifecycleError> {
        let now = clock_at(self.now);
        self.nodes[n].core.handle(event, now);
        self.nodes[n].core.take_events(now);

        while let Some(effect) = self.nodes[n].core.poll_effect() {
            let response = match effect {
                Effect::Send { to, bytes, .. } => {
                    if let Some(receiver) = (0..NODES).find(|other| id(*other) == to) {
                        let event = Event::Message { from: id(n), bytes };
                        self.queue.push_back((receiver, event));
                    }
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
                Effect::UpdateRoutes { version, .. } => Event::Mesh(MeshEvent::Applied { version }),
                Effect::AwaitMeshDrained { task, .. } => Event::Mesh(MeshEvent::Drained { task }),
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

        match operation {
            EngineOp::Create(plan) => node.create_container(&plan),
            EngineOp::Remove { name } => node.remove_container(&name),
            EngineOp::Start { name } => {
                let health = Health::None;
                self.set_state(n, &name, ContainerState::Running { health });
            }
            EngineOp::Stop { name, .. } => {
                let state = ContainerState::Exited {
                    code: 0,
                    error: String::new(),
                    at: clock_at(self.now).wall,
                    was_signalled: false,
                    is_out_of_memory: false,
                };
                self.set_state(n, &name, state);
            }
            EngineOp::Pull { .. } | EngineOp::Probe { .. } | EngineOp::List => {}
        }
    }

    /// Changes the state of a container on node `n`, and updates the counts of running containers.
    fn set_state(&mut self, n: usize, name: &str, state: ContainerState) {
        let node = &mut self.nodes[n];
        let Some((container, image)) = node.containers.get_mut(name) else {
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
