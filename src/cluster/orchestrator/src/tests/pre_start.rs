//! Tests of pre-start hooks. The harness checks in every plan that no new task precedes its hook.

use super::*;
use peer_model::jobs::{RunCause, RunOutcome};

/// Returns a running service, whose update to tag 2 waits for steps with these tags.
fn updating(deploy: Deployment, steps: &[&str]) -> Harness {
    let mut harness = Harness::running(3, &deploy);
    harness.deploy(&Deployment { tag: "2", ..deploy });
    harness.queue_hook(steps);
    harness
}

fn with_rollback() -> Deployment {
    Deployment {
        failure_action: "rollback",
        ..Deployment::default()
    }
}

fn with_canary() -> Deployment {
    Deployment {
        canary: "10:10s,50:10s",
        ..Deployment::default()
    }
}

fn serving_tasks(harness: &Harness) -> Vec<TaskId> {
    harness.serving().iter().map(|task| task.id).collect()
}

#[test]
fn update_follows_all_steps_which_run_once() {
    for deploy in [Deployment::default(), with_canary()] {
        let mut harness = updating(deploy, &["succeeds", "succeeds"]);

        for _ in 0..20 {
            harness.run_ticks(1);
            harness.change_leader();
        }

        assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
        assert_eq!(harness.serving_count(harness.service.current), 4);
        assert_eq!(harness.runs.started.len(), 2);
    }
}

#[test]
fn failed_step_ends_update_and_replaces_no_task() {
    let continuing = Deployment {
        failure_action: "continue",
        ..Deployment::default()
    };

    for (deploy, rolls_back) in [
        (Deployment::default(), false),
        (continuing, false),
        (with_rollback(), true),
        (with_canary(), true),
    ] {
        let mut harness = updating(deploy, &["fails", "succeeds"]);
        let before = serving_tasks(&harness);

        let cause = match harness.run_to_verdict() {
            RolloutVerdict::RolledBack(cause) if rolls_back => cause,
            RolloutVerdict::Paused(cause) if !rolls_back => cause,
            other => panic!("{other:?} for {deploy:?}"),
        };

        assert!(
            cause.contains("step 1 of 2 of the pre-start hook failed"),
            "{cause}"
        );
        assert_eq!(serving_tasks(&harness), before);
        assert_eq!(harness.runs.started.len(), 1);
    }
}

#[test]
fn leader_without_record_of_hook_task_waits_for_it() {
    let mut harness = updating(Deployment::default(), &["endless"]);
    let task = harness.run_until_started();

    harness.tasks.remove(&task.id);
    harness.change_leader();
    harness.run_for(Duration::from_secs(20));
    assert!(harness.tasks.values().all(|task| task.run.is_none()));
    assert_eq!(harness.verdict(), RolloutVerdict::InProgress);

    harness.complete_task(task.id);
    harness.tasks.insert(task.id, task);
    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
    assert_eq!(harness.runs.started.len(), 1);
}

#[test]
fn lost_node_of_hook_pauses_update_with_unknown_outcome() {
    for has_record in [true, false] {
        let mut harness = updating(with_rollback(), &["endless"]);
        let task = harness.run_until_started();

        harness.node(task.node.unwrap()).liveness = Liveness::Down;
        if !has_record {
            harness.tasks.remove(&task.id);
            harness.change_leader();
        }

        let RolloutVerdict::Paused(cause) = harness.run_to_verdict() else {
            panic!("{:?}", harness.rollout);
        };
        assert!(cause.contains("outcome unknown"), "{cause}");
        assert_eq!(harness.serving_count(harness.service.previous.unwrap()), 4);
        assert_eq!(harness.runs.started, [task.id]);
    }
}

#[test]
fn hook_survives_short_loss_of_its_node() {
    let mut harness = updating(Deployment::default(), &["endless"]);
    let task = harness.run_until_started();
    let node = task.node.unwrap();

    harness.node(node).liveness = Liveness::Down;
    harness.run_for(Duration::from_secs(10));
    harness.node(node).liveness = Liveness::Alive;
    harness.complete_task(task.id);

    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
    assert_eq!(harness.runs.started, [task.id]);
}

#[test]
fn hook_that_exceeds_its_timeout_is_stopped() {
    let mut harness = updating(Deployment::default(), &["endless"]);

    assert!(matches!(
        harness.run_to_verdict(),
        RolloutVerdict::Paused(_)
    ));
    assert_eq!(harness.run_outcomes(), [Some(RunOutcome::TimedOut)]);
    assert!(harness.serving().iter().all(|task| task.run.is_none()));
}

#[test]
fn scaling_during_hook_adds_tasks_of_previous_revision() {
    let mut harness = updating(Deployment::default(), &["endless"]);
    let task = harness.run_until_started();
    let old = harness.service.previous.unwrap();

    let scaled = harness.deploy(&Deployment {
        tag: "2",
        replicas: 6,
        ..Deployment::default()
    });
    harness.service.previous = Some(old);
    harness.run_until("six old tasks", |harness| harness.serving_count(old) == 6);
    assert_eq!(harness.verdict(), RolloutVerdict::InProgress);

    harness.complete_task(task.id);
    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
    assert_eq!(harness.serving_count(scaled), 6);
}

#[test]
fn new_service_gets_tasks_only_after_successful_hook() {
    let mut harness = Harness::new(3, &Deployment::default());
    harness.queue_hook(&["fails"]);
    assert!(matches!(
        harness.run_to_verdict(),
        RolloutVerdict::Paused(_)
    ));
    assert!(harness.tasks.values().all(|task| task.run.is_some()));

    let retry = harness.deploy(&Deployment::default());
    harness.service.previous = None;
    harness.queue_hook(&["succeeds"]);
    assert_eq!(harness.run_to_verdict(), RolloutVerdict::Converged);
    assert_eq!(harness.serving_count(retry), 4);
}

#[test]
fn hook_with_bound_volume_takes_place_of_old_task() {
    for tag in ["succeeds", "fails"] {
        let mut harness = Harness::with_spec(3, spec_with(1, with_volume("data", "1"), json!({})));
        harness.run_ticks(20);
        let old = harness.service.current;
        let node = harness.serving()[0].node;

        let new = harness.deploy_spec(spec_with(1, with_volume("data", "2"), json!({})));
        let cause = RunCause::PreStart { step: 1, steps: 1 };
        harness.queue_step(with_volume("data", tag), cause);

        let task = harness.run_until_started();
        assert_eq!(task.node, node);
        assert_eq!(serving_tasks(&harness), [task.id]);

        let expected = if tag == "succeeds" { new } else { old };
        harness.run_until("a task of the service", |harness| {
            harness.serving_count(expected) == 1
        });
        assert_eq!(harness.serving()[0].node, node);
    }
}
