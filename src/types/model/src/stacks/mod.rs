//! Records for stacks and their releases.
//!
//! A *stack* consists of the services, networks, secrets and configs that have its name in the
//! label [`STACK_LABEL`](crate::spec::STACK_LABEL). A [`Release`] is one deploy, rollback or change
//! of variables. Its manifest can exceed a record, and has passwords, so it is stored as sealed
//! [`Part`]s.

mod release;
mod request;

pub use release::*;
pub use request::*;

use crate::record::{Key, Value};
use crate::spec::ServiceSpec;
use crate::time::WallTime;
use crate::trust::sealed::Sealed;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The protocol version that added the records of this module.
pub const RELEASES_SINCE: u16 = 3;
/// Service label with the time of the release that last changed it. It is no change itself.
pub const DEPLOY_STAMP_LABEL: &str = "com.peer.stack.deployed";
/// Service label that marks its image as built by a deploy. Its value lists the images that the
/// Dockerfile names, with their versions if the service may have data. It is `true` if they are
/// unknown. It is no change itself.
pub const BUILT_LABEL: &str = "com.peer.stack.built";
/// Service label with which a service that names no order replaces its tasks start-first
/// [where it can](ServiceSpec::implies_start_first). `peer deploy` sets it.
pub const START_FIRST_LABEL: &str = "com.peer.stack.prefers-start-first";
/// Label of a version of a secret or config that `peer secret update` or `peer config update` has
/// created. A release does not return to an earlier version, unless its file has changed.
pub const ROTATED_LABEL: &str = "com.peer.rotated";
/// Label of a secret or config that a removed stack has left, because its files declared it as
/// external.
pub const EXTERNAL_LABEL: &str = "com.peer.stack.external";
/// The maximum length of a stack's name. It leaves room for the names of its services.
pub const MAX_STACK_NAME_BYTES: usize = 61;

/// The state of a stack that outlasts its releases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stack {
    /// The stack's name.
    pub name: String,
    /// The number of the latest release, or 0.
    pub last_release: u64,
    /// The variables as a JSON object, or `None` if there are none.
    pub variables: Option<Sealed>,
    /// Increases with each change of `variables`.
    pub variables_version: u64,
    /// When the leader removes the stack with its data, if it is a preview.
    pub expires: Option<WallTime>,
}

impl Stack {
    /// Returns the record of a stack without releases and variables.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            last_release: 0,
            variables: None,
            variables_version: 0,
            expires: None,
        }
    }

    /// Returns the context in which the variables of the stack `name` are sealed.
    pub fn seal_context(name: &str) -> Vec<u8> {
        [b"variables", name.as_bytes()].concat()
    }

    /// Returns the change that stores this record.
    pub fn into_change(self) -> (Key, Option<Value>) {
        let key = Key::Stack(self.name.clone());
        (key, Some(Value::Stack(Box::new(self))))
    }
}

/// Returns true if `name` has only letters, digits, hyphens, underscores and dots, starts with a
/// letter or digit, and is not too long.
pub fn is_valid_stack_name(name: &str) -> bool {
    let is_valid_char = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);

    name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(is_valid_char)
        && name.len() <= MAX_STACK_NAME_BYTES
}

/// Returns the time in the spec's [`DEPLOY_STAMP_LABEL`]. Docker's CLI writes none.
pub fn deploy_stamp(spec: &ServiceSpec) -> Option<jiff::Timestamp> {
    spec.labels.get(DEPLOY_STAMP_LABEL)?.parse().ok()
}

/// The random id of a release. The node that accepts the release chooses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReleaseId(pub u64);

impl fmt::Display for ReleaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// One of the two byte strings that belong to a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Section {
    /// The manifest as JSON. It is kept as long as the release.
    Manifest,
    /// The contents of its secrets and configs. They are deleted when the release ends.
    Contents,
}

/// Identifies a [`Part`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PartId {
    /// The release. It does not exist yet while the first parts of a large one are stored.
    pub release: ReleaseId,
    /// The section that the part belongs to.
    pub section: Section,
    /// The position in that section, from 0.
    pub index: u32,
}

impl PartId {
    /// Returns the context in which the part is sealed.
    pub fn seal_context(self) -> Vec<u8> {
        let mut context = b"release".to_vec();
        context.extend(self.release.0.to_be_bytes());
        context.push(self.section as u8);
        context.extend(self.index.to_be_bytes());
        context
    }
}

/// A piece of a [`Section`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The part's id.
    pub id: PartId,
    /// When it was stored.
    pub created: WallTime,
    /// The bytes.
    pub bytes: Sealed,
}
