//! Converts Compose files to the specs of the HTTP API.
//!
//! [`load()`] reads, interpolates and merges the files, and returns a [`Stack`]. It reads only
//! local files and never contacts a cluster.
//!
//! A file that `docker stack deploy` accepts is refused if that would ignore a restriction or an
//! unset variable. Otherwise it gives the same specs, down to the order of lists and the presence
//! of empty objects. Changing tools therefore replaces no task.
//! The exception is a few keys that Docker ignores and peer applies, which a warning names. The
//! reference is version 28 of the docker CLI, and `tests/integration/compose` compares with it.
//!
//! - `load` runs the steps below, and `context` holds the state that they share.
//! - `document`, `yaml`, `interpolate`, `extends` and `merge` turn the files into one untyped tree.
//! - `field` reads typed values from that tree, and keeps their paths for error messages.
//! - `service`, `deploy`, `devices`, `environment`, `ports`, `volumes` and `resources` convert the
//!   tree to API types.
//! - `pre_start` converts hooks, and `project` and `build` read `name` and `build` for [`load_project`].
//! - `dependencies` checks `depends_on`, and orders the services by it.
//! - `error` defines the error types.
//! - [`syntax`] parses the values that command-line flags also use.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate reads files"
)]

mod build;
mod context;
mod dependencies;
mod deploy;
mod devices;
mod document;
mod environment;
mod error;
mod extends;
mod field;
mod interpolate;
mod load;
mod merge;
mod overrides;
mod ports;
mod pre_start;
mod project;
mod resources;
mod service;
pub mod syntax;
#[cfg(test)]
mod tests;
mod volumes;
mod yaml;

pub use build::{AdditionalContext, Build, BuildError, BuildSecret, DockerfileSource};
pub use context::clean;
pub use dependencies::{Condition, Dependency};
pub use error::{ComposeError, ExtendsError, KeyError, LoadError, Obstacle, ReadError};
pub use interpolate::{EnvFileError, InterpolationError, Variables};
pub use load::{LoadOptions, Stack, load, load_project};

pub use resources::{Content, FileKind, FileObject, Network, is_predefined_network};
pub use service::Service;
pub use yaml::YamlError;

/// Label with the name of the stack that owns an object.
pub const NAMESPACE_LABEL: &str = "com.docker.stack.namespace";
/// Service label with the image as written in the Compose file, before it is pinned to a digest.
pub const IMAGE_LABEL: &str = "com.docker.stack.image";
/// Service label with the timestamp of the deploy that last changed it. A stack rollback reverts
/// the services with the newest timestamp.
pub const DEPLOY_STAMP_LABEL: &str = "com.peer.stack.deployed";
