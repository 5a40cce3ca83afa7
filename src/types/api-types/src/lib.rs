//! Request and response types of the HTTP API, shared by the server and its clients.
//!
//! The API is the Docker Engine API plus the `/peer` endpoints. Types have Docker's names, and
//! peer's additions to Docker's objects have JSON keys that start with `Peer`. Every type is also
//! exported from the crate root.
//!
//! - **Specs survive a read-modify-write cycle.** Every field is an `Option`, so an absent field
//!   stays distinct from `0`, `false`, `[]` and `{}`. The field `extra` keeps everything else.
//! - **The keys of a request match in any case.** The server reads bodies with [`from_any_case`].
//! - **Responses tolerate missing fields**, which get their default value.
//! - **Enums preserve unknown strings** in their `Other` variant.
//! - **Programs match on [`ErrorCode`] and [`WarningCode`]**, never on the text of a message.
//!
//! These types do not validate a spec. The server does that in `peer-model`.
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms.

#![warn(missing_docs)]

pub mod alerts;
pub mod audit;
pub mod backups;
pub mod canary;
pub mod cluster_backup;
pub mod common;
pub mod condition;
pub mod container;
pub mod deletions;
pub mod doctor;
pub mod error;
pub mod event;
pub mod headers;
pub mod https;
pub mod images;
pub mod jobs;
pub mod networks;
pub mod nodes;
pub mod operation;
pub mod ports;
pub mod queue;
pub mod secrets;
pub mod services;
pub mod spec;
pub mod stacks;
pub mod status;
pub mod swarm;
pub mod system;
pub mod tasks;
pub mod trust;
pub mod volumes;

mod any_case;
mod serde_support;
#[cfg(test)]
mod tests;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

pub use alerts::*;
pub use any_case::from_any_case;
pub use audit::*;
pub use backups::*;
pub use canary::*;
pub use cluster_backup::*;
pub use common::*;
pub use condition::*;
pub use container::*;
pub use deletions::*;
pub use doctor::*;
pub use error::*;
pub use event::*;
pub use headers::*;
pub use https::routes::*;
pub use https::*;
pub use images::*;
pub use jobs::*;
pub use networks::cluster_network::*;
pub use networks::*;
pub use nodes::*;
pub use operation::*;
pub use ports::*;
pub use queue::*;
pub use secrets::*;
pub use services::history::*;
pub use services::progress::*;
pub use services::rebalance::*;
pub use services::*;
pub use spec::*;
pub use stacks::*;
pub use status::*;
pub use swarm::*;
pub use system::*;
pub use tasks::*;
pub use trust::clients::*;
pub use trust::tokens::*;
pub use volumes::*;

/// Percent-encodes `text` for use as one path segment or one query value.
pub fn percent_encode(text: &str) -> String {
    /// Everything except the unreserved characters of RFC 3986.
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'_')
        .remove(b'.')
        .remove(b'~');

    utf8_percent_encode(text, RESERVED).to_string()
}
