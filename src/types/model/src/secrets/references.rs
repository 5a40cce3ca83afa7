//! A service's references to secrets, configs and networks.
//!
//! A reference is *resolved* once it has what the engine needs to create a container: the content
//! of a file, or the spec and the addresses of a network.

use super::ObjectKind;
use crate::ids::{ObjectId, PublicId};
use crate::networks::OverlayAttachment;
use std::collections::BTreeMap;
use std::fmt;

/// A service's reference to a secret or config, and the file that holds it in the container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileRef {
    /// Secret or config.
    pub kind: ObjectKind,
    /// Id of the secret or config, as the client gave it.
    pub id: PublicId,
    /// Name of the secret or config, for error messages.
    pub name: String,
    /// Absolute path of the file in the container.
    pub target: String,
    /// User id of the file's owner.
    pub uid: u32,
    /// Group id of the file.
    pub gid: u32,
    /// Permission bits of the file.
    pub mode: u32,
}

/// A service's reference to a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkRef {
    /// Id or name of the network.
    pub target: String,
    /// Additional DNS names of the container on this network.
    pub aliases: Vec<String>,
    /// Options for the container's interface on this network, which the engine interprets.
    pub driver_options: BTreeMap<String, String>,
}

/// A secret or config file with its content, as passed to the engine driver.
#[derive(Debug, Clone, PartialEq)]
pub struct ResolvedFile {
    /// Path, owner and permissions of the file.
    pub file: FileRef,
    /// The content, or the reason why it is unavailable.
    pub content: FileContent,
    /// True if the content is a template that has not been expanded yet.
    pub is_template: bool,
}

impl ResolvedFile {
    /// Returns the file's plaintext, or an error that explains why it is unavailable.
    pub fn bytes(&self) -> Result<&[u8], FileContentError> {
        let kind = self.file.kind;
        let name = self.file.name.clone();

        match &self.content {
            FileContent::Plain(bytes) => Ok(bytes),
            FileContent::Removed => Err(FileContentError::Removed { kind, name }),
            FileContent::TemplateError(reason) => Err(FileContentError::Template {
                kind,
                name,
                reason: reason.clone(),
            }),
            FileContent::FromDriver(driver) => Err(FileContentError::Driver {
                name,
                driver: driver.clone(),
            }),
            FileContent::Encrypted(_) => Err(FileContentError::Encrypted { kind, name }),
        }
    }
}

/// The content of a [`ResolvedFile`].
#[derive(Clone, PartialEq)]
pub enum FileContent {
    /// The secret or config was removed, so the container cannot be created.
    Removed,
    /// Expanding the template failed with this error.
    TemplateError(String),
    /// The secret names this driver, so the container cannot be created.
    FromDriver(String),
    /// Content that is still encrypted.
    Encrypted(Vec<u8>),
    /// Plaintext content.
    Plain(Vec<u8>),
}

impl fmt::Debug for FileContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FileContent::Removed => f.write_str("Removed"),
            FileContent::TemplateError(reason) => write!(f, "TemplateError({reason:?})"),
            FileContent::FromDriver(driver) => write!(f, "FromDriver({driver:?})"),
            FileContent::Encrypted(bytes) => write!(f, "Encrypted({} bytes)", bytes.len()),
            FileContent::Plain(bytes) => write!(f, "Plain({} bytes)", bytes.len()),
        }
    }
}

/// The reason why the content of a [`ResolvedFile`] is unavailable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FileContentError {
    /// The object was removed.
    #[error("{} {name} was removed", .kind.as_str())]
    Removed {
        /// Whether the file is a secret or a config.
        kind: ObjectKind,
        /// The name of the secret or config.
        name: String,
    },
    /// The content is a template that could not be expanded.
    #[error("failed to expand the template in {} {name}: {reason}", .kind.as_str())]
    Template {
        /// Whether the file is a secret or a config.
        kind: ObjectKind,
        /// The name of the secret or config.
        name: String,
        /// The template engine's message.
        reason: String,
    },
    /// A plugin would have to provide the content.
    #[error(
        "secret {name} needs the driver {driver}, but peer runs no secret drivers: \
         create the secret with its content"
    )]
    Driver {
        /// The name of the secret.
        name: String,
        /// The name of the plugin.
        driver: String,
    },
    /// The content is still encrypted.
    #[error("{} {name} could not be decrypted on this node", .kind.as_str())]
    Encrypted {
        /// Whether the file is a secret or a config.
        kind: ObjectKind,
        /// The name of the secret or config.
        name: String,
    },
}

/// A network to attach to a container. The engine driver creates it on the local node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedNetwork {
    /// Id of the cluster network.
    pub id: ObjectId,
    /// Name of the cluster network.
    pub name: String,
    /// Body of Docker's `POST /networks/create` as the operator sent it. `None` if the network was
    /// removed.
    pub spec_json: Option<String>,
    /// DNS names that the engine must serve for the container. Empty if any of its networks has an
    /// `overlay`, because they would hide the cluster's answers.
    pub aliases: Vec<String>,
    /// See [`NetworkRef::driver_options`].
    pub driver_options: BTreeMap<String, String>,
    /// The container's place in the cluster network. With `None`, the network is local to this
    /// node.
    pub overlay: Option<OverlayAttachment>,
}
