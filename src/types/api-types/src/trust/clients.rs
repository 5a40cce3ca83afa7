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
    /// The roles of the client's unexpired certificates.
    pub roles: Vec<String>,
    /// The unexpired certificates, the one that expires last at the end.
    pub certificates: Vec<CertScope>,
    /// The time of the last change, in RFC 3339 format.
    pub updated_at: String,
}

/// The body of `POST /peer/certs`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct IssueCertRequest {
    /// The name of the client: at most 40 lowercase letters, digits and hyphens.
    pub name: String,
    /// `read`, `debug`, `deploy` or `admin`. A request without it is refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// The stacks to which the role applies, and what they may use.
    #[serde(flatten)]
    pub limits: CertLimits,
    /// How long the certificate is valid, in nanoseconds. The default is one year.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifetime: Option<u64>,
}

/// The stacks of a certificate, and what they may use besides their own objects.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CertLimits {
    /// The stacks, each with at most one `*`. Without any, the role applies to all objects.
    pub stacks: Vec<String>,
    /// The hosts that routes may have, each with at most one `*`.
    pub route_hosts: Vec<String>,
    /// The ports that services may publish, as numbers or as ranges such as `8000-8009`.
    pub ports: Vec<String>,
    /// The shared networks that services may join.
    pub networks: Vec<String>,
}

/// What one certificate permits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CertScope {
    /// `read`, `debug`, `deploy` or `admin`.
    pub role: String,
    /// The stacks to which the role applies, and what they may use.
    #[serde(flatten)]
    pub limits: CertLimits,
    /// When the certificate expires, in RFC 3339 format. Empty for a client of a socket.
    pub expires_at: String,
}

/// The response of `GET /peer/whoami`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct WhoAmI {
    /// The client's name in the audit log.
    pub name: String,
    /// What it may do.
    #[serde(flatten)]
    pub scope: CertScope,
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
    /// What the certificate permits. An agent that cannot limit one omits it.
    pub scope: Option<CertScope>,
    /// Warnings about the request.
    #[serde(flatten)]
    pub warnings: Warnings,
}
