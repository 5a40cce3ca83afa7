//! The split of a port's traffic between the stable tasks and the canary tasks of a release.

use crate::Backends;
use peer_model::canary::{Canary, CanaryCommand, CanaryPhase};

/// The backends of a port in two groups, while its service has canary slots. If one group is empty,
/// the other receives all traffic.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Split {
    /// The percentage of the traffic for `canary`.
    pub percent: u8,
    /// The backends in ordinary slots.
    pub stable: Backends,
    /// The backends in canary slots. It is empty if `percent` is 0.
    pub canary: Backends,
}

/// Interleaves the two groups of a [`Split`] evenly, as in Bresenham's line algorithm. In any
/// sequence of selections, the canary's count differs from its exact share by less than one.
#[derive(Debug, Clone, Copy, Default)]
pub struct SplitCursor {
    /// The share that the canary has not yet received, in hundredths of a selection.
    credit: u8,
}

impl SplitCursor {
    /// Returns true if the next request or connection goes to the canary group.
    pub fn next_is_canary(&mut self, percent: u8) -> bool {
        let credit = self.credit + percent.min(100);
        self.credit = credit % 100;
        credit >= 100
    }
}

/// Input to the [`crate::Router`]: the traffic that a service's canary slots receive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CanaryTraffic {
    /// Their percentage of the traffic on ordinary ports.
    pub percent: u8,
    /// True if the release was aborted. Preview ports then route to the stable tasks.
    pub is_aborted: bool,
}

impl CanaryTraffic {
    /// Returns the traffic for the slots of `canary`, or `None` if it has no slots.
    pub fn new(canary: &Canary, command: Option<&CanaryCommand>) -> Option<Self> {
        let is_aborted = canary.phase == CanaryPhase::Aborted || canary.is_aborted_by(command);
        Some(Self {
            percent: canary.traffic_share(command)?,
            is_aborted,
        })
    }
}
