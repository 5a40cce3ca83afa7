//! Result types of the queries about certificates. They contain no key.

use peer_model::https::CertificateId;
use peer_model::https::host::HostName;
use peer_model::spec::TlsMode;
use peer_model::time::WallTime;
use std::collections::BTreeSet;

/// The ACME settings and the account.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcmeView {
    /// The contact address. Without one, the cluster orders nothing.
    pub email: Option<String>,
    /// The URL of the CA's directory.
    pub directory: String,
    /// Further root certificates for the connection to the CA, as PEM.
    pub ca_pem: Option<String>,
    /// The key id of the external account binding.
    pub eab_key_id: Option<String>,
    /// The path of the DNS hook.
    pub dns_hook: Option<String>,
    /// The URL of the account at that CA, once it exists.
    pub account_url: Option<String>,
}

/// A stored certificate, or one that a host still waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateView {
    /// The name and the source.
    pub id: CertificateId,
    /// The names that it covers.
    pub hosts: BTreeSet<HostName>,
    /// Its state.
    pub status: CertificateStatus,
}

/// The certificate of a host that has a route with TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostCertificateView {
    /// The strongest mode among the host's routes.
    pub mode: TlsMode,
    /// The certificate that nodes serve for the host.
    pub certificate: Option<CertificateId>,
    /// The state of that certificate, and of the host's order.
    pub status: CertificateStatus,
}

/// The state of a certificate and of the order that replaces it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateStatus {
    /// The summary.
    pub state: CertificateState,
    /// The serial number, if there is a certificate.
    pub serial: Option<String>,
    /// The end of its validity.
    pub not_after: Option<WallTime>,
    /// The earliest time of the next attempt, which is never in the past. It is `None` while one is
    /// running, and if the cluster orders nothing.
    pub next_attempt: Option<WallTime>,
    /// Why the latest attempt failed, or why the cluster cannot order.
    pub error: Option<String>,
}

/// The summary of a [`CertificateStatus`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateState {
    /// The certificate is valid.
    Valid,
    /// It is valid, and its successor is being ordered.
    Renewing,
    /// It is valid, but the latest attempt to renew it failed.
    RenewalFailed,
    /// Its validity has not started.
    NotYetValid,
    /// Its validity has ended.
    Expired,
    /// There is no certificate, and its order waits for the account or for a limit.
    Waiting,
    /// There is no certificate, and it is being ordered.
    Ordering,
    /// There is no certificate, and the latest attempt failed.
    Failed,
    /// There is no certificate, and the cluster cannot order one.
    Missing,
}

impl CertificateState {
    /// Returns the name that the API and the command line use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Valid => "valid",
            Self::Renewing => "renewing",
            Self::RenewalFailed => "renewal-failed",
            Self::NotYetValid => "not-yet-valid",
            Self::Expired => "expired",
            Self::Waiting => "waiting",
            Self::Ordering => "ordering",
            Self::Failed => "failed",
            Self::Missing => "missing",
        }
    }
}
