//! The `Status` of a Docker task.
//!
//! A task's node reports its state as a [`NodeReport`]. This module converts that report to
//! Docker's [`TaskStatus`], and builds one for a task that has no current report. Docker's clients
//! see each [row](crate::handlers::tasks) as a task of its own.

use super::{Attempt, TaskRow};
use crate::render::port_config;
use peer_api_types::{ContainerStatus, PortConfig, PortStatus, TaskStatus};
use peer_core::view::TaskView;
use peer_model::tasks::{TaskPhase, TaskStatus as NodeReport};
use peer_model::time::WallTime;

/// Returns a row's status and the time since which it has applied.
pub(super) fn row_status(row: &TaskRow<'_>) -> (WallTime, TaskStatus) {
    match (row.attempt, &row.view.status) {
        (Attempt::Past(past), _) => {
            let container = container_status(past.container_id.as_deref(), None, past.exit_code);
            let status = plain_status(past.since, past.phase, &past.error, container);
            (past.since, status)
        }
        (Attempt::Current, _) if row.view.is_lost => lost_status(row.view),
        (Attempt::Current, Some(reported)) => (reported.since, reported_status(row.view, reported)),
        (Attempt::Current, None) => (row.view.task.created, unreported_status(row.view)),
    }
}

/// Returns the status of a task that was lost with its node. It is shown as failed, so that clients
/// stop waiting for it.
fn lost_status(view: &TaskView) -> (WallTime, TaskStatus) {
    let reported = view.status.as_ref();
    let since = reported.map_or(view.task.created, |status| status.since);
    let container_id = reported.and_then(|status| status.container_id.as_deref());

    let error = view.stale_reason.as_deref().unwrap_or_default();
    let container = container_status(container_id, None, None);
    (
        since,
        plain_status(since, TaskPhase::Failed, error, container),
    )
}

/// Returns the last status that the task's node reported.
fn reported_status(view: &TaskView, status: &NodeReport) -> TaskStatus {
    let message = reported_message(view, status);
    let error = reported_error(view, status);

    let pid = status.pid.filter(|_| !status.has_ended());
    let container = container_status(status.container_id.as_deref(), pid, status.exit_code);

    // The container's TCP ports that are published, but have not accepted a connection yet.
    let closed_ports = match status.phase {
        TaskPhase::Running => status.closed_ports.iter().copied().collect(),
        _ => Default::default(),
    };

    TaskStatus {
        message: message.to_owned(),
        port_status: PortStatus {
            ports: host_ports(view, status),
        },
        closed_ports,
        ..plain_status(status.since, status.phase, error, container)
    }
}

/// Returns the `Message` of a status: the node's progress text, the leader's reason in the task's
/// record, or Swarm's default.
fn reported_message<'a>(view: &'a TaskView, status: &'a NodeReport) -> &'a str {
    match (&*status.message, &*view.task.message) {
        // The reason for the shutdown is more useful than the generic message.
        ("", reason) if status.phase == TaskPhase::Shutdown && !reason.is_empty() => reason,
        ("", _) => default_message(status.phase),
        // Swarm keeps the message of the last step that succeeded. The reason is in `Err`.
        _ if matches!(status.phase, TaskPhase::Failed | TaskPhase::Rejected) => {
            default_message(status.phase)
        }
        (message, _) => message,
    }
}

/// Returns the `Err` of a status, which the docker CLI shows in its error column.
fn reported_error<'a>(view: &'a TaskView, status: &'a NodeReport) -> &'a str {
    match &view.stale_reason {
        // The node is unreachable, so the state may be stale.
        Some(reason) => reason,
        // The docker CLI shows only `Err`, so put messages such as "waiting for port 80" there. The
        // generic "starting" message would only repeat the state.
        None if status.phase == TaskPhase::Starting
            && status.error.is_empty()
            && status.message != default_message(TaskPhase::Starting) =>
        {
            &status.message
        }
        // A prepared task may wait too, for example for the earlier writer of its volume.
        None if status.phase == TaskPhase::Ready && status.message.starts_with("waiting") => {
            &status.message
        }
        None => &status.error,
    }
}

/// Returns the status of a task that no node has reported on, because it is unassigned or was just
/// assigned.
fn unreported_status(view: &TaskView) -> TaskStatus {
    let (phase, error) = match view.task.node {
        Some(_) => (
            TaskPhase::Assigned,
            view.stale_reason.as_deref().unwrap_or_default(),
        ),
        // The docker CLI shows "no suitable node (...)" in its error column.
        None => (TaskPhase::Pending, view.task.message.as_str()),
    };
    plain_status(view.task.created, phase, error, ContainerStatus::default())
}

/// Returns a status with Swarm's default message and no ports.
fn plain_status(
    since: WallTime,
    phase: TaskPhase,
    error: &str,
    container: ContainerStatus,
) -> TaskStatus {
    TaskStatus {
        timestamp: since.rfc3339(),
        state: phase.to_api().clone(),
        message: default_message(phase).to_owned(),
        err: error.to_owned(),
        container_status: Some(container),
        ..TaskStatus::default()
    }
}

fn container_status(id: Option<&str>, pid: Option<i64>, exit_code: Option<i64>) -> ContainerStatus {
    ContainerStatus {
        container_id: id.unwrap_or_default().to_owned(),
        pid: pid.unwrap_or(0),
        exit_code: exit_code.unwrap_or(0),
    }
}

/// Returns the ports that a running task publishes on its own node.
fn host_ports(view: &TaskView, status: &NodeReport) -> Vec<PortConfig> {
    let Some(spec) = &view.spec else {
        return Vec::new();
    };
    if status.phase != TaskPhase::Running {
        return Vec::new();
    }

    // The node reports, in order, the numbers that were chosen for the ports without one.
    let mut chosen = status.chosen_ports.iter().copied();
    let mut ports: Vec<PortConfig> = spec.host_ports().map(port_config).collect();
    for port in &mut ports {
        if port.published_port.is_none() {
            port.published_port = chosen.next();
        }
    }
    ports
}

/// Returns Swarm's default status message for a phase.
fn default_message(phase: TaskPhase) -> &'static str {
    match phase {
        TaskPhase::Pending => "pending task scheduling",
        TaskPhase::Assigned => "scheduler assigned task to node",
        TaskPhase::Accepted => "accepted",
        TaskPhase::Preparing => "preparing",
        TaskPhase::Ready => "prepared",
        TaskPhase::Starting => "starting",
        TaskPhase::Running => "started",
        TaskPhase::Complete => "finished",
        TaskPhase::Shutdown => "shutdown",
        // For a failure, Swarm keeps the message of the last step that succeeded.
        TaskPhase::Failed => "started",
        TaskPhase::Rejected => "preparing",
    }
}
