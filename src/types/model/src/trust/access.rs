//! The records that control access to the TCP API: its clients and its certificate authority.
//!
//! A client is accepted only if the fingerprint of its public key is listed. The CA authenticates
//! the server and grants no access.

use crate::time::WallTime;
use crate::trust::grant::Grant;
use crate::trust::sealed::Sealed;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Maximum length of a client's name.
pub const MAX_CLIENT_NAME_LEN: usize = 40;
/// Maximum number of valid certificates of one client.
pub const MAX_CLIENT_CERTIFICATES: usize = 64;

/// The port of the TCP API, unless an operator selects another. It is Docker's port for TLS.
pub const DEFAULT_API_PORT: u16 = 2376;

/// The SHA-256 hash of a public key in SubjectPublicKeyInfo format.
pub type KeyFingerprint = [u8; 32];

/// The operations that a client certificate permits. New variants must be added at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientRole {
    /// Lists, inspects and events, without tokens, environment values, config data or logs.
    Read,
    /// Every operation.
    Admin,
    /// Adds logs, commands in containers, one-off commands and port forwards to `Read`.
    Debug,
    /// Adds the changes of stacks, and their variables and volumes, to `Debug`.
    Deploy,
}

impl ClientRole {
    /// All roles. Each includes those before it.
    pub const ALL: [Self; 4] = [Self::Read, Self::Debug, Self::Deploy, Self::Admin];

    /// Returns the name that the API and the command line use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Debug => "debug",
            Self::Deploy => "deploy",
            Self::Admin => "admin",
        }
    }

    /// Parses the result of [`Self::as_str`].
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.as_str() == text)
    }

    /// Returns true if this role permits all that `other` does.
    pub fn includes(self, other: Self) -> bool {
        let rank = |role| Self::ALL.iter().position(|it| *it == role);
        rank(self) >= rank(other)
    }
}

/// What identifies a client: the name and the key in its certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientIdentity {
    /// The client's name.
    pub name: String,
    /// Identifies the certificate's key.
    pub fingerprint: KeyFingerprint,
}

/// One certificate that the API accepts, with its rights.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    /// Identifies the certificate's key.
    pub fingerprint: KeyFingerprint,
    /// What the client may do with it.
    pub grant: Grant,
    /// The time from which it is refused.
    pub expires: WallTime,
}

impl Credential {
    /// Returns the form that agents of every version read, if it can express the grant.
    pub fn to_unlimited(&self) -> Option<ClientCertificate> {
        let role = self.grant.role;
        let is_first_role = matches!(role, ClientRole::Read | ClientRole::Admin);

        (is_first_role && self.grant == Grant::of_role(role)).then_some(ClientCertificate {
            fingerprint: self.fingerprint,
            role,
            expires: self.expires,
        })
    }
}

impl From<ClientCertificate> for Credential {
    fn from(certificate: ClientCertificate) -> Self {
        Self {
            fingerprint: certificate.fingerprint,
            grant: Grant::of_role(certificate.role),
            expires: certificate.expires,
        }
    }
}

/// A [`Credential`] with the role `read` or `admin` for all objects.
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
    /// The certificates that agents of every version accept, oldest first.
    pub certificates: Vec<ClientCertificate>,
    /// When the first certificate was issued.
    pub created: WallTime,
    /// When a certificate was last issued or revoked.
    pub updated: WallTime,
    /// The other certificates, oldest first.
    ///
    /// The record's [envelope](crate::wire::envelope) appends them as version 5, if there are any.
    #[serde(skip)]
    pub restricted: Vec<Credential>,
}

impl ApiClient {
    /// Iterates over all certificates, including expired ones. A revoked client has none.
    pub fn credentials(&self) -> impl Iterator<Item = Credential> {
        let unlimited = self.certificates.iter().copied().map(Credential::from);
        unlimited.chain(self.restricted.iter().cloned())
    }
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
