//! The state of one service, relative to the revision that a release has selected for it.

use super::crashes::{Crashes, see_tasks};
use crate::features::canary::queries::awaits_promotion;
use crate::features::ports::conditions::is_applying_restriction;
use crate::features::stacks::Deployed;
use crate::features::volumes::standby::conversion;
use crate::machinery::routing::Restrictions;
use crate::state::cluster::ClusterState;
use crate::state::cluster::references::split_suffix;
use peer_model::ids::TaskId;
use peer_model::jobs::{PreStartState, RunOutcome};
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::services::progress::RolloutVerdict;
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::stacks::Failure;
use peer_model::tasks::TaskPhase;
use peer_model::time::Now;
use std::collections::BTreeSet;

/// A service in one round.
pub struct Observation {
    pub standing: Standing,
    pub hook: Hook,
    /// True if the container of an up-to-date task has started. It need not be ready.
    pub has_started: bool,
    /// True if each slot has only an up-to-date task, which has passed its health check at the
    /// first attempt. Their monitor period need not have ended.
    pub is_healthy: bool,
    /// True if all tasks have exited successfully.
    pub is_complete: bool,
    pub workload: Workload,
    /// True if a task waits until its volume is converted.
    awaits_conversion: bool,
    /// The task whose failure has stopped the rollout.
    culprit: Option<TaskId>,
}

/// How far a service is.
#[derive(Clone, PartialEq)]
pub enum Standing {
    InProgress,
    Converged,
    /// A canary release is at a step that only an operator can end.
    AwaitsPromotion,
    Failed(RolloutVerdict),
    /// Another command has changed or removed the service.
    Overridden,
}

/// The state of the pre-start hook of the selected revision.
#[derive(Clone, Copy, PartialEq)]
pub enum Hook {
    /// It has succeeded, or the revision needs none.
    Passed,
    Running,
    /// It has failed, or its outcome is unknown. The value has the run number and the task of the
    /// hook's step that has not succeeded, if they are known.
    Failed(Option<(u64, Option<TaskId>)>),
}

/// What a service runs after a release.
#[derive(Clone, Copy, PartialEq)]
pub enum Workload {
    Tasks,
    /// Nothing, because it has no replicas, or no node meets its placement rules.
    Nothing,
    /// Nothing until its schedule starts a run.
    Scheduled,
}

/// The inputs of an observation.
pub struct Observer<'a> {
    pub cluster: &'a ClusterState,
    pub restrictions: &'a Restrictions,
    pub now: Now,
}

impl Observer<'_> {
    /// Looks at the service `name`, for which the release has selected `revision`.
    pub fn observe(&self, name: &str, revision: RevisionId) -> Observation {
        let cluster = self.cluster;
        let store = &cluster.store;
        let mut observation = Observation {
            standing: Standing::Overridden,
            hook: Hook::Passed,
            has_started: false,
            is_healthy: false,
            is_complete: false,
            workload: Workload::Tasks,
            awaits_conversion: false,
            culprit: None,
        };

        let Some(Deployed { service, spec }) = Deployed::find(name, cluster) else {
            return observation;
        };

        // True if the release has selected the revision that an automatic rollback had restored.
        // The failed update was then another command's, and its hook and verdict do not count.
        let is_restored = service.rejection.is_some() && service.current == revision;
        if !is_restored && !self.still_requests(service, revision) {
            return observation;
        }

        observation.standing = Standing::InProgress;
        observation.awaits_conversion = conversion::is_awaited_by(service.id, cluster);
        if !is_restored {
            observation.hook = self.hook_of(service);
        }
        if spec.schedule.is_some() {
            observation.workload = Workload::Scheduled;
        }

        // The leader has not reacted to the latest change yet.
        let Some(progress) = store.progress(service.id).filter(|it| it.is_about(service)) else {
            return observation;
        };

        // `rollout` judges the latest change, and `tasks` only the tasks that should run now.
        let verdict = if is_restored {
            &progress.tasks
        } else {
            &progress.rollout
        };
        observation.standing = self.standing(service, verdict);
        observation.is_complete = progress.is_complete;
        observation.culprit = store.rollout(service.id).and_then(|it| it.failed_task());

        // During an automatic rollback, the tasks of the earlier revision count as up to date.
        let is_rejected = service.rejection.is_some() && !is_restored;
        observation.has_started = !is_rejected && cluster.has_started_task(service);
        observation.is_healthy = observation.has_started
            && observation.hook == Hook::Passed
            && !observation.awaits_conversion
            && self.count_healthy_slots(service) == Some(progress.slots as usize);
        if progress.slots == 0 && observation.workload == Workload::Tasks {
            observation.workload = Workload::Nothing;
        }
        observation
    }

    /// Returns the number of slots with a live task, or `None` unless all those tasks are healthy.
    fn count_healthy_slots(&self, service: &Service) -> Option<usize> {
        let store = &self.cluster.store;

        let mut slots = BTreeSet::new();
        for task in store.tasks_of(service.id).filter(|it| it.desired.is_live()) {
            let status = store.status_of(task)?;

            // Without a health check, only the monitor period gives a program time to start.
            let has_check = status.open_ports.is_none();
            let is_ready = status.phase == TaskPhase::Running && status.past_attempts.is_empty();
            if !has_check || !is_ready || !self.cluster.is_up_to_date(task, service.current) {
                return None;
            }
            slots.insert(task.slot);
        }
        Some(slots.len())
    }

    /// Returns true if the service's latest change is `revision`, or keeps what that one does.
    fn still_requests(&self, service: &Service, revision: RevisionId) -> bool {
        // The service was removed, and then created again with the same name.
        if service.is_revision_of_predecessor(revision) {
            return false;
        }
        if service.requested() == revision {
            return true;
        }

        let specs = &self.cluster.specs;
        match (specs.get(revision), specs.get(service.requested())) {
            (Some(own), Some(latest)) => essence(own) == essence(latest),
            _ => false,
        }
    }

    fn standing(&self, service: &Service, verdict: &RolloutVerdict) -> Standing {
        let cluster = self.cluster;

        match verdict {
            RolloutVerdict::Converged => {
                // A restriction removes a published port or limits the access to it. The service is
                // not done while a node is about to apply one.
                if is_applying_restriction(service, self.restrictions, cluster, self.now) {
                    Standing::InProgress
                } else {
                    Standing::Converged
                }
            }
            RolloutVerdict::InProgress if awaits_promotion(service, cluster) => {
                Standing::AwaitsPromotion
            }
            RolloutVerdict::InProgress => Standing::InProgress,
            failure => Standing::Failed(failure.clone()),
        }
    }

    fn hook_of(&self, service: &Service) -> Hook {
        let store = &self.cluster.store;
        match store.requested_hook_state(service) {
            PreStartState::Passed => return Hook::Passed,
            PreStartState::Running(_) => return Hook::Running,
            PreStartState::Failed(_) | PreStartState::Unknown(_) => {}
        }

        let step = service.requested_hook().and_then(|hook| {
            let run = hook.deciding_step(store.job_runs(store.service(hook.job)?)?)?;
            let mut tasks = store.tasks_of(hook.job);
            let task = tasks.find(|task| task.run == Some(run.number));

            let has_failed = run.outcome() != Some(RunOutcome::Succeeded);
            has_failed.then_some((run.number, task.map(|task| task.id)))
        });
        Hook::Failed(step)
    }
}

/// Returns a spec without what an operator may change during a release: the number of replicas, the
/// counter of `--force`, and the versions of secrets and configs.
fn essence(spec: &ServiceSpec) -> (ServiceSpec, Vec<String>) {
    let mut spec = spec.clone();
    if let Mode::Replicated(replicas) = &mut spec.mode {
        *replicas = 0;
    }
    spec.task.force_update = 0;

    let files = std::mem::take(&mut spec.task.container.files).into_iter();
    let without_version = |name: &str| split_suffix(name).0.to_owned();
    let files = files.flat_map(|file| [without_version(&file.name), file.target]);
    (spec, files.collect())
}

impl Observation {
    /// Returns true if the service waits for work whose time does not count towards the release's
    /// timeout. A hook has its own, and a conversion takes as long as its data needs.
    pub fn suspends_timeout(&self) -> bool {
        self.is_in_hook() || self.awaits_conversion
    }

    /// Returns true if the release need not wait for the service any longer, and it has not failed.
    pub fn is_done(&self) -> bool {
        matches!(
            self.standing,
            Standing::Converged | Standing::AwaitsPromotion
        )
    }

    /// Returns true if the service waits for its pre-start hook.
    pub fn is_in_hook(&self) -> bool {
        self.hook == Hook::Running
    }

    /// Returns the failure of the service `name`, if its verdict is one.
    pub fn failure(&self, name: &str, crashes: &Crashes) -> Option<Failure> {
        let Standing::Failed(verdict) = &self.standing else {
            return None;
        };

        let cause = verdict.to_api().cause;
        let mut failure = Failure {
            service: name.to_owned(),
            message: format!("service {name} did not converge: {cause}"),
            hint: see_tasks(name),
            verdict: Some(verdict.clone()),
            task: self.culprit.or(crashes.suspect()),
            hook_run: None,
        };

        if let Hook::Failed(Some((run, task))) = self.hook {
            failure.hook_run = Some(run);
            failure.task = task;
            failure.hint =
                format!("see all output with: peer service logs --run {run} {name}.pre-start");
        }
        Some(failure)
    }
}
