//! A cluster of three real cores in one process. The API runs on the first one.
//!
//! The network, the disks and the engines have no delays. Time passes only with the API's requests,
//! so a test sees the same states in every run.

use super::views::{self, node_id};
use parking_lot::Mutex;
use peer_core::Core;
use peer_core::io::{
    Boot, Candidate, Effect, Event, FirstBoot, MeshEvent, NetworkEvent, Reply, Request, RequestId,
    RequestOptions, Timing,
};
use peer_core::view::{ServiceView, TaskView};
use peer_crypto::{NodeSecrets, TokenSecret};
use peer_model::engine::{
    ContainerState, EngineEvent, EngineInfo, EngineOp, Health, ObservedContainer,
};
use peer_model::ids::NodeId;
use peer_model::networks::{NetworkSettings, NetworkSupport, NodeNetwork};
use peer_model::nodes::Availability;
use peer_model::tasks::Slot;
use peer_model::time::{MonoTime, Now, WallTime};
use peer_model::trust::{NodeKeys, PublicKey, Role};
use peer_model::wire::message::MemberEntry;
use peer_model::wire::version::VersionRange;
use peer_operations::AgentHandle;
use peer_operations::agent_handle::Command;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The node that serves the API. It founds the cluster, and is the leader.
const API_NODE: NodeId = node_id(1);
/// The interval at which the cores' deadlines are checked.
const TICK: Duration = Duration::from_millis(50);
/// The time that passes after a change. It is enough to start the tasks of a new service.
const CHANGE_TIME: Duration = Duration::from_secs(3);
/// The time that passes before a read, so that a client that polls sees progress.
const READ_TIME: Duration = Duration::from_millis(100);
/// How long [`Cluster::run_until`] waits.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The cores and their drivers.
pub struct Cluster {
    nodes: BTreeMap<NodeId, Node>,
    mono: MonoTime,
    request_count: u64,
    replies: BTreeMap<RequestId, Reply>,
    /// The API's requests, in order, except for barriers.
    pub requests: Vec<Request>,
    /// If set, the API's next request gets this reply and does not reach the core.
    pub next_reply: Option<Reply>,
}

struct Node {
    core: Core,
    is_running: bool,
    /// The engine's containers by name.
    containers: BTreeMap<String, ObservedContainer>,
    /// The id that the engine gives to new containers.
    container_id: String,
}

impl Cluster {
    /// Forms a cluster that runs `web.1` on `node1`, `web.2` on `node2` and `db.1` on `node3`.
    pub fn new() -> Self {
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            mono: MonoTime(1_000_000),
            request_count: 0,
            replies: BTreeMap::new(),
            requests: Vec::new(),
            next_reply: None,
        };

        cluster.boot(1, None);
        cluster.join(2);
        cluster.join(3);
        cluster.run_until(|core| core.query().cluster().voters.len() == 3);

        let ca = peer_identity::certs::new_ca(None, views::NOW).unwrap();
        cluster.change(Request::SetApiCa { replaces: None, ca });
        cluster.create_service(views::spec_json("web", 2, "greeter:1"));
        cluster.create_service(views::spec_json("db", 1, "greeter:1"));

        let tasks = [("web", 1), ("web", 2), ("db", 1)];
        let nodes = tasks.map(|(service, slot)| cluster.task(service, slot).task.node);
        assert_eq!(nodes, [1, 2, 3].map(|n| Some(node_id(n))));
        cluster
    }

    /// Admits node `n`, and starts it.
    fn join(&mut self, n: u8) {
        let token = TokenSecret([n; 16]);
        self.change(Request::CreateToken {
            secret: token,
            role: Role::Full,
            lifetime: TIMEOUT,
            max_uses: None,
        });

        self.change(Request::Admit(Box::new(Candidate {
            node: node_id(n),
            keys: NodeKeys {
                signing: PublicKey([n; 32]),
                encryption: peer_crypto::encryption_public_key(&[n; 32]),
            },
            token: token.public_key(views::CLUSTER),
            hostname: format!("node{n}"),
            source: addr(n).ip(),
            protocol: VersionRange::CURRENT,
            availability: Availability::Active,
            labels: BTreeMap::new(),
        })));

        let members = self.core().query().member_table();
        self.boot(n, Some(members));
    }

    /// Starts node `n`. Without `members`, it founds the cluster.
    fn boot(&mut self, n: u8, members: Option<Vec<MemberEntry>>) {
        let node = Node {
            core: Core::boot(boot_config(n, members), self.now()).unwrap(),
            is_running: true,
            containers: BTreeMap::new(),
            container_id: format!("76ef44724c03{n:02x}"),
        };
        self.nodes.insert(node_id(n), node);

        let engine = EngineInfo {
            version: "28.2.2".to_owned(),
            os: "linux".to_owned(),
            arch: "x86_64".to_owned(),
            nano_cpus: 2_000_000_000,
            memory_bytes: 8 << 30,
            ..EngineInfo::default()
        };
        self.handle(node_id(n), Event::Engine(EngineEvent::Reachable(engine)));
        self.handle(node_id(n), Event::Engine(EngineEvent::Observed(Vec::new())));
    }

    /// Returns the core that the API uses.
    pub fn core(&self) -> &Core {
        &self.nodes[&API_NODE].core
    }

    #[track_caller]
    pub fn service(&self, name: &str) -> ServiceView {
        let mut services = self.core().query().services().into_iter();
        services.find(|view| view.service.name == name).unwrap()
    }

    /// Returns a task in a slot of a replicated service.
    #[track_caller]
    pub fn task(&self, service: &str, slot: u32) -> TaskView {
        let mut tasks = self.core().query().tasks().into_iter();
        tasks
            .find(|view| view.service_name == service && view.task.slot == Slot::Replica(slot))
            .unwrap()
    }

    #[track_caller]
    pub fn create_service(&mut self, spec_json: impl ToString) {
        self.change(Request::CreateService {
            spec_json: spec_json.to_string(),
            auth: None,
            existing_volumes: Vec::new(),
        });
    }

    /// Submits a request that must succeed, without the API.
    #[track_caller]
    pub fn change(&mut self, request: Request) {
        self.change_through(API_NODE, request);
    }

    /// Like [`Self::change`], but the agent of `node` submits the request.
    #[track_caller]
    pub fn change_through(&mut self, node: NodeId, request: Request) {
        self.request(node, request, RequestOptions::default())
            .unwrap();
        self.run(CHANGE_TIME);
    }

    /// Lets all containers of node `n` fail, and waits for their successors, which get this `id`.
    pub fn crash_containers(&mut self, n: u8, id: &str) {
        let at = self.now().wall;
        let node = self.nodes.get_mut(&node_id(n)).unwrap();
        node.container_id = id.to_owned();
        for container in node.containers.values_mut() {
            container.state = exited(1, at);
        }

        let listing = node.listing();
        self.handle(node_id(n), listing);
        self.run_until(|core| {
            let has_successor = |view: &TaskView| {
                let container = view.status.as_ref().and_then(|s| s.container_id.as_deref());
                view.is_running() && container == Some(id)
            };
            core.query().tasks().iter().any(has_successor)
        });
    }

    /// Turns off the machine of node `n`.
    pub fn power_off(&mut self, n: u8) {
        self.nodes.get_mut(&node_id(n)).unwrap().is_running = false;
    }

    /// Advances the time until the API's core satisfies `condition`.
    #[track_caller]
    pub fn run_until(&mut self, condition: impl Fn(&Core) -> bool) {
        let end = self.mono + TIMEOUT;
        while !condition(self.core()) {
            assert!(self.mono < end, "timed out");
            self.run(TICK);
        }
    }

    pub fn run(&mut self, duration: Duration) {
        let end = self.mono + duration;
        while self.mono < end {
            self.mono = self.mono + TICK;

            for id in Vec::from_iter(self.nodes.keys().copied()) {
                let deadline = self.nodes[&id].core.deadline();
                if deadline.is_some_and(|at| at <= self.mono) {
                    self.handle(id, Event::Wake);
                }
            }
        }
    }

    fn now(&self) -> Now {
        Now {
            mono: self.mono,
            wall: WallTime(views::NOW.0 + self.mono.0 / 1_000),
        }
    }

    /// Carries out a request of the API.
    fn serve_request(&mut self, request: Request, options: RequestOptions) -> Reply {
        if matches!(request, Request::Barrier(_)) {
            self.run(READ_TIME);
            return self.request(API_NODE, request, options);
        }

        self.requests.push(request.clone());
        if let Some(reply) = self.next_reply.take() {
            return reply;
        }

        let reply = self.request(API_NODE, request, options);
        self.run(CHANGE_TIME);
        reply
    }

    /// Passes a request to the core of `node`, and waits for the reply.
    fn request(&mut self, node: NodeId, request: Request, options: RequestOptions) -> Reply {
        self.request_count += 1;
        let id = RequestId(self.request_count);
        self.handle(
            node,
            Event::Request {
                id,
                request,
                options,
            },
        );

        let end = self.mono + TIMEOUT;
        loop {
            if let Some(reply) = self.replies.remove(&id) {
                return reply;
            }
            assert!(self.mono < end, "the core did not reply");
            self.run(TICK);
        }
    }

    /// Handles an event and all events that follow from it.
    pub fn handle(&mut self, id: NodeId, event: Event) {
        let now = self.now();
        let mut queue = VecDeque::from([(id, event)]);

        while let Some((id, event)) = queue.pop_front() {
            let Some(node) = self.nodes.get_mut(&id).filter(|node| node.is_running) else {
                continue;
            };

            node.core.handle(event, now);
            while let Some(effect) = node.core.poll_effect() {
                match effect {
                    Effect::Send { to, bytes, .. } => {
                        queue.push_back((to, Event::Message { from: id, bytes }));
                    }
                    Effect::Reply { id, reply } => {
                        self.replies.insert(id, reply);
                    }
                    local => {
                        let events = node.carry_out(local, now);
                        queue.extend(events.into_iter().map(|event| (id, event)));
                    }
                }
            }
        }
    }
}

impl Node {
    /// Carries out an effect on this machine, and returns the events that it causes.
    fn carry_out(&mut self, effect: Effect, now: Now) -> Vec<Event> {
        let event = match effect {
            Effect::Engine { op, operation } => {
                self.execute(operation, now);
                let done = EngineEvent::Done { op, result: Ok(()) };
                return vec![Event::Engine(done), self.listing()];
            }
            Effect::Persist { id, .. } => Event::Persisted(id),
            Effect::UpdateRoutes { version, .. } => Event::Mesh(MeshEvent::Applied { version }),
            Effect::AwaitMeshDrained { task, .. } => Event::Mesh(MeshEvent::Drained { task }),
            Effect::UpdateNetwork { version, .. } => {
                Event::Network(NetworkEvent::Applied { version })
            }
            Effect::AwaitNetworkDrained { task, .. } => {
                Event::Network(NetworkEvent::Drained { task })
            }
            _ => return Vec::new(),
        };
        vec![event]
    }

    /// Carries out an operation of the engine, which never fails.
    fn execute(&mut self, operation: EngineOp, now: Now) {
        match operation {
            EngineOp::Create(plan) => {
                let container = ObservedContainer {
                    name: plan.name.clone(),
                    id: self.container_id.clone(),
                    task: plan.task,
                    attempt: plan.attempt,
                    state: ContainerState::Created,
                    pid: None,
                    address: Some([172, 17, 0, 2].into()),
                    named_resources: String::new(),
                    bound_ports: Vec::new(),
                    written_volumes: Vec::new(),
                    anonymous_volumes: Vec::new(),
                    failed_check: String::new(),
                };
                self.containers.insert(plan.name, container);
            }
            EngineOp::Start { name } => {
                let health = Health::None;
                self.containers.get_mut(&name).unwrap().state = ContainerState::Running { health };
            }
            EngineOp::Stop { name, .. } => {
                self.containers.get_mut(&name).unwrap().state = exited(0, now.wall);
            }
            EngineOp::Remove { name } => {
                self.containers.remove(&name);
            }
            _ => {}
        }
    }

    /// Returns the event that lists all containers.
    fn listing(&self) -> Event {
        let containers = self.containers.values().cloned().collect();
        Event::Engine(EngineEvent::Observed(containers))
    }
}

/// Starts the agent loop of the API's node, which ends with the last clone of the returned handle.
pub fn start_agent(cluster: Arc<Mutex<Cluster>>) -> AgentHandle {
    let (sender, mut commands) = mpsc::channel(1);
    let handle = AgentHandle::new(sender);

    let condition = handle.condition().clone();
    let publish_index = move |cluster: &Cluster| {
        condition.set_applied_index(cluster.core().query().log_status().applied_index);
    };
    publish_index(&cluster.lock());

    tokio::spawn(async move {
        while let Some(command) = commands.recv().await {
            let mut cluster = cluster.lock();
            match command {
                Command::Query(query) => query(&mut cluster.nodes.get_mut(&API_NODE).unwrap().core),
                Command::Report(_) => unreachable!("the API sends no reports"),
                Command::Request(request, options, _, replies) => {
                    let reply = cluster.serve_request(*request, options);
                    publish_index(&cluster);
                    // The client may be gone.
                    let _ = replies.send(reply);
                }
            }
        }
    });
    handle
}

fn exited(code: i64, at: WallTime) -> ContainerState {
    let error = String::new();
    ContainerState::Exited {
        code,
        error,
        at,
        was_signalled: false,
        is_out_of_memory: false,
    }
}

fn addr(n: u8) -> SocketAddr {
    ([10, 0, 0, n], 7717).into()
}

fn boot_config(n: u8, members: Option<Vec<MemberEntry>>) -> Boot {
    Boot {
        cluster: views::CLUSTER,
        node: node_id(n),
        role: Role::Full,
        signing_key: PublicKey([n; 32]),
        secrets: NodeSecrets {
            encryption_key: [n; 32],
            earlier_keys: Vec::new(),
            entropy: [100 + n; 32],
        },
        boot_id: 8 * u64::from(n),
        machine_boot: Some("first".to_owned()),
        hostname: format!("node{n}"),
        addr: addr(n),
        agent_version: "0.1.0".to_owned(),
        protocol: VersionRange::CURRENT,
        timing: Timing::default(),
        network: NetworkSupport::Available(NodeNetwork {
            public_key: [n; 32],
            accepts_ingress: true,
            routes: Vec::new(),
        }),
        durable: BTreeMap::new(),
        first_boot: Some(FirstBoot {
            members,
            initial_values: Vec::new(),
            network_settings: NetworkSettings::default(),
            availability: Availability::Active,
            labels: BTreeMap::new(),
        }),
        alloc_record: Arc::new,
    }
}
