//! The credential that a node presents in the TLS handshake.
//!
//! A credential is a chain of *endorsements*, newest first. Each one names a node, a key and a
//! role, and is signed with the key of the next one. That key belongs either to the same node,
//! which has rotated its key, or to the leader that admitted the node. A credential grants nothing
//! by itself: see [`crate::Roster`].
//!
//! TLS carries the credential in a self-signed certificate, as libp2p does. The certificate's dates
//! and signature are not used, so a wrong clock cannot exclude a node.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use peer_crypto::{Signature, SigningKey};
use peer_model::ids::{ClusterId, NodeId};
use peer_model::trust::{PublicKey, Role};
use peer_model::wire::codec;
use rcgen::{CertificateParams, KeyPair, SanType};
use rustls::server::ParsedCertificate;
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// Maximum length of a chain. A node that has missed more rotations of another node's key must get
/// the current key from a third node. The limit keeps the handshake within QUIC's first flight.
const MAX_ENDORSEMENTS: usize = 12;
const MAX_CREDENTIAL_BYTES: usize = 2 * 1024;
const PURPOSE: &str = "peer endorsement, version 1";
const URI_PREFIX: &str = "peer:";
/// The DER encoding of an Ed25519 `SubjectPublicKeyInfo`, up to the key (RFC 8410, section 4).
const SPKI_PREFIX: [u8; 12] = [
    0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00,
];

/// A signed statement that a key belongs to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Endorsement {
    pub node: NodeId,
    pub key: PublicKey,
    /// The role with which the node joined.
    pub role: Role,
    signature: Signature,
}

impl Endorsement {
    /// Returns true if the owner of `signer` has made this statement in `cluster`.
    pub fn is_signed_by(&self, signer: &PublicKey, cluster: ClusterId) -> bool {
        self.signature
            .is_valid(signer, PURPOSE, &self.statement(cluster))
    }

    /// Returns the bytes that the signature covers.
    fn statement(&self, cluster: ClusterId) -> Vec<u8> {
        let cluster = cluster.as_u128().to_be_bytes();
        let node = self.node.as_u128().to_be_bytes();
        let role = self.role.as_str().as_bytes();

        [cluster.as_slice(), &node, &self.key.0, role].concat()
    }
}

/// A node's claim to an id and a key, with the endorsements that support it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    cluster: ClusterId,
    /// The newest endorsement, which names this node and its key.
    first: Endorsement,
    /// The rest of the chain, newest first.
    earlier: Vec<Endorsement>,
}

impl Credential {
    /// Returns the credential of a cluster's first node, which no other key has endorsed.
    pub fn of_founder(cluster: ClusterId, node: NodeId, key: PublicKey) -> Self {
        let first = Endorsement {
            node,
            key,
            role: Role::Full,
            signature: Signature::default(),
        };
        Self {
            cluster,
            first,
            earlier: Vec::new(),
        }
    }

    /// Extends the chain. `signer` must be the private half of [`Self::key`].
    pub fn endorse(&self, signer: &SigningKey, node: NodeId, key: PublicKey, role: Role) -> Self {
        let mut first = Endorsement {
            node,
            key,
            role,
            signature: Signature::default(),
        };
        first.signature = signer.sign(PURPOSE, &first.statement(self.cluster));

        Self {
            cluster: self.cluster,
            first,
            earlier: self.chain().take(MAX_ENDORSEMENTS - 1).cloned().collect(),
        }
    }

    /// Iterates over the endorsements, newest first.
    pub(crate) fn chain(&self) -> impl Iterator<Item = &Endorsement> {
        [&self.first]
            .into_iter()
            .chain(&self.earlier)
            .take(MAX_ENDORSEMENTS)
    }

    /// Returns the claimed cluster.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the claimed node id.
    pub fn node(&self) -> NodeId {
        self.first.node
    }

    /// Returns the node's signing key.
    pub fn key(&self) -> PublicKey {
        self.first.key
    }

    /// Returns the role with which the node claims to have joined.
    pub fn role(&self) -> Role {
        self.first.role
    }

    /// Creates a self-signed certificate for `key` that contains this credential.
    pub fn to_certificate(
        &self,
        key: &SigningKey,
    ) -> Result<CertificateDer<'static>, rcgen::Error> {
        let encoded = BASE64_URL_SAFE_NO_PAD.encode(codec::encode(self));
        let uri = format!("{URI_PREFIX}{encoded}");

        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI(uri.try_into()?)];

        let key_pair = KeyPair::try_from(key.to_pkcs8())?;
        Ok(params.self_signed(&key_pair)?.into())
    }

    /// Reads the credential in a certificate. Returns `None` if there is none, or if it names
    /// another key than the one that TLS authenticates.
    pub fn from_certificate(cert: &CertificateDer<'_>) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(cert).ok()?;
        let names = parsed.subject_alternative_name().ok()??;
        let [GeneralName::URI(uri)] = names.value.general_names.as_slice() else {
            return None;
        };

        let bytes = BASE64_URL_SAFE_NO_PAD
            .decode(uri.strip_prefix(URI_PREFIX)?)
            .ok()?;
        let credential: Self = codec::decode(&bytes, MAX_CREDENTIAL_BYTES).ok()?;

        // Use the parser that rustls verifies the handshake with, so that both see the same key.
        let key_info = ParsedCertificate::try_from(cert)
            .ok()?
            .subject_public_key_info();
        let tls_key = key_info.strip_prefix(&SPKI_PREFIX)?;
        if tls_key != credential.key().0 {
            return None;
        }

        Some(credential)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Identity;
    use peer_model::time::WallTime;

    fn founder() -> Identity {
        Identity::new_cluster(ClusterId::from_u128(1), WallTime(0)).unwrap()
    }

    #[test]
    fn longest_credential_round_trips_through_certificate() {
        let identity = (1..30).fold(founder(), |identity, generation| {
            identity.rotated(generation).unwrap()
        });
        let cert = identity
            .credential()
            .to_certificate(identity.signing_key())
            .unwrap();
        assert_eq!(
            Credential::from_certificate(&cert).as_ref(),
            Some(identity.credential())
        );
        assert!(cert.len() < 2_400, "{} bytes", cert.len());
    }

    #[test]
    fn credential_of_another_key_is_rejected() {
        let cert = founder()
            .credential()
            .to_certificate(founder().signing_key())
            .unwrap();
        assert_eq!(Credential::from_certificate(&cert), None);
    }
}
