//! The reasons of records up to version 6, which have only a text.
//!
//! This is the only code that reads a message. Its texts are those of the released versions, so they
//! do not change when a message is reworded. A record appends its reason only if these functions
//! would return another one.

use crate::services::rollout::RolloutReason;
use crate::tasks::{EndReason, TaskReason};

/// Returns the reason for the `message` of a task.
pub fn task_reason(message: &str) -> TaskReason {
    match message {
        "replaced by update" => TaskReason::Updated,
        "node is drained" => TaskReason::Drained,
        "its node is down" => TaskReason::NodeDown,
        "scaled down" | "canary release ended" => TaskReason::SlotRemoved,
        "another task has its slot" => TaskReason::SlotTaken,
        "service removed" => TaskReason::ServiceRemoved,
        "stopped because its volume is copied or released" => TaskReason::VolumeUnavailable,
        _ => TaskReason::Other,
    }
}

/// Returns the reason for the `error` of an attempt.
pub fn end_reason(error: &str) -> EndReason {
    if error.starts_with("container stopped while the engine or the agent was away")
        || error == "stopped because the machine shut down"
    {
        EndReason::Outage
    } else if error.starts_with("stopped itself: no contact with the leader") {
        EndReason::LostLeader
    } else if error.starts_with("unhealthy container") {
        EndReason::Unhealthy
    } else if error.ends_with("killed: out of memory") {
        EndReason::OutOfMemory
    } else {
        EndReason::Other
    }
}

/// Returns the reason for the `message` of a rollout or a rejection.
pub(super) fn rollout_reason(message: &str) -> RolloutReason {
    let task = message.rsplit(' ').next().and_then(|id| id.parse().ok());

    if let Some(cause) = message.strip_prefix("update rolled back: ") {
        let cause = cause.to_owned();
        RolloutReason::CanaryRejected { cause, task }
    } else if let Some(task) = task {
        RolloutReason::TaskFailed(task)
    } else if message == "manually requested rollback" {
        RolloutReason::ManualRollback
    } else if message.starts_with("waiting for ") {
        RolloutReason::AwaitsHook
    } else if message.contains("held until it has had enough requests") {
        RolloutReason::HeldForTraffic
    } else {
        RolloutReason::Other
    }
}
