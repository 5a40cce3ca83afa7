//! Responses for daily operation: crashes, resource usage, and the plan of a drain.

use crate::serde_support::string_enum;
use serde::{Deserialize, Serialize};

/// A node whose part of a response is missing.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UnreachableNode {
    /// The node's hostname.
    pub hostname: String,
    /// Why it has not responded.
    pub reason: String,
}

/// The response of `GET /peer/services/ID/crashes`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CrashList {
    /// The crashes, oldest first.
    pub crashes: Vec<Crash>,
    /// The nodes whose crashes are missing.
    pub unreachable: Vec<UnreachableNode>,
}

/// A container that has failed after its start.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Crash {
    /// When it failed, in RFC 3339 format.
    pub time: String,
    /// The hostname of its node.
    pub node: String,
    /// The ID of its task, which may no longer exist.
    #[serde(rename = "TaskID")]
    pub task_id: String,
    /// The task's short name, such as `web.1`.
    pub task: String,
    /// The number of the task's revision.
    pub revision: u16,
    /// The task's image.
    pub image: String,
    /// The exit code, if the engine has reported one.
    pub exit_code: Option<i64>,
    /// The task's error.
    pub reason: String,
    /// Whether the kernel has killed it for lack of memory.
    pub out_of_memory: bool,
    /// The last lines of its output, oldest first.
    pub lines: Vec<String>,
}

/// The response of `GET /peer/stacks/NAME/stats`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackStats {
    /// The stack's services, by name.
    pub services: Vec<ServiceStats>,
    /// The nodes whose tasks are missing.
    pub unreachable: Vec<UnreachableNode>,
}

/// The resources that the running tasks of a service use together. A usage is `None` if it could
/// not be measured, and a limit if a task has none.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceStats {
    /// The service's name.
    pub name: String,
    /// The number of tasks.
    pub tasks: u32,
    /// The average CPU usage over the last seconds, in thousandths of a CPU.
    pub millicores: Option<u64>,
    /// The sum of the CPU limits, in the same unit.
    pub millicore_limit: Option<u64>,
    /// The memory in bytes, without the page cache that the kernel can drop.
    pub memory: Option<u64>,
    /// The sum of the memory limits, in bytes.
    pub memory_limit: Option<u64>,
    /// The largest part of its memory limit that one task uses, in thousandths.
    pub max_memory_permille: Option<u64>,
}

impl ServiceStats {
    /// Adds the figures of further tasks.
    pub fn add(&mut self, other: &Self) {
        let is_first = self.tasks == 0;
        let sum = |own: Option<u64>, other: Option<u64>| match own {
            _ if is_first => other,
            own => Some(own?.saturating_add(other?)),
        };

        self.millicores = sum(self.millicores, other.millicores);
        self.millicore_limit = sum(self.millicore_limit, other.millicore_limit);
        self.memory = sum(self.memory, other.memory);
        self.memory_limit = sum(self.memory_limit, other.memory_limit);
        self.max_memory_permille = self.max_memory_permille.max(other.max_memory_permille);
        self.tasks = self.tasks.saturating_add(other.tasks);
    }
}

/// An entry in the response of `GET /peer/nodes/ID/drain-plan`: what a drain does to the tasks that
/// one service still has on the node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DrainedTasks {
    /// The service's name.
    pub service: String,
    /// The number of tasks.
    pub tasks: u32,
    /// What happens to them.
    pub effect: DrainEffect,
    /// Why they do not simply move, as a clause. Empty if they do.
    pub reason: String,
    /// The bound volumes that keep them on the node.
    pub volumes: Vec<String>,
    /// Whether the service has no running task besides these.
    pub are_all_replicas: bool,
    /// Whether their restart policy allows no further start, once they have stopped.
    pub never_restart: bool,
}

impl DrainedTasks {
    /// Returns true if the drain stops the tasks, and they do not run again after it.
    pub fn stop_permanently(&self) -> bool {
        self.effect == DrainEffect::Stops && self.never_restart
    }
}

string_enum! {
    /// What a drain does to a task.
    pub enum DrainEffect {
        /// Its replacement runs before it stops, or other replicas serve meanwhile.
        Moves = "moves",
        /// It stops before its replacement starts, and no other replica serves meanwhile. A job's
        /// task loses its progress.
        Restarts = "restarts",
        /// It stops without a replacement, because its service is global or never restarts.
        Stops = "stops",
        /// It belongs to a job that must not start again, for whose end the drain waits.
        Finishes = "finishes",
        /// It stays until its volumes have moved or failed over. All of them have a standby.
        HasStandby = "has_standby",
        /// It stays until its volumes have moved.
        HasVolume = "has_volume",
        /// It cannot start on another node.
        Stays = "stays",
    }
}

impl DrainEffect {
    /// Returns true if the drain alone never ends such a task.
    pub fn blocks_drain(&self) -> bool {
        matches!(self, Self::HasStandby | Self::HasVolume | Self::Stays)
    }
}

string_enum! {
    /// The state of a service in one word.
    pub enum ServiceState {
        /// All desired tasks are running.
        Healthy = "healthy",
        /// Only some are.
        Degraded = "degraded",
        /// None is.
        Unavailable = "unavailable",
        /// No task is desired.
        Stopped = "stopped",
        /// An update is in progress.
        Updating = "updating",
        /// An update has failed and is paused.
        UpdatePaused = "update_paused",
        /// A rollback is in progress.
        RollingBack = "rolling_back",
        /// A rollback has failed and is paused.
        RollbackPaused = "rollback_paused",
        /// A job has unfinished tasks.
        Running = "running",
        /// A scheduled job waits for its next run.
        Scheduled = "scheduled",
        /// A scheduled job starts no runs.
        Suspended = "suspended",
        /// All tasks have exited successfully.
        Completed = "completed",
        /// A job has failed, or the last run of a scheduled one has not succeeded.
        Failed = "failed",
    }
}
