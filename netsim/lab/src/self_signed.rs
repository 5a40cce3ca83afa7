//! Self-signed server certificates, which `openssl` creates.

use super::process::sh;
use anyhow::Result;
use std::path::{Path, PathBuf};

/// The PEM files of a certificate with a P-256 key.
#[derive(Debug, Clone)]
pub struct SelfSigned {
    /// The certificate. Clients use the same file as their root.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

impl SelfSigned {
    /// Creates the files in `dir`. `name` is a subject alternative name in OpenSSL's syntax, such
    /// as `IP:10.0.0.1` or `DNS:example.com`.
    pub fn create(dir: &Path, name: &str) -> Result<Self> {
        let certificate = dir.join("certificate.pem");
        let key = dir.join("key.pem");

        // OpenSSL creates a CA's certificate by default, which rustls refuses from a server.
        sh(&format!(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 \
             -subj /CN=lab -addext 'subjectAltName={name}' \
             -addext basicConstraints=critical,CA:FALSE -out {} -keyout {}",
            certificate.display(),
            key.display()
        ))?;
        Ok(Self { certificate, key })
    }
}
