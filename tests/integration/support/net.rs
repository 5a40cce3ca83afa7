//! Nodes that use real QUIC on loopback, and a client that can violate the protocol.

use super::{TIMEOUT, wait_until_blocking};
use peer_identity::{Credential, Enrollment, Identity, PrivateKeys, node_id_from_key, random};
use peer_io_util::clock::wall;
use peer_io_util::tls::crypto_provider;
use peer_model::ids::NodeId;
use peer_model::trust::Role;
use peer_model::wire::codec;
use peer_model::wire::version::VersionRange;
use peer_transport::{JoinRejection, JoinService, Net, NetConfig, NetEvent, Timing};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, ConnectionError, Endpoint};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::{DigitallySignedStruct, SignatureScheme};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Returns timeouts far above [`TIMEOUT`]. A lost link or a failed handshake in a test is then
/// never caused by a timeout, even on a slow machine.
pub fn long_timeouts() -> Timing {
    Timing {
        idle: TIMEOUT * 4,
        handshake: TIMEOUT * 2,
        linger: Duration::from_millis(500),
        ..Timing::default()
    }
}

/// Returns a loopback address whose port the kernel chooses.
pub fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

/// Creates the identity of the first node of a new cluster.
pub fn founder() -> Arc<Identity> {
    Arc::new(Identity::new_cluster(random::cluster_id().unwrap(), wall()).unwrap())
}

/// Creates the identity of a full node that `sponsor` has admitted.
pub fn member_of(sponsor: &Identity) -> Arc<Identity> {
    Arc::new(endorsed_by(sponsor, None, Role::Full))
}

/// Creates an identity with new keys that `sponsor` has endorsed. Without `node`, the id is derived
/// from the key. The identity lists only the sponsor as a member.
pub fn endorsed_by(sponsor: &Identity, node: Option<NodeId>, role: Role) -> Identity {
    let keys = PrivateKeys::generate().unwrap();
    let key = keys.public().signing;
    let node = node.unwrap_or_else(|| node_id_from_key(&key));

    let enrollment = Enrollment {
        credential: sponsor.endorse(node, key, role),
        full_nodes: BTreeMap::from([(sponsor.node(), sponsor.credential().key())]),
        key_generation: 0,
    };
    Identity::new(keys, enrollment, wall()).unwrap()
}

/// Returns the configuration of a node that has received its own admission. It therefore accepts
/// the full nodes that its sponsor has endorsed.
fn net_config(listen: SocketAddr, identity: &Arc<Identity>) -> NetConfig {
    let members = BTreeMap::from([(identity.node(), identity.roster_entry())]);
    NetConfig {
        timing: long_timeouts(),
        members,
        ..NetConfig::new(listen, identity.clone())
    }
}

/// Returns a join service that admits no node.
pub fn reject_all_joins() -> JoinService {
    Arc::new(|_| {
        Box::pin(async {
            Err(JoinRejection::Other(
                "joins are disabled in this test".to_owned(),
            ))
        })
    })
}

/// A node's transport, without a core.
pub struct Node {
    pub net: Net,
    pub events: mpsc::Receiver<NetEvent>,
    pub identity: Arc<Identity>,
    pub addr: SocketAddr,
}

/// Starts a node on a free loopback port. It rejects all joins.
pub fn start(identity: &Arc<Identity>) -> Node {
    start_with(identity, |_| {}, reject_all_joins())
}

/// Like [`start`], with changes to the configuration and with a join service.
pub fn start_with(
    identity: &Arc<Identity>,
    configure: impl FnOnce(&mut NetConfig),
    join: JoinService,
) -> Node {
    let mut config = net_config(loopback(), identity);
    configure(&mut config);

    let (net, events) = Net::start(config, join).unwrap();
    let addr = net.local_addr().unwrap();
    Node {
        net,
        events,
        identity: identity.clone(),
        addr,
    }
}

impl Node {
    pub fn id(&self) -> NodeId {
        self.identity.node()
    }

    /// Sends `text` as a datagram, or else on a stream.
    pub fn send(&self, to: &Node, text: &str, datagram: bool) {
        self.net
            .send(to.id(), to.addr, text.as_bytes().to_vec(), datagram);
    }

    /// Returns the next event. `description` names the expected event if the wait times out.
    pub async fn next(&mut self, description: &str) -> NetEvent {
        timeout(TIMEOUT, self.events.recv())
            .await
            .unwrap_or_else(|_| panic!("timed out waiting for {description}"))
            .expect("the transport is running")
    }

    /// Returns the first event for which `filter` returns `Some`, and discards earlier ones.
    pub async fn wait<T>(
        &mut self,
        description: &str,
        mut filter: impl FnMut(NetEvent) -> Option<T>,
    ) -> T {
        let matching = async {
            loop {
                let event = self.events.recv().await.expect("the transport is running");
                if let Some(value) = filter(event) {
                    return value;
                }
            }
        };

        timeout(TIMEOUT, matching)
            .await
            .unwrap_or_else(|_| panic!("timed out waiting for {description}"))
    }

    /// Waits for a message, and returns its sender and its bytes.
    pub async fn message(&mut self) -> (NodeId, Vec<u8>) {
        self.wait("a message", |event| match event {
            NetEvent::Message { from, bytes } => Some((from, bytes)),
            _ => None,
        })
        .await
    }

    /// Waits for a message, asserts that `from` sent it, and returns its text.
    pub async fn text_from(&mut self, from: &Node) -> String {
        let (node, bytes) = self.message().await;
        assert_eq!(node, from.id());
        String::from_utf8(bytes).unwrap()
    }

    /// Waits until the link to `peer_id` is lost.
    pub async fn link_lost(&mut self, peer_id: NodeId) {
        let lost =
            |event| matches!(event, NetEvent::LinkLost { node } if node == peer_id).then_some(());
        self.wait("a link to be lost", lost).await;
    }

    /// Waits for a removal record, and returns its sender and its bytes.
    pub async fn removal_record(&mut self) -> (NodeId, Vec<u8>) {
        self.wait("a removal record", |event| match event {
            NetEvent::RemovalRecord { from, bytes } => Some((from, bytes)),
            _ => None,
        })
        .await
    }

    /// Waits for a `Rejected` event and returns its fields: `by` and `reason`.
    pub async fn refused(&mut self) -> (NodeId, String) {
        self.wait("a refusal", |event| match event {
            NetEvent::Rejected { by, reason } => Some((by, reason)),
            _ => None,
        })
        .await
    }

    /// Sends a message from `sender` to this node, and asserts that no event from another node
    /// arrives before it.
    pub async fn assert_receives_only_from(&mut self, sender: &Node) {
        sender.send(self, "still there", false);

        loop {
            match self.next("the expected sender's message").await {
                NetEvent::Message { from, bytes } => {
                    assert_eq!(
                        from,
                        sender.id(),
                        "received a message from an unexpected node"
                    );
                    assert_eq!(bytes, b"still there");
                    return;
                }
                NetEvent::LinkUp { node } => {
                    assert_eq!(node, sender.id(), "an unexpected node has a link")
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

/// A separate runtime for one node. Dropping it simulates a crash, because no connection is closed
/// gracefully.
pub struct NodeRuntime(Option<tokio::runtime::Runtime>);

impl NodeRuntime {
    pub fn new() -> Self {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        Self(Some(
            builder.worker_threads(1).enable_all().build().unwrap(),
        ))
    }

    /// Runs a future on this runtime.
    pub fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        self.0.as_ref().unwrap().spawn(future)
    }

    /// Enters the runtime. Tasks that are spawned while the guard exists are killed with this node.
    pub fn enter(&self) -> tokio::runtime::EnterGuard<'_> {
        self.0.as_ref().unwrap().enter()
    }
}

impl Drop for NodeRuntime {
    fn drop(&mut self) {
        self.0.take().unwrap().shutdown_background();
    }
}

/// Starts a node on its own runtime. Drop both values to simulate a crash.
pub fn start_killable(identity: &Arc<Identity>, listen: SocketAddr) -> (NodeRuntime, Node) {
    let runtime = NodeRuntime::new();

    // The previous runtime may take a moment to release the socket.
    let (net, events) = wait_until_blocking("the port is free", || {
        let _guard = runtime.enter();
        Net::start(net_config(listen, identity), reject_all_joins())
    });

    let addr = net.local_addr().unwrap();
    let node = Node {
        net,
        events,
        identity: identity.clone(),
        addr,
    };
    (runtime, node)
}

/// The removal record in [`ban_of`].
pub const REMOVAL_RECORD: &[u8] = b"removed";

/// Returns the argument of [`Net::ban`] that bans `node`.
pub fn ban_of(node: NodeId) -> BTreeMap<NodeId, Vec<u8>> {
    BTreeMap::from([(node, REMOVAL_RECORD.to_vec())])
}

/// Returns an encoded member's hello, with an uptime that exceeds that of every real node.
pub fn hello() -> Vec<u8> {
    let variant_index = 0u32;
    let instance_id = 7u64;
    let uptime = u64::MAX;
    codec::encode(&(variant_index, instance_id, uptime, VersionRange::CURRENT))
}

/// Returns a certificate with `credential` for the signing key of `owner`, and that key.
pub fn certificate(
    credential: &Credential,
    owner: &Identity,
) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    let key = owner.signing_key();
    let chain = vec![credential.to_certificate(key).unwrap()];
    (chain, PrivateKeyDer::Pkcs8(key.to_pkcs8().into()))
}

/// A client that accepts any server certificate and presents any given certificate and ALPN
/// protocol.
#[derive(Clone)]
pub struct RogueClient {
    endpoint: Endpoint,
    config: quinn::ClientConfig,
}

impl RogueClient {
    /// Creates a client that presents the certificate of an identity, or no certificate.
    pub fn new(credentials: Option<&Identity>, alpn: &[u8]) -> Self {
        Self::with_certificate(
            credentials.map(|identity| certificate(identity.credential(), identity)),
            alpn,
        )
    }

    /// Creates a client that presents the result of [`certificate`], or no certificate.
    pub fn with_certificate(
        credentials: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
        alpn: &[u8],
    ) -> Self {
        let provider = crypto_provider();
        let tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyServer));

        let mut tls = match credentials {
            Some((chain, key)) => tls.with_client_auth_cert(chain, key).unwrap(),
            None => tls.with_no_client_auth(),
        };
        tls.alpn_protocols = vec![alpn.to_vec()];

        let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
        Self {
            endpoint: Endpoint::client(loopback()).unwrap(),
            config,
        }
    }

    /// Like [`Self::dial`], for a test node.
    pub async fn connect(&self, to: &Node) -> Result<Connection, ConnectionError> {
        self.dial(to.id(), to.addr).await
    }

    /// Completes the QUIC handshake, but sends no hello.
    pub async fn dial(
        &self,
        node: NodeId,
        addr: SocketAddr,
    ) -> Result<Connection, ConnectionError> {
        let name = format!("{node}.peer.internal");
        let connecting = self
            .endpoint
            .connect_with(self.config.clone(), addr, &name)
            .unwrap();
        timeout(TIMEOUT, connecting)
            .await
            .expect("the handshake timed out")
    }

    /// Requests a link as a member does. Returns the server's reason if it sends no hello.
    pub async fn request_link(
        &self,
        node: NodeId,
        addr: SocketAddr,
    ) -> Result<Connection, ConnectionError> {
        let conn = self.dial(node, addr).await?;

        // A write fails only if the connection is closed, which the next step reports.
        let mut stream = conn.open_uni().await?;
        let _ = stream.write_all(&hello()).await;
        let _ = stream.finish();

        timeout(TIMEOUT, conn.accept_uni())
            .await
            .expect("the server did not respond")?;
        Ok(conn)
    }

    /// Connects and exchanges hellos, as a member does.
    pub async fn connect_as_member(&self, to: &Node) -> Connection {
        self.dial_as_member(to.id(), to.addr).await
    }

    /// Like [`Self::connect_as_member`], for any node and address.
    pub async fn dial_as_member(&self, node: NodeId, addr: SocketAddr) -> Connection {
        let conn = self.dial(node, addr).await.unwrap();
        send_uni(&conn, &hello()).await;

        let mut server_hello = conn.accept_uni().await.expect("a hello");
        server_hello.read_to_end(100).await.unwrap();
        conn
    }
}

/// Connects with a removed node's certificate and tries to use the connection. Returns the content
/// of the server's first stream.
pub async fn connect_as_removed(client: &RogueClient, node: NodeId, addr: SocketAddr) -> Vec<u8> {
    let conn = client.dial(node, addr).await.unwrap();

    send_uni(&conn, &hello()).await;
    conn.send_datagram("a message".into()).unwrap();
    let (mut tunnel, _) = conn.open_bi().await.unwrap();
    tunnel.write_all(b"a tunnel").await.unwrap();

    let mut first_stream = conn.accept_uni().await.unwrap();
    first_stream.read_to_end(10_000).await.unwrap()
}

/// Asserts that a node refuses a link because the key of `identity` belongs to no member.
pub async fn assert_not_a_member(identity: &Identity, node: NodeId, addr: SocketAddr) {
    let client = RogueClient::new(Some(identity), b"peer/1");
    match client.request_link(node, addr).await {
        Err(ConnectionError::ApplicationClosed(close)) => {
            assert!(
                String::from_utf8_lossy(&close.reason).contains("list of members"),
                "{close:?}"
            );
        }
        other => panic!("expected a refusal, but got {other:?}"),
    }
}

/// Sends `bytes` as the whole content of a new unidirectional stream.
pub async fn send_uni(conn: &Connection, bytes: &[u8]) {
    let mut stream = conn.open_uni().await.unwrap();
    stream.write_all(bytes).await.unwrap();
    stream.finish().unwrap();
}

/// Waits until the connection is closed and returns the reason.
pub async fn closed(conn: &Connection) -> ConnectionError {
    timeout(TIMEOUT, conn.closed())
        .await
        .expect("timed out waiting for the connection to close")
}

#[derive(Debug)]
struct AcceptAnyServer;

impl ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}
