//! Tests of the worker role, with several cores on a network without delays.

use super::cluster::{SEC, id};
use super::*;
use peer_model::command_log::{
    Append, Batch, Entry, LeaderTerm, LogMessage, LogPosition, SnapshotPage,
};
use peer_model::nodes::{NodeDescription, NodeSpec};
use peer_model::record::Hlc;
use peer_model::tasks::TaskStatus;
use peer_model::trust::Admission;
use peer_model::trust::Role::{Full, Worker};
use peer_model::wire::message::{LeaseMessage, Scope, VersionVector};

fn create_constrained(name: &str, constraint: &str) -> Request {
    let placement =
        format!(r#""TaskTemplate": {{"Placement": {{"Constraints": ["{constraint}"]}}, "#);
    let spec_json = SPEC
        .replace("web", name)
        .replace(r#""TaskTemplate": {"#, &placement);
    Request::CreateService {
        spec_json,
        auth: None,
        existing_volumes: Vec::new(),
    }
}

#[test]
fn workers_do_not_count_for_voter_set() {
    let mut cluster = Cluster::new(&[Full, Full, Worker, Worker, Worker]);
    assert_eq!(cluster.voters(), [0]);
    assert!(
        cluster.cores[3]
            .query()
            .join_warning()
            .unwrap()
            .contains("peer node promote")
    );
    assert!(cluster.set_role(1, 3, Full).unwrap().warnings.is_empty());
    cluster.run(5 * SEC);
    assert_eq!(cluster.voters(), [0, 1, 3]);
    assert_eq!(cluster.cores[2].query().join_warning(), None);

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
fn role_constraint_warns_without_workers_and_applies_with_them() {
    let mut cluster = Cluster::new(&[Full, Full]);
    let warnings = cluster
        .request(0, create_constrained("a", "node.role!=manager"))
        .unwrap()
        .warnings;
    assert!(warnings[0].message.contains("no workers"), "{warnings:?}");
    assert_eq!(
        cluster
            .request(0, create_constrained("b", "node.role==manager"))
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
                .request(0, create_constrained(name, constraint))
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
        .request(0, create_constrained("a", "node.hostname==node1"))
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
    let provisional = peer_model::tasks::Task {
        id: unknown,
        node: Some(id(2)),
        is_provisional: true,
        is_canary: false,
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
fn lease_messages_of_worker_are_dropped() {
    let mut cluster = Cluster::new(&[Full, Worker]);
    let term = cluster.cores[0].cluster.lease.promised();
    let ballot = Term {
        round: 99,
        node: id(1),
    };
    let voter_set = VoterSet {
        id: peer_model::voter_set::VoterSetId {
            epoch: Epoch {
                number: 9,
                node: id(1),
            },
            term: ballot,
            version: 0,
        },
        voters: [id(1)].into(),
    };
    for message in [
        LeaseMessage::Prepare {
            ballot,
            voter_set: voter_set.clone(),
            last: cluster.cores[0].cluster.log.last(),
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
    let request = create_constrained("a", "node.role==worker");
    cluster.start(0, request, RequestOptions::default());
    cluster.run(SEC / 5);
    assert_eq!([0, 1].map(|i| cluster.store(i).statuses().count()), [1, 0]);

    cluster.cut.clear();
    cluster.run(5 * SEC);
    assert!(cluster.has_converged() && cluster.store(1).rejected_count() == 0);
}

#[test]
fn worker_reverts_task_that_no_full_node_has() {
    let mut cluster = Cluster::new(&[Full, Full, Full, Worker, Worker]);

    // The service is committed, but only the workers get the leader's task.
    cluster.loss = Some(|from, to, message| {
        let has_records = matches!(message, Message::Push { .. } | Message::Delta { .. });
        from == 0 && to < 3 && has_records
    });
    let request = create_constrained("a", "node.hostname==node3");
    cluster.request(0, request).unwrap();
    cluster.run(SEC / 2);
    let lost = cluster.store(3).tasks_on(id(3)).next().unwrap().id;
    assert!(cluster.store(3).status(lost).is_some());

    cluster.stopped.insert(0);
    cluster.run(60 * SEC);
    assert!(cluster.has_converged());
    assert!(cluster.store(3).task(lost).is_none());

    cluster.restart(3);
    assert!(cluster.store(3).task(lost).is_none() && cluster.store(3).status(lost).is_none());
}

#[test]
fn worker_drops_tombstone_that_full_nodes_have_collected() {
    let mut cluster = Cluster::new(&[Full, Full, Worker]);

    // The tombstone is the last record of a former node's log.
    let key = Key::TaskStatus(peer_model::ids::TaskId::from_u128(1));
    let records = vec![cluster.forge(7, 1, key.clone(), None)];
    let push = Message::Push { records };
    for (from, to) in [(1, 0), (0, 1), (0, 2)] {
        cluster.send(from, to, &push);
    }
    cluster.run(SEC);
    assert!((0..3).all(|i| cluster.store(i).record(&key).is_some()));

    // The first pass finds the tombstone on all members, and the second one deletes it.
    for _ in 0..2 {
        cluster.run(peer_model::limits::MAX_MESSAGE_DELAY);
        let now = cluster.now();
        for i in [0, 1] {
            let store = &mut cluster.cores[i].cluster.store;
            store.collect_tombstones(&[id(i)], std::time::Duration::ZERO, now);
        }
    }

    // In a busy cluster, anti-entropy runs every few seconds.
    for _ in 0..30 {
        let request = Message::DeltaRequest {
            nonce: 0,
            scope: Scope::All,
            versions: cluster.store(2).version_vector().clone(),
            is_reverse: false,
        };
        cluster.send(2, 0, &request);
        cluster.run(2 * SEC);
    }
    assert!((0..3).all(|i| cluster.store(i).record(&key).is_none()));
}

/// Returns a cluster whose node 1 was demoted and has reverted a record. Only the worker 2, which
/// was stopped in the meantime, still has that record. Also returns the record's key.
fn cluster_with_reverted_record() -> (Cluster, Key) {
    let mut cluster = Cluster::new(&[Full, Full, Worker]);
    cluster.loss = Some(|from, to, message| {
        let has_records = matches!(message, Message::Push { .. } | Message::Delta { .. });
        from == 1 && to == 0 && has_records
    });
    cluster
        .request_with(1, Request::RecordBackup, with_actor())
        .unwrap();
    let key = cluster
        .store(1)
        .records()
        .map(|record| record.key.clone())
        .find(|key| matches!(key, Key::AccessAudit(_)))
        .unwrap();
    cluster.run_until(|cluster| cluster.store(2).get(&key).is_some());

    cluster.stopped.insert(2);
    cluster.set_role(0, 1, Worker).unwrap();
    cluster.loss = None;
    cluster.run_until(Cluster::has_converged);
    assert!(cluster.store(0).get(&key).is_none());

    (cluster, key)
}

#[test]
fn worker_reverts_record_of_demoted_node_after_lost_snapshots() {
    let (mut cluster, key) = cluster_with_reverted_record();

    cluster.loss = Some(|_, to, message| {
        to == 2 && matches!(message, Message::Delta { nonce, .. } if *nonce != 0)
    });
    cluster.restart(2);
    cluster.run(30 * SEC);
    assert!(cluster.store(2).get(&key).is_some());

    cluster.loss = None;
    cluster.run_until(Cluster::has_converged);
    assert!(cluster.store(2).get(&key).is_none());
}

#[test]
fn worker_reverts_record_of_demoted_node_that_was_promoted_again() {
    let (mut cluster, key) = cluster_with_reverted_record();
    cluster.set_role(0, 1, Full).unwrap();

    cluster.restart(2);
    cluster.run_until(Cluster::has_converged);

    assert!(cluster.store(2).get(&key).is_none());
}

#[test]
fn worker_starts_no_provisional_replica() {
    let mut cluster = Cluster::new(&[Full, Worker, Worker]);
    cluster
        .request(0, create_constrained("a", "node.hostname!=none"))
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
        .request(1, create_constrained("a", "node.role==worker"))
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

#[test]
fn forged_entries_of_worker_change_no_log() {
    let mut cluster = Cluster::new(&[Full, Full, Full, Worker, Worker]);
    let previous = cluster.cores[0].cluster.log.applied();
    let promotion = Admission {
        role: Full,
        ..cluster.store(0).admission(id(4)).unwrap().clone()
    };
    let record = cluster.forge(
        4,
        1,
        Key::Admission(id(4)),
        Some(Value::Admission(promotion)),
    );
    let changes = codec::encode(&vec![record]);

    let own_term = LeaderTerm {
        ballot: Term {
            round: 99,
            node: id(4),
        },
        ..previous.term
    };
    let mut messages = Vec::new();
    for term in [previous.term, own_term] {
        let position = LogPosition {
            term,
            index: previous.index + 1,
        };
        let entry = Entry {
            position,
            decision: None,
            changes: changes.clone(),
        };
        let batch = Batch {
            previous,
            entries: vec![entry],
        };
        messages.extend([
            LogMessage::Append(Append {
                term,
                committed: previous,
                batch: batch.clone(),
            }),
            LogMessage::Committed {
                batch,
                has_more: true,
                wants_ack: true,
            },
            LogMessage::Snapshot(SnapshotPage {
                position,
                checksum: 0,
                number: 0,
                count: 1,
                replies: Vec::new(),
                state: Some(changes.clone()),
            }),
            LogMessage::Fetch {
                after: position,
                is_durable: true,
            },
            LogMessage::Appended { term, position },
            LogMessage::Confirm { term, round: 1 },
        ]);
    }

    for to in 0..4 {
        for message in &messages {
            cluster.send(4, to, &Message::Log(message.clone()));
        }
    }
    cluster.run(5 * SEC);

    for core in &cluster.cores {
        assert_eq!(core.cluster.log.last(), previous);
        assert!(core.cluster.is_worker(id(4)));
    }
    cluster.request(1, create_service("web")).unwrap();
    assert_eq!(cluster.cores[1].cluster.log.applied().term, previous.term);
}

#[test]
fn acknowledgement_of_worker_commits_nothing() {
    let mut cluster = Cluster::new(&[Full, Full, Full, Worker, Worker]);
    cluster.loss = Some(|_, _, message| matches!(message, Message::Log(LogMessage::Append(_))));
    let request = cluster.start(0, create_service("web"), RequestOptions::default());

    let position = cluster.cores[0].cluster.log.last();
    assert!(position > cluster.cores[0].cluster.log.applied());
    for worker in [3, 4] {
        let term = position.term;
        cluster.send(
            worker,
            0,
            &Message::Log(LogMessage::Appended { term, position }),
        );
    }

    assert!(!cluster.has_reply(request) && cluster.service_names(0).is_empty());
}

#[test]
fn worker_can_submit_no_command_but_its_own_leave() {
    let mut cluster = Cluster::new(&[Full, Worker, Worker]);
    let last = cluster.cores[0].cluster.log.last();
    let submit = |number, command| {
        Message::Log(LogMessage::Submit {
            id: CommandId::from_u128(number),
            since: last.index,
            command,
        })
    };
    let encode = |request| {
        codec::encode(&command::Command {
            request,
            actor: None,
            fingerprint: None,
            pins: Vec::new(),
            client: None,
        })
    };

    let forbidden = [
        encode(create_service("web")),
        encode(Request::RemoveNode {
            id: id(1),
            force: true,
        }),
        encode(Request::RotateClusterKey),
        vec![0xff; 100],
        Vec::new(),
    ];
    for (number, command) in (1..).zip(forbidden) {
        cluster.send(2, 0, &submit(number, command));
    }
    cluster.run(SEC);
    assert_eq!(cluster.cores[0].cluster.log.last(), last);

    cluster.send(2, 0, &submit(9, encode(Request::Leave)));
    cluster.run(SEC);
    let removed = [0, 1, 2].map(|i| cluster.cores[0].query().is_removed(id(i)));
    assert_eq!(removed, [false, false, true]);
}

#[test]
fn worker_cannot_read_reply_about_a_service() {
    let mut cluster = Cluster::new(&[Full, Worker]);
    let command = CommandId::from_u128(1);
    let options = RequestOptions {
        ticket: Some(Ticket {
            command,
            since: None,
        }),
        ..RequestOptions::default()
    };

    let reply = cluster.request_with(0, create_service("web"), options);
    cluster.run_until(Cluster::has_converged);

    assert_eq!(cluster.cores[0].query().command_reply(command), Some(reply));
    assert!(cluster.cores[1].cluster.log.reply(command).is_some());
    assert_eq!(cluster.cores[1].query().command_reply(command), None);
}
