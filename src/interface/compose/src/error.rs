//! The errors of [`crate::load()`], and the hints that go with them.

mod key;

pub use key::{KeyError, Obstacle};

use crate::env_file::EnvFileError;
use crate::interpolate::InterpolationError;
use crate::text::EncodingError;
use crate::yaml::YamlError;
use std::path::PathBuf;

/// The problems that prevent a stack from loading. There is at least one. They print one per line.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
pub struct LoadError(pub(crate) Vec<ComposeError>);

impl LoadError {
    /// Returns the problems in the order in which they were found.
    pub fn errors(&self) -> &[ComposeError] {
        &self.0
    }

    /// Returns advice on how to fix the first problem, if there is any.
    pub fn hint(&self) -> Option<String> {
        match self.0.first()? {
            ComposeError::UnknownKey(_) | ComposeError::MisspelledKey(..) => {
                let pronoun = if self.0.len() == 1 { "it" } else { "them" };
                Some(format!(
                    "correct {pronoun}, remove {pronoun}, or prefix {pronoun} with x-"
                ))
            }
            ComposeError::ReadComposeFile(_) => Some(
                "specify a Compose file: --compose-file FILE (-c), or - for standard input"
                    .to_owned(),
            ),
            ComposeError::NoServices => Some(
                "if all services belong to profiles, enable one with --profile NAME".to_owned(),
            ),
            ComposeError::UnsetVariable { name, .. } => Some(format!(
                "set it with `peer env set`, in the environment, or in .env (.env.NAME with -e \
                 NAME); write ${{{name}:-}} if it is optional, or $$ for a literal dollar sign"
            )),
            ComposeError::UnreadFile(_) => Some(
                "name all files with -c, or ignore the variable: COMPOSE_FILE= peer deploy"
                    .to_owned(),
            ),
            ComposeError::EnvFile(_) => {
                Some("correct the line, or name another file with --env-file".to_owned())
            }
            ComposeError::TagInStack(..) => Some(
                "deploy the files with peer deploy, or remove the key from the earlier file"
                    .to_owned(),
            ),
            ComposeError::Key(_, error) => error.hint(),
            _ => None,
        }
    }
}

impl From<ComposeError> for LoadError {
    fn from(error: ComposeError) -> Self {
        Self(vec![error])
    }
}

/// One problem in the files of a stack. A key path looks like `services.web.ports[0]`.
#[derive(Debug, thiserror::Error)]
pub enum ComposeError {
    /// The list of Compose files is empty.
    #[error("no Compose file")]
    NoFile,
    /// The variable `COMPOSE_FILE` names this file, but the command does not.
    #[error("COMPOSE_FILE names {0}, which peer deploy does not read by itself")]
    UnreadFile(String),
    /// A Compose file is unreadable.
    #[error("--compose-file {0}")]
    ReadComposeFile(ReadError),
    /// A file with variables for interpolation is unreadable.
    #[error(transparent)]
    ReadEnvFile(ReadError),
    /// A file with variables for interpolation is invalid.
    #[error(transparent)]
    EnvFile(#[from] Box<EnvFileError>),
    /// A Compose file is not valid YAML.
    #[error("{}:{}", .0.display(), .1)]
    Yaml(PathBuf, YamlError),
    /// The top level of this file is not a mapping.
    #[error("{}: not a Compose file: expected a mapping with a services key", .0.display())]
    NotAMapping(PathBuf),
    /// The variables in a value can't be expanded.
    #[error("{}: {path}: {error}", .file.display())]
    Interpolation {
        /// The Compose file.
        file: PathBuf,
        /// The key path of the value.
        path: String,
        /// The reason.
        error: InterpolationError,
    },
    /// A value uses a variable that is not set, and has no default.
    #[error("{path}: the variable {name} is not set")]
    UnsetVariable {
        /// The key path of the first such value.
        path: String,
        /// The name of the variable.
        name: String,
    },
    /// This line of a stack's file has this tag, which only a project can use.
    #[error(
        "{}:{}: cannot apply {}, because the files are merged as by docker stack deploy",
        .0.display(), .1, .2
    )]
    TagInStack(PathBuf, usize, String),
    /// This line of a file has this tag at a place where it cannot be applied.
    #[error(
        "{}:{}: cannot apply {} here: put it on a key of a mapping, outside of any list",
        .0.display(), .1, .2
    )]
    MisplacedTag(PathBuf, usize, String),
    /// The `extends` key of a service can't be resolved.
    #[error("{}: services.{service}.extends: {error}", .file.display())]
    Extends {
        /// The Compose file.
        file: PathBuf,
        /// The name of the service.
        service: String,
        /// The reason.
        error: ExtendsError,
    },
    /// The entry of `include` at this place can't be resolved.
    #[error("{0}: {1}")]
    Include(String, IncludeError),
    /// The files refer to more files than this limit.
    #[error("include and extends read more than {0} files")]
    TooManyFiles(usize),
    /// The definitions that other definitions copy are larger than this number of bytes.
    #[error("the definitions that include and extends copy exceed the limit of {0} bytes")]
    CopiesTooLarge(usize),
    /// The key at this path is unknown.
    #[error("{0}: unknown key")]
    UnknownKey(String),
    /// The key at this path is unknown, but resembles the given known key.
    #[error("{0}: unknown key; did you mean {1}?")]
    MisspelledKey(String, String),
    /// The value at this key path is invalid.
    #[error("{0}: {1}")]
    Key(String, KeyError),
    /// This name of a project or a folder has no character that a stack name can have.
    #[error("cannot derive a stack name from {0:?}: set name in the Compose file")]
    NoStackName(String),
    /// The profiles exclude all services.
    #[error("no services to deploy")]
    NoServices,
}

/// The reason why a file is unreadable.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// Opening or reading this file failed.
    #[error("{}: {}", .0.display(), .1)]
    Io(PathBuf, std::io::Error),
    /// This file has an unknown encoding.
    #[error("{}: {}", .0.display(), .1)]
    Encoding(PathBuf, EncodingError),
    /// This file is larger than the given number of bytes.
    #[error("{}: exceeds the size limit of {} bytes", .0.display(), .1)]
    TooLarge(PathBuf, u64),
    /// The files come from the record of a deploy, which has not read this one.
    #[error(
        "{}: the cluster has no copy of this file: deploy from the project's folder with the \
         variable in the environment",
        .0.display()
    )]
    NotRecorded(PathBuf),
}

/// The reason why an `extends` key can't be resolved.
#[derive(Debug, thiserror::Error)]
pub enum ExtendsError {
    /// The service with this name is not defined.
    #[error("undefined service {0}")]
    UndefinedService(String),
    /// The chain of services is longer than this limit.
    #[error("nested more than {0} deep; check for a cycle")]
    TooDeep(usize),
    /// The key does not name a service.
    #[error("expected the name of a service")]
    MissingService,
    /// The key names a Git repository or an OCI artifact.
    #[error("only local files can be extended: add a copy to the project, and name its path")]
    Remote,
    /// The file that the key names is unreadable.
    #[error(transparent)]
    Read(ReadError),
}

/// The reason why an entry of `include` can't be resolved.
#[derive(Debug, thiserror::Error)]
pub enum IncludeError {
    /// The entry names no file.
    #[error("path is missing")]
    MissingPath,
    /// The entry has this unknown key.
    #[error("unknown key {0}: expected path, env_file or project_directory")]
    UnknownKey(String),
    /// The entry names a Git repository or an OCI artifact.
    #[error("only local files can be included: add a copy to the project, and name its path")]
    Remote,
    /// The chain of includes is longer than this limit.
    #[error("nested more than {0} deep; check for a cycle")]
    TooDeep(usize),
    /// A file that the entry names is unreadable.
    #[error(transparent)]
    Read(ReadError),
}
