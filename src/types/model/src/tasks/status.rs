//! The status that a task's node reports.
//!
//! An [attempt](super) has *ended* once its phase is `Complete` or later, and *exited* once its
//! container has stopped too. A *crash* is an end for a reason inside the container, and an
//! *outage* is an end together with the engine or the machine.

use super::EndReason;
use crate::ids::{NodeId, TaskId};
use crate::time::WallTime;
use peer_api_types::TaskState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// The observed status of a task. Only the task's node writes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskStatus {
    /// The task.
    pub task: TaskId,
    /// The node that wrote this status.
    pub node: NodeId,
    /// Attempt number. It starts at 0 and increases with each local restart.
    pub attempt: u32,
    /// How many of those restarts followed an outage of the engine or the machine, or the expiry of
    /// an at-most-once task's permission to run. They do not count toward the restart policy's
    /// limit.
    pub outage_restarts: u32,
    /// Phase of the current attempt.
    pub phase: TaskPhase,
    /// When the task entered this phase, on the node's wall clock.
    pub since: WallTime,
    /// Human-readable progress, such as "pulling image" or "waiting for port 5000".
    pub message: String,
    /// Why the task failed or was rejected, using the engine's message if there is one. Empty
    /// otherwise.
    pub error: String,
    /// Why the attempt has ended. The record's [envelope](crate::wire::envelope) appends it.
    #[serde(skip)]
    pub end_reason: EndReason,
    /// Exit code, if the container has exited.
    pub exit_code: Option<i64>,
    /// The engine's id of the container, if it was created.
    pub container_id: Option<String>,
    /// Id of the container's main process, if it is known. A failed attempt has it only until the
    /// process has exited.
    pub pid: Option<i64>,
    /// Earlier attempts, oldest first. There are at most [`crate::limits::MAX_PAST_ATTEMPTS`].
    pub past_attempts: Vec<PastAttempt>,
    /// If the restart policy allows another attempt, the earliest time for it, on the node's wall
    /// clock.
    pub retry_at: Option<WallTime>,
    /// True if the task has ended and the restart policy allows no further attempt.
    pub will_not_restart: bool,
    /// The TCP ports on which the current attempt has accepted a connection. `None` if its ports
    /// are not probed, because it has a health check or is not running yet.
    pub open_ports: Option<BTreeSet<u16>>,
    /// With a health check, the targets of routes and of published TCP ports that have accepted a
    /// connection. They do not decide whether the task is ready.
    pub open_route_targets: BTreeSet<u16>,
    /// The targets of published TCP ports and of routes that were probed and have accepted no
    /// connection so far. The numbers are those in the container.
    pub closed_ports: BTreeSet<u16>,
    /// The numbers that the engine chose for the host-mode ports without a published port, in the
    /// order of the spec. Empty until they are known.
    pub chosen_ports: Vec<u16>,
    /// True if the task is running, but its container is paused.
    pub is_paused: bool,
    /// True if the container's process has exited, but the engine has not reported the result yet.
    pub has_lost_process: bool,
    /// The paths in the container of the anonymous volumes whose data could matter, sorted.
    ///
    /// The record's [envelope](crate::wire::envelope) appends it as version 2, unless it is empty.
    #[serde(skip)]
    pub anonymous_volumes: Vec<String>,
}

/// Summary of a finished attempt of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastAttempt {
    /// Attempt number, starting at 0.
    pub attempt: u32,
    /// The phase in which the attempt ended.
    pub phase: TaskPhase,
    /// When the attempt ended, on the node's wall clock.
    pub since: WallTime,
    /// Why the attempt failed, or an empty string.
    pub error: String,
    /// Why the attempt has ended. The record's [envelope](crate::wire::envelope) appends it.
    #[serde(skip)]
    pub end_reason: EndReason,
    /// Exit code, if the container exited.
    pub exit_code: Option<i64>,
    /// The engine's id of the container, if it was created.
    pub container_id: Option<String>,
}

impl TaskStatus {
    /// Returns the status of an assigned task whose node has not reported anything yet.
    pub fn new(task: TaskId, node: NodeId, now: WallTime) -> Self {
        Self {
            task,
            node,
            attempt: 0,
            outage_restarts: 0,
            phase: TaskPhase::Assigned,
            since: now,
            message: String::new(),
            error: String::new(),
            end_reason: EndReason::Other,
            exit_code: None,
            container_id: None,
            pid: None,
            past_attempts: Vec::new(),
            retry_at: None,
            will_not_restart: false,
            open_ports: None,
            open_route_targets: BTreeSet::new(),
            closed_ports: BTreeSet::new(),
            chosen_ports: Vec::new(),
            is_paused: false,
            has_lost_process: false,
            anonymous_volumes: Vec::new(),
        }
    }

    /// Returns the summary of the current attempt.
    pub fn current_attempt(&self) -> PastAttempt {
        PastAttempt {
            attempt: self.attempt,
            phase: self.phase,
            since: self.since,
            error: self.error.clone(),
            end_reason: self.end_reason,
            exit_code: self.exit_code,
            container_id: self.container_id.clone(),
        }
    }

    /// Returns true if the current attempt has ended. The node may still start another attempt (see
    /// `retry_at`).
    pub fn has_ended(&self) -> bool {
        self.phase >= TaskPhase::Complete
    }

    /// Returns true if the current attempt has ended, and its container is not running any more.
    pub fn has_exited(&self) -> bool {
        self.has_ended() && !self.is_stopping()
    }

    /// Returns true if the attempt has failed, but its container is still running. A failed health
    /// check, for example, is reported before the container's grace period begins.
    pub fn is_stopping(&self) -> bool {
        self.phase == TaskPhase::Failed && self.pid.is_some()
    }

    /// Returns true if the container is running, and its health check has not passed yet.
    pub fn awaits_health(&self) -> bool {
        // A starting task without a health check has its ports probed, and thus has `open_ports`.
        let is_started = self.phase == TaskPhase::Starting && self.container_id.is_some();
        is_started && self.open_ports.is_none()
    }

    /// Returns true if a probe has found the TCP port `port` open.
    pub fn has_opened(&self, port: u16) -> bool {
        // A task with a health check has no `open_ports`.
        let open = self.open_ports.as_ref();
        open.unwrap_or(&self.open_route_targets).contains(&port)
    }
}

// The methods below also consider the earlier attempts.
impl TaskStatus {
    /// Returns true if the container of any recorded attempt has started: it is running or has an
    /// exit code. See also [`Self::has_run`].
    pub fn has_started(&self) -> bool {
        let has_exit_code = self.exit_code.is_some()
            || self
                .past_attempts
                .iter()
                .any(|past| past.exit_code.is_some());
        has_exit_code || matches!(self.phase, TaskPhase::Starting | TaskPhase::Running)
    }

    /// Returns true if a container of the task may have run. Unlike for [`Self::has_started`], an
    /// ended attempt needs only a container, and no exit code.
    pub fn has_run(&self) -> bool {
        let is_started = (TaskPhase::Starting..=TaskPhase::Running).contains(&self.phase);
        let has_finished = self.has_ended() && self.container_id.is_some();
        let mut past = self.past_attempts.iter();

        is_started || has_finished || past.any(|past| past.container_id.is_some())
    }

    /// Returns true if the current attempt has failed or was rejected, or if the task was ever
    /// restarted. Every restart counts, even one after a clean exit or a reboot.
    pub fn ever_failed(&self) -> bool {
        self.attempt > 0 || self.phase >= TaskPhase::Failed
    }

    /// Counts the recorded attempts that ended unexpectedly, which indicates a problem with the
    /// image or the node. Attempts that ended because the engine or agent was down, or because
    /// contact with the leader was lost, do not count.
    pub fn crash_count(&self) -> usize {
        // A past attempt was followed by a restart, and counts even if it exited with code 0. The
        // current attempt counts only if it failed or was rejected.
        let past_crashes = self
            .past_attempts
            .iter()
            .filter(|past| past.phase >= TaskPhase::Complete && past.end_reason.is_crash())
            .count();
        let has_crashed = self.phase >= TaskPhase::Failed && self.end_reason.is_crash();

        past_crashes + usize::from(has_crashed)
    }

    /// Returns true if the attempt with the number `first`, or a later one, has ended for a reason
    /// inside its container. An attempt that is too old to be recorded is assumed to have done so.
    pub fn has_ended_by_itself_since(&self, first: u32) -> bool {
        if self.attempt >= first && self.has_ended() && self.end_reason.is_crash() {
            return true;
        }

        // Every attempt before the current one has ended. Those that are not known to have been
        // interrupted from outside have ended by themselves.
        let ended_count = self.attempt.saturating_sub(first) as usize;
        let interrupted = self
            .past_attempts
            .iter()
            .filter(|past| past.attempt >= first && !past.end_reason.is_crash());
        ended_count > interrupted.count()
    }

    /// Counts the restarts that count toward a policy's `max_attempts`: those within `window`, or
    /// all if it is zero. Restarts after an outage or a lost contact with the leader are exempt.
    pub(super) fn counted_restarts(&self, window: Duration, now: WallTime) -> u64 {
        if window.is_zero() {
            return self.attempt.saturating_sub(self.outage_restarts).into();
        }

        let counted = self
            .past_attempts
            .iter()
            .filter(|past| past.end_reason.is_crash() && now.since(past.since) <= window);
        counted.count() as u64
    }

    /// Returns the error of the latest recorded attempt that has one.
    pub fn latest_error(&self) -> Option<&str> {
        let past_errors = self.past_attempts.iter().rev().map(|past| &past.error);
        std::iter::once(&self.error)
            .chain(past_errors)
            .map(String::as_str)
            .find(|error| !error.is_empty())
    }

    /// Returns true if the latest attempt that has ended did so with the exit code 0.
    pub fn is_last_exit_clean(&self) -> bool {
        if self.has_ended() {
            return self.phase == TaskPhase::Complete;
        }

        let last = self.past_attempts.last();
        last.is_some_and(|past| past.phase == TaskPhase::Complete)
    }
}

/// The error of an attempt in which the kernel has killed another process than the main one.
pub const ERROR_PROCESS_OUT_OF_MEMORY: &str = "one of its processes was killed: out of memory";

/// The observed state of a task. The order is the same as in Swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TaskPhase {
    /// The task has no node yet.
    Pending,
    /// The leader has assigned the task to a node.
    Assigned,
    /// The node has received the assignment.
    Accepted,
    /// The node is pulling the image or creating the container.
    Preparing,
    /// The container is created and waits for the desired state `Running`.
    Ready,
    /// The container has started, but it is not healthy yet or its port does not accept connections
    /// yet.
    Starting,
    /// The container is ready to receive traffic.
    Running,
    /// The container exited with code 0.
    Complete,
    /// The container was stopped on request.
    Shutdown,
    /// The container failed after it started.
    Failed,
    /// The container could not be started, for example because of its image, a mount or a port.
    Rejected,
}

impl TaskPhase {
    /// Returns the same value in the API's type.
    pub fn to_api(self) -> &'static TaskState {
        match self {
            Self::Pending => &TaskState::Pending,
            Self::Assigned => &TaskState::Assigned,
            Self::Accepted => &TaskState::Accepted,
            Self::Preparing => &TaskState::Preparing,
            Self::Ready => &TaskState::Ready,
            Self::Starting => &TaskState::Starting,
            Self::Running => &TaskState::Running,
            Self::Complete => &TaskState::Complete,
            Self::Shutdown => &TaskState::Shutdown,
            Self::Failed => &TaskState::Failed,
            Self::Rejected => &TaskState::Rejected,
        }
    }

    /// Returns the name that Docker's API uses.
    pub fn as_str(self) -> &'static str {
        self.to_api().as_str()
    }
}
