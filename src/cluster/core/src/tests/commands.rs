//! Tests of the replies to commands under races, partitions and changes of the leader.

use super::cluster::{SEC, id};
use super::*;
use crate::state::io::BarrierKind;
use peer_model::command_log::LogMessage;
use peer_model::networks::NetworkSettingsChange;
use peer_model::record::Hlc;
use peer_model::trust::Role::{Full, Worker};

/// Creates the service `web` through node 0, and returns its id and version.
fn create_web(cluster: &mut Cluster) -> (ServiceId, Hlc) {
    let receipt = cluster.request(0, create_service("web")).unwrap();
    (receipt.id.parse().unwrap(), receipt.index)
}

fn update_image(id: ServiceId, version: Option<Hlc>, image: &str) -> Request {
    Request::UpdateService {
        id,
        version,
        spec_json: SPEC.replace("nginx", image),
        auth: None,
    }
}

fn has_image(cluster: &Cluster, i: usize, service: ServiceId, image: &str) -> bool {
    let view = cluster.cores[i].query().service(service).unwrap();
    view.spec_json.contains(image)
}

fn create_secret(name: &str) -> Request {
    Request::CreateObject {
        kind: ObjectKind::Secret,
        spec_json: format!(r#"{{"Name": "{name}"}}"#),
        data: b"value".to_vec(),
    }
}

fn remove_secret(id: &str) -> Request {
    Request::RemoveObject {
        kind: ObjectKind::Secret,
        id: id.parse().unwrap(),
        created: None,
    }
}

fn with_ticket(ticket: Ticket) -> RequestOptions {
    RequestOptions {
        ticket: Some(ticket),
        ..with_actor()
    }
}

#[track_caller]
fn ticket_of(reply: Reply) -> Ticket {
    match reply {
        Err(RequestError::OutcomeUnknown { ticket }) => ticket,
        other => panic!("expected an unknown outcome: {other:?}"),
    }
}

/// Makes node `i` pass a barrier, so that it sends its next command at once.
fn pass_barrier(cluster: &mut Cluster, i: usize) {
    let barrier = Request::Barrier(BarrierKind::Write);
    cluster.request(i, barrier).unwrap();
}

fn audit_count(cluster: &Cluster, i: usize) -> usize {
    cluster.cores[i].query().audit_log(WallTime(0)).len()
}

#[test]
fn command_through_any_full_node_is_visible_there_at_once() {
    let mut cluster = Cluster::new(&[Full; 4]);
    assert_eq!(cluster.voters().len(), 3);
    let start = cluster.mono;

    for i in 0..4 {
        let request = create_service(&format!("web{i}"));
        let receipt = cluster.request(i, request).unwrap();
        let view = cluster.cores[i]
            .query()
            .service(receipt.id.parse().unwrap());
        assert_eq!(view.unwrap().index, receipt.index);
        assert_eq!(receipt.warnings, []);
    }

    assert_eq!(cluster.mono, start, "no step waits for a timer");
}

#[test]
fn read_barrier_fetches_a_change_that_the_node_has_missed() {
    let mut cluster = Cluster::new(&[Full; 3]);
    cluster.isolate(&[2]);
    create_web(&mut cluster);
    cluster.cut.clear();
    assert!(cluster.service_names(2).is_empty());

    let barrier = Request::Barrier(BarrierKind::Read);
    cluster.request(2, barrier).unwrap();

    assert_eq!(cluster.service_names(2), ["web"]);
}

/// Regression: these requests succeeded, and were discarded when the partition ended.
#[test]
fn commands_of_minority_are_refused_and_never_take_effect() {
    let mut cluster = Cluster::new(&[Full, Full, Full, Worker, Worker]);
    let (service, _) = create_web(&mut cluster);
    let secret = cluster.request(0, create_secret("old")).unwrap().id;
    cluster.isolate(&[2, 3]);
    cluster.run(15 * SEC);
    let before = Vec::from_iter(cluster.store(0).ordered_records().cloned());

    let requests = [
        Request::RemoveService {
            id: service,
            created: None,
        },
        update_image(service, None, "other"),
        create_secret("new"),
        remove_secret(&secret),
        Request::RemoveNode {
            id: id(4),
            force: false,
        },
        Request::RemoveNode {
            id: id(0),
            force: true,
        },
        Request::RotateTokens,
        Request::Leave,
    ];
    let refusal = RequestError::NoQuorum {
        missing: vec!["node0".into(), "node1".into()],
        voters: 3,
    };
    for request in requests {
        let start = cluster.mono;
        assert_eq!(cluster.request(2, request), Err(refusal.clone()));
        assert!(cluster.mono.since(start) < 2 * SEC);
    }

    cluster.cut.clear();
    cluster.run(20 * SEC);
    for i in 0..5 {
        assert!(cluster.store(i).ordered_records().eq(&before), "node {i}");
    }
}

#[test]
fn command_during_failover_succeeds() {
    // With a recent barrier, the node first sends the command to the dead leader.
    for has_recent_barrier in [false, true] {
        let mut cluster = Cluster::new(&[Full; 3]);
        if has_recent_barrier {
            pass_barrier(&mut cluster, 1);
        }

        cluster.stopped.insert(0);
        let reply = cluster.request(1, create_service("web"));

        assert!(reply.is_ok(), "{has_recent_barrier}: {reply:?}");
        assert_eq!(cluster.service_names(1), ["web"]);
    }
}

#[test]
fn command_whose_leader_dies_after_the_commit_applies_once() {
    let mut cluster = Cluster::new(&[Full; 3]);
    pass_barrier(&mut cluster, 1);

    // Node 2 stores the entry, but no follower learns that it is committed.
    cluster.loss = Some(|from, to, message| {
        let is_append = matches!(message, Message::Log(LogMessage::Append(_)));
        from == 0 && !(to == 2 && is_append)
    });
    let request = cluster.start(1, create_service("web"), with_actor());
    assert_eq!(cluster.service_names(0), ["web"]);
    assert!(!cluster.has_reply(request));

    cluster.stopped.insert(0);
    cluster.await_reply(request).unwrap();
    assert_eq!(audit_count(&cluster, 1), 1);
}

#[test]
fn retry_with_ticket_through_new_leader_applies_once() {
    for has_reached_leader in [true, false] {
        let mut cluster = Cluster::new(&[Full; 3]);
        pass_barrier(&mut cluster, 1);
        cluster.isolate(&[1]);
        if has_reached_leader {
            cluster.cut.retain(|link| *link != (1, 0));
        }

        let reply = cluster.request_with(1, create_service("web"), with_actor());
        let ticket = ticket_of(reply);
        assert_eq!(audit_count(&cluster, 0), usize::from(has_reached_leader));

        // The first attempt may have applied, so a refusal would be wrong.
        let retry = cluster.request_with(1, create_service("web"), with_ticket(ticket));
        assert_eq!(ticket_of(retry), ticket);

        cluster.stopped.insert(0);
        cluster.cut.clear();
        cluster.run_until(|cluster| cluster.leader().is_some());
        let [first, second] =
            [1, 2].map(|i| cluster.request_with(i, create_service("web"), with_ticket(ticket)));

        assert!(first.is_ok(), "{first:?}");
        assert_eq!(first, second);
        assert_eq!(audit_count(&cluster, 2), 1);
    }
}

#[test]
fn retry_of_refused_command_stays_refused() {
    let mut cluster = Cluster::new(&[Full; 3]);
    let (service, _) = create_web(&mut cluster);
    let options = with_ticket(Ticket {
        command: CommandId::from_u128(1),
        since: None,
    });
    let refusal = cluster.request_with(1, create_service("web"), options.clone());
    assert!(matches!(refusal, Err(RequestError::AlreadyExists(_))));

    let removal = Request::RemoveService {
        id: service,
        created: None,
    };
    cluster.request(0, removal).unwrap();
    cluster.restart(2);

    assert_eq!(
        cluster.request_with(2, create_service("web"), options),
        refusal
    );
    assert!(cluster.service_names(2).is_empty());
}

#[test]
fn retry_from_before_the_reply_window_has_unknown_outcome() {
    let mut cluster = Cluster::new(&[Full]);
    let ticket = Ticket {
        command: CommandId::from_u128(1),
        since: Some(cluster.cores[0].query().log_status().applied_index),
    };
    let reply = cluster.request_with(0, create_service("web"), with_ticket(ticket));
    let id = reply.unwrap().id.parse().unwrap();

    // The first request removes the service. The refusals of the others are entries too.
    for _ in 0..=limits::REPLY_WINDOW {
        _ = cluster.request(0, Request::RemoveService { id, created: None });
    }
    let retry = cluster.request_with(0, create_service("web"), with_ticket(ticket));

    assert_eq!(ticket_of(retry), ticket);
    assert!(cluster.service_names(0).is_empty());
}

/// Regression: both updates succeeded, and the second one was lost.
#[test]
fn paused_leader_with_stopped_clocks_acknowledges_no_stale_update() {
    let mut cluster = Cluster::new(&[Full; 3]);
    let (service, version) = create_web(&mut cluster);
    let paused_at = cluster.mono;
    cluster.stopped.insert(0);
    let first = update_image(service, Some(version), "first");
    cluster.request(1, first).unwrap();

    // The old leader appends the update, because its lease and its barrier seem to be valid.
    cluster.resume_with_stopped_clocks(0, paused_at);
    assert!(cluster.cores[0].inspect().is_active_leader(paused_at));
    let second = update_image(service, Some(version), "second");

    assert_eq!(cluster.request(0, second), Err(RequestError::OutOfSequence));
    cluster.run_until(Cluster::has_converged);
    assert!((0..3).all(|i| has_image(&cluster, i, service, "first")));
}

#[test]
fn paused_leader_with_stopped_clocks_passes_no_stale_barrier() {
    let mut cluster = Cluster::new(&[Full; 3]);
    let paused_at = cluster.mono;
    cluster.stopped.insert(0);
    cluster.request(1, create_service("web")).unwrap();

    cluster.resume_with_stopped_clocks(0, paused_at);
    pass_barrier(&mut cluster, 0);

    assert_eq!(cluster.service_names(0), ["web"]);
}

/// Regression: the promotion was refused, but took effect.
#[test]
fn refused_promotion_changes_nothing() {
    let mut cluster = Cluster::new(&[Full, Full, Full, Worker]);
    let version = cluster.store(0).index(&Key::NodeSpec(id(3)));
    let update = |labels, role| Request::UpdateNode {
        id: id(3),
        version,
        availability: None,
        labels,
        name: None,
        role,
    };
    let labels = BTreeMap::from([("a".to_owned(), "b".to_owned())]);

    let [labelled, promoted] = cluster.race([
        (1, update(Some(labels), None)),
        (2, update(None, Some(Full))),
    ]);
    cluster.run(5 * SEC);

    assert!(labelled.is_ok(), "{labelled:?}");
    assert_eq!(promoted, Err(RequestError::OutOfSequence));
    assert!(
        cluster
            .cores
            .iter()
            .all(|core| core.cluster.is_worker(id(3)))
    );
    assert!(cluster.store(0).key_grants().all(|(_, node)| node != id(3)));
}

/// Regression: both succeeded, and the service's task had no secret.
#[test]
fn only_one_of_secret_removal_and_service_creation_succeeds() {
    for is_removal_first in [true, false] {
        let mut cluster = Cluster::new(&[Full; 3]);
        let secret = cluster.request(0, create_secret("k")).unwrap().id;
        let references = format!(
            r#""Secrets": [{{"SecretID": "{secret}", "SecretName": "k", "File": {{"Name": "k"}}}}]"#
        );
        let creation = Request::CreateService {
            spec_json: SPEC.replace(r#""Image""#, &format!(r#"{references}, "Image""#)),
            auth: None,
            existing_volumes: Vec::new(),
        };

        let mut requests = [(1, creation), (2, remove_secret(&secret))];
        if is_removal_first {
            requests.reverse();
        }
        let [winner, loser] = cluster.race(requests);

        assert!(winner.is_ok(), "{winner:?}");
        match loser {
            Err(RequestError::ReferenceNotFound { .. }) if is_removal_first => {}
            Err(RequestError::ObjectInUse { .. }) if !is_removal_first => {}
            other => panic!("{other:?}"),
        }
        let secrets = cluster.store(0).objects(ObjectKind::Secret).count();
        assert_eq!(secrets, cluster.service_names(0).len());
    }
}

/// Regression: both requests succeeded. The update's tasks then failed for lack of the network,
/// which rejected a good canary release.
#[test]
fn only_one_of_network_removal_and_update_that_attaches_it_succeeds() {
    for is_removal_first in [true, false] {
        let mut cluster = Cluster::new(&[Full; 3]);
        let (web, _) = create_web(&mut cluster);
        let creation = Request::CreateObject {
            kind: ObjectKind::Network,
            spec_json: r#"{"Name": "back"}"#.to_owned(),
            data: Vec::new(),
        };
        let network = cluster.request(0, creation).unwrap().id;

        let attached = r#""Networks": [{"Target": "back"}], "ContainerSpec""#;
        let update = Request::UpdateService {
            id: web,
            version: None,
            spec_json: SPEC.replace(r#""ContainerSpec""#, attached),
            auth: None,
        };
        let removal = Request::RemoveObject {
            kind: ObjectKind::Network,
            id: network.parse().unwrap(),
            created: None,
        };
        let mut requests = [(1, update), (2, removal)];
        if is_removal_first {
            requests.reverse();
        }
        let [winner, loser] = cluster.race(requests);

        assert!(winner.is_ok() && loser.is_err(), "{winner:?} {loser:?}");
    }
}

/// Regression: refused updates were revisions, and displaced the one that a rollback then chose.
#[test]
fn history_has_only_the_updates_that_took_effect() {
    let mut cluster = Cluster::new(&[Full; 3]);
    let (service, version) = create_web(&mut cluster);
    let original = cluster.store(0).service(service).unwrap().current;
    let [winner, loser] = cluster.race([
        (1, update_image(service, Some(version), "winner")),
        (2, update_image(service, Some(version), "loser")),
    ]);
    assert!(winner.is_ok(), "{winner:?}");
    assert_eq!(loser, Err(RequestError::OutOfSequence));

    cluster.isolate(&[2]);
    cluster.run(10 * SEC);
    let rollback = Request::RollbackService {
        id: service,
        version: None,
        to: Some(original),
    };
    for request in [update_image(service, None, "isolated"), rollback] {
        let reply = cluster.request(2, request);
        assert!(matches!(reply, Err(RequestError::NoQuorum { .. })));
    }
    cluster.cut.clear();
    cluster.run(10 * SEC);

    for i in 0..3 {
        let revisions = cluster.store(i).revisions(service);
        let numbers = Vec::from_iter(revisions.map(|revision| revision.id.number()));
        assert_eq!(numbers, [1, 2]);
        assert!(has_image(&cluster, i, service, "winner"));
    }
}

#[test]
fn nodes_beyond_the_tail_install_a_snapshot_of_several_pages() {
    let mut cluster = Cluster::new(&[Full, Full, Full, Worker]);
    let old = cluster.request_with(0, create_secret("old"), with_actor());
    cluster.stopped.extend([2, 3]);

    cluster.request(0, remove_secret(&old.unwrap().id)).unwrap();
    for number in 0..6 {
        let request = Request::CreateObject {
            kind: ObjectKind::Config,
            spec_json: format!(r#"{{"Name": "big{number}"}}"#),
            data: vec![b'x'; limits::MAX_CONFIG_BYTES],
        };
        cluster.request(0, request).unwrap();
    }

    for i in [2, 3] {
        cluster.restart(i);
    }
    cluster.run_until(Cluster::has_converged);

    // The snapshot is on disk too.
    for i in [2, 3] {
        cluster.stopped.extend(0..4);
        cluster.restart(i);
        assert!(
            cluster
                .store(i)
                .ordered_records()
                .eq(cluster.store(0).ordered_records())
        );
        assert_eq!(cluster.store(i).objects(ObjectKind::Secret).count(), 0);
        assert_eq!(cluster.cores[i].query().log_status().discarded, []);
    }
}

#[test]
fn sole_voter_replies_when_second_node_has_the_change_or_warns() {
    let mut cluster = Cluster::new(&[Full, Full]);
    cluster.cut = vec![(0, 1)];
    let request = cluster.start(0, create_service("a"), RequestOptions::default());
    cluster.run(SEC / 10);
    assert!(!cluster.has_reply(request));

    cluster.cut.clear();
    assert_eq!(cluster.await_reply(request).unwrap().warnings, []);
    assert_eq!(cluster.service_names(1), ["a"]);

    cluster.loss = Some(|_, _, message| matches!(message, Message::Log(_)));
    let warnings = cluster.request(0, create_service("b")).unwrap().warnings;
    assert!(warnings[0].message.contains("single voter"), "{warnings:?}");
}

#[test]
fn queued_update_without_version_spares_later_service_of_same_name() {
    let mut cluster = Cluster::new(&[Full; 3]);
    let (service, _) = create_web(&mut cluster);
    pass_barrier(&mut cluster, 2);

    for other in [0, 1] {
        cluster.cut.extend([(2, other), (other, 2)]);
    }
    let options = RequestOptions {
        queue: true,
        ..with_actor()
    };
    let reply = cluster.request_with(2, update_image(service, None, "stale"), options);
    let Err(RequestError::Queued { command }) = reply else {
        panic!("expected a queued request: {reply:?}");
    };

    let removal = Request::RemoveService {
        id: service,
        created: None,
    };
    cluster.request(0, removal).unwrap();
    create_web(&mut cluster);
    cluster.cut.clear();
    cluster.run_until(|cluster| cluster.cores[0].query().command_reply(command).is_some());

    let reply = cluster.cores[0].query().command_reply(command).unwrap();
    assert!(matches!(reply, Err(RequestError::NotFound(_))), "{reply:?}");
    assert!(has_image(&cluster, 0, service, "nginx"));
}

#[test]
fn concurrent_changes_of_different_network_settings_both_apply() {
    let mut cluster = Cluster::new(&[Full; 3]);
    let encryption = NetworkSettingsChange {
        encrypted: Some(false),
        ..NetworkSettingsChange::default()
    };
    let subnet_size = NetworkSettingsChange {
        subnet_prefix_len: Some(22),
        ..NetworkSettingsChange::default()
    };

    let replies = cluster.race([
        (1, Request::SetNetworkSettings(encryption)),
        (2, Request::SetNetworkSettings(subnet_size)),
    ]);
    assert!(replies.iter().all(Result::is_ok), "{replies:?}");

    cluster.run_until(Cluster::has_converged);
    let settings = cluster.store(0).network_settings();
    assert!(!settings.encrypted);
    assert_eq!(settings.subnet_prefix_len, 22);
}

#[test]
fn rebalancing_is_refused_if_it_was_planned_from_other_tasks() {
    let mut cluster = Cluster::new(&[Full; 3]);
    let rebalance = |id| Request::Rebalance {
        id,
        moves: BTreeMap::new(),
    };

    // Node 1 receives the service's entry, but not its task.
    cluster.loss = Some(|_, to, message| {
        to == 1 && matches!(message, Message::Push { .. } | Message::Delta { .. })
    });
    let (web, _) = create_web(&mut cluster);
    cluster.run(SEC);
    assert_eq!(cluster.store(1).tasks_of(web).count(), 0);

    let refusal = RequestError::MovesOutdated {
        service: "web".into(),
    };
    assert_eq!(cluster.request(1, rebalance(web)), Err(refusal));
    cluster.request(2, rebalance(web)).unwrap();
}

#[test]
fn batch_with_deeply_nested_batches_is_refused() {
    let mut request = Request::RotateTokens;
    for _ in 0..2_000 {
        request = Request::Batch(crate::state::io::Batch::new(&[request]));
    }

    let mut cluster = Cluster::new(&[Full]);
    assert_eq!(
        cluster.request(0, request),
        Err(RequestError::UnknownRequest)
    );
}
