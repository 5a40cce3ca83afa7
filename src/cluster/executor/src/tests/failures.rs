//! Tests of lost responses, engine outages and agent crashes.
//!
//! In every step, the executor must recover without duplicating or leaking a container.

use super::*;
use TaskPhase::*;

/// Times in milliseconds that fall within the pull, create, start, probe and running steps.
const STEPS_MS: [u64; 6] = [10, 25, 35, 45, 60, 1_000];

#[test]
fn no_operation_is_sent_before_engine_is_reached() {
    let mut harness = Harness::disconnected();
    harness.assign(assignment(1, DesiredState::Running, spec()));
    harness.run(secs(100));
    assert!(harness.ops.is_empty());
    assert_eq!(harness.phase(1), Accepted);
    harness.engine.connect(harness.mono);
    harness.run(secs(1));
    assert_eq!(harness.phase(1), Running);
    assert_eq!(harness.engine_states, [EngineState::Ready]);
}

#[test]
fn spec_that_cannot_run_is_rejected_without_engine_operation() {
    let mut spec = spec();
    spec.task.container.rejection = Some("Dir: not absolute".to_owned());
    spec.task.restart.delay = Duration::ZERO;
    let mut harness = Harness::new();
    harness.assign(assignment(1, DesiredState::Running, spec));
    harness.run(secs(20));
    assert_eq!(
        (harness.phase(1), harness.status(1).error.as_str()),
        (Rejected, "Dir: not absolute")
    );
    assert!(harness.status(1).attempt < 20, "the attempts back off");
    assert!(harness.ops.is_empty());
}

#[test]
fn error_of_task_quotes_no_sealed_field() {
    let mut spec = spec();
    let container = &mut spec.task.container;
    let label = peer_model::spec::SEALED_LABEL.to_owned();
    container.labels.insert(label, r#"["Args"]"#.to_owned());
    container.args = vec!["--key=hunter2".to_owned()];
    container.rejection = Some("bad key: 'hunter2'".to_owned());

    let mut harness = Harness::new();
    harness.assign(assignment(1, DesiredState::Running, spec));
    harness.run(secs(1));

    assert_eq!(harness.status(1).error, "bad key: '***'");
}

#[test]
fn engine_state_is_reported_once_per_change() {
    let mut harness = Harness::new();
    for _ in 0..2 {
        harness.engine.disconnect(harness.mono, false, false);
        harness.run(secs(1));
    }
    harness.engine.connect(harness.mono);
    harness.run(secs(1));
    assert_eq!(
        harness.engine_states,
        [
            EngineState::Ready,
            EngineState::Unreachable("connection refused".into()),
            EngineState::Ready
        ]
    );
}

#[test]
fn outage_in_any_step_does_not_fail_task() {
    for elapsed_ms in STEPS_MS {
        for (apply_effects, send_errors) in
            [(false, false), (false, true), (true, false), (true, true)]
        {
            let mut harness = Harness::new();
            harness.assign(assignment(1, DesiredState::Running, publishing(80)));
            harness.run(Duration::from_millis(elapsed_ms));
            harness
                .engine
                .disconnect(harness.mono, apply_effects, send_errors);
            harness.run(Duration::from_millis(1));
            let before = harness.phase(1);
            harness.run(secs(300));
            assert_eq!(
                harness.phase(1),
                before,
                "the status does not change during an engine outage"
            );
            harness.engine.connect(harness.mono);
            harness.run(secs(5));
            let status = harness.status(1);
            assert_eq!(
                (status.attempt, status.phase),
                (0, Running),
                "at {elapsed_ms} ms {apply_effects} {send_errors}"
            );
            assert_eq!(harness.engine.containers.len(), 1);
        }
    }
}

/// The orchestrator must be able to distinguish an outage from a failure of the image.
#[test]
fn exit_during_outage_is_reported_as_outage() {
    let mut harness = Harness::running(spec());
    harness.engine.disconnect(harness.mono, false, false);
    harness
        .engine
        .exit(&harness.container_name(1, 0), 255, harness.mono);
    harness.run(secs(1));
    harness.engine.connect(harness.mono);
    harness.run(secs(5));
    let status = harness.status(1);
    assert_eq!((status.attempt, status.phase), (1, Running));
    assert_eq!(
        status.past_attempts[0].error,
        "container stopped while the engine or the agent was away (exit code 255)"
    );
    assert_eq!(status.crash_count(), 0);
    harness
        .engine
        .exit(&harness.container_name(1, 1), 255, harness.mono);
    harness.run(secs(1));
    assert_eq!(harness.status(1).crash_count(), 1);
}

#[test]
fn outages_beyond_recorded_attempts_do_not_use_up_restart_limit() {
    let mut limited = spec();
    limited.task.restart.max_attempts = 1;
    let mut harness = Harness::running(limited);

    let outages = peer_model::limits::MAX_PAST_ATTEMPTS as u32 + 2;
    for attempt in 0..outages {
        harness.run(secs(20));
        harness.engine.disconnect(harness.mono, false, false);
        let name = harness.container_name(1, attempt);
        harness.engine.exit(&name, 255, harness.mono);
        harness.run(secs(1));
        harness.engine.connect(harness.mono);
        harness.run(secs(5));
    }
    harness.restart_agent();
    harness.run(secs(5));

    let name = harness.container_name(1, outages);
    harness.engine.exit(&name, 1, harness.mono);
    harness.run(secs(20));
    assert_eq!(
        (harness.status(1).attempt, harness.phase(1)),
        (outages + 1, Running)
    );
}

#[test]
fn restart_pulls_removed_image_without_failing_again() {
    let mut harness = Harness::running(spec());
    harness.engine.image_removed = true;
    harness
        .engine
        .remove_externally(&harness.container_name(1, 0), harness.mono);
    harness.run(secs(60));
    assert_eq!((harness.status(1).attempt, harness.phase(1)), (1, Running));
}

#[test]
fn stop_completes_after_outage() {
    for (apply_effects, send_errors) in [(false, false), (true, true)] {
        let mut harness = Harness::running(publishing(80));
        harness.set_desired(1, DesiredState::Remove);
        harness.run(Duration::from_millis(1));
        harness
            .engine
            .disconnect(harness.mono, apply_effects, send_errors);
        harness.run(secs(50));
        harness.engine.connect(harness.mono);
        harness.run(secs(5));
        assert_eq!(harness.phase(1), Shutdown);
        assert!(harness.engine.containers.is_empty());
    }
}

#[test]
fn deregistration_proceeds_during_outage() {
    let mut harness = Harness::running(publishing(80));
    harness.engine.disconnect(harness.mono, false, false);
    harness.run(secs(1));
    harness.set_desired(1, DesiredState::Shutdown);
    harness.run(secs(20));
    assert_eq!(
        (
            harness.deregistrations.len(),
            harness.drains.len(),
            harness.first_op_time("stop")
        ),
        (1, 1, None)
    );
    harness.engine.connect(harness.mono);
    harness.run(secs(1));
    assert_eq!(harness.phase(1), Shutdown);
}

#[test]
fn lost_responses_are_resolved_by_listing() {
    for elapsed_ms in STEPS_MS {
        let mut harness = Harness::new();
        harness.engine.suppress_listings = true;
        harness.assign(assignment(1, DesiredState::Running, publishing(80)));
        harness.run(Duration::from_millis(elapsed_ms));
        harness.engine.behaviour.drop_responses = true;
        harness.run(secs(30));
        harness.engine.behaviour.drop_responses = false;
        harness.run(secs(150));
        let attempt = harness.status(1).attempt;
        let phase = harness.phase(1);
        // A pull has a longer timeout, so it is still pending.
        let pulling = elapsed_ms == 10;
        assert_eq!(
            (attempt, phase),
            (0, if pulling { Preparing } else { Running }),
            "at {elapsed_ms} ms"
        );
        assert!(harness.listings() > 0 || pulling);
    }
}

#[test]
fn task_is_rejected_when_every_create_is_interrupted() {
    let mut harness = Harness::new();
    harness.engine.behaviour.create = Err(OpError::Unreachable("broken pipe".into()));
    harness.assign(assignment(1, DesiredState::Running, spec()));
    harness.run(secs(60));
    let first = harness
        .statuses
        .iter()
        .find(|s| s.phase == Rejected)
        .expect("the task is eventually rejected");
    assert_eq!(
        first.error,
        "gave up after 5 tries: engine unreachable: broken pipe"
    );
    assert!(harness.listings() >= 5);
}

#[test]
fn task_is_rejected_when_pull_times_out() {
    let mut harness = Harness::new();
    harness.engine.behaviour.pull = Ok(secs(100_000));
    harness.assign(assignment(1, DesiredState::Running, spec()));
    harness.run(peer_model::limits::PULL_TIMEOUT + secs(1));
    assert_eq!(
        (harness.phase(1), harness.status(1).error.as_str()),
        (Rejected, "pull timed out: no response from the engine")
    );
}

#[test]
fn late_response_is_ignored() {
    let mut harness = Harness::running(spec());
    for op in 0..100 {
        let result = Err(OpError::Refused("late".into()));
        harness.executor.handle_engine(
            EngineEvent::Done {
                op: OpId(op),
                result,
            },
            harness.now(),
        );
    }
    harness.run(secs(10));
    assert_eq!((harness.phase(1), harness.ops.len()), (Running, 3));
}

#[test]
fn restarted_agent_adopts_container_without_new_status() {
    let mut harness = Harness::running(publishing(80));
    let status_count = harness.statuses.len();
    let op_count = harness.ops.len();
    harness.restart_agent();
    harness.run(secs(100));
    assert_eq!(
        (harness.statuses.len(), harness.ops.len()),
        (status_count, op_count)
    );
    assert_eq!(harness.phase(1), Running);
    assert!(harness.executor.current_container(task_id(1)).is_some());
}

#[test]
fn restarted_agent_resumes_from_any_step() {
    for elapsed_ms in STEPS_MS {
        for downtime in [0, 5, 500] {
            let mut harness = Harness::new();
            harness.assign(assignment(1, DesiredState::Running, publishing(80)));
            harness.run(Duration::from_millis(elapsed_ms));
            harness.restart_agent();
            harness.run(Duration::from_millis(downtime));
            harness.restart_agent();
            harness.run(secs(5));
            let status = harness.status(1);
            assert_eq!(
                (status.attempt, status.phase),
                (0, Running),
                "at {elapsed_ms} ms"
            );
            assert_eq!(harness.engine.containers.len(), 1);
        }
    }
}

#[test]
fn restarted_agent_resumes_shutdown() {
    for auto_confirm in [false, true] {
        let mut harness = Harness::running(publishing(80));
        harness.auto_confirm_routing = auto_confirm;
        harness.set_desired(1, DesiredState::Shutdown);
        harness.run(Duration::from_millis(5));
        harness.restart_agent();
        harness.run(secs(20));
        assert_eq!(harness.phase(1), Shutdown);
        assert!(!harness.engine.is_running(&harness.container_name(1, 0)));
    }
}

#[test]
fn lost_status_is_rebuilt_from_container() {
    let mut harness = Harness::running(spec());
    let old = harness.stored_statuses.clone();
    harness
        .engine
        .exit(&harness.container_name(1, 0), 1, harness.mono);
    harness.run(secs(10));
    harness.stored_statuses = old;
    harness.restart_agent();
    harness.run(secs(5));
    let status = harness.status(1);
    assert_eq!(
        (status.attempt, status.phase, status.past_attempts.len()),
        (1, Running, 1)
    );
    assert_eq!(
        harness
            .op_names()
            .iter()
            .filter(|op| **op == "start")
            .count(),
        2,
        "nothing is started again"
    );
}

#[test]
fn restart_delay_survives_agent_restart() {
    let mut harness = Harness::running(spec());
    harness
        .engine
        .exit(&harness.container_name(1, 0), 1, harness.mono);
    harness.run(secs(1));
    harness.restart_agent();
    harness.run(secs(3));
    assert_eq!(harness.status(1).attempt, 0);
    harness.run(secs(2));
    assert_eq!((harness.status(1).attempt, harness.phase(1)), (1, Running));
}

#[test]
fn container_stopped_by_outage_restarts_immediately() {
    for code in [0, 137] {
        let mut on_failure = spec();
        on_failure.task.restart.condition = RestartCondition::OnFailure;
        let mut harness = Harness::running(on_failure);
        harness.run(secs(60));
        harness.engine.disconnect(harness.mono, false, false);
        harness
            .engine
            .exit(&harness.container_name(1, 0), code, harness.mono);
        harness.run(secs(20));
        harness.engine.connect(harness.mono);
        harness.run(Duration::from_millis(100));
        assert!(
            harness.phases(1).contains(&(0, Failed)),
            "the failure is published"
        );
        assert_eq!(
            (harness.status(1).attempt, harness.phase(1)),
            (1, Running),
            "exit code {code}"
        );
    }
}

#[test]
fn task_restarts_immediately_after_reboot() {
    let mut harness = Harness::running(spec());
    harness.engine.disconnect(harness.mono, false, false);
    harness
        .engine
        .exit(&harness.container_name(1, 0), 0, harness.mono);
    harness.restart_agent();
    harness.run(secs(5));
    harness.engine.connect(harness.mono);
    harness.run(Duration::from_millis(100));
    assert_eq!((harness.status(1).attempt, harness.phase(1)), (1, Running));
}

#[test]
fn reboots_do_not_count_toward_max_attempts() {
    let mut flaky = spec();
    flaky.task.restart.max_attempts = 2;
    let mut harness = Harness::running(flaky);
    for attempt in 0..3 {
        harness.engine.disconnect(harness.mono, false, false);
        harness
            .engine
            .exit(&harness.container_name(1, attempt), 255, harness.mono);
        harness.restart_agent();
        harness.engine.connect(harness.mono);
        harness.run(secs(20));
        assert_eq!(
            (harness.status(1).attempt, harness.phase(1)),
            (attempt + 1, Running)
        );
    }
    for attempt in 3..6 {
        assert_eq!(
            (harness.status(1).attempt, harness.phase(1)),
            (attempt, Running)
        );
        harness
            .engine
            .exit(&harness.container_name(1, attempt), 1, harness.mono);
        harness.run(secs(20));
    }
    assert!(
        harness.status(1).will_not_restart,
        "two restarts after real failures exhaust the limit"
    );
}

#[test]
fn reboot_during_last_attempt_restarts_service_but_not_job() {
    assert_eq!(reboot_during_last_attempt(Mode::Global), (2, false));
    assert_eq!(reboot_during_last_attempt(Mode::GlobalJob), (1, true));
}

/// Returns the task's attempt number after the reboot, and whether it has given up.
fn reboot_during_last_attempt(mode: Mode) -> (u32, bool) {
    let mut flaky = spec();
    flaky.mode = mode;
    flaky.task.restart.max_attempts = 1;
    let mut harness = Harness::running(flaky);
    let first = harness.container_name(1, 0);
    harness.engine.exit(&first, 1, harness.mono);
    harness.run(secs(20));

    let second = harness.container_name(1, 1);
    harness.engine.disconnect(harness.mono, false, false);
    harness.engine.exit(&second, 255, harness.mono);
    harness.restart_agent();
    harness.engine.connect(harness.mono);
    harness.run(secs(20));

    let status = harness.status(1);
    (status.attempt, status.will_not_restart)
}

fn never_restarting(mut spec: ServiceSpec) -> ServiceSpec {
    spec.task.restart.condition = RestartCondition::None;
    spec
}

fn evicted(spec: ServiceSpec) -> Assignment {
    let mut evicted = assignment(1, DesiredState::Running, spec);
    evicted.task.is_evicted = true;
    evicted.task.message = "node is drained".to_owned();
    evicted
}

#[test]
fn evicted_task_ends_permanently_in_every_step() {
    for ms in STEPS_MS {
        let once = never_restarting(spec());
        let mut harness = Harness::new();
        harness.assign(assignment(1, DesiredState::Running, once.clone()));
        harness.run(Duration::from_millis(ms));

        harness.assign(evicted(once));
        harness.run(secs(60));

        let status = harness.status(1);
        assert_eq!(status.error, "node is drained", "after {ms} ms");
        assert!(status.will_not_restart && status.has_exited(), "{status:?}");
    }
}

#[test]
fn evicted_task_is_signalled_only_after_deregistration() {
    let once = never_restarting(publishing(80));
    let mut harness = Harness::running(once.clone());
    harness.auto_confirm_routing = false;

    harness.assign(evicted(once));
    harness.run(secs(1));
    assert_eq!(harness.first_op_time("stop"), None);

    harness.confirm_deregistered(1);
    harness.confirm_drained(1);
    assert_eq!(harness.first_op_time("stop"), Some(harness.mono));
}

#[test]
fn externally_removed_container_is_replaced() {
    let mut harness = Harness::running(spec());
    harness.run(secs(60));
    harness
        .engine
        .remove_externally(&harness.container_name(1, 0), harness.mono);
    harness.run(secs(1));
    assert_eq!(
        (harness.phase(1), harness.status(1).error.as_str()),
        (Failed, "container is gone")
    );
    harness.run(secs(6));
    assert_eq!((harness.status(1).attempt, harness.phase(1)), (1, Running));

    let mut harness = Harness::running(spec());
    harness.restart_agent();
    harness.engine.containers.clear();
    harness.engine.agent_died();
    harness.engine.connect(harness.mono);
    harness.run(secs(1));
    assert_eq!(
        (harness.status(1).attempt, harness.phase(1)),
        (1, Running),
        "a container lost during agent downtime restarts immediately"
    );
}

#[test]
fn container_lost_during_outage_is_no_crash() {
    for agent_restarts in [true, false] {
        let mut harness = Harness::running(spec());
        harness.run(secs(60));

        if agent_restarts {
            harness.restart_agent();
            harness.engine.agent_died();
        } else {
            harness.engine.disconnect(harness.mono, false, false);
            harness.run(secs(1));
        }
        harness.engine.containers.clear();
        harness.engine.connect(harness.mono);
        harness.run(secs(10));

        let status = harness.status(1);
        assert_eq!((status.attempt, status.phase), (1, Running));
        assert_eq!(status.crash_count(), 0, "{status:?}");
    }
}

#[test]
fn one_stale_listing_does_not_fail_new_container() {
    let mut harness = Harness::running(spec());
    harness
        .executor
        .handle_engine(EngineEvent::Observed(Vec::new()), harness.now());
    harness.run(secs(5));
    assert_eq!((harness.status(1).attempt, harness.phase(1)), (0, Running));
    assert_eq!(harness.listings(), 1);
}

#[test]
fn repeated_listings_change_nothing() {
    let mut harness = Harness::running(publishing(80));
    let status_count = harness.statuses.len();
    let op_count = harness.ops.len();
    for _ in 0..10 {
        harness.engine.send_listing(harness.mono);
        harness.run(secs(1));
    }
    assert_eq!(
        (harness.statuses.len(), harness.ops.len()),
        (status_count, op_count)
    );
}

#[test]
fn running_container_of_earlier_attempt_is_removed() {
    let mut harness = Harness::running(spec());
    harness
        .engine
        .exit(&harness.container_name(1, 0), 1, harness.mono);
    harness.run(secs(10));
    let mut stale = harness.engine.containers[&harness.container_name(1, 1)].clone();
    (stale.name, stale.attempt) = (harness.container_name(1, 0), 0);
    harness.engine.containers.insert(stale.name.clone(), stale);
    harness.engine.send_listing(harness.mono);
    harness.run(secs(1));
    assert_eq!(
        harness.engine.containers.keys().collect::<Vec<_>>(),
        [&harness.container_name(1, 1)]
    );
    assert_eq!((harness.status(1).attempt, harness.phase(1)), (1, Running));
}

#[test]
fn containers_of_unknown_tasks_are_counted_and_left_alone() {
    let mut harness = Harness::running(spec());
    let mut other = harness.engine.containers[&harness.container_name(1, 0)].clone();
    (other.name, other.task) = ("web.9.other".into(), task_id(99));
    harness.engine.containers.insert(other.name.clone(), other);
    harness.engine.send_listing(harness.mono);
    harness.run(secs(1_000));
    assert_eq!(
        (
            harness.executor.orphaned_tasks().len(),
            harness.engine.containers.len()
        ),
        (1, 2)
    );
}

#[test]
fn executor_requests_listing_when_engine_sends_none() {
    let mut harness = Harness::new();
    harness.engine.suppress_listings = true;
    harness.assign(assignment(1, DesiredState::Running, spec()));
    harness.run(secs(5));
    assert_eq!(harness.phase(1), Running);

    let mut harness = Harness::disconnected();
    harness.engine.up = true;
    harness
        .executor
        .handle_engine(EngineEvent::Reachable(EngineInfo::default()), harness.now());
    harness.assign(assignment(1, DesiredState::Running, spec()));
    harness.run(secs(7));
    assert_eq!(harness.phase(1), Running);
}

/// Regression: the successor started while the old container still held its port, volume and GPU.
#[test]
fn successor_starts_after_failed_predecessor_stops() {
    let mut harness = Harness::running(spec());
    harness.engine.behaviour.stop = Err(OpError::Unreachable("busy".into()));
    let mut next = assignment(2, DesiredState::Ready, spec());
    next.task.replaces = Some(task_id(1));
    harness.assign(next);
    harness.engine.set_health(
        &harness.container_name(1, 0),
        Health::Unhealthy,
        harness.mono,
    );
    harness.run(secs(2));
    assert_eq!((harness.phase(1), harness.phase(2)), (Failed, Ready));
    // The leader considers the old task ended and starts the successor.
    harness.set_desired(2, DesiredState::Running);
    harness.set_desired(1, DesiredState::Shutdown);
    harness.run(secs(2));
    assert!(harness.engine.is_running(&harness.container_name(1, 0)) && harness.phase(2) == Ready);
    harness.engine.behaviour.stop = Ok(());
    harness.run(secs(60));
    assert_eq!(harness.phase(2), Running);
}

/// The leader saw task 1 fail and started task 2, but the node has restarted task 1 since.
#[test]
fn task_waits_for_restarted_task_of_its_service_on_its_volume() {
    let with_volume = |id| Assignment {
        volumes: vec!["data".to_owned()],
        ..assignment(id, DesiredState::Running, spec())
    };
    let mut harness = Harness::new();
    harness.assign(with_volume(1));
    harness.run(secs(1));

    let first_attempt = harness.container_name(1, 0);
    harness.engine.exit(&first_attempt, 1, harness.mono);
    harness.run(secs(30));
    assert!(harness.engine.is_running(&harness.container_name(1, 1)));

    harness.assign(with_volume(2));
    harness.run(secs(5));
    assert_eq!(harness.phase(2), Ready);

    harness.set_desired(1, DesiredState::Shutdown);
    harness.run(secs(60));
    assert_eq!(harness.phase(2), Running);
}

#[test]
fn task_waits_for_stopping_task_of_other_service_on_its_volume() {
    let mut harness = Harness::running(spec());
    let with_volume = |assignment| Assignment {
        volumes: vec!["data".to_owned()],
        ..assignment
    };
    harness.engine.behaviour.stop = Err(OpError::Unreachable("busy".into()));
    harness.assign(with_volume(assignment(1, DesiredState::Remove, spec())));
    let mut next = with_volume(assignment(2, DesiredState::Running, spec()));
    next.task.service = peer_model::ids::ServiceId::from_u128(99);
    harness.assign(next);
    harness.run(secs(5));
    assert!(harness.engine.is_running(&harness.container_name(1, 0)) && harness.phase(2) == Ready);
    harness.engine.behaviour.stop = Ok(());
    harness.run(secs(60));
    assert_eq!(harness.phase(2), Running);
}

/// Returns a running task of the service `service` that writes to the volume `data`.
fn writer(id: u128, service: u128) -> Assignment {
    let mut spec = spec();
    spec.task.container.mounts.push(peer_model::spec::Mount {
        kind: peer_model::spec::MountKind::Volume,
        source: Some("data".to_owned()),
        target: "/data".to_owned(),
        read_only: false,
        options: Default::default(),
    });

    let mut writer = assignment(id, DesiredState::Running, spec);
    writer.task.service = peer_model::ids::ServiceId::from_u128(service);
    writer.volumes = vec!["data".to_owned()];
    writer
}

#[test]
fn writer_waits_without_timeout_for_container_of_other_service() {
    let mut harness = Harness::new();

    // A service with several replicas has no volume of its own, but writes to this one.
    harness.assign(Assignment {
        volumes: Vec::new(),
        ..writer(1, 5)
    });
    harness.run(secs(1));
    harness.engine.behaviour.stop = Err(OpError::Refused("permission denied".into()));
    harness.set_desired(1, DesiredState::Remove);

    harness.assign(writer(2, 99));
    harness.run(secs(600));
    let old = harness.container_name(1, 0);
    assert_eq!(harness.phase(2), Ready);
    assert_eq!(
        harness.status(2).message,
        format!("waiting for container {old} to stop writing to volume data")
    );

    harness.engine.behaviour.stop = Ok(());
    harness.run(secs(60));
    assert_eq!(harness.phase(2), Running);
}

#[test]
fn writer_waits_for_container_of_unknown_task_and_names_the_command() {
    let mut harness = Harness::running(spec());
    let mut orphan = harness.engine.containers[&harness.container_name(1, 0)].clone();
    orphan.name = "db.1.unknown".into();
    orphan.task = task_id(99);
    orphan.written_volumes = vec!["data".to_owned()];
    harness
        .engine
        .containers
        .insert(orphan.name.clone(), orphan);
    harness.engine.send_listing(harness.mono);
    harness.run(secs(1));

    harness.assign(writer(2, 6));
    harness.run(secs(600));
    assert_eq!(harness.phase(2), Ready);
    assert!(harness.status(2).message.contains("db.1.unknown"));
    assert!(harness.status(2).message.contains("`docker stop`"));

    harness.engine.containers.remove("db.1.unknown");
    harness.engine.send_listing(harness.mono);
    harness.run(secs(5));
    assert_eq!(harness.phase(2), Running);
}

#[test]
fn writer_starts_beside_service_that_keeps_using_the_volume() {
    let mut harness = Harness::new();
    harness.assign(writer(1, 5));
    harness.assign(writer(2, 6));
    harness.run(secs(2));
    assert_eq!((harness.phase(1), harness.phase(2)), (Running, Running));

    // The first service is being updated, and its old task stops slowly.
    harness.engine.behaviour.stop = Err(OpError::Refused("permission denied".into()));
    harness.set_desired(1, DesiredState::Shutdown);
    harness.assign(writer(3, 5));
    harness.assign(writer(4, 7));
    harness.run(secs(5));
    assert_eq!((harness.phase(3), harness.phase(4)), (Ready, Running));
}

#[test]
fn successor_starts_after_timeout_when_predecessor_cannot_stop() {
    let mut harness = Harness::running(spec());
    harness.engine.behaviour.stop = Err(OpError::Refused("permission denied".into()));
    let mut next = assignment(2, DesiredState::Running, spec());
    next.task.replaces = Some(task_id(1));
    harness.set_desired(1, DesiredState::Shutdown);
    harness.run(secs(1));
    harness.assign(next);
    harness.run(secs(60));
    assert_eq!(harness.phase(2), Ready);
    harness.run(secs(60));
    assert_eq!(harness.phase(2), Running);
}

#[test]
fn exited_process_is_reported_until_the_engine_has_the_result() {
    let mut harness = Harness::running(spec());
    let task = task_id(1);
    let pid = harness.status(1).pid.unwrap();

    harness.handle_engine(EngineEvent::ProcessExited { task, pid: pid + 1 });
    harness.run(secs(1));
    assert!(!harness.status(1).has_lost_process);

    harness.handle_engine(EngineEvent::ProcessExited { task, pid });
    harness.run(secs(1));
    assert!(harness.status(1).has_lost_process);

    let name = harness.container_name(1, 0);
    harness.engine.exit(&name, 1, harness.mono);
    harness.run(secs(1));
    assert_eq!(harness.phase(1), Failed);
    assert!(!harness.status(1).has_lost_process);
}
