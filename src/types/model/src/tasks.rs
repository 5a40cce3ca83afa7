//! Tasks and their status. A task runs one revision of a service on one node. It fills a *slot*,
//! which is one replica's position in the service.
//!
//! This follows Swarm's task model (moby/swarmkit, `design/task_model.md`): the desired state and
//! the observed state are separate, and both only move forward.
//!
//! There is one difference. A node restarts a crashed task without the leader, and each of those
//! containers is an *attempt* of the same task. Statuses are ordered by attempt, then by phase.

mod reasons;
mod status;

pub use reasons::{EndReason, TaskReason};
pub use status::{ERROR_PROCESS_OUT_OF_MEMORY, PastAttempt, TaskPhase, TaskStatus};

use crate::canary::CanaryPhase;
use crate::ids::{NodeId, ServiceId, TaskId};
use crate::networks::Addresses;
use crate::record::RevisionId;
use crate::services::rollout::Rollout;
use crate::spec::RestartPolicy;
use crate::time::WallTime;
use peer_api_types::TaskState;
use serde::{Deserialize, Serialize};

/// The position in a service that a task fills.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Slot {
    /// The replica with this number, starting at 1.
    Replica(u32),
    /// The instance of a global service on this node.
    Node(NodeId),
}

/// The desired state of a task. The leader sets it, and it only moves forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum DesiredState {
    /// Pull the image and create the container, but do not start it.
    Ready,
    /// Run the container.
    Running,
    /// Remove the task from every node's routing, then stop it.
    Shutdown,
    /// Stop the task, then delete its records.
    Remove,
}

impl DesiredState {
    /// Returns the same value in the API's type.
    pub fn to_api(self) -> &'static TaskState {
        match self {
            Self::Ready => &TaskState::Ready,
            Self::Running => &TaskState::Running,
            Self::Shutdown => &TaskState::Shutdown,
            Self::Remove => &TaskState::Remove,
        }
    }

    /// Returns the name that Docker's API uses.
    pub fn as_str(self) -> &'static str {
        self.to_api().as_str()
    }

    /// Returns true if the task should run now or soon (`Ready` or `Running`).
    pub fn is_live(self) -> bool {
        self <= DesiredState::Running
    }
}

/// A task assignment. The leader writes it, except for the first version of a task that a node has
/// created for itself (`is_provisional`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// The task's id.
    pub id: TaskId,
    /// The service that the task belongs to.
    pub service: ServiceId,
    /// The slot that the task fills.
    pub slot: Slot,
    /// The assigned node, or `None` while no node is suitable. Once set, it never changes.
    pub node: Option<NodeId>,
    /// The revision of the service that the task runs.
    pub revision: RevisionId,
    /// The desired state.
    pub desired: DesiredState,
    /// When the task was created.
    pub created: WallTime,
    /// When `desired` last changed.
    pub updated: WallTime,
    /// The task in the same slot that this task replaces.
    pub replaces: Option<TaskId>,
    /// True if a rollout (an update or a rollback) created the task. Its failures then count for
    /// that rollout.
    pub in_rollout: bool,
    /// True if the task's own node created it while there was no leader. The next leader clears the
    /// flag or stops the task.
    pub is_provisional: bool,
    /// True if the task was created for a canary release. The promotion clears the flag.
    pub is_canary: bool,
    /// True if the task must leave its node, and its restart policy allows no replacement. It is
    /// removed from routing and stopped, and then fails with `message`. It stays live, to keep its
    /// slot.
    pub is_evicted: bool,
    /// Human-readable reason why the task has no node or why it must stop.
    pub message: String,
    /// The same for programs. The record's [envelope](crate::wire::envelope) appends it.
    #[serde(skip)]
    pub reason: TaskReason,
    /// The task's address on each of its networks, and on the ingress network if its service
    /// publishes ports. Empty unless the task's node takes part in the cluster network. Only the
    /// ingress address can change after the task is assigned.
    pub addresses: Addresses,
    /// The number of the [recorded run](crate::jobs) that the task belongs to, if it does.
    #[serde(default)]
    pub run: Option<u64>,
}

impl Task {
    /// Returns the name that users see: `service.slot.task`.
    pub fn name(&self, service_name: &str) -> String {
        match self.slot {
            Slot::Replica(number) => format!("{service_name}.{number}.{}", self.id),
            Slot::Node(node) => format!("{service_name}.{node}.{}", self.id),
        }
    }

    /// Returns true if the leader has ordered the task to stop, so that it gets no new traffic.
    pub fn must_stop(&self) -> bool {
        !self.desired.is_live() || self.is_evicted
    }

    /// Returns true if the task may have started, and `policy` allows no start after its current
    /// attempt. No other task may then take its slot, whatever happens to its node.
    pub fn is_on_last_attempt(
        &self,
        status: Option<&TaskStatus>,
        policy: &RestartPolicy,
        now: WallTime,
    ) -> bool {
        // The status proves nothing here: a node that is cut off can start the task unnoticed.
        if self.node.is_none() || self.desired == DesiredState::Ready {
            return false;
        }
        if policy.never_restarts() {
            return true;
        }

        let Some(status) = status else {
            return false;
        };
        if status.will_not_restart {
            return true;
        }

        policy.max_attempts != 0
            && status.counted_restarts(policy.window, now) >= policy.max_attempts
    }

    /// Returns true for a canary task that its service's `rollout` does not account for, because
    /// the leader that created it was deposed. Such a task must receive no traffic.
    pub fn is_stray_canary(&self, rollout: Option<&Rollout>) -> bool {
        if !self.is_canary {
            return false;
        }
        let Some(rollout) = rollout else {
            return true;
        };
        let Some(canary) = &rollout.canary else {
            return true;
        };

        // A node can receive the promotion before the record that clears the flag.
        // The release covers the revisions from `canary.id`, which started it, to `rollout.to`.
        if canary.phase == CanaryPhase::Promoted {
            return !(canary.id..=rollout.to).contains(&self.revision);
        }

        !canary.has_slot(self.slot)
    }

    /// Returns true if the task's container has exited and will not run again, given its latest
    /// status. Until then the task keeps its reservations and addresses.
    pub fn is_finished(&self, status: Option<&TaskStatus>) -> bool {
        let Some(status) = status else {
            return false;
        };

        let may_restart = self.desired.is_live() && !status.will_not_restart;
        status.has_exited() && !may_restart
    }
}
