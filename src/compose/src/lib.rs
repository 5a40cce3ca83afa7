//! Converts Compose files to the specs of the HTTP API, with the same names and labels as
//! `docker stack`.
//!
//! [`load()`] reads, interpolates and merges the files, and returns a [`Stack`]. It reads only
//! local files and never contacts a cluster. Unsupported keys are reported: a key that `docker
//! stack` also ignores causes a warning, and any other causes an error.
//!
//! - `load` runs the steps below, and `context` holds the state that they share.
//! - `document`, `interpolate` and `extends` turn the files into one untyped tree.
//! - `field` reads typed values from that tree, and keeps their paths for error messages.
//! - `service`, `deploy`, `devices`, `volumes` and `resources` convert the tree to API types.
//! - `error` defines the error types.
//! - [`syntax`] parses the values that command-line flags also use.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "this crate reads files")]

mod context;
mod deploy;
mod devices;
mod document;
mod error;
mod extends;
mod field;
mod interpolate;
mod load;
mod resources;
mod service;
pub mod syntax;
#[cfg(test)]
mod tests;
mod volumes;

pub use error::{ComposeError, ExtendsError, KeyError, LoadError, ReadError};
pub use interpolate::{EnvFileError, InterpolationError, Variables};
pub use load::{LoadOptions, Stack, load};
pub use resources::{Content, FileKind, FileObject, Network};
pub use service::Service;

/// Label with the name of the stack that owns an object.
pub const NAMESPACE_LABEL: &str = "com.docker.stack.namespace";
/// Service label with the image as written in the Compose file, before it is pinned to a digest.
pub const IMAGE_LABEL: &str = "com.docker.stack.image";
/// Service label with the timestamp of the deploy that last changed it. A stack rollback reverts
/// the services with the newest timestamp.
pub const DEPLOY_STAMP_LABEL: &str = "com.peer.stack.deployed";
