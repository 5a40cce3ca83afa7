//! TLS configuration for members and for joining nodes.
//!
//! TLS only proves that the remote node has the key in its [`Credential`]. The decision whether
//! that key belongs to a member follows the handshake, in [`super::state::NetState::authorize`]. A
//! removed node can therefore receive its removal record on an authenticated stream.
//!
//! Members use `peer/1`, in which both sides present a credential. Joining nodes use `peer-join/1`,
//! in which the token authenticates both sides. One server configuration serves both protocols, so
//! a client certificate is optional here.
//!
//! Session resumption is disabled, because it would skip the proof of the key. The crypto provider
//! is passed explicitly and never installed globally.

use peer_identity::{Credential, Identity};
use peer_io_util::tls::crypto_provider;
use peer_model::ids::ClusterId;
use quinn::crypto::rustls::{NoInitialCipherSuite, QuicClientConfig, QuicServerConfig};
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use std::sync::Arc;

/// The ALPN protocol for connections between members.
pub const ALPN_MEMBER: &[u8] = b"peer/1";
/// The ALPN protocol for joining a cluster.
pub const ALPN_JOIN: &[u8] = b"peer-join/1";
/// The server name of every connection. TLS requires one, but it is not verified.
pub const SERVER_NAME: &str = "peer.internal";

/// An error from building a TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The node's certificate could not be created.
    #[error("cannot create this node's certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// rustls rejected the configuration.
    #[error("tls: {0}")]
    Rustls(#[from] rustls::Error),
    /// The crypto provider lacks the cipher suite that QUIC requires.
    #[error("tls: {0}")]
    Quic(#[from] NoInitialCipherSuite),
}

/// Returns the credential whose key the peer has proven to have, or `None` if it presented none.
pub fn peer_credential(conn: &quinn::Connection) -> Option<Credential> {
    let chain = conn
        .peer_identity()?
        .downcast::<Vec<CertificateDer<'static>>>()
        .ok()?;
    Credential::from_certificate(chain.first()?)
}

/// Returns a secret value that only the two ends of this connection share (RFC 9266).
pub fn channel_binding(conn: &quinn::Connection) -> Option<[u8; 32]> {
    let mut binding = [0; 32];
    conn.export_keying_material(&mut binding, b"EXPORTER-Channel-Binding", &[])
        .ok()?;
    Some(binding)
}

/// Builds the server configuration for both members and joining nodes.
pub fn server_config(identity: &Identity) -> Result<QuicServerConfig, TlsError> {
    let verifier = KeyVerifier::new(Some(identity.cluster()));
    let (chain, key) = certificate_and_key(identity)?;
    let mut tls = rustls::ServerConfig::builder_with_provider(verifier.provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;

    tls.alpn_protocols = vec![ALPN_MEMBER.to_vec(), ALPN_JOIN.to_vec()];
    tls.send_tls13_tickets = 0;
    tls.session_storage = Arc::new(NoServerSessionStorage {});
    tls.max_early_data_size = 0;
    Ok(QuicServerConfig::try_from(tls)?)
}

/// Builds the client configuration for dialing members, or for a join if `identity` is `None`.
pub fn client_config(identity: Option<&Identity>) -> Result<QuicClientConfig, TlsError> {
    let verifier = KeyVerifier::new(identity.map(Identity::cluster));
    let builder = rustls::ClientConfig::builder_with_provider(verifier.provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier);

    let (mut tls, protocol) = match identity {
        Some(identity) => {
            let (chain, key) = certificate_and_key(identity)?;
            (builder.with_client_auth_cert(chain, key)?, ALPN_MEMBER)
        }
        None => (builder.with_no_client_auth(), ALPN_JOIN),
    };

    tls.alpn_protocols = vec![protocol.to_vec()];
    tls.resumption = Resumption::disabled();
    Ok(QuicClientConfig::try_from(tls)?)
}

fn certificate_and_key(
    identity: &Identity,
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), TlsError> {
    let key = identity.signing_key();
    let chain = vec![identity.credential().to_certificate(key)?];
    Ok((chain, PrivateKeyDer::Pkcs8(key.to_pkcs8().into())))
}

/// Verifies that the peer has the key of its certificate.
#[derive(Debug)]
struct KeyVerifier {
    /// The cluster that the peer's credential must name. A joining node accepts any certificate.
    cluster: Option<ClusterId>,
    provider: Arc<CryptoProvider>,
}

impl KeyVerifier {
    fn new(cluster: Option<ClusterId>) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            provider: crypto_provider(),
        })
    }

    /// Rejects a certificate of another cluster.
    fn check(&self, cert: &CertificateDer<'_>) -> Result<(), rustls::Error> {
        let Some(cluster) = self.cluster else {
            return Ok(());
        };

        let credential = Credential::from_certificate(cert).ok_or(CertificateError::BadEncoding)?;
        if credential.cluster() == cluster {
            Ok(())
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
    }
}

/// Implements the methods that both verifier traits of rustls have.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            _message: &[u8],
            _cert: &CertificateDer<'_>,
            _dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(rustls::Error::General(
                "only TLS 1.3 is supported".to_owned(),
            ))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            verify_tls13_signature(
                message,
                cert,
                dss,
                &self.provider.signature_verification_algorithms,
            )
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }
    };
}

impl ClientCertVerifier for KeyVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.check(end_entity)
            .map(|()| ClientCertVerified::assertion())
    }

    signature_methods!();
}

impl ServerCertVerifier for KeyVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.check(end_entity)
            .map(|()| ServerCertVerified::assertion())
    }

    signature_methods!();
}
