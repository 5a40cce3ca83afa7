//! Types that several resources share.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::Warnings;
use crate::serde_support::lossless_struct;

/// A map of labels or options.
pub type StringMap = BTreeMap<String, String>;

/// Returns `None` for zero, `false` and empty values, like Go's `omitempty`.
pub fn omit_empty<T: Default + PartialEq>(value: T) -> Option<T> {
    (value != T::default()).then_some(value)
}

/// The version of an object. The server rejects an update that carries an outdated version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Version {
    /// A number that increases with every change.
    pub index: u64,
}

/// The response to creating a service, secret or config.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateResponse {
    /// The ID of the new object.
    #[serde(rename = "ID")]
    pub id: String,
    /// For a change of a service, the number of the revision that it selected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_revision: Option<u16>,
    /// Warnings about the request.
    #[serde(flatten)]
    pub warnings: Warnings,
}

/// The response to a write that returns only warnings, such as an update or a removal.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct UpdateResponse {
    /// For a change of a service, the number of the revision that it selected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_revision: Option<u16>,
    /// Warnings about the request.
    #[serde(flatten)]
    pub warnings: Warnings,
}

/// The response `{}`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EmptyResponse {}

lossless_struct! {
    /// A driver and its options: a log, volume, secret or template driver.
    pub struct Driver {
        /// The name of the driver.
        pub name: Option<String> = "Name",
        /// Driver-specific options.
        pub options: Option<StringMap> = "Options",
    }
}

lossless_struct! {
    /// An operating system and a CPU architecture.
    pub struct Platform {
        /// The CPU architecture, such as `amd64`.
        pub architecture: Option<String> = "Architecture",
        /// The operating system, such as `linux`.
        pub os: Option<String> = "OS",
    }
}

/// The certificate authority (CA) that a node or a cluster trusts.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TlsInfo {
    /// The CA certificate, in PEM format.
    pub trust_root: String,
    /// The issuer's subject, in base64.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cert_issuer_subject: String,
    /// The issuer's public key, in base64.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cert_issuer_public_key: String,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}
