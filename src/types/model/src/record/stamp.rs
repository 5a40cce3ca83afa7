//! The stamps that order the versions of a record, and the ids that derive from their timestamps.

use crate::ids::NodeId;
use crate::time::WallTime;
use serde::{Deserialize, Serialize};

/// A hybrid logical clock (HLC) timestamp.
///
/// The upper 48 bits are wall-clock milliseconds. The lower 16 bits are a counter within one
/// millisecond. The API reports it as Docker's `Version.Index` for objects that operators write.
///
/// In a [`RevisionId`] the counter is the revision's number.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Hlc(pub u64);

impl Hlc {
    /// Creates a timestamp from a wall time and a counter.
    pub fn new(wall: WallTime, counter: u16) -> Self {
        Self(wall.0 << 16 | u64::from(counter))
    }

    /// Returns the wall-clock part.
    pub fn wall(self) -> WallTime {
        WallTime(self.0 >> 16)
    }

    /// Returns the counter part.
    pub fn counter(self) -> u16 {
        self.0 as u16
    }
}

/// A leader's term, which is also its ballot in the lease protocol.
///
/// It acts as a fencing token: records from a later term replace records from an earlier term. A
/// node's records about itself have [`Term::ZERO`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Term {
    /// Election round.
    pub round: u64,
    /// The candidate or leader. It breaks ties within a round.
    pub node: NodeId,
}

impl Term {
    /// The term of a version that no leader has written under its term, and that is not based on
    /// such a version. It is lower than all other terms.
    pub const ZERO: Term = Term {
        round: 0,
        node: NodeId::from_u128(0),
    };
}

/// Orders the versions of one key: by term, then by timestamp, then by author.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Stamp {
    /// The term of the leader that wrote the version, or [`Term::ZERO`].
    pub term: Term,
    /// When the version was written.
    pub hlc: Hlc,
    /// The node that wrote the version.
    pub author: NodeId,
}

/// Permanently identifies a record that has no name, such as an entry of the audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WriteId {
    /// When the record was written.
    pub hlc: Hlc,
    /// The node on whose behalf it was written.
    pub author: NodeId,
}

/// Permanently identifies one accepted version of a service's spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RevisionId {
    /// When the revision was accepted. The counter part holds the revision number.
    pub hlc: Hlc,
    /// The leader that accepted the revision.
    pub author: NodeId,
}

impl RevisionId {
    /// Returns the revision's number within its service. Numbers start at 1 and do not change when
    /// other revisions are removed.
    pub fn number(self) -> u16 {
        self.hlc.counter()
    }
}
