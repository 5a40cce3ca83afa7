//! Tests of stopping and removing tasks: order of steps, timeouts, and the need for an explicit
//! instruction.

use super::*;
use TaskPhase::*;
use peer_model::limits::{DEREGISTER_TIMEOUT, DRAIN_GRACE};

#[test]
fn published_task_is_deregistered_and_drained_before_stop() {
    let mut harness = Harness::running(publishing(80));
    harness.auto_confirm_routing = false;
    harness.set_desired(1, DesiredState::Shutdown);
    harness.run(secs(2));
    assert_eq!(
        (
            harness.deregistrations.len(),
            harness.drains.len(),
            harness.first_op_time("stop")
        ),
        (1, 0, None)
    );
    harness.confirm_drained(1);
    assert_eq!(
        harness.first_op_time("stop"),
        None,
        "a drain confirmation before deregistration is ignored"
    );
    harness.confirm_deregistered(1);
    harness.confirm_deregistered(1);
    harness.run(secs(2));
    assert_eq!(
        (harness.drains.len(), harness.first_op_time("stop")),
        (1, None)
    );
    harness.confirm_drained(1);
    assert_eq!(harness.first_op_time("stop"), Some(harness.mono));
    assert_eq!(
        harness.phase(1),
        Running,
        "the phase changes only after the container has stopped"
    );
    harness.run(secs(1));
    assert_eq!(
        (harness.phase(1), harness.status(1).exit_code),
        (Shutdown, Some(143))
    );
    assert!(
        harness
            .engine
            .containers
            .contains_key(&harness.container_name(1, 0)),
        "kept for its logs"
    );
    assert_eq!(harness.executor.deadline(), None);
}

#[test]
fn late_start_from_previous_agent_does_not_run_stopped_task() {
    let mut harness = Harness::new();
    harness.engine.behaviour.start_time = secs(3);
    harness.assign(assignment(1, DesiredState::Running, spec()));
    harness.run(secs(1));
    assert_eq!(harness.phase(1), Starting);

    harness.restart_agent();
    harness.engine.behaviour.remove = Err(OpError::Refused("device is busy".into()));
    harness.set_desired(1, DesiredState::Shutdown);
    harness.run(secs(1));
    assert_eq!(harness.phase(1), Starting, "the container can still start");

    harness.run(secs(5));
    assert_eq!(harness.phase(1), Shutdown);
    assert!(!harness.engine.is_running(&harness.container_name(1, 0)));
}

#[test]
fn failed_task_is_reported_as_stopping_until_its_container_exits() {
    let mut harness = Harness::running(spec());
    let name = harness.container_name(1, 0);

    harness.engine.behaviour.stop = Err(OpError::Refused("device is busy".into()));
    harness
        .engine
        .set_health(&name, Health::Unhealthy, harness.mono);
    harness.run(secs(1));
    assert!(harness.status(1).is_stopping());

    harness.engine.exit(&name, 137, harness.mono);
    harness.run(secs(1));
    assert_eq!(harness.phase(1), Failed);
    assert!(!harness.status(1).is_stopping());
}

#[test]
fn deregistration_and_drain_time_out() {
    let mut harness = Harness::running(publishing(80));
    harness.auto_confirm_routing = false;
    let stop_requested_at = harness.mono;
    harness.set_desired(1, DesiredState::Shutdown);
    harness.run(secs(60));
    assert_eq!(
        harness.drains[0].0.since(stop_requested_at),
        DEREGISTER_TIMEOUT
    );
    assert_eq!(
        harness
            .first_op_time("stop")
            .unwrap()
            .since(stop_requested_at),
        DEREGISTER_TIMEOUT + DRAIN_GRACE
    );
    assert_eq!(harness.phase(1), Shutdown);
}

#[test]
fn short_stop_grace_limits_drain_and_is_passed_to_engine() {
    let mut web = publishing(80);
    web.task.container.stop_grace = Some(secs(2));
    web.task.container.stop_signal = Some("SIGQUIT".into());
    let mut harness = Harness::running(web);
    harness.auto_confirm_routing = false;
    harness.set_desired(1, DesiredState::Shutdown);
    harness.confirm_deregistered(1);
    let deregistered_at = harness.mono;
    harness.run(secs(5));
    assert_eq!(
        harness
            .first_op_time("stop")
            .unwrap()
            .since(deregistered_at),
        secs(2)
    );
    let stop = EngineOp::Stop {
        name: harness.container_name(1, 0),
        signal: Some("SIGQUIT".into()),
        grace: secs(2),
    };
    assert!(harness.ops.iter().any(|(_, op)| *op == stop));
}

#[test]
fn task_without_published_ports_stops_immediately() {
    let mut harness = Harness::running(spec());
    harness.set_desired(1, DesiredState::Shutdown);
    assert_eq!(harness.first_op_time("stop"), Some(harness.mono));
    assert!(harness.deregistrations.is_empty());
}

#[test]
fn task_is_deregistered_when_port_was_published_later() {
    let mut harness = Harness::running(spec());
    let mut published = assignment(1, DesiredState::Shutdown, spec());
    published.ingress = true;
    harness.assign(published);
    assert_eq!(harness.deregistrations.len(), 1);
}

#[test]
fn exit_during_shutdown_is_reported_as_shutdown() {
    let mut harness = Harness::running(publishing(80));
    harness.auto_confirm_routing = false;
    harness.set_desired(1, DesiredState::Shutdown);
    harness
        .engine
        .exit(&harness.container_name(1, 0), 1, harness.mono);
    harness.run(secs(1));
    assert_eq!(
        (
            harness.phase(1),
            harness.status(1).exit_code,
            harness.status(1).error.as_str()
        ),
        (Shutdown, Some(1), "")
    );
    assert_eq!(harness.first_op_time("stop"), None);
}

#[test]
fn unstarted_container_is_removed_without_stop() {
    let mut harness = Harness::new();
    harness.assign(assignment(1, DesiredState::Ready, spec()));
    harness.run(secs(1));
    harness.set_desired(1, DesiredState::Shutdown);
    assert_eq!(harness.phase(1), Shutdown);
    harness.run(secs(1));
    assert_eq!(harness.op_names(), ["pull", "create", "remove"]);
    assert!(harness.engine.containers.is_empty());
}

#[test]
fn slow_pull_does_not_delay_shutdown() {
    let mut harness = Harness::new();
    harness.engine.behaviour.pull = Ok(secs(1_000));
    harness.assign(assignment(1, DesiredState::Running, spec()));
    harness.run(secs(1));
    harness.set_desired(1, DesiredState::Shutdown);
    assert_eq!(harness.phase(1), Shutdown);
    harness.run(secs(2_000));
    assert_eq!(harness.op_names(), ["pull"]);
}

#[test]
fn removal_during_create_or_start_leaves_no_container() {
    for step_ms in [25, 35, 45] {
        let mut harness = Harness::new();
        harness.assign(assignment(1, DesiredState::Running, publishing(80)));
        harness.run(Duration::from_millis(step_ms));
        harness.set_desired(1, DesiredState::Remove);
        harness.run(secs(5));
        assert_eq!(harness.phase(1), Shutdown, "at {step_ms} ms");
        assert!(harness.engine.containers.is_empty(), "at {step_ms} ms");
        assert!(harness.deregistrations.is_empty(), "it never served");
    }
}

#[test]
fn shutdown_cancels_pending_restart() {
    let mut harness = Harness::running(spec());
    harness
        .engine
        .exit(&harness.container_name(1, 0), 1, harness.mono);
    harness.run(secs(1));
    harness.set_desired(1, DesiredState::Shutdown);
    harness.run(secs(100));
    assert_eq!(
        (
            harness.phase(1),
            harness.status(1).attempt,
            harness.status(1).retry_at
        ),
        (Failed, 0, None)
    );
}

#[test]
fn desired_remove_removes_the_container_too() {
    let mut harness = Harness::running(publishing(80));
    harness.set_desired(1, DesiredState::Remove);
    harness.run(secs(1));
    assert_eq!(harness.phase(1), Shutdown);
    assert!(harness.engine.containers.is_empty());
    assert_eq!(harness.op_names()[3..], ["probe", "stop", "remove"]);
}

#[test]
fn failed_stop_is_reported_and_retried() {
    let mut harness = Harness::running(spec());
    harness.engine.behaviour.stop = Err(OpError::Refused("permission denied".into()));
    harness.set_desired(1, DesiredState::Shutdown);
    harness.run(secs(100));
    let status = harness.status(1);
    assert_eq!(
        (status.phase, status.message.as_str()),
        (
            Running,
            "the container can't be stopped yet: permission denied"
        )
    );
    let tries = harness
        .op_names()
        .iter()
        .filter(|op| **op == "stop")
        .count();
    assert!((4..20).contains(&tries), "{tries} tries");
    harness.engine.behaviour.stop = Ok(());
    harness.run(secs(40));
    assert_eq!(harness.phase(1), Shutdown);
}

#[test]
fn failed_removal_does_not_block_next_attempt() {
    let mut harness = Harness::running(spec());
    harness.engine.behaviour.remove = Err(OpError::Refused("device busy".into()));
    harness
        .engine
        .exit(&harness.container_name(1, 0), 1, harness.mono);
    harness.run(secs(10));
    harness
        .engine
        .exit(&harness.container_name(1, 1), 1, harness.mono);
    harness.run(secs(10));
    assert_eq!(
        (
            harness.status(1).attempt,
            harness.phase(1),
            harness.engine.containers.len()
        ),
        (2, Running, 3)
    );
    harness.engine.behaviour.remove = Ok(());
    harness.run(secs(30));
    assert_eq!(
        harness.engine.containers.len(),
        2,
        "the last exited container is kept for its logs"
    );
}

#[test]
fn remove_task_deletes_container_without_publishing_status() {
    let mut harness = Harness::running(publishing(80));
    let status_count = harness.statuses.len();
    harness.remove_task(1);
    assert!(harness.executor.status(task_id(1)).is_none());
    harness.run(secs(5));
    assert!(harness.engine.containers.is_empty());
    assert_eq!(
        (harness.deregistrations.len(), harness.statuses.len()),
        (1, status_count)
    );
    assert!(harness.executor.tasks.is_empty());
    assert_eq!(harness.executor.deadline(), None);
}

#[test]
fn removing_ended_task_deletes_retained_container() {
    let mut harness = Harness::running(spec());
    harness.set_desired(1, DesiredState::Shutdown);
    harness.run(secs(1));
    harness.remove_task(1);
    harness.run(secs(1));
    assert!(harness.engine.containers.is_empty() && harness.executor.tasks.is_empty());
}

#[test]
fn task_removed_during_agent_downtime_stops_gracefully() {
    let mut harness = Harness::running(publishing(80));
    harness.assignments.clear();
    harness.restart_agent();
    harness.run(secs(1));
    assert_eq!(
        harness.executor.orphaned_tasks().len(),
        1,
        "the container is left alone until its task is removed"
    );
    harness.auto_confirm_routing = false;
    harness.remove_task(1);
    harness.run(secs(1));
    assert_eq!(
        (harness.deregistrations.len(), harness.first_op_time("stop")),
        (1, None)
    );
    harness.confirm_deregistered(1);
    harness.confirm_drained(1);
    harness.run(secs(1));
    assert!(harness.engine.containers.is_empty() && harness.executor.tasks.is_empty());
}

#[test]
fn removing_unknown_task_sends_no_operation() {
    let mut harness = Harness::new();
    harness.remove_task(9);
    assert!(harness.executor.tasks.is_empty() && harness.ops.is_empty());
    let mut disconnected = Harness::disconnected();
    disconnected.remove_task(9);
    disconnected.engine.connect(disconnected.mono);
    disconnected.run(secs(1));
    assert!(disconnected.executor.tasks.is_empty() && disconnected.ops.is_empty());
}

/// Regression: `peer node rm --force` on a live node left its containers running unmanaged.
#[test]
fn removed_node_stops_existing_and_late_containers() {
    let mut harness = Harness::running(spec());
    let add_unknown_container = |harness: &mut Harness, name: &str, task: u128| {
        let mut other = harness.engine.containers.values().next().unwrap().clone();
        (other.name, other.task) = (name.into(), task_id(task));
        harness.engine.containers.insert(other.name.clone(), other);
        harness.engine.send_listing(harness.mono);
        harness.run(secs(1));
    };
    add_unknown_container(&mut harness, "web.9.unknown", 99);
    assert_eq!(harness.executor.orphaned_tasks().len(), 1);
    let original_assignment = harness.assignments.remove(&task_id(1)).unwrap();
    harness.executor.remove_all_tasks(harness.now());
    add_unknown_container(&mut harness, "web.8.late", 98);
    harness.executor.assign(original_assignment, harness.now());
    harness.run(secs(60));
    assert_eq!(
        harness.engine.containers.keys().collect::<Vec<_>>(),
        [""; 0],
        "all containers are removed and none is created"
    );
    assert!(harness.executor.is_idle());
    assert_eq!(
        harness
            .op_names()
            .iter()
            .filter(|op| **op == "stop")
            .count(),
        3,
        "{:?}",
        harness.op_names()
    );
}

#[test]
fn removed_node_is_not_idle_before_engine_state_is_known() {
    let mut harness = Harness::disconnected();
    harness.executor.remove_all_tasks(harness.now());
    assert!(
        !harness.executor.is_idle(),
        "the containers have not been listed yet"
    );
    harness
        .executor
        .handle_engine(EngineEvent::Unreachable("gone".into()), harness.now());
    assert!(
        harness.executor.is_idle(),
        "an unreachable engine is not waited for"
    );
}

#[test]
fn machine_shutdown_stops_task_after_deregistration_and_next_agent_restarts_it() {
    let mut harness = Harness::running(publishing(80));
    harness.auto_confirm_routing = false;

    harness.executor.stop_for_shutdown(harness.now());
    harness.process_outputs();
    harness.run(secs(1));
    assert_eq!(harness.first_op_time("stop"), None);
    assert_eq!(harness.executor.tasks_to_stop().len(), 1);

    harness.confirm_deregistered(1);
    harness.confirm_drained(1);
    harness.run(secs(60));
    assert_eq!(
        harness.status(1).error,
        "stopped because the machine shut down"
    );
    assert!(harness.executor.tasks_to_stop().is_empty());

    harness.restart_agent();
    harness.run(secs(5));
    let status = harness.status(1);
    assert_eq!(status.phase, TaskPhase::Running);
    assert_eq!((status.outage_restarts, status.crash_count()), (1, 0));
}

#[test]
fn task_that_is_moved_during_machine_shutdown_is_not_failed() {
    let mut harness = Harness::running(publishing(80));
    harness.auto_confirm_routing = false;
    harness.executor.stop_for_shutdown(harness.now());
    harness.process_outputs();
    harness.run(secs(1));

    harness.set_desired(1, DesiredState::Shutdown);
    harness.confirm_deregistered(1);
    harness.confirm_drained(1);
    harness.run(secs(60));

    assert_eq!(harness.phase(1), Shutdown);
    assert_eq!(harness.status(1).error, "");
}

#[test]
fn container_that_exits_before_the_shutdown_signal_keeps_its_result() {
    let mut once = publishing(80);
    once.task.restart.condition = peer_model::spec::RestartCondition::None;
    let mut harness = Harness::running(once);
    harness.auto_confirm_routing = false;
    harness.executor.stop_for_shutdown(harness.now());
    harness.process_outputs();

    let name = harness.container_name(1, 0);
    harness.engine.exit(&name, 0, harness.mono);
    harness.run(secs(1));

    assert_eq!(harness.phase(1), TaskPhase::Complete);
}
