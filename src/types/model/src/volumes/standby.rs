//! Standby volumes: the part of a binding that names the standby, and the reports about its copy.
//!
//! A service with [`crate::spec::STANDBY_LABEL`] keeps its volumes in a file system with snapshots.
//! The volumes of one task form a *set*, which is copied as one snapshot.
//!
//! - A *copy* is one such file system on one node. The *primary* is the copy that tasks use, on the
//!   node of the binding. The *standby* is the copy that receives the primary's snapshots.
//! - A *promotion* makes the standby the primary, and starts a new *epoch*. In a *handover*, the
//!   tasks stop first and the standby receives the rest. In a *failover*, the primary is lost.
//! - A *conversion* copies a volume from the engine's own storage into a primary, or back.
//!
//! # Invariants
//!
//! - A binding with a [`Replication`] accepts only the copy that it names. A former primary
//!   therefore never starts a task again.
//! - All bindings of a set have the same node and the same [`Replication`].

use crate::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

/// The first protocol version whose agents handle standby volumes.
pub const STANDBY_SINCE: u16 = 4;

/// The start of the engine's name of each volume in a copy.
const ENGINE_NAME_PREFIX: &str = "peer-standby.";

/// Identifies a copy. It is random.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CopyId(pub u64);

impl fmt::Display for CopyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl CopyId {
    /// Returns the name under which the engine has `volume` of this copy.
    pub fn engine_name(self, volume: &str) -> String {
        format!("{ENGINE_NAME_PREFIX}{self}.{volume}")
    }

    /// Returns the copy and the volume of a name that [`Self::engine_name`] has produced.
    pub fn parse_engine_name(name: &str) -> Option<(Self, &str)> {
        let (id, volume) = name.strip_prefix(ENGINE_NAME_PREFIX)?.split_once('.')?;
        let id = Self(u64::from_str_radix(id, 16).ok()?);
        (id.engine_name(volume) == name).then_some((id, volume))
    }
}

/// The part of a binding that describes the copies of its set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replication {
    /// The copy that has the data.
    pub primary: CopyId,
    /// 1 after the conversion. Each promotion increases it.
    pub epoch: u64,
    /// How the epoch began.
    pub origin: EpochOrigin,
    /// The node that must keep a standby. `None` until the leader finds a suitable one.
    pub standby: Option<NodeId>,
}

/// The event with which an epoch began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum EpochOrigin {
    /// The volumes were converted.
    Conversion,
    /// The primary has all writes of the previous one.
    Handover {
        /// The previous primary.
        from: CopyId,
    },
    /// The previous primary was lost, and may have writes that this one lacks.
    Failover {
        /// The node of the previous primary.
        from: NodeId,
        /// The age of the promoted snapshot at that time.
        age: Duration,
    },
}

impl Replication {
    /// Returns the state of a set that was just converted into `primary`.
    pub fn new(primary: CopyId) -> Self {
        Self {
            primary,
            epoch: 1,
            origin: EpochOrigin::Conversion,
            standby: None,
        }
    }

    /// Returns the state after the promotion of the copy `standby`.
    pub fn promoted(self, standby: CopyId, origin: EpochOrigin) -> Self {
        Self {
            primary: standby,
            epoch: self.epoch + 1,
            origin,
            standby: None,
        }
    }

    /// Returns true if the primary has every write that was ever made to `copy`.
    pub fn contains_writes_of(&self, copy: CopyId) -> bool {
        self.primary == copy || self.origin == EpochOrigin::Handover { from: copy }
    }
}

/// Whether a node can have copies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandbySupport {
    /// The agent is too old, or has not checked its machine yet.
    #[default]
    Unknown,
    /// The node has everything that a copy needs.
    Available,
    /// The node lacks something. The text has the cause and the fix, as a clause about the node.
    Unavailable(String),
}

impl StandbySupport {
    /// Returns why the node cannot have a copy, if it cannot.
    pub fn obstacle(&self) -> Option<&str> {
        match self {
            Self::Available => None,
            Self::Unknown => {
                Some("it has not checked for btrfs yet: start its agent and its engine")
            }
            Self::Unavailable(reason) => Some(reason),
        }
    }
}

/// A node's report about one of its standbys. It is repeated every few seconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyReport {
    /// The standby.
    pub copy: CopyId,
    /// The primary whose snapshots it receives.
    pub source: CopyId,
    /// The latest snapshot that is complete and on disk. `None` during the first transfer.
    pub snapshot: Option<SnapshotReport>,
    /// Why the latest transfer has failed, if it has.
    pub fault: Option<StandbyFault>,
}

/// The latest snapshot of a standby.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotReport {
    /// The volumes in it.
    pub volumes: BTreeSet<String>,
    /// The time since the standby requested it. It is measured on one clock, so it does not depend
    /// on the difference between two.
    pub age: Duration,
}

/// The reason why a standby receives no snapshots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandbyFault {
    /// The standby's node has no space for the next snapshot.
    Full,
    /// Any other failure, with its message.
    Failed(String),
}

/// A change of the [`Replication`] of volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StandbyChange {
    /// The sender has converted its volumes into this copy. It ends the sender's hold.
    Enable(CopyId),
    /// The sender's volumes leave their set. It ends the sender's hold.
    Disable,
    /// This node becomes the standby of the volumes' sets, because they will move there.
    Assign(NodeId),
    /// The held volumes move to `node`. Those of a set continue in one of its standbys there.
    HandOver {
        /// The destination.
        node: NodeId,
        /// The standbys that have received the last snapshot of their primary.
        standbys: Vec<CompleteStandby>,
    },
    /// The volumes' sets continue in the standbys on this node, because their primary is lost.
    FailOver(NodeId),
}

/// A standby that has all writes of its primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompleteStandby {
    /// The standby.
    pub copy: CopyId,
    /// Its primary.
    pub source: CopyId,
}

/// Returns the advice for a volume whose primary on `host` is lost, and whose standby is complete.
pub fn failover_advice(volume: &str, host: &str) -> String {
    format!(
        "if {host} will not return soon, make sure that it is switched off, and run `peer volume \
         failover --force {volume}`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_name_leads_back_to_its_copy_and_volume() {
        let name = CopyId(0xab).engine_name("shop.db");
        assert_eq!(name, "peer-standby.00000000000000ab.shop.db");
        assert_eq!(
            CopyId::parse_engine_name(&name),
            Some((CopyId(0xab), "shop.db"))
        );
        assert_eq!(CopyId::parse_engine_name("peer-standby.ab.db"), None);
    }
}
