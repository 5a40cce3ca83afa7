//! Tests of clusters that have lost nodes or their quorum, and of the forced recovery.

use super::cluster::{SEC, id};
use super::*;
use crate::state::io::WarningCode;
use peer_model::command_log::LogMessage;
use peer_model::trust::Role::{Full, Worker};

fn epoch(cluster: &Cluster, i: usize) -> u32 {
    cluster.cores[i].query().log_status().epoch
}

/// Returns the objects of the changes that node `i` reports as discarded.
fn discarded(cluster: &Cluster, i: usize) -> Vec<String> {
    let entries = cluster.cores[i].query().log_status().discarded;
    entries.into_iter().map(|entry| entry.object).collect()
}

#[track_caller]
fn create_audited(cluster: &mut Cluster, i: usize, name: &str) {
    cluster
        .request_with(i, create_service(name), with_actor())
        .unwrap();
}

#[test]
fn recovery_with_a_quorum_changes_nothing() {
    let mut cluster = Cluster::new(&[Full; 3]);

    // The cluster has no leader at this moment, but it will elect one.
    cluster.stopped.insert(0);
    let warnings = cluster.request(1, Request::Recover).unwrap().warnings;

    assert_eq!(warnings[0].code, WarningCode::NothingToRecover);
    assert_eq!(cluster.voters(), [0, 1, 2]);
    assert_eq!(epoch(&cluster, 1), 0);
}

#[test]
fn two_nodes_accept_commands_without_the_non_voter() {
    let mut cluster = Cluster::new(&[Full, Full]);
    cluster.stopped.insert(1);
    cluster.request(0, create_service("a")).unwrap();

    cluster.run(10 * SEC);
    let receipt = cluster.request(0, create_service("b")).unwrap();
    assert_eq!(receipt.warnings, []);

    cluster.restart(1);
    cluster.run_until(Cluster::has_converged);
    assert_eq!(cluster.service_names(1), ["a", "b"]);
}

#[test]
fn two_nodes_without_the_voter_accept_commands_only_after_recovery() {
    let mut cluster = Cluster::new(&[Full, Full]);
    create_audited(&mut cluster, 0, "before");
    cluster.stopped.insert(0);

    let refusal = RequestError::NoQuorum {
        missing: vec!["node0".into()],
        voters: 1,
    };
    assert_eq!(cluster.request(1, create_service("refused")), Err(refusal));

    assert_eq!(cluster.request(1, Request::Recover).unwrap().warnings, []);
    create_audited(&mut cluster, 1, "after");
    assert_eq!(cluster.voters(), [1]);

    cluster.restart(0);
    cluster.run_until(Cluster::has_converged);
    assert_eq!(cluster.service_names(0), ["after", "before"]);
    assert_eq!(epoch(&cluster, 0), 1);
    assert!(discarded(&cluster, 0).is_empty());
    create_audited(&mut cluster, 0, "later");
}

#[test]
fn recovery_adopts_acknowledged_entry_that_only_another_survivor_has() {
    let mut cluster = Cluster::new(&[Full; 5]);
    assert_eq!(cluster.voters().len(), 5);

    // Nodes 0 to 2 store the entry. Only the leader learns that it is committed.
    cluster.loss = Some(|from, to, message| match message {
        Message::Log(LogMessage::Append(_)) => to > 2,
        Message::Log(LogMessage::Committed { .. } | LogMessage::Snapshot(_)) => from == 0,
        _ => false,
    });
    cluster.request(0, create_service("web")).unwrap();
    cluster.stopped.extend([0, 1, 3]);
    cluster.loss = None;
    cluster.run(10 * SEC);
    assert!(cluster.service_names(2).is_empty() && cluster.service_names(4).is_empty());

    assert_eq!(cluster.request(4, Request::Recover).unwrap().warnings, []);

    assert_eq!(cluster.service_names(4), ["web"]);
    cluster.run_until(Cluster::has_converged);
}

#[test]
fn nodes_that_return_from_losing_epoch_report_discarded_changes() {
    let mut cluster = Cluster::new(&[Full, Full, Full, Worker]);
    create_audited(&mut cluster, 0, "shared");
    cluster.isolate(&[2]);
    cluster.run(10 * SEC);
    cluster.request(2, Request::Recover).unwrap();
    create_audited(&mut cluster, 2, "kept");
    create_audited(&mut cluster, 0, "lost");

    cluster.cut.clear();
    cluster.run_until(|cluster| cluster.has_converged() && cluster.voters_on(2).len() == 3);

    assert!((0..4).all(|i| cluster.service_names(i) == ["kept", "shared"]));
    assert!(discarded(&cluster, 2).is_empty());
    let warning = "discarded the change service.create lost";
    assert!(
        cluster
            .warnings
            .iter()
            .any(|text| text.starts_with(warning))
    );

    cluster.restart(1);
    assert_eq!(discarded(&cluster, 0), ["lost"]);
    assert_eq!(discarded(&cluster, 1), ["lost"]);

    // The task of the discarded service ends too.
    let lost = ServiceId::from_name(cluster.cores[0].cluster.id, "lost");
    cluster.run_until(|cluster| {
        cluster
            .store(2)
            .tasks_of(lost)
            .all(|task| !task.desired.is_live())
    });
}

#[test]
fn node_whose_join_was_discarded_is_named_and_cannot_vote_or_write() {
    for role in [Full, Worker] {
        let mut cluster = Cluster::new(&[Full; 3]);
        cluster.stopped.insert(2);
        cluster.join(role);
        cluster.run(5 * SEC);

        // Node 1 stays down, so only the new node could complete a set of three voters.
        cluster.stopped.extend([0, 1, 3]);
        cluster.restart(2);
        cluster.request(2, Request::Recover).unwrap();
        cluster.restart(0);
        cluster.restart(3);
        cluster.run(60 * SEC);

        assert_eq!(cluster.voters(), [2], "{role:?}");
        assert!(cluster.request(3, create_service("web")).is_err());
        for i in [0, 2, 3] {
            let text = conditions::texts(&cluster.cores[i], ConditionKind::JoinDiscarded).concat();
            assert!(text.contains("peer node rm --force node3"), "{text}");
        }

        let removal = Request::RemoveNode {
            id: id(3),
            force: true,
        };
        cluster.request(2, removal).unwrap();
        assert!(conditions::texts(&cluster.cores[2], ConditionKind::JoinDiscarded).is_empty());
    }
}

#[test]
fn recoveries_on_both_sides_of_a_partition_have_one_winner() {
    let mut cluster = Cluster::new(&[Full; 3]);
    cluster.stopped.insert(0);
    cluster.isolate(&[1]);
    for (i, name) in [(1, "lower"), (2, "higher")] {
        cluster.request(i, Request::Recover).unwrap();
        create_audited(&mut cluster, i, name);
    }

    cluster.cut.clear();
    cluster.run_until(Cluster::has_converged);

    assert_eq!(cluster.service_names(1), ["higher"]);
    assert_eq!(discarded(&cluster, 1), ["lower"]);
    assert_eq!(
        cluster.cores[1].cluster.lease.voter_set().id.epoch.node,
        id(2)
    );
    create_audited(&mut cluster, 1, "later");
}

const TWO_DAYS: Duration = Duration::from_secs(2 * 24 * 60 * 60);

fn has_task_record(cluster: &Cluster, i: usize) -> bool {
    let mut records = cluster.store(i).records();
    records.any(|record| matches!(record.key, Key::Task(_)))
}

#[test]
fn disk_older_than_the_tombstones_brings_back_no_task() {
    let mut cluster = Cluster::new(&[Full; 3]);
    let created = cluster.request(0, create_service("web")).unwrap();
    cluster.run_until(|cluster| has_task_record(cluster, 2));
    let old_disk = cluster.boot_config(2).durable;

    // The task is deleted, and then its tombstone is collected.
    let removal = Request::RemoveService {
        id: created.id.parse().unwrap(),
        created: None,
    };
    cluster.request(0, removal).unwrap();

    // The engines of this cluster never respond, so the leader would not reap the task by itself.
    let now = cluster.now();
    let leader = &mut cluster.cores[0].cluster;
    let term = leader.lease.held_term(now.mono).unwrap();
    let tasks = leader.store.tasks_of(created.id.parse().unwrap());
    let tombstones = Vec::from_iter(tasks.map(|task| (Key::Task(task.id), None)));
    leader.store.write(tombstones, term, now);

    for _ in 0..2 {
        cluster.run(90 * SEC);
        cluster.mono = cluster.mono + TWO_DAYS;
    }
    cluster.run(180 * SEC);
    assert!(!(0..3).any(|i| has_task_record(&cluster, i)));

    let boot = Boot {
        durable: old_disk,
        ..cluster.boot_config(2)
    };
    cluster.cores[2] = Core::boot(boot, cluster.now()).unwrap();
    assert!(has_task_record(&cluster, 2));
    cluster.run_until(Cluster::has_converged);

    assert!(!(0..3).any(|i| has_task_record(&cluster, i)));
}

#[test]
fn cluster_that_was_down_for_days_keeps_its_tasks() {
    let mut cluster = Cluster::new(&[Full, Full, Full, Full, Worker]);
    let created = cluster.request(0, create_service("web")).unwrap();
    let service: ServiceId = created.id.parse().unwrap();
    cluster.run(5 * SEC);
    let task = cluster.store(0).tasks_of(service).next().unwrap().id;

    cluster.stopped.extend(0..5);
    cluster.mono = cluster.mono + TWO_DAYS;
    for i in 0..5 {
        cluster.restart(i);
    }
    cluster.run_until(|cluster| cluster.leader().is_some() && cluster.has_converged());

    assert!((0..5).all(|i| cluster.store(i).task(task).is_some()));
}

#[test]
fn recovery_reuses_no_lost_version_while_the_clock_is_behind() {
    let mut cluster = Cluster::new(&[Full; 3]);
    let an_hour_ahead = time_at(cluster.mono + 3_600 * SEC);
    cluster.cores[0].cluster.store.next_version(an_hour_ahead);
    cluster.request(0, create_service("shared")).unwrap();
    cluster.run_until(Cluster::has_converged);

    let write_versions = |cluster: &mut Cluster, i: usize| -> BTreeSet<_> {
        let requests = (0..10).map(|n| create_service(&format!("web{n}")));
        requests
            .map(|request| cluster.request(i, request).unwrap().index)
            .collect()
    };

    cluster.isolate(&[2]);
    let lost = write_versions(&mut cluster, 0);
    cluster.stopped.extend([0, 1]);
    cluster.run(10 * SEC);
    cluster.request(2, Request::Recover).unwrap();

    let recovered = write_versions(&mut cluster, 2);
    assert!(lost.is_disjoint(&recovered), "{lost:?}, {recovered:?}");
}
