//! Lineage of an operator's write: the write itself and the writes that it is based on.
//!
//! The leader orders the writes of operators by rewriting their records, which replaces the stamps.
//! The lineage stays the same, so it shows whether a version contains a given write.

use crate::ids::NodeId;
use crate::limits::MAX_LINEAGE;
use crate::record::Hlc;
use serde::{Deserialize, Serialize};

/// Permanently identifies one write to one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WriteId {
    /// When the write was accepted. The API reports it as Docker's `Version.Index`. It is higher
    /// than that of every write that this write is based on.
    pub hlc: Hlc,
    /// The node that accepted the write.
    pub author: NodeId,
}

impl WriteId {
    /// Returns the id of a release at this time. See [`crate::record::Record::is_release`].
    pub fn release(hlc: Hlc) -> Self {
        Self {
            hlc,
            author: NodeId::from_u128(0),
        }
    }

    /// Returns true if this is the id of a release, which no operator wrote.
    pub fn is_release(self) -> bool {
        self == Self::release(self.hlc)
    }
}

/// The latest [`MAX_LINEAGE`] writes that led to a version, newest first. It is empty for a record
/// that the leader does not order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage(Box<[WriteId]>);

impl Lineage {
    /// Creates the lineage of `write`. `ancestors` are the writes that it is based on, newest first.
    pub fn new(write: WriteId, ancestors: &[WriteId]) -> Self {
        Self(
            [write]
                .iter()
                .chain(ancestors)
                .copied()
                .take(MAX_LINEAGE)
                .collect(),
        )
    }

    /// Returns the writes, newest first.
    pub fn writes(&self) -> &[WriteId] {
        &self.0
    }

    /// Returns true if the lineage has no write.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the newest write.
    pub fn head(&self) -> Option<WriteId> {
        self.0.first().copied()
    }

    /// Returns true if the version is known to be `write`, or to be based on it.
    pub fn includes(&self, write: WriteId) -> bool {
        self.0.contains(&write)
    }

    /// Returns true if the version is known not to be based on `write`. For a write that is older
    /// than all writes of a full lineage, both this method and [`Lineage::includes`] return false.
    pub fn excludes(&self, write: WriteId) -> bool {
        let may_be_truncated = self
            .0
            .get(MAX_LINEAGE - 1)
            .is_some_and(|oldest| write.hlc < oldest.hlc);
        !may_be_truncated && !self.includes(write)
    }

    /// Returns true if `other` belongs to this version or to one that this version is based on.
    pub fn extends(&self, other: &Self) -> bool {
        other.head().is_some_and(|head| self.includes(head))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_lineage_neither_includes_nor_excludes_older_write() {
        let write = |hlc, author| WriteId {
            hlc: Hlc(hlc),
            author: NodeId::from_u128(author),
        };
        let first = Lineage::new(write(1, 1), &[]);
        assert!(first.includes(write(1, 1)) && first.excludes(write(0, 1)));
        let full = (2..=MAX_LINEAGE as u64 + 1).fold(first, |base, hlc| {
            Lineage::new(write(hlc, 1), base.writes())
        });
        assert!(!full.includes(write(1, 1)) && !full.excludes(write(1, 1)));
        assert!(full.includes(write(2, 1)) && full.excludes(write(3, 2)));
    }
}
