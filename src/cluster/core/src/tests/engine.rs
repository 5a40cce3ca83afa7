//! A container engine without delays, on which every operation except a probe succeeds.

use super::*;
use peer_model::engine::OpError;
use std::net::IpAddr;

/// The interval at which [`Engines::run`] carries out the operations.
const STEP: Duration = Duration::from_millis(100);

/// The engine of one node.
pub struct Engine {
    containers: BTreeMap<String, ObservedContainer>,
    /// The health of all running containers.
    health: Health,
    /// The address that a container gets when it starts.
    pub address: Option<IpAddr>,
    /// The ports on which the containers accept no connections.
    pub closed_ports: BTreeSet<u16>,
    /// The exit code of a container that is stopped.
    pub stop_code: i64,
    /// The paths that an image declares as volumes, by its name.
    pub image_volumes: BTreeMap<String, Vec<String>>,
}

impl Engine {
    pub fn new() -> Self {
        Self {
            containers: BTreeMap::new(),
            health: Health::None,
            address: None,
            closed_ports: BTreeSet::new(),
            stop_code: 0,
            image_volumes: BTreeMap::new(),
        }
    }

    /// Sets the health of the running containers, and of those that start later.
    pub fn set_health(&mut self, health: Health) {
        self.health = health;

        for container in self.containers.values_mut() {
            if is_running(container) {
                container.state = ContainerState::Running { health };
            }
        }
    }

    /// Makes all running containers exit by themselves.
    pub fn exit_all(&mut self, code: i64) {
        for container in self.containers.values_mut() {
            if is_running(container) {
                container.state = ContainerState::Exited {
                    code,
                    error: String::new(),
                    at: WallTime(0),
                    was_signalled: false,
                    is_out_of_memory: false,
                };
            }
        }
    }

    pub fn running_count(&self) -> usize {
        let containers = self.containers.values();
        containers.filter(|container| is_running(container)).count()
    }

    /// Carries out an operation, and returns the event that reports its result.
    pub fn execute(&mut self, op: OpId, operation: EngineOp) -> Event {
        let mut result = Ok(());

        match operation {
            EngineOp::Create(mut plan) => {
                let declared = self.image_volumes.get(&plan.spec.container.image);
                let declared = declared.cloned().unwrap_or_default();
                plan.name_anonymous_volumes(&declared);

                let mut container = created_container(&plan.name, plan.task, plan.attempt);
                container.anonymous_volumes = plan.anonymous_volumes();
                if !plan.keeps_anonymous_volumes {
                    container.anonymous_volumes.extend(declared);
                }
                self.containers.insert(plan.name, container);
            }
            EngineOp::Start { name } => {
                let container = self.containers.get_mut(&name).unwrap();
                container.address = self.address;
                container.state = ContainerState::Running {
                    health: self.health,
                };
            }
            EngineOp::Stop { name, .. } => {
                self.containers.get_mut(&name).unwrap().state = ContainerState::Exited {
                    code: self.stop_code,
                    error: String::new(),
                    at: WallTime(0),
                    was_signalled: false,
                    is_out_of_memory: false,
                };
            }
            EngineOp::Remove { name } => {
                self.containers.remove(&name);
            }
            EngineOp::Probe { ports, .. } if !ports.is_disjoint(&self.closed_ports) => {
                result = Err(OpError::PortsClosed(&ports & &self.closed_ports));
            }
            _ => {}
        }

        Event::Engine(EngineEvent::Done { op, result })
    }

    /// Returns the event that lists all containers.
    pub fn listing(&self) -> Event {
        let containers = self.containers.values().cloned().collect();
        Event::Engine(EngineEvent::Observed(containers))
    }
}

/// The engines of a cluster, by the index of their node.
pub struct Engines {
    pub nodes: Vec<Engine>,
}

impl Engines {
    pub fn new(cluster: &Cluster) -> Self {
        let nodes = cluster.cores.iter().map(|_| Engine::new()).collect();
        Self { nodes }
    }

    /// Runs the cluster, and carries out the operations of the nodes that are not stopped.
    pub fn run(&mut self, cluster: &mut Cluster, duration: Duration) {
        let end = cluster.mono + duration;
        while cluster.mono < end {
            cluster.run(STEP);

            for (node, op, operation) in std::mem::take(&mut cluster.engine_ops) {
                if !cluster.stopped.contains(&node) {
                    cluster.handle(node, self.nodes[node].execute(op, operation));
                }
            }

            for node in cluster.running() {
                cluster.handle(node, self.nodes[node].listing());
            }
        }
    }
}

/// Returns a container as the engine lists it before its start.
pub fn created_container(name: &str, task: TaskId, attempt: u32) -> ObservedContainer {
    ObservedContainer {
        name: name.to_owned(),
        id: name.to_owned(),
        task,
        attempt,
        state: ContainerState::Created,
        pid: None,
        address: None,
        named_resources: String::new(),
        bound_ports: Vec::new(),
        written_volumes: Vec::new(),
        anonymous_volumes: Vec::new(),
        failed_check: String::new(),
    }
}

fn is_running(container: &ObservedContainer) -> bool {
    matches!(container.state, ContainerState::Running { .. })
}
