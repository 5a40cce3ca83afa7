//! Tests of scheduled jobs and one-off commands.

use super::run_records::exits_by_tag;
use super::*;
use peer_model::jobs::RunOutcome::{
    Cancelled, Failed, Missed, Skipped, Succeeded, TimedOut, Unknown,
};
use peer_model::jobs::{RunCause, RunClient};
use peer_model::limits::RUN_CLIENT_TIMEOUT;
use peer_model::spec::Mode;

const SECOND: Duration = Duration::from_secs(1);

/// Returns a job that is due every ten seconds. `labels` has the options of its schedule.
fn scheduled_spec(tag: &str, mut labels: serde_json::Value) -> ServiceSpec {
    labels["peer.schedule"] = json!("*/10 * * * * *");

    let text = json!({
        "Name": "job",
        "Labels": labels,
        "TaskTemplate": {"ContainerSpec": {"Image": format!("job:{tag}")}},
        "Mode": {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}},
    });
    parse(&text.to_string()).unwrap()
}

/// Returns a cluster with the job, eight seconds before its first instant.
fn start(spec: ServiceSpec) -> Harness {
    let mut harness = Harness::with_spec(3, spec);
    harness.behavior = exits_by_tag;
    harness.run_for(SECOND);
    harness
}

fn scheduled(tag: &str, labels: serde_json::Value) -> Harness {
    start(scheduled_spec(tag, labels))
}

fn cancel_active_run(harness: &mut Harness) {
    let runs = harness.runs.committed.values_mut().next().unwrap();
    runs.active_mut().unwrap().is_cancelling = true;
}

fn message_of_first_run(harness: &Harness) -> &str {
    let job = harness.runs.committed.values().next().unwrap();
    &job.runs[0].result.as_ref().unwrap().message
}

#[test]
fn scheduled_job_runs_only_at_its_instants() {
    let mut harness = scheduled("succeeds", json!({}));
    harness.deploy_spec(scheduled_spec("succeeds", json!({"team": "shop"})));
    harness.run_for(7 * SECOND);
    assert!(harness.tasks.is_empty());
    assert_eq!(harness.verdict(), RolloutVerdict::Converged);

    harness.run_for(15 * SECOND);
    assert_eq!(harness.run_outcomes(), [Some(Succeeded); 2]);
    assert_eq!(harness.runs.started.len(), 2);
}

#[test]
fn instant_runs_once_although_leader_changes_at_every_step() {
    let mut harness = scheduled("fails", json!({}));

    for _ in 0..210 {
        harness.run_ticks(1);
        harness.change_leader();
    }

    assert_eq!(harness.run_outcomes(), [Some(Failed); 2]);
    assert_eq!(harness.runs.started.len(), 2);
}

#[test]
fn latest_failed_task_outlives_successful_runs() {
    let mut harness = scheduled("fails", json!({}));
    harness.run_for(22 * SECOND);

    harness.deploy_spec(scheduled_spec("succeeds", json!({})));
    harness.run_for(100 * SECOND);

    let is_kept = |index: usize| harness.tasks.contains_key(&harness.runs.started[index]);
    assert_eq!([0, 1, 2].map(is_kept), [false, true, false]);
    assert_eq!(harness.run_outcomes()[2..], [Some(Succeeded); 10]);
}

#[test]
fn latest_failed_task_expires_after_a_week() {
    let mut harness = scheduled("fails", json!({}));
    harness.run_for(12 * SECOND);
    harness.deploy_spec(scheduled_spec("succeeds", json!({})));
    harness.run_for(100 * SECOND);
    let suspended = json!({"peer.schedule.suspend": "true"});
    harness.deploy_spec(scheduled_spec("succeeds", suspended));
    let failed = harness.runs.started[0];

    for (days, is_kept) in [(6, true), (1, false)] {
        harness.change_leader();
        harness.run_ticks(1);
        harness.mono = harness.mono + days * 24 * 3_600 * SECOND;
        harness.run_ticks(1);
        assert_eq!(harness.tasks.contains_key(&failed), is_kept);
    }
}

#[test]
fn suspended_schedule_starts_nothing() {
    let mut harness = scheduled("succeeds", json!({"peer.schedule.suspend": "true"}));
    harness.run_for(12 * SECOND);

    assert!(harness.run_outcomes().is_empty());
}

#[test]
fn instant_during_run_follows_overlap_policy() {
    for (policy, outcomes, starts) in [
        ("skip", [None, Some(Skipped)], 1),
        ("replace", [Some(Cancelled), None], 2),
    ] {
        let mut harness = scheduled("endless", json!({"peer.schedule.overlap": policy}));
        harness.run_for(21 * SECOND);

        assert_eq!(harness.run_outcomes(), outcomes);
        assert_eq!(harness.runs.started.len(), starts);
        assert_eq!(harness.serving().len(), 1);
    }
}

#[test]
fn replacing_run_waits_until_previous_task_has_stopped() {
    let mut harness = scheduled("endless", json!({"peer.schedule.overlap": "replace"}));
    let first = harness.run_until_started();
    harness.unstoppable.insert(first.id);

    harness.run_for(12 * SECOND);
    assert_eq!(harness.runs.started, [first.id]);

    harness.unstoppable.clear();
    harness.run_for(2 * SECOND);
    assert_eq!(harness.runs.started.len(), 2);
}

#[test]
fn new_leader_continues_timeout_of_run() {
    let mut harness = scheduled("endless", json!({"peer.schedule.timeout": "5s"}));
    harness.run_for(12 * SECOND);
    assert_eq!(harness.run_outcomes(), [None]);

    harness.change_leader();
    harness.run_for(2 * SECOND);
    assert_eq!(harness.run_outcomes(), [Some(TimedOut)]);
    assert!(harness.serving().is_empty());
}

#[test]
fn only_latest_missed_instant_runs_and_only_before_deadline() {
    for (deadline, latest) in [("1h", Succeeded), ("2s", Missed)] {
        let mut harness = scheduled("succeeds", json!({"peer.schedule.deadline": deadline}));

        // The cluster has no leader until four seconds after the third instant.
        harness.mono = harness.mono + 32 * SECOND;
        harness.change_leader();
        harness.run_for(2 * SECOND);

        assert_eq!(harness.run_outcomes(), [Missed, Missed, latest].map(Some));
    }
}

#[test]
fn clock_that_is_set_back_repeats_no_instant() {
    let mut harness = scheduled("succeeds", json!({}));
    harness.run_for(12 * SECOND);

    harness.clock_set_back_ms = 10_000;
    harness.run_for(12 * SECOND);
    assert_eq!(harness.run_outcomes(), [Some(Succeeded)]);

    harness.run_for(6 * SECOND);
    assert_eq!(harness.run_outcomes(), [Some(Succeeded); 2]);
}

#[test]
fn global_run_uses_each_available_node_once() {
    let mut harness = start(ServiceSpec {
        mode: Mode::GlobalJob,
        ..scheduled_spec("succeeds", json!({}))
    });
    harness.node(id(3)).liveness = Liveness::Down;
    harness.run_for(10 * SECOND);

    // The run has ended, so a node that returns gets no task.
    harness.node(id(3)).liveness = Liveness::Alive;
    harness.run_for(2 * SECOND);

    assert_eq!(harness.run_outcomes(), [Some(Succeeded)]);
    assert_eq!(harness.runs.started.len(), 2);

    let omitted = &harness.nodes[&id(3)].description.hostname;
    assert_eq!(
        message_of_first_run(&harness),
        format!("omitted unavailable nodes: {omitted}")
    );
}

#[test]
fn global_run_ends_when_node_of_unplaced_task_is_lost() {
    let mut harness = start(ServiceSpec {
        mode: Mode::GlobalJob,
        ..scheduled_spec("succeeds", json!({}))
    });
    harness.node(id(3)).has_disk_pressure = true;
    harness.run_for(12 * SECOND);
    assert_eq!(harness.run_outcomes(), [None]);

    harness.node(id(3)).liveness = Liveness::Down;
    harness.run_for(2 * SECOND);
    assert_eq!(harness.run_outcomes(), [Some(Succeeded)]);
}

#[test]
fn run_fails_if_its_last_task_is_rejected_before_grant() {
    let mut harness = start(ServiceSpec {
        mode: Mode::ReplicatedJob {
            concurrent: 1,
            total: 2,
        },
        ..scheduled_spec("succeeds", json!({}))
    });
    harness.run_until("the second task", |harness| harness.status.len() == 2);

    let second = *harness.tasks.keys().last().unwrap();
    harness.fail_task(second);
    harness.status.get_mut(&second).unwrap().will_not_restart = true;
    harness.run_for(SECOND);

    assert_eq!(harness.run_outcomes(), [Some(Failed)]);
}

#[test]
fn run_ends_if_record_of_placement_is_lost_with_node() {
    let mut harness = scheduled("endless", json!({}));
    let mut task = harness.run_until_started();

    // The new leader has only the first version of the task's record.
    let node = task.node.take().unwrap();
    task.desired = DesiredState::Ready;
    harness.status.clear();
    harness.tasks.insert(task.id, task);
    harness.node(node).liveness = Liveness::Down;
    harness.change_leader();
    harness.run_for(17 * SECOND);

    assert_eq!(harness.run_outcomes(), [Some(Unknown), Some(Skipped)]);
    assert_eq!(harness.runs.started.len(), 1);
}

#[test]
fn cancelled_run_ends_with_its_task_or_has_unknown_outcome() {
    for outcome in [Cancelled, Unknown] {
        let mut harness = Harness::running(3, &Deployment::default());
        harness.queue_run(json!({"Image": "web:endless"}), RunCause::Command);
        let task = harness.run_until_started();
        harness.unstoppable.insert(task.id);

        cancel_active_run(&mut harness);
        harness.run_for(5 * SECOND);
        assert_eq!(harness.run_outcomes(), [None]);

        if outcome == Unknown {
            harness.node(task.node.unwrap()).liveness = Liveness::Down;
        } else {
            harness.unstoppable.clear();
        }
        harness.run_for(17 * SECOND);
        assert_eq!(harness.run_outcomes(), [Some(outcome)]);
    }
}

#[test]
fn next_instant_does_not_end_run_that_is_being_cancelled() {
    let mut harness = scheduled("endless", json!({"peer.schedule.overlap": "replace"}));
    let task = harness.run_until_started();
    harness.unstoppable.insert(task.id);

    cancel_active_run(&mut harness);
    harness.run_for(12 * SECOND);
    assert_eq!(harness.run_outcomes(), [None, Some(Skipped)]);

    harness.unstoppable.clear();
    harness.run_for(2 * SECOND);
    assert_eq!(harness.run_outcomes(), [Some(Cancelled), Some(Skipped)]);
}

#[test]
fn late_cancellation_reports_that_task_had_succeeded() {
    let mut harness = scheduled("endless", json!({}));
    let task = harness.run_until_started();
    harness.status.get_mut(&task.id).unwrap().phase = TaskPhase::Complete;

    cancel_active_run(&mut harness);
    harness.run_for(SECOND);

    assert_eq!(
        message_of_first_run(&harness),
        "cancelled by an operator; 1 of 1 started tasks had already succeeded"
    );
}

#[test]
fn command_starts_after_attach_and_stops_without_client() {
    let mut harness = Harness::running(3, &Deployment::default());
    let run = harness.queue_run(json!({"Image": "web:endless"}), RunCause::Command);
    run.client = Some(RunClient::default());
    harness.run_for(5 * SECOND);
    assert!(harness.runs.started.is_empty());

    let runs = harness.runs.committed.values_mut().next().unwrap();
    runs.active_mut().unwrap().client = Some(RunClient {
        is_attached: true,
        signals: 1,
    });
    let task = harness.run_until_started();

    // The signal has restarted the client's timeout.
    harness.run_for(RUN_CLIENT_TIMEOUT - 2 * SECOND);
    assert_eq!(harness.run_outcomes(), [None]);

    harness.run_for(3 * SECOND);
    assert_eq!(harness.run_outcomes(), [Some(Cancelled)]);
    assert_eq!(harness.status[&task.id].phase, TaskPhase::Shutdown);
    assert_eq!(harness.verdict(), RolloutVerdict::Converged);
}
