//! Tests of a single core with a disk that the test controls. The simulator tests whole clusters.

use super::inspect::PersistedState;
use super::*;
use crate::io::{Boot, FirstBoot, Reply, Request, RequestError, RequestId, Timing};
use peer_model::engine::{ContainerState, EngineEvent, EngineOp, Health, ObservedContainer, OpId};
use peer_model::ids::{ClusterId, ObjectId, ServiceId};
use peer_model::node::Availability;
use peer_model::object::ObjectKind;
use peer_model::rollout::{Rollout, RolloutState};
use peer_model::service::Service;
use peer_model::time::WallTime;
use std::collections::BTreeMap;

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
    ops: Vec<(OpId, EngineOp)>,
    stopped: bool,
    sent: usize,
}

impl SingleNode {
    /// Creates a one-node cluster and waits until the node is the leader.
    fn new_leader() -> Self {
        let (core, mono) = Self::first_boot();
        let (writes, replies, warnings) = (Vec::new(), Vec::new(), Vec::new());
        let mut node = Self {
            core,
            mono,
            auto_persist: true,
            unfinished_writes: writes,
            replies,
            warnings,
            ops: Vec::new(),
            stopped: false,
            sent: 0,
        };
        node.drain();
        for _ in 0..200 {
            if node.core.query().cluster().leader.is_some() {
                return node;
            }
            node.advance(Duration::from_millis(100));
        }
        panic!("a single node did not become the leader");
    }

    /// Boots a new cluster's first node without draining its effects.
    fn first_boot() -> (Core, MonoTime) {
        let boot = Boot {
            cluster: ClusterId::from_u128(7),
            node: ME,
            boot_id: 42,
            hostname: "one".into(),
            addr: "10.0.0.1:7373".parse().unwrap(),
            agent_version: "0".into(),
            timing: Timing::default(),
            node_ports_enabled: true,
            durable: BTreeMap::new(),
            first_boot: Some(FirstBoot {
                members: None,
                join_secret: "secret".into(),
                availability: Availability::Active,
                labels: BTreeMap::new(),
            }),
            alloc_record: Arc::new,
        };
        let mono = MonoTime(1_000_000);
        (Core::boot(boot, Now { mono, wall: WallTime(1_000) }).unwrap(), mono)
    }

    fn now(&self) -> Now {
        Now { mono: self.mono, wall: WallTime(self.mono.0 / 1_000) }
    }

    fn handle(&mut self, event: Event) {
        self.core.handle(event, self.now());
        self.drain();
    }

    fn drain(&mut self) {
        while let Some(effect) = self.core.poll_effect() {
            match effect {
                Effect::Persist { id, .. } if self.auto_persist => self.core.handle(Event::Persisted(id), self.now()),
                Effect::Persist { id, writes, .. } => {
                    self.unfinished_writes.push((id, writes.into_iter().map(|(key, _)| key).collect()));
                }
                Effect::Reply { id, reply } => self.replies.push((id, reply)),
                Effect::Notice(io::Notice::Warning(text)) => self.warnings.push(text),
                Effect::Send { .. } => self.sent += 1,
                Effect::Engine { op, operation } => self.ops.push((op, operation)),
                Effect::Stopped => self.stopped = true,
                _ => {}
            }
        }
    }

    /// Reports a running container that has no task record.
    fn observe_orphan(&mut self) {
        let container = ObservedContainer {
            name: "web.1.x".into(),
            id: "c1".into(),
            task: TaskId::from_u128(9),
            attempt: 0,
            state: ContainerState::Running { health: Health::None },
            pid: None,
            address: None,
            named_resources: String::new(),
        };
        self.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
        self.handle(Event::Engine(EngineEvent::Observed(vec![container])));
    }

    fn advance(&mut self, time: Duration) {
        self.mono = self.mono + time;
        self.handle(Event::Wake);
    }

    fn create(&mut self, id: u64) {
        let request = Request::CreateService { spec_json: SPEC.into(), auth: None };
        self.handle(Event::Request { id: RequestId(id), request });
    }

    fn request(&mut self, request: Request) -> Reply {
        self.handle(Event::Request { id: RequestId(99), request });
        let at = self.replies.iter().position(|(id, _)| *id == RequestId(99)).expect("the reply should be immediate");
        self.replies.remove(at).1
    }

    /// Writes a rollout record as the leader would.
    fn write_rollout(&mut self, service: ServiceId, from: RevisionId, to: RevisionId, state: RolloutState) {
        let (started, total, failed) = (self.now().wall, 1, BTreeSet::new());
        let (completed, message) = ((!state.is_paused()).then_some(started), String::new());
        let rollout = Rollout { service, from: Some(from), to, state, started, completed, message, total, failed };
        let (now, term) = (self.now(), self.core.lease.held_term(self.mono).unwrap());
        self.core.store.write(vec![(Key::Rollout(service), Some(Value::Rollout(rollout)))], term, now);
        self.advance(Duration::from_millis(1));
    }

    /// Creates a service that publishes one port, given as `number/protocol/mode`.
    fn publish(&mut self, name: &str, port: &str) -> Reply {
        let [published, protocol, mode] = port.split('/').collect::<Vec<_>>()[..] else { panic!("{port}") };
        let port = format!(
            r#"{{"Protocol": "{protocol}", "TargetPort": 5000, "PublishedPort": {published}, "PublishMode": "{mode}"}}"#
        );
        let spec_json =
            SPEC.replace("web", name).replacen('{', &format!(r#"{{"EndpointSpec": {{"Ports": [{port}]}}, "#), 1);
        self.request(Request::CreateService { spec_json, auth: None })
    }

    fn complete_writes(&mut self) {
        for (id, _) in std::mem::take(&mut self.unfinished_writes) {
            self.handle(Event::Persisted(id));
        }
    }
}

#[test]
fn write_is_acknowledged_only_when_durable() {
    let mut node = SingleNode::new_leader();
    node.auto_persist = false;
    node.create(1);
    assert_eq!(node.core.query().services().len(), 1, "the service is visible locally at once");
    assert!(
        !node.unfinished_writes.is_empty() && node.replies.is_empty(),
        "no reply is sent before the write is durable"
    );
    node.complete_writes();
    let [(RequestId(1), Ok(receipt))] = &node.replies[..] else { panic!("{:?}", node.replies) };
    assert_eq!(receipt.warnings, []);
    // The reply contains the id of the created service.
    assert_eq!(receipt.id, node.core.query().services()[0].service.id.to_string());
}

#[test]
fn write_waits_for_slow_disk_until_timeout() {
    let mut node = SingleNode::new_leader();
    node.auto_persist = false;
    node.create(1);
    node.advance(Duration::from_secs(9));
    assert!(node.replies.is_empty(), "{:?}", node.replies);
    node.complete_writes();
    let [(RequestId(1), Ok(receipt))] = &node.replies[..] else { panic!("{:?}", node.replies) };
    assert_eq!(receipt.warnings, []);

    node.handle(Event::Request { id: RequestId(2), request: Request::SetTaskHistoryLimit { tasks: 3 } });
    node.advance(limits::DISK_TIMEOUT);
    let Some((RequestId(2), Err(RequestError::NotSaved { reason }))) = node.replies.last() else {
        panic!("{:?}", node.replies)
    };
    assert!(reason.contains("timed out"), "{reason}");
}

#[test]
fn failed_disk_write_is_retried_before_reply() {
    let mut node = SingleNode::new_leader();
    node.auto_persist = false;
    node.create(1);
    let failed_writes = std::mem::take(&mut node.unfinished_writes);
    for (id, _) in &failed_writes {
        node.handle(Event::PersistFailed { id: *id, reason: "no space left".into() });
    }
    assert!(node.warnings.iter().any(|w| w.contains("no space left")), "{:?}", node.warnings);
    assert_eq!(node.core.query().cluster().disk_error.as_deref(), Some("no space left"));
    assert!(node.replies.is_empty(), "{:?}", node.replies);
    node.advance(Duration::from_millis(1_100));
    let retried: Vec<&Vec<u8>> = node.unfinished_writes.iter().flat_map(|(_, keys)| keys).collect();
    for key in failed_writes.iter().flat_map(|(_, keys)| keys) {
        assert!(retried.contains(&key), "every failed key is written again");
    }
    node.complete_writes();
    assert!(matches!(&node.replies[..], [(RequestId(1), Ok(_))]), "{:?}", node.replies);
    assert_eq!(node.core.query().cluster().disk_error, None);
}

#[test]
fn write_fails_when_replaced_by_concurrent_remote_write() {
    let mut node = SingleNode::new_leader();
    node.create(1);
    let service = node.core.query().services()[0].service.clone();
    node.auto_persist = false;
    let update = |image: &str| Request::UpdateService {
        id: service.id,
        version: None,
        spec_json: SPEC.replace("nginx", image),
        auth: None,
    };
    node.handle(Event::Request { id: RequestId(2), request: update("ours") });
    // A concurrent write from another node, with a slightly later hybrid time.
    let other = NodeId::from_u128(2);
    let key = Key::Service(service.id);
    let hlc = node.core.store.next_timestamp(node.now());
    let stamp = peer_model::record::Stamp { term: Term::ZERO, hlc, author: other };
    let seq = peer_model::record::LogId { author: other, generation: 1 }.seq(1);
    let now = node.now();
    let remote_record = peer_model::record::Record { key, value: Some(Value::Service(service.clone())), stamp, seq };
    assert_eq!(node.core.store.handle_push(other, vec![remote_record], now).len(), 1, "the record is accepted");
    node.complete_writes();
    assert!(
        matches!(node.replies.last(), Some((RequestId(2), Err(RequestError::OutOfSequence)))),
        "{:?}",
        node.replies
    );

    // A later write from the same node is not a conflict.
    node.handle(Event::Request { id: RequestId(3), request: update("first") });
    node.handle(Event::Request { id: RequestId(4), request: update("second") });
    node.complete_writes();
    assert_eq!(node.replies.iter().filter(|(_, reply)| reply.is_err()).count(), 1, "{:?}", node.replies);
}

#[test]
fn malformed_message_is_logged_and_dropped() {
    let mut node = SingleNode::new_leader();
    let before = node.core.query().cluster().records;
    for bytes in [vec![], vec![0xff; 3], vec![1; 4_096], b"GET / HTTP/1.1".to_vec()] {
        node.warnings.clear();
        node.sent = 0;
        node.handle(Event::Message { from: NodeId::from_u128(2), bytes });
        assert!(node.warnings.iter().any(|w| w.starts_with("dropped a message from node")), "{:?}", node.warnings);
        assert_eq!(node.sent, 0);
    }
    assert_eq!(node.core.query().cluster().records, before);
}

#[test]
fn rejected_request_changes_nothing() {
    let mut node = SingleNode::new_leader();
    node.create(1);
    node.create(2);
    let [(_, Ok(_)), (RequestId(2), Err(error))] = &node.replies[..] else { panic!("{:?}", node.replies) };
    assert!(error.to_string().contains("web"), "{error}");
    let (changes, service) = (node.core.change_count(), node.core.query().services()[0].service.id);
    let bad = Request::UpdateService { id: service, version: None, spec_json: "{\"Name\": 1".into(), auth: None };
    node.handle(Event::Request { id: RequestId(3), request: bad });
    let stale = Some(peer_model::record::Hlc(1));
    let stale = Request::UpdateService { id: service, version: stale, spec_json: SPEC.into(), auth: None };
    node.handle(Event::Request { id: RequestId(4), request: stale });
    assert!(matches!(
        &node.replies[2..],
        [(_, Err(io::RequestError::InvalidSpec(_))), (_, Err(io::RequestError::OutOfSequence))]
    ));
    assert_eq!(node.core.change_count(), changes);
}

/// Members ban a removed node immediately, so it rarely receives the removal record and must act on
/// the rejection. Regression: its containers kept running unmanaged.
#[test]
fn node_rejected_as_removed_stops_containers_and_exits() {
    let mut node = SingleNode::new_leader();
    node.observe_orphan();
    assert_eq!(node.ops, [], "an unknown container is left running");
    node.handle(Event::RejectedAsRemoved { by: NodeId::from_u128(2) });
    node.create(1);
    assert!(matches!(&node.replies[..], [(_, Err(io::RequestError::NodeRemoved))]), "{:?}", node.replies);
    let mut operations = Vec::new();
    // Allow for the grace period in which connections drain.
    for _ in 0..20 {
        assert!(!node.stopped);
        node.advance(Duration::from_secs(1));
        for (op, operation) in std::mem::take(&mut node.ops) {
            match operation {
                EngineOp::Stop { name, .. } => operations.push(("stop", name)),
                EngineOp::Remove { name } => operations.push(("remove", name)),
                EngineOp::List => {}
                other => panic!("{other:?}"),
            }
            node.handle(Event::Engine(EngineEvent::Done { op, result: Ok(()) }));
        }
        if operations.len() == 2 {
            break;
        }
    }
    assert_eq!(operations, [("stop", "web.1.x".to_owned()), ("remove", "web.1.x".to_owned())]);
    node.handle(Event::Engine(EngineEvent::Observed(Vec::new())));
    node.advance(Duration::from_secs(1));
    assert!(node.stopped, "{:?}", node.ops);
}

/// Regression (`rewind`, seed 215 at 100 s): the record was lost in a disk rollback, and the
/// container ran forever.
#[test]
fn orphaned_container_is_stopped_after_grace_period() {
    let mut node = SingleNode::new_leader();
    node.observe_orphan();
    let is_stopped_after = |node: &mut SingleNode, secs| {
        for _ in 0..secs {
            node.advance(Duration::from_secs(1));
        }
        node.warnings.iter().any(|warning| warning.contains("has no task record"))
    };
    assert!(!is_stopped_after(&mut node, 55), "{:?}", node.warnings);
    assert!(is_stopped_after(&mut node, 15));
    node.advance(Duration::from_secs(20));
    assert!(node.ops.iter().any(|(_, operation)| matches!(operation, EngineOp::Stop { .. })), "{:?}", node.ops);
}

#[test]
fn removed_node_exits_when_engine_never_responds() {
    let mut node = SingleNode::new_leader();
    node.handle(Event::RejectedAsRemoved { by: NodeId::from_u128(2) });
    node.advance(Duration::from_secs(1));
    assert!(!node.stopped);
    node.advance(REMOVAL_TIMEOUT);
    assert!(node.stopped);
}

/// A node port must be in the local route table before the task is reported as running, so that
/// other nodes never find it closed.
#[test]
fn node_port_is_routed_before_task_is_reported_running() {
    let mut node = SingleNode::new_leader();
    node.publish("web", "9000/tcp/ingress").unwrap();
    node.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
    let address = "172.17.0.2".parse().ok();
    let mut containers = Vec::<ObservedContainer>::new();
    let is_running = |node: &SingleNode| node.core.store.statuses().any(|s| s.phase == TaskPhase::Running);
    for _ in 0..200 {
        for (op, operation) in std::mem::take(&mut node.ops) {
            match operation {
                EngineOp::Create(plan) => containers.push(ObservedContainer {
                    name: plan.name,
                    id: "c1".into(),
                    task: plan.task,
                    attempt: plan.attempt,
                    state: ContainerState::Created,
                    pid: None,
                    address: None,
                    named_resources: String::new(),
                }),
                EngineOp::Start { .. } => {
                    containers[0].state = ContainerState::Running { health: Health::None };
                    containers[0].address = address;
                }
                EngineOp::Probe { .. } => assert_eq!(node.core.routes.router_table().node_ports.len(), 1),
                _ => {}
            }
            node.handle(Event::Engine(EngineEvent::Done { op, result: Ok(()) }));
            node.handle(Event::Engine(EngineEvent::Observed(containers.clone())));
        }
        if is_running(&node) {
            break;
        }
        node.advance(Duration::from_millis(100));
    }
    let status = node.core.store.statuses().next().expect("the task should have a status").clone();
    let [node_port] = status.node_ports() else { panic!("{status:?}") };
    let table = node.core.routes.router_table();
    let to = table.node_ports.get(&(peer_model::spec::Protocol::Tcp, node_port.port));
    assert_eq!((node_port.target, to.map(|at| at.to_string())), (5000, Some("172.17.0.2:5000".to_owned())));
    assert!(peer_model::limits::NODE_PORT_RANGE.contains(&node_port.port));
}

/// A leader deletes a status that it receives before the task
/// (`netsim/seeds/a-status-before-its-task.toml`). Each log is replicated without gaps, so this
/// needs a task and a status from different authors, and the task's author must fail before the
/// next anti-entropy round. No simulator seed reaches this case.
#[test]
fn deleted_status_of_local_task_is_written_again() {
    let is_status_restored = || {
        let mut node = SingleNode::new_leader();
        node.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
        node.create(1);
        node.advance(Duration::from_secs(1));
        let status = node.core.store.statuses().next().expect("the task should have a status").clone();
        let other = NodeId::from_u128(2);
        let hlc = node.core.store.next_timestamp(node.now());
        let stamp = peer_model::record::Stamp { term: Term::ZERO, hlc, author: other };
        let seq = peer_model::record::LogId { author: other, generation: 1 }.seq(1);
        let key = Key::TaskStatus(status.task);
        let cleared = peer_model::record::Record { key, value: None, stamp, seq };
        let now = node.now();
        assert_eq!(node.core.store.handle_push(other, vec![cleared], now).len(), 1, "the record is accepted");
        assert_eq!(node.core.store.status(status.task), None);
        node.advance(Duration::ZERO);
        node.core.store.status(status.task) == Some(&status)
    };
    assert!(is_status_restored());
    peer_model::injected_bugs::inject_in_thread(Some(Bug::DeletedStatusNotRewritten));
    assert!(!is_status_restored());
    peer_model::injected_bugs::inject_in_thread(None);
}

/// Regression: such a port was accepted but never served.
#[test]
fn unsupported_port_is_rejected_but_stored_spec_still_parses() {
    let mut node = SingleNode::new_leader();
    let error = node.publish("m3ua", "2905/sctp/ingress").unwrap_err().to_string();
    assert!(error.contains("sctp ports in ingress mode are not supported yet"), "{error}");
    assert!(error.contains("mode=host"), "{error}");
    node.publish("m3ua", "2905/sctp/host").unwrap();
    node.publish("dns", "53/udp/ingress").unwrap();
    let error = node.publish("ours", "7373/udp/ingress").unwrap_err().to_string();
    assert!(error.contains("port 7373/udp can't be published"), "{error}");
    for (port, mode) in [(61_000, "ingress"), (64_999, "host")] {
        let error = node.publish("between", &format!("{port}/tcp/{mode}")).unwrap_err().to_string();
        assert!(error.contains(&format!("port {port}")) && error.contains("61000-64999"), "{error}");
    }
    let stored = SPEC.replacen('{', r#"{"EndpointSpec": {"Ports": [{"Protocol": "sctp", "TargetPort": 53}]}, "#, 1);
    assert!(spec::parse(&stored).is_ok(), "a spec stored by an earlier version still parses");
}

/// Both services would compete for the port on every node that runs a task.
#[test]
fn host_port_conflicts_with_ingress_port() {
    let mut node = SingleNode::new_leader();
    let first = node.publish("a", "9901/tcp/host").unwrap().id;
    let error = node.publish("b", "9901/tcp/ingress").unwrap_err();
    let expected = format!("port '9901' is already in use by service 'a' ({first}) as a host-published port");
    assert!(error.code() == io::ErrorCode::PortInUse && error.to_string().contains(&expected), "{error}");
    node.publish("c", "9901/tcp/host").expect("the scheduler resolves conflicts between host ports");
    node.publish("d", "9902/tcp/ingress").unwrap();
    for mode in ["host", "ingress"] {
        let error = node.publish("e", &format!("9902/tcp/{mode}")).unwrap_err().to_string();
        assert!(error.contains("in use by service 'd'") && error.contains("as an ingress port"), "{error}");
    }
    // Automatic assignment also skips ports that are used in host mode.
    node.publish("f", "30000/tcp/host").unwrap();
    node.publish("g", "0/tcp/ingress").unwrap();
    let chosen =
        node.core.query().services().into_iter().find(|s| s.service.name == "g").unwrap().service.ports[0].published;
    assert_eq!(chosen, 30_001);
}

/// Both writes were accepted because neither node had received the other's record.
#[test]
fn service_with_port_conflict_gets_warning_and_stays_updatable() {
    let mut node = SingleNode::new_leader();
    let first: ServiceId = node.publish("a", "9901/tcp/ingress").unwrap().id.parse().unwrap();
    node.advance(Duration::from_secs(1));
    let later: ServiceId = node.publish("b", "9902/tcp/ingress").unwrap().id.parse().unwrap();
    let ports = node.core.store.service(first).unwrap().ports.clone();
    let conflicting = Service { ports: ports.clone(), ..node.core.store.service(later).unwrap().clone() };
    let now = node.now();
    node.core.store.write(vec![(Key::Service(later), Some(Value::Service(conflicting)))], Term::ZERO, now);
    node.advance(Duration::ZERO);
    let warning = "port 9901/tcp routes to service a, which published it concurrently on another node: b is unreachable on that port; give it another port, or remove a";
    assert_eq!(node.warnings, [warning]);
    let conflicts_of =
        |name: &str| node.core.query().services().into_iter().find(|s| s.service.name == name).unwrap().port_conflicts;
    assert_eq!(conflicts_of("b").into_iter().collect::<Vec<_>>(), [((spec::Protocol::Tcp, 9901), warning.to_owned())]);
    assert!(conflicts_of("a").is_empty());

    let revision = node.core.store.service(later).unwrap().current;
    let spec = node.core.store.revision(later, revision).unwrap().spec_json.replace("9902", "9901");
    let mut change = |spec_json: &str| {
        node.request(Request::UpdateService { id: later, version: None, spec_json: spec_json.into(), auth: None })
            .unwrap()
    };
    assert_eq!(
        change(&spec.replace("\"Image\"", "\"Env\": [\"A=1\"], \"Image\"")).warnings,
        [io::Warning::new(io::WarningCode::PortConflict, warning)]
    );
    assert!(change(&spec.replace("9901", "9903")).warnings.is_empty());
    assert!(node.core.routes.router_table().ports.contains_key(&(spec::Protocol::Tcp, 9903)));
}

/// Regression: after `service rm` and `service create` with the same name, the old revisions were
/// listed and were valid rollback targets.
#[test]
fn recreated_service_has_no_history() {
    let mut node = SingleNode::new_leader();
    let first = node.publish("web", "9901/tcp/host").unwrap().id;
    let service = first.parse().unwrap();
    let before = node.core.query().revisions(service)[0].revision.id;
    node.request(Request::RemoveService { id: service }).unwrap();
    assert_eq!(node.publish("web", "9902/tcp/host").unwrap().id, first);
    assert!(
        node.core.store.revision(service, before).is_some(),
        "the old revision is kept for tasks that are still stopping"
    );
    let revisions = node.core.query().revisions(service);
    assert_eq!(revisions.len(), 1, "{revisions:?}");
    assert!(revisions[0].current && revisions[0].revision.spec_json.contains("9902"));
    let rollback = Request::RollbackService { id: service, version: None, to: Some(before) };
    assert!(matches!(node.request(rollback), Err(io::RequestError::NoPreviousSpec { .. })));
    node.advance(Duration::from_secs(10));
    assert_eq!(node.core.query().revisions(service).len(), 1);
}

/// Regression: after two failed updates, a rollback returned to the first failed one.
#[test]
fn rollback_target_skips_paused_updates() {
    let mut node = SingleNode::new_leader();
    let service: ServiceId = node.publish("web", "9901/tcp/host").unwrap().id.parse().unwrap();
    let before = node.core.query().revisions(service)[0].revision.id;
    for image in ["nginx:2", "nginx:3"] {
        let spec_json = SPEC.replace("nginx", image);
        node.request(Request::UpdateService { id: service, version: None, spec_json, auth: None }).unwrap();
        let updated = node.core.store.service(service).unwrap().clone();
        assert_eq!(updated.previous, Some(before), "{image}");
        node.write_rollout(service, before, updated.current, RolloutState::Paused);
    }
}

/// Regression: revision numbers changed between `service history` and `rollback --to`.
#[test]
fn revision_keeps_its_number_when_older_ones_are_deleted() {
    let mut node = SingleNode::new_leader();
    let service: ServiceId = node.publish("web", "9901/tcp/host").unwrap().id.parse().unwrap();
    for n in 2..=limits::MAX_REVISIONS + 5 {
        let spec_json = SPEC.replace("nginx", &format!("nginx:{n}"));
        node.request(Request::UpdateService { id: service, version: None, spec_json, auth: None }).unwrap();
    }
    node.advance(Duration::from_secs(120));
    let revisions = node.core.query().revisions(service);
    assert!(revisions.len() <= limits::MAX_REVISIONS + 1, "{}", revisions.len());
    // The first revision is kept because the tasks still run it.
    let gap = revisions.windows(2).find(|pair| pair[1].revision.id.number() != pair[0].revision.id.number() + 1);
    assert!(gap.is_some_and(|pair| pair[0].revision.id.number() == 1), "{revisions:?}");
    let number_matches_image =
        |r: &view::RevisionView| r.revision.spec_json.contains(&format!("nginx:{}\"", r.revision.id.number()));
    assert!(revisions.iter().skip(1).all(number_matches_image), "{revisions:?}");
}

/// Regression: the first start used two writes, and a power failure lost the one with the join
/// secret.
#[test]
fn first_boot_is_persisted_atomically() {
    let (mut core, _) = SingleNode::first_boot();
    let first = std::iter::from_fn(|| core.poll_effect()).find_map(|effect| match effect {
        Effect::Persist { writes, .. } => Some(writes),
        _ => None,
    });
    let disk: BTreeMap<Vec<u8>, Vec<u8>> = first.unwrap().into_iter().filter_map(|(k, v)| Some((k, v?))).collect();
    assert!(disk.contains_key(DISK_LEASE) && disk.contains_key(DISK_GENERATION));
    assert!(disk.record(&Key::Cluster).is_some() && disk.record(&Key::NodeSpec(ME)).is_some());
}

/// Regression: the failed revision is still `current`, so returning to it started no rollout and
/// its failures were ignored.
#[test]
fn returning_to_automatically_rolled_back_revision_creates_new_revision() {
    let mut node = SingleNode::new_leader();
    let service: ServiceId = node.publish("web", "9901/tcp/host").unwrap().id.parse().unwrap();
    let before = node.core.query().revisions(service)[0].revision.id;
    let spec_json = SPEC.replace("nginx", "nginx:2");
    node.request(Request::UpdateService { id: service, version: None, spec_json, auth: None }).unwrap();
    let failed = node.core.store.service(service).unwrap().current;
    node.write_rollout(service, before, failed, RolloutState::RollbackCompleted);
    node.request(Request::RollbackService { id: service, version: None, to: Some(failed) }).unwrap();
    let current = node.core.store.service(service).unwrap().clone();
    assert!(current.current != failed && current.rolled_back && current.previous == Some(before), "{current:?}");
    assert!(node.core.store.revision(service, current.current).unwrap().spec_json.contains("nginx:2"));
}

#[test]
fn image_with_uppercase_repository_is_rejected() {
    let is_valid = |image: &str| requests::check_image(image).is_ok();
    for image in ["web", "web:V1", "localhost/web:V1", "Registry.example:5000/shop/web@sha256:AB", "shop/web"] {
        assert!(is_valid(image), "{image}");
    }
    assert!(!is_valid("Web:1") && !is_valid("UPPER/case:1") && !is_valid("registry.example/Shop/web"));
}

#[test]
fn engine_outage_and_recovery_are_each_logged_once() {
    let mut node = SingleNode::new_leader();
    let unreachable = || Event::Engine(EngineEvent::Unreachable("connection refused".into()));
    let reachable = || Event::Engine(EngineEvent::Reachable(EngineInfo::default()));
    for event in [unreachable(), unreachable(), reachable(), reachable(), unreachable()] {
        node.handle(event);
    }
    let warning = "the engine is unreachable: connection refused; its containers are left as they are";
    assert_eq!(node.warnings, [warning, "the engine is reachable again", warning]);
}

/// Regression: the error appeared only in `node inspect`.
#[test]
fn blocked_port_is_logged_with_its_service() {
    let mut node = SingleNode::new_leader();
    node.publish("web", "7373/tcp/ingress").unwrap();
    let blocked = |ports: &[u16]| {
        let reason = |port: &u16| (*port, "address in use".to_owned());
        Event::Mesh(MeshEvent::PortsBlocked(ports.iter().map(reason).collect()))
    };
    for event in [blocked(&[7373]), blocked(&[7373, 80]), blocked(&[])] {
        node.handle(event);
    }
    assert_eq!(
        node.warnings,
        [
            "port 7373 of service web can't be opened here: address in use",
            "port 80 can't be opened here: address in use",
            "port 7373 of service web is open now",
        ]
    );
}

/// A crash must not leave some services with the new object and others with the old one, or leave
/// the new object unused.
#[test]
fn object_rotation_updates_all_services_atomically() {
    let mut node = SingleNode::new_leader();
    let object = |name: &str| format!(r#"{{"Name": "{name}"}}"#);
    let created = node.request(Request::CreateObject {
        kind: ObjectKind::Config,
        spec_json: object("motd"),
        data: b"1".to_vec(),
    });
    let old: ObjectId = created.unwrap().id.parse().unwrap();
    let spec_with_config = |name: &str| {
        format!(
            r#"{{"Name": "{name}", "TaskTemplate": {{"ContainerSpec": {{"Image": "nginx", "Configs": [
                {{"ConfigID": "{old}", "ConfigName": "motd", "File": {{"Name": "/motd", "UID": "7"}}}}]}}}}}}"#
        )
    };
    for name in ["a", "b"] {
        node.request(Request::CreateService { spec_json: spec_with_config(name), auth: Some("login".into()) }).unwrap();
    }
    node.request(Request::CreateService { spec_json: SPEC.into(), auth: None }).unwrap();

    // The whole request fails if any part is invalid.
    let rotate = |name: &str, ids: &[ObjectId]| Request::RotateObject {
        kind: ObjectKind::Config,
        old: ids.iter().copied().collect(),
        spec_json: object(name),
        data: b"2".to_vec(),
    };
    let missing = ObjectId::from_name(ClusterId::from_u128(7), ObjectKind::Config, "nothing");
    assert!(matches!(node.request(rotate("motd.v2", &[old, missing])), Err(RequestError::NotFound(_))));
    assert!(matches!(node.request(rotate("motd", &[old])), Err(RequestError::AlreadyExists(_))));
    assert_eq!(node.core.query().objects(ObjectKind::Config).len(), 1);

    node.auto_persist = false;
    node.handle(Event::Request { id: RequestId(5), request: rotate("motd.v2", &[old]) });
    let write_sizes: Vec<usize> = node.unfinished_writes.iter().map(|(_, keys)| keys.len()).collect();
    assert!(
        matches!(write_sizes[..], [n] if n >= 5),
        "the object, two services and their revisions in one write: {write_sizes:?}"
    );
    node.auto_persist = true;
    node.complete_writes();
    let files = |name: &str| {
        let services = node.core.query().services();
        let view = services.iter().find(|view| view.service.name == name).unwrap();
        view.spec.task.container.files.iter().map(|f| (f.name.clone(), f.target.clone(), f.uid)).collect::<Vec<_>>()
    };
    for name in ["a", "b"] {
        assert_eq!(files(name), [("motd.v2".to_owned(), "/motd".to_owned(), 7)]);
    }
    assert!(files("web").is_empty());
}

#[test]
fn new_credentials_alone_create_no_revision() {
    let mut node = SingleNode::new_leader();
    let spec = SPEC.replace("web", "private");
    let create = Request::CreateService { spec_json: spec.clone(), auth: Some("old".into()) };
    let id: ServiceId = node.request(create).unwrap().id.parse().unwrap();
    let before = node.core.query().revisions(id);
    // The docker CLI sends the same spec with a different JSON encoding.
    let reencoded = spec.replace(r#"{"Name": "private","#, r#"{"Labels": null, "Name":"private","#);
    assert_ne!(reencoded, spec);
    let refresh = |auth: &str| Request::UpdateService {
        id,
        version: None,
        spec_json: reencoded.clone(),
        auth: Some(auth.into()),
    };
    node.request(refresh("new")).unwrap();
    let after = node.core.query().revisions(id);
    assert_eq!(after.len(), 1);
    assert_eq!(after[0].revision.id, before[0].revision.id, "the revision is unchanged");
    assert_eq!(after[0].revision.registry_auth.as_deref(), Some("new"));
    // Together with any other change, new credentials do create a revision.
    let image = Request::UpdateService {
        id,
        version: None,
        spec_json: spec.replace("nginx", "nginx:2"),
        auth: Some("newer".into()),
    };
    node.request(image).unwrap();
    assert_eq!(node.core.query().revisions(id).len(), 2);
}

fn set_voters(node: &mut SingleNode, voters: &[NodeId], version: u32) {
    let term = Term { round: 9, node: NodeId::from_u128(2) };
    let id = peer_model::voter_set::VoterSetId { epoch: 1, term, version };
    let voters = voters.iter().copied().collect();
    node.core.lease.learn_voter_set(peer_model::voter_set::VoterSet { id, voters }, node.mono);
}

#[test]
fn voter_removal_fails_with_two_voters_and_succeeds_with_one() {
    let mut node = SingleNode::new_leader();
    let other = NodeId::from_u128(2);
    set_voters(&mut node, &[ME, other], 0);
    let error = node.core.check_voter_removal(other).unwrap_err().to_string();
    assert!(error.contains("would leave only 1 of 2 voters alive"), "{error}");
    set_voters(&mut node, &[other], 1);
    assert!(node.core.check_voter_removal(other).is_ok());
}

/// Regression (swarm, seed 893897484359, S3): another node removed this one, and the resulting
/// rejections were counted as acknowledgements of its write.
#[test]
fn rejection_as_removed_does_not_acknowledge_write() {
    let mut node = SingleNode::new_leader();
    let labels = Some(BTreeMap::from([("a".to_owned(), "b".to_owned())]));
    node.request(Request::UpdateNode { id: ME, version: None, availability: None, labels }).unwrap();
    let others = [NodeId::from_u128(2), NodeId::from_u128(3)];
    set_voters(&mut node, &[ME, others[0], others[1]], 0);
    node.create(7);
    for by in others {
        node.handle(Event::RejectedAsRemoved { by });
    }
    assert!(node.replies.is_empty(), "{:?}", node.replies);
    for _ in 0..3 {
        node.advance(Duration::from_secs(1));
    }
    let [(RequestId(7), Ok(receipt))] = &node.replies[..] else { panic!("{:?}", node.replies) };
    assert!(
        receipt.pending().is_some_and(|w| w.message.starts_with("pending: held by 1 of ")),
        "{:?}",
        receipt.warnings
    );
}

/// Regression (rewind, seed 31052 at 600 s, L5): the node exited before its removal was replicated,
/// so the cluster waited for it as a failed voter.
#[test]
fn self_removed_node_exits_only_after_ack_or_timeout() {
    let mut node = SingleNode::new_leader();
    node.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
    node.handle(Event::Engine(EngineEvent::Observed(Vec::new())));
    let other = NodeId::from_u128(2);
    let state = peer_model::wire::message::MemberState::Alive;
    let addr = "10.0.0.2:7373".parse().unwrap();
    let entry = peer_model::wire::message::MemberEntry { node: other, addr, generation: 1, incarnation: 0, state };
    node.core.membership.handle_members(other, vec![entry], false, node.mono);
    set_voters(&mut node, &[other], 0);
    node.advance(Duration::ZERO);
    node.handle(Event::Request { id: RequestId(7), request: Request::RemoveNode { id: ME, force: true } });
    node.handle(Event::Engine(EngineEvent::Observed(Vec::new())));
    node.advance(Duration::from_millis(500));
    assert!(!node.stopped && node.replies.is_empty(), "{:?}", node.replies);
    for _ in 0..3 {
        node.advance(Duration::from_secs(1));
    }
    assert!(node.stopped && matches!(&node.replies[..], [(RequestId(7), Ok(_))]), "{:?}", node.replies);
}

/// Regression: with two voters powered off, a node's first write waited 200 ms while later writes
/// waited 100 ms.
#[test]
fn first_write_uses_measured_quorum_rtt() {
    let mut node = SingleNode::new_leader();
    let others = [NodeId::from_u128(2), NodeId::from_u128(3)];
    let entry = |member: NodeId| peer_model::wire::message::MemberEntry {
        node: member,
        addr: "10.0.0.2:7373".parse().unwrap(),
        generation: 1,
        incarnation: 0,
        state: peer_model::wire::message::MemberState::Alive,
    };
    node.core.membership.handle_members(others[0], others.map(entry).to_vec(), false, node.mono);
    node.core.membership.record_message(others[0], node.mono);
    set_voters(&mut node, &[ME, others[0], others[1]], 0);
    node.advance(Duration::ZERO);
    node.advance(Duration::from_millis(1));
    node.core.membership.record_message(others[0], node.mono);
    // From here on, neither voter responds.
    node.advance(Duration::from_millis(1));
    node.create(7);
    node.advance(Duration::from_millis(80));
    assert!(node.replies.is_empty(), "{:?}", node.replies);
    node.advance(Duration::from_millis(10));
    let [(RequestId(7), Ok(receipt))] = &node.replies[..] else { panic!("{:?}", node.replies) };
    assert!(
        receipt.pending().is_some_and(|w| w.message.starts_with("pending: held by 1 of ")),
        "{:?}",
        receipt.warnings
    );
}
