//! The part of the harness for recorded runs and owned jobs.

use super::*;
use peer_model::jobs::{PreStartRun, RunCause, RunOutcome};
use peer_model::spec::OneOff;

/// The job of the service's hook or command.
const OWNED_JOB: ServiceId = ServiceId::from_u128(2);

/// The records about runs. Each map is indexed by the job.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct RunRecords {
    pub jobs: BTreeMap<ServiceId, Service>,
    pub progress: BTreeMap<ServiceId, Progress>,
    pub committed: BTreeMap<ServiceId, JobRuns>,
    /// The planned versions. They are committed at the end of the tick.
    pub uncommitted: BTreeMap<ServiceId, JobRuns>,
    /// The tasks of runs whose containers were started, in order.
    pub started: Vec<TaskId>,
}

impl RunRecords {
    pub fn commit(&mut self) {
        self.committed.append(&mut self.uncommitted);
    }
}

/// Tasks with the tags `succeeds` and `fails` exit soon. All others run until they are stopped.
pub(super) fn exits_by_tag(tag: &str) -> Behavior {
    match tag {
        "succeeds" => Behavior::Completes,
        "fails" => Behavior::FailsPermanently,
        _ => Behavior::Serves,
    }
}

impl Harness {
    /// Adds a run to the owned job, and returns it. `container` is its container spec.
    pub(super) fn queue_run(&mut self, container: serde_json::Value, cause: RunCause) -> &mut Run {
        let owner = self.service.id;
        let now = self.now().wall;
        self.behavior = exits_by_tag;

        let source = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": container}});
        let source = source.to_string();
        let public_id = self.service.public_id();
        let text = OneOff::default().job_spec(&source, &parse(&source).unwrap(), public_id);
        let revision = RevisionId {
            hlc: Hlc(1_000 + self.specs.len() as u64),
            author: id(1),
        };
        self.specs.insert(revision, Arc::new(parse(&text).unwrap()));

        let job = Service {
            owner: Some(owner),
            ..Service::new(OWNED_JOB, "web.job".into(), revision, WallTime(0))
        };
        self.runs.jobs.insert(OWNED_JOB, job);

        self.runs.commit();
        let entry = self.runs.committed.entry(OWNED_JOB);
        let runs = entry.or_insert_with(|| JobRuns::new(owner, OWNED_JOB, now));
        runs.push(Run::new(revision, cause, now, Duration::from_secs(60)), now);
        runs.runs.last_mut().unwrap()
    }

    /// Makes the current revision wait for a hook with one step for each of these image tags.
    pub(super) fn queue_hook(&mut self, tags: &[&str]) {
        let steps = u8::try_from(tags.len()).unwrap();

        for (step, tag) in (1..).zip(tags) {
            let container = json!({"Image": format!("web:{tag}")});
            self.queue_step(container, RunCause::PreStart { step, steps });
        }
    }

    /// Makes the current revision wait for a new run.
    pub(super) fn queue_step(&mut self, container: serde_json::Value, cause: RunCause) {
        let number = self.queue_run(container, cause).number;
        self.service.pre_start = Some(PreStartRun {
            job: OWNED_JOB,
            number,
        });
    }

    /// Runs until the first task of a run is running, and returns that task.
    pub(super) fn run_until_started(&mut self) -> Task {
        self.run_until("a running task of a run", |harness| {
            let first = harness.runs.started.first();
            first.is_some_and(|task| harness.status[task].phase == TaskPhase::Running)
        });

        self.tasks[&self.runs.started[0]].clone()
    }

    /// Lets a task exit successfully.
    pub(super) fn complete_task(&mut self, task: TaskId) {
        let status = self.status.get_mut(&task).unwrap();
        status.phase = TaskPhase::Complete;
        status.will_not_restart = true;
    }

    /// Returns the committed outcome of each run, or `None` for one that has not finished.
    pub(super) fn run_outcomes(&self) -> Vec<Option<RunOutcome>> {
        let runs = self.runs.committed.values().flat_map(|job| &job.runs);
        runs.map(Run::outcome).collect()
    }

    /// Asserts that the plan starts no task without its grant, and creates none without its hook.
    pub(super) fn check_run_invariants(&self, plan: &Plan) {
        let hook = self.input().pre_start_state(&self.service);

        for change in &plan.changes {
            let Change::PutTask(task) = change else {
                continue;
            };

            if task.run.is_some() && task.desired == DesiredState::Running {
                let active = self.runs.committed[&task.service].active();
                let is_granted = active.is_some_and(|run| run.is_granted(task));
                assert!(is_granted, "{task:?} has no committed grant");
            }

            if task.revision == self.service.current && !self.tasks.contains_key(&task.id) {
                assert_eq!(hook, PreStartState::Passed, "{task:?} precedes its hook");
            }
        }
    }
}
