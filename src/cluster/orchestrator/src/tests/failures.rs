//! Tests of task failures and node loss: rescheduling, and the effect on rollouts.

use super::*;
use peer_model::tasks::EndReason;

#[test]
fn mass_failure_delays_rescheduling_once_across_leaders() {
    let lost = [id(1), id(2)];
    let moved = |harness: &Harness| {
        harness
            .tasks
            .values()
            .filter(|t| t.desired.is_live())
            .all(|t| !lost.contains(&t.node.unwrap()))
    };
    let after_losing = |count: usize| {
        let mut harness = Harness::running(
            5,
            &Deployment {
                replicas: 5,
                ..Deployment::default()
            },
        );
        lost[..count]
            .iter()
            .for_each(|node| harness.nodes.get_mut(node).unwrap().liveness = Liveness::Down);
        let since = harness.mono;
        harness.reconcile_and_apply();
        (harness, since)
    };
    let (one_lost, _) = after_losing(1);
    assert!(
        one_lost
            .tasks
            .values()
            .all(|t| !t.desired.is_live() || t.node != Some(lost[0])),
        "the tasks of a single lost node are rescheduled immediately"
    );

    let (mut two_lost, since) = after_losing(2);
    assert!(!moved(&two_lost));
    two_lost.run_until("the tasks are rescheduled", moved);
    let waited = two_lost.mono.since(since);
    assert!(
        waited >= Duration::from_millis(500) && waited <= Duration::from_secs(1),
        "{waited:?}"
    );

    let (mut two_lost, since) = after_losing(2);
    two_lost.mono = two_lost.mono + Duration::from_secs(1);
    two_lost.orchestrator = Orchestrator::new(two_lost.mono, lost.map(|node| (node, since)).into());
    two_lost.reconcile_and_apply();
    assert!(moved(&two_lost));
}

/// Regression: killing a task that had run for hours rolled back the whole update.
#[test]
fn failure_after_monitor_period_does_not_fail_rollout() {
    let state_after = |run_time: Duration| {
        let mut spec = Deployment {
            tag: "2",
            replicas: 2,
            ..Deployment::default()
        }
        .spec();
        spec.update.delay = Duration::from_secs(600);
        let mut harness = Harness::running(
            2,
            &Deployment {
                replicas: 2,
                ..Deployment::default()
            },
        );
        let new = harness.deploy_spec(spec);
        harness.run_until("the first task is replaced", |s| s.serving_count(new) == 1);
        let until = harness.mono + run_time;
        while harness.mono < until {
            harness.run_ticks(1);
        }
        let first = harness
            .serving()
            .iter()
            .find(|t| t.revision == new)
            .unwrap()
            .id;
        harness.fail_task(first);
        harness.run_ticks(3);
        harness.rollout_state()
    };
    assert_eq!(state_after(MONITOR * 2), Some(RolloutState::Updating));
    assert_eq!(state_after(MONITOR / 4), Some(RolloutState::Paused));
}

/// Moving the task would reset its attempt count.
#[test]
fn task_with_restart_limit_is_not_moved() {
    let is_moved = |max_attempts: u64, pinned: bool| {
        let mut spec = Deployment {
            replicas: 1,
            ..Deployment::default()
        }
        .spec();
        spec.task.restart.max_attempts = max_attempts;
        if pinned {
            spec.task.placement.constraints = vec!["node.hostname==n1".parse().unwrap()];
        }
        let mut harness = Harness::with_spec(3, spec);
        harness.run_until("the task is serving", |s| s.serving().len() == 1);
        let task = harness.serving()[0].id;
        let status = harness.status.get_mut(&task).unwrap();
        (0..2).for_each(|_| record_failed_attempt(status));
        harness.fail_task(task);
        harness.reconcile_and_apply();
        harness.tasks.values().any(|t| t.replaces == Some(task))
    };
    assert!(is_moved(0, false));
    assert!(!is_moved(3, false) && !is_moved(0, true));
}

/// Regression: a process that hung in the kernel or was protected by AppArmor blocked its update
/// forever.
#[test]
fn unstoppable_task_blocks_slot_only_until_timeout() {
    let mut harness = Harness::running(
        3,
        &Deployment {
            replicas: 2,
            ..Deployment::default()
        },
    );
    let stuck = harness.serving()[0].id;
    harness.unstoppable.insert(stuck);
    let new = harness.deploy(&Deployment {
        tag: "2",
        replicas: 2,
        ..Deployment::default()
    });
    harness.run_until("the stuck task is shut down", |s| {
        !s.tasks[&stuck].desired.is_live()
    });
    let since = harness.mono;
    harness.run_until("the update is completed", |s| {
        s.rollout_state() == Some(RolloutState::Completed)
    });
    let waited = harness.mono.since(since);
    assert!(
        waited >= Duration::from_secs(70) && waited <= Duration::from_secs(90),
        "{waited:?}"
    );
    assert_eq!(harness.serving_count(new), 2);
    assert!(
        harness.tasks.contains_key(&stuck),
        "the record is kept until the worker has stopped the task"
    );

    // An unstoppable task in a scaled-down slot does not block the next update either.
    harness.run_until("the rollout is over", |s| s.serving_count(new) == 2);
    let last = harness.serving().iter().max_by_key(|t| t.slot).unwrap().id;
    harness.unstoppable.insert(last);
    harness.deploy(&Deployment {
        tag: "3",
        replicas: 2,
        ..Deployment::default()
    });
    harness.run_until("the second stuck task is shut down", |s| {
        !s.tasks[&last].desired.is_live()
    });
    let newest = harness.deploy(&Deployment {
        tag: "4",
        replicas: 1,
        ..Deployment::default()
    });
    harness.run_until("the remaining slot is updated", |s| {
        s.serving_count(newest) == 1
    });
}

/// Regression: a healthy update was rolled back because a node was down and one replica could not
/// be placed.
#[test]
fn replica_unplaced_before_update_does_not_fail_rollout() {
    let one_per_node = |tag| {
        let mut spec = Deployment {
            tag,
            replicas: 3,
            failure_action: "rollback",
            ..Deployment::default()
        }
        .spec();
        spec.task.placement.max_replicas = 1;
        spec
    };
    let mut harness = Harness::with_spec(2, one_per_node("1"));
    harness.run_ticks(20);
    assert_eq!(harness.serving().len(), 2);
    let new = harness.deploy_spec(one_per_node("2"));
    harness.run_until("the rollout ends", |s| {
        s.rollout_state() != Some(RolloutState::Updating) && s.rollout.is_some()
    });
    assert_eq!(
        (harness.rollout_state(), harness.serving_count(new)),
        (Some(RolloutState::Completed), 2)
    );
    let message = harness.rollout.as_ref().unwrap().message.clone();
    assert_eq!(message, "update completed; 1 task not running");
}

/// Regression: the rollout waited forever for a task that exhausted its restarts after the monitor
/// period.
#[test]
fn rollout_completes_when_task_ends_after_monitor_period() {
    let mut spec = Deployment {
        tag: "2",
        replicas: 2,
        ..Deployment::default()
    }
    .spec();
    spec.update.delay = Duration::from_secs(20);
    let mut harness = Harness::running(
        2,
        &Deployment {
            replicas: 2,
            ..Deployment::default()
        },
    );
    let new = harness.deploy_spec(spec);
    harness.run_until("the first task is replaced", |s| s.serving_count(new) == 1);
    harness.run_ticks(40);
    let first = harness
        .serving()
        .iter()
        .find(|t| t.revision == new)
        .unwrap()
        .id;
    harness.fail_task(first);
    harness.status.get_mut(&first).unwrap().will_not_restart = true;
    harness.run_until("the rollout ends", |s| {
        s.rollout_state() != Some(RolloutState::Updating)
    });
    assert_eq!(harness.rollout_state(), Some(RolloutState::Completed));
}

/// Regression: after a leader change, a crash from an hour earlier counted as a rollout failure.
#[test]
fn new_leader_ignores_failures_tolerated_by_previous_leader() {
    let state_after = |crashes_again: bool| {
        let mut spec = Deployment {
            tag: "2",
            replicas: 2,
            ..Deployment::default()
        }
        .spec();
        spec.update.delay = Duration::from_secs(600);
        let mut harness = Harness::running(
            2,
            &Deployment {
                replicas: 2,
                ..Deployment::default()
            },
        );
        let new = harness.deploy_spec(spec);
        harness.run_until("the first task is replaced", |s| s.serving_count(new) == 1);
        let first = harness
            .serving()
            .iter()
            .find(|t| t.revision == new)
            .unwrap()
            .id;
        harness.status.get_mut(&first).unwrap().attempt = 1;
        harness.change_leader();
        harness.run_ticks(3);
        if crashes_again {
            harness.status.get_mut(&first).unwrap().attempt = 2;
            harness.run_ticks(3);
        }
        harness.rollout_state()
    };
    assert_eq!(state_after(false), Some(RolloutState::Updating));
    assert_eq!(state_after(true), Some(RolloutState::Paused));
}

/// Regression: after a single restart weeks earlier, a node received no tasks while any other node
/// had capacity.
#[test]
fn node_failure_penalty_expires() {
    let placed_after = |ago: Duration| {
        let mut harness = Harness::running(
            3,
            &Deployment {
                replicas: 6,
                ..Deployment::default()
            },
        );
        let flaky: Vec<TaskId> = harness
            .serving()
            .iter()
            .filter(|t| t.node == Some(id(1)))
            .map(|t| t.id)
            .collect();
        for task in &flaky {
            record_failed_attempt(harness.status.get_mut(task).unwrap());
        }
        harness.mono = harness.mono + ago;
        harness.nodes.get_mut(&id(3)).unwrap().liveness = Liveness::Down;
        harness.run_until("all tasks are serving", |s| s.serving().len() == 6);
        harness
            .serving()
            .iter()
            .filter(|t| t.node == Some(id(1)))
            .count()
    };
    assert_eq!(
        (
            placed_after(Duration::from_secs(60)),
            placed_after(Duration::from_secs(3_600))
        ),
        (2, 3)
    );
}

/// Regression: containers stopped by a power cut counted as failures on their nodes. A rollback
/// then placed all six replicas on the only node that had kept power.
#[test]
fn outage_does_not_count_as_failure_on_node() {
    for (reason, expect_even_spread) in [
        (EndReason::Outage, true),
        (EndReason::LostLeader, true),
        (EndReason::Other, false),
    ] {
        let mut harness = Harness::running(
            3,
            &Deployment {
                replicas: 6,
                ..Deployment::default()
            },
        );
        for status in harness.status.values_mut().filter(|s| s.node != id(1)) {
            status.end_reason = reason;
            record_failed_attempt(status);
        }
        harness.deploy(&Deployment {
            tag: "2",
            replicas: 6,
            ..Deployment::default()
        });
        harness.run_ticks(60);
        let first = harness.service.previous.unwrap();
        harness.service.previous = Some(std::mem::replace(&mut harness.service.current, first));
        harness.service.rolled_back = true;
        harness.service.rejection = None;
        harness.run_ticks(60);
        let count_on = |node| {
            harness
                .serving()
                .iter()
                .filter(|t| t.node == Some(id(node)))
                .count()
        };
        let spread = [1, 2, 3].map(count_on);
        assert_eq!(
            spread == [2, 2, 2],
            expect_even_spread,
            "{spread:?} after {reason:?}"
        );
    }
}
