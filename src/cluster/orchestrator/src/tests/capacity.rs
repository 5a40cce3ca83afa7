//! Tests of start-first updates on full nodes.
//!
//! A successor needs capacity next to the task that it replaces. Only a failing task, or one with an
//! implied order, is stopped first to free capacity.

use super::*;

/// Each node has four CPUs and each task reserves two, so four tasks fill the cluster.
const NODES: u128 = 2;
const CAPACITY: usize = 4;

fn two_cpu_spec(tag: &'static str, replicas: u32) -> ServiceSpec {
    let deploy = Deployment {
        tag,
        replicas,
        order: "start-first",
        failure_action: "continue",
        ..Deployment::default()
    };
    let mut spec = deploy.spec();
    spec.task.resources.reserve_nano_cpus = 2_000_000_000;
    spec
}

/// Returns a cluster that is full of failing tasks, with one more task pending.
fn cluster_full_of_failing_tasks() -> Harness {
    let mut harness = Harness::with_spec(NODES, two_cpu_spec("bad", 5));
    harness.behavior = |tag| {
        if tag == "bad" {
            Behavior::Crashes
        } else {
            Behavior::Serves
        }
    };
    harness.run_ticks(20);
    assert_eq!(failing_tasks(&harness).len(), CAPACITY);
    assert_eq!(harness.tasks.len(), CAPACITY + 1);
    harness
}

fn failing_tasks(harness: &Harness) -> Vec<TaskId> {
    let is_failing = |t: &&Task| {
        t.desired.is_live()
            && harness
                .status
                .get(&t.id)
                .is_some_and(|s| s.phase == TaskPhase::Failed)
    };
    harness
        .tasks
        .values()
        .filter(is_failing)
        .map(|t| t.id)
        .collect()
}

fn successor_of(harness: &Harness, old: TaskId) -> Option<&Task> {
    harness
        .tasks
        .values()
        .find(|t| t.replaces == Some(old) && t.desired.is_live())
}

/// Simulates the worker restarting a failed task successfully.
fn recover_task(harness: &mut Harness, task: TaskId) {
    let status = harness.status.get_mut(&task).unwrap();
    (status.phase, status.attempt) = (TaskPhase::Running, status.attempt + 1);
}

/// Regression (simulator seed 34334, P6): failing and pending tasks used all capacity, so the
/// update that fixed them was never placed.
#[test]
fn failing_task_releases_capacity_for_update() {
    let mut harness = cluster_full_of_failing_tasks();
    let fixed_revision = harness.deploy_spec(two_cpu_spec("2", 5));
    harness.run_until("all tasks that fit are serving", |s| {
        s.serving_count(fixed_revision) == CAPACITY
    });
    let waiting: Vec<&Task> = harness
        .tasks
        .values()
        .filter(|t| t.desired.is_live() && t.node.is_none())
        .collect();
    assert_eq!(waiting.len(), 1);
    assert!(
        waiting[0].message.contains("insufficient CPUs"),
        "{}",
        waiting[0].message
    );
}

/// The successor became pending while the old task was still serving.
#[test]
fn pending_successor_is_placed_when_old_task_fails() {
    let mut harness = Harness::running(
        NODES,
        &Deployment {
            replicas: 0,
            ..Deployment::default()
        },
    );
    harness.deploy_spec(two_cpu_spec("1", 4));
    harness.run_until("all tasks are serving", |s| s.serving().len() == CAPACITY);
    let fixed_revision = harness.deploy_spec(two_cpu_spec("2", 4));
    harness.run_ticks(20);
    assert_eq!(
        (
            harness.serving().len(),
            harness.serving_count(fixed_revision)
        ),
        (CAPACITY, 0),
        "a serving task is not stopped to free capacity"
    );
    let pending = harness
        .tasks
        .values()
        .find(|t| t.replaces.is_some())
        .unwrap()
        .clone();
    assert_eq!(pending.node, None);
    harness.fail_task(pending.replaces.unwrap());
    harness.run_ticks(20);
    assert_eq!(
        harness.serving_count(fixed_revision),
        1,
        "only the failed task is replaced"
    );
    assert_eq!(harness.serving().len(), CAPACITY);
}

/// A pending successor of a serving task uses the entire budget. A failing slot must still be
/// replaced.
#[test]
fn pending_successor_does_not_block_failing_slot() {
    let mut harness = Harness::running(
        NODES,
        &Deployment {
            replicas: 0,
            ..Deployment::default()
        },
    );
    harness.deploy_spec(two_cpu_spec("1", 4));
    harness.run_until("all tasks are serving", |s| s.serving().len() == CAPACITY);
    let fixed_revision = harness.deploy_spec(two_cpu_spec("2", 4));
    harness.run_ticks(20);
    let pending = harness
        .tasks
        .values()
        .find(|t| t.replaces.is_some())
        .unwrap()
        .clone();
    let other = harness
        .serving()
        .iter()
        .map(|t| t.id)
        .find(|id| Some(*id) != pending.replaces)
        .unwrap();
    harness.fail_task(other);
    harness.run_ticks(20);
    assert_eq!(
        (
            harness.serving().len(),
            harness.serving_count(fixed_revision)
        ),
        (CAPACITY, 1)
    );
    assert!(
        harness.tasks[&pending.id].desired.is_live(),
        "the successor is still pending"
    );
}

#[test]
fn recovered_task_is_not_stopped_first() {
    let mut harness = cluster_full_of_failing_tasks();
    harness.behavior = |tag| {
        if tag == "bad" {
            Behavior::Crashes
        } else {
            Behavior::Hangs
        }
    };
    let fixed_revision = harness.deploy_spec(two_cpu_spec("2", 5));
    harness.run_ticks(5);
    let old = failing_tasks(&harness)
        .into_iter()
        .find(|id| successor_of(&harness, *id).is_some())
        .unwrap();
    let first = successor_of(&harness, old).unwrap().clone();
    assert_eq!(
        (first.desired, first.node),
        (DesiredState::Ready, harness.tasks[&old].node)
    );
    recover_task(&mut harness, old);
    harness.behavior = |tag| {
        if tag == "bad" {
            Behavior::Crashes
        } else {
            Behavior::Serves
        }
    };
    harness.run_ticks(5);
    assert_eq!(harness.status[&first.id].phase, TaskPhase::Ready);
    assert!(
        harness.tasks[&first.id].desired.is_live(),
        "the old task may fail again soon"
    );
    assert!(
        harness.tasks[&old].desired.is_live(),
        "the old task is serving"
    );

    // After the monitor period, the fallback is cancelled. This slot waits for capacity again, and
    // the other slots proceed.
    harness.run_ticks(u32::try_from(MONITOR.as_millis() / TICK.as_millis()).unwrap());
    assert!(!harness.tasks[&first.id].desired.is_live());
    harness.run_until("the other slots are updated", |s| {
        s.serving_count(fixed_revision) == CAPACITY - 1
    });
    assert!(harness.tasks[&old].desired.is_live());
    harness.run_ticks(200);
    assert!(harness.tasks[&old].desired.is_live());

    // When the old task fails again, it is replaced.
    harness.fail_task(old);
    harness.run_until("all tasks that fit are serving", |s| {
        s.serving_count(fixed_revision) == CAPACITY
    });
}

/// The old task recovers briefly while its successor is prepared. That same successor takes over at
/// the next failure.
#[test]
fn prepared_successor_takes_over_when_task_fails_again() {
    let mut harness = cluster_full_of_failing_tasks();
    let fixed_revision = harness.deploy_spec(two_cpu_spec("2", 5));
    harness.reconcile_and_apply();
    let old = failing_tasks(&harness)
        .into_iter()
        .find(|id| successor_of(&harness, *id).is_some())
        .unwrap();
    let successor = successor_of(&harness, old).unwrap().id;
    recover_task(&mut harness, old);
    harness.run_ticks(5);
    harness.fail_task(old);
    harness.run_until("the successor has taken over", |s| {
        s.status
            .get(&successor)
            .is_some_and(|s| s.phase == TaskPhase::Running)
    });
    assert_eq!(harness.tasks[&successor].revision, fixed_revision);
}

/// Regression: a completed migration task kept its memory reservation until its service was
/// removed.
#[test]
fn permanently_ended_task_holds_no_reservation() {
    let mut harness = Harness::with_spec(1, two_cpu_spec("once", 2));
    harness.behavior = |_| Behavior::Completes;
    harness.run_until("both have ended", |s| {
        s.status.values().filter(|s| s.will_not_restart).count() == 2
    });
    harness.behavior = |_| Behavior::Serves;
    harness.deploy_spec(two_cpu_spec("once", 4));
    harness.run_until("two more serve", |s| s.serving().len() == 2);
}

/// Regression: another service received the reservations of tasks that were still running.
#[test]
fn task_of_removed_service_keeps_reservation_until_it_stops() {
    let placed_tasks = |harness: &Harness| {
        let (plan, _) = harness.plan_with(&mut Orchestrator::default());
        plan.changes
            .iter()
            .filter(|change| matches!(change, Change::PutTask(task) if task.node.is_some()))
            .count()
    };
    let mut harness = Harness::with_spec(1, two_cpu_spec("1", 2));
    harness.run_until("the node is full", |s| s.serving().len() == 2);

    // Remove the service, and create another one with the same spec.
    harness.service.id = ServiceId::from_u128(2);
    for task in harness.tasks.values_mut() {
        task.desired = DesiredState::Remove;
    }
    assert_eq!(placed_tasks(&harness), 0);

    for status in harness.status.values_mut() {
        status.phase = TaskPhase::Shutdown;
    }
    assert_eq!(placed_tasks(&harness), 2);
}

#[test]
fn task_whose_host_port_another_service_has_waits_with_reason() {
    let port = json!({"PublishedPort": 80, "TargetPort": 80, "PublishMode": "host"});
    let text = json!({
        "Name": "web",
        "TaskTemplate": {"ContainerSpec": {"Image": "web:1"}},
        "EndpointSpec": {"Ports": [port]},
    });
    let mut harness = Harness::with_spec(1, parse(&text.to_string()).unwrap());
    harness.run_ticks(20);
    let own = harness.serving()[0].clone();

    // Another leader has given the port to a task of another service, which started first.
    let rival = Task {
        id: TaskId::from_u128(1_000),
        service: ServiceId::from_u128(2),
        ..own.clone()
    };
    harness
        .status
        .insert(rival.id, harness.status[&own.id].clone());
    harness.tasks.insert(rival.id, rival);
    harness.fail_task(own.id);
    harness.status.get_mut(&own.id).unwrap().phase = TaskPhase::Rejected;
    harness.change_leader();

    let messages: Vec<String> = harness
        .plan()
        .changes
        .into_iter()
        .filter_map(|change| match change {
            Change::PutTask(task) if task.service == own.service => Some(task.message),
            _ => None,
        })
        .collect();
    assert_eq!(
        messages,
        [
            "host port is in use by another task on this node",
            "no suitable node (host port 80/tcp in use on 1 node)"
        ]
    );
}

#[test]
fn task_leaves_node_that_two_leaders_have_overcommitted() {
    let mut harness = Harness::with_spec(NODES, two_cpu_spec("1", 3));
    harness.run_ticks(20);
    for task in harness.tasks.values_mut() {
        task.node = Some(id(1));
    }
    harness.change_leader();

    harness.run_until("one task has moved", |h| h.distribution() == [2, 1]);
}

#[test]
fn serving_task_makes_room_for_its_successor_only_with_an_implied_order() {
    for is_order_implied in [false, true] {
        let mut harness = Harness::with_spec(NODES, two_cpu_spec("1", CAPACITY as u32));
        harness.run_ticks(20);

        let mut spec = two_cpu_spec("2", CAPACITY as u32);
        spec.update.is_order_implied = is_order_implied;
        let revision = harness.deploy_spec(spec);
        for _ in 0..200 {
            harness.run_ticks(1);
            assert!(harness.serving().len() >= CAPACITY - 1);
        }

        let expected = if is_order_implied { CAPACITY } else { 0 };
        assert_eq!(harness.serving_count(revision), expected);
    }
}
