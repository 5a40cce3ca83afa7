//! TLS connection to a remote agent (`-H tcp://HOST[:PORT]`), or to any of several.
//!
//! Mutual TLS is required. The client verifies the agent against the cluster CA, and authenticates
//! with a certificate from `peer cert issue`.

use super::credential::{self, CREDENTIAL_ENV, Credential};
use super::error::CliError;
use peer_io_util::tls::crypto_provider;
use peer_model::trust::access::DEFAULT_API_PORT;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// How long one of several agents may take to accept a connection, before the next is tried.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The name that a client with a credential requests. An agent behind NAT does not know its public
/// address, but adds any requested name to its certificate.
const ANY_AGENT: &str = "api.peer.internal";
const CONNECT_HINT: &str = "check that the agent is running, that the port is open, and that the API \
    is on: peer cluster settings --api on";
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

/// The addresses of a cluster's agents, and the TLS configuration for them.
#[derive(Clone)]
pub struct RemoteAgent {
    addresses: Vec<Address>,
    /// The index of the address to try first. Clones share it.
    preferred: Arc<AtomicUsize>,
    tls: Arc<ClientConfig>,
}

#[derive(Clone)]
struct Address {
    host: String,
    port: u16,
    name: ServerName<'static>,
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "tcp://{}:{}", self.host, self.port)
    }
}

impl fmt::Debug for RemoteAgent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.addresses.fmt(f)
    }
}

impl RemoteAgent {
    /// Parses `list`, the part after the first `tcp://`, and loads the certificates. `source` names
    /// the flag or variable in errors.
    pub fn new(source: &str, list: &str, files: &TlsFiles) -> Result<Self, CliError> {
        let items = list
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty());
        let addresses = items.map(|item| Address::parse(source, item));
        let mut addresses = addresses.collect::<Result<Vec<_>, _>>()?;
        if addresses.is_empty() {
            return Err(invalid_address(source, list));
        }

        // Flags take precedence over the environment.
        let text = credential::from_environment().filter(|_| *files == TlsFiles::default());
        let tls = match text {
            Some(text) => {
                // Every agent that can issue a credential accepts this name.
                for address in &mut addresses {
                    address.name = ServerName::try_from(ANY_AGENT).expect("the name is valid");
                }
                tls_config(credential::decode(&text)?).map_err(|_| credential::damaged())?
            }
            None => load_files(source, list, files)?,
        };

        Ok(Self {
            addresses,
            preferred: Arc::default(),
            tls: Arc::new(tls),
        })
    }

    /// Connects to the first agent that responds, starting with the one that did so last.
    pub async fn connect(&self) -> Result<TlsStream<TcpStream>, CliError> {
        if let [only] = &self.addresses[..] {
            return only.connect(&self.tls).await;
        }

        let count = self.addresses.len();
        let first = self.preferred.load(Ordering::Relaxed);
        let mut failures = Vec::new();

        for index in (first..first + count).map(|index| index % count) {
            let address = &self.addresses[index];
            match timeout(FAILOVER_TIMEOUT, address.connect(&self.tls)).await {
                Ok(Ok(stream)) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(stream);
                }
                Ok(Err(error)) => failures.push(error.message().to_owned()),
                Err(_) => failures.push(format!("the agent on {address:?} did not respond")),
            }
        }
        Err(CliError::new(failures.join("; ")).hint(CONNECT_HINT))
    }

    /// Makes the next connection start with another agent, because this one has no quorum.
    pub fn prefer_next(&self) {
        self.preferred.fetch_add(1, Ordering::Relaxed);
    }
}

impl Address {
    fn parse(source: &str, text: &str) -> Result<Self, CliError> {
        let text = text.strip_prefix("tcp://").unwrap_or(text);
        let (host, port) = host_and_port(text).ok_or_else(|| invalid_address(source, text))?;

        let name = ServerName::try_from(host.clone()).map_err(|_| {
            CliError::usage(format!(
                "{source} tcp://{text}: {host:?} is not a valid hostname or IP address"
            ))
        })?;
        Ok(Self { host, port, name })
    }

    /// Connects to the agent and completes the TLS handshake.
    async fn connect(&self, tls: &Arc<ClientConfig>) -> Result<TlsStream<TcpStream>, CliError> {
        let stream = TcpStream::connect((self.host.as_str(), self.port))
            .await
            .map_err(|error| {
                CliError::new(format!("cannot connect to the agent on {self:?}: {error}"))
                    .hint(CONNECT_HINT)
            })?;

        // Otherwise a request waits for the delayed acknowledgement of the handshake.
        let _ = stream.set_nodelay(true);

        TlsConnector::from(tls.clone())
            .connect(self.name.clone(), stream)
            .await
            .map_err(|error| {
                CliError::new(format!(
                    "cannot verify that {self:?} is an agent of this cluster: {error}"
                ))
                .hint(format!(
                    "check the address, and {CREDENTIAL_ENV} or --tlscacert"
                ))
            })
    }
}

fn invalid_address(source: &str, text: &str) -> CliError {
    CliError::usage(format!("{source} tcp://{text}: invalid address")).hint(
        "expected HOST or HOST:PORT, such as tcp://10.0.0.1:2376; separate several with commas",
    )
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
        "on a cluster node, run: peer cert issue --client NAME --role ROLE --out -; then set \
         {CREDENTIAL_ENV} to its output, or use --out DIR and set {CERT_PATH_ENV}=DIR"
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

fn load_files(source: &str, list: &str, files: &TlsFiles) -> Result<ClientConfig, CliError> {
    let missing = |flag| missing_file(source, list, flag);
    let ca = flag_or_default(&files.ca, "ca.pem").ok_or_else(|| missing("--tlscacert"))?;
    let cert = flag_or_default(&files.cert, "cert.pem").ok_or_else(|| missing("--tlscert"))?;
    let key = flag_or_default(&files.key, "key.pem").ok_or_else(|| missing("--tlskey"))?;

    let credential = Credential {
        roots: read_certs("--tlscacert", &ca)?,
        chain: read_certs("--tlscert", &cert)?,
        key: PrivateKeyDer::from_pem_file(&key)
            .map_err(|error| file_error("--tlskey", &key, &error))?,
    };
    tls_config(credential).map_err(|error| match error {
        ConfigError::Ca(error) => file_error("--tlscacert", &ca, &error),
        ConfigError::Key(error) => file_error("--tlskey", &key, &error),
    })
}

/// The part of a credential that TLS cannot use.
enum ConfigError {
    Ca(rustls::Error),
    Key(rustls::Error),
}

fn tls_config(credential: Credential) -> Result<ClientConfig, ConfigError> {
    let mut roots = RootCertStore::empty();
    for root in credential.roots {
        roots.add(root).map_err(ConfigError::Ca)?;
    }

    let mut tls = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider supports TLS 1.3")
        .with_root_certificates(roots)
        .with_client_auth_cert(credential.chain, credential.key)
        .map_err(ConfigError::Key)?;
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
        DEFAULT_API_PORT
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
