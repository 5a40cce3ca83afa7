//! Node identity: the cluster and node ids, the cluster CA, the node certificate and the join
//! token.
//!
//! Every member holds the CA key, because any node can admit new nodes. To keep members from
//! impersonating each other, a node's id is derived from its key, and the cluster's id from the CA
//! key.
//!
//! Keys never appear in `Debug` output or errors.
//!
//! [`certs`] creates and parses certificates, and [`data_dir`] stores the identity on disk.
//! [`token`] defines the join token, and [`metrics_token`] the token for Prometheus.
//! [`secret_cipher`] encrypts the cluster's secrets, and [`random`] reads the operating system's
//! random number generator.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "this crate performs I/O")]

pub mod certs;
pub mod data_dir;
pub mod metrics_token;
pub mod random;
pub mod secret_cipher;
pub mod token;

pub use certs::{CertError, ClientName, NodeName};
pub use data_dir::{DataDir, DataDirError};
pub use token::{Token, TokenError};

use certs::Validity;
use peer_model::ids::{ClusterId, NodeId};
use peer_model::time::WallTime;
use rcgen::{Issuer, KeyPair, PublicKeyData};
use rustls::RootCertStore;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::server::ParsedCertificate;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use std::fmt;
use std::time::Duration;
use token::CaDigest;

/// A validated node identity. The certificate is signed by the CA, contains the node's ids and
/// matches the key.
#[derive(Clone)]
pub struct Identity {
    name: NodeName,
    created: WallTime,
    ca: CertificateDer<'static>,
    cert: CertificateDer<'static>,
    pem: PemBundle,
}

/// The PEM-encoded certificates and keys of an identity, as stored on disk.
#[derive(Clone)]
pub struct PemBundle {
    /// The CA certificate.
    pub ca: String,
    /// The CA's private key.
    pub ca_key: String,
    /// The node's certificate.
    pub cert: String,
    /// The node's private key.
    pub key: String,
}

/// An error from creating or validating an identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A certificate could not be created or parsed.
    #[error(transparent)]
    Cert(#[from] CertError),
    /// A certificate or key is invalid.
    #[error("the {part} {reason}")]
    InvalidPart {
        /// The invalid certificate or key.
        part: IdentityPart,
        /// The problem, as text that follows the part's name in the message.
        reason: String,
    },
    /// A joining node requested an id that is not derived from its key.
    #[error("the requested node id is not derived from the node's key")]
    IdKeyMismatch,
}

/// One of the four parts of an identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdentityPart {
    /// The CA certificate.
    Ca,
    /// The CA's private key.
    CaKey,
    /// The node's certificate.
    Cert,
    /// The node's private key.
    Key,
}

impl fmt::Display for IdentityPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            IdentityPart::Ca => "CA certificate",
            IdentityPart::CaKey => "CA key",
            IdentityPart::Cert => "node certificate",
            IdentityPart::Key => "node key",
        })
    }
}

impl Identity {
    /// Creates a new cluster CA and the identity of its first node.
    pub fn new_cluster(now: WallTime) -> Result<Self, IdentityError> {
        let (ca_key, key) = (certs::new_key()?, certs::new_key()?);
        let name = NodeName {
            node: certs::node_id_from_key(&key.subject_public_key_info()),
            cluster: certs::cluster_id_from_key(&ca_key.subject_public_key_info()),
        };
        let ca = certs::new_ca(name.cluster, &ca_key, now)?;
        let cert = certs::issue(name, &key, &issuer(&ca.cert_pem, &ca.key_pem)?, now)?;
        Self::from_parts(name, now, PemBundle { ca: ca.cert_pem, ca_key: ca.key_pem, cert, key: key.serialize_pem() })
    }

    /// Builds an identity after checking that the parts match each other and `name`. Expiry is not
    /// checked, because a node that was offline for a long time renews its own certificate.
    pub fn from_parts(name: NodeName, created: WallTime, pem: PemBundle) -> Result<Self, IdentityError> {
        let ca = read_cert(IdentityPart::Ca, &pem.ca)?;
        let cert = read_cert(IdentityPart::Cert, &pem.cert)?;
        check_key(IdentityPart::CaKey, &pem.ca_key, &ca)?;
        check_key(IdentityPart::Key, &pem.key, &cert)?;
        check_signed(&cert, &ca)?;
        let cert_name = NodeName::from_cert(&cert)
            .map_err(|e| invalid_part(IdentityPart::Cert, format!("is not a node certificate: {e}")))?;
        if cert_name != name {
            return Err(invalid_part(
                IdentityPart::Cert,
                format!("belongs to {}, not to {}", cert_name.dns(), name.dns()),
            ));
        }
        if certs::node_id_from_key(&certs::public_key(&cert)?) != name.node {
            return Err(invalid_part(IdentityPart::Cert, "has a node id that is not derived from its key".to_owned()));
        }
        Ok(Self { name, created, ca, cert, pem })
    }

    /// Returns this identity with a new certificate, or `None` if renewal is not due.
    ///
    /// Renewal is due after half of the certificate's lifetime. With `renew_if_not_yet_valid`, it
    /// is also due if the validity period starts in the future.
    pub fn renewed(&self, now: WallTime, renew_if_not_yet_valid: bool) -> Result<Option<Self>, IdentityError> {
        let validity = Validity::from_cert(&self.cert)?;
        let is_due = validity.is_half_elapsed(now) || renew_if_not_yet_valid && validity.is_not_yet_valid(now);
        if !is_due {
            return Ok(None);
        }
        let cert = self.issue_for(self.name.node, &self.key_pair()?, now)?;
        Self::from_parts(self.name, self.created, PemBundle { cert, ..self.pem.clone() }).map(Some)
    }

    /// Issues a certificate (PEM) to a joining node. Fails if the signing request is invalid or
    /// `node` does not match its key.
    pub fn admit(&self, node: NodeId, request_der: &[u8], now: WallTime) -> Result<String, IdentityError> {
        let key = certs::verify_request(request_der)?;
        if certs::node_id_from_key(&key.subject_public_key_info()) != node {
            return Err(IdentityError::IdKeyMismatch);
        }
        self.issue_for(node, &key, now)
    }

    /// Generates credentials for an API client. Returns the certificate and the private key, as
    /// PEM.
    pub fn issue_client(&self, name: &str, generation: u64, now: WallTime) -> Result<(String, String), IdentityError> {
        let name = ClientName { name: name.to_owned(), generation, cluster: self.name.cluster };
        let key = certs::new_key()?;
        let cert = certs::issue_client(&name, &key, &issuer(&self.pem.ca, &self.pem.ca_key)?, now)?;
        Ok((cert, key.serialize_pem()))
    }

    /// Generates the API server's certificate chain and private key for the given host names.
    pub fn issue_api_server(
        &self,
        names: Vec<String>,
        now: WallTime,
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), IdentityError> {
        let key = certs::new_key()?;
        let cert = certs::issue_server(names, &key, &issuer(&self.pem.ca, &self.pem.ca_key)?, now)?;
        let chain = vec![read_cert(IdentityPart::Cert, &cert)?, self.ca.clone()];
        let key = PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes())
            .map_err(|e| invalid_part(IdentityPart::Key, format!("cannot be read: {e}")))?;
        Ok((chain, key))
    }

    fn issue_for(&self, node: NodeId, key: &impl PublicKeyData, now: WallTime) -> Result<String, IdentityError> {
        let name = NodeName { node, cluster: self.name.cluster };
        Ok(certs::issue(name, key, &issuer(&self.pem.ca, &self.pem.ca_key)?, now)?)
    }

    /// Returns this node's id.
    pub fn node(&self) -> NodeId {
        self.name.node
    }

    /// Returns the cluster's id.
    pub fn cluster(&self) -> ClusterId {
        self.name.cluster
    }

    /// Returns the node and cluster ids, as named in the certificate.
    pub fn name(&self) -> NodeName {
        self.name
    }

    /// Returns when the identity was created. Renewal does not change this.
    pub fn created(&self) -> WallTime {
        self.created
    }

    /// Returns the PEM-encoded parts, including the private keys.
    pub fn pem(&self) -> &PemBundle {
        &self.pem
    }

    /// Returns the CA certificate.
    pub fn ca(&self) -> &CertificateDer<'static> {
        &self.ca
    }

    /// Returns the node certificate followed by the CA certificate. A joining node checks the
    /// latter against its token.
    pub fn chain(&self) -> Vec<CertificateDer<'static>> {
        vec![self.cert.clone(), self.ca.clone()]
    }

    /// Returns the node's private key.
    pub fn private_key(&self) -> Result<PrivateKeyDer<'static>, IdentityError> {
        PrivateKeyDer::from_pem_slice(self.pem.key.as_bytes())
            .map_err(|e| invalid_part(IdentityPart::Key, format!("cannot be read: {e}")))
    }

    /// Returns the digest of the CA certificate.
    pub fn ca_digest(&self) -> CaDigest {
        digest(&self.ca)
    }

    /// Returns this cluster's join token for `secret`.
    pub fn token(&self, secret: &str) -> Result<Token, TokenError> {
        Token::new(self.ca_digest(), secret)
    }

    fn key_pair(&self) -> Result<KeyPair, IdentityError> {
        read_key(IdentityPart::Key, &self.pem.key)
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("name", &self.name).finish_non_exhaustive()
    }
}

impl fmt::Debug for PemBundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pem(…)")
    }
}

/// Returns the SHA-256 digest of a certificate, as used in the join token.
pub fn digest(cert: &CertificateDer<'_>) -> CaDigest {
    let digest = ring::digest::digest(&ring::digest::SHA256, cert);
    let mut out = [0; 32];
    out.copy_from_slice(digest.as_ref());
    out
}

fn invalid_part(part: IdentityPart, reason: String) -> IdentityError {
    IdentityError::InvalidPart { part, reason }
}

fn issuer(ca_pem: &str, ca_key_pem: &str) -> Result<Issuer<'static, KeyPair>, IdentityError> {
    let key = read_key(IdentityPart::CaKey, ca_key_pem)?;
    Issuer::from_ca_cert_pem(ca_pem, key)
        .map_err(|e| invalid_part(IdentityPart::Ca, format!("cannot issue certificates: {e}")))
}

fn read_cert(part: IdentityPart, pem: &str) -> Result<CertificateDer<'static>, IdentityError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|e| invalid_part(part, format!("cannot be read: {e}")))
}

fn read_key(part: IdentityPart, pem: &str) -> Result<KeyPair, IdentityError> {
    KeyPair::from_pem(pem).map_err(|e| invalid_part(part, format!("cannot be read: {e}")))
}

fn check_key(part: IdentityPart, key_pem: &str, cert: &CertificateDer<'_>) -> Result<(), IdentityError> {
    let key = read_key(part, key_pem)?;
    if key.subject_public_key_info() != certs::public_key(cert)? {
        return Err(invalid_part(part, "does not match its certificate".to_owned()));
    }
    Ok(())
}

/// Checks that `ca` signed `cert`. Verifies at the start of the validity period, so an expired
/// certificate passes.
fn check_signed(cert: &CertificateDer<'_>, ca: &CertificateDer<'_>) -> Result<(), IdentityError> {
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone()).map_err(|e| invalid_part(IdentityPart::Ca, format!("is not a valid CA: {e}")))?;
    let parsed = ParsedCertificate::try_from(cert)
        .map_err(|e| invalid_part(IdentityPart::Cert, format!("cannot be read: {e}")))?;
    let from_s = u64::try_from(Validity::from_cert(cert)?.from_s).unwrap_or(0);
    let at = UnixTime::since_unix_epoch(Duration::from_secs(from_s));
    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
    verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], at, algorithms.all)
        .map_err(|e| invalid_part(IdentityPart::Cert, format!("is not signed by this cluster's CA: {e}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallTime = WallTime(1_780_000_000_000);
    const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

    fn node_id_for(key: &KeyPair) -> NodeId {
        certs::node_id_from_key(&key.subject_public_key_info())
    }

    #[test]
    fn node_id_not_derived_from_key_is_rejected() {
        let first_node = Identity::new_cluster(NOW).unwrap();
        assert_eq!(node_id_for(&first_node.key_pair().unwrap()), first_node.node());
        assert_eq!(
            first_node.renewed(WallTime(NOW.0 + 300 * DAY_MS), false).unwrap().expect("due").node(),
            first_node.node()
        );
        let key = certs::new_key().unwrap();
        let name = NodeName { node: first_node.node(), cluster: first_node.cluster() };
        let refused =
            first_node.admit(first_node.node(), &certs::signing_request(name, &key).unwrap(), NOW).unwrap_err();
        assert!(refused.to_string().contains("not derived"), "{refused}");
        // A member can sign such a certificate with the CA key, but it does not validate.
        let cert = certs::issue(name, &key, &issuer(&first_node.pem.ca, &first_node.pem.ca_key).unwrap(), NOW).unwrap();
        let pem = PemBundle { cert, key: key.serialize_pem(), ..first_node.pem().clone() };
        let error = Identity::from_parts(name, NOW, pem).unwrap_err();
        assert!(error.to_string().contains("not derived from its key"), "{error}");
    }

    #[test]
    fn admitted_node_shares_cluster_and_can_admit_others() {
        let first_node = Identity::new_cluster(NOW).unwrap();
        let key = certs::new_key().unwrap();
        let name = NodeName { node: node_id_for(&key), cluster: first_node.cluster() };
        let cert = first_node.admit(name.node, &certs::signing_request(name, &key).unwrap(), NOW).unwrap();
        let pem = PemBundle { cert, key: key.serialize_pem(), ..first_node.pem().clone() };
        let joiner = Identity::from_parts(name, NOW, pem).unwrap();
        assert_eq!(joiner.cluster(), first_node.cluster());
        assert_eq!(joiner.ca_digest(), first_node.ca_digest());
        // The new member can admit further nodes.
        let key = certs::new_key().unwrap();
        let third = NodeName { node: node_id_for(&key), cluster: first_node.cluster() };
        joiner.admit(third.node, &certs::signing_request(third, &key).unwrap(), NOW).unwrap();
    }

    #[test]
    fn mismatched_parts_are_identified_in_error() {
        let local = Identity::new_cluster(NOW).unwrap();
        let foreign = Identity::new_cluster(NOW).unwrap();
        let failing_part = |pem: PemBundle, name: NodeName| match Identity::from_parts(name, NOW, pem) {
            Err(IdentityError::InvalidPart { part, .. }) => part,
            other => panic!("{other:?}"),
        };
        let local_pem = || local.pem().clone();
        assert_eq!(
            failing_part(PemBundle { key: foreign.pem().key.clone(), ..local_pem() }, local.name()),
            IdentityPart::Key
        );
        assert_eq!(
            failing_part(PemBundle { ca_key: foreign.pem().ca_key.clone(), ..local_pem() }, local.name()),
            IdentityPart::CaKey
        );
        assert_eq!(
            failing_part(PemBundle { cert: "rubbish".to_owned(), ..local_pem() }, local.name()),
            IdentityPart::Cert
        );
        assert_eq!(failing_part(local_pem(), foreign.name()), IdentityPart::Cert);
        let foreign_ca =
            PemBundle { ca: foreign.pem().ca.clone(), ca_key: foreign.pem().ca_key.clone(), ..local_pem() };
        assert_eq!(failing_part(foreign_ca, local.name()), IdentityPart::Cert);
    }

    #[test]
    fn certificate_renews_at_half_lifetime_and_after_expiry() {
        let original = Identity::new_cluster(NOW).unwrap();
        assert!(original.renewed(NOW, false).unwrap().is_none());
        let behind = WallTime(NOW.0 - 10 * DAY_MS);
        assert!(
            original.renewed(behind, false).unwrap().is_none() && original.renewed(behind, true).unwrap().is_some()
        );
        assert!(original.renewed(WallTime(NOW.0 + 170 * DAY_MS), false).unwrap().is_none());
        for days in [190, 1_000] {
            let later = WallTime(NOW.0 + days * DAY_MS);
            let renewed = original.renewed(later, false).unwrap().expect("due");
            assert_eq!(renewed.name(), original.name());
            assert_ne!(renewed.chain()[0], original.chain()[0]);
            assert!(renewed.renewed(later, false).unwrap().is_none());
        }
    }

    #[test]
    fn debug_output_hides_private_keys() {
        let identity = Identity::new_cluster(NOW).unwrap();
        let shown = format!("{identity:?} {:?}", identity.pem());
        assert!(!shown.contains("PRIVATE"), "{shown}");
    }
}
