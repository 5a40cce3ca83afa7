//! Tests of the normal task lifecycle: start, readiness, exit and restart.

use super::*;
use TaskPhase::*;
use peer_model::spec::{Mount, MountKind};

#[test]
fn task_is_pulled_created_and_started() {
    let mut harness = Harness::new();
    harness.assign(assignment(1, DesiredState::Running, spec()));
    harness.run(secs(1));
    assert_eq!(harness.op_names(), ["pull", "create", "start"]);
    // Steps that happen within one call are published as one status.
    assert_eq!(
        harness.phases(1),
        [(0, Preparing), (0, Starting), (0, Running)]
    );
    let status = harness.status(1);
    assert_eq!(
        (status.container_id.as_deref(), status.pid),
        (Some("c1"), Some(4_711))
    );
    let container = harness.executor.current_container(task_id(1)).unwrap();
    assert_eq!(container.address, Some([172, 17, 0, 9].into()));
    assert_eq!(
        harness.executor.deadline(),
        None,
        "a running task needs no timer"
    );
    assert_eq!(harness.listings(), 0);
}

#[test]
fn container_config_has_name_labels_and_expanded_templates() {
    let mut web = publishing(80);
    web.task.container.env = vec![
        "SLOT={{.Task.Slot}}@{{ .Node.Hostname }}".into(),
        "PLAIN=}} {".into(),
    ];
    web.task.container.hostname = Some("{{.Service.Name}}-{{.Task.Slot}}".into());
    web.labels = [("share".to_owned(), "/srv/web".to_owned())].into();
    let mount = |kind, source: &str, target: &str, options| Mount {
        kind,
        source: Some(source.to_owned()),
        target: target.to_owned(),
        read_only: false,
        options,
    };
    let volume_options = serde_json::json!({
        "Labels": { "of": "{{.Task.Slot}}" },
        "DriverConfig": { "Name": "nfs", "Options": { "device": ":/{{.Service.Name}}" } },
    });
    web.task.resources.reserve_generic = [("gpu".to_owned(), 2)].into();
    web.task.container.mounts = vec![
        mount(
            MountKind::Volume,
            "data-{{.Task.Slot}}",
            "/data/{{.Node.Hostname}}",
            [("VolumeOptions".to_owned(), volume_options)].into(),
        ),
        mount(
            MountKind::Bind,
            r#"{{index .Service.Labels "share"}}"#,
            "/srv",
            Default::default(),
        ),
    ];
    web.task.container.labels = [
        ("peer.task".to_owned(), "forged".to_owned()),
        ("tier".to_owned(), "front".to_owned()),
    ]
    .into();
    let harness = Harness::running(web);
    let plan = harness
        .ops
        .iter()
        .find_map(|(_, op)| {
            if let EngineOp::Create(plan) = op {
                Some(plan)
            } else {
                None
            }
        })
        .unwrap();
    let id = task_id(1).to_string();
    assert_eq!(plan.name, format!("web.3.{id}"));
    assert_eq!(
        plan.env,
        ["SLOT=3@host7", "PLAIN=}} {", "DOCKER_RESOURCE_GPU=2"]
    );
    assert_eq!(plan.hostname.as_deref(), Some("web-3"));
    assert_eq!(plan.labels[LABEL_TASK], id, "a spec cannot forge the owner");
    assert_eq!(plan.labels["tier"], "front");
    assert_eq!(
        plan.labels["com.docker.swarm.task.name"],
        format!("web.3.{id}")
    );
    assert_eq!(plan.labels[LABEL_ATTEMPT], "0");
    assert!(plan.host_ports.is_empty());
    let mounts = &plan.spec.container.mounts;
    assert_eq!(
        (mounts[0].source.as_deref(), mounts[0].target.as_str()),
        (Some("data-3"), "/data/host7")
    );
    assert_eq!(mounts[0].options["VolumeOptions"]["Labels"]["of"], "3");
    assert_eq!(
        mounts[0].options["VolumeOptions"]["DriverConfig"]["Options"]["device"],
        ":/web"
    );
    assert_eq!(mounts[1].source.as_deref(), Some("/srv/web"));
}

#[test]
fn named_resource_is_allocated_to_one_task() {
    let mut harness = Harness::new();
    let mut service_spec = spec();
    service_spec.task.resources.reserve_generic =
        [("tpu".to_owned(), 2), ("ssd".to_owned(), 1)].into();
    harness.assign(assignment(1, DesiredState::Running, service_spec.clone()));
    harness.run(secs(1));
    // Only one TPU is left. It is not shared, even if two leaders overcommitted the node.
    harness.assign(assignment(2, DesiredState::Running, service_spec.clone()));
    harness.run(secs(1));
    assert!(
        harness
            .status(2)
            .error
            .contains("cannot allocate 2 tpu: only 1 of 3 are free"),
        "{:?}",
        harness.status(2)
    );
    let container_envs = |harness: &Harness| -> Vec<String> {
        let plans = harness.ops.iter().filter_map(|(_, op)| {
            if let EngineOp::Create(plan) = op {
                Some(plan)
            } else {
                None
            }
        });
        plans.map(|plan| plan.env.join(" ")).collect()
    };
    assert_eq!(
        container_envs(&harness),
        ["DOCKER_RESOURCE_SSD=1 DOCKER_RESOURCE_TPU=UUID1,UUID2"]
    );
    assert_eq!(
        harness.status(1).message,
        "started with tpu=UUID1,tpu=UUID2"
    );
    // After a restart, the agent restores the allocations from the container labels.
    harness.restart_agent();
    service_spec.task.resources.reserve_generic = [("tpu".to_owned(), 1)].into();
    harness.assign(assignment(3, DesiredState::Running, service_spec));
    harness.run(secs(1));
    assert_eq!(container_envs(&harness)[1], "DOCKER_RESOURCE_TPU=UUID3");
}

#[test]
fn desired_ready_prepares_and_waits() {
    let mut harness = Harness::new();
    harness.assign(assignment(1, DesiredState::Ready, spec()));
    harness.run(secs(100));
    assert_eq!(
        (harness.op_names(), harness.phase(1)),
        (vec!["pull", "create"], Ready)
    );
    harness.set_desired(1, DesiredState::Running);
    harness.run(secs(1));
    assert_eq!(harness.phase(1), Running);
}

#[test]
fn progress_of_pull_appears_in_status_until_it_ends() {
    let mut harness = Harness::new();
    harness.engine.behaviour.pull = Ok(secs(100));
    harness.assign(assignment(1, DesiredState::Running, spec()));
    harness.run(secs(10));
    let report = |harness: &mut Harness, message: &str| {
        // Only the id of the pull in flight has an effect.
        for op in (0..100).map(OpId) {
            harness.executor.handle_engine(
                EngineEvent::Progress {
                    op,
                    message: message.to_owned(),
                },
                harness.now(),
            );
        }
        harness.run(secs(1));
    };
    report(&mut harness, "fetching");
    assert_eq!(
        (harness.phase(1), harness.status(1).message.as_str()),
        (Preparing, "fetching")
    );
    harness.run(secs(100));
    report(&mut harness, "late");
    assert_eq!(
        (harness.phase(1), harness.status(1).message.as_str()),
        (Running, "started")
    );
}

#[test]
fn desired_state_change_during_pull_does_not_repeat_pull() {
    let mut harness = Harness::new();
    harness.engine.behaviour.pull = Ok(secs(100));
    harness.assign(assignment(1, DesiredState::Ready, spec()));
    harness.run(secs(10));
    harness.set_desired(1, DesiredState::Running);
    harness.set_desired(1, DesiredState::Running);
    // A stale assignment does not move the desired state backward.
    harness.set_desired(1, DesiredState::Ready);
    harness.run(secs(100));
    assert_eq!(
        (harness.op_names(), harness.phase(1)),
        (vec!["pull", "create", "start"], Running)
    );
}

#[test]
fn task_without_spec_waits_and_publishes_no_status() {
    let mut harness = Harness::new();
    let complete = assignment(1, DesiredState::Running, spec());
    harness.assign(Assignment {
        spec: None,
        ..complete.clone()
    });
    harness.run(secs(100));
    assert!(harness.ops.is_empty() && harness.executor.status(task_id(1)).is_none());
    harness.assign(complete);
    harness.run(secs(1));
    assert_eq!(harness.phase(1), Running);
}

#[test]
fn task_of_another_node_is_ignored() {
    let mut harness = Harness::new();
    let mut foreign = assignment(1, DesiredState::Running, spec());
    foreign.task.node = Some(NodeId::from_u128(8));
    harness.executor.assign(foreign, harness.now());
    harness.run(secs(10));
    assert!(harness.ops.is_empty() && harness.statuses.is_empty());
}

#[test]
fn udp_only_task_is_not_probed() {
    let mut dns = publishing(53);
    dns.ports[0].protocol = Protocol::Udp;
    let harness = Harness::running(dns);
    assert_eq!(harness.op_names(), ["pull", "create", "start"]);
}

#[test]
fn health_check_alone_decides_readiness() {
    let mut harness = Harness::new();
    harness.engine.behaviour.health = Health::Starting;
    harness.assign(assignment(1, DesiredState::Running, publishing(5000)));
    harness.run(secs(200));
    assert_eq!(harness.phase(1), Starting);
    harness
        .engine
        .set_health(&harness.container_name(1, 0), Health::Healthy, harness.mono);
    harness.run(secs(1));
    assert_eq!(
        (harness.phase(1), harness.op_names()),
        (Running, vec!["pull", "create", "start", "probe"])
    );
}

#[test]
fn error_of_unhealthy_task_ends_with_output_of_its_check() {
    let mut harness = Harness::new();
    harness.assign(assignment(1, DesiredState::Running, spec()));
    harness.run(secs(3));

    let name = harness.container_name(1, 0);
    let container = harness.engine.containers.get_mut(&name).unwrap();
    container.failed_check = "db refused".to_owned();
    harness
        .engine
        .set_health(&name, Health::Unhealthy, harness.mono);
    harness.run(secs(3));

    assert_eq!(harness.status(1).error, "unhealthy container: db refused");
}

#[test]
fn unhealthy_container_fails_and_is_stopped() {
    for initial_health in [Health::Starting, Health::Healthy] {
        let mut harness = Harness::new();
        harness.engine.behaviour.health = initial_health;
        harness.assign(assignment(1, DesiredState::Running, spec()));
        harness.run(secs(3));
        harness.engine.set_health(
            &harness.container_name(1, 0),
            Health::Unhealthy,
            harness.mono,
        );
        harness.run(secs(3));
        assert_eq!(
            (harness.phase(1), harness.status(1).error.as_str()),
            (Failed, "unhealthy container")
        );
        assert_eq!(harness.op_names().last(), Some(&"stop"));
        harness.engine.behaviour.health = Health::Healthy;
        harness.run(secs(10));
        assert_eq!((harness.status(1).attempt, harness.phase(1)), (1, Running));
    }
}

#[test]
fn pending_health_check_times_out_per_spec() {
    let mut slow = spec();
    slow.task.container.healthcheck = Some(Healthcheck {
        test: vec!["CMD".into(), "true".into()],
        interval: secs(10),
        timeout: secs(10),
        start_period: secs(120),
        retries: 2,
        ..Healthcheck::default()
    });
    let mut harness = Harness::new();
    harness.engine.behaviour.health = Health::Starting;
    harness.assign(assignment(1, DesiredState::Running, slow));
    harness.run(secs(170));
    assert_eq!(harness.phase(1), Starting);
    harness.run(secs(12));
    assert_eq!(harness.status(1).error, "not healthy within 180 s");
}

#[test]
fn crash_starts_new_attempt_in_new_container() {
    let mut harness = Harness::running(spec());
    harness
        .engine
        .exit(&harness.container_name(1, 0), 3, harness.mono);
    harness.run(Duration::from_millis(100));
    let status = harness.status(1);
    assert_eq!(
        (status.phase, status.error.as_str(), status.exit_code),
        (Failed, "task: non-zero exit (3)", Some(3))
    );
    assert!(!status.will_not_restart);
    let retry = status.retry_at.unwrap();
    assert_eq!(retry.since(status.since), secs(5));
    assert!(
        harness
            .engine
            .containers
            .contains_key(&harness.container_name(1, 0)),
        "kept for its logs"
    );

    harness.run(secs(6));
    let status = harness.status(1);
    assert_eq!(
        (status.attempt, status.phase, status.retry_at),
        (1, Running, None)
    );
    assert_eq!(
        (
            status.past_attempts.len(),
            status.past_attempts[0].exit_code
        ),
        (1, Some(3))
    );
    assert_eq!(
        harness.op_names()[3..],
        ["create", "start"],
        "no second pull"
    );
    assert_eq!(
        harness.engine.containers.keys().collect::<Vec<_>>(),
        [&harness.container_name(1, 0), &harness.container_name(1, 1)]
    );
    assert_eq!(
        harness.phases(1)[3..],
        [(0, Failed), (1, Preparing), (1, Starting), (1, Running)]
    );
}

#[test]
fn clean_exit_restarts_only_with_condition_any() {
    let mut harness = Harness::running(spec());
    harness
        .engine
        .exit(&harness.container_name(1, 0), 0, harness.mono);
    harness.run(secs(1));
    assert_eq!(harness.phase(1), Complete);
    harness.run(secs(6));
    assert_eq!((harness.status(1).attempt, harness.phase(1)), (1, Running));

    let mut job = spec();
    job.task.restart.condition = RestartCondition::OnFailure;
    let mut harness = Harness::running(job);
    harness
        .engine
        .exit(&harness.container_name(1, 0), 0, harness.mono);
    harness.run(secs(100));
    assert_eq!(
        (
            harness.phase(1),
            harness.status(1).will_not_restart,
            harness.status(1).retry_at
        ),
        (Complete, true, None)
    );
}

#[test]
fn clean_exit_after_a_signal_is_no_completion() {
    for (condition, expected) in [
        (RestartCondition::OnFailure, (1, Running)),
        (RestartCondition::None, (0, Failed)),
    ] {
        let mut worker = spec();
        worker.task.restart.condition = condition;
        let mut harness = Harness::running(worker);

        let name = harness.container_name(1, 0);
        harness.engine.stop_from_outside(&name, harness.mono);
        harness.run(secs(7));

        assert_eq!((harness.status(1).attempt, harness.phase(1)), expected);
    }
}

#[test]
fn immediate_clean_exit_of_first_attempt_is_complete() {
    let mut job = spec();
    job.task.restart.condition = RestartCondition::OnFailure;
    let mut harness = Harness::new();
    harness.engine.behaviour.exit_code = Some(0);
    harness.assign(assignment(1, DesiredState::Running, job));
    harness.run(secs(10));
    assert_eq!(
        (harness.phase(1), harness.status(1).will_not_restart),
        (Complete, true)
    );
}

#[test]
fn crash_loop_backs_off_and_limits_attempt_history() {
    let mut harness = Harness::new();
    harness.engine.behaviour.exit_code = Some(1);
    harness.assign(assignment(1, DesiredState::Running, spec()));
    harness.run(secs(600));
    let starts: Vec<MonoTime> = harness
        .ops
        .iter()
        .filter(|(_, op)| matches!(op, EngineOp::Start { .. }))
        .map(|(at, _)| *at)
        .collect();
    let gaps: Vec<u64> = starts
        .windows(2)
        .map(|w| w[1].since(w[0]).as_secs())
        .collect();
    assert_eq!(gaps[..8], [5, 5, 5, 10, 20, 40, 60, 60]);
    assert_eq!(
        harness.status(1).past_attempts.len(),
        peer_model::limits::MAX_PAST_ATTEMPTS
    );
    assert_eq!(
        harness.engine.containers.len(),
        2,
        "the current container, and the previous one for its logs"
    );
    harness.set_desired(1, DesiredState::Remove);
    harness.run(secs(10));
    assert!(harness.engine.containers.is_empty());
}

#[test]
fn task_stays_failed_after_max_attempts() {
    let mut flaky = spec();
    flaky.task.restart.max_attempts = 2;
    let mut harness = Harness::new();
    harness.engine.behaviour.exit_code = Some(1);
    harness.assign(assignment(1, DesiredState::Running, flaky));
    harness.run(secs(600));
    let status = harness.status(1);
    assert_eq!(
        (status.attempt, status.phase, status.will_not_restart),
        (2, Failed, true)
    );
    assert_eq!(harness.executor.deadline(), None);
    assert!(
        harness
            .engine
            .containers
            .contains_key(&harness.container_name(1, 2)),
        "kept for its logs"
    );
    // The task stays failed after an agent restart.
    harness.restart_agent();
    harness.run(secs(600));
    assert_eq!(
        (
            harness.status(1).attempt,
            harness
                .op_names()
                .iter()
                .filter(|op| **op == "start")
                .count()
        ),
        (2, 3)
    );
}

#[test]
fn engine_refusal_rejects_task_with_engine_message() {
    let refused = || OpError::Refused("no such image: web:1".into());
    for (behaviour, failing_op) in [
        (
            fake_engine::Behaviour {
                pull: Err(refused()),
                ..Default::default()
            },
            "pull",
        ),
        (
            fake_engine::Behaviour {
                create: Err(refused()),
                ..Default::default()
            },
            "create",
        ),
        (
            fake_engine::Behaviour {
                start: Err(refused()),
                ..Default::default()
            },
            "start",
        ),
    ] {
        let mut harness = Harness::new();
        harness.engine.behaviour = behaviour;
        harness.assign(assignment(1, DesiredState::Running, spec()));
        harness.run(secs(1));
        let status = harness.status(1);
        assert_eq!(
            (status.phase, status.error.as_str()),
            (Rejected, "no such image: web:1")
        );
        assert!(status.retry_at.is_some());
        harness.engine.behaviour = fake_engine::Behaviour::default();
        harness.run(secs(6));
        assert_eq!(
            (harness.status(1).attempt, harness.phase(1)),
            (1, Running),
            "{failing_op}"
        );
        let pulls = if failing_op == "start" { 1 } else { 2 };
        assert_eq!(
            harness
                .op_names()
                .iter()
                .filter(|op| **op == "pull")
                .count(),
            pulls,
            "the pull is repeated only if no container was created"
        );
    }
}

#[test]
fn long_errors_are_truncated() {
    let mut harness = Harness::new();
    harness.engine.behaviour.pull = Err(OpError::Refused("ü".repeat(5_000)));
    harness.assign(assignment(1, DesiredState::Running, spec()));
    harness.run(secs(1));
    assert_eq!(
        harness.status(1).error.chars().count(),
        peer_model::limits::MAX_ERROR_CHARS
    );
}

#[test]
fn rejected_task_is_not_retried_while_desired_ready() {
    let mut harness = Harness::new();
    harness.engine.behaviour.pull = Err(OpError::Refused("denied".into()));
    harness.assign(assignment(1, DesiredState::Ready, spec()));
    harness.run(secs(100));
    assert_eq!(
        (harness.phase(1), harness.op_names()),
        (Rejected, vec!["pull"])
    );
    harness.engine.behaviour.pull = Ok(secs(1));
    harness.set_desired(1, DesiredState::Running);
    harness.run(secs(10));
    assert_eq!(harness.phase(1), Running);
}

#[test]
fn task_starts_only_after_its_assignment_covers_its_anonymous_volume() {
    let mut with_volume = spec();
    with_volume.task.container.mounts = vec![peer_model::spec::Mount {
        kind: peer_model::spec::MountKind::Volume,
        source: None,
        target: "/data/".into(),
        read_only: false,
        options: Default::default(),
    }];
    let knowing = |known_paths| Assignment {
        anonymous_volumes: crate::AnonymousVolumes::Kept { known_paths },
        ..assignment(1, DesiredState::Running, with_volume.clone())
    };

    // The listing that shows the volume can arrive before or after the result of the creation.
    for listing_delay in [Duration::ZERO, Duration::from_millis(100)] {
        let mut harness = Harness::new();
        harness.engine.observation_delay = listing_delay;
        harness.assign(knowing(Vec::new()));
        harness.run(secs(10));
        assert!(!harness.op_names().contains(&"start"), "{listing_delay:?}");

        let reported = harness.status(1).anonymous_volumes.clone();
        assert_eq!(reported, ["/data"]);
        harness.assign(knowing(reported));
        harness.run(secs(1));
        assert!(harness.op_names().contains(&"start"), "{listing_delay:?}");
    }
}
