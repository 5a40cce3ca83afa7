//! Confirmation of this node's volume bindings after the agent has started.
//!
//! The machine may have been restored from a snapshot that predates the move of a volume. Another
//! node's records prove nothing, because that node may have missed the move too. A barrier does:
//! when it passes, this node has applied every committed change.

use crate::cluster::ClusterState;
use peer_model::limits::BINDING_CHECK_TIMEOUT;
use peer_model::probes;
use peer_model::time::MonoTime;

/// The barrier's token. Requests count up from zero, and the queue has the highest one.
pub const BARRIER_TOKEN: u64 = u64::MAX - 1;

/// The progress of the confirmation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BindingCheck {
    /// The agent has just started.
    New,
    /// The barrier is open until this time.
    Waiting(MonoTime),
    /// The barrier has passed, but the tasks have not been updated yet.
    Passed,
    /// Tasks may start on their bound volumes.
    Ended,
}

impl BindingCheck {
    /// Returns when [`BindingCheck::step`] must be called at the latest.
    pub fn deadline(self) -> Option<MonoTime> {
        match self {
            Self::Waiting(deadline) => Some(deadline),
            _ => None,
        }
    }

    /// Records that the barrier has passed.
    pub fn handle_barrier_passed(&mut self) {
        if matches!(self, Self::Waiting(_)) {
            probes::hit("a quorum confirmed the volume bindings after a restart");
            *self = Self::Passed;
        }
    }

    /// Starts or ends the wait. Returns true if the state has changed.
    pub fn step(&mut self, cluster: &mut ClusterState, now: MonoTime) -> bool {
        *self = match *self {
            Self::New if needs_confirmation(cluster) => {
                cluster.log.barrier(BARRIER_TOKEN, now);
                Self::Waiting(now + BINDING_CHECK_TIMEOUT)
            }
            Self::New | Self::Passed => Self::Ended,

            // A task must not depend on other nodes, so it starts without the confirmation.
            Self::Waiting(deadline) if deadline <= now => {
                cluster.log.cancel(BARRIER_TOKEN);
                Self::Ended
            }
            Self::Waiting(_) | Self::Ended => return false,
        };
        true
    }
}

/// Returns true if this node has a bound volume, and another member could know better.
fn needs_confirmation(cluster: &ClusterState) -> bool {
    let me = cluster.me();
    let has_volume = cluster.store.volumes().any(|binding| binding.node == me);
    has_volume && cluster.members.others().next().is_some()
}
