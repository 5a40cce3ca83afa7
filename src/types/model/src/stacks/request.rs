//! The commands that change a stack as a whole.

use super::{Options, PartId, Provenance, ReleaseId};
use crate::https::SecretText;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The values of a stack's variables, by name.
pub type Variables = BTreeMap<String, SecretText>;

/// A command for the stack with the name `stack`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackRequest {
    /// The stack's name.
    pub stack: String,
    /// What to do.
    pub action: StackAction,
}

/// The kinds of [`StackRequest`]. New variants must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StackAction {
    /// Stores a part of a release that does not fit into its submission. The leader deletes the
    /// part if no submission follows.
    Upload(PlainPart),
    /// Adds a release. The receipt's id is its number, a dot and its id.
    Submit {
        /// All but the manifest.
        submission: Submission,
        /// The parts that were not uploaded.
        parts: Vec<PlainPart>,
        /// The number of all parts.
        part_count: u32,
    },
    /// Stops the active releases, and adds one that rolls back the last change. The receipt is like
    /// that of a submission.
    Undo(Options),
    /// Cancels the release with this number, or all that are active.
    Cancel(Option<u64>),
    /// Replaces the variables of a stack that has no files to release again.
    SetVariables {
        /// The version that the client has read.
        version: u64,
        /// All new values.
        values: Variables,
    },
    /// Removes the stack's services, secrets, configs, networks and releases. The receipt has a
    /// warning for each object that stays, because it is in use.
    Remove {
        /// Also deletes the volumes, the pushed images and the variables.
        with_data: bool,
    },
}

/// A release without its manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Submission {
    /// The id of the new release.
    pub id: ReleaseId,
    /// Where the manifest comes from.
    pub basis: Basis,
    /// The version of the variables that the client has read.
    pub variables_version: u64,
    /// How the release is carried out.
    pub options: Options,
}

/// The source of a submitted manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Basis {
    /// The files of a client.
    Files {
        /// Their names and their commit.
        provenance: Provenance,
        /// Accepts other names than those of the stack's current files.
        is_forced: bool,
        /// The lifetime of a preview.
        ttl: Option<Duration>,
    },
    /// The stack's current files, with new variables.
    Variables {
        /// The release that has those files.
        files_of: u64,
        /// All new values.
        values: Variables,
    },
    /// The files of the earlier release with this number.
    Rollback(u64),
}

/// A [`Part`](super::Part) before it is sealed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlainPart {
    /// The part's id.
    pub id: PartId,
    /// The bytes.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

impl fmt::Debug for PlainPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PlainPart({:?}, {} bytes)", self.id, self.bytes.len())
    }
}
