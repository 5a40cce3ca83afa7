//! Certificates for clients of the TCP API: `/peer/certs`.

use serde::{Deserialize, Serialize};

use crate::Warnings;

/// An API client. `GET /peer/certs` returns a list, sorted by name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ClientCert {
    /// The time of the first issue, in RFC 3339 format.
    pub created_at: String,
    /// When the last of the client's certificates expires, in RFC 3339 format. Empty if revoked.
    pub expires_at: String,
    /// The name of the client.
    pub name: String,
    /// Whether all of the client's certificates are revoked.
    pub revoked: bool,
    /// The roles of the client's unexpired certificates: `read`, `admin` or both.
    pub roles: Vec<String>,
    /// The time of the last change, in RFC 3339 format.
    pub updated_at: String,
}

/// The body of `POST /peer/certs`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct IssueCertRequest {
    /// The name of the client: at most 40 lowercase letters, digits and hyphens.
    pub name: String,
    /// `read` or `admin`. A request without it is refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
}

/// The response of `POST /peer/certs`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IssueCertResponse {
    /// The cluster's CA certificate, in PEM format.
    #[serde(rename = "CA")]
    pub ca: String,
    /// The client's certificate, in PEM format.
    pub cert: String,
    /// The client's private key, in PEM format.
    pub key: String,
    /// The name of the client.
    pub name: String,
    /// Warnings about the request.
    #[serde(flatten)]
    pub warnings: Warnings,
}
