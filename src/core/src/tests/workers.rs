//! Tests of the worker role, with several cores on a network without delays.

use super::*;
use peer_model::lineage::Lineage;
use peer_model::node::{NodeDescription, NodeSpec};
use peer_model::record::{Hlc, Record, Stamp};
use peer_model::task::TaskStatus;
use peer_model::trust::Role::{Full, Worker};
use peer_model::trust::{Admission, NodeKeys, PublicKey, Role};
use peer_model::wire::message::{LeaseMessage, MemberEntry, MemberState, Scope, VersionVector};
use std::collections::VecDeque;
use std::net::SocketAddr;

const SEC: Duration = Duration::from_secs(1);

fn id(index: usize) -> NodeId {
    NodeId::from_u128(index as u128 + 1)
}

fn addr(index: usize) -> SocketAddr {
    ([10, 0, 0, index as u8 + 1], 7373).into()
}

pub(super) struct Cluster {
    roles: Vec<Role>,
    pub(super) cores: Vec<Core>,
    disks: Vec<BTreeMap<Vec<u8>, Vec<u8>>>,
    pub(super) mono: MonoTime,
    /// The nodes that are not running.
    pub(super) stopped: BTreeSet<usize>,
    /// Pairs of sender and recipient whose messages are lost.
    pub(super) cut: Vec<(usize, usize)>,
    replies: Vec<Reply>,
    warnings: Vec<String>,
    /// The operations that the nodes have requested from their engines.
    pub(super) engine_ops: Vec<(usize, OpId, EngineOp)>,
}

impl Cluster {
    /// Forms a cluster. The first node founds it and has admitted all others.
    pub(super) fn new(roles: &[Role]) -> Self {
        let mut cluster = Self {
            roles: roles.to_vec(),
            cores: Vec::new(),
            disks: vec![BTreeMap::new(); roles.len()],
            mono: MonoTime(1_000_000),
            stopped: BTreeSet::new(),
            cut: Vec::new(),
            replies: Vec::new(),
            warnings: Vec::new(),
            engine_ops: Vec::new(),
        };
        cluster.cores = (0..roles.len())
            .map(|i| Core::boot(cluster.boot(i), cluster.now()).unwrap())
            .collect();
        for i in 0..roles.len() {
            cluster.handle(
                i,
                Event::Engine(EngineEvent::Reachable(EngineInfo::default())),
            );
        }
        cluster.run(15 * SEC);
        assert!(cluster.leader().is_some() && cluster.has_converged());
        cluster
    }

    fn boot(&self, i: usize) -> Boot {
        let admit = |(other, role): (usize, &Role)| {
            let encryption = peer_crypto::encryption_public_key(&[other as u8 + 1; 32]);
            let admission = Admission {
                node: id(other),
                role: *role,
                keys: NodeKeys {
                    signing: PublicKey([0; 32]),
                    encryption,
                },
                hostname: String::new(),
                admitted_by: id(0),
                token: None,
                source: None,
                admitted: WallTime(0),
            };
            (Key::Admission(id(other)), Value::Admission(admission))
        };
        let mut boot = SingleNode::boot_config();
        let mut first_boot = boot.first_boot.take().unwrap();
        if i == 0 {
            first_boot.initial_values = self.roles.iter().enumerate().skip(1).map(admit).collect();
        } else {
            let founder = MemberEntry {
                node: id(0),
                addr: addr(0),
                generation: 1,
                incarnation: 0,
                state: MemberState::Alive,
            };
            first_boot.members = Some(vec![founder]);
        }
        boot.secrets.encryption_key = [i as u8 + 1; 32];
        let network = NodeNetwork {
            public_key: [i as u8; 32],
            accepts_ingress: true,
            routes: Vec::new(),
        };
        Boot {
            node: id(i),
            role: self.roles[i],
            boot_id: self.mono.0 + i as u64,
            hostname: format!("node{i}"),
            addr: addr(i),
            network: NetworkSupport::Available(network),
            durable: self.disks[i].clone(),
            first_boot: self.disks[i].is_empty().then_some(first_boot),
            ..boot
        }
    }

    pub(super) fn now(&self) -> Now {
        Now {
            mono: self.mono,
            wall: WallTime(self.mono.0 / 1_000),
        }
    }

    /// Handles an event and all events that follow from it.
    pub(super) fn handle(&mut self, i: usize, event: Event) {
        let now = self.now();
        let mut queue = VecDeque::from([(i, event)]);
        while let Some((i, event)) = queue.pop_front() {
            self.cores[i].handle(event, now);
            while let Some(effect) = self.cores[i].poll_effect() {
                match effect {
                    Effect::Persist { id, writes, .. } => {
                        for (key, value) in writes {
                            match value {
                                Some(value) => self.disks[i].insert(key, value),
                                None => self.disks[i].remove(&key),
                            };
                        }
                        queue.push_back((i, Event::Persisted(id)));
                    }
                    Effect::Send { to, bytes, .. } => {
                        let to = to.as_u128() as usize - 1;
                        if !self.stopped.contains(&to) && !self.cut.contains(&(i, to)) {
                            queue.push_back((to, Event::Message { from: id(i), bytes }));
                        }
                    }
                    Effect::Engine { op, operation } => self.engine_ops.push((i, op, operation)),
                    Effect::Reply { reply, .. } => self.replies.push(reply),
                    Effect::Notice(Notice::Warning(text)) => self.warnings.push(text),
                    _ => {}
                }
            }
        }
    }

    fn running(&self) -> Vec<usize> {
        (0..self.cores.len())
            .filter(|i| !self.stopped.contains(i))
            .collect()
    }

    pub(super) fn run(&mut self, duration: Duration) {
        let end = self.mono + duration;
        while self.mono < end {
            self.mono = self.mono + Duration::from_millis(20);
            for i in self.running() {
                if self.cores[i].deadline().is_some_and(|at| at <= self.mono) {
                    self.handle(i, Event::Wake);
                }
            }
            let leaders = self
                .running()
                .into_iter()
                .filter(|i| self.cores[*i].cluster.lease.held_term(self.mono).is_some());
            let leaders = Vec::from_iter(leaders);
            assert!(
                leaders.len() <= 1
                    && leaders
                        .iter()
                        .all(|i| !self.cores[*i].cluster.is_worker(id(*i)))
            );
        }
    }

    pub(super) fn request(&mut self, i: usize, request: Request) -> Reply {
        self.handle(
            i,
            Event::Request {
                id: RequestId(1),
                request,
                actor: None,
            },
        );
        loop {
            match self.replies.pop() {
                Some(reply) => return reply,
                None => self.run(SEC / 10),
            }
        }
    }

    fn set_role(&mut self, through: usize, node: usize, role: Role) -> Reply {
        let role = Some(role);
        let request = Request::UpdateNode {
            id: id(node),
            version: None,
            availability: None,
            labels: None,
            name: None,
            role,
        };
        self.request(through, request)
    }

    fn create_service(name: &str, constraint: &str) -> Request {
        let placement =
            format!(r#""TaskTemplate": {{"Placement": {{"Constraints": ["{constraint}"]}}, "#);
        let spec_json = SPEC
            .replace("web", name)
            .replace(r#""TaskTemplate": {"#, &placement);
        Request::CreateService {
            spec_json,
            auth: None,
        }
    }

    pub(super) fn store(&self, i: usize) -> &peer_store::Store {
        &self.cores[i].cluster.store
    }

    pub(super) fn leader(&self) -> Option<usize> {
        self.running()
            .into_iter()
            .find(|i| self.cores[*i].inspect().is_active_leader(self.mono))
    }

    fn voters(&self) -> Vec<usize> {
        let voters = &self.cores[self.leader().unwrap()]
            .cluster
            .lease
            .voter_set()
            .voters;
        voters
            .iter()
            .map(|voter| voter.as_u128() as usize - 1)
            .collect()
    }

    fn has_converged(&self) -> bool {
        self.running().windows(2).all(|pair| {
            let a = self.store(pair[0]);
            let b = self.store(pair[1]);
            a.records().eq(b.records()) && a.version_vector() == b.version_vector()
        })
    }

    pub(super) fn send(&mut self, from: usize, to: usize, message: &Message) {
        self.handle(
            to,
            Event::Message {
                from: id(from),
                bytes: codec::encode(message),
            },
        );
    }

    /// Returns the first record of another log of `author`, with a timestamp that wins.
    fn forge(&self, author: usize, generation: u32, key: Key, value: Option<Value>) -> Record {
        let stamp = Stamp {
            term: Term::ZERO,
            hlc: Hlc::new(WallTime(self.now().wall.0 + 500), 0),
            author: id(author),
        };
        let seq = LogId {
            author: id(author),
            generation,
        }
        .seq(1);
        Record {
            key,
            value,
            extension: None,
            stamp,
            seq,
            lineage: Lineage::default(),
        }
    }
}

#[test]
fn workers_do_not_count_for_voter_set() {
    let mut cluster = Cluster::new(&[Full, Full, Worker, Worker, Worker]);
    assert_eq!(cluster.voters(), [0]);
    assert!(
        cluster.cores[3]
            .query()
            .role_warning()
            .unwrap()
            .contains("peer node promote")
    );
    assert!(cluster.set_role(1, 3, Full).unwrap().warnings.is_empty());
    cluster.run(5 * SEC);
    assert_eq!(cluster.voters(), [0, 1, 3]);
    assert_eq!(cluster.cores[2].query().role_warning(), None);

    cluster.stopped.extend([0, 1]);
    cluster.run(20 * SEC);
    assert_eq!(
        cluster.request(2, Request::Recover).unwrap_err(),
        RequestError::WorkerNode
    );
    cluster.request(3, Request::Recover).unwrap();
    cluster.run(5 * SEC);
    assert_eq!(cluster.voters(), [3]);
}

#[test]
fn demoted_leader_hands_over_and_is_replaced() {
    for (count, through, expected) in [
        (2, 0, vec![1]),
        (4, 0, vec![1, 2, 3]),
        (4, 1, vec![1, 2, 3]),
    ] {
        let mut cluster = Cluster::new(&vec![Full; count]);
        assert_eq!(cluster.leader(), Some(0));
        let receipt = cluster.set_role(through, 0, Worker).unwrap();
        assert_eq!(receipt.warnings, [], "{count} nodes, through {through}");
        cluster.run(10 * SEC);
        assert_eq!(cluster.voters(), expected);
        assert!(cluster.has_converged());
    }
    let refusal = Cluster::new(&[Full, Full]).set_role(1, 0, Worker);
    assert!(
        matches!(refusal, Err(RequestError::DemotesSoleVoter { .. })),
        "{refusal:?}"
    );
}

#[test]
fn last_full_node_and_quorum_are_protected() {
    let mut cluster = Cluster::new(&[Full, Worker]);
    assert_eq!(
        cluster.set_role(0, 0, Worker).unwrap_err(),
        RequestError::DemotesLastFullNode
    );
    assert!(matches!(
        cluster.request(0, Request::Leave),
        Err(RequestError::RemovesLastFullNode { .. })
    ));
    cluster.request(1, Request::Leave).unwrap();
    assert!(cluster.cores[0].cluster.members.is_removed(id(1)));
    cluster.request(0, Request::Leave).unwrap();

    let mut cluster = Cluster::new(&[Full, Worker]);
    cluster.stopped.insert(1);
    cluster.run(10 * SEC);
    cluster.set_role(0, 1, Full).unwrap();
    assert!(matches!(
        cluster.request(0, Request::Leave),
        Err(RequestError::RemovesLastFullNode { .. })
    ));

    let mut cluster = Cluster::new(&[Full; 3]);
    cluster.stopped.insert(2);
    cluster.run(10 * SEC);
    assert_eq!(
        cluster.set_role(0, 1, Worker).unwrap_err(),
        RequestError::DemotionLosesQuorum
    );
    cluster.set_role(0, 2, Worker).unwrap();
}

#[test]
fn only_one_restarting_survivor_inherits_voter_set() {
    let mut cluster = Cluster::new(&[Full, Worker, Worker]);
    cluster.stopped.insert(0);
    // Both survivors have stored their promotions and the removal, but have not acted on them.
    let removal = NodeSpec {
        removed: true,
        ..NodeSpec::new(id(0))
    };
    let mut records =
        vec![cluster.forge(0, 70, Key::NodeSpec(id(0)), Some(Value::NodeSpec(removal)))];
    for i in [1, 2] {
        let admission = Admission {
            role: Full,
            ..cluster.store(i).admission(id(i)).unwrap().clone()
        };
        records.push(cluster.forge(
            0,
            70 + i as u32,
            Key::Admission(id(i)),
            Some(Value::Admission(admission)),
        ));
    }
    for i in [1, 2] {
        cluster.disks[i].extend(
            records
                .iter()
                .map(|r| (peer_store::disk_record_key(&r.key), codec::encode(r))),
        );
        cluster.cores[i] = Core::boot(cluster.boot(i), cluster.now()).unwrap();
    }
    assert_eq!(
        [1, 2].map(|i| cluster.cores[i].cluster.lease.is_voter()),
        [true, false]
    );
    cluster.run(10 * SEC);
    assert_eq!(cluster.voters(), [1]);
}

#[test]
fn role_constraint_warns_without_workers_and_applies_with_them() {
    let mut cluster = Cluster::new(&[Full, Full]);
    let warnings = cluster
        .request(0, Cluster::create_service("a", "node.role!=manager"))
        .unwrap()
        .warnings;
    assert!(warnings[0].message.contains("no workers"), "{warnings:?}");
    assert_eq!(
        cluster
            .request(0, Cluster::create_service("b", "node.role==manager"))
            .unwrap()
            .warnings,
        []
    );
    cluster.run(SEC);
    assert!(cluster.store(0).tasks().all(|task| task.node.is_some()));

    cluster.set_role(0, 1, Worker).unwrap();
    for (name, constraint, node) in [
        ("c", "node.role==worker", 1),
        ("d", "node.role==manager", 0),
    ] {
        assert_eq!(
            cluster
                .request(0, Cluster::create_service(name, constraint))
                .unwrap()
                .warnings,
            []
        );
        cluster.run(SEC);
        let service = ServiceId::from_name(cluster.cores[0].cluster.id, name);
        assert_eq!(
            Vec::from_iter(cluster.store(0).tasks_of(service).map(|task| task.node)),
            [Some(id(node))]
        );
    }
}

#[test]
fn forged_records_of_worker_change_no_store() {
    let mut cluster = Cluster::new(&[Full, Worker, Worker]);
    cluster
        .request(0, Cluster::create_service("a", "node.hostname==node1"))
        .unwrap();
    cluster.run(2 * SEC);
    let task = cluster.store(0).tasks().next().unwrap().clone();
    let status = |task, node| {
        Some(Value::TaskStatus(TaskStatus::new(
            task,
            id(node),
            WallTime(0),
        )))
    };
    let unknown = TaskId::from_u128(5);
    let store = cluster.store(0);
    let description = store.get(&Key::NodeDescription(id(2))).cloned();
    let promotion = Admission {
        role: Full,
        ..store.admission(id(2)).unwrap().clone()
    };
    let provisional = peer_model::task::Task {
        id: unknown,
        node: Some(id(2)),
        is_provisional: true,
        ..task.clone()
    };
    let spec = |node, removed| {
        Some(Value::NodeSpec(NodeSpec {
            removed,
            ..NodeSpec::new(id(node))
        }))
    };
    let changes = [
        (Key::Admission(id(2)), Some(Value::Admission(promotion))),
        (Key::NodeSpec(id(2)), spec(2, false)),
        (Key::NodeSpec(id(0)), spec(0, true)),
        (Key::NodeSpec(id(1)), None),
        (Key::NodeDescription(id(1)), None),
        (Key::Service(task.service), None),
        (Key::Task(unknown), Some(Value::Task(provisional))),
        (Key::TaskStatus(task.id), status(task.id, 2)),
        (Key::TaskStatus(task.id), None),
        (Key::TaskStatus(unknown), status(unknown, 2)),
    ];
    let mut records = Vec::from_iter(
        (1..)
            .zip(changes)
            .map(|(n, (key, value))| cluster.forge(2, n, key, value)),
    );
    records.push(cluster.forge(1, 20, Key::TaskStatus(task.id), status(task.id, 1)));
    let escape = store
        .description(id(2))
        .cloned()
        .map(|old| NodeDescription {
            hostname: "\x1b[2J".into(),
            ..old
        });
    records.push(cluster.forge(
        2,
        22,
        Key::NodeDescription(id(2)),
        escape.map(Value::NodeDescription),
    ));
    let mut from_future = cluster.forge(2, 21, Key::NodeDescription(id(2)), description);
    from_future.stamp.hlc = Hlc::new(WallTime(cluster.now().wall.0 + 23 * 60 * 60 * 1_000), 0);
    records.push(from_future);

    let state = |store: &peer_store::Store| {
        (
            Vec::from_iter(store.records().cloned()),
            store.version_vector().clone(),
        )
    };
    let before = state(cluster.store(0));
    let logs = records
        .iter()
        .map(|record| record.position().0)
        .chain(before.1.keys().copied());
    let up_to: VersionVector = logs
        .map(|log| (log, if log.author == id(2) { 1 } else { 9_999 }))
        .collect();
    let base: VersionVector = up_to.keys().map(|log| (*log, 0)).collect();
    for to in [0, 1] {
        for record in &records {
            cluster.send(
                2,
                to,
                &Message::Push {
                    records: vec![record.clone()],
                },
            );
        }
        let base = base.clone();
        let records = records.clone();
        let versions = up_to.clone();
        cluster.send(
            2,
            to,
            &Message::PushAck {
                versions: versions.clone(),
            },
        );
        cluster.send(
            2,
            to,
            &Message::Delta {
                nonce: 0,
                scope: Scope::All,
                base,
                records,
                up_to: versions,
                has_more: false,
            },
        );
        let removal = cluster.forge(2, 30, Key::NodeSpec(id(to)), spec(to, true));
        cluster.handle(
            to,
            Event::RemovalRecord {
                from: id(2),
                bytes: codec::encode(&removal),
            },
        );
        assert!(state(cluster.store(to)) == before, "node {to}");
        assert!(!cluster.cores[to].cluster.members.is_removed(id(to)));
    }
    assert!(cluster.store(0).rejected_count() > 0);
    assert!(
        !cluster
            .warnings
            .iter()
            .any(|text| text.contains("disk was restored"))
    );
}

#[test]
fn removal_by_operator_wins_over_later_removal_by_worker() {
    let mut cluster = Cluster::new(&[Full, Full, Worker]);
    let removal = Some(Value::NodeSpec(NodeSpec {
        removed: true,
        ..NodeSpec::new(id(2))
    }));
    cluster.stopped.insert(2);
    let own = cluster.forge(2, 1, Key::NodeSpec(id(2)), removal);
    cluster.cut = vec![(0, 1), (1, 0)];
    cluster.send(2, 1, &Message::Push { records: vec![own] });
    let request = Request::RemoveNode {
        id: id(2),
        force: true,
    };
    cluster.handle(
        0,
        Event::Request {
            id: RequestId(1),
            request,
            actor: None,
        },
    );
    cluster.cut.clear();
    cluster.run(5 * SEC);
    assert_eq!(
        cluster
            .store(1)
            .record(&Key::NodeSpec(id(2)))
            .unwrap()
            .stamp
            .author,
        id(0)
    );
}

#[test]
fn lease_messages_of_worker_are_dropped() {
    let mut cluster = Cluster::new(&[Full, Worker]);
    let term = cluster.cores[0].cluster.lease.promised();
    let ballot = Term {
        round: 99,
        node: id(1),
    };
    let voter_set = VoterSet {
        id: peer_model::voter_set::VoterSetId {
            epoch: 9,
            term: ballot,
            version: 0,
        },
        voters: [id(1)].into(),
    };
    for message in [
        LeaseMessage::Prepare {
            ballot,
            voter_set: voter_set.clone(),
        },
        LeaseMessage::Propose {
            ballot,
            seq: 1,
            voter_set: voter_set.clone(),
        },
        LeaseMessage::StaleVoterSet { voter_set },
        LeaseMessage::Release { ballot },
    ] {
        cluster.send(1, 0, &Message::Lease(message));
    }
    cluster.run(5 * SEC);
    assert_eq!(
        cluster.cores[0].cluster.lease.held_term(cluster.mono),
        Some(term)
    );
    assert_eq!(cluster.voters(), [0]);
}

#[test]
fn status_that_overtakes_its_task_is_stored_later() {
    let mut cluster = Cluster::new(&[Full, Full, Worker]);
    cluster.cut = vec![(0, 1)];
    cluster.handle(
        0,
        Event::Request {
            id: RequestId(1),
            request: Cluster::create_service("a", "node.role==worker"),
            actor: None,
        },
    );
    cluster.run(SEC / 5);
    assert_eq!([0, 1].map(|i| cluster.store(i).statuses().count()), [1, 0]);
    cluster.cut.clear();
    cluster.run(5 * SEC);
    assert!(cluster.has_converged() && cluster.store(1).rejected_count() == 0);
}

#[test]
fn worker_reverts_task_that_no_full_node_has() {
    let mut cluster = Cluster::new(&[Full, Full, Full, Worker, Worker]);
    cluster
        .request(0, Cluster::create_service("a", "node.hostname==node4"))
        .unwrap();
    cluster.run(SEC);
    let service = cluster.store(0).services().next().unwrap().id;
    cluster.cut = vec![(0, 1), (0, 2)];
    for request in [
        Cluster::create_service("lost", "node.hostname==node3"),
        Request::RemoveService { id: service },
    ] {
        cluster.handle(
            0,
            Event::Request {
                id: RequestId(1),
                request,
                actor: None,
            },
        );
    }
    cluster.run(SEC / 2);
    let lost = cluster.store(3).tasks_on(id(3)).next().unwrap().id;
    assert!(cluster.store(3).status(lost).is_some() && cluster.store(3).service(service).is_none());

    cluster.stopped.insert(0);
    cluster.run(60 * SEC);
    assert!(cluster.has_converged());
    assert!(cluster.store(3).task(lost).is_none() && cluster.store(3).service(service).is_some());
    let restarted = Core::boot(cluster.boot(3), cluster.now()).unwrap();
    assert!(
        restarted.cluster.store.task(lost).is_none()
            && restarted.cluster.store.status(lost).is_none()
    );
}

#[test]
fn worker_starts_no_provisional_replica() {
    let mut cluster = Cluster::new(&[Full, Worker, Worker]);
    cluster
        .request(0, Cluster::create_service("a", "node.hostname!=none"))
        .unwrap();
    cluster.run(SEC);
    let node = cluster.store(0).tasks().next().unwrap().node.unwrap();
    cluster.stopped.extend([0, node.as_u128() as usize - 1]);
    cluster.run(30 * SEC);
    assert!(
        cluster
            .running()
            .into_iter()
            .all(|i| cluster.store(i).tasks().count() == 1)
    );
}

#[test]
fn worker_with_tunnel_key_of_another_node_is_no_peer() {
    let mut cluster = Cluster::new(&[Full, Full, Worker, Worker]);
    let peers = |cluster: &Cluster| {
        Vec::from_iter(
            cluster.cores[0]
                .routes
                .network_table()
                .unwrap()
                .peers
                .keys()
                .copied(),
        )
    };
    for (generation, victim) in [(1, 0), (2, 1), (3, 2), (4, 3)] {
        let mut description = cluster.store(0).description(id(3)).unwrap().clone();
        description.network = cluster
            .store(0)
            .description(id(victim))
            .unwrap()
            .network
            .clone();
        if let NetworkSupport::Available(network) = &mut description.network {
            network.public_key = [victim as u8; 32];
        }
        cluster.stopped.insert(3);
        cluster.mono = cluster.mono + Duration::from_millis(1);
        let record = cluster.forge(
            3,
            generation,
            Key::NodeDescription(id(3)),
            Some(Value::NodeDescription(description)),
        );
        cluster.send(
            3,
            0,
            &Message::Push {
                records: vec![record],
            },
        );
        assert_eq!(
            peers(&cluster),
            Vec::from_iter((1..if victim == 3 { 4 } else { 3 }).map(id))
        );
    }
}

#[test]
fn records_reach_all_nodes_of_large_cluster_at_once() {
    let mut roles = vec![Worker; 40];
    roles[..3].fill(Full);
    let mut cluster = Cluster::new(&roles);
    cluster.run(15 * SEC);
    assert_eq!(cluster.voters(), [0, 1, 2]);
    cluster
        .request(1, Cluster::create_service("a", "node.role==worker"))
        .unwrap();
    cluster.run(SEC / 5);
    assert!((0..40).all(|i| cluster.store(i).statuses().count() == 1) && cluster.has_converged());
}

#[test]
fn disk_pressure_of_worker_reaches_full_nodes() {
    let mut cluster = Cluster::new(&[Full, Full, Worker]);
    cluster.run(15 * SEC);

    cluster.handle(2, super::disk_pressure::free(0));
    cluster.run(15 * SEC);

    assert!(cluster.cores[0].cluster.disk_pressure(id(2)).is_some());
}
