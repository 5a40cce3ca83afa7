//! The status of a rollout. Its stages are in the modules `start`, `failures` and `completion`. The
//! tasks themselves are replaced in `rolling_update`.
//!
//! A rollout leads `from` the last good revision `to` the service's current one, its target. A task
//! has `in_rollout` set if a rollout created it. Its failure counts against the rollout until it
//! has run for the *monitor period*.
//!
//! The rollout record does not store which replicas are updated. That is derived from the revisions
//! that they run. The record has only the inputs of the failure ratio, `failed` and `total`.
//!
//! `self.stored_rollout` is the record before this reconciliation, and may belong to an earlier
//! revision. `self.rollout` is the rollout of the current revision, with the changes so far.

mod completion;
mod failures;
mod start;

use peer_model::limits::START_TIMEOUT;
use peer_model::spec::ServiceSpec;
use std::time::Duration;

/// The message of an update that is replacing tasks.
pub(super) const UPDATING: &str = "update in progress";

/// Returns how long a task may take from start to serving, including its health check.
///
/// The executor enforces its own, shorter timeout. The leader's timeout is only a fallback.
pub(super) fn start_timeout(spec: &ServiceSpec) -> Duration {
    (START_TIMEOUT * 2).saturating_add(spec.health_timeout())
}
