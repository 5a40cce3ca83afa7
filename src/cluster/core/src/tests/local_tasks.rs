//! Tests of the containers and statuses of this node.

use super::*;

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
        node.warnings
            .iter()
            .any(|warning| warning.contains("has no task record"))
    };
    assert!(!is_stopped_after(&mut node, 55), "{:?}", node.warnings);
    assert!(is_stopped_after(&mut node, 15));
    node.advance(Duration::from_secs(20));
    assert!(
        node.ops
            .iter()
            .any(|(_, operation)| matches!(operation, EngineOp::Stop { .. })),
        "{:?}",
        node.ops
    );
}

/// A leader deletes a status that it receives before the task. Each log is replicated without gaps,
/// so this needs a task and a status from different authors, and the task's author must fail before
/// the next anti-entropy round. No simulator seed reaches this case.
#[test]
fn deleted_status_of_local_task_is_written_again() {
    let is_status_restored = || {
        let mut node = SingleNode::new_leader();
        node.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
        node.create(1);
        node.advance(Duration::from_secs(1));
        let status = node
            .core
            .cluster
            .store
            .statuses()
            .next()
            .expect("the task should have a status")
            .clone();
        let other = NodeId::from_u128(2);
        let hlc = node.core.cluster.store.next_timestamp(node.now());
        let stamp = peer_model::record::Stamp {
            term: Term::ZERO,
            hlc,
            author: other,
        };
        let seq = peer_model::record::LogId {
            author: other,
            generation: 1,
        }
        .seq(1);
        let key = Key::TaskStatus(status.task);
        let cleared = peer_model::record::Record {
            key,
            value: None,
            stamp,
            seq,
            extension: None,
        };
        let now = node.now();
        assert_eq!(
            node.core
                .cluster
                .store
                .handle_push(other, vec![cleared], now)
                .len(),
            1,
            "the record is accepted"
        );
        assert_eq!(node.core.cluster.store.status(status.task), None);
        node.advance(Duration::ZERO);
        node.core.cluster.store.status(status.task) == Some(&status)
    };
    assert!(is_status_restored());
    peer_model::injected_bugs::inject_in_thread(Some(Bug::DeletedStatusNotRewritten));
    assert!(!is_status_restored());
    peer_model::injected_bugs::inject_in_thread(None);
}

/// Regression: after a disk was restored, a status that the node had forgotten replaced its newer
/// one. The leader then waited forever for the task to end.
#[test]
fn forgotten_status_of_local_task_is_overwritten() {
    let mut node = SingleNode::new_leader();
    node.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
    node.create(1);
    node.advance(Duration::from_secs(1));

    let now = node.now();
    let store = &mut node.core.cluster.store;
    let current = store.statuses().next().unwrap().clone();
    let mut forgotten = current.clone();
    forgotten.message = "written before the restore".to_owned();
    let change = (
        Key::TaskStatus(current.task),
        Some(Value::TaskStatus(forgotten)),
    );
    store.write(vec![change], Term::ZERO, now);
    assert_ne!(store.status(current.task), Some(&current));

    node.advance(Duration::ZERO);
    assert_eq!(node.core.cluster.store.status(current.task), Some(&current));
}

/// Regression (`lab faults rewind`): the status returned before the engine's first listing, and the
/// node replaced it with the earlier one from its restored disk.
#[test]
fn later_status_that_returns_before_first_listing_is_kept() {
    let mut node = SingleNode::new_leader();
    node.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
    node.create(1);
    node.advance(Duration::from_secs(1));

    let now = node.now();
    let store = &mut node.core.cluster.store;
    let mut later = store.statuses().next().unwrap().clone();
    later.phase = TaskPhase::Running;
    let change = (
        Key::TaskStatus(later.task),
        Some(Value::TaskStatus(later.clone())),
    );
    store.write(vec![change], Term::ZERO, now);

    node.advance(Duration::from_secs(1));
    assert_eq!(node.core.cluster.store.status(later.task), Some(&later));

    // The engine does not have the container, so the status must not remain.
    node.observe_orphan();
    let status = node.core.cluster.store.status(later.task).unwrap();
    assert_ne!(status.phase, TaskPhase::Running);
}

/// Regression (`lab faults rewind`): a restored node reported a serving task as starting.
#[test]
fn start_of_task_that_is_stored_as_running_is_not_written() {
    let mut node = SingleNode::new_leader();
    node.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
    node.create(1);
    node.advance(Duration::from_secs(1));

    let now = node.now();
    let core = &mut node.core;
    let mut status = core.cluster.store.statuses().next().unwrap().clone();
    let mut write = |attempt, phase| {
        status.attempt = attempt;
        status.phase = phase;
        core.local.queue_status(status.clone());

        let store = &mut core.cluster.store;
        core.local.write_statuses(store, &mut core.outbox, now);
        store.status(status.task).unwrap().phase
    };

    assert_eq!(write(0, TaskPhase::Running), TaskPhase::Running);
    assert_eq!(write(0, TaskPhase::Starting), TaskPhase::Running);
    assert_eq!(write(1, TaskPhase::Starting), TaskPhase::Starting);
}

#[test]
fn engine_outage_and_recovery_are_each_logged_once() {
    let mut node = SingleNode::new_leader();
    let unreachable = || Event::Engine(EngineEvent::Unreachable("connection refused".into()));
    let reachable = || Event::Engine(EngineEvent::Reachable(EngineInfo::default()));
    for event in [
        unreachable(),
        unreachable(),
        reachable(),
        reachable(),
        unreachable(),
    ] {
        node.handle(event);
    }
    let warning = "the engine is unreachable: connection refused; if it stays unreachable, this node's tasks are replaced";
    assert_eq!(node.warnings, [warning, warning]);
    assert_eq!(node.infos, ["the engine is reachable again"]);
}

#[test]
fn only_node_stops_its_tasks_and_exits_when_machine_shuts_down() {
    let mut node = SingleNode::new_leader();
    node.handle(Event::Engine(EngineEvent::Reachable(EngineInfo::default())));
    node.create(1);

    node.handle(Event::MachineShutdown);
    assert!(
        node.core
            .cluster
            .store
            .description(ME)
            .unwrap()
            .is_shutting_down
    );
    assert!(!node.stopped);

    for _ in 0..10 {
        node.advance(Duration::from_millis(100));
    }
    assert!(node.stopped);
    assert!(
        node.infos
            .contains(&"stopping the remaining tasks".to_owned())
    );
}

#[test]
fn nodes_that_all_shut_down_wait_for_no_move() {
    let mut cluster = Cluster::new(&[peer_model::trust::Role::Full; 3]);
    cluster.request(0, create_service("web")).unwrap();
    cluster.run(Duration::from_secs(1));

    for node in 0..3 {
        cluster.handle(node, Event::MachineShutdown);
    }
    cluster.run(Duration::from_secs(3));

    assert!(cluster.running().is_empty());
    let is_about_move = |warning: &String| warning.starts_with("cannot move");
    assert!(!cluster.warnings.iter().any(is_about_move));
}

#[test]
fn replica_on_machine_that_shuts_down_ranks_behind_restarting_agent() {
    let mut node = SingleNode::new_leader();
    let rank = |node: &SingleNode| {
        let description = node.core.cluster.store.description(ME);
        crate::machinery::routing::routing_rank(Liveness::Alive, None, description)
    };
    assert_eq!(rank(&node), Liveness::Alive);

    node.handle(Event::MachineShutdown);
    assert!(rank(&node) > Liveness::Away);
}
