//! Certificates, and the times at which they need attention.

use super::SecretText;
use super::error::{TlsError, check_length, check_pem, check_word};
use crate::https::host::HostName;
use crate::limits::{
    MAX_ACME_TEXT_BYTES, MAX_CERTIFICATE_HOSTS, MAX_CERTIFICATE_NAME_BYTES, MAX_CHAIN_BYTES,
    MAX_PRIVATE_KEY_BYTES,
};
use crate::time::WallTime;
use crate::trust::sealed::Sealed;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// Identifies a certificate's record. A replacement has the same id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum CertificateId {
    /// The certificate that an operator has added under this name.
    Added(String),
    /// The certificate that the CA has issued for this host.
    Issued(HostName),
}

impl CertificateId {
    /// Returns the name that operators see.
    pub fn name(&self) -> &str {
        match self {
            Self::Added(name) => name,
            Self::Issued(host) => host.as_str(),
        }
    }

    /// Checks the name of an added certificate.
    pub fn validate(&self) -> Result<(), TlsError> {
        let Self::Added(name) = self else {
            return Ok(());
        };

        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
        let is_valid = name.len() <= MAX_CERTIFICATE_NAME_BYTES
            && name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.chars().all(is_allowed);
        if !is_valid {
            return Err(TlsError::InvalidName);
        }
        Ok(())
    }

    /// Returns the context in which the certificate's key is sealed.
    pub fn seal_context(&self) -> Vec<u8> {
        let source = match self {
            Self::Added(_) => "added",
            Self::Issued(_) => "issued",
        };
        format!("{source} certificate {}", self.name()).into_bytes()
    }
}

/// The public part of a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateChain {
    /// The leaf certificate and then its intermediates, as PEM.
    pub pem: String,
    /// The DNS names of the leaf.
    pub hosts: BTreeSet<HostName>,
    /// The serial number of the leaf, in hexadecimal.
    pub serial: String,
    /// The start of the leaf's validity.
    pub not_before: WallTime,
    /// The end of the leaf's validity.
    pub not_after: WallTime,
}

impl CertificateChain {
    /// Checks the limits, and that the fields are plausible.
    pub fn validate(&self) -> Result<(), TlsError> {
        check_pem("certificate chain", &self.pem, MAX_CHAIN_BYTES)?;
        check_word("serial number", &self.serial, MAX_ACME_TEXT_BYTES)?;

        if !(1..=MAX_CERTIFICATE_HOSTS).contains(&self.hosts.len()) {
            let reason = format!(
                "expected 1 to {MAX_CERTIFICATE_HOSTS} DNS names in its subject alternative names"
            );
            return Err(TlsError::invalid("certificate", reason));
        }
        if self.not_after <= self.not_before {
            let reason = "its validity ends before it starts";
            return Err(TlsError::invalid("certificate", reason));
        }
        Ok(())
    }

    /// Returns true if the certificate names `host`, exactly or by a wildcard.
    pub fn covers(&self, host: &HostName) -> bool {
        self.hosts.iter().any(|name| name.covers(host))
    }

    /// Returns the length of the validity.
    pub fn lifetime(&self) -> Duration {
        self.not_after.since(self.not_before)
    }

    /// Returns true if the validity has ended.
    pub fn is_expired(&self, now: WallTime) -> bool {
        self.not_after <= now
    }
}

/// The record of a certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The record's id.
    pub id: CertificateId,
    /// The public part.
    pub chain: CertificateChain,
    /// The private key as PEM, sealed with [`CertificateId::seal_context`].
    pub key: Sealed,
    /// The cluster's generation of certificate keys (`KeyGenerations::site`) when this key was
    /// created or added.
    pub key_generation: u64,
    /// When the leader stored the certificate.
    pub stored: WallTime,
    /// How the certificate is renewed. It is `None` for an added one.
    pub issuance: Option<Issuance>,
}

impl Certificate {
    /// Returns true if a cluster could have stored the certificate.
    pub fn is_well_formed(&self) -> bool {
        let is_issued = matches!(self.id, CertificateId::Issued(_));
        if is_issued != self.issuance.is_some() {
            return false;
        }

        self.id.validate().is_ok() && self.chain.validate().is_ok()
    }

    /// Returns true if clients accept the certificate at this time.
    pub fn is_valid(&self, now: WallTime) -> bool {
        // A CA issues certificates that are valid at once. Only this node's clock can be behind.
        let has_started = self.issuance.is_some() || self.chain.not_before <= now;
        has_started && !self.chain.is_expired(now)
    }
}

/// The renewal state of an issued certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issuance {
    /// The directory of the CA that issued it.
    pub directory: String,
    /// The window that the CA has suggested, if it has.
    pub window: Option<RenewalWindow>,
    /// The random time in `window` at which it is renewed.
    pub renew_at: Option<WallTime>,
    /// When the leader next requests the window.
    pub next_poll: WallTime,
    /// The number of its direct predecessors that were replaced early in their lifetime.
    pub early_renewals: u32,
}

/// The time in which a CA suggests to renew a certificate (ARI, RFC 9773).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewalWindow {
    /// The earliest time.
    pub start: WallTime,
    /// The latest time.
    pub end: WallTime,
}

/// A certificate with its key in plaintext.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsealedCertificate {
    /// The public part.
    pub chain: CertificateChain,
    /// The private key as PEM. Its sender has checked that it belongs to the leaf.
    pub key: SecretText,
}

impl UnsealedCertificate {
    /// Checks the chain, and the size of the key.
    pub fn validate(&self) -> Result<(), TlsError> {
        self.chain.validate()?;
        check_length("private key", &self.key.0, MAX_PRIVATE_KEY_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate() -> UnsealedCertificate {
        UnsealedCertificate {
            chain: CertificateChain {
                pem: "-----BEGIN CERTIFICATE-----".into(),
                hosts: [HostName::parse("*.example.com").unwrap()].into(),
                serial: "01".into(),
                not_before: WallTime(1_000),
                not_after: WallTime(2_000),
            },
            key: SecretText("hunter".into()),
        }
    }

    #[test]
    fn chain_that_contains_a_private_key_is_refused() {
        let mut certificate = certificate();
        assert_eq!(certificate.validate(), Ok(()));

        certificate.chain.pem += "\n-----BEGIN EC PRIVATE KEY-----";
        let error = certificate.validate().unwrap_err().to_string();
        assert!(error.contains("contains a private key"), "{error}");
    }

    #[test]
    fn debug_output_omits_the_key() {
        assert!(!format!("{:?}", certificate()).contains("hunter"));
    }

    #[test]
    fn name_with_other_characters_or_length_is_refused() {
        let validate = |name: &str| CertificateId::Added(name.into()).validate();

        assert_eq!(validate("Example.com_2-a"), Ok(()));
        for name in ["", "-a", "..", "a/b", "*.a", &"a".repeat(65)] {
            assert_eq!(validate(name), Err(TlsError::InvalidName), "{name}");
        }
    }
}
