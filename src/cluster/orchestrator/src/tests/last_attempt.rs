//! Tests of tasks whose restart policy allows no further start.

use super::*;
use serde_json::Value;

fn modes() -> [Value; 4] {
    [
        json!({"Replicated": {"Replicas": 1}}),
        json!({"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}}),
        json!({"GlobalJob": {}}),
        json!({"Global": {}}),
    ]
}

fn never() -> Value {
    json!({"Condition": "none"})
}

fn spec(image: &str, mode: &Value, policy: &Value) -> ServiceSpec {
    let template = json!({"ContainerSpec": {"Image": image}, "RestartPolicy": policy});
    let text = json!({"Name": "once", "TaskTemplate": template, "Mode": mode});
    parse(&text.to_string()).unwrap()
}

/// Returns a cluster that runs the spec, with one of the tasks and its node.
fn start(mode: &Value, policy: &Value) -> (Harness, TaskId, NodeId) {
    let mut harness = Harness::with_spec(3, spec("once:1", mode, policy));
    harness.run_ticks(20);

    let task = harness.serving()[0].clone();
    (harness, task.id, task.node.unwrap())
}

fn task_ids(harness: &Harness) -> Vec<TaskId> {
    harness.tasks.keys().copied().collect()
}

#[test]
fn task_on_lost_node_is_not_replaced_and_continues_on_return() {
    let one_restart = json!({"Condition": "on-failure", "MaxAttempts": 1});
    for mode in modes() {
        for policy in [never(), one_restart.clone()] {
            let (mut harness, task, node) = start(&mode, &policy);
            record_failed_attempt(harness.status.get_mut(&task).unwrap());
            let before = task_ids(&harness);

            harness.node(node).liveness = Liveness::Down;
            harness.run_ticks(30);
            harness.change_leader();
            harness.run_ticks(30);
            harness.node(node).liveness = Liveness::Alive;
            harness.run_ticks(10);

            assert_eq!(task_ids(&harness), before, "{mode} {policy}");
            assert_eq!(harness.tasks[&task].desired, DesiredState::Running);
        }
    }
}

#[test]
fn task_on_drained_or_removed_node_is_not_replaced() {
    for mode in &modes()[..3] {
        let (mut harness, _, node) = start(mode, &never());
        let before = task_ids(&harness);

        harness.node(node).spec.availability = Availability::Drain;
        harness.run_ticks(30);
        harness.node(node).spec.availability = Availability::Active;
        harness.run_ticks(30);
        harness.node(node).spec.removed = true;
        harness.run_ticks(30);

        assert_eq!(task_ids(&harness), before, "{mode}");
    }
}

#[test]
fn drain_evicts_task_of_service_but_not_of_job() {
    for (mode, is_evicted) in modes().iter().zip([true, false, false, true]) {
        let (mut harness, task, node) = start(mode, &never());
        let before = task_ids(&harness);

        harness.node(node).spec.availability = Availability::Drain;
        harness.run_ticks(10);
        harness.node(node).spec.availability = Availability::Active;
        harness.run_ticks(10);

        assert_eq!(harness.tasks[&task].is_evicted, is_evicted, "{mode}");
        assert_eq!(task_ids(&harness), before, "{mode}");
    }
}

#[test]
fn replica_is_evicted_when_its_node_no_longer_meets_its_constraint() {
    let template = json!({
        "ContainerSpec": {"Image": "once:1"},
        "RestartPolicy": never(),
        "Placement": {"Constraints": ["node.labels.retired!=yes"]},
    });
    let text = json!({"Name": "once", "TaskTemplate": template});
    let mut harness = Harness::with_spec(3, parse(&text.to_string()).unwrap());
    harness.run_ticks(20);
    let task = harness.serving()[0].clone();

    let labels = &mut harness.node(task.node.unwrap()).spec.labels;
    labels.insert("retired".to_owned(), "yes".to_owned());
    harness.run_ticks(10);

    assert_eq!(task_ids(&harness), [task.id]);
    let task = &harness.tasks[&task.id];
    assert!(task.is_evicted);
    assert!(task.message.contains("no longer suitable"), "{task:?}");
}

#[test]
fn drain_moves_service_that_has_no_restarts_left() {
    let one_restart = json!({"Condition": "on-failure", "MaxAttempts": 1});
    let (mut harness, task, node) = start(&modes()[0], &one_restart);
    record_failed_attempt(harness.status.get_mut(&task).unwrap());

    harness.node(node).spec.availability = Availability::Drain;

    harness.run_until("a task on another node", |h| {
        h.serving().iter().any(|task| task.node != Some(node))
    });
}

#[test]
fn finished_global_task_does_not_run_again_after_drain() {
    let (mut harness, _, node) = start(&json!({"Global": {}}), &never());
    harness.behavior = |_| Behavior::Completes;
    harness.run_ticks(5);
    let before = task_ids(&harness);

    harness.node(node).spec.availability = Availability::Drain;
    harness.run_ticks(10);
    harness.node(node).spec.availability = Availability::Active;
    harness.run_ticks(10);

    assert_eq!(task_ids(&harness), before);
}

#[test]
fn task_with_restarts_left_is_replaced() {
    let left = json!({"MaxAttempts": 2});
    let window_passed = json!({"MaxAttempts": 1, "Window": 1_000_000_000});
    for policy in [left, window_passed] {
        let (mut harness, task, node) = start(&modes()[0], &policy);
        record_failed_attempt(harness.status.get_mut(&task).unwrap());
        harness.run_ticks(20);

        harness.node(node).liveness = Liveness::Down;

        harness.run_until("a replacement", |h| h.serving().len() == 1);
    }
}

#[test]
fn paused_update_does_not_repeat_revision_that_had_failed() {
    let mode = &modes()[0];
    let mut harness = Harness::with_spec(3, spec("once:1", mode, &never()));
    harness.behavior = |_| Behavior::FailsPermanently;
    harness.run_to_verdict();

    harness.deploy_spec(spec("once:2", mode, &never()));
    harness.run_ticks(60);

    assert_eq!(harness.rollout_state(), Some(RolloutState::Paused));
    assert_eq!(harness.tasks.len(), 2);
}

#[test]
fn update_replaces_lost_task() {
    for mode in &modes()[..2] {
        let (mut harness, _, node) = start(mode, &never());
        harness.node(node).liveness = Liveness::Down;
        harness.run_ticks(10);

        let new = harness.deploy_spec(spec("once:2", mode, &never()));

        harness.run_until("the new revision", |h| h.serving_count(new) == 1);
    }
}

#[test]
fn lost_task_does_not_block_other_slots_of_its_job() {
    let mode = json!({"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 2}});
    let (mut harness, task, node) = start(&mode, &never());

    harness.node(node).liveness = Liveness::Down;
    harness.run_until("the next slot", |h| h.serving().len() == 1);

    assert_ne!(harness.serving()[0].slot, harness.tasks[&task].slot);
}
