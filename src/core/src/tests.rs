//! Tests of a single core with a disk that the test controls. The simulator tests whole clusters.

use super::inspect::OnDisk;
use super::*;
use crate::io::{Boot, FirstBoot, Refused, Reply, Request, RequestId, Timing};
use peer_model::engine::{ContainerState, EngineEvent, EngineOp, Health, ObservedContainer, OpId};
use peer_model::ids::{ClusterId, ObjectId, ServiceId};
use peer_model::node::Availability;
use peer_model::object::ObjectKind;
use peer_model::rollout::{Rollout, RolloutState};
use peer_model::service::Service;
use peer_model::time::Wall;
use std::collections::BTreeMap;

const ME: NodeId = NodeId::from_u128(1);
const SPEC: &str = r#"{"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}}}"#;

/// A core without peers, and the effects that it has produced.
struct Alone {
    core: Core,
    mono: Mono,
    /// If true, every write becomes durable immediately.
    disk: bool,
    /// The ids and keys of the writes that are not yet completed.
    writes: Vec<(PersistId, Vec<Vec<u8>>)>,
    replies: Vec<(RequestId, Reply)>,
    warnings: Vec<String>,
    ops: Vec<(OpId, EngineOp)>,
    stopped: bool,
    sent: usize,
}

impl Alone {
    /// Creates a one-node cluster and waits until the node is the leader.
    fn founded() -> Self {
        let (core, mono) = Self::founding();
        let (writes, replies, warnings) = (Vec::new(), Vec::new(), Vec::new());
        let mut alone =
            Self { core, mono, disk: true, writes, replies, warnings, ops: Vec::new(), stopped: false, sent: 0 };
        alone.drain();
        for _ in 0..200 {
            if alone.core.cluster().holder.is_some() {
                return alone;
            }
            alone.wait(Duration::from_millis(100));
        }
        panic!("a single node did not become the leader");
    }

    /// Boots a new cluster's first node without draining its effects.
    fn founding() -> (Core, Mono) {
        let boot = Boot {
            cluster: ClusterId::from_u128(7),
            node: ME,
            boot: 42,
            hostname: "one".into(),
            addr: "10.0.0.1:7373".parse().unwrap(),
            agent_version: "0".into(),
            timing: Timing::default(),
            delivers: true,
            durable: BTreeMap::new(),
            first: Some(FirstBoot {
                members: None,
                join_secret: "secret".into(),
                availability: Availability::Active,
                labels: BTreeMap::new(),
            }),
            keep: Arc::new,
        };
        let mono = Mono(1_000_000);
        (Core::boot(boot, Now { mono, wall: Wall(1_000) }).unwrap(), mono)
    }

    fn now(&self) -> Now {
        Now { mono: self.mono, wall: Wall(self.mono.0 / 1_000) }
    }

    fn feed(&mut self, event: Event) {
        self.core.handle(event, self.now());
        self.drain();
    }

    fn drain(&mut self) {
        while let Some(effect) = self.core.poll_effect() {
            match effect {
                Effect::Persist { id, .. } if self.disk => self.core.handle(Event::Persisted(id), self.now()),
                Effect::Persist { id, writes, .. } => {
                    self.writes.push((id, writes.into_iter().map(|(key, _)| key).collect()));
                }
                Effect::Reply { id, reply } => self.replies.push((id, reply)),
                Effect::Notice(io::Notice::Warning(text)) => self.warnings.push(text),
                Effect::Send { .. } => self.sent += 1,
                Effect::Engine { op, what } => self.ops.push((op, what)),
                Effect::Stopped => self.stopped = true,
                _ => {}
            }
        }
    }

    /// Reports a running container that has no task record.
    fn finds_a_container(&mut self) {
        let container = ObservedContainer {
            name: "web.1.x".into(),
            id: "c1".into(),
            task: TaskId::from_u128(9),
            attempt: 0,
            state: ContainerState::Running { health: Health::None },
            pid: None,
            address: None,
            pieces: String::new(),
        };
        self.feed(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
        self.feed(Event::Engine(EngineEvent::Observed(vec![container])));
    }

    fn wait(&mut self, time: Duration) {
        self.mono = self.mono + time;
        self.feed(Event::Wake);
    }

    fn create(&mut self, id: u64) {
        let request = Request::CreateService { spec_json: SPEC.into(), auth: None };
        self.feed(Event::Request { id: RequestId(id), request });
    }

    fn ask(&mut self, request: Request) -> Reply {
        self.feed(Event::Request { id: RequestId(99), request });
        let at = self.replies.iter().position(|(id, _)| *id == RequestId(99)).expect("the reply should be immediate");
        self.replies.remove(at).1
    }

    /// Writes a rollout record as the leader would.
    fn decide(&mut self, service: ServiceId, from: RevisionId, to: RevisionId, state: RolloutState) {
        let (started, total, failed) = (self.now().wall, 1, BTreeSet::new());
        let (completed, message) = ((!state.is_paused()).then_some(started), String::new());
        let rollout = Rollout { service, from: Some(from), to, state, started, completed, message, total, failed };
        let (now, term) = (self.now(), self.core.lease.held(self.mono).unwrap());
        self.core.store.write(vec![(Key::Rollout(service), Some(Value::Rollout(rollout)))], term, now);
        self.wait(Duration::from_millis(1));
    }

    /// Creates a service that publishes one port, given as `number/protocol/mode`.
    fn publish(&mut self, name: &str, port: &str) -> Reply {
        let [published, protocol, mode] = port.split('/').collect::<Vec<_>>()[..] else { panic!("{port}") };
        let port = format!(
            r#"{{"Protocol": "{protocol}", "TargetPort": 5000, "PublishedPort": {published}, "PublishMode": "{mode}"}}"#
        );
        let spec_json =
            SPEC.replace("web", name).replacen('{', &format!(r#"{{"EndpointSpec": {{"Ports": [{port}]}}, "#), 1);
        self.ask(Request::CreateService { spec_json, auth: None })
    }

    fn persisted(&mut self) {
        for (id, _) in std::mem::take(&mut self.writes) {
            self.feed(Event::Persisted(id));
        }
    }
}

#[test]
fn a_write_is_answered_when_it_is_on_the_disk_and_not_before() {
    let mut alone = Alone::founded();
    alone.disk = false;
    alone.create(1);
    assert_eq!(alone.core.services().len(), 1, "the service is visible locally at once");
    assert!(!alone.writes.is_empty() && alone.replies.is_empty(), "no reply is sent before the write is durable");
    alone.persisted();
    let [(RequestId(1), Ok(accepted))] = &alone.replies[..] else { panic!("{:?}", alone.replies) };
    assert_eq!(accepted.warnings, Vec::<String>::new());
    // The reply contains the id of the created service.
    assert_eq!(accepted.id, alone.core.services()[0].service.id.to_string());
}

#[test]
fn a_busy_disk_is_waited_for_but_not_for_ever() {
    let mut alone = Alone::founded();
    alone.disk = false;
    alone.create(1);
    alone.wait(Duration::from_secs(9));
    assert!(alone.replies.is_empty(), "{:?}", alone.replies);
    alone.persisted();
    let [(RequestId(1), Ok(accepted))] = &alone.replies[..] else { panic!("{:?}", alone.replies) };
    assert_eq!(accepted.warnings, Vec::<String>::new());

    alone.feed(Event::Request { id: RequestId(2), request: Request::KeepHistory { tasks: 3 } });
    alone.wait(limits::DISK_TIMEOUT);
    let Some((RequestId(2), Err(Refused::Unavailable(why)))) = alone.replies.last() else {
        panic!("{:?}", alone.replies)
    };
    assert!(why.contains("timed out"), "{why}");
}

#[test]
fn a_disk_that_refuses_is_asked_again_and_nothing_is_promised_meanwhile() {
    let mut alone = Alone::founded();
    alone.disk = false;
    alone.create(1);
    let refused = std::mem::take(&mut alone.writes);
    for (id, _) in &refused {
        alone.feed(Event::PersistFailed { id: *id, why: "no space left".into() });
    }
    assert!(alone.warnings.iter().any(|w| w.contains("no space left")), "{:?}", alone.warnings);
    assert_eq!(alone.core.cluster().disk_trouble.as_deref(), Some("no space left"));
    assert!(alone.replies.is_empty(), "{:?}", alone.replies);
    alone.wait(Duration::from_millis(1_100));
    let again: Vec<&Vec<u8>> = alone.writes.iter().flat_map(|(_, keys)| keys).collect();
    for key in refused.iter().flat_map(|(_, keys)| keys) {
        assert!(again.contains(&key), "every failed key is written again");
    }
    alone.persisted();
    assert!(matches!(&alone.replies[..], [(RequestId(1), Ok(_))]), "{:?}", alone.replies);
    assert_eq!(alone.core.cluster().disk_trouble, None);
}

#[test]
fn who_is_overtaken_by_another_node_s_change_hears_of_it() {
    let mut alone = Alone::founded();
    alone.create(1);
    let service = alone.core.services()[0].service.clone();
    alone.disk = false;
    let update = |image: &str| Request::UpdateService {
        id: service.id,
        version: None,
        spec_json: SPEC.replace("nginx", image),
        auth: None,
    };
    alone.feed(Event::Request { id: RequestId(2), request: update("ours") });
    // A concurrent write from another node, with a slightly later hybrid time.
    let other = NodeId::from_u128(2);
    let key = Key::Service(service.id);
    let hlc = alone.core.store.tick(alone.now());
    let stamp = peer_model::record::Stamp { term: Term::ZERO, hlc, author: other };
    let seq = peer_model::record::Log { author: other, life: 1 }.seq(1);
    let now = alone.now();
    let theirs = peer_model::record::Record { key, value: Some(Value::Service(service.clone())), stamp, seq };
    assert_eq!(alone.core.store.handle_push(other, vec![theirs], now).len(), 1, "the record is accepted");
    alone.persisted();
    assert!(matches!(alone.replies.last(), Some((RequestId(2), Err(Refused::OutOfSequence)))), "{:?}", alone.replies);

    // A later write from the same node is not a conflict.
    alone.feed(Event::Request { id: RequestId(3), request: update("first") });
    alone.feed(Event::Request { id: RequestId(4), request: update("second") });
    alone.persisted();
    assert_eq!(alone.replies.iter().filter(|(_, reply)| reply.is_err()).count(), 1, "{:?}", alone.replies);
}

#[test]
fn garbage_from_a_member_is_dropped_with_a_word_and_answered_by_nobody() {
    let mut alone = Alone::founded();
    let before = alone.core.cluster().records;
    for bytes in [vec![], vec![0xff; 3], vec![1; 4_096], b"GET / HTTP/1.1".to_vec()] {
        alone.warnings.clear();
        alone.sent = 0;
        alone.feed(Event::Message { from: NodeId::from_u128(2), bytes });
        assert!(alone.warnings.iter().any(|w| w.starts_with("dropped a message from node")), "{:?}", alone.warnings);
        assert_eq!(alone.sent, 0);
    }
    assert_eq!(alone.core.cluster().records, before);
}

#[test]
fn a_refused_request_changes_nothing() {
    let mut alone = Alone::founded();
    alone.create(1);
    alone.create(2);
    let [(_, Ok(_)), (RequestId(2), Err(refused))] = &alone.replies[..] else { panic!("{:?}", alone.replies) };
    assert!(refused.to_string().contains("web"), "{refused}");
    let (changes, service) = (alone.core.changes(), alone.core.services()[0].service.id);
    let bad = Request::UpdateService { id: service, version: None, spec_json: "{\"Name\": 1".into(), auth: None };
    alone.feed(Event::Request { id: RequestId(3), request: bad });
    let stale = Some(peer_model::record::Hlc(1));
    let stale = Request::UpdateService { id: service, version: stale, spec_json: SPEC.into(), auth: None };
    alone.feed(Event::Request { id: RequestId(4), request: stale });
    assert!(matches!(
        &alone.replies[2..],
        [(_, Err(io::Refused::Invalid(_))), (_, Err(io::Refused::OutOfSequence))]
    ));
    assert_eq!(alone.core.changes(), changes);
}

/// Members ban a removed node immediately, so it rarely receives the removal record and must act on
/// the rejection. Regression: its containers kept running unmanaged.
#[test]
fn a_node_that_is_turned_away_as_removed_stops_its_containers_and_then_ends() {
    let mut alone = Alone::founded();
    alone.finds_a_container();
    assert_eq!(alone.ops, [], "an unknown container is left running");
    alone.feed(Event::TurnedAway { by: NodeId::from_u128(2) });
    alone.create(1);
    assert!(matches!(&alone.replies[..], [(_, Err(io::Refused::Unavailable(_)))]), "{:?}", alone.replies);
    let mut asked = Vec::new();
    // Allow for the grace period in which connections drain.
    for _ in 0..20 {
        assert!(!alone.stopped);
        alone.wait(Duration::from_secs(1));
        for (op, what) in std::mem::take(&mut alone.ops) {
            match what {
                EngineOp::Stop { name, .. } => asked.push(("stop", name)),
                EngineOp::Remove { name } => asked.push(("remove", name)),
                EngineOp::List => {}
                other => panic!("{other:?}"),
            }
            alone.feed(Event::Engine(EngineEvent::Done { op, result: Ok(()) }));
        }
        if asked.len() == 2 {
            break;
        }
    }
    assert_eq!(asked, [("stop", "web.1.x".to_owned()), ("remove", "web.1.x".to_owned())]);
    alone.feed(Event::Engine(EngineEvent::Observed(Vec::new())));
    alone.wait(Duration::from_secs(1));
    assert!(alone.stopped, "{:?}", alone.ops);
}

/// Regression (`rewind`, seed 215 at 100 s): the record was lost in a disk rollback, and the
/// container ran forever.
#[test]
fn a_container_of_which_no_record_comes_is_stopped() {
    let mut alone = Alone::founded();
    alone.finds_a_container();
    let is_let_go = |alone: &mut Alone, secs| {
        for _ in 0..secs {
            alone.wait(Duration::from_secs(1));
        }
        alone.warnings.iter().any(|warning| warning.contains("has no task record"))
    };
    assert!(!is_let_go(&mut alone, 55), "{:?}", alone.warnings);
    assert!(is_let_go(&mut alone, 15));
    alone.wait(Duration::from_secs(20));
    assert!(alone.ops.iter().any(|(_, what)| matches!(what, EngineOp::Stop { .. })), "{:?}", alone.ops);
}

#[test]
fn an_engine_that_never_answers_does_not_keep_a_removed_node_for_ever() {
    let mut alone = Alone::founded();
    alone.feed(Event::TurnedAway { by: NodeId::from_u128(2) });
    alone.wait(Duration::from_secs(1));
    assert!(!alone.stopped);
    alone.wait(REMOVAL_LIMIT);
    assert!(alone.stopped);
}

/// A node port must be in the local route table before the task is reported as running, so that
/// other nodes never find it closed.
#[test]
fn a_running_task_tells_its_delivery_port_which_is_open_by_then() {
    let mut alone = Alone::founded();
    alone.publish("web", "9000/tcp/ingress").unwrap();
    alone.feed(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
    let address = "172.17.0.2".parse().ok();
    let mut containers = Vec::<ObservedContainer>::new();
    let runs = |alone: &Alone| alone.core.store.statuses().any(|s| s.phase == TaskPhase::Running);
    for _ in 0..200 {
        for (op, what) in std::mem::take(&mut alone.ops) {
            match what {
                EngineOp::Create(plan) => containers.push(ObservedContainer {
                    name: plan.name,
                    id: "c1".into(),
                    task: plan.task,
                    attempt: plan.attempt,
                    state: ContainerState::Created,
                    pid: None,
                    address: None,
                    pieces: String::new(),
                }),
                EngineOp::Start { .. } => {
                    containers[0].state = ContainerState::Running { health: Health::None };
                    containers[0].address = address;
                }
                EngineOp::Probe { .. } => assert_eq!(alone.core.routes.router_table().deliveries.len(), 1),
                _ => {}
            }
            alone.feed(Event::Engine(EngineEvent::Done { op, result: Ok(()) }));
            alone.feed(Event::Engine(EngineEvent::Observed(containers.clone())));
        }
        if runs(&alone) {
            break;
        }
        alone.wait(Duration::from_millis(100));
    }
    let status = alone.core.store.statuses().next().expect("the task should have a status").clone();
    let [delivery] = status.deliveries() else { panic!("{status:?}") };
    let table = alone.core.routes.router_table();
    let to = table.deliveries.get(&(peer_model::spec::Protocol::Tcp, delivery.port));
    assert_eq!((delivery.target, to.map(|at| at.to_string())), (5000, Some("172.17.0.2:5000".to_owned())));
    assert!(peer_model::limits::DELIVERY_PORTS.contains(&delivery.port));
}

/// A leader deletes a status that it receives before the task
/// (`netsim/seeds/a-status-before-its-task.toml`). Each log is replicated without gaps, so this
/// needs a task and a status from different authors, and the task's author must fail before the
/// next anti-entropy round. No simulator seed reaches this case.
#[test]
fn a_node_says_again_of_its_task_what_was_cleared_away() {
    let is_said_again = || {
        let mut alone = Alone::founded();
        alone.feed(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
        alone.create(1);
        alone.wait(Duration::from_secs(1));
        let status = alone.core.store.statuses().next().expect("the task should have a status").clone();
        let other = NodeId::from_u128(2);
        let hlc = alone.core.store.tick(alone.now());
        let stamp = peer_model::record::Stamp { term: Term::ZERO, hlc, author: other };
        let seq = peer_model::record::Log { author: other, life: 1 }.seq(1);
        let key = Key::TaskStatus(status.task);
        let cleared = peer_model::record::Record { key, value: None, stamp, seq };
        let now = alone.now();
        assert_eq!(alone.core.store.handle_push(other, vec![cleared], now).len(), 1, "the record is accepted");
        assert_eq!(alone.core.store.status(status.task), None);
        alone.wait(Duration::ZERO);
        alone.core.store.status(status.task) == Some(&status)
    };
    assert!(is_said_again());
    peer_model::injected_bugs::inject_in_thread(Some(Bug::NoInsisting));
    assert!(!is_said_again());
    peer_model::injected_bugs::inject_in_thread(None);
}

/// Regression: such a port was accepted but never served.
#[test]
fn what_the_mesh_does_not_carry_is_refused_by_name_but_still_loads() {
    let mut alone = Alone::founded();
    let refused = alone.publish("m3ua", "2905/sctp/ingress").unwrap_err().to_string();
    assert!(refused.contains("sctp ports in ingress mode are not supported yet"), "{refused}");
    assert!(refused.contains("mode=host"), "{refused}");
    alone.publish("m3ua", "2905/sctp/host").unwrap();
    alone.publish("dns", "53/udp/ingress").unwrap();
    let refused = alone.publish("ours", "7373/udp/ingress").unwrap_err().to_string();
    assert!(refused.contains("port 7373/udp can't be published"), "{refused}");
    for (port, mode) in [(61_000, "ingress"), (64_999, "host")] {
        let refused = alone.publish("between", &format!("{port}/tcp/{mode}")).unwrap_err().to_string();
        assert!(refused.contains(&format!("port {port}")) && refused.contains("61000-64999"), "{refused}");
    }
    let stored = SPEC.replacen('{', r#"{"EndpointSpec": {"Ports": [{"Protocol": "sctp", "TargetPort": 53}]}, "#, 1);
    assert!(spec::parse(&stored).is_ok(), "a spec stored by an earlier version still parses");
}

/// Both services would compete for the port on every node that runs a task.
#[test]
fn a_port_in_host_mode_and_one_in_ingress_mode_do_not_meet() {
    let mut alone = Alone::founded();
    let first = alone.publish("a", "9901/tcp/host").unwrap().id;
    let refused = alone.publish("b", "9901/tcp/ingress").unwrap_err();
    let says = format!("port '9901' is already in use by service 'a' ({first}) as a host-published port");
    assert!(matches!(&refused, io::Refused::Invalid(why) if why.contains(&says)), "{refused}");
    alone.publish("c", "9901/tcp/host").expect("the scheduler resolves conflicts between host ports");
    alone.publish("d", "9902/tcp/ingress").unwrap();
    for mode in ["host", "ingress"] {
        let refused = alone.publish("e", &format!("9902/tcp/{mode}")).unwrap_err().to_string();
        assert!(refused.contains("in use by service 'd'") && refused.contains("as an ingress port"), "{refused}");
    }
    // Automatic assignment also skips ports that are used in host mode.
    alone.publish("f", "30000/tcp/host").unwrap();
    alone.publish("g", "0/tcp/ingress").unwrap();
    let chosen = alone.core.services().into_iter().find(|s| s.service.name == "g").unwrap().service.ports[0].published;
    assert_eq!(chosen, 30_001);
}

/// Both writes were accepted because neither node had received the other's record.
#[test]
fn of_two_services_with_one_port_the_later_one_is_told_and_can_still_be_changed() {
    let mut alone = Alone::founded();
    let first: ServiceId = alone.publish("a", "9901/tcp/ingress").unwrap().id.parse().unwrap();
    alone.wait(Duration::from_secs(1));
    let later: ServiceId = alone.publish("b", "9902/tcp/ingress").unwrap().id.parse().unwrap();
    let ports = alone.core.store.service(first).unwrap().ports.clone();
    let elsewhere = Service { ports: ports.clone(), ..alone.core.store.service(later).unwrap().clone() };
    let now = alone.now();
    alone.core.store.write(vec![(Key::Service(later), Some(Value::Service(elsewhere)))], Term::ZERO, now);
    alone.wait(Duration::ZERO);
    let told = "port 9901/tcp routes to service a, which published it concurrently on another node: b is unreachable on that port; give it another port, or remove a";
    assert_eq!(alone.warnings, [told]);
    let seen = |name: &str| alone.core.services().into_iter().find(|s| s.service.name == name).unwrap().contested;
    assert_eq!(seen("b").into_iter().collect::<Vec<_>>(), [((spec::Protocol::Tcp, 9901), told.to_owned())]);
    assert!(seen("a").is_empty());

    let revision = alone.core.store.service(later).unwrap().current;
    let spec = alone.core.store.revision(later, revision).unwrap().spec_json.replace("9902", "9901");
    let mut change = |spec_json: &str| {
        alone.ask(Request::UpdateService { id: later, version: None, spec_json: spec_json.into(), auth: None }).unwrap()
    };
    assert_eq!(change(&spec.replace("\"Image\"", "\"Env\": [\"A=1\"], \"Image\"")).warnings, [told]);
    assert!(change(&spec.replace("9901", "9903")).warnings.is_empty());
    assert!(alone.core.routes.router_table().ports.contains_key(&(spec::Protocol::Tcp, 9903)));
}

/// Regression: after `service rm` and `service create` with the same name, the old revisions were
/// listed and were valid rollback targets.
#[test]
fn a_service_made_anew_under_an_old_name_has_no_history() {
    let mut alone = Alone::founded();
    let first = alone.publish("web", "9901/tcp/host").unwrap().id;
    let service = first.parse().unwrap();
    let before = alone.core.revisions(service)[0].revision.id;
    alone.ask(Request::RemoveService { id: service }).unwrap();
    assert_eq!(alone.publish("web", "9902/tcp/host").unwrap().id, first);
    assert!(
        alone.core.store.revision(service, before).is_some(),
        "the old revision is kept for tasks that are still stopping"
    );
    let revisions = alone.core.revisions(service);
    assert_eq!(revisions.len(), 1, "{revisions:?}");
    assert!(revisions[0].current && revisions[0].revision.spec_json.contains("9902"));
    let rollback = Request::RollbackService { id: service, version: None, to: Some(before) };
    assert!(matches!(alone.ask(rollback), Err(io::Refused::Invalid(_))));
    alone.wait(Duration::from_secs(10));
    assert_eq!(alone.core.revisions(service).len(), 1);
}

/// Regression: after two failed updates, a rollback returned to the first failed one.
#[test]
fn the_way_back_leads_past_what_has_paused() {
    let mut alone = Alone::founded();
    let service: ServiceId = alone.publish("web", "9901/tcp/host").unwrap().id.parse().unwrap();
    let before = alone.core.revisions(service)[0].revision.id;
    for image in ["nginx:2", "nginx:3"] {
        let spec_json = SPEC.replace("nginx", image);
        alone.ask(Request::UpdateService { id: service, version: None, spec_json, auth: None }).unwrap();
        let tried = alone.core.store.service(service).unwrap().clone();
        assert_eq!(tried.previous, Some(before), "{image}");
        alone.decide(service, before, tried.current, RolloutState::Paused);
    }
}

/// Regression: revision numbers changed between `service history` and `rollback --to`.
#[test]
fn a_revision_keeps_its_number_when_earlier_ones_are_swept_away() {
    let mut alone = Alone::founded();
    let service: ServiceId = alone.publish("web", "9901/tcp/host").unwrap().id.parse().unwrap();
    for n in 2..=limits::MAX_REVISIONS + 5 {
        let spec_json = SPEC.replace("nginx", &format!("nginx:{n}"));
        alone.ask(Request::UpdateService { id: service, version: None, spec_json, auth: None }).unwrap();
    }
    alone.wait(Duration::from_secs(120));
    let revisions = alone.core.revisions(service);
    assert!(revisions.len() <= limits::MAX_REVISIONS + 1, "{}", revisions.len());
    // The first revision is kept because the tasks still run it.
    let swept = revisions.windows(2).find(|two| two[1].revision.id.number() != two[0].revision.id.number() + 1);
    assert!(swept.is_some_and(|two| two[0].revision.id.number() == 1), "{revisions:?}");
    let is_its = |r: &view::RevisionView| r.revision.spec_json.contains(&format!("nginx:{}\"", r.revision.id.number()));
    assert!(revisions.iter().skip(1).all(is_its), "{revisions:?}");
}

/// Regression: the first start used two writes, and a power failure lost the one with the join
/// secret.
#[test]
fn a_first_start_is_one_write() {
    let (mut core, _) = Alone::founding();
    let first = std::iter::from_fn(|| core.poll_effect()).find_map(|effect| match effect {
        Effect::Persist { writes, .. } => Some(writes),
        _ => None,
    });
    let disk: BTreeMap<Vec<u8>, Vec<u8>> = first.unwrap().into_iter().filter_map(|(k, v)| Some((k, v?))).collect();
    assert!(disk.contains_key(DISK_LEASE) && disk.contains_key(DISK_BUMP));
    assert!(disk.record(&Key::Cluster).is_some() && disk.record(&Key::NodePolicy(ME)).is_some());
}

/// Regression: the failed revision is still `current`, so returning to it started no rollout and
/// its failures were ignored.
#[test]
fn a_release_that_was_rolled_back_by_itself_is_rolled_out_anew() {
    let mut alone = Alone::founded();
    let service: ServiceId = alone.publish("web", "9901/tcp/host").unwrap().id.parse().unwrap();
    let before = alone.core.revisions(service)[0].revision.id;
    let spec_json = SPEC.replace("nginx", "nginx:2");
    alone.ask(Request::UpdateService { id: service, version: None, spec_json, auth: None }).unwrap();
    let failed = alone.core.store.service(service).unwrap().current;
    alone.decide(service, before, failed, RolloutState::RollbackCompleted);
    alone.ask(Request::RollbackService { id: service, version: None, to: Some(failed) }).unwrap();
    let now = alone.core.store.service(service).unwrap().clone();
    assert!(now.current != failed && now.rolled_back && now.previous == Some(before), "{now:?}");
    assert!(alone.core.store.revision(service, now.current).unwrap().spec_json.contains("nginx:2"));
}

#[test]
fn an_image_that_no_engine_can_pull_is_refused_by_name() {
    let is_fine = |image: &str| requests::check_image(image).is_ok();
    for image in ["web", "web:V1", "localhost/web:V1", "Registry.example:5000/shop/web@sha256:AB", "shop/web"] {
        assert!(is_fine(image), "{image}");
    }
    assert!(!is_fine("Web:1") && !is_fine("UPPER/case:1") && !is_fine("registry.example/Shop/web"));
}

#[test]
fn an_engine_that_goes_and_comes_back_is_told_once_each() {
    let mut alone = Alone::founded();
    let gone = || Event::Engine(EngineEvent::Unreachable("connection refused".into()));
    let back = || Event::Engine(EngineEvent::Reachable(EngineInfo::default()));
    for event in [gone(), gone(), back(), back(), gone()] {
        alone.feed(event);
    }
    let gone = "the engine is unreachable: connection refused; its containers are left as they are";
    assert_eq!(alone.warnings, [gone, "the engine is reachable again", gone]);
}

/// Regression: the error appeared only in `node inspect`.
#[test]
fn a_published_port_that_can_not_be_opened_is_told_with_its_service() {
    let mut alone = Alone::founded();
    alone.publish("web", "7373/tcp/ingress").unwrap();
    let blocked = |ports: &[u16]| {
        let why = |port: &u16| (*port, "address in use".to_owned());
        Event::Mesh(MeshEvent::Blocked(ports.iter().map(why).collect()))
    };
    for event in [blocked(&[7373]), blocked(&[7373, 80]), blocked(&[])] {
        alone.feed(event);
    }
    assert_eq!(
        alone.warnings,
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
fn a_renewed_object_and_all_that_moves_to_it_are_one_write() {
    let mut alone = Alone::founded();
    let object = |name: &str| format!(r#"{{"Name": "{name}"}}"#);
    let made =
        alone.ask(Request::CreateObject { kind: ObjectKind::Config, spec_json: object("motd"), data: b"1".to_vec() });
    let old: ObjectId = made.unwrap().id.parse().unwrap();
    let uses = |name: &str| {
        format!(
            r#"{{"Name": "{name}", "TaskTemplate": {{"ContainerSpec": {{"Image": "nginx", "Configs": [
                {{"ConfigID": "{old}", "ConfigName": "motd", "File": {{"Name": "/motd", "UID": "7"}}}}]}}}}}}"#
        )
    };
    for name in ["a", "b"] {
        alone.ask(Request::CreateService { spec_json: uses(name), auth: Some("login".into()) }).unwrap();
    }
    alone.ask(Request::CreateService { spec_json: SPEC.into(), auth: None }).unwrap();

    // The whole request fails if any part is invalid.
    let renew = |name: &str, ids: &[ObjectId]| Request::RenewObject {
        kind: ObjectKind::Config,
        old: ids.iter().copied().collect(),
        spec_json: object(name),
        data: b"2".to_vec(),
    };
    let missing = ObjectId::of_name(ClusterId::from_u128(7), ObjectKind::Config, "nothing");
    assert!(matches!(alone.ask(renew("motd.v2", &[old, missing])), Err(Refused::NotFound(_))));
    assert!(matches!(alone.ask(renew("motd", &[old])), Err(Refused::Conflict(_))));
    assert_eq!(alone.core.objects(ObjectKind::Config).len(), 1);

    alone.disk = false;
    alone.feed(Event::Request { id: RequestId(5), request: renew("motd.v2", &[old]) });
    let all: Vec<usize> = alone.writes.iter().map(|(_, keys)| keys.len()).collect();
    assert!(matches!(all[..], [n] if n >= 5), "the object, two services and their revisions in one write: {all:?}");
    alone.disk = true;
    alone.persisted();
    let files = |name: &str| {
        let services = alone.core.services();
        let view = services.iter().find(|view| view.service.name == name).unwrap();
        view.spec.task.container.files.iter().map(|f| (f.name.clone(), f.target.clone(), f.uid)).collect::<Vec<_>>()
    };
    for name in ["a", "b"] {
        assert_eq!(files(name), [("motd.v2".to_owned(), "/motd".to_owned(), 7)]);
    }
    assert!(files("web").is_empty());
}

#[test]
fn refreshed_credentials_are_no_new_revision() {
    let mut alone = Alone::founded();
    let spec = SPEC.replace("web", "private");
    let create = Request::CreateService { spec_json: spec.clone(), auth: Some("old".into()) };
    let id: ServiceId = alone.ask(create).unwrap().id.parse().unwrap();
    let before = alone.core.revisions(id);
    // The docker CLI sends the same spec with a different JSON encoding.
    let written_anew = spec.replace(r#"{"Name": "private","#, r#"{"Labels": null, "Name":"private","#);
    assert_ne!(written_anew, spec);
    let refresh = |auth: &str| Request::UpdateService {
        id,
        version: None,
        spec_json: written_anew.clone(),
        auth: Some(auth.into()),
    };
    alone.ask(refresh("new")).unwrap();
    let after = alone.core.revisions(id);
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
    alone.ask(image).unwrap();
    assert_eq!(alone.core.revisions(id).len(), 2);
}

fn voters_are(alone: &mut Alone, voters: &[NodeId], version: u32) {
    let term = Term { round: 9, node: NodeId::from_u128(2) };
    let id = peer_model::voter_set::ElectorateId { epoch: 1, term, version };
    let voters = voters.iter().copied().collect();
    alone.core.lease.learn(peer_model::voter_set::Electorate { id, voters }, alone.mono);
}

#[test]
fn of_two_voters_none_is_removed_and_the_last_one_may_be() {
    let mut alone = Alone::founded();
    let other = NodeId::from_u128(2);
    voters_are(&mut alone, &[ME, other], 0);
    let refused = alone.core.may_spare_voter(other).unwrap_err().to_string();
    assert!(refused.contains("would leave only 1 of 2 voters alive"), "{refused}");
    voters_are(&mut alone, &[other], 1);
    assert!(alone.core.may_spare_voter(other).is_ok());
}

/// Regression (swarm, seed 893897484359, S3): another node removed this one, and the resulting
/// rejections were counted as acknowledgements of its write.
#[test]
fn who_is_turned_away_has_not_been_acknowledged() {
    let mut alone = Alone::founded();
    let labels = Some(BTreeMap::from([("a".to_owned(), "b".to_owned())]));
    alone.ask(Request::UpdateNode { id: ME, version: None, availability: None, labels }).unwrap();
    let others = [NodeId::from_u128(2), NodeId::from_u128(3)];
    voters_are(&mut alone, &[ME, others[0], others[1]], 0);
    alone.create(7);
    for by in others {
        alone.feed(Event::TurnedAway { by });
    }
    assert!(alone.replies.is_empty(), "{:?}", alone.replies);
    for _ in 0..3 {
        alone.wait(Duration::from_secs(1));
    }
    let [(RequestId(7), Ok(accepted))] = &alone.replies[..] else { panic!("{:?}", alone.replies) };
    assert!(accepted.warnings.iter().any(|w| w.starts_with("pending: held by 1 of ")), "{:?}", accepted.warnings);
}

/// Regression (rewind, seed 31052 at 600 s, L5): the node exited before its removal was replicated,
/// so the cluster waited for it as a failed voter.
#[test]
fn who_removes_itself_ends_when_the_voters_have_heard_or_time_is_up() {
    let mut alone = Alone::founded();
    alone.feed(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
    alone.feed(Event::Engine(EngineEvent::Observed(Vec::new())));
    let other = NodeId::from_u128(2);
    let state = peer_model::wire::message::MemberState::Alive;
    let addr = "10.0.0.2:7373".parse().unwrap();
    let entry = peer_model::wire::message::MemberEntry { node: other, addr, bump: 1, incarnation: 0, state };
    alone.core.membership.handle_members(other, vec![entry], false, alone.mono);
    voters_are(&mut alone, &[other], 0);
    alone.wait(Duration::ZERO);
    alone.feed(Event::Request { id: RequestId(7), request: Request::RemoveNode { id: ME, force: true } });
    alone.feed(Event::Engine(EngineEvent::Observed(Vec::new())));
    alone.wait(Duration::from_millis(500));
    assert!(!alone.stopped && alone.replies.is_empty(), "{:?}", alone.replies);
    for _ in 0..3 {
        alone.wait(Duration::from_secs(1));
    }
    assert!(alone.stopped && matches!(&alone.replies[..], [(RequestId(7), Ok(_))]), "{:?}", alone.replies);
}

/// Regression: with two voters powered off, a node's first write waited 200 ms while later writes
/// waited 100 ms.
#[test]
fn the_first_write_knows_how_quickly_the_voters_answer() {
    let mut alone = Alone::founded();
    let others = [NodeId::from_u128(2), NodeId::from_u128(3)];
    let entry = |node: NodeId| peer_model::wire::message::MemberEntry {
        node,
        addr: "10.0.0.2:7373".parse().unwrap(),
        bump: 1,
        incarnation: 0,
        state: peer_model::wire::message::MemberState::Alive,
    };
    alone.core.membership.handle_members(others[0], others.map(entry).to_vec(), false, alone.mono);
    alone.core.membership.heard_from(others[0], alone.mono);
    voters_are(&mut alone, &[ME, others[0], others[1]], 0);
    alone.wait(Duration::ZERO);
    alone.wait(Duration::from_millis(1));
    alone.core.membership.heard_from(others[0], alone.mono);
    // From here on, neither voter responds.
    alone.wait(Duration::from_millis(1));
    alone.create(7);
    alone.wait(Duration::from_millis(80));
    assert!(alone.replies.is_empty(), "{:?}", alone.replies);
    alone.wait(Duration::from_millis(10));
    let [(RequestId(7), Ok(accepted))] = &alone.replies[..] else { panic!("{:?}", alone.replies) };
    assert!(accepted.warnings.iter().any(|w| w.starts_with("pending: held by 1 of ")), "{:?}", accepted.warnings);
}
