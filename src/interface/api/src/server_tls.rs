//! TLS configurations of the TCP API and the dashboard.

mod dashboard;

pub use dashboard::{CertificateFiles, DashboardTls};

use peer_identity::certs::CertifiedKey;
use peer_io_util::tls::crypto_provider;
use peer_operations::agent_handle::AgentHandle;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme};
use std::sync::Arc;

/// A name in the certificate of every dashboard. A worker's certificate has no other name, so that
/// the worker cannot impersonate the API.
pub const DASHBOARD_NAME: &str = "dashboard.peer.internal";

/// The names and addresses in the certificate of one of this node's servers.
#[derive(Clone)]
pub struct ServerNames {
    /// Those that were known at the agent's start.
    pub initial: Vec<String>,
    /// The agent, whose address may change.
    pub agent: AgentHandle,
}

impl ServerNames {
    /// Returns the initial names and the current address.
    pub(crate) fn current(&self) -> Vec<String> {
        let mut names = self.initial.clone();
        if let Some(ip) = self.agent.condition().changed_address()
            && !names.contains(&ip.to_string())
        {
            names.push(ip.to_string());
        }
        names
    }
}

/// Builds the API's configuration, which requires a client certificate.
pub(crate) fn api_config(certified: &CertifiedKey) -> anyhow::Result<Arc<ServerConfig>> {
    let algorithms = crypto_provider().signature_verification_algorithms;
    server_config(certified, Arc::new(KeyPossession(algorithms)))
}

/// Builds a TLS 1.3 configuration that checks clients with the verifier `clients`.
fn server_config(
    certified: &CertifiedKey,
    clients: Arc<dyn ClientCertVerifier>,
) -> anyhow::Result<Arc<ServerConfig>> {
    let chain =
        CertificateDer::pem_slice_iter(certified.chain_pem.as_bytes()).collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(certified.key_pem.as_bytes())?;

    let provider = crypto_provider();
    let mut tls = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain, key)?;
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];

    // As between nodes, session resumption is disabled, so every client proves that it has its key.
    tls.send_tls13_tickets = 0;
    tls.session_storage = Arc::new(NoServerSessionStorage {});

    Ok(Arc::new(tls))
}

/// Verifies only that the client has the key of its certificate. The listener then looks that key
/// up in the cluster's list, so the certificate's issuer does not matter.
#[derive(Debug)]
struct KeyPossession(WebPkiSupportedAlgorithms);

impl ClientCertVerifier for KeyPossession {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
