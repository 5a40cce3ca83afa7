//! The topics of the comparison. Each has its own steps, and fills one table.

use super::metrics::{self, Metric};
use super::steps::{self, Step};

/// A part of the comparison that can be measured alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Topic {
    /// Creating, scaling and removing services
    Services,
    /// Latency and throughput of writes
    Writes,
    /// Rolling updates, rollbacks and the commands that wait for them
    Updates,
    /// Drains, power cuts, crashes, restarts and partitions
    Faults,
    /// Failed requests during updates and drains
    Requests,
    /// Throughput and latency between tasks
    Network,
    /// Memory, CPU time and traffic of idle nodes
    Idle,
}

impl Topic {
    /// Returns the title of the table.
    pub fn title(self) -> &'static str {
        match self {
            Self::Services => "Against Swarm: services",
            Self::Writes => "Against Swarm: writes",
            Self::Updates => "Against Swarm: updates",
            Self::Faults => "Against Swarm: drains and faults",
            Self::Requests => "Against Swarm: failed requests",
            Self::Network => "Against Swarm: traffic between tasks",
            Self::Idle => "Against Swarm: idle nodes",
        }
    }

    /// Returns the steps, in execution order.
    pub fn steps(self) -> &'static [Step] {
        match self {
            Self::Services => steps::SERVICES,
            Self::Writes => steps::WRITES,
            Self::Updates => steps::UPDATES,
            Self::Faults => steps::FAULTS,
            Self::Requests => steps::REQUESTS,
            Self::Network => steps::NETWORK,
            Self::Idle => steps::IDLE,
        }
    }

    /// Returns the rows of the table, in order.
    pub fn metrics(self) -> &'static [Metric] {
        match self {
            Self::Services => &[
                metrics::FORMED,
                metrics::FAULT_TOLERANT,
                metrics::CREATE_1,
                metrics::CREATE_5,
                metrics::CREATE_50,
                metrics::CONTAINER_CPU,
                metrics::SCALE_20,
                metrics::SCALE_50,
                metrics::SCALE_DOWN,
                metrics::REMOVE,
            ],
            Self::Writes => &[
                metrics::WRITE_CREATE,
                metrics::WRITE_UPDATE,
                metrics::WRITES_1000,
            ],
            Self::Updates => &[
                metrics::ROLLING_5,
                metrics::ROLLING_5_AT_ONCE,
                metrics::ROLLING_5_DEFAULT,
                metrics::ROLLING_10,
                metrics::ROLLING_10_BY_5,
                metrics::START_FIRST,
                metrics::ROLLBACK,
                metrics::CLI_CREATE_DEFAULT,
                metrics::CLI_CREATE,
                metrics::CLI_CREATE_OWN,
                metrics::CLI_UPDATE,
            ],
            Self::Faults => &[
                metrics::DRAIN,
                metrics::DRAIN_MISSING,
                metrics::WORKER_POWER,
                metrics::WORKER_ENGINE,
                metrics::WORKER_CRASH,
                metrics::LEADER_UPDATE,
                metrics::LEADER_SCHEDULE,
                metrics::LEADER_TASKS,
                metrics::LEADER_CRASH_UPDATE,
                metrics::LEADER_CRASH_SCHEDULE,
                metrics::LEADER_CRASH_TASKS,
                metrics::RESTART_STOPPED,
                metrics::RESTART_READY,
                metrics::PARTITION_UPDATE,
                metrics::PARTITION_TASKS,
                metrics::PARTITION_READY,
                metrics::PARTITION_SURPLUS,
                metrics::TWO_LOST_RETURN,
            ],
            Self::Requests => &[
                metrics::FAILED_UPDATE,
                metrics::LOADED_UPDATE,
                metrics::FAILED_UPDATE_HOST,
                metrics::FAILED_DRAIN,
            ],
            Self::Network => &[
                metrics::STREAM_PLAIN,
                metrics::STREAM_DEFAULT,
                metrics::REQUEST_PLAIN,
                metrics::REQUEST_DEFAULT,
            ],
            Self::Idle => &[
                metrics::IDLE_MEMORY_LEADER,
                metrics::IDLE_MEMORY_WORKER,
                metrics::IDLE_ANONYMOUS_LEADER,
                metrics::IDLE_ANONYMOUS_WORKER,
                metrics::IDLE_CPU_LEADER,
                metrics::IDLE_CPU_WORKER,
                metrics::IDLE_BYTES_LEADER,
                metrics::IDLE_BYTES_WORKER,
            ],
        }
    }
}
