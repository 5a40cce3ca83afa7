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

/// A leader deletes a status that it receives before the task
/// (`netsim/seeds/status-arrives-before-task.toml`). Each log is replicated without gaps, so this
/// needs a task and a status from different authors, and the task's author must fail before the
/// next anti-entropy round. No simulator seed reaches this case.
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
            lineage: Default::default(),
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
    assert_eq!(
        node.warnings,
        [warning, "the engine is reachable again", warning]
    );
}
