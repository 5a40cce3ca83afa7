//! Checks of recorded runs: those of schedules, pre-start hooks and one-off commands.
//!
//! - J1: a container of a run starts only after its grant is committed. Under the restart condition
//!   `none`, a slot of a run starts once. No instant of a schedule has two runs.
//! - J2: `scheduled_until` never decreases, and an entry records exactly the instants by which it
//!   advances that time or shortens a gap. A run is recorded as succeeded only if one of its
//!   containers has exited with code 0.
//! - J3: no container with a new task template starts before every step of its hook has succeeded.
//!   A stack returns to an earlier release without a hook, so that release's hook must have.
//! - J4: in the end, no schedule is behind and every run has finished.
//!
//! The starts and the exits are those of the simulated engines.

use super::log::LogChecker;
use crate::invariants::Violation;
use crate::sim::context::Context;
use crate::sim::exemptions::Exemption;
use crate::sim::node::Node;
use peer_core::Core;
use peer_model::command_log::LogPosition;
use peer_model::ids::{ServiceId, TaskId};
use peer_model::jobs::{JobRuns, PreStartRun, Run, RunCause, RunOutcome};
use peer_model::record::{Key, Record, RevisionId, Value};
use peer_model::services::Service;
use peer_model::spec::{self, RestartCondition, Schedule, ServiceSpec};
use peer_model::stacks::Cause;
use peer_model::tasks::{Slot, Task};
use peer_model::time::WallTime;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A schedule is behind if an instant has not been recorded after this time.
const MAX_SCHEDULE_DELAY: Duration = Duration::from_secs(2);

/// Identifies a run. The revision distinguishes jobs that had the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RunId {
    revision: RevisionId,
    number: u64,
}

impl RunId {
    fn of(run: &Run) -> Self {
        Self {
            revision: run.revision,
            number: run.number,
        }
    }

    fn of_task(task: &Task) -> Option<Self> {
        Some(Self {
            revision: task.revision,
            number: task.run?,
        })
    }
}

/// A committed revision of a service.
#[derive(Debug)]
struct KnownRevision {
    service: ServiceId,
    spec: ServiceSpec,
    /// The steps of each hook that the revision has waited for.
    hooks: Vec<Vec<RunId>>,
    /// Whether the return of a stack to an earlier release has created the revision.
    is_restored: bool,
}

/// The latest committed runs of a job.
#[derive(Debug)]
struct CommittedRuns {
    runs: JobRuns,
    position: LogPosition,
}

/// The start of a container of a run.
#[derive(Debug)]
struct ContainerStart {
    task: TaskId,
    job: ServiceId,
    run: RunId,
    slot: Slot,
    /// The instant, if the run is one of a schedule.
    instant: Option<WallTime>,
    /// The latest entry that had changed the job's runs. A forced recovery can lose it.
    position: LogPosition,
}

/// The history of all runs.
#[derive(Debug, Default)]
pub struct RunChecker {
    names: BTreeMap<ServiceId, String>,
    revisions: BTreeMap<RevisionId, KnownRevision>,
    jobs: BTreeMap<ServiceId, CommittedRuns>,
    /// The instant of each run of a schedule.
    instants: BTreeMap<RunId, WallTime>,
    /// The tasks of runs, and those of revisions with a hook.
    tasks: BTreeMap<TaskId, Task>,
    /// The tasks that have had a committed grant.
    granted: BTreeSet<TaskId>,
    starts: Vec<ContainerStart>,
    /// The runs of which a container has exited with code 0.
    succeeded: BTreeSet<RunId>,
    /// The tasks of which a container has exited with code 0.
    completed: BTreeSet<TaskId>,
}

impl RunChecker {
    /// Returns the last committed runs of each job, by its name.
    pub fn runs_by_name(&self) -> BTreeMap<String, Vec<Run>> {
        let mut by_name = BTreeMap::new();
        for (job, committed) in &self.jobs {
            if let Some(name) = self.names.get(job) {
                by_name.insert(name.clone(), committed.runs.runs.clone());
            }
        }

        by_name
    }

    /// Records a task that a node has written.
    pub fn record_task(&mut self, task: &Task) {
        let revision = self.revisions.get(&task.revision);
        let has_hook = revision.is_some_and(|revision| revision.spec.pre_start.is_some());

        if task.run.is_some() || has_hook {
            self.tasks.insert(task.id, task.clone());
        }
    }

    /// Records that a container of `task` exits with code 0.
    pub fn record_success(&mut self, task: TaskId) {
        self.completed.insert(task);
        if let Some(run) = self.tasks.get(&task).and_then(RunId::of_task) {
            self.succeeded.insert(run);
        }
    }

    /// Returns whether a container of `task` has exited with code 0.
    pub fn has_completed(&self, task: TaskId) -> bool {
        self.completed.contains(&task)
    }

    /// Returns whether a container of the last step of a hook of `owner` has exited with code 0.
    /// The state after the entry `index` must have that run.
    pub fn has_succeeded(
        &self,
        log: &LogChecker,
        index: u64,
        owner: ServiceId,
        hook: PreStartRun,
    ) -> bool {
        let runs = runs_at(log, &Key::JobRuns(owner, hook.job), index);
        let last_step = runs.and_then(|runs| runs.get(hook.number));
        last_step.is_some_and(|run| self.succeeded.contains(&RunId::of(run)))
    }

    /// Checks a change of the entry at `position`, which has just been committed.
    pub fn check_committed(
        &mut self,
        ctx: &mut Context,
        log: &LogChecker,
        position: LogPosition,
        record: &Record,
    ) {
        match &record.value {
            Some(Value::Service(service)) => self.record_service(log, position.index, service),
            Some(Value::JobRuns(runs)) => {
                ctx.report(wrong_instants(log, position.index, runs));
                ctx.report(self.false_success(runs));
                self.record_runs(position, runs);
            }
            _ => {}
        }
    }

    /// Records the current revision of a service after the entry `index`, and its hook.
    fn record_service(&mut self, log: &LogChecker, index: u64, service: &Service) {
        self.names.insert(service.id, service.name.clone());
        let Some(spec) = spec_at(log, service.id, index) else {
            return;
        };

        let steps = hook_steps(log, index, service, &spec);
        let revision = self
            .revisions
            .entry(service.current)
            .or_insert_with(|| KnownRevision {
                service: service.id,
                is_restored: is_selected_by_rollback(log, index, service.current),
                spec,
                hooks: Vec::new(),
            });
        if let Some(steps) = steps {
            revision.hooks.push(steps);
        }
    }

    fn record_runs(&mut self, position: LogPosition, runs: &JobRuns) {
        for run in runs.unfinished() {
            self.granted
                .extend(run.grants.iter().map(|grant| grant.task));
            if run.cause == RunCause::Schedule {
                self.instants.insert(RunId::of(run), run.scheduled);
            }
        }

        let committed = CommittedRuns {
            runs: runs.clone(),
            position,
        };
        self.jobs.insert(runs.job, committed);
    }

    /// Describes a run that is recorded as succeeded, although none of its containers has (J2).
    fn false_success(&self, runs: &JobRuns) -> Option<Violation> {
        let run = runs.runs.iter().find(|run| {
            run.outcome() == Some(RunOutcome::Succeeded)
                && !self.succeeded.contains(&RunId::of(run))
        })?;

        let message = format!("no container of {run:?} has exited with code 0");
        Some(Violation::new("J2", message))
    }

    /// Checks J1 and J3 after `node` started a container of the task `id`.
    pub fn check_started(&mut self, ctx: &mut Context, log: &LogChecker, node: &Node, id: TaskId) {
        let Some(task) = self.tasks.get(&id) else {
            return;
        };
        let Some(run) = RunId::of_task(task) else {
            ctx.report_for_node(node.index, self.missing_hook(task));
            return;
        };

        let committed = self.jobs.get(&task.service);
        let Some(committed) = committed.filter(|_| self.granted.contains(&id)) else {
            ctx.report_violation("J1", || {
                format!("n{} started {id:?} without a committed grant", node.index)
            });
            return;
        };

        let start = ContainerStart {
            task: id,
            job: task.service,
            run,
            slot: task.slot,
            instant: self.instants.get(&run).copied(),
            position: committed.position,
        };
        self.check_not_repeated(ctx, log, node, &start);
        self.starts.push(start);
    }

    /// Checks J1 for a start on `node` against the earlier starts of the same job.
    fn check_not_repeated(
        &self,
        ctx: &mut Context,
        log: &LogChecker,
        node: &Node,
        start: &ContainerStart,
    ) {
        let mut containers = node.engine.running(start.task);
        let never_restarts = containers
            .any(|container| container.plan.spec.restart.condition == RestartCondition::None);

        for earlier in &self.starts {
            if earlier.job != start.job || !log.contains(earlier.position) {
                continue;
            }

            let is_repeated = if earlier.run == start.run {
                never_restarts && earlier.slot == start.slot
            } else {
                start.instant.is_some() && earlier.instant == start.instant
            };
            if !is_repeated {
                continue;
            }

            let has_lost_status = earlier.task == start.task && node.was_restored;
            if has_lost_status && ctx.is_exempt(Exemption::StatusAfterRestore) {
                continue;
            }

            ctx.report_violation("J1", || {
                format!("n{}: {start:?} repeats {earlier:?}", node.index)
            });
        }
    }

    /// Describes a task that has started too early (J3). A task template may start once any
    /// revision with that template has passed its hook, or needs none.
    fn missing_hook(&self, task: &Task) -> Option<Violation> {
        let spec = &self.revisions.get(&task.revision)?.spec;
        let may_start = self
            .revisions_of(task.service)
            .filter(|other| !spec.needs_replacement(&other.spec))
            .any(|other| self.has_passed_hook(other) || self.restores_passed_hook(other));
        if may_start {
            return None;
        }

        let message = format!(
            "{:?} of {} started before its pre-start hook succeeded",
            task.id, spec.name
        );
        Some(Violation::new("J3", message))
    }

    fn revisions_of(&self, service: ServiceId) -> impl Iterator<Item = &KnownRevision> {
        let revisions = self.revisions.values();
        revisions.filter(move |revision| revision.service == service)
    }

    fn has_passed_hook(&self, revision: &KnownRevision) -> bool {
        if revision.spec.pre_start.is_none() {
            return true;
        }

        let mut hooks = revision.hooks.iter();
        hooks.any(|steps| steps.iter().all(|step| self.succeeded.contains(step)))
    }

    /// Returns whether a rollback has created `revision` from one that has passed its hook. The
    /// rollback keeps the current variables and the counter of `--force`.
    fn restores_passed_hook(&self, revision: &KnownRevision) -> bool {
        if !revision.is_restored {
            return false;
        }

        let task = &revision.spec.task;
        self.revisions_of(revision.service).any(|earlier| {
            let mut spec = earlier.spec.clone();
            spec.task.container.env = task.container.env.clone();
            spec.task.force_update = task.force_update;

            !revision.spec.needs_replacement(&spec) && self.has_passed_hook(earlier)
        })
    }
}

/// Returns whether the entry `index` gives `revision` to a step of a stack's return to an earlier
/// release.
fn is_selected_by_rollback(log: &LogChecker, index: u64, revision: RevisionId) -> bool {
    let mut written = log.records_at(index).filter(|record| record.seq == index);
    written.any(|record| match &record.value {
        Some(Value::Release(release))
            if matches!(release.cause, Cause::RollbackTo(_)) || release.restores_services() =>
        {
            let mut steps = release.steps.iter();
            steps.any(|step| step.state.revision() == Some(revision))
        }
        _ => false,
    })
}

/// Returns the current spec of a service after the entry `index`.
fn spec_at(log: &LogChecker, id: ServiceId, index: u64) -> Option<ServiceSpec> {
    let Some(Value::Service(service)) = &log.record_at(&Key::Service(id), index)?.value else {
        return None;
    };

    match &log
        .record_at(&Key::Revision(id, service.current), index)?
        .value
    {
        Some(Value::Revision(revision)) => spec::parse(&revision.spec_json).ok(),
        _ => None,
    }
}

/// Returns the runs with this key after the entry `index`.
fn runs_at<'a>(log: &'a LogChecker, key: &Key, index: u64) -> Option<&'a JobRuns> {
    match &log.record_at(key, index)?.value {
        Some(Value::JobRuns(runs)) => Some(&**runs),
        _ => None,
    }
}

/// Returns the runs of the hook that a service waits for after the entry `index`.
fn hook_steps(
    log: &LogChecker,
    index: u64,
    service: &Service,
    spec: &ServiceSpec,
) -> Option<Vec<RunId>> {
    let last = service.pre_start?;
    let count = spec.pre_start.as_ref()?.steps.len() as u64;
    let runs = runs_at(log, &Key::JobRuns(service.id, last.job), index)?;

    let before_first = last.number.checked_sub(count)?;
    (before_first + 1..=last.number)
        .map(|number| runs.get(number).map(RunId::of))
        .collect()
}

/// Describes how the entry `index` repeats or omits an instant of a schedule (J2).
fn wrong_instants(log: &LogChecker, index: u64, new: &JobRuns) -> Option<Violation> {
    // The record of a removed job stays for a while. A new job of that name has its own schedule.
    let old_spec = spec_at(log, new.job, index - 1)?;
    let old = runs_at(log, &new.key(), index - 1)?;
    let from = old.scheduled_until;
    let until = new.scheduled_until;
    if until < from {
        let message = format!("entry {index} moves a schedule back from {from:?} to {until:?}");
        return Some(Violation::new("J2", message));
    }

    // A schedule that is different or resumed starts at the time of that request.
    let schedule = spec_at(log, new.job, index)?.schedule?;
    let old_schedule = old_spec.schedule?;
    if !schedule.has_same_instants(&old_schedule) {
        return None;
    }

    let mut due = schedule.instants_between(from, until);
    for gap in &old.gaps {
        if let Some(rest) = new.gaps.iter().find(|rest| rest.before == gap.before) {
            due.extend(schedule.instants_between(gap.after, rest.after));
        }
    }

    let mut recorded = 0;
    for run in new
        .runs
        .iter()
        .filter(|run| run.cause == RunCause::Schedule)
    {
        if let Some(before) = old.get(run.number) {
            recorded += run.further_instants.saturating_sub(before.further_instants);
        } else if due.contains(&run.scheduled) {
            recorded += 1 + run.further_instants;
        } else {
            let message = format!("entry {index} adds {run:?}, whose instant is not due");
            return Some(Violation::new("J2", message));
        }
    }

    if recorded == due.len() as u64 {
        return None;
    }

    let message = format!("entry {index} records {recorded} instants, but {due:?} are due");
    Some(Violation::new("J2", message))
}

/// Returns the schedule of a job, unless it is suspended.
pub fn active_schedule<'a>(core: &'a Core, job: &Service) -> Option<&'a Schedule> {
    let schedule = core.inspect().parsed_spec(job.current)?.schedule.as_ref();
    schedule.filter(|schedule| !schedule.is_suspended)
}

/// Returns whether the leader should have recorded a further instant of a job by its time `now`.
pub fn is_behind_schedule(leader: &Core, job: &Service, now: WallTime) -> bool {
    let Some(schedule) = active_schedule(leader, job) else {
        return false;
    };
    let Some(runs) = leader.inspect().store().job_runs(job) else {
        return true;
    };

    let next = schedule.next_after(runs.due_after(now));
    next.is_some_and(|next| now.since(next) > MAX_SCHEDULE_DELAY)
}

/// Describes a job that is behind its schedule, or that has an unfinished run (J4).
pub fn unfinished_job(leader: &Core, now: WallTime) -> Option<Violation> {
    let store = leader.inspect().store();

    for job in store.services() {
        if is_behind_schedule(leader, job, now) {
            let message = format!("job {} is behind its schedule", job.name);
            return Some(Violation::new("J4", message));
        }
        if let Some(run) = store.job_runs(job).and_then(JobRuns::active) {
            let message = format!("job {} has not finished {run:?}", job.name);
            return Some(Violation::new("J4", message));
        }
    }

    None
}
