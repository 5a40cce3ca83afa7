//! Tests of a single core with a disk that the test controls, and of small clusters with scripted
//! faults. The simulator tests clusters under random faults.

mod admission;
mod audit;
mod backups;
mod canary_analysis;
mod cluster;
mod cluster_key;
mod commands;
mod conditions;
mod deletion;
mod deregistration;
mod disk;
mod disk_pressure;
mod engine;
mod events;
mod housekeeping;
mod https;
mod images;
mod jobs;
mod local_tasks;
mod machine_shutdown;
mod membership;
mod ports;
mod private_ports;
mod queue;
mod recovery;
mod removal;
mod restored_ports;
mod sealing;
mod services;
mod stacks;
mod standby;
mod versions;
mod volumes;
mod work;
mod workers;
mod writes;

use self::cluster::Cluster;
use self::engine::{Engine, Engines, created_container};
use super::*;
use crate::machinery::command;
use crate::state::entries;
use crate::state::io::{Boot, FirstBoot, Reply, Request, RequestError, RequestId, Timing};
use crate::state::io::{MeshEvent, NetworkEvent, Notice, PersistId, RequestOptions, Ticket};
use crate::state::work::WorkKind;
use crate::wiring::inspect::PersistedState;
use crate::wiring::shutdown::REMOVAL_TIMEOUT;
use peer_model::engine::EngineInfo;
use peer_model::engine::{ContainerState, EngineEvent, EngineOp, Health, ObservedContainer, OpId};
use peer_model::ids::{ClusterId, CommandId, NodeId, ObjectId, ServiceId, TaskId};
use peer_model::injected_bugs::Bug;
use peer_model::limits;
use peer_model::networks::{NetworkSettings, NetworkSupport, NodeNetwork};
use peer_model::nodes::Availability;
use peer_model::nodes::Liveness;
use peer_model::problem::ConditionKind;
use peer_model::record::{Key, LogId, RevisionId, Term, Value};
use peer_model::secrets::ObjectKind;
use peer_model::services::Service;
use peer_model::services::rollout::{Rollout, RolloutState};
use peer_model::spec;
use peer_model::tasks::TaskPhase;
use peer_model::time::WallTime;
use peer_model::voter_set::{Epoch, VoterSet};
use peer_model::wire::codec;
use peer_model::wire::message::Message;
use peer_model::wire::version::VersionRange;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const ME: NodeId = NodeId::from_u128(1);
const SPEC: &str = r#"{"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}}}"#;

/// A core without peers, and the effects that it has produced.
struct SingleNode {
    core: Core,
    mono: MonoTime,
    /// If true, every write becomes durable immediately.
    auto_persist: bool,
    /// The ids and keys of the writes that are not yet completed.
    unfinished_writes: Vec<(PersistId, Vec<Vec<u8>>)>,
    replies: Vec<(RequestId, Reply)>,
    warnings: Vec<String>,
    infos: Vec<String>,
    ops: Vec<(OpId, EngineOp)>,
    /// The published route tables, oldest first.
    route_tables: Vec<Arc<peer_routing::RouteTable>>,
    changed_work: Vec<WorkKind>,
    stopped: bool,
    sent: usize,
    /// The id of the latest request whose id the test did not choose.
    last_request_id: u64,
    /// The result of the writes that became durable immediately.
    disk: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl SingleNode {
    /// Creates a one-node cluster and waits until the node is the leader.
    fn new_leader() -> Self {
        let (core, mono) = Self::first_boot();
        let writes = Vec::new();
        let replies = Vec::new();
        let warnings = Vec::new();
        let mut node = Self {
            core,
            mono,
            auto_persist: true,
            unfinished_writes: writes,
            replies,
            warnings,
            infos: Vec::new(),
            ops: Vec::new(),
            route_tables: Vec::new(),
            changed_work: Vec::new(),
            stopped: false,
            sent: 0,
            last_request_id: 1_000,
            disk: BTreeMap::new(),
        };
        node.drain();
        for _ in 0..200 {
            if node.core.leader.is_ready() {
                return node;
            }
            node.advance(Duration::from_millis(100));
        }
        panic!("a single node did not become the leader");
    }

    /// Boots a new cluster's first node without draining its effects.
    fn first_boot() -> (Core, MonoTime) {
        let mono = MonoTime(1_000_000);
        (
            Core::boot(
                Self::boot_config(),
                Now {
                    mono,
                    wall: WallTime(1_000),
                },
            )
            .unwrap(),
            mono,
        )
    }

    fn boot_config() -> Boot {
        Boot {
            cluster: ClusterId::from_u128(7),
            node: ME,
            role: peer_model::trust::Role::Full,
            signing_key: peer_model::trust::PublicKey([1; 32]),
            secrets: peer_crypto::NodeSecrets {
                encryption_key: [2; 32],
                earlier_keys: Vec::new(),
                entropy: [3; 32],
            },
            boot_id: 42,
            machine_boot: Some("first".into()),
            hostname: "one".into(),
            addr: "10.0.0.1:7373".parse().unwrap(),
            agent_version: "0".into(),
            protocol: VersionRange::CURRENT,
            timing: Timing::default(),
            network: NetworkSupport::Available(NodeNetwork {
                public_key: [1; 32],
                accepts_ingress: true,
                routes: Vec::new(),
            }),
            durable: BTreeMap::new(),
            first_boot: Some(FirstBoot {
                members: None,
                initial_values: Vec::new(),
                network_settings: NetworkSettings::default(),
                availability: Availability::Active,
                labels: BTreeMap::new(),
            }),
            alloc_record: Arc::new,
        }
    }

    fn now(&self) -> Now {
        time_at(self.mono)
    }

    fn handle(&mut self, event: Event) {
        self.core.handle(event, self.now());
        self.drain();
    }

    fn drain(&mut self) {
        while let Some(effect) = self.core.poll_effect() {
            match effect {
                Effect::Persist { id, writes, .. } if self.auto_persist => {
                    write_to_disk(&mut self.disk, writes);
                    self.core.handle(Event::Persisted(id), self.now());
                }
                Effect::Persist { id, writes, .. } => {
                    self.unfinished_writes
                        .push((id, writes.into_iter().map(|(key, _)| key).collect()));
                }
                Effect::Reply { id, reply } => self.replies.push((id, reply)),
                Effect::Notice(io::Notice::Warning(text)) => self.warnings.push(text),
                Effect::Notice(io::Notice::Info(text)) => self.infos.push(text),
                Effect::Send { .. } => self.sent += 1,
                Effect::Engine { op, operation } => self.ops.push((op, operation)),
                Effect::UpdateRoutes { table, .. } => self.route_tables.push(table),
                Effect::WorkChanged(kind) => self.changed_work.push(kind),
                Effect::Stopped => self.stopped = true,
                _ => {}
            }
        }
    }

    /// Reports a running container that has no task record.
    fn observe_orphan(&mut self) {
        let container = ObservedContainer {
            id: "c1".into(),
            state: ContainerState::Running {
                health: Health::None,
            },
            ..created_container("web.1.x", TaskId::from_u128(9), 0)
        };
        self.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
        self.handle(Event::Engine(EngineEvent::Observed(vec![container])));
    }

    fn advance(&mut self, time: Duration) {
        self.mono = self.mono + time;
        self.handle(Event::Wake);
    }

    fn create(&mut self, id: u64) {
        self.handle(request_event(id, create_service("web")));
    }

    fn next_request_id(&mut self) -> RequestId {
        self.last_request_id += 1;
        RequestId(self.last_request_id)
    }

    #[track_caller]
    fn request(&mut self, request: Request) -> Reply {
        let request_id = self.next_request_id();
        self.handle(request_event(request_id.0, request));

        let at = self
            .replies
            .iter()
            .position(|(id, _)| *id == request_id)
            .expect("the reply should be immediate");
        self.replies.remove(at).1
    }

    /// Commits changes of ordered records, which no request has validated.
    fn commit(&mut self, changes: crate::state::cluster::Changes) {
        let now = self.now();
        append_entry(&mut self.core, changes, now);
        self.handle(Event::Wake);
    }

    /// Writes a rollout record as the leader would.
    fn write_rollout(
        &mut self,
        service: ServiceId,
        from: RevisionId,
        to: RevisionId,
        state: RolloutState,
    ) {
        let started = self.now().wall;
        let total = 1;
        let failed = BTreeSet::new();
        let completed = (!state.is_paused()).then_some(started);
        let message = String::new();
        let from = Some(from);
        let canary = None;
        let rollout = Rollout {
            service,
            from,
            to,
            state,
            started,
            completed,
            message,
            total,
            failed,
            canary,
            reason: Default::default(),
        };
        let now = self.now();
        let term = self.core.cluster.lease.held_term(self.mono).unwrap();
        self.core.cluster.store.write(
            vec![(Key::Rollout(service), Some(Value::Rollout(rollout)))],
            term,
            now,
        );
        self.advance(Duration::from_millis(1));
    }

    /// Creates a service that publishes one port, given as `number/protocol/mode`.
    fn publish(&mut self, name: &str, port: &str) -> Reply {
        let [published, protocol, mode] = port.split('/').collect::<Vec<_>>()[..] else {
            panic!("{port}")
        };
        let port = format!(
            r#"{{"Protocol": "{protocol}", "TargetPort": 5000, "PublishedPort": {published}, "PublishMode": "{mode}"}}"#
        );
        let spec_json = SPEC.replace("web", name).replacen(
            '{',
            &format!(r#"{{"EndpointSpec": {{"Ports": [{port}]}}, "#),
            1,
        );
        self.request(Request::CreateService {
            spec_json,
            auth: None,
            existing_volumes: Vec::new(),
        })
    }

    /// Completes the writes that were issued so far.
    fn complete_writes(&mut self) {
        for (id, _) in std::mem::take(&mut self.unfinished_writes) {
            self.handle(Event::Persisted(id));
        }
    }
}

/// Makes a leader append changes that no request has validated.
fn append_entry(core: &mut Core, changes: crate::state::cluster::Changes, now: Now) {
    let cluster = &mut core.cluster;
    let term = cluster.lease.held_term(now.mono).unwrap();
    let stamp = entries::next_stamp(term, cluster, now);
    let changes = entries::encode_changes(changes, stamp, cluster.log.last().index + 1);

    cluster.log.append(changes, now.mono);
}

/// Returns the time of a node whose two clocks have the same origin.
fn time_at(mono: MonoTime) -> Now {
    Now {
        mono,
        wall: WallTime(mono.0 / 1_000),
    }
}

fn write_to_disk(disk: &mut BTreeMap<Vec<u8>, Vec<u8>>, writes: outbox::Writes) {
    for (key, value) in writes {
        match value {
            Some(value) => disk.insert(key, value),
            None => disk.remove(&key),
        };
    }
}

fn request_event(id: u64, request: Request) -> Event {
    Event::Request {
        id: RequestId(id),
        request,
        options: RequestOptions::default(),
    }
}

/// Returns the options of a request that gets an entry in the audit log.
fn with_actor() -> RequestOptions {
    RequestOptions {
        actor: Some(peer_model::audit::Actor::agent()),
        ..RequestOptions::default()
    }
}

fn create_service(name: &str) -> Request {
    Request::CreateService {
        spec_json: SPEC.replace("web", name),
        auth: None,
        existing_volumes: Vec::new(),
    }
}

/// Makes the node learn a voter set from a later epoch, which ends its leadership.
fn set_voters(node: &mut SingleNode, voters: &[NodeId], version: u32) {
    let other = NodeId::from_u128(2);
    let id = peer_model::voter_set::VoterSetId {
        epoch: Epoch {
            number: 1,
            node: other,
        },
        term: Term {
            round: 9,
            node: other,
        },
        version,
    };
    let voters = voters.iter().copied().collect();

    let lease = &mut node.core.cluster.lease;
    lease.learn_voter_set(VoterSet { id, voters }, node.mono);
}
