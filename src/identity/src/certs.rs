//! X.509 certificates: the cluster CA, and the node and API certificates. All keys are Ed25519.
//!
//! A node's identity is read only from the DNS name in its certificate:
//! `<node>.<cluster>.peer.internal`.

use super::random::{self, RandomError};
use peer_model::ids::{ClusterId, NodeId};
use peer_model::time::WallTime;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SerialNumber,
};
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer};
use std::time::Duration;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const CA_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);
const NODE_CERT_LIFETIME: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// How far a certificate's start is backdated, so that members with slow clocks accept it.
const BACKDATE: Duration = Duration::from_secs(2 * 24 * 60 * 60);
/// Upper bound on the current time, about the year 8000. Keeps date arithmetic from overflowing.
const MAX_UNIX_SECS: u64 = 190_000_000_000;
const DOMAIN: &str = "peer.internal";
/// Lifetime of the API's client and server certificates.
const API_CERT_LIFETIME: Duration = Duration::from_secs(365 * 24 * 60 * 60);
const MAX_CLIENT_NAME_LEN: usize = 40;

const _: () = assert!(BACKDATE.as_secs() >= peer_model::limits::MAX_CLOCK_DRIFT.as_secs());
const _: () =
    assert!(NODE_CERT_LIFETIME.as_secs() > 4 * DAY.as_secs() && CA_LIFETIME.as_secs() > NODE_CERT_LIFETIME.as_secs());

/// An error from creating or parsing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum CertError {
    /// No serial number could be generated.
    #[error(transparent)]
    Random(#[from] RandomError),
    /// A key or certificate could not be generated, or a signing request is invalid.
    #[error("cannot create a certificate: {0}")]
    Generate(#[from] rcgen::Error),
    /// The data is not a valid certificate.
    #[error("invalid certificate: {0}")]
    Parse(String),
    /// The certificate does not have exactly one DNS name of the expected form.
    #[error("the certificate does not identify a cluster node")]
    NoName,
}

/// The identity in a node certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeName {
    /// The node's id.
    pub node: NodeId,
    /// The id of the node's cluster.
    pub cluster: ClusterId,
}

/// A certificate's validity period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// Start, in seconds since the Unix epoch.
    pub from_s: i64,
    /// End, in seconds since the Unix epoch.
    pub until_s: i64,
}

/// A newly created certificate authority.
pub struct NewCa {
    /// The self-signed certificate, as PEM.
    pub cert_pem: String,
    /// The private key, as PEM.
    pub key_pem: String,
}

impl NodeName {
    /// Returns the DNS name in the certificate. A connecting node uses it as the TLS server name.
    pub fn dns(&self) -> String {
        format!("{}.{}.{DOMAIN}", self.node, self.cluster)
    }

    /// Parses a name in the format of [`Self::dns`].
    pub fn parse(dns: &str) -> Option<Self> {
        let (node, rest) = dns.split_once('.')?;
        let (cluster, domain) = rest.split_once('.')?;
        if domain != DOMAIN {
            return None;
        }
        Some(Self { node: node.parse().ok()?, cluster: cluster.parse().ok()? })
    }

    /// Reads the name from a certificate, which must have exactly one subject alternative name.
    /// Does not verify the signature.
    pub fn from_cert(cert: &CertificateDer<'_>) -> Result<Self, CertError> {
        let cert = parse(cert)?;
        let names = cert.subject_alternative_name().ok().flatten().ok_or(CertError::NoName)?;
        match names.value.general_names.as_slice() {
            [GeneralName::DNSName(dns)] => Self::parse(dns).ok_or(CertError::NoName),
            _ => Err(CertError::NoName),
        }
    }
}

/// The identity in an API client's certificate.
///
/// Revoking a name raises its minimum generation. This invalidates older certificates but not later
/// ones, independently of any clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientName {
    /// The client's name, as chosen by the operator.
    pub name: String,
    /// The name's revocation counter when the certificate was issued.
    pub generation: u64,
    /// The id of the issuing cluster.
    pub cluster: ClusterId,
}

impl ClientName {
    /// Returns whether `name` has 1 to 40 lowercase letters, digits or hyphens, with no hyphen at
    /// either end.
    pub fn is_valid(name: &str) -> bool {
        let valid_chars = name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
        valid_chars
            && !name.is_empty()
            && name.len() <= MAX_CLIENT_NAME_LEN
            && !name.starts_with('-')
            && !name.ends_with('-')
    }

    /// Returns the DNS name in the certificate. It cannot be mistaken for a node's name, which has
    /// only two labels before the domain.
    pub fn dns(&self) -> String {
        format!("g{}.{}.client.{}.{DOMAIN}", self.generation, self.name, self.cluster)
    }

    /// Parses a name in the format of [`Self::dns`].
    pub fn parse(dns: &str) -> Option<Self> {
        let (generation, rest) = dns.strip_prefix('g')?.split_once('.')?;
        let (name, rest) = rest.split_once('.')?;
        let (cluster, domain) = rest.strip_prefix("client.")?.split_once('.')?;
        if domain != DOMAIN || !Self::is_valid(name) {
            return None;
        }
        Some(Self { name: name.to_owned(), generation: generation.parse().ok()?, cluster: cluster.parse().ok()? })
    }

    /// Reads the name from a certificate, which must have exactly one subject alternative name.
    /// Does not verify the signature.
    pub fn from_cert(cert: &CertificateDer<'_>) -> Result<Self, CertError> {
        let cert = parse(cert)?;
        let names = cert.subject_alternative_name().ok().flatten().ok_or(CertError::NoName)?;
        match names.value.general_names.as_slice() {
            [GeneralName::DNSName(dns)] => Self::parse(dns).ok_or(CertError::NoName),
            _ => Err(CertError::NoName),
        }
    }
}

impl Validity {
    /// Reads the validity period from a certificate.
    pub fn from_cert(cert: &CertificateDer<'_>) -> Result<Self, CertError> {
        let cert = parse(cert)?;
        let validity = cert.validity();
        Ok(Self { from_s: validity.not_before.timestamp(), until_s: validity.not_after.timestamp() })
    }

    /// Returns whether half of the period has elapsed, which makes the certificate due for renewal.
    pub fn is_half_elapsed(&self, now: WallTime) -> bool {
        let half_s = self.from_s.saturating_add(self.until_s.saturating_sub(self.from_s) / 2);
        seconds(now) >= half_s
    }

    /// Returns whether the period starts in the future. Either the issuer's clock was ahead or the
    /// local clock is behind.
    pub fn is_not_yet_valid(&self, now: WallTime) -> bool {
        seconds(now) < self.from_s
    }
}

fn parse<'a>(cert: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertError> {
    match X509Certificate::from_der(cert) {
        Ok(([], parsed)) => Ok(parsed),
        Ok(_) => Err(CertError::Parse("trailing bytes".to_owned())),
        Err(e) => Err(CertError::Parse(e.to_string())),
    }
}

/// Derives a node id from the node's public key (SubjectPublicKeyInfo).
///
/// Every member holds the CA key and can sign any certificate. To impersonate a node, it would also
/// need that node's private key.
pub fn node_id_from_key(public: &[u8]) -> NodeId {
    NodeId::from_u128(short_digest("peer node", public))
}

/// Derives a cluster id from the CA's public key.
pub fn cluster_id_from_key(ca_public: &[u8]) -> ClusterId {
    ClusterId::from_u128(short_digest("peer cluster", ca_public))
}

/// Returns the first 128 bits of a SHA-256 digest, which is enough to resist second preimages.
fn short_digest(purpose: &str, public: &[u8]) -> u128 {
    let digest = ring::digest::digest(&ring::digest::SHA256, &[purpose.as_bytes(), b"\n", public].concat());
    digest.as_ref().iter().take(16).fold(0, |value, byte| value << 8 | u128::from(*byte))
}

/// Returns a certificate's public key as SubjectPublicKeyInfo.
pub fn public_key(cert: &CertificateDer<'_>) -> Result<Vec<u8>, CertError> {
    Ok(parse(cert)?.public_key().raw.to_vec())
}

/// Generates an Ed25519 key pair.
pub fn new_key() -> Result<KeyPair, CertError> {
    Ok(KeyPair::generate_for(&PKCS_ED25519)?)
}

/// Creates a self-signed CA that is valid for ten years.
pub fn new_ca(cluster: ClusterId, key: &KeyPair, now: WallTime) -> Result<NewCa, CertError> {
    let mut params = base_params(&format!("peer cluster {cluster}"), CA_LIFETIME, now)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let cert = params.self_signed(key)?;
    Ok(NewCa { cert_pem: cert.pem(), key_pem: key.serialize_pem() })
}

/// Issues a node certificate for the key `public`, as PEM.
pub fn issue(
    name: NodeName,
    public: &impl PublicKeyData,
    ca: &Issuer<'_, KeyPair>,
    now: WallTime,
) -> Result<String, CertError> {
    let params = base_params(&format!("peer node {}", name.node), NODE_CERT_LIFETIME, now)?;
    sign_leaf(
        params,
        vec![name.dns()],
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
        public,
        ca,
    )
}

/// Issues an API client certificate, as PEM.
pub fn issue_client(
    name: &ClientName,
    public: &impl PublicKeyData,
    ca: &Issuer<'_, KeyPair>,
    now: WallTime,
) -> Result<String, CertError> {
    let params = base_params(&format!("peer client {}", name.name), API_CERT_LIFETIME, now)?;
    sign_leaf(params, vec![name.dns()], vec![ExtendedKeyUsagePurpose::ClientAuth], public, ca)
}

/// Issues an API server certificate for the given host names and addresses, as PEM.
pub fn issue_server(
    names: Vec<String>,
    public: &impl PublicKeyData,
    ca: &Issuer<'_, KeyPair>,
    now: WallTime,
) -> Result<String, CertError> {
    let params = base_params("peer API", API_CERT_LIFETIME, now)?;
    sign_leaf(params, names, vec![ExtendedKeyUsagePurpose::ServerAuth], public, ca)
}

/// Signs an end-entity certificate and returns it as PEM.
fn sign_leaf(
    mut params: CertificateParams,
    names: Vec<String>,
    usages: Vec<ExtendedKeyUsagePurpose>,
    public: &impl PublicKeyData,
    ca: &Issuer<'_, KeyPair>,
) -> Result<String, CertError> {
    params.subject_alt_names = CertificateParams::new(names)?.subject_alt_names;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = usages;
    params.use_authority_key_identifier_extension = true;
    Ok(params.signed_by(public, ca)?.pem())
}

/// Creates a certificate signing request (DER), which proves possession of `key`. The issuer uses
/// only its public key: see [`verify_request`].
pub fn signing_request(name: NodeName, key: &KeyPair) -> Result<Vec<u8>, CertError> {
    let request = CertificateParams::new(vec![name.dns()])?.serialize_request(key)?;
    Ok(request.der().to_vec())
}

/// Verifies the signature of a certificate signing request and returns its public key.
pub fn verify_request(request_der: &[u8]) -> Result<rcgen::PublicKey, CertError> {
    let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(request_der))?;
    Ok(request.public_key)
}

fn base_params(common_name: &str, lifetime: Duration, now: WallTime) -> Result<CertificateParams, CertError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    // Certificate dates have a resolution of one second and end with the year 9999.
    let now = Duration::from_secs((now.0 / 1_000).min(MAX_UNIX_SECS));
    params.not_before = epoch + now.saturating_sub(BACKDATE);
    params.not_after = epoch + (now + lifetime);
    let mut serial = random::bytes::<16>()?;
    // Serial numbers must be positive.
    serial[0] = serial[0] & 0x7f | 0x01;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(params)
}

fn seconds(wall: WallTime) -> i64 {
    i64::try_from(wall.0 / 1_000).unwrap_or(i64::MAX)
}

/// Returns the subject and the public key of a certificate in PEM format, both in DER format.
pub fn subject_and_public_key(pem: &str) -> Option<(Vec<u8>, Vec<u8>)> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).ok()?;
    let cert = pem.parse_x509().ok()?;
    Some((cert.subject().as_raw().to_vec(), cert.public_key().raw.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_name_round_trips_and_rejects_other_names() {
        let name = NodeName { node: NodeId::from_u128(5), cluster: ClusterId::from_u128(u128::MAX) };
        assert_eq!(NodeName::parse(&name.dns()), Some(name));
        for dns in ["", "peer.internal", "a.b.peer.internal", "example.org", &format!("x.{}", name.dns())] {
            assert_eq!(NodeName::parse(dns), None, "{dns}");
        }
    }

    #[test]
    fn renewal_is_due_at_half_lifetime() {
        let validity = Validity { from_s: 100, until_s: 300 };
        assert!(!validity.is_half_elapsed(WallTime(199_999)));
        assert!(validity.is_half_elapsed(WallTime(200_000)));
        assert!(!validity.is_half_elapsed(WallTime(0)) && validity.is_not_yet_valid(WallTime(0)));
    }

    #[test]
    fn garbage_request_and_certificate_are_rejected() {
        assert!(verify_request(b"").is_err());
        assert!(verify_request(&[0x30; 200]).is_err());
        assert!(NodeName::from_cert(&CertificateDer::from(vec![0x30, 3, 1, 2, 3])).is_err());
    }

    proptest::proptest! {
        #[test]
        fn parsing_arbitrary_bytes_never_panics(
            bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..600),
            offset in 0usize..300,
        ) {
            let _ = verify_request(&bytes);
            let _ = NodeName::from_cert(&CertificateDer::from(bytes.as_slice()));
            let name = NodeName { node: NodeId::from_u128(1), cluster: ClusterId::from_u128(2) };
            let mut request = signing_request(name, &new_key().unwrap()).unwrap();
            let offset = offset % request.len();
            request.splice(offset.., bytes);
            let _ = verify_request(&request);
        }
    }

    #[test]
    fn request_with_bad_signature_is_rejected() {
        let name = NodeName { node: NodeId::from_u128(1), cluster: ClusterId::from_u128(2) };
        let mut der = signing_request(name, &new_key().unwrap()).unwrap();
        assert!(verify_request(&der).is_ok());
        let last = der.len() - 1;
        der[last] ^= 1;
        assert!(verify_request(&der).is_err());
    }

    #[test]
    fn client_name_round_trips_and_differs_from_node_name() {
        let name = ClientName { name: "ann-2".into(), generation: 3, cluster: ClusterId::from_u128(7) };
        assert_eq!(ClientName::parse(&name.dns()), Some(name.clone()));
        assert_eq!(NodeName::parse(&name.dns()), None);
        let node = NodeName { node: NodeId::from_u128(1), cluster: ClusterId::from_u128(7) };
        assert_eq!(ClientName::parse(&node.dns()), None);
        for bad in ["", "a.b", "A", "-a", "a-", "a_b", &"x".repeat(41)] {
            assert!(!ClientName::is_valid(bad), "{bad}");
        }
    }
}
