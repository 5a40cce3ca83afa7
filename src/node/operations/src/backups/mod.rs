//! Runs the backups and checks that the leader has assigned to this agent. A *repository* is the
//! place where restic stores the backups. A *dump* is the stored output of a command such as
//! `pg_dump`, or the cluster's state. An *archive* has the files of a volume.
//!
//! `operation` runs one of them, and `command` runs a command in a task. Manual and scheduled
//! backups take the same path. No timer runs while the cluster has no repository.
//!
//! [`restore`] selects snapshots, `load` turns a dump into files for it, and [`location`] checks a
//! new repository.

mod command;
mod command_error;
mod container;
mod context;
mod load;
pub mod location;
mod operation;
pub mod restore;
mod stderr;

pub use context::BackupContext;

use crate::agent_handle::AgentHandle;
use operation::OperationRun;
use peer_core::io::RequestError;
use peer_core::view::{AssignedOperation, OpenRepository};
use peer_core::work::WorkKind;
use peer_io_util::task;
use peer_model::backups::RepositoryRequest;
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_restic::{INSTALL_ADVICE, Restic};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The interval between the checks of restic's version while restic is missing or unusable.
const MISSING_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The same interval while restic is usable.
const VERSION_CHECK_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The interval between the attempts to report an outcome.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts the background tasks, which end when the agent stops.
pub fn start_backups(context: Arc<BackupContext>) {
    let stop = context.coordinator.stop.clone();
    task::spawn(stop.run_until_cancelled_owned(async move {
        tokio::join!(
            remove_own_locks(&context),
            watch_version(&context.agent),
            follow_assignments(&context)
        )
    }));
}

/// Starts and cancels the runs as the assignments change. Fails once the agent has stopped.
async fn follow_assignments(context: &Arc<BackupContext>) -> Result<(), RequestError> {
    let agent = &context.agent;
    let mut runs: BTreeMap<u64, CancellationToken> = BTreeMap::new();
    let mut work = agent.subscribe(WorkKind::Backups, |query| query.assigned_operations());

    loop {
        let assignments = work.next(None).await?;

        let mut previous = std::mem::take(&mut runs);
        for assigned in assignments {
            let id = assigned.operation.id;
            let is_new = !previous.contains_key(&id);
            let cancel = previous.remove(&id).unwrap_or_default();

            if assigned.operation.is_cancelled {
                cancel.cancel();
            }
            if is_new {
                let running = Box::pin(run_and_report(context.clone(), assigned, cancel.clone()));
                let stop = context.coordinator.stop.clone();
                task::spawn(stop.run_until_cancelled_owned(running));
            }
            runs.insert(id, cancel);
        }

        // These have ended, or the leader has given them up.
        for cancel in previous.into_values() {
            cancel.cancel();
        }
    }
}

/// Runs one operation, and then reports its outcome until the leader has it or no longer needs it.
async fn run_and_report(
    context: Arc<BackupContext>,
    assigned: AssignedOperation,
    cancel: CancellationToken,
) {
    let id = assigned.operation.id;
    let repository = &assigned.repository;
    let description = assigned.operation.job.describe();

    let outcome = OperationRun::new(&context, &assigned, cancel).run().await;
    match &outcome.error {
        Some(error) => tracing::warn!(repository, error, "the {description} failed"),
        None => tracing::info!(repository, "the {description} succeeded"),
    }

    let request = RepositoryRequest::Finish { id, outcome };
    loop {
        match context.agent.request(request.clone().into()).await {
            Ok(_) | Err(RequestError::NotFound(_) | RequestError::WorkerNode) => return,
            Err(_) => sleep(REPORT_INTERVAL).await,
        }
    }
}

/// Removes the locks that an earlier run of this agent may have left. Only on this machine can
/// restic see that their processes are dead.
async fn remove_own_locks(context: &BackupContext) -> Result<(), RequestError> {
    let agent = &context.agent;
    let names = agent
        .query(|core| core.query().repositories_to_unlock())
        .await?;

    for name in names {
        // The empty argument is the volume, which only selects a repository if none is named.
        let repository = open_repository(&context.agent, Some(name), String::new()).await?;
        if let Ok(restic) = Restic::new(repository.access).await {
            try_unlock(&restic).await;
        }
    }
    Ok(())
}

/// Removes stale locks. If that fails, the next operation that meets one tries again.
async fn try_unlock(restic: &Restic) {
    if let Ok(Err(error)) = timeout(UNLOCK_TIMEOUT, restic.unlock()).await {
        tracing::debug!(%error, "cannot remove stale locks");
    }
}

/// Reports an unusable restic as a problem of this node, so that the leader prefers other nodes.
async fn watch_version(agent: &AgentHandle) -> Result<(), RequestError> {
    let kind = ConditionKind::ResticMissing;
    let problems = agent.condition().problems();
    let mut work = agent.subscribe(WorkKind::Backups, |query| query.needs_restic());
    let mut check_at = None;

    loop {
        let needs_restic = work.next(check_at).await?;
        if !needs_restic {
            problems.set(kind.clone(), None);
            check_at = None;
            continue;
        }

        // `work.next` also returns when an operation changes. A check starts a process, so skip it
        // until it is due.
        if check_at.is_some_and(|at| Instant::now() < at) {
            continue;
        }

        if let Err(peer_restic::Error::Unusable(reason)) = peer_restic::check_version().await {
            let cause = format!("it cannot make or restore backups, because {reason}");
            problems.set(
                kind.clone(),
                [NodeProblem::warning(kind.clone(), cause, INSTALL_ADVICE)],
            );
            check_at = Some(Instant::now() + MISSING_CHECK_INTERVAL);
        } else {
            problems.set(kind.clone(), None);
            check_at = Some(Instant::now() + VERSION_CHECK_INTERVAL);
        }
    }
}

/// Returns the repository `name`, or else the default one for `volume`.
pub async fn open_repository(
    agent: &AgentHandle,
    name: Option<String>,
    volume: String,
) -> Result<OpenRepository, RequestError> {
    let opening = agent.query(move |core| {
        let name = match name {
            Some(name) => name,
            None => core.query().default_repository(&volume)?,
        };
        core.query().open_repository(&name)
    });
    opening.await?
}
