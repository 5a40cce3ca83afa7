//! X.509 certificates of the TCP API and the dashboard: the CA, and server and client certificates.
//!
//! All keys are ECDSA P-256, as in Swarm, because browsers do not accept Ed25519 certificates.

use super::random::{self, RandomError};
use peer_model::time::WallTime;
use peer_model::trust::access::{
    ClientIdentity, KeyFingerprint, UnsealedApiCa, is_valid_client_name,
};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SerialNumber,
};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use x509_parser::prelude::{FromDer, X509Certificate};

const CA_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);
/// The longest lifetime of a client's certificate. The client's copy of the CA lasts no longer.
pub const MAX_CLIENT_LIFETIME: Duration = CA_LIFETIME;
/// Lifetime of a server's certificate, and the default for a client's.
pub const LEAF_LIFETIME: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// How far a certificate's start is backdated, so that machines with slow clocks accept it.
const BACKDATE: Duration = Duration::from_secs(2 * 24 * 60 * 60);
/// Upper bound on the current time, about the year 8000. Keeps date arithmetic from overflowing.
const MAX_UNIX_SECS: u64 = 190_000_000_000;
/// The number of rotations after which a client needs a newer CA certificate. rustls accepts no
/// more intermediate certificates than this.
pub const MAX_CROSS_SIGNED: usize = 6;

const _: () = assert!(BACKDATE.as_secs() >= peer_model::limits::MAX_CLOCK_DRIFT.as_secs());

/// An error from creating a certificate.
#[derive(Debug, thiserror::Error)]
pub enum CertError {
    /// No serial number could be generated.
    #[error(transparent)]
    Random(#[from] RandomError),
    /// A key or certificate could not be generated, or a name or the CA is invalid.
    #[error("cannot create a certificate: {0}")]
    Generate(#[from] rcgen::Error),
}

/// A certificate chain and its private key.
#[derive(Clone, Serialize, Deserialize)]
pub struct CertifiedKey {
    /// The certificate and then the intermediate certificates, as PEM.
    pub chain_pem: String,
    /// The private key, as PEM.
    pub key_pem: String,
}

/// A new client certificate.
pub struct IssuedClient {
    /// The certificate and its key.
    pub certified: CertifiedKey,
    /// The fingerprint of the key.
    pub fingerprint: KeyFingerprint,
    /// The end of the certificate's validity.
    pub expires: WallTime,
}

/// Reads what a client presents in a certificate in DER format. Returns `None` if it is malformed
/// or has no valid client name. Does not verify the signature: an identity grants nothing unless
/// the cluster lists it.
pub fn client_identity(der: &[u8]) -> Option<ClientIdentity> {
    let (_, cert) = X509Certificate::from_der(der).ok()?;

    let common_name = cert.subject().iter_common_name().next()?;
    let name = common_name.as_str().ok()?;
    if !is_valid_client_name(name) {
        return None;
    }

    Some(ClientIdentity {
        name: name.to_owned(),
        fingerprint: fingerprint(cert.public_key().raw),
    })
}

fn fingerprint(public_key: &[u8]) -> KeyFingerprint {
    let mut fingerprint = KeyFingerprint::default();
    fingerprint.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, public_key).as_ref());
    fingerprint
}

/// Creates a CA that is valid for ten years. `previous` signs it too, so that clients which trust
/// `previous` accept the new CA's certificates.
pub fn new_ca(previous: Option<&UnsealedApiCa>, now: WallTime) -> Result<UnsealedApiCa, CertError> {
    let key = new_key()?;

    // Clients find an issuer by its name, so each CA needs its own.
    let name = format!("peer CA {:016x}", random::number()?);
    let mut params = base_params(&name, CA_LIFETIME, now)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let cert_pem = params.self_signed(&key)?.pem();

    let mut cross_signed_pem = Vec::new();
    if let Some(previous) = previous {
        params.use_authority_key_identifier_extension = true;
        let cross_signed = params.signed_by(&key, &issuer(previous)?)?;
        cross_signed_pem.push(cross_signed.pem());

        let earlier = previous.cross_signed_pem.iter().take(MAX_CROSS_SIGNED - 1);
        cross_signed_pem.extend(earlier.cloned());
    }

    Ok(UnsealedApiCa {
        cert_pem,
        cross_signed_pem,
        key_pem: key.serialize_pem(),
    })
}

/// Issues a client certificate with a new key.
pub fn issue_client(
    ca: &UnsealedApiCa,
    name: &str,
    lifetime: Duration,
    now: WallTime,
) -> Result<IssuedClient, CertError> {
    let key = new_key()?;
    let params = leaf_params(name, ExtendedKeyUsagePurpose::ClientAuth, lifetime, now)?;
    let cert = params.signed_by(&key, &issuer(ca)?)?;

    Ok(IssuedClient {
        certified: CertifiedKey {
            chain_pem: cert.pem(),
            key_pem: key.serialize_pem(),
        },
        fingerprint: fingerprint(&key.subject_public_key_info()),
        expires: now + lifetime,
    })
}

/// Issues a server certificate with a new key for the given host names and addresses. Without a
/// `ca`, the certificate is self-signed.
pub fn issue_server(
    ca: Option<&UnsealedApiCa>,
    names: Vec<String>,
    now: WallTime,
) -> Result<CertifiedKey, CertError> {
    let key = new_key()?;

    let mut params = leaf_params(
        "peer agent",
        ExtendedKeyUsagePurpose::ServerAuth,
        LEAF_LIFETIME,
        now,
    )?;
    params.subject_alt_names = CertificateParams::new(names)?.subject_alt_names;

    let chain_pem = match ca {
        Some(ca) => {
            let cert = params.signed_by(&key, &issuer(ca)?)?;
            cert.pem() + &ca.cross_signed_pem.concat()
        }
        None => params.self_signed(&key)?.pem(),
    };

    Ok(CertifiedKey {
        chain_pem,
        key_pem: key.serialize_pem(),
    })
}

fn new_key() -> Result<KeyPair, CertError> {
    Ok(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?)
}

fn issuer(ca: &UnsealedApiCa) -> Result<Issuer<'static, KeyPair>, CertError> {
    let key = KeyPair::from_pem(&ca.key_pem)?;
    Ok(Issuer::from_ca_cert_pem(&ca.cert_pem, key)?)
}

fn leaf_params(
    name: &str,
    usage: ExtendedKeyUsagePurpose,
    lifetime: Duration,
    now: WallTime,
) -> Result<CertificateParams, CertError> {
    let mut params = base_params(name, lifetime, now)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![usage];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn base_params(
    common_name: &str,
    lifetime: Duration,
    now: WallTime,
) -> Result<CertificateParams, CertError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);

    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    // Certificate dates have a resolution of one second and end with the year 9999.
    let now = Duration::from_secs((now.0 / 1_000).min(MAX_UNIX_SECS));
    params.not_before = epoch + now.saturating_sub(BACKDATE);
    params.not_after = epoch + (now + lifetime);

    // Serial numbers must be positive, so clear the sign bit and make the first byte non-zero.
    let mut serial = random::bytes::<16>()?;
    serial[0] = (serial[0] & 0x7f) | 0x01;
    params.serial_number = Some(SerialNumber::from_slice(&serial));

    Ok(params)
}

/// Returns the subject and the public key of a certificate in PEM format, both in DER format.
pub fn subject_and_public_key(pem: &str) -> Option<(Vec<u8>, Vec<u8>)> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).ok()?;
    let cert = pem.parse_x509().ok()?;

    let subject = cert.subject().as_raw().to_vec();
    let public_key = cert.public_key().raw.to_vec();
    Some((subject, public_key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier;
    use rustls_pki_types::pem::PemObject;
    use rustls_pki_types::{CertificateDer, UnixTime};
    use std::sync::Arc;

    const NOW: WallTime = WallTime(1_800_000_000_000);

    fn der(pem: &str) -> Vec<CertificateDer<'static>> {
        CertificateDer::pem_slice_iter(pem.as_bytes())
            .map(Result::unwrap)
            .collect()
    }

    fn trusts(root: &UnsealedApiCa, server: &CertifiedKey) -> bool {
        let mut roots = rustls::RootCertStore::empty();
        roots.add_parsable_certificates(der(&root.cert_pem));
        let provider = peer_io_util::tls::crypto_provider();
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .unwrap();
        let chain = der(&server.chain_pem);
        let now = UnixTime::since_unix_epoch(Duration::from_millis(NOW.0));
        verifier
            .verify_server_cert(
                &chain[0],
                &chain[1..],
                &"10.0.0.1".try_into().unwrap(),
                &[],
                now,
            )
            .is_ok()
    }

    #[test]
    fn server_certificate_is_trusted_by_the_six_previous_cas() {
        let mut cas = vec![new_ca(None, NOW).unwrap()];
        for _ in 0..=MAX_CROSS_SIGNED {
            cas.push(new_ca(cas.last(), NOW).unwrap());
        }
        let server = issue_server(cas.last(), vec!["10.0.0.1".to_owned()], NOW).unwrap();
        assert!(!trusts(&cas[0], &server));
        assert!(cas[1..].iter().all(|ca| trusts(ca, &server)));
        let outdated = issue_server(cas.first(), vec!["10.0.0.1".to_owned()], NOW).unwrap();
        assert!(
            !trusts(&cas[1], &outdated),
            "the new CA must not vouch for the old key"
        );
    }

    #[test]
    fn client_certificate_yields_its_name_and_fingerprint() {
        let issued = issue_client(&new_ca(None, NOW).unwrap(), "ann", LEAF_LIFETIME, NOW).unwrap();
        let identity = client_identity(&der(&issued.certified.chain_pem)[0]);
        assert_eq!(
            identity,
            Some(ClientIdentity {
                name: "ann".to_owned(),
                fingerprint: issued.fingerprint
            })
        );
    }

    proptest::proptest! {
        #[test]
        fn parsing_arbitrary_bytes_never_panics(bytes: Vec<u8>) {
            let _ = client_identity(&bytes);
        }
    }
}
