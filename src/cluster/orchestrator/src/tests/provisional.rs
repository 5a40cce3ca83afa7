//! Tests of provisional replicas and of their adoption.

use super::*;

/// Returns a service that ran only on node 1, which is down now.
fn after_loss(nodes: u128, spec: ServiceSpec) -> Harness {
    let mut harness = Harness::with_spec(nodes, spec);
    (2..=nodes).for_each(|n| harness.node(id(n)).liveness = Liveness::Down);
    harness.run_ticks(20);
    harness
        .nodes
        .values_mut()
        .for_each(|node| node.liveness = Liveness::Alive);
    harness.node(id(1)).liveness = Liveness::Down;
    harness
}

/// Lets every live node decide on the same records, and returns the nodes that start a task.
fn start_provisional(harness: &mut Harness) -> Vec<NodeId> {
    let live = harness
        .nodes
        .values()
        .filter(|node| node.liveness == Liveness::Alive);
    let task_id = |node: NodeId| TaskId::from_u128(1_000 + node.as_u128());
    let decide = |node: &NodeInfo| {
        provisional_tasks(&harness.input(), node.id, harness.now().wall, &mut || {
            task_id(node.id)
        })
    };
    let tasks: Vec<Task> = live.flat_map(decide).collect();
    harness
        .tasks
        .extend(tasks.iter().map(|task| (task.id, task.clone())));
    tasks.iter().filter_map(|task| task.node).collect()
}

fn plain() -> ServiceSpec {
    spec_with(2, json!({}), json!({}))
}

#[test]
fn exactly_one_survivor_starts_a_replica() {
    let mut harness = after_loss(6, plain());
    assert_eq!(start_provisional(&mut harness).len(), 1);
    assert_eq!(start_provisional(&mut harness), []);
}

#[test]
fn partition_needs_a_third_of_the_nodes() {
    for (nodes, expected) in [(6, 1), (7, 0)] {
        let mut harness = after_loss(nodes, plain());
        (4..=nodes).for_each(|n| harness.node(id(n)).liveness = Liveness::Down);
        assert_eq!(
            start_provisional(&mut harness).len(),
            expected,
            "2 of {nodes} nodes"
        );
    }
}

#[test]
fn stateful_service_gets_no_provisional_replica() {
    for spec in [
        spec_with(1, json!({}), json!({})),
        spec_with(2, with_volume("cache", "1"), json!({})),
    ] {
        assert_eq!(start_provisional(&mut after_loss(2, spec)), []);
    }
}

#[test]
fn service_that_never_restarts_gets_no_provisional_replica() {
    let spec = spec_with(
        2,
        json!({}),
        json!({"RestartPolicy": {"Condition": "none"}}),
    );

    assert_eq!(start_provisional(&mut after_loss(2, spec)), []);
}

#[test]
fn provisional_replica_respects_constraints_and_reservations() {
    let task = json!({
        "Placement": {"Constraints": ["node.labels.role != db"]},
        "Resources": {"Reservations": {"MemoryBytes": 1 << 29}},
    });
    let mut harness = after_loss(4, spec_with(2, json!({}), task));
    harness
        .node(id(2))
        .spec
        .labels
        .insert("role".into(), "db".into());
    harness.node(id(4)).description.memory_bytes = 1 << 28;
    assert_eq!(start_provisional(&mut harness), [id(3)]);
}

#[test]
fn next_node_tries_when_provisional_replica_fails() {
    let mut harness = after_loss(6, plain());
    harness.behavior = |_| Behavior::Crashes;
    let mut tried = BTreeSet::new();
    for _ in 0..40 {
        tried.extend(start_provisional(&mut harness));
        harness.step_workers();
    }
    assert_eq!(tried.len(), 3);
}

#[test]
fn leader_adopts_provisional_replica_only_if_its_slot_needs_it() {
    for node_returns in [false, true] {
        let mut harness = after_loss(2, plain());
        start_provisional(&mut harness);
        (0..5).for_each(|_| harness.step_workers());
        let provisional = harness.serving()[0].id;
        if node_returns {
            harness.node(id(1)).liveness = Liveness::Alive;
        }
        harness.run_ticks(20);
        let task = &harness.tasks[&provisional];
        assert_eq!(
            (task.desired.is_live(), task.is_provisional),
            (!node_returns, node_returns)
        );
        assert_eq!(harness.serving().len(), 2);
    }
}
