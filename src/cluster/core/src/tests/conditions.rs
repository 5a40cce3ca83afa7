//! Tests of the list of conditions.

use super::cluster::{SEC, id};
use super::*;
use peer_api_types::Severity;
use peer_model::problem::{MAX_PROBLEMS_PER_KIND, NodeProblem};
use peer_model::tasks::{DesiredState, PastAttempt, TaskStatus};
use peer_model::trust::Role::{Full, Worker};

/// Returns the conditions of one kind, as lines of text.
pub(super) fn texts(core: &Core, kind: ConditionKind) -> Vec<String> {
    let mut conditions = core.query().conditions();
    conditions.retain(|condition| condition.kind == kind);
    conditions.iter().map(ToString::to_string).collect()
}

fn kinds(core: &Core) -> Vec<ConditionKind> {
    let conditions = core.query().conditions();
    conditions
        .into_iter()
        .map(|condition| condition.kind)
        .collect()
}

#[track_caller]
fn assert_reports(core: &Core, kind: ConditionKind, expected: &str) {
    let text = texts(core, kind).concat();
    assert!(text.contains(expected), "{:#?}", core.query().conditions());
}

/// Returns the spec of `web`. Both parts are JSON members that end with a comma.
fn spec_with(service: &str, template: &str) -> String {
    format!(
        r#"{{{service} "Name": "web",
            "TaskTemplate": {{{template} "ContainerSpec": {{"Image": "nginx"}}}}}}"#
    )
}

fn create(spec_json: String) -> Request {
    Request::CreateService {
        spec_json,
        auth: None,
        existing_volumes: Vec::new(),
    }
}

pub(super) fn drain(node: usize) -> Request {
    Request::UpdateNode {
        id: id(node),
        version: None,
        availability: Some(Availability::Drain),
        labels: None,
        name: None,
        role: None,
    }
}

const UNMET_CONSTRAINT: &str = r#""Placement": {"Constraints": ["node.labels.disk==ssd"]},"#;

/// A single node with the service `web`, whose task statuses the test writes.
struct Scenario {
    cluster: Cluster,
}

impl Scenario {
    /// Creates the service. The arguments are those of [`spec_with`].
    fn new(service: &str, template: &str) -> Self {
        let mut cluster = Cluster::new(&[Full]);
        cluster
            .request(0, create(spec_with(service, template)))
            .unwrap();
        cluster.run(SEC);
        Self { cluster }
    }

    fn core(&self) -> &Core {
        &self.cluster.cores[0]
    }

    /// Replaces the status of every task. The core handles no event afterwards.
    fn set_status(&mut self, edit: impl Fn(&mut TaskStatus)) {
        let now = self.cluster.now();
        let store = &mut self.cluster.cores[0].cluster.store;

        let mut writes = Vec::new();
        for task in store.tasks() {
            let mut status = TaskStatus::new(task.id, id(0), now.wall);
            edit(&mut status);
            writes.push((Key::TaskStatus(task.id), Some(Value::TaskStatus(status))));
        }
        assert!(!writes.is_empty());
        store.write(writes, Term::ZERO, now);
    }

    /// Starts an update of the image, and returns the service's id.
    fn update(&mut self) -> ServiceId {
        let service = self.cluster.store(0).services().next().unwrap().id;
        let update = Request::UpdateService {
            id: service,
            version: None,
            spec_json: SPEC.replace("nginx", "caddy"),
            auth: None,
        };
        self.cluster.request(0, update).unwrap();
        self.cluster.run(SEC);
        service
    }

    /// Writes a record as the leader. The core handles no event afterwards.
    fn decide(&mut self, key: Key, value: Value) {
        let now = self.cluster.now();
        let cluster = &mut self.cluster.cores[0].cluster;
        let term = cluster.lease.held_term(now.mono).unwrap();
        cluster.store.write(vec![(key, Some(value))], term, now);
    }

    fn set_rollout_state(&mut self, service: ServiceId, state: RolloutState) {
        let rollout = Rollout {
            state,
            ..self.cluster.store(0).rollout(service).unwrap().clone()
        };
        self.decide(Key::Rollout(service), Value::Rollout(rollout));

        // A rollback in only this record has format version 1, which the core converts.
        let cluster = &mut self.cluster.cores[0].cluster;
        crate::features::services::migration::refresh(&Key::Rollout(service), cluster);
    }

    /// Lets the old task run, and gives up its successor, whose image is missing.
    fn reject_successor(&mut self) {
        let store = self.cluster.store(0);
        let successor = store.tasks().find(|task| task.replaces.is_some());
        let mut successor = successor.unwrap().clone();

        let rejected = successor.id;
        successor.node = Some(id(0));
        successor.desired = DesiredState::Shutdown;
        self.decide(Key::Task(rejected), Value::Task(successor));

        self.set_status(|status| {
            status.phase = TaskPhase::Running;
            if status.task == rejected {
                status.phase = TaskPhase::Rejected;
                status.error = "No such image".to_owned();
            }
        });
    }

    /// Moves the time of the queries forward.
    fn wait(&mut self, secs: u64) {
        self.cluster.cores[0].last_now.wall.0 += secs * 1_000;
    }
}

/// Adds earlier attempts that ended just now.
fn add_attempts(status: &mut TaskStatus, count: u32, phase: TaskPhase, error: &str) {
    for attempt in 0..count {
        status.past_attempts.push(PastAttempt {
            attempt,
            phase,
            since: status.since,
            error: error.to_owned(),
            exit_code: None,
            container_id: None,
            end_reason: Default::default(),
        });
    }
    status.attempt = count;
}

#[test]
fn unschedulable_service_is_reported_on_every_node_after_grace() {
    let mut cluster = Cluster::new(&[Full, Full, Full, Worker]);
    cluster
        .request(0, create(spec_with("", UNMET_CONSTRAINT)))
        .unwrap();
    cluster.run(5 * SEC);
    assert_eq!(kinds(&cluster.cores[0]), []);

    cluster.run(10 * SEC);
    let list = cluster.cores[0].query().conditions();
    assert_eq!(list[0].severity, Severity::Error);
    for core in &cluster.cores {
        assert_eq!(core.query().conditions(), list);
        assert_reports(core, ConditionKind::ReplicasMissing, "no suitable node");
        assert_reports(core, ConditionKind::ReplicasMissing, "`peer node inspect");
    }

    // The list needs no leader.
    cluster.stopped.extend([0, 1]);
    cluster.run(30 * SEC);
    for core in &cluster.cores[2..] {
        assert_reports(core, ConditionKind::QuorumLost, "node0, node1");
        assert_reports(core, ConditionKind::NodeDown, "node node0");
        assert_reports(core, ConditionKind::NodeDown, "`peer node rm node0`");
        assert_reports(core, ConditionKind::ReplicasMissing, "service web");
    }
}

#[test]
fn agent_is_reported_as_stopped_only_after_its_leave() {
    let mut cluster = Cluster::new(&[Full, Full, Full]);
    cluster.isolate(&[2]);
    cluster.restart(2);
    cluster.run(SEC);

    let reports = texts(&cluster.cores[2], ConditionKind::NodeDown);
    assert_eq!(reports.len(), 2, "{reports:?}");
    for report in reports {
        assert!(report.contains("no contact with it since"), "{report}");
    }

    let now = cluster.mono;
    let core = &mut cluster.cores[0];
    core.cluster.members.detector.handle_leaving(id(1), now);
    let expected = "node node1: the agent was stopped";
    assert_reports(core, ConditionKind::NodeDown, expected);
}

/// Restarts a node's agent with another hostname.
fn rename(cluster: &mut Cluster, node: usize, hostname: &str) {
    let boot = Boot {
        hostname: hostname.into(),
        ..cluster.boot_config(node)
    };
    cluster.cores[node] = Core::boot(boot, cluster.now()).unwrap();

    let event = EngineEvent::Reachable(EngineInfo::default());
    cluster.handle(node, Event::Engine(event));
}

#[test]
fn shared_hostname_is_reported_while_both_nodes_are_live() {
    let kind = ConditionKind::DuplicateHostname;
    let is_reported = |cluster: &Cluster| !texts(&cluster.cores[0], kind.clone()).is_empty();
    let mut cluster = Cluster::new(&[Full, Full, Full]);
    assert!(!is_reported(&cluster));

    rename(&mut cluster, 2, "NODE1");
    cluster.run_until(is_reported);
    let addresses = "10.0.0.2:7373, 10.0.0.3:7373";
    assert_reports(&cluster.cores[0], kind.clone(), addresses);

    cluster.stopped.insert(2);
    cluster.run_until(|cluster| !is_reported(cluster));
}

#[test]
fn service_with_volume_and_old_hostname_is_reported_after_rename() {
    let spec = r#"{"Name": "db", "TaskTemplate": {
        "Placement": {"Constraints": ["node.hostname==node0"]},
        "ContainerSpec": {"Image": "postgres",
            "Mounts": [{"Type": "volume", "Source": "data", "Target": "/d"}]}}}"#;
    let mut cluster = Cluster::new(&[Full]);
    cluster.request(0, create(spec.to_owned())).unwrap();
    cluster.run(SEC);

    rename(&mut cluster, 0, "renamed");

    cluster.run_until(|cluster| {
        let conditions = cluster.cores[0].query().conditions();
        conditions.iter().any(|condition| {
            let names_volume = condition.cause.contains("volume data is on renamed");
            let names_fix = condition.fix.contains("`peer service update db`");
            names_volume && names_fix && condition.severity == Severity::Error
        })
    });
}

#[test]
fn global_service_without_eligible_node_is_reported() {
    let mut scenario = Scenario::new(r#""Mode": {"Global": {}},"#, UNMET_CONSTRAINT);
    scenario.wait(15);
    assert_reports(
        scenario.core(),
        ConditionKind::ReplicasMissing,
        "no active node",
    );
}

#[test]
fn crash_loop_is_reported_while_task_runs_until_it_is_stable() {
    let mut scenario = Scenario::new("", "");
    scenario.set_status(|status| {
        add_attempts(status, 3, TaskPhase::Failed, "exit (1)");
        status.phase = TaskPhase::Running;
    });

    scenario.wait(5);
    assert_reports(scenario.core(), ConditionKind::CrashLoop, "exit (1)");
    scenario.wait(30);
    assert_eq!(kinds(scenario.core()), []);
}

#[test]
fn crash_loop_ends_although_clock_of_task_is_ahead() {
    const AHEAD_SECS: u64 = 300;

    let mut scenario = Scenario::new("", "");
    scenario.set_status(|status| {
        status.since.0 += AHEAD_SECS * 1_000;
        add_attempts(status, 3, TaskPhase::Failed, "exit (1)");
        status.phase = TaskPhase::Running;
    });
    let task = scenario.cluster.store(0).tasks().next().unwrap().id;
    let now = scenario.cluster.now();
    scenario.cluster.cores[0].on_record_changed(Key::TaskStatus(task), now);

    // This node's clock now shows the time at which the task started.
    scenario.wait(AHEAD_SECS);
    scenario.cluster.cores[0].last_now.mono.0 += AHEAD_SECS * 1_000_000;
    assert_eq!(texts(scenario.core(), ConditionKind::CrashLoop), [""; 0]);
}

#[test]
fn exits_after_long_runs_are_crash_loop_only_if_they_fail() {
    for (phase, expected) in [
        (TaskPhase::Complete, None),
        (TaskPhase::Failed, Some(ConditionKind::CrashLoop)),
    ] {
        let mut scenario = Scenario::new("", "");
        scenario.set_status(|status| {
            add_attempts(status, 4, phase, "");
            for past in &mut status.past_attempts {
                status.since.0 += 120_000;
                past.since = status.since;
            }
            status.phase = TaskPhase::Running;
        });

        scenario.wait(4 * 120 + 5);
        assert_eq!(
            kinds(scenario.core()),
            Vec::from_iter(expected),
            "{phase:?}"
        );
    }
}

#[test]
fn successor_does_not_inherit_crashes_of_task_that_had_recovered() {
    let mut scenario = Scenario::new("", "");
    let old = scenario.cluster.store(0).tasks().next().unwrap().clone();
    let mut successor = old.clone();
    successor.id = peer_model::ids::TaskId::from_u128(1);
    successor.replaces = Some(old.id);
    successor.created.0 += 120_000;
    successor.updated = successor.created;
    scenario.decide(Key::Task(successor.id), Value::Task(successor));

    scenario.set_status(|status| {
        if status.task == old.id {
            add_attempts(status, 3, TaskPhase::Failed, "exit (1)");
            status.phase = TaskPhase::Running;
        } else {
            status.phase = TaskPhase::Starting;
        }
    });

    scenario.wait(125);
    assert_eq!(kinds(scenario.core()), []);
}

#[test]
fn single_crash_is_reported_only_if_restart_does_not_succeed() {
    let mut scenario = Scenario::new("", "");
    scenario.set_status(|status| {
        add_attempts(status, 1, TaskPhase::Failed, "unhealthy container");
        status.phase = TaskPhase::Starting;
    });

    scenario.wait(5);
    assert_eq!(kinds(scenario.core()), []);
    scenario.wait(10);
    assert_reports(
        scenario.core(),
        ConditionKind::ReplicasMissing,
        "unhealthy container",
    );
}

#[test]
fn missing_image_is_no_crash_loop() {
    let mut scenario = Scenario::new("", "");
    scenario.set_status(|status| {
        add_attempts(status, 4, TaskPhase::Rejected, "No such image");
        status.phase = TaskPhase::Preparing;
    });

    assert_eq!(kinds(scenario.core()), [ConditionKind::ReplicasMissing]);
    assert_reports(
        scenario.core(),
        ConditionKind::ReplicasMissing,
        "No such image",
    );
}

#[test]
fn task_that_stays_in_one_phase_is_reported_with_its_message() {
    for (phase, message) in [
        (TaskPhase::Accepted, "waiting for a secret"),
        (TaskPhase::Preparing, "pulling image"),
        (TaskPhase::Starting, "waiting for the health check"),
    ] {
        let mut scenario = Scenario::new("", "");
        scenario.set_status(|status| {
            status.phase = phase;
            status.message = message.to_owned();
        });

        scenario.wait(20);
        assert_eq!(kinds(scenario.core()), []);
        scenario.wait(45);
        assert_reports(scenario.core(), ConditionKind::ReplicasMissing, message);
    }
}

#[test]
fn ended_task_is_judged_by_mode_and_restart_policy() {
    const JOB: &str = r#""Mode": {"ReplicatedJob": {}},"#;
    const GLOBAL_JOB: &str = r#""Mode": {"GlobalJob": {}},"#;
    const SERVER: &str = r#""EndpointSpec": {"Ports": [{"TargetPort": 80}]},"#;
    const ONCE: &str = r#""RestartPolicy": {"Condition": "none"},"#;
    const LIMITED: &str = r#""RestartPolicy": {"Condition": "any", "MaxAttempts": 1},"#;
    const HOURLY: &str = r#""RestartPolicy": {"Condition": "any", "Delay": 3600000000000},"#;

    for (mode, policy, phase, expected) in [
        (JOB, ONCE, TaskPhase::Complete, None),
        (GLOBAL_JOB, ONCE, TaskPhase::Complete, None),
        ("", ONCE, TaskPhase::Complete, None),
        ("", HOURLY, TaskPhase::Complete, None),
        (
            SERVER,
            ONCE,
            TaskPhase::Complete,
            Some(ConditionKind::ReplicasMissing),
        ),
        (JOB, ONCE, TaskPhase::Failed, Some(ConditionKind::JobFailed)),
        (
            GLOBAL_JOB,
            ONCE,
            TaskPhase::Failed,
            Some(ConditionKind::JobFailed),
        ),
        (
            "",
            ONCE,
            TaskPhase::Failed,
            Some(ConditionKind::ReplicasMissing),
        ),
        (
            "",
            LIMITED,
            TaskPhase::Complete,
            Some(ConditionKind::ReplicasMissing),
        ),
    ] {
        let mut scenario = Scenario::new(mode, policy);
        scenario.set_status(|status| {
            status.phase = phase;
            status.will_not_restart = policy != HOURLY;
        });

        scenario.wait(600);
        assert_eq!(
            kinds(scenario.core()),
            Vec::from_iter(expected),
            "{mode} {policy} {phase:?}"
        );
    }
}

#[test]
fn idle_scheduled_job_has_no_condition_and_needs_no_task() {
    let job = r#""Mode": {"ReplicatedJob": {}}, "Labels": {"peer.schedule": "0 0 29 2 *"},"#;
    let mut scenario = Scenario::new(job, "");

    scenario.wait(600);
    assert_eq!(kinds(scenario.core()), []);

    let query = scenario.core().query();
    assert_eq!(query.services()[0].desired_now(), 0);
    assert!(query.run_summaries()[0].next.is_some());
}

#[test]
fn hook_without_a_node_is_reported_on_its_service() {
    let hook = r#""Labels": {"peer.pre-start": "migrate"},"#;
    let mut scenario = Scenario::new(hook, UNMET_CONSTRAINT);

    scenario.wait(30);
    let core = scenario.core();
    assert_eq!(
        kinds(core),
        [ConditionKind::RunBlocked, ConditionKind::ReplicasMissing]
    );
    assert_reports(
        core,
        ConditionKind::RunBlocked,
        "service web: a run cannot start",
    );
    assert_reports(
        core,
        ConditionKind::ReplicasMissing,
        "wait for the pre-start hook",
    );
}

#[test]
fn target_port_that_never_opens_is_reported() {
    let mut scenario = Scenario::new("", "");
    scenario.set_status(|status| {
        status.phase = TaskPhase::Running;
        status.closed_ports = [81].into();
    });
    assert_eq!(kinds(scenario.core()), []);

    scenario.wait(65);
    assert_reports(scenario.core(), ConditionKind::PortClosed, "target port 81");
}

#[test]
fn long_hold_is_warning_and_interrupted_hold_is_error() {
    let change = |version, change| Request::UpdateVolumes {
        volumes: vec![("data".to_owned(), version)],
        change,
    };
    let mut cluster = Cluster::new(&[Full, Full, Full]);
    let bound = cluster.request(2, change(None, io::VolumeChange::Bind(id(2))));
    let hold = io::VolumeChange::Hold(peer_model::volumes::HoldPurpose::Move);
    cluster
        .request(1, change(Some(bound.unwrap().index), hold))
        .unwrap();
    cluster.run(5 * SEC);
    assert_eq!(kinds(&cluster.cores[2]), []);

    cluster.run(60 * SEC);
    assert_reports(
        &cluster.cores[2],
        ConditionKind::VolumeHeld,
        "it is being moved",
    );

    // Without a quorum, no leader ends the hold.
    cluster.stopped.extend([0, 1]);
    cluster.run(30 * SEC);
    assert_reports(
        &cluster.cores[2],
        ConditionKind::VolumeHeld,
        "the agent on node1 stopped",
    );
}

#[test]
fn service_without_replicas_has_no_condition() {
    let mut scenario = Scenario::new(r#""Mode": {"Replicated": {"Replicas": 0}},"#, "");
    scenario.wait(600);
    assert_eq!(kinds(scenario.core()), []);
}

#[test]
fn many_missing_replicas_are_one_condition() {
    let mode = r#""Mode": {"Replicated": {"Replicas": 200}},"#;
    let mut scenario = Scenario::new(mode, UNMET_CONSTRAINT);
    scenario.wait(15);

    assert_eq!(kinds(scenario.core()), [ConditionKind::ReplicasMissing]);
    assert_reports(
        scenario.core(),
        ConditionKind::ReplicasMissing,
        "200 of 200 tasks",
    );
}

#[test]
fn paused_rolled_back_and_idle_rollouts_are_reported() {
    for (state, expected) in [
        (RolloutState::Paused, Some(ConditionKind::RolloutPaused)),
        (
            RolloutState::RollbackPaused,
            Some(ConditionKind::RolloutPaused),
        ),
        (
            RolloutState::RollbackCompleted,
            Some(ConditionKind::RolledBack),
        ),
        (RolloutState::Updating, Some(ConditionKind::RolloutStuck)),
        (RolloutState::Completed, None),
    ] {
        let mut scenario = Scenario::new("", "");
        let service = scenario.update();
        scenario.set_status(|status| status.phase = TaskPhase::Running);
        scenario.set_rollout_state(service, state);

        scenario.wait(600);
        assert_eq!(
            kinds(scenario.core()),
            Vec::from_iter(expected),
            "{state:?}"
        );
    }
}

#[test]
fn task_that_completed_update_could_not_replace_is_reported() {
    let mut scenario = Scenario::new("", "");
    let service = scenario.update();
    scenario.reject_successor();
    scenario.set_rollout_state(service, RolloutState::Completed);

    scenario.wait(15);
    assert_eq!(kinds(scenario.core()), [ConditionKind::TasksOutdated]);
    assert_reports(
        scenario.core(),
        ConditionKind::TasksOutdated,
        "No such image",
    );
}

#[test]
fn drain_is_stuck_between_attempts_to_replace_task() {
    let mut scenario = Scenario::new("", "");
    scenario.cluster.request(0, drain(0)).unwrap();
    scenario.cluster.run(SEC);
    scenario.reject_successor();

    scenario.wait(15);
    assert_reports(scenario.core(), ConditionKind::DrainStuck, "No such image");
}

#[test]
fn failed_move_is_reported_only_while_node_does_not_meet_constraint() {
    for (labels, expected) in [
        (&["yes"][..], Some(ConditionKind::RolloutStuck)),
        (&["yes", "no"][..], None),
    ] {
        let constraint = r#""Placement": {"Constraints": ["node.labels.retired!=yes"]},"#;
        let mut scenario = Scenario::new("", constraint);

        for label in labels {
            let relabel = Request::UpdateNode {
                id: id(0),
                version: None,
                availability: None,
                labels: Some([("retired".to_owned(), (*label).to_owned())].into()),
                name: None,
                role: None,
            };
            scenario.cluster.request(0, relabel).unwrap();
            scenario.cluster.run(SEC);
        }
        scenario.reject_successor();

        scenario.wait(15);
        assert_eq!(kinds(scenario.core()), Vec::from_iter(expected));
    }
}

#[test]
fn reported_problems_reach_other_nodes_bounded_and_are_cleared() {
    let kind = ConditionKind::LeftoverContainers;
    let report = |count| Event::Problems {
        kind: kind.clone(),
        problems: (0..count)
            .map(|n: u32| NodeProblem::warning(kind.clone(), format!("cause\x1b{n}"), "fix"))
            .collect(),
    };

    let mut cluster = Cluster::new(&[Full, Full, Full, Worker]);
    cluster.handle(3, report(100));
    cluster.run(SEC);
    let listed = texts(&cluster.cores[1], kind.clone());
    assert_eq!(listed.len(), MAX_PROBLEMS_PER_KIND);
    assert_eq!(listed[0], "node node3: cause 0; fix");

    cluster.handle(3, report(0));
    cluster.run(SEC);
    assert_eq!(kinds(&cluster.cores[1]), []);
}

#[test]
fn router_failure_is_listed_at_once_and_then_on_other_nodes() {
    let mut cluster = Cluster::new(&[Full, Full, Full]);
    let failure = NetworkEvent::Failure(Some("nft is missing".to_owned()));
    cluster.handle(1, Event::Network(failure));
    assert_eq!(kinds(&cluster.cores[1]), [ConditionKind::NetworkFailed]);

    cluster.run(6 * SEC);
    assert_reports(
        &cluster.cores[2],
        ConditionKind::NetworkFailed,
        "node node1",
    );
    assert_eq!(kinds(&cluster.cores[1]), [ConditionKind::NetworkFailed]);
}

#[test]
fn blocked_port_is_condition_of_its_service() {
    let mut node = SingleNode::new_leader();
    node.publish("web", "8080/tcp/ingress").unwrap();
    let ports = [(8_080, "address in use".to_owned())].into();
    node.handle(Event::Mesh(MeshEvent::PortsBlocked(ports)));

    let expected = "service web: published port 8080 cannot be opened on one: address in use";
    assert_reports(&node.core, ConditionKind::PortBlocked, expected);
}

#[test]
fn unmatched_listen_is_condition_only_if_all_nodes_report_it() {
    let mut cluster = Cluster::new(&[Full, Full, Full]);
    let ports = r#""EndpointSpec": {"Ports": [{"PublishedPort": 80, "TargetPort": 80}]},"#;
    cluster.request(0, create(spec_with(ports, ""))).unwrap();
    cluster.run(SEC);

    for node in 0..3 {
        assert!(texts(&cluster.cores[0], ConditionKind::ListenUnmatched).is_empty());
        cluster.handle(node, Event::Mesh(MeshEvent::PortsUnmatched([80].into())));
        cluster.run(SEC);
    }

    let expected = "service web: on every live node, port 80 is closed";
    assert_reports(&cluster.cores[0], ConditionKind::ListenUnmatched, expected);
}

#[test]
fn too_few_full_nodes_are_one_condition() {
    for roles in [&[Full, Full][..], &[Full, Worker], &[Full, Full, Worker]] {
        let cluster = Cluster::new(roles);
        assert_eq!(
            kinds(&cluster.cores[0]),
            [ConditionKind::SingleVoter],
            "{roles:?}"
        );
    }
}

#[test]
fn unreachable_voter_puts_quorum_at_risk() {
    let mut cluster = Cluster::new(&[Full, Full, Full]);
    cluster.stopped.insert(2);

    let kind = ConditionKind::QuorumAtRisk;
    cluster.run_until(|cluster| kinds(&cluster.cores[0]).contains(&kind));
    assert_reports(&cluster.cores[0], kind, "reconnect node2");
}

#[test]
fn agent_of_another_version_is_named() {
    let mut cluster = Cluster::new(&[Full, Full, Full]);
    let boot = Boot {
        agent_version: "1".to_owned(),
        ..cluster.boot_config(2)
    };
    cluster.cores[2] = Core::boot(boot, cluster.now()).unwrap();
    cluster.handle(
        2,
        Event::Engine(EngineEvent::Reachable(EngineInfo::default())),
    );

    let kind = ConditionKind::MixedVersions;
    cluster.run_until(|cluster| kinds(&cluster.cores[0]).contains(&kind));
    assert_reports(&cluster.cores[0], kind, "0 (node0, node1), 1 (node2)");
}

#[test]
fn restored_voter_names_the_lost_node_that_it_waits_for() {
    let mut cluster = Cluster::new(&[Full, Full, Full]);
    cluster.stopped.insert(2);
    cluster.run(20 * SEC);

    cluster.restart(1);
    let now = cluster.mono;
    cluster.cores[1].cluster.lease.on_disk_restored(now);
    cluster.run(30 * SEC);

    for core in &cluster.cores[..2] {
        assert_reports(core, ConditionKind::VoterWaiting, "restored: node2; ");
    }
}

fn create_network(name: &str, subnet: &str) -> Request {
    Request::CreateObject {
        kind: ObjectKind::Network,
        spec_json: format!(
            r#"{{"Name": "{name}", "IPAM": {{"Config": [{{"Subnet": "{subnet}"}}]}}}}"#
        ),
        data: Vec::new(),
    }
}

#[test]
fn full_network_names_the_down_node_until_it_is_removed() {
    let mut cluster = Cluster::new(&[Full; 3]);
    cluster
        .request(0, create_network("small", "10.9.0.0/29"))
        .unwrap();

    // The virtual IP and three tasks fill the network.
    let spec = spec_with(
        r#""Mode": {"Replicated": {"Replicas": 3}},"#,
        r#""Networks": [{"Target": "small"}],"#,
    );
    cluster.request(0, create(spec)).unwrap();
    cluster.run(SEC);

    let is_reported =
        |cluster: &Cluster| !texts(&cluster.cores[0], ConditionKind::AddressesHeld).is_empty();
    assert!(!is_reported(&cluster));

    cluster.stopped.insert(2);
    cluster.run_until(is_reported);
    assert_reports(
        &cluster.cores[0],
        ConditionKind::AddressesHeld,
        "`peer node rm node2`",
    );

    let removal = Request::RemoveNode {
        id: id(2),
        force: false,
    };
    cluster.request(0, removal).unwrap();
    cluster.run_until(|cluster| {
        let store = cluster.store(0);
        let assigned = store
            .tasks()
            .filter(|task| task.desired.is_live() && task.node.is_some());
        assigned.count() == 3
    });
    assert!(!is_reported(&cluster));
}

#[test]
fn subnet_inside_a_route_warns_of_rejected_tasks() {
    let mut node = SingleNode::new_leader();
    let routes = vec!["172.17.0.0/16".parse().unwrap()];
    node.handle(Event::Network(io::NetworkEvent::Routes(routes)));
    node.advance(SEC);

    let request = create_network("back", "172.17.5.0/24");
    let warnings = node.request(request).unwrap().warnings;

    let text = format!("{warnings:?}");
    assert!(text.contains("172.17.0.0/16 on one"), "{text}");
    assert!(text.contains("will reject every task"), "{text}");
}

#[test]
fn route_that_overlaps_a_subnet_is_reported_until_it_is_removed() {
    let mut node = SingleNode::new_leader();
    node.request(create_network("back", "10.9.0.0/24")).unwrap();
    node.advance(SEC);

    let mut with_routes = |routes: &[&str]| {
        let routes = routes.iter().map(|route| route.parse().unwrap()).collect();
        node.handle(Event::Network(io::NetworkEvent::Routes(routes)));
        node.advance(SEC);

        let cluster = &node.core.cluster;
        let uses_ingress = cluster.ingress_of(cluster.me()).is_some();
        (
            texts(&node.core, ConditionKind::SubnetOverlap),
            uses_ingress,
        )
    };

    let (reported, uses_ingress) = with_routes(&["10.0.0.0/8"]);
    let text = reported.concat();
    assert!(uses_ingress);
    assert!(!text.contains("10.9.0.0/24"), "{text}");
    assert!(text.contains("10.192.0.0/16 hides"), "{text}");
    assert!(text.contains("10.0.0.0/8 on one"), "{text}");

    let (reported, uses_ingress) = with_routes(&["10.192.7.0/24"]);
    assert!(!uses_ingress);
    assert_eq!(reported.len(), 1, "{reported:?}");
    assert!(
        reported[0].contains("10.192.0.0/16 contains"),
        "{reported:?}"
    );

    let (reported, _) = with_routes(&["10.9.0.0/24"]);
    let text = reported.concat();
    assert!(text.contains("10.9.0.0/24 contains"), "{text}");

    let (reported, uses_ingress) = with_routes(&[]);
    assert!(uses_ingress);
    assert!(reported.is_empty(), "{reported:?}");
}

/// Two leaders can accept overlapping subnets. The older network keeps its subnet.
#[test]
fn network_without_a_subnet_is_reported_until_it_gets_one() {
    let kind = ObjectKind::Network;
    let mut node = SingleNode::new_leader();
    let created = node.request(create_network("first", "10.9.0.0/24"));
    let first: ObjectId = created.unwrap().id.parse().unwrap();
    node.advance(SEC);
    assert!(texts(&node.core, ConditionKind::SubnetMissing).is_empty());

    let mut second = node.core.cluster.store.object(kind, first).unwrap().clone();
    second.id = ObjectId::from_u128(7);
    second.name = "second".to_owned();
    second.created = WallTime(second.created.0 + 1);
    node.commit(vec![(
        Key::Object(kind, second.id),
        Some(Value::Object(second)),
    )]);
    node.advance(SEC);

    let text = texts(&node.core, ConditionKind::SubnetMissing).concat();
    assert!(text.contains("second"), "{text}");
    assert!(
        text.contains("overlaps 10.9.0.0/24 of network first"),
        "{text}"
    );

    let removal = Request::RemoveObject {
        kind,
        id: first,
        created: None,
    };
    node.request(removal).unwrap();
    node.advance(SEC);
    assert!(texts(&node.core, ConditionKind::SubnetMissing).is_empty());
}
