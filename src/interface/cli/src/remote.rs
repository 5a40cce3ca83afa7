//! TLS connection to a remote agent (`-H tcp://HOST[:PORT]`) that was started with `--api`.
//!
//! Mutual TLS is required. The client verifies the agent against the cluster CA, and authenticates
//! with a certificate from `peer cert issue`.

use super::error::CliError;
use peer_io_util::tls::crypto_provider;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Docker's default TLS port.
const DEFAULT_PORT: u16 = 2376;
/// Environment variable that names a directory written by `peer cert issue --out`.
const CERT_PATH_ENV: &str = "PEER_CERT_PATH";

/// TLS files given by flags. The others are looked up in the directory named by [`CERT_PATH_ENV`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TlsFiles {
    /// CA certificate of the cluster (`--tlscacert`).
    pub ca: Option<PathBuf>,
    /// Client certificate (`--tlscert`).
    pub cert: Option<PathBuf>,
    /// Client private key (`--tlskey`).
    pub key: Option<PathBuf>,
}

/// Address and TLS configuration of a remote agent.
#[derive(Clone)]
pub struct RemoteAgent {
    host: String,
    port: u16,
    name: ServerName<'static>,
    tls: Arc<ClientConfig>,
}

impl std::fmt::Debug for RemoteAgent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "tcp://{}:{}", self.host, self.port)
    }
}

impl RemoteAgent {
    /// Parses `address`, the part after `tcp://`, and loads the TLS files. `source` names the flag
    /// or variable in errors.
    pub fn new(source: &str, address: &str, files: &TlsFiles) -> Result<Self, CliError> {
        let (host, port) = host_and_port(address).ok_or_else(|| {
            CliError::usage(format!("{source} tcp://{address}: invalid address"))
                .hint("expected HOST or HOST:PORT, such as tcp://10.0.0.1:2376")
        })?;
        let name = ServerName::try_from(host.clone()).map_err(|_| {
            CliError::usage(format!(
                "{source} tcp://{address}: {host:?} is not a valid hostname or IP address"
            ))
        })?;

        let missing = |flag| missing_file(source, address, flag);
        let ca = flag_or_default(&files.ca, "ca.pem").ok_or_else(|| missing("--tlscacert"))?;
        let cert = flag_or_default(&files.cert, "cert.pem").ok_or_else(|| missing("--tlscert"))?;
        let key = flag_or_default(&files.key, "key.pem").ok_or_else(|| missing("--tlskey"))?;

        Ok(Self {
            host,
            port,
            name,
            tls: Arc::new(load_tls_config(&ca, &cert, &key)?),
        })
    }

    /// Connects to the agent and completes the TLS handshake.
    pub async fn connect(&self) -> Result<TlsStream<TcpStream>, CliError> {
        let stream = TcpStream::connect((self.host.as_str(), self.port))
            .await
            .map_err(|error| {
                CliError::new(format!("cannot connect to the agent on {self:?}: {error}"))
                    .hint("check that the agent is running and was started with --api")
            })?;

        TlsConnector::from(self.tls.clone())
            .connect(self.name.clone(), stream)
            .await
            .map_err(|error| {
                CliError::new(format!(
                    "cannot verify that {self:?} is an agent of this cluster: {error}"
                ))
                .hint("check the address and --tlscacert")
            })
    }
}

/// Returns the path that a flag gives, or else `file_name` in the directory [`CERT_PATH_ENV`].
fn flag_or_default(flag_value: &Option<PathBuf>, file_name: &str) -> Option<PathBuf> {
    if let Some(path) = flag_value {
        return Some(path.clone());
    }

    let dir = std::env::var_os(CERT_PATH_ENV).filter(|dir| !dir.is_empty())?;
    Some(Path::new(&dir).join(file_name))
}

fn missing_file(source: &str, address: &str, flag: &str) -> CliError {
    CliError::usage(format!(
        "{source} tcp://{address}: {flag} is missing: the TCP API requires a client certificate"
    ))
    .hint(format!(
        "on a cluster node, run: peer cert issue --client NAME --role read|admin --out DIR; then pass \
         --tlscacert DIR/ca.pem --tlscert DIR/cert.pem --tlskey DIR/key.pem, or set \
         {CERT_PATH_ENV}=DIR"
    ))
}

fn file_error(flag: &str, path: &Path, reason: &dyn std::fmt::Display) -> CliError {
    CliError::new(format!("{flag} {}: {reason}", path.display()))
        .hint("use the files written by peer cert issue")
}

/// Reads the certificates of a PEM file. Fails if it has none.
fn read_certs(flag: &str, path: &Path) -> Result<Vec<CertificateDer<'static>>, CliError> {
    let certs = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect::<Result<Vec<_>, _>>)
        .map_err(|error| file_error(flag, path, &error))?;
    if certs.is_empty() {
        return Err(file_error(flag, path, &"the file contains no certificate"));
    }

    Ok(certs)
}

fn load_tls_config(ca: &Path, cert: &Path, key: &Path) -> Result<ClientConfig, CliError> {
    let mut roots = RootCertStore::empty();
    for root in read_certs("--tlscacert", ca)? {
        roots
            .add(root)
            .map_err(|error| file_error("--tlscacert", ca, &error))?;
    }

    let chain = read_certs("--tlscert", cert)?;
    let private_key =
        PrivateKeyDer::from_pem_file(key).map_err(|error| file_error("--tlskey", key, &error))?;

    let mut tls = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| CliError::new(error.to_string()))?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, private_key)
        .map_err(|error| file_error("--tlskey", key, &error))?;
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];

    Ok(tls)
}

/// Parses `HOST`, `HOST:PORT`, `[V6]` or `[V6]:PORT`.
fn host_and_port(address: &str) -> Option<(String, u16)> {
    let (host, port) = match address.strip_prefix('[') {
        Some(rest) => match rest.split_once(']')? {
            (host, "") => (host, ""),
            (host, suffix) => (host, suffix.strip_prefix(':')?),
        },
        None => address.split_once(':').unwrap_or((address, "")),
    };
    if host.is_empty() || host.contains('/') {
        return None;
    }

    let port = if port.is_empty() {
        DEFAULT_PORT
    } else {
        port.parse().ok().filter(|port| *port > 0)?
    };
    Some((host.to_owned(), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed_like_docker() {
        let parse = |text: &str| host_and_port(text).map(|(host, port)| format!("{host} {port}"));
        assert_eq!(parse("10.0.0.1").as_deref(), Some("10.0.0.1 2376"));
        assert_eq!(
            parse("node1.example:7375").as_deref(),
            Some("node1.example 7375")
        );
        assert_eq!(parse("[fe80::1]").as_deref(), Some("fe80::1 2376"));
        assert_eq!(parse("[::1]:99").as_deref(), Some("::1 99"));
        for bad in [
            "", ":1", "a:0", "a:x", "a:99999", "a/b", "[::1]x", "[::1", "::1",
        ] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn missing_certificate_error_suggests_cert_issue() {
        let files = TlsFiles {
            ca: Some("/nowhere/ca.pem".into()),
            ..TlsFiles::default()
        };
        let error = RemoteAgent::new("--host", "10.0.0.1", &files).unwrap_err();
        assert!(error.message().contains("--tlscert is missing"), "{error}");
        assert!(error.hint_text().unwrap().contains("peer cert issue"));
        assert_eq!(error.code(), 2);
        let all = TlsFiles {
            cert: Some("/nowhere/cert.pem".into()),
            key: Some("/nowhere/key.pem".into()),
            ..files
        };
        let error = RemoteAgent::new("--host", "10.0.0.1", &all).unwrap_err();
        assert!(
            error.message().starts_with("--tlscacert /nowhere/ca.pem: "),
            "{error}"
        );
    }
}
