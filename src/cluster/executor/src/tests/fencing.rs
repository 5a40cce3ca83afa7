//! Tests of fencing: an at-most-once task runs only while it has a valid permit.

use super::*;
use peer_model::engine::ContainerState;
use peer_model::tasks::TaskPhase::{Complete, Failed, Ready, Running, Shutdown};
use peer_model::wire::message::PermitRequest;

fn at_most_once_spec() -> ServiceSpec {
    let mut service_spec = spec();
    service_spec.task.container.stop_after_disconnect = Some(secs(30));
    service_spec
}

impl Harness {
    /// Grants a permit for a request that was sent `ago` before now.
    fn grant_permit(&mut self, id: u128, ago: Duration) {
        self.executor
            .handle_permit(task_id(id), self.mono - ago, self.now());
        self.process_outputs();
    }

    fn permit_request(&mut self) -> Option<(bool, bool)> {
        let requests: Vec<PermitRequest> = self.executor.permit_requests(self.mono);
        requests
            .first()
            .map(|request| (request.may_be_running, request.permit_valid))
    }
}

#[test]
fn task_starts_with_permit_and_stops_when_it_expires() {
    let mut harness = Harness::new();
    harness.assign(assignment(1, DesiredState::Running, at_most_once_spec()));
    harness.run(secs(100));
    assert_eq!(
        (
            harness.op_names(),
            harness.phase(1),
            harness.permit_request()
        ),
        (vec!["pull", "create"], Ready, Some((false, false)))
    );
    assert!(harness.status(1).message.contains("waiting for a permit"));
    harness.grant_permit(1, secs(16));
    harness.run(secs(1));
    assert_eq!(
        harness.phase(1),
        Ready,
        "a permit with less than half of its lifetime left starts nothing"
    );
    harness.grant_permit(1, secs(0));
    let granted_at = harness.mono;
    harness.run(secs(20));
    assert_eq!(
        (harness.phase(1), harness.permit_request()),
        (Running, Some((true, true)))
    );
    // The request was sent 5 s ago, so the permit is valid for another 25 s.
    harness.grant_permit(1, secs(5));
    harness.run(secs(24));
    assert_eq!(harness.phase(1), Running);
    harness.run(secs(10));
    assert_eq!(harness.first_op_time("stop"), Some(granted_at + secs(45)));
    let status = harness.status(1).clone();
    assert_eq!(
        (status.attempt, status.phase),
        (1, Ready),
        "the next attempt is prepared"
    );
    assert_eq!(
        status.past_attempts[0].error,
        "stopped itself: no contact with the leader for 30 s"
    );
    assert_eq!(harness.permit_request(), Some((false, false)));
    harness.grant_permit(1, secs(0));
    harness.run(secs(1));
    assert_eq!((harness.status(1).attempt, harness.phase(1)), (1, Running));
}

#[test]
fn stopped_task_releases_permit() {
    let mut harness = Harness::new();
    harness.assign(assignment(1, DesiredState::Running, at_most_once_spec()));
    harness.run(secs(1));
    harness.grant_permit(1, secs(0));
    harness.run(secs(1));
    harness.set_desired(1, DesiredState::Shutdown);
    assert_eq!(
        harness.permit_request(),
        Some((true, true)),
        "the permit is held until the task has stopped"
    );
    harness.run(secs(15));
    assert_eq!(
        (harness.phase(1), harness.permit_request()),
        (Shutdown, None)
    );
    assert!(harness.executor.permit_expiries().is_empty());
}

#[test]
fn adopted_container_runs_until_stored_permit_expires() {
    let start = |restored: bool| {
        let mut harness = Harness::new();
        harness.assign(assignment(1, DesiredState::Running, at_most_once_spec()));
        harness.run(secs(1));
        harness.grant_permit(1, secs(0));
        let until = harness.mono + secs(30);
        harness.run(secs(10));
        harness.restart_agent();
        if restored {
            harness
                .executor
                .restore_permit(task_id(1), until, harness.now());
        }
        assert_eq!(
            harness.permit_request(),
            Some((true, restored)),
            "the containers have not been listed yet"
        );
        harness.run(secs(60));
        (harness.first_op_time("stop").unwrap(), until)
    };
    let (stopped, until) = start(true);
    assert_eq!(stopped, until);
    let (stopped, until) = start(false);
    assert!(
        stopped < until - secs(19),
        "without a stored permit, another task may own the slot"
    );
}

#[test]
fn stored_permit_does_not_start_container() {
    let mut harness = Harness::new();
    harness.assign(assignment(1, DesiredState::Running, at_most_once_spec()));
    harness.run(secs(1));
    harness.restart_agent();
    harness
        .executor
        .restore_permit(task_id(1), harness.mono + secs(30), harness.now());
    harness.run(secs(20));
    assert_eq!(
        (harness.phase(1), harness.first_op_time("start")),
        (Ready, None)
    );
}

#[test]
fn fenced_task_with_restart_condition_none_stays_down() {
    let mut once = at_most_once_spec();
    once.task.restart.condition = peer_model::spec::RestartCondition::None;
    let mut harness = Harness::new();
    harness.assign(assignment(1, DesiredState::Running, once));
    harness.run(secs(1));
    harness.grant_permit(1, secs(0));

    harness.run(secs(60));

    let status = harness.status(1);
    assert_eq!((status.attempt, status.will_not_restart), (0, true));
}

#[test]
fn start_that_outlasts_its_permit_does_not_run_container() {
    let mut once = at_most_once_spec();
    once.task.restart.condition = peer_model::spec::RestartCondition::None;
    let mut harness = Harness::new();
    harness.assign(assignment(1, DesiredState::Running, once));
    harness.run(secs(1));

    harness.engine.behaviour.start_time = secs(600);
    harness.engine.behaviour.drop_responses = true;
    harness.grant_permit(1, secs(0));
    harness.run(secs(601));

    assert!(harness.first_op_time("start").is_some());
    let containers = harness.engine.containers.values();
    let states = Vec::from_iter(containers.map(|container| container.state.clone()));
    assert_eq!(states, [], "only a removed container cannot start");
}

#[test]
fn job_that_exits_without_agent_completes_only_under_its_permit() {
    assert_eq!(phase_after_exit_without_agent(secs(20)), Complete);

    // The watchdog has sent the stop signal by then.
    assert_eq!(phase_after_exit_without_agent(secs(31)), Failed);
}

/// Returns the result of a job that exits with 0, `delay` after the start of its permit of 30 s.
/// The next agent starts a minute after that start.
fn phase_after_exit_without_agent(delay: Duration) -> TaskPhase {
    let mut job = at_most_once_spec();
    job.mode = Mode::GlobalJob;
    job.task.restart.condition = RestartCondition::None;
    let mut harness = Harness::new();
    harness.assign(assignment(1, DesiredState::Running, job));
    harness.run(secs(1));
    harness.grant_permit(1, secs(0));
    let granted_at = harness.mono;
    harness.run(secs(5));

    let name = harness.container_name(1, 0);
    harness.engine.containers.get_mut(&name).unwrap().state = ContainerState::Exited {
        code: 0,
        error: String::new(),
        at: harness.now().wall_at(granted_at + delay),
        was_signalled: false,
        is_out_of_memory: false,
    };
    harness.mono = granted_at + secs(60);
    harness.restart_agent();
    harness
        .executor
        .restore_permit(task_id(1), granted_at + secs(30), harness.now());
    harness.run(secs(5));

    harness.phase(1)
}

#[test]
fn writer_of_remote_volume_that_ran_without_permit_gets_time_to_obtain_one() {
    let options = serde_json::json!({"DriverConfig": {"Name": "ebs"}});
    let mut writer = spec();
    writer.mode = peer_model::spec::Mode::Replicated(1);
    writer.task.container.mounts = vec![peer_model::spec::Mount {
        kind: peer_model::spec::MountKind::Volume,
        source: Some("data".into()),
        target: "/d".into(),
        read_only: false,
        options: [("VolumeOptions".to_owned(), options)].into(),
    }];

    // An older agent has started the task.
    let mut harness = Harness::running(writer.clone());
    writer.task.container.stop_after_disconnect = Some(secs(30));
    let upgraded = assignment(1, DesiredState::Running, writer);
    harness.assignments.insert(task_id(1), upgraded);
    harness.restart_agent();

    harness.run(secs(25));
    assert_eq!(harness.first_op_time("stop"), None);
    harness.run(secs(10));
    assert!(harness.first_op_time("stop").is_some());
}

/// Returns the grace period of the first stop of a running task with `peer.standby=auto`, and a
/// permit of 30 s. `stop` causes that stop.
fn auto_standby_stop_grace(stop: impl Fn(&mut Harness)) -> Duration {
    let mut service_spec = at_most_once_spec();
    service_spec.task.container.standby = Some(peer_model::spec::StandbyMode::Auto);

    let mut harness = Harness::new();
    harness.assign(assignment(1, DesiredState::Running, service_spec));
    harness.run(secs(1));
    harness.grant_permit(1, secs(0));
    harness.run(secs(1));

    stop(&mut harness);
    harness.run(secs(40));

    let mut graces = harness.ops.iter().filter_map(|(_, op)| match op {
        EngineOp::Stop { grace, .. } => Some(*grace),
        _ => None,
    });
    graces.next().unwrap()
}

#[test]
fn task_with_auto_standby_gets_short_grace_only_when_its_permit_ends() {
    let fencing_grace = peer_model::limits::AUTO_FAILOVER_GRACE;
    assert_eq!(auto_standby_stop_grace(|_| {}), fencing_grace);

    let shut_down = |harness: &mut Harness| harness.set_desired(1, DesiredState::Shutdown);
    assert_eq!(auto_standby_stop_grace(shut_down), secs(10));

    // The permit has 4 s left, and the stop must not outlast it by more than the short grace.
    let shut_down_late = |harness: &mut Harness| {
        harness.run(secs(25));
        shut_down(harness);
    };
    assert_eq!(
        auto_standby_stop_grace(shut_down_late),
        secs(4) + fencing_grace
    );
}
