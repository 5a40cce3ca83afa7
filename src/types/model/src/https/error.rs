//! The reasons why a request about certificates is refused.

use crate::https::host::HostName;
use crate::limits::{MAX_ADDED_CERTIFICATES, MAX_CERTIFICATE_NAME_BYTES};
use serde::{Deserialize, Serialize};

/// The reason why a request about certificates has changed nothing.
///
/// The command log stores refusals, so new variants must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum TlsError {
    /// A setting, a certificate or a part of the issuer's report is malformed or too large.
    #[error("invalid {subject}: {reason}")]
    Invalid {
        /// The invalid part, such as "ACME email address".
        subject: String,
        /// What is expected instead. It never quotes the input, which may be a key.
        reason: String,
    },
    /// The name of an added certificate is malformed.
    #[error(
        "invalid certificate name: expected 1 to {MAX_CERTIFICATE_NAME_BYTES} letters, digits and \
         _ . -, starting with a letter or a digit"
    )]
    InvalidName,
    /// The cluster has the maximum number of added certificates.
    #[error(
        "the cluster already has {MAX_ADDED_CERTIFICATES} added certificates: remove one with \
         `peer tls rm`"
    )]
    TooManyCertificates,
    /// The cluster does not order the host's certificate, so it cannot renew it.
    #[error("peer orders no certificate for {host}: {reason}")]
    NotOrdered {
        /// The host.
        host: HostName,
        /// Why it does not, and what to do.
        reason: String,
    },
    /// The issuer has reported about an attempt that is no longer the latest one. It must stop.
    #[error("the attempt has already ended, or a later one has replaced it")]
    JobOutdated,
}

impl TlsError {
    /// Returns the error for a malformed `subject`.
    pub fn invalid(subject: &str, reason: impl Into<String>) -> Self {
        Self::Invalid {
            subject: subject.to_owned(),
            reason: reason.into(),
        }
    }
}

/// Checks that `text` has at least one byte and at most `max_bytes`.
pub(super) fn check_length(subject: &str, text: &str, max_bytes: usize) -> Result<(), TlsError> {
    if text.is_empty() || text.len() > max_bytes {
        let reason = format!("expected 1 to {max_bytes} bytes, but it has {}", text.len());
        return Err(TlsError::invalid(subject, reason));
    }

    Ok(())
}

/// Like [`check_length`], for a text that consists of visible ASCII characters.
pub(super) fn check_word(subject: &str, text: &str, max_bytes: usize) -> Result<(), TlsError> {
    check_length(subject, text, max_bytes)?;

    if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
        let reason = "expected ASCII characters without spaces";
        return Err(TlsError::invalid(subject, reason));
    }
    Ok(())
}

/// Like [`check_length`], for certificates as PEM.
pub(super) fn check_pem(subject: &str, pem: &str, max_bytes: usize) -> Result<(), TlsError> {
    check_length(subject, pem, max_bytes)?;

    if !pem.contains("-----BEGIN CERTIFICATE-----") {
        return Err(TlsError::invalid(subject, "expected certificates as PEM"));
    }

    // Certificates are not sealed, so every worker would store such a key in plaintext.
    if pem.contains("PRIVATE KEY-----") {
        let reason = "it contains a private key: pass only the certificates";
        return Err(TlsError::invalid(subject, reason));
    }
    Ok(())
}
