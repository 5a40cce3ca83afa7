//! Secrets and configs: `/secrets`, `/configs` and their `/peer` extensions.
//!
//! Both have the same JSON form, so they share their types.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::serde_support::{lossless_struct, null_as_default};
use crate::{Driver, StringMap, Version, Warnings};

/// A secret or a config.
///
/// The server substitutes raw JSON for `S`; see [`crate::Service`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Object<S = ObjectSpec> {
    /// The unique ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The version to send with an update.
    pub version: Version,
    /// The creation time, in RFC 3339 format.
    pub created_at: String,
    /// The time of the last change, in RFC 3339 format.
    pub updated_at: String,
    /// The spec. The server never returns the content of a secret.
    pub spec: S,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

impl Object {
    /// Returns the name, or `""`.
    pub fn name(&self) -> &str {
        self.spec.name.as_deref().unwrap_or_default()
    }

    /// Returns the value of a label.
    pub fn label(&self, key: &str) -> Option<&str> {
        self.spec.labels.as_ref()?.get(key).map(String::as_str)
    }
}

/// A secret.
pub type Secret = Object;

/// A config.
pub type Config = Object;

/// The spec of a secret.
pub type SecretSpec = ObjectSpec;

/// The spec of a config.
pub type ConfigSpec = ObjectSpec;

/// The label that holds the original name of a renewed secret or config.
pub const VERSION_OF_LABEL: &str = "com.peer.version-of";

lossless_struct! {
    /// The spec of a secret or config, and the body of `create`, `update`, `renew` and `compare`.
    pub struct ObjectSpec {
        /// The name.
        pub name: Option<String> = "Name",
        /// The labels. If they are absent, `renew` keeps the previous ones.
        pub labels: Option<StringMap> = "Labels",
        /// The content, in base64.
        pub data: Option<String> = "Data",
        /// An external secret store. Not supported.
        pub driver: Option<Driver> = "Driver",
        /// The template driver. If it is absent, `renew` keeps the previous one.
        pub templating: Option<Driver> = "Templating",
    }
}

impl ObjectSpec {
    /// Sets the template driver. `None` is sent as `null`, which makes `renew` remove the driver.
    pub fn set_template_driver(&mut self, name: Option<String>) {
        if name.is_some() {
            self.templating = Some(Driver {
                name,
                ..Driver::default()
            });
            self.extra.remove("Templating");
        } else {
            self.templating = None;
            self.extra.insert("Templating".to_owned(), Value::Null);
        }
    }
}

/// The response of `POST /peer/secrets/{id}/renew` and `POST /peer/configs/{id}/renew`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RenewResponse {
    /// The ID of the newest version.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the newest version.
    pub name: String,
    /// The services that were updated to use the new version.
    #[serde(deserialize_with = "null_as_default")]
    pub services: Vec<ServiceRef>,
    /// Whether the content was already current, so that no version was created.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unchanged: bool,
    /// Warnings about the request.
    #[serde(flatten)]
    pub warnings: Warnings,
}

/// The ID and name of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServiceRef {
    /// The ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name.
    pub name: String,
}

/// The response of `POST /peer/secrets/{id}/compare`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CompareResponse {
    /// Whether the secret has the submitted content.
    pub same: bool,
}
