//! The rule that a release must open the ports that the tasks before it served.
//!
//! A task's *predecessors* are the task that it replaces, and those of the last good revision in
//! its slot. A *target* is the container port to which a published port or a route forwards.
//!
//! A *lost* port is closed in a new task, although a predecessor had opened it. Such a task does
//! not count as serving, so it stops no old task. After [`PORT_WAIT`], it counts as a failure of
//! its update. A port that no predecessor opened has no effect, and a rollback never waits for a
//! port.
//!
//! As for [`crate::route_targets`], the leader fails the update, and the node does not end the
//! task.

use super::ServiceReconciler;
use super::soft_state::SoftState;
use peer_model::limits::PORT_WAIT;
use peer_model::services::rollout::RolloutState;
use peer_model::spec::{Protocol, PublishedPort, ServiceSpec};
use peer_model::tasks::{Task, TaskPhase, TaskStatus};
use std::collections::BTreeSet;

/// Returns the ports that a probe has found open, with or without a health check.
fn opened_ports(status: &TaskStatus) -> &BTreeSet<u16> {
    // Only a task without a health check has `open_ports`. For the others, `open_route_targets` has
    // the open targets of both routes and published ports.
    let open = status.open_ports.as_ref();
    open.unwrap_or(&status.open_route_targets)
}

fn tcp_ports(spec: &ServiceSpec) -> impl Iterator<Item = &PublishedPort> {
    let ports = spec.ports.iter();
    ports.filter(|port| port.protocol == Protocol::Tcp)
}

/// The ports of one task: those of its revision, and those that it has opened.
#[derive(Clone, Copy)]
struct TaskPorts<'a> {
    spec: &'a ServiceSpec,
    open: &'a BTreeSet<u16>,
}

impl TaskPorts<'_> {
    /// Returns whether this task served the clients that the `new` task expects on `target`.
    fn has_served(self, target: u16, new: TaskPorts<'_>) -> bool {
        if self.open.contains(&target) {
            return true;
        }

        // The update may have given a published port another target.
        let published: BTreeSet<u16> = tcp_ports(new.spec)
            // 0 means that the spec leaves the choice of the number open.
            .filter(|port| port.target == target && port.published != 0)
            .map(|port| port.published)
            .collect();
        let mut served = tcp_ports(self.spec).filter(|port| self.open.contains(&port.target));
        if served.any(|port| published.contains(&port.published)) {
            return true;
        }

        // The update may have replaced all ports. The new task must then open one of them.
        let is_new_target = tcp_ports(self.spec).all(|port| port.target != target);
        is_new_target && new.open.is_empty() && !self.open.is_empty()
    }
}

impl ServiceReconciler<'_> {
    fn ports_of(&self, task: &Task) -> Option<TaskPorts<'_>> {
        Some(TaskPorts {
            spec: self.specs.get(&task.revision)?,
            open: opened_ports(self.tasks.status(task.id)?),
        })
    }

    /// Returns the lowest lost port of a running task.
    pub(super) fn lost_port(&self, task: &Task) -> Option<u16> {
        let status = self.tasks.status(task.id)?;
        if status.phase != TaskPhase::Running || status.closed_ports.is_empty() {
            return None;
        }

        let new = self.ports_of(task)?;
        let predecessors: Vec<TaskPorts<'_>> = self
            .tasks
            .in_slot(task.slot)
            .filter(|old| self.is_predecessor(old, task))
            .filter_map(|old| self.ports_of(old))
            .collect();

        let mut closed = status.closed_ports.iter().copied();
        closed.find(|port| predecessors.iter().any(|old| old.has_served(*port, new)))
    }

    /// Returns whether `old` runs another task spec than `task`, and is the task that it replaces
    /// or one of the last good revision. The replaced task may belong to an update that failed too.
    fn is_predecessor(&self, old: &Task, task: &Task) -> bool {
        if !self.needs_replacement(old, task.revision) {
            return false;
        }
        if task.replaces == Some(old.id) {
            return true;
        }

        let rollout = self.rollout.as_ref().or(self.stored_rollout);
        let last_good = rollout.and_then(|rollout| rollout.from);
        last_good.is_some_and(|revision| !self.needs_replacement(old, revision))
    }

    /// Returns whether the task belongs to an update that waits for its lost port, or has failed
    /// because of it.
    pub(super) fn awaits_lost_port(&self, task: &Task) -> bool {
        let Some(rollout) = &self.rollout else {
            return false;
        };

        // A canary release has its own rules.
        if !task.in_rollout || task.is_canary || task.service != rollout.service {
            return false;
        }

        // After the update has completed, the rule applies only to the tasks whose failure it
        // tolerated.
        let has_port_rule = match rollout.state {
            RolloutState::Updating | RolloutState::Paused => true,
            RolloutState::Completed => rollout.failed.contains(&task.id),
            RolloutState::RollbackStarted
            | RolloutState::RollbackPaused
            | RolloutState::RollbackCompleted => false,
        };
        has_port_rule && self.lost_port(task).is_some() && !self.needs_replacement(task, rollout.to)
    }

    /// Returns whether the task has had enough time to open its ports. If not, sets a timer.
    pub(super) fn is_port_wait_over(&mut self, task: &Task, soft_state: &SoftState) -> bool {
        let since = soft_state.ports_closed_since(task.id);
        self.is_overdue(Some(task.slot), since, PORT_WAIT)
    }

    /// Returns whether a rollout has timed out waiting for a lost port of the task, or for the
    /// target of a route. [`Self::has_failed`] sets the timers.
    pub(super) fn has_overdue_port(&self, task: &Task, soft_state: &SoftState) -> bool {
        let since = if self.awaits_lost_port(task) {
            soft_state.ports_closed_since(task.id)
        } else if self.rollout.is_some() && self.awaits_route_target(task) {
            soft_state.running_since(task.id)
        } else {
            None
        };

        since.is_some_and(|since| self.now.mono.since(since) >= PORT_WAIT)
    }

    /// Returns whether a paused update should restore the old revision in place of the task,
    /// because of a closed port.
    pub(super) fn yields_for_closed_port(&self, task: &Task, soft_state: &SoftState) -> bool {
        if !self.has_overdue_port(task, soft_state) {
            return false;
        }

        // A database may keep its port closed while it converts its files for a new image. It must
        // not be interrupted, and the old image must not open those files.
        let image_of = |revision| Some(&self.specs.get(&revision)?.task.container.image);
        let has_new_image =
            image_of(task.revision) != image_of(self.revision_for_new_tasks(task.slot));
        !(has_new_image && self.is_with_data(task))
    }

    /// Describes the task's lost port.
    pub(super) fn lost_port_error(&self, task: &Task) -> Option<String> {
        let port = self.lost_port(task)?;

        Some(format!(
            "port {port} is closed, but the old tasks served it: listen on 0.0.0.0 instead of \
             localhost, add a health check if the start is slow, or stop publishing the port"
        ))
    }
}
