//! The reasons why the rollback of a stack leaves out a service.

use crate::features::stacks::history::History;
use crate::features::volumes::hidden::SpecChange;
use crate::state::cluster::ClusterState;
use peer_api_types::ManifestService;
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::services::progress::RolloutVerdict;
use peer_model::spec::{RestartCondition, ServiceSpec};
use peer_model::stacks::BUILT_LABEL;
use peer_model::tasks::{Task, TaskPhase};

/// What the return of a service to an earlier spec could do.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Harm {
    /// The earlier spec would repeat work that must run once, such as a migration.
    RepeatsWork,
    /// A suspended job would run on its schedule again.
    ResumesSchedule,
    /// The earlier image would run on data that the new image may have upgraded.
    DowngradesData,
    /// The earlier spec has other data at a path to which the service has written since.
    ReplacesData,
}

impl Harm {
    /// Returns the harm of giving `service` the spec `earlier`. `revision` is the stored revision
    /// with that spec, or `None` if there is none.
    pub fn of(
        service: &Service,
        earlier: &ServiceSpec,
        revision: Option<RevisionId>,
        cluster: &ClusterState,
    ) -> Option<Self> {
        let current = cluster.specs.get(service.current)?;

        if repeats_work(service, earlier, revision, cluster) {
            return Some(Self::RepeatsWork);
        }
        if is_suspended(current) && !is_suspended(earlier) {
            return Some(Self::ResumesSchedule);
        }

        let change = SpecChange::new(Some(service), earlier, &cluster.store, &cluster.specs);
        if change.replaced_data().is_some() {
            return Some(Self::ReplacesData);
        }
        if may_upgrade_data(earlier, current) && has_run_on_volume(service, cluster) {
            return Some(Self::DowngradesData);
        }
        None
    }

    /// Returns true if creating a removed service again may repeat its work. `spec` is the parsed
    /// spec of `entry`.
    pub fn is_done_by_creating(
        entry: &ManifestService,
        spec: &ServiceSpec,
        history: &History<'_>,
    ) -> bool {
        if spec.schedule.is_some() {
            return false;
        }
        if spec.mode.is_job() {
            return true;
        }

        // A database can have the restart policy of a script. Its removal has shown which it is.
        let name = entry.name();
        let mut releases = history.newest_first();
        let removal = releases.find(|it| it.removed_services().any(|removed| removed == name));
        is_one_shot(spec) && !removal.is_some_and(|release| release.interrupted.contains(name))
    }

    /// Returns the reason as a clause.
    pub fn reason(self) -> &'static str {
        match self {
            Self::RepeatsWork => "its earlier revision must not run again",
            Self::ResumesSchedule => "it must stay suspended",
            Self::DowngradesData => "its new image may have upgraded the data in its volume",
            Self::ReplacesData => "its earlier revision mounts other data",
        }
    }

    /// Returns true if the service may be the one that the operator wanted to roll back, so that the
    /// release must not report a success.
    pub fn fails_release(self) -> bool {
        matches!(self, Self::DowngradesData | Self::ReplacesData)
    }
}

/// Returns true if the image of `new` may change files so that the image of `old` cannot read them.
///
/// That is not expected of files that several tasks share, such as uploads. Nor is it expected of
/// the user's own code, so two built images differ only if they have other base images.
pub fn may_upgrade_data(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    if old.task.container.image == new.task.container.image || new.shares_volumes() {
        return false;
    }

    let bases = new.labels.get(BUILT_LABEL);
    bases.is_none() || bases != old.labels.get(BUILT_LABEL)
}

/// Returns true if a task of the service has done its work, and has ended by itself.
pub fn has_completed_task(service: &Service, cluster: &ClusterState) -> bool {
    let store = &cluster.store;
    let mut statuses = store
        .tasks_of(service.id)
        .filter_map(|task| store.status_of(task));
    statuses.any(|status| status.phase == TaskPhase::Complete)
}

fn is_suspended(spec: &ServiceSpec) -> bool {
    spec.schedule.as_ref().is_some_and(|it| it.is_suspended)
}

/// Returns true if the service does one piece of work and ends: a task that exits with 0 is not
/// restarted. A service that publishes a port counts as a server, whatever its restart policy is.
fn is_one_shot(spec: &ServiceSpec) -> bool {
    spec.task.restart.condition != RestartCondition::Any && spec.ports.is_empty()
}

/// Returns true if the return to `earlier` would run a job, or a completed one-shot task, again.
fn repeats_work(
    service: &Service,
    earlier: &ServiceSpec,
    revision: Option<RevisionId>,
    cluster: &ClusterState,
) -> bool {
    // Only its schedule or an operator starts a scheduled job. As in Swarm, every change of another
    // job starts a new run.
    if earlier.schedule.is_some() {
        return false;
    }
    if earlier.mode.is_job() {
        return true;
    }
    if !is_one_shot(earlier) {
        return false;
    }

    // The comparisons use the spec of `revision` instead of `earlier`. Like the specs of tasks, it
    // is in stored form, with a placeholder for the environment.
    let specs = &cluster.specs;
    let stored = revision.and_then(|revision| specs.get(revision));
    let current = specs.get(service.current);
    // With the same task template, no task is replaced, so none runs again.
    if stored.is_some_and(|stored| current.is_some_and(|current| current.task == stored.task)) {
        return false;
    }

    let has_completed = |task: &&Task| {
        let status = cluster.store.status_of(task);
        status.is_some_and(|status| status.phase == TaskPhase::Complete)
    };
    let mut completed = cluster.store.tasks_of(service.id).filter(has_completed);

    // Without a revision, it is not known which spec has completed.
    completed.any(|task| match (stored, specs.get(task.revision)) {
        (Some(stored), Some(own)) => own.task.container == stored.task.container,
        _ => true,
    })
}

/// Returns true if the current image may have written to lasting data. An image whose update has
/// failed counts as not having done so: that is how a database refuses files that it cannot upgrade.
pub fn has_run_on_volume(service: &Service, cluster: &ClusterState) -> bool {
    let store = &cluster.store;

    let tasks = store.tasks_of(service.id);
    let mut claims = tasks.flat_map(|task| cluster.specs.claims(task, store));
    let has_bound_data = claims.any(|claim| claim.binds() && store.volume(&claim.name).is_some());

    let spec = cluster.specs.get(service.current);
    if !has_bound_data && !spec.is_some_and(|spec| spec.is_sole_writer_of_remote_volume()) {
        return false;
    }

    // `is_about` drops a verdict from before the service's latest change.
    let progress = store.progress(service.id).filter(|it| it.is_about(service));
    match progress.map(|progress| &progress.rollout) {
        Some(RolloutVerdict::Converged) => true,
        Some(RolloutVerdict::InProgress) | None => cluster.has_started_task(service),
        Some(_) => false,
    }
}
