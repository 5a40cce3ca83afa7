//! TLS configuration for members and for joining nodes.
//!
//! Members use `peer/1` with mutual authentication. Joining nodes use `peer-join/1`, in which only
//! the server is authenticated, by the CA digest in the token. One server configuration serves both
//! protocols. A client certificate is therefore optional here, and [`super::accept`] requires the
//! certificate once the protocol is known.
//!
//! A banned client completes the handshake, so that [`super::accept`] can send it its removal
//! record on an authenticated stream. A banned server fails the handshake.
//!
//! Session resumption is disabled, because it would skip the verifiers. The crypto provider is
//! passed explicitly and never installed globally.

use peer_identity::certs::{self, NodeName};
use peer_identity::token::CaDigest;
use peer_identity::{CertError, Identity, IdentityError};
use peer_model::ids::NodeId;
use quinn::crypto::rustls::{NoInitialCipherSuite, QuicClientConfig, QuicServerConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, VerifierBuilderError, WebPkiClientVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

/// The ALPN protocol for connections between members.
pub const ALPN_MEMBER: &[u8] = b"peer/1";
/// The ALPN protocol for joining a cluster.
pub const ALPN_JOIN: &[u8] = b"peer-join/1";

/// An error from building a TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The identity's key or certificate is invalid.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// rustls rejected the configuration.
    #[error("tls: {0}")]
    Rustls(#[from] rustls::Error),
    /// The client certificate verifier could not be built.
    #[error("tls: {0}")]
    Verifier(#[from] VerifierBuilderError),
    /// The crypto provider lacks the cipher suite that QUIC requires.
    #[error("tls: {0}")]
    Quic(#[from] NoInitialCipherSuite),
}

/// Nodes that are rejected even if their certificates are valid, each with its encoded removal
/// record. Clones share the list.
#[derive(Debug, Clone, Default)]
pub struct BanList(Arc<RwLock<BTreeMap<NodeId, Vec<u8>>>>);

impl BanList {
    /// Adds `nodes` to the list.
    pub fn add(&self, nodes: BTreeMap<NodeId, Vec<u8>>) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).extend(nodes);
    }

    /// Returns true if `node` is banned.
    pub fn contains(&self, node: NodeId) -> bool {
        self.0.read().unwrap_or_else(PoisonError::into_inner).contains_key(&node)
    }

    /// Returns the removal record of `node`, or `None` if the node is not banned.
    pub fn removal_record(&self, node: NodeId) -> Option<Vec<u8>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).get(&node).cloned()
    }
}

/// Returns the node id in the peer's verified certificate, or `None` if the peer presented none.
pub fn authenticated_node(conn: &quinn::Connection) -> Option<NodeId> {
    let chain = conn.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    NodeName::from_cert(chain.first()?).ok().map(|name| name.node)
}

/// Builds the server configuration for both members and joining nodes.
pub fn server_config(identity: &Identity) -> Result<QuicServerConfig, TlsError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let chain = WebPkiClientVerifier::builder_with_provider(Arc::new(roots(identity.ca())?), provider.clone())
        .allow_unauthenticated()
        .build()?;
    let verifier = MemberClientVerifier { chain, policy: MemberPolicy::new(identity) };
    let mut tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_single_cert(identity.chain(), identity.private_key()?)?;
    tls.alpn_protocols = vec![ALPN_MEMBER.to_vec(), ALPN_JOIN.to_vec()];
    tls.send_tls13_tickets = 0;
    tls.session_storage = Arc::new(NoServerSessionStorage {});
    tls.max_early_data_size = 0;
    Ok(QuicServerConfig::try_from(tls)?)
}

/// Builds the client configuration for dialing members. The server name that is passed to `connect`
/// specifies the expected node.
pub fn member_client_config(identity: &Identity, banned: &BanList) -> Result<QuicClientConfig, TlsError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = MemberServerVerifier {
        roots: roots(identity.ca())?,
        policy: MemberPolicy::new(identity),
        banned: banned.clone(),
        provider: provider.clone(),
    };
    let mut tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_auth_cert(identity.chain(), identity.private_key()?)?;
    tls.alpn_protocols = vec![ALPN_MEMBER.to_vec()];
    tls.resumption = Resumption::disabled();
    Ok(QuicClientConfig::try_from(tls)?)
}

/// Builds the client configuration for a join. It trusts only a CA that has the digest `ca`, which
/// the server must send in its chain.
pub fn join_client_config(ca: CaDigest) -> Result<QuicClientConfig, TlsError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut tls = rustls::ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(PinnedCaVerifier { ca, provider }))
        .with_no_client_auth();
    tls.alpn_protocols = vec![ALPN_JOIN.to_vec()];
    tls.resumption = Resumption::disabled();
    Ok(QuicClientConfig::try_from(tls)?)
}

/// The verifier's message if the server's CA does not match the token.
/// [`super::close_reason::classify`] matches on this text.
pub const WRONG_CA: &str = "the CA does not match the token";
/// The verifier's message if the server is not the expected node. [`super::close_reason::classify`]
/// matches on this text.
pub const WRONG_NODE: &str = "a different node responded at that address";
/// The verifier's message if a certificate's node id is not derived from its key. Only a member can
/// have issued such a certificate.
const ID_KEY_MISMATCH: &str = "the certificate's node id does not match its key";

fn roots(ca: &CertificateDer<'static>) -> Result<RootCertStore, rustls::Error> {
    let mut roots = RootCertStore::empty();
    roots.add(ca.clone())?;
    Ok(roots)
}

/// Checks in addition to chain validation: the certificate belongs to this cluster, and its node
/// id matches its key.
#[derive(Debug)]
struct MemberPolicy {
    local_name: NodeName,
}

impl MemberPolicy {
    fn new(identity: &Identity) -> Self {
        Self { local_name: identity.name() }
    }

    fn check(&self, cert: &CertificateDer<'_>) -> Result<NodeName, rustls::Error> {
        let name = NodeName::from_cert(cert).map_err(|e| match e {
            CertError::NoName => CertificateError::ApplicationVerificationFailure,
            _ => CertificateError::BadEncoding,
        })?;
        if name.cluster != self.local_name.cluster {
            return Err(CertificateError::UnknownIssuer.into());
        }
        let key = certs::public_key(cert).map_err(|_| CertificateError::BadEncoding)?;
        if certs::node_id_from_key(&key) != name.node {
            return Err(rustls::Error::General(format!("{ID_KEY_MISMATCH}: {}", name.node)));
        }
        Ok(name)
    }
}

#[derive(Debug)]
struct MemberClientVerifier {
    chain: Arc<dyn ClientCertVerifier>,
    policy: MemberPolicy,
}

impl ClientCertVerifier for MemberClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.chain.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.chain.verify_client_cert(end_entity, intermediates, now)?;
        self.policy.check(end_entity)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chain.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chain.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

#[derive(Debug)]
struct MemberServerVerifier {
    roots: RootCertStore,
    policy: MemberPolicy,
    banned: BanList,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for MemberServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        verify_chain(end_entity, &self.roots, intermediates, now, &self.provider)?;
        let name = self.policy.check(end_entity)?;
        if self.banned.contains(name.node) {
            return Err(CertificateError::Revoked.into());
        }
        if NodeName::parse(&server_name.to_str()) != Some(name) {
            return Err(rustls::Error::General(format!("{WRONG_NODE}: {}", name.node)));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(tls12_unsupported())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[derive(Debug)]
struct PinnedCaVerifier {
    ca: CaDigest,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let ca = intermediates
            .iter()
            .find(|cert| peer_identity::digest(cert) == self.ca)
            .ok_or_else(|| rustls::Error::General(WRONG_CA.to_owned()))?;
        verify_chain(end_entity, &roots(&ca.clone().into_owned())?, &[], now, &self.provider)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(tls12_unsupported())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

fn verify_chain(
    end_entity: &CertificateDer<'_>,
    roots: &RootCertStore,
    intermediates: &[CertificateDer<'_>],
    now: UnixTime,
    provider: &CryptoProvider,
) -> Result<(), rustls::Error> {
    let cert = ParsedCertificate::try_from(end_entity)?;
    let algorithms = provider.signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&cert, roots, intermediates, now, algorithms)
}

fn tls12_unsupported() -> rustls::Error {
    rustls::Error::General("only TLS 1.3 is supported".to_owned())
}
