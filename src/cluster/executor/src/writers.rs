//! The rule of one writer for a volume, across all services on this node.
//!
//! A task does not start while another writer of one of its volumes may be running. That is an
//! *earlier writer*. The exception is a volume that is *shared* on purpose: the other writer
//! belongs to another service, and that service has a task on the volume that should run.
//!
//! The containers show which volumes they write to, so the rule also covers a task whose records
//! are gone. The wait has no timeout, because a second writer can destroy the data.

use super::state_machine::TaskMachine;
use super::{AnonymousVolumes, Assignment, Executor, TaskContext, is_running};
use peer_model::ids::{ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use std::time::Duration;

/// How often a waiting task checks the other writers. Their assignments can change at any time.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Executor {
    /// Returns the message for the status of `task`, if it must wait for an earlier writer.
    pub(super) fn wait_for_writer(&self, task: TaskId) -> Option<String> {
        if is_injected(Bug::SharesVolumeWithStoppingTask) {
            return None;
        }
        let assignment = self.tasks.get(&task)?.assignment.as_ref()?;

        for volume in &assignment.volumes {
            for writer in self.index.users_of(volume) {
                if writer == task || !self.may_be_writing(writer) {
                    continue;
                }
                if self.is_sharing(writer, volume, service_of_volumes(assignment)) {
                    continue;
                }

                return Some(self.describe_writer(writer, volume));
            }
        }

        None
    }

    /// Returns the message of a task that waits for `writer` to stop using `volume`.
    fn describe_writer(&self, writer: TaskId, volume: &str) -> String {
        let name = match self.containers_of(writer).values().next_back() {
            Some(container) => container.name.clone(),
            None => format!("of task {writer}"),
        };
        let message = format!("waiting for container {name} to stop writing to volume {volume}");

        // The executor never stops the container of an unknown task.
        if !self.tasks.contains_key(&writer) {
            return format!(
                "{message}; its task is unknown, so stop it with `docker stop` on its node"
            );
        }
        message
    }

    /// Returns whether a container of `task` may be running.
    fn may_be_writing(&self, task: TaskId) -> bool {
        let containers = self.containers_of(task);
        match self.tasks.get(&task) {
            Some(machine) => machine.may_be_running_in(containers),
            None => containers.values().any(is_running),
        }
    }

    /// Returns whether `writer` shares `volume` on purpose with `other`, the service of the task
    /// that is about to start. That task then need not wait for `writer`.
    fn is_sharing(&self, writer: TaskId, volume: &str, other: ServiceId) -> bool {
        let Some(service) = self.service_of(writer) else {
            return false;
        };
        if service == other {
            return false;
        }

        // `writer` itself may be stopping. Any task of its service that should run is enough.
        self.index.users_of(volume).any(|user| {
            let should_run = self
                .tasks
                .get(&user)
                .is_some_and(|machine| !machine.should_stop());
            should_run && self.service_of(user) == Some(service)
        })
    }

    fn service_of(&self, task: TaskId) -> Option<ServiceId> {
        let assignment = self.tasks.get(&task)?.assignment.as_ref()?;
        Some(service_of_volumes(assignment))
    }
}

/// Returns the service for which a task uses its volumes. This is normally its own service.
///
/// A one-off task, such as a migration, can have a `volume_owner`: the service whose volumes it
/// uses. It then counts as a task of that service. The exception for shared volumes therefore does
/// not apply, and it never writes at the same time as that service's tasks.
fn service_of_volumes(assignment: &Assignment) -> ServiceId {
    assignment.volume_owner.unwrap_or(assignment.task.service)
}

impl TaskMachine {
    /// Returns whether a created container must be listed before it counts as prepared. Only a
    /// listing, the engine's report of its containers, shows the volumes of its image. They must be
    /// bound (recorded as being on this node) before the start, and must not cover other data.
    pub(super) fn must_list_volumes(&self, ctx: &TaskContext<'_>) -> bool {
        let Some(assignment) = &self.assignment else {
            return false;
        };
        if self.current_container(ctx.containers).is_some() {
            return false;
        }

        let keeps_volumes = assignment.anonymous_volumes != AnonymousVolumes::Disposable;
        let mut specs = assignment.spec.iter();
        keeps_volumes || specs.any(|spec| !spec.lossless_paths().is_empty())
    }

    /// Returns whether the status lists an anonymous volume that the assignment does not cover yet.
    /// Publishing that status causes a new assignment.
    pub(super) fn has_unknown_volumes(&self) -> bool {
        let assignment = self.assignment.as_ref();
        let Some(AnonymousVolumes::Kept { known_paths }) =
            assignment.map(|assignment| &assignment.anonymous_volumes)
        else {
            return false;
        };
        let mut paths = self.status.anonymous_volumes.iter();
        paths.any(|path| !known_paths.contains(path))
    }

    /// Returns why the created container must not start: a volume of its image would hide or lose
    /// data.
    pub(super) fn volume_conflict(&mut self, ctx: &TaskContext<'_>) -> Option<String> {
        self.record_anonymous_volumes(ctx);

        let assignment = self.assignment.as_ref()?;
        let spec = assignment.spec.as_ref()?;
        let earlier = &assignment.earlier_volumes;

        let paths = &self.status.anonymous_volumes;
        match assignment.anonymous_volumes {
            AnonymousVolumes::Kept { .. } => earlier.hidden_data(spec, paths),
            AnonymousVolumes::Disposable => earlier.lost_writes(spec, paths),
        }
    }

    /// Shows the wait for an earlier writer in the status and schedules the next check, or ends the
    /// wait if there is no such writer.
    pub(super) fn update_writer_wait(&mut self, ctx: &TaskContext<'_>) {
        let Some(message) = &ctx.writer_wait else {
            self.writer_check_at = None;
            return;
        };

        self.status.message.clone_from(message);
        self.writer_check_at = Some(ctx.now.mono + CHECK_INTERVAL);
    }
}
