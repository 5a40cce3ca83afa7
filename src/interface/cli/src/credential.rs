//! A *credential*: the cluster's CA certificate, and a client's certificate and key, as one string.
//!
//! It consists of [`PREFIX`] and the three in DER and URL-safe base64, separated by dots. It needs
//! no quoting in a shell, and the services that run pipelines can mask it in their logs.

use crate::client::Client;
use crate::error::CliError;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use peer_api_types::IssueCertResponse;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use std::time::Duration;
use tokio::time::timeout;

/// The environment variable with a credential.
pub const CREDENTIAL_ENV: &str = "PEER_CREDENTIAL";
/// The start of every credential. Scanners for leaked secrets can match on it.
const PREFIX: &str = "peer-credential-1.";
/// How long a failed command waits to learn whether its certificate is still valid.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// What a client needs for mutual TLS.
pub struct Credential {
    /// The certificates with which it verifies an agent.
    pub roots: Vec<CertificateDer<'static>>,
    /// Its own certificate.
    pub chain: Vec<CertificateDer<'static>>,
    /// The key of that certificate.
    pub key: PrivateKeyDer<'static>,
}

/// Returns the string for a new certificate.
pub fn encode(issued: &IssueCertResponse) -> Result<String, CliError> {
    let invalid = |error| CliError::new(format!("the agent sent an invalid certificate: {error}"));
    let ca = CertificateDer::from_pem_slice(issued.ca.as_bytes()).map_err(invalid)?;
    let cert = CertificateDer::from_pem_slice(issued.cert.as_bytes()).map_err(invalid)?;
    let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).map_err(invalid)?;

    let parts = [&ca[..], &cert[..], key.secret_der()].map(|der| URL_SAFE_NO_PAD.encode(der));
    Ok(format!("{PREFIX}{}", parts.join(".")))
}

/// Returns the value of [`CREDENTIAL_ENV`], if it is set. An empty value counts, because that is
/// how a pipeline passes a secret that it lacks.
pub fn from_environment() -> Option<String> {
    Some(
        std::env::var_os(CREDENTIAL_ENV)?
            .to_string_lossy()
            .into_owned(),
    )
}

/// Reverses [`encode`]. It ignores the line breaks and quotes that copying adds.
pub fn decode(text: &str) -> Result<Credential, CliError> {
    let text = text.replace(|c: char| c.is_whitespace() || "\"'\u{feff}".contains(c), "");
    if text.is_empty() {
        return Err(invalid("is empty"));
    }
    let Some(rest) = text.strip_prefix(PREFIX) else {
        return Err(invalid(&format!("does not start with {PREFIX}")));
    };

    let parts = Vec::from_iter(rest.split('.').map(|part| URL_SAFE_NO_PAD.decode(part)));
    let Ok([Ok(ca), Ok(cert), Ok(key)]) = <[_; 3]>::try_from(parts) else {
        return Err(damaged());
    };

    Ok(Credential {
        roots: vec![ca.into()],
        chain: vec![cert.into()],
        key: key.try_into().map_err(|_| damaged())?,
    })
}

/// Returns the error for a credential that lacks characters, or has wrong ones.
pub fn damaged() -> CliError {
    invalid("is incomplete or damaged")
}

/// The error never quotes the value, which is a secret.
fn invalid(problem: &str) -> CliError {
    CliError::usage(format!("{CREDENTIAL_ENV} {problem}"))
        .hint("set it to the whole output of: peer cert issue --client NAME --role ROLE --out -")
}

/// Returns the cluster's refusal of the client's certificate, if it has been revoked or has
/// expired. A stream ends without a reason in that case.
pub async fn refusal(client: &Client) -> Option<CliError> {
    if !client.has_certificate() {
        return None;
    }

    let error = timeout(REFUSAL_TIMEOUT, client.get_text("/_ping"))
        .await
        .ok()?
        .err()?;
    error.is_forbidden().then(|| error.into())
}
