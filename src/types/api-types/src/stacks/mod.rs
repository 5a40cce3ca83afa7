//! Stacks, and the releases that change them.
//!
//! A client submits a release, and the cluster carries it out. The paths below follow
//! `/peer/stacks`.
//!
//! | Request | Body | Response |
//! |---|---|---|
//! | `GET` | | A list of [`StackStatus`] |
//! | `GET /{name}` | | [`StackStatus`] |
//! | `DELETE /{name}?volumes=BOOL` | | [`crate::UpdateResponse`] |
//! | `POST /{name}/plan` | [`ReleaseRequest`] | [`ReleasePlan`] |
//! | `POST /{name}/releases` | [`ReleaseRequest`] | [`ReleaseCreated`] |
//! | `POST /{name}/undo` | [`UndoRequest`] | [`ReleaseCreated`] |
//! | `POST /{name}/cancel?release=NUMBER` | | 204 |
//! | `GET /{name}/releases` | | A list of [`ReleaseSummary`], oldest first |
//! | `GET /{name}/releases/{number}` | | [`ReleaseStatus`] |
//! | `GET /{name}/releases/{number}/manifest` | | [`Manifest`] |
//! | `GET /{name}/logs` | | Docker's stream of log lines |
//! | `GET /{name}/stats` | | [`crate::StackStats`] |
//! | `GET /{name}/variables` | | [`StackVariables`] |
//! | `POST /{name}/variables` | [`StackVariables`] | 204 |

mod manifest;
mod plan;
mod release;

pub use manifest::*;
pub use plan::*;
pub use release::*;

use crate::StringMap;
use crate::serde_support::string_enum;
use serde::{Deserialize, Serialize};

/// One stack.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackStatus {
    /// The stack's name.
    pub name: String,
    /// The number of its services.
    pub services: u64,
    /// What it is doing.
    pub state: StackState,
    /// The latest release. A stack that only Docker's CLI has deployed has none.
    pub last_release: Option<ReleaseSummary>,
    /// The number of the release that has the stack's current files, if one has them.
    pub files_of: Option<u64>,
    /// The addresses of its routes, such as `https://shop.example.com`.
    #[serde(rename = "URLs")]
    pub urls: Vec<String>,
    /// When the cluster removes the stack, in RFC 3339 format. Empty if it has no lifetime.
    pub expires: String,
}

string_enum! {
    /// The state of a stack.
    pub enum StackState {
        /// A release is running or waiting.
        Deploying = "deploying",
        /// All services have converged.
        Running = "running",
        /// A service has not converged, or it or the last run of its schedule has failed.
        Degraded = "degraded",
        /// The stack has variables or releases, but no service.
        Empty = "empty",
    }
}

/// The variables that the cluster holds for a stack.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StackVariables {
    /// Changes with the values. A write must repeat the version that its client has read.
    pub version: u64,
    /// The values by name.
    pub values: StringMap,
}

impl std::fmt::Debug for StackVariables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.values.keys()).finish()
    }
}
