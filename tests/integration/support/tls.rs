//! TLS client for the TCP API and the dashboard.

use super::http::{self, Connection, Request, Response};
use peer_io_util::tls::crypto_provider;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde_json::json;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

/// The contents of `ca.pem`, `cert.pem` and `key.pem`.
#[derive(Clone)]
pub struct Credentials {
    pub ca: String,
    pub cert: String,
    pub key: String,
}

impl Credentials {
    /// Issues a certificate through an agent's socket.
    pub async fn issue(socket: &Path, name: &str, role: &str) -> Self {
        Self::issue_with(socket, &json!({ "Name": name, "Role": role })).await
    }

    /// Like [`Self::issue`], with the whole body of the request.
    pub async fn issue_with(socket: &Path, request: &serde_json::Value) -> Self {
        let issued = http::post("/peer/certs", request).send(socket).await;
        let issued = issued.expect_json(200);

        let field = |name: &str| issued[name].as_str().unwrap().to_owned();
        Self {
            ca: field("CA"),
            cert: field("Cert"),
            key: field("Key"),
        }
    }

    /// Reads the files that `peer cert issue` wrote.
    pub fn read(dir: &Path) -> Self {
        let read = |file: &str| std::fs::read_to_string(dir.join(file)).unwrap();
        Self {
            ca: read("ca.pem"),
            cert: read("cert.pem"),
            key: read("key.pem"),
        }
    }

    /// Connects to `addr` and verifies that the server's certificate has `name`.
    pub async fn connect(
        &self,
        addr: SocketAddr,
        name: &str,
    ) -> anyhow::Result<TlsStream<TcpStream>> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.ca.as_bytes())?)?;
        let chain = vec![CertificateDer::from_pem_slice(self.cert.as_bytes())?];
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes())?;

        let provider = crypto_provider();
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)?;
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));

        let name = ServerName::try_from(name.to_owned())?;
        let tcp = TcpStream::connect(addr).await?;
        Ok(connector.connect(name, tcp).await?)
    }

    /// Opens an HTTP connection, as the Docker CLI does.
    pub async fn open(&self, addr: SocketAddr) -> anyhow::Result<Connection> {
        let stream = self.connect(addr, &addr.ip().to_string()).await?;
        Connection::over(stream, "peer").await
    }

    /// Sends a request on a new connection.
    pub async fn send(&self, addr: SocketAddr, request: Request) -> anyhow::Result<Response> {
        self.open(addr).await?.send(request).await
    }
}
