//! The query for the crashes of this node's tasks, which its agent records.

use crate::machinery::query::Query;
use crate::state::cluster::ClusterState;
use peer_model::ids::{PublicId, TaskId};
use peer_model::tasks::EndReason;
use peer_model::tasks::{ERROR_PROCESS_OUT_OF_MEMORY, PastAttempt, Task, TaskPhase, TaskStatus};
use peer_model::time::WallTime;
use peer_model::wire::old_texts;
use serde::{Deserialize, Serialize};

/// An attempt that has failed after its start, for a reason inside its container.
///
/// Agents store and exchange it as JSON, so a field can be added, but never renamed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrashedAttempt {
    /// The id of the service. A later service of the same name has another one.
    pub service: PublicId,
    /// The service's name.
    pub service_name: String,
    /// The task.
    pub task: TaskId,
    /// The task's short name, such as `web.1`.
    pub task_name: String,
    /// The attempt's number.
    pub attempt: u32,
    /// The number of the task's revision.
    pub revision: u16,
    /// The task's image.
    pub image: String,
    /// The task's memory limit in bytes, or 0.
    pub memory_limit: u64,
    /// When the attempt failed.
    pub time: WallTime,
    /// Why it failed.
    pub error: String,
    /// The same for programs. `None` in the records of earlier releases.
    #[serde(default)]
    pub end_reason: Option<EndReason>,
    /// Its exit code, if the engine has reported one.
    pub exit_code: Option<i64>,
    /// Whether only one of its processes has ended, and the container has kept running.
    #[serde(default)]
    pub has_survived: bool,
}

impl CrashedAttempt {
    /// Returns true if the kernel has killed a process of the container for lack of memory.
    pub fn is_out_of_memory(&self) -> bool {
        let of_text = || old_texts::end_reason(&self.error);
        self.end_reason.unwrap_or_else(of_text) == EndReason::OutOfMemory
    }
}

impl Query<'_> {
    /// Returns the crashes that the statuses of this node's tasks list. Hooks and one-off commands
    /// have none, because their runs record their results.
    pub fn local_crashes(&self) -> Vec<CrashedAttempt> {
        let store = &self.cluster.store;

        let mut crashes = Vec::new();
        for task in store.tasks_on(self.cluster.me()) {
            for attempt in store.status_of(task).map(crashes_of).unwrap_or_default() {
                crashes.extend(self.describe_crash(task, attempt));
            }
        }
        crashes
    }

    /// Describes the kill of one process, for lack of memory, in an attempt that keeps running.
    pub fn survived_kill(
        &self,
        task: TaskId,
        attempt: u32,
        time: WallTime,
    ) -> Option<CrashedAttempt> {
        let kill = PastAttempt {
            attempt,
            phase: TaskPhase::Running,
            since: time,
            error: ERROR_PROCESS_OUT_OF_MEMORY.to_owned(),
            end_reason: EndReason::OutOfMemory,
            exit_code: None,
            container_id: None,
        };
        self.describe_crash(self.cluster.store.task(task)?, kill)
    }

    fn describe_crash(&self, task: &Task, attempt: PastAttempt) -> Option<CrashedAttempt> {
        let ClusterState { store, specs, .. } = self.cluster;
        let service = store
            .service(task.service)
            .filter(|it| it.owner.is_none())?;
        let spec = specs.get(task.revision)?;

        Some(CrashedAttempt {
            service: store.public_service_id(task),
            service_name: service.name.clone(),
            task: task.id,
            task_name: self.task_name(task.id).unwrap_or_default(),
            attempt: attempt.attempt,
            revision: task.revision.number(),
            image: spec.task.container.image.clone(),
            memory_limit: spec.task.resources.limit_memory,
            time: attempt.since,
            error: attempt.error,
            end_reason: Some(attempt.end_reason),
            exit_code: attempt.exit_code,
            has_survived: attempt.phase == TaskPhase::Running,
        })
    }
}

/// Returns the attempts that have crashed, and whose container has written its last line.
fn crashes_of(status: &TaskStatus) -> Vec<PastAttempt> {
    let mut attempts = status.past_attempts.clone();
    if status.has_exited() {
        attempts.push(status.current_attempt());
    }

    attempts.retain(|attempt| attempt.phase == TaskPhase::Failed && attempt.end_reason.is_crash());
    attempts
}
