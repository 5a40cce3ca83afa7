//! The writes of the executor's task statuses to the store.
//!
//! The executor is the source of a local task's status. A stored status that differs is replaced,
//! unless the executor [resumes from it](peer_executor::Executor::resume_from) or only
//! [repeats a start](repeats_start).
//!
//! After a restart, the agent briefly waits for current records from another node. During this sync
//! wait, it holds back the statuses that could overwrite a newer one.

use super::LocalTasks;
use crate::state::io::Notice;
use crate::state::outbox::Outbox;
use peer_model::ids::TaskId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::{Key, Term, Value};
use peer_model::tasks::{TaskPhase, TaskStatus};
use peer_model::time::Now;
use peer_store::Store;

impl LocalTasks {
    /// Queues a status from the executor for [`LocalTasks::write_statuses`].
    pub fn queue_status(&mut self, status: TaskStatus) {
        self.unwritten_statuses.insert(status.task, status);
    }

    /// Writes a local task's status again if it was deleted or overwritten. That happens when:
    ///
    /// - a leader receives the status before the task's record, and deletes it as garbage;
    /// - another node writes a status for a task that is not assigned to that node;
    /// - this node's disk was restored, and a status that it has forgotten returns from a peer.
    pub(super) fn restore_status(&mut self, id: TaskId, store: &Store) {
        if is_injected(Bug::DeletedStatusNotRewritten) {
            return;
        }

        let is_local = store
            .task(id)
            .is_some_and(|task| task.node == Some(self.me));
        if !is_local {
            return;
        }

        // If the executor adopts the stored status, its own queued status is outdated.
        if let Some(stored) = store.status(id)
            && self.executor.resume_from(stored)
        {
            self.unwritten_statuses.remove(&id);
            return;
        }

        if let Some(status) = self.executor.status(id)
            && store.status(id) != Some(status)
        {
            self.queue_status(status.clone());
        }
    }

    /// Writes the queued statuses to the store and logs them.
    pub fn write_statuses(&mut self, store: &mut Store, outbox: &mut Outbox, now: Now) {
        let mut changes = Vec::new();
        for (task, status) in std::mem::take(&mut self.unwritten_statuses) {
            let before = store.status(task);
            if store.task(task).is_none() || before == Some(&status) {
                continue;
            }

            // A status that may be outdated stays queued until the sync wait has ended.
            if self.sync_deadline.is_some() && may_hide_later_status(before, &status) {
                self.unwritten_statuses.insert(task, status);
                continue;
            }
            if before.is_some_and(|before| repeats_start(before, &status)) {
                continue;
            }

            if before.is_none_or(|before| is_worth_logging(before, &status)) {
                outbox.notice(Notice::TaskStatus {
                    task,
                    phase: status.phase.as_str(),
                    error: status.error.clone(),
                });
            }
            changes.push((Key::TaskStatus(task), Some(Value::TaskStatus(status))));
        }

        // A status is not a leader's decision, so it has no term.
        store.write(changes, Term::ZERO, now);
    }
}

/// Returns true if `new` may be behind a status that this node has lost with its disk, and that
/// another node will return. Applies while this node waits for current records.
fn may_hide_later_status(stored: Option<&TaskStatus>, new: &TaskStatus) -> bool {
    match new.phase {
        // The executor reports this before it has seen the engine's containers.
        TaskPhase::Accepted => stored.is_none(),
        // No container starts during the wait, so this one was adopted.
        TaskPhase::Starting => true,
        _ => false,
    }
}

/// Returns true if `new` reports a container as starting that has already become ready.
///
/// After its disk was restored, a node adopts the container with an older status. Writing `new`
/// would take a serving task out of the routes.
fn repeats_start(stored: &TaskStatus, new: &TaskStatus) -> bool {
    stored.attempt == new.attempt
        && stored.phase == TaskPhase::Running
        && new.phase == TaskPhase::Starting
}

/// Returns true if the attempt, the phase or the error has changed, and not just a timestamp or
/// another detail.
fn is_worth_logging(old: &TaskStatus, new: &TaskStatus) -> bool {
    old.attempt != new.attempt || old.phase != new.phase || old.error != new.error
}
