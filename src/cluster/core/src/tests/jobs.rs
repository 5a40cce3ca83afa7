//! Tests of the requests that queue hooks, scheduled runs and commands.
//!
//! The node has no engine, so a run ends only when a test commits its result.

use super::*;
use crate::state::io::{RunError, RunSignal};
use peer_model::jobs::{JobRuns, PreStartState, RunOutcome, RunResult};
use peer_model::spec::OneOff;
use serde_json::{Value as Json, json};

fn with_hook(tag: u32) -> Json {
    json!({
        "Name": "web",
        "Labels": {"peer.pre-start": "migrate"},
        "TaskTemplate": {"ContainerSpec": {"Image": format!("web:{tag}")}},
        "Mode": {"Replicated": {"Replicas": 2}},
        "UpdateConfig": {"FailureAction": "pause"},
    })
}

fn without_hook() -> Json {
    edited(with_hook(1), "/Labels", json!({}))
}

fn scheduled_job() -> Json {
    json!({
        "Name": "report",
        "Labels": {"peer.schedule": "0 3 * * *"},
        "TaskTemplate": {"ContainerSpec": {"Image": "report"}},
        "Mode": {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}},
    })
}

/// Returns `spec` with `value` at a path such as `/Labels/team`.
fn edited(mut spec: Json, path: &str, value: Json) -> Json {
    let mut field = &mut spec;
    for key in path.split('/').skip(1) {
        field = &mut field[key];
    }

    *field = value;
    spec
}

/// A node with one service.
struct Fixture {
    node: SingleNode,
    id: ServiceId,
}

impl Fixture {
    fn new(spec: &Json) -> Self {
        let mut node = SingleNode::new_leader();
        let request = Request::CreateService {
            spec_json: spec.to_string(),
            auth: None,
            existing_volumes: Vec::new(),
        };
        let id = node.request(request).unwrap().id.parse().unwrap();

        Self { node, id }
    }

    /// Returns a service that has passed its hook with tag 1, and was then updated to tag 2.
    fn updating(outcome: Option<RunOutcome>) -> Self {
        let mut fixture = Self::new(&with_hook(1));
        fixture.finish_run(RunOutcome::Succeeded);
        fixture.update(&with_hook(2));

        if let Some(outcome) = outcome {
            fixture.finish_run(outcome);
        }
        fixture
    }

    fn store(&self) -> &peer_store::Store {
        &self.node.core.cluster.store
    }

    fn service(&self) -> &Service {
        self.store().service(self.id).unwrap()
    }

    fn hook_state(&self) -> PreStartState {
        self.store().pre_start_state(self.service())
    }

    /// Returns the runs of the service's only job.
    fn runs(&self) -> JobRuns {
        self.store().runs_owned_by(self.id).next().unwrap().clone()
    }

    fn finish_run(&mut self, outcome: RunOutcome) {
        let mut runs = self.runs();
        runs.finish_active(RunResult::new(outcome, "", self.node.now().wall));
        self.node.commit(vec![runs.into_change()]);
    }

    #[track_caller]
    fn update(&mut self, spec: &Json) -> io::WriteReceipt {
        let request = Request::UpdateService {
            id: self.id,
            version: None,
            spec_json: spec.to_string(),
            auth: None,
        };
        self.node.request(request).unwrap()
    }

    fn roll_back(&mut self, to: Option<RevisionId>) -> Reply {
        self.node.request(Request::RollbackService {
            id: self.id,
            version: None,
            to,
        })
    }

    fn remove(&mut self, id: ServiceId) -> Reply {
        self.node
            .request(Request::RemoveService { id, created: None })
    }

    fn trigger(&mut self) -> Reply {
        self.node.request(Request::TriggerJob { id: self.id })
    }

    /// Starts a command, and returns its job.
    fn run_command(&mut self) -> Result<ServiceId, RequestError> {
        let command = OneOff {
            command: vec!["console".into()],
            ..OneOff::default()
        };
        let receipt = self.node.request(Request::RunCommand {
            id: self.id,
            command: Box::new(command),
            timeout: Duration::from_secs(60),
            is_detached: false,
        })?;

        Ok(receipt.id.parse().unwrap())
    }

    fn signal(&mut self, id: ServiceId, signal: RunSignal) {
        self.node
            .request(Request::SignalRun { id, signal })
            .unwrap();
    }

    fn cancel(&mut self, id: ServiceId, number: u64) -> Reply {
        self.node.request(Request::CancelRun { id, number })
    }

    fn image_of(&self, job: ServiceId) -> &str {
        let revision = self.store().service(job).unwrap().current;
        let spec = self.node.core.cluster.specs.get(revision).unwrap();
        &spec.task.container.image
    }
}

#[track_caller]
fn run_error(reply: Reply) -> RunError {
    match reply {
        Err(RequestError::Run(error)) => error,
        other => panic!("expected an error about runs: {other:?}"),
    }
}

// ---- Hooks

#[test]
fn update_queues_hook_depending_on_change_and_last_outcome() {
    let outcomes = [
        None,
        Some(RunOutcome::Succeeded),
        Some(RunOutcome::Failed),
        Some(RunOutcome::Unknown),
    ];
    let image = "/TaskTemplate/ContainerSpec/Image";

    // Each row states for each of the outcomes whether the hook runs again.
    for (path, value, expected) in [
        (image, json!("web:3"), [true; 4]),
        ("/TaskTemplate/ForceUpdate", json!(1), [true; 4]),
        (
            "/TaskTemplate/ContainerSpec/Env",
            json!(["A=1"]),
            [true, true, true, false],
        ),
        ("/Mode/Replicated/Replicas", json!(3), [false; 4]),
        (image, json!("web:2"), [false, false, true, false]),
        (
            "/Labels/peer.pre-start.timeout",
            json!("1h"),
            [false, false, true, false],
        ),
        ("/Labels/peer.pre-start", json!("seed"), [true; 4]),
    ] {
        for (outcome, runs_again) in outcomes.into_iter().zip(expected) {
            let mut fixture = Fixture::updating(outcome);
            fixture.update(&edited(with_hook(2), path, value.clone()));

            let case = format!("{path} = {value} after {outcome:?}");
            let count = fixture.runs().runs.len();
            assert_eq!(count, 2 + usize::from(runs_again), "{case}");

            let may_start = outcome == Some(RunOutcome::Succeeded) && !runs_again;
            let has_passed = fixture.hook_state() == PreStartState::Passed;
            assert_eq!(has_passed, may_start, "{case}");
        }
    }
}

#[test]
fn hook_that_is_added_without_new_tasks_runs() {
    let mut fixture = Fixture::new(&without_hook());
    fixture.update(&with_hook(1));

    assert!(matches!(fixture.hook_state(), PreStartState::Running(_)));
}

#[test]
fn later_update_cancels_unstarted_hook_and_keeps_rollback_target() {
    let mut fixture = Fixture::updating(None);
    let target = fixture.service().previous;
    fixture.update(&with_hook(3));

    let runs = fixture.runs();
    assert_eq!(runs.runs[1].outcome(), Some(RunOutcome::Cancelled));
    assert_eq!(fixture.image_of(runs.job), "web:3");
    assert_eq!(fixture.service().previous, target);
}

#[test]
fn rollback_runs_no_hook_and_never_returns_to_unmigrated_revision() {
    for outcome in [None, Some(RunOutcome::Failed)] {
        let mut fixture = Fixture::updating(outcome);
        let old = fixture.service().previous.unwrap();
        let new = fixture.service().current;

        let error = run_error(fixture.roll_back(Some(new)));
        assert_eq!(error, RunError::PreStartNotPassed("web".into()));

        fixture.roll_back(None).unwrap();
        assert_eq!(fixture.service().current, old);
        assert_eq!(fixture.hook_state(), PreStartState::Passed);
        assert_eq!(fixture.runs().active(), None);
        assert!(fixture.roll_back(None).is_err());
    }
}

#[test]
fn rollback_to_revision_with_failed_hook_is_refused_after_later_changes() {
    let mut fixture = Fixture::updating(Some(RunOutcome::Failed));
    let failed = Some(fixture.service().current);
    let refusal = RunError::PreStartNotPassed("web".into());

    fixture.update(&with_hook(3));
    assert_eq!(run_error(fixture.roll_back(failed)), refusal);

    fixture.finish_run(RunOutcome::Succeeded);
    assert_eq!(run_error(fixture.roll_back(failed)), refusal);

    fixture.roll_back(None).unwrap();
    assert_eq!(run_error(fixture.roll_back(failed)), refusal);

    let node = &fixture.node;
    let backup =
        crate::features::cluster_backup::capture(&node.core.cluster, node.now().wall).unwrap();
    let mut revisions = backup.services[0].revisions.iter();
    assert!(revisions.all(|revision| Some(revision.id) != failed));
}

#[test]
fn rollback_to_revision_whose_hook_succeeded_after_scaling_is_accepted() {
    let mut fixture = Fixture::updating(None);
    let before_scaling = fixture.service().current;
    fixture.update(&edited(with_hook(2), "/Mode/Replicated/Replicas", json!(3)));
    fixture.finish_run(RunOutcome::Succeeded);

    fixture.roll_back(Some(before_scaling)).unwrap();
    assert_eq!(fixture.service().blocked_revisions, []);
}

#[test]
fn step_with_tag_of_its_service_gets_same_digest() {
    let pinned = format!("web:latest@sha256:{}", "a".repeat(64));
    let spec = edited(
        with_hook(1),
        "/TaskTemplate/ContainerSpec/Image",
        json!(pinned),
    );

    for (image, expected) in [("web", pinned.as_str()), ("web:tools", "web:tools")] {
        let steps = json!([{"image": image}]).to_string();
        let fixture = Fixture::new(&edited(
            spec.clone(),
            "/Labels/peer.pre-start",
            json!(steps),
        ));

        assert_eq!(fixture.image_of(fixture.runs().job), expected);
    }
}

#[test]
fn owned_jobs_are_removed_only_with_their_service() {
    let mut fixture = Fixture::new(&with_hook(1));
    let hook = fixture.runs().job;
    fixture.run_command().unwrap();

    let error = run_error(fixture.remove(hook));
    assert!(matches!(error, RunError::Owned { owner, .. } if owner == "web"));

    fixture.remove(fixture.id).unwrap();
    fixture.node.advance(Duration::from_secs(1));
    assert_eq!(fixture.store().services().count(), 0);
    assert_eq!(fixture.store().runs_owned_by(fixture.id).count(), 0);
}

#[test]
fn backup_has_no_owned_job_and_no_revision_that_awaits_its_hook() {
    for outcome in [None, Some(RunOutcome::Failed), Some(RunOutcome::Succeeded)] {
        let fixture = Fixture::updating(outcome);
        let expected = match outcome {
            Some(RunOutcome::Succeeded) => fixture.service().current,
            _ => fixture.service().previous.unwrap(),
        };

        let node = &fixture.node;
        let backup =
            crate::features::cluster_backup::capture(&node.core.cluster, node.now().wall).unwrap();
        assert_eq!(backup.services.len(), 1);
        assert_eq!(backup.services[0].service.current, expected);
        assert_eq!(backup.services[0].service.pre_start, None);
        assert!(restored_values(backup).is_ok());
    }
}

#[test]
fn restored_service_that_has_never_run_still_awaits_its_hook() {
    let node = Fixture::new(&with_hook(1)).node;
    let backup =
        crate::features::cluster_backup::capture(&node.core.cluster, node.now().wall).unwrap();

    let hook = backup.services[0].service.pre_start.unwrap();
    assert!(matches!(hook.state(None), PreStartState::Unknown(_)));
}

// ---- Schedules

#[test]
fn trigger_during_run_follows_overlap_policy() {
    let mut fixture = Fixture::new(&scheduled_job());
    assert!(fixture.runs().runs.is_empty());
    assert_eq!(fixture.trigger().unwrap().id, "1");
    assert_eq!(
        run_error(fixture.trigger()),
        RunError::StillRunning("report".into())
    );

    let path = "/Labels/peer.schedule.overlap";
    fixture.update(&edited(scheduled_job(), path, json!("replace")));
    assert_eq!(fixture.trigger().unwrap().id, "2");
    assert_eq!(
        fixture.runs().runs[0].outcome(),
        Some(RunOutcome::Cancelled)
    );
}

#[test]
fn late_cancellation_leaves_next_run_alone() {
    let mut fixture = Fixture::new(&scheduled_job());
    fixture.trigger().unwrap();
    fixture.cancel(fixture.id, 1).unwrap();
    fixture.trigger().unwrap();

    let error = run_error(fixture.cancel(fixture.id, 1));
    assert!(matches!(error, RunError::NotActive { number: 1, .. }));
    assert_eq!(fixture.runs().active().unwrap().number, 2);
}

#[test]
fn update_that_removes_the_schedule_is_refused() {
    let mut fixture = Fixture::new(&scheduled_job());
    let reply = fixture.node.request(Request::UpdateService {
        id: fixture.id,
        version: None,
        spec_json: edited(scheduled_job(), "/Labels", json!({})).to_string(),
        auth: None,
    });

    assert!(
        matches!(reply, Err(RequestError::InvalidSpec(_))),
        "{reply:?}"
    );
    assert!(fixture.store().job_runs(fixture.service()).is_some());
}

#[test]
fn job_that_is_rolled_back_to_no_schedule_has_no_runs_and_no_trigger() {
    let mut fixture = Fixture::new(&edited(scheduled_job(), "/Labels", json!({})));
    fixture.update(&scheduled_job());
    fixture.roll_back(None).unwrap();

    assert_eq!(fixture.store().job_runs(fixture.service()), None);
    assert_eq!(
        run_error(fixture.trigger()),
        RunError::NotScheduled("report".into())
    );
}

/// Returns a node whose scheduled job was removed while its schedule was `ahead` of the clock.
fn with_removed_job(ahead: Duration) -> Fixture {
    let mut fixture = Fixture::new(&scheduled_job());
    let mut runs = fixture.runs();
    runs.advance_to(fixture.node.now().wall + ahead);

    fixture.node.commit(vec![runs.into_change()]);
    fixture.remove(fixture.id).unwrap();
    fixture
}

#[test]
fn recreated_job_repeats_no_instant_unless_a_clock_was_far_ahead() {
    for (ahead_s, is_continued) in [(60, true), (3_600, false)] {
        let mut fixture = with_removed_job(Duration::from_secs(ahead_s));
        let position = fixture.runs().scheduled_until;

        let request = Request::CreateService {
            spec_json: scheduled_job().to_string(),
            auth: None,
            existing_volumes: Vec::new(),
        };
        fixture.node.request(request).unwrap();

        assert_eq!(fixture.runs().scheduled_until == position, is_continued);
    }
}

#[test]
fn position_of_removed_job_is_collected_unless_it_is_near() {
    for (ahead_s, count) in [(60, 1), (86_400, 0)] {
        let mut fixture = with_removed_job(Duration::from_secs(ahead_s));
        for _ in 0..10 {
            fixture.node.advance(Duration::from_secs(1));
        }

        assert_eq!(fixture.store().all_job_runs().count(), count);
    }
}

#[test]
fn restored_job_that_had_not_finished_does_not_run() {
    let job = edited(scheduled_job(), "/Labels", json!({}));
    let job = edited(job, "/Mode/ReplicatedJob/TotalCompletions", json!(3));
    let node = Fixture::new(&job).node;
    let backup =
        crate::features::cluster_backup::capture(&node.core.cluster, node.now().wall).unwrap();

    let values = restored_values(backup).unwrap();
    let progress = values.iter().find_map(|(_, value)| match value {
        Value::Service(service) => service.restored_progress(),
        _ => None,
    });
    assert_eq!(progress.unwrap().failed.len(), 3);
}

#[test]
fn resumed_schedule_starts_at_time_of_update() {
    let path = "/Labels/peer.schedule.suspend";
    let mut fixture = Fixture::new(&edited(scheduled_job(), path, json!("true")));
    fixture.node.advance(Duration::from_millis(500));
    fixture.update(&scheduled_job());

    assert_eq!(fixture.runs().scheduled_until, fixture.node.now().wall);
}

// ---- Commands

#[test]
fn command_uses_previous_revision_until_hook_has_succeeded() {
    for (outcome, image) in [(None, "web:1"), (Some(RunOutcome::Succeeded), "web:2")] {
        let mut fixture = Fixture::updating(outcome);
        let job = fixture.run_command().unwrap();

        assert_eq!(fixture.image_of(job), image);
    }
}

#[test]
fn running_and_finished_commands_are_bounded() {
    let mut fixture = Fixture::new(&without_hook());
    let mut jobs = Vec::new();
    for _ in 0..limits::MAX_RUNNING_COMMANDS {
        jobs.push(fixture.run_command().unwrap());
    }

    let error = RunError::TooManyCommands("web".into());
    assert_eq!(fixture.run_command(), Err(RequestError::Run(error)));

    for job in &jobs {
        fixture.cancel(*job, 1).unwrap();
    }
    fixture.run_command().unwrap();

    let kept = fixture.store().runs_owned_by(fixture.id).count();
    assert_eq!(kept, limits::COMMAND_HISTORY + 1);
    assert!(fixture.store().service(jobs[0]).is_none());
}

#[test]
fn signal_attaches_client_and_changes_no_finished_run() {
    let mut fixture = Fixture::new(&without_hook());
    let job = fixture.run_command().unwrap();

    fixture.signal(job, RunSignal::KeepAlive);
    assert!(!fixture.runs().runs[0].client.unwrap().is_attached);
    fixture.signal(job, RunSignal::Start);
    assert!(fixture.runs().runs[0].client.unwrap().is_attached);

    fixture.finish_run(RunOutcome::Succeeded);
    let finished = fixture.runs();
    fixture.signal(job, RunSignal::KeepAlive);
    assert_eq!(fixture.runs(), finished);
}

#[test]
fn environment_of_owned_jobs_is_sealed() {
    let path = "/TaskTemplate/ContainerSpec/Env";
    let mut fixture = Fixture::new(&edited(with_hook(1), path, json!(["KEY=hunter2"])));
    fixture.run_command().unwrap();

    for value in fixture.node.disk.values() {
        assert!(!String::from_utf8_lossy(value).contains("hunter2"));
    }
}

#[test]
fn command_keeps_its_secret_in_use_until_it_ends() {
    let mut fixture = Fixture::new(&without_hook());
    let kind = ObjectKind::Secret;
    let create = Request::CreateObject {
        kind,
        spec_json: r#"{"Name": "key"}"#.into(),
        data: b"value".to_vec(),
    };
    let secret = fixture.node.request(create).unwrap().id;
    let remove = || Request::RemoveObject {
        kind,
        id: secret.parse().unwrap(),
        created: None,
    };

    let secrets = json!([{"SecretID": secret, "SecretName": "key", "File": {"Name": "key"}}]);
    fixture.update(&edited(
        without_hook(),
        "/TaskTemplate/ContainerSpec/Secrets",
        secrets,
    ));
    let job = fixture.run_command().unwrap();
    fixture.update(&without_hook());
    assert!(fixture.node.request(remove()).is_err());

    fixture.cancel(job, 1).unwrap();
    fixture.node.request(remove()).unwrap();
}
