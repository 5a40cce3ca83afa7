//! Swarm's default values for a service spec (moby/swarmkit, `api/defaults/service.go`).
//!
//! The parser applies these values, and the API reports them for `insertDefaults=true`.

use super::{FailureAction, RestartCondition, RestartPolicy, UpdateConfig};
use peer_api_types as api;
use std::time::Duration;

/// Default number of replicas, and of concurrent tasks of a replicated job.
pub const DEFAULT_REPLICAS: u32 = 1;
/// Default time between the stop signal and SIGKILL.
pub const DEFAULT_STOP_GRACE: Duration = Duration::from_secs(10);
/// Default time during which the failure of a new task counts against its rollout.
pub const DEFAULT_MONITOR: Duration = Duration::from_secs(5);
/// Default time between a container's exit and its restart.
const DEFAULT_RESTART_DELAY: Duration = Duration::from_secs(5);
/// Number of slots that are replaced at the same time if the spec has no update config.
const DEFAULT_PARALLELISM: u32 = 1;

impl Default for RestartPolicy {
    fn default() -> Self {
        Self {
            condition: RestartCondition::Any,
            delay: DEFAULT_RESTART_DELAY,
            max_attempts: 0,
            window: Duration::ZERO,
        }
    }
}

impl Default for UpdateConfig {
    fn default() -> Self {
        Self {
            parallelism: DEFAULT_PARALLELISM,
            delay: Duration::ZERO,
            failure_action: FailureAction::Pause,
            monitor: DEFAULT_MONITOR,
            max_failure_ratio: 0.0,
            order: None,
            is_order_implied: false,
        }
    }
}

/// Returns the default restart policy as Docker's API reports it.
pub fn default_restart_policy() -> api::RestartPolicy {
    api::RestartPolicy {
        condition: Some(api::RestartCondition::Any),
        delay: nanos(DEFAULT_RESTART_DELAY),
        max_attempts: Some(0),
        ..Default::default()
    }
}

/// Returns the default update or rollback config as Docker's API reports it.
pub fn default_update_config() -> api::UpdateConfig {
    api::UpdateConfig {
        parallelism: Some(DEFAULT_PARALLELISM.into()),
        failure_action: Some(api::FailureAction::Pause),
        monitor: nanos(DEFAULT_MONITOR),
        max_failure_ratio: Some(0.into()),
        order: Some(api::UpdateOrder::StopFirst),
        ..Default::default()
    }
}

fn nanos(duration: Duration) -> Option<u64> {
    duration.as_nanos().try_into().ok()
}
