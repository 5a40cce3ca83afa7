//! The reasons on which programs decide. The texts beside them are only for people.
//!
//! Records have these enums, so a variant can be appended, but never changed.

use crate::ids::ObjectId;
use serde::{Deserialize, Serialize};

/// Why the leader has stopped a task, or has found no node for it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskReason {
    /// None of the reasons below.
    #[default]
    Other,
    /// A task of another revision replaces it.
    Updated,
    /// Its node is being drained.
    Drained,
    /// Its node is down.
    NodeDown,
    /// The service was scaled down, or the slot was that of a canary release.
    SlotRemoved,
    /// Another task has its slot.
    SlotTaken,
    /// The service was removed.
    ServiceRemoved,
    /// Its volume is held, has no binding, or is on another node.
    VolumeUnavailable,
    /// This network has no address for it.
    NoAddress(ObjectId),
    /// Its address is no longer available.
    AddressLost,
}

/// Why an attempt of a task has ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndReason {
    /// None of the reasons below, or the attempt has not ended.
    #[default]
    Other,
    /// Its health check has failed.
    Unhealthy,
    /// The kernel has killed one of its processes for lack of memory.
    OutOfMemory,
    /// It has ended together with the engine or the machine.
    Outage,
    /// It is an at-most-once task, and has stopped itself without contact with the leader.
    LostLeader,
}

impl EndReason {
    /// Returns true unless the cause is outside the container. The caller must check that the
    /// attempt has ended.
    pub fn is_crash(self) -> bool {
        !matches!(self, Self::Outage | Self::LostLeader)
    }
}
