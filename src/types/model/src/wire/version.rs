//! Protocol versions, and the features that need them.
//!
//! A release supports a range of versions. Two nodes connect if their ranges overlap. A release
//! raises the maximum when it adds a record kind, a field or a message.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The protocol versions that an agent supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRange {
    /// The lowest version, inclusive.
    pub min: u16,
    /// The highest version, inclusive.
    pub max: u16,
}

impl VersionRange {
    /// The versions that this build supports.
    pub const CURRENT: Self = Self { min: 1, max: 7 };

    /// Checks that this range reaches the cluster's minimum protocol version.
    pub fn check_minimum(self, required: u16) -> Result<(), OutdatedAgent> {
        if self.max >= required {
            Ok(())
        } else {
            Err(OutdatedAgent {
                required,
                supported: self,
            })
        }
    }

    /// Returns the highest version that this node and `remote` both support.
    pub fn negotiate(self, remote: Self) -> Result<u16, IncompatibleVersions> {
        let version = self.max.min(remote.max);

        if version >= self.min.max(remote.min) {
            Ok(version)
        } else {
            Err(IncompatibleVersions {
                local: self,
                remote,
            })
        }
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self { min, max } if min == max => write!(f, "version {min}"),
            Self { min, max } => write!(f, "versions {min} to {max}"),
        }
    }
}

/// The error for two nodes that have no protocol version in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node supports protocol {local}, but the other node supports {remote}: \
     upgrade peer on {} node",
    if local.max < remote.max { "this" } else { "the other" }
)]
pub struct IncompatibleVersions {
    /// This node's versions.
    pub local: VersionRange,
    /// The other node's versions.
    pub remote: VersionRange,
}

/// Something that operators can use only if every member supports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Feature {
    /// The name in error messages, as the subject of a sentence.
    pub name: &'static str,
    /// The protocol version that introduced the feature.
    pub since: u16,
}

impl Feature {
    /// Everything in the first protocol version. It is no single feature, so its name is a generic
    /// subject for the error "this change needs protocol version ...".
    pub const BASE: Self = Self {
        name: "this change",
        since: 1,
    };

    /// Everything that this release adds to the previous one.
    pub const LATEST: Self = Self {
        name: "this change",
        since: 7,
    };
}

/// The error for an agent that is older than a feature which its cluster uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error(
    "the cluster uses features of protocol version {required}, \
     but this node supports only {supported}: upgrade peer on this node"
)]
pub struct OutdatedAgent {
    /// The cluster's minimum protocol version.
    pub required: u16,
    /// The agent's versions.
    pub supported: VersionRange,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(min: u16, max: u16) -> VersionRange {
        VersionRange { min, max }
    }

    #[test]
    fn negotiation_selects_highest_common_version() {
        assert_eq!(range(1, 3).negotiate(range(2, 5)), Ok(3));
        assert_eq!(range(2, 5).negotiate(range(1, 2)), Ok(2));
        assert!(
            range(1, 5).negotiate(range(4, 2)).is_err(),
            "an empty range matches nothing"
        );
    }

    #[test]
    fn disjoint_ranges_name_the_node_to_upgrade() {
        let error = |local: VersionRange, remote| local.negotiate(remote).unwrap_err().to_string();
        assert_eq!(
            error(range(1, 1), range(2, 3)),
            "this node supports protocol version 1, but the other node supports versions 2 to 3: upgrade peer on this node"
        );
        assert!(error(range(2, 3), range(1, 1)).ends_with("upgrade peer on the other node"));
    }
}
