//! Tests of requested and automatic rebalancing.

use super::*;
use peer_model::limits::REBALANCE_DELAY;

/// Returns a service whose replicas all run on the first `used` of `nodes` nodes.
fn concentrated(nodes: u128, used: u128, spec: ServiceSpec) -> Harness {
    let mut harness = Harness::with_spec(nodes, spec);
    (used + 1..=nodes).for_each(|n| harness.node(id(n)).liveness = Liveness::Down);
    harness.run_ticks(20);
    harness
        .nodes
        .values_mut()
        .for_each(|node| node.liveness = Liveness::Alive);
    harness
}

fn plain(replicas: u32) -> ServiceSpec {
    spec_with(replicas, json!({}), json!({}))
}

fn planned_moves(harness: &Harness) -> Result<Moves, RebalanceError> {
    plan_rebalance(&harness.input(), &[harness.service.id]).remove(0)
}

#[test]
fn rebalancing_makes_fewest_moves_and_keeps_all_replicas_serving() {
    for (nodes, used, replicas, expected) in [
        (3, 1, 6, 4),
        (3, 2, 7, 2),
        (5, 4, 4, 0),
        (4, 1, 2, 1),
        (2, 1, 3, 1),
    ] {
        let mut harness = concentrated(nodes, used, plain(replicas));
        harness.placement.moves = planned_moves(&harness).unwrap();
        assert_eq!(
            harness.placement.moves.len(),
            expected,
            "{replicas} replicas on {used} of {nodes} nodes"
        );
        harness.run_until("the moves", |h| {
            assert!(h.serving().len() >= replicas as usize);
            h.placement.moves.is_empty()
        });
        let counts = harness.distribution();
        assert!(
            counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1,
            "{counts:?}"
        );
    }
}

#[test]
fn stopping_task_causes_no_further_move() {
    let mut harness = concentrated(3, 1, plain(2));
    harness.placement.moves = planned_moves(&harness).unwrap();
    let moved = *harness.placement.moves.keys().next().unwrap();

    harness.run_until("the moved task is stopping", |h| {
        !h.tasks[&moved].desired.is_live()
    });
    harness.placement.moves.clear();
    assert!(!harness.tasks[&moved].is_finished(harness.status.get(&moved)));

    assert_eq!(planned_moves(&harness), Ok(Moves::new()));
}

#[test]
fn rebalancing_follows_spread_preference() {
    let placement = json!({"Placement": {"Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}]}});
    let mut harness = concentrated(3, 2, spec_with(2, json!({}), placement));
    harness
        .node(id(3))
        .spec
        .labels
        .insert("zone".into(), "east".into());
    assert_eq!(
        planned_moves(&harness)
            .unwrap()
            .into_values()
            .collect::<Vec<_>>(),
        [id(3)]
    );
}

#[test]
fn service_with_local_data_is_not_rebalanced() {
    let harness = concentrated(2, 1, spec_with(2, with_volume("cache", "1"), json!({})));
    assert_eq!(planned_moves(&harness), Err(RebalanceError::HasLocalData));
}

#[test]
fn move_is_dropped_when_new_task_fails() {
    let mut harness = concentrated(2, 1, plain(2));
    harness.broken_nodes.insert(id(2));
    harness.placement.moves = planned_moves(&harness).unwrap();
    harness.run_until("the end of the rebalancing", |h| {
        h.placement.moves.is_empty()
    });
    harness.run_ticks(10);
    assert_eq!(harness.distribution(), [2, 0]);
    assert_eq!(
        harness
            .tasks
            .values()
            .filter(|task| task.desired.is_live())
            .count(),
        2
    );
}

#[test]
fn policy_selects_services_for_automatic_rebalancing() {
    use RebalancePolicy::{Even, Off, Spread};
    for (policy, used, expected) in [
        (Off, 1, [6, 0, 0]),
        (Spread, 1, [2, 2, 2]),
        (Spread, 2, [3, 3, 0]),
        (Even, 2, [2, 2, 2]),
    ] {
        let mut harness = concentrated(3, used, plain(6));
        let before = harness.distribution();
        harness.placement.policy = policy;
        harness.run_for(REBALANCE_DELAY - TICK);
        assert_eq!(harness.distribution(), before);
        harness.run_for(REBALANCE_DELAY / 3);
        assert_eq!(harness.distribution(), expected, "{policy:?}");
    }
}

#[test]
fn flapping_node_receives_no_tasks() {
    let mut harness = concentrated(2, 1, plain(2));
    for _ in 0..3 {
        harness.run_for(REBALANCE_DELAY * 2 / 3);
        harness.node(id(2)).liveness = Liveness::Down;
        harness.run_ticks(1);
        harness.node(id(2)).liveness = Liveness::Alive;
    }
    assert_eq!(harness.tasks.len(), 2);
}

#[test]
fn slowly_flapping_node_receives_tasks_ever_more_rarely() {
    let mut harness = concentrated(2, 1, plain(2));
    let mut rebalancings = 0;
    for _ in 0..8 {
        harness.run_for(REBALANCE_DELAY * 4 / 3);
        rebalancings += usize::from(harness.distribution() == [1, 1]);
        harness.node(id(2)).liveness = Liveness::Down;
        harness.run_for(peer_model::limits::RESTART_GRACE * 2);
        harness.node(id(2)).liveness = Liveness::Alive;
    }
    assert!((2..=4).contains(&rebalancings), "{rebalancings}");
}

#[test]
fn service_with_task_on_down_node_is_not_reported_as_balanced() {
    let mut harness = concentrated(2, 2, plain(2));
    harness.node(id(2)).liveness = Liveness::Down;
    assert_eq!(planned_moves(&harness), Err(RebalanceError::NotConverged));
}
