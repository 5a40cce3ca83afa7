//! The backup of a service: the revision that it will run, its history, and its finished slots.
//!
//! A backup has no tasks, rollouts or jobs of hooks, so the service's own record must carry what
//! the restored cluster needs from them.

use super::open;
use crate::state::cluster::ClusterState;
use crate::state::io::RequestError;
use peer_model::cluster_backup::{BackupRevision, BackupService};
use peer_model::jobs::PreStartState;
use peer_model::record::{RevisionId, Value};
use peer_model::services::{JobSlot, RestoredRun, Revision, Service};
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::tasks::{Slot, Task, TaskPhase};
use std::collections::BTreeSet;

/// Returns a service and its history.
pub(super) fn capture_service(
    service: &Service,
    cluster: &ClusterState,
) -> Result<BackupService, RequestError> {
    let current = revision_to_restore(service, cluster);
    let revisions = capture_revisions(service, current, cluster)?;

    let mut service = service_to_restore(service, current, &revisions, cluster);
    service.restored_run = capture_run(&service, cluster);

    Ok(BackupService { service, revisions })
}

/// Returns the revision that a service should run after a restore.
fn revision_to_restore(service: &Service, cluster: &ClusterState) -> RevisionId {
    // The current revision must not run before its hook has succeeded.
    if cluster.store.pre_start_state(service) != PreStartState::Passed
        && let Some(previous) = service.previous
    {
        return previous;
    }

    // During a canary release, restore the stable revision. The restored service would otherwise
    // run the new one without the remaining steps.
    if let Some(rollout) = cluster.store.rollout(service.id)
        && rollout.to == service.current
        && rollout.active_canary().is_some()
        && let Some(stable) = rollout.from
    {
        return stable;
    }

    service.current
}

/// Returns the revisions that the restored service keeps, in plaintext. They include `current`,
/// the revision that it will run.
fn capture_revisions(
    service: &Service,
    current: RevisionId,
    cluster: &ClusterState,
) -> Result<Vec<BackupRevision>, RequestError> {
    // The revisions whose hooks have not succeeded.
    let blocked = cluster.store.blocked_revisions(service);

    let mut revisions = Vec::new();
    for revision in cluster.store.revisions(service.id) {
        // The restored cluster has no record of hooks, and would accept a rollback to this
        // revision.
        if revision.id != current && blocked.iter().any(|entry| entry.revision == revision.id) {
            continue;
        }
        // The revision belongs to a removed service of the same name.
        if revision.id != current && service.is_revision_of_predecessor(revision.id) {
            continue;
        }
        // This always matches, because `open` keeps the kind of the value.
        if let Value::Revision(opened) = open(Value::Revision(revision.clone()), cluster)? {
            revisions.push(backup_revision(opened));
        }
    }

    // A rollout's record is not in the command log, so it can name a revision that this node lacks.
    if !revisions.iter().any(|revision| revision.id == current) {
        return Err(RequestError::RevisionNotReplicated {
            service: service.name.clone(),
        });
    }

    Ok(revisions)
}

/// Returns the record with which the restored cluster runs the revision `current`, and has the
/// history `revisions`.
fn service_to_restore(
    service: &Service,
    current: RevisionId,
    revisions: &[BackupRevision],
    cluster: &ClusterState,
) -> Service {
    // The rollout's record is not restored, so the service's own record must name the revision to
    // run. The revision that the rollout aimed for stays in the history.
    let stored_current = service.current;
    let mut service = service.clone();

    // After an automatic rollback, the rejected revision becomes Docker's `PreviousSpec`.
    if let Some(rejection) = service.rejection.take() {
        service.rolled_back = false;
        service.before_last_write = Some(rejection.revision);
        service.previous = None;
    }
    if current != service.current {
        // The record's ports are those of the revision that is being replaced here.
        service.ports = cluster.specs.ports_of(&service, current).into_owned();
        // As after a rollback, the abandoned revision becomes Docker's `PreviousSpec`.
        service.before_last_write = Some(service.current);
        // The restored service has no rollback target.
        service.previous = None;
        service.current = current;
    }

    // A backup does not contain the hook's job. Only a service that has never run keeps waiting for
    // its hook.
    if current != stored_current || cluster.store.pre_start_state(&service) == PreStartState::Passed
    {
        service.pre_start = None;
    }

    service.blocked_revisions.clear();
    service.before_last_write = service
        .before_last_write
        .filter(|id| revisions.iter().any(|revision| revision.id == *id));
    service
}

/// Returns the slots of a job or of a replicated service that must not run again.
fn capture_run(service: &Service, cluster: &ClusterState) -> Option<RestoredRun> {
    let spec = cluster.specs.get(service.current)?;

    // A global service's task prepares its node, and the restored cluster has new nodes.
    if spec.mode == Mode::Global {
        return None;
    }

    // A scheduled job waits for the next time in its schedule.
    if spec.schedule.is_some() {
        return None;
    }

    let mut run = service.restored_progress().cloned().unwrap_or(RestoredRun {
        revision: service.current,
        completed: BTreeSet::new(),
        failed: BTreeSet::new(),
    });
    for task in cluster.store.tasks_of(service.id) {
        let slot = match task.slot {
            Slot::Replica(number) => JobSlot::Replica(number),
            // The nodes of the restored cluster have new ids, so the hostname identifies the slot.
            Slot::Node(node) => JobSlot::Host(cluster.store.hostname(node)),
        };

        if has_completed(task, service.current, spec, cluster) {
            run.completed.insert(slot);
            continue;
        }

        // A job's task may complete after the backup, so its slot counts as failed. Any other task
        // must start again, whatever its restart policy is.
        if spec.mode.is_job() && task.revision == service.current && task.desired.is_live() {
            run.failed.insert(slot);
        }
    }

    let is_empty = run.completed.is_empty() && run.failed.is_empty();
    (!is_empty).then_some(run)
}

/// Returns true if `task` has finished the work of its slot for `revision`, which has this `spec`.
fn has_completed(
    task: &Task,
    revision: RevisionId,
    spec: &ServiceSpec,
    cluster: &ClusterState,
) -> bool {
    let status = cluster.store.status_of(task);
    if status.is_none_or(|status| status.phase != TaskPhase::Complete) {
        return false;
    }
    if spec.mode.is_job() {
        return task.revision == revision;
    }

    // In a service that is not a job, an exit with 0 must count as success, and the task must be
    // neither replaced nor due for a restart, as a periodic task is.
    if !spec.may_complete() || !task.desired.is_live() || !task.is_finished(status) {
        return false;
    }

    let own_spec = cluster.specs.get(task.revision);
    own_spec.is_some_and(|own_spec| !spec.needs_replacement(own_spec))
}

/// Converts a revision that is in plaintext form.
fn backup_revision(revision: Revision) -> BackupRevision {
    let registry_auth = revision
        .registry_auth
        .map(|auth| String::from_utf8_lossy(&auth.0).into_owned());
    BackupRevision {
        id: revision.id,
        spec_json: revision.spec_json,
        registry_auth,
        created: revision.created,
        author: revision.author,
    }
}
