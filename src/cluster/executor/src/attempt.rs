//! The state of a task's current attempt.
//!
//! The [crate's documentation](crate#terms) defines *attempt*, *listing*, *generation*, *outage*,
//! *adopt*, *probe*, *permit* and *fence*.

use super::route_wait::RouteWait;
use peer_model::time::MonoTime;
use std::collections::BTreeSet;
use std::time::Duration;

/// The state of the current attempt, as known to this generation of the agent.
#[derive(Debug, Default)]
pub(super) struct AttemptState {
    /// The image must be pulled before the container is created.
    pub must_pull: bool,
    /// The image was pulled for this attempt.
    pub pulled: bool,
    /// The container may exist.
    pub exists: bool,
    /// The create operation has completed. A container observed before that may lack its networks.
    pub created: bool,
    /// The container may have been started.
    pub maybe_started: bool,
    /// A start operation has had no response, so the engine may still execute it.
    pub has_unanswered_start: bool,
    /// The container is no longer running, even if a stale listing shows otherwise.
    pub stopped: bool,
    /// The listing count at the time the container was stopped.
    pub stopped_at_listing: Option<u64>,
    /// The container has been removed, even if a stale listing shows otherwise.
    pub removed: bool,
    /// The attempt began in an earlier generation of the agent.
    pub adopted: bool,
    /// The time at which the start operation was sent.
    pub started_at: Option<MonoTime>,
    /// The container was missing from the last listing.
    pub missing_from_listing: bool,
    /// The process that the kernel has reported as exited.
    pub exited_pid: Option<i64>,
    /// The attempt ended during an engine or agent outage.
    pub ended_during_outage: bool,
    /// The attempt was stopped because its permit expired.
    pub fenced: bool,
    /// The reason for the task's eviction, once the attempt is being stopped for it.
    pub eviction: Option<String>,
    /// The container exited by itself, under the permit of an earlier generation.
    pub exited_under_permit: bool,
    /// The container was paused before it was ready.
    pub paused_while_starting: bool,
    /// The wait for this node's routes to the container.
    pub route_wait: RouteWait,
    /// The ports of the latest probe.
    pub tried_ports: BTreeSet<u16>,
    /// Those ports are not probed again before this time.
    pub next_probe_at: Option<MonoTime>,
    /// The latest delay between two probes.
    pub probe_interval: Duration,
}
