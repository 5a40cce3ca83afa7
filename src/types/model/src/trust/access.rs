//! The records that control access to the TCP API: its clients and its certificate authority.
//!
//! A client is accepted only if the fingerprint of its public key is listed. The CA authenticates
//! the server and grants no access.

use crate::time::WallTime;
use crate::trust::sealed::Sealed;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Maximum length of a client's name.
pub const MAX_CLIENT_NAME_LEN: usize = 40;
/// Maximum number of valid certificates of one client.
pub const MAX_CLIENT_CERTIFICATES: usize = 64;

/// The SHA-256 hash of a public key in SubjectPublicKeyInfo format.
pub type KeyFingerprint = [u8; 32];

/// The permissions of a client certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ClientRole {
    /// Lists, inspects and events, without tokens, environment values, config data or logs.
    Read,
    /// Every operation.
    Admin,
}

impl ClientRole {
    /// Returns the name that the API and the command line use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Admin => "admin",
        }
    }

    /// Parses the result of [`Self::as_str`].
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Read, Self::Admin]
            .into_iter()
            .find(|role| role.as_str() == text)
    }
}

/// One certificate that the API accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientCertificate {
    /// Identifies the certificate's key.
    pub fingerprint: KeyFingerprint,
    /// What the client may do with it.
    pub role: ClientRole,
    /// The time from which it is refused.
    pub expires: WallTime,
}

/// A named client of the TCP API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiClient {
    /// The name that the operator chose.
    pub name: String,
    /// The accepted certificates, oldest first. A revocation empties the list.
    pub certificates: Vec<ClientCertificate>,
    /// When the first certificate was issued.
    pub created: WallTime,
    /// When a certificate was last issued or revoked.
    pub updated: WallTime,
}

/// Returns whether `name` has 1 to 40 lowercase letters, digits or hyphens, with no hyphen at
/// either end.
pub fn is_valid_client_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';

    name.chars().all(is_allowed)
        && (1..=MAX_CLIENT_NAME_LEN).contains(&name.len())
        && !name.starts_with('-')
        && !name.ends_with('-')
}

/// The certificate authority that signs the server certificates of the API and the dashboard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiCa {
    /// The self-signed certificate, as PEM.
    pub cert_pem: String,
    /// The certificates of this CA and of its predecessors, each signed by the CA before it, as
    /// PEM. The newest is first. They let a client that trusts an earlier CA verify the server.
    pub cross_signed_pem: Vec<String>,
    /// The private key as PEM, sealed with [`Self::SEAL_CONTEXT`].
    pub key: Sealed,
}

impl ApiCa {
    /// The context with which the key is sealed, that is, encrypted under the cluster key.
    /// Decryption fails with any other context, so the value cannot pass for another sealed value.
    pub const SEAL_CONTEXT: &[u8] = b"api ca";
}

/// An [`ApiCa`] with its key in plaintext.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsealedApiCa {
    /// See [`ApiCa::cert_pem`].
    pub cert_pem: String,
    /// See [`ApiCa::cross_signed_pem`].
    pub cross_signed_pem: Vec<String>,
    /// The private key, as PEM.
    pub key_pem: String,
}

impl fmt::Debug for UnsealedApiCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnsealedApiCa")
            .field("cert_pem", &self.cert_pem)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_name_rejects_other_characters_and_lengths() {
        assert!(is_valid_client_name("ann-2"));
        for bad in ["", "a.b", "A", "-a", "a-", "a_b", &"x".repeat(41)] {
            assert!(!is_valid_client_name(bad), "{bad}");
        }
    }
}
