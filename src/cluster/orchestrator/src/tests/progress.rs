//! Tests of the verdict on a service.

use super::*;
use peer_model::nodes::EngineState;
use peer_model::spec::{FailureAction, Order, RestartCondition};
use serde_json::Value;

const UPDATE_DELAY: Duration = Duration::from_secs(10);

/// Returns a spec in `mode` with the restart `condition`. `update` adds to its update config.
fn spec(tag: &str, mode: &Value, condition: &str, mut update: Value) -> ServiceSpec {
    update["Monitor"] = json!(u64::try_from(MONITOR.as_nanos()).unwrap());
    update["Parallelism"] = json!(1);
    let task = json!({
        "ContainerSpec": {"Image": format!("web:{tag}")},
        "RestartPolicy": {"Condition": condition},
    });
    let text = json!({"Name": "web", "TaskTemplate": task, "Mode": mode, "UpdateConfig": update});
    parse(&text.to_string()).unwrap()
}

fn replicated(replicas: u32) -> Value {
    json!({"Replicated": {"Replicas": replicas}})
}

fn with_delay() -> Value {
    json!({"Delay": u64::try_from(UPDATE_DELAY.as_nanos()).unwrap()})
}

fn global(tag: &str) -> ServiceSpec {
    spec(tag, &json!({"Global": {}}), "any", with_delay())
}

/// Returns a cluster of three nodes in which `spec` has converged.
fn converged(spec: ServiceSpec) -> Harness {
    let mut harness = Harness::with_spec(3, spec);
    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
    harness
}

fn progress(harness: &Harness) -> &Progress {
    harness.progress.as_ref().unwrap()
}

#[test]
fn new_service_converges_after_monitor_period() {
    let mut harness = Harness::new(3, &Deployment::default());
    harness.run_until("all tasks serve", |harness| harness.serving().len() == 4);

    harness.run_for(MONITOR - TICK * 2);
    assert_eq!(harness.verdict(), RolloutVerdict::InProgress);
    harness.run_ticks(3);
    assert_eq!(harness.verdict(), RolloutVerdict::Converged);
    assert!(!progress(&harness).is_complete);
}

#[test]
fn converged_service_stays_converged_under_new_leader() {
    let mut harness = converged(Deployment::default().spec());
    harness.change_leader();
    assert_eq!(harness.plan().progress, []);
}

#[test]
fn service_is_not_converged_while_task_that_stays_has_no_engine() {
    let mut harness = converged(spec("1", &replicated(1), "none", json!({})));
    let node = harness.serving()[0].node.unwrap();

    harness.node(node).description.engine = EngineState::Unreachable("refused".to_owned());
    harness.run_ticks(1);
    assert_eq!(harness.verdict(), RolloutVerdict::InProgress);

    let verdict = harness.run_to_verdict();
    assert!(
        matches!(&verdict, RolloutVerdict::Failed(cause) if cause.ends_with("is unreachable")),
        "{verdict:?}"
    );

    harness.node(node).description.engine = EngineState::Ready;
    harness.run_ticks(1);
    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
}

#[test]
fn global_update_with_delay_converges_after_last_node() {
    let mut harness = converged(global("1"));
    let revision = harness.deploy_spec(global("2"));

    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
    assert_eq!(harness.serving_count(revision), 3);
    assert_eq!(harness.rollout_state(), Some(RolloutState::Completed));
}

#[test]
fn global_update_that_fails_on_later_node_is_paused() {
    let mut harness = converged(global("1"));
    let revision = harness.deploy_spec(global("2"));
    harness.run_until("one node is updated", |harness| {
        harness.serving_count(revision) == 1
    });
    harness.behavior = |tag| {
        if tag == "2" {
            Behavior::ImageMissing
        } else {
            Behavior::Serves
        }
    };

    let verdict = harness.run_to_verdict();
    assert!(
        matches!(&verdict, RolloutVerdict::Paused(cause) if cause.ends_with("(non-zero exit (1))")),
        "{verdict:?}"
    );
}

#[test]
fn global_update_waits_for_suspect_node_and_names_down_node() {
    let mut harness = converged(global("1"));
    harness.node(id(3)).liveness = Liveness::Suspect;
    harness.deploy_spec(global("2"));
    harness.run_for(UPDATE_DELAY * 3);
    assert_eq!(harness.rollout_state(), Some(RolloutState::Updating));

    harness.node(id(3)).liveness = Liveness::Down;
    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);

    let hostname = &harness.nodes[&id(3)].description.hostname;
    assert!(progress(&harness).warning.ends_with(hostname.as_str()));
    assert_eq!(progress(&harness).slots, 2);
}

#[test]
fn global_update_follows_nodes_that_are_drained_or_become_eligible() {
    let mut harness = Harness::with_spec(3, global("1"));
    harness.node(id(3)).spec.availability = Availability::Drain;
    harness.run_to_verdict();

    let revision = harness.deploy_spec(global("2"));
    harness.run_until("one node is updated", |harness| {
        harness.serving_count(revision) == 1
    });
    harness.node(id(2)).spec.availability = Availability::Drain;
    harness.node(id(3)).spec.availability = Availability::Active;

    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
    assert_eq!(harness.distribution(), [1, 0, 1]);
    assert_eq!(harness.serving_count(revision), 2);
    assert_eq!(progress(&harness).warning, "");
}

#[test]
fn global_service_without_eligible_node_converges_with_warning() {
    let mut harness = Harness::with_spec(1, global("1"));
    harness.node(id(1)).spec.availability = Availability::Drain;

    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
    assert!(progress(&harness).warning.contains("no tasks"));
}

#[test]
fn global_update_that_reaches_no_node_fails() {
    let mut harness = converged(global("1"));
    for node in harness.nodes.values_mut() {
        node.spec.availability = Availability::Pause;
    }
    harness.deploy_spec(global("2"));

    assert!(matches!(
        harness.run_to_verdict(),
        RolloutVerdict::Failed(_)
    ));
}

#[test]
fn scale_down_converges_when_removed_tasks_have_stopped() {
    let mut harness = converged(Deployment::default().spec());
    harness.unstoppable = harness.tasks.keys().copied().collect();
    harness.deploy(&Deployment {
        replicas: 0,
        ..Deployment::default()
    });
    harness.run_for(MONITOR * 2);
    assert_eq!(harness.verdict(), RolloutVerdict::InProgress);

    harness.unstoppable.clear();
    harness.run_ticks(1);
    assert_eq!(harness.verdict(), RolloutVerdict::Converged);
}

#[test]
fn update_that_tolerates_failures_completes_but_does_not_converge() {
    for order in ["stop-first", "start-first"] {
        for (failure_action, max_failure_ratio) in [("continue", 0.0), ("pause", 1.0)] {
            let deployment = Deployment {
                order,
                failure_action,
                max_failure_ratio,
                ..Deployment::default()
            };
            let mut harness = converged(deployment.spec());
            harness.behavior = crashes_unless_tag_1;
            harness.deploy(&Deployment {
                tag: "2",
                ..deployment
            });

            let cause = "4 out of 4 tasks failed: non-zero exit (1)".to_owned();
            assert_eq!(harness.run_to_verdict(), RolloutVerdict::Failed(cause));
            assert_eq!(harness.rollout_state(), Some(RolloutState::Completed));
        }
    }
}

/// With start-first, the rollback starts and completes in one plan.
#[test]
fn automatic_rollback_keeps_its_cause_after_later_updates() {
    let deployment = Deployment {
        order: "start-first",
        failure_action: "rollback",
        ..Deployment::default()
    };
    let mut harness = converged(deployment.spec());
    let first = harness.service.current;
    harness.behavior = |tag| {
        if tag == "2" {
            Behavior::Crashes
        } else {
            Behavior::Serves
        }
    };
    let bad = harness.deploy(&Deployment {
        tag: "2",
        ..deployment
    });

    let verdict = harness.run_to_verdict();
    let RolloutVerdict::RolledBack(cause) = &verdict else {
        panic!("{verdict:?}");
    };
    assert!(cause.ends_with("(non-zero exit (1))"), "{cause}");

    harness.deploy(&Deployment {
        tag: "3",
        ..deployment
    });
    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
    let outcome = |revision| progress(&harness).outcome(revision).unwrap();
    assert_eq!(outcome(first).verdict, RolloutVerdict::Converged);
    assert_eq!(outcome(bad).verdict, verdict);
}

#[test]
fn tasks_converge_after_scaling_while_update_stays_paused() {
    let mut harness = converged(Deployment::default().spec());
    harness.behavior = crashes_unless_tag_1;
    let bad = Deployment {
        tag: "2",
        ..Deployment::default()
    };
    harness.deploy(&bad);
    harness.run_to_verdict();

    harness.deploy(&Deployment { replicas: 6, ..bad });
    harness.run_until("the tasks converge", |harness| {
        progress(harness).tasks == RolloutVerdict::Converged
    });
    assert_eq!(harness.serving().len(), 6);
    assert!(matches!(harness.verdict(), RolloutVerdict::Paused(_)));
}

#[test]
fn task_that_is_not_restarted_fails_new_service() {
    let mut harness = Harness::with_spec(3, spec("1", &replicated(1), "none", json!({})));
    harness.behavior = |_| Behavior::FailsPermanently;

    let cause = "1 out of 1 tasks failed: non-zero exit (1)".to_owned();
    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Failed(cause));
}

#[test]
fn task_that_is_restarted_keeps_new_service_in_progress() {
    let mut harness = Harness::new(1, &Deployment::default());
    harness.broken_nodes.insert(id(1));
    harness.run_for(MONITOR * 3);
    assert_eq!(harness.verdict(), RolloutVerdict::InProgress);

    harness.broken_nodes.clear();
    for status in harness.status.values_mut() {
        status.phase = TaskPhase::Running;
    }
    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
}

#[test]
fn job_has_verdict_when_all_its_tasks_have_ended() {
    let replicated_job = json!({"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 3}});
    for mode in [replicated_job, json!({"GlobalJob": {}})] {
        let job = |tag: &str| {
            let task = json!({"ContainerSpec": {"Image": format!("web:{tag}")}});
            parse(&json!({"Name": "web", "TaskTemplate": task, "Mode": mode}).to_string()).unwrap()
        };
        let mut harness = Harness::with_spec(3, job("1"));
        harness.behavior = |tag| {
            if tag == "1" {
                Behavior::Completes
            } else {
                Behavior::FailsPermanently
            }
        };
        assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
        assert!(progress(&harness).is_complete);
        assert_eq!(harness.tasks.len(), 3);

        harness.deploy_spec(job("2"));
        let cause = "3 out of 3 tasks failed permanently: non-zero exit (1)".to_owned();
        assert_eq!(harness.run_to_verdict(), RolloutVerdict::Failed(cause));
    }
}

// ---- Tasks that complete

/// Returns the number of completed tasks of `revision`.
fn completed_count(harness: &Harness, revision: RevisionId) -> usize {
    let tasks = harness
        .tasks
        .values()
        .filter(|task| task.revision == revision);
    tasks
        .filter_map(|task| harness.status.get(&task.id))
        .filter(|status| status.phase == TaskPhase::Complete)
        .count()
}

#[test]
fn update_of_service_that_completes_runs_it_once_more_and_converges() {
    let behaviors: [fn(&str) -> Behavior; 2] =
        [|_| Behavior::Completes, |_| Behavior::CompletesAtOnce];
    let policies = [
        ("on-failure", "stop-first"),
        ("none", "stop-first"),
        ("none", "start-first"),
    ];

    for behavior in behaviors {
        for mode in [replicated(3), json!({"Global": {}})] {
            for (condition, order) in policies {
                let update = json!({"Order": order, "FailureAction": "rollback"});
                let mut harness =
                    Harness::with_spec(3, spec("1", &mode, condition, update.clone()));
                harness.behavior = behavior;
                assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
                assert!(progress(&harness).is_complete);

                let revision = harness.deploy_spec(spec("2", &mode, condition, update));
                assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
                assert_eq!(
                    harness.rollout.as_ref().unwrap().message,
                    "update completed"
                );
                assert_eq!(completed_count(&harness, revision), 3);
                assert_eq!(harness.tasks.len(), 6);
            }
        }
    }
}

#[test]
fn exit_with_zero_pauses_update_if_every_exit_restarts() {
    let mut harness = converged(spec("1", &replicated(2), "any", json!({})));
    harness.behavior = |tag| {
        if tag == "1" {
            Behavior::Serves
        } else {
            Behavior::Completes
        }
    };
    harness.deploy_spec(spec("2", &replicated(2), "any", json!({})));

    let verdict = harness.run_to_verdict();
    assert!(
        matches!(&verdict, RolloutVerdict::Paused(cause) if cause.ends_with("(exited with code 0)")),
        "{verdict:?}"
    );
}

#[test]
fn exit_with_zero_pauses_update_of_service_that_publishes_port() {
    let server = |tag: &str| {
        let task = json!({
            "ContainerSpec": {"Image": format!("web:{tag}")},
            "RestartPolicy": {"Condition": "on-failure"},
        });
        let text = json!({
            "Name": "web",
            "Mode": replicated(3),
            "TaskTemplate": task,
            "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]},
        });
        parse(&text.to_string()).unwrap()
    };
    let mut harness = converged(server("1"));
    let first = harness.service.current;
    harness.behavior = |tag| {
        if tag == "1" {
            Behavior::Serves
        } else {
            Behavior::CompletesAtOnce
        }
    };
    harness.deploy_spec(server("2"));

    let verdict = harness.run_to_verdict();
    assert!(matches!(verdict, RolloutVerdict::Paused(_)), "{verdict:?}");
    assert_eq!(harness.serving_count(first), 2);
}

/// Updates a server without ports to a release that exits with 0. `edit` changes both specs.
fn update_server_to_exit(replicas: u32, edit: impl Fn(&mut ServiceSpec)) -> Harness {
    let [old, new] = ["1", "2"].map(|tag| {
        let mut spec = spec(tag, &replicated(replicas), "on-failure", json!({}));
        edit(&mut spec);
        spec
    });

    let mut harness = converged(old);
    harness.behavior = |tag| {
        if tag == "1" {
            Behavior::Serves
        } else {
            Behavior::CompletesAtOnce
        }
    };
    harness.deploy_spec(new);
    harness.run_to_verdict();
    harness
}

#[test]
fn exit_with_zero_pauses_update_of_server_with_several_replicas() {
    let edits: [fn(&mut ServiceSpec); 3] = [
        |_| {},
        |spec| spec.task.restart.condition = RestartCondition::None,
        |spec| {
            spec.task.restart.condition = RestartCondition::Any;
            spec.task.restart.delay = Duration::from_secs(60);
        },
    ];

    for edit in edits {
        let harness = update_server_to_exit(3, edit);

        assert!(matches!(harness.verdict(), RolloutVerdict::Paused(_)));
        assert_eq!(harness.serving().len(), 2);
    }
}

#[test]
fn exit_with_zero_keeps_only_server_if_update_policy_protects_it() {
    let edits: [fn(&mut ServiceSpec); 2] = [
        |spec| spec.update.order = Some(Order::StartFirst),
        |spec| spec.update.failure_action = FailureAction::Rollback,
    ];

    for edit in edits {
        let harness = update_server_to_exit(1, edit);

        assert_ne!(harness.verdict(), RolloutVerdict::Converged);
        assert_eq!(harness.serving().len(), 1);
    }
}

#[test]
fn exit_with_zero_in_place_of_only_running_task_converges_with_warning() {
    let harness = update_server_to_exit(1, |_| {});

    assert_eq!(harness.verdict(), RolloutVerdict::Converged);
    assert!(progress(&harness).is_complete);
    assert!(progress(&harness).warning.contains("exited with code 0"));
}

#[test]
fn periodic_service_converges_and_stays_so_during_its_next_run() {
    let hourly = |tag| {
        let mut spec = spec(tag, &replicated(1), "any", json!({}));
        spec.task.restart.delay = Duration::from_secs(3_600);
        spec
    };
    let mut harness = Harness::with_spec(1, hourly("1"));
    harness.behavior = |_| Behavior::Completes;
    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);

    harness.deploy_spec(hourly("2"));
    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);

    let live = harness.tasks.values().find(|task| task.desired.is_live());
    let task = live.unwrap().id;
    restart(&mut harness, task);
    let status = harness.status.get_mut(&task).unwrap();
    status.past_attempts[0].phase = TaskPhase::Complete;
    status.will_not_restart = false;

    harness.run_ticks(1);
    assert_eq!(harness.verdict(), RolloutVerdict::Converged);
}

#[test]
fn completed_task_runs_again_only_for_update_after_its_node_is_gone() {
    let changes: [fn(&mut NodeInfo); 2] = [
        |node| node.liveness = Liveness::Down,
        |node| node.spec.availability = Availability::Drain,
    ];

    for change in changes {
        let mut harness = Harness::with_spec(3, spec("1", &replicated(1), "on-failure", json!({})));
        harness.behavior = |_| Behavior::Completes;
        harness.run_to_verdict();

        let node = harness.tasks.values().next().unwrap().node.unwrap();
        change(harness.node(node));
        harness.run_for(MONITOR);
        assert_eq!(harness.tasks.len(), 1);
        assert_eq!(harness.verdict(), RolloutVerdict::Converged);

        let revision = harness.deploy_spec(spec("2", &replicated(1), "on-failure", json!({})));
        assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
        assert_eq!(completed_count(&harness, revision), 1);
    }
}

/// Returns a cluster in which the one-shot task of `spec` has completed.
fn completed_migration(spec: ServiceSpec, behavior: fn(&str) -> Behavior) -> Harness {
    let mut harness = Harness::with_spec(3, spec);
    harness.behavior = behavior;
    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
    harness
}

#[test]
fn failed_updates_do_not_repeat_completed_revision() {
    for action in ["pause", "rollback"] {
        for order in ["stop-first", "start-first"] {
            let update = json!({"FailureAction": action, "Order": order});
            let migration = |tag: &str| spec(tag, &replicated(1), "none", update.clone());
            let mut harness = completed_migration(migration("1"), |tag| match tag {
                "1" => Behavior::Completes,
                _ => Behavior::FailsPermanently,
            });
            let first = harness.service.current;
            let completed = *harness.tasks.keys().next().unwrap();

            // These are more failures than the task history holds.
            for tag in 2..12 {
                harness.deploy_spec(migration(&tag.to_string()));

                // The core skips a revision that was rolled back, and the harness does not.
                if action == "rollback" {
                    harness.service.previous = Some(first);
                }

                assert_ne!(harness.run_to_verdict(), RolloutVerdict::Converged);
                harness.run_for(MONITOR * 2);

                let tasks = harness.tasks.values();
                let runs = tasks.filter(|task| task.revision == first);
                let runs: Vec<TaskId> = runs.map(|task| task.id).collect();
                assert_eq!(runs, [completed], "{action}, {order}, {tag}");
            }
            assert_eq!(progress(&harness).is_complete, action == "rollback");

            let fixed = harness.deploy_spec(migration("fixed"));
            harness.behavior = |_| Behavior::Completes;
            assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
            assert_eq!(completed_count(&harness, fixed), 1);
        }
    }
}

#[test]
fn automatic_rollback_to_completed_revision_evicts_task_that_restarts() {
    let update = json!({"FailureAction": "rollback"});
    let migration = |tag: &str| spec(tag, &replicated(1), "on-failure", update.clone());
    let mut harness = completed_migration(migration("1"), |tag| match tag {
        "1" => Behavior::Completes,
        _ => Behavior::Crashes,
    });

    let rejected = harness.deploy_spec(migration("2"));
    let verdict = harness.run_to_verdict();
    assert!(
        matches!(verdict, RolloutVerdict::RolledBack(_)),
        "{verdict:?}"
    );

    let mut live = harness.tasks.values().filter(|task| task.desired.is_live());
    let task = live.next().unwrap();
    assert!(task.revision == rejected && task.is_evicted, "{task:?}");
    assert_eq!(harness.tasks.len(), 2);
}

fn with_canary(tag: &str) -> ServiceSpec {
    let task = json!({
        "ContainerSpec": {"Image": format!("web:{tag}")},
        "RestartPolicy": {"Condition": "on-failure"},
    });
    let text = json!({"Name": "web", "Labels": {"peer.canary": "50:1s"}, "TaskTemplate": task});
    parse(&text.to_string()).unwrap()
}

#[test]
fn canary_that_exits_with_zero_beside_running_tasks_is_rejected() {
    let mut harness = converged(with_canary("1"));
    harness.behavior = |tag| {
        if tag == "1" {
            Behavior::Serves
        } else {
            Behavior::Completes
        }
    };
    harness.deploy_spec(with_canary("2"));

    let verdict = harness.run_to_verdict();
    assert!(
        matches!(verdict, RolloutVerdict::RolledBack(_)),
        "{verdict:?}"
    );
    assert_eq!(harness.serving().len(), 1);
}

#[test]
fn canary_release_of_service_that_completes_is_promoted() {
    let mut harness = Harness::with_spec(3, with_canary("1"));
    harness.behavior = |_| Behavior::Completes;
    harness.run_to_verdict();

    let revision = harness.deploy_spec(with_canary("2"));
    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
    assert_eq!(completed_count(&harness, revision), 1);
}

// ---- The monitor period

/// Runs until a task of `revision` serves, and returns it.
fn first_serving_task(harness: &mut Harness, revision: RevisionId) -> TaskId {
    harness.run_until("a new task serves", |harness| {
        harness.serving_count(revision) > 0
    });
    let serving = harness.serving();
    serving
        .iter()
        .find(|task| task.revision == revision)
        .unwrap()
        .id
}

/// Starts the next attempt of a task that has failed.
fn restart(harness: &mut Harness, task: TaskId) {
    let status = harness.status.get_mut(&task).unwrap();
    record_failed_attempt(status);
    status.phase = TaskPhase::Preparing;
    status.error.clear();
}

#[test]
fn reboot_during_monitor_period_does_not_pause_update() {
    let mut harness = converged(global("1"));
    let revision = harness.deploy_spec(global("2"));
    let task = first_serving_task(&mut harness, revision);

    harness.fail_task(task);
    harness.status.get_mut(&task).unwrap().end_reason = peer_model::tasks::EndReason::Outage;
    harness.run_ticks(1);
    restart(&mut harness, task);

    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
}

#[test]
fn resumed_update_monitors_task_that_had_failed() {
    for fails_again in [true, false] {
        let mut harness = converged(spec("1", &replicated(1), "any", json!({})));
        let revision = harness.deploy_spec(spec("2", &replicated(1), "any", json!({})));
        let task = first_serving_task(&mut harness, revision);

        // The leader sees only the next attempt, so the paused update does not revert the task.
        harness.fail_task(task);
        restart(&mut harness, task);
        assert!(matches!(
            harness.run_to_verdict(),
            RolloutVerdict::Paused(_)
        ));

        harness.deploy_spec(spec("2", &replicated(1), "any", json!({})));
        harness.run_until("the task serves", |harness| {
            harness.serving_count(revision) == 1
        });
        assert_eq!(harness.rollout_state(), Some(RolloutState::Updating));

        if fails_again {
            harness.fail_task(task);
            assert!(matches!(
                harness.run_to_verdict(),
                RolloutVerdict::Paused(_)
            ));
        } else {
            assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
        }
    }
}

#[test]
fn scaling_during_last_monitor_period_keeps_failure_action() {
    let mut harness = converged(spec("1", &replicated(1), "any", json!({})));
    let revision = harness.deploy_spec(spec("2", &replicated(1), "any", json!({})));
    let task = first_serving_task(&mut harness, revision);

    harness.deploy_spec(spec("2", &replicated(2), "any", json!({})));
    harness.run_ticks(1);
    harness.fail_task(task);
    assert!(matches!(
        harness.run_to_verdict(),
        RolloutVerdict::Paused(_)
    ));
}

#[test]
fn start_first_update_without_room_pauses_with_reason() {
    let one_per_node = |tag| {
        let mut spec = spec(tag, &replicated(3), "any", json!({"Order": "start-first"}));
        spec.task.resources.reserve_nano_cpus = 3_000_000_000;
        spec
    };
    let mut harness = converged(one_per_node("1"));
    harness.deploy_spec(one_per_node("2"));

    let verdict = harness.run_to_verdict();
    let RolloutVerdict::Paused(cause) = &verdict else {
        panic!("{verdict:?}");
    };
    assert!(
        cause.contains("insufficient") && cause.contains("stop-first"),
        "{cause}"
    );
    assert_eq!(harness.serving().len(), 3);
}

#[test]
fn superseded_successor_runs_until_another_task_serves_its_slot() {
    let start_first = |tag| spec(tag, &replicated(1), "any", json!({"Order": "start-first"}));
    let mut harness = Harness::with_spec(3, start_first("1"));
    harness.behavior = |tag| {
        if tag == "3" {
            Behavior::Serves
        } else {
            Behavior::NeverServes
        }
    };
    harness.run_ticks(10);
    let slow = harness.deploy_spec(start_first("2"));
    harness.run_ticks(10);
    let is_slow_task_live = |harness: &Harness| {
        let mut tasks = harness.tasks.values();
        tasks.any(|task| task.revision == slow && task.desired.is_live())
    };

    let fixed = harness.deploy_spec(start_first("3"));
    harness.run_until("the superseded task is stopped", |harness| {
        !is_slow_task_live(harness)
    });
    assert_eq!(harness.serving_count(fixed), 1);
    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
}

#[test]
fn stop_first_successor_waits_for_exit_of_unhealthy_container() {
    let mut harness = converged(spec("1", &replicated(1), "any", json!({})));
    let old = harness.serving()[0].id;
    harness.fail_task(old);
    harness.status.get_mut(&old).unwrap().pid = Some(7);

    let revision = harness.deploy_spec(spec("2", &replicated(1), "any", json!({})));
    harness.run_for(MONITOR);
    assert!(!harness.tasks[&old].is_finished(harness.status.get(&old)));
    assert_eq!(harness.serving_count(revision), 0);

    harness.status.get_mut(&old).unwrap().pid = None;
    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
}
