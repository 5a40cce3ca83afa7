//! The certificates of routes, and the settings of HTTPS: `/peer/tls`.

pub mod routes;

use serde::{Deserialize, Serialize};
use std::fmt;

use crate::Warning;

/// A certificate, or one that a host waits for. `GET /peer/tls/certificates` returns a list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TlsCertificate {
    /// The name of an added certificate, or the host of an ordered one.
    pub name: String,
    /// The names that it covers.
    pub hosts: Vec<String>,
    /// `acme` or `added`.
    pub source: String,
    /// `valid`, `renewing`, `renewal-failed`, `not-yet-valid` or `expired`. While there is no
    /// certificate: `waiting`, `ordering`, `failed` or `missing`.
    pub state: String,
    /// The serial number in hexadecimal, or empty while there is no certificate.
    pub serial: String,
    /// When it expires, in RFC 3339 format.
    pub not_after: Option<String>,
    /// The earliest time of the next order, in RFC 3339 format.
    pub next_attempt: Option<String>,
    /// Why the latest order failed, or why the cluster cannot order.
    pub error: String,
}

/// The body of `PUT /peer/tls/certificates/{name}`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TlsCertificateAdd {
    /// The site's certificate and then its intermediates, in PEM format.
    pub chain: String,
    /// The private key without a passphrase, in PEM format.
    pub key: String,
}

impl fmt::Debug for TlsCertificateAdd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsCertificateAdd").finish_non_exhaustive()
    }
}

/// The response of `GET /peer/tls/settings`. A text that is not set is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TlsSettings {
    /// The contact address of the ACME account. Without one, the cluster orders nothing.
    pub acme_email: String,
    /// The URL of the CA's directory.
    pub acme_directory: String,
    /// The URL of the cluster's account at that CA, once it exists.
    pub acme_account: String,
    /// Whether further root certificates are set for the connection to the CA.
    pub has_acme_ca: bool,
    /// The key ID of the external account binding.
    pub acme_eab_key_id: String,
    /// The path of the program that publishes the DNS records of challenges.
    pub acme_dns_hook: String,
    /// The TCP port for plain HTTP.
    pub http_port: u16,
    /// The TCP port for HTTPS.
    pub https_port: u16,
    /// The subnets whose forwarding headers are believed, in CIDR notation.
    pub trusted_proxies: Vec<String>,
    /// Whether the trusted proxies must send a PROXY protocol header.
    pub accept_proxy_protocol: bool,
    /// Whether every node logs each request that it serves.
    pub access_log: bool,
}

/// The body of `POST /peer/tls/settings`. An absent field keeps its setting, and an empty text
/// restores the default.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TlsSettingsUpdate {
    /// See [`TlsSettings::acme_email`]. Setting it accepts the CA's terms of service.
    pub acme_email: Option<String>,
    /// See [`TlsSettings::acme_directory`].
    pub acme_directory: Option<String>,
    /// Further root certificates for the connection to the CA, in PEM format.
    pub acme_ca: Option<String>,
    /// See [`TlsSettings::acme_eab_key_id`]. It is set together with the key.
    pub acme_eab_key_id: Option<String>,
    /// The key of the external account binding, in base64url.
    pub acme_eab_hmac_key: Option<String>,
    /// See [`TlsSettings::acme_dns_hook`].
    pub acme_dns_hook: Option<String>,
    /// See [`TlsSettings::http_port`].
    pub http_port: Option<u16>,
    /// See [`TlsSettings::https_port`].
    pub https_port: Option<u16>,
    /// The complete new list of [`TlsSettings::trusted_proxies`]: subnets or single addresses.
    pub trusted_proxies: Option<Vec<String>>,
    /// See [`TlsSettings::accept_proxy_protocol`].
    pub accept_proxy_protocol: Option<bool>,
    /// See [`TlsSettings::access_log`].
    pub access_log: Option<bool>,
}

impl fmt::Debug for TlsSettingsUpdate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsSettingsUpdate").finish_non_exhaustive()
    }
}

/// The response of every write under `/peer/tls`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TlsWriteResponse {
    /// Warnings about the request.
    #[serde(rename = "PeerWarnings")]
    pub warnings: Vec<Warning>,
}
