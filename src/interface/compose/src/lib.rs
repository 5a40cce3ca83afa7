//! Converts Compose files to the specs of the HTTP API.
//!
//! [`load()`] reads, interpolates and merges the files, and returns a [`Stack`]. It reads only
//! local files and never contacts a cluster.
//!
//! [`load_project`] reads them as Docker Compose does, and `oracle` compares with that
//! program. For [`load()`], a file that `docker stack deploy` accepts is refused if that would ignore
//! a restriction or an unset variable. Otherwise it gives the same specs, down to the order of lists
//! and the presence of empty objects. Changing tools therefore replaces no task.
//! The exception is a few keys that Docker ignores and peer applies, which a warning names. The
//! reference is version 28 of the docker CLI, and `tests/integration/compose` compares with it.
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms. In this crate, a *project* is read
//! by `peer deploy`, with the rules of Docker Compose. A *stack* is read by `peer stack deploy`,
//! with those of `docker stack deploy`. The *dialect* selects between these rules.
//!
//! - `load` runs the steps below, and `context` holds the state that they share. `dialect` lists
//!   the differences between the two functions.
//! - `selection` chooses the files, and `files` provides them. `source` records all that a load has
//!   read, so that it can run again on another machine.
//! - `text`, `yaml` and `document` read the files. `variables`, `env_file` and `interpolate` expand
//!   their variables, and `unset` reports the missing ones. `held` follows those of the cluster.
//! - `include`, `extends`, `overrides` and `merge` turn them into one untyped tree. `shape` and
//!   `paths` name the keys that need special treatment in that step.
//! - `field` reads typed values from that tree, and keeps their paths for error messages.
//! - `convert` converts the tree to API types, with `service`, `deploy`, `devices`, `environment`,
//!   `ports`, `volumes`, `resources` and `pre_start`.
//! - `project` and `build` read the parts that only a project has, and `resolved` prints it.
//! - `keys` has the fate of every key, and `links` and `addresses` connect the services of a project.
//! - `dependencies` checks `depends_on`, and orders the services by it.
//! - `error` defines the error types.
//! - [`syntax`] parses the values that command-line flags also use.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate reads files"
)]

mod addresses;
mod build;
mod context;
mod convert;
mod dependencies;
mod deploy;
mod devices;
mod dialect;
mod document;
mod env_file;
mod environment;
mod environment_files;
mod error;
mod extends;
mod field;
mod files;
mod held;
mod include;
mod interpolate;
mod keys;
mod links;
mod load;
mod merge;
#[cfg(test)]
mod oracle;
mod overrides;
mod paths;
mod ports;
mod pre_start;
mod project;
mod resolved;
mod resources;
mod selection;
mod service;
mod shape;
mod source;
pub mod syntax;
#[cfg(test)]
mod tests;
mod text;
mod unset;
mod variables;
mod volumes;
mod yaml;

pub use build::{AdditionalContext, Build, BuildError, BuildSecret, DockerfileSource};
pub use context::clean;
pub use dialect::{Dialect, Rule};
pub use env_file::EnvFileError;
pub use environment_files::{ForeignFile, is_dotenv};
pub use error::{
    ComposeError, ExtendsError, IncludeError, KeyError, LoadError, Obstacle, ReadError,
};
pub use held::{Exposure, PUBLIC_VARIABLES_KEY};
pub use interpolate::InterpolationError;
pub use load::{LoadOptions, Loader, Stack, load, load_project};
pub use project::{DefaultFiles, FILE_NAMES, find_files};
pub use resolved::{mask_values, masked_name};
pub use text::{EncodingError, decode_text};
pub use variables::Variables;

pub use resources::{Content, FileObject, Network, is_predefined_network};
pub use selection::Selection;
pub use service::Service;
pub use source::Source;
pub use yaml::YamlError;

/// Label with the name of the stack that owns an object.
pub const NAMESPACE_LABEL: &str = "com.docker.stack.namespace";
/// Service label with the image as written in the Compose file, before it is pinned to a digest.
pub const IMAGE_LABEL: &str = "com.docker.stack.image";
