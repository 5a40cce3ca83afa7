//! Node identity: the cluster and node ids, the cluster CA, the node certificate and the join
//! token.
//!
//! Every member holds the CA key, because any node can admit new nodes. To keep members from
//! impersonating each other, a node's id is derived from its key, and the cluster's id from the CA
//! key. A cluster created before this rule has a random id, and its node ids are not checked
//! against keys.
//!
//! Keys never appear in `Debug` output or errors. [`data_dir`] stores the identity on disk.

pub mod certs;
pub mod data_dir;
pub mod random;
pub mod secret_cipher;
pub mod token;

pub use certs::{CertError, ClientName, NodeName};
pub use data_dir::{DataDir, DataDirError};
pub use token::{BadToken, Token};

use certs::Validity;
use peer_model::ids::{ClusterId, NodeId};
use peer_model::time::Wall;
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
    created: Wall,
    ca: CertificateDer<'static>,
    cert: CertificateDer<'static>,
    pem: Pem,
}

/// The PEM-encoded certificates and keys of an identity, as stored on disk.
#[derive(Clone)]
pub struct Pem {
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
    #[error("the {part} {why}")]
    Part {
        /// The invalid certificate or key.
        part: Part,
        /// The problem, worded to follow the part's name.
        why: String,
    },
    /// A joining node requested an id that is not derived from its key.
    #[error("the requested node id is not derived from the node's key: upgrade peer on that machine")]
    NotOfItsKey,
}

/// One of the four parts of an identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The CA certificate.
    Ca,
    /// The CA's private key.
    CaKey,
    /// The node's certificate.
    Cert,
    /// The node's private key.
    Key,
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Part::Ca => "CA certificate",
            Part::CaKey => "CA key",
            Part::Cert => "node certificate",
            Part::Key => "node key",
        })
    }
}

impl Identity {
    /// Creates a new cluster CA and the identity of its first node.
    pub fn found(now: Wall) -> Result<Self, IdentityError> {
        let (ca_key, key) = (certs::new_key()?, certs::new_key()?);
        let name = NodeName {
            node: certs::node_of_key(&key.subject_public_key_info()),
            cluster: certs::cluster_of_key(&ca_key.subject_public_key_info()),
        };
        let ca = certs::new_ca(name.cluster, &ca_key, now)?;
        let cert = certs::issue(name, &key, &issuer(&ca.cert_pem, &ca.key_pem)?, now)?;
        Self::assemble(name, now, Pem { ca: ca.cert_pem, ca_key: ca.key_pem, cert, key: key.serialize_pem() })
    }

    /// Builds an identity after checking that the parts match each other and `name`. Expiry is not
    /// checked, because a node that was offline for a long time renews its own certificate.
    pub fn assemble(name: NodeName, created: Wall, pem: Pem) -> Result<Self, IdentityError> {
        let ca = read_cert(Part::Ca, &pem.ca)?;
        let cert = read_cert(Part::Cert, &pem.cert)?;
        check_key(Part::CaKey, &pem.ca_key, &ca)?;
        check_key(Part::Key, &pem.key, &cert)?;
        check_signed(&cert, &ca)?;
        let found = NodeName::of(&cert).map_err(|e| wrong(Part::Cert, format!("is not a node certificate: {e}")))?;
        if found != name {
            return Err(wrong(Part::Cert, format!("belongs to {}, not to {}", found.dns(), name.dns())));
        }
        let identity = Self { name, created, ca, cert, pem };
        if !identity.is_of_its_key(name.node, &certs::public_key(&identity.cert)?) {
            return Err(wrong(Part::Cert, "has a node id that is not derived from its key".to_owned()));
        }
        Ok(identity)
    }

    /// Returns this identity with a new certificate, or `None` if renewal is not due.
    ///
    /// Renewal is due after half of the certificate's lifetime. With `renew_if_not_yet_valid`, it
    /// is also due if the validity period starts in the future.
    pub fn renewed(&self, now: Wall, unbegun: bool) -> Result<Option<Self>, IdentityError> {
        let validity = Validity::of(&self.cert)?;
        let is_due = validity.is_half_over(now) || unbegun && validity.is_unbegun(now);
        if !is_due {
            return Ok(None);
        }
        let cert = self.issue_for(self.name.node, &self.key_pair()?, now)?;
        Self::assemble(self.name, self.created, Pem { cert, ..self.pem.clone() }).map(Some)
    }

    /// Issues a certificate (PEM) to a joining node. Fails if the signing request is invalid or
    /// `node` does not match its key.
    pub fn admit(&self, node: NodeId, request_der: &[u8], now: Wall) -> Result<String, IdentityError> {
        let key = certs::requested_key(request_der)?;
        if !self.is_of_its_key(node, &key.subject_public_key_info()) {
            return Err(IdentityError::NotOfItsKey);
        }
        self.issue_for(node, &key, now)
    }

    /// Generates credentials for an API client. Returns the certificate and the private key, as
    /// PEM.
    pub fn issue_client(&self, name: &str, generation: u64, now: Wall) -> Result<(String, String), IdentityError> {
        let name = ClientName { name: name.to_owned(), generation, cluster: self.name.cluster };
        let key = certs::new_key()?;
        let cert = certs::issue_client(&name, &key, &issuer(&self.pem.ca, &self.pem.ca_key)?, now)?;
        Ok((cert, key.serialize_pem()))
    }

    /// Generates the API server's certificate chain and private key for the given host names.
    pub fn api_server(
        &self,
        names: Vec<String>,
        now: Wall,
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), IdentityError> {
        let key = certs::new_key()?;
        let cert = certs::issue_server(names, &key, &issuer(&self.pem.ca, &self.pem.ca_key)?, now)?;
        let chain = vec![read_cert(Part::Cert, &cert)?, self.ca.clone()];
        let key = PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes())
            .map_err(|e| wrong(Part::Key, format!("can't be read: {e}")))?;
        Ok((chain, key))
    }

    fn issue_for(&self, node: NodeId, key: &impl PublicKeyData, now: Wall) -> Result<String, IdentityError> {
        let name = NodeName { node, cluster: self.name.cluster };
        Ok(certs::issue(name, key, &issuer(&self.pem.ca, &self.pem.ca_key)?, now)?)
    }

    /// Returns whether `node` is a valid id for this public key.
    fn is_of_its_key(&self, node: NodeId, public: &[u8]) -> bool {
        !self.binds_ids() || certs::node_of_key(public) == node
    }

    /// Returns whether this cluster requires node ids to be derived from keys.
    pub fn binds_ids(&self) -> bool {
        certs::public_key(&self.ca).is_ok_and(|key| certs::cluster_of_key(&key) == self.name.cluster)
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
    pub fn created(&self) -> Wall {
        self.created
    }

    /// Returns the PEM-encoded parts, including the private keys.
    pub fn pem(&self) -> &Pem {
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
            .map_err(|e| wrong(Part::Key, format!("can't be read: {e}")))
    }

    /// Returns the digest of the CA certificate.
    pub fn ca_digest(&self) -> CaDigest {
        digest(&self.ca)
    }

    /// Returns this cluster's join token for `secret`.
    pub fn token(&self, secret: &str) -> Result<Token, BadToken> {
        Token::new(self.ca_digest(), secret)
    }

    fn key_pair(&self) -> Result<KeyPair, IdentityError> {
        read_key(Part::Key, &self.pem.key)
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("name", &self.name).finish_non_exhaustive()
    }
}

impl fmt::Debug for Pem {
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

fn wrong(part: Part, why: String) -> IdentityError {
    IdentityError::Part { part, why }
}

fn issuer(ca_pem: &str, ca_key_pem: &str) -> Result<Issuer<'static, KeyPair>, IdentityError> {
    let key = read_key(Part::CaKey, ca_key_pem)?;
    Issuer::from_ca_cert_pem(ca_pem, key).map_err(|e| wrong(Part::Ca, format!("can't issue certificates: {e}")))
}

fn read_cert(part: Part, pem: &str) -> Result<CertificateDer<'static>, IdentityError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|e| wrong(part, format!("can't be read: {e}")))
}

fn read_key(part: Part, pem: &str) -> Result<KeyPair, IdentityError> {
    KeyPair::from_pem(pem).map_err(|e| wrong(part, format!("can't be read: {e}")))
}

fn check_key(part: Part, key_pem: &str, cert: &CertificateDer<'_>) -> Result<(), IdentityError> {
    let key = read_key(part, key_pem)?;
    if key.subject_public_key_info() != certs::public_key(cert)? {
        return Err(wrong(part, "does not match its certificate".to_owned()));
    }
    Ok(())
}

/// Checks that `ca` signed `cert`. Verifies at the start of the validity period, so an expired
/// certificate passes.
fn check_signed(cert: &CertificateDer<'_>, ca: &CertificateDer<'_>) -> Result<(), IdentityError> {
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone()).map_err(|e| wrong(Part::Ca, format!("is not a valid CA: {e}")))?;
    let parsed = ParsedCertificate::try_from(cert).map_err(|e| wrong(Part::Cert, format!("can't be read: {e}")))?;
    let from_s = u64::try_from(Validity::of(cert)?.from_s).unwrap_or(0);
    let at = UnixTime::since_unix_epoch(Duration::from_secs(from_s));
    let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
    verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], at, algorithms.all)
        .map_err(|e| wrong(Part::Cert, format!("is not signed by this cluster's CA: {e}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Wall = Wall(1_780_000_000_000);
    const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

    fn node_of(key: &KeyPair) -> NodeId {
        certs::node_of_key(&key.subject_public_key_info())
    }

    /// Creates a cluster whose ids are not derived from keys.
    fn old_founder(node: NodeId) -> Identity {
        let name = NodeName { node, cluster: ClusterId::from_u128(7) };
        let (ca_key, key) = (certs::new_key().unwrap(), certs::new_key().unwrap());
        let ca = certs::new_ca(name.cluster, &ca_key, NOW).unwrap();
        let cert = certs::issue(name, &key, &issuer(&ca.cert_pem, &ca.key_pem).unwrap(), NOW).unwrap();
        let pem = Pem { ca: ca.cert_pem, ca_key: ca.key_pem, cert, key: key.serialize_pem() };
        Identity::assemble(name, NOW, pem).unwrap()
    }

    #[test]
    fn an_id_is_made_of_its_key_and_nobody_is_admitted_under_another() {
        let founder = Identity::found(NOW).unwrap();
        assert_eq!(node_of(&founder.key_pair().unwrap()), founder.node());
        assert_eq!(founder.renewed(Wall(NOW.0 + 300 * DAY_MS), false).unwrap().expect("due").node(), founder.node());
        let key = certs::new_key().unwrap();
        let name = NodeName { node: founder.node(), cluster: founder.cluster() };
        let refused = founder.admit(founder.node(), &certs::request(name, &key).unwrap(), NOW).unwrap_err();
        assert!(refused.to_string().contains("upgrade peer"), "{refused}");
        // A member can sign such a certificate with the CA key, but it does not validate.
        let cert = certs::issue(name, &key, &issuer(&founder.pem.ca, &founder.pem.ca_key).unwrap(), NOW).unwrap();
        let pem = Pem { cert, key: key.serialize_pem(), ..founder.pem().clone() };
        let error = Identity::assemble(name, NOW, pem).unwrap_err();
        assert!(error.to_string().contains("not derived from its key"), "{error}");
    }

    #[test]
    fn a_cluster_of_the_time_before_goes_on_with_ids_that_were_drawn() {
        let founder = old_founder(NodeId::from_u128(5));
        let key = certs::new_key().unwrap();
        for node in [NodeId::from_u128(9), node_of(&key)] {
            let name = NodeName { node, cluster: founder.cluster() };
            let cert = founder.admit(node, &certs::request(name, &key).unwrap(), NOW).unwrap();
            let pem = Pem { cert, key: key.serialize_pem(), ..founder.pem().clone() };
            assert_eq!(Identity::assemble(name, NOW, pem).unwrap().node(), node);
        }
    }

    #[test]
    fn a_founder_admits_a_joiner_who_ends_up_in_the_same_cluster() {
        let founder = Identity::found(NOW).unwrap();
        let key = certs::new_key().unwrap();
        let name = NodeName { node: node_of(&key), cluster: founder.cluster() };
        let cert = founder.admit(name.node, &certs::request(name, &key).unwrap(), NOW).unwrap();
        let pem = Pem { cert, key: key.serialize_pem(), ..founder.pem().clone() };
        let joiner = Identity::assemble(name, NOW, pem).unwrap();
        assert_eq!(joiner.cluster(), founder.cluster());
        assert_eq!(joiner.ca_digest(), founder.ca_digest());
        // The new member can admit further nodes.
        let key = certs::new_key().unwrap();
        let third = NodeName { node: node_of(&key), cluster: founder.cluster() };
        joiner.admit(third.node, &certs::request(third, &key).unwrap(), NOW).unwrap();
    }

    #[test]
    fn parts_that_do_not_belong_together_are_named() {
        let ours = Identity::found(NOW).unwrap();
        let theirs = Identity::found(NOW).unwrap();
        let part_of = |pem: Pem, name: NodeName| match Identity::assemble(name, NOW, pem) {
            Err(IdentityError::Part { part, .. }) => part,
            other => panic!("{other:?}"),
        };
        let mine = || ours.pem().clone();
        assert_eq!(part_of(Pem { key: theirs.pem().key.clone(), ..mine() }, ours.name()), Part::Key);
        assert_eq!(part_of(Pem { ca_key: theirs.pem().ca_key.clone(), ..mine() }, ours.name()), Part::CaKey);
        assert_eq!(part_of(Pem { cert: "rubbish".to_owned(), ..mine() }, ours.name()), Part::Cert);
        assert_eq!(part_of(mine(), theirs.name()), Part::Cert);
        let foreign_ca = Pem { ca: theirs.pem().ca.clone(), ca_key: theirs.pem().ca_key.clone(), ..mine() };
        assert_eq!(part_of(foreign_ca, ours.name()), Part::Cert);
    }

    #[test]
    fn a_certificate_renews_itself_at_half_time_and_after_expiry() {
        let young = Identity::found(NOW).unwrap();
        assert!(young.renewed(NOW, false).unwrap().is_none());
        let behind = Wall(NOW.0 - 10 * DAY_MS);
        assert!(young.renewed(behind, false).unwrap().is_none() && young.renewed(behind, true).unwrap().is_some());
        assert!(young.renewed(Wall(NOW.0 + 170 * DAY_MS), false).unwrap().is_none());
        for days in [190, 1_000] {
            let later = Wall(NOW.0 + days * DAY_MS);
            let renewed = young.renewed(later, false).unwrap().expect("due");
            assert_eq!(renewed.name(), young.name());
            assert_ne!(renewed.chain()[0], young.chain()[0]);
            assert!(renewed.renewed(later, false).unwrap().is_none());
        }
    }

    #[test]
    fn nothing_private_shows_in_debug() {
        let identity = Identity::found(NOW).unwrap();
        let shown = format!("{identity:?} {:?}", identity.pem());
        assert!(!shown.contains("PRIVATE"), "{shown}");
    }
}
