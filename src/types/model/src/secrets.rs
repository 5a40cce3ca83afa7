//! Secrets, configs and networks: named objects that services refer to.
//!
//! All kinds share one record type. It holds a name that is unique within the kind, the Docker spec
//! as JSON, and the content.
//!
//! The content of a secret or config is sealed before it is stored in a record. `Debug` output
//! never includes content.

mod references;

pub use references::{
    FileContent, FileContentError, FileRef, NetworkRef, ResolvedFile, ResolvedNetwork,
};

use crate::ids::{ClusterId, ObjectId, PublicId};
use crate::limits::{MAX_CONFIG_BYTES, MAX_SECRET_BYTES};
use crate::time::WallTime;
use crate::trust::sealed::Sealed;
use peer_api_types::{ObjectSpec, ResourceKind};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The kind of an [`Object`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ObjectKind {
    /// A Docker secret.
    Secret,
    /// A Docker config.
    Config,
    /// A cluster network.
    Network,
}

impl From<ObjectKind> for ResourceKind {
    fn from(kind: ObjectKind) -> Self {
        match kind {
            ObjectKind::Secret => Self::Secret,
            ObjectKind::Config => Self::Config,
            ObjectKind::Network => Self::Network,
        }
    }
}

impl From<peer_api_types::FileKind> for ObjectKind {
    fn from(kind: peer_api_types::FileKind) -> Self {
        match kind {
            peer_api_types::FileKind::Secret => Self::Secret,
            peer_api_types::FileKind::Config => Self::Config,
        }
    }
}

impl ObjectKind {
    /// Returns the lowercase name of the kind.
    pub fn as_str(self) -> &'static str {
        match self {
            ObjectKind::Secret => "secret",
            ObjectKind::Config => "config",
            ObjectKind::Network => "network",
        }
    }

    /// Returns the maximum content size in bytes. Networks have no content.
    pub fn max_bytes(self) -> usize {
        match self {
            ObjectKind::Secret => MAX_SECRET_BYTES,
            ObjectKind::Config => MAX_CONFIG_BYTES,
            ObjectKind::Network => 0,
        }
    }
}

/// The record of one secret, config or network.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    /// Id derived from the kind and name.
    pub id: ObjectId,
    /// The kind of object.
    pub kind: ObjectKind,
    /// Name, unique within the kind.
    pub name: String,
    /// Labels from the spec.
    pub labels: BTreeMap<String, String>,
    /// Docker's spec as JSON, without `Data`.
    pub spec_json: String,
    /// The content. In a record, it has the form of a [`Sealed`] value unless it is empty.
    #[serde(with = "serde_bytes")]
    pub data: Vec<u8>,
    /// When the object was created.
    pub created: WallTime,
    /// When the object was last changed.
    pub updated: WallTime,
}

impl fmt::Debug for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Object({} {:?} {}, {} bytes)",
            self.kind.as_str(),
            self.id,
            self.name,
            self.data.len()
        )
    }
}

impl ObjectId {
    /// Derives the id from the kind and name, so that a lookup by name needs no index.
    pub fn from_name(cluster: ClusterId, kind: ObjectKind, name: &str) -> Self {
        Self::from_unique_name(cluster, &format!("{}/{name}", kind.as_str()))
    }
}

/// The name and labels from the Docker spec of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectMeta {
    /// The validated name.
    pub name: String,
    /// The labels.
    pub labels: BTreeMap<String, String>,
}

/// Maximum name length. Same as Docker's limit for secrets and configs.
const MAX_NAME_CHARS: usize = 64;

/// Parses the name and labels of a spec. Fails if the JSON or the name is invalid. An error about
/// the name starts with `Name:`.
pub fn parse_object_meta(spec_json: &str) -> Result<ObjectMeta, ObjectMetaError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct SpecFields {
        #[serde(default)]
        name: Option<String>,
        #[serde(default)]
        labels: Option<BTreeMap<String, String>>,
    }

    let fields: SpecFields =
        serde_json::from_str(spec_json).map_err(|error| ObjectMetaError::Json {
            reason: error.to_string(),
        })?;

    let name = fields.name.unwrap_or_default();
    if name.is_empty() || name.len() > MAX_NAME_CHARS {
        return Err(ObjectMetaError::NameLength { length: name.len() });
    }
    if !has_name_syntax(&name) {
        return Err(ObjectMetaError::NameSyntax { name });
    }

    Ok(ObjectMeta {
        name,
        labels: fields.labels.unwrap_or_default(),
    })
}

/// Returns true if `name` consists of letters, digits, `-`, `_` and `.`, with a letter or digit at
/// both ends. The names of services have the same syntax.
pub(crate) fn has_name_syntax(name: &str) -> bool {
    let is_edge_char = |c: char| c.is_ascii_alphanumeric();
    let is_inner_char = |c: char| is_edge_char(c) || "-_.".contains(c);

    name.starts_with(is_edge_char)
        && name.ends_with(is_edge_char)
        && name.chars().all(is_inner_char)
}

/// The reason why [`parse_object_meta`] failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ObjectMetaError {
    /// The spec is not JSON, or its name or labels have the wrong type.
    #[error("invalid JSON: {reason}")]
    Json {
        /// The JSON parser's message.
        reason: String,
    },
    /// The name is empty or too long.
    #[error("Name: expected 1 to {MAX_NAME_CHARS} characters, found {length}")]
    NameLength {
        /// The length of the name in bytes.
        length: usize,
    },
    /// The name contains a character that is not allowed at its position.
    #[error(
        "Name: {name:?} is not a valid name: expected letters, digits, \
         - _ . with a letter or digit at both ends"
    )]
    NameSyntax {
        /// The rejected name.
        name: String,
    },
}

impl ObjectMetaError {
    /// Returns the JSON path of the invalid field.
    pub fn field(&self) -> Option<&'static str> {
        match self {
            Self::Json { .. } => None,
            Self::NameLength { .. } | Self::NameSyntax { .. } => Some("Name"),
        }
    }
}

impl Object {
    /// Returns the name of the stack that the object belongs to.
    pub fn stack(&self) -> Option<&str> {
        self.labels
            .get(crate::spec::STACK_LABEL)
            .map(String::as_str)
    }

    /// Returns the id that clients see.
    pub fn public_id(&self) -> PublicId {
        self.id.public(self.created)
    }

    /// Returns the size of a stored object's content before it was sealed.
    pub fn content_len(&self) -> usize {
        self.data.len().saturating_sub(Sealed::OVERHEAD)
    }

    /// Returns true if the content is a template that is expanded for each task.
    pub fn is_template(&self) -> bool {
        template_driver(&self.spec_json).is_some()
    }
}

/// Returns the name of the spec's template driver, or `None` if the content is not a template.
pub fn template_driver(spec_json: &str) -> Option<String> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct SpecFields {
        #[serde(default)]
        templating: Option<Driver>,
    }

    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Driver {
        #[serde(default)]
        name: String,
    }

    // Fast path: this runs for every object of every task, and few objects are templates.
    if !spec_json.contains("Templating") {
        return None;
    }

    let fields: SpecFields = serde_json::from_str(spec_json).ok()?;
    fields
        .templating
        .map(|driver| driver.name)
        .filter(|name| !name.is_empty())
}

/// Returns the name of the plugin that provides a secret's content, if its spec names one.
pub fn secret_driver(spec_json: &str) -> Option<String> {
    // Fast path: this runs for every secret of every task, and few secrets have a driver.
    if !spec_json.contains("Driver") {
        return None;
    }

    serde_json::from_str::<ObjectSpec>(spec_json)
        .ok()?
        .driver?
        .name
        .filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_meta_parses_name_and_labels_and_rejects_invalid_names() {
        let meta =
            parse_object_meta(r#"{"Name":"token","Labels":{"a":"b"},"Data":"eA=="}"#).unwrap();
        assert_eq!(
            (meta.name.as_str(), meta.labels["a"].as_str()),
            ("token", "b")
        );
        assert!(
            parse_object_meta(r#"{"Name":"x","Labels":null}"#)
                .unwrap()
                .labels
                .is_empty()
        );
        for bad in [
            r#"{}"#,
            r#"{"Name":""}"#,
            r#"{"Name":"a b"}"#,
            r#"{"Name":"-a"}"#,
            r#"{"Name":"a/b"}"#,
        ] {
            assert!(
                parse_object_meta(bad)
                    .unwrap_err()
                    .to_string()
                    .starts_with("Name:"),
                "{bad}"
            );
        }
        assert!(parse_object_meta(&format!(r#"{{"Name":"{}"}}"#, "x".repeat(65))).is_err());
    }

    #[test]
    fn template_driver_is_read_from_templating_field() {
        assert_eq!(
            template_driver(r#"{"Name":"x","Templating":{"Name":"golang"}}"#).as_deref(),
            Some("golang")
        );
        for spec_json in [
            r#"{"Name":"Templating"}"#,
            r#"{"Templating":null}"#,
            r#"{"Templating":{}}"#,
            "Templating",
        ] {
            assert_eq!(template_driver(spec_json), None, "{spec_json}");
        }
    }

    #[test]
    fn object_id_differs_by_kind_and_cluster() {
        let id = |cluster, kind| ObjectId::from_name(ClusterId::from_u128(cluster), kind, "a");
        assert_eq!(id(1, ObjectKind::Secret), id(1, ObjectKind::Secret));
        assert_ne!(id(1, ObjectKind::Secret), id(1, ObjectKind::Config));
        assert_ne!(id(1, ObjectKind::Secret), id(2, ObjectKind::Secret));
    }

    #[test]
    fn debug_output_hides_file_content() {
        let text = format!(
            "{:?} {:?}",
            FileContent::Plain(b"hunter2".to_vec()),
            FileContent::Encrypted(b"hunter2".to_vec())
        );
        assert_eq!(text, "Plain(7 bytes) Encrypted(7 bytes)");
    }
}
