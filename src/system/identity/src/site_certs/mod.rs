//! Parser for the X.509 certificates and the private keys that routes serve.
//!
//! Every certificate passes through [`read`] before the cluster stores it, so a node never receives
//! one that it cannot serve. Signatures are not verified: only a client knows which CAs it trusts.

#[cfg(test)]
mod tests;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_model::https::host::HostName;
use peer_model::https::{CertificateChain, SecretText, UnsealedCertificate};
use peer_model::limits::{MAX_CERTIFICATE_HOSTS, MAX_CHAIN_BYTES, MAX_PRIVATE_KEY_BYTES};
use peer_model::time::WallTime;
use rustls::sign::{CertifiedKey, SigningKey};
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::collections::BTreeSet;
use std::sync::Arc;
use x509_parser::prelude::{ASN1Time, FromDer, GeneralName, X509Certificate};

/// The number of bytes in one line of PEM, which has 64 characters.
const PEM_LINE_BYTES: usize = 48;

/// The reason why a certificate cannot be served. It never quotes the input, which may be a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SiteCertError {
    /// The text has no certificate.
    #[error(
        "no certificate found: expected PEM, which has the line -----BEGIN CERTIFICATE-----; \
         convert a binary file with `openssl x509 -inform der`"
    )]
    NoCertificate,
    /// The text has a private key, but no certificate.
    #[error("found a private key but no certificate: the certificate and the key may be swapped")]
    KeyAsCertificate,
    /// The certificate at this position, counted from 1, cannot be parsed.
    #[error("certificate {0} is damaged or is not X.509 version 3: copy the complete file again")]
    MalformedCertificate(usize),
    /// The certificates exceed their limit.
    #[error(
        "the certificates are larger than {MAX_CHAIN_BYTES} bytes: pass only the site's \
         certificate and its intermediates"
    )]
    ChainTooLarge,
    /// The key belongs to the certificate at this position, which is not the first one.
    #[error(
        "the chain is in the wrong order: the key belongs to certificate {0}; put the site's \
         certificate first, and then its intermediates"
    )]
    WrongOrder(usize),
    /// The extended key usage of the first certificate excludes TLS servers.
    #[error(
        "the certificate's extended key usage lacks serverAuth, so clients would refuse it: \
         request a certificate for a TLS server"
    )]
    NotForServers,
    /// The first certificate names no host that a route can have.
    #[error(
        "the certificate has no DNS name among its subject alternative names, and clients ignore \
         the common name: request a certificate that lists the hosts there"
    )]
    NoHosts,
    /// The first certificate names this many hosts.
    #[error(
        "the certificate has {0} DNS names, but at most {MAX_CERTIFICATE_HOSTS} are allowed: use \
         several certificates"
    )]
    TooManyHosts(usize),
    /// The text has no private key.
    #[error(
        "no private key found: expected PEM, which has a line like -----BEGIN PRIVATE KEY-----"
    )]
    NoKey,
    /// The key's PEM section cannot be decoded.
    #[error("the private key is damaged: copy the complete file again")]
    MalformedKey,
    /// The key has a passphrase.
    #[error(
        "the private key is encrypted: remove its passphrase with \
         `openssl pkey -in KEY -out PLAIN_KEY`"
    )]
    EncryptedKey,
    /// The key exceeds its limit.
    #[error("the private key is larger than {MAX_PRIVATE_KEY_BYTES} bytes: pass only the key")]
    KeyTooLarge,
    /// rustls cannot sign with the key.
    #[error(
        "the type or the encoding of the private key is not supported: use RSA with 2048, 3072 or \
         4096 bits, ECDSA with P-256 or P-384, or Ed25519; an ECDSA key must name its curve and \
         include its uncompressed public key: convert it with \
         `openssl ec -in KEY -param_enc named_curve -conv_form uncompressed -out NEW_KEY`"
    )]
    UnsupportedKey,
    /// The key belongs to none of the certificates.
    #[error(
        "the private key does not match the certificate: pass the key with which the certificate \
         was requested"
    )]
    KeyMismatch,
}

impl SiteCertError {
    /// Returns true if the error is about the key, and false if it is about the certificates.
    pub fn is_about_key(self) -> bool {
        matches!(
            self,
            Self::NoKey
                | Self::MalformedKey
                | Self::EncryptedKey
                | Self::KeyTooLarge
                | Self::UnsupportedKey
                | Self::KeyMismatch
        )
    }
}

/// Reads a certificate with its intermediates, and its key in PKCS #1, PKCS #8 or SEC 1 format.
///
/// Both texts are encoded again without anything else that they contain. One file with the
/// certificates and the key can thus be passed as both, and the key stays out of the public part.
pub fn read(chain_pem: &str, key_pem: &str) -> Result<UnsealedCertificate, SiteCertError> {
    let chain = match read_certificates(chain_pem) {
        Err(SiteCertError::NoCertificate) if chain_pem.contains("PRIVATE KEY-----") => {
            return Err(SiteCertError::KeyAsCertificate);
        }
        result => result?,
    };
    let pem: String = chain.iter().map(|der| encode("CERTIFICATE", der)).collect();
    if pem.len() > MAX_CHAIN_BYTES {
        return Err(SiteCertError::ChainTooLarge);
    }

    let key = read_key(key_pem)?;
    let key_text = encode_key(&key)?;
    check_key_matches(&chain, &key)?;

    let leaf = parse(&chain[0], 1)?;
    check_usage(&leaf)?;

    let chain = CertificateChain {
        pem,
        hosts: hosts(&leaf)?,
        serial: serial(&leaf),
        not_before: wall_time(leaf.validity().not_before),
        not_after: wall_time(leaf.validity().not_after),
    };

    Ok(UnsealedCertificate {
        chain,
        key: key_text,
    })
}

/// Reads the certificates in a PEM text. Fails if there is none, or if one is malformed.
pub fn read_certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, SiteCertError> {
    // `cat` joins two markers if a file lacks its last newline. The parser would skip the second.
    let text = without_bom(pem).replace("----------BEGIN", "-----\n-----BEGIN");

    let mut certificates = Vec::new();
    for section in CertificateDer::pem_slice_iter(text.as_bytes()) {
        let position = certificates.len() + 1;
        let Ok(der) = section else {
            return Err(pem_error(
                pem,
                SiteCertError::MalformedCertificate(position),
            ));
        };

        parse(&der, position)?;
        certificates.push(der);
    }

    if certificates.is_empty() {
        return Err(SiteCertError::NoCertificate);
    }
    Ok(certificates)
}

/// Removes the byte order marks that some editors write. The PEM parser skips a section that starts
/// with one, and joined files can have several.
pub fn without_bom(pem: &str) -> String {
    pem.replace('\u{feff}', "")
}

/// Returns true if a chain has only one certificate, which is not self-signed.
pub fn lacks_intermediates(chain: &CertificateChain) -> bool {
    let certificates = read_certificates(&chain.pem).unwrap_or_default();
    let [only] = certificates.as_slice() else {
        return false;
    };

    parse(only, 1).is_ok_and(|leaf| leaf.issuer().as_raw() != leaf.subject().as_raw())
}

/// Parses one certificate. `position` is its place in the chain, from 1, for the error.
fn parse(der: &[u8], position: usize) -> Result<X509Certificate<'_>, SiteCertError> {
    match X509Certificate::from_der(der) {
        Ok((_, certificate)) => Ok(certificate),
        Err(_) => Err(SiteCertError::MalformedCertificate(position)),
    }
}

fn read_key(text: &str) -> Result<PrivateKeyDer<'static>, SiteCertError> {
    match PrivateKeyDer::from_pem_slice(without_bom(text).as_bytes()) {
        Ok(key) => Ok(key),
        Err(pem::Error::NoItemsFound) => Err(pem_error(text, SiteCertError::NoKey)),
        Err(_) => Err(pem_error(text, SiteCertError::MalformedKey)),
    }
}

/// Returns `error`, unless the text has an encrypted key, which the PEM parser skips or rejects.
fn pem_error(text: &str, error: SiteCertError) -> SiteCertError {
    const MARKERS: [&str; 2] = ["BEGIN ENCRYPTED PRIVATE KEY", "Proc-Type: 4,ENCRYPTED"];

    if MARKERS.into_iter().any(|marker| text.contains(marker)) {
        return SiteCertError::EncryptedKey;
    }
    error
}

/// Checks that rustls can sign with the key, and that the key belongs to the first certificate.
///
/// The order of the intermediates is not checked, because clients accept any (RFC 8446, 4.4.2).
fn check_key_matches(
    chain: &[CertificateDer<'static>],
    key: &PrivateKeyDer<'_>,
) -> Result<(), SiteCertError> {
    let signer: Arc<dyn SigningKey> = rustls::crypto::ring::sign::any_supported_type(key)
        .map_err(|_| SiteCertError::UnsupportedKey)?;

    let mut error = SiteCertError::KeyMismatch;
    for (index, certificate) in chain.iter().enumerate() {
        let pair = CertifiedKey::new(vec![certificate.clone()], signer.clone());
        match pair.keys_match() {
            Ok(()) if index == 0 => return Ok(()),
            Ok(()) => return Err(SiteCertError::WrongOrder(index + 1)),
            Err(rustls::Error::InconsistentKeys(_)) => {}
            Err(_) if index == 0 => error = SiteCertError::MalformedCertificate(1),
            Err(_) => {}
        }
    }
    Err(error)
}

/// Checks that a TLS server may use the certificate. One without the extension has no restriction.
fn check_usage(leaf: &X509Certificate<'_>) -> Result<(), SiteCertError> {
    match leaf.extended_key_usage() {
        Ok(None) => Ok(()),
        Ok(Some(usage)) if usage.value.server_auth || usage.value.any => Ok(()),
        Ok(Some(_)) => Err(SiteCertError::NotForServers),
        Err(_) => Err(SiteCertError::MalformedCertificate(1)),
    }
}

/// Returns the DNS names of a certificate, except for those that no route can have.
fn hosts(leaf: &X509Certificate<'_>) -> Result<BTreeSet<HostName>, SiteCertError> {
    let extension = leaf
        .subject_alternative_name()
        .map_err(|_| SiteCertError::MalformedCertificate(1))?
        .ok_or(SiteCertError::NoHosts)?;

    let mut hosts = BTreeSet::new();
    for name in &extension.value.general_names {
        if let GeneralName::DNSName(name) = name
            && let Ok(host) = HostName::parse(name)
        {
            hosts.insert(host);
        }
    }

    match hosts.len() {
        0 => Err(SiteCertError::NoHosts),
        1..=MAX_CERTIFICATE_HOSTS => Ok(hosts),
        count => Err(SiteCertError::TooManyHosts(count)),
    }
}

/// Returns the serial number as `openssl x509 -serial` prints it.
fn serial(leaf: &X509Certificate<'_>) -> String {
    let digits = format!("{:X}", leaf.serial);
    let width = digits.len().next_multiple_of(2);
    format!("{digits:0>width$}")
}

fn wall_time(time: ASN1Time) -> WallTime {
    let seconds = u64::try_from(time.timestamp()).unwrap_or(0);
    WallTime(seconds.saturating_mul(1_000))
}

fn encode_key(key: &PrivateKeyDer<'_>) -> Result<SecretText, SiteCertError> {
    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        PrivateKeyDer::Pkcs8(_) => "PRIVATE KEY",
        _ => return Err(SiteCertError::UnsupportedKey),
    };

    let text = encode(label, key.secret_der());
    if text.len() > MAX_PRIVATE_KEY_BYTES {
        return Err(SiteCertError::KeyTooLarge);
    }
    Ok(SecretText(text))
}

/// Returns one PEM section.
fn encode(label: &str, der: &[u8]) -> String {
    let lines = der.chunks(PEM_LINE_BYTES).map(|line| STANDARD.encode(line));
    let body = lines.collect::<Vec<_>>().join("\n");
    format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n")
}
