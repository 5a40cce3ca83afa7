//! Tests of nodes and engines that are away for a short time.

use super::*;
use peer_model::nodes::EngineState;

/// Returns a running service whose spec has the `container` and `task` fields.
fn running(
    nodes: u128,
    replicas: u32,
    container: serde_json::Value,
    task: serde_json::Value,
) -> Harness {
    let mut harness = Harness::with_spec(nodes, spec_with(replicas, container, task));
    harness.run_until("all replicas", |harness| {
        harness.serving().len() == replicas as usize
    });
    harness
}

/// Returns the id and the node of the first serving task.
fn first_task(harness: &Harness) -> (TaskId, NodeId) {
    let task = harness.serving()[0];
    (task.id, task.node.unwrap())
}

#[test]
fn task_that_fits_nowhere_else_survives_outage_of_its_node() {
    let one_per_node = json!({"Placement": {"MaxReplicas": 1}});
    let mut harness = running(2, 2, json!({}), one_per_node);
    let (task, node) = first_task(&harness);

    harness.node(node).liveness = Liveness::Down;
    harness.run_for(Duration::from_secs(5));
    harness.node(node).liveness = Liveness::Alive;
    harness.run_for(Duration::from_secs(5));

    assert_eq!(harness.tasks[&task].desired, DesiredState::Running);
    assert_eq!(harness.tasks.len(), 2);
}

#[test]
fn kept_task_is_replaced_once_another_node_accepts_it() {
    let mut harness = running(2, 1, json!({}), json!({}));
    let (task, node) = first_task(&harness);
    let other = if node == id(1) { id(2) } else { id(1) };

    harness.node(other).spec.availability = Availability::Pause;
    harness.node(node).liveness = Liveness::Down;
    harness.run_for(Duration::from_secs(5));
    assert_eq!(harness.tasks[&task].desired, DesiredState::Running);

    harness.node(other).spec.availability = Availability::Active;
    harness.run_for(Duration::from_secs(5));
    assert_eq!(first_task(&harness).1, other);
}

#[test]
fn task_with_live_restore_is_replaced_only_when_its_process_exits() {
    let mut harness = running(2, 1, json!({}), json!({}));
    let (task, node) = first_task(&harness);

    let description = &mut harness.node(node).description;
    description.has_live_restore = true;
    description.engine = EngineState::Unreachable("restarting".into());
    harness.run_for(Duration::from_secs(20));
    assert_eq!(harness.tasks[&task].desired, DesiredState::Running);

    harness.status.get_mut(&task).unwrap().has_lost_process = true;
    harness.run_ticks(1);
    assert_eq!(harness.tasks[&task].desired, DesiredState::Shutdown);
}

#[test]
fn stateless_task_leaves_machine_that_shuts_down_without_a_gap() {
    let mut harness = running(2, 2, json!({}), json!({}));
    let (_, node) = first_task(&harness);

    harness.node(node).description.is_shutting_down = true;

    harness.run_until("the move", |harness| {
        assert!(harness.serving().len() >= 2);
        harness.serving().iter().all(|task| task.node != Some(node))
    });
}

#[test]
fn task_with_data_or_without_other_node_stays_on_machine_that_shuts_down() {
    for (nodes, container) in [(2, with_volume("data", "1")), (1, json!({}))] {
        let mut harness = running(nodes, 1, container, json!({}));
        let (task, node) = first_task(&harness);

        harness.node(node).description.is_shutting_down = true;
        harness.run_for(Duration::from_secs(10));

        assert_eq!(harness.tasks[&task].desired, DesiredState::Running);
        assert_eq!(harness.tasks.len(), 1);
    }
}
